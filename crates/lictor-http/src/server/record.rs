//! Builds audit log entries. Every write, every denied request and every read that can return token secrets
//! is logged. Other reads are logged if configured.
//!
//! In enforced mode, an audited request produces two entries. The request is not executed until the first is
//! written, and its response is not sent until the second is written.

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
use super::service::{self, Answering, Caller};
use super::trace::Wrote;
use crate::answer::body::Body;
use crate::answer::error::ApiError;
use crate::request::acl::Reader;
use crate::request::audit::Audit;
use crate::request::ctx;
use crate::request::path;
use crate::request::query::Query;
use crate::request::shared::Shared;
use crate::wire::audit as wire;

/// Status logged when the client disconnects before the response, following the convention of proxies such as
/// nginx.
const CLIENT_LEFT: &str = "499";
/// Maximum number of characters of a token description to log.
const DESCRIPTION_MAX_CHARS: usize = 256;
/// Query parameters that are safe to log. Others may contain tokens or values.
const SHOWN: [&str; 14] = [
    "acquire", "address", "cas", "enable", "flags", "id", "import", "key", "keys", "prefix", "queue",
    "recurse", "release", "ttl",
];
/// Resource types under `/v1/acl` whose IDs cannot be token secrets.
const NO_TOKENS: [&[u8]; 5] = [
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
) -> Answering {
    let asked = Asked::of(&request);
    let is_write = matches!(asked.method, Method::PUT | Method::POST | Method::DELETE);
    let is_due = audit.has_reads || is_write || tells_secrets(asked.uri.path());
    let record = |is_due| Record::new(audit, &server.shared, &asked, caller, is_due);
    if is_due && audit.is_enforced {
        let (mut record, server, caller) = (record(true), Arc::clone(server), caller.clone());
        return Answering::Recorded(Box::pin(async move {
            if record.begin().await {
                record.end(service::untold(&server, request, &caller)).await
            } else {
                record.refusal("request was not executed: failed to write the audit log")
            }
        }));
    }
    // Capture the token before executing the request, which might modify or delete it.
    let due = is_due.then(|| record(true));
    let answering = service::untold(server, request, caller);
    if due.is_none()
        && let Answering::Now(Some(response)) = &answering
        && !is_refusal(response.status())
    {
        return answering;
    }
    let record = due.unwrap_or_else(|| record(false));
    Answering::Recorded(Box::pin(record.end(answering)))
}

/// Returns `true` if the response may contain token secrets.
fn tells_secrets(path: &str) -> bool {
    let clean = path::cleaned(path);
    let decoded = path::decoded(clean.as_deref().unwrap_or(path)).unwrap_or_default();
    decoded.starts_with(b"/v1/acl/token") || decoded.starts_with(b"/v1/snapshot")
}

fn is_refusal(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// The raw request fields that an audit entry needs. Must not be held while the request waits, because it
/// pins hyper's read buffer.
struct Asked {
    method: Method,
    uri: Uri,
    secret: Option<String>,
}

impl Asked {
    fn of(request: &Request<Incoming>) -> Self {
        let query = Query::new(request.uri().query().unwrap_or_default().as_bytes());
        Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            secret: ctx::token(query, request.headers()),
        }
    }
}

/// The audit state of one request. If it is dropped before the response, it logs that the client
/// disconnected.
struct Record {
    audit: Arc<Audit>,
    shared: Arc<Shared>,
    id: Uuid,
    came: OffsetDateTime,
    method: Method,
    endpoint: String,
    source: String,
    token: Option<Arc<AclTokenRow>>,
    /// Whether the request must be logged regardless of its response.
    is_due: bool,
}

impl Record {
    fn new(audit: &Arc<Audit>, shared: &Arc<Shared>, asked: &Asked, caller: &Caller, is_due: bool) -> Self {
        Self {
            audit: Arc::clone(audit),
            id: Uuid::new_v4(),
            came: OffsetDateTime::now_utc(),
            method: asked.method.clone(),
            endpoint: endpoint(&asked.uri, &shared.node.view()),
            source: match caller {
                Caller::At(client) => client.to_string(),
                Caller::Unix => "unix socket".to_owned(),
                Caller::Agent(agent) => format!("agent {agent}"),
            },
            token: Reader::new(&shared.acl, || {
                // A forwarded request without a token is anonymous; this server's default token does not
                // apply.
                let none = || matches!(caller, Caller::Agent(_)).then(String::new);
                asked.secret.clone().or_else(none)
            })
            .token(),
            shared: Arc::clone(shared),
            is_due,
        }
    }

    /// Writes the `OperationStart` entry. Returns `false` if that fails, in which case the request must not
    /// be executed.
    async fn begin(&mut self) -> bool {
        let is_written = self.audit.write(&self.line("OperationStart", None)).await;
        self.is_due &= is_written;
        is_written
    }

    /// Awaits the response and writes the `OperationComplete` entry if one is required.
    async fn end(mut self, answering: Answering) -> Response<Body> {
        let mut response = answering.await;
        let wrote = response.extensions_mut().remove::<Wrote>();
        let status = response.status();
        let is_due = std::mem::take(&mut self.is_due) || is_refusal(status) || wrote.is_some();
        if !is_due {
            return response;
        }
        let line = self.ended(status.as_str(), wrote);
        if !self.audit.is_enforced {
            self.audit.tell(&line);
        } else if !self.audit.write(&line).await {
            return self.refusal("failed to write the audit log; the outcome is unknown");
        }
        response
    }

    fn refusal(&self, why: &'static str) -> Response<Body> {
        let (policy, options) = (self.shared.policy(), self.shared.options());
        let reply = ApiError::internal(why).into_reply();
        reply.into_response(HeaderMap::new(), policy, &options.response_headers)
    }

    fn ended(&self, status: &str, wrote: Option<Wrote>) -> Vec<u8> {
        let index = wrote.map(|Wrote(index)| index);
        self.line("OperationComplete", Some(wire::Response { status, index }))
    }

    fn line(&self, stage: &'static str, response: Option<wire::Response<'_>>) -> Vec<u8> {
        let shown = |time: OffsetDateTime| time.format(&Rfc3339).unwrap_or_default();
        let accessor = self
            .token
            .as_ref()
            .and_then(|token| SessionId::from_slice(&token.accessor));
        let description = self.token.iter().flat_map(|token| token.description.chars());
        let description: String = description.take(DESCRIPTION_MAX_CHARS).collect();
        wire::Event {
            created_at: &shown(OffsetDateTime::now_utc()),
            kind: "audit",
            payload: wire::Payload {
                id: &self.id.to_string(),
                version: "1",
                kind: "HTTPEvent",
                timestamp: &shown(self.came),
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

impl Drop for Record {
    fn drop(&mut self) {
        if self.is_due {
            self.audit.tell(&self.ended(CLIENT_LEFT, None));
        }
    }
}

/// Returns the request's path and query with any potential secrets removed.
fn endpoint(uri: &Uri, state: &State) -> String {
    let mut shown = plain_path(uri.path(), state).into_owned();
    let mut before = '?';
    for pair in uri.query().unwrap_or_default().split('&') {
        if SHOWN.contains(&pair.split('=').next().unwrap_or_default()) {
            shown.push(before);
            shown.push_str(pair);
            before = '&';
        }
    }
    shown
}

/// Redacts IDs under `/v1/acl`, where users sometimes pass a token's secret ID in place of its accessor ID.
fn plain_path<'a>(path: &'a str, state: &State) -> Cow<'a, str> {
    const HIDDEN: &str = "(hidden)";
    let clean = path::cleaned(path);
    let Ok(decoded) = path::decoded(clean.as_deref().unwrap_or(path)) else {
        return HIDDEN.into();
    };
    let Some(below) = decoded.strip_prefix(b"/v1/acl/") else {
        return path.into();
    };
    let mut parts = below.split(|byte| *byte == b'/');
    let (kind, id) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let is_accessor = || {
        let id = std::str::from_utf8(id).ok().and_then(SessionId::parse);
        id.is_some_and(|id| state.acl_token(&id.0).is_some())
    };
    if NO_TOKENS.contains(&kind) || matches!(id, b"" | b"self") || is_accessor() {
        return path.into();
    }
    format!("/v1/acl/{}/{HIDDEN}", kind.escape_ascii()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_be_a_secret_is_not_shown() {
        let state = State::default();
        for (target, shown) in [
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
            assert_eq!(endpoint(&target.parse().unwrap(), &state), shown);
        }
    }
}
