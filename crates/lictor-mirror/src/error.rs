//! The errors of a mirror run and of its individual steps.

use std::io;

use hyper::StatusCode;
use lictor_client::{ClientError, DecodeValueError, os_error};

/// The reason a mirror run failed. Each message is a complete line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// Both addresses lead to the same cluster.
    #[error("Error! The source and the target are the same cluster")]
    SameCluster,
    /// An exclusion covers the whole mirrored prefix.
    #[error("Error! Nothing to copy: the entire mirrored prefix is under the excluded prefix {excluded:?}")]
    NothingToCopy {
        /// The excluded prefix.
        excluded: String,
    },
    /// Another mirror is proxying clients for the same target.
    #[error(
        "Error! Another mirror is proxying clients at {address}, and starting this one would stop its \
         replication. To replace it, start this mirror with -listen, or use -force without -switch"
    )]
    OtherProxy {
        /// The address of the other mirror's proxy.
        address: String,
    },
    /// The target prefix is inside the target prefix of another active mirror.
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
    /// The target has been cut over and may have newer data than the source.
    #[error(
        "Error! The target was cut over at index {index} and is now independent. Use -force to make it a \
         copy of {from} again, which discards all writes since the cutover"
    )]
    AlreadyCutOver {
        /// The source's index at the cutover.
        index: u64,
        /// The address of the source.
        from: String,
    },
    /// The target is a copy of another source or prefix.
    #[error(
        "Error! The target already mirrors {saved_from} (prefix {saved_prefix:?}). Use -force to make it a \
         copy of {from} (prefix {prefix:?}) instead"
    )]
    DifferentSource {
        /// The source address that is saved in the target.
        saved_from: String,
        /// The source prefix that is saved in the target.
        saved_prefix: String,
        /// The requested source address.
        from: String,
        /// The requested source prefix.
        prefix: String,
    },
    /// The target has keys that no mirror wrote.
    #[error(
        "Error! The target already has keys under the prefix, such as {key:?}, and mirroring would delete \
         those that the source lacks. Use a different -to-prefix, or -force to proceed (preview with \
         -force -dry-run)"
    )]
    TargetNotEmpty {
        /// The first such key or key prefix.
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
    /// The proxying mirror did not acknowledge a cutover request.
    #[error(
        "Error! Timed out waiting for the mirror at {address} to start the cutover. Check that it is running \
         and has finished the initial copy. If not, restart it with -listen, adding -force if it has stopped \
         replicating"
    )]
    CutoverTimeout {
        /// The address of that mirror's proxy.
        address: String,
    },
    /// A request to the source or the target failed.
    #[error(transparent)]
    Step(#[from] StepError),
    /// The value of a mirror's state key could not be decoded.
    #[error(transparent)]
    InvalidValue(#[from] DecodeValueError),
    /// A cutover request could not be encoded.
    #[error("Error! {0}")]
    Encode(serde_json::Error),
    /// A method of the [`Console`](crate::Console) failed.
    #[error("Error! Failed to write the output: {0}")]
    Console(#[from] io::Error),
}

/// The reason a mirror step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// A retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// The error persists until an operator intervenes.
    #[error("{0}")]
    Permanent(String),
}

impl From<ClientError> for StepError {
    fn from(error: ClientError) -> Self {
        let is_permanent = match &error {
            ClientError::Setup(_) => true,
            ClientError::Status { status, .. } => {
                let is_retryable =
                    [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(status);
                status.is_client_error() && !is_retryable
            }
            // An undecodable response may be a proxy's error page, so treat it as transient.
            ClientError::Transport { .. } | ClientError::InvalidResponse(_) => false,
        };
        let text = error.to_string();
        if is_permanent {
            Self::Permanent(text)
        } else {
            Self::Transient(text)
        }
    }
}
