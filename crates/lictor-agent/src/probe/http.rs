//! HTTP checks. Each run opens a new connection, follows redirects and keeps the tail of the response body.
//! ACL auth methods use the same client for their outbound requests.

use bytes::Bytes;
use http::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::{CheckResult, tls};
use crate::service_definition::{Health, HttpRequest};

/// Maximum number of redirects to follow, as in Go's HTTP client.
const REDIRECTS_MAX: usize = 10;
/// Maximum number of response body bytes to read.
const BODY_MAX_BYTES: usize = 1 << 20;

/// The response to an outbound HTTP request.
#[derive(Debug)]
pub struct HttpResponse {
    /// Response status code.
    pub status: StatusCode,
    /// Response body. For checks, only its tail.
    pub body: Vec<u8>,
}

/// The outcome of one request in a redirect chain.
enum Hop {
    Response(HttpResponse),
    Redirect(Uri, StatusCode),
}

/// An error from [`fetch`]. The message has the format of Go's HTTP client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{method} {url:?}: {cause}")]
pub struct FetchError {
    method: String,
    url: String,
    cause: String,
}

/// The error for PEM text that contains no valid CA certificate. The message is Consul's.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("could not parse CA PEM value successfully")]
pub struct InvalidCaPem;

/// Sends a request and returns the response. The server's certificate is verified against the CA certificates
/// in `ca_pem`, or against the system roots if `ca_pem` is empty. The caller must apply a timeout.
///
/// # Errors
///
/// Returns an error if the request fails or the response body exceeds 1 MiB.
pub async fn fetch(request: &HttpRequest, ca_pem: &str) -> Result<HttpResponse, FetchError> {
    let failed = |cause| FetchError {
        method: go_method_name(request),
        url: request.url.clone(),
        cause,
    };
    let response = follow_redirects(request, ca_pem, usize::MAX)
        .await
        .map_err(failed)?;
    if response.body.len() > BODY_MAX_BYTES {
        return Err(failed("HTTP response body exceeds the limit of 1 MiB".to_owned()));
    }
    Ok(response)
}

/// Checks that `pem` contains at least one valid CA certificate.
///
/// # Errors
///
/// Returns an error if it contains none.
pub fn validate_ca_pem(pem: &str) -> Result<(), InvalidCaPem> {
    tls::roots(pem).map(drop)
}

/// Runs the check once and maps the response status to a check status. Keeps at most `output_max_bytes` of
/// the body.
pub(super) async fn check(request: &HttpRequest, output_max_bytes: usize) -> CheckResult {
    match follow_redirects(request, "", output_max_bytes).await {
        Err(cause) => CheckResult::new(
            Health::Critical,
            format!("{} {:?}: {cause}", go_method_name(request), request.url),
        ),
        Ok(HttpResponse { status, body }) => {
            let health = match status.as_u16() {
                200..=299 => Health::Passing,
                429 => Health::Warning,
                _ => Health::Critical,
            };
            let reason = status.canonical_reason().unwrap_or_default();
            let (method, url) = (method(request), &request.url);
            let body = String::from_utf8_lossy(&body);
            CheckResult::new(
                health,
                format!("HTTP {method} {url}: {} {reason} Output: {body}", status.as_u16()),
            )
        }
    }
}

fn method(request: &HttpRequest) -> &str {
    if request.method.is_empty() {
        "GET"
    } else {
        &request.method
    }
}

/// Returns the method in title case (`Get`), as Go's HTTP client writes it in error messages.
pub(super) fn go_method_name(request: &HttpRequest) -> String {
    let mut chars = method(request).chars();
    // Split by character, not by byte: the method comes from the check definition and may be non-ASCII.
    let first = chars.next().map(|first| first.to_ascii_uppercase());
    let rest = chars.map(|c| c.to_ascii_lowercase());
    first.into_iter().chain(rest).collect()
}

async fn follow_redirects(
    request: &HttpRequest,
    ca_pem: &str,
    max_bytes: usize,
) -> Result<HttpResponse, String> {
    let mut uri: Uri = request
        .url
        .parse()
        .map_err(|error| format!("invalid URL: {error}"))?;
    let mut method =
        Method::from_bytes(method(request).as_bytes()).map_err(|_| "net/http: invalid method".to_owned())?;
    let mut body = Bytes::from(request.body.clone());
    for _ in 0..=REDIRECTS_MAX {
        match send_once(request, ca_pem, &uri, &method, body.clone(), max_bytes).await? {
            Hop::Response(response) => return Ok(response),
            Hop::Redirect(to, status) => {
                uri = to;
                // As in browsers and Go, only 307 and 308 preserve the method and body.
                if !matches!(
                    status,
                    StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
                ) {
                    body = Bytes::new();
                    if method != Method::HEAD {
                        method = Method::GET;
                    }
                }
            }
        }
    }
    Err(format!("stopped after {REDIRECTS_MAX} redirects"))
}

async fn send_once(
    request: &HttpRequest,
    ca_pem: &str,
    uri: &Uri,
    method: &Method,
    body: Bytes,
    max_bytes: usize,
) -> Result<Hop, String> {
    let host = uri.host().ok_or("no Host in request URL")?;
    let secure = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        other => {
            return Err(format!(
                "unsupported protocol scheme {:?}",
                other.unwrap_or_default()
            ));
        }
    };
    let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
    let address = format!("{host}:{port}");
    let stream = super::dial(&address).await?;
    let message = build_request(request, uri, method, body)?;
    let response = if secure {
        let name = if request.tls_server_name.is_empty() {
            host
        } else {
            &request.tls_server_name
        };
        let stream = if request.tls_skip_verify {
            tls::connect(stream, name, true, tls::Protocol::Unspecified).await?
        } else {
            tls::connect_with_ca(stream, name, ca_pem).await?
        };
        exchange(TokioIo::new(stream), message).await?
    } else {
        exchange(TokioIo::new(stream), message).await?
    };
    let (parts, body) = response.into_parts();
    let status = parts.status;
    if status.is_redirection()
        && !request.disable_redirects
        && let Some(to) = parts.headers.get(LOCATION)
    {
        let to = to
            .to_str()
            .ok()
            .and_then(|to| resolve(uri, to))
            .ok_or("invalid Location header in HTTP redirect")?;
        return Ok(Hop::Redirect(to, status));
    }
    Ok(Hop::Response(HttpResponse {
        status,
        body: read_tail(body, max_bytes).await?,
    }))
}

fn build_request(
    request: &HttpRequest,
    uri: &Uri,
    method: &Method,
    body: Bytes,
) -> Result<Request<Full<Bytes>>, String> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let mut message = Request::builder()
        .method(method)
        .uri(path)
        .body(Full::new(body))
        .map_err(error_string)?;
    let headers = message.headers_mut();
    headers.insert(HOST, HeaderValue::from_str(host).map_err(error_string)?);
    headers.insert(USER_AGENT, HeaderValue::from_static("Consul Health Check"));
    headers.insert(ACCEPT, HeaderValue::from_static("text/plain, text/*, */*"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    for (name, values) in &request.header {
        let name = HeaderName::from_bytes(name.as_bytes()).map_err(error_string)?;
        headers.remove(&name);
        for value in values {
            headers.append(&name, HeaderValue::from_str(value).map_err(error_string)?);
        }
    }
    Ok(message)
}

async fn exchange<S>(
    stream: TokioIo<S>,
    message: Request<Full<Bytes>>,
) -> Result<hyper::Response<Incoming>, String>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(stream).await.map_err(error_string)?;
    // The connection closes once the response and the sender are dropped. Its errors surface through the
    // response.
    tokio::spawn(async move { drop(connection.await) });
    sender.send_request(message).await.map_err(error_string)
}

/// Reads a body and returns its last `max_bytes` bytes.
async fn read_tail(mut body: Incoming, max_bytes: usize) -> Result<Vec<u8>, String> {
    let mut tail = Vec::new();
    let mut total = 0;
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame.map_err(error_string)?.data_ref() {
            total += data.len();
            tail.extend_from_slice(data);
            if tail.len() > max_bytes {
                tail.drain(..tail.len() - max_bytes);
            }
            if total > BODY_MAX_BYTES {
                break;
            }
        }
    }
    Ok(tail)
}

/// Resolves a `Location` header, which may be relative, against the request URI.
fn resolve(from: &Uri, to: &str) -> Option<Uri> {
    if to.contains("://") {
        return to.parse().ok();
    }
    let (scheme, authority) = (from.scheme_str()?, from.authority()?);
    if let Some(rest) = to.strip_prefix("//") {
        return format!("{scheme}://{rest}").parse().ok();
    }
    let path = if to.starts_with('/') {
        to.to_owned()
    } else {
        let directory = from
            .path()
            .rsplit_once('/')
            .map_or("", |(directory, _)| directory);
        format!("{directory}/{to}")
    };
    format!("{scheme}://{authority}{path}").parse().ok()
}

fn error_string(error: impl std::fmt::Display) -> String {
    error.to_string()
}
