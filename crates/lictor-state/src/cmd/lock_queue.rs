//! Commands on KV lock queues, in which sessions wait for a lock in log order.
//!
//! A queue contains only sessions that are still waiting ("waiters"). A session that is granted the lock
//! leaves the queue and holds an ordinary KV lock. The command that later releases the lock also grants it to
//! the next waiter, at the same index.
//!
//! # Invariants
//!
//! * Waiters are served in order. While a queue is not empty, a free lock is refused to all other sessions,
//!   and only [`Apply::grant_next`] grants it, to the first waiter (test `acquire_cannot_bypass_the_queue`).
//! * A session keeps its position as long as it has a waiter for the key. Each request has its own waiter, so
//!   that it can time out on its own, but it takes the position of the session's other waiters (test
//!   `retry_takes_over_the_position_of_its_session`).
//! * No waiter is stranded. If a key has waiters, it is either locked or has a lock-delay row. Every command
//!   that releases a lock or expires a lock-delay records the key in `released_keys` (test
//!   `state_matches_the_reference_model`).
//! * A transaction completes before the lock is granted, and a transaction that is rolled back releases no
//!   lock (test `lock_is_granted_only_after_the_transaction_commits`).
//! * When a session is granted the lock, all its queued requests for that key succeed, in queue order (test
//!   `grant_completes_all_requests_of_the_session`).

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{self, LockWaiterRow, QueueEntryRef};

use super::Apply;
use crate::composite_key::queue_entry_key;
use crate::row::Author;
use crate::{ApplyError, Effect, Outcome, QueueLease, QueueOutcome, Table, TableRow, WatchScope};

impl Apply<'_> {
    /// Acquires a lock like [`Self::kv_lock`], or adds the session to the lock queue if the lock is not
    /// available.
    pub(super) fn kv_lock_enqueue(&mut self, command: &v1::KvLockEnqueue) -> Result<Outcome, ApplyError> {
        let lock = command.lock.as_ref().ok_or(ApplyError::MissingSession)?;
        if let Some(existing) = self
            .state
            .kv
            .lock_waiters
            .by_request(&lock.key, &command.request_id)
        {
            return Ok(Outcome::Queue(QueueOutcome::Waiting {
                index: existing.index,
            }));
        }
        self.check_session(&lock.session)?;
        if self.kv_lock_command(lock)? {
            let details = self.state.grant_details(&lock.key);
            self.emit(Effect::LockGranted {
                request_id: command.request_id.clone(),
                waiter_index: None,
                details: details.clone(),
            });
            return Ok(Outcome::Explained(details));
        }
        let position = self.state.kv.lock_waiters.position_of(&lock.key, &lock.session);
        // Copy the bytes, so that the row does not keep the whole log entry in memory.
        let row = Arc::new(LockWaiterRow {
            key: Bytes::copy_from_slice(&lock.key),
            index: self.index,
            position: position.unwrap_or(self.index),
            session: lock.session.clone(),
            value: Bytes::copy_from_slice(&lock.value),
            flags: lock.flags,
            request_id: Bytes::copy_from_slice(&command.request_id),
            author: lock.author.as_ref().map(|author| v1::Author {
                accessor: Bytes::copy_from_slice(&author.accessor),
                ..*author
            }),
        });
        self.state.kv.lock_waiters.add(&row);
        self.emit(Effect::QueueLease(QueueLease::from_waiter(&row)));
        self.lock_queues_changed();
        self.record_put(TableRow::LockWait(row));
        // Remove the waiters of this request's earlier attempts. If such an attempt's server has crashed, no server would
        // withdraw its waiter, which could then get the lock after the client has given up.
        for request_id in &command.earlier_request_ids {
            if let Some(earlier) = self
                .state
                .kv
                .lock_waiters
                .by_request(&lock.key, request_id)
                .cloned()
            {
                self.remove_waiter(&earlier);
            }
        }
        Ok(Outcome::Queue(QueueOutcome::Waiting { index: self.index }))
    }

    /// Removes an entry from the queue for a KV lock, after the HTTP request that waited on the entry has
    /// ended. Does nothing if the entry no longer exists.
    pub(super) fn evict_lock_waiter(&mut self, entry: &QueueEntryRef) {
        if let Some(row) = self
            .state
            .kv
            .lock_waiters
            .entry_at(&entry.name, entry.index)
            .cloned()
        {
            self.remove_waiter(&row);
        }
    }

    /// Removes a session that is being invalidated from all lock queues in which it waits.
    pub(super) fn remove_session_waiters(&mut self, session: SessionId) {
        for row in self.state.kv.lock_waiters.by_session(session, None) {
            self.remove_waiter(&row);
        }
    }

    /// Records that the lock on `key` may have become available. It is granted to the next waiter at the end
    /// of the command.
    pub(super) fn mark_released(&mut self, key: &[u8]) {
        if !self.state.kv.lock_waiters.is_empty() {
            self.released_keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Records that the locks on all keys under `prefix` may have become available.
    pub(super) fn mark_prefix_released(&mut self, prefix: &[u8]) {
        let keys = self.state.kv.lock_waiters.keys_under(prefix);
        self.released_keys.extend(keys);
    }

    /// Grants the lock on `key` to the first waiter, unless the key is locked or has a lock-delay.
    pub(super) fn grant_next(&mut self, key: &Bytes) {
        let kv = &self.state.kv;
        let is_held = kv.rows.get(key).is_some_and(|row| row.session().is_some());
        if is_held || kv.lock_delays.get(key).is_some() {
            return;
        }
        let Some(first) = kv.lock_waiters.queue(key).next() else {
            return;
        };
        let Some(session) = SessionId::parse(&first.session) else {
            return;
        };
        // Session IDs are compared exactly as the client sent them, including case.
        let holder = first.session.clone();
        let releaser = self.author;
        for row in kv.lock_waiters.by_session(session, Some(key)) {
            if row.session == holder {
                // Attribute the write to the waiter's token, with the timestamp of the command that released
                // the lock.
                self.author = row.author.as_ref().map(|author| Author {
                    at_ms: releaser.map_or(0, |author| author.at_ms),
                    ..Author::from_proto(author)
                });
                self.take_lock(key, &row.value, row.flags, &row.session);
                let details = self.state.grant_details(key);
                self.emit(Effect::LockGranted {
                    request_id: row.request_id.clone(),
                    waiter_index: Some(row.index),
                    details,
                });
                self.remove_waiter(&row);
            }
        }
        self.author = releaser;
    }

    fn remove_waiter(&mut self, row: &LockWaiterRow) {
        let key = queue_entry_key(&row.key, row.index);
        self.state.kv.lock_waiters.remove(&key);
        self.emit(Effect::QueueEntryRemoved { index: row.index });
        self.mark_entry_dirty(row.index);
        self.lock_queues_changed();
        self.record_delete(Table::LockWait, key.into_bytes());
    }

    /// Records a change to a lock queue or to a lock-delay, and wakes the watchers of the lock queues.
    pub(super) fn lock_queues_changed(&mut self) {
        self.state.indexes.lock_queues = self.index;
        self.mark_dirty(WatchScope::LockQueues, Bytes::new());
    }
}
