//! The tables and read methods for the wait queues of both kinds of lock.
//!
//! A fair lock is an etcd-style FIFO lock: the first entry in its queue holds it until that entry's lease
//! (its TTL period) expires. A KV lock is Consul's lock on a key: it is held by a session, which leaves the
//! queue when it is granted the lock.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::limits::LOCK_WAITER_TTL;
use lictor_proto::v1::{FairLockEntryRow, LockWaiterRow};
use lictor_proto::{ConsulIndex, SessionId};

use crate::State;
use crate::btree::{Row, Tree};
use crate::composite_key::{Key, queue_entry_key};
use crate::indexed_table::{IndexedTable, Keyed};
use crate::row::IndexedKey;
use crate::schema::{ENTRIES_BY_VALUE, QUEUE_ROWS_BY_REQUEST, WAITERS_BY_POSITION, WAITERS_BY_SESSION};

/// A row in the wait queue of a lock. Its key is the name of the lock followed by the index at which the row
/// was added.
pub(crate) trait QueueRow: Keyed {}

impl QueueRow for FairLockEntryRow {}
impl QueueRow for LockWaiterRow {}

impl<T: QueueRow> IndexedTable<T> {
    pub(crate) fn entry_at(&self, name: &[u8], index: u64) -> Option<&Arc<T>> {
        self.get(&queue_entry_key(name, index))
    }

    /// Returns the lock queue entry that the request with this ID created.
    pub(crate) fn by_request(&self, name: &[u8], request_id: &[u8]) -> Option<&Arc<T>> {
        self.get_by_index(QUEUE_ROWS_BY_REQUEST, &Key::exact(name).and_bytes(request_id))
    }
}

impl IndexedTable<FairLockEntryRow> {
    /// Returns the queue entries of one lock, in the order in which they get the lock.
    pub(crate) fn queue<'a>(
        &'a self,
        name: &[u8],
    ) -> impl Iterator<Item = &'a Arc<FairLockEntryRow>> + use<'a> {
        self.scan_prefix(Key::exact(name))
    }
}

/// The tables for fair locks (etcd-style FIFO locks with a TTL).
#[derive(Clone, Debug, Default)]
pub(crate) struct FairLockTables {
    pub(crate) entries: IndexedTable<FairLockEntryRow>,
    /// Maps the name of each lock whose queue is empty to the index at which the queue became empty.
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
    /// Returns the waiters for one key, in the order in which they get the lock. The waiters of one session
    /// are adjacent.
    pub(crate) fn queue<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Arc<LockWaiterRow>> + use<'a> {
        self.scan_index(WAITERS_BY_POSITION, Key::exact(key))
    }

    /// Returns the position that a session has in the lock queue of `key`. The ID is compared exactly, like
    /// that of a lock holder.
    pub(crate) fn position_of(&self, key: &[u8], session: &str) -> Option<u64> {
        let prefix = Key::session(SessionId::parse(session)?).and_name_bytes(key);
        let mut rows = self.scan_index(WAITERS_BY_SESSION, prefix);
        rows.find(|row| row.session == session).map(|row| row.position)
    }

    /// Returns the lock queue entries in which a session waits, in queue order, either for one key or for all
    /// keys.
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
        let rows = self.scan_prefix(Key::exact_prefix(prefix));
        rows.map(|row| row.key.clone()).collect()
    }
}

/// The outcome of a command on the wait queue of a KV lock or of a fair lock (etcd-style FIFO lock with a
/// TTL).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueOutcome {
    /// The lock was granted to this request.
    Granted {
        /// The client-visible index at which the lock queue entry was added, which identifies the entry.
        index: u64,
        /// The holder's fencing token.
        fencing_token: u64,
    },
    /// A queue entry with the same value as the request already held the lock, and its TTL was restarted.
    AlreadyHeld {
        /// The client-visible index at which the lock queue entry was added, which identifies the entry.
        index: u64,
        /// The holder's fencing token.
        fencing_token: u64,
    },
    /// The request is waiting in the queue.
    Waiting {
        /// The client-visible index at which the lock queue entry was added, which identifies the entry.
        index: u64,
    },
    /// The lock is not available and the request did not want to wait, so no entry was added.
    Busy,
    /// The renewal, release or eviction succeeded.
    Done,
    /// The lock exists, but its queue has no entry with the requested index or value.
    EntryNotFound,
    /// The lock has never been used, or has been unused for so long that it was garbage collected.
    LockNotFound,
    /// The renewal was refused because another entry in the lock's queue already has the requested value.
    ValueTaken,
}

impl QueueOutcome {
    /// Returns the index and the fencing token of the request's queue entry, if that entry holds the lock.
    pub fn held(self) -> Option<(u64, u64)> {
        match self {
            Self::Granted { index, fencing_token } | Self::AlreadyHeld { index, fencing_token } => {
                Some((index, fencing_token))
            }
            _ => None,
        }
    }
}

/// The lease (current TTL period) of a lock queue entry. The leader sets the entry's expiry timer from the
/// lease. Apply reports the lease when the entry is added, shared by another HTTP request, renewed or granted
/// the lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueLease {
    /// The name of the lock: the key for a KV lock, or the name of a fair lock (etcd-style FIFO lock).
    pub name: Bytes,
    /// The client-visible index at which the lock queue entry was added, which identifies the entry.
    pub index: u64,
    /// The sequence number of this TTL period. It increases whenever the entry is granted the lock,
    /// renewed or joined, so that the expiry of an earlier period is ignored.
    pub lease: u64,
    /// The number of API requests that have used the lock queue entry, to wait for the lock or to renew it.
    pub request_count: u64,
    /// The TTL in milliseconds. If 0, the queue entry never expires once it holds the lock.
    pub ttl_ms: u64,
    /// Whether the entry holds the lock.
    pub is_holder: bool,
}

impl QueueLease {
    /// Returns the lease (current TTL period) of an entry in the queue of a fair lock (etcd-style FIFO lock).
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

    /// Returns the lease (TTL period) of an entry in the queue for a KV lock. Exactly one HTTP request waits
    /// on such an entry. The entry is removed when that request stops waiting or gets the lock.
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
    /// Returns the index of the lock queue entry that a request created or shares. Searches the queues of
    /// both KV locks and fair locks (etcd-style FIFO locks).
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

    /// Returns the queue entry that holds a fair lock (etcd-style FIFO lock with a TTL).
    pub fn fair_lock_holder(&self, name: &[u8]) -> Option<&Arc<FairLockEntryRow>> {
        self.fair_locks.holder(name)
    }

    /// Returns the entry that was added at `index` to the queue of a fair lock (etcd-style FIFO lock).
    pub fn fair_lock_entry(&self, name: &[u8], index: u64) -> Option<&Arc<FairLockEntryRow>> {
        self.fair_locks.entries.entry_at(name, index)
    }

    /// Returns the entry with this value in the queue of a fair lock (etcd-style FIFO lock).
    pub fn fair_lock_entry_with_value(&self, name: &[u8], value: &[u8]) -> Option<&Arc<FairLockEntryRow>> {
        self.fair_locks.by_value(name, value)
    }

    /// Returns whether a fair lock (etcd-style FIFO lock) is held, or was held so recently that it has not
    /// been garbage collected yet.
    pub fn is_fair_lock_known(&self, name: &[u8]) -> bool {
        self.fair_locks.is_known(name)
    }

    /// Returns the queue entries of all fair locks (etcd-style FIFO locks), ordered by lock name and index.
    /// The first entry for each name holds the lock.
    pub fn fair_lock_entries(&self) -> impl Iterator<Item = &Arc<FairLockEntryRow>> {
        self.fair_locks.entries.iter()
    }

    /// Returns the highest index at which the queue of a fair lock (etcd-style FIFO lock) became empty, among
    /// the queues that are still empty.
    pub fn newest_idle_fair_lock(&self) -> Option<ConsulIndex> {
        self.fair_locks.idle.iter().map(Row::index).max().map(ConsulIndex)
    }

    /// Returns the waiter with the given index in the lock queue of a key.
    pub fn lock_waiter(&self, key: &[u8], index: u64) -> Option<&Arc<LockWaiterRow>> {
        self.kv.lock_waiters.entry_at(key, index)
    }

    /// Returns the waiters of all KV lock queues, ordered by key and index.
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

    /// Returns the sessions in the lock queue of one key, in grant order. A session with several waiters is
    /// returned once.
    pub fn waiting_sessions<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a str> + use<'a> {
        let mut previous = None;
        self.lock_waiters_of(key)
            .filter(move |row| previous.replace(row.position) != Some(row.position))
            .map(|row| row.session.as_str())
    }

    /// Returns the outcome for a request that waits on this entry in the queue of a fair lock.
    pub fn fair_lock_outcome(&self, entry: &FairLockEntryRow) -> QueueOutcome {
        let index = entry.index;
        if entry.granted_index == 0 {
            return QueueOutcome::Waiting { index };
        }
        let fencing_token = self.fencing_token(entry.granted_index);
        QueueOutcome::Granted { index, fencing_token }
    }
}
