//! Serializes the entire state as a byte stream. Both Raft snapshots and snapshot files use this format.
//!
//! ```text
//! State (a clone, so writes can continue) ──write──> frames ──> any io::Write
//! incoming bytes ──Decoder::push──> rows ──Loader──> State     (SnapshotLoader does both)
//! ```
//!
//! | part | contents |
//! |---|---|
//! | header | `LICTOR-SNAPSHOT` and a line feed, then the format version (4 bytes) |
//! | frame, repeated | uncompressed length `R` > 0 (4 bytes), stored length `P` (4 bytes), `P` bytes of data |
//! | trailer | 0 (4 bytes), length (4 bytes), `SnapshotTrailer` |
//!
//! Integers are little-endian. The data of a frame is an LZ4 block, or is uncompressed if `P` equals `R`.
//!
//! The uncompressed frames contain protobuf records, each prefixed with its length as a varint. A record
//! never spans frames. The first record is a `MetaRow` with the applied index. It is followed by one
//! `SnapshotRow` per row, ordered by table number and then by key. The trailer holds the row count of every
//! table, and the SHA-256 digest of all preceding bytes.
//!
//! The reader rejects a stream that is truncated, corrupt or in an unsupported format, or whose rows exceed the
//! caller's memory limit. It buffers only one frame at a time.

mod read;
#[cfg(test)]
mod tests;
mod write;

pub use read::{DecodeStatus, Decoder, LoadedSnapshot, SnapshotLoader, SnapshotRecord};
pub use write::{measure, write};

use crate::{CodecError, LoadError, Table, ValueError};

/// The snapshot format that this build writes.
pub const FORMAT: u32 = 6;
/// The oldest snapshot format that this build reads. All formats since then have the same framing, and their
/// rows still decode. The snapshots in `tests/fixtures` check this.
const FORMAT_MIN: u32 = 3;

/// The magic bytes at the start of a snapshot stream.
pub const MAGIC: &[u8; 16] = b"LICTOR-SNAPSHOT\n";

/// The target size of a snapshot frame. It is large enough to compress well and small enough to keep latency
/// low.
const FRAME_BYTES: usize = 256 * 1024;
/// Maximum uncompressed size of a frame. It leaves space for the largest possible row.
const FRAME_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Maximum size of the trailer. Real trailers are much smaller.
const TRAILER_MAX_BYTES: usize = 4 * 1024;
/// The protobuf tags of the fields of a `SnapshotRow`.
const TABLE_TAG: u8 = 0x08;
const KEY_TAG: u8 = 0x12;
const VALUE_TAG: u8 = 0x1a;
/// The tables that a snapshot contains.
const TABLES: [Table; Table::STATE_TABLES.len()] = Table::STATE_TABLES;

/// The row counts and digest of a snapshot stream.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    /// The row count of each table, in the order of [`Table::ALL`] without the meta table.
    pub rows: [u64; TABLES.len()],
    /// The SHA-256 digest of the stream, excluding the trailer.
    pub sha256: [u8; 32],
}

impl Summary {
    /// Returns each table with its row count.
    pub fn tables(&self) -> impl Iterator<Item = (Table, u64)> + '_ {
        TABLES.into_iter().zip(self.rows)
    }
}

/// The error returned when a snapshot stream cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The stream does not start with the magic bytes.
    #[error("not a Lictor snapshot")]
    NotASnapshot,
    /// The format version is not supported, probably because a newer build wrote the stream.
    #[error("unsupported snapshot format {found}; this build supports formats {FORMAT_MIN} to {FORMAT}")]
    UnsupportedFormat {
        /// The format version in the stream's header.
        found: u32,
    },
    /// The stream ended before the trailer.
    #[error("the snapshot is truncated")]
    Truncated,
    /// The stream is malformed or does not match its digest.
    #[error("the snapshot is corrupt: {0}")]
    Corrupt(&'static str),
    /// The rows exceed the caller's memory limit.
    #[error("the snapshot needs more than {limit_bytes} bytes of memory")]
    TooLarge {
        /// The memory limit.
        limit_bytes: u64,
    },
    /// The rows could not be loaded into the state machine.
    #[error("the snapshot is corrupt: {0}")]
    Rows(#[source] LoadError),
    /// A value could not be written to the value store. The stream may be valid.
    #[error(transparent)]
    Value(ValueError),
}

impl From<LoadError> for SnapshotError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Codec(CodecError::Value(error)) => Self::Value(error),
            error => Self::Rows(error),
        }
    }
}

impl From<SnapshotError> for std::io::Error {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Value(error) => error.into(),
            error => Self::new(std::io::ErrorKind::InvalidData, error),
        }
    }
}
