//! Why a data directory cannot be used. Each text is one line that says what to do.

use std::path::PathBuf;

/// Why a data directory, or the state in it, cannot be opened. What is on the disk is left as it is.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// Written by a build with another data format.
    #[error(
        "data directory {path}: unsupported data format {found} (this build supports format \
         {expected}); run the Lictor version that wrote it, or choose another -data-dir"
    )]
    OtherVersion {
        /// The directory.
        path: PathBuf,
        /// The format on the disk.
        found: String,
        /// The format of this build.
        expected: u32,
    },
    /// It holds something that this release does not know.
    #[error(
        "data directory {path}: written by {found}, but this is version {ours}; upgrade to the \
         version that wrote it or a newer one. No data was modified"
    )]
    LaterRelease {
        /// The directory.
        path: PathBuf,
        /// Who wrote it, as far as it says so.
        found: String,
        /// This build's release.
        ours: &'static str,
    },
    /// Another process has it.
    #[error(
        "data directory {path}: in use by another process; stop that process, or choose another -data-dir"
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It is not there, or empty.
    #[error("data directory {path}: does not exist or contains no Lictor data")]
    Unused {
        /// The directory.
        path: PathBuf,
    },
    /// It holds something else.
    #[error(
        "data directory {path}: not empty and not written by Lictor (found {found}); choose an empty \
         or new -data-dir"
    )]
    NotOurs {
        /// The directory.
        path: PathBuf,
        /// The first thing found in it.
        found: String,
    },
    /// The operating system refuses.
    #[error("data directory {path}: {cause}; check the directory's owner, permissions and disk")]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// Why; part of the text, so not told again as a source.
        cause: std::io::Error,
    },
    /// What is there is not what was written.
    #[error(
        "data directory {path}: corrupt ({what}); no data was modified. Move the directory aside and \
         keep it, then let the server resync from other servers, or restore a backup with `lictor \
         snapshot restore`"
    )]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What was found.
        what: String,
    },
}
