// Client for the leader and the health of the servers.
import { ApiError, parseJson, request } from "./api";
import { reportReachable } from "./datacenter";
import { setHasLeader } from "./leader";

export type Server = {
  ID: string; Name: string; Address: string; SerfStatus: string; Leader: boolean; LastContact: string; LastTerm: number;
  LastIndex: number; Healthy: boolean; Voter: boolean; StableSince: string;
};
export type Health = { Healthy: boolean; FailureTolerance: number; Servers: Server[] };
/** A server in the Raft configuration. Consul and older servers do not report `Alive`. */
export type Peer = { Node: string; Address: string; Voter: boolean; Alive?: boolean };

/** The timeout of a request for status. It exceeds the 7 seconds for which a server waits for a leader. */
export const STATUS_TIMEOUT_MS = 10_000;

/** Returns the address of the leader, or an empty string if there is none. Also updates `hasLeader`, and ends an outage. */
export async function fetchLeader(signal: AbortSignal): Promise<string> {
  const leader = parseJson<string>(await request("/v1/status/leader", { signal, timeoutMs: STATUS_TIMEOUT_MS }));
  reportReachable();
  setHasLeader(leader !== "");
  return leader;
}

/** Returns the servers of the Raft configuration. Unlike their health, it can be read without a leader. */
export async function fetchPeers(signal: AbortSignal): Promise<Peer[]> {
  const response = await request("/v1/operator/raft/configuration", { query: { explain: "" }, signal, timeoutMs: STATUS_TIMEOUT_MS });
  return parseJson<{ Servers: Peer[] }>(response).Servers.sort((a, b) => a.Node.localeCompare(b.Node));
}

/**
 * Returns the health of the servers, sorted by name. Returns null if the endpoint is not available or the token lacks
 * `operator:read`, and calls `onDenied` in the second case.
 * @throws {ApiError} on any other failure, for example without a leader
 */
export async function fetchHealth(signal: AbortSignal, onDenied?: () => void): Promise<Health | null> {
  try {
    // The status is 429 if a server is unhealthy.
    const health = parseJson<Health>(await request("/v1/operator/autopilot/health", { signal, timeoutMs: STATUS_TIMEOUT_MS, resultStatus: 429 }));
    health.Servers.sort((a, b) => a.Name.localeCompare(b.Name));
    return health;
  } catch (error) {
    // A blocked endpoint also responds with 403.
    if (error instanceof ApiError && error.status === 403 && /permission denied/i.test(error.message)) onDenied?.();
    if (error instanceof ApiError && [401, 403, 404, 501].includes(error.status)) return null;
    throw error;
  }
}
