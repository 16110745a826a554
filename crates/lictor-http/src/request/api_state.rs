//! State shared by all requests: API options, resource limits, and handles to the node and the agent.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use futures_util::future::Either;
use lictor_agent::{Agent, Tokens};
use lictor_http_transport::ConnectionMetrics;
use lictor_metrics::{Collector, RequestMetrics, RouteLabel};
use lictor_node::{Node, QueueStats, RPC_HOLD_TIMEOUT, TooManyWaiters, Topic};
use lictor_proxy::ProxyMetrics;
use lictor_state::WatchScope;
use lictor_telemetry::MetricsEncoder;
use parking_lot::Mutex;

use super::acl::{Acl, RequestAuthorizer};
use super::api_options::Options;
use super::audit::Audit;
use super::datacenters::Datacenters;
use super::effects::{GuardedAgent, GuardedNode};
use super::limits::Limits;
use super::rate_limit::{RateClass, RateLimiter};
use super::response_cache::ResponseCache;
use crate::response::encoder_thread_pool::WriterPool;
use crate::response::error::ApiError;
use crate::response::quota::{CallerId, Charge, Quota};
use crate::response::reply::{AclPolicyHeader, Reply};

/// Maximum number of concurrent server-sent event streams on this server.
const STREAMS_MAX: usize = 10_000;
/// Maximum number of concurrent snapshot downloads and log streams. They are exempt from the limits on other
/// streams, so that other clients cannot block a backup.
const BACKUPS_MAX: usize = 256;
/// Maximum number of clients that stream this agent's log.
const MONITORS_MAX: usize = 32;
/// Maximum memory of the responses that wait for the disk before they have begun.
const DISK_WAITS_MAX_BYTES: usize = 256 * 1024 * 1024;
/// The memory that each of those responses counts in addition to its buffer. It limits them to 32,768.
const DISK_WAIT_BYTES: usize = 8 * 1024;

/// Writes the metrics of a component outside this crate.
type MetricSource = Box<dyn Fn(&mut MetricsEncoder) + Send + Sync>;

/// State shared by all requests.
pub(crate) struct ApiState {
    pub(crate) node: GuardedNode,
    pub(crate) agent: GuardedAgent,
    agent_tokens: Arc<Tokens>,
    options: ArcSwap<Options>,
    pub(crate) limits: Limits,
    pub(crate) acl: Acl,
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) response_cache: ResponseCache,
    /// The open server-sent event streams.
    pub(crate) streams: Quota,
    /// The entries of the watch registry that requests with ACLs hold.
    watches: Quota,
    backups: Quota,
    monitors: Quota,
    disk_waits: Quota,
    pub(crate) collector: Collector,
    pub(crate) metrics: RequestMetrics,
    pub(crate) connections: Arc<ConnectionMetrics>,
    pub(crate) forwarding: Arc<ProxyMetrics>,
    pub(crate) datacenters: Datacenters,
    pub(crate) metric_sources: Mutex<Vec<MetricSource>>,
    pub(crate) writer_pool: WriterPool,
    pub(crate) rate_limiter: RateLimiter,
    stopping: AtomicBool,
}

impl ApiState {
    /// Creates the shared state. `routes` holds the metric labels of all routes, indexed by route number.
    pub(crate) fn new(
        node: Node,
        agent: Agent,
        options: Options,
        audit: Option<Audit>,
        limits: Limits,
        routes: Vec<RouteLabel>,
    ) -> io::Result<Self> {
        let acl = Acl::new(&node, agent.tokens(), options.acl.clone());
        agent.set_alias_authorizer(acl.alias_authorizer());
        node.agents()
            .set_has_request_limits(options.request_limits.limits_server());
        let writer_pool = WriterPool::start(Some(lictor_node::NodeReader::clone(&node)))?;
        Ok(Self {
            node: GuardedNode::new(node),
            agent_tokens: Arc::clone(agent.tokens()),
            agent: GuardedAgent::new(agent),
            options: ArcSwap::from_pointee(options),
            limits,
            acl,
            audit: audit.map(Arc::new),
            response_cache: ResponseCache::default(),
            streams: Quota::default(),
            watches: Quota::default(),
            backups: Quota::default(),
            monitors: Quota::default(),
            disk_waits: Quota::default(),
            collector: Collector::default(),
            metrics: RequestMetrics::new(routes),
            connections: Arc::default(),
            forwarding: Arc::default(),
            datacenters: Datacenters::default(),
            metric_sources: Mutex::default(),
            writer_pool,
            rate_limiter: RateLimiter::default(),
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
        let limits = options.request_limits;
        if self.options.swap(Arc::new(options)).request_limits != limits {
            self.rate_limiter.reset();
            self.node.set_has_request_limits(limits.limits_server());
        }
    }

    /// Applies `rpc_rate` unless a client agent has forwarded the request. On a server, also applies the limit for `class`.
    ///
    /// # Errors
    ///
    /// Returns 429 or 503 if a limit is exceeded.
    pub(crate) fn admit_rate(&self, is_forwarded: bool, class: Option<RateClass>) -> Result<(), ApiError> {
        let limits = &self.options().request_limits;
        if !is_forwarded {
            self.rate_limiter.admit_rpc(limits)?;
        }
        match class.filter(|_| !self.node.is_client()) {
            Some(class) => self
                .rate_limiter
                .admit(limits, class, || self.node.status().is_leader),
            None => Ok(()),
        }
    }

    /// Returns the default token to attach to forwarded requests that have none. The servers may require it even if the
    /// agent has ACLs disabled. As in Consul, an agent with ACLs disabled does not attach it to ACL requests, because
    /// `/v1/acl/token/self` would show its secret to any client.
    pub(crate) fn default_token_to_forward(&self, path: &str) -> Option<String> {
        let secret = Some(self.agent.default_token());
        let is_acl_endpoint = || {
            percent_encoding::percent_decode_str(path)
                .take(8)
                .eq(*b"/v1/acl/")
        };
        secret.filter(|secret| !secret.is_empty() && (self.acl.is_enabled() || !is_acl_endpoint()))
    }

    /// Returns `secret`, unless it must not be sent to another datacenter.
    pub(crate) async fn token_for_other_datacenters(&self, secret: Option<String>) -> Option<String> {
        let secret = secret.filter(|secret| !secret.is_empty())?;
        let stays = lictor_auth::stays_in_datacenter(&self.node, &self.agent_tokens, &secret).await;
        (!stays).then_some(secret)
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
        let silence = Duration::from_millis(self.node.reads().leader_contact().last_contact_ms);
        RPC_HOLD_TIMEOUT.saturating_sub(silence)
    }

    /// Returns whether `caller` is within its share of [`Limits::streamed_responses_max`] and
    /// [`Limits::unsent_max_bytes`].
    pub(crate) fn can_stream_response(&self, caller: Option<CallerId>) -> bool {
        let load = self.writer_pool.load();
        load.responses.admits(caller, self.limits.streamed_responses_max)
            && load.unsent_bytes.admits(caller, self.limits.unsent_max_bytes)
    }

    /// Checks that there is capacity for another streamed response.
    ///
    /// # Errors
    ///
    /// Returns 429 unless [`Self::can_stream_response`].
    pub(crate) fn admit_streamed_response(&self, caller: Option<CallerId>) -> Result<(), ApiError> {
        if self.can_stream_response(caller) {
            return Ok(());
        }
        self.metrics.responses_refused.inc();
        let text = "too many large responses are being streamed by this server, try again later\n";
        Err(ApiError::too_many("streamed responses", text))
    }

    /// Starts a list, and reads values from disk until the body of `reply` is complete, or long enough to be
    /// streamed. The future is small and allocates only if the reply needs the disk.
    ///
    /// # Errors
    ///
    /// Returns 500 if a value is unreadable, and 429 if too many responses are waiting for the disk.
    pub(crate) fn read_values<'a>(
        &'a self,
        reply: Reply,
        reader: &'a RequestAuthorizer,
    ) -> impl Future<Output = Result<Reply, ApiError>> + Send + 'a {
        let reply = reply.started();
        if reply.waiting_bytes().is_none() {
            return Either::Left(ready(Ok(reply)));
        }
        Either::Right(Box::pin(self.wait_for_disk(reply, reader.caller_id())))
    }

    async fn wait_for_disk(&self, mut reply: Reply, caller: Option<CallerId>) -> Result<Reply, ApiError> {
        while let Some(bytes) = reply.waiting_bytes() {
            let charge = self
                .disk_waits
                .try_charge(caller, DISK_WAIT_BYTES + bytes, DISK_WAITS_MAX_BYTES);
            let Some(_charge) = charge else {
                let text =
                    "too many requests are waiting for values on this server's disk, try again later\n";
                return Err(ApiError::too_many("requests that wait for the disk", text));
            };
            reply = reply.read_next_value(self.writer_pool.values()).await?;
        }
        Ok(reply)
    }

    /// Returns the value of the `X-Consul-Default-ACL-Policy` response header.
    pub(crate) fn policy_header(&self) -> AclPolicyHeader {
        self.acl.policy_header()
    }
}

/// Admission to the shared limits. Each method returns 429 if the request's token has used up its share.
impl ApiState {
    /// Returns the use of the limits that have no other owner.
    pub(crate) fn quota_stats(&self) -> [QueueStats; 4] {
        [
            self.streams.stats("event_streams", STREAMS_MAX),
            self.backups.stats("backups", BACKUPS_MAX),
            self.monitors.stats("monitors", MONITORS_MAX),
            self.disk_waits.stats("disk_wait_bytes", DISK_WAITS_MAX_BYTES),
        ]
    }

    pub(crate) fn admit_event_stream(&self, reader: &RequestAuthorizer) -> Result<Charge, ApiError> {
        let text = "too many event streams on this server\n";
        admit(&self.streams, reader, STREAMS_MAX).ok_or_else(|| ApiError::too_many("event streams", text))
    }

    pub(crate) fn admit_backup(&self, reader: &RequestAuthorizer) -> Result<Charge, ApiError> {
        let text = "too many snapshots and log backups are being streamed by this server, try again later\n";
        admit(&self.backups, reader, BACKUPS_MAX).ok_or_else(|| ApiError::too_many("backup streams", text))
    }

    pub(crate) fn admit_monitor(&self, reader: &RequestAuthorizer) -> Result<Charge, ApiError> {
        admit(&self.monitors, reader, MONITORS_MAX).ok_or_else(too_many_monitors)
    }

    /// Admits a request that holds `count` entries of the watch registry. Without ACLs, the registry's own limit
    /// suffices. The result is boxed to keep waiting requests small.
    pub(crate) fn admit_watches(
        &self,
        reader: &RequestAuthorizer,
        count: usize,
    ) -> Result<Option<Box<Charge>>, ApiError> {
        let Some(caller) = reader.caller_id() else {
            return Ok(None);
        };
        let charge = self
            .watches
            .try_charge(Some(caller), count, self.node.watches().limit());
        Ok(Some(Box::new(charge.ok_or(TooManyWaiters)?)))
    }
}

/// Returns the error for a client that cannot stream this agent's log, because too many others do.
pub(crate) fn too_many_monitors() -> ApiError {
    ApiError::too_many("log streams", "too many clients are streaming this agent's log")
}

fn admit(quota: &Quota, reader: &RequestAuthorizer, limit: usize) -> Option<Charge> {
    quota.try_charge(reader.caller_id(), 1, limit)
}
