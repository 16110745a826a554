//! State shared by all requests: API options, resource limits, and handles to the node and the agent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use hyper::StatusCode;
use lictor_agent::Agent;
use lictor_node::{Node, RPC_HOLD_TIMEOUT, Topic};
use lictor_state::WatchScope;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::acl::Acl;
use super::api_options::Options;
use super::audit::Audit;
use super::effects::{GuardedAgent, GuardedNode};
use super::limits::Limits;
use super::metrics::Metrics;
use super::network_coordinates::Coordinates;
use super::rate_limit::RateLimiter;
use super::response_cache::ResponseCache;
use crate::response::encoder_thread_pool::WriterPool;
use crate::response::error::ApiError;
use crate::response::reply::AclPolicyHeader;

/// Maximum number of concurrent server-sent event streams on this server.
const STREAMS_MAX: usize = 10_000;

/// State shared by all requests.
pub(crate) struct ApiState {
    pub(crate) node: GuardedNode,
    pub(crate) agent: GuardedAgent,
    options: ArcSwap<Options>,
    pub(crate) limits: Limits,
    pub(crate) acl: Acl,
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) response_cache: ResponseCache,
    pub(crate) coordinates: Coordinates,
    pub(crate) streams: EventStreamLimiter,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) writer_pool: WriterPool,
    pub(crate) rate_limiter: RateLimiter,
    stopping: AtomicBool,
}

impl ApiState {
    /// Creates the shared state. `routes` holds the metric labels of all routes, indexed by route number.
    ///
    /// # Errors
    ///
    /// Returns an error if the writer pool cannot spawn its threads.
    pub(crate) fn new(
        node: Node,
        agent: Agent,
        options: Options,
        audit: Option<Audit>,
        limits: Limits,
        routes: Vec<&'static str>,
    ) -> io::Result<Self> {
        let rate_limiter = RateLimiter::new(limits.requests);
        let acl = Acl::new(&node, agent.tokens(), options.acl.clone());
        Ok(Self {
            node: GuardedNode::new(node),
            agent: GuardedAgent::new(agent),
            options: ArcSwap::from_pointee(options),
            limits,
            acl,
            audit: audit.map(Arc::new),
            response_cache: ResponseCache::default(),
            coordinates: Coordinates::default(),
            streams: EventStreamLimiter::default(),
            metrics: Arc::new(Metrics::new(routes)),
            writer_pool: WriterPool::start()?,
            rate_limiter,
            stopping: AtomicBool::new(false),
        })
    }

    /// Watch topic that wakes background tasks at shutdown. It watches a node named `\0`, which cannot exist,
    /// so it fires only when all watches do: at shutdown, on a snapshot restore, or when the leader is lost.
    pub(crate) const SHUTDOWN_TOPIC: Topic<'static> = Topic::Row(WatchScope::Node, b"\0");

    /// Returns the current API options.
    pub(crate) fn options(&self) -> Guard<Arc<Options>> {
        self.options.load()
    }

    pub(crate) fn set_options(&self, options: Options) {
        self.options.store(Arc::new(options));
    }

    /// Marks the server as shutting down, so that blocking queries return immediately.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    /// Returns `true` if the server is shutting down and blocking queries must return immediately.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Returns the time for which requests may keep waiting here without further contact with a leader. It is
    /// zero once the leader is considered lost.
    pub(crate) fn time_until_leader_lost(&self) -> Duration {
        let silence = Duration::from_millis(self.node.leader_contact().last_contact_ms);
        RPC_HOLD_TIMEOUT.saturating_sub(silence)
    }

    /// Checks that there is capacity for another streamed response.
    ///
    /// # Errors
    ///
    /// Returns 429 if [`Limits::streamed_responses_max`] or [`Limits::unsent_max_bytes`] has been reached.
    pub(crate) fn admit_streamed_response(&self) -> Result<(), ApiError> {
        let load = self.writer_pool.load();
        if load.responses.load(Ordering::Relaxed) < self.limits.streamed_responses_max
            && load.unsent_bytes.load(Ordering::Relaxed) < self.limits.unsent_max_bytes
        {
            return Ok(());
        }
        self.metrics.responses_refused.inc();
        let text = "too many large responses are being streamed by this server, try again later\n";
        Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, text))
    }

    /// Returns the value of the `X-Consul-Default-ACL-Policy` response header.
    pub(crate) fn policy_header(&self) -> AclPolicyHeader {
        self.acl.policy_header()
    }
}

/// Limits the number of concurrent server-sent event streams.
#[derive(Debug)]
pub(crate) struct EventStreamLimiter(Arc<Semaphore>);

impl Default for EventStreamLimiter {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_MAX)))
    }
}

impl EventStreamLimiter {
    /// Returns the current and maximum number of event streams.
    pub(crate) fn depth(&self) -> (usize, usize) {
        (STREAMS_MAX - self.0.available_permits(), STREAMS_MAX)
    }

    pub(crate) fn acquire(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let permit = Arc::clone(&self.0).try_acquire_owned();
        permit.map_err(|_| {
            let text = "too many event streams on this server\n";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
        })
    }
}
