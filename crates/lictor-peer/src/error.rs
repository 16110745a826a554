//! Error types of the transport, grouped by whether the caller may retry.

use std::io;

use crate::security::SecurityMode;

/// The reason why [`Handler::admit`](crate::Handler::admit) rejected a peer. Both sides log the message.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    /// The receiving server is shutting down.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// The receiver is a client agent, which accepts no peers.
    #[error("this is a client agent, not a server")]
    NotAServer,
    /// The peer, whose node name is given, has the name or Raft ID of the receiving server.
    #[error("node name conflict: the server that received the connection is also named {0}")]
    NameConflict(String),
    /// The peer, whose node name is given, has a client agent's certificate and a server's Raft ID.
    #[error("node {0} has a client agent certificate, but presents the Raft ID of a server")]
    ImpersonatesServer(String),
    /// The cluster cannot accept the peer, for example because its version is too old. The message must be a
    /// single line.
    #[error(transparent)]
    Incompatible(Box<dyn std::error::Error + Send + Sync>),
}

/// The reason why a Raft message was dropped instead of queued. The caller reports the peer as unreachable,
/// and Raft retransmits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RaftSendError {
    /// No address is registered for the peer.
    #[error("no address is known for the peer")]
    UnknownPeer,
    /// The peer is currently disconnected.
    #[error("the peer is not connected")]
    Unreachable,
    /// The queue of outbound Raft messages for the peer is full.
    #[error("the send queue for the peer is full")]
    QueueFull,
    /// The message exceeds [`Limits::raft_message_max_bytes`](crate::Limits::raft_message_max_bytes).
    #[error("the Raft message exceeds the size limit")]
    TooLarge,
}

/// The reason why an RPC returned no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The peer did not process the request and never will. It is safe to retry, on the same peer or another.
    #[error("RPC not sent: {0}")]
    NotSent(#[from] NotSentReason),
    /// The peer may have processed the request. Retry only if the request is idempotent.
    #[error("RPC outcome unknown: {0}")]
    OutcomeUnknown(#[from] ResponseLost),
}

/// The reason why an RPC or a bulk stream could not be started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSentReason {
    /// No address is registered for the peer, or the peer was removed before the request was sent.
    #[error("no address is known for the peer")]
    UnknownPeer,
    /// There is no connection to the peer. Contains the reason.
    #[error("{0}")]
    Unreachable(String),
    /// This server or the peer rejected the connection handshake. Contains the reason.
    #[error("{0}")]
    Rejected(String),
    /// The dialed address is this server's own, so the server connected to itself.
    #[error("failed to connect to peer: the dialed address is this server's own address")]
    SelfConnection,
    /// This server's send queue for the peer is full, or the peer has reached its limit of concurrent RPCs.
    #[error("too many RPCs to the peer are pending")]
    Busy,
    /// The request body or stream header exceeds the size limit.
    #[error("request size of {len_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    TooLarge {
        /// The size of the request body or stream header, in bytes.
        len_bytes: usize,
        /// The maximum allowed size.
        max_bytes: usize,
    },
    /// The deadline expired before the request was sent.
    #[error("timeout before the request could be sent")]
    Timeout,
}

/// The reason why a request that was sent got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResponseLost {
    /// The connection closed before the response arrived. Contains the reason.
    #[error("connection lost: {0}")]
    Connection(String),
    /// The deadline expired while waiting for the response.
    #[error("timeout while waiting for the response")]
    Timeout,
    /// The peer processed the request, but its response exceeds the size limit.
    #[error("the RPC response exceeds the size limit")]
    ResponseTooLarge,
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
    PersistFailed(#[source] io::Error),
    /// A certificate, a private key or a CA file cannot be used.
    #[error(transparent)]
    File(#[from] lictor_net::tls::CertificateFileError),
    /// The certificate is not valid for this node's role, datacenter or domain.
    #[error("the certificate is not valid for a server of this cluster: {0}")]
    Certificate(String),
    /// Peers or clients would reject the certificate, or a file that the running settings need is missing.
    #[error("{0}")]
    Unusable(String),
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
    UnknownProtocol,
    #[error("{0}")]
    Tls(String),
    /// The peer needs or prefers this stronger mode, in which this agent can dial it again.
    #[error("the peer expects {0}")]
    StrongerMode(SecurityMode),
    /// This server rejected the peer.
    #[error("{0}")]
    RejectedLocally(String),
    /// The peer rejected this server.
    #[error("rejected by peer: {0}")]
    RejectedByPeer(String),
    #[error("failed to connect to peer: the dialed address is this server's own address")]
    SelfConnection,
}

impl From<HandshakeError> for NotSentReason {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::SelfConnection => Self::SelfConnection,
            HandshakeError::RejectedLocally(_)
            | HandshakeError::RejectedByPeer(_)
            | HandshakeError::Tls(_) => Self::Rejected(error.to_string()),
            _ => Self::Unreachable(error.to_string()),
        }
    }
}
