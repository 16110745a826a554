//! The bodies of answers.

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

/// The body of every response.
pub(crate) enum Body {
    /// All of it at once; its length is announced.
    Whole(Full<Bytes>),
    /// A long answer that nobody writes yet; see [`Self::begun`].
    Long(Box<List>, Layout),
    /// The same, written as the client takes it.
    Pieces(Flow),
    /// What another task makes for as long as the client listens.
    Flow(Flow),
    /// What a server answers, on its way through a client agent.
    Passed(UnsyncBoxBody<Bytes, io::Error>),
}

/// Pieces of a body that another task makes. A clone shares them, so that only one can be sent.
#[derive(Debug, Clone)]
pub(crate) struct Flow(Arc<Mutex<mpsc::Receiver<io::Result<Bytes>>>>);

impl Flow {
    /// Ends when all senders are gone, or is broken off by the first error.
    pub(crate) fn new(pieces: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self(Arc::new(Mutex::new(pieces)))
    }

    /// The next piece.
    pub(crate) async fn next(&self) -> Option<io::Result<Bytes>> {
        std::future::poll_fn(|cx| self.0.lock().poll_recv(cx)).await
    }
}

impl Body {
    /// Has a long answer written. It is given up when its client takes nothing of it for `patience`.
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
