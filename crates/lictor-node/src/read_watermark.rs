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
use lictor_raft::{AckedPositions, LogPosition};
use parking_lot::Mutex;

/// Size of the encoded position: an 8-byte index and an 8-byte term.
const POSITION_BYTES: usize = 16;
/// Maximum number of bytes read from the file, enough for more than 300 members.
const FILE_MAX_BYTES: u64 = 8192;

/// The highest log position that this server has served to readers, backed by a file.
#[derive(Debug, Default)]
pub struct ReadWatermark {
    file: Option<File>,
    at_startup: Option<LogPosition>,
    /// The position in the file. Both the apply stage and the first linearizable read may update it.
    stored: Mutex<LogPosition>,
    /// The members' acknowledged log positions, and whether they have changed since they were last written.
    acknowledged: Mutex<(AckedPositions, bool)>,
}

impl ReadWatermark {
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
        let mut bytes = [0; POSITION_BYTES];
        let stored = match file.read_exact(&mut bytes) {
            Ok(()) => read(&bytes),
            // Older builds have no watermark file and served any state that they had.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => state,
            Err(error) => return Err(error),
        };
        let at_startup = stored.max(state.filter(|_| stored.is_some()));
        let position = at_startup.unwrap_or(LogPosition::ZERO);
        write(&file, position)?;
        Ok(Self {
            file: Some(file),
            at_startup,
            stored: Mutex::new(position),
            acknowledged: Mutex::new((Self::load_acknowledged(path), false)),
        })
    }

    /// Reads the members' acknowledged log positions from the file of a stopped server. Returns an empty set
    /// if the file is unreadable or corrupt.
    pub fn load_acknowledged(path: &Path) -> AckedPositions {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_MAX_BYTES).read_to_end(&mut bytes));
        read.ok()
            .and_then(|_| read_acknowledged(bytes.get(POSITION_BYTES..)?))
            .unwrap_or_default()
    }

    /// Removes the acknowledged log positions from the file of a stopped server, so that it restarts with its
    /// current log without being treated as stale.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from truncating or syncing the file.
    pub fn clear_acknowledged(path: &Path) -> io::Result<()> {
        if Self::load_acknowledged(path) == AckedPositions::default() {
            return Ok(());
        }
        let file = File::options().write(true).open(path)?;
        file.set_len(POSITION_BYTES as u64)?;
        file.sync_all()
    }

    /// Returns the watermark that a restart would load, without using a file. Used by the simulator.
    #[must_use]
    pub fn after_restart(&self) -> Self {
        let stored = *self.stored.lock();
        Self {
            file: None,
            at_startup: (stored != LogPosition::ZERO).then_some(stored),
            stored: Mutex::new(stored),
            acknowledged: Mutex::new((self.acknowledged(), false)),
        }
    }

    /// Returns the log positions that the members are known to have acknowledged.
    pub fn acknowledged(&self) -> AckedPositions {
        self.acknowledged.lock().0.clone()
    }

    /// Updates the acknowledged positions in memory, without disk I/O. Returns whether server `me` has just
    /// learned that its data directory is stale.
    pub(crate) fn update_acknowledged(&self, acknowledged: &AckedPositions, me: RaftId) -> bool {
        let mut known = self.acknowledged.lock();
        let is_newly_stale = acknowledged.contains(me) && !known.0.contains(me);
        if known.0 != *acknowledged {
            *known = (acknowledged.clone(), true);
        }
        is_newly_stale
    }

    /// Writes the acknowledged positions to the file if they have changed.
    pub(crate) fn persist_acknowledged(&self) {
        let is_dirty = std::mem::take(&mut self.acknowledged.lock().1);
        if let (true, Some(file)) = (is_dirty, &self.file)
            && let Err(error) = write_acknowledged(file, &self.acknowledged())
        {
            tracing::debug!(%error, "failed to write the members' acknowledged log positions");
        }
    }

    /// Returns the watermark from before the restart, or `None` if this server has never served reads.
    pub(crate) fn at_startup(&self) -> Option<LogPosition> {
        self.at_startup
    }

    /// Raises the watermark to `position`. Must be called before the state at that position is published.
    pub(crate) fn advance(&self, position: LogPosition) {
        let mut stored = self.stored.lock();
        if position <= *stored {
            return;
        }
        let written = self.file.as_ref().map_or(Ok(()), |file| write(file, position));
        match written {
            Ok(()) => *stored = position,
            Err(error) => tracing::debug!(%error, "failed to write read watermark"),
        }
    }
}

fn read_acknowledged(bytes: &[u8]) -> Option<AckedPositions> {
    let (sum, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let rest = rest.get(..u16::from_be_bytes(*len).into())?;
    (*sum == crc32c::crc32c(rest).to_be_bytes()).then(|| AckedPositions::decode(rest))
}

fn write_acknowledged(file: &File, acknowledged: &AckedPositions) -> io::Result<()> {
    let rest = acknowledged.encode();
    let len = u16::try_from(rest.len()).map_err(io::Error::other)?;
    let bytes = [
        &crc32c::crc32c(&rest).to_be_bytes()[..],
        &len.to_be_bytes(),
        &rest,
    ]
    .concat();
    file.write_all_at(&bytes, POSITION_BYTES as u64)
}

fn write(file: &File, position: LogPosition) -> io::Result<()> {
    let mut bytes = [0; POSITION_BYTES];
    bytes[..8].copy_from_slice(&position.index.0.to_be_bytes());
    bytes[8..].copy_from_slice(&position.term.0.to_be_bytes());
    file.write_all_at(&bytes, 0)
}

fn read(bytes: &[u8; POSITION_BYTES]) -> Option<LogPosition> {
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
    fn acknowledged_positions_survive_restart_unless_corrupt() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || ReadWatermark::open(file.path(), None).unwrap();
        for members in [3, 2] {
            let acknowledged = AckedPositions::decode(&(0..24 * members).collect::<Vec<_>>());
            let watermark = open();
            watermark.update_acknowledged(&acknowledged, RaftId(1));
            watermark.persist_acknowledged();
            watermark.advance(at(9));

            assert_eq!(open().acknowledged(), acknowledged);
        }
        file.as_file().write_all_at(&[1], 30).unwrap();
        assert_eq!(open().acknowledged(), AckedPositions::default());
    }

    #[test]
    fn watermark_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("SHOWN");
        let first = ReadWatermark::open(&path, None).unwrap();
        assert_eq!(first.at_startup(), None);
        assert_eq!(
            ReadWatermark::open(&path, Some(at(3))).unwrap().at_startup(),
            None,
            "a state that was never served must not set the watermark"
        );

        first.advance(at(9));

        assert_eq!(
            ReadWatermark::open(&path, Some(at(7))).unwrap().at_startup(),
            Some(at(9))
        );
        assert_eq!(
            ReadWatermark::open(&path, Some(at(12))).unwrap().at_startup(),
            Some(at(12))
        );
        let missing_file = dir.path().join("none");
        let opened = ReadWatermark::open(&missing_file, Some(at(5))).unwrap();
        assert_eq!(opened.at_startup(), Some(at(5)));
    }
}
