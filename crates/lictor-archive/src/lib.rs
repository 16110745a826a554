//! Reads and writes the snapshot files that `/v1/snapshot` saves and restores. All I/O in this crate is
//! blocking, and the crate does not depend on HTTP, Raft or the data directory.
//!
//! ```text
//! State ──SnapshotWriter::new──> length ──SnapshotWriter::write_to──> .tar.gz   meta.json  state.bin  SHA256SUMS
//! .tar.gz ──read──> SnapshotContents: the state, and counts of skipped records
//! .tar.gz ──inspect──> SnapshotStats: counts and sizes, without keeping rows
//! .tar.gz, log ──replay──> SnapshotWriter: the state at a later point in time
//! SnapshotContents ──ConsulExport──> .tar.gz that Consul can restore
//! ```
//!
//! The container format is Consul's: a gzip-compressed tar archive of three files, in this order.
//!
//! | file | contents |
//! |---|---|
//! | `meta.json` | the index and term of the snapshot: [`SnapshotMetadata`] |
//! | `state.bin` | a `MessagePack` map with `LastIndex`, then records of a type byte and a `MessagePack` value |
//! | `SHA256SUMS` | the SHA-256 checksums of the other two files, in `sha256sum` format |
//!
//! All of Lictor's records have type 200. They are binary strings that concatenate to one
//! [`lictor_state::snapshot`] stream. Tools written for Consul snapshots can therefore parse the file and
//! read its index. Lictor writes version 2 to `meta.json`, so that Consul refuses to restore the file.
//!
//! A Consul snapshot has version 1 and one record type per kind of row. Keys, sessions, the catalog, prepared
//! queries and ACL objects are imported. Other record types are counted and skipped.
//!
//! A snapshot file is read in a single pass, with bounded memory in addition to the rows. Large values can
//! go to a value store or a temporary file ([`spill_to`]) as they arrive. No result is returned until all checksums
//! have been verified.

pub mod backup_log;
mod consul;
mod error;
mod inspect;
mod log_replay;
mod msgpack;
mod snapshot_metadata;
mod snapshot_reader;
mod snapshot_writer;
mod spill_file;
mod tar_container;

pub use consul::ConsulExport;
pub use error::ArchiveError;
pub use inspect::{KvBreakdownOptions, RecordStats, SnapshotStats, inspect};
pub use log_replay::{ReplayError, RestorePoint, RestoreTarget, replay};
pub use snapshot_metadata::{SnapshotMetadata, SnapshotServer};
pub use snapshot_reader::{SnapshotContents, read, read_with};
pub use snapshot_writer::SnapshotWriter;
pub use spill_file::spill_to;

/// Record type byte of Lictor's own records in `state.bin`.
const LICTOR_RECORD: u8 = 200;
