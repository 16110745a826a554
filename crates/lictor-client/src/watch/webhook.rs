//! The HTTP handler of a watch: sends one request for each change.

use std::sync::Arc;
use std::time::Duration;

use hyper::header::{self, HeaderMap};
use hyper::{Method, Request, StatusCode, Uri};

use crate::connection_settings::{Address, TlsSettings, parse_address};
use crate::{ClientError, TransportError, dial, tls};

/// The reason a watch's HTTP handler was not notified.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    /// The handler's address or TLS settings are invalid.
    #[error(transparent)]
    Setup(#[from] ClientError),
    /// The request could not be built from the settings.
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    /// The handler was unreachable or the connection failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The handler did not respond within [`Webhook::timeout`].
    #[error("HTTP watch handler timed out")]
    Timeout,
    /// The handler responded with a status other than 2xx.
    #[error("HTTP watch handler responded with status {0}")]
    Status(StatusCode),
}

/// The settings of a watch's HTTP handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    /// Absolute URL of the handler.
    pub url: Uri,
    /// The HTTP method.
    pub method: Method,
    /// Additional headers. They replace default headers of the same name.
    pub headers: HeaderMap,
    /// Timeout for connecting, sending the request and receiving the response headers.
    pub timeout: Duration,
    /// Whether to skip verification of the handler's TLS certificate.
    pub skip_verify: bool,
}

impl Webhook {
    /// Sends `state` to the handler, with `index` in the `X-Consul-Index` header.
    ///
    /// # Errors
    ///
    /// Returns a [`WebhookError`] if the request fails, times out or gets a non-2xx response.
    pub async fn notify(&self, state: String, index: u64) -> Result<(), WebhookError> {
        let (address, _) = parse_address(&self.url.to_string(), false)?;
        let settings = TlsSettings {
            skip_verify: self.skip_verify,
            ..TlsSettings::default()
        };
        let tls = matches!(address, Address::Tcp { tls: true, .. }).then(|| tls::config(&settings));
        let tls = tls.transpose()?.map(Arc::new);
        let target = self.url.path_and_query().map_or("/", |target| target.as_str());
        let host = self.url.authority().map_or("", |authority| authority.as_str());
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(target)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/json")
            .header("X-Consul-Index", index)
            .body(state.into())?;
        for name in self.headers.keys() {
            request.headers_mut().remove(name);
        }
        request.headers_mut().extend(self.headers.clone());
        let result = dial::send(None, request, dial::dial(&address, tls.as_ref(), None));
        let result = tokio::time::timeout(self.timeout, result).await;
        let (response, _) = result.map_err(|_| WebhookError::Timeout)??;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(WebhookError::Status(response.status()))
        }
    }
}
