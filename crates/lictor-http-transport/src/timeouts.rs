//! A socket wrapper that enforces read and write timeouts on slow clients.
//!
//! The header timeout limits the time to receive a request's headers. The write timeout limits how long a
//! client may read nothing of a response. Neither runs while the connection is idle or a query is blocking,
//! and a timer is created only when an operation actually has to wait.

use std::future::Future;
use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::http1_framing::{BodyLength, Framing};
use crate::metrics::ConnectionMetrics;
use crate::write_parts;

/// The message of the error for a client that does not read its response, and the name of that limit in the log.
pub(crate) const WRITE_TIMEOUT: &str = "time to read a response";

/// Vectored writes up to this size are copied into one buffer, because `send` costs the kernel less than `writev`.
const COALESCE_MAX_BYTES: usize = 1024;

/// Request progress on one HTTP/1 connection, shared between the service and the socket wrapper. Only the
/// connection's task accesses it.
#[derive(Debug, Default)]
pub struct RequestProgress {
    started: AtomicU32,
    finished: AtomicU32,
    /// Body length of the latest request.
    body_len: AtomicU64,
    /// Whether the latest request may block, or has an open-ended response.
    may_block: AtomicBool,
    /// Whether the server is shutting down. All connections share this flag.
    is_closing: Arc<AtomicBool>,
}

impl RequestProgress {
    /// Sentinel length for a chunked body.
    const CHUNKED: u64 = u64::MAX;

    pub(crate) fn new(is_closing: Arc<AtomicBool>) -> Self {
        Self {
            is_closing,
            ..Self::default()
        }
    }

    /// Returns whether the next response must close the connection, because the server is shutting down.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Records the start of a request. While `may_block` is set, a half-close by the client is treated as a
    /// disconnect.
    pub(crate) fn start(&self, body: BodyLength, may_block: bool) {
        let body_len = match body {
            BodyLength::Exact(len) => len,
            BodyLength::Chunked => Self::CHUNKED,
        };
        self.body_len.store(body_len, Ordering::Relaxed);
        self.may_block.store(may_block, Ordering::Relaxed);
        self.started.fetch_add(1, Ordering::Relaxed);
    }

    /// Marks the latest request as blocking, so that a half-close is treated as a disconnect from now on.
    pub fn mark_blocking(&self) {
        self.may_block.store(true, Ordering::Relaxed);
    }

    /// Records that the response is ready. `is_open_ended` is set if its body lasts until the client
    /// disconnects.
    pub(crate) fn finish(&self, is_open_ended: bool) {
        self.may_block.store(is_open_ended, Ordering::Relaxed);
        self.finished.fetch_add(1, Ordering::Relaxed);
    }

    fn body(&self) -> BodyLength {
        match self.body_len.load(Ordering::Relaxed) {
            Self::CHUNKED => BodyLength::Chunked,
            len => BodyLength::Exact(len),
        }
    }
}

/// Tracks whether an HTTP/1 request head or the HTTP/2 connection preface is partly received. The header
/// timeout runs during that time.
#[derive(Debug)]
pub(crate) enum HeadTracker {
    /// On HTTP/1, the header timeout runs from the first to the last byte of each request head.
    ///
    /// hyper's own `header_read_timeout` (1.12) is not used: it also runs while a keep-alive connection is
    /// idle, so it would close the pooled connections of Consul clients.
    Http1 {
        progress: Arc<RequestProgress>,
        /// Number of requests that had started at the previous read.
        seen: u32,
        /// Whether part of a request head has been received.
        partial: bool,
        framing: Framing,
    },
    /// On HTTP/2, the header timeout covers only the connection preface, of which `missing` bytes are
    /// outstanding. Keep-alive pings detect later stalls, because a client that stops within a header frame
    /// cannot acknowledge them.
    Http2 { missing: usize },
}

impl HeadTracker {
    pub(crate) fn http1(progress: Arc<RequestProgress>) -> Self {
        Self::Http1 {
            progress,
            seen: 0,
            partial: false,
            framing: Framing::default(),
        }
    }

    pub(crate) fn http2() -> Self {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        Self::Http2 {
            missing: PREFACE.len(),
        }
    }

    /// Returns `true` if a new request has started since the previous read, and resets the header tracking
    /// for it.
    fn observe_new_request(&mut self) -> bool {
        let Self::Http1 {
            progress,
            seen,
            partial,
            framing,
        } = self
        else {
            return false;
        };
        let started = progress.started.load(Ordering::Relaxed);
        let is_new = started != *seen;
        if is_new {
            *seen = started;
            *partial = false;
            framing.on_request_start(progress.body());
        }
        is_new
    }

    /// Records a read of `read` bytes. Returns `true` if a request head or the preface is still incomplete.
    fn is_incomplete_after(&mut self, read: Option<usize>) -> bool {
        match self {
            Self::Http1 {
                progress,
                seen,
                partial,
                framing,
            } => {
                if *seen != progress.finished.load(Ordering::Relaxed) {
                    return false;
                }
                // The remainder of a request body can arrive after the response and must not start the header
                // timeout.
                *partial |= read.is_some() && framing.is_within_head();
                *partial
            }
            Self::Http2 { missing } => {
                *missing = missing.saturating_sub(read.unwrap_or(0));
                *missing > 0
            }
        }
    }
}

/// A socket with header and write timeouts. It also counts transferred bytes and passes HTTP/1 input through
/// [`Framing`], which tracks request boundaries.
pub(crate) struct TimeoutStream<S> {
    io: S,
    head: HeadTracker,
    header_timer: LazyTimeout,
    write_timer: LazyTimeout,
    metrics: Arc<ConnectionMetrics>,
}

impl<S> TimeoutStream<S> {
    /// Wraps a socket. `write_timeout` limits how long a write can make no progress. Transferred bytes are
    /// counted in `metrics`.
    pub(crate) fn new(
        io: S,
        head: HeadTracker,
        header_timeout: Duration,
        write_timeout: Duration,
        metrics: Arc<ConnectionMetrics>,
    ) -> Self {
        Self {
            io,
            metrics,
            head,
            header_timer: LazyTimeout::new(header_timeout),
            write_timer: LazyTimeout::new(write_timeout),
        }
    }

    fn record_sent(&self, written: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.metrics.record_sent(*bytes);
        }
    }

    /// Passes a write result through, or returns a timeout error if the write has been pending for too long.
    fn apply_write_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.write_timer.reset();
        } else if self.write_timer.poll_expired(cx) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, WRITE_TIMEOUT)));
        }
        result
    }
}

impl<S: AsyncRead + Unpin> TimeoutStream<S> {
    fn poll_framed(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let HeadTracker::Http1 { framing, .. } = &mut self.head else {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        };
        if framing.has_buffered() {
            framing.fill(buf);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        framing.filter(buf, before);
        Poll::Ready(Ok(()))
    }

    /// Returns `true` if the client of a blocking request has half-closed the connection. Such a client might
    /// still read the response, but it is indistinguishable from a disconnected one, and those must not keep
    /// thousands of queries alive.
    fn is_disconnected(&mut self, cx: &mut Context<'_>) -> bool {
        let HeadTracker::Http1 {
            progress, framing, ..
        } = &mut self.head
        else {
            return false;
        };
        if !progress.may_block.load(Ordering::Relaxed) || framing.has_buffered() {
            return false;
        }
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        match Pin::new(&mut self.io).poll_read(cx, &mut buf) {
            Poll::Pending => false,
            Poll::Ready(Ok(())) if !buf.filled().is_empty() => {
                framing.buffer(Bytes::copy_from_slice(buf.filled()));
                // Wake the connection's task, because hyper may be waiting for the byte that this disconnect
                // check has just read and buffered.
                cx.waker().wake_by_ref();
                false
            }
            Poll::Ready(_) => true,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.head.observe_new_request() {
            self.header_timer.reset();
        }
        let before = buf.filled().len();
        let result = self.poll_framed(cx, buf);
        let read = result.is_ready().then(|| buf.filled().len() - before);
        if let Some(bytes @ 1..) = read {
            self.metrics.record_received(bytes);
        }
        if !self.head.is_incomplete_after(read) {
            self.header_timer.reset();
        } else if result.is_pending() && self.header_timer.poll_expired(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        result
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = write_parts::poll_write(Pin::new(&mut self.io), cx, buf);
        self.record_sent(&result);
        self.apply_write_timeout(cx, result)
    }

    /// Flushes the socket and checks whether the client of a blocking request has disconnected. The check is
    /// here because hyper (1.12) flushes whenever it has no other work, including while it waits for a
    /// response. hyper's own setting either drops every half-closed connection or none.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_disconnected(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let result = Pin::new(&mut self.io).poll_flush(cx);
        self.apply_write_timeout(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_shutdown(cx);
        self.apply_write_timeout(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len: usize = bufs.iter().map(|buf| buf.len()).sum();
        if len <= COALESCE_MAX_BYTES {
            let mut joined = [0; COALESCE_MAX_BYTES];
            let len = joined.as_mut_slice().write_vectored(bufs)?;
            return self.poll_write(cx, &joined[..len]);
        }
        let result = write_parts::poll_write_vectored(Pin::new(&mut self.io), cx, bufs);
        self.record_sent(&result);
        self.apply_write_timeout(cx, result)
    }
}

/// A timeout that starts when it is first polled.
struct LazyTimeout {
    timeout: Duration,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl LazyTimeout {
    fn new(timeout: Duration) -> Self {
        Self { timeout, sleep: None }
    }

    fn reset(&mut self) {
        self.sleep = None;
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> bool {
        let timeout = self.timeout;
        let sleep = self
            .sleep
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        sleep.as_mut().poll(cx).is_ready()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
    const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

    fn pair(head: HeadTracker) -> (TimeoutStream<tokio::io::DuplexStream>, tokio::io::DuplexStream) {
        let (server, client) = tokio::io::duplex(64);
        let metrics = Arc::default();
        (
            TimeoutStream::new(server, head, HEADER_TIMEOUT, WRITE_TIMEOUT, metrics),
            client,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn write_times_out_if_client_reads_nothing() {
        let (mut server, _client) = pair(HeadTracker::http1(Arc::default()));
        let started = tokio::time::Instant::now();

        let error = server.write_all(&[0; 65]).await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), WRITE_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn write_does_not_time_out_while_client_makes_progress() {
        let (mut server, mut client) = pair(HeadTracker::http1(Arc::default()));
        let reading = async {
            let mut all = Vec::new();
            while client.read_buf(&mut all).await.unwrap() > 0 && all.len() < 640 {
                tokio::time::sleep(WRITE_TIMEOUT * 9 / 10).await;
            }
            all.len()
        };
        let writing = server.write_all(&[0; 640]);

        let (read, written) = tokio::join!(reading, writing);

        assert_eq!(read, 640);
        written.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn header_timeout_covers_only_the_http2_preface() {
        let (mut server, mut client) = pair(HeadTracker::http2());
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n").await.unwrap();
        let mut all = Vec::new();
        let mut read = async || server.read_buf(&mut all).await;

        assert_eq!(read().await.unwrap(), 22);
        assert_eq!(read().await.unwrap_err().kind(), io::ErrorKind::TimedOut);

        let (mut server, mut client) = pair(HeadTracker::http2());
        client
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        let mut all = Vec::new();
        assert_eq!(server.read_buf(&mut all).await.unwrap(), 24);
        let idle = tokio::time::timeout(10 * HEADER_TIMEOUT, server.read_buf(&mut all));
        assert!(idle.await.is_err());
    }
}
