// Client for the state of ACL replication in a secondary datacenter.
import { createContext } from "preact";
import { parseJson, request } from "./api";
import { STATUS_TIMEOUT_MS } from "./cluster-status";

export type Replication = {
  Enabled: boolean;
  SourceDatacenter: string;
  /** Go's zero time if the current leader has not completed a copy. `LagMs` then counts from its election. */
  LastSuccess: string;
  LastError: string;
  /** It remains after replication has recovered. */
  LastErrorMessage: string;
  LagMs: number;
  /** Empty while replication works. */
  ErrorCause: string;
};

/** The replication of the page's datacenter. Undefined if that is not a secondary, or if the state is unknown. */
export const ReplicationContext = createContext<Replication | undefined>(undefined);

/** Returns the replication of the page's datacenter, or undefined if that is not a secondary. */
export async function fetchReplication(signal: AbortSignal): Promise<Replication | undefined> {
  const options = { query: { explain: "" }, token: "", signal, timeoutMs: STATUS_TIMEOUT_MS };
  const replication = parseJson<Replication>(await request("/v1/acl/replication", options));
  return replication.Enabled ? replication : undefined;
}
