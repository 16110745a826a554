//! Selects the requests that a client agent sends to the leader, and lets its stale reads see its own writes.
//!
//! ```text
//! write ──────────────────────────────> leader      responds with its applied index
//! stale read, with that index ────────> upstream    waits for the index, for at most 0.5 s
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName};
use lictor_http_transport::Caller;
use lictor_node::TunnelPeer;
use lictor_proto::LogIndex;
use lictor_proxy::{RequestClass, X_APPLIED, X_LAST_WRITE, X_WAITED_MS};

use super::Server;
use super::forwarding::requested_wait;
use super::request_dispatch::ResponseFuture;
use crate::request::context::Verb;
use crate::request::query_string::Query;
use crate::request::route::{Leader, Repeat, Route, RunsOn};

/// Returns whether a request for this datacenter, other than a stale read, should take the direct path.
///
/// A write qualifies only if it can be repeated at the upstream server. ACL writes stay there, because the agent resolves tokens
/// at that server, which must know a new token by the time at which the client uses it.
pub(super) fn is_for_leader(route: &Route, verb: Verb, query: Query<'_>, class: RequestClass) -> bool {
    class == RequestClass::Small
        && route.policy.runs_on == RunsOn::Server
        && matches!(route.policy.leader, Leader::Required | Leader::Authorizes)
        && (verb == Verb::Get || route.repeat != Repeat::Never)
        // A readiness probe asks about the upstream server.
        && !query.has("noforward")
}

/// Handles a request with `handle`. Reports the applied index after a write on the direct path, and delays a stale read until
/// this server has its agent's last write.
pub(super) fn call(
    server: &Arc<Server>,
    mut request: Request<Incoming>,
    caller: &Caller,
    handle: fn(&Arc<Server>, Request<Incoming>, &Caller) -> ResponseFuture,
) -> ResponseFuture {
    if !matches!(caller.peer(), Some(TunnelPeer::Agent | TunnelPeer::Server)) {
        return handle(server, request, caller);
    }
    if request.headers().contains_key(X_APPLIED) {
        let (api, response) = (Arc::clone(&server.api), handle(server, request, caller));
        return ResponseFuture::Logged(Box::pin(async move {
            let mut response = response.await;
            // A former leader that lags has passed the write to its successor, whose index counts.
            (response.headers_mut().entry(X_APPLIED)).or_insert_with(|| api.node.applied_index().0.into());
            response
        }));
    }
    let last_write = number(request.headers(), &X_LAST_WRITE).map(LogIndex);
    let Some(last_write) = last_write.filter(|index| *index > server.api.node.applied_index()) else {
        return handle(server, request, caller);
    };
    let (server, caller) = (Arc::clone(server), caller.clone());
    ResponseFuture::Logged(Box::pin(async move {
        // The delay is a part of a blocking query's wait.
        let waited_ms = number(request.headers(), &X_WAITED_MS).unwrap_or(0);
        let wait = requested_wait(Query::new(request.uri().query().unwrap_or_default().as_bytes()));
        let limit = wait.map(|wait| wait.saturating_sub(Duration::from_millis(waited_ms)));
        let started = Instant::now();
        server.api.node.wait_for_last_write(last_write, limit).await;
        let waited_ms =
            u32::try_from(started.elapsed().as_millis() + u128::from(waited_ms)).unwrap_or(u32::MAX);
        request.headers_mut().insert(X_WAITED_MS, waited_ms.into());
        handle(&server, request, &caller).await
    }))
}

fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}
