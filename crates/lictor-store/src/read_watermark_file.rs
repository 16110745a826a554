//! The file that stores a server's [`ReadWatermark`]: the highest log position served to readers, which keeps
//! stale reads from going backwards after a restart. The file is overwritten in place and not synced.
//!
//! The file starts with that log position. The members' acknowledged log positions follow, as a CRC-32C, a
//! 2-byte length and the encoded positions.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lictor_core::{ReadWatermark, WatermarkStore};
use lictor_proto::{LogIndex, Term};
use lictor_raft::{AckedPositions, LogPosition};

/// Size of the encoded position: an 8-byte index and an 8-byte term.
const POSITION_BYTES: usize = 16;
/// Maximum number of bytes read from the file, enough for more than 300 members.
const FILE_MAX_BYTES: u64 = 8192;

/// The file that stores a [`ReadWatermark`]: the highest log position that this server has served to readers.
#[derive(Debug)]
pub struct WatermarkFile(File);

impl WatermarkFile {
    /// Opens or creates the file that records the highest log position served to readers. `state` is the
    /// applied position of the on-disk checkpoint, if the server has one.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from opening, reading or writing the file.
    pub fn open(path: &Path, state: Option<LogPosition>) -> io::Result<ReadWatermark> {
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
            // The file is new, or a power loss left it empty. Assume that the entire checkpointed state
            // has been served to readers.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => state,
            Err(error) => return Err(error),
        };
        let at_startup = stored.max(state.filter(|_| stored.is_some()));
        let store = Self(file);
        store.write_position(at_startup.unwrap_or(LogPosition::ZERO))?;
        Ok(ReadWatermark::new(
            Box::new(store),
            at_startup,
            Self::load_acknowledged(path),
        ))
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

    /// Removes the acknowledged log positions from the file of a stopped server. The server then restarts
    /// with its current log, even if that log lacks entries that it once acknowledged.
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
}

impl WatermarkStore for WatermarkFile {
    fn write_acknowledged(&self, acknowledged: &AckedPositions) -> io::Result<()> {
        let rest = acknowledged.encode();
        let len = u16::try_from(rest.len()).map_err(io::Error::other)?;
        let bytes = [
            &crc32c::crc32c(&rest).to_be_bytes()[..],
            &len.to_be_bytes(),
            &rest,
        ]
        .concat();
        self.0.write_all_at(&bytes, POSITION_BYTES as u64)
    }

    fn write_position(&self, position: LogPosition) -> io::Result<()> {
        let mut bytes = [0; POSITION_BYTES];
        bytes[..8].copy_from_slice(&position.index.0.to_be_bytes());
        bytes[8..].copy_from_slice(&position.term.0.to_be_bytes());
        self.0.write_all_at(&bytes, 0)
    }
}

fn read_acknowledged(bytes: &[u8]) -> Option<AckedPositions> {
    let (sum, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let rest = rest.get(..u16::from_be_bytes(*len).into())?;
    (*sum == crc32c::crc32c(rest).to_be_bytes()).then(|| AckedPositions::decode(rest))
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
    use lictor_proto::RaftId;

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
        let open = || WatermarkFile::open(file.path(), None).unwrap();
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
        let first = WatermarkFile::open(&path, None).unwrap();
        assert_eq!(first.at_startup(), None);
        assert_eq!(
            WatermarkFile::open(&path, Some(at(3))).unwrap().at_startup(),
            None,
            "a state that was never served must not set the watermark"
        );

        first.advance(at(9));

        assert_eq!(
            WatermarkFile::open(&path, Some(at(7))).unwrap().at_startup(),
            Some(at(9))
        );
        assert_eq!(
            WatermarkFile::open(&path, Some(at(12))).unwrap().at_startup(),
            Some(at(12))
        );
        let missing_file = dir.path().join("none");
        let opened = WatermarkFile::open(&missing_file, Some(at(5))).unwrap();
        assert_eq!(opened.at_startup(), Some(at(5)));
    }
}
