//! The tables and read methods for fair lock queues and KV lock queues.
//!
//! A fair lock is held by the first entry in its queue until that entry's lease expires. A KV lock is held by
//! a session, which leaves the queue when it is granted the lock.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::limits::LOCK_WAIT_TTL;
use lictor_proto::v1::{LockWaitRow, QueueEntryRow};
use lictor_proto::{ConsulIndex, SessionId};

use crate::State;
use crate::key::{Key, entry_key};
use crate::row::Mark;
use crate::rows::{Keyed, Rows};
use crate::table::{ENTRIES_BY_VALUE, PLACES_BY_REQUEST, WAITS_BY_SESSION};
use crate::tree::{Row, Tree};

/// A row in a queue. Its key is the name of the lock followed by the index at which the row was added.
pub(crate) trait Place: Keyed {}

impl Place for QueueEntryRow {}
impl Place for LockWaitRow {}

impl<T: Place> Rows<T> {
    pub(crate) fn place(&self, name: &[u8], index: u64) -> Option<&Arc<T>> {
        self.get(&entry_key(name, index))
    }

    /// Returns the entry that the given request created.
    pub(crate) fn by_request(&self, name: &[u8], request: &[u8]) -> Option<&Arc<T>> {
        self.linked(PLACES_BY_REQUEST, &Key::exact(name).and_bytes(request))
    }

    /// Returns the queue of one lock, in grant order.
    pub(crate) fn line<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a Arc<T>> + use<'a, T> {
        self.below(Key::exact(name))
    }
}

/// The tables for fair locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueTables {
    pub(crate) entries: Rows<QueueEntryRow>,
    /// Maps each fair lock whose queue is empty to the index at which it became idle.
    pub(crate) free: Tree<Mark>,
}

impl QueueTables {
    pub(crate) fn by_value(&self, name: &[u8], value: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.entries
            .linked(ENTRIES_BY_VALUE, &Key::exact(name).and_bytes(value))
    }

    /// Returns the first entry in the queue, which holds the lock.
    pub(crate) fn holder(&self, name: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.entries.line(name).next()
    }

    pub(crate) fn is_known(&self, name: &[u8]) -> bool {
        self.holder(name).is_some() || self.free.get(name).is_some()
    }
}

impl Rows<LockWaitRow> {
    /// Returns the waiters of a session in queue order, either for one key or for all keys.
    pub(crate) fn of_session(&self, session: SessionId, key: Option<&[u8]>) -> Vec<Arc<LockWaitRow>> {
        if self.is_empty() {
            return Vec::new();
        }
        let of_session = Key::session(session);
        let prefix = match key {
            Some(key) => of_session.and_name_bytes(key),
            None => of_session,
        };
        self.linked_below(WAITS_BY_SESSION, prefix).cloned().collect()
    }

    /// Returns the keys under `prefix` that have waiters, once per waiter.
    pub(crate) fn keys_below(&self, prefix: &[u8]) -> Vec<Bytes> {
        let rows = self.iter().filter(|row| row.key.starts_with(prefix));
        rows.map(|row| row.key.clone()).collect()
    }
}

/// The outcome of a command on a fair lock queue or KV lock queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueAnswer {
    /// The lock was granted to this request.
    Granted {
        /// The index of the queue entry.
        index: u64,
    },
    /// An entry with the same value already held the lock, and its lease was renewed.
    Held {
        /// The index of the queue entry.
        index: u64,
    },
    /// The request is waiting in the queue.
    Waits {
        /// The index of the queue entry.
        index: u64,
    },
    /// The lock is not available and the request did not want to wait, so no entry was added.
    Busy,
    /// The renewal, release or eviction succeeded.
    Done,
    /// The lock exists, but the entry does not.
    NoEntry,
    /// The lock has never been used, or has been idle for so long that its name was reaped.
    NoName,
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
    pub callers: u64,
    /// The lease duration in milliseconds. If 0, the entry never expires once it holds the lock.
    pub ttl_ms: u64,
    /// Whether the entry holds the lock.
    pub holds: bool,
}

impl QueueLease {
    /// Returns the lease of a fair lock entry.
    pub fn new(row: &QueueEntryRow) -> Self {
        Self {
            name: row.name.clone(),
            index: row.index,
            lease: row.lease,
            callers: row.callers,
            ttl_ms: row.ttl_ms,
            holds: row.granted_index > 0,
        }
    }

    /// Returns the lease of a waiter in a KV lock queue. A waiter has exactly one request, lasts while that
    /// request waits, and never holds the lock.
    pub fn of_wait(row: &LockWaitRow) -> Self {
        Self {
            name: row.key.clone(),
            index: row.index,
            lease: 1,
            callers: 1,
            ttl_ms: u64::try_from(LOCK_WAIT_TTL.as_millis()).unwrap_or(u64::MAX),
            holds: false,
        }
    }
}

impl State {
    /// Returns the index of the entry that a request created or joined, in either a fair lock queue or a KV
    /// lock queue.
    pub fn place_of(&self, name: &[u8], request: &Bytes) -> Option<u64> {
        let mut entries = self.queues.entries.line(name);
        match entries.find(|row| row.request == request || row.joined.contains(request)) {
            Some(row) => Some(row.index),
            None => self.kv.lines.by_request(name, request).map(|row| row.index),
        }
    }

    /// Returns the entry that holds a fair lock.
    pub fn queue_holder(&self, name: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.queues.holder(name)
    }

    /// Returns the entry with the given index in the queue of a fair lock.
    pub fn queue_entry(&self, name: &[u8], index: u64) -> Option<&Arc<QueueEntryRow>> {
        self.queues.entries.place(name, index)
    }

    /// Returns whether a fair lock is held, or was held recently enough that its name has not been reaped.
    pub fn is_queue_known(&self, name: &[u8]) -> bool {
        self.queues.is_known(name)
    }

    /// Returns the entries of all fair locks, ordered by name and index. The first entry for each name holds
    /// the lock.
    pub fn queue_entries(&self) -> impl Iterator<Item = &Arc<QueueEntryRow>> {
        self.queues.entries.iter()
    }

    /// Returns the highest index at which a fair lock that is still idle became idle.
    pub fn newest_free_queue(&self) -> Option<ConsulIndex> {
        self.queues.free.iter().map(Row::index).max().map(ConsulIndex)
    }

    /// Returns the waiter with the given index in the lock queue of a key.
    pub fn lock_wait(&self, key: &[u8], index: u64) -> Option<&Arc<LockWaitRow>> {
        self.kv.lines.place(key, index)
    }

    /// Returns the waiters of all KV lock queues, ordered by key and index. The first waiter for each key is
    /// granted the lock next.
    pub fn lock_waits(&self) -> impl Iterator<Item = &Arc<LockWaitRow>> {
        self.kv.lines.iter()
    }

    /// Returns the waiters in the lock queue of one key, in grant order.
    pub fn lock_waits_of<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Arc<LockWaitRow>> + use<'a> {
        self.kv.lines.line(key)
    }
}
