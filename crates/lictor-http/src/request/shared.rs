//! What all requests share: how the API behaves, within which bounds, and the server behind it.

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
use lictor_node::{Node, Topic};
use lictor_state::Area;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::level_filters::LevelFilter;

use super::acl::{AccessControl, Acl};
use super::audit::Audit;
use super::coordinates::Coordinates;
use super::cors::Cors;
use super::metrics::Metrics;
use super::query::Query;
use super::rate::{Rates, RequestLimits};
use super::rendered::Rendered;
use super::strangers::Hosts;
use crate::answer::error::ApiError;
use crate::answer::reply::Policy;
use crate::answer::writers::Writers;

/// Streams of events of this server at a time.
const STREAMS_MAX: usize = 10_000;

/// Bounds on what clients may take.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Connections from one address (Consul: `http_max_conns_per_client`); 0 means no limit.
    pub connections_per_client: u32,
    /// Connections of all clients; 0 means as many as the process may open files, but for an eighth.
    pub connections_max: u32,
    /// Requests a second, of all clients together.
    pub requests: RequestLimits,
    /// Long answers that are written at a time; beyond it 429.
    pub long_answers_max: usize,
    /// What of them may wait for clients to take it, in bytes; beyond it the next ones are answered by 429.
    pub unsent_max_bytes: usize,
    /// From the first byte of a request's head to its last. Idle connections are not closed.
    pub header_timeout: Duration,
    /// For a request's body, beside the time that each byte of it earns (500 bytes a second); beyond it 408.
    pub body_grace: Duration,
    /// How long a client may take nothing of an answer that is being sent; then its connection is closed.
    pub write_timeout: Duration,
    /// Largest head of a request, in bytes; beyond it 431.
    pub header_max_bytes: usize,
    /// For a TLS handshake.
    pub handshake_timeout: Duration,
    /// How long requests may take to finish after a stop was asked for.
    pub drain_timeout: Duration,
    /// Largest value of one key, in bytes (Consul: `kv_max_value_size`).
    pub kv_value_max_bytes: usize,
    /// Largest body of a transaction, in bytes (Consul: `txn_max_req_len`).
    pub txn_body_max_bytes: usize,
    /// Most operations of a transaction.
    pub txn_ops_max: usize,
    /// `wait` of a blocking query that names none (Consul: `default_query_time`).
    pub wait_default: Duration,
    /// Longest `wait` that is granted (Consul: `max_query_time`).
    pub wait_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_per_client: 200,
            connections_max: 0,
            requests: RequestLimits::default(),
            long_answers_max: 4096,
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
    /// How long a client may take for one piece of a long answer. One that takes nothing at all is noticed by its
    /// connection, and sooner.
    pub(crate) fn piece_timeout(&self) -> Duration {
        10 * self.write_timeout
    }
}

/// How the API behaves.
#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each field is an independent configuration setting"
)]
pub struct Options {
    /// Indent all JSON by four spaces, as Consul does in development mode.
    pub indent_json: bool,
    /// Headers of every answer to a request (Consul: `http_config.response_headers`). What the API itself sends wins,
    /// but for `Vary`.
    pub response_headers: Arc<HeaderMap>,
    /// Paths below `/v1/` that begin with one of these are answered by 403 (Consul: `http_config.block_endpoints`), and
    /// whatever else leads to keys that are blocked so.
    pub blocked_prefixes: Vec<String>,
    /// The networks that may write; an empty list means all (Consul: `http_config.allow_write_http_from`). Unix sockets
    /// are in no network.
    pub writers: Vec<IpNet>,
    /// Whose pages may read the answers.
    pub cors: Cors,
    /// This server's names.
    pub hosts: Hosts,
    /// How access is controlled; none while that is off. Read at the start alone.
    pub access: Option<AccessControl>,
    /// Whether who wrote a key, and when, is noted with it.
    pub notes_authors: bool,
    /// Serve the web page (Consul: `ui_config.enabled`).
    pub page: bool,
    /// Where it is instead of at `/ui/`, with a slash at both ends (Consul: `ui_config.content_path`).
    pub page_home: Option<String>,
    /// Whether paths may have characters that do not print (Consul: `disable_http_unprintable_char_filter`).
    pub takes_unprintable_paths: bool,
    /// Whether the paths of Raft-KV-Demo are served too.
    pub raft_kv_demo: bool,
    /// The log of this process, for clients that watch it; without one they are told so.
    pub monitor: Option<Monitor>,
}

impl Options {
    /// Whether a path is blocked, or leads to keys that are.
    pub(crate) fn is_blocked(&self, path: &[u8], query: Query<'_>) -> bool {
        let is_blocked = |prefix: &String| {
            let prefix = prefix.as_bytes();
            path.starts_with(prefix) || is_of_keys(prefix) && reaches(path, query, prefix)
        };
        self.blocked_prefixes.iter().any(is_blocked)
    }

    /// Whether a client may write; `None` is one on a Unix socket.
    pub(crate) fn may_write(&self, client: Option<IpAddr>) -> bool {
        let within = |client| self.writers.iter().any(|network| network.contains(&client));
        self.writers.is_empty() || client.is_some_and(within)
    }
}

const KEYS: &[u8] = b"/v1/kv/";

fn is_of_keys(prefix: &[u8]) -> bool {
    prefix.starts_with(KEYS) || KEYS.starts_with(prefix)
}

/// Whether a path may show or change keys that are blocked under their own paths. The others may hold any key, and what a
/// transaction is about is in its body, which a client agent does not read.
fn reaches(path: &[u8], query: Query<'_>, blocked: &[u8]) -> bool {
    const OTHERS: [&[u8]; 5] = [
        b"/key",
        b"/v1/kv-watch",
        b"/v1/locks",
        b"/v1/snapshot",
        b"/v1/txn",
    ];
    const OF_MANY: [&str; 4] = ["recurse", "keys", "export", "import"];
    let is_above = path.starts_with(KEYS) && blocked.starts_with(path);
    is_above && OF_MANY.iter().any(|name| query.has(name))
        || OTHERS.iter().any(|other| path.starts_with(other))
}

/// The log of this process as it is written.
#[derive(Clone)]
pub struct Monitor(Arc<Watch>);

/// Lines of a level and all graver ones, as text or JSON; `None` when too many watch already.
type Watch = dyn Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync;

impl Monitor {
    /// `watch` is asked for the lines of a level and all graver ones, as JSON if the second argument says so. It answers
    /// `None` when too many watch already.
    pub fn new(
        watch: impl Fn(LevelFilter, bool) -> Option<mpsc::Receiver<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(watch))
    }

    pub(crate) fn watch(&self, level: LevelFilter, is_json: bool) -> Option<mpsc::Receiver<Bytes>> {
        (self.0)(level, is_json)
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Monitor")
    }
}

/// What every request can reach.
pub(crate) struct Shared {
    pub(crate) node: Node,
    pub(crate) agent: Agent,
    options: ArcSwap<Options>,
    pub(crate) limits: Limits,
    pub(crate) acl: Acl,
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) rendered: Rendered,
    pub(crate) coordinates: Coordinates,
    pub(crate) streams: Streams,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) writers: Writers,
    pub(crate) rates: Rates,
    stopping: AtomicBool,
}

impl Shared {
    /// `routes` are the names of all routes by their numbers in the metrics.
    ///
    /// # Errors
    /// When the operating system refuses a thread.
    pub(crate) fn new(
        node: Node,
        agent: Agent,
        options: Options,
        audit: Option<Audit>,
        limits: Limits,
        routes: Vec<&'static str>,
    ) -> io::Result<Self> {
        let rates = Rates::new(limits.requests);
        let acl = Acl::new(&node, agent.tokens(), options.access.clone());
        Ok(Self {
            node,
            agent,
            options: ArcSwap::from_pointee(options),
            limits,
            acl,
            audit: audit.map(Arc::new),
            rendered: Rendered::default(),
            coordinates: Coordinates::default(),
            streams: Streams::default(),
            metrics: Arc::new(Metrics::new(routes)),
            writers: Writers::start()?,
            rates,
            stopping: AtomicBool::new(false),
        })
    }

    /// What a task waits for that is to end with the server: no node has this name, so that only a stop or a restore wakes it.
    pub(crate) const END: Topic<'static> = Topic::Row(Area::Node, b"\0");

    /// How the API behaves at this moment.
    pub(crate) fn options(&self) -> Guard<Arc<Options>> {
        self.options.load()
    }

    pub(crate) fn set_options(&self, options: Options) {
        self.options.store(Arc::new(options));
    }

    /// From now on waiting queries answer with what there is.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
    }

    /// Whether waiting queries must answer with what there is.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Room for one more long answer.
    ///
    /// # Errors
    /// 429 beyond [`Limits::long_answers_max`] and [`Limits::unsent_max_bytes`].
    pub(crate) fn admit_long_answer(&self) -> Result<(), ApiError> {
        let load = self.writers.load();
        if load.answers.load(Ordering::Relaxed) < self.limits.long_answers_max
            && load.unsent_bytes.load(Ordering::Relaxed) < self.limits.unsent_max_bytes
        {
            return Ok(());
        }
        self.metrics.answers_refused.one();
        let text = "too many large responses are being streamed by this server, try again later\n";
        Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, text))
    }

    /// The default policy that answers show.
    pub(crate) fn policy(&self) -> Policy {
        self.acl.policy()
    }
}

/// The room for streams.
#[derive(Debug)]
pub(crate) struct Streams(Arc<Semaphore>);

impl Default for Streams {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_MAX)))
    }
}

impl Streams {
    /// How many there are, and how many there may be.
    pub(crate) fn depth(&self) -> (usize, usize) {
        (STREAMS_MAX - self.0.available_permits(), STREAMS_MAX)
    }

    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let entered = Arc::clone(&self.0).try_acquire_owned();
        entered.map_err(|_| {
            let text = "too many event streams on this server\n";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
        })
    }
}
