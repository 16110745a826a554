//! Error types of the transport, grouped by whether the caller may retry.

use std::io;

/// The reason why a Raft message was dropped instead of queued. The caller reports the peer as unreachable,
/// and Raft retransmits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Dropped {
    /// No address is registered for the peer.
    #[error("no address is known for the peer")]
    UnknownPeer,
    /// The peer is currently disconnected.
    #[error("the peer is not connected")]
    Unreachable,
    /// The send queue has reached its limit.
    #[error("the send queue for the peer is full")]
    Full,
    /// The message exceeds [`Limits::raft_message_max_bytes`](crate::Limits::raft_message_max_bytes).
    #[error("the Raft message exceeds the size limit")]
    TooLarge,
}

/// The reason why an RPC returned no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The peer did not process the request and never will. It is safe to retry, on the same peer or another.
    #[error("RPC not sent: {0}")]
    NotSent(#[from] NotSent),
    /// The peer may have processed the request. Retry only if the request is idempotent.
    #[error("RPC outcome unknown: {0}")]
    OutcomeUnknown(#[from] Lost),
}

/// The reason why an RPC or a bulk stream could not be started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// No address is registered for the peer, or the peer was removed before the request was sent.
    #[error("no address is known for the peer")]
    UnknownPeer,
    /// There is no connection to the peer. Contains the reason.
    #[error("{0}")]
    Unreachable(String),
    /// One side rejected the handshake. Contains the reason.
    #[error("{0}")]
    Refused(String),
    /// The address belongs to this server.
    #[error("the address belongs to this server")]
    Itself,
    /// The local queue is full, or the peer has reached its limit of concurrent RPCs.
    #[error("too many pending RPCs")]
    Busy,
    /// The request body or stream header exceeds the size limit.
    #[error("request size of {len_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    TooLarge {
        /// The actual size.
        len_bytes: usize,
        /// The maximum allowed size.
        max_bytes: usize,
    },
    /// The deadline expired before the request was sent.
    #[error("timeout before the request could be sent")]
    Deadline,
}

/// The reason why a request that was sent got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Lost {
    /// The connection closed. Contains the reason.
    #[error("connection lost: {0}")]
    Connection(String),
    /// The deadline expired while waiting for the response.
    #[error("timeout while waiting for the response")]
    Deadline,
    /// The peer processed the request, but its response exceeds the size limit.
    #[error("the RPC response exceeds the size limit")]
    AnswerTooLarge,
}

/// An invalid cluster key, keyring or certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecurityError {
    /// The cluster key is too short to resist guessing.
    #[error("cluster key must be at least {min_bytes} bytes long, but has {len_bytes} bytes")]
    ShortKey {
        /// The actual key length.
        len_bytes: usize,
        /// The minimum key length.
        min_bytes: usize,
    },
    /// The keyring is empty or has too many keys.
    #[error("the keyring must contain between 1 and {max} keys")]
    KeyCount {
        /// The maximum number of keys.
        max: usize,
    },
    /// The modified keyring could not be persisted. The keys in use are unchanged.
    #[error("failed to persist the keyring: {0}")]
    NotKept(#[source] io::Error),
    /// A PEM input lacks a required item.
    #[error("no PEM {wanted} found in {place}")]
    Pem {
        /// The missing item, such as "certificate".
        wanted: &'static str,
        /// A description of the input, such as "the key file".
        place: &'static str,
    },
    /// The certificate is not valid for this node's role, datacenter or domain.
    #[error("the certificate is not valid for a server of this cluster: {0}")]
    Certificate(String),
    /// The TLS library rejected the keys or certificates.
    #[error("invalid TLS configuration: {0}")]
    Tls(#[from] rustls::Error),
}

/// The reason why a connection could not be established, worded for the logs of both sides.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("timeout during the peer handshake")]
    Timeout,
    #[error("the remote endpoint does not speak Lictor's peer protocol")]
    NotAPeer,
    #[error("{0}")]
    Tls(String),
    /// This server rejected the peer.
    #[error("{0}")]
    Refusing(String),
    /// The peer rejected this server.
    #[error("rejected by peer: {0}")]
    Refused(String),
    #[error("the address belongs to this server")]
    Itself,
}

impl From<HandshakeError> for NotSent {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Itself => Self::Itself,
            HandshakeError::Refusing(_) | HandshakeError::Refused(_) | HandshakeError::Tls(_) => {
                Self::Refused(error.to_string())
            }
            _ => Self::Unreachable(error.to_string()),
        }
    }
}
