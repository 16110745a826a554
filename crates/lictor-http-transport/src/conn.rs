//! Serves one connection with hyper, applying this server's limits and timeouts.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use lictor_net::Connection;
use lictor_node::Tunnel;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::connection_limit::ConnPermit;
use crate::cross_thread_wakeups::{self, BatchedWaker};
use crate::header_validation;
use crate::http1_framing::BodyLength;
use crate::http2_backpressure::Backpressure;
use crate::refusals;
use crate::server::{Shared, ShutdownStage};
use crate::service::{Caller, Service};
use crate::timeouts::{HeadTracker, RequestProgress, TimeoutStream, WRITE_TIMEOUT};
use crate::worker_threads::{self, WorkerEvent};

/// Maximum concurrent requests on one HTTP/2 connection, including blocking queries.
const H2_STREAMS_MAX: u32 = 250;
/// Maximum concurrent requests on one connection from a client agent, which multiplexes all clients on its
/// host. It has room for 4,096 blocking queries, and for session renewals beside them.
pub const TUNNEL_STREAMS_MAX: u32 = 4096 + TUNNEL_SPARE_STREAMS;
/// Streams of a client agent's connection that only small requests may use, once other requests have filled it.
pub const TUNNEL_SPARE_STREAMS: u32 = 128;
/// HTTP/2 receive windows for a client agent's connection, in bytes, as `(per stream, per connection)`. The
/// connection window has space for hundreds of stalled uploads, so that they do not block other requests.
const TUNNEL_WINDOWS: (u32, u32) = (256 * 1024, 256 * 1024 * 1024);
/// HTTP/2 keep-alive ping interval, as a multiple of the header timeout. The client must acknowledge the ping
/// within one header timeout.
const H2_PING_INTERVAL_FACTOR: u32 = 3;

/// Serves HTTP/1.1 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h1<S: Service, Io>(
    stream: Io,
    server: Arc<Shared<S>>,
    stage: watch::Receiver<ShutdownStage>,
    permit: Option<ConnPermit>,
) where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let progress = Arc::new(RequestProgress::new(Arc::clone(&server.is_closing)));
    let io = with_timeouts(stream, HeadTracker::http1(Arc::clone(&progress)), &server);
    let header_max_bytes = server.limits.header_max_bytes;
    let caller = permit
        .as_ref()
        .map_or(Caller::Unix, |permit| Caller::Tcp(permit.address()));
    let service = H1Service {
        server,
        progress,
        caller: caller.clone(),
    };
    let mut connection = pin!(
        http1::Builder::new()
            .title_case_headers(true)
            .half_close(true)
            .max_buf_size(header_max_bytes.max(8192))
            .serve_connection(io, service)
    );
    let error = drive(connection.as_mut(), http1::Connection::graceful_shutdown, stage).await;
    if let Some(error) = error {
        if error.is_parse_too_large() {
            refusals::log(&caller, "size of the request headers");
        } else if std::error::Error::source(&error).is_some_and(|cause| cause.to_string() == WRITE_TIMEOUT) {
            refusals::log(&caller, WRITE_TIMEOUT);
        }
    }
    drop(permit);
}

/// Serves HTTP/2 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h2<S: Service, Io>(
    stream: Io,
    server: Arc<Shared<S>>,
    stage: watch::Receiver<ShutdownStage>,
    permit: ConnPermit,
) where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Caller::Tcp(permit.address());
    let mut http2 = http2::Builder::new(TokioExecutor::new());
    http2.max_concurrent_streams(H2_STREAMS_MAX);
    h2(stream, server, stage, caller, http2).await;
    drop(permit);
}

/// Serves HTTP/2 to a client agent over a tunnel, a connection that the agent opened on the server RPC port.
pub(crate) async fn serve_tunnel<S: Service>(
    tunnel: Tunnel,
    server: Arc<Shared<S>>,
    stage: watch::Receiver<ShutdownStage>,
) {
    let Tunnel {
        agent,
        foreign,
        may_exchange_keys,
        peer,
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
        node: (foreign.as_ref()).map_or(Arc::clone(&agent), |(datacenter, _)| {
            format!("{agent}.{datacenter}").into()
        }),
        may_exchange_keys,
        peer,
        foreign: foreign.map(|(datacenter, address)| {
            Arc::new(crate::ForeignOrigin {
                datacenter,
                address: Some(address),
            })
        }),
    };
    h2(stream, server, stage, caller, http2).await;
    drop(open);
}

async fn h2<S: Service, Io>(
    stream: Io,
    server: Arc<Shared<S>>,
    stage: watch::Receiver<ShutdownStage>,
    caller: Caller,
    mut http2: http2::Builder<TokioExecutor>,
) where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let header_max_bytes = u32::try_from(server.limits.header_max_bytes).unwrap_or(u32::MAX);
    let limits = &server.limits;
    let header_timeout = limits.header_timeout;
    let io = with_timeouts(stream, HeadTracker::http2(), &server);
    // Backpressure is not applied to client agents: they multiplex many clients, and one stalled client must
    // not block the rest.
    let backpressure = Arc::<Backpressure>::default();
    let is_agent = caller.is_agent();
    let stall_timeout = limits.write_timeout;
    let (tracker, metrics) = (Arc::clone(&backpressure), Arc::clone(&server.metrics));
    let caller = Arc::new(caller);
    let slow_reader = Arc::clone(&caller);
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
            let (mut future, mut waker) = (server.service.call(request, &caller), None);
            let mut response = poll_fn(|cx| poll_batched::<S>(&mut future, &mut waker, cx)).await;
            refusals::finish(&mut response, &caller);
            let bytes = S::buffered_bytes(&response);
            Ok::<_, Infallible>(response.map(|body| tracker.track(body, bytes)))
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
        _ = driven => {}
        () = backpressure.stalled(stall_timeout), if !is_agent => {
            metrics.stalled.inc();
            refusals::log(&slow_reader, WRITE_TIMEOUT);
        }
    }
}

fn with_timeouts<S, Io>(stream: Io, head: HeadTracker, server: &Shared<S>) -> TokioIo<TimeoutStream<Io>> {
    let limits = &server.limits;
    TokioIo::new(TimeoutStream::new(
        stream,
        head,
        limits.header_timeout,
        limits.write_timeout,
        Arc::clone(&server.metrics),
    ))
}

/// Polls a connection to completion. Starts its graceful shutdown when the server drains, and abandons it
/// when the server forces connections closed. Returns the error that ended it, if any.
///
/// The connection is borrowed because a future that owned it would be twice as large, which matters with many
/// idle blocking queries.
async fn drive<C>(
    mut connection: Pin<&mut C>,
    drain: fn(Pin<&mut C>),
    mut stage: watch::Receiver<ShutdownStage>,
) -> Option<hyper::Error>
where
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
                return result.inspect_err(|error| tracing::debug!(%error, "HTTP connection closed with an error")).err();
            }
            now = stop => match now {
                ShutdownStage::Serve | ShutdownStage::Announce => {}
                ShutdownStage::Drain => drain(connection.as_mut()),
                ShutdownStage::Kill => return None,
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

struct H1Service<S> {
    server: Arc<Shared<S>>,
    progress: Arc<RequestProgress>,
    caller: Caller,
}

impl<S: Service> hyper::service::Service<Request<Incoming>> for H1Service<S> {
    type Response = Response<S::Body>;
    type Error = Infallible;
    type Future = H1ResponseFuture<S>;

    fn call(&self, mut request: Request<Incoming>) -> H1ResponseFuture<S> {
        let body_len = request.body().size_hint().exact();
        let may_block = S::may_block(request.uri());
        self.progress
            .start(body_len.map_or(BodyLength::Chunked, BodyLength::Exact), may_block);
        if self.server.service.needs_progress() && request.method() != Method::GET {
            request.extensions_mut().insert(Arc::clone(&self.progress));
        }
        let future = match header_validation::reject_invalid::<S>(&request) {
            Some(rejection) => rejection.into(),
            None => self.server.service.call(request, &self.caller),
        };
        H1ResponseFuture {
            future,
            caller: self.caller.clone(),
            progress: Arc::clone(&self.progress),
            waker: None,
        }
    }
}

struct H1ResponseFuture<S: Service> {
    future: S::Future,
    caller: Caller,
    progress: Arc<RequestProgress>,
    /// The waker with which the handler was last polled, kept for reuse. It batches wake-ups from other
    /// threads.
    waker: Option<Arc<BatchedWaker>>,
}

impl<S: Service> Future for H1ResponseFuture<S> {
    type Output = Result<Response<S::Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let mut response = poll_batched::<S>(&mut this.future, &mut this.waker, cx);
        worker_threads::record_event(if response.is_ready() {
            WorkerEvent::Responded
        } else {
            WorkerEvent::RequestPending
        });
        if let Poll::Ready(response) = &mut response {
            refusals::finish(response, &this.caller);
            if this.progress.is_closing() {
                response
                    .headers_mut()
                    .insert(CONNECTION, HeaderValue::from_static("close"));
            }
            this.progress.finish(S::is_open_ended(response));
        }
        response.map(Ok)
    }
}

/// Polls a response future. A handler gets a waker that batches wake-ups from other threads, and `waker` keeps it
/// for the next poll.
fn poll_batched<S: Service>(
    future: &mut S::Future,
    waker: &mut Option<Arc<BatchedWaker>>,
    cx: &mut Context<'_>,
) -> Poll<Response<S::Body>> {
    if !S::is_woken_remotely(future) {
        return Pin::new(future).poll(cx);
    }
    let waker = cross_thread_wakeups::wrap(cx.waker(), waker);
    Pin::new(future).poll(&mut Context::from_waker(waker.as_ref().unwrap_or(cx.waker())))
}

/// Returns the size of the task of one plaintext HTTP/1 connection, in bytes. Each blocking query holds one.
pub fn connection_task_bytes<S: Service>() -> usize {
    type Serve<S, F> =
        fn(Connection, Arc<Shared<S>>, watch::Receiver<ShutdownStage>, Option<ConnPermit>) -> F;
    fn size_of_result<S, F>(_: Serve<S, F>) -> usize {
        size_of::<F>()
    }
    size_of_result(serve_h1::<S, Connection>)
}
