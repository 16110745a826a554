//! Configuration errors. Each message is one line that names the location and, where possible, the remedy.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use lictor_hcl::Position;

/// The location of a setting: a file or flag, and a position within it.
#[derive(Debug, Clone)]
pub struct SourceLocation {
    /// The file path or flag name.
    pub origin: Arc<str>,
    /// The line and column, if the source was parsed from text.
    pub position: Option<Position>,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin)?;
        match self.position {
            Some(Position { line, column }) => write!(f, ": line {line}, column {column}"),
            None => Ok(()),
        }
    }
}

/// An error in the configuration. The message is written for the operator.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file or directory could not be read.
    #[error("failed to read {path}: {cause}")]
    Read {
        /// The path of the file or directory.
        path: PathBuf,
        /// The I/O error. It is included in the message, so it is not also exposed as the error's source.
        cause: std::io::Error,
    },
    /// A configuration file exceeds the size limit.
    #[error("configuration file {path} is too large: {bytes} bytes, limit {limit}")]
    TooLarge {
        /// The path of the file.
        path: PathBuf,
        /// The size of the file in bytes.
        bytes: u64,
        /// The size limit in bytes.
        limit: u64,
    },
    /// A setting at a known location in a file or flag is invalid.
    #[error("{location}: {message}")]
    InvalidAt {
        /// The location of the setting.
        location: SourceLocation,
        /// A description of the problem.
        message: String,
    },
    /// A value or a combination of values is invalid. If the error concerns one key, the message starts with
    /// that key's name.
    #[error("{0}")]
    Invalid(String),
}
