//! A client agent's pool of HTTP/2 connections to its upstream server. The pool grows so that requests do not
//! queue behind each other.
//!
//! ```text
//! small     writes, single keys, sessions ──┐
//! large     lists, snapshots, uploads ──────┼──> separate connections per class, more when all are full ──> server
//! blocking  blocking queries, streams ──────┘
//! ```
//!
//! HTTP/2 has a flow-control window per stream and one per connection. The connection window is the sum of
//! all stream windows, so an API client that stops reading stalls only its own response. The pool enforces
//! each connection's stream limit itself. The `h2` library would queue requests above the limit, and would
//! send them even after their clients had disconnected.
//!
//! A server reserves room for one connection of each agent. If it refuses another, all classes share those that are open, so
//! that sessions can still be renewed and locks watched. Idle connections are closed.
//!
//! A client agent may have one further connection, to the leader: see [`direct_path`].

mod direct_path;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{self, SendRequest};
use h2::{Ping, PingPong};
use lictor_http_transport::{TUNNEL_SPARE_STREAMS, TUNNEL_STREAMS_MAX};
use lictor_node::{Destination, RawStream};
use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime;
use tokio_util::io::InspectReader;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::direct_path::DirectPath;
use crate::{AttemptError, ConnectionError, ProxyMetrics};

/// Ping interval for connections in use, and also the ping timeout.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a request after which a connection is closed. It exceeds the usual interval of session renewals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Like [`IDLE_TIMEOUT`], for a connection to another datacenter. It is longer, because reopening takes five round trips.
const DISTANT_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a class uses the connections of the others after it has failed to open one.
const BORROW_FOR: Duration = Duration::from_secs(5);
/// Minimum time between a failed attempt to connect and the next one to the same server, within one class.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Ping interval for a server that the agent has left. Such a server has probably failed, but its requests
/// are abandoned only once a ping confirms that.
///
/// A server also uses it for its leader. The queries that it has forwarded while it lagged keep waiting there after it has
/// caught up. If their connection vanishes, they must not stay silent while this server already serves newer data.
const SHORT_PING_INTERVAL: Duration = Duration::from_millis(500);
/// The ping timeout that goes with [`SHORT_PING_INTERVAL`].
const SHORT_PING_TIMEOUT: Duration = Duration::from_secs(2);

/// A class of forwarded requests with similar size and duration. Each class has its own connections to the
/// server, so that small requests do not wait behind large or blocking ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestClass {
    /// Requests that complete quickly and transfer little data.
    Small,
    /// Requests with a large request or response body.
    Large,
    /// Requests that block until something changes.
    Blocking,
}

/// The connection limits of one request class.
struct ClassLimits {
    /// Maximum number of connections.
    conns: usize,
    /// Maximum concurrent requests of this class per connection.
    streams: u32,
    /// Flow-control window per response: the bytes that may be in transit or buffered for the client.
    window: u32,
}

impl RequestClass {
    /// All classes, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::Small, Self::Large, Self::Blocking];

    /// Returns the limits for a server in this datacenter, or with `is_distant` for one in another datacenter.
    ///
    /// A response needs one round trip per flow-control window, so another datacenter gets larger windows. It gets fewer
    /// concurrent requests in return: if every client stops reading, the buffered responses of one datacenter occupy 2 GiB.
    const fn limits(self, is_distant: bool) -> ClassLimits {
        const KIB: u32 = 1024;
        const MIB: u32 = 1024 * KIB;
        const BLOCKING_STREAMS: u32 = TUNNEL_STREAMS_MAX - TUNNEL_SPARE_STREAMS;
        let (conns, streams, window) = match (self, is_distant) {
            (Self::Small, false) => (4, 1024, 64 * KIB),
            (Self::Large, false) => (4, 256, 256 * KIB),
            (Self::Blocking, false) => (32, BLOCKING_STREAMS, 64 * KIB),
            (Self::Small, true) => (2, 1024, 256 * KIB),
            (Self::Large, true) => (2, 256, MIB),
            (Self::Blocking, true) => (4, BLOCKING_STREAMS, 64 * KIB),
        };
        ClassLimits {
            conns,
            streams,
            window,
        }
    }
}

/// The connections to the upstream server, grouped by request class.
#[derive(Debug)]
pub(crate) struct ConnPool {
    destination: Destination,
    metrics: Arc<ProxyMetrics>,
    /// The tokio runtime that drives the pooled connections. All HTTP worker threads share the connections,
    /// so these do not run on a worker's own runtime.
    runtime: runtime::Handle,
    classes: [ClassPool; RequestClass::ALL.len()],
    /// All connections that may still be open, including those that their class no longer uses.
    opened: Mutex<Vec<Weak<PooledConn>>>,
    direct: Mutex<DirectPath>,
    /// Cancelled when this agent shuts down.
    stopping: CancellationToken,
}

/// The connections of one request class.
#[derive(Debug, Default)]
struct ClassPool {
    /// The open connections of this request class. The lock is held only briefly, never across an await.
    conns: Mutex<Vec<Arc<PooledConn>>>,
    /// Held while connecting, so that a burst of requests opens no more connections than it needs.
    connect_lock: Arc<tokio::sync::Mutex<()>>,
    last_failure: Mutex<Option<ConnectFailure>>,
}

impl ClassPool {
    /// Returns the last failure to connect to `server`, if it is more recent than [`BORROW_FOR`]. A failure without a
    /// server, or at another one, does not show that this server is full.
    fn recent_failure(&self, server: Option<RaftId>) -> Option<ConnectFailure> {
        let failure = self.last_failure.lock().clone()?;
        (server.is_some() && failure.server == server && failure.at.elapsed() < BORROW_FOR).then_some(failure)
    }
}

#[derive(Debug, Clone)]
struct ConnectFailure {
    at: Instant,
    /// The upstream server when the attempt began.
    server: Option<RaftId>,
    reason: String,
}

#[derive(Debug)]
struct PooledConn {
    server: RaftId,
    /// Version counter of the cluster encryption key at the time this connection was authenticated. The
    /// connection is not reused after the key changes.
    key_generation: u64,
    class: RequestClass,
    usage: Arc<ConnUsage>,
    sender: SendRequest<Bytes>,
    /// Closes the connection when dropped.
    _close_guard: DropGuard,
}

/// State shared between a pooled connection and the task that drives it.
#[derive(Debug, Default)]
pub(crate) struct ConnUsage {
    /// Number of requests in flight on this connection. Incremented only while `ClassPool::conns` of its class is
    /// locked, or before the connection is added to that list.
    open: AtomicUsize,
    /// Whether a request has ended since the last check for idleness.
    was_used: AtomicBool,
    is_closed: AtomicBool,
    bytes_received: AtomicU64,
}

impl ConnUsage {
    fn open(&self) -> usize {
        self.open.load(Ordering::Acquire)
    }

    /// Returns the number of bytes that have arrived. It stops increasing when the connection falls silent.
    pub(crate) fn bytes_received(&self) -> u64 {
        self.bytes_received.load(Ordering::Relaxed)
    }
}

/// A permit for one request on a pooled connection. Must be held until the response is complete.
#[derive(Debug)]
pub(crate) struct StreamPermit {
    conn: Arc<PooledConn>,
    pool: Arc<ConnPool>,
}

impl StreamPermit {
    pub(crate) fn server(&self) -> RaftId {
        self.conn.server
    }

    /// Returns a handle for sending the one request that this permit allows.
    pub(crate) fn sender(&self) -> SendRequest<Bytes> {
        self.conn.sender.clone()
    }

    pub(crate) fn usage(&self) -> Arc<ConnUsage> {
        Arc::clone(&self.conn.usage)
    }

    /// Marks the connection as closed, so that it is not used for further requests.
    pub(crate) fn mark_closed(&self) {
        self.conn.usage.is_closed.store(true, Ordering::Release);
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.pool.metrics.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.conn.usage.was_used.store(true, Ordering::Relaxed);
        if self.conn.usage.open.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.pool.close_idle(self.conn.class);
        }
    }
}

impl ConnPool {
    /// Creates an empty pool. Must be called within the runtime that will drive the connections.
    pub(crate) fn new(destination: Destination, metrics: Arc<ProxyMetrics>) -> Self {
        Self {
            destination,
            metrics,
            runtime: runtime::Handle::current(),
            classes: Default::default(),
            opened: Mutex::default(),
            direct: Mutex::default(),
            stopping: CancellationToken::new(),
        }
    }

    /// Returns the maximum number of concurrent requests of a class.
    pub(crate) fn capacity(&self, class: RequestClass) -> usize {
        self.limits(class).conns * self.limits(class).streams as usize
    }

    fn limits(&self, class: RequestClass) -> ClassLimits {
        class.limits(self.destination.is_distant())
    }

    /// Closes the connections for blocking requests, including any that are opened later.
    pub(crate) fn stop(&self) {
        self.stopping.cancel();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Acquires a permit for one request, opening a new connection if necessary.
    ///
    /// # Errors
    ///
    /// Returns an error if the class has its maximum number of connections and all are full, or if no
    /// connection can be established before `deadline`.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        class: RequestClass,
        deadline: Instant,
    ) -> Result<StreamPermit, AttemptError> {
        if let Some(permit) = self.try_acquire(class) {
            return Ok(permit);
        }
        // Box this rare path, so that it does not enlarge the future of every blocking query.
        let attempt = Box::pin(tokio::time::timeout_at(
            deadline.into(),
            self.connect_and_acquire(class),
        ));
        attempt.await.unwrap_or_else(|_| {
            let server = self.destination.server();
            let reason = match (server, self.classes[class as usize].recent_failure(server)) {
                (_, Some(failure)) => failure.reason,
                (Some(_), None) => "timeout while connecting to a server".to_owned(),
                (None, None) => self.destination.explain_missing_server(),
            };
            Err(AttemptError::Connection(ConnectionError { reason, server: None }))
        })
    }

    /// Acquires a permit if an open connection to the upstream server has capacity.
    pub(crate) fn try_acquire(self: &Arc<Self>, class: RequestClass) -> Option<StreamPermit> {
        let (server, key_generation) = (self.destination.server()?, self.destination.key_generation());
        let mut conns = self.classes[class as usize].conns.lock();
        let is_closed = |conn: &PooledConn| conn.usage.is_closed.load(Ordering::Acquire);
        conns.retain(|conn| {
            !is_closed(conn) && conn.server == server && conn.key_generation == key_generation
        });
        let has_capacity = |conn: &&Arc<PooledConn>| conn.usage.open() < self.limits(class).streams as usize;
        // Fill the earliest connections first, so that later ones become idle and can be closed.
        let conn = conns.iter().find(has_capacity)?;
        Some(self.permit_on(conn))
    }

    fn permit_on(self: &Arc<Self>, conn: &Arc<PooledConn>) -> StreamPermit {
        conn.usage.open.fetch_add(1, Ordering::AcqRel);
        self.metrics.in_flight.fetch_add(1, Ordering::Relaxed);
        StreamPermit {
            conn: Arc::clone(conn),
            pool: Arc::clone(self),
        }
    }

    async fn connect_and_acquire(
        self: &Arc<Self>,
        class: RequestClass,
    ) -> Result<StreamPermit, AttemptError> {
        let class_pool = &self.classes[class as usize];
        let guard = Arc::clone(&class_pool.connect_lock).lock_owned().await;
        if let Some(permit) = self.try_acquire(class) {
            return Ok(permit);
        }
        let count = class_pool.conns.lock().len();
        if count >= self.limits(class).conns {
            self.metrics.refused.inc();
            return Err(AttemptError::Busy);
        }
        let server = self.destination.server();
        if let Some(failure) = class_pool.recent_failure(server) {
            if let Some(permit) = self.borrow(class) {
                return Ok(permit);
            }
            if failure.at.elapsed() < RECONNECT_DELAY {
                let reason = failure.reason;
                return Err(AttemptError::Connection(ConnectionError { reason, server: None }));
            }
        }
        // The attempt continues if its request times out or is cancelled, so it keeps the lock until it has ended.
        let pool = Arc::clone(self);
        let connecting = self.runtime.spawn(async move {
            let _guard = guard;
            pool.add_connection(class, server).await
        });
        connecting.await.unwrap_or_else(|error| {
            let reason = error.to_string();
            Err(AttemptError::Connection(ConnectionError { reason, server: None }))
        })
    }

    /// Opens a connection for `class` and acquires a permit on it. Borrows a permit if that fails.
    async fn add_connection(
        self: &Arc<Self>,
        class: RequestClass,
        server: Option<RaftId>,
    ) -> Result<StreamPermit, AttemptError> {
        let class_pool = &self.classes[class as usize];
        let conn = match connect(Arc::clone(self), class).await {
            Ok(conn) => Arc::new(conn),
            Err(error) => {
                let (at, reason) = (Instant::now(), error.reason.clone());
                *class_pool.last_failure.lock() = Some(ConnectFailure { at, server, reason });
                return self.borrow(class).ok_or(AttemptError::Connection(error));
            }
        };
        *class_pool.last_failure.lock() = None;
        let permit = self.permit_on(&conn);
        let mut opened = self.opened.lock();
        opened.retain(|conn| conn.strong_count() > 0);
        opened.push(Arc::downgrade(&conn));
        drop(opened);
        class_pool.conns.lock().push(conn);
        Ok(permit)
    }

    /// Acquires a permit on any open connection to the upstream server, even one with an earlier key. Only small requests
    /// may take the last half of its streams, and its spare ones.
    fn borrow(self: &Arc<Self>, class: RequestClass) -> Option<StreamPermit> {
        let server = self.destination.server()?;
        let opened: Vec<_> = self.opened.lock().iter().filter_map(Weak::upgrade).collect();
        opened.iter().find_map(|conn| {
            let _guard = self.classes[conn.class as usize].conns.lock();
            let streams = self.limits(conn.class).streams as usize;
            let limit = if class == RequestClass::Small {
                streams + TUNNEL_SPARE_STREAMS as usize
            } else {
                streams / 2
            };
            let is_usable = conn.server == server && !conn.usage.is_closed.load(Ordering::Acquire);
            (is_usable && conn.usage.open() < limit).then(|| self.permit_on(conn))
        })
    }

    /// Closes idle connections, as long as the remaining ones would be at most half full.
    fn close_idle(&self, class: RequestClass) {
        let mut conns = self.classes[class as usize].conns.lock();
        let open = |conn: &Arc<PooledConn>| conn.usage.open();
        let capacity = self.limits(class).streams as usize;
        while conns.len() > 1
            && conns.iter().map(open).sum::<usize>() <= (conns.len() - 1) * capacity / 2
            && let Some(empty) = conns.iter().rposition(|conn| open(conn) == 0)
        {
            conns.swap_remove(empty);
        }
    }
}

async fn connect(pool: Arc<ConnPool>, class: RequestClass) -> Result<PooledConn, ConnectionError> {
    let (destination, stopping) = (pool.destination.clone(), pool.stopping.clone());
    let pool = Arc::downgrade(&pool);
    let key_generation = destination.key_generation();
    let (server, stream) = destination.open_tunnel().await.map_err(|error| ConnectionError {
        reason: error.to_string(),
        server: None,
    })?;
    let idle_timeout = if destination.is_distant() {
        DISTANT_IDLE_TIMEOUT
    } else {
        IDLE_TIMEOUT
    };
    let (usage, close_token) = (Arc::<ConnUsage>::default(), CancellationToken::new());
    let handshake = handshake(stream, class.limits(destination.is_distant()), Arc::clone(&usage)).await;
    let (sender, mut connection) = handshake.map_err(|error| ConnectionError {
        reason: error.to_string(),
        server: Some(server),
    })?;
    let (in_use, closing) = (Arc::clone(&usage), close_token.clone());
    tokio::spawn(async move {
        let pings = connection.ping_pong();
        let cause = tokio::select! {
            ended = connection => ended.err().map_or_else(|| "connection closed".to_owned(), |error| error.to_string()),
            () = ping_failure(pings, &in_use, &destination, server) => "ping timeout".to_owned(),
            never = retire_when_idle(pool, class, &in_use, idle_timeout) => match never {},
            () = stopping.cancelled(), if class == RequestClass::Blocking => "agent is shutting down".to_owned(),
            () = closing.cancelled() => "connection is no longer needed".to_owned(),
        };
        in_use.is_closed.store(true, Ordering::Release);
        tracing::debug!(%server, request_class = ?class, reason = cause, "connection to upstream server closed");
    });
    Ok(PooledConn {
        server,
        key_generation,
        class,
        usage,
        sender,
        _close_guard: close_token.drop_guard(),
    })
}

/// Starts HTTP/2 on a new tunnel, and counts the bytes that arrive on it in `usage`.
async fn handshake(
    stream: RawStream,
    ClassLimits { streams, window, .. }: ClassLimits,
    usage: Arc<ConnUsage>,
) -> Result<
    (
        SendRequest<Bytes>,
        client::Connection<impl AsyncRead + AsyncWrite + Unpin>,
    ),
    h2::Error,
> {
    let stream = InspectReader::new(stream, move |bytes| {
        usage
            .bytes_received
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
    });
    let streams = streams + TUNNEL_SPARE_STREAMS;
    client::Builder::new()
        .enable_push(false)
        .initial_window_size(window)
        .initial_connection_window_size(window * streams)
        .initial_max_send_streams(streams as usize)
        // Do not limit the number of HTTP/2 stream resets. Every API client that disconnects during a
        // response causes a reset, so a high count does not indicate a faulty server.
        .max_local_error_reset_streams(None)
        .handshake(stream)
        .await
}

/// Removes a connection from the pool once it has been idle for `timeout`. That closes it, unless a request has
/// just acquired it.
async fn retire_when_idle(
    pool: Weak<ConnPool>,
    class: RequestClass,
    usage: &Arc<ConnUsage>,
    timeout: Duration,
) -> Infallible {
    loop {
        tokio::time::sleep(timeout).await;
        if !usage.was_used.swap(false, Ordering::Relaxed)
            && usage.open() == 0
            && let Some(pool) = pool.upgrade()
        {
            let mut conns = pool.classes[class as usize].conns.lock();
            conns.retain(|conn| !Arc::ptr_eq(&conn.usage, usage));
        }
    }
}

/// Completes when a ping fails or times out. Idle connections are not pinged.
async fn ping_failure(
    pings: Option<PingPong>,
    in_use: &ConnUsage,
    destination: &Destination,
    server: RaftId,
) {
    let Some(mut pings) = pings else {
        return std::future::pending().await;
    };
    // Sleeps for `PING_INTERVAL`, but for at most `shorter` at a server's leader, or once the agent has left the server.
    let sleep = |shorter| {
        tokio::time::timeout(PING_INTERVAL, async move {
            if !destination.is_own_leader() {
                destination.changed(server).await;
            }
            tokio::time::sleep(shorter).await;
        })
    };
    loop {
        // Both results mean that the time has passed.
        let _ = sleep(SHORT_PING_INTERVAL).await;
        if in_use.open() == 0 {
            continue;
        }
        tokio::select! {
            biased;
            pong = pings.ping(Ping::opaque()) => if pong.is_err() {
                return;
            },
            _ = sleep(SHORT_PING_TIMEOUT) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The maximum HTTP/2 flow-control window.
    const WINDOW_MAX: u64 = (1 << 31) - 1;

    #[test]
    fn connection_window_covers_all_stream_windows() {
        for class in RequestClass::ALL {
            let ClassLimits { streams, window, .. } = class.limits(false);
            let streams = streams + TUNNEL_SPARE_STREAMS;
            assert!(u64::from(streams) * u64::from(window) <= WINDOW_MAX, "{class:?}");
            assert!(streams <= TUNNEL_STREAMS_MAX, "{class:?}");
        }
    }
}
