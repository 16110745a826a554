//! Logs which client a limit has refused.
//!
//! A handler names the limit in a header, because only the transport knows the client. The header reaches a client
//! agent, which logs its own client, but never an API client.

use std::time::{Duration, Instant};

use hyper::header::HeaderName;
use hyper::{Response, StatusCode};
use lictor_telemetry::SubjectLogLimiter;

use crate::Caller;

/// Internal response header that names the limit or setting which refused the request.
pub const X_LIMIT: HeaderName = HeaderName::from_static("x-lictor-limit");
/// Internal response header that marks an error status as the endpoint's normal response, such as the 503 for a
/// critical service.
pub const X_EXPECTED: HeaderName = HeaderName::from_static("x-lictor-expected");

/// Allows one line per client and limit in ten seconds, for up to 32 of them.
static LOG: SubjectLogLimiter = SubjectLogLimiter::new(32, Duration::from_secs(10));

/// Logs a response that a limit has caused, and removes the internal headers unless `caller` is a client agent.
#[inline]
pub(crate) fn finish<B>(response: &mut Response<B>, caller: &Caller) {
    if response.status() < StatusCode::BAD_REQUEST {
        return;
    }
    let (status, headers) = (response.status(), response.headers_mut());
    match (headers.get(X_LIMIT).and_then(|limit| limit.to_str().ok()), status) {
        (Some(limit), _) => log(caller, limit),
        (None, StatusCode::PAYLOAD_TOO_LARGE) => log(caller, "request size"),
        _ => {}
    }
    if !caller.is_agent() {
        headers.remove(X_LIMIT);
        headers.remove(X_EXPECTED);
    }
}

/// Logs that `limit` has refused a request or connection of `caller`.
pub(crate) fn log(caller: &Caller, limit: &str) {
    if let Some(suppressed) = LOG.try_acquire((caller, limit), Instant::now()) {
        tracing::warn!(client = %caller, limit, suppressed, "refused an HTTP client because of a limit");
    }
}
