//! [`UnreadBody`], which keeps an early response from being lost.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{EXPECT, HeaderMap};
use tokio::time::timeout;

/// A request body that has not been read yet. If it is dropped unread, a bounded amount is drained in the
/// background: closing a connection with unread data causes a TCP reset, and the client may then miss the
/// response.
#[derive(Debug)]
pub struct UnreadBody {
    body: Option<Incoming>,
    /// The whole body, if it has been read into memory already. It then replaces `body`. Boxed to keep other requests small.
    buffered: Option<Box<Bytes>>,
    /// Whether the client sent `Expect` and is waiting for `100 Continue`. Such a body is not drained,
    /// because reading it would make the client start the upload.
    expects_continue: bool,
}

impl UnreadBody {
    /// Wraps the body of a request with these headers.
    pub fn new(body: Incoming, headers: &HeaderMap) -> Self {
        Self {
            body: Some(body),
            buffered: None,
            expects_continue: headers.contains_key(EXPECT),
        }
    }

    /// Wraps a body that is already in memory. It is read with [`Self::take_buffered`].
    pub fn buffered(body: Bytes) -> Self {
        Self {
            body: None,
            buffered: Some(Box::new(body)),
            expects_continue: false,
        }
    }

    /// Takes the data of a body from [`Self::buffered`].
    pub fn take_buffered(&mut self) -> Option<Bytes> {
        self.buffered.take().map(|body| *body)
    }

    /// Returns the body, unless it has been taken.
    pub fn get(&self) -> Option<&Incoming> {
        self.body.as_ref()
    }

    /// Returns the body for reading, unless it has been taken. The rest is still drained on drop.
    pub fn get_mut(&mut self) -> Option<&mut Incoming> {
        self.body.as_mut()
    }

    /// Takes the body. Returns `None` if it has already been taken.
    pub fn take(&mut self) -> Option<Incoming> {
        self.body.take()
    }

    /// Returns the declared body length, or `None` for a chunked body.
    pub fn declared_len(&self) -> Option<u64> {
        let buffered_len = self.buffered.as_ref().map_or(0, |body| body.len() as u64);
        (self.body.as_ref()).map_or(Some(buffered_len), |body| body.size_hint().exact())
    }
}

impl Drop for UnreadBody {
    fn drop(&mut self) {
        const DRAIN_MAX_BYTES: usize = 4 << 20;
        const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
        if let Some(mut body) = self.body.take()
            && !body.is_end_stream()
            && !self.expects_continue
        {
            tokio::spawn(timeout(DRAIN_TIMEOUT, async move {
                let mut len = 0;
                while len < DRAIN_MAX_BYTES
                    && let Some(Ok(frame)) = body.frame().await
                {
                    len += frame.data_ref().map_or(0, Bytes::len);
                }
            }));
        }
    }
}
