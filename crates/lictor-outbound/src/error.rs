//! The errors of outbound requests, with the messages of Go's HTTP client where it has one.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};

use reqwest::Url;

use crate::proxy;
use crate::tls::InvalidCaPem;

/// The reason why an outbound request failed. No message contains the URL, which may hold credentials.
#[derive(Debug, thiserror::Error)]
pub enum OutboundError {
    /// The URL cannot be parsed.
    #[error("invalid URL: {0}")]
    InvalidUrl(String),
    /// The URL's scheme is neither `http` nor `https`.
    #[error("unsupported protocol scheme {0:?}")]
    UnsupportedScheme(String),
    /// The `Location` header of a redirect is not a URL.
    #[error("invalid Location header in HTTP redirect")]
    InvalidLocation,
    /// The server kept redirecting the request.
    #[error("stopped after {0} redirects")]
    TooManyRedirects(usize),
    /// The response body is longer than the caller's limit.
    #[error("HTTP response body exceeds the limit of {0} bytes")]
    BodyTooLarge(usize),
    /// The supplied CA certificates are invalid.
    #[error(transparent)]
    InvalidCa(#[from] InvalidCaPem),
    /// The TLS settings are invalid, or the handshake failed.
    #[error("tls: {0}")]
    Tls(String),
    /// The connection or the HTTP exchange failed.
    #[error("{0}")]
    Transport(String),
}

impl OutboundError {
    /// Describes the failure of a request to `url`. A failure to connect names the host that was dialed.
    pub fn from_request(error: reqwest::Error, url: &Url) -> Self {
        if !error.is_connect() {
            return error.into();
        }
        Self::from_dial(root_cause(&error), url)
    }

    /// Describes the failure to connect for a request to `url`.
    pub(crate) fn from_dial(cause: &(dyn Error + 'static), url: &Url) -> Self {
        if cause.is::<rustls::Error>() {
            return Self::Tls(cause.to_string());
        }
        let (prefix, dialed) = proxy::for_url(url).map_or(("", url), |proxy| ("proxyconnect tcp: ", proxy));
        let host = dialed.host_str().unwrap_or_default();
        let address = format!("{host}:{}", dialed.port_or_known_default().unwrap_or_default());
        Self::Transport(match cause.downcast_ref() {
            Some(cause) => format!("{prefix}{}", dial_error(&address, cause)),
            None => format!("{prefix}dial tcp {address}: {cause}"),
        })
    }
}

impl From<reqwest::Error> for OutboundError {
    fn from(error: reqwest::Error) -> Self {
        Self::Transport(root_cause(&error.without_url()).to_string())
    }
}

/// The reason why a lookup of addresses or credentials failed. The message contains no credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LookupError(pub String);

/// Adds the failed operation to the cause of a failure.
pub trait Context<T> {
    /// Converts the error to `failed to OPERATION: CAUSE`.
    fn failed_to(self, operation: impl Display) -> Result<T, LookupError>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn failed_to(self, operation: impl Display) -> Result<T, LookupError> {
        self.map_err(|cause| LookupError(format!("failed to {operation}: {cause}")))
    }
}

pub(crate) fn fail<T>(message: impl Into<String>) -> Result<T, LookupError> {
    Err(LookupError(message.into()))
}

/// Returns the innermost cause of `error`. The outer errors only say that a request failed.
fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    loop {
        // `io::Error::source` skips the error that it wraps.
        error = match (error.downcast_ref().and_then(io::Error::get_ref), error.source()) {
            (Some(wrapped), _) => wrapped,
            (None, Some(source)) => source,
            (None, None) => return error,
        };
    }
}

/// Formats a failure to connect to `HOST:PORT` as Go's `net` package does.
pub fn dial_error(address: &str, error: &io::Error) -> String {
    match go_error_message(error) {
        Some(reason) => format!("dial tcp {address}: connect: {reason}"),
        None => format!("dial tcp {address}: {error}"),
    }
}

/// Returns Go's message for a common network error.
pub fn go_error_message(error: &io::Error) -> Option<&'static str> {
    Some(match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused",
        ErrorKind::TimedOut => "connection timed out",
        ErrorKind::HostUnreachable => "no route to host",
        ErrorKind::NetworkUnreachable => "network is unreachable",
        _ => return None,
    })
}
