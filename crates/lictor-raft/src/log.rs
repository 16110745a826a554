//! The Raft log interface: the traits that a log store implements, and the types that they exchange with the
//! core.
//!
//! ```text
//! Raft thread: Core ── entry cache (unpersisted entries and the last few MiB) ── LogReader (older entries)
//! log thread:  LogWriter::append(tasks) = one batch, one sync
//! ```
//! Only the core tracks the current first and last index. A store reports them once, when it is opened.

mod cache;
mod codec;
mod in_memory;
pub(crate) mod raft_rs_storage;
mod sim_disk;
#[cfg(test)]
mod tests;

pub use codec::SyncMark;
pub use in_memory::{MemLog, MemReader, MemWriter};
pub use sim_disk::{SimDisk, SplitMix};

use std::fmt;

use bytes::Bytes;
use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};

use crate::PeerMessage;

/// The index and term of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LogPosition {
    /// The entry's log index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
}

impl LogPosition {
    /// The position before the first entry of an empty log.
    pub const ZERO: Self = Self {
        index: LogIndex(0),
        term: Term(0),
    };
    /// The position at which a newly bootstrapped cluster starts. See [`crate::StateMetadata::bootstrap`].
    pub const BOOTSTRAP: Self = Self {
        index: LogIndex(1),
        term: Term(1),
    };

    /// Creates a position from a raw index and term.
    pub const fn new(index: u64, term: u64) -> Self {
        Self {
            index: LogIndex(index),
            term: Term(term),
        }
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {} of term {}", self.index, self.term)
    }
}

/// The type of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A command, or a leader's empty no-op.
    Normal,
    /// A membership change in the `ConfChangeV2` format.
    ConfV2,
}

/// A Raft log entry. Clones share the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's log index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The entry's type.
    pub kind: EntryKind,
    /// The entry's payload.
    pub data: Bytes,
}

/// The Raft state that a member must persist in addition to the log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term that this member has seen.
    pub term: Term,
    /// The candidate that this member voted for in `term`, or 0 if it has not voted.
    pub vote: RaftId,
    /// A lower bound on the commit index. It may lag, because a commit index change alone is not synced.
    pub commit: LogIndex,
}

/// One write for the log thread.
#[derive(Debug, Clone)]
pub struct LogTask {
    /// The sequence number of this write, to report in [`crate::Input::Persisted`] once it completes.
    pub ready_no: ReadyNo,
    /// Contiguous entries to append. They replace any existing entries at or after the first one's index.
    pub entries: Vec<LogEntry>,
    /// The hard state to persist, if it has changed.
    pub hard_state: Option<HardState>,
    /// Whether the write must be synced before `messages` are sent and the task is reported as persisted.
    pub must_sync: bool,
    /// Messages to send once this task and all earlier tasks are durable. [`crate::Input::Persisted`] must be
    /// queued *before* they are sent, so that a vote response cannot overtake it.
    pub messages: Vec<PeerMessage>,
}

/// A failure of the log store. After a failed write, only data that was already durable can be trusted, so
/// the caller must exit the process.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The disk or the database returned an error.
    #[error("Raft log I/O error: {operation}")]
    Io {
        /// A description of the operation that failed.
        operation: &'static str,
        /// The underlying error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The stored data is invalid or incomplete.
    #[error("the Raft log is corrupt: {0}")]
    Corrupt(String),
}

/// The state of a log store when it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecoveredLog {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The position of the last compacted entry.
    pub truncated: LogPosition,
    /// The position of the last entry, or `truncated` if the log is empty.
    pub last: LogPosition,
    /// The highest log index known to have been fsynced, according to the [`SyncMark`] stored with each
    /// batch.
    pub synced_through: LogIndex,
}

/// Reads Raft log entries that the [`LogWriter`] has written. Used on the Raft thread, which requests only
/// entries that it knows to exist.
pub trait LogReader: Clone + Send + 'static {
    /// Returns the entries in `low..high` whose payloads fit in `max_bytes`, but always at least one.
    fn entries(&self, low: LogIndex, high: LogIndex, max_bytes: u64) -> Result<Vec<LogEntry>, LogError>;

    /// Returns the term of the entry at `index`.
    fn term(&self, index: LogIndex) -> Result<Term, LogError>;

    /// Estimates the stored size of the entries in `low..high`. The result need only cover the entries that
    /// were recovered when the log was opened.
    fn stored_bytes(&self, _low: LogIndex, _high: LogIndex) -> u64 {
        0
    }
}

/// Writes the log. Used on the log thread.
pub trait LogWriter: Send + 'static {
    /// Writes all tasks as one batch, with a single sync if any task requires it.
    ///
    /// # Errors
    ///
    /// Returns [`LogError`] if the write or sync fails. The caller must exit the process and must not retry.
    fn append(&mut self, tasks: &[LogTask]) -> Result<(), LogError>;

    /// Deletes the entries up to and including `to`. The deletion is not synced, so the entries may reappear
    /// after a crash.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::append`].
    fn compact(&mut self, to: LogPosition) -> Result<(), LogError>;

    /// Durably deletes all entries. The next appended entry follows `to`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::append`].
    fn reset(&mut self, to: LogPosition) -> Result<(), LogError>;

    /// Returns the space of deleted entries to the file system now, if the store would otherwise do so later.
    /// Skips any step whose temporary files would exceed `workspace_bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`LogError`] if the store's files cannot be written. The log remains usable.
    fn reclaim_space(&mut self, _workspace_bytes: u64) -> Result<(), LogError> {
        Ok(())
    }
}

/// An open log store, which is split into a reader and a writer.
pub trait LogStore {
    /// The reader, used on the Raft thread.
    type Reader: LogReader;
    /// The writer, used on the log thread.
    type Writer: LogWriter;

    /// Returns the recovered log state, the reader and the writer.
    fn split(self) -> (RecoveredLog, Self::Reader, Self::Writer);
}

/// A stored log entry or sync mark is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode a Raft log record: the data is malformed")]
pub struct DecodeError;
