//! Builds audit log entries. Every write, every denied request and every read that can return token secrets
//! is logged. Other reads are logged if configured.
//!
//! If auditing is enforced (a request fails unless it can be logged), an audited request produces two
//! entries. The request is not executed until the first is written, and its response is not sent until the
//! second is written.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, Request, Response, StatusCode, Uri};
use lictor_http_transport::Caller;
use lictor_node::Consistency;
use lictor_proto::SessionId;
use lictor_proto::v1::AclTokenRow;
use lictor_state::State;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use super::Server;
use super::request_dispatch::{self, ResponseFuture};
use super::request_timing::WriteIndex;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::audit::Audit;
use crate::request::context;
use crate::request::path;
use crate::request::query_string::Query;
use crate::request::route::{Audited, Redaction, Route};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::routes::route_table::{self, RouteMatch};
use crate::wire::audit_log_json as wire;

/// Status logged when the client disconnects before the response, following the convention of proxies such as
/// nginx.
const STATUS_CLIENT_CLOSED: &str = "499";
/// Maximum number of characters of a token description to log.
const DESCRIPTION_MAX_CHARS: usize = 256;
/// Maximum logged length of a path, in bytes after percent-encoding.
const PATH_MAX_BYTES: usize = 1024;
/// Maximum logged length of a parameter's value, of a method and of a client agent's name, in bytes.
const VALUE_MAX_BYTES: usize = 128;
/// Maximum number of logged values of `?key`, and of `?prefix`. Of other parameters, only the first value is used.
const REPEATED_VALUES_MAX: usize = 4;
/// Marks text that was cut off. Brackets are percent-encoded in logged text, so a request cannot imitate it.
const TRUNCATED: &str = "[truncated]";
/// The bytes that are percent-encoded in a logged path, besides those that are not ASCII.
const PATH_ESCAPES: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']');
const VALUE_ESCAPES: &AsciiSet = &PATH_ESCAPES.add(b'&').add(b'+');
/// How long the audit log waits to learn of a token that this agent does not know.
const TOKEN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Query parameters that are safe to log. Others may contain tokens or values.
const LOGGED_PARAMS: [&str; 24] = [
    "acquire",
    "addr",
    "address",
    "at",
    "cas",
    "create",
    "datacenter",
    "dc",
    "deleted",
    "each",
    "enable",
    "flags",
    "history",
    "id",
    "key",
    "keys",
    "log",
    "nohistory",
    "prefix",
    "purge",
    "queue",
    "recurse",
    "release",
    "ttl",
];

/// A request extension through which the audit record learns the handler's authorizer. The handler may resolve the
/// token much later than the record does, for example after a slow upload.
#[derive(Clone, Default)]
pub(super) struct HandlerAuthorizer(pub(super) Arc<OnceLock<RequestAuthorizer>>);

/// Handles a request and records it in the audit log.
pub(super) fn call(
    audit: &Arc<Audit>,
    server: &Arc<Server>,
    mut request: Request<Incoming>,
    caller: &Caller,
) -> ResponseFuture {
    let summary = RequestSummary::of(&request);
    request.extensions_mut().insert(summary.handler.clone());
    let must_log = audit.log_reads || is_sensitive(&summary.method, &routed_path(&summary.uri));
    let record = |must_log| AuditRecord::new(audit, &server.api, &summary, caller, must_log);
    // Look up the ACL token for the audit entry before executing the request, which might modify or delete
    // that token.
    let mut mandatory_record = must_log.then(|| record(true));
    if let Some(mut record) =
        mandatory_record.take_if(|record| audit.is_enforced || record.unknown_secret.is_some())
    {
        let (server, caller) = (Arc::clone(server), caller.clone());
        return ResponseFuture::Logged(Box::pin(async move {
            record.look_up_token().await;
            if !record.audit.is_enforced || record.begin().await {
                record
                    .end(request_dispatch::call_unaudited(&server, request, &caller))
                    .await
            } else {
                record.error_response("request was not executed: failed to write the audit log")
            }
        }));
    }
    let future = request_dispatch::call_unaudited(server, request, caller);
    if mandatory_record.is_none()
        && let ResponseFuture::Ready(Some(response)) = &future
        && !is_denied(response.status())
    {
        return future;
    }
    let record = mandatory_record.unwrap_or_else(|| record(false));
    ResponseFuture::Logged(Box::pin(record.end(future)))
}

/// Returns `true` if a request may change the state, or its response may contain token secrets or cluster keys.
fn is_sensitive(method: &Method, path: &[u8]) -> bool {
    matches!(*method, Method::PUT | Method::POST | Method::DELETE)
        || find_route(path).is_some_and(|(route, _)| route.policy.audit == Audited::All)
}

/// Returns the route of a path, and the offset of its parameter.
fn find_route(path: &[u8]) -> Option<(&'static Route, usize)> {
    match route_table::find(path) {
        RouteMatch::Route(route, at) => Some((route, at)),
        RouteMatch::Redirect | RouteMatch::NotFound => Some((route_table::find_demo(path)?, path.len())),
    }
}

/// Returns the path by which the request is routed: cleaned and percent-decoded.
fn routed_path(uri: &Uri) -> Cow<'_, [u8]> {
    match path::cleaned(uri.path()) {
        Some(clean) => Cow::Owned(percent_decode_str(&clean).collect()),
        None => percent_decode_str(uri.path()).into(),
    }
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
    handler: HandlerAuthorizer,
}

impl RequestSummary {
    fn of(request: &Request<Incoming>) -> Self {
        let query = Query::new(request.uri().query().unwrap_or_default().as_bytes());
        Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            secret: context::token(query, request.headers()),
            handler: HandlerAuthorizer::default(),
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
    method: String,
    endpoint: String,
    source: String,
    token: Option<Arc<AclTokenRow>>,
    /// The secret of a token that this agent does not know.
    unknown_secret: Option<String>,
    /// Whether [`Self::look_up_token`] has run.
    has_looked_up: bool,
    handler: HandlerAuthorizer,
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
        // A forwarded request without a token is anonymous; this server's default token does not apply.
        let anonymous = || caller.is_agent().then(String::new);
        let sent = summary.secret.clone().or_else(anonymous);
        let authz = RequestAuthorizer::new(&api.acl, || sent.clone());
        let token = authz.token();
        // A client agent forwards the token even if its own ACLs are disabled.
        let secret = if api.acl.is_enabled() {
            token.is_none().then(|| authz.secret().to_owned())
        } else {
            sent.filter(|_| api.node.is_client())
        };
        Self {
            audit: Arc::clone(audit),
            id: Uuid::new_v4(),
            received_at: OffsetDateTime::now_utc(),
            method: encode(summary.method.as_str().as_bytes(), PATH_ESCAPES, VALUE_MAX_BYTES),
            endpoint: endpoint(&summary.uri, &api.node.view()),
            source: match caller {
                Caller::Tcp(client) => client.to_string(),
                Caller::Unix => "unix socket".to_owned(),
                Caller::Agent { node: agent, .. } => format!(
                    "agent {}",
                    encode(agent.as_bytes(), PATH_ESCAPES, VALUE_MAX_BYTES)
                ),
            },
            token,
            unknown_secret: secret,
            has_looked_up: false,
            handler: summary.handler.clone(),
            api: Arc::clone(api),
            must_log,
        }
    }

    /// Returns the token that the handler checked, or else the one that was found before or after the request.
    fn token(&self) -> Option<Arc<AclTokenRow>> {
        let checked = self.handler.0.get().and_then(RequestAuthorizer::checked_token);
        checked.or_else(|| self.token.clone())
    }

    /// Finds a token that this agent did not know when the request arrived. A client agent asks a server, and a
    /// server catches up with the leader.
    async fn look_up_token(&mut self) {
        let Some(secret) = self.unknown_secret.clone().filter(|_| self.token().is_none()) else {
            return;
        };
        self.has_looked_up = true;
        let (acl, node) = (&self.api.acl, &self.api.node);
        let lookup = async {
            if !node.is_client() {
                // Read the state directly, which also has expired tokens. Without a leader, it is all there is.
                if node.view().acl_token_by_secret(&secret).is_none() && node.leader().is_some() {
                    node.read(Consistency::Default).await.ok()?;
                }
                node.view().acl_token_by_secret(&secret).cloned()
            } else if acl.is_enabled() {
                let authz = RequestAuthorizer::new(acl, || Some(secret));
                authz.prefetch().await;
                authz.token()
            } else {
                node.resolve_token(&secret).await?.token.map(Arc::new)
            }
        };
        // Box this future, so that it does not enlarge the audit record of every waiting request.
        let found = Box::pin(tokio::time::timeout(TOKEN_LOOKUP_TIMEOUT, lookup)).await;
        self.token = found.ok().flatten();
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
        self.must_log |= is_denied(status) || write_index.is_some();
        if !self.must_log {
            return response;
        }
        // A request that was not denied may have been authorized elsewhere, by a token that was created meanwhile.
        if !(self.has_looked_up && is_denied(status)) {
            self.look_up_token().await;
        }
        self.must_log = false;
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
        let token = self.token();
        let accessor = token
            .as_ref()
            .and_then(|token| SessionId::from_slice(&token.accessor));
        let description = token.iter().flat_map(|token| token.description.chars());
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
                    operation: &self.method,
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

/// Returns the request's path and query as the handlers see them, in a canonical encoding and without potential
/// secrets. Each part has its own size limit, so that a long one cannot displace the others.
fn endpoint(uri: &Uri, state: &State) -> String {
    let mut text = encode(
        &redact_path(&routed_path(uri), state),
        PATH_ESCAPES,
        PATH_MAX_BYTES,
    );
    let mut separator = '?';
    let mut counts = [0; LOGGED_PARAMS.len()];
    for (name, value) in Query::new(uri.query().unwrap_or_default().as_bytes()).pairs() {
        let Some(at) = LOGGED_PARAMS
            .iter()
            .position(|logged| *logged.as_bytes() == *name)
        else {
            continue;
        };
        counts[at] += 1;
        let is_repeatable = matches!(LOGGED_PARAMS[at], "key" | "prefix");
        let value = match counts[at] {
            count if count == 1 || (is_repeatable && count <= REPEATED_VALUES_MAX) => {
                encode(&value, VALUE_ESCAPES, VALUE_MAX_BYTES)
            }
            count if is_repeatable && count == REPEATED_VALUES_MAX + 1 => TRUNCATED.to_owned(),
            _ => continue,
        };
        text.push(std::mem::replace(&mut separator, '&'));
        text.extend([LOGGED_PARAMS[at], if value.is_empty() { "" } else { "=" }, &value]);
    }
    text
}

/// Percent-encodes `bytes`, and cuts off the result after `max_bytes`.
fn encode(bytes: &[u8], escapes: &'static AsciiSet, max_bytes: usize) -> String {
    let mut text = percent_encode(&bytes[..bytes.len().min(max_bytes + 1)], escapes).to_string();
    if text.len() > max_bytes {
        text.truncate(max_bytes);
        text.push_str(TRUNCATED);
    }
    text
}

/// Hides the end of a path that may be a token's secret ID.
fn redact_path<'a>(path: &'a [u8], state: &State) -> Cow<'a, [u8]> {
    let is_accessor = |param: &[u8]| {
        let id = param.split(|byte| *byte == b'/').next().unwrap_or_default();
        let id = std::str::from_utf8(id).ok().and_then(SessionId::parse);
        id.is_some_and(|id| state.acl_token(&id.0).is_some())
    };
    let hidden_from = match find_route(path) {
        Some((route, at)) if route.policy.redaction == Redaction::TokenId && !is_accessor(&path[at..]) => {
            Some(at)
        }
        Some(_) => None,
        None => route_table::loggable_len_of_unknown(path),
    };
    match hidden_from.filter(|at| *at < path.len()) {
        Some(at) => [&path[..at], b"(hidden)"].concat().into(),
        None => path.into(),
    }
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
            ("/v1/acl/token/s%0a", "/v1/acl/token/(hidden)"),
            (
                "/v1/%6bv/a%0a?%72ecurse=&cas=1&cas=2",
                "/v1/kv/a%0A?recurse&cas=1",
            ),
        ] {
            assert_eq!(endpoint(&target.parse().unwrap(), &state), expected);
        }
    }
}
