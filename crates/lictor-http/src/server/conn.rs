//! Serves one connection with hyper, applying this server's limits and timeouts.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::{Service, service_fn};
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use lictor_node::Tunnel;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::connection_limit::ConnPermit;
use super::cross_thread_wakeups::{self, BatchedWaker};
use super::header_validation;
use super::http2_backpressure::Backpressure;
use super::request_dispatch::{self, Caller, ResponseFuture};
use super::timeouts::{HeadTracker, RequestProgress, TimeoutStream};
use super::worker_threads::{self, WorkerEvent};
use super::{Server, ShutdownStage};
use crate::request::api_state::ApiState;
use crate::response::body::Body;
use crate::wire::http1_framing::BodyLength;

/// Maximum concurrent requests on one HTTP/2 connection, including blocking queries.
const H2_STREAMS_MAX: u32 = 250;
/// Maximum concurrent requests on one connection from a client agent, which multiplexes all clients on its
/// host.
pub(crate) const TUNNEL_STREAMS_MAX: u32 = 4096;
/// HTTP/2 receive windows for a client agent's connection, in bytes, as `(per stream, per connection)`. The
/// connection window has space for hundreds of stalled uploads, so that they do not block other requests.
const TUNNEL_WINDOWS: (u32, u32) = (256 * 1024, 256 * 1024 * 1024);
/// HTTP/2 keep-alive ping interval, as a multiple of the header timeout. The client must acknowledge the ping
/// within one header timeout.
const H2_PING_INTERVAL_FACTOR: u32 = 3;

/// Serves HTTP/1.1 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h1<S>(
    stream: S,
    server: Arc<Server>,
    stage: watch::Receiver<ShutdownStage>,
    permit: Option<ConnPermit>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let progress = Arc::new(RequestProgress::default());
    let io = with_timeouts(stream, HeadTracker::http1(Arc::clone(&progress)), &server.api);
    let header_max_bytes = server.api.limits.header_max_bytes;
    let caller = permit
        .as_ref()
        .map_or(Caller::Unix, |permit| Caller::Tcp(permit.address()));
    let service = H1Service {
        server,
        progress,
        caller,
    };
    let mut connection = pin!(
        http1::Builder::new()
            .title_case_headers(true)
            .half_close(true)
            .max_buf_size(header_max_bytes.max(8192))
            .serve_connection(io, service)
    );
    drive(connection.as_mut(), http1::Connection::graceful_shutdown, stage).await;
    drop(permit);
}

/// Serves HTTP/2 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h2<S>(
    stream: S,
    server: Arc<Server>,
    stage: watch::Receiver<ShutdownStage>,
    permit: ConnPermit,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Caller::Tcp(permit.address());
    let mut http2 = http2::Builder::new(TokioExecutor::new());
    http2.max_concurrent_streams(H2_STREAMS_MAX);
    h2(stream, server, stage, caller, http2).await;
    drop(permit);
}

/// Serves HTTP/2 to a client agent over a tunnel, a connection that the agent opened on the server RPC port.
pub(crate) async fn serve_tunnel(tunnel: Tunnel, server: Arc<Server>, stage: watch::Receiver<ShutdownStage>) {
    let Tunnel {
        agent,
        may_exchange_keys,
        mut stream,
        open,
    } = tunnel;
    if let Err(error) = stream.move_to_current_runtime() {
        tracing::debug!(%error, "failed to move a client agent's connection to its worker thread");
    }
    let mut http2 = http2::Builder::new(TokioExecutor::new());
    http2
        .max_concurrent_streams(TUNNEL_STREAMS_MAX)
        .initial_stream_window_size(TUNNEL_WINDOWS.0)
        .initial_connection_window_size(TUNNEL_WINDOWS.1)
        // Many of the agent's clients may cancel at once. Their stream resets must not close the connection
        // for the others.
        .max_pending_accept_reset_streams(TUNNEL_STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    let caller = Caller::Agent {
        node: agent,
        may_exchange_keys,
    };
    h2(stream, server, stage, caller, http2).await;
    drop(open);
}

async fn h2<S>(
    stream: S,
    server: Arc<Server>,
    stage: watch::Receiver<ShutdownStage>,
    caller: Caller,
    mut http2: http2::Builder<TokioExecutor>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let header_max_bytes = u32::try_from(server.api.limits.header_max_bytes).unwrap_or(u32::MAX);
    let limits = &server.api.limits;
    let header_timeout = limits.header_timeout;
    let io = with_timeouts(stream, HeadTracker::http2(), &server.api);
    // Backpressure is not applied to client agents: they multiplex many clients, and one stalled client must
    // not block the rest.
    let backpressure = Arc::<Backpressure>::default();
    let is_agent = caller.is_agent();
    let stall_timeout = limits.write_timeout;
    let (tracker, metrics) = (Arc::clone(&backpressure), Arc::clone(&server.api.metrics));
    let caller = Arc::new(caller);
    let service = service_fn(move |request: Request<Incoming>| {
        let (server, caller, tracker) = (Arc::clone(&server), Arc::clone(&caller), Arc::clone(&tracker));
        let is_write = request.method() != Method::GET;
        async move {
            if is_write {
                // Yield so that hyper can notice a stream reset that arrived together with the request,
                // before the write is executed.
                tokio::task::yield_now().await;
            }
            if !is_agent && !tracker.has_capacity() {
                tracker.wait_for_capacity().await;
            }
            let (mut future, mut waker) = (request_dispatch::call(&server, request, &caller), None);
            let response = poll_fn(|cx| poll_batched(&mut future, &mut waker, cx)).await;
            Ok::<_, Infallible>(tracker.track(response))
        }
    });
    let mut connection = pin!(
        http2
            .max_header_list_size(header_max_bytes)
            .timer(TokioTimer::new())
            .keep_alive_interval(H2_PING_INTERVAL_FACTOR * header_timeout)
            .keep_alive_timeout(header_timeout)
            .serve_connection(io, service)
    );
    let driven = drive(connection.as_mut(), http2::Connection::graceful_shutdown, stage);
    tokio::select! {
        () = driven => {}
        () = backpressure.stalled(stall_timeout), if !is_agent => {
            metrics.stalled.inc();
        }
    }
}

fn with_timeouts<S>(stream: S, head: HeadTracker, api: &ApiState) -> TokioIo<TimeoutStream<S>> {
    let limits = &api.limits;
    TokioIo::new(TimeoutStream::new(
        stream,
        head,
        limits.header_timeout,
        limits.write_timeout,
        Arc::clone(&api.metrics),
    ))
}

/// Polls a connection to completion. Starts its graceful shutdown when the server drains, and abandons it
/// when the server forces connections closed.
///
/// The connection is borrowed because a future that owned it would be twice as large, which matters with many
/// idle blocking queries.
async fn drive<C>(
    mut connection: Pin<&mut C>,
    drain: fn(Pin<&mut C>),
    mut stage: watch::Receiver<ShutdownStage>,
) where
    C: Future<Output = hyper::Result<()>>,
{
    loop {
        let stop = async {
            match stage.changed().await {
                Ok(()) => *stage.borrow_and_update(),
                Err(_) => ShutdownStage::Kill,
            }
        };
        tokio::select! {
            biased;
            result = connection.as_mut() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "HTTP connection closed with an error");
                }
                return;
            }
            now = stop => match now {
                ShutdownStage::Serve => {}
                ShutdownStage::Drain => drain(connection.as_mut()),
                ShutdownStage::Kill => return,
            }
        }
    }
}

/// Consul's response body for a client that exceeds its connection limit.
pub(crate) const PER_CLIENT_LIMIT_MESSAGE: &str =
    "Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// Sends a 429 response to a connection that exceeds a limit; the caller then drops the connection. The write
/// is non-blocking and best effort.
pub(crate) fn reject(stream: &TcpStream, text: &str) {
    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{text}",
        text.len()
    );
    if let Err(error) = stream.try_write(response.as_bytes()) {
        tracing::debug!(%error, "failed to send 429 response to a client over the connection limit");
    }
}

struct H1Service {
    server: Arc<Server>,
    progress: Arc<RequestProgress>,
    caller: Caller,
}

impl Service<Request<Incoming>> for H1Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = H1ResponseFuture;

    fn call(&self, mut request: Request<Incoming>) -> H1ResponseFuture {
        let body_len = request.body().size_hint().exact();
        let may_block = request_dispatch::is_potentially_blocking(request.uri());
        self.progress
            .start(body_len.map_or(BodyLength::Chunked, BodyLength::Exact), may_block);
        if self.server.upstream.is_some() && request.method() != Method::GET {
            request.extensions_mut().insert(Arc::clone(&self.progress));
        }
        let future = match header_validation::reject_invalid(&request) {
            Some(rejection) => ResponseFuture::Ready(Some(rejection)),
            None => request_dispatch::call(&self.server, request, &self.caller),
        };
        H1ResponseFuture {
            future,
            progress: Arc::clone(&self.progress),
            waker: None,
        }
    }
}

struct H1ResponseFuture {
    future: ResponseFuture,
    progress: Arc<RequestProgress>,
    /// The waker with which the handler was last polled, kept for reuse. It batches wake-ups from other
    /// threads.
    waker: Option<Arc<BatchedWaker>>,
}

impl Future for H1ResponseFuture {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let response = poll_batched(&mut this.future, &mut this.waker, cx);
        worker_threads::record_event(if response.is_ready() {
            WorkerEvent::Responded
        } else {
            WorkerEvent::RequestPending
        });
        if let Poll::Ready(response) = &response {
            this.progress.finish(is_open_ended(response));
        }
        response.map(Ok)
    }
}

/// Polls a response future. A handler gets a waker that batches wake-ups from other threads, and `waker` keeps it
/// for the next poll.
fn poll_batched(
    future: &mut ResponseFuture,
    waker: &mut Option<Arc<BatchedWaker>>,
    cx: &mut Context<'_>,
) -> Poll<Response<Body>> {
    match future {
        ResponseFuture::Ready(_) | ResponseFuture::Forwarded(..) => Pin::new(future).poll(cx),
        ResponseFuture::Handler(..) | ResponseFuture::Logged(_) => {
            let waker = cross_thread_wakeups::wrap(cx.waker(), waker);
            Pin::new(future).poll(&mut Context::from_waker(waker.as_ref().unwrap_or(cx.waker())))
        }
    }
}

/// Returns `true` if the response body is an open-ended stream that lasts until the client disconnects.
fn is_open_ended(response: &Response<Body>) -> bool {
    let is_text = |kind: &HeaderValue| kind.as_bytes().starts_with(b"text/");
    match response.body() {
        Body::Stream(_) => response.headers().get(CONTENT_TYPE).is_none_or(is_text),
        Body::Forwarded(body) => {
            body.size_hint().exact().is_none() && response.headers().get(CONTENT_TYPE).is_some_and(is_text)
        }
        Body::Buffered(_) | Body::PendingList(..) | Body::Chunked(_) => false,
    }
}
