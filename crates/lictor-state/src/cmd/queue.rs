//! Commands on fair locks, which are granted in log order.
//!
//! The entry with the lowest index in a queue holds the lock. An entry's index is that of the command that
//! added it, so indexes are unique and never reused.
//!
//! Leases are numbered. A command that expires a lease names its number, so a renewal or grant that is
//! committed first takes precedence. An entry also counts the requests that have used it, and is treated as
//! abandoned only when all of them have left without being granted the lock.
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
//! * Entries that expire together are all removed before the lock is granted, so the lock never passes
//!   through an expired entry (test `entries_that_expire_together_are_never_granted`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, QueueEntryRow};

use super::Apply;
use crate::key::entry_key;
use crate::row::Mark;
use crate::{Area, Effect, QueueAnswer, QueueLease, Table, TableRow};

/// How many joined request IDs an entry remembers for deduplication. This exceeds the number of requests that
/// are re-proposed at the same time.
const JOINED_MAX: usize = 8;

impl Apply<'_> {
    /// Adds an entry to the queue of a fair lock, or reuses the entry with the same request ID or value.
    pub(super) fn queue_enter(&mut self, enter: &v1::QueueEnter) -> QueueAnswer {
        let queues = &self.state.queues;
        if let Some(mine) = queues.entries.by_request(&enter.name, &enter.request).cloned() {
            self.lease_event(&mine);
            return if mine.granted_index > 0 {
                QueueAnswer::Granted { index: mine.index }
            } else {
                QueueAnswer::Waits { index: mine.index }
            };
        }
        let same = enter.value.as_ref();
        if let Some(same) = same
            .and_then(|value| queues.by_value(&enter.name, value))
            .cloned()
        {
            return self.join(&same, enter);
        }
        let is_first = queues.holder(&enter.name).is_none();
        if enter.at_once && !is_first {
            return QueueAnswer::Busy;
        }
        // Copy the bytes, so that the row does not keep the whole log entry in memory.
        let row = QueueEntryRow {
            name: Bytes::copy_from_slice(&enter.name),
            index: self.index,
            value: enter.value.as_deref().map(Bytes::copy_from_slice),
            ttl_ms: enter.ttl_ms,
            lease: 1,
            callers: 1,
            granted_index: if is_first { self.index } else { 0 },
            request: Bytes::copy_from_slice(&enter.request),
            joined: Vec::new(),
        };
        if is_first {
            self.known(&enter.name);
        }
        self.put_entry(row);
        let index = self.index;
        if is_first {
            // On a server that applies this command late, a client may already be waiting for the entry.
            self.touch_entry(index);
            QueueAnswer::Granted { index }
        } else {
            QueueAnswer::Waits { index }
        }
    }

    /// Joins the existing entry with the same value. Renews the entry if it holds the lock; otherwise the
    /// request waits on it.
    fn join(&mut self, same: &QueueEntryRow, enter: &v1::QueueEnter) -> QueueAnswer {
        let index = same.index;
        if same.granted_index > 0 {
            self.renew(same, enter.ttl_ms, same.value.clone());
            return QueueAnswer::Held { index };
        }
        if enter.at_once {
            return QueueAnswer::Busy;
        }
        if same.joined.contains(&enter.request) {
            self.lease_event(same);
            return QueueAnswer::Waits { index };
        }
        let mut row = QueueEntryRow {
            callers: same.callers + 1,
            ..same.clone()
        };
        row.joined.push(Bytes::copy_from_slice(&enter.request));
        let forgotten = row.joined.len().saturating_sub(JOINED_MAX);
        row.joined.drain(..forgotten);
        self.put_entry(row);
        QueueAnswer::Waits { index }
    }

    /// Restarts the lease of an entry, and optionally changes its value.
    pub(super) fn queue_renew(&mut self, renew: &v1::QueueRenew) -> QueueAnswer {
        let found = match self.find_entry(&renew.name, renew.index, renew.value.as_ref()) {
            Ok(found) => found,
            Err(missing) => return missing,
        };
        let value = match &renew.value {
            None => found.value.clone(),
            Some(value) => {
                let other = self.state.queues.by_value(&renew.name, value);
                if other.is_some_and(|other| other.index != found.index) {
                    return QueueAnswer::ValueTaken;
                }
                Some(Bytes::copy_from_slice(value))
            }
        };
        self.renew(&found, renew.ttl_ms, value);
        QueueAnswer::Done
    }

    /// Starts a new lease. Renewing a held lock also increments the request count: the renewing client knows
    /// that it holds the lock, so the entry must not be evicted as abandoned when the other requests leave.
    fn renew(&mut self, old: &QueueEntryRow, ttl_ms: u64, value: Option<Bytes>) {
        let row = QueueEntryRow {
            value,
            ttl_ms,
            lease: old.lease + 1,
            callers: old.callers + u64::from(old.granted_index > 0),
            ..old.clone()
        };
        self.put_entry(row);
    }

    /// Removes an entry, whether it holds the lock or is waiting.
    pub(super) fn queue_release(&mut self, release: &v1::QueueRelease) -> QueueAnswer {
        match self.find_entry(&release.name, release.index, release.value.as_ref()) {
            Ok(found) => {
                self.remove_entry(&found);
                self.advance(&found.name);
                QueueAnswer::Done
            }
            Err(missing) => missing,
        }
    }

    /// Removes the listed entries that have not changed since the leader saw them, then grants the affected
    /// locks.
    pub(super) fn queue_drop(&mut self, drop: &v1::QueueDrop) -> QueueAnswer {
        let mut shortened = BTreeSet::new();
        for gone in &drop.entries {
            let found = self.state.queues.entries.place(&gone.name, gone.index);
            let unchanged = found.filter(|row| {
                gone.lease.is_none_or(|lease| lease == row.lease)
                    && gone.callers.is_none_or(|callers| callers == row.callers)
            });
            if let Some(row) = unchanged.cloned() {
                self.remove_entry(&row);
                shortened.insert(row.name.clone());
            } else {
                self.drop_wait(gone);
            }
        }
        for name in shortened {
            self.advance(&name);
        }
        QueueAnswer::Done
    }

    /// Removes the names of fair locks that became idle at or before index `up_to`.
    pub(super) fn queue_forget(&mut self, up_to: u64) -> QueueAnswer {
        let free = self.state.queues.free.iter();
        let due: Vec<Bytes> = free
            .filter(|name| name.index() <= up_to)
            .map(|name| Bytes::copy_from_slice(name.key()))
            .collect();
        for name in due {
            self.known(&name);
        }
        QueueAnswer::Done
    }

    fn find_entry(
        &self,
        name: &[u8],
        index: Option<u64>,
        value: Option<&Bytes>,
    ) -> Result<Arc<QueueEntryRow>, QueueAnswer> {
        let queues = &self.state.queues;
        let found = match (index, value) {
            (Some(index), _) => queues.entries.place(name, index),
            (None, Some(value)) => queues.by_value(name, value),
            (None, None) => None,
        };
        found.cloned().ok_or(if queues.is_known(name) {
            QueueAnswer::NoEntry
        } else {
            QueueAnswer::NoName
        })
    }

    /// Grants the lock to the first entry in the queue, unless that entry already holds it. If the queue is
    /// empty, marks the lock as idle.
    fn advance(&mut self, name: &Bytes) {
        match self.state.queues.holder(name).cloned() {
            Some(first) if first.granted_index > 0 => {}
            Some(first) => {
                let row = QueueEntryRow {
                    granted_index: self.index,
                    lease: first.lease + 1,
                    ..(*first).clone()
                };
                self.touch_entry(first.index);
                self.put_entry(row);
            }
            None => {
                let free = Mark::new(name, self.index);
                self.state.queues.free.insert(free.clone());
                self.put(TableRow::QueueFree(free));
                self.event(Effect::QueueFree { index: self.index });
            }
        }
    }

    /// Removes the idle marker of a fair lock, because the lock is in use again or its name is being reaped.
    fn known(&mut self, name: &Bytes) {
        if self.state.queues.free.remove(name).is_some() {
            self.gone(Table::QueueFree, Bytes::copy_from_slice(name));
        }
    }

    fn put_entry(&mut self, row: QueueEntryRow) {
        let row = Arc::new(row);
        self.state.queues.entries.add(&row);
        self.lease_event(&row);
        self.queues_changed();
        self.put(TableRow::Queue(row));
    }

    fn remove_entry(&mut self, row: &QueueEntryRow) {
        let key = entry_key(&row.name, row.index);
        self.state.queues.entries.remove(&key);
        self.event(Effect::QueueGone { index: row.index });
        self.touch_entry(row.index);
        self.queues_changed();
        self.gone(Table::Queue, key.into_bytes());
    }

    fn lease_event(&mut self, row: &QueueEntryRow) {
        self.event(Effect::QueueLease(QueueLease::new(row)));
    }

    pub(super) fn touch_entry(&mut self, index: u64) {
        self.touch(Area::Queue, Bytes::copy_from_slice(&index.to_be_bytes()));
    }

    fn queues_changed(&mut self) {
        self.state.indexes.queues = self.index;
        self.touch(Area::Queues, Bytes::new());
    }
}
