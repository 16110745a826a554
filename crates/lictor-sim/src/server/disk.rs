//! The simulated storage that survives a process crash: the state checkpoint with its values, and a Raft log that records its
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
use lictor_state::{LoadError, Loader, RowWrite, State, Table, TableRow, ValueLoader, ValueStore};
use parking_lot::Mutex;

use super::values::SimValueStore;
use super::volume::SimVolume;

/// The rows and metadata of a checkpoint, the persisted copy of the state machine.
#[derive(Debug, Clone, Default)]
struct CheckpointData {
    meta: MetaRow,
    /// The encoded rows, each with the ID of the stored value that it refers to.
    rows: BTreeMap<(Table, Bytes), (Vec<u8>, Option<u64>)>,
}

impl CheckpointData {
    fn put(&mut self, row: &TableRow) {
        let stub = row.kv_row().and_then(|row| row.large_value()?.stub());
        let encoded = (row.value_bytes(), stub.map(|stub| stub.id));
        self.rows.insert((row.table(), row.key_bytes()), encoded);
    }

    fn value_ids(&self) -> impl Iterator<Item = u64> {
        self.rows.values().filter_map(|(_, id)| *id)
    }
}

/// An in-memory checkpoint store, which holds the persisted copy of the state machine. A clone shares the
/// flushed data and discards unflushed writes, like a process restarted on the same disk.
#[derive(Debug, Default)]
pub(super) struct SimCheckpoint {
    flushed: Arc<Mutex<CheckpointData>>,
    written: CheckpointData,
    pub(super) values: Arc<SimValueStore>,
    pub(super) volume: Arc<SimVolume>,
}

impl Clone for SimCheckpoint {
    fn clone(&self) -> Self {
        Self {
            flushed: Arc::clone(&self.flushed),
            written: self.flushed.lock().clone(),
            values: Arc::clone(&self.values),
            volume: Arc::clone(&self.volume),
        }
    }
}

impl SimCheckpoint {
    /// Loads the flushed state and membership, and whether that state was written as a whole (from a snapshot
    /// or at bootstrap) rather than by applying log entries. Returns `None` before the first flush.
    ///
    /// Also removes the stored values that the state does not refer to, as a real server does at startup.
    pub(super) fn open(&self) -> Result<Option<(State, ClusterMembership, bool)>, LoadError> {
        self.check_flushed_values();
        let flushed = self.flushed.lock();
        self.values.retain(&flushed.value_ids().collect());
        let CheckpointData { meta, rows } = &*flushed;
        let Some(membership) =
            ClusterMembership::decode(&meta.conf_state).filter(|_| !meta.conf_state.is_empty())
        else {
            return Ok(None);
        };
        let mut loader = Loader::new(meta).with_values(ValueLoader::for_checkpoint(self.values.as_store()));
        for ((table, key), (value, _)) in rows {
            loader.push_bytes(*table, key, value)?;
        }
        let is_installed = meta.installed_index == meta.applied_index;
        Ok(Some((loader.finish(), membership, is_installed)))
    }

    /// Checks that the values of the flushed checkpoint are durable.
    pub(super) fn check_flushed_values(&self) {
        self.values.check_durable(self.flushed.lock().value_ids());
    }

    /// Returns an independent copy of the flushed data.
    pub(super) fn image(&self) -> Self {
        let flushed = Arc::new(Mutex::new(self.flushed.lock().clone()));
        Self {
            flushed,
            values: Arc::new(self.values.image()),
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
            rows: BTreeMap::new(),
            meta: MetaRow {
                installed_index: meta.applied_index,
                conf_state: members,
                ..meta
            },
        };
        state.dump().for_each(|row| self.written.put(&row));
        self.make_durable();
    }

    /// Flushes the written data. A crash just before or after that must find the values of its checkpoint.
    fn make_durable(&mut self) {
        self.check_flushed_values();
        *self.flushed.lock() = self.written.clone();
        self.check_flushed_values();
    }
}

impl CheckpointStore for SimCheckpoint {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        let meta = &mut self.written.meta;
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
                RowWrite::Put(row) => self.written.put(row),
                RowWrite::Delete(table, key) => {
                    self.written.rows.remove(&(*table, key.clone()));
                }
                RowWrite::DeletePrefix(table, prefix) => {
                    self.written
                        .rows
                        .retain(|(row_table, key), _| row_table != table || !key.starts_with(prefix));
                }
            }
        }
        // RocksDB may flush these rows by itself at any time.
        self.values.check_durable(self.written.value_ids());
        Ok(())
    }

    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        let members = members.map_or_else(|| self.written.meta.conf_state.clone(), Bytes::copy_from_slice);
        self.replace(state, members);
        Ok(state.applied().0)
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        self.make_durable();
        Ok(LogIndex(self.written.meta.applied_index))
    }

    fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
        Some(self.values.as_store())
    }

    fn volume(&self) -> Option<Arc<dyn Volume>> {
        Some(Arc::<SimVolume>::clone(&self.volume))
    }

    fn size_bytes(&self) -> u64 {
        let flushed = self.flushed.lock();
        let sizes = flushed
            .rows
            .iter()
            .map(|((_, key), (value, _))| key.len() + value.len());
        sizes.sum::<usize>() as u64 + self.values.size_bytes()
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
