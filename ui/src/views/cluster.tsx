// The Cluster view: the leader, server health, replication lag, and charts of the last two minutes.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { parseJson, request, usePoll } from "../api";
import { fetchHealth, fetchLeader, fetchPeers, type Health, type Peer, type Server, STATUS_TIMEOUT_MS } from "../cluster-status";
import { Chip, EmptyState, formatTime, Notice, type Tone } from "../components/primitives";
import { Chart } from "../components/chart";
import { DATACENTER } from "../datacenter";
import { useReportFailure } from "../failures";
import { useHasLeader } from "../leader";
import { ReplicationDetails } from "./acl-replication";

type ServerVersion = { ID: string; Node: string; Version: string; Level: number };
type Versions = { Level: number; Servers: ServerVersion[] };
/** A client agent has no `Stats.raft`. */
type AgentSelf = { Config: { NodeName: string; Datacenter: string }; Stats: { raft?: Record<string, string>; consul: Record<string, string> } };
type Metrics = { Gauges: { Name: string; Value: number }[] };

/** The results of one poll. `health` is read while there is a leader, and `peers` while there is none. `agent` is null for another datacenter. */
type Sample = {
  time: number; health: Health | null; peers: Peer[] | null; versions: Versions | null; agent: AgentSelf | null; gauges: Record<string, number>; leader: string;
  isHealthDenied: boolean;
};

const GAUGES = ["raft.term", "kv.entries", "state.sessions", "runtime.alloc_bytes"];
const POLL_MS = 1000;
const SAMPLES_MAX = 120;

export function ClusterView(): JSX.Element {
  const samples = useRef<Sample[]>([]);
  const [, rerender] = useState(0);
  const hasLeader = useHasLeader();
  const error = usePoll(async (signal) => {
    const get = <T,>(path: string) => request(path, { signal, timeoutMs: STATUS_TIMEOUT_MS }).then((response) => parseJson<T>(response));
    const leader = await fetchLeader(signal);
    let isHealthDenied = false;
    const [health, versions, peers, agent, metrics] = await Promise.all([
      // These two requests would wait for a leader. The rest of the view is still useful without one.
      leader ? fetchHealth(signal, () => (isHealthDenied = true)).catch(() => null) : null,
      leader ? get<Versions>("/v1/operator/version").catch(() => null) : null,
      leader ? null : fetchPeers(signal).catch(() => null),
      // These two describe the contacted agent, which belongs to no other datacenter.
      DATACENTER ? null : get<AgentSelf>("/v1/agent/self"),
      DATACENTER ? null : get<Metrics>("/v1/agent/metrics").catch(() => null),
    ]);
    signal.throwIfAborted();
    // Match by suffix, because gauge names start with a prefix and the host name: `consul.HOST.raft.term`.
    const found = GAUGES.map((suffix) => [suffix, metrics?.Gauges.find(({ Name }) => Name.endsWith(`.${suffix}`))?.Value] as const);
    const gauges = Object.fromEntries(found.filter(([, value]) => value !== undefined)) as Record<string, number>;
    samples.current = [...samples.current.slice(1 - SAMPLES_MAX), { time: performance.now(), health, peers, versions, agent, gauges, leader, isHealthDenied }];
    rerender((count) => count + 1);
  }, POLL_MS, [hasLeader]);
  useReportFailure(error);
  const sample = samples.current.at(-1);
  return (
    <div class="page" tabIndex={0}>
      {/* After an error, the last sample would show servers as healthy that may be down. */}
      {error ? <EmptyState title="The cluster status is unavailable" />
        : sample ? <Overview sample={sample} samples={samples.current} /> : <EmptyState title="Loading cluster status…" />}
    </div>
  );
}

function Overview({ sample, samples }: { sample: Sample; samples: Sample[] }): JSX.Element {
  const { agent, health, peers, versions, gauges, leader } = sample;
  const outdated = versions?.Servers.filter(({ Level }) => Level < highestClusterVersion(versions)) ?? [];
  const leaderServer = health?.Servers.find((server) => server.Leader);
  const raft = agent?.Stats.raft;
  return (
    <>
      <header class="headline">
        <h1>{headline(sample)}</h1>
        {agent ? <p class="muted">Reported by <b>{agent.Config.NodeName}</b> in datacenter <b>{agent.Config.Datacenter}</b></p>
          : <p class="muted">Datacenter <b>{DATACENTER}</b>. For its term, indexes, counts and memory usage, open the UI of one of its servers.</p>}
      </header>
      {sample.isHealthDenied && <Notice>Server health requires a token with <code>operator:read</code>.</Notice>}
      {!leader && !peers && <p class="muted">The list of servers requires a token with <code>operator:read</code>.</p>}
      <dl class="stats">
        <Stat name="Leader" value={leaderServer?.Name ?? (leader || "none")} tone={leader ? undefined : "bad"} />
        {raft && (
          <>
            <Stat name="Term" value={formatNumber(gauges["raft.term"] ?? Number(raft.term))} />
            <Stat name="Commit index" value={formatNumber(Number(raft.commit_index))} />
            <Stat name="Applied index" value={formatNumber(Number(raft.applied_index))} />
          </>
        )}
        {raft && gauges["kv.entries"] !== undefined && <Stat name="Keys" value={formatNumber(gauges["kv.entries"])} />}
        {raft && gauges["state.sessions"] !== undefined && <Stat name="Sessions" value={formatNumber(gauges["state.sessions"])} />}
      </dl>
      {outdated.length > 0 && (
        <Notice tone="warn">
          The cluster version stays at {versions!.Level} until {outdated.map(({ Node, Version }) => `${Node} (${Version})`).join(" and ")}{" "}
          {outdated.length === 1 ? "is" : "are"} upgraded to a build that supports cluster version {highestClusterVersion(versions!)}.
        </Notice>
      )}
      {health && <Servers health={health} versions={versions} />}
      {peers && <Peers peers={peers} />}
      <ReplicationDetails />
      <Charts samples={samples} />
    </>
  );
}

/** Returns the highest cluster version that any server supports. */
function highestClusterVersion(versions: Versions): number {
  return Math.max(versions.Level, ...versions.Servers.map(({ Level }) => Level));
}

/** Summarizes the cluster's health for the page heading. */
function headline({ health, peers, leader }: Sample): string {
  if (peers?.every(({ Alive }) => Alive !== undefined)) {
    return `${peers.filter(({ Alive }) => Alive).length} of ${peers.length} servers can be reached.`;
  }
  if (!leader) return "Server health is unavailable without a leader.";
  if (!health) return "The cluster has a leader, but server health is unavailable.";
  const healthy = health.Servers.filter((server) => server.Healthy).length;
  const total = health.Servers.length;
  if (total === 1) return healthy ? "The only server is healthy." : "The only server is unhealthy.";
  const tolerance = `Failure tolerance: ${health.FailureTolerance}.`;
  return `${healthy === total ? `All ${total}` : `${healthy} of ${total}`} servers are healthy. ${tolerance}`;
}

function Stat({ name, value, tone }: { name: string; value: string; tone?: Tone }): JSX.Element {
  return <div class={`stat ${tone ?? ""}`}><dt>{name}</dt><dd>{value}</dd></div>;
}

function formatNumber(value: number): string {
  return value.toLocaleString("en");
}

/** Parses a Go duration such as `1m2.5s`, `12ms` or `3.2µs` into milliseconds. Returns null for `never`. */
function parseDurationMs(duration: string): number | null {
  const units: Record<string, number> = { h: 3_600_000, m: 60_000, s: 1000, ms: 1, µs: 0.001, us: 0.001, ns: 0.000_001 };
  const parts = [...duration.matchAll(/([\d.]+)(h|ms|m|s|µs|us|ns)/g)];
  return parts.length ? parts.reduce((sum, [, value, unit]) => sum + Number(value) * units[unit!]!, 0) : null;
}

/**
 * Returns the number of log entries by which a server trails the leader, or null if that is unknown. `LastIndex` is 0 until
 * the server has responded to the current leader.
 */
function lag(server: Server, health: Health): number | null {
  const leader = health.Servers.find((other) => other.Leader);
  return leader && server.LastIndex > 0 ? Math.max(0, leader.LastIndex - server.LastIndex) : null;
}

function Servers({ health, versions }: { health: Health; versions: Versions | null }): JSX.Element {
  return (
    <section class="servers" aria-label="Servers" tabIndex={0}>
      <table>
        <thead>
          <tr><th>Server</th><th>Role</th><th>Health</th><th class="number">Log lag</th><th class="number">Last contact</th><th class="number">Last index</th><th>Stable since</th><th>Build</th></tr>
        </thead>
        <tbody>
          {health.Servers.map((server) => {
            const entriesBehind = lag(server, health);
            return (
              <tr>
                <td><b>{server.Name}</b> <span class="muted mono">{server.Address}</span></td>
                <td>{server.Leader ? <Chip tone="accent">Leader</Chip> : server.Voter ? "Follower" : "Learner (non-voter)"}</td>
                <td><Chip tone={server.Healthy ? "good" : "bad"}>{server.Healthy ? "healthy" : server.SerfStatus === "alive" ? "unhealthy" : server.SerfStatus}</Chip></td>
                <td class="number">{server.Leader || entriesBehind === null ? "–" : entriesBehind === 0 ? "up to date" : `${formatNumber(entriesBehind)} ${entriesBehind === 1 ? "entry" : "entries"}`}</td>
                <td class="number">{server.Leader || server.LastContact === "never" ? "–" : server.LastContact}</td>
                <td class="number">{server.LastIndex > 0 ? formatNumber(server.LastIndex) : "–"}</td>
                <td class="muted">{server.Healthy ? formatTime(server.StableSince) : "–"}</td>
                <td class="muted">{versions?.Servers.find(({ ID }) => ID === server.ID)?.Version ?? ""}</td>
              </tr>
            );
          })}
        </tbody>
      </table>
    </section>
  );
}

/** Lists the servers while there is no leader. A reachable server is not shown in green, because it cannot accept writes. */
function Peers({ peers }: { peers: Peer[] }): JSX.Element {
  return (
    <section class="servers" aria-label="Servers" tabIndex={0}>
      <table>
        <thead>
          <tr><th>Server</th><th>Status</th><th>Role</th><th>Address</th></tr>
        </thead>
        <tbody>
          {peers.map(({ Node, Address, Voter, Alive }) => (
            <tr>
              <td><b>{Node}</b></td>
              <td>{Alive === false ? <Chip tone="bad">unreachable</Chip> : <Chip>{Alive ? "reachable" : "unknown"}</Chip>}</td>
              <td>{Voter ? "Voter" : "Learner (non-voter)"}</td>
              <td class="muted mono">{Address}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

function Charts({ samples }: { samples: Sample[] }): JSX.Element {
  const last = samples.at(-1)!;
  const gauge = (name: string) => samples.map(({ gauges }) => gauges[name] ?? null);
  const rate = samples.map((sample, i) => {
    const previous = samples[i - 1];
    const [before, after] = [previous?.agent?.Stats.raft, sample.agent?.Stats.raft];
    if (!previous || !before || !after) return null;
    const committed = Number(after.commit_index) - Number(before.commit_index);
    return Math.max(0, (committed * 1000) / (sample.time - previous.time));
  });
  const followers = (last.health?.Servers ?? []).filter((server) => !server.Leader);
  const followerSeries = (read: (server: Server, health: Health) => number | null) =>
    followers.map(({ ID, Name }) => ({
      name: Name,
      points: samples.map(({ health }) => {
        const server = health?.Servers.find((server) => server.ID === ID);
        return server && health && !server.Leader ? read(server, health) : null;
      }),
    }));
  const latestMax = (series: { points: (number | null)[] }[]) => Math.max(0, ...series.map(({ points }) => points.at(-1) ?? 0));
  const lags = followerSeries(lag);
  const contacts = followerSeries(({ LastContact }) => parseDurationMs(LastContact));
  const memory = gauge("runtime.alloc_bytes").map((bytes) => bytes && bytes / 1024 / 1024);
  const isServer = last.agent?.Stats.raft !== undefined;
  const mib = (value: number) => `${value.toFixed(0)} MiB`;
  const formatRounded = (value: number) => formatNumber(Math.round(value));
  const chartProps = { span: SAMPLES_MAX, format: formatRounded };
  return (
    <section class="charts" aria-label="Metrics for the last two minutes">
      {isServer && <Chart {...chartProps} title="Entries committed per second" latest={formatRounded(rate.at(-1) ?? 0)} series={[{ name: "rate", points: rate }]} />}
      {followers.length > 0 && <Chart {...chartProps} title="Follower log lag (entries)" latest={formatRounded(latestMax(lags))} series={lags} />}
      {followers.length > 0 && <Chart {...chartProps} title="Last contact (ms)" latest={formatRounded(latestMax(contacts))} series={contacts} />}
      {isServer && <Chart {...chartProps} title="Keys" latest={formatRounded(last.gauges["kv.entries"] ?? 0)} series={[{ name: "keys", points: gauge("kv.entries") }]} />}
      {isServer && <Chart {...chartProps} title="Sessions" latest={formatRounded(last.gauges["state.sessions"] ?? 0)} series={[{ name: "sessions", points: gauge("state.sessions") }]} />}
      {memory.some((point) => point !== null) && <Chart {...chartProps} format={mib} title={`Memory usage of this ${isServer ? "server" : "agent"}`} latest={mib(memory.at(-1) ?? 0)} series={[{ name: "memory", points: memory }]} />}
    </section>
  );
}
