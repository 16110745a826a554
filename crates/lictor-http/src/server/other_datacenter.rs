//! Finds the datacenter that a request is for, and prepares the request if that is another one.
//!
//! ```text
//! client ──> client agent ──> server of the origin ──> server of the destination ──> its leader
//!            its default      removes local tokens,    authorizes, and executes
//!            token            names the client agent
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Uri};
use lictor_http_transport::{Caller, UnreadBody};
use lictor_node::{TunnelPeer, WriteIdentity};
use lictor_proto::go_json;
use lictor_proxy::{ForwardedRequest, X_WAITED_MS, decode_identity};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::diversion;
use crate::request::api_state::ApiState;
use crate::request::body;
use crate::request::context::{self, X_TOKEN};
use crate::request::datacenters::{self, SizeLimits, TRANSLATE_PARAM, X_SIZE_LIMITS};
use crate::request::query_string::Query;
use crate::request::rate_limit::X_ABOVE_RPC_RATE;
use crate::request::route::{BodyKind, Datacenter, Route};
use crate::response::error::ApiError;
use crate::response::rendering::X_BASE;
use crate::routes::catalog;
use crate::routes::route_table::{self, RouteMatch};

/// Consul's response header that reports that the agent has `translate_wan_addrs` set.
pub const X_TRANSLATE_ADDRESSES: HeaderName = HeaderName::from_static("x-consul-translate-addresses");

/// A request extension with a body that has been read to find its datacenter.
#[derive(Debug, Clone)]
struct BufferedBody(Bytes);

/// A request extension with the time at which the request arrived, if it has waited for the server's state since.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrived(pub(super) Instant);

/// Returns the datacenter that a request is for, if that is another one.
pub(super) fn destination(api: &ApiState, route: &Route, query: Query<'_>) -> Option<Box<str>> {
    match route.policy.datacenter {
        Datacenter::Named | Datacenter::InBody => {
            datacenters::named_in(query, &api.node.identity().datacenter).map(Box::from)
        }
        Datacenter::Own | Datacenter::All => None,
    }
}

/// Returns whether this agent may have to forward requests for other datacenters.
pub(super) fn may_forward(api: &ApiState) -> bool {
    api.node.is_client() || api.node.reads().is_loading_state() || api.node.is_federated()
}

/// Returns whether this server is still loading its state, and the request is for datacenters that it may not know yet.
pub(super) fn depends_on_state(api: &ApiState, uri: &Uri) -> bool {
    let may_be_unknown = || {
        let RouteMatch::Route(route, _) = route_table::find(uri.path().as_bytes()) else {
            return false;
        };
        let query = Query::new(uri.query().unwrap_or_default().as_bytes());
        route.policy.datacenter == Datacenter::All
            || destination(api, route, query).is_some_and(|name| api.node.datacenter(&name).is_none())
    };
    api.node.reads().is_loading_state() && may_be_unknown()
}

/// Returns whether the body of a request must be read before it is known which datacenter the request is for.
pub(super) fn depends_on_body(api: &Arc<ApiState>, request: &Request<Incoming>, caller: &Caller) -> bool {
    let is_in_body = || {
        let found = route_table::find(request.uri().path().as_bytes());
        matches!(found, RouteMatch::Route(route, _) if route.policy.datacenter == Datacenter::InBody)
    };
    // Servers and current client agents have already turned the body's `Datacenter` field into a query parameter. Only
    // API clients and client agents of release 0.1.0 have not.
    *request.method() == Method::PUT
        && caller.peer().is_none_or(|peer| peer == TunnelPeer::OldAgent)
        && may_forward(api)
        && is_in_body()
        && request.body().size_hint().lower() <= catalog::BODY_MAX_BYTES as u64
}

/// Reads the body of a request into a [`BufferedBody`], and turns its `Datacenter` field into the parameter that takes
/// precedence. An invalid body is left to the handler.
pub(super) async fn take_datacenter_from_body(
    api: &ApiState,
    request: &mut Request<Incoming>,
) -> Result<(), ApiError> {
    let body = body::read(
        request.body_mut(),
        catalog::BODY_MAX_BYTES,
        api.limits.body_grace,
        BodyKind::Json,
    )
    .await?;
    if let Ok(serde_json::Value::Object(fields)) = go_json::parse(&body)
        && let Some((_, name)) = fields
            .iter()
            .rfind(|(field, _)| field.eq_ignore_ascii_case("datacenter"))
        && let Some(name) = name.as_str().filter(|name| !name.is_empty())
        && let Some(uri) = with_first_param(request.uri(), "datacenter", name)
    {
        *request.uri_mut() = uri;
    }
    request.extensions_mut().insert(BufferedBody(body));
    Ok(())
}

/// Replaces the exhausted body of a request with its [`BufferedBody`], if it has one.
pub(super) fn restore_body(route: &Route, parts: &Parts, body: &mut UnreadBody) {
    if route.policy.datacenter == Datacenter::InBody
        && let Some(BufferedBody(buffered)) = parts.extensions.get()
    {
        *body = UnreadBody::buffered(buffered.clone());
    }
}

/// If this agent has `translate_wan_addrs` set, adds [`TRANSLATE_PARAM`] to a read. The server that executes the read
/// then returns WAN addresses for the results from other datacenters.
pub(super) fn apply_translation(api: &ApiState, uri: &mut Uri) {
    if api.options().translate_wan_addrs
        && matches!(route_table::find(uri.path().as_bytes()), RouteMatch::Route(route, _) if route.has_addresses)
        && let Some(rewritten) = with_first_param(uri, TRANSLATE_PARAM, &api.node.identity().datacenter)
    {
        *uri = rewritten;
    }
}

/// Puts a query parameter before all others, so that it overrides any other parameter with that name.
fn with_first_param(uri: &Uri, name: &str, value: &str) -> Option<Uri> {
    let (value, rest) = (
        utf8_percent_encode(value, NON_ALPHANUMERIC),
        uri.query().unwrap_or_default(),
    );
    format!("{}?{name}={value}&{rest}", uri.path()).parse().ok()
}

/// Prepares the token of a request for another datacenter. Removes all tokens from the request, and puts the effective one
/// back unless it must stay in this datacenter. This agent's own clients get its default token if they have sent none.
pub(super) async fn replace_token(api: &ApiState, caller: &Caller, parts: &mut Parts) {
    let text = parts.uri.query().unwrap_or_default();
    let query = Query::new(text.as_bytes());
    let default = || {
        api.default_token_to_forward(parts.uri.path())
            .filter(|_| !caller.is_agent())
    };
    let secret = context::token(query, &parts.headers).or_else(default);
    if query.has("token") {
        let kept: Vec<_> = text
            .split('&')
            .filter(|pair| !Query::new(pair.as_bytes()).has("token"))
            .collect();
        // Cannot fail: the parts came from a valid target.
        parts.uri = format!("{}?{}", parts.uri.path(), kept.join("&"))
            .parse()
            .unwrap_or_default();
    }
    parts.headers.remove(AUTHORIZATION);
    parts.headers.remove(X_TOKEN);
    let secret = api.token_for_other_datacenters(secret).await;
    // A secret from `?token` may contain bytes that a header cannot hold. No token has such a secret. Send a
    // placeholder, so that the request is denied as it would be here. Without a header, it would run as anonymous.
    let value = |secret: String| match HeaderValue::try_from(secret) {
        Ok(value) if value.to_str().is_ok() => value,
        _ => HeaderValue::from_static("invalid"),
    };
    parts
        .headers
        .extend(secret.map(|secret| (X_TOKEN, value(secret))));
}

/// Prepares a read that a server forwards to another datacenter. If it came from a client agent, passes on its arrival
/// time, the agent's name, and the ID of the agent's cached list.
pub(super) fn add_origin(request: &mut ForwardedRequest, parts: &Parts, caller: &Caller) {
    request.arrived = arrival(caller, parts);
    diversion::name_origin(request, caller);
    // Copy the value. The original is a slice of hyper's read buffer, and would keep all of it allocated.
    let base = parts.headers.get(X_BASE).filter(|_| caller.is_agent());
    if let Some(Ok(base)) = base.map(|base| HeaderValue::from_bytes(base.as_bytes())) {
        request.set_header(X_BASE, base);
    }
}

/// Builds the request with which a server forwards a write to another datacenter. Only known headers are passed on, so
/// that an API client cannot set the internal headers that the other datacenter trusts.
pub(super) fn write_request(api: &ApiState, parts: &Parts, caller: &Caller) -> Request<()> {
    let mut request = ForwardedRequest::new(parts, None, false);
    diversion::name_origin(&mut request, caller);
    if let Some(limits) = SizeLimits::of(&api.limits).to_header() {
        request.set_header(X_SIZE_LIMITS, limits);
    }
    if parts.headers.contains_key(X_ABOVE_RPC_RATE) {
        request.set_header(X_ABOVE_RPC_RATE, HeaderValue::from_static("1"));
    }
    request.to_request()
}

/// Returns the time at which a request arrived at the first agent.
pub(super) fn arrival(caller: &Caller, parts: &Parts) -> Instant {
    let waited = caller
        .agent()
        .and_then(|_| parts.headers.get(X_WAITED_MS)?.to_str().ok()?.parse::<u32>().ok());
    let here = (parts.extensions.get::<Arrived>()).map_or_else(Instant::now, |arrived| arrived.0);
    waited
        .and_then(|ms| here.checked_sub(Duration::from_millis(ms.into())))
        .unwrap_or(here)
}

/// Returns the identity (the idempotency key) that a client agent has sent with a write, if any.
pub(super) fn received_identity(caller: &Caller, headers: &HeaderMap) -> Option<WriteIdentity> {
    caller
        .peer()
        .filter(|peer| *peer == TunnelPeer::Agent)
        .and_then(|_| decode_identity(headers)?)
}
