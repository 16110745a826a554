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

use super::list::List;
use super::reply::Layout;
use super::writers::Writers;

/// The body type of all responses.
pub(crate) enum Body {
    /// A complete in-memory body, sent with `Content-Length`.
    Whole(Full<Bytes>),
    /// A large list that has not been handed to the writer pool yet. See [`Self::start_streaming`].
    Long(Box<List>, Layout),
    /// A finite body that is produced chunk by chunk as the client reads it.
    Pieces(Flow),
    /// An open-ended stream that another task produces until the client disconnects.
    Flow(Flow),
    /// An upstream server's response body that a client agent is proxying.
    Passed(UnsyncBoxBody<Bytes, io::Error>),
}

/// Receives the body chunks that another task produces. Clones share one channel, so only one clone can be
/// sent as a body.
#[derive(Debug, Clone)]
pub(crate) struct Flow(Arc<Mutex<mpsc::Receiver<io::Result<Bytes>>>>);

impl Flow {
    /// Wraps a channel. The body ends when all senders are dropped, and is aborted by the first error.
    pub(crate) fn new(pieces: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self(Arc::new(Mutex::new(pieces)))
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub(crate) async fn next(&self) -> Option<io::Result<Bytes>> {
        std::future::poll_fn(|cx| self.0.lock().poll_recv(cx)).await
    }
}

impl Body {
    /// Starts streaming a pending list on the writer pool; other bodies are returned unchanged. The stream is
    /// aborted if the client reads nothing for `stall_timeout`.
    pub(crate) fn begun(self, writers: &Writers, patience: Duration) -> Self {
        match self {
            Self::Long(list, layout) => Self::Pieces(writers.write(*list, layout, patience)),
            other => other,
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::Whole(Full::default())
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
            Self::Whole(whole) => Pin::new(whole).poll_frame(cx).map_err(|never| match never {}),
            Self::Long(..) => Poll::Ready(Some(Err(io::Error::other(
                "list body was polled before streaming was started; this is a bug",
            )))),
            Self::Pieces(flow) | Self::Flow(flow) => {
                let piece = flow.0.lock().poll_recv(cx);
                piece.map(|piece| piece.map(|piece| piece.map(Frame::data)))
            }
            Self::Passed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(whole) => whole.is_end_stream(),
            Self::Long(..) | Self::Pieces(_) | Self::Flow(_) => false,
            Self::Passed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(whole) => whole.size_hint(),
            Self::Passed(body) => body.size_hint(),
            Self::Long(..) | Self::Pieces(_) | Self::Flow(_) => SizeHint::default(),
        }
    }
}
