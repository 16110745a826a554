//! Replaces the entire state, from either a snapshot file or a Raft snapshot.
//!
//! After a restore, rows and table indexes are those of the snapshot, but the indexes of later writes never
//! go backwards. See `docs/internals/invariants.md`.

use std::sync::Arc;
use std::time::Duration;

use lictor_proto::limits::{KV_TTL_MAX, LOCK_DELAY_MAX, SESSION_TTL_MAX};
use lictor_proto::v1::LockDelayRow;
use lictor_proto::{LogIndex, Term};

use crate::State;
use crate::indexed_table::IndexedTable;

/// The highest index that a restored snapshot may contain. It leaves ample headroom before `u64` overflows.
pub const RESTORE_INDEX_MAX: u64 = 1 << 60;

/// The reason why the data in a snapshot file cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRestoreState {
    /// An index is above [`RESTORE_INDEX_MAX`].
    #[error("a Raft index in the snapshot exceeds the supported maximum")]
    IndexTooLarge,
    /// A key's TTL is longer than the API accepts.
    #[error("the TTL of a key exceeds the maximum")]
    KeyTtlTooLong,
    /// A session's TTL is longer than the API accepts.
    #[error("the TTL of a session exceeds the maximum")]
    SessionTtlTooLong,
    /// A secret ID is not unique.
    #[error("two ACL tokens have the same secret ID")]
    DuplicateSecret,
    /// A name is not unique within its table.
    #[error("two ACL policies, ACL roles or prepared queries have the same name")]
    DuplicateName,
    /// Retention rules are nested or exceed a limit.
    #[error("the retention rules are nested or exceed a limit")]
    InvalidRetentionRule,
}

impl State {
    /// Returns the state that results from restoring `snapshot` at the given log entry.
    ///
    /// Rows and table indexes come from the snapshot, so clients see the indexes from the time it was saved.
    /// New indexes are higher than any index in either state: the index offset is raised to the amount by
    /// which the snapshot is ahead of the log, and never decreases.
    ///
    /// Lock-delays restart at this entry, so a lock command that the leader accepted before the restore
    /// cannot bypass them. Restored lock holders get this entry's index as their fencing token.
    ///
    /// `snapshot` must have passed [`Self::validate_for_restore`].
    #[must_use]
    pub fn restored(&self, snapshot: Self, log_index: LogIndex, term: Term) -> Self {
        let ahead = snapshot.newest_index().saturating_sub(log_index.0);
        let mut state = snapshot.installed(log_index);
        state.applied = (log_index, term);
        state.index_offset = self.index_offset.max(ahead);
        let set_index = state.consul_index(log_index).0;
        state.restored_at = set_index;
        state.fencing_floor = set_index;
        // The snapshot's history does not lead to the indexes that clients have seen since it was saved.
        state.history = state.history.restarted_at(set_index);
        // The minimum session TTL is a setting of the current cluster, so it is not restored from the
        // snapshot.
        state.session_ttl_min_ms = self.session_ttl_min_ms;
        state.set_large_value_min_bytes(self.large_value_min_bytes());
        // Reset the cluster clock, so that all timers start again. During an upgrade, a server of release 0.1.0 ignores the
        // clock's fields in the snapshot, and all servers must arrive at the same state.
        state.clock_ms = 0;
        state.move_starts(|_| 0, |_| 0);
        let mut delays = IndexedTable::default();
        for delay in state.kv.lock_delays.iter() {
            delays.add(&Arc::new(LockDelayRow {
                set_index,
                delay_ms: delay.delay_ms.min(duration_ms(LOCK_DELAY_MAX)),
                ..(**delay).clone()
            }));
        }
        state.kv.lock_delays = delays;
        // Remove all waiters. The API clients that were waiting when the snapshot was saved are gone, and
        // those waiting now queued for locks that the restore has replaced.
        state.kv.lock_waiters = IndexedTable::default();
        let mut holders = IndexedTable::default();
        for entry in state.fair_lock_entries().filter(|entry| entry.granted_index > 0) {
            holders.add(entry);
        }
        state.fair_locks.entries = holders;
        // The snapshot may come from another cluster, so forget from which primary its ACL objects were replicated.
        (state.acl.staged, state.acl.source) = (IndexedTable::default(), None);
        state
    }

    /// In a secondary datacenter, replaces the policies, roles and global tokens of a state from [`Self::restored`] with the
    /// replicated ones in `before`, the state before the restore.
    ///
    /// The snapshot may have tokens that the primary has revoked since. They would otherwise work again until replication
    /// catches up, which it cannot while the primary is unreachable.
    ///
    /// A local token is dropped if a global one has its accessor ID or secret.
    #[must_use]
    pub fn with_replicated_acls_of(mut self, before: &Self) -> Self {
        if before.acl.source.is_none() {
            return self;
        }
        let restored = std::mem::replace(&mut self.acl.tokens, before.acl.tokens.clone());
        for token in before.acl_tokens().filter(|token| token.local) {
            self.acl.tokens.remove(&token.accessor);
        }
        for token in restored.iter().filter(|token| token.local) {
            if self.acl.tokens_like(token).next().is_none() {
                self.acl.tokens.add(token);
            }
        }
        self.acl.policies = before.acl.policies.clone();
        self.acl.roles = before.acl.roles.clone();
        self.acl.source.clone_from(&before.acl.source);
        self.acl_bootstrap_index = before.acl_bootstrap_index;
        (self.indexes.acl_tokens, self.indexes.acl_policies) = (self.restored_at, self.restored_at);
        self
    }

    /// Marks this state as having replaced the previous state at the given log entry. See
    /// [`Self::replaced_at`].
    #[must_use]
    pub fn installed(mut self, log_index: LogIndex) -> Self {
        self.replaced_at = log_index;
        self
    }

    /// Returns the log index at which a restore or Raft snapshot last replaced the entire state, or 0 if none
    /// has since the process started. A cache must include this value in its keys, because a restored row
    /// can have the index of an earlier row with other contents.
    pub fn replaced_at(&self) -> LogIndex {
        self.replaced_at
    }

    /// Returns the client-visible index of the last snapshot restore, or 0 if there was none. Unlike
    /// [`Self::replaced_at`], it is the same on all servers and survives a restart.
    pub fn restored_at(&self) -> u64 {
        self.restored_at
    }

    /// Returns the highest client-visible index anywhere in the state.
    pub fn newest_index(&self) -> u64 {
        let all = &self.indexes;
        let tables = [
            all.kv,
            all.tombstones,
            all.deletion_floor,
            all.tombstone_horizon,
            all.sessions,
            all.nodes,
            all.services,
            all.checks,
            all.prepared_queries,
            all.fair_locks,
            all.lock_queues,
            all.acl_tokens,
            all.acl_policies,
            all.acl_methods,
        ];
        let rows = [
            self.kv.rows.max_index_under(b""),
            self.kv.tombstones.max_index_under(b""),
            self.kv.prefix_tombstones.max_index_under(b""),
            self.kv.marks.max_index_under(b""),
        ];
        let applied = self.applied.0.0.saturating_add(self.index_offset);
        tables.into_iter().chain(rows).fold(applied, u64::max)
    }

    /// Checks that the data loaded from an untrusted snapshot file is safe to restore.
    ///
    /// # Errors
    ///
    /// Returns an error if an index or TTL is out of range, if a secret or name is not unique, or if a retention rule
    /// is invalid.
    pub fn validate_for_restore(&self) -> Result<(), InvalidRestoreState> {
        if self.newest_index() > RESTORE_INDEX_MAX {
            return Err(InvalidRestoreState::IndexTooLarge);
        }
        let ttl_max_ms = duration_ms(SESSION_TTL_MAX);
        let kv_ttl_max_ms = duration_ms(KV_TTL_MAX);
        if self.kv_ttls().any(|row| row.ttl_ms > kv_ttl_max_ms) {
            return Err(InvalidRestoreState::KeyTtlTooLong);
        }
        if self.sessions().any(|session| session.ttl_ms > ttl_max_ms) {
            return Err(InvalidRestoreState::SessionTtlTooLong);
        }
        let history = &self.history;
        if history.rules.iter().any(|rule| {
            let checked = history.check_rule(rule.prefix(), rule.row.max_age_ms, rule.max_bytes());
            checked.is_err()
        }) {
            return Err(InvalidRestoreState::InvalidRetentionRule);
        }
        let acl = &self.acl;
        if acl.tokens.has_duplicate_index_keys() {
            return Err(InvalidRestoreState::DuplicateSecret);
        }
        if acl.policies.has_duplicate_index_keys()
            || acl.roles.has_duplicate_index_keys()
            || self.queries.has_duplicate_index_keys()
        {
            return Err(InvalidRestoreState::DuplicateName);
        }
        Ok(())
    }
}

fn duration_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
