// The ACLs view: a token's permissions, and the lists of policies, roles and tokens.
import type { JSX } from "preact";
import { useContext, useMemo, useState } from "preact/hooks";
import { AclContext, usePermissions } from "../acl";
import { type ApiResponse, parseJson, useWatch } from "../api";
import { type AclObject, formatLinks, type LinkField } from "../acl-objects";
import { Chip, EmptyState, formatCount, shortId } from "../components/primitives";
import { EmptyList } from "../components/empty-list";
import { Icon } from "../components/icons";
import { VirtualTable } from "../components/virtual-table";
import { useReportFailure } from "../failures";
import { viewUrl } from "../router";
import { AclObjectPane } from "./acl-object";
import { Permissions } from "./permissions";

export type AclKind = "policy" | "role" | "token";

const LISTS: { kind: AclKind; name: string; path: string }[] = [
  { kind: "policy", name: "Policies", path: "/v1/acl/policies" },
  { kind: "role", name: "Roles", path: "/v1/acl/roles" },
  { kind: "token", name: "Tokens", path: "/v1/acl/tokens" },
];
const COLUMNS = [{ name: "Name", class: "col-name" }, { name: "Policies, roles and identities", class: "col-summary" }];
const POLICY_COLUMNS = [COLUMNS[0]!, { name: "Description", class: "col-summary" }];

const parseObjects = (response: ApiResponse) => parseJson<AclObject[]>(response);

/** Returns the accessor ID of a token, or the ID of a policy or role. */
export function objectId(row: AclObject): string {
  return row.AccessorID ?? row.ID ?? "";
}

/** Returns the name of an ACL object. Tokens have no name, so their description or short accessor ID is used. */
export function objectName(row: AclObject): string {
  return row.Name ?? (row.Description || shortId(objectId(row)));
}

export function AclView({ query }: { query: Record<string, string> }): JSX.Element {
  const aclStatus = useContext(AclContext);
  const [canRead, canWrite] = usePermissions(["read", "acl"], ["write", "acl"]);
  const [filter, setFilter] = useState("");
  if (!aclStatus) return <EmptyState title="Loading ACL status…" />;
  if (!aclStatus.isEnabled) {
    return (
      <EmptyState title="ACLs are disabled">
        <p>Requests do not need a token. To enable ACLs, add <code>acl {"{"} enabled = true default_policy = "deny" {"}"}</code> to the configuration of every server.</p>
      </EmptyState>
    );
  }
  const list = LISTS.find(({ kind }) => kind === query.kind);
  return (
    <div class={`panes ${list && (query.id || query.new) ? "with-side-pane" : ""}`}>
      <section class="list" aria-label="ACLs">
        {(canRead || list) && (
          <div class="toolbar">
            <h1 class="hidden">ACLs</h1>
            <nav class="segments" aria-label="ACL sections">
              <a href={viewUrl("access")} aria-current={list ? undefined : "page"}>Permissions</a>
              {LISTS.map(({ kind, name }) => <a href={viewUrl("access", { kind })} aria-current={kind === query.kind ? "page" : undefined}>{name}</a>)}
            </nav>
            {list && (
              <form class="filter" role="search" onSubmit={(event) => event.preventDefault()}>
                <input type="search" data-hotkey="/" aria-label={`Filter ${list.name.toLowerCase()}`} placeholder="Filter" value={filter} autocomplete="off" spellcheck={false}
                  onInput={(event) => setFilter(event.currentTarget.value)} />
              </form>
            )}
            {list && canWrite && (
              <a class="button primary" href={viewUrl("access", { kind: list.kind, new: "1" })} data-hotkey="n"><Icon name="plus" />New {list.kind}</a>
            )}
          </div>
        )}
        {list ? <ObjectList key={list.kind} {...list} filter={filter} selected={query.id} /> : <Permissions key={query.of} accessor={query.of} canReadPolicies={canRead!} />}
      </section>
      {list && (query.id || query.new) && <AclObjectPane key={`${list.kind} ${query.id}`} kind={list.kind} id={query.id} canWrite={canWrite!} />}
    </div>
  );
}

type ListProps = { kind: AclKind; name: string; path: string; filter: string; selected?: string };

function ObjectList({ kind, name, path, filter, selected }: ListProps): JSX.Element {
  const { data, isFiltered, error } = useWatch(path, "", parseObjects);
  useReportFailure(error);
  const rows = useMemo(() => {
    const needle = filter.toLowerCase();
    const searchText = (row: AclObject) => `${objectName(row)} ${row.Description} ${objectId(row)} ${linkNames(row).join(" ")}`;
    return (data ?? []).filter((row) => searchText(row).toLowerCase().includes(needle));
  }, [data, filter]);
  return (
    <>
      {data && (rows.length > 0
        ? <VirtualTable label={name} columns={kind === "policy" ? POLICY_COLUMNS : COLUMNS} items={rows} idOf={objectId} selected={selected}
            row={(row) => (
              <>
                <span role="cell" class="col-name"><a href={viewUrl("access", { kind, id: objectId(row) })} title={objectId(row)}>{objectName(row)}</a></span>
                <span role="cell" class="col-summary">{kind === "policy" ? row.Description : linkNames(row).map((link) => <Chip>{link}</Chip>)}</span>
              </>
            )} />
        : <EmptyList title={filter ? `No ${name.toLowerCase()} match the filter` : `No ${name.toLowerCase()}`} isFiltered={isFiltered} />)}
      <p class="footer" aria-live="polite">{data && formatCount(rows.length, kind, name.toLowerCase())}</p>
    </>
  );
}

const LINK_FIELDS: LinkField[] = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities"];

/** Returns the names of all policies, roles, identities and templated policies linked to a role or token. */
function linkNames(row: AclObject): string[] {
  const templates = (row.TemplatedPolicies ?? []).map(({ TemplateName }) => TemplateName);
  return [...LINK_FIELDS.flatMap((field) => formatLinks(row, field)), ...templates];
}
