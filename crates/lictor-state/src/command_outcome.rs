//! The outcome of applying a command, and the side effects that the node must carry out.

mod protobuf;

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{CheckRow, LockEnding, NodeRow, ServiceRow, SessionEnding};

use crate::{KvFields, KvRow, KvWriteDetails, QueueLease, QueueOutcome, Table, TableRow, Value};

/// The outcome of one command. A failed check-and-set or lock acquisition is a regular outcome, not an error.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// `true` if the command succeeded or had nothing to do. `false` if it was refused because of a
    /// check-and-set mismatch, another lock holder or a lock-delay, or if it destroyed a session whose locks
    /// are still being released.
    Bool(bool),
    /// The results or errors of a transaction.
    Txn(TxnOutcome),
    /// The outcome of a command on the wait queue of a KV lock or of a fair lock (etcd-style FIFO lock).
    Queue(QueueOutcome),
    /// The command failed and left the state unchanged.
    Failed(ApplyError),
    /// Like `Bool`, but with details for a client that requested them. See
    /// [`State::explain`](crate::State::explain).
    Explained(KvWriteDetails),
}

impl Outcome {
    /// Returns a copy of this outcome to keep for answering retries, and the approximate number of bytes that it keeps in
    /// memory or on disk. The copy drops its references to large values that the client does not receive.
    pub fn retained(&self) -> (Self, usize) {
        let mut copy = self.clone();
        let mut bytes = size_of::<Self>();
        match &mut copy {
            Self::Txn(txn) => {
                bytes += txn.message_bytes();
                for result in &mut txn.results {
                    let TxnResult::Kv {
                        row,
                        with_value: false,
                    } = result
                    else {
                        continue;
                    };
                    if row.large_value().is_some() {
                        *row = KvRow::new(&KvFields {
                            value: Value::default(),
                            ..row.fields()
                        });
                    }
                    bytes += row.value().len();
                }
            }
            Self::Failed(error) => bytes += error.to_string().len(),
            Self::Bool(_) | Self::Queue(_) | Self::Explained(_) => {}
        }
        (copy, bytes)
    }
}

/// The error returned when the state machine rejects a command. The messages match Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// A lock operation did not specify a session.
    #[error("missing session")]
    MissingSession,
    /// The command refers to a session that does not exist.
    #[error("invalid session {}", lictor_proto::go_compat::quote(.0.as_bytes()))]
    InvalidSession(String),
    /// A session, service or check refers to a node that is not registered.
    #[error("Missing node registration")]
    MissingNode,
    /// A session refers to a check that is not registered.
    #[error("Missing check '{0}' registration")]
    MissingCheck(String),
    /// A session refers to a check that is critical.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(String),
    /// A recursive delete does not fit in the history of a retention rule. Holds the message for the client.
    #[error("{0}")]
    HistoryLimit(String),
    /// Any other error, with the message to return to the client.
    #[error("{0}")]
    Other(String),
}

/// The outcome of a transaction. The transaction was committed if `errors` is empty.
#[derive(Debug, Clone, Default)]
pub struct TxnOutcome {
    /// The rows that the operations returned, in order.
    pub results: Vec<TxnResult>,
    /// One error for each failed operation.
    pub errors: Vec<TxnError>,
}

/// One row in the results of a transaction.
#[derive(Debug, Clone)]
pub enum TxnResult {
    /// The result of a KV operation. Only the get operations include the value. For `get-or-empty` on a
    /// missing key, the row is built from the fields of the operation.
    Kv {
        /// The row as it was after the operation.
        row: KvRow,
        /// Whether the response includes the value.
        with_value: bool,
    },
    /// The result of a node operation.
    Node(Arc<NodeRow>),
    /// The result of a service operation.
    Service(Arc<ServiceRow>),
    /// The result of a check operation.
    Check(Arc<CheckRow>),
}

/// The error of one operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnError {
    /// The zero-based position of the operation in the transaction.
    pub op_index: usize,
    /// The error message, which Consul's API calls `What`.
    pub what: String,
}

/// The side effects of one or more applied commands, which the node must carry out. The caller clears and
/// reuses this buffer.
#[derive(Debug, Default)]
pub struct Effects {
    /// Events that start or cancel the leader's expiry timers, in log order.
    pub events: Vec<Effect>,
    /// Change notifications that wake blocking queries.
    pub dirty: Vec<Dirty>,
    /// Row writes for the on-disk checkpoint of the state, in order.
    pub writes: Vec<RowWrite>,
    /// The sessions that ended, in log order. Their times are not set.
    pub endings: Vec<SessionEnding>,
    /// The KV locks that lost their holder, in log order. Their times are not set.
    pub lock_endings: Vec<LockEnding>,
}

impl Effects {
    /// Removes all effects but keeps the allocated capacity.
    pub fn clear(&mut self) {
        self.events.clear();
        self.dirty.clear();
        self.writes.clear();
        self.endings.clear();
        self.lock_endings.clear();
    }
}

/// An event from which the leader's session manager starts or cancels timers. Followers keep no timers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A session was created.
    SessionCreated {
        /// The session ID.
        id: SessionId,
        /// The session TTL in milliseconds; 0 if the session does not expire.
        ttl_ms: u64,
        /// If true, the session expires after one TTL without a renewal, instead of Consul's two TTLs.
        ttl_exact: bool,
    },
    /// A session expired, was destroyed or was invalidated.
    SessionRemoved {
        /// The session ID.
        id: SessionId,
    },
    /// A lock-delay started, during which the key cannot be acquired.
    LockDelaySet {
        /// The key that cannot be acquired.
        key: Bytes,
        /// The client-visible index at which the lock-delay was set.
        set_index: u64,
        /// The duration in milliseconds, already capped at the maximum.
        delay_ms: u64,
    },
    /// A lock-delay was removed.
    LockDelayRemoved {
        /// The key that had the lock-delay.
        key: Bytes,
        /// The client-visible index at which the removed lock-delay was set.
        set_index: u64,
    },
    /// A TTL was set on a key.
    KvTtlSet {
        /// The key to delete when the TTL expires.
        key: Bytes,
        /// The client-visible index at which the TTL was set.
        set_index: u64,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// The TTL of a key was removed.
    KvTtlRemoved {
        /// The key that had the TTL.
        key: Bytes,
        /// The client-visible index at which the removed TTL was set.
        set_index: u64,
    },
    /// The cluster clock advanced.
    ClockAdvanced {
        /// The clock's new value, in milliseconds.
        clock_ms: u64,
    },
    /// A tombstone was written and must be reaped later.
    Tombstone {
        /// The client-visible index of the tombstone.
        index: u64,
    },
    /// The TTL of a lock queue entry started or restarted.
    QueueLease(QueueLease),
    /// An entry was removed from the wait queue of a KV lock or of a fair lock (etcd-style FIFO lock).
    QueueEntryRemoved {
        /// The client-visible index at which the removed lock queue entry had been added, which identifies
        /// it.
        index: u64,
    },
    /// A KV lock was granted to a request that asked to be queued if the lock was held.
    LockGranted {
        /// The ID of the request.
        request_id: Bytes,
        /// The index that identifies the request's entry in the lock queue; `None` if the lock was granted
        /// without queueing.
        waiter_index: Option<u64>,
        /// The key's indexes and the fencing token after the lock was acquired.
        details: KvWriteDetails,
    },
    /// The queue of a fair lock (etcd-style FIFO lock) became empty, so the lock may be garbage collected
    /// later.
    FairLockIdle {
        /// The client-visible index at which the lock's queue became empty.
        index: u64,
    },
}

/// A part of the non-KV state that a blocking query can watch. Scopes that cover a single object are paired
/// with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WatchScope {
    /// One session, keyed by its 16-byte ID.
    Session,
    /// The sessions of one node, keyed by the lowercase node name.
    SessionsOfNode,
    /// All sessions.
    Sessions,
    /// One node with its services and checks, keyed by the lowercase node name.
    Node,
    /// All nodes.
    Nodes,
    /// The instances of one service with their nodes and checks, keyed by the lowercase service name.
    Service,
    /// All service instances.
    Services,
    /// All checks.
    Checks,
    /// All prepared queries.
    PreparedQueries,
    /// One entry in the wait queue of a lock, keyed by the entry's index as 8 big-endian bytes. Its watchers
    /// wake when the entry is granted the lock or removed.
    QueueEntry,
    /// The queues of all fair locks (etcd-style FIFO locks with a TTL).
    FairLocks,
    /// All KV lock queues and lock-delays.
    LockQueues,
    /// All ACL tokens.
    AclTokens,
    /// All ACL policies and roles.
    AclPolicies,
    /// All ACL auth methods and binding rules.
    AclMethods,
}

/// A change notification that wakes the affected blocking queries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Dirty {
    /// One key changed. Wakes the watchers of the key and of all its prefixes.
    Key(Bytes),
    /// All keys under a prefix changed. Wakes the watchers of keys and prefixes under it, and of shorter
    /// prefixes that cover it.
    Tree(Bytes),
    /// A non-KV object changed. The key is empty for scopes that cover a whole table.
    Row(WatchScope, Bytes),
    /// The entire state was replaced, for example by a snapshot restore.
    All,
}

/// A write to the on-disk checkpoint of the state.
#[derive(Debug, Clone)]
pub enum RowWrite {
    /// Inserts or replaces a row.
    Put(TableRow),
    /// Deletes the row with this key.
    Delete(Table, Bytes),
    /// Deletes all rows whose keys start with this prefix, as one range. See
    /// [`prefix_end`](crate::prefix_end).
    DeletePrefix(Table, Bytes),
}

impl RowWrite {
    /// Returns the table that this write affects.
    pub fn table(&self) -> Table {
        match self {
            Self::Put(row) => row.table(),
            Self::Delete(table, _) | Self::DeletePrefix(table, _) => *table,
        }
    }
}
