//! The tables and read methods for fair lock queues and KV lock queues.
//!
//! A fair lock is held by the first entry in its queue until that entry's lease expires. A KV lock is held by
//! a session, which leaves the queue when it is granted the lock.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::limits::LOCK_WAITER_TTL;
use lictor_proto::v1::{FairLockEntryRow, LockWaiterRow};
use lictor_proto::{ConsulIndex, SessionId};

use crate::State;
use crate::composite_key::{Key, queue_entry_key};
use crate::indexed_table::{IndexedTable, Keyed};
use crate::row::IndexedKey;
use crate::schema::{ENTRIES_BY_VALUE, QUEUE_ROWS_BY_REQUEST, WAITERS_BY_SESSION};
use crate::tree::{Row, Tree};

/// A row in a queue. Its key is the name of the lock followed by the index at which the row was added.
pub(crate) trait QueueRow: Keyed {}

impl QueueRow for FairLockEntryRow {}
impl QueueRow for LockWaiterRow {}

impl<T: QueueRow> IndexedTable<T> {
    pub(crate) fn entry_at(&self, name: &[u8], index: u64) -> Option<&Arc<T>> {
        self.get(&queue_entry_key(name, index))
    }

    /// Returns the entry that the given request created.
    pub(crate) fn by_request(&self, name: &[u8], request_id: &[u8]) -> Option<&Arc<T>> {
        self.get_by_index(QUEUE_ROWS_BY_REQUEST, &Key::exact(name).and_bytes(request_id))
    }

    /// Returns the queue of one lock, in grant order.
    pub(crate) fn queue<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a Arc<T>> + use<'a, T> {
        self.scan_prefix(Key::exact(name))
    }
}

/// The tables for fair locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct FairLockTables {
    pub(crate) entries: IndexedTable<FairLockEntryRow>,
    /// Maps each fair lock whose queue is empty to the index at which it became idle.
    pub(crate) idle: Tree<IndexedKey>,
}

impl FairLockTables {
    pub(crate) fn by_value(&self, name: &[u8], value: &[u8]) -> Option<&Arc<FairLockEntryRow>> {
        self.entries
            .get_by_index(ENTRIES_BY_VALUE, &Key::exact(name).and_bytes(value))
    }

    /// Returns the first entry in the queue, which holds the lock.
    pub(crate) fn holder(&self, name: &[u8]) -> Option<&Arc<FairLockEntryRow>> {
        self.entries.queue(name).next()
    }

    pub(crate) fn is_known(&self, name: &[u8]) -> bool {
        self.holder(name).is_some() || self.idle.get(name).is_some()
    }
}

impl IndexedTable<LockWaiterRow> {
    /// Returns the waiters of a session in queue order, either for one key or for all keys.
    pub(crate) fn by_session(&self, session: SessionId, key: Option<&[u8]>) -> Vec<Arc<LockWaiterRow>> {
        if self.is_empty() {
            return Vec::new();
        }
        let session_key = Key::session(session);
        let prefix = match key {
            Some(key) => session_key.and_name_bytes(key),
            None => session_key,
        };
        self.scan_index(WAITERS_BY_SESSION, prefix).cloned().collect()
    }

    /// Returns the keys under `prefix` that have waiters, once per waiter.
    pub(crate) fn keys_under(&self, prefix: &[u8]) -> Vec<Bytes> {
        let rows = self.iter().filter(|row| row.key.starts_with(prefix));
        rows.map(|row| row.key.clone()).collect()
    }
}

/// The outcome of a command on a fair lock queue or KV lock queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueOutcome {
    /// The lock was granted to this request.
    Granted {
        /// The index of the queue entry.
        index: u64,
    },
    /// An entry with the same value already held the lock, and its lease was renewed.
    AlreadyHeld {
        /// The index of the queue entry.
        index: u64,
    },
    /// The request is waiting in the queue.
    Waiting {
        /// The index of the queue entry.
        index: u64,
    },
    /// The lock is not available and the request did not want to wait, so no entry was added.
    Busy,
    /// The renewal, release or eviction succeeded.
    Done,
    /// The lock exists, but the entry does not.
    EntryNotFound,
    /// The lock has never been used, or has been idle for so long that its name was reaped.
    LockNotFound,
    /// Another entry in the queue already has this value.
    ValueTaken,
}

/// The lease of a queue entry, reported when the entry is added, joined, renewed or granted the lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueLease {
    /// The name of the fair lock, or the KV key.
    pub name: Bytes,
    /// The index of the queue entry.
    pub index: u64,
    /// The lease number, which increases with every grant and renewal.
    pub lease: u64,
    /// The number of requests that have used the entry, to wait for the lock or to renew it.
    pub request_count: u64,
    /// The lease duration in milliseconds. If 0, the entry never expires once it holds the lock.
    pub ttl_ms: u64,
    /// Whether the entry holds the lock.
    pub is_holder: bool,
}

impl QueueLease {
    /// Returns the lease of a fair lock entry.
    pub fn new(row: &FairLockEntryRow) -> Self {
        Self {
            name: row.name.clone(),
            index: row.index,
            lease: row.lease,
            request_count: row.request_count,
            ttl_ms: row.ttl_ms,
            is_holder: row.granted_index > 0,
        }
    }

    /// Returns the lease of a waiter in a KV lock queue. A waiter has exactly one request, lasts while that
    /// request waits, and never holds the lock.
    pub fn from_waiter(row: &LockWaiterRow) -> Self {
        Self {
            name: row.key.clone(),
            index: row.index,
            lease: 1,
            request_count: 1,
            ttl_ms: u64::try_from(LOCK_WAITER_TTL.as_millis()).unwrap_or(u64::MAX),
            is_holder: false,
        }
    }
}

impl State {
    /// Returns the index of the entry that a request created or joined, in either a fair lock queue or a KV
    /// lock queue.
    pub fn queue_entry_index(&self, name: &[u8], request_id: &Bytes) -> Option<u64> {
        let mut entries = self.fair_locks.entries.queue(name);
        match entries.find(|row| row.request_id == request_id || row.joined_request_ids.contains(request_id))
        {
            Some(row) => Some(row.index),
            None => self
                .kv
                .lock_waiters
                .by_request(name, request_id)
                .map(|row| row.index),
        }
    }

    /// Returns the entry that holds a fair lock.
    pub fn fair_lock_holder(&self, name: &[u8]) -> Option<&Arc<FairLockEntryRow>> {
        self.fair_locks.holder(name)
    }

    /// Returns the entry with the given index in the queue of a fair lock.
    pub fn fair_lock_entry(&self, name: &[u8], index: u64) -> Option<&Arc<FairLockEntryRow>> {
        self.fair_locks.entries.entry_at(name, index)
    }

    /// Returns whether a fair lock is held, or was held recently enough that its name has not been reaped.
    pub fn is_fair_lock_known(&self, name: &[u8]) -> bool {
        self.fair_locks.is_known(name)
    }

    /// Returns the entries of all fair locks, ordered by name and index. The first entry for each name holds
    /// the lock.
    pub fn fair_lock_entries(&self) -> impl Iterator<Item = &Arc<FairLockEntryRow>> {
        self.fair_locks.entries.iter()
    }

    /// Returns the highest index at which a fair lock that is still idle became idle.
    pub fn newest_idle_fair_lock(&self) -> Option<ConsulIndex> {
        self.fair_locks.idle.iter().map(Row::index).max().map(ConsulIndex)
    }

    /// Returns the waiter with the given index in the lock queue of a key.
    pub fn lock_waiter(&self, key: &[u8], index: u64) -> Option<&Arc<LockWaiterRow>> {
        self.kv.lock_waiters.entry_at(key, index)
    }

    /// Returns the waiters of all KV lock queues, ordered by key and index. The first waiter for each key is
    /// granted the lock next.
    pub fn lock_waiters(&self) -> impl Iterator<Item = &Arc<LockWaiterRow>> {
        self.kv.lock_waiters.iter()
    }

    /// Returns the waiters in the lock queue of one key, in grant order.
    pub fn lock_waiters_of<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = &'a Arc<LockWaiterRow>> + use<'a> {
        self.kv.lock_waiters.queue(key)
    }
}
