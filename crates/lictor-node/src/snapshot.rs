//! Snapshots of the state: Raft snapshots for lagging followers (`raft_snapshot`), the operator's snapshot
//! files (`restore`), and the Raft log stream for continuous backup after a saved snapshot
//! (`backup_log_stream`).

pub(crate) mod backup_log_stream;
pub(crate) mod backup_progress;
pub(crate) mod raft_snapshot;
pub(crate) mod restore;
pub(crate) mod restore_error;
pub(crate) mod restore_transfer;
pub(crate) mod staging_dir;
