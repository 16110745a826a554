//! The counters and histograms of the Raft pipeline.

pub(crate) mod entry_timings;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lictor_proto::Command;
use lictor_raft::{RoleChange, Status};
use lictor_state::Effect;
use lictor_telemetry::{Counter, DurationHistogram, LogLimiter, MetricKind, MetricsEncoder, SizeHistogram};
use parking_lot::Mutex;

use crate::metrics::entry_timings::EntryTimingRing;

/// Size of the array of per-command counters. The numeric tag of every command kind is below it.
const COMMAND_KINDS: usize = 128;
/// Maximum number of slow-operation warnings of each type per [`SLOW_LOG_PERIOD`].
const SLOW_LOG_MAX: u32 = 10;
const SLOW_LOG_PERIOD: Duration = Duration::from_secs(10);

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

/// Counters and histograms updated by the pipeline threads and by request handlers.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) proposals: Counter,
    pub(crate) proposal_batch: SizeHistogram,
    pub(crate) leader_changes: Counter,
    pub(crate) elections: Counter,
    pub(crate) elections_won: Counter,
    became_follower: Counter,
    /// Samples of the time since the leader heard from each voter.
    pub(crate) follower_contact: DurationHistogram,
    /// Samples of the round-trip time to each follower, by node ID. Only the sampler and scrapes lock it.
    pub(crate) follower_round_trips: Mutex<BTreeMap<String, DurationHistogram>>,
    pub(crate) consistent_reads: DurationHistogram,
    pub(crate) messages_received: Counter,
    pub(crate) inbox_dropped: Counter,
    pub(crate) read_index_requests: Counter,
    pub(crate) read_index_reads: Counter,
    pub(crate) log_batches: Counter,
    pub(crate) log_entries: Counter,
    pub(crate) log_bytes: Counter,
    pub(crate) log_sync: DurationHistogram,
    pub(crate) leader_log_sync: DurationHistogram,
    pub(crate) follower_log_sync: DurationHistogram,
    pub(crate) commit: DurationHistogram,
    pub(crate) apply: DurationHistogram,
    pub(crate) commands: [Counter; COMMAND_KINDS],
    pub(crate) sessions_created: Counter,
    pub(crate) sessions_ended: Counter,
    pub(crate) sessions_expired: Counter,
    pub(crate) sessions_renewed: Counter,
    pub(crate) writes_repeated: Counter,
    pub(crate) checkpoint_flush: DurationHistogram,
    pub(crate) checkpoint_install: DurationHistogram,
    pub(crate) checkpoint_rows: Counter,
    pub(crate) snapshots_sent: OutcomeCounters,
    pub(crate) snapshots_received: OutcomeCounters,
    pub(crate) snapshot_fetch: DurationHistogram,
    pub(crate) entry_timings: EntryTimingRing,
    pub(crate) slow: SlowOps,
    was_candidate: AtomicBool,
    was_follower: AtomicBool,
    /// Raft ID of the last known leader; 0 before the first.
    last_leader: AtomicU64,
    /// The last term in which this server was the leader.
    last_led_term: AtomicU64,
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
    /// Sets the duration at which an operation is logged as slow. Zero disables slow logging.
    pub(crate) fn set_threshold(&self, threshold: Duration) {
        let ns = match threshold {
            Duration::ZERO => u64::MAX,
            threshold => u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX),
        };
        self.threshold_ns.store(ns, Ordering::Relaxed);
    }

    /// Returns the number of slow operations since startup, by type.
    pub(crate) fn counts(&self) -> [(&'static str, u64); 2] {
        [("log_sync", self.syncs.get()), ("apply", self.applies.get())]
    }

    pub(crate) fn is_slow(&self, duration: Duration) -> bool {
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
            became_follower: Counter::new(),
            follower_contact: DurationHistogram::default(),
            follower_round_trips: Mutex::default(),
            consistent_reads: DurationHistogram::default(),
            messages_received: Counter::new(),
            inbox_dropped: Counter::new(),
            read_index_requests: Counter::new(),
            read_index_reads: Counter::new(),
            log_batches: Counter::new(),
            log_entries: Counter::new(),
            log_bytes: Counter::new(),
            log_sync: DurationHistogram::default(),
            leader_log_sync: DurationHistogram::default(),
            follower_log_sync: DurationHistogram::default(),
            commit: DurationHistogram::default(),
            apply: DurationHistogram::default(),
            commands: [const { Counter::new() }; COMMAND_KINDS],
            sessions_created: Counter::new(),
            sessions_ended: Counter::new(),
            sessions_expired: Counter::new(),
            sessions_renewed: Counter::new(),
            writes_repeated: Counter::new(),
            checkpoint_flush: DurationHistogram::default(),
            checkpoint_install: DurationHistogram::default(),
            checkpoint_rows: Counter::new(),
            snapshots_sent: OutcomeCounters::default(),
            snapshots_received: OutcomeCounters::default(),
            snapshot_fetch: DurationHistogram::default(),
            entry_timings: EntryTimingRing::new(start),
            slow: SlowOps {
                threshold_ns: AtomicU64::new(u64::MAX),
                syncs: Counter::new(),
                applies: Counter::new(),
                sync_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
                apply_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
            },
            was_candidate: AtomicBool::new(false),
            was_follower: AtomicBool::new(false),
            last_leader: AtomicU64::new(0),
            last_led_term: AtomicU64::new(0),
        }
    }

    /// Counts this server's transitions to candidate and to follower. Called by the Raft thread after each step.
    pub(crate) fn record_raft_state(&self, status: &Status) {
        let count_transition = |was: &AtomicBool, is: bool, transitions: &Counter| {
            if was.load(Ordering::Relaxed) != is {
                was.store(is, Ordering::Relaxed);
                transitions.add(is.into());
            }
        };
        count_transition(&self.was_candidate, status.is_candidate, &self.elections);
        let is_follower = !status.is_candidate && !status.is_leader;
        count_transition(&self.was_follower, is_follower, &self.became_follower);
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

    /// Encodes the counters and histograms.
    pub(crate) fn encode(&self, encoder: &mut MetricsEncoder) {
        self.encode_raft(encoder);
        self.encode_consul_timers(encoder);
        self.encode_log(encoder);
        self.encode_apply(encoder);
        self.encode_checkpoint_and_snapshots(encoder);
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
        encoder.counter(
            "consul.raft.state.follower",
            "Total number of times that this server became a Raft follower.",
            self.became_follower.get(),
        );
        encoder.durations(
            "lictor.raft.commit_duration_seconds",
            "Time from appending an entry on the leader to the start of its apply, sampled once per \
             batch.",
            &self.commit,
        );
    }

    fn encode_consul_timers(&self, encoder: &mut MetricsEncoder) {
        encoder.milliseconds(
            "consul.raft.commitTime",
            "Time in milliseconds from appending an entry on the leader to the start of its apply.",
            &self.commit,
        );
        encoder.milliseconds(
            "consul.raft.leader.lastContact",
            "Time in milliseconds since the leader heard from each other voter, sampled once a second.",
            &self.follower_contact,
        );
        encoder.milliseconds(
            "consul.raft.leader.dispatchLog",
            "Time in milliseconds to write and fsync one batch of the Raft log on the leader.",
            &self.leader_log_sync,
        );
        encoder.milliseconds(
            "consul.raft.rpc.appendEntries.storeLogs",
            "Time in milliseconds to write and fsync one batch of the Raft log on a follower.",
            &self.follower_log_sync,
        );
        encoder.milliseconds(
            "consul.raft.boltdb.storeLogs",
            "Time in milliseconds to write and fsync one batch of the Raft log, which is in RocksDB.",
            &self.log_sync,
        );
        encoder.milliseconds(
            "consul.raft.fsm.apply",
            "Time in milliseconds to apply one batch of committed entries.",
            &self.apply,
        );
        encoder.milliseconds(
            "consul.raft.snapshot.persist",
            "Time in milliseconds to flush the state checkpoint to disk.",
            &self.checkpoint_flush,
        );
        encoder.milliseconds(
            "consul.raft.rpc.installSnapshot",
            "Time in milliseconds to fetch and load a Raft snapshot from the leader.",
            &self.snapshot_fetch,
        );
        encoder.milliseconds(
            "consul.rpc.consistentRead",
            "Time in milliseconds that a consistent read waited for the confirmation of the leader.",
            &self.consistent_reads,
        );
        let heartbeats = encoder.family(
            MetricKind::Summary,
            "consul.raft.replication.heartbeat",
            "Round-trip time in milliseconds of the leader's latest ping to a follower, sampled once a second.",
        );
        for (node_id, round_trips) in &*self.follower_round_trips.lock() {
            heartbeats.distribution(&[("peer_id", node_id)], round_trips.snapshot());
        }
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
        encoder.counter(
            "lictor.writes.repeated_total",
            "Total number of times that this server sent a write to the leader again, because its outcome was in doubt.",
            self.writes_repeated.get(),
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
