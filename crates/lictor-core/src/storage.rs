//! The interfaces to durable storage. `lictor-store` implements them on disk, and `lictor-node` calls them.
//! The Raft log has its own interface, [`lictor_raft::LogStore`].

use std::io;
use std::sync::Arc;

use lictor_proto::LogIndex;
use lictor_proto::v1::{BootstrapRecord, MetaRow};
use lictor_state::{RowWrite, State, ValueError, ValueStore};

use crate::DiskUsage;

/// The changes from one batch of applied log entries, to be written to the checkpoint (the on-disk copy of
/// the state).
#[derive(Debug)]
pub struct WriteSet {
    /// State metadata, such as the applied index, after the batch. Fields that the state machine does not
    /// track are empty.
    pub meta: MetaRow,
    /// The encoded [`crate::ClusterMembership`], if it changed.
    pub members: Option<Vec<u8>>,
    /// Row changes, in the order in which they were applied.
    pub writes: Vec<RowWrite>,
}

/// The reason why an operation on a [`CheckpointStore`] failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CheckpointError {
    /// The disk is full. No data is lost, because the Raft log still has the entries, and the call can be
    /// retried.
    #[error("{0}")]
    Full(String),
    /// The checkpoint may be corrupt. The process must exit and recover from the Raft log.
    #[error("{0}")]
    Failed(String),
}

impl From<ValueError> for CheckpointError {
    fn from(error: ValueError) -> Self {
        match error {
            ValueError::DiskFull(_) => Self::Full(error.to_string()),
            ValueError::Corrupt(_) | ValueError::Read(_) | ValueError::Write(_) => {
                Self::Failed(error.to_string())
            }
        }
    }
}

/// Stores the checkpoint, the on-disk copy of the state machine. The rows of a [`WriteSet`] and its applied
/// index become durable atomically.
pub trait CheckpointStore: Send + 'static {
    /// Writes a batch of row changes. It need not be durable until the next [`Self::flush`].
    ///
    /// # Errors
    ///
    /// Returns [`CheckpointError::Full`] if the disk is full, and [`CheckpointError::Failed`] on any other
    /// failure.
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError>;

    /// Replaces the whole checkpoint with `state`, durably and atomically. Keeps the current membership if
    /// `members` is `None`. Returns the durable applied index.
    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError>;

    /// Makes all written batches durable. Returns the applied index that is guaranteed to survive a restart.
    fn flush(&mut self) -> Result<LogIndex, CheckpointError>;

    /// Returns the store for large values, or `None` if they stay in memory. The caller makes a value durable there
    /// before it passes a row with that value to [`Self::write`] or [`Self::install`].
    fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
        None
    }

    /// Returns the file system that holds the data directory, or `None` if the store uses no disk.
    fn volume(&self) -> Option<Arc<dyn Volume>> {
        None
    }

    /// Returns the size of the checkpoint's files, including overwritten and deleted rows that are still stored.
    fn size_bytes(&self) -> u64 {
        0
    }

    /// Suspends or resumes background work that needs temporary disk space.
    fn conserve_space(&mut self, _is_conserving: bool) -> Result<(), CheckpointError> {
        Ok(())
    }

    /// Frees the space of overwritten and deleted rows that have been flushed, as far as that is possible within
    /// [`DiskUsage::workspace_bytes`]. Called only while [`Self::conserve_space`] is in effect.
    fn reclaim_space(&mut self, _usage: &DiskUsage) {}
}

/// The file system that holds the data directory.
pub trait Volume: std::fmt::Debug + Send + Sync {
    /// Returns the total and free space and the size of the ballast file. The other fields are 0.
    fn usage(&self) -> io::Result<DiskUsage>;

    /// Allocates the ballast file, which holds space for the time when the disk is full, or releases it if
    /// `bytes` is 0.
    fn set_ballast(&self, bytes: u64) -> io::Result<()>;
}

/// Durable storage for the bootstrap record, which holds the cluster ID and the initial members that this
/// server agreed to.
pub trait BootstrapStore: Send + Sync + 'static {
    /// Returns the record that was saved last, if any.
    fn load(&self) -> io::Result<Option<BootstrapRecord>>;

    /// Saves the record, or clears it if `None`. The change is durable when this returns.
    fn save(&self, record: Option<&BootstrapRecord>) -> io::Result<()>;
}
