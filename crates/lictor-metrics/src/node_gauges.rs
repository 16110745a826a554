//! The gauges that describe the node: its state, watches, queues and certificates.

use std::time::{SystemTime, UNIX_EPOCH};

use lictor_node::{NodeReader, QueueStats};
use lictor_state::WatchScope;
use lictor_telemetry::{MetricKind, MetricsEncoder};

use crate::Source;

/// Adds Consul's usage gauges, which only servers report. Consul 1.14 has two names for each.
pub(crate) fn add_usage(encoder: &mut MetricsEncoder, node: &NodeReader) {
    let view = node.view();
    let (counts, (agents, failed_agents)) = (view.row_counts(), node.count_client_agents());
    let gauges = [
        (
            ["consul.members.clients", "consul.consul.members.clients"],
            "Number of client agents that are alive.",
            agents.saturating_sub(failed_agents),
        ),
        (
            ["consul.members.servers", "consul.consul.members.servers"],
            "Number of servers that this server has heard from recently, including itself.",
            node.reachable_servers(),
        ),
        (
            ["consul.state.kv_entries", "consul.consul.state.kv_entries"],
            "Number of keys in the KV store.",
            view.kv_len(),
        ),
        (
            ["consul.state.nodes", "consul.consul.state.nodes"],
            "Number of nodes in the catalog.",
            counts.nodes,
        ),
        (
            [
                "consul.state.service_instances",
                "consul.consul.state.service_instances",
            ],
            "Number of service instances in the catalog.",
            counts.services,
        ),
        (
            ["consul.state.services", "consul.consul.state.services"],
            "Number of service names in the catalog.",
            view.service_name_count(),
        ),
    ];
    for (names, help, count) in gauges {
        for name in names {
            let datacenter = (!node.is_client()).then_some(node.identity().datacenter.as_str());
            encoder.gauges(
                name,
                help,
                "datacenter",
                datacenter.map(|datacenter| (datacenter, count as u64)),
            );
        }
    }
}

/// Adds the time until each of the agent's certificates expires.
#[expect(clippy::cast_precision_loss, reason = "Unix times are far below 2^53")]
pub(crate) fn add_certificates(encoder: &mut MetricsEncoder, source: &impl Source) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as f64;
    let mut expiries = source.https_expiries();
    expiries.extend(source.node().certificate_expiries());
    let help = "Seconds until a certificate or CA of this agent expires. Negative once it has expired.";
    let all = encoder.family(MetricKind::Gauge, "lictor.tls.certificate_expiry_seconds", help);
    for (certificate, expires_at) in &expiries {
        all.number(&[("certificate", certificate)], *expires_at as f64 - now);
    }
    let help =
        "Seconds until the certificate for connections between agents expires, or else that for HTTPS.";
    let own = encoder.family(MetricKind::Gauge, "consul.agent.tls.cert.expiry", help);
    if let Some(expires_at) = ["auto_encrypt", "internal_rpc", "https"]
        .iter()
        .find_map(|kind| expiries.get(kind))
    {
        own.number(&[], *expires_at as f64 - now);
    }
}

/// Adds the gauges for the state store and the Raft indexes.
pub(crate) fn add_state(encoder: &mut MetricsEncoder, node: &NodeReader) {
    let (status, view) = (node.status(), node.view());
    let count = |count: usize| count as u64;
    let gauges = [
        (
            "consul.kv.entries",
            "Number of keys in the KV store.",
            count(view.kv_len()),
        ),
        (
            "consul.raft.appliedIndex",
            "Index of the last applied Raft log entry.",
            status.applied.0,
        ),
        (
            "consul.raft.applied_index",
            "Index of the last applied Raft log entry (Consul's name for this metric).",
            status.applied.0,
        ),
        (
            "consul.raft.commitIndex",
            "Index of the last committed Raft log entry.",
            status.commit.0,
        ),
        (
            "consul.raft.lastIndex",
            "Index of the last entry in the Raft log.",
            status.last.0,
        ),
        (
            "consul.raft.last_index",
            "Index of the last entry in the Raft log (Consul's name for this metric).",
            status.last.0,
        ),
        ("consul.raft.term", "Current Raft term.", status.term.0),
        (
            "consul.server.isLeader",
            "1 if this server is the leader, otherwise 0.",
            status.is_leader.into(),
        ),
        (
            "consul.state.checks",
            "Number of health checks in the catalog.",
            count(view.row_counts().checks),
        ),
        (
            "consul.state.services.index",
            "Index of the last change to any service in the catalog.",
            view.scope_index(WatchScope::Services).0,
        ),
        (
            "consul.state.sessions",
            "Number of active sessions.",
            count(view.row_counts().sessions),
        ),
    ];
    for (name, help, value) in gauges {
        encoder.gauge(name, help, value);
    }
}

pub(crate) fn add_watches(encoder: &mut MetricsEncoder, node: &NodeReader) {
    let watches = node.watches();
    let waiting = watches.waiters() as u64;
    encoder.gauge(
        "consul.watches.waiting",
        "Number of blocking queries currently waiting.",
        waiting,
    );
    encoder.gauge(
        "consul.rpc.queries_blocking",
        "Number of blocking queries currently waiting (Consul's name for this metric).",
        waiting,
    );
    encoder.counter(
        "lictor.watches.woken_total",
        "Total number of times that a change woke a blocking query.",
        watches.woken_total(),
    );
}

/// Adds the depth, capacity and rejection count of every queue, labelled by queue name.
pub(crate) fn add_queues(encoder: &mut MetricsEncoder, queues: &[QueueStats]) {
    encoder.gauges(
        "lictor.queue.depth",
        "Number of items currently in the queue.",
        "queue",
        queues.iter().map(|queue| (queue.name, queue.depth as u64)),
    );
    encoder.gauges(
        "lictor.queue.capacity",
        "Maximum number of items in the queue. Queues without this metric are bounded by the \
         proposal or connection limit.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.limit? as u64))),
    );
    encoder.counters(
        "lictor.queue.refused_total",
        "Total number of items rejected because the queue was full.",
        "queue",
        queues
            .iter()
            .filter_map(|queue| Some((queue.name, queue.rejected?))),
    );
}
