//! Point-in-time restore. Replaying the [backup log](crate::backup_log) on top of a snapshot reconstructs any state
//! between the snapshot and the end of the log.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

use lictor_proto::{Command, DecodeError};
use lictor_state::{Effects, KvRow, RowWrite, State, ValueError, ValueLoader};

use crate::backup_log::{BackupLogPosition, Decoder, InvalidLogError, Record, UNKNOWN_TIME};
use crate::{ArchiveError, SnapshotContents, SnapshotMetadata, SnapshotWriter};

const READ_BUFFER_BYTES: usize = 256 << 10;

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
    /// The backup log does not continue from the snapshot, or has a gap between two segments.
    #[error(
        "the backup log does not continue from the snapshot, or Raft log entries are missing between two \
     of its segments"
    )]
    LogMismatch,
    /// The snapshot is newer than the restore target.
    #[error("the snapshot at index {} is newer than the restore target", .0.index)]
    SnapshotTooNew(RestorePoint),
    /// The backup log ends before the restore target.
    #[error("the backup log ends at index {}, before the restore target", .0.index)]
    LogTooShort(RestorePoint),
    /// The requested restore time lies between these two restore points, and the Raft entries between them
    /// have no timestamps.
    #[error("the backup log has no timestamps for the entries from index {} to {}", .0.index, .1.index)]
    UnknownTime(RestorePoint, RestorePoint),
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
        target,
        last: None,
        untimed_since: None,
    };
    for segment in log {
        if replay.replay_segment(segment?)?.is_break() {
            return replay.finish(meta);
        }
    }
    // The backup log has ended. The restore succeeds only if the requested index or time is exactly that of
    // the last record.
    let last = replay.current_point();
    let reached_target = match target {
        RestoreTarget::Index(index) => index == last.index,
        RestoreTarget::Time(time_ms) => time_ms == last.time_ms && replay.has_reached_snapshot(),
    };
    if reached_target {
        replay.finish(meta)
    } else {
        Err(ReplayError::LogTooShort(last))
    }
}

/// Returns the index and time of the first record of a backup log.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if `log` does not start like a backup log,
/// [`io::ErrorKind::Unsupported`] if it has another format version, or the error from reading `log`.
pub fn first_restore_point(mut log: impl Read) -> io::Result<RestorePoint> {
    let (mut decoder, mut buffer) = (Decoder::default(), [0; 64]);
    loop {
        let len = log.read(&mut buffer)?;
        decoder.push(&buffer[..len]);
        match decoder.next().map_err(to_io_error)? {
            Some(Record {
                position, time_ms, ..
            }) => {
                let index = position.visible_index();
                return Ok(RestorePoint { index, time_ms });
            }
            None if len == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => {}
        }
    }
}

fn to_io_error(error: InvalidLogError) -> io::Error {
    let kind = match error {
        InvalidLogError::Corrupt => io::ErrorKind::InvalidData,
        InvalidLogError::UnsupportedFormat => io::ErrorKind::Unsupported,
    };
    io::Error::new(kind, error)
}

struct Replayer {
    state: State,
    values: ValueLoader,
    effects: Effects,
    target: RestoreTarget,
    /// Position of the last record read, and the latest timestamp seen so far.
    last: Option<(BackupLogPosition, u64)>,
    /// The last restore point before a run of Raft entries that have no timestamp. Cleared when a later
    /// timestamp is read.
    untimed_since: Option<RestorePoint>,
}

impl Replayer {
    /// Replays one segment of the backup log. Returns `Break` once the requested index or time is reached.
    fn replay_segment(&mut self, mut log: impl Read) -> Result<ControlFlow<()>, ReplayError> {
        let (mut decoder, mut buffer) = (Decoder::default(), vec![0; READ_BUFFER_BYTES]);
        let mut is_first = true;
        loop {
            let len = log.read(&mut buffer)?;
            if len == 0 {
                return Ok(ControlFlow::Continue(()));
            }
            decoder.push(&buffer[..len]);
            // Treat an invalid record as the end of the segment, because an interrupted writer can leave a
            // partial record.
            while let Ok(Some(record)) = decoder.next() {
                if std::mem::take(&mut is_first)
                    && self.last.is_some_and(|(last, _)| !last.matches(&record.position))
                {
                    return Err(ReplayError::LogMismatch);
                }
                if self.apply_record(record)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
    }

    fn apply_record(&mut self, record: Record) -> Result<ControlFlow<()>, ReplayError> {
        let Record {
            position,
            time_ms,
            entry,
        } = record;
        let applied = self.state.applied().0;
        if time_ms == UNKNOWN_TIME && entry.as_ref().is_some_and(|data| !data.is_empty()) {
            self.untimed_since = self.untimed_since.or(Some(self.current_point()));
        } else if let Some(before) = self.untimed_since.take_if(|before| before.time_ms < time_ms)
            && matches!(self.target, RestoreTarget::Time(target_ms) if target_ms < time_ms)
        {
            return Err(ReplayError::UnknownTime(
                before,
                RestorePoint {
                    time_ms,
                    ..self.current_point()
                },
            ));
        }
        // Keep timestamps monotonic, because the log may have been streamed by several servers with different
        // clocks.
        let time_ms = self.last.map_or(time_ms, |(_, last)| last.max(time_ms));
        let index = position.visible_index();
        if self.target.is_before(RestorePoint { index, time_ms }) {
            // This record is past the requested index or time, so stop without applying it.
            return if self.has_reached_snapshot() {
                Ok(ControlFlow::Break(()))
            } else {
                Err(ReplayError::SnapshotTooNew(self.current_point()))
            };
        }
        if self.last.is_none() && position.index > applied {
            return Err(ReplayError::LogMismatch);
        }
        if let Some(data) = entry.filter(|_| position.index > applied) {
            let command = if data.is_empty() {
                None
            } else {
                Command::from_entry_bytes(data)?
            };
            match command {
                None | Some(Command::ComputeStateHash(_)) => {
                    self.state.apply_empty(position.index, position.term);
                }
                // A backup log cannot continue across a snapshot restore or an index rebase (`Adopt`), so
                // treat this entry as its end.
                Some(Command::Restore(_) | Command::Adopt(_)) => {
                    return Err(ReplayError::LogTooShort(self.current_point()));
                }
                Some(command) => {
                    self.state
                        .apply(position.index, position.term, &command, &mut self.effects);
                    self.offload_written_values().map_err(ArchiveError::Value)?;
                    self.effects.clear();
                }
            }
        }
        self.last = Some((position, time_ms));
        Ok(ControlFlow::Continue(()))
    }

    /// Moves the large values of the last entry out of memory.
    fn offload_written_values(&self) -> Result<(), ValueError> {
        let rows = self.effects.writes.iter().filter_map(|write| match write {
            RowWrite::Put(row) => row.kv_row(),
            RowWrite::Delete(..) | RowWrite::DeletePrefix(..) => None,
        });
        rows.filter_map(KvRow::large_value)
            .try_for_each(|value| self.values.offload(value))
    }

    /// Returns the index and time of the current state.
    fn current_point(&self) -> RestorePoint {
        RestorePoint {
            index: self.state.consul_index(self.state.applied().0).0,
            time_ms: self.last.map_or(0, |(_, time_ms)| time_ms),
        }
    }

    /// Returns `true` if the log has been read at least up to the snapshot's index.
    fn has_reached_snapshot(&self) -> bool {
        let applied = self.state.applied().0;
        self.last.is_some_and(|(last, _)| last.index >= applied)
    }

    fn finish(self, meta: SnapshotMetadata) -> Result<(SnapshotWriter, RestorePoint), ReplayError> {
        let point = self.current_point();
        let (_, term) = self.state.applied();
        let meta = SnapshotMetadata::new(point.index, term.0, point.time_ms, meta.configuration.servers);
        let row = self.state.meta();
        Ok((SnapshotWriter::new(Arc::new(self.state), row, meta)?, point))
    }
}
