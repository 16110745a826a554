//! The file `WATERMARKS`, which stores a server's [`ReadWatermark`]. It is overwritten in place and normally not synced.
//!
//! The file has two sections, each with a CRC-32C. The first holds the highest log position served to readers and
//! the [`LogWatermark`]. The second holds the members' acknowledged log positions. An invalid section is rebuilt.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lictor_core::{ReadWatermark, WatermarkStore, Watermarks};
use lictor_proto::{RaftId, Term};
use lictor_raft::{AckedPositions, LogPosition, LogWatermark};

/// Size of the six numbers in the first section.
const NUMBERS_BYTES: usize = 48;
/// Size of the first section, including its checksum.
const WATERMARKS_BYTES: usize = NUMBERS_BYTES + 4;
/// Maximum number of bytes read from the file, enough for more than 300 members.
const FILE_MAX_BYTES: u64 = 8192;

/// The file that stores a [`ReadWatermark`].
#[derive(Debug)]
pub struct WatermarkFile(File);

impl WatermarkFile {
    /// Opens or creates the file, and rebuilds the parts that are unreadable. `state` is the applied position of
    /// the on-disk checkpoint, if the server has one.
    pub fn open(path: &Path, state: Option<LogPosition>) -> io::Result<ReadWatermark> {
        let bytes = read(path);
        let is_new = state.is_none()
            && bytes
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let is_readable = bytes.is_ok();
        let bytes = bytes.unwrap_or_default();
        let (watermarks, acknowledged) = (decode_watermarks(&bytes), decode_acknowledged(&bytes));
        if !is_new && (watermarks.is_none() || acknowledged.is_none()) {
            tracing::warn!(
                path = %path.display(),
                "the watermark file is missing or corrupt; rebuilding it. Stale reads may wait for a leader once"
            );
        }
        if !is_readable {
            // Do not reuse a block that the disk cannot read. If removing fails, opening reports the cause.
            let _ = fs::remove_file(path);
        }
        let (mut watermarks, acknowledged) =
            (watermarks.unwrap_or_default(), acknowledged.unwrap_or_default());
        if watermarks.served != LogPosition::ZERO {
            watermarks.served = watermarks.served.max(state.unwrap_or_default());
        }
        let store = Self::create(path)?;
        store.write_watermarks(&watermarks)?;
        store.write_acknowledged(&acknowledged)?;
        Ok(ReadWatermark::new(Box::new(store), watermarks, acknowledged))
    }

    /// Reads the log watermark from the file of a stopped server. Returns the default if it is unreadable.
    pub fn load_log_watermark(path: &Path) -> LogWatermark {
        let watermarks = decode_watermarks(&read(path).unwrap_or_default());
        watermarks.unwrap_or_default().synced
    }

    /// Reads the members' acknowledged log positions from the file of a stopped server. Returns an empty set
    /// if they are unreadable.
    pub fn load_acknowledged(path: &Path) -> AckedPositions {
        decode_acknowledged(&read(path).unwrap_or_default()).unwrap_or_default()
    }

    /// Durably clears the file of a stopped server. The server then restarts with its current log, even if that
    /// log lacks entries that it once acknowledged or served.
    pub fn clear(path: &Path) -> io::Result<()> {
        let store = Self::create(path)?;
        store.write_watermarks(&Watermarks::default())?;
        store.write_acknowledged(&AckedPositions::default())?;
        store.sync()
    }

    fn create(path: &Path) -> io::Result<Self> {
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .map(Self)
    }
}

impl WatermarkStore for WatermarkFile {
    fn write_watermarks(&self, watermarks: &Watermarks) -> io::Result<()> {
        let (served, LogWatermark { term, vote, last }) = (watermarks.served, watermarks.synced);
        let numbers = [
            served.index.0,
            served.term.0,
            last.index.0,
            last.term.0,
            term.0,
            vote.0,
        ];
        let numbers = numbers.map(u64::to_be_bytes);
        let mut bytes = [0; WATERMARKS_BYTES];
        bytes[..NUMBERS_BYTES].copy_from_slice(numbers.as_flattened());
        bytes[NUMBERS_BYTES..].copy_from_slice(&crc32c::crc32c(numbers.as_flattened()).to_be_bytes());
        self.0.write_all_at(&bytes, 0)
    }

    fn write_acknowledged(&self, acknowledged: &AckedPositions) -> io::Result<()> {
        let positions = acknowledged.encode();
        let len = u16::try_from(positions.len()).map_err(io::Error::other)?;
        let rest = [&len.to_be_bytes()[..], &positions].concat();
        let bytes = [&crc32c::crc32c(&rest).to_be_bytes()[..], &rest].concat();
        self.0.write_all_at(&bytes, WATERMARKS_BYTES as u64)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn decode_watermarks(bytes: &[u8]) -> Option<Watermarks> {
    let (numbers, rest) = bytes.split_first_chunk::<NUMBERS_BYTES>()?;
    if *rest.first_chunk::<4>()? != crc32c::crc32c(numbers).to_be_bytes() {
        return None;
    }
    let number = |at: usize| u64::from_be_bytes(numbers.as_chunks::<8>().0[at]);
    Some(Watermarks {
        served: LogPosition::new(number(0), number(1)),
        synced: LogWatermark {
            last: LogPosition::new(number(2), number(3)),
            term: Term(number(4)),
            vote: RaftId(number(5)),
        },
    })
}

fn decode_acknowledged(bytes: &[u8]) -> Option<AckedPositions> {
    let (sum, rest) = bytes.get(WATERMARKS_BYTES..)?.split_first_chunk::<4>()?;
    let rest = rest.get(..2 + usize::from(u16::from_be_bytes(*rest.first_chunk()?)))?;
    (*sum == crc32c::crc32c(rest).to_be_bytes()).then(|| AckedPositions::decode(&rest[2..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition::new(index, 2)
    }

    #[test]
    fn every_flipped_byte_discards_its_section_only() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || WatermarkFile::open(file.path(), None).unwrap();
        let acknowledged = AckedPositions::decode(&(0..48).collect::<Vec<_>>());
        let synced = LogWatermark {
            term: Term(3),
            vote: RaftId(4),
            last: at(11),
        };
        let watermark = open();
        watermark.update_acknowledged(&acknowledged, RaftId(1));
        watermark.persist_acknowledged();
        watermark.record_synced(synced, true);
        watermark.advance(at(9));
        let intact = fs::read(file.path()).unwrap();

        for offset in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[offset] ^= 0x10;
            fs::write(file.path(), bytes).unwrap();

            let opened = open();

            let expected = if offset < WATERMARKS_BYTES {
                (None, LogWatermark::default(), acknowledged.clone())
            } else {
                (Some(at(9)), synced, AckedPositions::default())
            };
            let found = (opened.at_startup(), opened.synced(), opened.acknowledged());
            assert_eq!(found, expected, "offset {offset}");
        }
    }

    #[test]
    fn watermark_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("WATERMARKS");
        let at_startup = |state| WatermarkFile::open(&path, Some(at(state))).unwrap().at_startup();
        let first = WatermarkFile::open(&path, None).unwrap();
        assert_eq!(
            at_startup(3),
            None,
            "a state that was never served must not set the watermark"
        );

        first.advance(at(9));

        assert_eq!(at_startup(7), Some(at(9)));
        assert_eq!(at_startup(12), Some(at(12)));
    }
}
