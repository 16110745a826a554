//! Request forwarding. A client agent (an agent that does not run Raft) proxies the requests for cluster state to its
//! upstream server, and streams the responses back. A server that lags does the same with its leader, and
//! every server with a server of another datacenter.
//!
//! ```text
//! request ─────┬─ write ──> server   repeated under its identity if the response is lost, or the server changes
//!              └─ read ───> server   retried if the response is lost or late, or the server changes
//! ```
//!
//! Every request has its own upstream request, so a response is never older than its request.
//! A request that is sent late or again carries the time that has already passed, and the server deducts it
//! from `?wait`. Writes that cannot be repeated stay with their server for as long as it is reachable. An event stream
//! ends when another server takes the place of its own.
//!
//! A client agent sends a request that only the leader can answer straight to the leader, if it has a connection there.
//! This is called the *direct path*.
//!
//! API clients do not block each other, because each [`RequestClass`] has its own connections.
//! When an API client disconnects,
//! its request is cancelled on the server too.

mod connection_pool;
mod event_stream_body;
mod forwarded_request;
mod http2_exchange;
mod read_deadline;
mod request_body;
mod write;
mod write_headers;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use lictor_node::{Destination, hold_timeout};
use lictor_proto::RaftId;
use lictor_telemetry::Counter;
use tokio_util::sync::CancellationToken;

pub use self::connection_pool::RequestClass;
use self::connection_pool::{ConnPool, StreamPermit};
use self::event_stream_body::EventStreamBody;
pub use self::forwarded_request::{
    ForwardedRequest, X_HOLD_MS, X_LAST_WRITE, X_ORIGIN_DATACENTER, X_ORIGIN_NODE, X_WAITED_MS, write_request,
};
use self::http2_exchange::UpstreamBody;
use self::read_deadline::{LatestConn, ReadDeadline, attempt_late};
pub use self::request_body::{BodyBudget, REPLAYABLE_BYTES, ReplayBody};
pub use self::write::{ForwardedWrite, WritesSince};
pub use self::write_headers::{X_APPLIED, attempt_header, decode_identity};

/// Delay between two attempts to forward a request.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The error of a blocking query that was waiting when its cluster was replaced by a recovered or rebuilt one.
const RECOVERED_MESSAGE: &str =
    "the cluster was recovered from quorum loss or rebuilt; repeat the query without its index";

/// The body of a server's response.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A value that is dropped with the body of a response, such as the request's share of a limit.
pub type Guard = Option<Box<dyn std::fmt::Debug + Send + Sync>>;

/// Forwards requests to a [`Destination`].
#[derive(Debug)]
pub struct Proxy {
    destination: Destination,
    pool: Arc<ConnPool>,
    metrics: Arc<ProxyMetrics>,
}

/// The metrics of a [`Proxy`].
#[derive(Debug, Default)]
pub struct ProxyMetrics {
    /// Number of requests that are being forwarded.
    pub in_flight: AtomicUsize,
    /// Number of requests that were not forwarded for lack of capacity.
    pub refused: Counter,
    /// Number of requests that a client agent has sent straight to the leader, instead of through its upstream server.
    pub direct: Counter,
    /// Number of requests that were sent straight to the leader, but had to be retried at the upstream server.
    pub direct_fallbacks: Counter,
}

/// The final error of a forwarded request.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// The maximum number of forwarded requests is already in flight.
    #[error("too many requests are being forwarded to servers by this client agent, try again later")]
    Busy,
    /// The maximum number of requests to one other datacenter is already in flight.
    #[error("too many requests are being forwarded to this datacenter, try again later")]
    DatacenterBusy,
    /// This agent is shutting down.
    #[error("the agent is shutting down")]
    Stopping,
    /// The client aborted the body of its write.
    #[error("unexpected EOF")]
    BodyAborted,
    /// No server responded, and the request had no effect.
    #[error("{0}")]
    Failed(String),
    /// A write may have been applied. Holds the reason why it was not retried, or why the retries did not reveal its result.
    #[error("rpc error making call: {0}; the outcome is unknown")]
    OutcomeUnknown(String),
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

impl Proxy {
    /// Creates the proxy. Must be called within the runtime that will drive the upstream connections.
    pub fn new(destination: Destination, metrics: Arc<ProxyMetrics>) -> Self {
        Self {
            pool: Arc::new(ConnPool::new(destination.clone(), Arc::clone(&metrics))),
            destination,
            metrics,
        }
    }

    /// Returns the maximum number of concurrent requests of a class.
    pub fn capacity(&self, class: RequestClass) -> usize {
        self.pool.capacity(class)
    }

    /// Returns whether the destination currently has a server to which requests are sent.
    pub fn has_server(&self) -> bool {
        self.destination.server().is_some()
    }

    /// Returns the error for a request for which there is no capacity.
    pub fn busy(&self) -> ForwardError {
        if self.destination.is_distant() {
            ForwardError::DatacenterBusy
        } else {
            ForwardError::Busy
        }
    }

    /// Returns the value of [`X_LAST_WRITE`] for a stale read, if this client agent has recently sent a write straight
    /// to the leader.
    pub fn last_write(&self) -> Option<HeaderValue> {
        Some(self.destination.last_direct_write()?.0.into())
    }

    /// Aborts forwarded blocking requests and stops retrying. Called at shutdown.
    pub fn stop(&self) {
        self.pool.stop();
    }

    /// Sends a read, and retries it until a server responds or its deadline passes.
    pub async fn read(
        &self,
        class: RequestClass,
        request: &ForwardedRequest,
        guard: Guard,
    ) -> Result<Response<Body>, ForwardError> {
        let arrived = request.arrived;
        if request.is_for_leader
            && let Some((permit, abandoned)) = self.pool.acquire_direct()
            // Box this future, so that it does not enlarge the future of every blocking query.
            && let Some(response) = Box::pin(self.read_directly(permit, abandoned, request)).await
        {
            return Ok(box_body(response, guard));
        }
        // The usual read needs no timer: its server responds within the RPC hold timeout, or else misses
        // heartbeats and is replaced.
        if class != RequestClass::Blocking
            && let Some(permit) = self.pool.try_acquire(class)
        {
            // Report the time that has passed, even on the first attempt. A client agent may have sent this read to
            // another server first, and the time spent there counts against the read's timeout.
            match self.try_read(permit, request, arrived.elapsed()).await {
                Ok((response, _)) => return Ok(box_body(response, guard)),
                Err(conn_error) => {
                    self.before_retry(class, conn_error, arrived + hold_timeout())
                        .await?;
                }
            }
        }
        // Box this path, so that it does not enlarge the future of the usual read.
        Box::pin(self.read_until_deadline(class, request, arrived, guard)).await
    }

    async fn read_until_deadline(
        &self,
        class: RequestClass,
        request: &ForwardedRequest,
        arrived: Instant,
        guard: Guard,
    ) -> Result<Response<Body>, ForwardError> {
        let (deadline, conn) = (ReadDeadline::new(request, arrived), LatestConn::default());
        let (response, server) = tokio::select! {
            biased;
            response = self.retry_read(class, request, &conn) => response?,
            reason = deadline.passed(&self.destination, &conn) => return Err(ForwardError::Failed(reason)),
        };
        if response
            .headers()
            .get(CONTENT_TYPE)
            .is_none_or(|kind| kind != "text/event-stream")
        {
            return Ok(box_body(response, guard));
        }
        let destination = self.destination.clone();
        let end = Box::pin(async move {
            tokio::select! {
                () = deadline.leader_lost(&destination) => {}
                // End the event stream when this process switches to another server. The previous server may be cut off
                // from the cluster, and its stream would then stay open but miss every change.
                () = destination.replaced(server) => {}
            }
        });
        Ok(response.map(|body| EventStreamBody::new(body.holding(guard), end).boxed_unsync()))
    }

    /// Sends a read straight to the leader. Returns `None` if the read must be retried at the upstream server.
    async fn read_directly(
        &self,
        permit: StreamPermit,
        abandoned: CancellationToken,
        request: &ForwardedRequest,
    ) -> Option<Response<UpstreamBody>> {
        self.metrics.direct.inc();
        let exchange = async { permit.send_read(request.to_request()).ok()?.await.ok() };
        let response = abandoned.run_until_cancelled(exchange).await.flatten();
        // After a 5xx or a 429, retry at the upstream server. A former leader that is stopping or has diverged fails
        // reads that the upstream server can still serve, and each server has its own rate limit. Once the hold timeout
        // has passed, a retry would only delay the same error.
        let is_final = |status: StatusCode| {
            !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS
                || request.arrived.elapsed() >= hold_timeout()
        };
        let response = response.filter(|response| is_final(response.status()));
        self.metrics.direct_fallbacks.add(response.is_none().into());
        response
    }

    async fn retry_read(
        &self,
        class: RequestClass,
        request: &ForwardedRequest,
        conn: &LatestConn,
    ) -> Result<(Response<UpstreamBody>, RaftId), ForwardError> {
        // A blocking query that is repeated has spent its time on a server, not looking for one.
        let started = if class == RequestClass::Blocking {
            Instant::now()
        } else {
            request.arrived
        };
        let mut give_up = started + hold_timeout();
        let cluster = self
            .destination
            .cluster()
            .filter(|_| class == RequestClass::Blocking);
        loop {
            let conn_error = match self.pool.acquire(class, give_up).await {
                Err(AttemptError::Busy) => return Err(self.busy()),
                Err(AttemptError::Connection(conn_error)) => conn_error,
                // A recovered cluster may have lost the query's index, and would sleep until it gets there again.
                Ok(_) if cluster.is_some() && cluster != self.destination.cluster() => {
                    return Err(ForwardError::Failed(RECOVERED_MESSAGE.to_owned()));
                }
                Ok(permit) => {
                    let sent = Instant::now();
                    *conn.lock() = Some(permit.usage());
                    let result = tokio::select! {
                        biased;
                        result = self.try_read(permit, request, sent - request.arrived) => result,
                        result = self.repeat_if_late(request, sent), if class == RequestClass::Blocking => result,
                    };
                    let conn_error = match result {
                        Ok(response) => return Ok(response),
                        Err(conn_error) => conn_error,
                    };
                    if class == RequestClass::Blocking && sent.elapsed() > RETRY_DELAY {
                        // The time that the query spent blocking on a server was not spent looking for one.
                        give_up = Instant::now() + hold_timeout();
                    }
                    conn_error
                }
            };
            self.before_retry(class, conn_error, give_up).await?;
        }
    }

    /// Repeats a blocking query beside the attempt that was sent at `sent`, if that is late and a connection has room.
    async fn repeat_if_late(
        &self,
        request: &ForwardedRequest,
        sent: Instant,
    ) -> Result<(Response<UpstreamBody>, RaftId), ConnectionError> {
        attempt_late(request, sent).await;
        let Some(permit) = self.pool.try_acquire(RequestClass::Blocking) else {
            return std::future::pending().await;
        };
        // Box this rare path, so that it does not enlarge the future of every blocking query.
        Box::pin(self.try_read(permit, request, request.arrived.elapsed())).await
    }

    async fn before_retry(
        &self,
        class: RequestClass,
        conn_error: ConnectionError,
        deadline: Instant,
    ) -> Result<(), ForwardError> {
        if self.pool.is_stopping() {
            return Err(ForwardError::Stopping);
        }
        if let Some(server) = conn_error.server {
            self.destination.report_failure(server);
        }
        if let Some(reason) = self.destination.outage(class == RequestClass::Blocking).await {
            return Err(ForwardError::Failed(reason));
        }
        let no_known_servers = conn_error.server.is_none() && !self.destination.knows_servers();
        if no_known_servers || Instant::now() >= deadline {
            return Err(ForwardError::Failed(conn_error.reason));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Sends a read once, and returns the response with its server. `waited` is the time since the read arrived at this agent.
    /// The attempt fails if the agent switches servers, because the previous one is then unreachable or has no leader.
    async fn try_read(
        &self,
        permit: StreamPermit,
        request: &ForwardedRequest,
        waited: Duration,
    ) -> Result<(Response<UpstreamBody>, RaftId), ConnectionError> {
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
            response = response => match response {
                // A server responds to a read with status 503 only when it is shutting down.
                Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                    Err(conn_error("the server is shutting down".to_owned()))
                }
                Ok(response) => Ok((response, server)),
                Err(error) => Err(conn_error(error.to_string())),
            },
            () = self.destination.changed(server) => Err(conn_error("lost connection to the server".to_owned())),
        }
    }
}

fn box_body(response: Response<UpstreamBody>, guard: Guard) -> Response<Body> {
    response.map(|body| body.holding(guard).boxed_unsync())
}
