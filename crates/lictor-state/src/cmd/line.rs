//! Commands on KV lock queues, in which sessions wait for a lock in log order.
//!
//! A queue contains only waiters. A session that is granted the lock leaves the queue and then holds an
//! ordinary lock, which is released in the usual ways. At the end of the command that releases it, the lock
//! is granted to the next waiter at the same index.
//!
//! # Invariants
//!
//! * Waiters are served in order. While a queue is not empty, a free lock is refused to all other sessions,
//!   and only [`Apply::grant_next`] grants it, to the first waiter (test `acquire_cannot_bypass_the_queue`).
//! * No waiter is stranded. If a key has waiters, it is either locked or has a lock-delay row. Every command
//!   that releases a lock or expires a lock-delay records the key in `released_keys` (test
//!   `state_matches_the_reference_model`).
//! * A transaction completes before the lock is granted, and a transaction that is rolled back releases no
//!   lock (test `lock_is_granted_only_after_the_transaction_commits`).
//! * When a session is granted the lock, all its queued requests for that key succeed, in queue order (test
//!   `grant_completes_all_requests_of_the_session`).

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, LockWaitRow, QueueDropRef};
use lictor_proto::{ConsulIndex, SessionId};

use super::Apply;
use crate::key::entry_key;
use crate::row::{Author, KvRow};
use crate::{ApplyError, Area, Effect, Explained, Outcome, QueueAnswer, QueueLease, Table, TableRow};

impl Apply<'_> {
    /// Acquires a lock like [`Self::kv_lock`], or adds the session to the lock queue if the lock is not
    /// available.
    pub(super) fn kv_lock_enter(&mut self, enter: &v1::KvLockEnter) -> Result<Outcome, ApplyError> {
        let lock = enter.lock.as_ref().ok_or(ApplyError::MissingSession)?;
        if let Some(mine) = self.state.kv.lines.by_request(&lock.key, &enter.request) {
            return Ok(Outcome::Queue(QueueAnswer::Waits { index: mine.index }));
        }
        self.check_session(&lock.session)?;
        if self.kv_lock(&lock.key, &lock.value, lock.flags, &lock.session, lock.checked_at)? {
            let granted = self.granted(&lock.key);
            self.event(Effect::LockGranted {
                request: enter.request.clone(),
                place: None,
                granted: granted.clone(),
            });
            return Ok(Outcome::Explained(granted));
        }
        // Copy the bytes, so that the row does not keep the whole log entry in memory.
        let row = Arc::new(LockWaitRow {
            key: Bytes::copy_from_slice(&lock.key),
            index: self.index,
            session: lock.session.clone(),
            value: Bytes::copy_from_slice(&lock.value),
            flags: lock.flags,
            request: Bytes::copy_from_slice(&enter.request),
            author: lock.author.as_ref().map(|author| v1::Author {
                accessor: Bytes::copy_from_slice(&author.accessor),
                ..*author
            }),
        });
        self.state.kv.lines.add(&row);
        self.event(Effect::QueueLease(QueueLease::of_wait(&row)));
        self.lines_changed();
        self.put(TableRow::LockWait(row));
        Ok(Outcome::Queue(QueueAnswer::Waits { index: self.index }))
    }

    /// Removes a waiter that its client has abandoned. Does nothing if the entry is not in a KV lock queue.
    pub(super) fn drop_wait(&mut self, gone: &QueueDropRef) {
        if let Some(row) = self.state.kv.lines.place(&gone.name, gone.index).cloned() {
            self.leave_line(&row);
        }
    }

    /// Removes all waiters of a session that is being invalidated.
    pub(super) fn leave_lines(&mut self, session: SessionId) {
        for row in self.state.kv.lines.of_session(session, None) {
            self.leave_line(&row);
        }
    }

    /// Records that the lock on `key` may have become available. It is granted to the next waiter at the end
    /// of the command.
    pub(super) fn freed(&mut self, key: &[u8]) {
        if !self.state.kv.lines.is_empty() {
            self.freed.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Records that the locks on all keys under `prefix` may have become available.
    pub(super) fn freed_below(&mut self, prefix: &[u8]) {
        let keys = self.state.kv.lines.keys_below(prefix);
        self.freed.extend(keys);
    }

    /// Grants the lock on `key` to the first waiter, unless the key is locked or has a lock-delay.
    pub(super) fn grant_next(&mut self, key: &Bytes) {
        let kv = &self.state.kv;
        let is_held = kv.rows.get(key).is_some_and(|row| row.session().is_some());
        if is_held || kv.lock_delays.get(key).is_some() {
            return;
        }
        let Some(first) = kv.lines.line(key).next() else {
            return;
        };
        let Some(session) = SessionId::parse(&first.session) else {
            return;
        };
        // Session IDs are compared exactly as the client sent them, including case.
        let holder = first.session.clone();
        let freed_by = self.author;
        for row in kv.lines.of_session(session, Some(key)) {
            if row.session == holder {
                // Attribute the write to the waiter's token, with the timestamp of the command that released
                // the lock.
                self.author = row.author.as_ref().map(|author| Author {
                    at_ms: freed_by.map_or(0, |author| author.at_ms),
                    ..Author::of(author)
                });
                self.take_lock(key, &row.value, row.flags, &row.session);
                let granted = self.granted(key);
                self.event(Effect::LockGranted {
                    request: row.request.clone(),
                    place: Some(row.index),
                    granted,
                });
                self.leave_line(&row);
            }
        }
        self.author = freed_by;
    }

    /// Returns the write details of a lock that was just acquired.
    fn granted(&self, key: &[u8]) -> Explained {
        let row = self.state.kv.rows.get(key);
        Explained {
            done: true,
            modify_index: row.map(|row| ConsulIndex(row.modify_index())),
            lock_index: row.map(KvRow::lock_index),
            refused: None,
        }
    }

    fn leave_line(&mut self, row: &LockWaitRow) {
        let key = entry_key(&row.key, row.index);
        self.state.kv.lines.remove(&key);
        self.event(Effect::QueueGone { index: row.index });
        self.touch_entry(row.index);
        self.lines_changed();
        self.gone(Table::LockWait, key.into_bytes());
    }

    /// Records a change to a lock queue or to a lock-delay, and wakes the watchers of the lock queues.
    pub(super) fn lines_changed(&mut self) {
        self.state.indexes.lock_waits = self.index;
        self.touch(Area::LockWaits, Bytes::new());
    }
}
