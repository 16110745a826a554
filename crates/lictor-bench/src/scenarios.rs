//! The benchmark scenarios and their performance targets, most of them relative to Consul on the same
//! machine.

use crate::metrics::Metric::{
    self, ControlRatio, Cpu, CpuRatio, DiskPerByte, Failed, IdleCpu, LinkBytes, Memory, P50, P99, P99Ratio,
    Rate, RoundTrips, Sent, Sessions, Time, Worst, Written,
};
use crate::metrics::Target::{
    self, AtLeast, AtMost, AtMostMultiple, AtMostOrMultiple, Fraction, Multiple, Unchanged,
};
use crate::phase::Phase;
use crate::server_process::Product;
use crate::wan_link::ROUND_TRIP;

/// A workload and its performance targets.
#[derive(Debug)]
pub(crate) struct Scenario {
    /// The scenario's ID, whose prefix the `--only` flag matches.
    pub(crate) id: &'static str,
    pub(crate) title: &'static str,
    pub(crate) phase: Phase,
    /// The other products that are measured. The default is Consul.
    peers: &'static [Product],
    /// Targets that are absolute or relative to [`Self::reference`].
    pub(crate) targets: &'static [(Metric, Target)],
    /// Targets that are relative to an earlier build of Lictor.
    pub(crate) baseline_targets: &'static [(Metric, Target)],
}

impl Scenario {
    pub(crate) fn includes(&self, product: Product) -> bool {
        match product {
            Product::Lictor => true,
            Product::Baseline => !self.baseline_targets.is_empty(),
            Product::Consul | Product::Etcd => self.peers.contains(&product),
        }
    }

    /// Returns the product to which the targets refer: Consul, or etcd where Consul lacks the feature.
    pub(crate) fn reference(&self) -> Product {
        self.peers.first().copied().unwrap_or(Product::Consul)
    }

    const fn against(self, peers: &'static [Product]) -> Self {
        Self { peers, ..self }
    }

    const fn against_baseline(self, baseline_targets: &'static [(Metric, Target)]) -> Self {
        Self {
            baseline_targets,
            ..self
        }
    }
}

const fn scenario(
    id: &'static str,
    title: &'static str,
    phase: Phase,
    targets: &'static [(Metric, Target)],
) -> Scenario {
    Scenario {
        id,
        title,
        phase,
        peers: &[Product::Consul],
        targets,
        baseline_targets: &[],
    }
}

const fn times(goal: f64, floor: f64) -> Target {
    Multiple { goal, floor }
}

const fn at_most(goal: f64, floor: f64) -> Target {
    AtMost { goal, floor }
}

const fn at_most_times(goal: f64, floor: f64) -> Target {
    AtMostMultiple { goal, floor }
}

const fn at_least(goal: f64, floor: f64) -> Target {
    AtLeast { goal, floor }
}

const fn fraction(goal: f64, floor: f64) -> Target {
    Fraction { goal, floor }
}

/// The `floor` (worst acceptable value) of a performance target for which any result is acceptable.
const NO_FLOOR: f64 = 0.0;

const BOTH: &[Product] = &[Product::Consul, Product::Etcd];
const NEITHER: &[Product] = &[];

const PUT_MANY: &[(Metric, Target)] = &[
    (Rate, times(6.0, 3.6)),
    (Cpu, fraction(8.0, 5.0)),
    (Written, fraction(5.0, NO_FLOOR)),
];

const CPU_OF_CONTROL: (Metric, Target) = (CpuRatio, at_most(1.03, 1.07));
const CPU_OF_BASELINE: &[(Metric, Target)] = &[(Cpu, at_most_times(1.03, 1.07))];
/// The floor allows for the randomness of election timeouts.
const FAILOVER_OF_BASELINE: &[(Metric, Target)] = &[(P50, at_most_times(1.0, 1.1))];
const CLUSTER_CPU_OF_BASELINE: &[(Metric, Target)] = &[(Cpu, at_most_times(1.05, 1.05))];
const MEMORY_OF_BASELINE: &[(Metric, Target)] = &[(Memory, at_most_times(1.05, 1.05))];
const ONE_ROUND_TRIP_OR_REFERENCE: Target = AtMostOrMultiple {
    goal: ROUND_TRIP.as_secs_f64(),
    floor: 1.0,
};

/// All scenarios, in the order of the report.
pub(crate) static SCENARIOS: &[Scenario] = &[
    scenario(
        "put-1",
        "durable PUT 100 B, 1 client",
        Phase::Small,
        &[(Rate, times(2.0, 1.5))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "put-8",
        "durable PUT 100 B, 8 clients",
        Phase::Small,
        &[(Rate, times(4.5, 2.7))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario("put-64", "durable PUT 100 B, 64 clients", Phase::Small, PUT_MANY)
        .against(BOTH)
        .against_baseline(CPU_OF_BASELINE),
    scenario(
        "put-256",
        "durable PUT 100 B, 256 clients",
        Phase::Small,
        PUT_MANY,
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "get-1",
        "GET, 1 client, 10,000 keys",
        Phase::Small,
        &[(Rate, times(2.6, 2.0))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "get-64",
        "GET, 64 clients, 10,000 keys",
        Phase::Small,
        &[(Rate, times(3.8, 2.5)), (Cpu, fraction(6.0, NO_FLOOR))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "get-consistent",
        "GET ?consistent, 64 clients",
        Phase::Small,
        &[(Rate, times(4.5, 2.7))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "recurse",
        "?recurse of 1,000 keys, 8 clients",
        Phase::Small,
        &[(Rate, times(2.4, 1.8)), (Cpu, fraction(4.0, NO_FLOOR))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "keys-separator",
        "?keys&separator=/ over 100,000 keys with 1,000 results",
        Phase::Tree,
        &[(Rate, times(20.0, 12.0))],
    ),
    scenario(
        "renew-beside-plain",
        "slowest session renewal and list rate while 6 clients ?recurse 100,000 keys",
        Phase::Tree,
        &[(Time, at_most(0.02, 0.1)), (Rate, times(4.0, 2.5))],
    ),
    scenario(
        "renew-beside-6",
        "slowest session renewal and list rate while 6 clients ?recurse 100,000 keys with gzip",
        Phase::Tree,
        &[(Time, at_most(0.02, 0.1)), (Rate, times(4.0, 2.5))],
    ),
    scenario(
        "renew-beside-30",
        "slowest session renewal and list rate while 30 clients ?recurse 100,000 keys with gzip",
        Phase::Tree,
        &[(Time, at_most(0.05, 0.25)), (Rate, times(4.0, 2.5))],
    ),
    scenario(
        "session-cycle",
        "session create + renew + destroy, 64 clients",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    )
    .against(BOTH),
    scenario(
        "lock-cycle",
        "lock acquire + release, 64 clients",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    )
    .against(BOTH),
    scenario(
        "handoff-2",
        "lock handoff, 2 contenders",
        Phase::Small,
        &[(P50, fraction(3.0, 2.0))],
    )
    .against(BOTH),
    scenario(
        "handoff-100",
        "lock handoff, 100 contenders",
        Phase::Small,
        &[(P50, fraction(3.0, 2.0))],
    )
    .against(BOTH),
    scenario(
        "handoff-plain",
        "lock handoff, 100 contenders with plain ?acquire",
        Phase::Small,
        &[(P50, at_most_times(1.0, 1.3))],
    )
    .against(&[Product::Etcd]),
    scenario(
        "handoff-queue",
        "lock handoff, 100 contenders with ?queue",
        Phase::Small,
        &[(P50, fraction(2.0, 1.0))],
    )
    .against(&[Product::Etcd]),
    scenario(
        "agent-put-64",
        "through a client agent: durable PUT 100 B, 64 clients",
        Phase::ClientAgent,
        &[(Rate, times(5.0, 4.0))],
    )
    .against_baseline(CLUSTER_CPU_OF_BASELINE),
    scenario(
        "agent-get-64",
        "through a client agent: GET, 64 clients, 10,000 keys",
        Phase::ClientAgent,
        &[(Rate, times(5.0, 4.0))],
    )
    .against_baseline(CLUSTER_CPU_OF_BASELINE),
    scenario(
        "agent-handoff-100",
        "through a client agent: lock handoff, 100 contenders",
        Phase::ClientAgent,
        &[(P50, fraction(8.0, 5.0))],
    ),
    scenario(
        "agent-go-lock",
        "through a client agent: 100 Go clients each hold one Lock for 1 ms",
        Phase::ClientAgent,
        &[(Time, fraction(20.0, NO_FLOOR))],
    ),
    scenario(
        "trips-put",
        "80 ms apart, through a client agent: PUT",
        Phase::RoundTrips,
        &[(RoundTrips, at_most(2.0, 2.3))],
    ),
    scenario(
        "trips-get",
        "80 ms apart, through a client agent: GET",
        Phase::RoundTrips,
        &[(RoundTrips, at_most(1.0, 1.3))],
    ),
    scenario(
        "trips-consistent",
        "80 ms apart, through a client agent: GET ?consistent",
        Phase::RoundTrips,
        &[(RoundTrips, at_most(2.0, 2.3))],
    ),
    scenario(
        "trips-renew",
        "80 ms apart, through a client agent: session renewal",
        Phase::RoundTrips,
        &[(RoundTrips, at_most(1.0, 1.3))],
    ),
    scenario(
        "lan-put",
        "1 ms round trips, 2 ms fsyncs, through a client agent: PUT, 1 client",
        Phase::Lan,
        &[(P50, fraction(3.0, 2.2))],
    ),
    scenario(
        "lan-handoff-100",
        "1 ms round trips, 2 ms fsyncs, through a client agent: lock handoff, 100 contenders",
        Phase::Lan,
        &[],
    ),
    scenario(
        "lan-go-lock",
        "1 ms round trips, 2 ms fsyncs, through a client agent: 100 Go clients each hold one Lock for 1 ms",
        Phase::Lan,
        &[],
    ),
    scenario(
        "txn-64",
        "transaction of 64 writes, 64 clients (CPU per key)",
        Phase::Small,
        &[(Rate, times(6.0, 3.6))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
        "mixed",
        "90% GET and 10% PUT, 64 clients",
        Phase::Small,
        &[(Rate, times(4.0, 2.5))],
    )
    .against(BOTH)
    .against_baseline(CPU_OF_BASELINE),
    scenario(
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
    )
    .against(BOTH),
    scenario(
        "watch-put",
        "PUT to unwatched keys with 10,000 idle watchers, 64 clients",
        Phase::Watch,
        &[(
            ControlRatio,
            Unchanged {
                goal: 0.05,
                floor: 0.15,
            },
        )],
    )
    .against(BOTH),
    scenario(
        "watch-wake-one",
        "wake-up latency of one watcher among 10,000",
        Phase::Watch,
        &[(P50, fraction(3.5, 2.0))],
    )
    .against(BOTH),
    scenario(
        "watch-wake-all",
        "one PUT wakes 10,000 watchers of one key, time to the last response",
        Phase::Watch,
        &[(Time, fraction(5.0, 3.5))],
    )
    .against(BOTH),
    scenario(
        "million-load",
        "1 million keys of 100 B: load in transactions of 64 (rate in keys)",
        Phase::Million,
        &[(Rate, times(5.5, 3.0))],
    )
    .against(BOTH),
    scenario(
        "million-memory",
        "1 million keys: resident memory",
        Phase::Million,
        &[(Memory, fraction(6.0, 4.0))],
    )
    .against(BOTH)
    .against_baseline(MEMORY_OF_BASELINE),
    scenario(
        "million-get",
        "GET, 64 clients, 1 million keys",
        Phase::Million,
        &[(Rate, times(5.0, 3.0))],
    )
    .against(BOTH),
    scenario(
        "million-restart",
        "1 million keys: kill -9 to first consistent read",
        Phase::Million,
        &[(Time, fraction(17.0, 10.0))],
    )
    .against(BOTH),
    scenario(
        "destroy-renew",
        "slowest unrelated renewal while a session with 500,000 locks is destroyed",
        Phase::SessionDestroy,
        &[],
    ),
    scenario(
        "destroy-write",
        "slowest unrelated write while a session with 500,000 locks is destroyed",
        Phase::SessionDestroy,
        &[],
    ),
    scenario(
        "empty-memory",
        "empty server: resident memory",
        Phase::Startup,
        &[(Memory, fraction(5.0, 3.0))],
    )
    .against(BOTH),
    scenario(
        "start-dev",
        "-dev start to first acknowledged write",
        Phase::Startup,
        &[(
            Time,
            AtMost {
                goal: 0.1,
                floor: 0.3,
            },
        )],
    ),
    scenario(
        "start-durable",
        "durable server start to first acknowledged write",
        Phase::Startup,
        &[(
            Time,
            AtMost {
                goal: 0.2,
                floor: 0.6,
            },
        )],
    )
    .against(BOTH),
    scenario(
        "services-health",
        "10,000 services: /v1/health/service/NAME of 100 instances with 2 checks each, 8 clients",
        Phase::Services,
        &[(Rate, times(3.0, 3.0))],
    ),
    scenario(
        "services-idle",
        "idle CPU with 10,000 services and 20,000 TTL checks registered with the server's agent",
        Phase::Services,
        &[(IdleCpu, at_most(0.05, 0.05))],
    )
    .against(NEITHER),
    scenario(
        "dns-server",
        "DNS: A records of 3 instances over UDP, 64 queries in flight",
        Phase::Dns,
        &[(Rate, times(5.0, 3.0))],
    ),
    scenario(
        "dns-agent",
        "DNS through a client agent: A records of 3 instances over UDP, 64 queries in flight",
        Phase::Dns,
        &[(Rate, times(5.0, 3.0))],
    ),
    scenario(
        "dns-server-change",
        "DNS: longest time until a health change shows, of 100",
        Phase::Dns,
        &[(Time, at_most(0.1, 0.1))],
    ),
    scenario(
        "dns-agent-change",
        "DNS through a client agent: longest time until a health change shows, of 100",
        Phase::Dns,
        &[(Time, at_most(0.1, 0.1))],
    ),
    scenario(
        "access-get",
        "ACLs: GET with a 50-rule token among 10,000 tokens, 64 clients (control: no ACLs)",
        Phase::Acl,
        &[CPU_OF_CONTROL, (Cpu, fraction(5.0, 4.0))],
    ),
    scenario(
        "access-put",
        "ACLs: PUT with a 50-rule token among 10,000 tokens, 64 clients (control: no ACLs)",
        Phase::Acl,
        &[CPU_OF_CONTROL, (Cpu, fraction(6.0, 4.0))],
    ),
    scenario(
        "access-recurse",
        "ACLs: ?recurse of 1,000 keys of which half are readable, 8 clients",
        Phase::Acl,
        &[(Cpu, fraction(5.0, 4.0))],
    ),
    scenario(
        "access-memory",
        "ACLs: memory per token, 100,000 tokens",
        Phase::Acl,
        &[(Memory, at_most(500.0, 1_000.0))],
    )
    .against(NEITHER),
    scenario(
        "access-change",
        "ACLs: first request after a policy update, 100,000 tokens",
        Phase::Acl,
        &[(P50, at_most(0.001, 0.005))],
    )
    .against(NEITHER),
    scenario(
        "history-put",
        "durable PUT 100 B with history, 64 clients (control: rate without history)",
        Phase::History,
        &[(ControlRatio, at_least(0.85, 0.7))],
    )
    .against(NEITHER),
    scenario(
        "values-load",
        "16 KiB values: load, 64 clients",
        Phase::Values,
        &[],
    )
    .against(BOTH),
    scenario(
        "values-memory",
        "16 KiB values: GET of each key once, and memory afterwards",
        Phase::Values,
        &[(Rate, times(1.5, 1.1))],
    )
    .against(BOTH),
    scenario(
        "values-get-cached",
        "16 KiB values: GET of 256 hot keys, 64 clients",
        Phase::Values,
        &[],
    )
    .against(BOTH),
    scenario(
        "values-get-uncached",
        "16 KiB values: GET of all keys, 64 clients",
        Phase::Values,
        &[],
    )
    .against(BOTH),
    scenario(
        "values-restart",
        "16 KiB values: kill -9 to first consistent read",
        Phase::Values,
        &[],
    )
    .against(BOTH),
    scenario(
        "values-disk-writes",
        "16 KiB values: overwrite, 64 clients",
        Phase::Values,
        &[],
    )
    .against(NEITHER),
    scenario(
        "values-disk",
        "16 KiB values: disk use at rest after overwriting all of them twice",
        Phase::Values,
        &[(DiskPerByte, at_most(1.5, 2.0))],
    )
    .against(NEITHER),
    scenario(
        "fleet-flap-agents",
        "one of 1,000 instances flaps, 100 watchers through 10 agents (per change)",
        Phase::ListWatchers,
        &[(Cpu, at_most_times(0.5, 2.0)), (Sent, at_most(500.0, 1000.0))],
    ),
    scenario(
        "fleet-flap-tokens",
        "one of 1,000 instances flaps, 100 watchers through 10 agents, 100 tokens against one",
        Phase::Fleet,
        &[(CpuRatio, at_most(1.2, 2.0))],
    )
    .against(NEITHER),
    scenario(
        "fleet-flap-server",
        "one of 1,000 instances flaps, 100 watchers at the server (per change)",
        Phase::ListWatchers,
        &[(Cpu, fraction(30.0, 10.0))],
    ),
    scenario(
        "fleet-prefix",
        "one of 1,000 keys changes, 1,000 prefix watchers through 10 agents",
        Phase::ListWatchers,
        &[(Sent, fraction(200.0, 100.0))],
    ),
    scenario(
        "fleet-critical",
        "critical checks among 20,000 healthy nodes",
        Phase::Fleet,
        &[(P50, fraction(3.0, 1.0))],
    ),
    scenario(
        "fleet-connect",
        "GET over a new connection each time, 64 clients",
        Phase::Fleet,
        &[(P99, fraction(2.0, 1.0))],
    ),
    scenario(
        "fleet-idle",
        "three servers, 100 idle agents (CPU of all servers per agent and second)",
        Phase::Fleet,
        &[(Cpu, fraction(2.0, 1.3))],
    ),
    scenario(
        "fleet-sessions",
        "three servers: lightweight agents through a leader kill and a rolling restart",
        Phase::Fleet,
        &[(Sessions, at_least(10_000.0, 5_000.0))],
    )
    .against(NEITHER),
    scenario(
        "cluster-put-64",
        "three servers: durable PUT through the leader, 64 clients (CPU of all servers)",
        Phase::Cluster,
        &[(Rate, times(7.0, 5.5)), (Cpu, fraction(7.0, NO_FLOOR))],
    )
    .against(BOTH)
    .against_baseline(CLUSTER_CPU_OF_BASELINE),
    scenario(
        "cluster-put-followers",
        "three servers: durable PUT through the followers, 64 clients",
        Phase::Cluster,
        &[(Rate, times(6.0, 4.5))],
    )
    .against(BOTH)
    .against_baseline(CLUSTER_CPU_OF_BASELINE),
    scenario(
        "cluster-put-1",
        "three servers: durable PUT through the leader, 1 client",
        Phase::Cluster,
        &[(Rate, times(2.5, 1.7))],
    )
    .against(BOTH),
    scenario(
        "cluster-get-default",
        "three servers: GET on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(5.0, 3.0))],
    )
    .against(BOTH)
    .against_baseline(CLUSTER_CPU_OF_BASELINE),
    scenario(
        "cluster-get-stale",
        "three servers: GET ?stale on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(5.0, 3.0))],
    )
    .against(BOTH),
    scenario(
        "cluster-get-consistent",
        "three servers: GET ?consistent on a follower, 64 clients",
        Phase::Cluster,
        &[(Rate, times(9.0, 5.0))],
    )
    .against(BOTH),
    scenario(
        "cluster-watch-memory",
        "three servers: memory per idle watcher, 10,000 watchers across all servers",
        Phase::Cluster,
        &[(Memory, at_most(10_240.0, 16_384.0))],
    )
    .against(BOTH),
    scenario(
        "cluster-transfer",
        "three servers: longest write stall during a leadership transfer",
        Phase::Cluster,
        &[(Time, at_most(0.2, 0.5))],
    )
    .against(NEITHER),
    scenario(
        "cluster-kill",
        "failover: leader killed, default settings",
        Phase::Failover,
        &[(P50, at_most(0.6, 1.0))],
    )
    .against(BOTH)
    .against_baseline(FAILOVER_OF_BASELINE),
    scenario(
        "cluster-pause",
        "failover: leader paused, default settings",
        Phase::Failover,
        &[(P50, at_most(1.0, 1.5))],
    )
    .against(BOTH)
    .against_baseline(FAILOVER_OF_BASELINE),
    scenario(
        "cluster-kill-tuned",
        "failover: leader killed, fastest settings",
        Phase::Failover,
        &[(P50, at_most(0.6, 1.0))],
    )
    .against(BOTH),
    scenario(
        "cluster-pause-tuned",
        "failover: leader paused, fastest settings",
        Phase::Failover,
        &[(P50, at_most(1.0, 1.5))],
    )
    .against(BOTH),
    scenario(
        "faults-leader",
        "64 writers at followers and client agents, through 20 kills and 20 pauses of the leader",
        Phase::SingleFaults,
        &[(Failed, at_most(0.0, 0.0))],
    )
    .against(BOTH),
    scenario(
        "faults-disk",
        "64 writers at the other servers and at client agents, while one disk stalls for 25 s",
        Phase::SingleFaults,
        &[(Worst, at_most(1.0, 1.0)), (Failed, at_most(0.0, 0.0))],
    )
    .against(BOTH),
    scenario(
        "wan-get-64",
        "remote GET without delay, 64 clients (CPU of both servers)",
        Phase::Datacenters,
        &[(Rate, times(4.0, 3.0))],
    ),
    scenario(
        "wan-put-64",
        "remote PUT without delay, 64 clients (CPU of both servers)",
        Phase::Datacenters,
        &[(Rate, times(4.0, 3.0))],
    ),
    scenario(
        "wan-link-get",
        "80 ms apart: remote GET on an open connection",
        Phase::WanLink,
        &[(RoundTrips, at_most(1.0, 1.0))],
    ),
    scenario(
        "wan-link-put",
        "80 ms apart: remote PUT on an open connection",
        Phase::WanLink,
        &[(RoundTrips, at_most(1.0, 1.0))],
    ),
    scenario(
        "wan-link-prefix",
        "80 ms apart: one of 1,000 remote keys changes, 100 prefix watchers (per change)",
        Phase::WanLink,
        &[(LinkBytes, fraction(200.0, 50.0))],
    ),
    scenario(
        "wan-link-silent-server",
        "80 ms apart: until a silent remote server is avoided",
        Phase::WanLink,
        &[(Time, at_most(3.0, 10.0))],
    ),
    scenario(
        "wan-link-cut",
        "80 ms apart: until requests into a cut datacenter fail at once",
        Phase::WanLink,
        &[(Time, at_most(5.0, 10.0))],
    ),
    scenario(
        "wan-link-local",
        "80 ms apart: local GET, 64 clients, while 5,000 requests aim at a cut datacenter (control: none)",
        Phase::WanLink,
        &[(P99Ratio, at_most(1.1, 1.5))],
    ),
    scenario(
        "wan-acl-delete",
        "80 ms apart, 50,000 tokens: until the secondary refuses a deleted token",
        Phase::AclReplication,
        &[(P50, ONE_ROUND_TRIP_OR_REFERENCE)],
    ),
    scenario(
        "wan-acl-bytes",
        "80 ms apart, 50,000 tokens: one token is deleted (per change, with background traffic)",
        Phase::AclReplication,
        &[(LinkBytes, fraction(100.0, 10.0))],
    ),
    scenario(
        "wan-acl-first-copy",
        "80 ms apart, 50,000 tokens: first copy to a new secondary",
        Phase::AclReplication,
        &[(Time, fraction(5.0, 2.0))],
    ),
    scenario(
        "disk-rewrite",
        "three servers: peak disk use while one 100 KB key is rewritten 20,000 times",
        Phase::Disk,
        &[],
    ),
    scenario(
        "cluster-snapshot-save",
        "three servers, 1 million keys: snapshot save",
        Phase::ClusterMillion,
        &[(Time, at_most(0.5, 1.0))],
    ),
    scenario(
        "cluster-catch-up",
        "three servers, 1 million keys: a new fourth server catches up while 64 clients write",
        Phase::ClusterMillion,
        &[(Time, at_most(10.0, 20.0))],
    ),
    scenario(
        "cluster-snapshot-restore",
        "three servers, 1 million keys: snapshot restore",
        Phase::ClusterMillion,
        &[(Time, at_most(4.0, 8.0))],
    ),
    scenario(
        "large-restart",
        "10 million keys: kill -9 to first consistent read",
        Phase::Large,
        &[(Time, at_most(2.5, 4.0))],
    )
    .against(NEITHER),
    scenario(
        "large-memory",
        "10 million keys: resident memory after a restart",
        Phase::Large,
        &[(Memory, at_most(1.5e9, 1.8e9))],
    )
    .against(NEITHER),
    scenario(
        "large-save",
        "10 million keys: snapshot save",
        Phase::Large,
        &[(Time, at_most(5.0, 10.0))],
    )
    .against(NEITHER),
    scenario(
        "large-catch-up",
        "three servers, 10 million keys: a new fourth server catches up while 64 clients write",
        Phase::ClusterLarge,
        &[(Time, at_most(60.0, 120.0))],
    )
    .against(NEITHER),
];
