//! The settings and the outcome of a mirror run.

use serde::{Deserialize, Serialize};

/// The settings of a mirror run.
#[derive(Debug, Clone)]
pub struct MirrorOptions {
    /// The operation to perform.
    pub mode: Mode,
    /// The prefix of the source keys to copy.
    pub from_prefix: String,
    /// The prefix that replaces `from_prefix` in the target cluster.
    pub to_prefix: String,
    /// Source key prefixes to skip. The corresponding target keys are left unchanged.
    pub exclude: Vec<String>,
    /// The kinds of data to copy in addition to keys.
    pub include: Vec<MirrorDataKind>,
    /// The address on which to serve Prometheus metrics.
    pub metrics_addr: Option<String>,
    /// Whether to overwrite a target cluster that has other keys, mirrors another source or has already been
    /// cut over.
    pub force: bool,
    /// Whether to copy even if the target cluster protects the data less than the source cluster.
    pub allow_weaker_acls: bool,
}

/// The operation that a mirror run performs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// Copy the data and replicate changes until a shutdown is requested.
    Replicate,
    /// Replicate changes, and proxy API requests on this address: to the source cluster until the cutover,
    /// then to the target cluster.
    Proxy(String),
    /// Print the changes that a copy would make.
    DryRun,
    /// Compare the source and target clusters key by key.
    Verify,
    /// Copy the remaining changes and make the target cluster independent of the source cluster.
    Cutover,
}

/// A kind of data that `mirror` can copy in addition to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum MirrorDataKind {
    /// Nodes, services and checks in the catalog.
    Services,
    /// Sessions and their locks, copied at cutover. Implies services, because sessions depend on the catalog.
    Sessions,
    /// Prepared queries.
    Queries,
    /// ACL tokens, policies, roles, auth methods and binding rules.
    Tokens,
    /// Services, sessions, queries and tokens.
    All,
}

/// The result of a mirror run that ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The operation succeeded.
    Success,
    /// The source and target clusters differ, or the requested cutover failed. The details have been printed.
    Failure,
}

impl Outcome {
    pub(crate) fn failure_if(failed: bool) -> Self {
        if failed { Self::Failure } else { Self::Success }
    }
}
