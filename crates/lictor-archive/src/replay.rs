//! A state of the past: an archive and the [`log`](crate::log) beside it make each state that came after the archive, up to the
//! end of the log.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

use lictor_proto::{Command, DecodeError};
use lictor_state::{Effects, State};

use crate::log::{Decoder, Place, Record, UNTIMED};
use crate::{ArchiveError, Contents, Meta, Saved};

const PIECE_BYTES: usize = 256 << 10;

/// Which state is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// The one after the entry of this index, as clients see it.
    Index(u64),
    /// The one at this time, in milliseconds since 1970.
    Time(u64),
}

/// A place in the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// The index of the last entry, as clients see it.
    pub index: u64,
    /// In milliseconds since 1970.
    pub time_ms: u64,
}

/// Why there is no state.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The archive cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The log cannot be read.
    #[error("failed to read the backup log: {0}")]
    Io(#[from] io::Error),
    /// The log has an entry that this release cannot apply.
    #[error(transparent)]
    Entry(#[from] DecodeError),
    /// The log is that of another archive.
    #[error("the backup log does not continue from the snapshot")]
    Apart,
    /// The archive is of a later state than the wanted one.
    #[error("the snapshot at index {} is newer than the restore target", .0.index)]
    Later(Moment),
    /// The log ends before the wanted state.
    #[error("the backup log ends at index {}, before the restore target", .0.index)]
    Earlier(Moment),
    /// The wanted time lies between these two, where nobody took note of when entries came.
    #[error("the backup log has no timestamps for the entries from index {} to {}", .0.index, .1.index)]
    Untimed(Moment, Moment),
}

impl Point {
    /// Whether a place in the log lies behind the point.
    pub fn is_before(self, at: Moment) -> bool {
        match self {
            Self::Index(index) => at.index > index,
            Self::Time(time_ms) => at.time_ms > time_ms,
        }
    }
}

/// Makes the state at a point of an archive and the parts of the log that goes on from it, or begins before it. Takes as much
/// memory as the state.
///
/// # Errors
/// See [`ReplayError`].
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
    // The last entry of all is the wanted one, or it is not there.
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

/// The first place of a log, and its time.
///
/// # Errors
/// Those of `log`; [`io::ErrorKind::InvalidData`] if it does not begin as one.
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
    /// Where the log stands, and the latest time in it.
    last: Option<(Place, u64)>,
    /// Where the state stood before changes without a time, until a later time comes.
    untimed: Option<Moment>,
}

impl Replay {
    /// Breaks when the state is the wanted one.
    fn part(&mut self, mut log: impl Read) -> Result<ControlFlow<()>, ReplayError> {
        let (mut decoder, mut piece) = (Decoder::default(), vec![0; PIECE_BYTES]);
        let mut is_first = true;
        loop {
            let len = log.read(&mut piece)?;
            if len == 0 {
                return Ok(ControlFlow::Continue(()));
            }
            decoder.push(&piece[..len]);
            // What is not right ends the log.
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
        // Servers that took turns may have different clocks.
        let time_ms = self.last.map_or(time_ms, |(_, last)| last.max(time_ms));
        let index = place.visible();
        if self.point.is_before(Moment { index, time_ms }) {
            // The wanted state is that after the record before.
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
                // A server ends the log before it.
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

    /// Where the state stands.
    fn moment(&self) -> Moment {
        Moment {
            index: self.state.visible(self.state.applied().0).0,
            time_ms: self.last.map_or(0, |(_, time_ms)| time_ms),
        }
    }

    /// Whether the log was read up to where the archive stands, or further.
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
