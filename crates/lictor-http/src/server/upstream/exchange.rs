//! One HTTP/2 request-response exchange with the upstream server. Dropping the request future or the response
//! body resets the stream, which cancels the request on the server.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::FutureExt as _;
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response};

use super::links::Seat;
use crate::request::body::PassedOn;

/// The failure of a forwarded write.
pub(super) enum Broken {
    /// The request was not sent, so it is safe to retry.
    Unsent(h2::Error),
    /// No response arrived. The server may have executed the request.
    Unanswered(String),
}

impl Seat {
    /// Sends a request without a body. The returned future is kept small, because thousands of blocking
    /// queries each hold one.
    pub(super) fn ask(
        self,
        request: Request<()>,
    ) -> Result<impl Future<Output = Result<Response<Passing>, h2::Error>> + Send, h2::Error> {
        let sent = self.sender().send_request(request, true);
        let (answer, _) = sent.inspect_err(|_| self.is_over())?;
        Ok(answer.map(|answer| Ok(Passing::of(answer?, self))))
    }

    /// Sends a request, streams its body, and waits for the response headers. They can arrive before the
    /// whole body is sent.
    pub(super) async fn write(
        self,
        request: Request<()>,
        body: &mut PassedOn,
    ) -> Result<Response<Passing>, Broken> {
        let is_whole = body.is_end_stream();
        let sent = self.sender().send_request(request, is_whole);
        let (mut answer, mut to) = sent.map_err(|error| {
            self.is_over();
            Broken::Unsent(error)
        })?;
        let answer = tokio::select! {
            biased;
            answer = &mut answer => answer,
            client = pour(body, &mut to), if !is_whole => match client {
                Ok(()) => answer.await,
                Err(error) => return Err(Broken::Unanswered(error.to_string())),
            },
        };
        let answer = answer.map_err(|error| Broken::Unanswered(error.to_string()))?;
        Ok(Passing::of(answer, self))
    }
}

/// Streams a request body to the server under HTTP/2 flow control. Stops early if the server closes the
/// stream.
///
/// # Errors
///
/// Returns an error if the client aborts the body. The stream is then reset, so that the server does not
/// treat the partial body as complete.
async fn pour(body: &mut PassedOn, to: &mut SendStream<Bytes>) -> Result<(), hyper::Error> {
    while let Some(frame) = body.frame().await {
        let frame = frame.inspect_err(|_| to.send_reset(Reason::CANCEL))?;
        let Ok(mut data) = frame.into_data() else { continue };
        while !data.is_empty() {
            to.reserve_capacity(data.len());
            let mut room = to.capacity();
            while room == 0 {
                match poll_fn(|cx| to.poll_capacity(cx)).await {
                    Some(Ok(more)) => room = more,
                    _ => return Ok(()),
                }
            }
            let piece = data.split_to(room.min(data.len()));
            let is_last = data.is_empty() && body.is_end_stream();
            if to.send_data(piece, is_last).is_err() || is_last {
                return Ok(());
            }
        }
    }
    // An error only means that the server has already closed the stream.
    let _ = to.send_data(Bytes::new(), true);
    Ok(())
}

/// The body of an upstream response, streamed through the client agent.
#[derive(Debug)]
pub(super) struct Passing {
    /// Bytes that have already been read from the stream and are yielded first.
    begun: Bytes,
    rest: RecvStream,
    /// Remaining length, if the server sent `Content-Length`.
    rest_len: Option<u64>,
    /// Released when the body is dropped.
    _seat: Seat,
}

impl Passing {
    fn of(answer: Response<RecvStream>, seat: Seat) -> Response<Self> {
        let len = answer.headers().get(CONTENT_LENGTH);
        let len = len.and_then(|len| len.to_str().ok()?.parse().ok());
        answer.map(|rest| Self {
            begun: Bytes::new(),
            rest_len: if rest.is_end_stream() { Some(0) } else { len },
            rest,
            _seat: seat,
        })
    }

    /// Prepends bytes that were already read from this body.
    pub(super) fn after(self, begun: Bytes) -> Self {
        Self { begun, ..self }
    }
}

impl Body for Passing {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if !self.begun.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.begun)))));
        }
        let Some(data) = ready!(self.rest.poll_data(cx)) else {
            return Poll::Ready(None);
        };
        let data = data.map_err(io::Error::other)?;
        // Release flow-control capacity for the consumed bytes. An error here also surfaces on the next poll.
        let _ = self.rest.flow_control().release_capacity(data.len());
        self.rest_len = self.rest_len.map(|len| len.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.begun.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let begun = self.begun.len() as u64;
        let mut hint = SizeHint::new();
        match self.rest_len {
            Some(rest) => hint.set_exact(begun + rest),
            None => hint.set_lower(begun),
        }
        hint
    }
}
