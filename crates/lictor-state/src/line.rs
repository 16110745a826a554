//! Lines for fair locks and for the locks of keys: their tables, and what is read from them.
//!
//! A fair lock is held by the first place of its line, for as long as its lease lasts. The lock of a key is held by a session,
//! which is not in the line any more.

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

/// A row that is a place in a line: its key is the name of the lock and the index at which it was entered.
pub(crate) trait Place: Keyed {}

impl Place for QueueEntryRow {}
impl Place for LockWaitRow {}

impl<T: Place> Rows<T> {
    pub(crate) fn place(&self, name: &[u8], index: u64) -> Option<&Arc<T>> {
        self.get(&entry_key(name, index))
    }

    /// The place that a request has entered.
    pub(crate) fn by_request(&self, name: &[u8], request: &[u8]) -> Option<&Arc<T>> {
        self.linked(PLACES_BY_REQUEST, &Key::exact(name).and_bytes(request))
    }

    /// The line for one lock, in the order in which it is served.
    pub(crate) fn line<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a Arc<T>> + use<'a, T> {
        self.below(Key::exact(name))
    }
}

/// The lines for fair locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueTables {
    pub(crate) entries: Rows<QueueEntryRow>,
    /// Names that were used and where nobody stands in line -> the index since when.
    pub(crate) free: Tree<Mark>,
}

impl QueueTables {
    pub(crate) fn by_value(&self, name: &[u8], value: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.entries
            .linked(ENTRIES_BY_VALUE, &Key::exact(name).and_bytes(value))
    }

    /// The first entry of a queue.
    pub(crate) fn holder(&self, name: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.entries.line(name).next()
    }

    pub(crate) fn is_known(&self, name: &[u8]) -> bool {
        self.holder(name).is_some() || self.free.get(name).is_some()
    }
}

impl Rows<LockWaitRow> {
    /// The places of a session, in the line of one key or in all lines, in their order.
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

    /// The keys below a prefix that somebody waits for.
    pub(crate) fn keys_below(&self, prefix: &[u8]) -> Vec<Bytes> {
        let rows = self.iter().filter(|row| row.key.starts_with(prefix));
        rows.map(|row| row.key.clone()).collect()
    }
}

/// What a command did to a fair queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueAnswer {
    /// The lock is had, by this request.
    Granted {
        /// The entry.
        index: u64,
    },
    /// The lock was had already, by an entry of the same value; its lease began anew.
    Held {
        /// The entry.
        index: u64,
    },
    /// Others come before.
    Waits {
        /// The entry.
        index: u64,
    },
    /// The lock is not to be had at once, and nothing was entered.
    Busy,
    /// Done.
    Done,
    /// The name was used, but there is no such entry.
    NoEntry,
    /// The name was never used, or not for long.
    NoName,
    /// Another entry of the queue has this value.
    ValueTaken,
}

/// An entry whose lease begins with a command: entered, joined, renewed or granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueLease {
    /// The queue.
    pub name: Bytes,
    /// The entry.
    pub index: u64,
    /// The number of the lease.
    pub lease: u64,
    /// How many requests have come to the entry, to wait or to renew the lock.
    pub callers: u64,
    /// The length of the lease in milliseconds; 0 never lapses once the lock is held.
    pub ttl_ms: u64,
    /// Whether the entry holds the lock.
    pub holds: bool,
}

impl QueueLease {
    /// As a row says.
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

    /// Of a place in the line for a key's lock: it stands as long as its one client waits, and never holds.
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
    /// The place that a request has entered or come to, in the line for a fair lock or for the lock of a key.
    pub fn place_of(&self, name: &[u8], request: &Bytes) -> Option<u64> {
        let mut entries = self.queues.entries.line(name);
        match entries.find(|row| row.request == request || row.joined.contains(request)) {
            Some(row) => Some(row.index),
            None => self.kv.lines.by_request(name, request).map(|row| row.index),
        }
    }

    /// The entry that holds a fair lock.
    pub fn queue_holder(&self, name: &[u8]) -> Option<&Arc<QueueEntryRow>> {
        self.queues.holder(name)
    }

    /// One entry of a fair queue.
    pub fn queue_entry(&self, name: &[u8], index: u64) -> Option<&Arc<QueueEntryRow>> {
        self.queues.entries.place(name, index)
    }

    /// Whether a fair lock has a holder, or had one lately.
    pub fn is_queue_known(&self, name: &[u8]) -> bool {
        self.queues.is_known(name)
    }

    /// The entries of all fair queues, by name and index: the first of each name holds its lock.
    pub fn queue_entries(&self) -> impl Iterator<Item = &Arc<QueueEntryRow>> {
        self.queues.entries.iter()
    }

    /// The highest index since which a name that was used is free.
    pub fn newest_free_queue(&self) -> Option<ConsulIndex> {
        self.queues.free.iter().map(Row::index).max().map(ConsulIndex)
    }

    /// One place in the line for the lock of a key.
    pub fn lock_wait(&self, key: &[u8], index: u64) -> Option<&Arc<LockWaitRow>> {
        self.kv.lines.place(key, index)
    }

    /// The places of all lines, by key and index: the first of each key is the next that gets its lock.
    pub fn lock_waits(&self) -> impl Iterator<Item = &Arc<LockWaitRow>> {
        self.kv.lines.iter()
    }

    /// The line for the lock of one key.
    pub fn lock_waits_of<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Arc<LockWaitRow>> + use<'a> {
        self.kv.lines.line(key)
    }
}
