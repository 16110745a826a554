//! Commands on fair locks: etcd-style FIFO locks with a TTL, which need no session and are granted in Raft
//! log order.
//!
//! Each lock has a queue, and the queue entry with the lowest index holds the lock. An entry's index is that
//! of the command that added it, so indexes are unique and never reused.
//!
//! A lease is one TTL period of an entry, and leases are numbered. A command that expires a lease names its
//! number, so a renewal or grant that is committed first takes precedence. An entry also counts the HTTP
//! requests that have waited on it or renewed it. The entry is abandoned only when all those requests have
//! left without getting the lock.
//!
//! # Invariants
//!
//! * A lock has at most one holder. Only the first entry is granted the lock, when it is added to an empty
//!   queue or by [`Apply::grant_first_entry`], and entries are only appended (test
//!   `fair_locks_match_the_reference_model`).
//! * A renewal changes neither the order nor the holder, and removing a waiting entry does not grant the lock
//!   (test `renewal_or_waiter_removal_does_not_grant_the_lock`).
//! * Applying an acquire command twice neither adds a second entry (test
//!   `duplicate_request_creates_one_entry`) nor counts the request twice (test
//!   `duplicate_join_is_counted_once`).
//! * The TTL of a waiting entry never decreases, so its position and its first lease cover every request that
//!   waits on it (test `waiting_entry_takes_the_longest_ttl`). Only the holder can shorten its TTL.
//! * Entries that expire together are all removed before the lock is granted, so the lock never passes
//!   through an expired entry (test `entries_that_expire_together_are_never_granted`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, FairLockEntryRow};

use super::Apply;
use crate::composite_key::queue_entry_key;
use crate::row::IndexedKey;
use crate::{Effect, QueueLease, QueueOutcome, Table, TableRow, WatchScope};

/// Maximum number of request IDs that a lock queue entry remembers when several HTTP requests share it. The
/// IDs prevent a retried acquire request from being counted twice. The limit exceeds the number of requests
/// that are retried at the same time.
const JOINED_REQUESTS_MAX: usize = 8;

impl Apply<'_> {
    /// Adds an entry to the queue of a fair lock (etcd-style FIFO lock), or reuses the queue entry with the
    /// same request ID or value, or that of an earlier attempt.
    pub(super) fn fair_lock_acquire(&mut self, command: &v1::FairLockAcquire) -> QueueOutcome {
        let queues = &self.state.fair_locks;
        if let Some(existing) = queues
            .entries
            .by_request(&command.name, &command.request_id)
            .cloned()
        {
            self.emit_lease(&existing);
            return self.state.fair_lock_outcome(&existing);
        }
        let same_value = (command.value.as_ref()).and_then(|value| queues.by_value(&command.name, value));
        let mut earlier = command.earlier_request_ids.iter();
        let shared =
            same_value.or_else(|| earlier.find_map(|id| queues.entries.by_request(&command.name, id)));
        if let Some(shared) = shared.cloned() {
            return self.share_entry(&shared, command);
        }
        let is_first = queues.holder(&command.name).is_none();
        if command.no_wait && !is_first {
            return QueueOutcome::Busy;
        }
        // Copy the bytes, so that the row does not keep the whole log entry in memory.
        let row = FairLockEntryRow {
            name: Bytes::copy_from_slice(&command.name),
            index: self.index,
            value: command.value.as_deref().map(Bytes::copy_from_slice),
            ttl_ms: command.ttl_ms,
            lease: 1,
            request_count: 1,
            granted_index: if is_first { self.index } else { 0 },
            request_id: Bytes::copy_from_slice(&command.request_id),
            joined_request_ids: Vec::new(),
        };
        if is_first {
            self.clear_idle_marker(&command.name);
        }
        self.put_entry(row);
        let index = self.index;
        if is_first {
            // Wake the watchers of the new queue entry. If this server applies the command later than the
            // leader, the API client may already be waiting here for the lock.
            self.mark_entry_dirty(index);
            let fencing_token = self.state.fencing_token(index);
            QueueOutcome::Granted { index, fencing_token }
        } else {
            QueueOutcome::Waiting { index }
        }
    }

    /// Handles an acquire request whose value matches an existing lock queue entry. If that entry holds the
    /// lock, its TTL is restarted; otherwise the request shares the entry's place in the queue.
    fn share_entry(&mut self, same_value: &FairLockEntryRow, command: &v1::FairLockAcquire) -> QueueOutcome {
        let index = same_value.index;
        // A retried command must not count as a renewal, even if the entry has been granted the lock since.
        // It would shorten the lease that another request on this entry was promised.
        if same_value.joined_request_ids.contains(&command.request_id) {
            self.emit_lease(same_value);
            return self.state.fair_lock_outcome(same_value);
        }
        if same_value.granted_index > 0 {
            self.renew(same_value, command.ttl_ms, same_value.value.clone());
            let fencing_token = self.state.fencing_token(same_value.granted_index);
            return QueueOutcome::AlreadyHeld { index, fencing_token };
        }
        if command.no_wait {
            return QueueOutcome::Busy;
        }
        let mut row = FairLockEntryRow {
            request_count: same_value.request_count + 1,
            ..next_lease(same_value, command.ttl_ms)
        };
        row.joined_request_ids
            .push(Bytes::copy_from_slice(&command.request_id));
        let excess = row.joined_request_ids.len().saturating_sub(JOINED_REQUESTS_MAX);
        row.joined_request_ids.drain(..excess);
        self.put_entry(row);
        QueueOutcome::Waiting { index }
    }

    /// Restarts the TTL of an entry in the queue of a fair lock (etcd-style FIFO lock), and optionally
    /// changes the entry's value.
    pub(super) fn fair_lock_renew(&mut self, renew: &v1::FairLockRenew) -> QueueOutcome {
        let found = match self.find_entry(&renew.name, renew.index, renew.value.as_ref()) {
            Ok(found) => found,
            Err(missing) => return missing,
        };
        let value = match &renew.value {
            None => found.value.clone(),
            Some(value) => {
                let other = self.state.fair_locks.by_value(&renew.name, value);
                if other.is_some_and(|other| other.index != found.index) {
                    return QueueOutcome::ValueTaken;
                }
                Some(Bytes::copy_from_slice(value))
            }
        };
        self.renew(&found, renew.ttl_ms, value);
        QueueOutcome::Done
    }

    /// Starts a new lease (TTL period) for a lock queue entry. Renewing a held lock also increments the
    /// entry's request count. The renewing client relies on holding the lock, so the entry must not be
    /// evicted as abandoned when the other HTTP requests stop waiting.
    fn renew(&mut self, old: &FairLockEntryRow, ttl_ms: u64, value: Option<Bytes>) {
        let row = FairLockEntryRow {
            value,
            request_count: old.request_count + u64::from(old.granted_index > 0),
            ..next_lease(old, ttl_ms)
        };
        self.put_entry(row);
    }

    /// Removes an entry from the queue of a fair lock (etcd-style FIFO lock), whether the entry holds the
    /// lock or is waiting.
    pub(super) fn fair_lock_release(&mut self, release: &v1::FairLockRelease) -> QueueOutcome {
        match self.find_entry(&release.name, release.index, release.value.as_ref()) {
            Ok(found) => {
                self.remove_entry(&found);
                self.grant_first_entry(&found.name);
                QueueOutcome::Done
            }
            Err(missing) => missing,
        }
    }

    /// Removes the lock queue entries that the leader found expired or abandoned, unless they have been
    /// renewed or reused since. Then grants each affected lock to its next waiter.
    pub(super) fn evict_queue_entries(&mut self, command: &v1::EvictQueueEntries) -> QueueOutcome {
        let mut affected = BTreeSet::new();
        for entry in &command.entries {
            let found = self.state.fair_locks.entries.entry_at(&entry.name, entry.index);
            let unchanged = found.filter(|row| {
                entry.lease.is_none_or(|lease| lease == row.lease)
                    && entry
                        .request_count
                        .is_none_or(|callers| callers == row.request_count)
            });
            if let Some(row) = unchanged.cloned() {
                self.remove_entry(&row);
                affected.insert(row.name.clone());
            } else {
                self.evict_lock_waiter(entry);
            }
        }
        for name in affected {
            self.grant_first_entry(&name);
        }
        QueueOutcome::Done
    }

    /// Forgets the fair locks (etcd-style FIFO locks) whose queues have been empty since index `up_to` or
    /// earlier.
    pub(super) fn reap_fair_locks(&mut self, up_to: u64) -> QueueOutcome {
        let idle = self.state.fair_locks.idle.iter();
        let due: Vec<Bytes> = idle
            .filter(|name| name.index() <= up_to)
            .map(|name| Bytes::copy_from_slice(name.key()))
            .collect();
        for name in due {
            self.clear_idle_marker(&name);
        }
        QueueOutcome::Done
    }

    fn find_entry(
        &self,
        name: &[u8],
        index: Option<u64>,
        value: Option<&Bytes>,
    ) -> Result<Arc<FairLockEntryRow>, QueueOutcome> {
        let queues = &self.state.fair_locks;
        let found = match (index, value) {
            (Some(index), _) => queues.entries.entry_at(name, index),
            (None, Some(value)) => queues.by_value(name, value),
            (None, None) => None,
        };
        found.cloned().ok_or(if queues.is_known(name) {
            QueueOutcome::EntryNotFound
        } else {
            QueueOutcome::LockNotFound
        })
    }

    /// Grants the lock to the first entry in the queue, unless that entry already holds it. If the queue is
    /// empty, marks the lock as idle.
    fn grant_first_entry(&mut self, name: &Bytes) {
        match self.state.fair_locks.holder(name).cloned() {
            Some(first) if first.granted_index > 0 => {}
            Some(first) => {
                let row = FairLockEntryRow {
                    granted_index: self.index,
                    lease: first.lease + 1,
                    ..(*first).clone()
                };
                self.mark_entry_dirty(first.index);
                self.put_entry(row);
            }
            None => {
                let idle = IndexedKey::new(name, self.index);
                self.state.fair_locks.idle.insert(idle.clone());
                self.record_put(TableRow::QueueFree(idle));
                self.emit(Effect::FairLockIdle { index: self.index });
            }
        }
    }

    /// Removes the row that records since when a lock's queue has been empty, because the lock is in use
    /// again or is being garbage collected.
    fn clear_idle_marker(&mut self, name: &Bytes) {
        if self.state.fair_locks.idle.remove(name).is_some() {
            self.record_delete(Table::QueueFree, Bytes::copy_from_slice(name));
        }
    }

    fn put_entry(&mut self, row: FairLockEntryRow) {
        let row = Arc::new(row);
        self.state.fair_locks.entries.add(&row);
        self.emit_lease(&row);
        self.fair_locks_changed();
        self.record_put(TableRow::Queue(row));
    }

    fn remove_entry(&mut self, row: &FairLockEntryRow) {
        let key = queue_entry_key(&row.name, row.index);
        self.state.fair_locks.entries.remove(&key);
        self.emit(Effect::QueueEntryRemoved { index: row.index });
        self.mark_entry_dirty(row.index);
        self.fair_locks_changed();
        self.record_delete(Table::Queue, key.into_bytes());
    }

    fn emit_lease(&mut self, row: &FairLockEntryRow) {
        self.emit(Effect::QueueLease(QueueLease::new(row)));
    }

    pub(super) fn mark_entry_dirty(&mut self, index: u64) {
        self.mark_dirty(
            WatchScope::QueueEntry,
            Bytes::copy_from_slice(&index.to_be_bytes()),
        );
    }

    fn fair_locks_changed(&mut self) {
        self.state.indexes.fair_locks = self.index;
        self.mark_dirty(WatchScope::FairLocks, Bytes::new());
    }
}

/// Returns `entry` with a new lease, which makes an expiry of the current lease ineffective. The holder gets
/// the requested TTL. A waiting entry gets the longer of the two TTLs, because earlier requests still rely on
/// its current one. A TTL of 0 never expires, so it is the longest.
fn next_lease(entry: &FairLockEntryRow, requested_ttl_ms: u64) -> FairLockEntryRow {
    let ttl_ms = match (entry.ttl_ms, requested_ttl_ms) {
        _ if entry.granted_index > 0 => requested_ttl_ms,
        (0, _) | (_, 0) => 0,
        (current, requested) => current.max(requested),
    };
    FairLockEntryRow {
        ttl_ms,
        lease: entry.lease + 1,
        ..entry.clone()
    }
}
