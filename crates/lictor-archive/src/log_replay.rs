//! Point-in-time restore. Replaying the [backup log](crate::backup_log) on top of a snapshot reconstructs any state
//! between the snapshot and the end of the log.
//!
//! A restore to a time applies the entries whose times are not later, so it has no write that began afterwards. It
//! succeeds only if a marker proves that those entries include all writes from [`RESOLUTION_MS`] before that time.

use std::io::{self, Read};
use std::sync::Arc;

use lictor_proto::{Command, DecodeError};
use lictor_state::{Effects, KvRow, RowWrite, State, ValueError, ValueLoader};

use crate::backup_log::{BackupLogPosition, RESOLUTION_MS, Record, records};
use crate::{ArchiveError, SnapshotContents, SnapshotMetadata, SnapshotWriter};

/// The index or time up to which a point-in-time restore replays the backup log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreTarget {
    /// Restore the state just after the Raft entry with this index, as API clients see it in
    /// `X-Consul-Index`.
    Index(u64),
    /// Restore the state as of this Unix time, in milliseconds.
    Time(u64),
}

/// The index and time of a point in the cluster's history that a snapshot and its backup log can restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorePoint {
    /// Index of the last applied Raft entry, as API clients see it in `X-Consul-Index`.
    pub index: u64,
    /// Unix time in milliseconds.
    pub time_ms: u64,
}

/// The reason a point-in-time restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The snapshot file is unreadable or corrupt.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// Reading the backup log failed.
    #[error("failed to read the backup log: {0}")]
    Io(#[from] io::Error),
    /// The backup log has an entry that this build cannot decode.
    #[error(transparent)]
    Entry(#[from] DecodeError),
    /// The backup log does not continue from the snapshot.
    #[error("its backup log lacks the first segments, is corrupt, or belongs to another snapshot")]
    LogMismatch,
    /// The snapshot is newer than the restore target.
    #[error("the snapshot at index {} is newer than the restore target", .0.index)]
    SnapshotTooNew(RestorePoint),
    /// The backup log ends before the restore target, or has a gap before it.
    #[error("the backup log ends at index {}, before the restore target", .0.index)]
    LogTooShort(RestorePoint),
    /// The restore time lies between these two points, and the log does not show when the entries between them were
    /// committed.
    #[error("the backup log has no exact times for the entries from index {} to {}", .0.index, .1.index)]
    UncertainTime(RestorePoint, RestorePoint),
}

impl RestoreTarget {
    /// Returns `true` if the requested index or time is earlier than `point`.
    pub fn is_before(self, point: RestorePoint) -> bool {
        match self {
            Self::Index(index) => point.index > index,
            Self::Time(time_ms) => point.time_ms > time_ms,
        }
    }
}

/// Reconstructs the state at `target` from a snapshot file and the segments of its backup log. The log must
/// start at or before the snapshot's index. Large values go to `values`, and the rest of the state is held in memory.
///
/// # Errors
///
/// Returns a [`ReplayError`] if an input is unreadable or does not cover `target`.
pub fn replay<R: Read>(
    archive: impl Read,
    log: impl IntoIterator<Item = io::Result<R>>,
    target: RestoreTarget,
    values: &ValueLoader,
) -> Result<(SnapshotWriter, RestorePoint), ReplayError> {
    let SnapshotContents { state, meta, .. } = crate::read_with(archive, values, u64::MAX)?;
    let mut replay = Replayer {
        state,
        values: values.clone(),
        effects: Effects::default(),
        committed_ms: 0,
        complete_ms: None,
    };
    let mut log = joined(log);
    replay.skip_to_snapshot(&mut log)?;
    if target.is_before(replay.point_at(replay.committed_ms)) {
        return Err(ReplayError::SnapshotTooNew(replay.point_at(replay.committed_ms)));
    }
    let point = replay.apply_until(target, &mut log)?;
    let (state, servers) = (replay.state, meta.configuration.servers);
    let meta = SnapshotMetadata::new(point.index, state.applied().1.0, point.time_ms, servers);
    let row = state.meta();
    Ok((SnapshotWriter::new(Arc::new(state), row, meta)?, point))
}

type NextRecord = Result<Record, ReplayError>;

/// Returns the records of consecutive segments as one log, which has only the first header.
fn joined<R: Read>(segments: impl IntoIterator<Item = io::Result<R>>) -> impl Iterator<Item = NextRecord> {
    let numbered = segments.into_iter().flat_map(|segment| {
        let (segment, error) = segment.map_or_else(|error| (None, Some(Err(error))), |it| (Some(it), None));
        segment.into_iter().flat_map(records).chain(error).enumerate()
    });
    let mut last = None::<BackupLogPosition>;
    numbered.filter_map(move |(number, record)| {
        let record = match record {
            Ok(record) => record,
            Err(error) => return Some(Err(error.into())),
        };
        match last.replace(record.position) {
            Some(last) if number == 0 => {
                (!last.matches(&record.position)).then_some(Err(ReplayError::LogMismatch))
            }
            _ => Some(Ok(record)),
        }
    })
}

struct Replayer {
    state: State,
    values: ValueLoader,
    effects: Effects,
    /// A time before which all entries in the state were committed. It is the latest of their times, because several
    /// servers with different clocks may have streamed them.
    committed_ms: u64,
    /// The latest time of a marker. The state has every write that was acknowledged before it.
    complete_ms: Option<u64>,
}

impl Replayer {
    /// Reads the header, and the records of the entries that the snapshot includes.
    fn skip_to_snapshot(&mut self, log: &mut impl Iterator<Item = NextRecord>) -> Result<(), ReplayError> {
        let (index, term) = self.state.applied();
        for (number, record) in log.enumerate() {
            let record = record?;
            if number == 0 || record.entry.is_some() {
                self.committed_ms = self.committed_ms.max(record.time_ms);
            } else {
                self.complete_ms = self.complete_ms.max(Some(record.time_ms));
            }
            if record.position.index >= index {
                let is_same = (record.position.index, record.position.term) == (index, term);
                return is_same.then_some(()).ok_or(ReplayError::LogMismatch);
            }
        }
        Err(ReplayError::SnapshotTooNew(self.point_at(self.committed_ms)))
    }

    fn apply_until(
        &mut self,
        target: RestoreTarget,
        log: &mut impl Iterator<Item = NextRecord>,
    ) -> Result<RestorePoint, ReplayError> {
        // The first write after the restore time.
        let mut excluded = None;
        let mut latest_ms = self.committed_ms;
        while target != RestoreTarget::Index(self.point_at(0).index) {
            let record = match log.next() {
                None | Some(Err(ReplayError::LogMismatch)) => break,
                Some(record) => record?,
            };
            let Some(data) = record.entry else {
                self.complete_ms = self.complete_ms.max(Some(record.time_ms));
                continue;
            };
            let (position, time_ms) = (record.position, record.time_ms.max(self.committed_ms));
            let command = if data.is_empty() {
                None
            } else {
                Command::from_entry_bytes(data)?
            };
            match command {
                // These change no row, so their time does not matter. Often a marker follows that does.
                None | Some(Command::ComputeStateHash(_)) => {
                    self.state.apply_empty(position.index, position.term);
                }
                // A backup log cannot continue across a snapshot restore or an index rebase.
                Some(Command::Restore(_) | Command::Adopt(_)) => break,
                Some(_) if matches!(target, RestoreTarget::Time(target_ms) if target_ms < time_ms) => {
                    excluded = Some(RestorePoint {
                        index: position.visible_index(),
                        time_ms,
                    });
                    break;
                }
                Some(command) => {
                    self.apply(position, &command).map_err(ArchiveError::Value)?;
                    self.committed_ms = time_ms;
                }
            }
            latest_ms = latest_ms.max(time_ms);
        }
        let end = self.point_at(latest_ms.max(self.complete_ms.unwrap_or(0)));
        match target {
            RestoreTarget::Index(index) if index == end.index => Ok(self.point_at(latest_ms)),
            RestoreTarget::Time(time_ms) if time_ms <= excluded.unwrap_or(end).time_ms => {
                if self
                    .complete_ms
                    .is_some_and(|complete_ms| time_ms <= complete_ms.saturating_add(RESOLUTION_MS))
                {
                    return Ok(self.point_at(time_ms));
                }
                let from = self.point_at(self.complete_ms.unwrap_or(self.committed_ms));
                Err(ReplayError::UncertainTime(
                    from,
                    excluded.map_or(end, |first| end_of_batch(first, log)),
                ))
            }
            _ => Err(ReplayError::LogTooShort(end)),
        }
    }

    /// Applies an entry, and moves its large values out of memory.
    fn apply(&mut self, position: BackupLogPosition, command: &Command) -> Result<(), ValueError> {
        self.effects.clear();
        self.state
            .apply(position.index, position.term, command, &mut self.effects);
        let rows = self.effects.writes.iter().filter_map(|write| match write {
            RowWrite::Put(row) => row.kv_row(),
            RowWrite::Delete(..) | RowWrite::DeletePrefix(..) => None,
        });
        rows.filter_map(KvRow::large_value)
            .try_for_each(|value| self.values.offload(value))
    }

    /// Returns the index of the current state, with this time.
    fn point_at(&self, time_ms: u64) -> RestorePoint {
        let index = self.state.consul_index(self.state.applied().0).0;
        RestorePoint { index, time_ms }
    }
}

/// Returns the last of the entries that have the same time as `first`.
fn end_of_batch(first: RestorePoint, log: &mut impl Iterator<Item = NextRecord>) -> RestorePoint {
    let batch = log
        .map_while(Result::ok)
        .take_while(|record| record.time_ms <= first.time_ms);
    let index = batch
        .last()
        .map_or(first.index, |record| record.position.visible_index());
    RestorePoint { index, ..first }
}
