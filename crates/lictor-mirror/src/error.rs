//! The errors of a `lictor mirror` run and of its individual sync steps.

use std::io;

use hyper::StatusCode;
use lictor_client::{ClientError, os_error};

/// The reason a mirror run failed. Each message is a complete line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// The source and target addresses lead to the same cluster.
    #[error("Error! The source and the target are the same cluster")]
    SameCluster,
    /// The target cluster would expose data that the source cluster protects.
    #[error(
        "Error! The target has weaker access control than the source: {reason}. Secure the target, or use \
         -allow-weaker-acls to copy the data anyway"
    )]
    WeakerAccessControl {
        /// The setting or permission in which the target is weaker.
        reason: String,
    },
    /// The target is a secondary datacenter. It would forward the mirrored ACL objects to its primary, and overwrite
    /// the objects there.
    #[error(
        "Error! The target is a secondary datacenter, which replicates its ACLs from {primary}. Mirror the tokens into \
         that datacenter, and use -force with an -include that lacks them here"
    )]
    SecondaryTarget {
        /// The name of the target's primary datacenter.
        primary: String,
    },
    /// An excluded prefix covers the whole mirrored prefix, so there are no keys to copy.
    #[error("Error! Nothing to copy: the entire mirrored prefix is under the excluded prefix {excluded:?}")]
    NothingToCopy {
        /// The excluded prefix.
        excluded: String,
    },
    /// Another mirror process is already proxying API clients for the same target cluster.
    #[error(
        "Error! Another mirror is proxying clients at {address}, and starting this one would stop \
         its replication. To replace that `lictor mirror` process, start this mirror with -listen, \
         or use -force without -switch"
    )]
    OtherProxy {
        /// The address of the other mirror's proxy.
        address: String,
    },
    /// This mirror's target prefix is inside that of another active mirror, which would delete the copied
    /// keys.
    #[error(
        "Error! A mirror of {from} writes to {outer_prefix:?} and would delete the keys under {prefix:?}. \
         Cut that mirror over with -switch first, or restart it with -exclude={exclude}"
    )]
    EnclosingMirror {
        /// The address of the other mirror's source.
        from: String,
        /// The other mirror's target prefix.
        outer_prefix: String,
        /// This mirror's target prefix.
        prefix: String,
        /// The source prefix that the other mirror would have to exclude.
        exclude: String,
    },
    /// The migration to the target cluster has already been completed (cut over), so the target may have
    /// newer data than the source.
    #[error(
        "Error! The target was cut over at index {index} and is now independent. Use -force to make it a \
         copy of {from} again, which discards all writes since the cutover"
    )]
    AlreadyCutOver {
        /// The source cluster's KV index at the time of the cutover.
        index: u64,
        /// The address of the source.
        from: String,
    },
    /// The target cluster already mirrors a different source cluster or prefix.
    #[error(
        "Error! The target already mirrors {saved_from} (prefix {saved_prefix:?}). Use -force to make it a \
         copy of {from} (prefix {prefix:?}) instead"
    )]
    DifferentSource {
        /// The source address that an earlier mirror run saved in the target cluster.
        saved_from: String,
        /// The source prefix that an earlier mirror run saved in the target cluster.
        saved_prefix: String,
        /// The requested source address.
        from: String,
        /// The requested source prefix.
        prefix: String,
    },
    /// The target cluster already has keys under the target prefix that no mirror wrote.
    #[error(
        "Error! The target already has keys under the prefix, such as {key:?}, and mirroring would delete \
         those that the source lacks. Use a different -to-prefix, or -force to proceed (preview with \
         -force -dry-run)"
    )]
    TargetNotEmpty {
        /// The first key or key prefix that already exists in the target cluster.
        key: String,
    },
    /// The proxy or the metrics server failed to bind its address.
    #[error("Error! Failed to listen on {address}: {}", os_error(cause))]
    Listen {
        /// The requested address.
        address: String,
        /// The I/O error.
        cause: io::Error,
    },
    /// The mirror process that proxies API clients (`-listen`) did not acknowledge a cutover request in time.
    #[error(
        "Error! Timed out waiting for the mirror at {address} to start the cutover. Check that it is running \
         and has finished the initial copy. If not, restart it with -listen, adding -force if it has stopped \
         replicating"
    )]
    CutoverTimeout {
        /// The proxy address of the unresponsive mirror.
        address: String,
    },
    /// A request to the source or target cluster failed.
    #[error(transparent)]
    Step(#[from] StepError),
    /// A cutover request could not be encoded.
    #[error("Error! Failed to encode the cutover request: {0}")]
    Encode(serde_json::Error),
    /// A method of the [`Console`](crate::Console) failed.
    #[error("Error! Failed to write the output: {0}")]
    Console(#[from] io::Error),
}

/// The reason one sync step of the mirror failed, classified by whether a retry can help.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// A temporary failure, such as a timeout. A retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// The error persists until an operator intervenes.
    #[error("{0}")]
    Permanent(String),
}

impl From<ClientError> for StepError {
    fn from(error: ClientError) -> Self {
        let is_permanent = match &error {
            ClientError::Setup(_) | ClientError::OtherCluster(_) => true,
            ClientError::Status { status, .. } => {
                let is_retryable =
                    [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(status);
                status.is_client_error() && !is_retryable
            }
            // An undecodable response may be a proxy's error page, so treat it as transient.
            ClientError::Transport { .. } | ClientError::NoAgent(_) | ClientError::InvalidResponse(_) => {
                false
            }
        };
        let text = error.to_string();
        if is_permanent {
            Self::Permanent(text)
        } else {
            Self::Transient(text)
        }
    }
}
