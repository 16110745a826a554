//! What can be wrong with a configuration, each as one line that names the place and what to do.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use lictor_hcl::Position;

/// Where something is written: in which file or flag, and there.
#[derive(Debug, Clone)]
pub struct Spot {
    /// The file or flag.
    pub origin: Arc<str>,
    /// The place in its text, if that was read here.
    pub at: Option<Position>,
}

impl fmt::Display for Spot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin)?;
        match self.at {
            Some(Position { line, column }) => write!(f, ": line {line}, column {column}"),
            None => Ok(()),
        }
    }
}

/// A configuration that cannot be used. The text is meant for the operator.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file or folder could not be read.
    #[error("failed to read {path}: {cause}")]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// Why not; part of the text, so not told again as a source.
        cause: std::io::Error,
    },
    /// A file is larger than any configuration should be.
    #[error("configuration file {path} is too large: {bytes} bytes, limit {limit}")]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// Its size.
        bytes: u64,
        /// The bound.
        limit: u64,
    },
    /// Something in a file or flag that cannot be as it is written.
    #[error("{spot}: {why}")]
    Written {
        /// Where it is.
        spot: Spot,
        /// What is wrong with it.
        why: String,
    },
    /// A value, or several together, that make no sense. The text begins with the name of the key, if it is about one.
    #[error("{0}")]
    Invalid(String),
}
