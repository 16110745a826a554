//! Accepts connections, and shuts them down.
//!
//! There is one task per listener, and one task per connection on one of the [`Workers`]. The [`Transport`] owns
//! all of them. Shutdown has three stages. In `Announce`, no connections are accepted, and each HTTP/1 response closes its
//! connection. In `Drain`, idle connections are closed, and in-flight requests finish. After a timeout, `Kill` closes the rest.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_net::{Connection, Keepalive};
use lictor_node::{ConnectionBudget, ConnectionClass, Tunnel};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

use crate::connection_limit::{ConnLimiter, ConnPermit};
use crate::https_config::{self, HttpsConfig};
use crate::metrics::ConnectionMetrics;
use crate::worker_threads::Workers;
use crate::{Caller, Service, conn, refusals};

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

/// Limits on the connections of clients.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum connections per client IP address. 0 means unlimited.
    pub connections_per_client: u32,
    /// Maximum total connections. 0 means that only the [`ConnectionBudget`] limits them.
    pub connections_max: u32,
    /// Time allowed from the first to the last byte of the request headers.
    pub header_timeout: Duration,
    /// How long a client may read nothing of a pending response before its connection is closed.
    pub write_timeout: Duration,
    /// Maximum size of the request line and headers, in bytes.
    pub header_max_bytes: usize,
    /// Timeout of the TLS handshake.
    pub handshake_timeout: Duration,
}

/// State shared by all connections.
pub(crate) struct Shared<S> {
    pub(crate) service: Arc<S>,
    pub(crate) limits: Limits,
    pub(crate) metrics: Arc<ConnectionMetrics>,
    /// Whether the stage is past [`ShutdownStage::Serve`]. Every response reads this, which is cheaper than the channel.
    pub(crate) is_closing: Arc<AtomicBool>,
    budget: ConnectionBudget,
}

/// The server's shutdown stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownStage {
    Serve,
    Announce,
    Drain,
    Kill,
}

/// The listeners and connections of a running server. Dropping it closes all sockets immediately.
pub struct Transport<S> {
    server: Arc<Shared<S>>,
    conn_limiter: Arc<ConnLimiter>,
    stage: watch::Sender<ShutdownStage>,
    tasks: TaskTracker,
    workers: Arc<Workers>,
}

impl<S: Service> Transport<S> {
    /// Creates a transport without listeners, whose connections run on `workers`.
    pub fn new(
        service: Arc<S>,
        workers: Workers,
        limits: Limits,
        budget: ConnectionBudget,
        metrics: Arc<ConnectionMetrics>,
    ) -> Self {
        Self {
            server: Arc::new(Shared {
                service,
                limits,
                metrics,
                is_closing: Arc::default(),
                budget,
            }),
            conn_limiter: Arc::new(ConnLimiter::new(limits.connections_per_client)),
            stage: watch::Sender::new(ShutdownStage::Serve),
            tasks: TaskTracker::new(),
            workers: Arc::new(workers),
        }
    }

    /// Accepts the connections of `listener` on the current tokio runtime.
    pub fn listen(&self, listener: Listener) {
        let accept_loop = AcceptLoop {
            server: Arc::clone(&self.server),
            conn_limiter: Arc::clone(&self.conn_limiter),
            stage: self.stage.subscribe(),
            tasks: self.tasks.clone(),
            workers: Arc::clone(&self.workers),
        };
        match listener {
            Listener::Plain(listener) => self.tasks.spawn(accept_loop.plain(listener)),
            Listener::Tls(listener, config) => self.tasks.spawn(accept_loop.tls(listener, config)),
            Listener::Unix(listener) => self.tasks.spawn(accept_loop.unix(listener)),
        };
    }

    /// Serves the connections that client agents open on the server RPC port.
    pub fn serve_tunnels(&self, mut tunnels: mpsc::Receiver<Tunnel>) {
        let (server, stage) = (Arc::clone(&self.server), self.stage.subscribe());
        let (tasks, workers) = (self.tasks.clone(), Arc::clone(&self.workers));
        self.spawn_until_drain(async move {
            while let Some(tunnel) = tunnels.recv().await {
                let serving =
                    tasks.track_future(conn::serve_tunnel(tunnel, Arc::clone(&server), stage.clone()));
                workers.spawn(move || serving);
            }
        });
    }

    /// Runs `task` on the current tokio runtime, and cancels it when the shutdown begins.
    pub fn spawn_until_drain(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stage = self.stage.subscribe();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                // The wait fails only if the transport was dropped, in which case the task must also end.
                _ = stage.changed() => {}
            }
        });
    }

    /// Changes [`Limits::connections_per_client`]. Connections that are already open are not affected.
    pub fn set_connections_per_client(&self, limit: u32) {
        self.conn_limiter.set_limit(limit);
    }

    /// Stops accepting connections, and adds `Connection: close` to HTTP/1 responses. Returns once all connections have closed,
    /// or after `timeout`.
    ///
    /// A busy client's connection is idle between a response and the next request. If the server closed it then, that request
    /// would be lost, and the client could not know whether its write was applied. The header lets the client close it instead.
    pub async fn announce_shutdown(&self, timeout: Duration) {
        self.server.is_closing.store(true, Ordering::Relaxed);
        self.stage.send_replace(ShutdownStage::Announce);
        self.tasks.close();
        let _ = tokio::time::timeout(timeout, self.tasks.wait()).await;
    }

    /// Closes each connection once its requests have finished. Call [`Self::announce_shutdown`] first.
    pub fn drain(&self) {
        self.stage.send_replace(ShutdownStage::Drain);
    }

    /// Waits for the connections to close after [`Self::drain`], and closes those that outlast `timeout`.
    pub async fn join(&self, timeout: Duration) {
        if tokio::time::timeout(timeout, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "timeout waiting for HTTP requests to finish during shutdown; closing their connections"
            );
            self.stage.send_replace(ShutdownStage::Kill);
            self.tasks.wait().await;
        }
    }
}

/// The accept loop of one listener.
struct AcceptLoop<S> {
    server: Arc<Shared<S>>,
    conn_limiter: Arc<ConnLimiter>,
    stage: watch::Receiver<ShutdownStage>,
    tasks: TaskTracker,
    workers: Arc<Workers>,
}

impl<S: Service> AcceptLoop<S> {
    async fn plain(mut self, listener: TcpListener) {
        while let Some((stream, permit)) = self.next_tcp(&listener).await {
            let (server, stage) = (Arc::clone(&self.server), self.stage.clone());
            self.spawn(move || async move {
                if let Some(stream) = connection(stream) {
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
                let Some(stream) = connection(stream) else {
                    return;
                };
                let handshake = async { acceptor.accept(reject_plain_http(stream).await?).await };
                match tokio::time::timeout(server.limits.handshake_timeout, handshake).await {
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
            let metrics = &self.server.metrics;
            let configured = u64::from(self.server.limits.connections_max);
            let slot = (configured == 0 || metrics.connections() < configured)
                .then(|| self.server.budget.try_admit(ConnectionClass::Api));
            let caller = Caller::Tcp(canonical(address.ip()));
            let Some(slot) = slot.flatten() else {
                metrics.refused.inc();
                refusals::log(&caller, "open files");
                conn::reject(
                    &stream,
                    "This server has too many connections, please try again later\n",
                );
                continue;
            };
            let Some(permit) = ConnLimiter::try_acquire(&self.conn_limiter, canonical(address.ip()), slot)
            else {
                self.server.metrics.refused.inc();
                refusals::log(&caller, "limits.http_max_conns_per_client");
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
        let metrics = Arc::clone(&self.server.metrics);
        metrics.opened.inc();
        self.workers.spawn(move || async move {
            serve().await;
            metrics.closed.inc();
            drop(token);
        });
    }
}

/// Responds as Consul does if a client of the HTTPS port begins with an HTTP method instead of a TLS record.
async fn reject_plain_http(mut stream: Connection) -> io::Result<Connection> {
    const RESPONSE: &[u8] =
        b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
    const DISCARD_MAX_BYTES: u64 = 1 << 20;
    let mut first = [0];
    stream.get_ref().peek(&mut first).await?;
    if !first[0].is_ascii_uppercase() {
        return Ok(stream);
    }
    stream.write_all(RESPONSE).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data resets the connection, and the client could lose the response.
    tokio::io::copy(&mut stream.take(DISCARD_MAX_BYTES), &mut tokio::io::sink()).await?;
    Err(io::Error::other("the client sent an HTTP request without TLS"))
}

/// Registers an accepted socket with its worker's runtime, and enables the detection of a dead client.
fn connection(stream: std::net::TcpStream) -> Option<Connection> {
    Connection::new(registered(TcpStream::from_std(stream))?, Keepalive::ACCEPTED)
        .inspect_err(
            |error| tracing::debug!(%error, "failed to enable TCP keepalive; dropping the HTTP connection"),
        )
        .ok()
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
