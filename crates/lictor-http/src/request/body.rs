//! Reads request bodies, enforcing size limits and timeouts.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::Body;
use lictor_telemetry::request_trace;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::route::BodyKind;
use crate::response::error::ApiError;

/// Time by which each received byte extends the deadline for reading a request body. This sets a minimum
/// upload rate of 500 bytes per second.
const TIME_PER_BYTE: Duration = Duration::from_millis(2);

/// Returns the error that Consul sends when a request body ends prematurely.
pub(crate) fn unexpected_eof(kind: BodyKind) -> ApiError {
    const MESSAGE: &str = "unexpected EOF";
    match kind {
        BodyKind::Raw => ApiError::internal(MESSAGE),
        BodyKind::Snapshot => ApiError::internal(format!("failed to decompress snapshot: {MESSAGE}")),
        BodyKind::Transaction => ApiError::bad_request(format!("Failed to parse body: {MESSAGE}")),
        BodyKind::AutopilotConfig => {
            ApiError::bad_request(format!("Error parsing autopilot config: {MESSAGE}"))
        }
        BodyKind::Json => ApiError::decode(MESSAGE),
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
    kind: BodyKind,
) -> Result<Bytes, ApiError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let started = Instant::now();
    let mut deadline = started + grace;
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();
    let declared_len = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared_len > limit_bytes {
        return Err(too_large(declared_len, limit_bytes));
    }
    // `timeout_at` registers a timer only if no frame is ready, so a body that has already arrived needs
    // none.
    while let Some(frame) = timeout_at(deadline, body.frame())
        .await
        .map_err(|_| timed_out())?
    {
        let Ok(data) = frame.map_err(|_| unexpected_eof(kind))?.into_data() else {
            continue;
        };
        deadline += TIME_PER_BYTE * u32::try_from(data.len()).unwrap_or(u32::MAX);
        let len = first.len() + rest.len() + data.len();
        if len > limit_bytes {
            return Err(too_large(len, limit_bytes));
        }
        if rest.is_empty() && first.is_empty() {
            first = data;
        } else {
            if rest.is_empty() {
                rest.reserve(declared_len.max(len));
                rest.extend_from_slice(&std::mem::take(&mut first));
            }
            rest.extend_from_slice(&data);
        }
    }
    request_trace::add(request_trace::Stage::Body, started.elapsed());
    Ok(if rest.is_empty() { first } else { rest.freeze() })
}

/// Streams a body of any length into a channel, with the same timeout rules as [`read`]. Stops early if the
/// receiver is dropped.
///
/// # Errors
///
/// Returns 408 on timeout, or [`unexpected_eof`] if the client aborts.
pub(crate) async fn stream_to<B>(
    mut body: B,
    grace: Duration,
    kind: BodyKind,
    sender: mpsc::Sender<Bytes>,
) -> Result<(), ApiError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let mut deadline = Instant::now() + grace;
    while let Some(frame) = timeout_at(deadline, body.frame())
        .await
        .map_err(|_| timed_out())?
    {
        let frame = frame.map_err(|_| unexpected_eof(kind))?;
        let Ok(data) = frame.into_data() else { continue };
        let earned = TIME_PER_BYTE * u32::try_from(data.len()).unwrap_or(u32::MAX);
        // Time spent waiting for the consumer, such as a slow disk, does not count against the client.
        let send_started = Instant::now();
        if sender.send(data).await.is_err() {
            return Ok(());
        }
        deadline += earned + send_started.elapsed();
    }
    Ok(())
}

fn timed_out() -> ApiError {
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "Timeout while reading request body")
}

fn too_large(len_bytes: usize, limit_bytes: usize) -> ApiError {
    ApiError::too_large(format!(
        "Request body({len_bytes} bytes) too large, max size: {limit_bytes} bytes."
    ))
}

/// Returns the 413 error for a configurable limit. As in Consul, the message links to the setting's
/// documentation.
pub(crate) fn exceeds_setting(len_bytes: u64, limit_bytes: usize, setting: &'static str) -> ApiError {
    let anchor = setting.trim_start_matches("limits.");
    ApiError::too_large(format!(
        "Request body({len_bytes} bytes) too large, max size: {limit_bytes} bytes. \
         See https://www.consul.io/docs/agent/config/config-files#{anchor}."
    ))
    .at_limit(setting)
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;

    use std::collections::VecDeque;
    use std::convert::Infallible;

    use tokio::time::{Sleep, sleep};

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    /// A body that yields each chunk after a delay.
    struct SlowBody {
        chunks: VecDeque<(Duration, usize)>,
        pause: Option<Pin<Box<Sleep>>>,
    }

    impl Body for SlowBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some((pause, len)) = self.chunks.front().copied() else {
                return Poll::Ready(None);
            };
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(pause)));
            std::task::ready!(pause.as_mut().poll(cx));
            self.pause = None;
            self.chunks.pop_front();
            Poll::Ready(Some(Ok(Frame::data(vec![b'x'; len].into()))))
        }
    }

    async fn read_chunks(chunks: impl IntoIterator<Item = (u64, usize)>) -> Result<usize, String> {
        let chunks = chunks
            .into_iter()
            .map(|(seconds, len)| (Duration::from_secs(seconds), len));
        let body = SlowBody {
            chunks: chunks.collect(),
            pause: None,
        };
        let read = read(body, 1 << 20, GRACE, BodyKind::Raw).await;
        read.map(|bytes| bytes.len())
            .map_err(|error| error.text().to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn large_body_on_slow_link_does_not_time_out() {
        // 1000 bytes per second for almost nine minutes.
        assert_eq!(read_chunks([(10, 10_000); 52]).await, Ok(520_000));
        // The first 100,000 bytes extend the deadline by 200 s, so a 220 s pause before the last byte does
        // not time out.
        assert_eq!(read_chunks([(0, 100_000), (220, 1)]).await, Ok(100_001));
    }

    #[tokio::test(start_paused = true)]
    async fn trickled_body_times_out() {
        let timed_out_error = Err("Timeout while reading request body".to_owned());

        assert_eq!(read_chunks([(60, 1)]).await, timed_out_error);
        assert_eq!(read_chunks([(1, 1); 60]).await, timed_out_error);
        assert_eq!(read_chunks([(10, 4000); 60]).await, timed_out_error);
    }
}
