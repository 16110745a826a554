// The datacenter switch, and the page that replaces the views while the chosen datacenter cannot be reached.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { parseJson, request, usePoll } from "../api";
import { STATUS_TIMEOUT_MS } from "../cluster-status";
import { EmptyState } from "../components/primitives";
import { DATACENTER, type Outage } from "../datacenter";
import { navigate, type Route, viewUrl } from "../router";
import { adoptToken } from "../settings";

const POLL_MS = 10_000;

/** Returns the known datacenters, starting with the agent's own. */
export async function fetchDatacenters(signal: AbortSignal): Promise<string[]> {
  // The list needs no token, and that of another datacenter is not valid here.
  return parseJson<string[]>(await request("/v1/catalog/datacenters", { signal, token: "", timeoutMs: STATUS_TIMEOUT_MS }));
}

/** Returns the URL of the current view in another datacenter. It omits what exists in only one, such as a session's ID. */
function urlIn(datacenter: string, { view, query }: Route): string {
  const { in: prefix, key, kind, service, health, instances, routine } = query;
  if (view === "missing") return viewUrl("keys", {}, datacenter);
  return viewUrl(view, { in: prefix, key, kind, service, health, instances, routine }, datacenter);
}

/** Shows nothing if the agent's own datacenter is the only one. */
export function DatacenterSwitch({ route }: { route: Route }): JSX.Element | null {
  const [[own, ...others], setNames] = useState<string[]>([]);
  // Other requests already report a server that fails.
  usePoll(async (signal) => {
    const names = await fetchDatacenters(signal);
    if (names[0] !== DATACENTER) return setNames(names);
    // A shared link may name the agent's own datacenter.
    adoptToken();
    const url = new URL(location.href);
    url.searchParams.delete("dc");
    navigate(url.pathname + url.search, "replace");
  }, POLL_MS, []);
  if (others.length === 0 && !DATACENTER) return null;
  const onChange = ({ currentTarget: select }: { currentTarget: HTMLSelectElement }) => {
    const url = urlIn(select.value, route);
    // This page stays if the user keeps unsaved edits, and the Back button can restore it.
    select.value = DATACENTER;
    navigate(url);
  };
  // The server orders the others by round-trip time, which changes.
  const remote = [...new Set([...others, DATACENTER])].filter(Boolean).sort();
  return (
    <select class={`datacenter ${DATACENTER && "remote"}`} aria-label="Datacenter" title="Datacenter" value={DATACENTER} onChange={onChange}>
      <option value="">{own ? `${own} (local)` : "Local"}</option>
      {remote.map((name) => <option key={name} value={name}>{name}</option>)}
    </select>
  );
}

export function DatacenterOutage({ outage, route }: { outage: Outage; route: Route }): JSX.Element {
  return (
    <div class="page outage" role="alert">
      <EmptyState title={`Datacenter ${DATACENTER} is ${outage.isUnknown ? "unknown" : "unreachable"}`}>
        {outage.isUnknown
          ? <p>Check the name, which is case-sensitive. To add a datacenter, run <code>lictor join -wan ADDRESS</code> on a server.</p>
          : <p>Its data cannot be read or changed from here. Run <code>lictor doctor</code> to find the cause. This page returns when the datacenter responds.</p>}
        {outage.hasFailedWrite && <p><b>Your last change was not confirmed. Check later whether it took effect.</b></p>}
        <p class="muted">The server reports: {outage.detail}</p>
        <a class="button" href={urlIn("", route)}>Open the local datacenter</a>
      </EmptyState>
    </div>
  );
}
