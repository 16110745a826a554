//! One HTTP/2 request-response exchange with the upstream server. Dropping the request future or the response
//! body resets the stream, which cancels the request on the server.

use std::future::{poll_fn, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{Either, FutureExt as _};
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response};

use crate::Guard;
use crate::connection_pool::StreamPermit;
use crate::request_body::ReplayBody;

/// Maximum size of a response that is received completely before it is passed on. It fits in every flow-control window.
const BUFFERED_MAX_BYTES: u64 = 64 * 1024;

/// The failure of a forwarded write.
pub(crate) enum WriteError {
    /// The request was not sent, so it is safe to retry.
    NotSent(h2::Error),
    /// No response arrived. The server may have executed the request.
    NoResponse(String),
}

impl StreamPermit {
    /// Sends a request without a body. The returned future is kept small, because thousands of blocking
    /// queries each hold one.
    pub(crate) fn send_read(
        self,
        request: Request<()>,
    ) -> Result<impl Future<Output = Result<Response<UpstreamBody>, h2::Error>> + Send, h2::Error> {
        let sent = self.sender().send_request(request, true);
        let (response, _) = sent.inspect_err(|_| self.mark_closed())?;
        Ok(response.then(
            |response| match response.map(|response| UpstreamBody::wrap(response, self)) {
                Ok(mut response) => match response.body_mut().buffer().now_or_never() {
                    Some(buffered) => Either::Left(ready(buffered.map(|()| response))),
                    None => Either::Right(Box::pin(async move {
                        response.body_mut().buffer().await.map(|()| response)
                    })),
                },
                Err(error) => Either::Left(ready(Err(error))),
            },
        ))
    }

    /// Sends a request, streams its body, and waits for the response headers. They can arrive before the
    /// whole body is sent.
    pub(crate) async fn send_write(
        self,
        request: Request<()>,
        mut body: ReplayBody,
    ) -> Result<Response<UpstreamBody>, WriteError> {
        let is_empty = body.is_end_stream();
        let sent = self.sender().send_request(request, is_empty);
        let (mut response, mut send_stream) = sent.map_err(|error| {
            self.mark_closed();
            WriteError::NotSent(error)
        })?;
        let response = tokio::select! {
            biased;
            response = &mut response => response,
            upload = send_body(&mut body, &mut send_stream), if !is_empty => match upload {
                Ok(()) => response.await,
                Err(error) => return Err(WriteError::NoResponse(error.to_string())),
            },
        };
        let response = response.map_err(|error| WriteError::NoResponse(error.to_string()))?;
        let mut response = UpstreamBody::wrap(response, self);
        response
            .body_mut()
            .buffer()
            .await
            .map_err(|error| WriteError::NoResponse(error.to_string()))?;
        Ok(response)
    }
}

/// Streams a request body to the server under HTTP/2 flow control. Stops early if the server closes the
/// stream.
///
/// # Errors
///
/// Returns an error if the client aborts the body. The stream is then reset, so that the server does not
/// treat the partial body as complete.
async fn send_body(body: &mut ReplayBody, send_stream: &mut SendStream<Bytes>) -> Result<(), hyper::Error> {
    while let Some(frame) = body.frame().await {
        let frame = frame.inspect_err(|_| send_stream.send_reset(Reason::CANCEL))?;
        let Ok(mut data) = frame.into_data() else { continue };
        while !data.is_empty() {
            send_stream.reserve_capacity(data.len());
            let mut capacity = send_stream.capacity();
            while capacity == 0 {
                match poll_fn(|cx| send_stream.poll_capacity(cx)).await {
                    Some(Ok(more)) => capacity = more,
                    _ => return Ok(()),
                }
            }
            let chunk = data.split_to(capacity.min(data.len()));
            let is_last = data.is_empty() && body.is_end_stream();
            if send_stream.send_data(chunk, is_last).is_err() || is_last {
                return Ok(());
            }
        }
    }
    // An error only means that the server has already closed the stream.
    let _ = send_stream.send_data(Bytes::new(), true);
    Ok(())
}

/// The body of an upstream response, streamed through the client agent.
#[derive(Debug)]
pub(crate) struct UpstreamBody {
    /// The data that [`Self::buffer`] has taken from `rest`.
    buffered: Bytes,
    rest: RecvStream,
    /// Remaining length, if the server sent `Content-Length`.
    rest_len: Option<u64>,
    /// The request's slot on its pooled connection, released when the body is dropped.
    _permit: StreamPermit,
    _guard: Guard,
}

impl UpstreamBody {
    /// Keeps `guard` until the body is dropped.
    pub(crate) fn holding(self, guard: Guard) -> Self {
        Self {
            _guard: guard,
            ..self
        }
    }

    /// Receives a small body completely, so that the request can still be repeated if its server fails after the headers.
    /// Cancel safe.
    async fn buffer(&mut self) -> Result<(), h2::Error> {
        let len = self
            .rest_len
            .filter(|len| *len <= BUFFERED_MAX_BYTES)
            .unwrap_or(0);
        while (self.buffered.len() as u64) < len
            && let Some(data) = self.rest.data().await
        {
            let data = data?;
            // Ignore the error: the next read of the stream reports it too.
            let _ = self.rest.flow_control().release_capacity(data.len());
            self.buffered = if self.buffered.is_empty() {
                data
            } else {
                [&self.buffered[..], &data].concat().into()
            };
        }
        Ok(())
    }

    fn wrap(response: Response<RecvStream>, permit: StreamPermit) -> Response<Self> {
        let len = response.headers().get(CONTENT_LENGTH);
        let len = len.and_then(|len| len.to_str().ok()?.parse().ok());
        response.map(|rest| Self {
            rest_len: if rest.is_end_stream() { Some(0) } else { len },
            buffered: Bytes::new(),
            rest,
            _permit: permit,
            _guard: None,
        })
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let mut data = std::mem::take(&mut self.buffered);
        if data.is_empty() {
            let Some(received) = ready!(self.rest.poll_data(cx)) else {
                return Poll::Ready(None);
            };
            data = received.map_err(io::Error::other)?;
            // Release flow-control capacity for the consumed bytes. An error here also surfaces on the next poll.
            let _ = self.rest.flow_control().release_capacity(data.len());
        }
        self.rest_len = self.rest_len.map(|len| len.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.rest_len.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}
