//! Applies the agent's settings that choose a default for a request. A client agent applies its own, and passes them on
//! with the request.

use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::http::request::Parts;
use lictor_http_transport::Caller;
use lictor_node::{RPC_HOLD_TIMEOUT, with_hold_timeout};
use lictor_proxy::X_HOLD_MS;

use crate::request::api_state::ApiState;
use crate::request::query_string::Query;
use crate::request::route::Route;
use crate::routes::event_stream;

/// How long a request waits for a leader, if that differs from [`RPC_HOLD_TIMEOUT`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Hold(Option<Duration>);

impl Hold {
    /// Blocking queries, streams and requests in lock queues keep the default. Their failure tells a lock's holder that it
    /// may have lost the lock, which must happen before the lock-delay ends.
    pub(super) fn of(api: &ApiState, route: &Route, parts: &Parts, caller: &Caller) -> Self {
        let of_agent = caller.agent().and_then(|_| parts.headers.get(X_HOLD_MS));
        let of_agent = of_agent.and_then(|text| text.to_str().ok()?.parse::<u32>().ok());
        let timeout = of_agent.map(|ms| Duration::from_millis(ms.into()));
        let timeout = timeout.or_else(|| api.options().hold_timeout);
        let blocks = || {
            let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
            let is_set = |name| query.non_empty(name).is_some_and(|value| value != "0");
            let is_blocking_read = parts.method == hyper::Method::GET
                && (["index", "position", "hash"].into_iter().any(is_set)
                    || event_stream::is_requested(&parts.headers));
            is_blocking_read || route.may_wait || query.has("queue")
        };
        Self(timeout.filter(|timeout| *timeout != RPC_HOLD_TIMEOUT && !blocks()))
    }

    /// Makes the timeout apply to `request`.
    pub(super) fn apply<T: 'static>(self, request: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        match self.0 {
            Some(timeout) => Box::pin(with_hold_timeout(timeout, request)),
            None => request,
        }
    }
}
