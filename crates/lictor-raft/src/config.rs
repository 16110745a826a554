//! Configuration of the consensus state machine ([`Core`](crate::Core)): timeouts, size limits and log
//! retention.

use std::ops::Range;

use lictor_proto::RaftId;

use crate::{AckedPositions, LogPosition, LogWatermark};

/// Configuration of a [`Core`](crate::Core). [`Config::new`] returns the production defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// This member's Raft ID. Must not be 0.
    pub id: RaftId,
    /// A number that differs at each process start, so that a ReadIndex request from before a restart is not
    /// mistaken for a current one.
    pub incarnation: u64,
    /// The position of a log entry that this member is known to have applied before it restarted. The entry
    /// is committed even if the persisted commit index is lower.
    pub known_applied: LogPosition,
    /// The log positions that each member had acknowledged, as saved from [`crate::Core::acked_positions`]
    /// before the restart. Used to detect members that lost acknowledged entries; the more recent the value,
    /// the more such losses are detected.
    pub acked_positions: AckedPositions,
    /// How far the log had been fsynced before the restart. Used to detect that the log has lost its end.
    pub log_watermark: LogWatermark,
    /// Tick interval, in milliseconds.
    pub tick_ms: u64,
    /// Heartbeat interval, in ticks.
    pub heartbeat_ticks: usize,
    /// The range from which the randomized election timeout is drawn, in ticks.
    pub election_ticks: Range<usize>,
    /// A fixed election timeout that replaces the random one. Must lie within `election_ticks`. Simulations
    /// need it because raft-rs uses the thread-local random generator, which cannot be seeded.
    pub election_ticks_fixed: Option<usize>,
    /// Maximum total size of the entries in one append message.
    pub max_append_bytes: u64,
    /// Maximum number of in-flight append messages per follower.
    pub max_inflight_messages: usize,
    /// Maximum total size of uncommitted entries. Proposals beyond this limit are rejected. A follower
    /// drops appends while this much waits for its disk.
    pub max_uncommitted_bytes: u64,
    /// Maximum total size of the entries in one [`crate::Output::Apply`].
    pub max_apply_bytes: u64,
    /// Maximum number of committed but unapplied entries. Above this limit, client proposals are rejected and
    /// a follower does not campaign.
    pub max_unapplied_entries: u64,
    /// Maximum number of entries dispatched to the apply thread and not yet applied. Dispatch pauses at this
    /// limit.
    pub max_applying_entries: u64,
    /// Maximum total size of the entries dispatched to the apply thread and not yet applied. Dispatch pauses
    /// at this limit.
    pub max_applying_bytes: u64,
    /// Maximum number of in-flight proposals. Client proposals beyond this limit are rejected.
    pub max_pending_proposals: usize,
    /// How long a deposed leader waits to learn the outcome of its proposals before it reports the outcome as
    /// unknown.
    pub orphan_timeout_ms: u64,
    /// Maximum number of in-flight ReadIndex requests: those of this member, and those that it has queued as the leader.
    pub max_pending_reads: usize,
    /// Interval at which a ReadIndex request without a response is resent.
    pub read_retry_ms: u64,
    /// Timeout for a ReadIndex request, including retries.
    pub read_timeout_ms: u64,
    /// Size limit of the in-memory cache of persisted log entries that followers may still need. The only
    /// voter of a cluster caches none.
    pub cache_bytes: usize,
    /// How long a log write may stall before the leader tries to transfer leadership.
    pub max_sync_ms: u64,
    /// Number of log entries that compaction retains below the last checkpointed index, so that a restarted
    /// member can catch up without a snapshot. A sole voter without learners retains none.
    /// [`crate::DiskBudget`] limits the size of these entries, and of those for a lagging follower.
    pub trailing_entries: u64,
    /// Maximum number of log entries that compaction retains below the last checkpointed index for a
    /// responsive follower that lags.
    pub max_retained_entries: u64,
    /// How long a follower may be silent before the leader stops retaining log entries for it.
    pub follower_timeout_ms: u64,
    /// Interval at which the leader resends `MsgSnapshot` until it receives [`crate::Input::SnapshotSent`].
    pub snapshot_retry_ms: u64,
}

/// The default tick interval, which is also the shortest that any member may use.
const TICK_MS: u64 = 20;

impl Config {
    /// Returns the production defaults for member `id`. `incarnation` must differ at each process start.
    pub fn new(id: RaftId, incarnation: u64) -> Self {
        Self {
            id,
            incarnation,
            known_applied: LogPosition::ZERO,
            acked_positions: AckedPositions::default(),
            log_watermark: LogWatermark::default(),
            tick_ms: TICK_MS,
            heartbeat_ticks: 3,
            election_ticks: 15..30,
            election_ticks_fixed: None,
            max_append_bytes: 1 << 20,
            max_inflight_messages: 16,
            max_uncommitted_bytes: 64 << 20,
            max_apply_bytes: 8 << 20,
            max_unapplied_entries: 5000,
            max_applying_entries: 5000,
            max_applying_bytes: 16 << 20,
            max_pending_proposals: 16_384,
            orphan_timeout_ms: 2000,
            max_pending_reads: 1024,
            read_retry_ms: 200,
            read_timeout_ms: 5000,
            cache_bytes: 16 << 20,
            max_sync_ms: 400,
            trailing_entries: 100_000,
            // Entries written while a follower fetches and installs a large snapshot must still be in the log
            // afterwards.
            max_retained_entries: 20_000_000,
            follower_timeout_ms: 60_000,
            snapshot_retry_ms: 1000,
        }
    }

    /// Multiplies the tick interval, and thus the election timeout, by `factor`. The heartbeat interval stays
    /// as close to its old value as whole ticks allow.
    #[must_use]
    pub fn with_tick_multiplier(self, factor: u32) -> Self {
        Self {
            tick_ms: self.tick_ms * u64::from(factor),
            heartbeat_ticks: (self.heartbeat_ticks / factor as usize).max(1),
            ..self
        }
    }

    /// Returns the duration of a leader lease, counted from when its heartbeat round was sent.
    ///
    /// A voter that acknowledged the round grants no other vote for the minimum election timeout. The lease
    /// is that timeout minus one tick, because the voter's first tick may come immediately (tikv #9728), and
    /// minus 10% for clock drift. Each voter counts its own ticks, so the calculation uses the shortest
    /// possible tick.
    pub(crate) fn lease_ms(&self) -> u64 {
        let tick = self.tick_ms.min(TICK_MS);
        let timeout = self.election_ticks.start as u64 * tick;
        timeout.saturating_sub(tick).saturating_sub(timeout / 10)
    }

    /// Converts this configuration to that of raft-rs.
    pub(crate) fn to_raft(&self, applied: u64) -> raft::Config {
        let range = &self.election_ticks;
        let fixed = self.election_ticks_fixed.map(|ticks| ticks..ticks + 1);
        let timeout_range = fixed.unwrap_or_else(|| range.clone());
        raft::Config {
            id: self.id.0,
            election_tick: range.start,
            // Set the election timeout range explicitly, because the duration of the leader lease is derived
            // from it.
            min_election_tick: timeout_range.start,
            max_election_tick: timeout_range.end,
            // This crate sends its own heartbeats, which renew the leader lease. The heartbeats of raft-rs
            // cannot be disabled, so make them as rare as possible.
            heartbeat_tick: range.start.saturating_sub(1).max(1),
            applied,
            // The default of 0 would send one entry per message.
            max_size_per_msg: self.max_append_bytes,
            max_inflight_msgs: self.max_inflight_messages,
            check_quorum: true,
            pre_vote: true,
            // Confirm reads with a quorum. The `LeaseBased` option of raft-rs serves stale reads after a
            // network partition.
            read_only_option: raft::ReadOnlyOption::Safe,
            // Do not broadcast each commit. Followers learn the commit index with the next append, or when
            // the leader is idle. See the `commit_notify` module.
            skip_bcast_commit: true,
            // Batching would merge all pending appends to a lagging follower into one message of unbounded
            // size.
            batch_append: false,
            priority: 0,
            max_uncommitted_size: self.max_uncommitted_bytes,
            max_committed_size_per_ready: self.max_apply_bytes,
        }
    }
}
