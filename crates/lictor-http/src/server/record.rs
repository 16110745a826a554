//! What the audit log tells: each write and each refusal, and all other requests if it is to.
//!
//! Where it is enforced there are two lines on each of them: nothing is done before the first is written, and nothing is
//! answered before the second.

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

/// What a line shows for the status of an answer that its client did not wait for, as is common among proxies.
const CLIENT_LEFT: &str = "499";
/// What is told of a token's description.
const DESCRIPTION_MAX_CHARS: usize = 256;
/// Parameters that say what a request was about. Others may be tokens or values.
const SHOWN: [&str; 14] = [
    "acquire", "address", "cas", "enable", "flags", "id", "import", "key", "keys", "prefix", "queue",
    "recurse", "release", "ttl",
];
/// What has ids below `/v1/acl` that are no tokens.
const NO_TOKENS: [&[u8]; 5] = [
    b"auth-method",
    b"binding-rule",
    b"policy",
    b"role",
    b"templated-policy",
];

/// Answers a request and tells of it.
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
    // Before it changes whose token it is.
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

/// Whether an answer may hold the secrets of tokens.
fn tells_secrets(path: &str) -> bool {
    let clean = path::cleaned(path);
    let decoded = path::decoded(clean.as_deref().unwrap_or(path)).unwrap_or_default();
    decoded.starts_with(b"/v1/acl/token") || decoded.starts_with(b"/v1/snapshot")
}

fn is_refusal(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// What is known of a request before it is taken apart. Not to be kept while it waits: it holds hyper's buffer.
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

/// One request as the log shows it. Dropped without an answer, it says so.
struct Record {
    audit: Arc<Audit>,
    shared: Arc<Shared>,
    id: Uuid,
    came: OffsetDateTime,
    method: Method,
    endpoint: String,
    source: String,
    token: Option<Arc<AclTokenRow>>,
    /// Whether a line is due whatever the answer is.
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
                // What comes without a token through an agent has none, whatever this server's default is.
                let none = || matches!(caller, Caller::Agent(_)).then(String::new);
                asked.secret.clone().or_else(none)
            })
            .token(),
            shared: Arc::clone(shared),
            is_due,
        }
    }

    /// Writes that the request came. `false`: that cannot be, and nothing must be done.
    async fn begin(&mut self) -> bool {
        let is_written = self.audit.write(&self.line("OperationStart", None)).await;
        self.is_due &= is_written;
        is_written
    }

    /// Waits for the answer, and tells of it.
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

/// Path and query without what may be a secret.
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

/// Below `/v1/acl` people write the secret of a token where its accessor belongs.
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
