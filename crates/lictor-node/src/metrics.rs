//! Metrics of the Raft pipeline, and their export.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lictor_peer::PeerTraffic;
use lictor_proto::{Command, RaftId};
use lictor_raft::RoleChange;
use lictor_state::Effect;
use lictor_telemetry::{Counter, DurationHistogram, LogLimiter, MetricKind, MetricsEncoder, SizeHistogram};

use crate::cluster::INBOX_MAX;
use crate::entry_timings::{EntryTimingRing, EntryTimings};
use crate::mailbox::Mailbox;
use crate::node::Shared;
use crate::pipeline::{BACKLOG_BYTES, CheckpointWork};
use crate::{ClusterMembership, Node};

/// Upper bound (exclusive) of the command kind tags.
const COMMAND_KINDS: usize = 128;
/// Maximum number of slow-operation warnings of each type per [`SLOW_LOG_PERIOD`].
const SLOW_LOG_MAX: u32 = 10;
const SLOW_LOG_PERIOD: Duration = Duration::from_secs(10);
/// How long a metrics scrape waits for the Raft thread to report follower progress.
const HEALTH_QUERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Counters and histograms updated by the pipeline threads and by request handlers.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) proposals: Counter,
    pub(crate) proposal_batch: SizeHistogram,
    pub(crate) leader_changes: Counter,
    pub(crate) elections: Counter,
    pub(crate) elections_won: Counter,
    pub(crate) messages_received: Counter,
    pub(crate) inbox_dropped: Counter,
    pub(crate) read_index_requests: Counter,
    pub(crate) read_index_reads: Counter,
    pub(crate) log_batches: Counter,
    pub(crate) log_entries: Counter,
    pub(crate) log_bytes: Counter,
    pub(crate) log_sync: DurationHistogram,
    pub(crate) commit: DurationHistogram,
    pub(crate) apply: DurationHistogram,
    pub(crate) commands: [Counter; COMMAND_KINDS],
    pub(crate) sessions_created: Counter,
    pub(crate) sessions_ended: Counter,
    pub(crate) sessions_expired: Counter,
    pub(crate) sessions_renewed: Counter,
    pub(crate) checkpoint_flush: DurationHistogram,
    pub(crate) checkpoint_install: DurationHistogram,
    pub(crate) checkpoint_rows: Counter,
    pub(crate) snapshots_sent: OutcomeCounters,
    pub(crate) snapshots_received: OutcomeCounters,
    pub(crate) entry_timings: EntryTimingRing,
    pub(crate) slow: SlowOps,
    was_candidate: AtomicBool,
    /// Raft ID of the last known leader; 0 before the first.
    last_leader: AtomicU64,
    /// The last term in which this server was the leader.
    last_led_term: AtomicU64,
}

/// Handles for reading the backlog of each pipeline stage.
#[derive(Debug)]
pub(crate) struct StageBacklogs {
    pub(crate) log: Arc<AtomicUsize>,
    pub(crate) apply: Arc<AtomicUsize>,
    pub(crate) checkpoint: Arc<Mailbox<CheckpointWork>>,
}

/// Counts the successes and failures of an operation.
#[derive(Debug, Default)]
pub(crate) struct OutcomeCounters {
    succeeded: Counter,
    failed: Counter,
}

impl OutcomeCounters {
    pub(crate) fn record(&self, ok: bool) {
        if ok { &self.succeeded } else { &self.failed }.inc();
    }

    fn encode(&self, encoder: &mut MetricsEncoder, name: &'static str, help: &'static str) {
        let outcomes = [("ok", self.succeeded.get()), ("failed", self.failed.get())];
        encoder.counters(name, help, "outcome", outcomes);
    }
}

/// Counts and logs operations that exceed the slow threshold.
#[derive(Debug)]
pub(crate) struct SlowOps {
    /// Slow threshold in nanoseconds; `u64::MAX` disables it.
    threshold_ns: AtomicU64,
    syncs: Counter,
    applies: Counter,
    sync_log_limiter: LogLimiter,
    apply_log_limiter: LogLimiter,
}

impl SlowOps {
    fn is_slow(&self, duration: Duration) -> bool {
        duration.as_nanos() >= u128::from(self.threshold_ns.load(Ordering::Relaxed))
    }

    /// Counts and logs a Raft log write if it was slow.
    pub(crate) fn record_sync(&self, duration: Duration, now: Instant, entries: u64, bytes: usize) {
        if !self.is_slow(duration) {
            return;
        }
        self.syncs.inc();
        if let Some(suppressed) = self.sync_log_limiter.try_acquire(now) {
            tracing::warn!(
                duration_ms = millis(duration),
                entries,
                bytes,
                suppressed,
                "slow fsync of the Raft log; check disk latency"
            );
        }
    }

    /// Counts and logs the apply of a batch of entries if it was slow.
    pub(crate) fn record_apply(&self, duration: Duration, now: Instant, first: u64, last: u64) {
        if !self.is_slow(duration) {
            return;
        }
        self.applies.inc();
        if let Some(suppressed) = self.apply_log_limiter.try_acquire(now) {
            tracing::warn!(
                duration_ms = millis(duration),
                first,
                last,
                suppressed,
                "slow apply of committed Raft entries"
            );
        }
    }
}

/// Converts a duration to fractional milliseconds for log fields.
fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

impl Metrics {
    pub(crate) fn new(start: Instant) -> Self {
        Self {
            proposals: Counter::new(),
            proposal_batch: SizeHistogram::default(),
            leader_changes: Counter::new(),
            elections: Counter::new(),
            elections_won: Counter::new(),
            messages_received: Counter::new(),
            inbox_dropped: Counter::new(),
            read_index_requests: Counter::new(),
            read_index_reads: Counter::new(),
            log_batches: Counter::new(),
            log_entries: Counter::new(),
            log_bytes: Counter::new(),
            log_sync: DurationHistogram::default(),
            commit: DurationHistogram::default(),
            apply: DurationHistogram::default(),
            commands: [const { Counter::new() }; COMMAND_KINDS],
            sessions_created: Counter::new(),
            sessions_ended: Counter::new(),
            sessions_expired: Counter::new(),
            sessions_renewed: Counter::new(),
            checkpoint_flush: DurationHistogram::default(),
            checkpoint_install: DurationHistogram::default(),
            checkpoint_rows: Counter::new(),
            snapshots_sent: OutcomeCounters::default(),
            snapshots_received: OutcomeCounters::default(),
            entry_timings: EntryTimingRing::new(start),
            slow: SlowOps {
                threshold_ns: AtomicU64::new(u64::MAX),
                syncs: Counter::new(),
                applies: Counter::new(),
                sync_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
                apply_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
            },
            was_candidate: AtomicBool::new(false),
            last_leader: AtomicU64::new(0),
            last_led_term: AtomicU64::new(0),
        }
    }

    /// Counts an election when this server becomes a candidate. Called by the Raft thread after each step.
    pub(crate) fn record_candidacy(&self, is_candidate: bool) {
        if self.was_candidate.load(Ordering::Relaxed) != is_candidate {
            self.was_candidate.store(is_candidate, Ordering::Relaxed);
            self.elections.add(is_candidate.into());
        }
    }

    /// Counts leader changes and elections won. Called by the Raft thread when the leader, term or role
    /// changes.
    pub(crate) fn record_role_change(&self, role: &RoleChange) {
        let Some(leader) = role.leader else { return };
        if self.last_leader.swap(leader.0, Ordering::Relaxed) != leader.0 {
            self.leader_changes.inc();
        }
        if role.is_leader && self.last_led_term.swap(role.term.0, Ordering::Relaxed) != role.term.0 {
            self.elections_won.inc();
        }
    }

    /// Counts an applied command by its kind.
    pub(crate) fn record_command(&self, command: &Command) {
        if let Some(counter) = self.commands.get(command.kind() as usize) {
            counter.inc();
        }
    }

    /// Counts the sessions that applied entries created and invalidated.
    pub(crate) fn record_effects(&self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::SessionCreated { .. } => self.sessions_created.inc(),
                Effect::SessionRemoved { .. } => self.sessions_ended.inc(),
                _ => {}
            }
        }
    }

    fn encode_raft(&self, encoder: &mut MetricsEncoder) {
        encoder.counter(
            "consul.raft.apply",
            "Total number of commands that this server proposed to Raft as leader.",
            self.proposals.get(),
        );
        encoder.sizes(
            "lictor.raft.proposal_batch_size",
            "Number of commands proposed to Raft in one batch.",
            &self.proposal_batch,
        );
        encoder.counter(
            "consul.raft.state.candidate",
            "Total number of times that this server became a candidate in a Raft election.",
            self.elections.get(),
        );
        encoder.counter(
            "consul.raft.state.leader",
            "Total number of times that this server became the Raft leader.",
            self.elections_won.get(),
        );
        encoder.counter(
            "lictor.raft.leader_changes_total",
            "Total number of Raft leader changes that this server observed.",
            self.leader_changes.get(),
        );
        encoder.counter(
            "lictor.raft.messages_received_total",
            "Total number of Raft messages received from other servers.",
            self.messages_received.get(),
        );
        encoder.counter(
            "consul.raft.verify_leader",
            "Total number of ReadIndex requests started to serve linearizable reads.",
            self.read_index_requests.get(),
        );
        encoder.counter(
            "lictor.raft.reads_total",
            "Total number of reads that waited for a ReadIndex request.",
            self.read_index_reads.get(),
        );
        encoder.milliseconds(
            "consul.raft.commitTime",
            "Time in milliseconds from appending an entry on the leader to the start of its apply.",
            &self.commit,
        );
        encoder.durations(
            "lictor.raft.commit_duration_seconds",
            "Time from appending an entry on the leader to the start of its apply, sampled once per \
             batch.",
            &self.commit,
        );
    }

    fn encode_log(&self, encoder: &mut MetricsEncoder) {
        encoder.counter(
            "consul.raft.wal.log_appends",
            "Total number of batches appended to the Raft log.",
            self.log_batches.get(),
        );
        encoder.counter(
            "consul.raft.wal.log_entries_written",
            "Total number of entries appended to the Raft log.",
            self.log_entries.get(),
        );
        encoder.counter(
            "consul.raft.wal.log_entry_bytes_written",
            "Total size in bytes of the entries appended to the Raft log.",
            self.log_bytes.get(),
        );
        encoder.durations(
            "lictor.raft.log_sync_duration_seconds",
            "Time to write and fsync one batch of the Raft log.",
            &self.log_sync,
        );
    }

    fn encode_apply(&self, encoder: &mut MetricsEncoder) {
        encoder.durations(
            "lictor.apply.duration_seconds",
            "Time to apply one batch of committed entries and publish the new state.",
            &self.apply,
        );
        let commands = Command::kinds().filter_map(|(tag, name)| {
            let counter = self.commands.get(tag as usize)?;
            Some((name, counter.get()))
        });
        encoder.counters(
            "lictor.apply.commands_total",
            "Total number of commands applied on this server, by kind.",
            "kind",
            commands,
        );
        encoder.counter(
            "lictor.sessions.created_total",
            "Total number of session creations applied on this server.",
            self.sessions_created.get(),
        );
        encoder.counter(
            "lictor.sessions.ended_total",
            "Total number of session invalidations applied on this server, for any reason.",
            self.sessions_ended.get(),
        );
        encoder.counter(
            "lictor.sessions.expired_total",
            "Total number of sessions that this server, as leader, proposed to invalidate because \
             their TTL expired.",
            self.sessions_expired.get(),
        );
        encoder.counter(
            "lictor.sessions.renewed_total",
            "Total number of session renewals that this server granted as leader.",
            self.sessions_renewed.get(),
        );
    }

    fn encode_checkpoint_and_snapshots(&self, encoder: &mut MetricsEncoder) {
        encoder.durations(
            "lictor.checkpoint.flush_duration_seconds",
            "Time to flush the state checkpoint to disk.",
            &self.checkpoint_flush,
        );
        encoder.durations(
            "lictor.checkpoint.install_duration_seconds",
            "Time to replace the whole state checkpoint, for example after a snapshot restore.",
            &self.checkpoint_install,
        );
        encoder.counter(
            "lictor.checkpoint.rows_total",
            "Total number of row changes passed to the state checkpoint.",
            self.checkpoint_rows.get(),
        );
        self.snapshots_sent.encode(
            encoder,
            "lictor.snapshots.sent_total",
            "Total number of Raft snapshots that this server sent to lagging followers, by outcome.",
        );
        self.snapshots_received.encode(
            encoder,
            "lictor.snapshots.received_total",
            "Total number of Raft snapshots that this server fetched from the leader, by outcome.",
        );
    }
}

/// Current usage of a queue or another bounded resource, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct QueueStats {
    /// Value of the `queue` metric label.
    pub name: &'static str,
    /// Current number of items, or bytes if the name ends in `_bytes`.
    pub depth: usize,
    /// Maximum depth, or `None` if the queue is bounded only indirectly, by another queue.
    pub limit: Option<usize>,
    /// Number of items rejected since startup, or `None` if the queue never rejects items.
    pub rejected: Option<u64>,
}

impl Shared {
    fn queues(&self) -> [QueueStats; 7] {
        let watches = &self.watches;
        let (in_flight, in_flight_max) = self.pending.usage();
        let stages = self.stages.get();
        let unbounded = |name, depth| QueueStats {
            name,
            depth,
            limit: None,
            rejected: None,
        };
        [
            QueueStats {
                name: "proposals",
                depth: in_flight,
                limit: Some(in_flight_max),
                rejected: Some(self.pending.rejected()),
            },
            QueueStats {
                name: "raft",
                depth: self.raft.depth().0,
                limit: Some(INBOX_MAX),
                rejected: Some(self.metrics.inbox_dropped.get()),
            },
            unbounded(
                "log",
                stages.map_or(0, |stages| stages.log.load(Ordering::Relaxed)),
            ),
            unbounded(
                "apply",
                stages.map_or(0, |stages| stages.apply.load(Ordering::Relaxed)),
            ),
            unbounded("reads", self.read_index.queued()),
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
        ]
    }

    fn encode_peers(&self, encoder: &mut MetricsEncoder, membership: &ClusterMembership) {
        let traffic = self.net.get().map(|net| net.peers.traffic()).unwrap_or_default();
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
}

fn peer_label(membership: &ClusterMembership, id: RaftId) -> String {
    match membership.get(id) {
        Some(server) => server.name.clone(),
        None => id.0.to_string(),
    }
}

impl Node {
    /// Sets the duration at which an operation is logged as slow. Zero disables slow logging.
    pub fn set_slow_threshold(&self, threshold: Duration) {
        let ns = match threshold {
            Duration::ZERO => u64::MAX,
            threshold => u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX),
        };
        self.shared()
            .metrics
            .slow
            .threshold_ns
            .store(ns, Ordering::Relaxed);
    }

    /// Returns whether `duration` reaches the slow threshold.
    pub fn is_slow(&self, duration: Duration) -> bool {
        self.shared().metrics.slow.is_slow(duration)
    }

    /// Returns the stage timings of the local write at log `index` that completed at `end`, or `None` if they
    /// are no longer buffered.
    pub fn entry_timings(&self, index: u64, end: Instant) -> Option<EntryTimings> {
        self.shared().metrics.entry_timings.get(index, end)
    }

    /// Returns the current usage of all pipeline queues.
    pub fn queues(&self) -> impl IntoIterator<Item = QueueStats> {
        self.shared().queues()
    }

    /// Returns the number of slow operations since startup, by type.
    pub fn slow_counts(&self) -> [(&'static str, u64); 2] {
        let slow = &self.shared().metrics.slow;
        [("log_sync", slow.syncs.get()), ("apply", slow.applies.get())]
    }

    /// Encodes all pipeline metrics except [`Self::queues`] and [`Self::slow_counts`]. Cancel safe.
    pub async fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        let shared = self.shared();
        let (metrics, membership) = (&shared.metrics, self.membership());
        metrics.encode_raft(encoder);
        metrics.encode_log(encoder);
        metrics.encode_apply(encoder);
        metrics.encode_checkpoint_and_snapshots(encoder);
        shared.encode_peers(encoder, &membership);
        encoder.gauge(
            "consul.session_ttl.active",
            "Number of sessions with a TTL that this server tracks as leader.",
            shared.timers.with(|timers| timers.timed_sessions()).unwrap_or(0) as u64,
        );
        encoder.counter(
            "lictor.watches.registered_total",
            "Total number of blocking queries that registered a watch.",
            shared.watches.registered_total(),
        );
        let contact = encoder.family(
            MetricKind::Gauge,
            "lictor.raft.last_contact_seconds",
            "Time since this server last had contact with a Raft leader.",
        );
        let since_contact = Duration::from_millis(shared.raft_status.last_contact_ms(shared.clock.now()));
        contact.number(&[], since_contact.as_secs_f64());
        encoder.gauge(
            "consul.raft.peers",
            "Number of Raft voters in the cluster.",
            membership.members().voters().count() as u64,
        );
        let health = tokio::time::timeout(HEALTH_QUERY_TIMEOUT, self.cluster_health()).await;
        let followers = health
            .ok()
            .flatten()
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
}
