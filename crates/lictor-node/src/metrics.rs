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

/// Declares [`Metrics`] and its export. Each row is one metric, in the order of export, and has:
///
/// * the field and its type, or only the field if an earlier row exports it under another name;
/// * the function that encodes the field, with the metric's name and help.
macro_rules! metrics {
    ($($field:ident $(: $kind:ty)? => $encode:ident($name:literal, $help:literal);)+) => {
        /// Counters and histograms updated by the pipeline threads and by request handlers.
        #[derive(Debug, Default)]
        pub(crate) struct Metrics {
            $($(pub(crate) $field: $kind,)?)+
            /// Exported with the [`QueueStats`] of the Raft thread.
            pub(crate) inbox_dropped: Counter,
            pub(crate) entry_timings: EntryTimingRing,
            pub(crate) slow: SlowOps,
            was_candidate: AtomicBool,
            was_follower: AtomicBool,
            /// Raft ID of the last known leader; 0 before the first.
            last_leader: AtomicU64,
            /// The last term in which this server was the leader.
            last_led_term: AtomicU64,
        }

        impl Metrics {
            /// Encodes the counters and histograms.
            pub(crate) fn encode(&self, encoder: &mut MetricsEncoder) {
                $($encode(encoder, $name, $help, &self.$field);)+
            }
        }
    };
}

metrics! {
    proposals: Counter => counter("consul.raft.apply",
        "Total number of commands that this server proposed to Raft as leader.");
    proposal_batch: SizeHistogram => sizes("lictor.raft.proposal_batch_size",
        "Number of commands proposed to Raft in one batch.");
    elections: Counter => counter("consul.raft.state.candidate",
        "Total number of times that this server became a candidate in a Raft election.");
    elections_won: Counter => counter("consul.raft.state.leader",
        "Total number of times that this server became the Raft leader.");
    leader_changes: Counter => counter("lictor.raft.leader_changes_total",
        "Total number of Raft leader changes that this server observed.");
    messages_received: Counter => counter("lictor.raft.messages_received_total",
        "Total number of Raft messages received from other servers.");
    read_index_requests: Counter => counter("consul.raft.verify_leader",
        "Total number of ReadIndex requests started to serve linearizable reads.");
    read_index_reads: Counter => counter("lictor.raft.reads_total",
        "Total number of reads that waited for a ReadIndex request.");
    became_follower: Counter => counter("consul.raft.state.follower",
        "Total number of times that this server became a Raft follower.");
    commit: DurationHistogram => seconds("lictor.raft.commit_duration_seconds",
        "Time from appending an entry on the leader to the start of its apply, sampled once per batch.");

    commit => milliseconds("consul.raft.commitTime",
        "Time in milliseconds from appending an entry on the leader to the start of its apply.");
    follower_contact: DurationHistogram => milliseconds("consul.raft.leader.lastContact",
        "Time in milliseconds since the leader heard from each other voter, sampled once a second.");
    leader_log_sync: DurationHistogram => milliseconds("consul.raft.leader.dispatchLog",
        "Time in milliseconds to write and fsync one batch of the Raft log on the leader.");
    follower_log_sync: DurationHistogram => milliseconds("consul.raft.rpc.appendEntries.storeLogs",
        "Time in milliseconds to write and fsync one batch of the Raft log on a follower.");
    log_sync: DurationHistogram => milliseconds("consul.raft.boltdb.storeLogs",
        "Time in milliseconds to write and fsync one batch of the Raft log, which is in RocksDB.");
    apply: DurationHistogram => milliseconds("consul.raft.fsm.apply",
        "Time in milliseconds to apply one batch of committed entries.");
    checkpoint_flush: DurationHistogram => milliseconds("consul.raft.snapshot.persist",
        "Time in milliseconds to flush the state checkpoint to disk.");
    snapshot_fetch: DurationHistogram => milliseconds("consul.raft.rpc.installSnapshot",
        "Time in milliseconds to fetch and load a Raft snapshot from the leader.");
    consistent_reads: DurationHistogram => milliseconds("consul.rpc.consistentRead",
        "Time in milliseconds that a consistent read waited for the confirmation of the leader.");
    follower_round_trips: PeerDurations => by_peer("consul.raft.replication.heartbeat",
        "Round-trip time in milliseconds of the leader's latest ping to a follower, sampled once a second.");

    log_batches: Counter => counter("consul.raft.wal.log_appends",
        "Total number of batches appended to the Raft log.");
    log_entries: Counter => counter("consul.raft.wal.log_entries_written",
        "Total number of entries appended to the Raft log.");
    log_bytes: Counter => counter("consul.raft.wal.log_entry_bytes_written",
        "Total size in bytes of the entries appended to the Raft log.");
    log_sync => seconds("lictor.raft.log_sync_duration_seconds",
        "Time to write and fsync one batch of the Raft log.");

    apply => seconds("lictor.apply.duration_seconds",
        "Time to apply one batch of committed entries and publish the new state.");
    commands: CommandCounters => by_command("lictor.apply.commands_total",
        "Total number of commands applied on this server, by kind.");
    sessions_created: Counter => counter("lictor.sessions.created_total",
        "Total number of session creations applied on this server.");
    sessions_ended: Counter => counter("lictor.sessions.ended_total",
        "Total number of session invalidations applied on this server, for any reason.");
    sessions_expired: Counter => counter("lictor.sessions.expired_total",
        "Total number of sessions that this server, as leader, proposed to invalidate because their TTL expired.");
    sessions_renewed: Counter => counter("lictor.sessions.renewed_total",
        "Total number of session renewals that this server granted as leader.");
    writes_repeated: Counter => counter("lictor.writes.repeated_total",
        "Total number of times that this server sent a write to the leader again, because its outcome was in doubt.");

    checkpoint_flush => seconds("lictor.checkpoint.flush_duration_seconds",
        "Time to flush the state checkpoint to disk.");
    checkpoint_install: DurationHistogram => seconds("lictor.checkpoint.install_duration_seconds",
        "Time to replace the whole state checkpoint, for example after a snapshot restore.");
    checkpoint_rows: Counter => counter("lictor.checkpoint.rows_total",
        "Total number of row changes passed to the state checkpoint.");
    snapshots_sent: OutcomeCounters => by_outcome("lictor.snapshots.sent_total",
        "Total number of Raft snapshots that this server sent to lagging followers, by outcome.");
    snapshots_received: OutcomeCounters => by_outcome("lictor.snapshots.received_total",
        "Total number of Raft snapshots that this server fetched from the leader, by outcome.");
}

/// A histogram for each node ID. Only the sampler and scrapes lock it.
type PeerDurations = Mutex<BTreeMap<String, DurationHistogram>>;

/// Counts commands by the numeric tag of their kind.
#[derive(Debug)]
pub(crate) struct CommandCounters([Counter; COMMAND_KINDS]);

impl Default for CommandCounters {
    fn default() -> Self {
        Self([const { Counter::new() }; COMMAND_KINDS])
    }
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

impl Default for SlowOps {
    fn default() -> Self {
        Self {
            threshold_ns: AtomicU64::new(u64::MAX),
            syncs: Counter::new(),
            applies: Counter::new(),
            sync_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
            apply_log_limiter: LogLimiter::new(SLOW_LOG_MAX, SLOW_LOG_PERIOD),
        }
    }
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
        if let Some(counter) = self.commands.0.get(command.kind() as usize) {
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
}

fn counter(encoder: &mut MetricsEncoder, name: &'static str, help: &'static str, value: &Counter) {
    encoder.counter(name, help, value.get());
}

fn sizes(encoder: &mut MetricsEncoder, name: &'static str, help: &'static str, values: &SizeHistogram) {
    encoder.sizes(name, help, values);
}

fn seconds(encoder: &mut MetricsEncoder, name: &'static str, help: &'static str, values: &DurationHistogram) {
    encoder.durations(name, help, values);
}

fn milliseconds(
    encoder: &mut MetricsEncoder,
    name: &'static str,
    help: &'static str,
    values: &DurationHistogram,
) {
    encoder.milliseconds(name, help, values);
}

fn by_peer(encoder: &mut MetricsEncoder, name: &'static str, help: &'static str, peers: &PeerDurations) {
    let family = encoder.family(MetricKind::Summary, name, help);
    for (node_id, values) in &*peers.lock() {
        family.distribution(&[("peer_id", node_id)], values.snapshot());
    }
}

fn by_command(
    encoder: &mut MetricsEncoder,
    name: &'static str,
    help: &'static str,
    counts: &CommandCounters,
) {
    let commands = Command::kinds().filter_map(|(tag, kind)| Some((kind, counts.0.get(tag as usize)?.get())));
    encoder.counters(name, help, "kind", commands);
}

fn by_outcome(
    encoder: &mut MetricsEncoder,
    name: &'static str,
    help: &'static str,
    counts: &OutcomeCounters,
) {
    let outcomes = [("ok", counts.succeeded.get()), ("failed", counts.failed.get())];
    encoder.counters(name, help, "outcome", outcomes);
}
