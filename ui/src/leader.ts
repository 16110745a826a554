// Whether the cluster has a leader, as the server last reported it. Without one, the UI uses stale reads.
import { useEffect, useState } from "preact/hooks";

let isLeaderKnown = true;
let change = new AbortController();

export function hasLeader(): boolean {
  return isLeaderKnown;
}

export function setHasLeader(value: boolean): void {
  if (value === isLeaderKnown) return;
  const previous = change;
  [isLeaderKnown, change] = [value, new AbortController()];
  previous.abort();
}

/** Returns a signal that aborts when the result of `hasLeader` changes. */
export function leaderChange(): AbortSignal {
  return change.signal;
}

/** Like `hasLeader`, and re-renders the component when the result changes. */
export function useHasLeader(): boolean {
  const [, rerender] = useState({});
  const signal = leaderChange();
  useEffect(() => {
    const listener = () => rerender({});
    signal.addEventListener("abort", listener);
    if (signal.aborted) listener();
    return () => signal.removeEventListener("abort", listener);
  }, [signal]);
  return hasLeader();
}
