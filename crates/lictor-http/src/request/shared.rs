//! State shared by all requests: API options, resource limits, and handles to the node and the agent.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderMap;
use ipnet::IpNet;
use lictor_agent::Agent;
use lictor_auth::AclSettings;
use lictor_node::{Node, Topic};
use lictor_state::WatchScope;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::level_filters::LevelFilter;

use super::acl::Acl;
use super::audit::Audit;
use super::coordinates::Coordinates;
use super::cors::Cors;
use super::metrics::Metrics;
use super::origin_check::AllowedHosts;
use super::query::Query;
use super::rate_limit::{RateLimiter, RequestLimits};
use super::response_cache::ResponseCache;
use crate::response::error::ApiError;
use crate::response::reply::AclPolicyHeader;
use crate::response::writer_pool::WriterPool;

/// Maximum number of concurrent event streams on this server.
const STREAMS_MAX: usize = 10_000;

/// Limits on the resources that clients can use.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum connections per client IP address (Consul's `http_max_conns_per_client`). 0 means unlimited.
    pub connections_per_client: u32,
    /// Maximum total connections. Always capped at about seven eighths of the open file limit; 0 selects that
    /// cap.
    pub connections_max: u32,
    /// Request rate limits across all clients.
    pub requests: RequestLimits,
    /// Maximum number of concurrent streamed responses. Further ones get 429.
    pub streamed_responses_max: usize,
    /// Maximum bytes of streamed responses buffered for slow clients. Above it, new streamed responses
    /// get 429.
    pub unsent_max_bytes: usize,
    /// Time allowed from the first to the last byte of the request headers. Does not apply to idle
    /// connections.
    pub header_timeout: Duration,
    /// Time allowed for a request body, in addition to one second per 500 bytes received. A slower request
    /// gets 408.
    pub body_grace: Duration,
    /// How long a client may read nothing of a pending response before its connection is closed.
    pub write_timeout: Duration,
    /// Maximum size of the request line and headers, in bytes. A larger request gets 431.
    pub header_max_bytes: usize,
    /// Timeout of the TLS handshake.
    pub handshake_timeout: Duration,
    /// How long in-flight requests may take to finish during a graceful shutdown.
    pub drain_timeout: Duration,
    /// Maximum size of a KV value, in bytes (Consul's `kv_max_value_size`).
    pub kv_value_max_bytes: usize,
    /// Maximum size of a transaction request body, in bytes (Consul's `txn_max_req_len`).
    pub txn_body_max_bytes: usize,
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// Default `?wait` of a blocking query (Consul's `default_query_time`).
    pub wait_default: Duration,
    /// Maximum `?wait` of a blocking query (Consul's `max_query_time`).
    pub wait_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_per_client: 200,
            connections_max: 0,
            requests: RequestLimits::default(),
            streamed_responses_max: 4096,
            unsent_max_bytes: 256 * 1024 * 1024,
            header_timeout: Duration::from_secs(10),
            body_grace: Duration::from_secs(30),
            write_timeout: Duration::from_secs(60),
            header_max_bytes: 64 * 1024,
            handshake_timeout: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(5),
            kv_value_max_bytes: lictor_proto::limits::KV_VALUE_MAX_BYTES,
            txn_body_max_bytes: lictor_proto::limits::TXN_BODY_MAX_BYTES,
            txn_ops_max: lictor_proto::limits::TXN_OPS_MAX,
            wait_default: lictor_proto::limits::WAIT_DEFAULT,
            wait_max: lictor_proto::limits::WAIT_MAX,
        }
    }
}

impl Limits {
    /// Returns how long a client may take to read one chunk of a streamed response. A client that reads
    /// nothing at all hits the connection's shorter write timeout first.
    pub(crate) fn chunk_timeout(&self) -> Duration {
        10 * self.write_timeout
    }
}

/// Settings that control the API's behaviour.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent configuration setting"
)]
pub struct Options {
    /// Whether to indent all JSON by four spaces, as Consul does in development mode.
    pub indent_json: bool,
    /// Headers added to every response (Consul's `http_config.response_headers`). The API's own headers take
    /// precedence, except for `Vary`.
    pub response_headers: Arc<HeaderMap>,
    /// API path prefixes that are rejected with 403 (Consul's `http_config.block_endpoints`). Blocking a KV
    /// prefix also blocks the other endpoints that could reach its keys.
    pub blocked_prefixes: Vec<String>,
    /// Networks from which writes are allowed (Consul's `http_config.allow_write_http_from`). An empty list
    /// allows all clients. Unix socket clients belong to no network.
    pub allow_write_from: Vec<IpNet>,
    /// Origins that may read responses (CORS).
    pub cors: Cors,
    /// Host names that loopback clients may use in the `Host` header.
    pub allowed_hosts: AllowedHosts,
    /// ACL settings, or `None` if ACLs are disabled. Read only at startup.
    pub acl: Option<AclSettings>,
    /// Whether to store the author and time of each KV write with the key.
    pub record_authors: bool,
    /// Whether to serve the web UI (Consul's `ui_config.enabled`).
    pub ui_enabled: bool,
    /// Path of the web UI, with leading and trailing slashes (Consul's `ui_config.content_path`). Defaults to
    /// `/ui/`.
    pub ui_content_path: Option<String>,
    /// Whether paths may contain unprintable characters (Consul's `disable_http_unprintable_char_filter`).
    pub allow_unprintable_paths: bool,
    /// Whether to also serve the Raft-KV-Demo endpoints.
    pub raft_kv_demo: bool,
    /// Source of log lines for `/v1/agent/monitor`. If `None`, that endpoint returns an error.
    pub monitor: Option<Monitor>,
}

impl Options {
    /// Returns `true` if the path is blocked or could reach blocked keys.
    pub(crate) fn is_blocked(&self, path: &[u8], query: Query<'_>) -> bool {
        let is_blocked = |prefix: &String| {
            let prefix = prefix.as_bytes();
            path.starts_with(prefix) || overlaps_kv(prefix) && can_reach_blocked_keys(path, query, prefix)
        };
        self.blocked_prefixes.iter().any(is_blocked)
    }

    /// Returns `true` if writes are allowed from `client`. `None` denotes a Unix socket client.
    pub(crate) fn may_write(&self, client: Option<IpAddr>) -> bool {
        let is_allowed = |client| {
            self.allow_write_from
                .iter()
                .any(|network| network.contains(&client))
        };
        self.allow_write_from.is_empty() || client.is_some_and(is_allowed)
    }
}

const KV_PREFIX: &[u8] = b"/v1/kv/";

fn overlaps_kv(prefix: &[u8]) -> bool {
    prefix.starts_with(KV_PREFIX) || KV_PREFIX.starts_with(prefix)
}

/// Returns `true` if a request could read or modify keys under the `blocked` KV prefix through another path.
/// Endpoints that can address any key are blocked entirely; a transaction, for example, names its keys in the
/// body, which a client agent does not parse.
fn can_reach_blocked_keys(path: &[u8], query: Query<'_>, blocked: &[u8]) -> bool {
    const ANY_KEY_ENDPOINTS: [&[u8]; 5] = [
        b"/key",
        b"/v1/kv-watch",
        b"/v1/locks",
        b"/v1/snapshot",
        b"/v1/txn",
    ];
    const MULTI_KEY_PARAMS: [&str; 4] = ["recurse", "keys", "export", "import"];
    let is_ancestor = path.starts_with(KV_PREFIX) && blocked.starts_with(path);
    is_ancestor && MULTI_KEY_PARAMS.iter().any(|name| query.has(name))
        || ANY_KEY_ENDPOINTS.iter().any(|other| path.starts_with(other))
}

/// A source of live log output, for `/v1/agent/monitor`.
#[derive(Clone)]
pub struct Monitor(Arc<Subscribe>);

/// Subscribes to log lines at or above a level, as text or JSON. Returns `None` if there are too many
/// subscribers.
type Subscribe = dyn Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync;

impl Monitor {
    /// Creates a monitor. `subscribe` receives the minimum log level and whether to format lines as JSON. It
    /// returns `None` if there are too many subscribers.
    pub fn new(
        subscribe: impl Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(subscribe))
    }

    pub(crate) fn subscribe(&self, level: LevelFilter, is_json: bool) -> Option<mpsc::Receiver<Bytes>> {
        (self.0)(level, is_json)
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Monitor")
    }
}

/// State shared by all requests.
pub(crate) struct Shared {
    pub(crate) node: Node,
    pub(crate) agent: Agent,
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

impl Shared {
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
            node,
            agent,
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

    /// Watch topic for tasks that must end at shutdown. No node has this name, so only a shutdown or a
    /// snapshot restore fires it.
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

/// Limits the number of concurrent event streams.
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
