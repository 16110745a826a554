//! Records the highest log position served to readers, so that stale reads do not go backwards after a
//! process crash.
//!
//! Raft persists the commit index only together with later entries. A restarted server could therefore serve
//! an older state than before until it hears from a leader, and a new server could serve an empty state.
//! Clients would see both as deletes. So the server writes each position to a file before it publishes the
//! state. The file is not fsynced: it survives a process crash, but may be older after a power loss.
//!
//! After the position, the file stores the log positions that the members have acknowledged, which are used
//! to detect a stale data directory (log reversion). That part consists of a CRC-32C, a 2-byte length and the
//! encoded positions.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lictor_proto::{LogIndex, RaftId, Term};
use lictor_raft::{Acknowledged, LogPosition};
use parking_lot::Mutex;

/// Size of the encoded position: an 8-byte index and an 8-byte term.
const BYTES: usize = 16;
/// Maximum number of bytes read from the file, enough for more than 300 members.
const FILE_MAX_BYTES: u64 = 8192;

/// The highest log position that this server has served to readers, backed by a file.
#[derive(Debug, Default)]
pub struct Shown {
    file: Option<File>,
    before: Option<LogPosition>,
    /// The position in the file. Both the apply stage and the first linearizable read may update it.
    said: Mutex<LogPosition>,
    /// The members' acknowledged log positions, and whether they have changed since they were last written.
    acknowledged: Mutex<(Acknowledged, bool)>,
}

impl Shown {
    /// Opens or creates the watermark file. `state` is the position of the checkpoint, if the server has one.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from opening, reading or writing the file.
    pub fn open(path: &Path, state: Option<LogPosition>) -> io::Result<Self> {
        let mut options = File::options();
        let mut file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let mut bytes = [0; BYTES];
        let said = match file.read_exact(&mut bytes) {
            Ok(()) => read(&bytes),
            // Older builds have no watermark file and served any state that they had.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => state,
            Err(error) => return Err(error),
        };
        let before = said.max(state.filter(|_| said.is_some()));
        let position = before.unwrap_or(LogPosition::ZERO);
        write(&file, position)?;
        Ok(Self {
            file: Some(file),
            before,
            said: Mutex::new(position),
            acknowledged: Mutex::new((Self::acknowledged_in(path), false)),
        })
    }

    /// Reads the members' acknowledged log positions from the file of a stopped server. Returns an empty set
    /// if the file is unreadable or corrupt.
    pub fn acknowledged_in(path: &Path) -> Acknowledged {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_MAX_BYTES).read_to_end(&mut bytes));
        read.ok()
            .and_then(|_| read_acknowledged(bytes.get(BYTES..)?))
            .unwrap_or_default()
    }

    /// Removes the acknowledged log positions from the file of a stopped server, so that it restarts with its
    /// current log without being treated as stale.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from truncating or syncing the file.
    pub fn forget_acknowledged(path: &Path) -> io::Result<()> {
        if Self::acknowledged_in(path) == Acknowledged::default() {
            return Ok(());
        }
        let file = File::options().write(true).open(path)?;
        file.set_len(BYTES as u64)?;
        file.sync_all()
    }

    /// Returns the watermark that a restart would load, without using a file. Used by the simulator.
    #[must_use]
    pub fn recalled(&self) -> Self {
        let said = *self.said.lock();
        Self {
            file: None,
            before: (said != LogPosition::ZERO).then_some(said),
            said: Mutex::new(said),
            acknowledged: Mutex::new((self.acknowledged(), false)),
        }
    }

    /// Returns the log positions that the members are known to have acknowledged.
    pub fn acknowledged(&self) -> Acknowledged {
        self.acknowledged.lock().0.clone()
    }

    /// Updates the acknowledged positions in memory, without disk I/O. Returns whether server `me` has just
    /// learned that its data directory is stale.
    pub(crate) fn note_acknowledged(&self, acknowledged: &Acknowledged, me: RaftId) -> bool {
        let mut known = self.acknowledged.lock();
        let has_learnt = acknowledged.names(me) && !known.0.names(me);
        if known.0 != *acknowledged {
            *known = (acknowledged.clone(), true);
        }
        has_learnt
    }

    /// Writes the acknowledged positions to the file if they have changed.
    pub(crate) fn keep_acknowledged(&self) {
        let is_news = std::mem::take(&mut self.acknowledged.lock().1);
        if let (true, Some(file)) = (is_news, &self.file)
            && let Err(error) = write_acknowledged(file, &self.acknowledged())
        {
            tracing::debug!(%error, "failed to write the members' acknowledged log positions");
        }
    }

    /// Returns the watermark from before the restart, or `None` if this server has never served reads.
    pub(crate) fn before(&self) -> Option<LogPosition> {
        self.before
    }

    /// Raises the watermark to `position`. Must be called before the state at that position is published.
    pub(crate) fn note(&self, position: LogPosition) {
        let mut said = self.said.lock();
        if position <= *said {
            return;
        }
        let written = self.file.as_ref().map_or(Ok(()), |file| write(file, position));
        match written {
            Ok(()) => *said = position,
            Err(error) => tracing::debug!(%error, "failed to write read watermark"),
        }
    }
}

fn read_acknowledged(bytes: &[u8]) -> Option<Acknowledged> {
    let (sum, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let rest = rest.get(..u16::from_be_bytes(*len).into())?;
    (*sum == crc32c::crc32c(rest).to_be_bytes()).then(|| Acknowledged::decode(rest))
}

fn write_acknowledged(file: &File, acknowledged: &Acknowledged) -> io::Result<()> {
    let rest = acknowledged.encode();
    let len = u16::try_from(rest.len()).map_err(io::Error::other)?;
    let bytes = [
        &crc32c::crc32c(&rest).to_be_bytes()[..],
        &len.to_be_bytes(),
        &rest,
    ]
    .concat();
    file.write_all_at(&bytes, BYTES as u64)
}

fn write(file: &File, position: LogPosition) -> io::Result<()> {
    let mut bytes = [0; BYTES];
    bytes[..8].copy_from_slice(&position.index.0.to_be_bytes());
    bytes[8..].copy_from_slice(&position.term.0.to_be_bytes());
    file.write_all_at(&bytes, 0)
}

fn read(bytes: &[u8; BYTES]) -> Option<LogPosition> {
    let (numbers, _) = bytes.as_chunks::<8>();
    let number = |at: usize| u64::from_be_bytes(numbers[at]);
    let position = LogPosition {
        index: LogIndex(number(0)),
        term: Term(number(1)),
    };
    (position != LogPosition::ZERO).then_some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition {
            index: LogIndex(index),
            term: Term(2),
        }
    }

    #[test]
    fn what_members_have_acknowledged_is_known_in_the_next_life_unless_it_is_damaged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || Shown::open(file.path(), None).unwrap();
        for members in [3, 2] {
            let acknowledged = Acknowledged::decode(&(0..24 * members).collect::<Vec<_>>());
            let shown = open();
            shown.note_acknowledged(&acknowledged, RaftId(1));
            shown.keep_acknowledged();
            shown.note(at(9));

            assert_eq!(open().acknowledged(), acknowledged);
        }
        file.as_file().write_all_at(&[1], 30).unwrap();
        assert_eq!(open().acknowledged(), Acknowledged::default());
    }

    #[test]
    fn what_was_shown_is_known_in_the_next_life() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("SHOWN");
        let first = Shown::open(&path, None).unwrap();
        assert_eq!(first.before(), None);
        assert_eq!(
            Shown::open(&path, Some(at(3))).unwrap().before(),
            None,
            "a state that was never served must not set the watermark"
        );

        first.note(at(9));

        assert_eq!(Shown::open(&path, Some(at(7))).unwrap().before(), Some(at(9)));
        assert_eq!(Shown::open(&path, Some(at(12))).unwrap().before(), Some(at(12)));
        let of_an_earlier_release = dir.path().join("none");
        let opened = Shown::open(&of_an_earlier_release, Some(at(5))).unwrap();
        assert_eq!(opened.before(), Some(at(5)));
    }
}
