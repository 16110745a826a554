//! Point-in-time restore. Replaying the [`log`](crate::log) on top of a snapshot reconstructs any state
//! between the snapshot and the end of the log.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

use lictor_proto::{Command, DecodeError};
use lictor_state::{Effects, State};

use crate::log::{Decoder, Place, Record, UNTIMED};
use crate::{ArchiveError, Contents, Meta, Saved};

const PIECE_BYTES: usize = 256 << 10;

/// The point to which the state is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// The state after the entry with this client-visible index.
    Index(u64),
    /// The state at this Unix time, in milliseconds.
    Time(u64),
}

/// The index and time of a state that a snapshot and its backup log can restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// Client-visible index of the last applied entry.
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
    #[error("the backup log does not continue from the snapshot")]
    Apart,
    /// The snapshot is newer than the restore target.
    #[error("the snapshot at index {} is newer than the restore target", .0.index)]
    Later(Moment),
    /// The backup log ends before the restore target.
    #[error("the backup log ends at index {}, before the restore target", .0.index)]
    Earlier(Moment),
    /// The target time lies between these two points, and the entries between them have no timestamps.
    #[error("the backup log has no timestamps for the entries from index {} to {}", .0.index, .1.index)]
    Untimed(Moment, Moment),
}

impl Point {
    /// Returns `true` if this target is earlier than `point`.
    pub fn is_before(self, at: Moment) -> bool {
        match self {
            Self::Index(index) => at.index > index,
            Self::Time(time_ms) => at.time_ms > time_ms,
        }
    }
}

/// Reconstructs the state at `target` from a snapshot file and the segments of its backup log. The log must
/// start at or before the snapshot's index. The whole state is held in memory.
///
/// # Errors
///
/// Returns a [`ReplayError`] if an input is unreadable or does not cover `target`.
pub fn replay<R: Read>(
    archive: impl Read,
    log: impl IntoIterator<Item = io::Result<R>>,
    point: Point,
) -> Result<(Saved, Moment), ReplayError> {
    let Contents { state, meta, .. } = crate::read(archive)?;
    let mut replay = Replay {
        state,
        effects: Effects::default(),
        point,
        last: None,
        untimed: None,
    };
    for part in log {
        if replay.part(part?)?.is_break() {
            return replay.end(meta);
        }
    }
    // The log is exhausted, so the target is either its last position or not covered.
    let last = replay.moment();
    let is_there = match point {
        Point::Index(index) => index == last.index,
        Point::Time(time_ms) => time_ms == last.time_ms && replay.has_passed_the_archive(),
    };
    if is_there {
        replay.end(meta)
    } else {
        Err(ReplayError::Earlier(last))
    }
}

/// Returns the index and time of the first record of a backup log.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if `log` does not start like a backup log, or the error from
/// reading `log`.
pub fn begin(mut log: impl Read) -> io::Result<Moment> {
    let (mut decoder, mut piece) = (Decoder::default(), [0; 64]);
    loop {
        let len = log.read(&mut piece)?;
        decoder.push(&piece[..len]);
        match decoder.next().map_err(invalid)? {
            Some(Record { place, time_ms, .. }) => {
                let index = place.visible();
                return Ok(Moment { index, time_ms });
            }
            None if len == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => {}
        }
    }
}

fn invalid(error: crate::log::NoLog) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

struct Replay {
    state: State,
    effects: Effects,
    point: Point,
    /// Position of the last record read, and the latest timestamp seen so far.
    last: Option<(Place, u64)>,
    /// The point before a run of changes that have no timestamp. Cleared when a later timestamp is read.
    untimed: Option<Moment>,
}

impl Replay {
    /// Replays one log segment. Returns `Break` once the state has reached the target.
    fn part(&mut self, mut log: impl Read) -> Result<ControlFlow<()>, ReplayError> {
        let (mut decoder, mut piece) = (Decoder::default(), vec![0; PIECE_BYTES]);
        let mut is_first = true;
        loop {
            let len = log.read(&mut piece)?;
            if len == 0 {
                return Ok(ControlFlow::Continue(()));
            }
            decoder.push(&piece[..len]);
            // Stop decoding at an invalid record.
            while let Ok(Some(record)) = decoder.next() {
                if std::mem::take(&mut is_first)
                    && self.last.is_some_and(|(last, _)| !last.is_same(&record.place))
                {
                    return Err(ReplayError::Apart);
                }
                if self.record(record)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
    }

    fn record(&mut self, record: Record) -> Result<ControlFlow<()>, ReplayError> {
        let Record {
            place,
            time_ms,
            entry,
        } = record;
        let applied = self.state.applied().0;
        if time_ms == UNTIMED && entry.as_ref().is_some_and(|data| !data.is_empty()) {
            self.untimed = self.untimed.or(Some(self.moment()));
        } else if let Some(before) = self.untimed.take_if(|before| before.time_ms < time_ms)
            && matches!(self.point, Point::Time(wanted) if wanted < time_ms)
        {
            return Err(ReplayError::Untimed(
                before,
                Moment {
                    time_ms,
                    ..self.moment()
                },
            ));
        }
        // Keep timestamps monotonic, because the log may have been streamed by several servers with different
        // clocks.
        let time_ms = self.last.map_or(time_ms, |(_, last)| last.max(time_ms));
        let index = place.visible();
        if self.point.is_before(Moment { index, time_ms }) {
            // This record is past the target, so the current state is the result.
            return if self.has_passed_the_archive() {
                Ok(ControlFlow::Break(()))
            } else {
                Err(ReplayError::Later(self.moment()))
            };
        }
        if self.last.is_none() && place.index > applied {
            return Err(ReplayError::Apart);
        }
        if let Some(data) = entry.filter(|_| place.index > applied) {
            let command = if data.is_empty() {
                None
            } else {
                Command::from_entry_bytes(data)?
            };
            match command {
                None | Some(Command::CompareStates(_)) => self.state.apply_empty(place.index, place.term),
                // The server ends the log stream before a restore or an index rebase.
                Some(Command::Restore(_) | Command::Adopt(_)) => {
                    return Err(ReplayError::Earlier(self.moment()));
                }
                Some(command) => {
                    self.state
                        .apply(place.index, place.term, &command, &mut self.effects);
                    self.effects.clear();
                }
            }
        }
        self.last = Some((place, time_ms));
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the index and time of the current state.
    fn moment(&self) -> Moment {
        Moment {
            index: self.state.visible(self.state.applied().0).0,
            time_ms: self.last.map_or(0, |(_, time_ms)| time_ms),
        }
    }

    /// Returns `true` if the log has been read at least up to the snapshot's index.
    fn has_passed_the_archive(&self) -> bool {
        let applied = self.state.applied().0;
        self.last.is_some_and(|(last, _)| last.index >= applied)
    }

    fn end(self, meta: Meta) -> Result<(Saved, Moment), ReplayError> {
        let at = self.moment();
        let (_, term) = self.state.applied();
        let meta = Meta::new(at.index, term.0, at.time_ms, meta.configuration.servers);
        let row = self.state.meta();
        Ok((Saved::new(Arc::new(self.state), row, meta)?, at))
    }
}
