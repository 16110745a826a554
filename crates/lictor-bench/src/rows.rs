//! The benchmark scenarios and their performance targets, most of them relative to Consul on the same
//! machine.

use crate::figures::Figure::{self, Cpu, Idle, Kept, Memory, P50, Rate, Time, Written};
use crate::figures::Target::{self, AtMost, Part, Times, Unchanged};

/// A group of scenarios that share servers and data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// 10,000 keys. Both servers keep running and are measured alternately, scenario by scenario.
    Small,
    /// 100,000 keys under 1,000 prefixes. Both servers keep running and are measured alternately.
    Tree,
    /// 10,000 watchers. Each round starts new servers.
    Watch,
    /// One million keys. Each round starts new servers.
    Million,
    /// Startup with no data. Each round starts new servers.
    Start,
    /// 10,000 services with 20,000 checks. Each round starts new servers.
    Services,
    /// 10,000 keys, 10,000 tokens and 1,000 policies. Each round starts new servers, including a baseline
    /// server without ACLs.
    Access,
    /// A three-server cluster with 10,000 keys. Each round starts a new cluster.
    Cluster,
    /// A three-server cluster with one million keys. Each round starts a new cluster.
    ClusterMillion,
    /// Ten million keys, on Lictor only. Each round starts a new server.
    Large,
    /// A three-server cluster with ten million keys, on Lictor only.
    ClusterLarge,
}

/// A workload and its performance targets.
#[derive(Debug)]
pub(crate) struct Row {
    /// The ID that `--only` matches.
    pub(crate) id: &'static str,
    pub(crate) title: &'static str,
    pub(crate) phase: Phase,
    pub(crate) targets: &'static [(Figure, Target)],
}

const fn row(
    id: &'static str,
    title: &'static str,
    phase: Phase,
    targets: &'static [(Figure, Target)],
) -> Row {
    Row {
        id,
        title,
        phase,
        targets,
    }
}

const fn times(goal: f64, floor: f64) -> Target {
    Times { goal, floor }
}

const fn at_most(goal: f64, floor: f64) -> Target {
    AtMost { goal, floor }
}

const fn part(goal: f64, floor: f64) -> Target {
    Part { goal, floor }
}

/// The `floor` value of a target that has a goal but no floor.
const NONE: f64 = 0.0;

const PUT_MANY: &[(Figure, Target)] = &[
    (Rate, times(6.0, 3.6)),
    (Cpu, part(8.0, 5.0)),
    (Written, part(5.0, NONE)),
];

const SAME_CPU: Target = Unchanged {
    goal: 0.03,
    floor: 0.07,
};

/// All scenarios, in the order of the report.
pub(crate) static ROWS: &[Row] = &[
    row(
        "put-1",
        "durable PUT 100 B, 1 client",
        Phase::Small,
        &[(Rate, times(2.0, 1.5))],
    ),
    row(
        "put-8",
        "durable PUT 100 B, 8 clients",
        Phase::Small,
        &[(Rate, times(4.5, 2.7))],
    ),
    row("put-64", "durable PUT 100 B, 64 clients", Phase::Small, PUT_MANY),
    row(
        "put-256",
        "durable PUT 100 B, 256 clients",
        Phase::Small,
        PUT_MANY,
    ),
    row(
        "get-1",
        "GET, 1 client, 10 k keys",
        Phase::Small,
        &[(Rate, times(2.6, 2.0))],
    ),
    row(
        "get-64",
        "GET, 64 clients, 10 k keys",
        Phase::Small,
        &[(Rate, times(3.8, 2.5)), (Cpu, part(6.0, NONE))],
    ),
    row(
        "get-consistent",
        "GET ?consistent, 64 clients",
        Phase::Small,
        &[(Rate, times(4.5, 2.7))],
    ),
    row(
        "recurse",
        "?recurse of 1,000 keys, 8 clients",
        Phase::Small,
        &[(Rate, times(2.4, 1.8)), (Cpu, part(4.0, NONE))],
    ),
    row(
        "keys-separator",
        "?keys&separator=/ over 100,000 keys with 1,000 results",
        Phase::Tree,
        &[(Rate, times(20.0, 12.0))],
    ),
    row(
        "renew-beside-plain",
        "slowest session renewal and list rate while 6 clients ?recurse 100,000 keys",
        Phase::Tree,
        &[(Time, at_most(0.02, 0.1)), (Rate, times(4.0, 2.5))],
    ),
    row(
        "renew-beside-6",
        "slowest session renewal and list rate while 6 clients ?recurse 100,000 keys with gzip",
        Phase::Tree,
        &[(Time, at_most(0.02, 0.1)), (Rate, times(4.0, 2.5))],
    ),
    row(
        "renew-beside-30",
        "slowest session renewal and list rate while 30 clients ?recurse 100,000 keys with gzip",
        Phase::Tree,
        &[(Time, at_most(0.05, 0.25)), (Rate, times(4.0, 2.5))],
    ),
    row(
        "session-cycle",
        "session create + renew + destroy, 64 clients",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    ),
    row(
        "lock-cycle",
        "lock acquire + release, 64 clients",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    ),
    row(
        "handoff-2",
        "lock handoff, 2 contenders",
        Phase::Small,
        &[(P50, part(3.0, 2.0))],
    ),
    row(
        "handoff-100",
        "lock handoff, 100 contenders",
        Phase::Small,
        &[(P50, part(3.0, 2.0))],
    ),
    row(
        "txn-64",
        "txn of 64 sets, 64 clients (CPU per key)",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    ),
    row(
        "mixed",
        "90 % GET 10 % PUT, 64 clients",
        Phase::Small,
        &[(Rate, times(4.0, 2.5))],
    ),
    row(
        "watch-memory",
        "memory per idle watcher, 10,000 watchers on distinct keys",
        Phase::Watch,
        &[(
            Memory,
            AtMost {
                goal: 10_240.0,
                floor: 16_384.0,
            },
        )],
    ),
    row(
        "watch-put",
        "PUT to unwatched keys with 10,000 idle watchers, 64 clients",
        Phase::Watch,
        &[(
            Kept,
            Unchanged {
                goal: 0.05,
                floor: 0.15,
            },
        )],
    ),
    row(
        "watch-wake-one",
        "wake-up latency of one watcher among 10,000",
        Phase::Watch,
        &[(P50, part(3.5, 2.0))],
    ),
    row(
        "watch-wake-all",
        "one PUT wakes 10,000 watchers of one key, time to the last response",
        Phase::Watch,
        &[(Time, part(8.0, 5.0))],
    ),
    row(
        "million-load",
        "1 M keys of 100 B: load in txns of 64 (rate in keys)",
        Phase::Million,
        &[(Rate, times(5.5, 3.0))],
    ),
    row(
        "million-memory",
        "1 M keys: resident memory",
        Phase::Million,
        &[(Memory, part(6.0, 4.0))],
    ),
    row(
        "million-get",
        "GET, 64 clients, 1 M keys",
        Phase::Million,
        &[(Rate, times(5.0, 3.0))],
    ),
    row(
        "million-restart",
        "1 M keys: kill -9 to first consistent read",
        Phase::Million,
        &[(Time, part(17.0, 10.0))],
    ),
    row(
        "empty-memory",
        "empty server: resident memory",
        Phase::Start,
        &[(Memory, part(5.0, 3.0))],
    ),
    row(
        "start-dev",
        "-dev start to first acknowledged write",
        Phase::Start,
        &[(
            Time,
            AtMost {
                goal: 0.1,
                floor: 0.3,
            },
        )],
    ),
    row(
        "start-durable",
        "durable server start to first acknowledged write",
        Phase::Start,
        &[(
            Time,
            AtMost {
                goal: 0.2,
                floor: 0.6,
            },
        )],
    ),
    row(
        "services-health",
        "10,000 services: /v1/health/service/NAME of 100 instances with 2 checks each, 8 clients",
        Phase::Services,
        &[(Rate, times(3.0, 3.0))],
    ),
    row(
        "services-idle",
        "idle CPU with 10,000 services and 20,000 TTL checks registered with the server's agent",
        Phase::Services,
        &[(Idle, at_most(0.05, 0.05))],
    ),
    row(
        "access-get",
        "ACLs: GET with a 50-rule token among 10,000 tokens, 64 clients (baseline: CPU without ACLs)",
        Phase::Access,
        &[(Kept, SAME_CPU), (Cpu, part(5.0, 4.0))],
    ),
    row(
        "access-put",
        "ACLs: PUT with a 50-rule token among 10,000 tokens, 64 clients (baseline: CPU without ACLs)",
        Phase::Access,
        &[(Kept, SAME_CPU), (Cpu, part(6.0, 4.0))],
    ),
    row(
        "access-recurse",
        "ACLs: ?recurse of 1,000 keys of which half are readable, 8 clients",
        Phase::Access,
        &[(Cpu, part(5.0, 3.0))],
    ),
    row(
        "access-memory",
        "ACLs: memory per token, 100,000 tokens",
        Phase::Access,
        &[(Memory, at_most(500.0, 1_000.0))],
    ),
    row(
        "access-change",
        "ACLs: first request after a policy update, 100,000 tokens",
        Phase::Access,
        &[(P50, at_most(0.001, 0.005))],
    ),
    row(
        "cluster-put-64",
        "three servers: durable PUT through the leader, 64 clients (CPU of all servers)",
        Phase::Cluster,
        &[(Rate, times(7.0, 5.5)), (Cpu, part(7.0, NONE))],
    ),
    row(
        "cluster-put-followers",
        "three servers: durable PUT through the followers, 64 clients",
        Phase::Cluster,
        &[(Rate, times(6.0, 4.5))],
    ),
    row(
        "cluster-put-1",
        "three servers: durable PUT through the leader, 1 client",
        Phase::Cluster,
        &[(Rate, times(2.5, 1.7))],
    ),
    row(
        "cluster-get-default",
        "three servers: GET on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(5.0, 3.0))],
    ),
    row(
        "cluster-get-stale",
        "three servers: GET ?stale on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(5.0, 3.0))],
    ),
    row(
        "cluster-get-consistent",
        "three servers: GET ?consistent on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(9.0, 5.0))],
    ),
    row(
        "cluster-watch-memory",
        "three servers: memory per idle watcher, 10,000 watchers across all servers",
        Phase::Cluster,
        &[(Memory, at_most(10_240.0, 16_384.0))],
    ),
    row(
        "cluster-transfer",
        "three servers: longest write stall during a leadership transfer",
        Phase::Cluster,
        &[(Time, at_most(0.2, 0.5))],
    ),
    row(
        "cluster-pause",
        "three servers: leader paused, time to the first write through another server",
        Phase::Cluster,
        &[(P50, at_most(1.0, 1.5))],
    ),
    row(
        "cluster-kill",
        "three servers: leader killed, time to the first write through another server",
        Phase::Cluster,
        &[(P50, at_most(0.6, 1.0))],
    ),
    row(
        "cluster-snapshot-save",
        "three servers, 1 M keys: snapshot save",
        Phase::ClusterMillion,
        &[(Time, at_most(0.5, 1.0))],
    ),
    row(
        "cluster-catch-up",
        "three servers, 1 M keys: a new fourth server catches up while 64 clients write",
        Phase::ClusterMillion,
        &[(Time, at_most(10.0, 20.0))],
    ),
    row(
        "cluster-snapshot-restore",
        "three servers, 1 M keys: snapshot restore",
        Phase::ClusterMillion,
        &[(Time, at_most(4.0, 8.0))],
    ),
    row(
        "large-restart",
        "10 M keys: kill -9 to first consistent read",
        Phase::Large,
        &[(Time, at_most(2.5, 4.0))],
    ),
    row(
        "large-memory",
        "10 M keys: resident memory after a restart",
        Phase::Large,
        &[(Memory, at_most(1.5e9, 1.8e9))],
    ),
    row(
        "large-save",
        "10 M keys: snapshot save",
        Phase::Large,
        &[(Time, at_most(5.0, 10.0))],
    ),
    row(
        "large-catch-up",
        "three servers, 10 M keys: a new fourth server catches up while 64 clients write",
        Phase::ClusterLarge,
        &[(Time, at_most(60.0, 120.0))],
    ),
];
