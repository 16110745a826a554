//! Serves one connection with hyper, applying this server's limits and timeouts.

use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::{Service, service_fn};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use lictor_node::Tunnel;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::clients::Slot;
use super::head;
use super::relay::{self, Relayed};
use super::service::{self, Answering, Caller};
use super::timed::{Head, Progress, Timed};
use super::unread::Unread;
use super::workers::{self, Event};
use super::{Server, Stage};
use crate::answer::body::Body;
use crate::request::shared::Shared;
use crate::wire::framing::Length;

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
const H2_SILENCE_HEADS: u32 = 3;

/// Serves HTTP/1.1 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h1<S>(
    stream: S,
    server: Arc<Server>,
    stage: watch::Receiver<Stage>,
    slot: Option<Slot>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let progress = Arc::new(Progress::default());
    let io = timed(stream, Head::http1(Arc::clone(&progress)), &server.shared);
    let header_max_bytes = server.shared.limits.header_max_bytes;
    let caller = slot
        .as_ref()
        .map_or(Caller::Unix, |slot| Caller::At(slot.address()));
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
    drop(slot);
}

/// Serves HTTP/2 until the client disconnects or the server shuts down.
pub(crate) async fn serve_h2<S>(stream: S, server: Arc<Server>, stage: watch::Receiver<Stage>, slot: Slot)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Caller::At(slot.address());
    let mut http2 = http2::Builder::new(TokioExecutor::new());
    http2.max_concurrent_streams(H2_STREAMS_MAX);
    h2(stream, server, stage, caller, http2).await;
    drop(slot);
}

/// Serves HTTP/2 to a client agent, over a tunnel that it opened on the server RPC port.
pub(crate) async fn serve_tunnel(tunnel: Tunnel, server: Arc<Server>, stage: watch::Receiver<Stage>) {
    let Tunnel { agent, stream, open } = tunnel;
    let mut http2 = http2::Builder::new(TokioExecutor::new());
    http2
        .max_concurrent_streams(TUNNEL_STREAMS_MAX)
        .initial_stream_window_size(TUNNEL_WINDOWS.0)
        .initial_connection_window_size(TUNNEL_WINDOWS.1)
        // Many of the agent's clients may cancel at once. Their stream resets must not close the connection
        // for the others.
        .max_pending_accept_reset_streams(TUNNEL_STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    h2(stream, server, stage, Caller::Agent(agent), http2).await;
    drop(open);
}

async fn h2<S>(
    stream: S,
    server: Arc<Server>,
    stage: watch::Receiver<Stage>,
    caller: Caller,
    mut http2: http2::Builder<TokioExecutor>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let header_max_bytes = u32::try_from(server.shared.limits.header_max_bytes).unwrap_or(u32::MAX);
    let limits = &server.shared.limits;
    let head_timeout = limits.header_timeout;
    let io = timed(stream, Head::http2(), &server.shared);
    // Backpressure is not applied to client agents: they multiplex many clients, and one stalled client must
    // not block the rest.
    let unread = Arc::<Unread>::default();
    let is_agent = matches!(caller, Caller::Agent(_));
    let patience = limits.write_timeout;
    let (counting, shared) = (Arc::clone(&unread), Arc::clone(&server));
    let caller = Arc::new(caller);
    let service = service_fn(move |request: Request<Incoming>| {
        let (server, caller, counting) = (Arc::clone(&server), Arc::clone(&caller), Arc::clone(&counting));
        let is_write = request.method() != Method::GET;
        async move {
            if is_write {
                // Yield so that hyper can notice a stream reset that arrived together with the request,
                // before the write is executed.
                tokio::task::yield_now().await;
            }
            if !is_agent && !counting.has_room() {
                counting.room().await;
            }
            let response = service::call(&server, request, &caller).await;
            Ok::<_, Infallible>(counting.hold(response))
        }
    });
    let mut connection = pin!(
        http2
            .max_header_list_size(header_max_bytes)
            .timer(TokioTimer::new())
            .keep_alive_interval(H2_SILENCE_HEADS * head_timeout)
            .keep_alive_timeout(head_timeout)
            .serve_connection(io, service)
    );
    let driven = drive(connection.as_mut(), http2::Connection::graceful_shutdown, stage);
    tokio::select! {
        () = driven => {}
        () = unread.stalled(patience), if !is_agent => {
            shared.shared.metrics.stalled.one();
        }
    }
}

fn timed<S>(stream: S, head: Head, shared: &Shared) -> TokioIo<Timed<S>> {
    let limits = &shared.limits;
    TokioIo::new(Timed::new(
        stream,
        head,
        limits.header_timeout,
        limits.write_timeout,
        Arc::clone(&shared.metrics),
    ))
}

/// Polls a connection to completion. Starts its graceful shutdown when the server drains, and abandons it
/// when the server forces connections closed.
///
/// The connection is borrowed because a future that owned it would be twice as large, which matters with many
/// idle blocking queries.
async fn drive<C>(mut connection: Pin<&mut C>, drain: fn(Pin<&mut C>), mut stage: watch::Receiver<Stage>)
where
    C: Future<Output = hyper::Result<()>>,
{
    loop {
        let stop = async {
            match stage.changed().await {
                Ok(()) => *stage.borrow_and_update(),
                Err(_) => Stage::Kill,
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
                Stage::Serve => {}
                Stage::Drain => drain(connection.as_mut()),
                Stage::Kill => return,
            }
        }
    }
}

/// Consul's response body for a client that exceeds its connection limit.
pub(crate) const TOO_MANY_OF_ONE: &str =
    "Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// Sends a 429 response to a connection that exceeds a limit; the caller then drops the connection. The write
/// is non-blocking and best effort.
pub(crate) fn refuse(stream: &TcpStream, text: &str) {
    let answer = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{text}",
        text.len()
    );
    if let Err(error) = stream.try_write(answer.as_bytes()) {
        tracing::debug!(%error, "failed to send 429 response to a client over the connection limit");
    }
}

struct H1Service {
    server: Arc<Server>,
    progress: Arc<Progress>,
    caller: Caller,
}

impl Service<Request<Incoming>> for H1Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = H1Answering;

    fn call(&self, mut request: Request<Incoming>) -> H1Answering {
        let body_len = request.body().size_hint().exact();
        let waits = may_wait(request.uri());
        self.progress
            .start(body_len.map_or(Length::Chunked, Length::Exact), waits);
        if self.server.upstream.is_some() && request.method() != Method::GET {
            request.extensions_mut().insert(Arc::clone(&self.progress));
        }
        let answering = match head::refusal(&request) {
            Some(refusal) => Answering::Now(Some(refusal)),
            None => service::call(&self.server, request, &self.caller),
        };
        H1Answering {
            answering,
            progress: Arc::clone(&self.progress),
            waker: None,
        }
    }
}

struct H1Answering {
    answering: Answering,
    progress: Arc<Progress>,
    /// The batching waker with which the handler was last polled.
    waker: Option<Arc<Relayed>>,
}

impl Future for H1Answering {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let answer = match &this.answering {
            Answering::Now(_) | Answering::Passed(..) => Pin::new(&mut this.answering).poll(cx),
            Answering::Later(..) | Answering::Recorded(_) => {
                let waker = relay::relayed(cx.waker(), &mut this.waker);
                let waker = waker.as_ref().unwrap_or(cx.waker());
                Pin::new(&mut this.answering).poll(&mut Context::from_waker(waker))
            }
        };
        workers::note(if answer.is_ready() {
            Event::Answered
        } else {
            Event::Taken
        });
        if let Poll::Ready(answer) = &answer {
            this.progress.finish(flows(answer));
        }
        answer.map(Ok)
    }
}

/// Returns `true` if a request might block, waiting for a change or in a lock queue.
pub(crate) fn may_wait(uri: &Uri) -> bool {
    const NAMES: [&str; 4] = ["index=", "wait=", "hash=", "queue"];
    let mut fields = uri.query().unwrap_or_default().split('&');
    uri.path().starts_with("/mod/") || fields.any(|field| NAMES.iter().any(|name| field.starts_with(name)))
}

/// Returns `true` if the response body is an open-ended stream that lasts until the client disconnects.
fn flows(answer: &Response<Body>) -> bool {
    let is_text = |kind: &HeaderValue| kind.as_bytes().starts_with(b"text/");
    match answer.body() {
        Body::Flow(_) => answer.headers().get(CONTENT_TYPE).is_none_or(is_text),
        Body::Passed(body) => {
            body.size_hint().exact().is_none() && answer.headers().get(CONTENT_TYPE).is_some_and(is_text)
        }
        Body::Whole(_) | Body::Long(..) | Body::Pieces(_) => false,
    }
}
