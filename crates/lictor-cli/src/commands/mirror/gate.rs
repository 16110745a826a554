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
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, watch};
use tokio::time::timeout;

use super::Failure;
use super::side::Trouble;
use super::written::Written;
use crate::client::{Client, os_error};

/// Maximum time that the cutover waits for in-flight writes.
const WRITES_MAX: Duration = Duration::from_secs(2);
/// Maximum request body size. By default only snapshot restores are larger, and they should not go through
/// the proxy.
const BODY_MAX_BYTES: usize = 4 << 20;
/// Maximum number of idle connections kept per upstream.
const IDLE_MAX: usize = 64;
/// Delay before retrying after `accept` fails.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// Hop-by-hop headers, which the proxy must not forward.
const OF_CONNECTION: [HeaderName; 6] = [
    header::CONNECTION,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
    header::EXPECT,
];

type Answer = Response<Either<BoxBody<Bytes, hyper::Error>, Full<Bytes>>>;

#[derive(Debug)]
pub(super) struct Gate {
    source: Arc<Way>,
    target: Arc<Way>,
    /// Whether the cutover has completed. Each write holds the read lock until the upstream responds, and the
    /// cutover takes the write lock.
    is_moved: Arc<RwLock<bool>>,
    /// Notifies reads that are in flight on the source when the cutover completes.
    moves: watch::Sender<()>,
    written: Arc<Written>,
}

/// Blocks new client requests for as long as it is held.
#[derive(Debug)]
pub(super) struct Held(OwnedRwLockWriteGuard<bool>);

/// A pool of connections to the source or the target. Clients share the pool, because servers limit the
/// number of connections per client address.
#[derive(Debug)]
struct Way {
    store: Client,
    idle: Mutex<Vec<Client>>,
}

/// A connection that returns to its pool when dropped.
struct Lent(Arc<Way>, Option<Client>);

impl Way {
    fn to(store: &Client) -> Arc<Self> {
        Arc::new(Self {
            store: store.another(),
            idle: Mutex::default(),
        })
    }

    async fn pass(self: &Arc<Self>, head: &Parts, body: &Bytes) -> Answer {
        let idle = self.idle.lock().ok().and_then(|mut idle| idle.pop());
        let mut client = idle.unwrap_or_else(|| self.store.another());
        let mut answer = match client.pass(copy(head, body)).await {
            Ok(answer) => answer,
            Err(why) => return refused(StatusCode::BAD_GATEWAY, &why),
        };
        cut(answer.headers_mut());
        let lent = Lent(Arc::clone(self), Some(client));
        let holding = move |frame| {
            // Capture the connection, so that it returns to the pool only when the response body is dropped.
            let _ = &lent;
            frame
        };
        answer.map(|body| Either::Left(body.map_frame(holding).boxed()))
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Ok(mut idle) = self.0.idle.lock()
            && idle.len() < IDLE_MAX
        {
            idle.extend(self.1.take());
        }
    }
}

impl Gate {
    pub(super) fn new(source: &Client, target: &Client, written: &Arc<Written>, is_moved: bool) -> Arc<Self> {
        Arc::new(Self {
            source: Way::to(source),
            target: Way::to(target),
            is_moved: Arc::new(RwLock::new(is_moved)),
            moves: watch::Sender::new(()),
            written: Arc::clone(written),
        })
    }

    /// Starts serving on `address` and returns the bound address.
    pub(super) async fn open(self: &Arc<Self>, address: &str) -> Result<SocketAddr, Failure> {
        let gate = Arc::clone(self);
        listen(address, move |stream| Arc::clone(&gate).serve(stream)).await
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) {
        // Ignore errors: `TCP_NODELAY` affects only latency.
        let _ = stream.set_nodelay(true);
        let answer = service_fn(async |request| {
            Ok::<_, std::convert::Infallible>(Arc::clone(&self).answer(request).await)
        });
        let mut server = http1::Builder::new();
        // Use title-case header names, as Go's HTTP server does.
        server.timer(TokioTimer::new()).title_case_headers(true);
        // A connection error usually means that the client disconnected, and needs no handling.
        let _ = server.serve_connection(TokioIo::new(stream), answer).await;
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Answer {
        let (head, body) = request.into_parts();
        let Ok(body) = Limited::new(body, BODY_MAX_BYTES).collect().await else {
            return refused(
                StatusCode::PAYLOAD_TOO_LARGE,
                "Request body is too large for the mirror proxy",
            );
        };
        let body = body.to_bytes();
        if [Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method) {
            return self.read(&head, &body).await;
        }
        // Spawn the write so that it completes and is tracked even if the client disconnects.
        let writing = tokio::spawn(async move {
            let is_moved = self.is_moved.read().await;
            let answer = self.way(*is_moved).pass(&head, &body).await;
            if !*is_moved {
                self.written.note(&head, &body);
            }
            answer
        });
        writing
            .await
            .unwrap_or_else(|error| refused(StatusCode::BAD_GATEWAY, &error.to_string()))
    }

    fn way(&self, is_moved: bool) -> &Arc<Way> {
        if is_moved { &self.target } else { &self.source }
    }

    async fn read(&self, head: &Parts, body: &Bytes) -> Answer {
        loop {
            let mut moves = self.moves.subscribe();
            let is_moved = *self.is_moved.read().await;
            tokio::select! {
                answer = self.way(is_moved).pass(head, body) => return answer,
                _ = moves.changed() => {}
            }
        }
    }

    /// Waits for in-flight writes to complete, then blocks new requests until the returned guard is dropped.
    pub(super) async fn hold(&self) -> Result<Held, Trouble> {
        let held = timeout(WRITES_MAX, Arc::clone(&self.is_moved).write_owned()).await;
        let late =
            || Trouble::Passes("Timed out waiting for in-flight client writes to the source".to_owned());
        held.map(Held).map_err(|_| late())
    }

    /// Routes all further requests to the target and unblocks the clients.
    pub(super) fn move_on(&self, mut held: Held) {
        *held.0 = true;
        self.moves.send_replace(());
    }
}

/// Listens on `address` and spawns `serve` for each connection. Returns the bound address.
pub(super) async fn listen<F: Future<Output = ()> + Send + 'static>(
    address: &str,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> Result<SocketAddr, Failure> {
    let failed = |error: std::io::Error| {
        Failure(format!(
            "Error! Failed to listen on {address}: {}",
            os_error(&error)
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let at = listener.local_addr().map_err(failed)?;
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(serve(stream))),
                Err(_) => tokio::time::sleep(TRY_AGAIN).await,
            }
        }
    });
    Ok(at)
}

fn cut(headers: &mut HeaderMap) {
    for name in &OF_CONNECTION {
        headers.remove(name);
    }
}

fn copy(head: &Parts, body: &Bytes) -> Request<crate::client::transfer::Sent> {
    let mut request = Request::new(body.clone().into());
    request.method_mut().clone_from(&head.method);
    request.uri_mut().clone_from(&head.uri);
    request.headers_mut().clone_from(&head.headers);
    cut(request.headers_mut());
    request
}

fn refused(status: StatusCode, why: &str) -> Answer {
    let mut answer = Response::new(Either::Right(Full::from(why.to_owned())));
    *answer.status_mut() = status;
    answer
}
