// Remaining time of sessions, lock-delays and fair locks, as reported by the leader. A renewal does not change any index, so
// blocking queries cannot detect it. The UI polls instead, for the visible rows only.
import { useEffect, useRef, useState } from "preact/hooks";
import { parseJson, request, sleep, untilVisible } from "./api";
import { useHasLeader } from "./leader";

/** The session IDs, keys and fair lock names to poll for. */
export type Targets = { sessions: string[]; keys: string[]; fairLocks: string[] };

/**
 * Expiry times on the `performance.now()` clock. A session or fair lock is absent if it does not expire or was not
 * requested. A requested key for which the leader reports no lock-delay has the deadline 0.
 */
export type Deadlines = Record<keyof Targets, Map<string, number>>;

type TimesResponse = { Sessions: Record<string, number>; LockDelays: Record<string, number>; FairLocks: Record<string, number> };

/** The polling interval while the targets and indexes do not change. */
const POLL_MS = 3000;
/** The minimum delay between polls, which coalesces bursts of changes. */
const PAUSE_MS = 200;
/** The delay after a server reports that it lacks the endpoint. A later request may reach a server that has it. */
const UNSUPPORTED_RETRY_MS = 60_000;
/** Limits per request. The server accepts 256 names, and some proxies reject long URLs. */
const NAMES_MAX = 128;
const QUERY_LENGTH_MAX = 4000;

/**
 * Polls for the deadlines of `targets`, early if the targets or `changes` change. Returns undefined while loading, after
 * an error or without a leader, and null if the server lacks the endpoint (as Consul does).
 */
export function useDeadlines(targets: Targets, changes: unknown[]): Deadlines | null | undefined {
  const [deadlines, setDeadlines] = useState<Deadlines | null>();
  const latestTargets = useRef(targets);
  latestTargets.current = targets;
  const wakeUp = useRef(new AbortController());
  const hasLeader = useHasLeader();
  useEffect(() => {
    if (!hasLeader) return setDeadlines(undefined);
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      while (!signal.aborted) {
        await untilVisible(signal);
        const changed = (wakeUp.current = new AbortController());
        const requested = latestTargets.current;
        if (buildQueries(requested).length > 0) {
          const result = await fetchDeadlines(requested, signal).catch(() => undefined);
          if (signal.aborted) return;
          setDeadlines(result);
          await sleep(result === null ? UNSUPPORTED_RETRY_MS : PAUSE_MS, signal);
        }
        await sleep(POLL_MS, AbortSignal.any([signal, changed.signal]));
      }
    })();
    return () => controller.abort();
  }, [hasLeader]);
  useEffect(() => wakeUp.current.abort(), [buildQueries(targets).join(), ...changes]);
  return deadlines;
}

/**
 * Returns null if the server lacks the endpoint.
 * @throws {ApiError} on any other failure
 */
async function fetchDeadlines(targets: Targets, signal: AbortSignal): Promise<Deadlines | null> {
  const deadlines: Deadlines = { sessions: new Map(), keys: new Map(), fairLocks: new Map() };
  for (const key of targets.keys) deadlines.keys.set(key, 0);
  const responses = await Promise.all(buildQueries(targets).map((query) => request(`/v1/locks/times?${query}`, { signal })));
  if (responses.some(({ status }) => status === 404)) return null;
  const now = performance.now();
  const record = (kind: keyof Targets, remainingMs: Record<string, number>) =>
    Object.entries(remainingMs).forEach(([name, ms]) => deadlines[kind].set(name, now + ms));
  for (const response of responses) {
    const { Sessions, LockDelays, FairLocks } = parseJson<TimesResponse>(response);
    record("sessions", Sessions);
    record("keys", LockDelays);
    record("fairLocks", FairLocks);
  }
  return deadlines;
}

function buildQueries({ sessions, keys, fairLocks }: Targets): string[] {
  const pairs = (parameter: string, names: string[]) => names.map((name) => `${parameter}=${encodeURIComponent(name)}`);
  const batches: string[][] = [];
  let length = 0;
  for (const pair of [...pairs("session", sessions), ...pairs("key", keys), ...pairs("fair-lock", fairLocks)]) {
    const last = batches.at(-1);
    length += pair.length + 1;
    if (last && last.length < NAMES_MAX && length <= QUERY_LENGTH_MAX) {
      last.push(pair);
    } else {
      batches.push([pair]);
      length = pair.length;
    }
  }
  return batches.map((pairs) => pairs.join("&"));
}
