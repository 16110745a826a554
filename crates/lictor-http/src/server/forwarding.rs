//! Decides which requests a client agent passes to `lictor-proxy`, and divides its capacity by token.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use lictor_http_transport::UnreadBody;
use lictor_node::{Consistency, Node, OutgoingWrite};
use lictor_proto::go_compat;
use lictor_proxy::{
    BodyBudget, ForwardError, ForwardedRequest, ForwardedWrite, Guard, Proxy, ReplayBody, RequestClass,
};

use super::last_results::{CachedRead, LastResults, TokenDigest};
use super::list_bases::{ListBases, ListRequest};
use super::request_dispatch;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::body;
use crate::request::context::{self, ParsedHeaders, Verb};
use crate::request::query_string::Query;
use crate::request::rate_limit::X_ABOVE_RPC_RATE;
use crate::request::read_options;
use crate::request::route::{LIST_PARAMS, Repeat, Route, RunsOn};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::quota::{CallerId, Quota};
use crate::response::rendering::X_BASE;
use crate::response::reply::AclPolicyHeader;
use crate::routes::event_stream;

/// Largest request body for which a forwarded write counts as [`RequestClass::Small`]. Such writes use the
/// pooled connections for small requests.
const SMALL_MAX_BYTES: u64 = 64 * 1024;

/// Forwards a client agent's requests to its upstream server.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(super) proxy: Proxy,
    pub(super) bases: Arc<ListBases>,
    pub(super) last_results: Arc<LastResults>,
    bodies: BodyBudget,
    /// The forwarded requests in flight, by request class and token.
    quotas: [Quota; RequestClass::ALL.len()],
}

impl Upstream {
    /// Must be called within the runtime that will drive the upstream connections.
    pub(crate) fn new(api: &ApiState, node: &Node) -> Self {
        let cache = &api.response_cache;
        let bases = Arc::new(ListBases::new(cache.memory.clone()));
        let exported = Arc::clone(&bases);
        api.metric_sources
            .lock()
            .push(Box::new(move |encoder| exported.export(encoder)));
        let last_results = LastResults::new();
        last_results.follow_denials(api);
        Self {
            bases,
            last_results,
            proxy: Proxy::new(node.destination(), Arc::clone(&api.forwarding)),
            bodies: BodyBudget::default(),
            quotas: Default::default(),
        }
    }

    /// Returns `true` if requests for `route` are forwarded now.
    pub(crate) fn should_forward(api: &ApiState, route: &Route) -> bool {
        match route.policy.runs_on {
            RunsOn::Local => false,
            RunsOn::ServerOrLocal => api.node.upstream_server().is_some(),
            RunsOn::KeyHolder => api.node.authenticates_servers(),
            RunsOn::Server => true,
        }
    }

    /// Forwards a request to the upstream server and returns the response. Writes and reads each get their
    /// own boxed future. This keeps the future of a blocking query small, because thousands of blocking
    /// queries can be open at once.
    pub(crate) fn forward(
        self: &Arc<Self>,
        api: &Arc<ApiState>,
        route: &'static Route,
        verb: Verb,
        parts: Parts,
        body: Incoming,
    ) -> BoxFuture<'static, Response<Body>> {
        let (this, api) = (Arc::clone(self), Arc::clone(api));
        let class = classify(route, verb, &parts, body.size_hint().exact());
        let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
        let caller = RequestAuthorizer::new(&api.acl, || context::token(query, &parts.headers));
        let token = self.last_results.token_of(&parts);
        if verb != Verb::Get {
            let write = self.to_write(&api, route, verb, parts, body);
            return Box::pin(async move {
                let response = match this.admit(&api, class, &caller).await {
                    Ok(guard) => this.proxy.write(class, write, guard).await,
                    Err(error) => Err(error),
                };
                this.client_response(
                    &api,
                    route,
                    token,
                    response.map(|(response, _)| passed_through(response)),
                )
            });
        }

        let is_cached = route.is_cached(parts.uri.path().as_bytes(), query);
        let is_stale = is_cached || matches!(read_options::consistency(query), Ok(Consistency::Stale));
        let request = ForwardedRequest::new(&parts, requested_wait(query), is_stale);
        if !reads_one_row(route, query) && !event_stream::is_requested(&parts.headers) {
            let target = query.canonical_target(parts.uri.path().as_bytes());
            let secret = context::token(query, &parts.headers);
            let list = ListRequest {
                query: self.bases.query_id(&target, secret.as_deref()),
                accepts_gzip: ParsedHeaders::parse(&parts.headers).gzip,
                caller: api
                    .acl
                    .is_enabled()
                    .then(|| CallerId::of(caller.secret().as_bytes())),
            };
            if is_cached {
                return match CachedRead::parse(&api, route, &parts) {
                    Ok(read) => this.read_cached(api, route, read, (class, request, list, caller)),
                    Err(error) => Box::pin(std::future::ready(with_agent_headers(
                        &api,
                        error_response(error),
                    ))),
                };
            }
            drop((parts, body));
            return Box::pin(async move {
                let response = this.read_list(&api, class, request, list, &caller).await;
                this.client_response(&api, route, token, response)
            });
        }
        drop((parts, body));
        Box::pin(async move {
            let response = match this.admit(&api, class, &caller).await {
                Ok(guard) => this.proxy.read(class, &request, guard).await,
                Err(error) => Err(error),
            };
            this.client_response(&api, route, token, response.map(passed_through))
        })
    }

    fn to_write(
        &self,
        api: &ApiState,
        route: &Route,
        verb: Verb,
        mut parts: Parts,
        body: Incoming,
    ) -> ForwardedWrite {
        let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
        let repeat = route.repeat(query);
        if route.policy.rate.is_left_to_handler(verb, query) && api.admit_rate(false, None).is_err() {
            parts
                .headers
                .insert(X_ABOVE_RPC_RATE, HeaderValue::from_static("1"));
        }
        let budget = (repeat != Repeat::Never).then(|| self.bodies.clone());
        ForwardedWrite {
            body: ReplayBody::new(UnreadBody::new(body, &parts.headers), budget),
            write: match repeat {
                Repeat::Never => OutgoingWrite::at_most_once(),
                Repeat::Once => OutgoingWrite::exactly_once(),
                Repeat::Freely => OutgoingWrite::idempotent(),
            },
            arrived: Instant::now(),
            progress: parts.extensions.remove(),
            request: lictor_proxy::write_request(parts),
        }
    }

    /// Forwards a read with `?cached`, and serves its last result if no server responds.
    fn read_cached(
        self: Arc<Self>,
        api: Arc<ApiState>,
        route: &'static Route,
        read: CachedRead,
        forwarded: (RequestClass, ForwardedRequest, ListRequest, RequestAuthorizer),
    ) -> BoxFuture<'static, Response<Body>> {
        let inputs = (Arc::clone(&self), Arc::clone(&api), forwarded);
        let forward = move || {
            let (this, api, (class, request, list, caller)) = inputs.clone();
            async move { this.read_list(&api, class, request, list, &caller).await }
        };
        Box::pin(async move {
            let response = Arc::clone(&self.last_results)
                .serve(Arc::clone(&api), read, forward)
                .await;
            self.client_response(&api, route, None, response)
        })
    }

    /// Converts a forwarding result into the response for this agent's client. `token` is set if the request's token may
    /// have last results.
    fn client_response(
        &self,
        api: &ApiState,
        route: &Route,
        token: Option<Box<TokenDigest>>,
        response: Result<Response<Body>, ForwardError>,
    ) -> Response<Body> {
        let response = match (response, token) {
            (Ok(response), Some(token)) => self.last_results.watch_for_denial(*token, response),
            (Ok(response), None) => response,
            (Err(error), _) => error_response(to_api_error(route, &error)),
        };
        with_agent_headers(api, response)
    }

    /// Forwards a read that names this agent's copy of the list. If the response cannot be completed from that copy,
    /// repeats the read without it.
    async fn read_list(
        &self,
        api: &ApiState,
        class: RequestClass,
        mut request: ForwardedRequest,
        list: ListRequest,
        caller: &RequestAuthorizer,
    ) -> Result<Response<Body>, ForwardError> {
        let base = HeaderValue::try_from(self.bases.base_of(list.query).simple().to_string());
        if let Ok(base) = base {
            request.set_header(X_BASE, base);
        }
        loop {
            let guard = self.admit(api, class, caller).await?;
            let response = self.proxy.read(class, &request, guard).await?;
            if !request.remove_header(&X_BASE) {
                return Ok(passed_through(response));
            }
            // Box this future to keep that of a waiting query small.
            if let Some(response) = Box::pin(self.bases.complete(list, response, &api.writer_pool)).await {
                return Ok(response);
            }
        }
    }

    /// Admits a request, or fails if its token has used up its share. Without ACLs, the connection pool's own
    /// limit suffices.
    ///
    /// The servers authorize forwarded requests, so the agent usually tells callers apart by their secrets, without
    /// resolving them. Anyone can make up secrets, however. Once half of the capacity is in use, the agent therefore
    /// resolves each token, and counts those that it cannot resolve as anonymous.
    async fn admit(
        &self,
        api: &ApiState,
        class: RequestClass,
        caller: &RequestAuthorizer,
    ) -> Result<Guard, ForwardError> {
        if !api.acl.is_enabled() {
            return Ok(None);
        }
        let (quota, capacity) = (&self.quotas[class as usize], class.capacity());
        let mut is_anonymous = caller.is_anonymous();
        if !is_anonymous && quota.total() >= capacity / 2 {
            // Box this rarely needed future to keep the future of every request small.
            Box::pin(caller.prefetch()).await;
            is_anonymous = caller.check_token().is_err();
        }
        let secret = if is_anonymous { "" } else { caller.secret() };
        let charge = quota.try_charge(Some(CallerId::of(secret.as_bytes())), 1, capacity);
        let Some(charge) = charge else {
            api.forwarding.refused.inc();
            return Err(ForwardError::Busy);
        };
        Ok(Some(Box::new(charge)))
    }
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
        ForwardError::Busy => ApiError::too_many("forwarded requests", error.to_string()),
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
