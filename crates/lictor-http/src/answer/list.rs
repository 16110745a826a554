//! Incremental encoding of JSON lists.
//!
//! ```text
//! rows of a state view ──loop──> ListWriter ──chunk──> indentation, gzip ──> connection, at the client's pace
//! ```
//!
//! A handler iterates over its rows in a plain loop and passes each one to a [`ListWriter`]. The loop is a
//! future that yields when a chunk is full or its time slice is used up, so neither the rows nor the JSON of
//! a large list are ever buffered in full. Encoding starts on the request's thread. Most lists finish there
//! and are sent as one buffer with `Content-Length`; the rest continue on the
//! [`WriterPool`](super::writer_pool::WriterPool).

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::reply::Reply;

/// Maximum size of a list that is sent as a single buffer.
const WHOLE_MAX_BYTES: usize = 256 * 1024;
/// Target chunk size of a streamed list. A chunk always ends at an entry boundary, so it can be larger.
pub(crate) const PIECE_BYTES: usize = 128 * 1024;
/// How long encoding may run before it yields to other tasks.
const TURN: Duration = Duration::from_millis(1);
/// Number of rows between two clock reads.
const ROWS_PER_LOOK: u32 = 16;

/// Encodes the entries of a JSON list.
pub(crate) struct Writer {
    text: Vec<u8>,
    /// Buffer size at which the buffer is handed to the consumer.
    text_max_bytes: usize,
    /// Offsets of the chunk boundaries in the buffer.
    ends: Vec<usize>,
    has_entries: bool,
    rows: u32,
    /// End of the current time slice. `None` until the clock is first read.
    until: Option<Instant>,
    handed_over: Arc<Mutex<Written>>,
}

/// Encoded JSON and the offsets of its chunk boundaries.
type Written = (Vec<u8>, Vec<usize>);

impl Writer {
    /// Appends an entry as compact JSON, preceded by a comma unless it is the first. The caller must await
    /// the result.
    pub(crate) fn entry(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Pause {
        if std::mem::replace(&mut self.has_entries, true) {
            self.text.push(b',');
        }
        let written = self.text.len();
        if self.text.capacity() - written < written / 8 + 256 {
            // Grow faster than `Vec` does by default, because each reallocation copies the buffer.
            self.text.reserve((3 * written + 1024).min(self.text_max_bytes));
        }
        write(&mut self.text);
        let len = self.text.len();
        let is_full = len >= self.text_max_bytes;
        if is_full || len >= self.ends.last().unwrap_or(&0) + PIECE_BYTES {
            self.ends.push(len);
        }
        if !is_full {
            return self.pass();
        }
        self.text_max_bytes = PIECE_BYTES;
        let next = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
        let text = std::mem::replace(&mut self.text, next);
        *self.handed_over.lock() = (text, std::mem::take(&mut self.ends));
        Pause(true)
    }

    /// Appends an entry if `is_visible` is set; otherwise counts the row as skipped.
    pub(crate) fn row(&mut self, is_shown: bool, write: impl FnOnce(&mut Vec<u8>)) -> Pause {
        if is_shown { self.entry(write) } else { self.pass() }
    }

    /// Yields unconditionally. Call it before work that cannot be split up.
    pub(crate) fn give_way(&mut self) -> Pause {
        self.until = None;
        Pause(true)
    }

    /// Counts a row that was examined but not written. The caller must await the result, so that long scans
    /// also yield.
    pub(crate) fn pass(&mut self) -> Pause {
        self.rows = self.rows.wrapping_add(1);
        if !self.rows.is_multiple_of(ROWS_PER_LOOK) {
            return Pause(false);
        }
        let now = Instant::now();
        let is_over = now >= *self.until.get_or_insert(now + TURN);
        if is_over {
            self.until = None;
        }
        Pause(is_over)
    }
}

/// A future that yields once if the list encoder should pause here, and is ready immediately otherwise.
#[must_use = "a list encoder that does not await its yield points starves other tasks"]
pub(crate) struct Pause(bool);

impl Future for Pause {
    type Output = ();

    /// Registers no waker: the driver polls again on its next call to [`ListEncoder::step`].
    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.0) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

/// A JSON list whose encoding is in progress.
pub(crate) struct List {
    /// Chunks that have been encoded but not yet consumed.
    first: VecDeque<Vec<u8>>,
    writing: Pin<Box<dyn Future<Output = ()> + Send>>,
    handed_over: Arc<Mutex<Written>>,
    /// Key for the chunk cache. Lists with the same key must encode to the same bytes.
    pub(super) name: Option<Arc<str>>,
}

impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ListEncoder")
    }
}

/// The result of one encoding step.
pub(crate) enum Turn {
    Piece(Vec<u8>),
    Last(Vec<u8>),
    /// The time slice ended before a chunk was complete. The caller should yield.
    Unfinished,
}

/// Returns a reply with a JSON array whose entries `walk` writes.
pub(crate) fn of<F>(walk: impl FnOnce(Writer) -> F) -> Reply
where
    F: Future<Output = Writer> + Send + 'static,
{
    within("[", "]", walk)
}

/// Returns a reply with a JSON array embedded in a larger document. `head` must end with the array's opening
/// bracket, and `tail` must start with its closing bracket.
pub(crate) fn within<F>(
    head: impl Into<Vec<u8>>,
    tail: impl Into<Bytes>,
    walk: impl FnOnce(Writer) -> F,
) -> Reply
where
    F: Future<Output = Writer> + Send + 'static,
{
    let mut list = List::new(head.into(), tail.into(), walk);
    match list.turn() {
        Turn::Last(text) => return Reply::json_bytes(text),
        Turn::Piece(text) => list.first.push_front(text),
        Turn::Unfinished => {}
    }
    Reply::list(list)
}

impl List {
    fn new<F>(head: Vec<u8>, tail: Bytes, walk: impl FnOnce(Writer) -> F) -> Self
    where
        F: Future<Output = Writer> + Send + 'static,
    {
        let handed_over = Arc::<Mutex<Written>>::default();
        let walking = walk(Writer {
            text: head,
            text_max_bytes: WHOLE_MAX_BYTES,
            ends: Vec::new(),
            has_entries: false,
            rows: 0,
            until: None,
            handed_over: Arc::clone(&handed_over),
        });
        let writing = async move {
            let mut writer = walking.await;
            writer.text.extend_from_slice(&tail);
            *writer.handed_over.lock() = (writer.text, Vec::new());
        };
        Self {
            first: VecDeque::new(),
            writing: Box::pin(writing),
            handed_over,
            name: None,
        }
    }

    /// Splits an already encoded body into chunks.
    pub(crate) fn of_text(text: Bytes) -> Self {
        Self::new(Vec::new(), Bytes::new(), async move |mut writer: Writer| {
            for piece in text.chunks(PIECE_BYTES) {
                // These chunks are not list entries, so suppress the separating comma.
                writer.has_entries = false;
                writer.entry(|out| out.extend_from_slice(piece)).await;
            }
            writer
        })
    }

    /// Returns the next chunk if it has been encoded already.
    pub(crate) fn written_already(&mut self) -> Option<Vec<u8>> {
        self.first.pop_front()
    }

    /// Encodes for at most one time slice and returns the next chunk, if any. Must not be called after
    /// [`ListStep::Last`].
    pub(crate) fn turn(&mut self) -> Turn {
        if let Some(piece) = self.written_already() {
            return Turn::Piece(piece);
        }
        let polled = self
            .writing
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        let (text, ends) = std::mem::take(&mut *self.handed_over.lock());
        match polled {
            Poll::Ready(()) => Turn::Last(text),
            Poll::Pending if text.is_empty() => Turn::Unfinished,
            Poll::Pending if ends.len() < 2 => Turn::Piece(text),
            Poll::Pending => {
                let begins = [0].iter().chain(&ends);
                let pieces = begins.zip(&ends).map(|(&from, &to)| text[from..to].to_vec());
                self.first.extend(pieces);
                self.turn()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json;

    /// Builds a list of `count` entries of 10,000 bytes each.
    fn long(count: u8) -> Reply {
        within("{\"L\":[", "],\"E\":null}", async move |mut writer: Writer| {
            for byte in (b'a'..=b'z').cycle().take(count.into()) {
                writer.entry(|out| json::push_str(out, &[byte; 10_000 - 2])).await;
            }
            writer
        })
    }

    #[test]
    fn a_short_list_is_one_buffer() {
        assert_eq!(
            long(0).into_list().err().as_deref(),
            Some(&b"{\"L\":[],\"E\":null}"[..])
        );
        let len = long(20).into_list().err().map(|text| text.len());
        assert_eq!(len, Some(6 + 20 * 10_000 + 19 + 11));
    }

    #[test]
    fn a_long_list_comes_in_pieces_that_end_behind_entries() {
        for count in [60, 66, 67, 200] {
            let mut list = long(count).into_list().unwrap();
            let mut text = Vec::new();
            loop {
                match list.turn() {
                    Turn::Piece(piece) => {
                        assert!(piece.len() < PIECE_BYTES + 10_001 && piece.ends_with(b"\""));
                        text.extend(piece);
                    }
                    Turn::Last(piece) => break text.extend(piece),
                    Turn::Unfinished => {}
                }
            }

            let shown: serde_json::Value = serde_json::from_slice(&text).unwrap();
            let entries = shown["L"].as_array().unwrap();
            assert_eq!(entries.len(), usize::from(count));
            assert!(entries.iter().all(|entry| entry.as_str().unwrap().len() == 9_998));
            assert!(shown["E"].is_null());
        }
    }

    #[test]
    fn a_list_gives_way_by_the_clock_though_it_shows_nothing() {
        let mut list = List::new(Vec::new(), Bytes::new(), async |mut writer: Writer| {
            let mut turns = 0;
            while turns < 3 {
                let pause = writer.pass();
                turns += usize::from(pause.0);
                pause.await;
            }
            writer
        });

        assert!((0..3).all(|_| matches!(list.turn(), Turn::Unfinished)));
        assert!(matches!(list.turn(), Turn::Last(_)));
    }
}
