//! Collects the metrics of all subsystems and pipeline stages for a scrape.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lictor_core::{ClusterHealth, ClusterMembership};
use lictor_peer::PeerTraffic;
use lictor_peer::{ConnectionClass, ConnectionUsage, Peers};
use lictor_proto::RaftId;
use lictor_state::ValueStoreStats;
use lictor_telemetry::{MetricKind, MetricsEncoder};

use crate::metrics::QueueStats;
use crate::pipeline::StageBacklogs;
use crate::pipeline::checkpoint::BACKLOG_BYTES;
use crate::published_state::INBOX_MAX;
use crate::subsystem_wiring::Subsystems;
use crate::transport::Transport;

/// How long a metrics scrape waits for the Raft thread to report follower progress.
const HEALTH_QUERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the usage of all queues. `stages` is `None` until the pipeline starts.
pub(crate) fn queues(subsystems: &Subsystems, stages: Option<&StageBacklogs>) -> Vec<QueueStats> {
    let Subsystems {
        replica,
        proposer,
        reads,
        ..
    } = subsystems;
    let watches = &replica.watches;
    let (in_flight, in_flight_max) = proposer.pending.usage();

    let unbounded = |name, depth| QueueStats {
        name,
        depth,
        limit: None,
        rejected: None,
    };
    let connections = |name, usage: ConnectionUsage| QueueStats {
        name,
        depth: usage.open,
        limit: Some(usage.limit),
        rejected: Some(usage.refused),
    };
    let budget = |name, class| connections(name, replica.connections.usage(class));
    let handshakes = subsystems.transport.peers().map(Peers::pending_handshakes);
    let unregistered = subsystems.agents.heartbeats.unregistered();
    let backlog = |items: Option<&AtomicUsize>| items.map_or(0, |items| items.load(Ordering::Relaxed));
    let queues = [
        budget("heartbeat_connections", ConnectionClass::Heartbeat),
        budget("tunnel_connections", ConnectionClass::FirstTunnel),
        budget("api_connections", ConnectionClass::Api),
        QueueStats {
            name: "unregistered_agents",
            depth: unregistered.0,
            limit: Some(unregistered.1),
            rejected: Some(unregistered.2),
        },
        QueueStats {
            name: "proposals",
            depth: in_flight,
            limit: Some(in_flight_max),
            rejected: Some(proposer.pending.rejected()),
        },
        QueueStats {
            name: "raft",
            depth: replica.inbox.depth().0,
            limit: Some(INBOX_MAX),
            rejected: Some(replica.metrics.inbox_dropped.get()),
        },
        unbounded("log", backlog(stages.map(|stages| &*stages.log))),
        unbounded("apply", backlog(stages.map(|stages| &*stages.apply))),
        subsystems.restorer.staging.upload_stats(),
        unbounded("remembered_writes_bytes", proposer.recent.lock().len_bytes()),
        unbounded("reads", reads.waiters.queued()),
        QueueStats {
            name: "checkpoint_bytes",
            depth: stages.map_or(0, |stages| stages.checkpoint.depth().1),
            limit: Some(BACKLOG_BYTES),
            rejected: None,
        },
        QueueStats {
            name: "watches",
            depth: watches.waiters(),
            limit: Some(watches.limit()),
            rejected: Some(watches.rejected_total()),
        },
    ];
    let handshakes = handshakes.map(|usage| connections("handshakes", usage));
    queues.into_iter().chain(handshakes).collect()
}

/// Encodes all metrics except the queue depths and the slow operation counts. Cancel safe.
pub(crate) async fn encode(subsystems: &Subsystems, encoder: &mut MetricsEncoder) {
    let Subsystems {
        replica,
        transport,
        proposer,
        ..
    } = subsystems;
    let membership = replica.membership();
    replica.metrics.encode(encoder);
    replica.disk.encode_metrics(encoder);
    encode_values(
        &replica
            .value_store
            .get()
            .map(|store| store.stats())
            .unwrap_or_default(),
        encoder,
    );
    subsystems.values.encode_metrics(encoder);
    subsystems.backup.encode_metrics(encoder);
    subsystems.acl_replication.encode_metrics(encoder);
    encode_peers(transport, encoder, &membership);
    proposer.quota.encode_metrics(&replica.view(), encoder);
    encoder.gauge(
        "lictor.kv.history_bytes",
        "Total size of the retained history of keys, as it counts against the MaxBytes of the retention rules.",
        replica.view().history_bytes(),
    );
    encoder.gauge(
        "consul.session_ttl.active",
        "Number of sessions with a TTL that this server tracks as leader.",
        replica.timers.with(|timers| timers.timed_sessions()).unwrap_or(0) as u64,
    );
    encoder.counter(
        "lictor.watches.registered_total",
        "Total number of blocking queries that registered a watch.",
        replica.watches.registered_total(),
    );
    let contact = encoder.family(
        MetricKind::Gauge,
        "lictor.raft.last_contact_seconds",
        "Time since this server last had contact with a Raft leader.",
    );
    let since_contact = Duration::from_millis(replica.raft_status.last_contact_ms(replica.clock.now()));
    contact.number(&[], since_contact.as_secs_f64());
    encoder.gauge(
        "consul.raft.peers",
        "Number of Raft voters in the cluster.",
        membership.members().voters().count() as u64,
    );
    let followers = leader_view(subsystems)
        .await
        .map(|health| health.peers)
        .unwrap_or_default();
    let lags = followers
        .iter()
        .map(|peer| (peer_label(&membership, peer.id), peer.lag_entries));
    let lags: Vec<_> = lags.collect();
    encoder.gauges(
        "lictor.raft.follower_lag_entries",
        "Number of log entries that a follower has not acknowledged yet. Reported only by the leader.",
        "peer",
        lags.iter().map(|(peer, lag)| (peer.as_str(), *lag)),
    );
}

/// Returns the progress of the followers if this server is the leader and its Raft thread responds in time.
async fn leader_view(subsystems: &Subsystems) -> Option<ClusterHealth> {
    if !subsystems.replica.raft_status.is_serving() {
        return None;
    }
    let health = subsystems.members.cluster_health();
    tokio::time::timeout(HEALTH_QUERY_TIMEOUT, health).await.ok()?
}

/// Records one sample of the leader's contact with each follower. Cancel safe.
pub(crate) async fn sample_followers(subsystems: &Subsystems) {
    let Some(health) = leader_view(subsystems).await else {
        return;
    };
    let (metrics, membership) = (&subsystems.replica.metrics, subsystems.replica.membership());
    let mut round_trips = metrics.follower_round_trips.lock();
    round_trips.retain(|node_id, _| membership.servers().any(|server| server.node_id == *node_id));
    for peer in &health.peers {
        if let Some(silence) = health.since_raft_contact(peer).filter(|_| !peer.is_learner) {
            metrics.follower_contact.observe(silence);
        }
        let connection = subsystems
            .transport
            .peers()
            .and_then(|peers| peers.health_of(peer.id));
        let round_trip =
            connection.and_then(|connection| connection.round_trip.filter(|_| connection.connected));
        if let (Some(server), Some(round_trip)) = (membership.get(peer.id), round_trip) {
            round_trips
                .entry(server.node_id.clone())
                .or_default()
                .observe(round_trip);
        }
    }
}

/// Returns the number of servers that this server has heard from recently, including itself.
pub(crate) fn reachable_servers(subsystems: &Subsystems) -> usize {
    let membership = subsystems.replica.membership();
    let members = membership
        .servers()
        .map(|server| lictor_proto::RaftId(server.raft_id));
    let others = members.filter(|id| *id != subsystems.replica.me && subsystems.members.is_reachable(*id));
    1 + others.count()
}

fn encode_values(stats: &ValueStoreStats, encoder: &mut MetricsEncoder) {
    encoder.gauge(
        "lictor.values.cache_bytes",
        "Memory that the cache for the values on disk uses.",
        stats.cache_bytes,
    );
    encoder.gauge(
        "lictor.values.cache_capacity_bytes",
        "Maximum memory of the cache for the values on disk.",
        stats.cache_capacity_bytes,
    );
    encoder.counter(
        "lictor.values.cache_hits_total",
        "Total number of reads of a value on disk that the cache served.",
        stats.cache_hits,
    );
    encoder.counter(
        "lictor.values.cache_misses_total",
        "Total number of reads of a value on disk that the cache did not serve.",
        stats.cache_misses,
    );
    encoder.gauge(
        "lictor.values.garbage_bytes",
        "Disk space of overwritten and deleted values that has not been freed yet.",
        stats.garbage_bytes,
    );
    encoder.gauge(
        "lictor.values.live_bytes",
        "Disk space of the large values, after compression and without garbage.",
        stats.live_bytes,
    );
    encoder.counter(
        "lictor.values.read_errors_total",
        "Total number of reads of a value on disk that failed for another reason than corruption.",
        stats.read_errors,
    );
}

fn encode_peers(transport: &Transport, encoder: &mut MetricsEncoder, membership: &ClusterMembership) {
    let traffic = transport
        .net
        .get()
        .map(|net| net.peers.traffic())
        .unwrap_or_default();
    let names: Vec<_> = traffic
        .iter()
        .map(|(id, _)| peer_label(membership, *id))
        .collect();
    let traffic: Vec<_> = names
        .iter()
        .zip(traffic.iter().map(|(_, traffic)| *traffic))
        .collect();
    let per_peer = |value: fn(&PeerTraffic) -> u64| {
        let traffic = traffic.iter();
        traffic
            .map(move |(name, traffic)| (name.as_str(), value(traffic)))
            .collect::<Vec<_>>()
    };
    encoder.counters(
        "lictor.raft.messages_sent_total",
        "Total number of Raft messages queued for sending, by peer.",
        "peer",
        per_peer(|traffic| traffic.sent),
    );
    let dropped = encoder.family(
        MetricKind::Counter,
        "lictor.raft.messages_dropped_total",
        "Total number of outgoing Raft messages dropped because the peer's send queue was full \
             or the peer was unreachable.",
    );
    for (peer, traffic) in &traffic {
        dropped.count(&[("peer", peer), ("reason", "full")], traffic.dropped_full);
        dropped.count(
            &[("peer", peer), ("reason", "unreachable")],
            traffic.dropped_unreachable,
        );
    }
    let queues = |traffic: &PeerTraffic| {
        [
            ("urgent", traffic.urgent),
            ("append", traffic.append),
            ("rpc", traffic.rpcs),
        ]
    };
    let depth = encoder.family(
        MetricKind::Gauge,
        "lictor.peer.queue_depth",
        "Number of messages waiting in a send queue, by peer and queue.",
    );
    for (peer, traffic) in &traffic {
        for (queue, (len, _)) in queues(traffic) {
            depth.count(&[("peer", peer), ("queue", queue)], len as u64);
        }
    }
    let capacity = encoder.family(
        MetricKind::Gauge,
        "lictor.peer.queue_capacity",
        "Maximum number of messages in a send queue, by peer and queue.",
    );
    for (peer, traffic) in &traffic {
        for (queue, (_, limit)) in queues(traffic) {
            capacity.count(&[("peer", peer), ("queue", queue)], limit as u64);
        }
    }
}

fn peer_label(membership: &ClusterMembership, id: RaftId) -> String {
    match membership.get(id) {
        Some(server) => server.name.clone(),
        None => id.0.to_string(),
    }
}
