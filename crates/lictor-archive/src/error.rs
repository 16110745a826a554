//! Errors from reading a snapshot file. The messages match Consul's wherever Consul has an equivalent.

use std::io;

use lictor_state::ValueError;
use lictor_state::snapshot::SnapshotError;

/// The reason a snapshot file cannot be restored. The server's state is unchanged when this error is
/// returned.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The file is not gzip-compressed.
    #[error("failed to decompress snapshot: {0}")]
    NotGzip(&'static str),
    /// The file is not a tar archive of `meta.json`, `state.bin` and `SHA256SUMS`.
    #[error("failed to read snapshot file: {0}")]
    Format(String),
    /// A SHA-256 checksum is missing or does not match.
    #[error("failed to read snapshot file: failed checking integrity of snapshot: {0}")]
    Integrity(String),
    /// The end of the gzip stream is truncated or corrupt, or unexpected data follows the tar archive.
    #[error("{0}")]
    Trailer(String),
    /// The checksums match, but the snapshot's records cannot be loaded as a valid server state.
    #[error("Raft error when restoring snapshot: {0}")]
    Content(String),
    /// Reading the file failed.
    #[error("failed to read snapshot file: {0}")]
    Io(#[source] io::Error),
    /// A value could not be written to the value store. The file may be valid.
    #[error(transparent)]
    Value(#[from] ValueError),
    /// The rows exceed the caller's memory limit, which is given in bytes. The file may be valid.
    #[error("the snapshot needs more than {0} bytes of memory")]
    TooLarge(u64),
}

impl ArchiveError {
    pub(crate) fn content(reason: impl std::fmt::Display) -> Self {
        Self::Content(format!("{reason}"))
    }
}

impl From<SnapshotError> for ArchiveError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Value(error) => Self::Value(error),
            SnapshotError::TooLarge { limit_bytes } => Self::TooLarge(limit_bytes),
            error => Self::Content(error.to_string()),
        }
    }
}
