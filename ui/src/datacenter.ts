// The datacenter that the page shows, and whether it can be reached.
import { useEffect, useState } from "preact/hooks";

/**
 * The value of `?dc` in the page's URL, or an empty string for the agent's own datacenter. Choosing another one loads the page
 * again. No state and no action in flight, such as a save that first reads its key, can therefore pass to another datacenter.
 */
export const DATACENTER = new URLSearchParams(location.search).get("dc") ?? "";

/** The flag that directs an example command to the page's datacenter, with a leading space. */
export const DATACENTER_FLAG = DATACENTER && ` -datacenter=${DATACENTER}`;

export type Outage = {
  /** Whether the agent knows no datacenter of this name. Otherwise it cannot reach it. */
  isUnknown: boolean;
  /** The server's error text. */
  detail: string;
  /** Whether a write has failed since the datacenter last responded. The view that would report that is not shown. */
  hasFailedWrite: boolean;
};

let outage: Outage | undefined;
let hasFailedWrite = false;
const listeners = new Set<(outage: Outage | undefined) => void>();

function setOutage(value: Outage | undefined): void {
  outage = value;
  listeners.forEach((listener) => listener(value));
}

/**
 * Records an outage if an error response shows one. That of an ACL request does not, because a secondary passes ACL writes to its
 * primary, which may be the datacenter that is unreachable.
 */
export function reportFailure(text: string, isWrite: boolean, isAcl: boolean): void {
  if (!DATACENTER) return;
  const isUnknown = text.includes("No path to datacenter");
  hasFailedWrite ||= isWrite;
  const isOutage = !isAcl && (isUnknown || text.includes("Remote DC has no server currently reachable"));
  if (isOutage) setOutage({ isUnknown, detail: text.trim(), hasFailedWrite });
  else if (outage) setOutage({ ...outage, hasFailedWrite });
}

export function reportReachable(): void {
  hasFailedWrite = false;
  if (outage) setOutage(undefined);
}

/** Returns the current outage of the page's datacenter, and re-renders the component when it changes. */
export function useOutage(): Outage | undefined {
  const [, rerender] = useState(outage);
  useEffect(() => {
    listeners.add(rerender);
    rerender(outage);
    return () => void listeners.delete(rerender);
  }, []);
  return outage;
}
