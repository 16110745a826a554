//! Serves clients while they move: by the source until the switch, by the target from then on.
//!
//! ```text
//! clients ──> Gate ──until the switch──> source ──keys──> target
//!               └────────after it──────────────────────────^
//! ```
//! Why nothing is lost: a write holds up the switch until it is answered, and one that comes meanwhile waits for its end. So the
//! source is at rest while the last changes are copied. What only reads may be asked twice: a query that waits at the source when
//! the switch is done is asked again at the target.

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

/// How long writes that are under way may hold up the switch.
const WRITES_MAX: Duration = Duration::from_secs(2);
/// The longest body: more than any store takes but for snapshots, which have no business here.
const BODY_MAX_BYTES: usize = 4 << 20;
/// Connections to a store that are kept while nobody needs them.
const IDLE_MAX: usize = 64;
/// The pause after a connection could not be taken.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// What is about one connection and not about the request.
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
    /// Whether the target serves. Read by whoever writes, until the write is answered.
    is_moved: Arc<RwLock<bool>>,
    /// Tells those who wait at the source.
    moves: watch::Sender<()>,
    written: Arc<Written>,
}

/// While it lives clients wait.
#[derive(Debug)]
pub(super) struct Held(OwnedRwLockWriteGuard<bool>);

/// Connections to one store. Clients share them: a store takes only so many from one address.
#[derive(Debug)]
struct Way {
    store: Client,
    idle: Mutex<Vec<Client>>,
}

/// A connection that is in use until this is dropped.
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
            // It lives as long as the body.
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

    /// Begins to serve, and answers where.
    pub(super) async fn open(self: &Arc<Self>, address: &str) -> Result<SocketAddr, Failure> {
        let gate = Arc::clone(self);
        listen(address, move |stream| Arc::clone(&gate).serve(stream)).await
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) {
        // It matters to speed alone.
        let _ = stream.set_nodelay(true);
        let answer = service_fn(async |request| {
            Ok::<_, std::convert::Infallible>(Arc::clone(&self).answer(request).await)
        });
        let mut server = http1::Builder::new();
        // As Go's servers write them.
        server.timer(TokioTimer::new()).title_case_headers(true);
        // Whoever goes away has heard enough.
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
        // It goes on when its client is gone: what it does counts.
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

    /// Waits for the writes that are under way, and has all clients wait.
    pub(super) async fn hold(&self) -> Result<Held, Trouble> {
        let held = timeout(WRITES_MAX, Arc::clone(&self.is_moved).write_owned()).await;
        let late =
            || Trouble::Passes("Timed out waiting for in-flight client writes to the source".to_owned());
        held.map(Held).map_err(|_| late())
    }

    /// Has the target serve from here on.
    pub(super) fn move_on(&self, mut held: Held) {
        *held.0 = true;
        self.moves.send_replace(());
    }
}

/// Has each connection to an address served by a task of its own, and answers where that is.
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
