//! The HTTP server: listeners, connection handling and graceful shutdown.
//!
//! There is one task per listener, and one task per connection on one of the [`Workers`]. The [`Handle`] owns
//! all of them. Shutdown has two stages. In `Drain`, no connections are accepted, blocking queries return
//! immediately and in-flight requests finish. After a timeout, `Kill` closes the remaining connections.

mod admission;
mod audit;
mod client_agent_proxy;
pub(crate) mod conn;
pub(crate) mod connection_limit;
mod cross_thread_wakeups;
mod header_validation;
mod http2_backpressure;
pub(crate) mod https_config;
pub(crate) mod request_dispatch;
mod request_log;
mod request_timing;
mod timeouts;
mod worker_threads;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent::Agent;
use lictor_node::{Node, Tunnel};
use lictor_state::Dirty;
use lictor_telemetry::MetricsEncoder;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

use self::client_agent_proxy::Upstream;
use self::connection_limit::{ConnLimiter, ConnPermit};
use self::https_config::HttpsConfig;
use self::worker_threads::Workers;
use crate::request::api_options::Options;
use crate::request::api_state::ApiState;
use crate::request::audit::Audit;
use crate::request::limits::Limits;
use crate::routes::agent::metrics::{self, MetricsDumper};
use crate::routes::{blocking_query, event, route_table};

/// A bound socket to serve the API on.
pub enum Listener {
    /// Plaintext HTTP/1.1.
    Plain(TcpListener),
    /// HTTP/1.1 or HTTP/2 over TLS, negotiated by ALPN (`h2`, `http/1.1`). Each new connection uses the
    /// latest TLS configuration from the channel. An open connection is closed if a later configuration
    /// rejects its client.
    Tls(TcpListener, watch::Receiver<HttpsConfig>),
    /// HTTP/1.1 on a Unix socket. These connections do not count towards the per-client limit.
    Unix(UnixListener),
}

/// The components that the HTTP API is built on.
pub struct Api {
    /// Handle to the local Lictor node, through which handlers read the replicated state and propose writes.
    pub node: Node,
    /// The local agent, which holds the services and health checks registered on this node.
    pub agent: Agent,
    /// The initial API options.
    pub options: Options,
    /// The audit log, if enabled.
    pub audit: Option<Audit>,
}

/// State shared by all connections.
pub(crate) struct Server {
    pub(crate) api: Arc<ApiState>,
    /// Forwards requests to the upstream server. Set only on a client agent.
    upstream: Option<Arc<Upstream>>,
}

/// The server's shutdown stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownStage {
    Serve,
    Drain,
    Kill,
}

/// A running HTTP server. Dropping it closes all sockets immediately; use [`Handle::shutdown`] for a graceful
/// shutdown.
#[must_use = "keep this handle for as long as the HTTP server should run; dropping it stops the server"]
pub struct Handle {
    server: Arc<Server>,
    conn_limiter: Arc<ConnLimiter>,
    stage: watch::Sender<ShutdownStage>,
    tasks: TaskTracker,
    /// Keeps the worker threads alive until all connections are closed.
    _workers: Arc<Workers>,
}

/// Starts the HTTP server. Must be called within a tokio runtime, which accepts the connections. Dedicated
/// worker threads serve them.
///
/// # Errors
///
/// Returns an error if a thread cannot be spawned.
pub fn serve(listeners: Vec<Listener>, api: Api, limits: Limits) -> io::Result<Handle> {
    let workers = Arc::new(Workers::start(api.node.is_client())?);
    let conn_limiter = Arc::new(ConnLimiter::new(limits.connections_per_client));
    let Api {
        node,
        agent,
        options,
        audit,
    } = api;
    let api = Arc::new(ApiState::new(
        node.clone(),
        agent.clone(),
        options,
        audit,
        limits,
        route_table::labels(),
    )?);
    let upstream = api.node.is_client().then(|| {
        let _runtime = workers.enter();
        Upstream::new(&api, &node)
    });
    let server = Arc::new(Server {
        api: Arc::clone(&api),
        upstream: upstream.map(Arc::new),
    });
    let (stage, _) = watch::channel(ShutdownStage::Serve);
    let tasks = TaskTracker::new();
    for listener in listeners {
        let accept_loop = AcceptLoop {
            server: Arc::clone(&server),
            conn_limiter: Arc::clone(&conn_limiter),
            connections_max: connections_max(&api.limits),
            stage: stage.subscribe(),
            tasks: tasks.clone(),
            workers: Arc::clone(&workers),
        };
        match listener {
            Listener::Plain(listener) => tasks.spawn(accept_loop.plain(listener)),
            Listener::Tls(listener, config) => tasks.spawn(accept_loop.tls(listener, config)),
            Listener::Unix(listener) => tasks.spawn(accept_loop.unix(listener)),
        };
    }
    if let Some(tunnels) = node.take_tunnels() {
        tasks.spawn(serve_tunnels(
            tunnels,
            Arc::clone(&server),
            stage.subscribe(),
            tasks.clone(),
            Arc::clone(&workers),
        ));
    }
    if let Some(access) = &api.options().acl {
        let initial_management = access.initial_management.clone();
        node.enable_acl_tasks(lictor_node::AclConfig { initial_management });
    }
    tasks.spawn(run_background_tasks(api, agent, stage.subscribe()));
    Ok(Handle {
        server,
        conn_limiter,
        stage,
        tasks,
        _workers: workers,
    })
}

/// Receives user events, watches for the loss of the leader and samples the metrics, until the server shuts down.
async fn run_background_tasks(api: Arc<ApiState>, agent: Agent, mut stage: watch::Receiver<ShutdownStage>) {
    tokio::select! {
        _ = async { tokio::join!(event::receive_events(&api, &agent), blocking_query::wake_on_leader_loss(&api)) } => {}
        () = metrics::run_sampler(&api) => {}
        // `wait_for` fails only if the server's `Handle` was dropped, in which case the task must also end.
        _ = stage.wait_for(|stage| *stage != ShutdownStage::Serve) => {}
    }
}

/// Serves the HTTP API over tunnels (connections that client agents open on the server RPC port) until the
/// server shuts down.
async fn serve_tunnels(
    mut tunnels: mpsc::Receiver<Tunnel>,
    server: Arc<Server>,
    mut stage: watch::Receiver<ShutdownStage>,
    tasks: TaskTracker,
    workers: Arc<Workers>,
) {
    loop {
        let tunnel = tokio::select! {
            tunnel = tunnels.recv() => tunnel,
            _ = stage.changed() => return,
        };
        let Some(tunnel) = tunnel else { return };
        let (server, stage) = (Arc::clone(&server), stage.clone());
        let serving = tasks.track_future(conn::serve_tunnel(tunnel, server, stage));
        workers.spawn(move || serving);
    }
}

impl Handle {
    #[cfg(test)]
    pub(crate) fn server(&self) -> Arc<Server> {
        Arc::clone(&self.server)
    }

    /// Replaces the API options. Subsequent requests use the new options.
    pub fn set_options(&self, options: Options) {
        self.server.api.set_options(options);
    }

    /// Returns a source of the metrics as text, which does not keep the server alive.
    pub fn metrics_dumper(&self) -> MetricsDumper {
        MetricsDumper::new(&self.server.api)
    }

    /// Adds the metrics that `encode` writes to those that the API exports.
    pub fn export_metrics_of(&self, encode: impl Fn(&mut MetricsEncoder) + Send + Sync + 'static) {
        self.server.api.metric_sources.lock().push(Box::new(encode));
    }

    /// Changes [`Limits::connections_per_client`]. Connections that are already open are not affected.
    pub fn set_connections_per_client(&self, limit: u32) {
        self.conn_limiter.set_limit(limit);
    }

    /// Shuts down gracefully: stops accepting connections, makes blocking queries return immediately, and
    /// waits for all connections to close. Connections still open after [`Limits::drain_timeout`] are closed
    /// forcibly.
    pub async fn shutdown(self) {
        // Set the stopping flag before waking the blocking queries. A query that starts to wait after the
        // wake-up then sees the flag and returns.
        let api = &self.server.api;
        api.stop();
        self.stage.send_replace(ShutdownStage::Drain);
        api.node.watches().wake(&[Dirty::All]);
        if let Some(upstream) = &self.server.upstream {
            upstream.stop();
        }
        self.tasks.close();
        if tokio::time::timeout(api.limits.drain_timeout, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                "timeout waiting for HTTP requests to finish during shutdown; closing their connections"
            );
            self.stage.send_replace(ShutdownStage::Kill);
            self.tasks.wait().await;
        }
        if let Some(audit) = &api.audit {
            audit.flush().await;
        }
    }
}

/// The accept loop of one listener.
struct AcceptLoop {
    server: Arc<Server>,
    conn_limiter: Arc<ConnLimiter>,
    connections_max: u64,
    stage: watch::Receiver<ShutdownStage>,
    tasks: TaskTracker,
    workers: Arc<Workers>,
}

impl AcceptLoop {
    async fn plain(mut self, listener: TcpListener) {
        while let Some((stream, permit)) = self.next_tcp(&listener).await {
            let (server, stage) = (Arc::clone(&self.server), self.stage.clone());
            self.spawn(move || async move {
                if let Some(stream) = registered(TcpStream::from_std(stream)) {
                    conn::serve_h1(stream, server, stage, Some(permit)).await;
                }
            });
        }
    }

    async fn tls(mut self, listener: TcpListener, config: watch::Receiver<HttpsConfig>) {
        while let Some((stream, permit)) = self.next_tcp(&listener).await {
            let (server, stage) = (Arc::clone(&self.server), self.stage.clone());
            let mut config = config.clone();
            let acceptor = TlsAcceptor::from(Arc::clone(&config.borrow_and_update().server));
            self.spawn(move || async move {
                let Some(stream) = registered(TcpStream::from_std(stream)) else {
                    return;
                };
                let handshake = acceptor.accept(stream);
                match tokio::time::timeout(server.api.limits.handshake_timeout, handshake).await {
                    Ok(Ok(stream)) => {
                        let session = stream.get_ref().1;
                        let is_h2 = session.alpn_protocol() == Some(b"h2");
                        let chain = session.peer_certificates().unwrap_or_default().to_vec();
                        let served = async {
                            if is_h2 {
                                conn::serve_h2(stream, server, stage, permit).await;
                            } else {
                                conn::serve_h1(stream, server, stage, Some(permit)).await;
                            }
                        };
                        tokio::select! {
                            biased;
                            () = https_config::revoked(config, chain) => {
                                tracing::debug!("closed HTTPS connection because its client is no longer trusted");
                            }
                            () = served => {}
                        }
                    }
                    Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
                    Err(_) => tracing::debug!("TLS handshake timed out"),
                }
            });
        }
    }

    async fn unix(mut self, listener: UnixListener) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = self.stage.changed() => return,
            };
            match accepted.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => {
                    let (server, stage) = (Arc::clone(&self.server), self.stage.clone());
                    self.spawn(move || async move {
                        if let Some(stream) = registered(UnixStream::from_std(stream)) {
                            conn::serve_h1(stream, server, stage, None).await;
                        }
                    });
                }
                Err(error) => back_off(&error).await,
            }
        }
    }

    /// Accepts the next connection that is within the connection limits. Returns `None` when the server shuts
    /// down.
    async fn next_tcp(&mut self, listener: &TcpListener) -> Option<(std::net::TcpStream, ConnPermit)> {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = self.stage.changed() => return None,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    back_off(&error).await;
                    continue;
                }
            };
            // Responses are small and latency-sensitive, so disable Nagle's algorithm.
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "failed to set TCP_NODELAY on HTTP connection");
            }
            let api = &self.server.api;
            if api.metrics.connections() >= self.connections_max {
                api.metrics.refused.inc();
                conn::reject(
                    &stream,
                    "This server has too many connections, please try again later\n",
                );
                continue;
            }
            let Some(permit) = ConnLimiter::try_acquire(&self.conn_limiter, canonical(address.ip())) else {
                self.server.api.metrics.refused.inc();
                conn::reject(&stream, conn::PER_CLIENT_LIMIT_MESSAGE);
                continue;
            };
            match stream.into_std() {
                Ok(stream) => return Some((stream, permit)),
                Err(error) => back_off(&error).await,
            }
        }
    }

    fn spawn<F, T>(&self, serve: F)
    where
        F: FnOnce() -> T + Send + 'static,
        T: Future<Output = ()> + Send + 'static,
    {
        let token = self.tasks.token();
        let metrics = Arc::clone(&self.server.api.metrics);
        metrics.opened.inc();
        self.workers.spawn(move || async move {
            serve().await;
            metrics.closed.inc();
            drop(token);
        });
    }
}

/// Returns the connection limit: the configured one, capped so that the process keeps enough file descriptors
/// for its own use.
fn connections_max(limits: &Limits) -> u64 {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let fd_limit = files.map_or(u64::MAX, |files| files - (files / 8).max(256).min(files / 2));
    match limits.connections_max {
        0 => fd_limit,
        configured => fd_limit.min(configured.into()),
    }
}

/// Unwraps a socket that was re-registered with its worker's runtime, logging any failure.
fn registered<S>(stream: io::Result<S>) -> Option<S> {
    stream
        .inspect_err(|error| tracing::warn!(%error, "failed to register HTTP connection with a worker thread; dropping the connection"))
        .ok()
}

/// Converts an IPv4-mapped IPv6 address to IPv4, so that the per-client connection limit counts both forms as
/// one client.
fn canonical(address: IpAddr) -> IpAddr {
    address.to_canonical()
}

/// Logs an accept error and backs off. Errors such as file descriptor exhaustion must neither stop the
/// listener nor make it spin.
async fn back_off(error: &std::io::Error) {
    tracing::warn!(%error, "failed to accept HTTP connection; will retry");
    tokio::time::sleep(Duration::from_millis(50)).await;
}
