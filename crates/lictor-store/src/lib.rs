//! Lictor's on-disk storage: the data directory, the Raft log, the checkpoint of the state and large values.
//!
//! This is the only crate that depends on RocksDB, and it exposes no RocksDB types. It contains no policy:
//! `lictor-raft` decides which writes must be durable before they are acknowledged, and `lictor-node` decides
//! when to flush the checkpoint.
//!
//! ```text
//! log thread ─────────> log::RocksLog   one batch and one fsync for all queued writes    DIR/raft
//! checkpoint thread ──> StateStore      no WAL; atomic flush with the applied index      DIR/state
//! any thread ─────────> RocksValueStore no WAL; blob files behind one cache              DIR/values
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
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod small_disk_test;
#[cfg(feature = "rocksdb")]
mod values;
#[cfg(feature = "rocksdb")]
mod verification;
#[cfg(feature = "rocksdb")]
mod version_check;
#[cfg(feature = "rocksdb")]
mod volume;
#[cfg(feature = "rocksdb")]
mod write_stall;

#[cfg(feature = "rocksdb")]
pub use checkpoint::{OpenedState, StateStore};
#[cfg(feature = "rocksdb")]
pub use corruption::set_corruption_handler;
pub use data_dir::{BootstrapFile, DataDir, DirIdentity, FORMAT, KeyringFile};
pub use error::StoreError;
#[cfg(feature = "rocksdb")]
pub use quorum_recovery::{RecoverError, SurvivingServer};
pub use read_watermark_file::WatermarkFile;
#[cfg(feature = "rocksdb")]
pub use values::{RocksValueStore, ValueOptions};
#[cfg(feature = "rocksdb")]
pub use verification::VerifiedState;

/// Returns the error that has made a database without a WAL read-only, if there is one. Must precede every flush.
///
/// A read-only database rejects a flush too, but first queues it, and then takes a second to discard it. RocksDB
/// resumes only once that queue is empty, so retried flushes would keep the database read-only forever.
#[cfg(feature = "rocksdb")]
fn check_writable<T: rocksdb::ThreadMode>(db: &rocksdb::DBWithThreadMode<T>) -> Result<(), rocksdb::Error> {
    write_stall::write_without_wal(db, rocksdb::WriteBatch::default)
}

/// The size from which RocksDB may replace a manifest with a compact one. It waits longer if the database has many files.
///
/// Each flush and compaction appends to the manifest, and a start reads all of it. With RocksDB's default of 1 GiB, the
/// manifest of a small but busy checkpoint would grow for months.
#[cfg(feature = "rocksdb")]
const MANIFEST_ROLL_BYTES: usize = 1 << 20;

/// Returns the options that all RocksDB databases start from.
#[cfg(feature = "rocksdb")]
fn base_options() -> rocksdb::Options {
    // By default, RocksDB allocates up to 70 MB for a file before writing to it, however little it then writes.
    // The `rocksdb` crate has no setter for this option.
    let parsed = rocksdb::Options::default().get_options_from_string("allow_fallocate=false");
    let mut options = parsed.unwrap_or_default();
    options.create_if_missing(true);
    options.set_paranoid_checks(true);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options.set_max_background_jobs(2);
    // 36 level-0 files is the default at which RocksDB stops writes.
    write_stall::stop_at(&mut options, 36);
    options.set_stats_dump_period_sec(0);
    options.set_keep_log_file_num(2);
    options.set_max_manifest_file_size(MANIFEST_ROLL_BYTES);
    options.set_log_level(rocksdb::LogLevel::Warn);
    options
}
