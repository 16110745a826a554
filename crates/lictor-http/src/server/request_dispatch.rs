//! Request dispatch: path cleaning, route lookup, method check and handler invocation.
//!
//! The hot path, a non-blocking read of one key, completes inside [`call`] without spawning a task, boxing a
//! future or copying the request. All other handlers run as boxed futures.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Uri};
use lictor_http_transport::{Caller, UnreadBody};
use lictor_metrics::RequestLabels;
use lictor_telemetry::request_trace;

use super::Server;
use super::admission;
use super::audit;
use super::direct_path;
use super::diversion::{self, Diversion, Diverter};
use super::forwarding::{Forwarder, Outgoing};
use super::other_datacenter;
use super::repeated_writes;
use super::request_defaults::{self, Hold};
use super::request_log;
use super::request_timing::{self, Trace};
use crate::request::api_state::ApiState;
use crate::request::context::{self, RequestContext, Verb};
use crate::request::cors::{self, CorsHeaders};
use crate::request::kv_extensions;
use crate::request::origin_check;
use crate::request::path::{self, BadPath};
use crate::request::query_string::Query;
use crate::request::route::{HandlerFuture, Route};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::reply::{AclPolicyHeader, BodyFormat, Reply};
use crate::routes::event_stream;
use crate::routes::route_table::{self, RouteMatch};
use crate::routes::web_ui;
use crate::routes::{kv, raft_kv_demo};

/// The future of one request's response.
pub(crate) enum ResponseFuture {
    /// The response is already available. It is taken on the first poll.
    Ready(Option<Response<Body>>),
    /// A running handler, with the settings needed to turn its reply into a response. It becomes [`Self::Forwarded`] if it
    /// has a [`Diversion`] and this server lags.
    Handler(
        HandlerFuture,
        Option<Box<Diversion>>,
        BodyFormat,
        AclPolicyHeader,
        Arc<HeaderMap>,
        Option<CorsHeaders>,
        Trace,
    ),
    /// A request that this agent has forwarded to a server.
    Forwarded(BoxFuture<'static, Response<Body>>, Option<CorsHeaders>, Trace),
    /// A response future of any other variant, wrapped in further work such as logging, or reading the body first.
    Logged(BoxFuture<'static, Response<Body>>),
}

impl ResponseFuture {
    /// Attaches CORS headers to the eventual response.
    fn with_cors(mut self, cors_headers: CorsHeaders) -> Self {
        match &mut self {
            Self::Ready(Some(response)) => cors::apply(response.headers_mut(), &cors_headers),
            Self::Ready(None) | Self::Logged(_) => {}
            Self::Handler(.., slot, _) | Self::Forwarded(_, slot, _) => *slot = Some(cors_headers),
        }
        self
    }
}

impl Future for ResponseFuture {
    type Output = Response<Body>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Self::Handler(handler, diversion, .., trace) = &mut *self
            && let Some(forwarded) = Diversion::poll(diversion, handler, trace, cx)
            && let Self::Handler(.., cors_headers, trace) = std::mem::replace(&mut *self, Self::Ready(None))
        {
            *self = Self::Forwarded(forwarded, cors_headers, trace);
        }
        match &mut *self {
            Self::Ready(response) => match response.take() {
                Some(response) => Poll::Ready(response),
                None => Poll::Pending,
            },
            Self::Logged(future) => future.as_mut().poll(cx),
            Self::Forwarded(future, cors_headers, trace) => future.as_mut().poll(cx).map(|mut response| {
                trace.end(&response);
                if let Some(cors_headers) = cors_headers {
                    cors::apply(response.headers_mut(), cors_headers);
                }
                response
            }),
            Self::Handler(future, diversion, format, policy, configured, cors_headers, trace) => {
                let polled = trace.enter(|| future.as_mut().poll(cx));
                if let (Poll::Pending, Some(diversion)) = (&polled, diversion) {
                    diversion.after_poll(cx);
                }
                polled.map(|result| {
                    let reply = result.unwrap_or_else(ApiError::into_reply);
                    let write_index = trace.write_index(&reply);
                    let reply = reply.formatted(*format);
                    let response = reply.into_response(HeaderMap::new(), *policy, configured);
                    let mut response = start_streaming(trace.api(), response);
                    if let Some(write_index) = write_index {
                        response.extensions_mut().insert(write_index);
                    }
                    trace.end(&response);
                    if let Some(cors_headers) = cors_headers {
                        cors::apply(response.headers_mut(), cors_headers);
                    }
                    response
                })
            }
        }
    }
}

/// The metrics state of one request.
struct RequestTiming {
    labels: RequestLabels,
    /// Start time, if the request is being timed.
    started: Option<Instant>,
    /// Duration, if it has already been measured.
    duration: Option<Duration>,
}

/// Handles one request, with audit logging and debug logging if they are enabled.
pub(crate) fn call(server: &Arc<Server>, request: Request<Incoming>, caller: &Caller) -> ResponseFuture {
    direct_path::call(server, request, caller, call_with_datacenter)
}

/// Reads the body first if that names the request's datacenter.
fn call_with_datacenter(
    server: &Arc<Server>,
    mut request: Request<Incoming>,
    caller: &Caller,
) -> ResponseFuture {
    if !other_datacenter::depends_on_body(&server.api, &request, caller) {
        return call_with_state(server, request, caller);
    }
    let (server, caller) = (Arc::clone(server), caller.clone());
    ResponseFuture::Logged(Box::pin(async move {
        match other_datacenter::take_datacenter_from_body(&server.api, &mut request).await {
            Ok(()) => call_with_state(&server, request, &caller).await,
            Err(error) => api_response(&server.api, error.into_reply(), HeaderMap::new()).await,
        }
    }))
}

/// Waits for the server's state first if that may contain the request's datacenter. Otherwise a server that has just restarted
/// would respond that there is no path to it.
fn call_with_state(server: &Arc<Server>, mut request: Request<Incoming>, caller: &Caller) -> ResponseFuture {
    if !other_datacenter::depends_on_state(&server.api, request.uri()) {
        return call_with_logs(server, request, caller);
    }
    (request.extensions_mut()).insert(other_datacenter::Arrived(Instant::now()));
    let (server, caller) = (Arc::clone(server), caller.clone());
    ResponseFuture::Logged(Box::pin(async move {
        server.api.node.reads().wait_for_state().await;
        call_with_logs(&server, request, &caller).await
    }))
}

fn call_with_logs(server: &Arc<Server>, request: Request<Incoming>, caller: &Caller) -> ResponseFuture {
    let original = diversion::original_caller(caller, request.headers());
    let caller = original.as_ref().unwrap_or(caller);
    let handle = |request| match &server.api.audit {
        Some(audit) => audit::call(audit, server, request, caller),
        None => call_unaudited(server, request, caller),
    };
    if tracing::enabled!(tracing::Level::DEBUG) {
        return request_log::call(request, caller, handle);
    }
    handle(request)
}

/// Handles one request without audit logging.
pub(super) fn call_unaudited(server: &Server, request: Request<Incoming>, caller: &Caller) -> ResponseFuture {
    let is_sampled = request.uri().query().is_none();
    let mut timing = RequestTiming {
        labels: RequestLabels::for_method(request.method()),
        started: lictor_metrics::start_timer(is_sampled),
        duration: None,
    };
    let future = dispatch_with_cors(server, request, caller, &mut timing);
    // Record metrics here only if the response is already available. Other requests are recorded by their
    // `Trace` when they complete.
    if let ResponseFuture::Ready(Some(response)) = &future {
        let duration = timing.duration.or_else(|| Some(timing.started?.elapsed()));
        let metrics = &server.api.metrics;
        metrics.record_sync_request(timing.labels, response.status(), is_sampled, duration);
    }
    future
}

/// Applies the origin check and CORS, then dispatches the request.
fn dispatch_with_cors(
    server: &Server,
    request: Request<Incoming>,
    caller: &Caller,
    timing: &mut RequestTiming,
) -> ResponseFuture {
    let options = server.api.options();
    let cors = &options.cors;
    if let Caller::Tcp(client) = caller
        && let Err(message) = origin_check::check(*client, &request, &options.allowed_hosts, cors)
    {
        let rejection = Reply::text(StatusCode::FORBIDDEN, message);
        return api_response(&server.api, rejection, request.into_parts().0.headers);
    }
    // For forwarded requests, the client agent applies its own CORS configuration.
    if cors.is_disabled() || caller.is_agent() {
        return dispatch(server, request, caller, timing);
    }
    let cors_headers = cors.headers_for(request.headers());
    let future = if request.method() == Method::OPTIONS {
        preflight(&server.api, request, cors_headers.is_some())
    } else {
        dispatch(server, request, caller, timing)
    };
    match cors_headers {
        Some(cors_headers) => future.with_cors(cors_headers),
        None => future,
    }
}

/// Responds to a CORS preflight. The response is never a redirect or an error, because the browser would then
/// not send the actual request.
fn preflight(api: &ApiState, request: Request<Incoming>, is_allowed: bool) -> ResponseFuture {
    let (parts, _) = request.into_parts();
    let decoded = path::decoded(parts.uri.path());
    let mut reply = match decoded.as_deref().map(route_table::find) {
        Ok(RouteMatch::Route(route, _)) => wrong_method(route, &parts),
        _ => Reply::empty(StatusCode::OK),
    };
    if is_allowed {
        let (name, value) = cors::PREFLIGHT;
        reply = reply.with_header(name, value);
    }
    api_response(api, reply, parts.headers)
}

fn dispatch(
    server: &Server,
    request: Request<Incoming>,
    caller: &Caller,
    timing: &mut RequestTiming,
) -> ResponseFuture {
    let api = &server.api;
    let (mut parts, body) = request.into_parts();
    apply_defaults(api, caller, &mut parts);
    let mut body = UnreadBody::new(body, &parts.headers);
    let path = parts.uri.path();
    if let Some(reply) = unclean_path_reply(&parts) {
        return non_api_response(reply, parts.headers);
    }
    let decoded = match path::decoded(path) {
        Ok(decoded) => decoded,
        Err(BadPath::Unprintable) if api.options().allow_unprintable_paths => {
            percent_encoding::percent_decode_str(path).into()
        }
        Err(bad) => return non_api_response(bad_path(&bad), parts.headers),
    };
    if api.options().raft_kv_demo
        && let Some(route) = route_table::find_demo(&decoded)
    {
        timing.labels.route = route.number;
        return dispatch_demo(api, route, &parts, body, caller, timing);
    }
    let (route, param_at) = match route_table::find(&decoded) {
        RouteMatch::Route(route, at) => (route, at),
        RouteMatch::Redirect => {
            let reply = redirect(&parts.method, &format!("{path}/"), parts.uri.query());
            return non_api_response(reply, parts.headers);
        }
        RouteMatch::NotFound => {
            let reply = no_route(api, &parts, &decoded, caller);
            return not_found_response(api, reply, parts.headers);
        }
    };
    timing.labels.route = route.number;
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    if !query.is_valid() {
        let empty_error = Reply::text(StatusCode::INTERNAL_SERVER_ERROR, "");
        return api_response(api, empty_error, parts.headers);
    }
    let verb = Verb::parse(&parts.method).filter(|verb| route.verbs.contains(verb));
    let verb = match admission::admit(api, route, &decoded, query, verb, caller) {
        Ok(Some(verb)) => verb,
        Ok(None) => return api_response(api, wrong_method(route, &parts), parts.headers),
        Err(rejection) => return api_response(api, rejection.into_reply(), parts.headers),
    };
    other_datacenter::restore_body(route, &parts, &mut body);
    let datacenter = other_datacenter::destination(api, route, query);
    if datacenter.is_some() || server.upstream.is_some() && Forwarder::should_forward(api, route) {
        let outgoing = Outgoing {
            route,
            verb,
            parts,
            body,
            caller: caller.clone(),
            datacenter,
        };
        return forward(server, outgoing, timing);
    }
    let param = &decoded[param_at..];
    let is_stream = verb == Verb::Get && event_stream::is_requested(&parts.headers) && !query.has("raw");
    if route_table::is_kv(route)
        && verb == Verb::Get
        && !is_stream
        && let Some(reply) = kv::read_now(api, param, query, &parts.headers)
    {
        log_if_slow(api, timing, param, &reply);
        return api_response(api, reply, parts.headers);
    }
    let ctx = context(api, route, verb, param, &parts, body).sent_by(caller, &parts.headers);
    // The handler must not retain `parts`, because they keep hyper's read buffer allocated.
    start_handler(&server.diverter, ctx, parts, is_stream, timing)
}

/// Forwards a request to a client agent's upstream server, or else to the other datacenter that it names.
fn forward(server: &Server, outgoing: Outgoing, timing: &RequestTiming) -> ResponseFuture {
    let (api, route, caller) = (&server.api, outgoing.route, &outgoing.caller);
    // A request that came from another datacenter is not forwarded again, so no datacenter relays between two others.
    let named = outgoing
        .datacenter
        .as_deref()
        .filter(|_| caller.foreign().is_none());
    let Some(pool) = (server.upstream.clone()).or_else(|| api.datacenters.pool(&api.node, named?)) else {
        let error = ApiError::no_path_to_datacenter();
        let has_read_headers = outgoing.verb == Verb::Get && route.is_filtered;
        let error = if has_read_headers {
            error.with_failed_read_headers()
        } else {
            error
        };
        // Respond as if the request had been forwarded, so that its `Trace` logs the error.
        let trace = Trace::forwarded(api, timing.labels, timing.started, false);
        let response = api_response(api, error.into_reply(), outgoing.parts.headers);
        return ResponseFuture::Forwarded(Box::pin(response), None, trace);
    };
    let may_block = is_potentially_blocking(&outgoing.parts.uri);
    let trace = Trace::forwarded(api, timing.labels, timing.started, may_block);
    let hold = Hold::of(api, route, &outgoing.parts, caller);
    ResponseFuture::Forwarded(hold.apply(server.forwarder.forward(pool, outgoing)), None, trace)
}

/// Applies this agent's default token, consistency mode and address translation to a request of its own client.
fn apply_defaults(api: &ApiState, caller: &Caller, parts: &mut Parts) {
    context::apply_agent_default_token(api, caller.is_agent(), parts);
    if !caller.is_agent() {
        request_defaults::apply_consistency(api, &mut parts.uri);
        other_datacenter::apply_translation(api, &mut parts.uri);
    }
}

/// Responds to a path without a route. As in Consul, that response has the configured headers but not the ACL policy.
fn not_found_response(api: &ApiState, reply: Reply, headers: HeaderMap) -> ResponseFuture {
    let configured = &api.options().response_headers;
    ResponseFuture::Ready(Some(reply.into_response(
        headers,
        AclPolicyHeader::Omit,
        configured,
    )))
}

/// Redirects a path that has empty or dot segments to its clean form. A recursive delete is rejected instead: cleaning
/// `tenants//`, which a client builds from an empty name, would widen it to all of `tenants/`.
fn unclean_path_reply(parts: &Parts) -> Option<Reply> {
    let (path, query) = (parts.uri.path(), parts.uri.query());
    if parts.method == Method::DELETE
        && Query::new(query.unwrap_or_default().as_bytes()).has("recurse")
        && path::has_empty_or_dot_segment(path)
    {
        let text =
            "Invalid recursive delete: the path has an empty, `.` or `..` segment; nothing was deleted";
        return Some(Reply::text(StatusCode::BAD_REQUEST, text));
    }
    Some(redirect(&parts.method, &path::cleaned(path)?, query))
}

/// Starts the route's handler, or serves its read as a stream of server-sent events.
fn start_handler(
    diverter: &Arc<Diverter>,
    mut ctx: RequestContext,
    parts: Parts,
    is_stream: bool,
    timing: &RequestTiming,
) -> ResponseFuture {
    let api = Arc::clone(&ctx.api);
    let (hold, can_divert) = (
        Hold::of(&api, ctx.route, &parts, &ctx.caller),
        Diverter::accepts(&ctx),
    );
    let write = match repeated_writes::identify(&ctx, &parts, can_divert) {
        Ok(write) => write,
        Err(rejection) => return api_response(&api, rejection.into_reply(), parts.headers),
    };
    let diversion = can_divert
        .then(|| diverter.save(&mut ctx, &parts, hold, write.clone()))
        .flatten();
    let format = ctx.body_format();
    let configured = Arc::clone(&api.options().response_headers);
    let trace = Trace::local(&api, timing.labels, timing.started, ctx.shared_target());
    let future: HandlerFuture = match write {
        Some(write) => hold.apply(repeated_writes::run(ctx, write, run)),
        None if is_stream => Box::pin(event_stream::serve(ctx, event_stream::last_id(&parts.headers))),
        None if ctx.verb == Verb::Get && kv_extensions::is_expensive_read(ctx.query()) => {
            Box::pin(offload(Arc::clone(&api), hold.apply(run(ctx))))
        }
        None => hold.apply(run(ctx)),
    };
    ResponseFuture::Handler(
        future,
        diversion,
        format,
        api.policy_header(),
        configured,
        None,
        trace,
    )
}

/// Runs the route's handler, wrapped in ACL enforcement if ACLs are enabled.
fn run(ctx: RequestContext) -> HandlerFuture {
    let route = ctx.route;
    if !ctx.api.acl.is_enabled() {
        return (route.run)(ctx);
    }
    let reader = ctx.authz().clone();
    Box::pin(async move {
        let reply = route.handle(ctx).await?;
        reader.finish(reply)
    })
}

/// Runs an expensive handler on the thread pool for streamed responses, so that it does not delay small
/// requests on the connection's worker thread.
async fn offload(api: Arc<ApiState>, future: HandlerFuture) -> Result<Reply, ApiError> {
    let result = api.writer_pool.run(request_trace::with_new_trace(future)).await;
    let (reply, trace) = result.ok_or_else(|| ApiError::internal("server is shutting down"))?;
    request_trace::join(trace);
    reply
}

fn bad_path(bad: &BadPath) -> Reply {
    match bad {
        BadPath::Unprintable => Reply::empty(StatusCode::BAD_REQUEST),
        BadPath::Escape => Reply::text(StatusCode::BAD_REQUEST, "400 Bad Request"),
    }
}

/// Logs a synchronously served single-key read if it was timed and turned out to be slow.
fn log_if_slow(api: &ApiState, timing: &mut RequestTiming, key: &[u8], reply: &Reply) {
    timing.duration = timing.started.map(|started| started.elapsed());
    if let Some(duration) = timing.duration
        && api.node.is_slow(duration)
    {
        request_timing::log_slow_read(api, timing.labels, key, reply.status(), duration);
    }
}

fn context(
    api: &Arc<ApiState>,
    route: &'static Route,
    verb: Verb,
    param: &[u8],
    parts: &Parts,
    body: UnreadBody,
) -> RequestContext {
    let query = parts.uri.query().unwrap_or_default().as_bytes();
    let ctx = RequestContext::new(Arc::clone(api), route, verb, param, query, &parts.headers, body);
    if let Some(audit::HandlerAuthorizer(slot)) = parts.extensions.get() {
        slot.get_or_init(|| ctx.authz().clone());
    }
    ctx
}

/// Handles a path that matches no API route: serves the web UI if the path belongs to it, and the fallback
/// response otherwise.
fn no_route(api: &ApiState, parts: &Parts, path: &[u8], caller: &Caller) -> Reply {
    let options = api.options();
    let home = options.ui_content_path.as_deref();
    let page = (options.ui_enabled && !caller.is_agent())
        .then(|| web_ui::serve(home, &parts.method, path, parts.uri.query(), &parts.headers))
        .flatten();
    page.unwrap_or_else(|| fallback_reply(path))
}

/// Returns `true` if the request might be a blocking query or might wait in a queue for a lock.
pub(crate) fn is_potentially_blocking(uri: &Uri) -> bool {
    const NAMES: [&str; 5] = ["index=", "position=", "wait=", "hash=", "queue"];
    let mut fields = uri.query().unwrap_or_default().split('&');
    fields.any(|field| NAMES.iter().any(|name| field.starts_with(name)))
        || matches!(route_table::find(uri.path().as_bytes()), RouteMatch::Route(route, _) if route.may_wait)
}

/// Dispatches a request to the compatibility API for clients of Raft-KV-Demo, another Raft-based KV store.
fn dispatch_demo(
    api: &Arc<ApiState>,
    route: &'static Route,
    parts: &Parts,
    body: UnreadBody,
    caller: &Caller,
    timing: &RequestTiming,
) -> ResponseFuture {
    let (path, verb) = (route.path.as_bytes(), raft_kv_demo::verb(route, &parts.method));
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    let verb = match admission::admit(api, route, path, query, verb, caller) {
        Ok(Some(verb)) => verb,
        Ok(None) => return non_api_response(wrong_method(route, parts), HeaderMap::new()),
        Err(rejection) => return non_api_response(rejection.into_reply(), HeaderMap::new()),
    };
    let ctx = context(api, route, verb, b"", parts, body);
    let format = ctx.body_format();
    let configured = Arc::clone(&api.options().response_headers);
    let trace = Trace::local(api, timing.labels, timing.started, ctx.shared_target());
    let future = Hold::of(api, route, parts, caller).apply(run(ctx));
    ResponseFuture::Handler(
        future,
        None,
        format,
        AclPolicyHeader::Omit,
        configured,
        None,
        trace,
    )
}

fn api_response(api: &ApiState, reply: Reply, reuse: HeaderMap) -> ResponseFuture {
    let response = reply.into_response(reuse, api.policy_header(), &api.options().response_headers);
    ResponseFuture::Ready(Some(start_streaming(api, response)))
}

/// Starts streaming the body if it is a large list. Replaces the response with 429 if the streaming limits
/// are reached.
fn start_streaming(api: &ApiState, response: Response<Body>) -> Response<Body> {
    if let Body::PendingList(list, _) = response.body()
        && let Err(rejection) = api.admit_streamed_response(list.caller)
    {
        // Clients retry after a 429, which would apply a transaction twice.
        let rejection = if list.is_committed {
            rejection.after_commit()
        } else {
            rejection
        };
        let configured = &api.options().response_headers;
        return rejection
            .into_reply()
            .into_response(HeaderMap::new(), api.policy_header(), configured);
    }
    response.map(|body| body.start_streaming(&api.writer_pool, api.limits.chunk_timeout()))
}

/// Builds a response that no API handler produced, such as a redirect or an invalid-path error. As in Consul,
/// it omits the operator-configured headers.
fn non_api_response(reply: Reply, reuse: HeaderMap) -> ResponseFuture {
    ResponseFuture::Ready(Some(reply.into_response(
        reuse,
        AclPolicyHeader::Omit,
        &HeaderMap::new(),
    )))
}

/// Builds a redirect. Uses 307 rather than Go's 301, so that a PUT does not become a GET.
///
/// As in Go, GET and HEAD requests also get an HTML body with a link.
fn redirect(method: &Method, path: &str, query: Option<&str>) -> Reply {
    const STATUS: StatusCode = StatusCode::TEMPORARY_REDIRECT;
    let target = match query {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let Ok(location) = HeaderValue::from_str(&target) else {
        return Reply::empty(StatusCode::BAD_REQUEST);
    };
    let reply = if matches!(*method, Method::GET | Method::HEAD) {
        let page = format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", escape_html(&target));
        Reply::html(STATUS, page)
    } else {
        Reply::empty(STATUS)
    };
    reply.with_header(header::LOCATION, location)
}

/// Escapes text for use in HTML.
fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    out
}

fn fallback_reply(path: &[u8]) -> Reply {
    if path == b"/" {
        return Reply::text(StatusCode::OK, "Lictor: the HTTP API is under /v1/\n");
    }
    let text = if path.windows(4).any(|part| part == b"/v1/") {
        "Invalid URL path: not a recognized HTTP API endpoint\n"
    } else {
        "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'\n"
    };
    Reply::text(StatusCode::NOT_FOUND, text)
}

/// Responds to OPTIONS, or rejects an unsupported method with 405. Both responses include `Allow`.
fn wrong_method(route: &Route, parts: &Parts) -> Reply {
    let reply = if parts.method == Method::OPTIONS {
        Reply::empty_json()
    } else {
        Reply::text(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("method {} not allowed", parts.method),
        )
    };
    match HeaderValue::try_from(route.allow()) {
        Ok(allow) => reply.with_header(header::ALLOW, allow),
        Err(_) => reply,
    }
}
