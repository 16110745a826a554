//! Applies the agent's settings that choose a default for a request. A client agent applies its own, and passes them on
//! with the request.

use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper::http::request::Parts;
use lictor_http_transport::Caller;
use lictor_node::{RPC_HOLD_TIMEOUT, with_hold_timeout};
use lictor_proxy::X_HOLD_MS;

use crate::request::api_options::Options;
use crate::request::api_state::ApiState;
use crate::request::path;
use crate::request::query_string::Query;
use crate::request::read_options;
use crate::request::route::{MaxStale, Route};
use crate::routes::event_stream;
use crate::routes::route_table::{self, RouteMatch};

/// Rewrites the query of a request as `discovery_max_stale` and `http_config.use_cache` require.
pub(super) fn apply_consistency(api: &ApiState, uri: &mut Uri) {
    let options = api.options();
    if (options.ignores_cached || !options.discovery_max_stale.is_zero())
        && let Some(rewritten) = with_consistency(&options, uri)
    {
        *uri = rewritten;
    }
}

fn with_consistency(options: &Options, uri: &Uri) -> Option<Uri> {
    let RouteMatch::Route(route, _) = route_table::find(&path::decoded(uri.path()).ok()?) else {
        return None;
    };
    let text = uri.query().unwrap_or_default();
    let query = Query::new(text.as_bytes());
    let drops_cached = options.ignores_cached && query.has("cached");
    let adds_max_stale = route.max_stale == MaxStale::Discovery
        && !options.discovery_max_stale.is_zero()
        && !["stale", "consistent", "leader"]
            .into_iter()
            .any(|name| query.has(name))
        && (drops_cached || !query.has("cached"))
        && matches!(read_options::max_stale(query), Ok(None));
    if !drops_cached && !adds_max_stale {
        return None;
    }
    // Put the default first. The request may have a zero or empty `?max_stale`, and only the first parameter of a name counts.
    let max_stale = format!("max_stale={}ns", options.discovery_max_stale.as_nanos());
    let kept =
        (text.split('&')).filter(|pair| !(pair.is_empty() || Query::new(pair.as_bytes()).has("cached")));
    let pairs: Vec<_> = adds_max_stale
        .then_some(&*max_stale)
        .into_iter()
        .chain(kept)
        .collect();
    format!("{}?{}", uri.path(), pairs.join("&")).parse().ok()
}

/// How long a request waits for a leader, if that differs from [`RPC_HOLD_TIMEOUT`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Hold(Option<Duration>);

impl Hold {
    /// Returns the request's `rpc_hold_timeout`. Blocking queries, streams and requests in lock queues always keep the
    /// default. A lock's holder learns from their failure that it may have lost the lock. With a longer timeout, it
    /// could learn that only after the lock-delay has ended, when another client has the lock.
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
