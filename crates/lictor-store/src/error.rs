//! Errors that prevent a data directory from being used. Each message is a single line that suggests a
//! remedy.

use std::path::PathBuf;

/// The error returned when a data directory or its checkpoint cannot be opened. The data on disk is left
/// unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The directory has a data format that this build cannot read.
    #[error(
        "data directory {path}: unsupported data format {found} (this build supports {expected}); no data was \
         modified. Run the Lictor version that wrote it. To move the data of an older version, save a snapshot with \
         it (`lictor snapshot save`), start this version with an empty -data-dir, and restore the snapshot (`lictor \
         snapshot restore`). A client agent needs only an empty -data-dir"
    )]
    UnsupportedFormat {
        /// The path of the data directory.
        path: PathBuf,
        /// The format version found on disk.
        found: String,
        /// The format version that this build supports.
        expected: String,
    },
    /// The directory contains data from a newer build that this build cannot read.
    #[error(
        "data directory {path}: written by {found}, but this is version {current}; upgrade to the \
         version that wrote it or a newer one. No data was modified"
    )]
    NewerVersion {
        /// The path of the data directory.
        path: PathBuf,
        /// A description of the build that wrote the directory, as far as it is known.
        found: String,
        /// The version of this build.
        current: &'static str,
    },
    /// Another process holds the lock on the directory.
    #[error(
        "data directory {path}: in use by another process; stop that process, or choose another -data-dir"
    )]
    InUse {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// The directory does not exist or has never been used by a server.
    #[error("data directory {path}: does not exist or contains no Lictor data")]
    Uninitialized {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// The directory contains the Raft data of a Consul server.
    #[error(
        "data directory {path}: contains Consul's Raft data, which Lictor cannot read; no data was modified. To \
         migrate, save a snapshot while Consul is running (`consul snapshot save all.snap`), stop Consul and move \
         `raft` out of the data directory on every server, start Lictor, and restore the snapshot (`lictor snapshot \
         restore all.snap`). See docs/getting-started/migration.md"
    )]
    ConsulData {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("data directory {path}: {cause}; check the directory's owner, permissions and disk")]
    Io {
        /// The file or directory that could not be accessed.
        path: PathBuf,
        /// The I/O error. It is part of the message, so it is not also exposed as the error's source.
        cause: std::io::Error,
    },
    /// The data on disk is corrupt.
    #[error(
        "data directory {path}: corrupt ({detail}); no data was modified. Move the directory aside and \
         keep it, then let the server rejoin its cluster, or restore a backup with `lictor \
         snapshot restore`"
    )]
    Corrupt {
        /// The corrupt file or directory.
        path: PathBuf,
        /// A description of the corruption.
        detail: String,
    },
}
