//! HTTP checks. Each run opens a new connection, follows redirects and keeps the tail of the response body.
//! ACL auth methods send their requests in the same way.

use http::header::{ACCEPT, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use lictor_outbound::{InvalidCaPem, OutboundError, Request, TlsOptions, read_body, redact_password};
use lictor_peer::CheckTls;

use super::CheckResult;
use crate::service_definition::{Health, HttpRequest};

/// Maximum number of response body bytes to read.
const BODY_MAX_BYTES: usize = 1 << 20;
/// Maximum number of header names in a request, well below the fixed capacity of a [`HeaderMap`].
const HEADERS_MAX: usize = 1024;

/// The response to an outbound HTTP request.
#[derive(Debug)]
pub struct HttpResponse {
    /// Response status code.
    pub status: StatusCode,
    /// Response body. For checks, only its tail.
    pub body: Vec<u8>,
}

/// An error from [`fetch`]. The message has the format of Go's HTTP client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{method} {url:?}: {cause}")]
pub struct FetchError {
    method: String,
    url: String,
    cause: String,
}

impl FetchError {
    pub(super) fn new(request: &HttpRequest, cause: impl std::fmt::Display) -> Self {
        // Go writes the method in title case. Split by character, because the method may be non-ASCII.
        let mut chars = method(request).chars();
        let first = chars.next().map(|first| first.to_ascii_uppercase());
        let rest = chars.map(|c| c.to_ascii_lowercase());
        Self {
            method: first.into_iter().chain(rest).collect(),
            url: redact_password(&request.url).into_owned(),
            cause: cause.to_string(),
        }
    }
}

/// Sends a request and returns the response. The server's certificate is verified against the CA certificates
/// in `ca_pem`, or against the system roots if `ca_pem` is empty. The caller must apply a timeout.
///
/// # Errors
///
/// Returns an error if the request fails or the response body exceeds 1 MiB.
pub async fn fetch(request: &HttpRequest, ca_pem: &str) -> Result<HttpResponse, FetchError> {
    let failed = |error: OutboundError| FetchError::new(request, error);
    let response = build_request(request, ca_pem, None)?
        .send()
        .await
        .map_err(failed)?;
    let status = response.status();
    let body = read_body(response, BODY_MAX_BYTES).await.map_err(failed)?;
    Ok(HttpResponse { status, body })
}

/// Checks that `pem` contains at least one valid CA certificate.
///
/// # Errors
///
/// Returns an error if it contains none.
pub fn validate_ca_pem(pem: &str) -> Result<(), InvalidCaPem> {
    lictor_outbound::parse_ca_pem(pem).map(drop)
}

/// Runs the check once and maps the response status to a check status. Keeps at most `output_max_bytes` of
/// the body.
pub(super) async fn check(
    request: &HttpRequest,
    output_max_bytes: usize,
    agent_tls: Option<&CheckTls>,
) -> CheckResult {
    match fetch_tail(request, output_max_bytes, agent_tls).await {
        Err(error) => CheckResult::new(Health::Critical, error.to_string()),
        Ok(HttpResponse { status, body }) => {
            let health = match status.as_u16() {
                200..=299 => Health::Passing,
                429 => Health::Warning,
                _ => Health::Critical,
            };
            let reason = status.canonical_reason().unwrap_or_default();
            let (method, url) = (method(request), redact_password(&request.url));
            let body = String::from_utf8_lossy(&body);
            CheckResult::new(
                health,
                format!("HTTP {method} {url}: {} {reason} Output: {body}", status.as_u16()),
            )
        }
    }
}

/// Sends a request, and keeps the last `max_bytes` bytes of the response body.
async fn fetch_tail(
    request: &HttpRequest,
    max_bytes: usize,
    agent_tls: Option<&CheckTls>,
) -> Result<HttpResponse, FetchError> {
    let failed = |error: OutboundError| FetchError::new(request, error);
    let mut response = build_request(request, "", agent_tls)?
        .send()
        .await
        .map_err(failed)?;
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

fn method(request: &HttpRequest) -> &str {
    if request.method.is_empty() {
        "GET"
    } else {
        &request.method
    }
}

fn build_request<'a>(
    request: &'a HttpRequest,
    ca_pem: &'a str,
    agent_tls: Option<&'a CheckTls>,
) -> Result<Request<'a>, FetchError> {
    let method = Method::from_bytes(method(request).as_bytes());
    let method = method.map_err(|_| FetchError::new(request, "net/http: invalid method"))?;
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static("Consul Health Check"));
    headers.insert(ACCEPT, HeaderValue::from_static("text/plain, text/*, */*"));
    if request.header.len() > HEADERS_MAX {
        return Err(FetchError::new(
            request,
            format!("request has more than {HEADERS_MAX} headers"),
        ));
    }
    for (name, values) in &request.header {
        let name =
            HeaderName::from_bytes(name.as_bytes()).map_err(|error| FetchError::new(request, error))?;
        headers.remove(&name);
        for value in values {
            let value = HeaderValue::from_str(value).map_err(|error| FetchError::new(request, error))?;
            headers.append(&name, value);
        }
    }
    Ok(Request {
        method,
        url: &request.url,
        headers,
        body: request.body.clone().into(),
        tls: TlsOptions {
            ca_pem,
            server_name: &request.tls_server_name,
            skip_verify: request.tls_skip_verify,
            agent_tls,
        },
        follow_redirects: !request.disable_redirects,
    })
}
