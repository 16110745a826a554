// The Services view: services, nodes and their health checks.
import type { JSX } from "preact";
import { useMemo, useState } from "preact/hooks";
import { type ApiResponse, parseJson, useWatch } from "../api";
import { Chip, EmptyState, formatCount, Notice, type Tone } from "../components/primitives";
import { SidePane } from "../components/side-pane";
import { VirtualTable } from "../components/virtual-table";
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
type Row = { name: string; kind: "service" | "node"; tags: string[]; checks: Check[] };

const parseChecks = (response: ApiResponse) => parseJson<Check[]>(response);
const parseServices = (response: ApiResponse) => parseJson<Record<string, string[]>>(response);
const parseNodes = (response: ApiResponse) => parseJson<Node[]>(response);
const parseInstances = (response: ApiResponse) => parseJson<Instance[]>(response);

const COLUMNS = ["Name", "Health", "Tags"].map((name) => ({ name, class: `col-${name.toLowerCase()}` }));

const TONES: Record<string, Tone> = { passing: "good", warning: "warn", critical: "bad" };

/** Returns the most severe status among `checks`. */
function worstStatus(checks: Check[]): string {
  return ["critical", "warning"].find((status) => checks.some((check) => check.Status === status)) ?? "passing";
}

export function ServicesView({ query }: { query: Record<string, string> }): JSX.Element {
  const services = useWatch("/v1/catalog/services", "", parseServices);
  const nodes = useWatch("/v1/catalog/nodes", "", parseNodes);
  const checks = useWatch("/v1/health/state/any", "", parseChecks);
  const [filter, setFilter] = useState("");
  const kind = query.node !== undefined || query.kind === "nodes" ? "node" : "service";
  const rows = useMemo(() => {
    const all = checks.data ?? [];
    const found: Row[] = kind === "node"
      ? (nodes.data ?? []).map(({ Node, Address }) => ({ name: Node, kind, tags: [Address], checks: all.filter((check) => check.Node === Node) }))
      : Object.entries(services.data ?? {}).map(([name, tags]) => ({ name, kind, tags, checks: all.filter((check) => check.ServiceName === name) }));
    return found.filter(({ name, tags }) => `${name} ${tags.join(" ")}`.toLowerCase().includes(filter.toLowerCase()));
  }, [services.data, nodes.data, checks.data, filter, kind]);
  const error = services.error ?? nodes.error ?? checks.error;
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
        {error && <Notice tone="bad">{error}</Notice>}
        {(kind === "node" ? nodes.data : services.data) && (rows.length > 0
          ? <VirtualTable label={kind === "node" ? "Nodes" : "Services"} columns={COLUMNS} items={rows} idOf={({ name }) => name} selected={selected}
              row={(row) => <ServiceRow row={row} />} />
          : <EmptyState title="No results" />)}
        <p class="footer" aria-live="polite">{formatCount(rows.length, kind)}</p>
      </section>
      {selected !== undefined && (kind === "node"
        ? <NodePane key={selected} name={selected} checks={checks.data?.filter((check) => check.Node === selected)} />
        : <ServicePane key={selected} name={selected} />)}
    </div>
  );
}

function ServiceRow({ row }: { row: Row }): JSX.Element {
  const status = worstStatus(row.checks);
  const failing = row.checks.filter((check) => check.Status !== "passing").length;
  return (
    <>
      <span role="cell" class="col-name"><a href={viewUrl("services", { [row.kind]: row.name })}>{row.name}</a></span>
      <span role="cell" class="col-health">
        {row.checks.length === 0
          ? <span class="muted">no checks</span>
          : <Chip tone={TONES[status]}>{status === "passing" ? formatCount(row.checks.length, "check") + " passing" : `${failing} of ${row.checks.length} ${status}`}</Chip>}
      </span>
      <span role="cell" class="col-tags">{row.tags.map((tag) => <Chip>{tag}</Chip>)}</span>
    </>
  );
}

function ServicePane({ name }: { name: string }): JSX.Element {
  const { data, error } = useWatch(`/v1/health/service/${encodeURIComponent(name)}`, "", parseInstances);
  return (
    <SidePane title={name} label="Service" back={viewUrl("services")}>
      {error && <Notice tone="bad">{error}</Notice>}
      {data?.length === 0 && <EmptyState title="This service has no instances" />}
      {data?.map(({ Node, Service, Checks }) => (
        <section class="instance">
          <h2>{Service.ID}</h2>
          <p>
            on <a href={viewUrl("services", { node: Node.Node })}>{Node.Node}</a> at <code>{Service.Address || Node.Address}{Service.Port ? `:${Service.Port}` : ""}</code>{" "}
            {Service.Tags?.map((tag) => <Chip>{tag}</Chip>)}
          </p>
          <CheckList checks={Checks} />
        </section>
      ))}
    </SidePane>
  );
}

function NodePane({ name, checks }: { name: string; checks?: Check[] }): JSX.Element {
  return (
    <SidePane title={name} label="Node" back={viewUrl("services", { kind: "nodes" })}>
      {checks && <CheckList checks={checks} />}
    </SidePane>
  );
}

function CheckList({ checks }: { checks: Check[] }): JSX.Element {
  if (checks.length === 0) return <p class="muted">No health checks.</p>;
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
