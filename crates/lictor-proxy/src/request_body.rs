//! The body of a write that may be sent or executed more than once.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use lictor_http_transport::UnreadBody;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// Maximum size of one body that is kept in memory for a retry.
const RECORDED_MAX_BYTES: usize = 8 << 20;
/// Maximum total size of the bodies that are kept, not counting their first [`REPLAYABLE_BYTES`].
const TOTAL_MAX_BYTES: usize = 64 << 20;
/// The first this many bytes of each body are kept regardless of [`BodyBudget`]. Small writes can thus be retried even
/// while large uploads have used up the budget. The limit on connections bounds this memory.
pub const REPLAYABLE_BYTES: usize = 16 << 10;
/// Maximum number of frames of one body that are kept. Each one may keep a whole read buffer allocated.
const FRAMES_MAX: usize = 2048;

/// The memory that the recorded bodies of one agent share.
#[derive(Debug, Clone, Default)]
pub struct BodyBudget(Arc<AtomicUsize>);

/// A reader of a request body. It records the data as it arrives, within limits, so that another reader can start over.
///
/// The server may respond before it has the whole body, so the rest is drained like that of any [`UnreadBody`].
#[derive(Debug)]
pub struct ReplayBody {
    source: Arc<Mutex<Source>>,
    /// The number of frames that this reader has returned.
    position: usize,
}

#[derive(Debug)]
struct Source {
    unread: UnreadBody,
    /// The data that has been taken from `unread`. `None` once a part of it was not kept.
    recorded: Option<SmallVec<[Bytes; 1]>>,
    recorded_bytes: usize,
    /// `None` if nothing is to be recorded.
    budget: Option<BodyBudget>,
    has_ended: bool,
    is_aborted: bool,
}

impl ReplayBody {
    /// Wraps a body. Without a `budget`, it can be read again only while none of it has been read.
    pub fn new(mut unread: UnreadBody, budget: Option<BodyBudget>) -> Self {
        let buffered = unread.take_buffered().filter(|data| !data.is_empty());
        let source = Source {
            unread,
            recorded: Some(buffered.into_iter().collect()),
            recorded_bytes: 0,
            budget,
            has_ended: false,
            is_aborted: false,
        };
        Self {
            source: Arc::new(Mutex::new(source)),
            position: 0,
        }
    }

    /// Returns a reader that starts at the beginning, or `None` if the data is no longer available. Earlier readers must
    /// not be polled again.
    pub fn rewind(&self) -> Option<Self> {
        self.can_rewind().then(|| Self {
            source: Arc::clone(&self.source),
            position: 0,
        })
    }

    /// Returns whether [`Self::rewind`] succeeds.
    pub fn can_rewind(&self) -> bool {
        let source = self.source.lock();
        source.recorded.is_some() && !source.is_aborted
    }

    /// Returns whether the client has aborted the body.
    pub(crate) fn is_aborted(&self) -> bool {
        self.source.lock().is_aborted
    }
}

impl Source {
    fn record(&mut self, data: &Bytes) {
        let (Some(recorded), Some(budget)) = (&mut self.recorded, &self.budget) else {
            return self.discard();
        };
        let before = self.recorded_bytes.saturating_sub(REPLAYABLE_BYTES);
        self.recorded_bytes += data.len();
        let added = self.recorded_bytes.saturating_sub(REPLAYABLE_BYTES) - before;
        let is_over_budget =
            added > 0 && budget.0.fetch_add(added, Ordering::Relaxed) + added > TOTAL_MAX_BYTES;
        if is_over_budget || self.recorded_bytes > RECORDED_MAX_BYTES || recorded.len() == FRAMES_MAX {
            return self.discard();
        }
        // A frame keeps its whole read buffer allocated. Copy small frames, so that a client that sends a few bytes at
        // a time cannot pin one buffer per frame.
        let is_fragment = !recorded.is_empty() && data.len() < 4096;
        recorded.push(if is_fragment {
            Bytes::copy_from_slice(data)
        } else {
            data.clone()
        });
    }

    fn discard(&mut self) {
        self.recorded = None;
        let counted = std::mem::take(&mut self.recorded_bytes).saturating_sub(REPLAYABLE_BYTES);
        if let Some(budget) = self.budget.as_ref().filter(|_| counted > 0) {
            budget.0.fetch_sub(counted, Ordering::Relaxed);
        }
    }

    /// Returns the recorded frames from `position` on.
    fn pending(&self, position: usize) -> &[Bytes] {
        self.recorded
            .as_ref()
            .and_then(|recorded| recorded.get(position..))
            .unwrap_or_default()
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.discard();
    }
}

impl Body for ReplayBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Self { source, position } = self.get_mut();
        let mut source = source.lock();
        if let Some(data) = source.pending(*position).first() {
            *position += 1;
            return Poll::Ready(Some(Ok(Frame::data(data.clone()))));
        }
        let has_ended = source.has_ended;
        let Some(body) = source.unread.get_mut().filter(|_| !has_ended) else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    source.record(data);
                    *position += 1;
                }
            }
            Some(Err(_)) => source.is_aborted = true,
            None => source.has_ended = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let source = self.source.lock();
        source.pending(self.position).is_empty()
            && (source.has_ended || source.unread.get().is_none_or(Body::is_end_stream))
    }

    fn size_hint(&self) -> SizeHint {
        let source = self.source.lock();
        let pending: usize = source.pending(self.position).iter().map(Bytes::len).sum();
        source
            .unread
            .declared_len()
            .map_or_else(SizeHint::new, |rest| SizeHint::with_exact(rest + pending as u64))
    }
}
