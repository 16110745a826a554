//! Sends a request that a user has defined as text, and reads the response into memory.

use std::collections::BTreeMap;

use http::header::{ACCEPT, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use lictor_peer::CheckTls;
use serde::{Deserialize, Serialize};

use crate::{OutboundError, Request, TlsOptions, read_body, redact_password};

/// Maximum number of response body bytes to read.
const BODY_MAX_BYTES: usize = 1 << 20;
/// Maximum number of header names in a request, well below the fixed capacity of a [`HeaderMap`].
const HEADERS_MAX: usize = 1024;

/// The request of an HTTP check or an auth method. Its parts are validated when it is sent.
///
/// An agent stores this type in the files of its checks, so the field names must not change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpRequest {
    /// Request URL.
    pub url: String,
    /// Request method. Defaults to GET.
    pub method: String,
    /// Request headers. Each name can have several values. `User-Agent` and `Accept` default to those of Consul's checks.
    pub header: BTreeMap<String, Vec<String>>,
    /// Request body.
    pub body: String,
    /// Whether to treat a redirect as the final response instead of following it.
    pub disable_redirects: bool,
    /// Server name to verify the certificate against. Defaults to the URL's host.
    pub tls_server_name: String,
    /// Whether to skip certificate verification.
    pub tls_skip_verify: bool,
}

/// The response to an outbound HTTP request.
#[derive(Debug)]
pub struct HttpResponse {
    /// Response status code.
    pub status: StatusCode,
    /// Response body. From [`HttpRequest::fetch_tail`], only its tail.
    pub body: Vec<u8>,
}

/// An error from sending an [`HttpRequest`]. The message has the format of Go's HTTP client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{method} {url:?}: {cause}")]
pub struct FetchError {
    method: String,
    url: String,
    cause: String,
}

impl FetchError {
    /// Creates the error for a failure of `request`.
    pub fn new(request: &HttpRequest, cause: impl std::fmt::Display) -> Self {
        // Go writes the method in title case. Split by character, because the method may be non-ASCII.
        let mut chars = request.effective_method().chars();
        let first = chars.next().map(|first| first.to_ascii_uppercase());
        let rest = chars.map(|c| c.to_ascii_lowercase());
        Self {
            method: first.into_iter().chain(rest).collect(),
            url: redact_password(&request.url).into_owned(),
            cause: cause.to_string(),
        }
    }
}

impl HttpRequest {
    /// Sends the request and returns the response. The server's certificate is verified against the CA certificates
    /// in `ca_pem`, or against the system roots if `ca_pem` is empty. The caller must apply a timeout.
    ///
    /// # Errors
    ///
    /// Returns an error if the request fails or the response body exceeds 1 MiB.
    pub async fn fetch(&self, ca_pem: &str) -> Result<HttpResponse, FetchError> {
        let failed = |error: OutboundError| FetchError::new(self, error);
        let response = self.build(ca_pem, None)?.send().await.map_err(failed)?;
        let status = response.status();
        let body = read_body(response, BODY_MAX_BYTES).await.map_err(failed)?;
        Ok(HttpResponse { status, body })
    }

    /// Like [`Self::fetch`], but keeps the last `max_bytes` bytes of the response body, and stops reading it after 1 MiB.
    /// `agent_tls` replaces the system roots.
    pub async fn fetch_tail(
        &self,
        max_bytes: usize,
        agent_tls: Option<&CheckTls>,
    ) -> Result<HttpResponse, FetchError> {
        let failed = |error: OutboundError| FetchError::new(self, error);
        let mut response = self.build("", agent_tls)?.send().await.map_err(failed)?;
        let (mut body, mut total) = (Vec::new(), 0);
        while total <= BODY_MAX_BYTES
            && let Some(chunk) = response.chunk().await.map_err(|error| failed(error.into()))?
        {
            total += chunk.len();
            body.extend_from_slice(&chunk);
            body.drain(..body.len().saturating_sub(max_bytes));
        }
        let status = response.status();
        Ok(HttpResponse { status, body })
    }

    /// Returns the method that is sent.
    pub fn effective_method(&self) -> &str {
        if self.method.is_empty() {
            "GET"
        } else {
            &self.method
        }
    }

    fn build<'a>(
        &'a self,
        ca_pem: &'a str,
        agent_tls: Option<&'a CheckTls>,
    ) -> Result<Request<'a>, FetchError> {
        let method = Method::from_bytes(self.effective_method().as_bytes());
        let method = method.map_err(|_| FetchError::new(self, "net/http: invalid method"))?;
        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, HeaderValue::from_static("Consul Health Check"));
        headers.insert(ACCEPT, HeaderValue::from_static("text/plain, text/*, */*"));
        if self.header.len() > HEADERS_MAX {
            return Err(FetchError::new(
                self,
                format!("request has more than {HEADERS_MAX} headers"),
            ));
        }
        for (name, values) in &self.header {
            let name =
                HeaderName::from_bytes(name.as_bytes()).map_err(|error| FetchError::new(self, error))?;
            headers.remove(&name);
            for value in values {
                let value = HeaderValue::from_str(value).map_err(|error| FetchError::new(self, error))?;
                headers.append(&name, value);
            }
        }
        Ok(Request {
            method,
            url: &self.url,
            headers,
            body: self.body.clone().into(),
            tls: TlsOptions {
                ca_pem,
                server_name: &self.tls_server_name,
                skip_verify: self.tls_skip_verify,
                agent_tls,
            },
            follow_redirects: !self.disable_redirects,
        })
    }
}
