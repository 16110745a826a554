//! HTTP checks. Each run opens a new connection, follows redirects and keeps the tail of the response body.

use lictor_outbound::{HttpRequest, HttpResponse, redact_password};
use lictor_peer::CheckTls;

use super::CheckResult;
use crate::service_definition::Health;

/// Runs the check once and maps the response status to a check status. Keeps at most `output_max_bytes` of
/// the body.
pub(super) async fn check(
    request: &HttpRequest,
    output_max_bytes: usize,
    agent_tls: Option<&CheckTls>,
) -> CheckResult {
    match request.fetch_tail(output_max_bytes, agent_tls).await {
        Err(error) => CheckResult::new(Health::Critical, error.to_string()),
        Ok(HttpResponse { status, body }) => {
            let health = match status.as_u16() {
                200..=299 => Health::Passing,
                429 => Health::Warning,
                _ => Health::Critical,
            };
            let reason = status.canonical_reason().unwrap_or_default();
            let (method, url) = (request.effective_method(), redact_password(&request.url));
            let body = String::from_utf8_lossy(&body);
            CheckResult::new(
                health,
                format!("HTTP {method} {url}: {} {reason} Output: {body}", status.as_u16()),
            )
        }
    }
}
