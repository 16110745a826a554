//! The body of a forwarded event stream. The agent ends the stream as a server would if it loses the server
//! or the leader.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame};

use crate::http2_exchange::UpstreamBody;

/// The last event of a stream that has failed.
const ERROR_EVENT: Bytes = Bytes::from_static(b"event: error\ndata: null\n\n");

/// Passes on the events of an upstream stream until that stream ends or a future completes.
pub(crate) struct EventStreamBody {
    /// The upstream body and the future that ends the stream. `None` once the stream has ended.
    open: Option<(UpstreamBody, BoxFuture<'static, ()>)>,
    /// Whether the data so far is known to end with a complete event.
    is_between_events: bool,
}

impl EventStreamBody {
    pub(crate) fn new(body: UpstreamBody, end: BoxFuture<'static, ()>) -> Self {
        Self {
            open: Some((body, end)),
            is_between_events: true,
        }
    }
}

impl Body for EventStreamBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let Some((body, end)) = &mut self.open else {
            return Poll::Ready(None);
        };
        if end.as_mut().poll(cx).is_pending() {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    self.is_between_events = frame.data_ref().is_some_and(|data| data.ends_with(b"\n\n"));
                    return Poll::Ready(Some(Ok(frame)));
                }
                None => return Poll::Ready(None),
                Some(Err(_)) => {}
            }
        }
        self.open = None;
        // A client discards an incomplete last event, but would accept it if more lines followed.
        Poll::Ready(self.is_between_events.then(|| Ok(Frame::data(ERROR_EVENT))))
    }
}
