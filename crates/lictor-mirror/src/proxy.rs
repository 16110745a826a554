//! HTTP proxy that serves clients during a migration. It forwards to the source until the cutover, and to the
//! target afterwards.
//!
//! ```text
//! clients ──> proxy ──before cutover──> source ──keys──> target
//!               └──────after cutover────────────────────────^
//! ```
//!
//! No write through the proxy is lost. The cutover waits for in-flight writes and blocks new requests, so
//! these clients cannot change the source while the final changes are copied. Reads are safe to repeat: a
//! blocking query that is still waiting on the source at cutover is reissued to the target.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use lictor_client::{Client, RequestBody};
use lictor_net::{Connection, Keepalive};
use tokio::net::TcpListener;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, watch};
use tokio::time::timeout;

use crate::write_tracker::WriteTracker;
use crate::{MirrorError, StepError};

/// Maximum time that the cutover waits for in-flight writes.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum request body size. By default only snapshot restores are larger, and they should not go through
/// the proxy.
const BODY_MAX_BYTES: usize = 4 << 20;
/// Delay before retrying after `accept` fails.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Hop-by-hop headers, which the proxy must not forward.
const HOP_BY_HOP_HEADERS: [HeaderName; 6] = [
    header::CONNECTION,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
    header::EXPECT,
];

type ProxyResponse = Response<Either<Incoming, Full<Bytes>>>;

#[derive(Debug)]
pub(crate) struct Proxy {
    source: Client,
    target: Client,
    /// Whether requests go to the target cluster instead of the source. Each proxied write holds the read
    /// lock until its response arrives, so the cutover, which takes the write lock, waits for in-flight
    /// writes.
    is_cut_over: Arc<RwLock<bool>>,
    /// Signals the completed cutover to reads that are still waiting on the source cluster, so that they are
    /// reissued to the target cluster.
    cutover: watch::Sender<()>,
    write_tracker: Arc<WriteTracker>,
}

/// A guard that makes the proxy hold new client requests until it is dropped.
#[derive(Debug)]
pub(crate) struct PauseGuard(OwnedRwLockWriteGuard<bool>);

/// Forwards a request over the pooled connections of `upstream`. All proxied clients share them, because servers limit the number
/// of connections per client address.
async fn forward(upstream: &Client, head: &Parts, body: &Bytes) -> ProxyResponse {
    let mut response = match upstream.forward(build_request(head, body)).await {
        Ok(response) => response,
        Err(error) => return error_response(StatusCode::BAD_GATEWAY, &error.to_string()),
    };
    strip_hop_by_hop_headers(response.headers_mut());
    response.map(Either::Left)
}

impl Proxy {
    pub(crate) fn new(
        source: &Client,
        target: &Client,
        write_tracker: &Arc<WriteTracker>,
        is_cut_over: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            source: source.clone(),
            target: target.clone(),
            is_cut_over: Arc::new(RwLock::new(is_cut_over)),
            cutover: watch::Sender::new(()),
            write_tracker: Arc::clone(write_tracker),
        })
    }

    /// Starts serving on `address` and returns the bound address.
    pub(crate) async fn start(self: &Arc<Self>, address: &str) -> Result<SocketAddr, MirrorError> {
        let proxy = Arc::clone(self);
        listen(address, move |stream| Arc::clone(&proxy).serve(stream)).await
    }

    async fn serve(self: Arc<Self>, stream: Connection) {
        let service = service_fn(async |request| {
            Ok::<_, std::convert::Infallible>(Arc::clone(&self).handle(request).await)
        });
        let mut server = http1::Builder::new();
        // Use title-case header names, as Go's HTTP server does.
        server.timer(TokioTimer::new()).title_case_headers(true);
        // A connection error usually means that the client disconnected, and needs no handling.
        let _ = server.serve_connection(TokioIo::new(stream), service).await;
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> ProxyResponse {
        let (head, body) = request.into_parts();
        let Ok(body) = Limited::new(body, BODY_MAX_BYTES).collect().await else {
            return error_response(
                StatusCode::PAYLOAD_TOO_LARGE,
                "Request body is too large for the mirror proxy",
            );
        };
        let body = body.to_bytes();
        if [Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method) {
            return self.forward_read(&head, &body).await;
        }
        // Forward the write in its own task, so that it completes and its keys are recorded for copying even
        // if the client disconnects.
        let writing = tokio::spawn(async move {
            let is_cut_over = self.is_cut_over.read().await;
            let response = forward(self.upstream(*is_cut_over), &head, &body).await;
            if !*is_cut_over {
                self.write_tracker.record_request(&head, &body);
            }
            response
        });
        writing
            .await
            .unwrap_or_else(|error| error_response(StatusCode::BAD_GATEWAY, &error.to_string()))
    }

    fn upstream(&self, is_cut_over: bool) -> &Client {
        if is_cut_over { &self.target } else { &self.source }
    }

    async fn forward_read(&self, head: &Parts, body: &Bytes) -> ProxyResponse {
        loop {
            let mut cutover = self.cutover.subscribe();
            let is_cut_over = *self.is_cut_over.read().await;
            tokio::select! {
                response = forward(self.upstream(is_cut_over), head, body) => return response,
                _ = cutover.changed() => {}
            }
        }
    }

    /// Waits for in-flight writes to complete, then blocks new requests until the returned guard is dropped.
    pub(crate) async fn pause(&self) -> Result<PauseGuard, StepError> {
        let guard = timeout(WRITE_DRAIN_TIMEOUT, Arc::clone(&self.is_cut_over).write_owned()).await;
        let timed_out =
            || StepError::Transient("Timed out waiting for in-flight client writes to the source".to_owned());
        guard.map(PauseGuard).map_err(|_| timed_out())
    }

    /// Routes all further requests to the target cluster and unblocks the paused clients.
    pub(crate) fn cut_over(&self, mut guard: PauseGuard) {
        *guard.0 = true;
        self.cutover.send_replace(());
    }
}

/// Listens on `address` and spawns `serve` for each connection. Returns the bound address.
pub(crate) async fn listen<F: Future<Output = ()> + Send + 'static>(
    address: &str,
    serve: impl Fn(Connection) -> F + Send + 'static,
) -> Result<SocketAddr, MirrorError> {
    let failed = |cause| MirrorError::Listen {
        address: address.to_owned(),
        cause,
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local_addr = listener.local_addr().map_err(failed)?;
    tokio::spawn(async move {
        loop {
            let accepted = listener.accept().await;
            match accepted.and_then(|(stream, _)| Connection::new(stream, Keepalive::ACCEPTED)) {
                Ok(stream) => drop(tokio::spawn(serve(stream))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    });
    Ok(local_addr)
}

fn strip_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in &HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
}

fn build_request(head: &Parts, body: &Bytes) -> Request<RequestBody> {
    let mut request = Request::new(body.clone().into());
    request.method_mut().clone_from(&head.method);
    request.uri_mut().clone_from(&head.uri);
    request.headers_mut().clone_from(&head.headers);
    strip_hop_by_hop_headers(request.headers_mut());
    request
}

fn error_response(status: StatusCode, reason: &str) -> ProxyResponse {
    let mut response = Response::new(Either::Right(Full::from(reason.to_owned())));
    *response.status_mut() = status;
    response
}
