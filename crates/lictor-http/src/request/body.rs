//! Reads request bodies, enforcing size limits and timeouts.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{EXPECT, HeaderMap};
use lictor_telemetry::journey;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::answer::error::ApiError;

/// Time allowance earned per received byte. Sets a minimum upload rate of 500 bytes per second.
const TIME_PER_BYTE: Duration = Duration::from_millis(2);

/// Returns the error that Consul sends on `route` when the request body ends prematurely.
pub(crate) fn broken_off(route: &str) -> ApiError {
    const WHY: &str = "unexpected EOF";
    match route {
        // These routes take the body as raw bytes.
        "/v1/kv/" | "/v1/event/fire/" => ApiError::internal(WHY),
        "/v1/snapshot" => ApiError::internal(format!("failed to decompress snapshot: {WHY}")),
        "/v1/txn" => ApiError::bad_request(format!("Failed to parse body: {WHY}")),
        "/v1/operator/autopilot/configuration" => {
            ApiError::bad_request(format!("Error parsing autopilot config: {WHY}"))
        }
        _ => ApiError::decode(WHY),
    }
}

/// A request body that has not been read yet. If it is dropped unread, a bounded amount is drained in the
/// background: closing a connection with unread data causes a TCP reset, and the client may then miss the
/// response.
#[derive(Debug)]
pub(crate) struct Unread {
    body: Option<Incoming>,
    /// The client sent `Expect` and is waiting for `100 Continue`, which draining would trigger.
    is_held_back: bool,
}

impl Unread {
    pub(crate) fn new(body: Incoming, headers: &HeaderMap) -> Self {
        Self {
            body: Some(body),
            is_held_back: headers.contains_key(EXPECT),
        }
    }

    /// Takes the body. Returns `None` if it has already been taken.
    pub(crate) fn take(&mut self) -> Option<Incoming> {
        self.body.take()
    }

    /// Returns the declared body length, or `None` for a chunked body.
    pub(crate) fn len(&self) -> Option<u64> {
        self.body
            .as_ref()
            .map_or(Some(0), |body| body.size_hint().exact())
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        const BYTES_MAX: usize = 4 << 20;
        const PATIENCE: Duration = Duration::from_secs(1);
        if let Some(mut body) = self.body.take()
            && !body.is_end_stream()
            && !self.is_held_back
        {
            tokio::spawn(timeout(PATIENCE, async move {
                let mut len = 0;
                while len < BYTES_MAX
                    && let Some(Ok(frame)) = body.frame().await
                {
                    len += frame.data_ref().map_or(0, Bytes::len);
                }
            }));
        }
    }
}

/// A request body that a client agent forwards to a server. Records whether the client aborted it.
#[derive(Debug)]
pub(crate) struct PassedOn {
    body: Incoming,
    broke_off: Arc<AtomicBool>,
}

impl PassedOn {
    /// Wraps a body. Also returns a flag that is set if the client aborts the body.
    pub(crate) fn new(body: Incoming) -> (Self, Arc<AtomicBool>) {
        let broke_off = Arc::new(AtomicBool::new(false));
        let watched = Arc::clone(&broke_off);
        (Self { body, broke_off }, watched)
    }
}

impl Body for PassedOn {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Err(_))) = polled {
            self.broke_off.store(true, Ordering::Release);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Reads the whole body of a request to `route`. A body that arrives in a single frame is not copied.
///
/// The deadline is `grace` plus [`TIME_PER_BYTE`] for each byte received. A large upload on a slow link
/// therefore succeeds, while a client that trickles bytes to hold the connection open times out.
///
/// # Errors
///
/// Returns 413 if the body exceeds `limit_bytes`, 408 on timeout, or [`unexpected_eof`] if the client aborts.
pub(crate) async fn read<B>(
    mut body: B,
    limit_bytes: usize,
    grace: Duration,
    route: &str,
) -> Result<Bytes, ApiError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let from = Instant::now();
    let mut due = from + grace;
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > limit_bytes {
        return Err(too_large(announced, limit_bytes));
    }
    // The timer is registered only if no frame is ready.
    while let Some(frame) = timeout_at(due, body.frame()).await.map_err(|_| too_slow())? {
        let Ok(data) = frame.map_err(|_| broken_off(route))?.into_data() else {
            continue;
        };
        due += TIME_PER_BYTE * u32::try_from(data.len()).unwrap_or(u32::MAX);
        let len = first.len() + rest.len() + data.len();
        if len > limit_bytes {
            return Err(too_large(len, limit_bytes));
        }
        if rest.is_empty() && first.is_empty() {
            first = data;
        } else {
            if rest.is_empty() {
                rest.reserve(announced.max(len));
                rest.extend_from_slice(&std::mem::take(&mut first));
            }
            rest.extend_from_slice(&data);
        }
    }
    journey::add(journey::Stage::Body, from.elapsed());
    Ok(if rest.is_empty() { first } else { rest.freeze() })
}

/// Streams a body of any length into a channel, with the same timeout rules as [`read`]. Stops early if the
/// receiver is dropped.
///
/// # Errors
///
/// Returns 408 on timeout, or [`unexpected_eof`] if the client aborts.
pub(crate) async fn pour<B>(
    mut body: B,
    grace: Duration,
    route: &str,
    to: mpsc::Sender<Bytes>,
) -> Result<(), ApiError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let mut due = Instant::now() + grace;
    while let Some(frame) = timeout_at(due, body.frame()).await.map_err(|_| too_slow())? {
        let frame = frame.map_err(|_| broken_off(route))?;
        let Ok(data) = frame.into_data() else { continue };
        let earned = TIME_PER_BYTE * u32::try_from(data.len()).unwrap_or(u32::MAX);
        // Time spent waiting for the consumer, such as a slow disk, does not count against the client.
        let handed_on_from = Instant::now();
        if to.send(data).await.is_err() {
            return Ok(());
        }
        due += earned + handed_on_from.elapsed();
    }
    Ok(())
}

fn too_slow() -> ApiError {
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "Timeout while reading request body")
}

fn too_large(len_bytes: usize, limit_bytes: usize) -> ApiError {
    ApiError::too_large(format!(
        "Request body({len_bytes} bytes) too large, max size: {limit_bytes} bytes."
    ))
}

/// Returns the 413 error for a configurable limit. As in Consul, the message links to the setting's
/// documentation.
pub(crate) fn over_setting(len_bytes: u64, limit_bytes: usize, setting: &str) -> ApiError {
    ApiError::too_large(format!(
        "Request body({len_bytes} bytes) too large, max size: {limit_bytes} bytes. \
         See https://www.consul.io/docs/agent/config/config-files#{setting}."
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;

    use tokio::time::{Sleep, sleep};

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    /// A body that yields each chunk after a delay.
    struct Slow {
        pieces: VecDeque<(Duration, usize)>,
        pause: Option<Pin<Box<Sleep>>>,
    }

    impl Body for Slow {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some((pause, len)) = self.pieces.front().copied() else {
                return Poll::Ready(None);
            };
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(pause)));
            std::task::ready!(pause.as_mut().poll(cx));
            self.pause = None;
            self.pieces.pop_front();
            Poll::Ready(Some(Ok(Frame::data(vec![b'x'; len].into()))))
        }
    }

    async fn read_of(pieces: impl IntoIterator<Item = (u64, usize)>) -> Result<usize, String> {
        let pieces = pieces
            .into_iter()
            .map(|(seconds, len)| (Duration::from_secs(seconds), len));
        let body = Slow {
            pieces: pieces.collect(),
            pause: None,
        };
        let read = read(body, 1 << 20, GRACE, "/v1/kv/").await;
        read.map(|bytes| bytes.len())
            .map_err(|error| error.text().to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_body_over_a_slow_line_has_all_the_time_it_needs() {
        // 1000 bytes per second for almost nine minutes.
        assert_eq!(read_of([(10, 10_000); 52]).await, Ok(520_000));
        // Almost everything at once, then a pause that the received bytes have earned.
        assert_eq!(read_of([(0, 100_000), (220, 1)]).await, Ok(100_001));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_trickles_is_given_up() {
        let refused = Err("Timeout while reading request body".to_owned());

        assert_eq!(read_of([(60, 1)]).await, refused);
        assert_eq!(read_of([(1, 1); 60]).await, refused);
        assert_eq!(read_of([(10, 4000); 60]).await, refused);
    }
}
