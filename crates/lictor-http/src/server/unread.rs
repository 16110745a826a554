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
use hyper::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::sync::Notify;

use crate::answer::body::Body;
use crate::answer::list::PIECE_BYTES;
use crate::routes::stream;

/// New requests wait while at least this many response bytes are unsent.
const HELD_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Smaller responses are not tracked. The stream limit of a few hundred per connection already bounds their
/// total size.
const COUNTED_MIN_BYTES: usize = 4 * 1024;

/// Tracks the unsent response bytes of one HTTP/2 connection.
#[derive(Debug, Default)]
pub(crate) struct Unread {
    bytes: AtomicUsize,
    /// Incremented whenever the client makes progress.
    taken: AtomicU64,
    room: Notify,
}

impl Unread {
    pub(crate) fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < HELD_MAX_BYTES
    }

    /// Waits until the unsent bytes are below the limit.
    pub(crate) async fn room(&self) {
        loop {
            let freed = self.room.notified();
            if self.has_room() {
                return;
            }
            freed.await;
        }
    }

    /// Completes once the client has read none of its pending responses for `stall_timeout`. Detection can
    /// take up to twice that long.
    pub(crate) async fn stalled(&self, patience: Duration) {
        let mut seen = None;
        loop {
            let taken = self.taken.load(Ordering::Relaxed);
            let holds = self.bytes.load(Ordering::Relaxed) > 0;
            if holds && seen == Some(taken) {
                return;
            }
            seen = holds.then_some(taken);
            tokio::time::sleep(patience).await;
        }
    }

    /// Counts a response against the connection until its body has been sent.
    pub(crate) fn hold(self: &Arc<Self>, answer: Response<Body>) -> Response<Held> {
        // Event streams are not counted, because they have nothing to send most of the time.
        let is_endless = stream::is_one(answer.headers());
        answer.map(|body| self.hold_body(body, is_endless))
    }

    fn hold_body(self: &Arc<Self>, body: Body, is_endless: bool) -> Held {
        const LONG: u64 = 2 * PIECE_BYTES as u64;
        let bytes = match &body {
            Body::Whole(whole) => whole.size_hint().exact().unwrap_or(0),
            Body::Long(..) | Body::Pieces(_) => LONG,
            // A forwarded body is buffered only up to the flow-control window of the upstream connection.
            Body::Passed(passed) if !is_endless => passed.size_hint().exact().unwrap_or(LONG).min(LONG),
            Body::Flow(_) | Body::Passed(_) => 0,
        };
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let place = (bytes >= COUNTED_MIN_BYTES).then(|| {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            let unread = Arc::clone(self);
            Arc::new(Place { unread, bytes })
        });
        Held { body, place }
    }
}

/// The bytes that one response counts against its connection. Released on drop.
#[derive(Debug)]
struct Place {
    unread: Arc<Unread>,
    bytes: usize,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.unread.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.unread.taken.fetch_add(1, Ordering::Relaxed);
        self.unread.room.notify_waiters();
    }
}

/// A response body that holds its reservation until its last byte is sent.
pub(crate) struct Held {
    body: Body,
    place: Option<Arc<Place>>,
}

/// A chunk that keeps its response's reservation alive.
struct Kept(
    Bytes,
    #[expect(dead_code, reason = "held only to be dropped together with the chunk")] Arc<Place>,
);

impl AsRef<[u8]> for Kept {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl HttpBody for Held {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(place) = &self.place else {
            return Poll::Ready(frame);
        };
        // hyper polls for the next frame only when the client has capacity, so this counts as progress.
        place.unread.taken.fetch_add(1, Ordering::Relaxed);
        let kept = |data| Bytes::from_owner(Kept(data, Arc::clone(place)));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(kept))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    fn answer(unread: &Arc<Unread>) -> Held {
        unread.hold_body(Body::Whole(Full::new(vec![0; HELD_MAX_BYTES].into())), false)
    }

    #[tokio::test]
    async fn an_answer_counts_until_its_last_piece_is_gone() {
        let unread = Arc::<Unread>::default();
        let mut body = answer(&unread);
        assert!(!unread.has_room());

        let piece = body.frame().await.unwrap().unwrap();
        drop(body);
        assert!(!unread.has_room());
        let waiting = tokio::spawn({
            let unread = Arc::clone(&unread);
            async move { unread.room().await }
        });
        tokio::task::yield_now().await;
        drop(piece);

        waiting.await.unwrap();
    }

    #[test]
    fn what_a_server_answers_counts_unless_it_is_a_stream_of_events() {
        let unread = Arc::<Unread>::default();
        let passed = |kind: &str| {
            let pieces = http_body_util::StreamBody::new(futures_util::stream::pending());
            let answer = Response::builder().header("Content-Type", kind);
            let held = unread.hold(answer.body(Body::Passed(pieces.boxed_unsync())).unwrap());
            let bytes = unread.bytes.load(Ordering::Relaxed);
            drop(held);
            bytes
        };

        assert_eq!(passed("text/event-stream"), 0);
        assert_eq!(passed("application/json"), 2 * PIECE_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_takes_nothing_is_given_up() {
        let unread = Arc::<Unread>::default();
        let is_stalled = async |times| {
            tokio::time::timeout(times * PATIENCE, unread.stalled(PATIENCE))
                .await
                .is_ok()
        };
        assert!(
            !is_stalled(10).await,
            "a connection without pending responses must not be stalled"
        );

        let body = answer(&unread);
        assert!(is_stalled(3).await);
        let taking = async {
            for _ in 0..20 {
                tokio::time::sleep(PATIENCE / 2).await;
                drop(answer(&unread));
            }
        };
        tokio::select! {
            () = taking => {}
            () = unread.stalled(PATIENCE) => panic!("a client that makes progress must not be reported as stalled"),
        }
        drop(body);
    }
}
