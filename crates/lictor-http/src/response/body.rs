//! HTTP response bodies.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::encoder_thread_pool::WriterPool;
use super::json_list_encoder::ListEncoder;
use super::reply::BodyFormat;

/// The body type of all responses.
pub(crate) enum Body {
    /// A complete in-memory body, sent with `Content-Length`.
    Buffered(Full<Bytes>),
    /// A large JSON list whose encoding has not yet been handed to the thread pool for streamed responses.
    /// See [`Self::start_streaming`].
    PendingList(Box<ListEncoder>, BodyFormat),
    /// A finite body that is produced chunk by chunk as the client reads it.
    Chunked(ChunkReceiver),
    /// An open-ended stream that another task produces until the client disconnects.
    Stream(ChunkReceiver),
    /// An upstream server's response body that a client agent is proxying.
    Forwarded(UnsyncBoxBody<Bytes, io::Error>),
}

/// Receives the body chunks that another task produces. Clones share one channel, so only one clone can be
/// sent as a body.
#[derive(Debug, Clone)]
pub(crate) struct ChunkReceiver(Arc<Mutex<mpsc::Receiver<io::Result<Bytes>>>>);

impl ChunkReceiver {
    /// Wraps a channel. The body ends when all senders are dropped, and is aborted by the first error.
    pub(crate) fn new(chunks: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self(Arc::new(Mutex::new(chunks)))
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub(crate) async fn next(&self) -> Option<io::Result<Bytes>> {
        std::future::poll_fn(|cx| self.0.lock().poll_recv(cx)).await
    }
}

impl Body {
    /// If the body is a large JSON list, starts encoding and streaming it on the `writers` thread pool; other
    /// bodies are returned unchanged. The stream is aborted if the client reads nothing for `stall_timeout`.
    pub(crate) fn start_streaming(self, writers: &WriterPool, stall_timeout: Duration) -> Self {
        match self {
            Self::PendingList(list, format) => {
                Self::Chunked(writers.stream_list(*list, format, stall_timeout))
            }
            other => other,
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::Buffered(Full::default())
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match &mut *self {
            Self::Buffered(buffered) => Pin::new(buffered).poll_frame(cx).map_err(|never| match never {}),
            Self::PendingList(..) => Poll::Ready(Some(Err(io::Error::other(
                "HTTP response body of a JSON list was polled before streaming was started; this is a bug",
            )))),
            Self::Chunked(receiver) | Self::Stream(receiver) => {
                let chunk = receiver.0.lock().poll_recv(cx);
                chunk.map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
            }
            Self::Forwarded(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(buffered) => buffered.is_end_stream(),
            Self::PendingList(..) | Self::Chunked(_) | Self::Stream(_) => false,
            Self::Forwarded(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(buffered) => buffered.size_hint(),
            Self::Forwarded(body) => body.size_hint(),
            Self::PendingList(..) | Self::Chunked(_) | Self::Stream(_) => SizeHint::default(),
        }
    }
}
