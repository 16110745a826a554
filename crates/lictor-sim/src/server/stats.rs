//! The counters of a simulation run.

/// Counters of the events in a simulation run. Tests check them to ensure that elections, crashes, lock
/// handoffs and so on actually occurred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunStats {
    /// Number of terms in which a leader was elected.
    pub elections: u64,
    /// Number of those leaders that were elected over slow links, on which election timeouts back off.
    pub slow_link_elections: u64,
    /// Number of Raft snapshots sent.
    pub snapshots: u64,
    /// Number of reads served immediately under a leader lease.
    pub lease_reads: u64,
    /// Number of reads that waited for a ReadIndex request or for a leader.
    pub read_index_reads: u64,
    /// Number of sessions that expired.
    pub sessions_expired: u64,
    /// Number of locks acquired without waiting.
    pub locks_acquired: u64,
    /// Number of distinct log entries applied.
    pub entries: u64,
    /// Number of client requests that completed with a definite result.
    pub requests_completed: u64,
    /// Number of process crashes.
    pub crashes: u64,
    /// Number of times that an apply thread was stalled.
    pub apply_stalls: u64,
    /// Number of periods in which all disks were slow.
    pub slow_disk_periods: u64,
    /// Number of times that two followers campaigned in turn over a stalled link.
    pub late_elections: u64,
    /// Number of leadership transfers whose messages were dropped.
    pub lost_transfers: u64,
    /// Number of session renewals that reached a leader with a valid lease.
    pub renewals_at_leader: u64,
    /// Number of times that another program filled a disk.
    pub disks_filled: u64,
    /// Number of runs that served essential requests on nearly full disks and then accepted writes again.
    pub disk_recoveries: u64,
    /// Number of servers that were lost and replaced.
    pub replaced: u64,
    /// Number of servers restored from a stale disk image.
    pub restored: u64,
    /// Number of times that a server's log was truncated or one of its files was corrupted.
    pub corruptions: u64,
    /// Number of servers that started with a log that had lost its end, and waited for a leader to resend it.
    pub lost_log_ends: u64,
    /// Number of corrupt servers that rejoined under a new Raft ID.
    pub self_repairs: u64,
    /// Number of times that a server became a member again after it had left the cluster.
    pub rejoins: u64,
    /// Number of server upgrades and downgrades.
    pub version_changes: u64,
    /// Number of Raft log entries whose command requires a cluster version (feature level) above 0, so that
    /// older builds cannot decode it.
    pub versioned_entries: u64,
    /// Number of blocking queries that returned.
    pub blocking_queries: u64,
    /// Number of times that a fair lock (etcd-style FIFO lock with a TTL) was handed to a queued waiter.
    pub fair_lock_grants: u64,
    /// Number of times that the lock on a KV key was handed to a session waiting in its queue.
    pub queued_lock_grants: u64,
    /// Number of lock requests that took the position of an earlier request with the same session or value.
    pub lock_retries: u64,
    /// Number of snapshot restores that were applied.
    pub snapshot_restores: u64,
    /// Number of periods in which messages were delayed by seconds.
    pub long_delay_periods: u64,
    /// Number of client requests that were delayed in those periods.
    pub delayed_requests: u64,
    /// Number of keys deleted by TTL expiry.
    pub keys_expired: u64,
    /// Number of expired ACL tokens that were reaped.
    pub tokens_reaped: u64,
    /// Number of values that clients read from a value store.
    pub stored_value_reads: u64,
    /// Number of non-empty values that clients read from memory, in runs that keep values on disk.
    pub memory_value_reads: u64,
    /// Number of slow reads of a value whose row was overwritten, deleted or replaced in the meantime.
    pub outdated_value_reads: u64,
    /// Number of client requests that failed because a value was unreadable.
    pub failed_value_reads: u64,
    /// Number of Raft snapshots that were not sent because a value was unreadable.
    pub failed_snapshots: u64,
    /// Number of unflushed values that crashes discarded.
    pub values_lost: u64,
    /// Number of stored values that were corrupted.
    pub corrupted_values: u64,
    /// Number of corrupt values that were replaced.
    pub value_repairs: u64,
    /// Number of values that clients received from another server, because the local replica was corrupt.
    pub repairing_reads: u64,
    /// Number of rows that were added to the history of a key.
    pub history_rows: u64,
    /// Number of servers that were added to a running cluster.
    pub scale_ups: u64,
    /// Number of terminated servers that autopilot removed.
    pub dead_removals: u64,
    /// Number of restarts at a new address.
    pub moves: u64,
    /// Number of servers that were replaced by one with the same name.
    pub wipes: u64,
    /// Number of replaced servers that were started again.
    pub returns: u64,
    /// Number of clones of a running server that were refused.
    pub clones: u64,
    /// Number of servers of another cluster that were started at a join address.
    pub strangers: u64,
    /// Number of times that only the link between the leader and one follower was down.
    pub broken_links: u64,
    /// Number of proposed changes of the voters.
    pub voter_changes: u64,
    /// Number of requests whose connection was reset.
    pub responses_lost: u64,
    /// Number of attempts that the client agent sent while the outcome of an earlier one was unknown.
    pub agent_repeats: u64,
    /// Number of faults in runs that have one at a time.
    pub single_faults: u64,
}

impl RunStats {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.elections += other.elections;
        self.slow_link_elections += other.slow_link_elections;
        self.snapshots += other.snapshots;
        self.lease_reads += other.lease_reads;
        self.read_index_reads += other.read_index_reads;
        self.sessions_expired += other.sessions_expired;
        self.locks_acquired += other.locks_acquired;
        self.entries += other.entries;
        self.requests_completed += other.requests_completed;
        self.crashes += other.crashes;
        self.apply_stalls += other.apply_stalls;
        self.slow_disk_periods += other.slow_disk_periods;
        self.late_elections += other.late_elections;
        self.lost_transfers += other.lost_transfers;
        self.renewals_at_leader += other.renewals_at_leader;
        self.disks_filled += other.disks_filled;
        self.disk_recoveries += other.disk_recoveries;
        self.replaced += other.replaced;
        self.restored += other.restored;
        self.corruptions += other.corruptions;
        self.lost_log_ends += other.lost_log_ends;
        self.self_repairs += other.self_repairs;
        self.rejoins += other.rejoins;
        self.version_changes += other.version_changes;
        self.versioned_entries += other.versioned_entries;
        self.blocking_queries += other.blocking_queries;
        self.fair_lock_grants += other.fair_lock_grants;
        self.queued_lock_grants += other.queued_lock_grants;
        self.lock_retries += other.lock_retries;
        self.snapshot_restores += other.snapshot_restores;
        self.long_delay_periods += other.long_delay_periods;
        self.delayed_requests += other.delayed_requests;
        self.keys_expired += other.keys_expired;
        self.tokens_reaped += other.tokens_reaped;
        self.stored_value_reads += other.stored_value_reads;
        self.memory_value_reads += other.memory_value_reads;
        self.outdated_value_reads += other.outdated_value_reads;
        self.failed_value_reads += other.failed_value_reads;
        self.failed_snapshots += other.failed_snapshots;
        self.values_lost += other.values_lost;
        self.corrupted_values += other.corrupted_values;
        self.value_repairs += other.value_repairs;
        self.repairing_reads += other.repairing_reads;
        self.history_rows += other.history_rows;
        self.scale_ups += other.scale_ups;
        self.dead_removals += other.dead_removals;
        self.moves += other.moves;
        self.wipes += other.wipes;
        self.returns += other.returns;
        self.clones += other.clones;
        self.strangers += other.strangers;
        self.broken_links += other.broken_links;
        self.voter_changes += other.voter_changes;
        self.responses_lost += other.responses_lost;
        self.agent_repeats += other.agent_repeats;
        self.single_faults += other.single_faults;
    }
}
