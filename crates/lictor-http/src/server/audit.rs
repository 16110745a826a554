//! Builds audit log entries. Every write, every denied request and every read that can return token secrets
//! is logged. Other reads are logged if configured.
//!
//! If auditing is enforced (a request fails unless it can be logged), an audited request produces two
//! entries. The request is not executed until the first is written, and its response is not sent until the
//! second is written.

use std::borrow::Cow;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, Request, Response, StatusCode, Uri};
use lictor_proto::SessionId;
use lictor_proto::v1::AclTokenRow;
use lictor_state::State;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use super::Server;
use super::request_dispatch::{self, Caller, ResponseFuture};
use super::request_timing::WriteIndex;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::audit::Audit;
use crate::request::context;
use crate::request::path;
use crate::request::query_string::Query;
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::wire::audit_log_json as wire;

/// Status logged when the client disconnects before the response, following the convention of proxies such as
/// nginx.
const STATUS_CLIENT_CLOSED: &str = "499";
/// Maximum number of characters of a token description to log.
const DESCRIPTION_MAX_CHARS: usize = 256;
/// Query parameters that are safe to log. Others may contain tokens or values.
const LOGGED_PARAMS: [&str; 14] = [
    "acquire", "address", "cas", "enable", "flags", "id", "import", "key", "keys", "prefix", "queue",
    "recurse", "release", "ttl",
];
/// Resource types under `/v1/acl` whose IDs cannot be token secrets.
const NON_TOKEN_RESOURCES: [&[u8]; 5] = [
    b"auth-method",
    b"binding-rule",
    b"policy",
    b"role",
    b"templated-policy",
];

/// Handles a request and records it in the audit log.
pub(super) fn call(
    audit: &Arc<Audit>,
    server: &Arc<Server>,
    request: Request<Incoming>,
    caller: &Caller,
) -> ResponseFuture {
    let summary = RequestSummary::of(&request);
    let is_write = matches!(summary.method, Method::PUT | Method::POST | Method::DELETE);
    let must_log = audit.log_reads || is_write || returns_secrets(summary.uri.path());
    let record = |must_log| AuditRecord::new(audit, &server.api, &summary, caller, must_log);
    if must_log && audit.is_enforced {
        let (mut record, server, caller) = (record(true), Arc::clone(server), caller.clone());
        return ResponseFuture::Audited(Box::pin(async move {
            if record.begin().await {
                record
                    .end(request_dispatch::call_unaudited(&server, request, &caller))
                    .await
            } else {
                record.error_response("request was not executed: failed to write the audit log")
            }
        }));
    }
    // Look up the ACL token for the audit entry before executing the request, which might modify or delete
    // that token.
    let mandatory_record = must_log.then(|| record(true));
    let future = request_dispatch::call_unaudited(server, request, caller);
    if mandatory_record.is_none()
        && let ResponseFuture::Ready(Some(response)) = &future
        && !is_denied(response.status())
    {
        return future;
    }
    let record = mandatory_record.unwrap_or_else(|| record(false));
    ResponseFuture::Audited(Box::pin(record.end(future)))
}

/// Returns `true` if the response may contain token secrets.
fn returns_secrets(path: &str) -> bool {
    let clean = path::cleaned(path);
    let decoded = path::decoded(clean.as_deref().unwrap_or(path)).unwrap_or_default();
    decoded.starts_with(b"/v1/acl/token") || decoded.starts_with(b"/v1/snapshot")
}

fn is_denied(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// The raw request fields that an audit entry needs. Must not be held while the request waits, because the
/// fields keep hyper's read buffer allocated.
struct RequestSummary {
    method: Method,
    uri: Uri,
    secret: Option<String>,
}

impl RequestSummary {
    fn of(request: &Request<Incoming>) -> Self {
        let query = Query::new(request.uri().query().unwrap_or_default().as_bytes());
        Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            secret: context::token(query, request.headers()),
        }
    }
}

/// The audit log data of one request. If it is dropped before the response is ready, it logs that the client
/// disconnected.
struct AuditRecord {
    audit: Arc<Audit>,
    api: Arc<ApiState>,
    id: Uuid,
    received_at: OffsetDateTime,
    method: Method,
    endpoint: String,
    source: String,
    token: Option<Arc<AclTokenRow>>,
    /// Whether the request must be logged regardless of its response.
    must_log: bool,
}

impl AuditRecord {
    fn new(
        audit: &Arc<Audit>,
        api: &Arc<ApiState>,
        summary: &RequestSummary,
        caller: &Caller,
        must_log: bool,
    ) -> Self {
        Self {
            audit: Arc::clone(audit),
            id: Uuid::new_v4(),
            received_at: OffsetDateTime::now_utc(),
            method: summary.method.clone(),
            endpoint: endpoint(&summary.uri, &api.node.view()),
            source: match caller {
                Caller::Tcp(client) => client.to_string(),
                Caller::Unix => "unix socket".to_owned(),
                Caller::Agent(agent) => format!("agent {agent}"),
            },
            token: RequestAuthorizer::new(&api.acl, || {
                // A forwarded request without a token is anonymous; this server's default token does not
                // apply.
                let none = || matches!(caller, Caller::Agent(_)).then(String::new);
                summary.secret.clone().or_else(none)
            })
            .token(),
            api: Arc::clone(api),
            must_log,
        }
    }

    /// Writes the `OperationStart` entry. Returns `false` if that fails, in which case the request must not
    /// be executed.
    async fn begin(&mut self) -> bool {
        let is_written = self.audit.write(&self.line("OperationStart", None)).await;
        self.must_log &= is_written;
        is_written
    }

    /// Awaits the response and writes the `OperationComplete` entry if one is required.
    async fn end(mut self, future: ResponseFuture) -> Response<Body> {
        let mut response = future.await;
        let write_index = response.extensions_mut().remove::<WriteIndex>();
        let status = response.status();
        let must_log = std::mem::take(&mut self.must_log) || is_denied(status) || write_index.is_some();
        if !must_log {
            return response;
        }
        let line = self.completion_line(status.as_str(), write_index);
        if !self.audit.is_enforced {
            self.audit.enqueue(&line);
        } else if !self.audit.write(&line).await {
            return self.error_response(
                "the request may have been executed, but the agent failed to write the audit log; the \
             outcome is unknown",
            );
        }
        response
    }

    fn error_response(&self, message: &'static str) -> Response<Body> {
        let (policy, options) = (self.api.policy_header(), self.api.options());
        let reply = ApiError::internal(message).into_reply();
        reply.into_response(HeaderMap::new(), policy, &options.response_headers)
    }

    fn completion_line(&self, status: &str, write_index: Option<WriteIndex>) -> Vec<u8> {
        let index = write_index.map(|WriteIndex(index)| index);
        self.line("OperationComplete", Some(wire::Response { status, index }))
    }

    fn line(&self, stage: &'static str, response: Option<wire::Response<'_>>) -> Vec<u8> {
        let format_time = |time: OffsetDateTime| time.format(&Rfc3339).unwrap_or_default();
        let accessor = self
            .token
            .as_ref()
            .and_then(|token| SessionId::from_slice(&token.accessor));
        let description = self.token.iter().flat_map(|token| token.description.chars());
        let description: String = description.take(DESCRIPTION_MAX_CHARS).collect();
        wire::Event {
            created_at: &format_time(OffsetDateTime::now_utc()),
            kind: "audit",
            payload: wire::Payload {
                id: &self.id.to_string(),
                version: "1",
                kind: "HTTPEvent",
                timestamp: &format_time(self.received_at),
                auth: wire::Auth {
                    accessor_id: &accessor.map(|id| id.to_string()).unwrap_or_default(),
                    description: &description,
                },
                request: wire::Request {
                    operation: self.method.as_str(),
                    endpoint: &self.endpoint,
                    remote_addr: &self.source,
                },
                stage,
                response,
            },
        }
        .line()
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        if self.must_log {
            self.audit
                .enqueue(&self.completion_line(STATUS_CLIENT_CLOSED, None));
        }
    }
}

/// Returns the request's path and query with any potential secrets removed.
fn endpoint(uri: &Uri, state: &State) -> String {
    let mut redacted = redact_path(uri.path(), state).into_owned();
    let mut separator = '?';
    for pair in uri.query().unwrap_or_default().split('&') {
        if LOGGED_PARAMS.contains(&pair.split('=').next().unwrap_or_default()) {
            redacted.push(separator);
            redacted.push_str(pair);
            separator = '&';
        }
    }
    redacted
}

/// Redacts IDs under `/v1/acl`, where users sometimes pass a token's secret ID in place of its accessor ID.
fn redact_path<'a>(path: &'a str, state: &State) -> Cow<'a, str> {
    const HIDDEN: &str = "(hidden)";
    let clean = path::cleaned(path);
    let Ok(decoded) = path::decoded(clean.as_deref().unwrap_or(path)) else {
        return HIDDEN.into();
    };
    let Some(rest) = decoded.strip_prefix(b"/v1/acl/") else {
        return path.into();
    };
    let mut parts = rest.split(|byte| *byte == b'/');
    let (kind, id) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let is_accessor = || {
        let id = std::str::from_utf8(id).ok().and_then(SessionId::parse);
        id.is_some_and(|id| state.acl_token(&id.0).is_some())
    };
    if NON_TOKEN_RESOURCES.contains(&kind) || matches!(id, b"" | b"self") || is_accessor() {
        return path.into();
    }
    format!("/v1/acl/{}/{HIDDEN}", kind.escape_ascii()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn potential_secrets_are_redacted() {
        let state = State::default();
        for (target, expected) in [
            ("/v1/kv/a?cas=1&token=s&acquire=b", "/v1/kv/a?cas=1&acquire=b"),
            ("/v1/kv/a%20b?%74oken=s&value=v", "/v1/kv/a%20b"),
            ("/v1/acl/token", "/v1/acl/token"),
            ("/v1/acl/token/self", "/v1/acl/token/self"),
            ("/v1/acl/policy/x", "/v1/acl/policy/x"),
            ("/v1/acl/token/s", "/v1/acl/token/(hidden)"),
            ("/v1//acl/%74oken/s/clone", "/v1/acl/token/(hidden)"),
            ("/v1/acl/destroy/s", "/v1/acl/destroy/(hidden)"),
            ("/v1/acl/token/s%0a", "(hidden)"),
        ] {
            assert_eq!(endpoint(&target.parse().unwrap(), &state), expected);
        }
    }
}
