// The Services view: services, nodes and their health checks. Every list has the unhealthy entries first.
import type { JSX } from "preact";
import { useMemo, useState } from "preact/hooks";
import { type ApiResponse, isUnreachable, parseJson, useWatch } from "../api";
import { EmptyList } from "../components/empty-list";
import { Chip, formatCount, type Tone } from "../components/primitives";
import { SidePane } from "../components/side-pane";
import { VirtualTable } from "../components/virtual-table";
import { useFailures, useReportFailure } from "../failures";
import { viewUrl } from "../router";
import {
  type Check, checkStatus, groupBy, type ServiceHealth, type Status, STATUSES, useServiceHealth, worstFirst, worstStatus,
} from "../service-health";

type Query = Record<string, string>;
type Node = { Node: string; Address: string };
type Instance = { Node: Node; Service: { ID: string; Tags: string[] | null; Address: string; Port: number }; Checks: Check[] };
/** The statuses in `health` are those of a service's instances, or of a node's checks. It is undefined while they are unknown. */
type Row = { name: string; tags: string[]; health?: ServiceHealth; status: Status };

const parseChecks = (response: ApiResponse) => parseJson<Check[]>(response);
const parseServices = (response: ApiResponse) => parseJson<Record<string, string[]>>(response);
const parseNodes = (response: ApiResponse) => parseJson<Node[]>(response);
const parseInstances = (response: ApiResponse) => parseJson<Instance[]>(response);

const column = (name: string, className = name.toLowerCase()) => ({ name, class: `col-${className}` });
const COLUMNS = {
  service: [column("Name"), column("Instances"), column("Health"), column("Tags")],
  node: [column("Name"), column("Health"), column("Address", "tags")],
};

const TONES: Record<Status, Tone> = { passing: "good", warning: "warn", critical: "bad" };
const NO_CHECKS: Check[] = [];

const parseStatus = (text?: string) => STATUSES.find((status) => status === text);
const healthOf = (checks: Check[]) => ({ statuses: checks.map(checkStatus), hasChecks: checks.length > 0, isComplete: true });

export function ServicesView({ query }: { query: Query }): JSX.Element {
  const kind = query.node !== undefined || query.kind === "nodes" ? "node" : "service";
  const [filter, setFilter] = useState("");
  const { all, list, checks, onView, isHealthKnown } = useRows(kind);
  const wanted = isHealthKnown ? parseStatus(query.health) : undefined;
  const matches = useMemo(
    () => all.filter(({ name, tags }) => `${name} ${tags.join(" ")}`.toLowerCase().includes(filter.toLowerCase())),
    [all, filter],
  );
  const rows = useMemo(() => matches.filter(({ status }) => !wanted || status === wanted), [matches, wanted]);
  const selected = query[kind];
  const listQuery = { kind: kind === "node" ? "nodes" : undefined, health: query.health };
  const back = viewUrl("services", listQuery);
  const isCounting = isHealthKnown && all.some(({ health }) => !health?.isComplete);
  const instanceCount = rows.reduce((sum, { health }) => sum + (health?.statuses.length ?? 0), 0);
  return (
    <div class={`panes ${selected ? "with-side-pane" : ""}`}>
      <section class="list" aria-label="Services and nodes">
        <div class="toolbar">
          <h1 class="hidden">Services and nodes</h1>
          <nav class="segments" aria-label="Lists">
            <a href={viewUrl("services", { health: query.health })}
              aria-current={kind === "service" ? "page" : undefined}>Services</a>
            <a href={viewUrl("services", { ...listQuery, kind: "nodes" })}
              aria-current={kind === "node" ? "page" : undefined}>Nodes</a>
          </nav>
          {isHealthKnown && <HealthFilter label={`Health of ${kind}s`} query={query} parameter="health" items={matches} />}
          <form class="filter" role="search" onSubmit={(event) => event.preventDefault()}>
            <input type="search" data-hotkey="/" aria-label="Filter by name or tag" placeholder="Filter by name or tag" value={filter}
              autocomplete="off" spellcheck={false} onInput={(event) => setFilter(event.currentTarget.value)} />
          </form>
        </div>
        {list.data && (rows.length > 0
          ? <VirtualTable canStack key={`${kind} ${wanted}`} label={kind === "node" ? "Nodes" : "Services"}
            columns={COLUMNS[kind]}
              items={rows} idOf={({ name }) => name} selected={selected} onView={(rows) => onView(rows.map(({ name }) => name))}
              row={(row) => <ListRow row={row} kind={kind} url={viewUrl("services", { ...listQuery, [kind]: row.name })} />} />
          : <EmptyList title={filter || wanted ? `No ${kind}s match the filter` : `No ${kind}s`} isFiltered={list.isFiltered} />)}
        <p class="footer" aria-live="polite">
          {list.data && formatCount(rows.length, kind)}
          {kind === "service" && isHealthKnown &&
            (isCounting ? ", counting instances…" : `, ${formatCount(instanceCount, "instance")}`)}
        </p>
      </section>
      {selected !== undefined && (kind === "node"
        ? <NodePane key={selected} name={selected} back={back} isFiltered={checks.isFiltered}
            checks={isHealthKnown ? checks.data!.filter(({ Node }) =>
              Node.toLowerCase() === selected.toLowerCase()) : undefined} />
        : <ServicePane key={selected} name={selected} query={query} back={back} />)}
    </div>
  );
}

/** Watches the catalog, and returns all services or all nodes. */
function useRows(kind: "service" | "node") {
  const services = useWatch("/v1/catalog/services", "", parseServices);
  const nodes = useWatch("/v1/catalog/nodes", "", parseNodes);
  const checks = useWatch("/v1/health/state/any", "", parseChecks);
  const names = useMemo(() => Object.keys(services.data ?? {}), [services.data]);
  const { health, onView, error: healthError } = useServiceHealth(names, checks.data ?? NO_CHECKS, services.data);
  const error = services.error ?? nodes.error ?? checks.error ?? healthError;
  useReportFailure(error);
  const list = kind === "node" ? nodes : services;
  // After an error, checks that were passing may be failing, so their last status is not shown.
  const isHealthKnown = !useFailures().some(isUnreachable) && !error && checks.data !== undefined && list.data !== undefined;
  const all = useMemo(() => {
    const byNode = groupBy(kind === "node" ? (checks.data ?? []) : [], ({ Node }) => Node.toLowerCase());
    const found = kind === "node"
      ? (nodes.data ?? []).map(({ Node, Address }) =>
        ({ name: Node, tags: [Address], health: healthOf(byNode.get(Node.toLowerCase()) ?? []) }))
      : names.map((name) => ({ name, tags: services.data![name]!, health: health.get(name)! }));
    const toRow = ({ name, tags, health }: (typeof found)[number]): Row =>
      ({ name, tags, health: isHealthKnown ? health : undefined, status: worstStatus(health.statuses) });
    return worstFirst(found.map(toRow), ({ status }) => status);
  }, [kind, names, nodes.data, checks.data, health, isHealthKnown]);
  return { all, list, checks, onView, isHealthKnown };
}

/** `parameter` names the query parameter that holds the choice. */
type FilterProps = { label: string; query: Query; parameter: string; items: { status: Status }[] };

function HealthFilter({ label, query, parameter, items }: FilterProps): JSX.Element {
  const current = parseStatus(query[parameter]);
  return (
    <nav class="segments health-filter" aria-label={label}>
      {[undefined, ...STATUSES].map((choice) => (
        <a href={viewUrl("services", { ...query, [parameter]: choice })} aria-current={choice === current ? "true" : undefined}>
          {choice ? choice[0]!.toUpperCase() + choice.slice(1) : "All"}{" "}
          <span class="number">{items.filter(({ status }) => !choice || status === choice).length.toLocaleString("en")}</span>
        </a>
      ))}
    </nav>
  );
}

/** `unit` names the things that have the statuses. */
function HealthChips({ health, unit }: { health: ServiceHealth; unit: "check" | "instance" }): JSX.Element {
  const { statuses, hasChecks } = health;
  if (!hasChecks) return <span class="muted">no checks</span>;
  const count = (wanted: Status) => statuses.filter((status) => status === wanted).length;
  const [worst, other] = (["critical", "warning"] as const).filter(count);
  if (!worst) return <Chip tone="good">{unit === "check" ? formatCount(statuses.length, unit) : "all"} passing</Chip>;
  return (
    <>
      <Chip tone={TONES[worst]}>{count(worst)} of {statuses.length} {worst}</Chip>
      {other && <Chip tone={TONES[other]}>{count(other)} {other}</Chip>}
    </>
  );
}

function ListRow({ row, kind, url }: { row: Row; kind: "service" | "node"; url: string }): JSX.Element {
  const { name, tags, health, status } = row;
  // A failing check is shown at once. That all instances pass is known only after they have been read.
  const known = health?.isComplete || status !== "passing" ? health : undefined;
  return (
    <>
      <span role="cell" class="col-name"><a href={url} title={name}>{name}</a></span>
      {kind === "service" && <span role="cell" class="col-instances">{known?.statuses.length.toLocaleString("en")}</span>}
      <span role="cell" class="col-health">
        {known && <HealthChips health={known} unit={kind === "node" ? "check" : "instance"} />}
      </span>
      <span role="cell" class="col-tags">{tags.map((tag) => <Chip>{tag}</Chip>)}</span>
    </>
  );
}

function ServicePane({ name, query, back }: { name: string; query: Query; back: string }): JSX.Element {
  const { data, isFiltered, error } = useWatch(`/v1/health/service/${encodeURIComponent(name)}`, "", parseInstances);
  useReportFailure(error);
  const isKnown = !useFailures().some(isUnreachable) && !error;
  const rated = (isKnown && data ? data : [])
    .map((instance) => ({ instance, status: worstStatus(instance.Checks.map(checkStatus)) }));
  const wanted = parseStatus(query.instances);
  const shown = worstFirst(rated, ({ status }) => status).filter(({ status }) => !wanted || status === wanted);
  return (
    <SidePane title={name} label="Service" back={back}>
      {data?.length === 0 && <EmptyList title="No instances" isFiltered={isFiltered} />}
      {rated.length > 0 && <HealthFilter label="Health of instances" query={query} parameter="instances" items={rated} />}
      {rated.length > 0 && shown.length === 0 && <EmptyList title="No instances match the filter" isFiltered={isFiltered} />}
      {shown.map(({ instance }) => <InstanceCard key={`${instance.Node.Node}\0${instance.Service.ID}`} instance={instance} />)}
    </SidePane>
  );
}

function InstanceCard({ instance: { Node, Service, Checks } }: { instance: Instance }): JSX.Element {
  const passing = Checks.filter((check) => checkStatus(check) === "passing");
  // Several passing checks share one line, so that an instance with many checks is as short as any other.
  const folded = passing.length > 1 ? passing : [];
  return (
    <section class="instance">
      <h2>{Service.ID} <HealthChips health={healthOf(Checks)} unit="check" /></h2>
      <p>
        on <a href={viewUrl("services", { node: Node.Node })}>{Node.Node}</a> at{" "}
        <code>{Service.Address || Node.Address}{Service.Port ? `:${Service.Port}` : ""}</code>{" "}
        {Service.Tags?.map((tag) => <Chip>{tag}</Chip>)}
      </p>
      {Checks.length > folded.length && <CheckList checks={Checks.filter((check) => !folded.includes(check))} />}
      {folded.length > 0 && (
        <details>
          <summary>
            <Chip tone="good">{folded.length} passing</Chip> <span class="muted">{folded.map(checkName).join(", ")}</span>
          </summary>
          <CheckList checks={folded} />
        </details>
      )}
    </section>
  );
}

type NodeProps = { name: string; back: string; checks?: Check[]; isFiltered?: boolean };

function NodePane({ name, back, checks, isFiltered }: NodeProps): JSX.Element {
  return (
    <SidePane title={name} label="Node" back={back}>
      {checks && (checks.length > 0 ? <CheckList checks={checks} /> : <EmptyList title="No health checks" isFiltered={isFiltered} />)}
    </SidePane>
  );
}

const checkName = ({ Name, CheckID }: Check) => Name || CheckID;

/** A failing check shows its notes and output. A passing check takes one line, which the user can open. */
function CheckList({ checks }: { checks: Check[] }): JSX.Element {
  return (
    <ul class="checks">
      {worstFirst(checks, checkStatus).map((check) => (
        <li key={check.CheckID}>
          <details open={checkStatus(check) !== "passing"}>
            <summary>
              <Chip tone={TONES[checkStatus(check)]}>{check.Status}</Chip> <b>{checkName(check)}</b>{" "}
              <span class="muted">{[check.Type, check.ServiceName].filter(Boolean).join(", ")}</span>
            </summary>
            {check.Notes && <p>{check.Notes}</p>}
            {check.Output ? <pre tabIndex={0}>{check.Output}</pre> : <p class="muted">The check has no output.</p>}
          </details>
        </li>
      ))}
    </ul>
  );
}
