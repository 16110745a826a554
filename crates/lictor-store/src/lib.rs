//! Lictor's on-disk storage: the data directory, the Raft log and the checkpoint of the state.
//!
//! This is the only crate that depends on RocksDB, and it exposes no RocksDB types. It contains no policy:
//! `lictor-raft` decides which writes must be durable before they are acknowledged, and `lictor-node` decides
//! when to flush the checkpoint.
//!
//! ```text
//! log thread ─────────> log::RocksLog   one batch and one fsync for all queued writes    DIR/raft
//! checkpoint thread ──> StateStore      no WAL; atomic flush with the applied index      DIR/state
//! startup ────────────> DataDir         lock, format, identity                           DIR/FORMAT, DIR/LOCK
//! ```

#[cfg(feature = "rocksdb")]
mod checkpoint;
#[cfg(feature = "rocksdb")]
mod corruption;
mod data_dir;
mod error;
#[cfg(feature = "rocksdb")]
pub mod log;
#[cfg(feature = "rocksdb")]
mod quorum_recovery;
mod read_watermark_file;
#[cfg(feature = "rocksdb")]
mod verification;
#[cfg(feature = "rocksdb")]
mod version_check;
#[cfg(feature = "rocksdb")]
mod volume;

#[cfg(feature = "rocksdb")]
pub use checkpoint::{OpenedState, StateStore};
#[cfg(feature = "rocksdb")]
pub use corruption::set_corruption_handler;
pub use data_dir::{BootstrapFile, DataDir, DirIdentity, FORMAT, KeyringFile};
pub use error::StoreError;
#[cfg(feature = "rocksdb")]
pub use quorum_recovery::{RecoverError, SurvivingServer};
pub use read_watermark_file::WatermarkFile;

/// The increment in which RocksDB preallocates its manifest file.
#[cfg(feature = "rocksdb")]
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;
