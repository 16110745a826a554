//! Backpressure for HTTP/2 clients that do not read their responses.
//!
//! Such a client can keep its connection alive indefinitely without opening its flow-control window.
//! Responses therefore count against their connection until they are sent. Above a limit, new requests on the
//! connection wait. If the client reads nothing for the write timeout, the connection is closed.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Notify;

/// Limit on the unsent response bytes of one HTTP/2 connection. New requests on the connection wait while it
/// is reached.
const UNSENT_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Minimum size of a response that counts towards the connection's unsent bytes. The total size of smaller
/// ones is already bounded by the limit of a few hundred HTTP/2 streams per connection.
const TRACKED_MIN_BYTES: usize = 4 * 1024;
/// Maximum size of the chunks in which a body is passed on. Each one that the client reads counts as progress.
const CHUNK_MAX_BYTES: usize = 256 * 1024;

/// Tracks the unsent response bytes of one HTTP/2 connection.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    bytes: AtomicUsize,
    /// Counter that increases whenever the client reads response data, used to detect a stalled client.
    progress: AtomicU64,
    released: Notify,
}

impl Backpressure {
    pub(crate) fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < UNSENT_MAX_BYTES
    }

    /// Waits until the unsent bytes are below the limit.
    pub(crate) async fn wait_for_capacity(&self) {
        loop {
            let freed = self.released.notified();
            if self.has_capacity() {
                return;
            }
            freed.await;
        }
    }

    /// Completes once the client has read none of its pending responses for `stall_timeout`. Detection can
    /// take up to twice that long.
    pub(crate) async fn stalled(&self, stall_timeout: Duration) {
        let mut seen = None;
        loop {
            let progress = self.progress.load(Ordering::Relaxed);
            let has_pending = self.bytes.load(Ordering::Relaxed) > 0;
            if has_pending && seen == Some(progress) {
                return;
            }
            seen = has_pending.then_some(progress);
            tokio::time::sleep(stall_timeout).await;
        }
    }

    /// Counts `bytes` against the connection until `body` has been sent.
    pub(crate) fn track<B>(self: &Arc<Self>, body: B, bytes: u64) -> TrackedBody<B> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let reservation = (bytes >= TRACKED_MIN_BYTES).then(|| {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            let backpressure = Arc::clone(self);
            Arc::new(Reservation { backpressure, bytes })
        });
        TrackedBody {
            body,
            rest: Bytes::new(),
            reservation,
        }
    }
}

/// The bytes that one response counts against its connection. Released on drop.
#[derive(Debug)]
struct Reservation {
    backpressure: Arc<Backpressure>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.backpressure.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.backpressure.progress.fetch_add(1, Ordering::Relaxed);
        self.backpressure.released.notify_waiters();
    }
}

/// A response body that counts towards its connection's unsent bytes until its last byte is sent.
pub(crate) struct TrackedBody<B> {
    body: B,
    /// The part of the last frame that exceeded [`CHUNK_MAX_BYTES`].
    rest: Bytes,
    reservation: Option<Arc<Reservation>>,
}

/// A body chunk that keeps its response counted towards the connection's unsent bytes until the chunk is
/// dropped.
struct TrackedChunk(
    Bytes,
    #[expect(dead_code, reason = "held only to be dropped together with the chunk")] Arc<Reservation>,
);

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = if self.rest.is_empty() {
            ready!(Pin::new(&mut self.body).poll_frame(cx))
        } else {
            Some(Ok(Frame::data(std::mem::take(&mut self.rest))))
        };
        let Self {
            rest,
            reservation: Some(reservation),
            ..
        } = &mut *self
        else {
            return Poll::Ready(frame);
        };
        // hyper polls for the next frame only when the client has capacity, so this counts as progress.
        reservation.backpressure.progress.fetch_add(1, Ordering::Relaxed);
        let attach = |mut data: Bytes| {
            *rest = data.split_off(data.len().min(CHUNK_MAX_BYTES));
            Bytes::from_owner(TrackedChunk(data, Arc::clone(reservation)))
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(attach))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (mut hint, rest) = (self.body.size_hint(), self.rest.len() as u64);
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(60);

    fn large_body(backpressure: &Arc<Backpressure>) -> TrackedBody<Full<Bytes>> {
        backpressure.track(
            Full::new(vec![0; UNSENT_MAX_BYTES].into()),
            UNSENT_MAX_BYTES as u64,
        )
    }

    #[tokio::test]
    async fn response_counts_until_its_last_chunk_is_dropped() {
        let backpressure = Arc::<Backpressure>::default();
        let mut body = large_body(&backpressure);
        assert!(!backpressure.has_capacity());

        let chunk = body.frame().await.unwrap().unwrap();
        drop(body);
        assert!(!backpressure.has_capacity());
        let waiting = tokio::spawn({
            let backpressure = Arc::clone(&backpressure);
            async move { backpressure.wait_for_capacity().await }
        });
        tokio::task::yield_now().await;
        drop(chunk);

        waiting.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_without_progress_is_stalled() {
        let backpressure = Arc::<Backpressure>::default();
        let is_stalled = async |times| {
            tokio::time::timeout(times * STALL_TIMEOUT, backpressure.stalled(STALL_TIMEOUT))
                .await
                .is_ok()
        };
        assert!(
            !is_stalled(10).await,
            "a connection without pending responses must not be stalled"
        );

        let body = large_body(&backpressure);
        assert!(is_stalled(3).await);
        let reading = async {
            for _ in 0..20 {
                tokio::time::sleep(STALL_TIMEOUT / 2).await;
                drop(large_body(&backpressure));
            }
        };
        tokio::select! {
            () = reading => {}
            () = backpressure.stalled(STALL_TIMEOUT) => panic!("a client that makes progress must not be reported as stalled"),
        }
        drop(body);
    }
}
