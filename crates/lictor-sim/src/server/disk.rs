//! The simulated storage that survives a process crash: the state checkpoint, and a Raft log that records its
//! writes for the checkers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lictor_node::{CheckpointError, CheckpointStore, ClusterMembership, Volume, WriteSet};
use lictor_proto::LogIndex;
use lictor_proto::v1::MetaRow;
use lictor_raft::{
    LogEntry, LogError, LogPosition, LogStore, LogTask, LogWriter, MemLog, MemReader, MemWriter,
    RecoveredLog, SimDisk,
};
use lictor_state::{LoadError, Loader, RowWrite, State, Table};
use parking_lot::Mutex;

use super::volume::SimVolume;

/// The rows and metadata of a checkpoint, the persisted copy of the state machine.
#[derive(Debug, Clone, Default)]
struct CheckpointData {
    meta: MetaRow,
    rows: BTreeMap<(Table, Bytes), Vec<u8>>,
}

/// An in-memory checkpoint store, which holds the persisted copy of the state machine. A clone shares the
/// flushed data and discards unflushed writes, like a process restarted on the same disk.
#[derive(Debug, Default)]
pub(super) struct SimCheckpoint {
    flushed: Arc<Mutex<CheckpointData>>,
    written: CheckpointData,
    pub(super) volume: Arc<SimVolume>,
}

impl Clone for SimCheckpoint {
    fn clone(&self) -> Self {
        Self {
            flushed: Arc::clone(&self.flushed),
            written: self.flushed.lock().clone(),
            volume: Arc::clone(&self.volume),
        }
    }
}

impl SimCheckpoint {
    /// Loads the flushed state and membership, and whether that state was written as a whole (from a snapshot
    /// or at bootstrap) rather than by applying log entries. Returns `None` before the first flush.
    pub(super) fn open(&self) -> Result<Option<(State, ClusterMembership, bool)>, LoadError> {
        let CheckpointData { meta, rows } = &*self.flushed.lock();
        let Some(membership) =
            ClusterMembership::decode(&meta.conf_state).filter(|_| !meta.conf_state.is_empty())
        else {
            return Ok(None);
        };
        let mut loader = Loader::new(meta);
        for ((table, key), value) in rows {
            loader.push_bytes(*table, key, value)?;
        }
        let is_installed = meta.installed_index == meta.applied_index;
        Ok(Some((loader.finish(), membership, is_installed)))
    }

    /// Returns an independent copy of the flushed data.
    pub(super) fn image(&self) -> Self {
        let flushed = Arc::new(Mutex::new(self.flushed.lock().clone()));
        Self {
            flushed,
            ..Self::default()
        }
    }

    /// Writes the initial state and membership of a new cluster.
    pub(super) fn bootstrap(&mut self, state: &State, members: &ClusterMembership) {
        self.replace(state, members.encode().into());
    }

    fn replace(&mut self, state: &State, members: Bytes) {
        let meta = state.meta();
        self.written = CheckpointData {
            rows: state
                .dump()
                .map(|row| ((row.table(), row.key_bytes()), row.value_bytes()))
                .collect(),
            meta: MetaRow {
                installed_index: meta.applied_index,
                conf_state: members,
                ..meta
            },
        };
        *self.flushed.lock() = self.written.clone();
    }
}

impl CheckpointStore for SimCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        let CheckpointData { meta, rows } = &mut self.written;
        *meta = MetaRow {
            installed_index: meta.installed_index,
            conf_state: match &set.members {
                Some(members) => members.clone().into(),
                None => meta.conf_state.clone(),
            },
            ..set.meta.clone()
        };
        for write in &set.writes {
            match write {
                RowWrite::Put(row) => {
                    rows.insert((row.table(), row.key_bytes()), row.value_bytes());
                }
                RowWrite::Delete(table, key) => {
                    rows.remove(&(*table, key.clone()));
                }
                RowWrite::DeletePrefix(table, prefix) => {
                    rows.retain(|(row_table, key), _| row_table != table || !key.starts_with(prefix));
                }
            }
        }
        Ok(())
    }

    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        let members = members.map_or_else(|| self.written.meta.conf_state.clone(), Bytes::copy_from_slice);
        self.replace(state, members);
        Ok(state.applied().0)
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        *self.flushed.lock() = self.written.clone();
        Ok(LogIndex(self.written.meta.applied_index))
    }

    fn volume(&self) -> Option<Arc<dyn Volume>> {
        Some(Arc::<SimVolume>::clone(&self.volume))
    }

    fn size_bytes(&self) -> u64 {
        let flushed = self.flushed.lock();
        let sizes = flushed
            .rows
            .iter()
            .map(|((_, key), value)| key.len() + value.len());
        sizes.sum::<usize>() as u64
    }
}

/// A write to the Raft log.
#[derive(Debug)]
pub(super) enum LogEvent {
    Entry(LogEntry),
    /// All entries of the log were discarded.
    Reset,
}

pub(super) type LogEvents = Arc<Mutex<Vec<LogEvent>>>;

/// A log wrapper that records every append and reset.
#[derive(Debug)]
pub(super) struct RecordingLog<L> {
    log: L,
    events: LogEvents,
}

impl RecordingLog<MemLog> {
    pub(super) fn open(disk: &SimDisk, events: &LogEvents) -> Result<Self, LogError> {
        let (log, events) = (MemLog::open(disk)?, Arc::clone(events));
        Ok(Self { log, events })
    }
}

impl LogStore for RecordingLog<MemLog> {
    type Reader = MemReader;
    type Writer = RecordingLog<MemWriter>;

    fn split(self) -> (RecoveredLog, MemReader, RecordingLog<MemWriter>) {
        let (recovered, reader, log) = self.log.split();
        let events = self.events;
        (recovered, reader, RecordingLog { log, events })
    }
}

impl LogWriter for RecordingLog<MemWriter> {
    fn append(&mut self, tasks: &[LogTask]) -> Result<(), LogError> {
        let entries = tasks.iter().flat_map(|task| &task.entries);
        self.events.lock().extend(entries.cloned().map(LogEvent::Entry));
        self.log.append(tasks)
    }

    fn compact(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.log.compact(to)
    }

    fn reset(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.events.lock().push(LogEvent::Reset);
        self.log.reset(to)
    }
}
