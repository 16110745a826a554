//! Selects the requests that a client agent sends straight to the leader (the *direct path*), instead of to its upstream
//! server. The upstream server may not have applied such a write yet, so it delays the agent's next stale reads:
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

/// Returns whether a client agent should send a request straight to the leader. The caller has ruled out stale reads
/// and requests for other datacenters.
///
/// A write qualifies only if it is safe to retry at the upstream server. ACL writes do not qualify. The agent resolves
/// tokens at its upstream server, so that server must have applied a new token before the client uses it.
pub(super) fn is_for_leader(route: &Route, verb: Verb, query: Query<'_>, class: RequestClass) -> bool {
    class == RequestClass::Small
        && route.policy.runs_on == RunsOn::Server
        && matches!(route.policy.leader, Leader::Required | Leader::Authorizes)
        && (verb == Verb::Get || route.repeat != Repeat::Never)
        // Readiness probes use `?noforward` to test the upstream server itself, so the leader must not answer them.
        && !query.has("noforward")
}

/// Handles a request with `handle`, and gives a client agent read-your-writes. The response to a write with [`X_APPLIED`]
/// gets this server's applied index. A stale read with [`X_LAST_WRITE`] first waits briefly for that index.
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
            // If this server has lost the leadership and lags, it has forwarded the write to the new leader. The
            // response then has the new leader's index already, and this server's would be too low.
            (response.headers_mut().entry(X_APPLIED))
                .or_insert_with(|| api.node.replica().applied_index().0.into());
            response
        }));
    }
    let last_write = number(request.headers(), &X_LAST_WRITE).map(LogIndex);
    let Some(last_write) = last_write.filter(|index| *index > server.api.node.replica().applied_index())
    else {
        return handle(server, request, caller);
    };
    let (server, caller) = (Arc::clone(server), caller.clone());
    ResponseFuture::Logged(Box::pin(async move {
        // The time spent waiting for the index counts against a blocking query's `?wait`.
        let waited_ms = number(request.headers(), &X_WAITED_MS).unwrap_or(0);
        let wait = requested_wait(Query::new(request.uri().query().unwrap_or_default().as_bytes()));
        let limit = wait.map(|wait| wait.saturating_sub(Duration::from_millis(waited_ms)));
        let started = Instant::now();
        server
            .api
            .node
            .replica()
            .wait_for_last_write(last_write, limit)
            .await;
        let waited_ms =
            u32::try_from(started.elapsed().as_millis() + u128::from(waited_ms)).unwrap_or(u32::MAX);
        request.headers_mut().insert(X_WAITED_MS, waited_ms.into());
        handle(&server, request, &caller).await
    }))
}

fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}
