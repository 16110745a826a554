//! Passes requests to `lictor-proxy`: a client agent's to its upstream server, and a server's to other datacenters. Divides the
//! capacity by token, and a client agent's also by datacenter.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use lictor_http_transport::{Caller, UnreadBody};
use lictor_node::{AttemptEnd, Consistency, OutgoingWrite};
use lictor_proto::go_compat;
use lictor_proxy::{
    ForwardError, ForwardedRequest, ForwardedWrite, Guard, REPLAYABLE_BYTES, ReplayBody, RequestClass,
    WritesSince, X_LAST_WRITE, attempt_header,
};

use super::direct_path;
use super::last_results::{CachedRead, LastResults, TokenDigest};
use super::list_bases::{ListBases, ListRequest};
use super::other_datacenter::{self, X_TRANSLATE_ADDRESSES};
use super::request_dispatch;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::body;
use crate::request::context::{self, ParsedHeaders, Verb};
use crate::request::datacenters::Pool;
use crate::request::query_string::Query;
use crate::request::rate_limit::X_ABOVE_RPC_RATE;
use crate::request::read_options;
use crate::request::route::{BodyKind, LIST_PARAMS, Repeat, Route, RunsOn};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::quota::{CallerId, Quota};
use crate::response::rendering::X_BASE;
use crate::response::reply::AclPolicyHeader;
use crate::routes::event_stream;

/// Largest request body for which a forwarded write counts as [`RequestClass::Small`]. Such writes use the
/// pooled connections for small requests.
const SMALL_MAX_BYTES: u64 = 64 * 1024;
/// Extra time that a client agent waits for the response to a blocking query in another datacenter. A server waits half
/// as long, so that it times out before the client agent does.
const DISTANCE_GRACE: Duration = Duration::from_secs(4);

/// The state that all forwarded requests of an agent share, whatever their destination.
pub(crate) struct Forwarder {
    api: Arc<ApiState>,
    pub(super) bases: Arc<ListBases>,
    pub(super) last_results: Arc<LastResults>,
    /// Counts a client agent's requests in flight to other datacenters, by request class and datacenter. They use the same
    /// connections as the requests for the agent's own datacenter, so together they may use only half of each class's capacity.
    distant: [Quota; RequestClass::ALL.len()],
}

/// An admitted request that is about to be forwarded.
pub(super) struct Outgoing {
    pub(super) route: &'static Route,
    pub(super) verb: Verb,
    pub(super) parts: Parts,
    pub(super) body: UnreadBody,
    pub(super) caller: Caller,
    /// The datacenter that the request is for, if that is another one.
    pub(super) datacenter: Option<Box<str>>,
}

/// The part of a request that its future keeps until the response arrives.
#[derive(Clone)]
struct Exchange {
    forwarder: Arc<Forwarder>,
    pool: Arc<Pool>,
    route: &'static Route,
    class: RequestClass,
    authz: RequestAuthorizer,
    /// On a client agent, identifies the other datacenter that the request is for.
    distant: Option<CallerId>,
}

impl Forwarder {
    pub(crate) fn new(api: &Arc<ApiState>) -> Arc<Self> {
        let bases = Arc::new(ListBases::new(api.response_cache.memory.clone()));
        let last_results = LastResults::new();
        let exported = Arc::clone(&bases);
        (api.metric_sources.lock()).push(Box::new(move |encoder| exported.export(encoder)));
        last_results.follow_denials(api);
        Arc::new(Self {
            api: Arc::clone(api),
            bases,
            last_results,
            distant: Default::default(),
        })
    }

    /// Returns `true` if a client agent forwards requests for `route` now.
    pub(crate) fn should_forward(api: &ApiState, route: &Route) -> bool {
        match route.policy.runs_on {
            RunsOn::Local => false,
            RunsOn::ServerOrLocal => api.node.upstream_server().is_some(),
            RunsOn::KeyHolder => api.node.authenticates_servers(),
            RunsOn::Server => true,
        }
    }

    /// Forwards a request through `pool` and returns the response. Writes and reads each get their own boxed future. This keeps
    /// the future of a blocking query small, because thousands of blocking queries can be open at once.
    pub(super) fn forward(
        self: &Arc<Self>,
        pool: Arc<Pool>,
        mut outgoing: Outgoing,
    ) -> BoxFuture<'static, Response<Body>> {
        let Outgoing { route, verb, .. } = outgoing;
        let secret = || context::token(query_of(&outgoing.parts), &outgoing.parts.headers);
        let exchange = Exchange {
            forwarder: Arc::clone(self),
            route,
            class: classify(route, verb, &outgoing.parts, outgoing.body.declared_len()),
            authz: RequestAuthorizer::new(&self.api.acl, secret),
            distant: (outgoing.datacenter.as_ref().filter(|_| pool.datacenter.is_none()))
                .map(|name| CallerId::of(name.as_bytes())),
            pool,
        };
        if outgoing.datacenter.is_none() {
            return exchange.start(outgoing);
        }
        exchange.pool.requests.inc();
        #[expect(
            clippy::async_yields_async,
            reason = "this future is freed before a blocking query waits"
        )]
        let started = Box::pin(async move {
            other_datacenter::replace_token(exchange.api(), &outgoing.caller, &mut outgoing.parts).await;
            exchange.start(outgoing)
        });
        Box::pin(started.flatten())
    }
}

impl Exchange {
    fn api(&self) -> &Arc<ApiState> {
        &self.forwarder.api
    }

    fn start(self, outgoing: Outgoing) -> BoxFuture<'static, Response<Body>> {
        let token = (self.forwarder.last_results).token_of(&outgoing.parts, outgoing.datacenter.as_deref());
        match outgoing.verb {
            Verb::Get => self.read(&outgoing, token),
            _ => self.write(outgoing, token),
        }
    }

    fn read(
        self,
        outgoing: &Outgoing,
        token: Option<Box<TokenDigest>>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (route, parts, datacenter) = (self.route, &outgoing.parts, outgoing.datacenter.as_deref());
        let (path, query) = (parts.uri.path().as_bytes(), query_of(parts));
        let is_cached = route.is_cached(path, query);
        // The proxy fails a read when its destination has no leader, unless the read is stale. A client agent's read in
        // another datacenter does not need the leader of the agent's own, so it counts as stale too.
        let is_stale = is_cached
            || self.distant.is_some()
            || matches!(read_options::consistency(query), Ok(Consistency::Stale));
        let grace = match (datacenter, &self.pool.datacenter) {
            (None, _) => Duration::ZERO,
            (Some(_), None) => DISTANCE_GRACE,
            (Some(_), Some(_)) => DISTANCE_GRACE / 2,
        };
        let mut request =
            ForwardedRequest::new(parts, requested_wait(query).map(|wait| wait + grace), is_stale);
        request.is_for_leader = !is_stale
            && datacenter.is_none()
            && direct_path::is_for_leader(route, Verb::Get, query, self.class);
        if is_stale
            && datacenter.is_none()
            && let Some(index) = self.pool.proxy.last_write()
        {
            request.set_header(X_LAST_WRITE, index);
        }
        if self.pool.datacenter.is_some() {
            other_datacenter::add_origin(&mut request, parts, &outgoing.caller);
        }
        // Pass the response through without caching it. If the caller is a client agent, it caches lists and `?cached`
        // responses itself. Single rows and event streams are not cached.
        if outgoing.caller.is_agent()
            || reads_one_row(route, query)
            || event_stream::is_requested(&parts.headers)
        {
            return Box::pin(async move {
                let response = match self.admit().await {
                    Ok(guard) => self.pool.proxy.read(self.class, &request, guard).await,
                    Err(error) => Err(error),
                };
                self.client_response(token, response.map(passed_through))
            });
        }
        let (bases, secret) = (&self.forwarder.bases, context::token(query, &parts.headers));
        let list = ListRequest {
            query: bases.query_id(&query.canonical_target(path), secret.as_deref(), datacenter),
            accepts_gzip: ParsedHeaders::parse(&parts.headers).gzip,
            caller: (self.api().acl.is_enabled()).then(|| CallerId::of(self.authz.secret().as_bytes())),
        };
        if !is_cached {
            return Box::pin(async move {
                let response = self.read_list(request, list).await;
                self.client_response(token, response)
            });
        }
        match CachedRead::parse(self.api(), route, parts, datacenter) {
            Ok(read) => self.read_cached(read, request, list),
            Err(error) => Box::pin(std::future::ready(with_agent_headers(
                self.api(),
                error_response(error),
            ))),
        }
    }

    fn write(
        self,
        outgoing: Outgoing,
        token: Option<Box<TokenDigest>>,
    ) -> BoxFuture<'static, Response<Body>> {
        let Outgoing {
            verb,
            mut parts,
            body,
            ref caller,
            datacenter,
            ..
        } = outgoing;
        let (route, query) = (self.route, query_of(&parts));
        let repeat = route.repeat;
        let is_stale = route.body == BodyKind::Transaction
            && matches!(read_options::consistency(query), Ok(Consistency::Stale));
        let is_for_leader = !is_stale
            && datacenter.is_none()
            && body
                .declared_len()
                .is_some_and(|len| len <= REPLAYABLE_BYTES as u64)
            && direct_path::is_for_leader(route, verb, query, self.class);
        let last_write = (is_stale && datacenter.is_none())
            .then(|| self.pool.proxy.last_write())
            .flatten();
        if route.policy.rate.is_left_to_handler(verb, query)
            && self.api().admit_rate(caller.is_agent(), None).is_err()
        {
            (parts.headers).insert(X_ABOVE_RPC_RATE, HeaderValue::from_static("1"));
        }
        let received = other_datacenter::received_identity(caller, &parts.headers);
        let budget = (repeat != Repeat::Never).then(|| self.pool.bodies.clone());
        let mut write = ForwardedWrite {
            body: ReplayBody::new(body, budget),
            write: match repeat {
                Repeat::Never => OutgoingWrite::at_most_once(),
                Repeat::Once => received.map_or_else(OutgoingWrite::exactly_once, OutgoingWrite::relayed),
                Repeat::Freely => OutgoingWrite::idempotent(),
            },
            // A write's identity includes a committed index of the cluster that applies it. For a write to another
            // datacenter, a client agent must therefore use an index of that datacenter, and not of its upstream server.
            since: datacenter
                .filter(|_| self.distant.is_some() && repeat == Repeat::Once)
                .map_or(WritesSince::Destination, WritesSince::Datacenter),
            arrived: other_datacenter::arrival(caller, &parts),
            progress: parts.extensions.remove(),
            request: if self.pool.datacenter.is_some() {
                other_datacenter::write_request(self.api(), &parts, caller)
            } else {
                lictor_proxy::write_request(parts)
            },
            is_for_leader,
        };
        write
            .request
            .headers_mut()
            .extend(last_write.map(|index| (X_LAST_WRITE, index)));
        let is_relayed = received.is_some();
        Box::pin(async move {
            let result = match self.admit().await {
                Ok(guard) => self.pool.proxy.write(self.class, write, guard).await,
                Err(error) => Err(error),
            };
            let header = is_relayed
                .then(|| attempt_header(Self::relayed_end(&result)))
                .flatten();
            let mut response =
                self.client_response(token, result.map(|(response, _)| passed_through(response)));
            response.headers_mut().extend(header);
            response
        })
    }

    /// For a write that this server has relayed from a client agent to another datacenter, returns the outcome to
    /// report to the agent. An unreachable datacenter counts as a refusal, because a retry by the agent would fail too.
    fn relayed_end<T>(result: &Result<(Response<T>, AttemptEnd), ForwardError>) -> AttemptEnd {
        match result {
            // The remote server is shutting down. If that were reported as declined, the client agent would conclude
            // from the 503 that this server is shutting down, and switch to another.
            Ok((response, AttemptEnd::Declined)) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                AttemptEnd::Refused
            }
            Ok((_, end)) => *end,
            Err(ForwardError::Stopping) => AttemptEnd::Declined,
            Err(ForwardError::OutcomeUnknown(_)) => AttemptEnd::Lost,
            Err(_) => AttemptEnd::Refused,
        }
    }

    /// Forwards a read with `?cached`. If no server responds, serves the last response that this agent has cached for it.
    fn read_cached(
        self,
        read: CachedRead,
        request: ForwardedRequest,
        list: ListRequest,
    ) -> BoxFuture<'static, Response<Body>> {
        let inputs = (self.clone(), request);
        let forward = move || {
            let (this, request) = inputs.clone();
            async move { this.read_list(request, list).await }
        };
        Box::pin(async move {
            let response = Arc::clone(&self.forwarder.last_results)
                .serve(Arc::clone(self.api()), Arc::clone(&self.pool), read, forward)
                .await;
            self.client_response(None, response)
        })
    }

    /// Converts a forwarding result into the response for this agent's client. If `token` is set and the server reports
    /// it as unknown, the token's cached responses are dropped.
    fn client_response(
        &self,
        token: Option<Box<TokenDigest>>,
        response: Result<Response<Body>, ForwardError>,
    ) -> Response<Body> {
        let response = match (response, token) {
            (Ok(response), Some(token)) => self.forwarder.last_results.watch_for_denial(*token, response),
            (Ok(response), None) => response,
            (Err(error), _) => {
                self.pool.failures.inc();
                error_response(to_api_error(self.route, &error))
            }
        };
        with_agent_headers(self.api(), response)
    }

    /// Forwards a read of a list with the ID of this agent's cached list, so that the server can respond with a delta.
    /// If the delta cannot be applied, retries the read without the ID.
    async fn read_list(
        &self,
        mut request: ForwardedRequest,
        list: ListRequest,
    ) -> Result<Response<Body>, ForwardError> {
        let bases = &self.forwarder.bases;
        if let Ok(base) = HeaderValue::try_from(bases.base_of(list.query).simple().to_string()) {
            request.set_header(X_BASE, base);
        }
        loop {
            let guard = self.admit().await?;
            let response = self.pool.proxy.read(self.class, &request, guard).await?;
            if !request.remove_header(&X_BASE) {
                return Ok(passed_through(response));
            }
            // Box this future to keep that of a waiting query small.
            if let Some(response) = Box::pin(bases.complete(list, response, &self.api().writer_pool)).await {
                return Ok(response);
            }
        }
    }

    /// Admits a request, or fails if its datacenter is unreachable, or if its datacenter or token has used up its share.
    ///
    /// The servers authorize forwarded requests, so the agent usually tells callers apart by their secrets, without
    /// resolving them. Anyone can make up secrets, however. Once half of the capacity is in use, the agent therefore
    /// resolves each token, and counts those that it cannot resolve as anonymous.
    async fn admit(&self) -> Result<Guard, ForwardError> {
        let (pool, class, authz) = (&self.pool, self.class as usize, &self.authz);
        if let Some(reason) = pool
            .datacenter
            .as_ref()
            .and_then(|datacenter| datacenter.outage())
        {
            return Err(ForwardError::Failed(reason));
        }
        let refuse = |error| {
            pool.metrics.refused.inc();
            error
        };
        let capacity = pool.proxy.capacity(self.class);
        let share = self
            .distant
            .map(|datacenter| self.forwarder.distant[class].try_charge(Some(datacenter), 1, capacity / 2));
        let share = share
            .map(|share| share.ok_or_else(|| refuse(ForwardError::DatacenterBusy)))
            .transpose()?;
        let has_acls = self.api().acl.is_enabled();
        // Without ACLs, the pool's own limit is enough for this datacenter. Another datacenter always needs the quota
        // below: while its link is down, requests pile up waiting for a connection, and the pool does not count those.
        if !has_acls && pool.datacenter.is_none() {
            return Ok(share.map(|share| Box::new(share) as _));
        }
        let mut is_anonymous = !has_acls || authz.is_anonymous();
        if !is_anonymous && pool.quotas[class].total() >= capacity / 2 {
            // Box this rarely needed future to keep the future of every request small.
            Box::pin(authz.prefetch()).await;
            is_anonymous = authz.check_token().is_err();
        }
        let secret = if is_anonymous { "" } else { authz.secret() };
        let charge =
            pool.quotas[class].try_charge(has_acls.then(|| CallerId::of(secret.as_bytes())), 1, capacity);
        Ok(Some(Box::new((
            charge.ok_or_else(|| refuse(pool.proxy.busy()))?,
            share,
        ))))
    }
}

fn query_of(parts: &Parts) -> Query<'_> {
    Query::new(parts.uri.query().unwrap_or_default().as_bytes())
}

/// Classifies a request as small, large or blocking. Each class is forwarded on its own pooled connections.
pub(super) fn classify(route: &Route, verb: Verb, parts: &Parts, body_len: Option<u64>) -> RequestClass {
    if request_dispatch::is_potentially_blocking(&parts.uri) || event_stream::is_requested(&parts.headers) {
        return RequestClass::Blocking;
    }
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    let is_small = match verb {
        Verb::Get => reads_one_row(route, query),
        _ => body_len.is_some_and(|len| len <= SMALL_MAX_BYTES),
    };
    if is_small {
        RequestClass::Small
    } else {
        RequestClass::Large
    }
}

fn reads_one_row(route: &Route, query: Query<'_>) -> bool {
    route.reads_one_row && !query.has("history") && !LIST_PARAMS.iter().any(|name| query.has(name))
}

pub(super) fn to_api_error(route: &Route, error: &ForwardError) -> ApiError {
    match error {
        ForwardError::Busy | ForwardError::DatacenterBusy => {
            ApiError::too_many("forwarded requests", error.to_string())
        }
        ForwardError::Stopping => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        ForwardError::BodyAborted => body::unexpected_eof(route.body),
        ForwardError::Failed(_) | ForwardError::OutcomeUnknown(_) => ApiError::internal(error.to_string()),
    }
}

pub(super) fn passed_through(response: Response<lictor_proxy::Body>) -> Response<Body> {
    response.map(Body::Forwarded)
}

pub(super) fn error_response(error: ApiError) -> Response<Body> {
    (error.into_reply()).into_response(HeaderMap::new(), AclPolicyHeader::Allow, &HeaderMap::new())
}

/// Adds the operator-configured headers to a response for this agent's client.
pub(super) fn with_agent_headers(api: &ApiState, mut response: Response<Body>) -> Response<Body> {
    // Drop the server's value of this header. It must describe the configuration of the agent that the client has contacted.
    response.headers_mut().remove(X_TRANSLATE_ADDRESSES);
    for (name, value) in &*api.options().response_headers {
        response
            .headers_mut()
            .entry(name)
            .or_insert_with(|| value.clone());
    }
    // The server responded over HTTP/2. Mark the response as HTTP/1.1, so that its version does not affect
    // keep-alive on the API client's connection.
    *response.version_mut() = Version::HTTP_11;
    response
}

/// Returns the query's `?wait`, if it is valid and positive.
pub(super) fn requested_wait(query: Query<'_>) -> Option<Duration> {
    let nanos = go_compat::parse_duration(&query.non_empty("wait")?).ok()?;
    u64::try_from(nanos)
        .ok()
        .filter(|nanos| *nanos > 0)
        .map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_and_positive_wait_counts() {
        let seconds = |query: &str| requested_wait(Query::new(query.as_bytes())).map(|wait| wait.as_secs());

        assert_eq!(seconds("wait=0m16%2E0s&wait=1s"), Some(16));
        assert!(seconds("wait=2562047h").is_some());
        for query in ["index=1", "wait=", "wait=0", "wait=-1s", "wait=10", "wait=junk"] {
            assert_eq!(seconds(query), None, "{query}");
        }
    }
}
