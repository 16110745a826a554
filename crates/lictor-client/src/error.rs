//! The errors of requests and connections.

use std::io;
use std::path::PathBuf;

use hyper::StatusCode;
use hyper::header::InvalidHeaderValue;
use hyper::http::uri::InvalidUri;
use rustls::pki_types::InvalidDnsNameError;

/// The error of an API request. Messages follow those of Consul's client, because scripts match on them.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// An option, environment variable or file is invalid.
    #[error("{0}")]
    Setup(String),
    /// The server was unreachable or the connection failed.
    #[error("{method} \"{url}\": {reason}")]
    Transport {
        /// The HTTP method, capitalized as in Go's client errors (`Get`, `Put`).
        method: String,
        /// The full request URL.
        url: String,
        /// The cause of the failure.
        reason: String,
        /// Whether the request may have reached the server.
        was_sent: bool,
    },
    /// This address leads to a different cluster than the address that responded first. The request was not sent.
    #[error("the addresses belong to different clusters: {0} is not part of the one that responded first")]
    OtherCluster(String),
    /// None of several addresses can be used. Holds the reason for each. The request was not sent.
    #[error("none of the addresses can be used: {}", .0.join("; "))]
    NoAgent(Vec<String>),
    /// The server responded with an error status.
    #[error("Unexpected response code: {} ({body})", status.as_u16())]
    Status {
        /// The response status.
        status: StatusCode,
        /// The response body.
        body: String,
    },
    /// The response is malformed or incomplete.
    #[error("Unexpected response: {0}")]
    InvalidResponse(String),
}

impl ClientError {
    pub(crate) fn from_status(status: StatusCode, body: &[u8]) -> Self {
        Self::Status {
            status,
            body: String::from_utf8_lossy(body).trim().to_owned(),
        }
    }

    /// Returns whether a retry may succeed: the server was unreachable or responded with a 5xx status.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Transport { .. } | Self::NoAgent(_) => true,
            Self::Status { status, .. } => status.is_server_error(),
            Self::Setup(_) | Self::OtherCluster(_) | Self::InvalidResponse(_) => false,
        }
    }

    /// Returns whether a write that failed with this error may have been applied. Read the key before you repeat such a write.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Transport { was_sent, .. } => *was_sent,
            Self::Status { status, .. } => status.is_server_error(),
            Self::InvalidResponse(_) => true,
            Self::Setup(_) | Self::OtherCluster(_) | Self::NoAgent(_) => false,
        }
    }

    /// Returns whether the error [is retryable](Self::is_retryable), or the server is at a limit (status 429).
    pub fn is_transient(&self) -> bool {
        self.is_retryable()
            || matches!(self, Self::Status { status, .. } if *status == StatusCode::TOO_MANY_REQUESTS)
    }
}

/// A failure to connect to a server or to exchange a request with it. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Connecting to a Unix socket failed.
    #[error("dial unix {}: connect: {}", path.display(), os_error(cause))]
    ConnectUnix {
        /// The path of the socket.
        path: PathBuf,
        /// The I/O error.
        cause: io::Error,
    },
    /// Connecting over TCP failed.
    #[error("dial tcp {host}:{port}: connect: {}", os_error(cause))]
    ConnectTcp {
        /// The server's host name or IP address.
        host: String,
        /// The server's port.
        port: u16,
        /// The I/O error.
        cause: io::Error,
    },
    /// The connection was not established before the connect timeout.
    #[error("connect: connection timed out")]
    ConnectTimeout,
    /// The name to verify the server's certificate against is neither a DNS name nor an IP address.
    #[error("invalid TLS server name {name:?}: {cause}")]
    InvalidServerName {
        /// The invalid name.
        name: String,
        /// The parse error.
        cause: InvalidDnsNameError,
    },
    /// The TLS handshake failed.
    #[error("tls: {0}")]
    Tls(io::Error),
    /// The server responded to the TLS handshake with something else, such as a plain HTTP response.
    #[error(
        "tls: the response is not TLS; either this is not an HTTPS port, or the server is at a connection limit"
    )]
    NotTls,
    /// The path of a forwarded request is invalid after the base path is prepended.
    #[error("invalid request path {target}: {cause}")]
    InvalidPath {
        /// The invalid path and query.
        target: String,
        /// The parse error.
        cause: InvalidUri,
    },
    /// The server's address is not a valid `Host` header.
    #[error("invalid Host header {host}: {cause}")]
    InvalidHost {
        /// The invalid header value.
        host: String,
        /// The parse error.
        cause: InvalidHeaderValue,
    },
    /// The client has several addresses, and the agent at this one did not report its cluster. Holds the reason.
    #[error("failed to identify the cluster: {0}")]
    Unidentified(String),
    /// The client has several addresses, and this one leads to a different cluster than the one that responded first.
    #[error("the address belongs to another cluster")]
    OtherCluster,
    /// The HTTP exchange failed. The request may have reached the server.
    #[error("{}", http_error(.0))]
    Http(hyper::Error),
}

/// Describes a failed exchange. hyper's own text for a timeout or a reset is only `connection error`.
pub(crate) fn http_error(error: &hyper::Error) -> String {
    match std::error::Error::source(error).and_then(|cause| cause.downcast_ref()) {
        Some(cause) => format!("{error}: {}", os_error(cause)),
        None => error.to_string(),
    }
}

/// Formats an OS error as Go does: starting in lower case and without the error number.
pub fn os_error(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    chars
        .next()
        .map(|first| first.to_ascii_lowercase())
        .into_iter()
        .chain(chars)
        .collect()
}
