//! Lists, written piece by piece.
//!
//! ```text
//! rows of a snapshot ──a loop──> Writer ──a piece──> layout, gzip ──> the connection, once it took the last one
//! ```
//! Whoever shows a list walks its rows in a plain loop and gives each to a [`Writer`]. The loop is a future that sleeps
//! whenever a piece is full or it has worked for a while, so that no list is ever in memory as a whole, neither its text
//! nor its rows. It begins where the request is served, and most lists end there: one buffer with its length. All others
//! go on with the [`Writers`](super::writers::Writers).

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

/// A list of up to so many bytes is one buffer.
const WHOLE_MAX_BYTES: usize = 256 * 1024;
/// Of a longer one so many bytes go out at a time, and the rest of their last entry.
pub(crate) const PIECE_BYTES: usize = 128 * 1024;
/// A list gives way to others after this time.
const TURN: Duration = Duration::from_millis(1);
/// The clock is read once in so many rows.
const ROWS_PER_LOOK: u32 = 16;

/// Takes the entries of a list.
pub(crate) struct Writer {
    text: Vec<u8>,
    /// From so many bytes on it is handed over.
    text_max_bytes: usize,
    /// Where pieces of the text end.
    ends: Vec<usize>,
    has_entries: bool,
    rows: u32,
    /// When the turn ends; unknown until the clock is read.
    until: Option<Instant>,
    handed_over: Arc<Mutex<Written>>,
}

/// A text, and where pieces of it end.
type Written = (Vec<u8>, Vec<usize>);

impl Writer {
    /// Writes an entry as compact JSON, behind a comma if it is not the first. The answer must be awaited.
    pub(crate) fn entry(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Pause {
        if std::mem::replace(&mut self.has_entries, true) {
            self.text.push(b',');
        }
        let written = self.text.len();
        if self.text.capacity() - written < written / 8 + 256 {
            // Larger steps than usual: what is written is copied at each.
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

    /// An entry, if the row is shown.
    pub(crate) fn row(&mut self, is_shown: bool, write: impl FnOnce(&mut Vec<u8>)) -> Pause {
        if is_shown { self.entry(write) } else { self.pass() }
    }

    /// Lets others have their turn before work that cannot be cut into pieces.
    pub(crate) fn give_way(&mut self) -> Pause {
        self.until = None;
        Pause(true)
    }

    /// To be awaited for each row that is looked at and not shown.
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

/// Whether a list gives way here.
#[must_use = "a list encoder that does not await its yield points starves other tasks"]
pub(crate) struct Pause(bool);

impl Future for Pause {
    type Output = ();

    /// Nothing wakes it: whoever drives the list polls it when it is the list's turn.
    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.0) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

/// A list that is being written.
pub(crate) struct List {
    /// Pieces that are written already.
    first: VecDeque<Vec<u8>>,
    writing: Pin<Box<dyn Future<Output = ()> + Send>>,
    handed_over: Arc<Mutex<Written>>,
    /// Lists of one name have the same text.
    pub(super) name: Option<Arc<str>>,
}

impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ListEncoder")
    }
}

/// What came of a turn.
pub(crate) enum Turn {
    Piece(Vec<u8>),
    Last(Vec<u8>),
    /// Nothing yet; others should have theirs now.
    Unfinished,
}

/// The answer with a JSON list, of which `walk` writes the entries.
pub(crate) fn of<F>(walk: impl FnOnce(Writer) -> F) -> Reply
where
    F: Future<Output = Writer> + Send + 'static,
{
    within("[", "]", walk)
}

/// The same within a larger text: `head` ends in the bracket that opens the list, `tail` begins with the one that closes it.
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

    /// A text that is there already, in pieces.
    pub(crate) fn of_text(text: Bytes) -> Self {
        Self::new(Vec::new(), Bytes::new(), async move |mut writer: Writer| {
            for piece in text.chunks(PIECE_BYTES) {
                // They are no entries.
                writer.has_entries = false;
                writer.entry(|out| out.extend_from_slice(piece)).await;
            }
            writer
        })
    }

    /// The next piece, if it is there.
    pub(crate) fn written_already(&mut self) -> Option<Vec<u8>> {
        self.first.pop_front()
    }

    /// The next piece, unless it takes longer than a turn. Not to be asked after the last one.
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

    /// Entries of 10,000 bytes.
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
