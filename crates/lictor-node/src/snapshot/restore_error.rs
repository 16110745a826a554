//! The error of a snapshot restore.

use std::io;

use lictor_archive::ArchiveError;
use lictor_core::ProposeError;
use lictor_state::ValueError;

/// The reason why a snapshot restore failed. The state is unchanged, except after [`RestoreError::Propose`]
/// with an unknown outcome.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The file is not a snapshot or is corrupt.
    #[error(transparent)]
    Invalid(ArchiveError),
    /// The file could not be stored in the staging directory.
    #[error("failed to stage snapshot file: {0}")]
    Staging(#[from] io::Error),
    /// The snapshot's values could not be written to the value store.
    #[error("failed to load snapshot: {0}")]
    Value(#[source] ValueError),
    /// The leader rejected the snapshot, or it could not be staged on a quorum.
    #[error("{0}")]
    Leader(String),
    /// The restore entry could not be committed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl From<ArchiveError> for RestoreError {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Value(error) => Self::Value(error),
            error => Self::Invalid(error),
        }
    }
}
