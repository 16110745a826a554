// The Services view: services, nodes and their health checks.
import type { JSX } from "preact";
import { useMemo, useRef, useState } from "preact/hooks";
import { type ApiResponse, parseJson, request, usePoll, useWatch } from "../api";
import { EmptyList } from "../components/empty-list";
import { Chip, formatCount, type Tone } from "../components/primitives";
import { SidePane } from "../components/side-pane";
import { VirtualTable } from "../components/virtual-table";
import { useReportFailure } from "../failures";
import { viewUrl } from "../router";

type Check = {
  Node: string; CheckID: string; Name: string; Status: string; Notes: string; Output: string;
  ServiceID: string; ServiceName: string; Type: string;
};
type Node = { Node: string; Address: string; Meta: Record<string, string> | null };
type Instance = {
  Node: Node;
  Service: { ID: string; Service: string; Tags: string[] | null; Address: string; Port: number; Meta: Record<string, string> | null };
  Checks: Check[];
};
type Row = { name: string; kind: "service" | "node"; tags: string[] };

const parseChecks = (response: ApiResponse) => parseJson<Check[]>(response);
const parseServices = (response: ApiResponse) => parseJson<Record<string, string[]>>(response);
const parseNodes = (response: ApiResponse) => parseJson<Node[]>(response);
const parseInstances = (response: ApiResponse) => parseJson<Instance[]>(response);

const COLUMNS = ["Name", "Health", "Tags"].map((name) => ({ name, class: `col-${name.toLowerCase()}` }));

/** The pause between two passes over the visible services. */
const HEALTH_POLL_MS = 300;

const TONES: Record<string, Tone> = { passing: "good", warning: "warn", critical: "bad" };

export function ServicesView({ query }: { query: Record<string, string> }): JSX.Element {
  const services = useWatch("/v1/catalog/services", "", parseServices);
  const nodes = useWatch("/v1/catalog/nodes", "", parseNodes);
  const checks = useWatch("/v1/health/state/any", "", parseChecks);
  const [filter, setFilter] = useState("");
  const kind = query.node !== undefined || query.kind === "nodes" ? "node" : "service";
  const rows = useMemo(() => {
    const found: Row[] = kind === "node"
      ? (nodes.data ?? []).map(({ Node, Address }) => ({ name: Node, kind, tags: [Address] }))
      : Object.entries(services.data ?? {}).map(([name, tags]) => ({ name, kind, tags }));
    return found.filter(({ name, tags }) => `${name} ${tags.join(" ")}`.toLowerCase().includes(filter.toLowerCase()));
  }, [services.data, nodes.data, filter, kind]);
  const health = useServiceChecks(useMemo(() => ({}), [services.data, nodes.data, checks.data]));
  const error = services.error ?? nodes.error ?? checks.error ?? health.error;
  useReportFailure(error);
  // After an error, checks that were passing may be failing, so their last status is not shown.
  const checksOf = (name: string) =>
    error ? undefined : kind === "node" ? checks.data?.filter((check) => check.Node === name) : health.checksOf(name);
  const list = kind === "node" ? nodes : services;
  const selected = kind === "node" ? query.node : query.service;
  return (
    <div class={`panes ${selected ? "with-side-pane" : ""}`}>
      <section class="list" aria-label="Services and nodes">
        <div class="toolbar">
          <h1 class="hidden">Services and nodes</h1>
          <nav class="segments" aria-label="Lists">
            <a href={viewUrl("services")} aria-current={kind === "service" ? "page" : undefined}>Services</a>
            <a href={viewUrl("services", { kind: "nodes" })} aria-current={kind === "node" ? "page" : undefined}>Nodes</a>
          </nav>
          <form class="filter" role="search" onSubmit={(event) => event.preventDefault()}>
            <input type="search" data-hotkey="/" aria-label="Filter by name or tag" placeholder="Filter by name or tag" value={filter}
              autocomplete="off" spellcheck={false} onInput={(event) => setFilter(event.currentTarget.value)} />
          </form>
        </div>
        {list.data && (rows.length > 0
          ? <VirtualTable label={kind === "node" ? "Nodes" : "Services"} columns={COLUMNS} items={rows} idOf={({ name }) => name} selected={selected}
              onView={health.onView} row={(row) => <ServiceRow row={row} checks={checksOf(row.name)} />} />
          : <EmptyList title={filter ? `No ${kind}s match the filter` : `No ${kind}s`} isFiltered={list.isFiltered} />)}
        <p class="footer" aria-live="polite">{formatCount(rows.length, kind)}</p>
      </section>
      {selected !== undefined && (kind === "node"
        ? <NodePane key={selected} name={selected} checks={checksOf(selected)} isFiltered={checks.isFiltered} />
        : <ServicePane key={selected} name={selected} />)}
    </div>
  );
}

/**
 * Loads the checks of the visible services, including those of their nodes. The list of all checks does not suffice, because it
 * does not say on which nodes a service without checks runs. A service is loaded again after `catalogVersion` has changed.
 */
function useServiceChecks(catalogVersion: object) {
  const wanted = useRef({ names: [] as string[], catalogVersion });
  wanted.current.catalogVersion = catalogVersion;
  const loaded = useRef(new Map<string, { checks: Check[]; catalogVersion: object }>());
  const [, rerender] = useState(0);
  const error = usePoll(async (signal) => {
    const { names, catalogVersion } = wanted.current;
    for (const name of names.filter((name) => loaded.current.get(name)?.catalogVersion !== catalogVersion)) {
      const instances = parseInstances(await request(`/v1/health/service/${encodeURIComponent(name)}`, { signal }));
      // Instances on one node share its checks.
      const checks = new Map(instances.flatMap(({ Checks }) => Checks).map((check) => [`${check.Node}\0${check.CheckID}`, check]));
      loaded.current.set(name, { checks: [...checks.values()], catalogVersion });
      rerender((count) => count + 1);
    }
  }, HEALTH_POLL_MS, []);
  const onView = (rows: Row[]) => {
    wanted.current.names = rows.filter(({ kind }) => kind === "service").map(({ name }) => name);
  };
  return { checksOf: (name: string) => loaded.current.get(name)?.checks, onView, error };
}

function HealthChip({ checks }: { checks: Check[] }): JSX.Element {
  if (checks.length === 0) return <span class="muted">no checks</span>;
  const count = (status: string) => checks.filter((check) => check.Status === status).length;
  const [worst, other] = ["critical", "warning"].filter(count);
  if (!worst) return <Chip tone="good">{formatCount(checks.length, "check")} passing</Chip>;
  return (
    <>
      <Chip tone={TONES[worst]}>{count(worst)} of {checks.length} {worst}</Chip>
      {other && <Chip tone={TONES[other]}>{count(other)} {other}</Chip>}
    </>
  );
}

/** `checks` is undefined until they are loaded, and after an error. */
function ServiceRow({ row, checks }: { row: Row; checks?: Check[] }): JSX.Element {
  return (
    <>
      <span role="cell" class="col-name"><a href={viewUrl("services", { [row.kind]: row.name })}>{row.name}</a></span>
      <span role="cell" class="col-health">{checks && <HealthChip checks={checks} />}</span>
      <span role="cell" class="col-tags">{row.tags.map((tag) => <Chip>{tag}</Chip>)}</span>
    </>
  );
}

function ServicePane({ name }: { name: string }): JSX.Element {
  const { data, isFiltered, error } = useWatch(`/v1/health/service/${encodeURIComponent(name)}`, "", parseInstances);
  useReportFailure(error);
  return (
    <SidePane title={name} label="Service" back={viewUrl("services")}>
      {data?.length === 0 && <EmptyList title="No instances" isFiltered={isFiltered} />}
      {!error && data?.map(({ Node, Service, Checks }) => (
        <section class="instance">
          <h2>{Service.ID} <HealthChip checks={Checks} /></h2>
          <p>
            on <a href={viewUrl("services", { node: Node.Node })}>{Node.Node}</a> at <code>{Service.Address || Node.Address}{Service.Port ? `:${Service.Port}` : ""}</code>{" "}
            {Service.Tags?.map((tag) => <Chip>{tag}</Chip>)}
          </p>
          {Checks.length > 0 && <CheckList checks={Checks} />}
        </section>
      ))}
    </SidePane>
  );
}

function NodePane({ name, checks, isFiltered }: { name: string; checks?: Check[]; isFiltered?: boolean }): JSX.Element {
  return (
    <SidePane title={name} label="Node" back={viewUrl("services", { kind: "nodes" })}>
      {checks && (checks.length > 0 ? <CheckList checks={checks} /> : <EmptyList title="No health checks" isFiltered={isFiltered} />)}
    </SidePane>
  );
}

function CheckList({ checks }: { checks: Check[] }): JSX.Element {
  return (
    <ul class="checks">
      {checks.map((check) => (
        <li>
          <p><Chip tone={TONES[check.Status]}>{check.Status}</Chip> <b>{check.Name || check.CheckID}</b> <span class="muted">{[check.Type, check.ServiceName].filter(Boolean).join(", ")}</span></p>
          {check.Notes && <p>{check.Notes}</p>}
          {check.Output && <pre tabIndex={0}>{check.Output}</pre>}
        </li>
      ))}
    </ul>
  );
}
