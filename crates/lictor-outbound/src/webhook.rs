//! The HTTP handler of a watch: sends one request for each change.

use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, StatusCode, Uri};

use crate::{OutboundError, Request, TlsOptions};

/// The reason a watch's HTTP handler was not notified.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    /// The handler's address is invalid, the handler was unreachable, or the connection failed.
    #[error(transparent)]
    Transport(#[from] OutboundError),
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
    pub async fn notify(&self, state: String, index: u64) -> Result<(), WebhookError> {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert("x-consul-index", index.into());
        headers.extend(self.headers.clone());
        let url = self.url.to_string();
        let request = Request {
            method: self.method.clone(),
            url: &url,
            headers,
            body: state.into(),
            tls: TlsOptions {
                skip_verify: self.skip_verify,
                ..TlsOptions::default()
            },
            follow_redirects: true,
        };
        let result = tokio::time::timeout(self.timeout, request.send()).await;
        let response = result.map_err(|_| WebhookError::Timeout)??;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(WebhookError::Status(response.status()))
        }
    }
}
