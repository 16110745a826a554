//! The `Storage` implementation for raft-rs: the entry cache, backed by the log store's reader.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lictor_proto::{LogIndex, Term};
use raft::eraftpb::{ConfState, Entry, EntryType, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use super::cache::EntryCache;
use super::{EntryKind, HardState, LogEntry, LogError, LogPosition, LogReader};

/// The approximate size that raft-rs counts for an entry in addition to its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 16;
/// The leader stops reading entries for followers once it has read this many times the size limit of an append message.
/// It continues when its clock advances.
const FULL_APPENDS_PER_STEP: u64 = 2;

/// The Raft log as raft-rs sees it, including entries that are not yet persisted. Owned by [`crate::Core`].
pub(crate) struct LogView<R> {
    reader: R,
    /// See [`crate::Core::set_read_error_handler`].
    pub(crate) read_error_handler: Option<fn(&LogError) -> !>,
    cache: EntryCache,
    truncated: LogPosition,
    last: LogPosition,
    hard_state: HardState,
    members: ConfState,
    /// Pauses applying: while set, raft-rs gets an empty result when it fetches committed entries. raft-rs
    /// has no option for this, but it fetches them only inside `RawNode::ready` and accepts an empty result.
    pub(crate) apply_paused: Cell<bool>,
    /// The size of the entries that were read for append messages since [`Self::start_step`]. raft-rs would fill a
    /// lagging follower's whole window in one step, during which the leader sends no heartbeat.
    append_bytes: Cell<u64>,
    /// Whether raft-rs was refused entries because of `append_bytes`.
    has_deferred_append: Cell<bool>,
    /// The snapshots that are ready for raft-rs, keyed by the receiver's Raft ID.
    offered: RefCell<BTreeMap<u64, Snapshot>>,
    /// The members for which raft-rs requested a snapshot that was not ready.
    requested: RefCell<BTreeSet<u64>>,
}

impl<R: LogReader> LogView<R> {
    pub(crate) fn new(
        reader: R,
        truncated: LogPosition,
        last: LogPosition,
        hard_state: HardState,
        members: ConfState,
    ) -> Self {
        let (cache, apply_paused) = (EntryCache::default(), Cell::new(false));
        let (offered, requested) = (RefCell::default(), RefCell::default());
        Self {
            reader,
            read_error_handler: None,
            cache,
            truncated,
            last,
            hard_state,
            members,
            apply_paused,
            append_bytes: Cell::new(0),
            has_deferred_append: Cell::new(false),
            offered,
            requested,
        }
    }

    pub(crate) fn reader(&self) -> &R {
        &self.reader
    }

    pub(crate) fn truncated(&self) -> LogPosition {
        self.truncated
    }

    /// Allows further entries to be read for append messages. Returns whether any were refused in the previous step.
    pub(crate) fn start_step(&self) -> bool {
        self.append_bytes.set(0);
        self.has_deferred_append.take()
    }

    /// Makes the entries readable immediately, before they are persisted.
    pub(crate) fn append(&mut self, entries: &[LogEntry]) {
        self.cache.append(entries);
        if let Some(last) = entries.last() {
            self.last = LogPosition {
                index: last.index,
                term: last.term,
            };
        }
    }

    pub(crate) fn evict(&mut self, durable: LogIndex, keep_bytes: usize) {
        self.cache.evict(durable, keep_bytes);
    }

    /// Discards the entries up to and including `to`.
    pub(crate) fn compact(&mut self, to: LogPosition) {
        self.truncated = to;
        self.cache.evict(to.index, 0);
    }

    /// Discards all entries. The next appended entry follows `to`.
    pub(crate) fn reset(&mut self, to: LogPosition) {
        self.cache = EntryCache::default();
        (self.truncated, self.last) = (to, to);
    }

    pub(crate) fn offer_snapshot(&mut self, to: u64, snapshot: Snapshot) {
        self.offered.get_mut().insert(to, snapshot);
    }

    pub(crate) fn withdraw_snapshot(&mut self, to: u64) {
        self.offered.get_mut().remove(&to);
    }

    pub(crate) fn withdraw_snapshots(&mut self) {
        self.offered.get_mut().clear();
    }

    /// Returns and clears the set of members for which raft-rs requested a snapshot.
    pub(crate) fn take_snapshot_requests(&self) -> BTreeSet<u64> {
        self.requested.take()
    }

    /// Returns the position of the entry at `index`, which may also be the last compacted entry.
    pub(crate) fn position(&self, index: LogIndex) -> raft::Result<LogPosition> {
        self.term(index.0).map(|term| LogPosition {
            index,
            term: Term(term),
        })
    }

    fn storage_error(&self, error: LogError) -> Error {
        if let Some(handler) = self.read_error_handler {
            handler(&error);
        }
        Error::Store(StorageError::Other(Box::new(error)))
    }

    fn read_for_append(&self, low: u64, high: u64, max_bytes: u64) -> raft::Result<Vec<Entry>> {
        if self.append_bytes.get() >= max_bytes.saturating_mul(FULL_APPENDS_PER_STEP) {
            self.has_deferred_append.set(true);
            return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        let entries = self.read(low, high, max_bytes)?;
        let bytes: u64 = entries.iter().map(|entry| size_of_entry(&entry.data)).sum();
        self.append_bytes.set(self.append_bytes.get() + bytes);
        Ok(entries)
    }

    fn read(&self, low: u64, high: u64, max_bytes: u64) -> raft::Result<Vec<Entry>> {
        let mut remaining_bytes = max_bytes;
        let mut found = Vec::new();
        let cached_from = self.cache.first().map_or(self.last.index.0 + 1, |first| first.0);
        if low < cached_from {
            let stored_to = high.min(cached_from);
            let stored = self
                .reader
                .entries(LogIndex(low), LogIndex(stored_to), max_bytes)
                .map_err(|error| self.storage_error(error))?;
            found.reserve(stored.len());
            for entry in &stored {
                remaining_bytes = remaining_bytes.saturating_sub(size_of_entry(&entry.data));
                found.push(to_raft(entry));
            }
        }
        for index in low + found.len() as u64..high {
            // The store may return fewer entries than requested. Stop here instead of leaving a gap.
            let Some(entry) = self.cache.get(LogIndex(index)) else {
                break;
            };
            let size = size_of_entry(&entry.data);
            if !found.is_empty() && size > remaining_bytes {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(size);
            found.push(to_raft(entry));
        }
        Ok(found)
    }
}

impl<R: LogReader> Storage for LogView<R> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = raft::eraftpb::HardState {
            term: self.hard_state.term.0,
            vote: self.hard_state.vote.0,
            commit: self.hard_state.commit.0,
        };
        Ok(RaftState::new(hard_state, self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last.index.0 + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        // raft-rs can wait only for the entries of an append message.
        if context.can_async() {
            return self.read_for_append(low, high, max_bytes);
        }
        if self.apply_paused.get() {
            return Ok(Vec::new());
        }
        self.read(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.index.0 {
            return Ok(self.truncated.term.0);
        }
        if index == self.last.index.0 {
            return Ok(self.last.term.0);
        }
        if index < self.truncated.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last.index.0 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if let Some(entry) = self.cache.get(LogIndex(index)) {
            return Ok(entry.term.0);
        }
        self.reader
            .term(LogIndex(index))
            .map(|term| term.0)
            .map_err(|error| self.storage_error(error))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.index.0)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let needed = request_index.max(self.truncated.index.0);
        let offered = self.offered.borrow_mut().remove(&to);
        if let Some(snapshot) = offered.filter(|snapshot| snapshot.get_metadata().index >= needed) {
            return Ok(snapshot);
        }
        self.requested.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

fn size_of_entry(payload: &[u8]) -> u64 {
    payload.len() as u64 + ENTRY_OVERHEAD_BYTES
}

fn to_raft(entry: &LogEntry) -> Entry {
    let kind = match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfV2 => EntryType::EntryConfChangeV2,
    };
    let mut converted = Entry {
        index: entry.index.0,
        term: entry.term.0,
        data: entry.data.to_vec(),
        ..Entry::default()
    };
    converted.set_entry_type(kind);
    converted
}

/// Converts a raft-rs entry to a [`LogEntry`]. Drops the entry's `context` field, which Lictor does not use;
/// a membership change has its context inside the payload.
pub(crate) fn from_raft(entry: Entry) -> LogEntry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Normal,
        // `EntryConfChange` does not occur: it is never proposed, and is rejected in appends.
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => EntryKind::ConfV2,
    };
    let (index, term) = (LogIndex(entry.index), Term(entry.term));
    LogEntry {
        index,
        term,
        kind,
        data: Bytes::from(entry.data),
    }
}
