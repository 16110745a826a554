// Client for services, nodes and checks, and the health that follows from them.
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { parseJson, request, usePoll } from "./api";
import { isPathSafe } from "./kv";

export type Check = {
  Node: string; CheckID: string; Name: string; Status: string; Notes: string; Output: string;
  ServiceID: string; ServiceName: string; Type: string;
};

/** The statuses, worst first. */
export const STATUSES = ["critical", "warning", "passing"] as const;
export type Status = (typeof STATUSES)[number];

/** The catalog accepts other words as the status of a check. They count as critical. */
export function checkStatus({ Status }: Check): Status {
  return STATUSES.find((status) => status === Status) ?? "critical";
}

/** Returns the worst of `statuses`. Without any, the result is passing, as for an instance without checks in the HTTP API. */
export function worstStatus(statuses: Status[]): Status {
  return STATUSES.find((status) => statuses.includes(status)) ?? "passing";
}

/** Returns the items with the worst status first, and otherwise in their order. */
export function worstFirst<T>(items: T[], statusOf: (item: T) => Status): T[] {
  return STATUSES.flatMap((status) => items.filter((item) => statusOf(item) === status));
}

export function groupBy<T>(items: T[], keyOf: (item: T) => string): Map<string, T[]> {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key)!.push(item);
  }
  return groups;
}

/** Identifies an instance of a service. An empty `ServiceID` identifies the node itself. */
type InstanceId = { Node: string; ServiceID: string };

/** Node names are not case-sensitive. */
const keyOf = ({ Node, ServiceID }: InstanceId) => `${Node.toLowerCase()}\0${ServiceID}`;

export type ServiceHealth = {
  /** The status of each instance, including the checks of its node. */
  statuses: Status[];
  hasChecks: boolean;
  /** If this is false, `statuses` still lacks the instances that have no check of their own. */
  isComplete: boolean;
};

/**
 * Returns the health of each service in `names`. It follows `checks` at once. That list does not say where an instance without
 * checks runs, so the instances are also read from the catalog, and again after `catalogVersion` has changed.
 */
export function useServiceHealth(names: string[], checks: Check[], catalogVersion: unknown) {
  const { instances, onView, error } = useInstanceIds(names, catalogVersion);
  const byInstance = useMemo(() => groupBy(checks, keyOf), [checks]);
  const byService = useMemo(() => groupBy(checks, ({ ServiceName }) => ServiceName), [checks]);
  const health = useMemo(() => new Map(names.map((name): [string, ServiceHealth] => {
    const ids = new Map([...(instances.get(name) ?? []), ...(byService.get(name) ?? [])].map((id) => [keyOf(id), id.Node]));
    const checkLists = [...ids].map(([key, Node]) =>
      [key, keyOf({ Node, ServiceID: "" })].flatMap((key) => byInstance.get(key) ?? []));
    const statuses = checkLists.map((checks) => worstStatus(checks.map(checkStatus)));
    return [name, { statuses, hasChecks: checkLists.some((checks) => checks.length > 0), isComplete: instances.has(name) }];
  })), [names, instances, byInstance]);
  return { health, onView, error };
}

/** The pause between two passes. Each pass reads the visible services that are out of date, and a limited number of others. */
const PASS_PAUSE_MS = 300;
const FIRST_READS_PER_PASS = 50;
/** This is low, because any registration makes all services out of date, and a large catalog changes all the time. */
const REREADS_PER_PASS = 10;

function useInstanceIds(names: string[], catalogVersion: unknown) {
  const [instances, setInstances] = useState(new Map<string, InstanceId[]>());
  const latest = useRef({ names, catalogVersion, visible: [] as string[] });
  Object.assign(latest.current, { names, catalogVersion });
  /** The services that have been read, with the one that was read longest ago first. */
  const loaded = useRef(new Map<string, { ids: InstanceId[]; catalogVersion: unknown }>()).current;
  useEffect(() => {
    const listed = new Set(names);
    for (const name of loaded.keys()) if (!listed.has(name)) loaded.delete(name);
  }, [names]);
  const error = usePoll(async (signal) => {
    const { names, catalogVersion, visible } = latest.current;
    const isStale = (name: string) => loaded.get(name)?.catalogVersion !== catalogVersion;
    const read = async (batch: string[]) => {
      for (const name of batch) {
        const ids = await readInstanceIds(name, signal);
        loaded.delete(name);
        loaded.set(name, { ids, catalogVersion });
      }
      if (batch.length > 0) setInstances(new Map([...loaded].map(([name, { ids }]) => [name, ids])));
    };
    await read(visible.filter((name) => names.includes(name) && isStale(name)));
    await read(names.filter((name) => !loaded.has(name)).slice(0, FIRST_READS_PER_PASS));
    await read([...loaded.keys()].filter(isStale).slice(0, REREADS_PER_PASS));
  }, PASS_PAUSE_MS, []);
  return { instances, onView: (visible: string[]) => void (latest.current.visible = visible), error };
}

async function readInstanceIds(name: string, signal: AbortSignal): Promise<InstanceId[]> {
  // The browser would resolve a name such as `..` to another path, and that error would hide the health of all services.
  if (!isPathSafe(name)) return [];
  const response = await request(`/v1/catalog/service/${encodeURIComponent(name)}`, { signal });
  return parseJson<InstanceId[]>(response).map(({ Node, ServiceID }) => ({ Node, ServiceID }));
}
