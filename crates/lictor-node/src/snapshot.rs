//! Snapshots of the state: Raft snapshots for lagging followers (`raft_snapshot`), the operator's snapshot
//! files (`restore`), and the log stream that continues a saved snapshot (`log_tail`).

pub(crate) mod log_tail;
pub(crate) mod raft_snapshot;
pub(crate) mod restore;
pub(crate) mod restore_error;
pub(crate) mod restore_transfer;
pub(crate) mod staging;
