//! Request forwarding on a client agent (an agent that does not run Raft). Requests for cluster state are
//! proxied to the upstream server, the server that the agent is currently connected to, and the responses are
//! streamed back.
//!
//! ```text
//! request ──agent-local?──yes──> local handlers (`routes`)
//!              │ no
//!              ├─ write ──> server   sent at most once; if the response is lost, the outcome is unknown
//!              └─ read ───> server   retried if the response is lost or the agent switches servers
//! ```
//!
//! Every request has its own upstream request, so a response is never older than its request.
//! A request that is sent late or again carries the time that has already passed, and the server deducts it
//! from `?wait`. Writes and event streams stay with their server for as long as it is reachable, even if the
//! agent switches to another one.
//!
//! API clients do not block each other; see [`ConnPool`] and [`Admission`]. When an API client disconnects,
//! its request is cancelled on the server too.

mod admission;
mod connection_pool;
mod event_stream_body;
mod forwarded_request;
mod http2_exchange;
mod read_deadline;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::HeaderMap;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use lictor_http_transport::{RequestProgress, UnreadBody};
use lictor_node::Node;
use lictor_proto::RaftId;

use self::admission::Admission;
use self::connection_pool::{ConnPool, RequestClass, StreamPermit};
use self::event_stream_body::EventStreamBody;
use self::forwarded_request::ForwardedRead;
use self::http2_exchange::{UpstreamBody, WriteError};
use self::read_deadline::ReadDeadline;
use super::request_dispatch;
use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::body::{self, ForwardedRequestBody};
use crate::request::context::{self, Verb};
use crate::request::query_string::Query;
use crate::request::route::{BodyKind, LIST_PARAMS, Route, RunsOn};
use crate::response::body::Body;
use crate::response::error::ApiError;
use crate::response::quota::Charge;
use crate::response::reply::AclPolicyHeader;
use crate::routes::event_stream;

/// How long a request is retried while no server responds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(7);
/// Delay between two attempts to forward a request.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Some API clients half-close their connection just to mark the end of a request. A half-close therefore
/// counts as a disconnect only after a forwarded write has been pending for this long.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// Largest request body for which a forwarded write counts as [`RequestClass::Small`]. Such writes use the
/// pooled connections for small requests.
const SMALL_MAX_BYTES: u64 = 64 * 1024;
/// The error of a blocking query that was waiting when its cluster was replaced by a recovered or rebuilt one.
const RECOVERED_MESSAGE: &str =
    "the cluster was recovered from quorum loss or rebuilt; repeat the query without its index";

/// Forwards a client agent's requests to its upstream server.
#[derive(Debug)]
pub(crate) struct Upstream {
    node: Node,
    pool: Arc<ConnPool>,
    admission: Admission,
}

/// The final error of a forwarded request.
#[derive(Debug)]
enum ForwardError {
    /// The maximum number of forwarded requests is already in flight, in total or for the token.
    Busy,
    /// This agent is shutting down.
    Stopping,
    Failed(String),
}

impl From<ForwardError> for ApiError {
    fn from(error: ForwardError) -> Self {
        match error {
            ForwardError::Busy => Self::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests are being forwarded to servers by this client agent, try again later",
            ),
            ForwardError::Stopping => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "the agent is shutting down")
            }
            ForwardError::Failed(reason) => Self::internal(reason),
        }
    }
}

/// The failure of one forwarding attempt.
enum AttemptError {
    /// Every pooled connection to the server already carries its maximum number of HTTP/2 streams.
    Busy,
    Connection(ConnectionError),
}

/// A failure to reach a server or to receive its response.
struct ConnectionError {
    reason: String,
    /// The server that the request was sent to, if any.
    server: Option<RaftId>,
}

impl Upstream {
    /// Creates the forwarder. Must be called within the runtime that will drive the upstream connections.
    pub(crate) fn new(api: &ApiState, node: &Node) -> Self {
        Self {
            pool: Arc::new(ConnPool::new(node.clone(), Arc::clone(&api.metrics))),
            node: node.clone(),
            admission: Admission::default(),
        }
    }

    /// Aborts forwarded blocking requests and stops retrying. Called at shutdown.
    pub(crate) fn stop(&self) {
        self.pool.stop();
    }

    /// Returns `true` if requests for `route` are forwarded now.
    pub(crate) fn should_forward(&self, route: &Route) -> bool {
        match route.policy.runs_on {
            RunsOn::Local => false,
            RunsOn::ServerOrLocal => self.node.upstream_server().is_some(),
            RunsOn::KeyHolder => self.node.authenticates_servers(),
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
        if verb != Verb::Get {
            let body = UnreadBody::new(body, &parts.headers);
            return Box::pin(async move {
                let response = match this.admission.admit(&api, class, caller).await {
                    Ok(charge) => {
                        let response = this.forward_write(class, route.body, parts, body).await;
                        response.map(|response| box_body(response, charge))
                    }
                    Err(error) => Err(error.into()),
                };
                client_response(&api, response)
            });
        }
        let request = ForwardedRead::new(&parts);
        drop((parts, body));
        Box::pin(async move {
            let response = match this.admission.admit(&api, class, caller).await {
                Ok(charge) => this.read(class, &request, charge).await,
                Err(error) => Err(error),
            };
            client_response(&api, response.map_err(ApiError::from))
        })
    }

    /// Forwards a write while watching for its client to disconnect.
    async fn forward_write(
        &self,
        class: RequestClass,
        kind: BodyKind,
        mut parts: Parts,
        body: UnreadBody,
    ) -> Result<Response<UpstreamBody>, ApiError> {
        let progress = parts.extensions.remove::<Arc<RequestProgress>>();
        let (body, aborted) = ForwardedRequestBody::new(body);
        let mut response = std::pin::pin!(self.write(class, parts, body));
        let mut early_result = None;
        // Watch for a client disconnect only if the request is small. The check reads one byte at a time from
        // the socket, which would slow down a large upload.
        if let Some(progress) = progress.filter(|_| class == RequestClass::Small) {
            early_result = tokio::time::timeout(HALF_CLOSE_GRACE, response.as_mut())
                .await
                .ok();
            if early_result.is_none() {
                progress.mark_blocking();
            }
        }
        let response = match early_result {
            Some(response) => response,
            None => response.await,
        };
        response.map_err(|error| {
            if aborted.load(Ordering::Acquire) {
                body::unexpected_eof(kind)
            } else {
                error.into()
            }
        })
    }

    /// Sends a write at most once. Retries only if the request was certainly not sent.
    async fn write(
        &self,
        class: RequestClass,
        parts: Parts,
        mut body: ForwardedRequestBody,
    ) -> Result<Response<UpstreamBody>, ForwardError> {
        let request = forwarded_request::write_request(parts);
        let arrived = Instant::now();
        let deadline = arrived + RETRY_TIMEOUT;
        loop {
            let conn_error = match self.pool.acquire(class, deadline).await {
                Err(AttemptError::Busy) => return Err(ForwardError::Busy),
                Err(AttemptError::Connection(conn_error)) => conn_error,
                Ok(permit) => {
                    let server = permit.server();
                    let request = forwarded_request::with_time_waited(request.clone(), arrived.elapsed());
                    // If the server becomes unreachable, the pool closes the connection and the write fails.
                    match permit.send_write(request, &mut body).await {
                        Ok(response) => return Ok(response),
                        Err(WriteError::NoResponse(reason)) => return Err(unknown_outcome(&reason)),
                        Err(WriteError::NotSent(error)) => ConnectionError {
                            reason: error.to_string(),
                            server: Some(server),
                        },
                    }
                }
            };
            self.before_retry(conn_error, deadline).await?;
        }
    }

    /// Sends a read, and retries it until a server responds or its [`ReadDeadline`] passes.
    async fn read(
        &self,
        class: RequestClass,
        request: &ForwardedRead,
        charge: Option<Charge>,
    ) -> Result<Response<Body>, ForwardError> {
        let arrived = Instant::now();
        // The usual read needs no timer: its server responds within the RPC hold timeout, or else misses
        // heartbeats and is replaced.
        if class != RequestClass::Blocking
            && let Some(permit) = self.pool.try_acquire(class)
        {
            match self.try_read(permit, request, Duration::ZERO).await {
                Ok(response) => return Ok(box_body(response, charge)),
                Err(conn_error) => self.before_retry(conn_error, arrived + RETRY_TIMEOUT).await?,
            }
        }
        // Box this path, so that it does not enlarge the future of the usual read.
        Box::pin(self.read_until_deadline(class, request, arrived, charge)).await
    }

    async fn read_until_deadline(
        &self,
        class: RequestClass,
        request: &ForwardedRead,
        arrived: Instant,
        charge: Option<Charge>,
    ) -> Result<Response<Body>, ForwardError> {
        let deadline = ReadDeadline::new(request.query(), arrived);
        let response = tokio::select! {
            biased;
            response = self.retry_read(class, request, arrived) => response?,
            reason = deadline.passed(&self.node, &self.pool) => return Err(ForwardError::Failed(reason)),
        };
        if !event_stream::is_event_stream(response.headers()) {
            return Ok(box_body(response, charge));
        }
        let node = self.node.clone();
        let end = Box::pin(async move { deadline.leader_lost(&node).await });
        Ok(response
            .map(|body| Body::Forwarded(EventStreamBody::new(body.holding(charge), end).boxed_unsync())))
    }

    async fn retry_read(
        &self,
        class: RequestClass,
        request: &ForwardedRead,
        arrived: Instant,
    ) -> Result<Response<UpstreamBody>, ForwardError> {
        let mut give_up = arrived + RETRY_TIMEOUT;
        let cluster = self
            .node
            .upstream_cluster()
            .filter(|_| class == RequestClass::Blocking);
        loop {
            let conn_error = match self.pool.acquire(class, give_up).await {
                Err(AttemptError::Busy) => return Err(ForwardError::Busy),
                Err(AttemptError::Connection(conn_error)) => conn_error,
                // A recovered cluster may have lost the query's index, and would sleep until it gets there again.
                Ok(_) if cluster.is_some() && cluster != self.node.upstream_cluster() => {
                    return Err(ForwardError::Failed(RECOVERED_MESSAGE.to_owned()));
                }
                Ok(permit) => {
                    let sent = Instant::now();
                    let conn_error = match self.try_read(permit, request, sent - arrived).await {
                        Ok(response) => return Ok(response),
                        Err(conn_error) => conn_error,
                    };
                    if class == RequestClass::Blocking && sent.elapsed() > RETRY_DELAY {
                        // The time that the query spent blocking on a server was not spent looking for one.
                        give_up = Instant::now() + RETRY_TIMEOUT;
                    }
                    conn_error
                }
            };
            self.before_retry(conn_error, give_up).await?;
        }
    }

    async fn before_retry(&self, conn_error: ConnectionError, deadline: Instant) -> Result<(), ForwardError> {
        if self.pool.is_stopping() {
            return Err(ForwardError::Stopping);
        }
        if let Some(server) = conn_error.server {
            self.node.report_server_failure(server);
        }
        let no_known_servers = conn_error.server.is_none() && self.node.known_servers().is_empty();
        if no_known_servers || Instant::now() >= deadline {
            return Err(ForwardError::Failed(conn_error.reason));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Sends a read once. `waited` is the time since it arrived at this agent. The attempt fails if the agent
    /// switches servers, because the previous server is then unreachable or cut off from the leader.
    async fn try_read(
        &self,
        permit: StreamPermit,
        request: &ForwardedRead,
        waited: Duration,
    ) -> Result<Response<UpstreamBody>, ConnectionError> {
        let server = permit.server();
        let conn_error = |reason| ConnectionError {
            reason,
            server: Some(server),
        };
        let response = permit
            .send_read(forwarded_request::with_time_waited(request.to_request(), waited))
            .map_err(|error| conn_error(error.to_string()))?;
        tokio::select! {
            biased;
            response = response => response.map_err(|error| conn_error(error.to_string())),
            () = self.node.upstream_changed(server) => Err(conn_error("lost connection to the server".to_owned())),
        }
    }
}

fn box_body(response: Response<UpstreamBody>, charge: Option<Charge>) -> Response<Body> {
    response.map(|body| Body::Forwarded(body.holding(charge).boxed_unsync()))
}

/// Classifies a request as small, large or blocking. Each class is forwarded on its own pooled connections.
fn classify(route: &Route, verb: Verb, parts: &Parts, body_len: Option<u64>) -> RequestClass {
    if request_dispatch::is_potentially_blocking(&parts.uri) || event_stream::is_requested(&parts.headers) {
        return RequestClass::Blocking;
    }
    let query = Query::new(parts.uri.query().unwrap_or_default().as_bytes());
    let is_small = match verb {
        Verb::Get => {
            route.reads_one_row && !query.has("history") && !LIST_PARAMS.iter().any(|name| query.has(name))
        }
        _ => body_len.is_some_and(|len| len <= SMALL_MAX_BYTES),
    };
    if is_small {
        RequestClass::Small
    } else {
        RequestClass::Large
    }
}

/// Converts a forwarding result into the response for this agent's client, adding the operator-configured
/// headers.
fn client_response(api: &ApiState, response: Result<Response<Body>, ApiError>) -> Response<Body> {
    let mut response = response.unwrap_or_else(|error| {
        error
            .into_reply()
            .into_response(HeaderMap::new(), AclPolicyHeader::Allow, &HeaderMap::new())
    });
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

fn unknown_outcome(reason: &str) -> ForwardError {
    ForwardError::Failed(format!("rpc error making call: {reason}; the outcome is unknown"))
}
