//! The body of a forwarded write.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use lictor_http_transport::UnreadBody;

/// A request body that a client agent forwards to a server. Records whether the client aborted it.
///
/// The server may respond before it has the whole body, so the rest is drained like that of any [`UnreadBody`].
#[derive(Debug)]
pub(crate) struct ForwardedRequestBody {
    unread: UnreadBody,
    aborted: Arc<AtomicBool>,
}

impl ForwardedRequestBody {
    /// Wraps a body. Also returns a flag that is set if the client aborts the body.
    pub(crate) fn new(unread: UnreadBody) -> (Self, Arc<AtomicBool>) {
        let aborted = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&aborted);
        (Self { unread, aborted }, flag)
    }
}

impl Body for ForwardedRequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = self.unread.get_mut() else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(cx);
        if let Poll::Ready(Some(Err(_))) = polled {
            self.aborted.store(true, Ordering::Release);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.unread.get().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.unread.get().map_or_else(SizeHint::new, Body::size_hint)
    }
}
