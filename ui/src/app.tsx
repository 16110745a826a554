// The application shell: navigation, connection status, theme and global keyboard shortcuts.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { AclContext, useAclStatus } from "./acl";
import { type ApiError, parseJson, request, resetLatestIndex, uncopiedPrimary, useLatestIndex, usePoll } from "./api";
import { fetchHealth, fetchLeader, fetchPeers, type Health, STATUS_TIMEOUT_MS } from "./cluster-status";
import { Dialog, Toast } from "./components/dialog";
import { EmptyState } from "./components/primitives";
import { Icon, type IconName, Logo } from "./components/icons";
import { parseConsulLink } from "./consul-links";
import { DATACENTER, useOutage } from "./datacenter";
import { useReportFailure } from "./failures";
import { useHasLeader } from "./leader";
import { navigate, useRoute, viewUrl } from "./router";
import { currentToken, type Theme, updateSettings, useSettings } from "./settings";
import { AwaitingFirstCopy, ReplicationBanner, ReplicationProvider } from "./views/acl-replication";
import { AclView } from "./views/acls";
import { ConnectionDialog, LoginBar, LogoutButton } from "./views/connection-settings";
import { ClusterView } from "./views/cluster";
import { DatacenterOutage, DatacenterSwitch, fetchDatacenters } from "./views/datacenters";
import { FailureBanner } from "./views/failure-banner";
import { KeysView } from "./views/keys";
import { LocksView } from "./views/locks";
import { ServicesView } from "./views/services";

const VIEWS = [
  { view: "keys", name: "Key/Value", hotkey: "1" },
  { view: "locks", name: "Locks", hotkey: "2" },
  { view: "services", name: "Services", hotkey: "3" },
  { view: "cluster", name: "Cluster", hotkey: "4" },
  { view: "access", name: "ACLs", hotkey: "5" },
];

export function App(): JSX.Element {
  const route = useRoute();
  const { view, query, path } = route;
  const outage = useOutage();
  const settings = useSettings();
  const [isConnectionOpen, setConnectionOpen] = useState(false);
  const [isHelpOpen, setHelpOpen] = useState(false);
  // All data depends on the server and the token, so the views are remounted when either changes.
  const connectionKey = `${settings.server} ${currentToken()}`;
  useEffect(resetLatestIndex, [connectionKey]);
  const aclStatus = useAclStatus(connectionKey);
  const awaitedPrimary = aclStatus?.uncopiedPrimary;
  const isLoginShown = !outage && !awaitedPrimary && aclStatus?.isEnabled === true && !aclStatus.token;
  /** The connection whose token may not read `/v1/agent/self`. The Cluster view needs that endpoint, so its link is hidden. */
  const [agentReadDeniedFor, setAgentReadDeniedFor] = useState<string>();
  const views = VIEWS.filter((item) => item.view !== "cluster" || agentReadDeniedFor !== connectionKey);
  useEffect(() => {
    const title = VIEWS.find((item) => item.view === view)?.name ?? "Not found";
    document.title = `${query.key ?? query.in ?? title}${DATACENTER && ` · ${DATACENTER}`} · Lictor`;
  }, [view, query]);
  useHotkeys(() => setHelpOpen(true));
  return (
    <ReplicationProvider server={settings.server} isEnabled={!outage && aclStatus?.isEnabled === true}>
      <a class="skip" href="#main">Skip to content</a>
      <header class="app-header">
        <a class="brand" href={viewUrl("keys")}><Logo />Lictor</a>
        <nav aria-label="Main">
          {views.map((item) => <a href={viewUrl(item.view)} aria-current={item.view === view ? "page" : undefined}>{item.name}</a>)}
        </nav>
        <DatacenterSwitch key={`datacenters ${settings.server}`} route={route} />
        <ConnectionStatus key={`${connectionKey} ${awaitedPrimary}`} isLoginShown={isLoginShown}
          onConnect={() => setConnectionOpen(true)} onAgentReadDenied={() => setAgentReadDeniedFor(connectionKey)} />
        {Object.keys(settings.tokens).length > 0 && <LogoutButton />}
        <ThemeToggle theme={settings.theme} />
        <button type="button" class="quiet" aria-label="Keyboard shortcuts" title="Keyboard shortcuts (?)" onClick={() => setHelpOpen(true)}>?</button>
        {!awaitedPrimary && <ReplicationBanner />}
      </header>
      {isLoginShown && <LoginBar />}
      <AclContext.Provider value={aclStatus}>
        <main id="main" key={connectionKey}>
          {outage ? <DatacenterOutage outage={outage} route={route} /> : awaitedPrimary ? <AwaitingFirstCopy primary={awaitedPrimary} /> : (
            <>
              {view === "keys" && <KeysView query={query} />}
              {view === "locks" && <LocksView query={query} />}
              {view === "services" && <ServicesView query={query} />}
              {view === "cluster" && <ClusterView />}
              {view === "access" && <AclView query={query} />}
              {view === "missing" && <UnknownPath key={path} path={path} />}
            </>
          )}
        </main>
      </AclContext.Provider>
      {isConnectionOpen && <ConnectionDialog onClose={() => setConnectionOpen(false)} />}
      {isHelpOpen && <ShortcutsDialog onClose={() => setHelpOpen(false)} />}
      <Toast />
    </ReplicationProvider>
  );
}

/** Follows a link to Consul's UI. Any unknown path looks like such a link, so its datacenter must be known. */
function UnknownPath({ path }: { path: string }): JSX.Element {
  const link = parseConsulLink(path);
  const [isMissing, setMissing] = useState(link === null);
  const error = usePoll(async (signal) => {
    if (!link || isMissing) return;
    const [names, name] = [await fetchDatacenters(signal), link.datacenter.toLowerCase()];
    if (names.includes(name)) navigate(viewUrl(link.view, link.query, name === names[0] ? "" : name), "replace");
    else setMissing(true);
  }, 2000, [isMissing]);
  useReportFailure(error);
  return isMissing ? <NotFound /> : <></>;
}

function NotFound(): JSX.Element {
  return (
    <EmptyState title="Page not found">
      <p>There is no page at <code>{location.pathname}</code>. Go to <a href={viewUrl("keys")}>Key/Value</a> or <a href={viewUrl("cluster")}>Cluster</a>.</p>
    </EmptyState>
  );
}

type AgentSelf = { Config: { NodeName: string; Datacenter: string } };

const STATUS_POLL_MS = 2000;

type StatusProps = { isLoginShown: boolean; onConnect: () => void; onAgentReadDenied: () => void };

/** Shows whether the server is reachable, has a leader and reports all servers as healthy, its name, and the highest index seen. */
function ConnectionStatus({ isLoginShown, onConnect, onAgentReadDenied }: StatusProps): JSX.Element {
  const [agent, setAgent] = useState<AgentSelf>();
  const hasLeader = useHasLeader();
  const [health, setHealth] = useState<Health | null>(null);
  const [unreachable, setUnreachable] = useState<string[]>([]);
  const outage = useOutage();
  /** The agent's name is needed only once, and a denied request is not repeated. It says nothing about another datacenter. */
  const shouldFetch = useRef({ agent: !DATACENTER, health: true }).current;
  const index = useLatestIndex();
  const { server } = useSettings();
  // The leader has its own poll, because a request for the health hangs if the leader has just failed.
  const leaderError = usePoll(fetchLeader, STATUS_POLL_MS, []);
  // A blocking query does not notice a server that hangs, so the views learn it from this report.
  useReportFailure(leaderError);
  const healthError = usePoll(async (signal) => {
    if (shouldFetch.agent) {
      try {
        setAgent(parseJson<AgentSelf>(await request("/v1/agent/self", { signal, timeoutMs: STATUS_TIMEOUT_MS })));
        shouldFetch.agent = false;
      } catch (error) {
        // The token may lack `agent:read`, which is not a connection error.
        shouldFetch.agent = (error as ApiError).status !== 403 || uncopiedPrimary((error as ApiError).message) !== undefined;
        if (!shouldFetch.agent) onAgentReadDenied();
      }
    }
    if (hasLeader && shouldFetch.health) {
      const latest = await fetchHealth(signal);
      shouldFetch.health = latest !== null;
      setHealth(latest);
    }
    // Without `operator:read`, the banner names no servers.
    const peers = hasLeader || !shouldFetch.health ? [] : await fetchPeers(signal).catch(() => []);
    setUnreachable(peers.filter(({ Alive }) => Alive === false).map(({ Node }) => Node));
  }, STATUS_POLL_MS, [hasLeader, !outage]);
  const failure = outage || leaderError || !hasLeader || healthError;
  const warning = health?.Servers.some(({ Healthy }) => !Healthy);
  const [tone, label] = failure ? (["bad", "error"] as const) : warning ? (["warn", "degraded"] as const) : (["good", "OK"] as const);
  return (
    <>
      <button type="button" class={`connection ${tone}`} onClick={onConnect} title="Connection settings: server address and ACL token">
        <span class="hidden">Connection {label}: </span>
        <span class="dot" aria-hidden="true" />
        <span class="server-name">{agent ? `${agent.Config.NodeName} · ${agent.Config.Datacenter}` : server || location.host}</span>
        {index > 1 && <span class="index" title="Highest index seen in a response">index {index.toLocaleString("en")}</span>}
      </button>
      {!outage && (
        <FailureBanner connectionError={leaderError} hasLeader={hasLeader} unreachable={unreachable} health={health}
          healthError={healthError} isLoginShown={isLoginShown} onChangeToken={onConnect} />
      )}
    </>
  );
}

const THEMES: Record<Theme, { next: Theme; icon: IconName; name: string }> = {
  system: { next: "light", icon: "system", name: "system" },
  light: { next: "dark", icon: "sun", name: "light" },
  dark: { next: "system", icon: "moon", name: "dark" },
};

function ThemeToggle({ theme }: { theme: Theme }): JSX.Element {
  const { next, icon, name } = THEMES[theme];
  const label = `Theme: ${name}. Switch to ${THEMES[next].name}.`;
  return <button type="button" class="quiet" aria-label={label} title={label} onClick={() => updateSettings({ theme: next })}><Icon name={icon} /></button>;
}

/**
 * Handles global shortcuts unless a form field or dialog has the focus. Elements declare their own shortcut with
 * `data-hotkey`.
 */
function useHotkeys(onHelp: () => void): void {
  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      const field = (event.target as Element).closest("input, textarea, select, dialog");
      if (event.key === "Escape" && field?.matches("input[type=search]")) (field as HTMLElement).blur();
      if (field || event.ctrlKey || event.metaKey || event.altKey || event.defaultPrevented) return;
      const view = VIEWS.find(({ hotkey }) => hotkey === event.key);
      const target = document.querySelector<HTMLElement>(`[data-hotkey="${CSS.escape(event.key)}"]`);
      if (view) navigate(viewUrl(view.view));
      else if (event.key === "?") onHelp();
      else if (event.key === "Escape") document.querySelector<HTMLElement>(".side-pane .close")?.click();
      else if (target) target instanceof HTMLInputElement ? target.focus() : target.click();
      else return;
      event.preventDefault();
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);
}

const SHORTCUTS: [string, string][] = [
  ["1 2 3 4 5", "Go to Key/Value, Locks, Services, Cluster or ACLs"],
  ["/", "Search the list, or go to a key"],
  ["↑ ↓ or k j", "Select the previous or next row"],
  ["Enter or →", "Open the selected row"],
  ["← or Backspace", "Go to the parent prefix"],
  ["n", "Create a key"],
  ["e", "Edit the open key"],
  ["Delete", "Delete the selected key or prefix"],
  ["Ctrl+S", "Save changes to a key"],
  ["Esc", "Close the dialog or side pane"],
];

function ShortcutsDialog({ onClose }: { onClose: () => void }): JSX.Element {
  return (
    <Dialog title="Keyboard shortcuts" onClose={onClose}>
      <dl class="shortcuts">
        {SHORTCUTS.map(([keys, description]) => <><dt><kbd>{keys}</kbd></dt><dd>{description}</dd></>)}
      </dl>
      <form method="dialog" class="actions"><button class="primary">Close</button></form>
    </Dialog>
  );
}
