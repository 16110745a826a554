//! Request dispatch: path cleaning, route lookup, method check and handler invocation.
//!
//! The hot path, a non-blocking read of one key, completes inside [`call`] without spawning a task, boxing a
//! future or copying the request. All other handlers run as boxed futures.

use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use lictor_telemetry::journey;

use super::Server;
use super::conn;
use super::record;
use super::trace::{self, Trace};
use crate::answer::body::Body;
use crate::answer::error::ApiError;
use crate::answer::reply::{Layout, Policy, Reply};
use crate::request::body::Unread;
use crate::request::cors::{self, Grant};
use crate::request::ctx::{self, Ctx, Verb};
use crate::request::extras;
use crate::request::metrics::{self, Asked};
use crate::request::path::{self, BadPath};
use crate::request::query::Query;
use crate::request::shared::Shared;
use crate::request::strangers;
use crate::routes::operator::keyring;
use crate::routes::stream;
use crate::routes::table::{self, Answer, Found, Route};
use crate::routes::web_page;
use crate::routes::{demo, kv};

/// The future of one request's response.
pub(crate) enum Answering {
    /// The response is already available. It is taken on the first poll.
    Now(Option<Response<Body>>),
    /// A running handler, with the settings needed to turn its reply into a response.
    Later(Answer, Layout, Policy, Arc<HeaderMap>, Option<Grant>, Trace),
    /// A request that a client agent has forwarded to a server.
    Passed(BoxFuture<'static, Response<Body>>, Option<Grant>, Trace),
    /// Any other variant, wrapped in audit logging.
    Recorded(BoxFuture<'static, Response<Body>>),
}

impl Answering {
    /// Attaches CORS headers to the eventual response.
    fn granted(mut self, grant: Grant) -> Self {
        match &mut self {
            Self::Now(Some(response)) => cors::allow(response.headers_mut(), &grant),
            Self::Now(None) | Self::Recorded(_) => {}
            Self::Later(.., slot, _) | Self::Passed(_, slot, _) => *slot = Some(grant),
        }
        self
    }
}

impl Future for Answering {
    type Output = Response<Body>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Self::Now(response) => match response.take() {
                Some(response) => Poll::Ready(response),
                None => Poll::Pending,
            },
            Self::Recorded(answer) => answer.as_mut().poll(cx),
            Self::Passed(answer, grant, trace) => answer.as_mut().poll(cx).map(|mut response| {
                trace.end(response.status());
                if let Some(grant) = grant {
                    cors::allow(response.headers_mut(), grant);
                }
                response
            }),
            Self::Later(answer, layout, policy, configured, grant, trace) => {
                let polled = trace.enter(|| answer.as_mut().poll(cx));
                polled.map(|result| {
                    let reply = result.unwrap_or_else(ApiError::into_reply);
                    let wrote = trace.wrote(&reply);
                    let reply = reply.prepared(*layout);
                    let response = reply.into_response(HeaderMap::new(), *policy, configured);
                    let mut response = begun(trace.shared(), response);
                    if let Some(wrote) = wrote {
                        response.extensions_mut().insert(wrote);
                    }
                    trace.end(response.status());
                    if let Some(grant) = grant {
                        cors::allow(response.headers_mut(), grant);
                    }
                    response
                })
            }
        }
    }
}

/// The origin of a request.
#[derive(Debug, Clone)]
pub(crate) enum Caller {
    /// A TCP client with this IP address.
    At(IpAddr),
    /// A client on a Unix socket.
    Unix,
    /// A request forwarded by the client agent with this node name. That agent has already applied its own
    /// HTTP configuration.
    Agent(Arc<str>),
}

impl Caller {
    /// Returns the node name of the client agent that forwarded the request, if any.
    fn agent(&self) -> Option<Arc<str>> {
        match self {
            Self::Agent(agent) => Some(Arc::clone(agent)),
            Self::At(_) | Self::Unix => None,
        }
    }
}

/// The metrics state of one request.
struct Count {
    asked: Asked,
    /// Start time, if the request is being timed.
    began: Option<Instant>,
    /// Duration, if it has already been measured.
    took: Option<Duration>,
}

/// Handles one request, with audit logging if it is enabled.
pub(crate) fn call(server: &Arc<Server>, request: Request<Incoming>, caller: &Caller) -> Answering {
    match &server.shared.audit {
        Some(audit) => record::call(audit, server, request, caller),
        None => untold(server, request, caller),
    }
}

/// Handles one request without audit logging.
pub(super) fn untold(server: &Server, request: Request<Incoming>, caller: &Caller) -> Answering {
    let is_plain = request.uri().query().is_none();
    let mut count = Count {
        asked: Asked::by(request.method()),
        began: metrics::begin(is_plain),
        took: None,
    };
    let answering = granted(server, request, caller, &mut count);
    // Requests that complete asynchronously are recorded by their `Trace`.
    if let Answering::Now(Some(response)) = &answering {
        let took = count.took.or_else(|| Some(count.began?.elapsed()));
        let metrics = &server.shared.metrics;
        metrics.answered_now(count.asked, response.status(), is_plain, took);
    }
    answering
}

/// Applies the origin check and CORS, then dispatches the request.
fn granted(server: &Server, request: Request<Incoming>, caller: &Caller, count: &mut Count) -> Answering {
    let options = server.shared.options();
    let cors = &options.cors;
    if let Caller::At(client) = caller
        && let Err(why) = strangers::refuse(*client, &request, &options.hosts, cors)
    {
        let refusal = Reply::text(StatusCode::FORBIDDEN, why);
        return served(&server.shared, refusal, request.into_parts().0.headers);
    }
    // For forwarded requests, the client agent applies its own CORS configuration.
    if cors.is_off() || matches!(caller, Caller::Agent(_)) {
        return answer(server, request, caller, count);
    }
    let grant = cors.grant(request.headers());
    let answering = if request.method() == Method::OPTIONS {
        preflight(&server.shared, request, grant.is_some())
    } else {
        answer(server, request, caller, count)
    };
    match grant {
        Some(grant) => answering.granted(grant),
        None => answering,
    }
}

/// Responds to a CORS preflight. The response is never a redirect or an error, because the browser would then
/// not send the actual request.
fn preflight(shared: &Shared, request: Request<Incoming>, is_allowed: bool) -> Answering {
    let (parts, _) = request.into_parts();
    let decoded = path::decoded(parts.uri.path());
    let mut reply = match decoded.as_deref().map(table::find) {
        Ok(Found::Route(route, _)) => wrong_method(route, &parts),
        _ => Reply::empty(StatusCode::OK),
    };
    if is_allowed {
        let (name, value) = cors::PREFLIGHT;
        reply = reply.with_header(name, value);
    }
    served(shared, reply, parts.headers)
}

fn answer(server: &Server, request: Request<Incoming>, caller: &Caller, count: &mut Count) -> Answering {
    let shared = &server.shared;
    let (mut parts, body) = request.into_parts();
    ctx::name_token(&shared.acl, matches!(caller, Caller::Agent(_)), &mut parts);
    let mut body = Unread::new(body, &parts.headers);
    let path = parts.uri.path();
    if let Some(clean) = path::cleaned(path) {
        return unserved(redirect(&parts.method, &clean, parts.uri.query()), parts.headers);
    }
    let decoded = match path::decoded(path) {
        Ok(decoded) => decoded,
        Err(BadPath::Unprintable) if shared.options().takes_unprintable_paths => {
            percent_encoding::percent_decode_str(path).into()
        }
        Err(bad) => return unserved(bad_path(&bad), parts.headers),
    };
    if shared.options().raft_kv_demo
        && let Some(route) = demo::find(&decoded)
    {
        count.asked.route = route.number;
        return answer_demo(shared, route, &parts, body, caller, count);
    }
    let (route, param_at) = match table::find(&decoded) {
        Found::Route(route, at) => (route, at),
        Found::Redirect => {
            let below = format!("{path}/");
            return unserved(redirect(&parts.method, &below, parts.uri.query()), parts.headers);
        }
        Found::Nothing => {
            let reply = no_route(shared, &parts, &decoded);
            let configured = &shared.options().response_headers;
            let response = reply.into_response(parts.headers, Policy::Unserved, configured);
            return Answering::Now(Some(response));
        }
    };
    count.asked.route = route.number;
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    if !query.is_valid() {
        let nothing = Reply::text(StatusCode::INTERNAL_SERVER_ERROR, "");
        return served(shared, nothing, parts.headers);
    }
    let verb = match admitted(shared, route, &decoded, query, &parts, caller) {
        Ok(verb) => verb,
        Err(refusal) => return served(shared, *refusal, parts.headers),
    };
    if let Some(upstream) = &server.upstream
        && upstream.serves(route.path)
        && let Some(body) = body.take()
    {
        let trace = Trace::passed(shared, count.asked, count.began, conn::may_wait(&parts.uri));
        let passed = upstream.pass_on(shared, route.path, verb, parts, body);
        return Answering::Passed(passed, None, trace);
    }
    if let Err(refusal) = shared
        .rates
        .admit(route.path, verb, || shared.node.status().is_leader)
    {
        return served(shared, refusal.into_reply(), parts.headers);
    }
    let param = &decoded[param_at..];
    let is_stream = verb == Verb::Get && stream::are_wanted(&parts.headers) && !query.has("raw");
    if route.path == kv::PATH
        && verb == Verb::Get
        && !is_stream
        && let Some(reply) = kv::read_now(shared, param, query, &parts.headers)
    {
        note_slow_read(shared, count, param, &reply);
        return served(shared, reply, parts.headers);
    }
    let ctx = context(shared, route, verb, param, &parts, body).of_agent(caller.agent());
    // The handler must not retain `parts`, because they pin hyper's read buffer.
    handled(route, ctx, is_stream.then_some(&parts.headers), count)
}

/// Starts the route's handler. If `stream` holds the headers of an event stream request, serves the route as
/// an event stream.
fn handled(route: &Route, ctx: Ctx, stream: Option<&HeaderMap>, count: &Count) -> Answering {
    if let Some(headers) = stream {
        return streamed(route, ctx, headers, count);
    }
    let shared = Arc::clone(&ctx.shared);
    let layout = ctx.layout();
    let configured = Arc::clone(&shared.options().response_headers);
    let trace = Trace::of(&shared, count.asked, count.began, ctx.shared_target());
    let is_long = ctx.verb == Verb::Get && extras::look_far(ctx.query());
    let mut answer = run(route, ctx);
    if is_long {
        answer = Box::pin(aside(Arc::clone(&shared), answer));
    }
    Answering::Later(answer, layout, shared.policy(), configured, None, trace)
}

/// Runs the route's handler, wrapped in ACL enforcement if ACLs are enabled.
fn run(route: &Route, ctx: Ctx) -> Answer {
    if !ctx.shared.acl.is_enabled() {
        return (route.run)(ctx);
    }
    let (route, reader, is_read) = (*route, ctx.reader().clone(), ctx.verb == Verb::Get);
    Box::pin(async move {
        let reply = route.answer(ctx).await?;
        reader.finish_route(route.takes, is_read, reply)
    })
}

/// Runs an expensive handler on the writer pool, so that it does not delay small requests on the connection's
/// worker.
async fn aside(shared: Arc<Shared>, answer: Answer) -> Result<Reply, ApiError> {
    let done = shared.writers.run(journey::carried(answer)).await;
    let (reply, journey) = done.ok_or_else(|| ApiError::internal("server is shutting down"))?;
    journey::join(journey);
    reply
}

fn bad_path(bad: &BadPath) -> Reply {
    match bad {
        BadPath::Unprintable => Reply::empty(StatusCode::BAD_REQUEST),
        BadPath::Escape => Reply::text(StatusCode::BAD_REQUEST, "400 Bad Request"),
    }
}

/// Logs a fast-path read if it was timed and turned out to be slow.
fn note_slow_read(shared: &Shared, count: &mut Count, key: &[u8], reply: &Reply) {
    count.took = count.began.map(|began| began.elapsed());
    if let Some(took) = count.took
        && shared.node.is_slow(took)
    {
        trace::note_slow_read(shared, count.asked, key, reply.status(), took);
    }
}

fn context(
    shared: &Arc<Shared>,
    route: &Route,
    verb: Verb,
    param: &[u8],
    parts: &Parts,
    body: Unread,
) -> Ctx {
    let query = parts.uri.query().unwrap_or_default().as_bytes();
    let shared = Arc::clone(shared);
    Ctx::new(shared, route.path, verb, param, query, &parts.headers, body)
}

/// Handles a path that matches no API route: serves the web UI if the path belongs to it, and the fallback
/// response otherwise.
fn no_route(shared: &Shared, parts: &Parts, path: &[u8]) -> Reply {
    let options = shared.options();
    let home = options.page_home.as_deref();
    let page = (options.page)
        .then(|| web_page::answer(home, &parts.method, path, parts.uri.query(), &parts.headers))
        .flatten();
    page.unwrap_or_else(|| unknown(path))
}

/// Checks the blocked endpoints, the method and the write restrictions. Returns the parsed method, or the
/// error reply.
fn admitted(
    shared: &Shared,
    route: &Route,
    path: &[u8],
    query: Query<'_>,
    parts: &Parts,
    caller: &Caller,
) -> Result<Verb, Box<Reply>> {
    check_open(shared, path, query, caller)?;
    let verb = Verb::parse(&parts.method).filter(|verb| route.verbs.contains(verb));
    let verb = verb.ok_or_else(|| Box::new(wrong_method(route, parts)))?;
    // Reading the keyring is restricted like a write, because the cluster keys grant more than write access.
    check_writer(shared, verb != Verb::Get || route.path == keyring::PATH, caller)?;
    Ok(verb)
}

/// Serves a read as a stream of server-sent events.
fn streamed(route: &Route, ctx: Ctx, headers: &HeaderMap, count: &Count) -> Answering {
    let (layout, policy) = (ctx.layout(), ctx.shared.policy());
    let configured = Arc::clone(&ctx.shared.options().response_headers);
    let trace = Trace::of(&ctx.shared, count.asked, count.began, ctx.shared_target());
    let answer = Box::pin(stream::serve(ctx, *route, stream::last_id(headers)));
    Answering::Later(answer, layout, policy, configured, None, trace)
}

/// Dispatches a request for one of the Raft-KV-Demo endpoints.
fn answer_demo(
    shared: &Arc<Shared>,
    route: &'static Route,
    parts: &Parts,
    body: Unread,
    caller: &Caller,
    count: &Count,
) -> Answering {
    let Some(verb) = demo::verb(route, &parts.method) else {
        return unserved(wrong_method(route, parts), HeaderMap::new());
    };
    let (path, query) = (route.path.as_bytes(), Query::new(b""));
    let closed = check_open(shared, path, query, caller)
        .and_then(|()| check_writer(shared, demo::writes(route, verb), caller));
    if let Err(refusal) = closed {
        return unserved(*refusal, HeaderMap::new());
    }
    let ctx = context(shared, route, verb, b"", parts, body);
    let layout = ctx.layout();
    let configured = Arc::clone(&shared.options().response_headers);
    let trace = Trace::of(shared, count.asked, count.began, ctx.shared_target());
    Answering::Later(run(route, ctx), layout, Policy::Unserved, configured, None, trace)
}

/// Rejects a path that `http_config.block_endpoints` blocks.
fn check_open(shared: &Shared, path: &[u8], query: Query<'_>, caller: &Caller) -> Result<(), Box<Reply>> {
    if shared.options().is_blocked(path, query) && !matches!(caller, Caller::Agent(_)) {
        let text = "Endpoint is blocked by agent configuration";
        return Err(Box::new(Reply::text(StatusCode::FORBIDDEN, text)));
    }
    Ok(())
}

/// Rejects a write from a network that `http_config.allow_write_http_from` does not list.
fn check_writer(shared: &Shared, writes: bool, caller: &Caller) -> Result<(), Box<Reply>> {
    let may_write = || match caller {
        Caller::At(client) => shared.options().may_write(Some(*client)),
        Caller::Unix => shared.options().may_write(None),
        Caller::Agent(_) => true,
    };
    if writes && !may_write() {
        return Err(Box::new(Reply::text(
            StatusCode::FORBIDDEN,
            "Access is restricted",
        )));
    }
    Ok(())
}

fn served(shared: &Shared, reply: Reply, reuse: HeaderMap) -> Answering {
    let response = reply.into_response(reuse, shared.policy(), &shared.options().response_headers);
    Answering::Now(Some(begun(shared, response)))
}

/// Starts streaming the body if it is a large list. Replaces the response with 429 if the streaming limits
/// are reached.
fn begun(shared: &Shared, response: Response<Body>) -> Response<Body> {
    if matches!(response.body(), Body::Long(..))
        && let Err(refusal) = shared.admit_long_answer()
    {
        let configured = &shared.options().response_headers;
        return refusal
            .into_reply()
            .into_response(HeaderMap::new(), shared.policy(), configured);
    }
    response.map(|body| body.begun(&shared.writers, shared.limits.piece_timeout()))
}

/// Builds the response to a request that did not reach the API. As in Consul, it omits the
/// operator-configured headers.
fn unserved(reply: Reply, reuse: HeaderMap) -> Answering {
    Answering::Now(Some(reply.into_response(
        reuse,
        Policy::Unserved,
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
        let page = format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", escaped(&target));
        Reply::html(STATUS, page)
    } else {
        Reply::empty(STATUS)
    };
    reply.with_header(header::LOCATION, location)
}

/// Escapes text for use in HTML.
fn escaped(text: &str) -> String {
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

fn unknown(path: &[u8]) -> Reply {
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
