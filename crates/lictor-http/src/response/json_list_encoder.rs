//! Incremental encoding of JSON lists.
//!
//! ```text
//! rows of a state view ──loop──> ListWriter ──chunk──> indentation, gzip ──> connection, at the client's pace
//! ```
//!
//! A handler iterates over its rows in a plain loop and passes each one to a [`ListWriter`]. The loop is a
//! future that yields when a chunk is full or its time slice is used up, so neither the rows nor the JSON of
//! a large list are ever buffered in full. Encoding starts on the request's thread. Most lists finish there
//! and are sent as one buffer with `Content-Length`; the rest continue on a dedicated thread pool
//! (`WriterPool`).
//!
//! The loop also yields at a value that is on disk. The owner of the [`ListEncoder`] then reads the value, or drops
//! the encoder if that fails, so a loop can neither block nor complete a list with a value missing.
//!
//! The response cache instead has the whole list encoded into one buffer, through a [`Collection`]. The entries that have
//! not changed are then copied from the previous version of the list.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_state::{CachePolicy, KvRow, ValueError};
use parking_lot::Mutex;

use super::quota::CallerId;
use super::reply::Reply;
use super::value_reader::{LoadedValue, ValueReader};

/// Maximum size of a list that is sent as a single buffer.
const BUFFERED_MAX_BYTES: usize = 256 * 1024;
/// Target chunk size of a streamed list. A chunk always ends at an entry boundary, so it can be larger.
pub(crate) const CHUNK_BYTES: usize = 128 * 1024;
/// How long encoding may run before it yields to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Number of rows processed between two checks of whether the encoder's time slice has ended.
const ROWS_PER_CLOCK_CHECK: u32 = 16;
/// Number of entries of the previous version that are searched for an unchanged one. After a longer run of changed or
/// removed entries, the rest of the list is encoded again.
const REUSE_WINDOW: usize = 64;

/// Makes a list encode into one buffer.
#[derive(Debug)]
pub(crate) struct Collection {
    /// The size at which the list stops.
    pub(crate) max_bytes: usize,
    previous: Option<Arc<Elements>>,
    len_bytes: AtomicUsize,
    entries: Mutex<Vec<Element>>,
}

/// The hash of an entry's version, and its position in the text. Rows that were left out have none, so the elements take
/// less memory than the text.
type Element = (u64, Range<usize>);

/// The reusable entries of a complete list.
#[derive(Debug)]
pub(crate) struct Elements {
    text: Bytes,
    entries: Vec<Element>,
}

impl Collection {
    /// `previous` must come from the same query, with the same visibility and in the same history.
    pub(crate) fn new(max_bytes: usize, previous: Option<Arc<Elements>>) -> Self {
        Self {
            max_bytes,
            previous,
            len_bytes: AtomicUsize::new(0),
            entries: Mutex::default(),
        }
    }

    /// Returns the size of the list so far.
    pub(crate) fn len_bytes(&self) -> usize {
        self.len_bytes.load(Ordering::Relaxed)
    }

    /// Returns the reusable entries of the completed list `text`, if it has any.
    pub(crate) fn take_elements(&self, text: Bytes) -> Option<Arc<Elements>> {
        let entries = std::mem::take(&mut *self.entries.lock());
        (!entries.is_empty()).then(|| Arc::new(Elements { text, entries }))
    }
}

/// Encodes the entries of a JSON list.
pub(crate) struct ListWriter {
    buffer: Vec<u8>,
    /// Buffer size at which the encoded JSON is handed to the [`ListEncoder`] for sending.
    flush_threshold_bytes: usize,
    /// Offsets of the chunk boundaries in the buffer.
    chunk_ends: Vec<usize>,
    has_entries: bool,
    rows: u32,
    /// Time at which encoding must next yield to other tasks. `None` until the clock is first read in this
    /// time slice.
    slice_end: Option<Instant>,
    exchange: Arc<Mutex<Exchange>>,
    collection: Option<Arc<Collection>>,
    /// The reusable entries so far, if the list is collected.
    elements: Vec<Element>,
    /// The position in the previous version at which the next unchanged entry is expected.
    reuse_from: usize,
}

/// The data that passes between a [`ListWriter`] and its [`ListEncoder`].
#[derive(Default)]
struct Exchange {
    /// Encoded JSON and the offsets of its chunk boundaries.
    output: (Vec<u8>, Vec<usize>),
    /// The row whose value the writer is waiting for, and the size of the writer's buffer.
    wanted: Option<(KvRow, usize)>,
    loaded: Option<LoadedValue>,
    /// Taken by the writer when it starts.
    collection: Option<Arc<Collection>>,
}

impl ListWriter {
    /// Appends an entry as compact JSON, preceded by a comma unless it is the first. The caller must await
    /// the result.
    pub(crate) fn entry(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> YieldPoint {
        // A chunk's buffer is allocated with its first entry, so that a response holds none while it waits for its client.
        if self.flush_threshold_bytes == CHUNK_BYTES && self.buffer.is_empty() {
            self.buffer.reserve(CHUNK_BYTES + CHUNK_BYTES / 4);
        }
        if std::mem::replace(&mut self.has_entries, true) {
            self.buffer.push(b',');
        }
        let written = self.buffer.len();
        if self.buffer.capacity() - written < written / 8 + 256 {
            // Grow faster than `Vec` does by default, because each reallocation copies the buffer.
            self.buffer.reserve(
                (3 * written + 1024).min(self.flush_threshold_bytes.min(written.max(BUFFERED_MAX_BYTES))),
            );
        }
        write(&mut self.buffer);
        let len = self.buffer.len();
        let is_full = len >= self.flush_threshold_bytes;
        if let Some(collection) = &self.collection {
            collection.len_bytes.store(len, Ordering::Relaxed);
        } else if is_full || len >= self.chunk_ends.last().unwrap_or(&0) + CHUNK_BYTES {
            self.chunk_ends.push(len);
        }
        if !is_full {
            return self.skip_row();
        }
        self.flush_threshold_bytes = CHUNK_BYTES;
        let text = std::mem::take(&mut self.buffer);
        self.exchange.lock().output = (text, std::mem::take(&mut self.chunk_ends));
        YieldPoint(true)
    }

    /// Appends the entry that `write` produces, unless it writes nothing. If the previous version of the list had an entry
    /// with the same `version`, copies that one instead. `version` must therefore identify the entry, and change whenever
    /// the result of `write` can.
    pub(crate) fn reusable_entry(
        &mut self,
        version: impl Hash,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> YieldPoint {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let collection = self.collection.clone();
        let hash = collection.as_ref().map(|_| HASHER.hash_one(version));
        let previous = collection
            .as_ref()
            .and_then(|collection| collection.previous.as_deref());
        let unchanged = previous.and_then(|previous| {
            let mut candidates = previous.entries[self.reuse_from..].iter().take(REUSE_WINDOW);
            self.reuse_from += candidates.position(|(other, _)| Some(*other) == hash)? + 1;
            Some(&previous.text[previous.entries[self.reuse_from - 1].1.clone()])
        });
        let (had_entries, mut range) = (self.has_entries, 0..0);
        let pause = self.entry(|out| {
            let start = out.len();
            match unchanged {
                Some(text) => out.extend_from_slice(text),
                None => write(out),
            }
            if out.len() > start {
                range = start..out.len();
            } else if had_entries {
                out.pop();
            }
        });
        self.has_entries = had_entries || !range.is_empty();
        self.elements
            .extend(hash.filter(|_| !range.is_empty()).map(|hash| (hash, range)));
        pause
    }

    /// Appends an entry like [`Self::entry`], and passes the value of `row` to `write`, or an empty one without a row.
    /// If the value is on disk, the list pauses until it has been read.
    pub(crate) async fn entry_with_value(
        &mut self,
        row: Option<&KvRow>,
        write: impl FnOnce(&mut Vec<u8>, &[u8]),
    ) {
        let Some(row) = row else {
            return self.entry(|out| write(out, &[])).await;
        };
        // Drop the contents before the pause, which lasts until the client reads.
        let pause = if let Some(bytes) = row.value().read_cached() {
            self.entry(|out| write(out, &bytes))
        } else {
            let bytes = self.wait_for_disk(row).await;
            self.entry(|out| write(out, &bytes))
        };
        pause.await;
    }

    async fn wait_for_disk(&mut self, row: &KvRow) -> LoadedValue {
        self.exchange.lock().wanted = Some((row.clone(), self.buffer.capacity()));
        loop {
            self.yield_now().await;
            if let Some(loaded) = self.exchange.lock().loaded.take() {
                return loaded;
            }
        }
    }

    /// Appends an entry if `is_visible` is set; otherwise counts the row as skipped.
    pub(crate) fn row(&mut self, is_visible: bool, write: impl FnOnce(&mut Vec<u8>)) -> YieldPoint {
        if is_visible {
            self.entry(write)
        } else {
            self.skip_row()
        }
    }

    /// Yields unconditionally. Call it before work that cannot be split up.
    pub(crate) fn yield_now(&mut self) -> YieldPoint {
        self.slice_end = None;
        YieldPoint(true)
    }

    /// Counts a row that was examined but not written. The caller must await the result, so that long scans
    /// also yield.
    pub(crate) fn skip_row(&mut self) -> YieldPoint {
        self.rows = self.rows.wrapping_add(1);
        if !self.rows.is_multiple_of(ROWS_PER_CLOCK_CHECK) {
            return YieldPoint(false);
        }
        let now = Instant::now();
        let is_expired = now >= *self.slice_end.get_or_insert(now + TIME_SLICE);
        if is_expired {
            self.slice_end = None;
        }
        YieldPoint(is_expired)
    }
}

/// A future that yields once if the list encoder should pause here, and is ready immediately otherwise.
#[must_use = "await this future, so that encoding a long JSON list yields to other tasks"]
pub(crate) struct YieldPoint(bool);

impl Future for YieldPoint {
    type Output = ();

    /// Returns `Pending` at most once. No waker is registered, because the next call to [`ListEncoder::step`]
    /// polls the future again.
    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.0) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

/// A JSON list whose encoding is in progress.
pub(crate) struct ListEncoder {
    /// Chunks that have been encoded but not yet consumed.
    ready_chunks: VecDeque<Vec<u8>>,
    encoding: Pin<Box<dyn Future<Output = ()> + Send>>,
    exchange: Arc<Mutex<Exchange>>,
    is_started: bool,
    /// The caller whose share of the limits on streamed responses this list uses.
    pub(crate) caller: Option<CallerId>,
    /// Whether the list holds the results of a committed transaction.
    pub(crate) is_committed: bool,
}

impl fmt::Debug for ListEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ListEncoder")
    }
}

/// The result of one encoding step.
pub(crate) enum ListStep {
    Chunk(Vec<u8>),
    Last(Vec<u8>),
    /// No chunk is complete. The caller must call [`ListEncoder::read_wanted_value`], and should yield if that reads
    /// nothing, because the time slice has ended.
    Pending,
}

/// Returns a reply with a JSON array whose entries `walk` writes. Nothing is encoded before [`Reply::started`].
pub(crate) fn json_array<F>(walk: impl FnOnce(ListWriter) -> F + Send + 'static) -> Reply
where
    F: Future<Output = ListWriter> + Send + 'static,
{
    embedded_json_array("[", "]", walk)
}

/// Returns a reply with a JSON array embedded in a larger document. `head` must end with the array's opening
/// bracket, and `tail` must start with its closing bracket.
pub(crate) fn embedded_json_array<F>(
    head: impl Into<Vec<u8>>,
    tail: impl Into<Bytes>,
    walk: impl FnOnce(ListWriter) -> F + Send + 'static,
) -> Reply
where
    F: Future<Output = ListWriter> + Send + 'static,
{
    Reply::list(ListEncoder::new(head.into(), tail.into(), walk))
}

impl ListEncoder {
    fn new<F>(head: Vec<u8>, tail: Bytes, walk: impl FnOnce(ListWriter) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ListWriter> + Send + 'static,
    {
        let exchange = Arc::<Mutex<Exchange>>::default();
        let mut writer = ListWriter {
            buffer: head,
            flush_threshold_bytes: BUFFERED_MAX_BYTES,
            chunk_ends: Vec::new(),
            has_entries: false,
            rows: 0,
            slice_end: None,
            exchange: Arc::clone(&exchange),
            collection: None,
            elements: Vec::new(),
            reuse_from: 0,
        };
        let encoding = async move {
            writer.collection = writer.exchange.lock().collection.take();
            if let Some(collection) = &writer.collection {
                writer.flush_threshold_bytes = collection.max_bytes;
                let previous_len = collection.previous.as_ref().map(|previous| previous.text.len());
                writer
                    .buffer
                    .reserve(previous_len.map_or(0, |len| len + len / 6 + 4096));
            }
            let mut writer = walk(writer).await;
            writer.buffer.extend_from_slice(&tail);
            if let Some(collection) = &writer.collection {
                if writer.buffer.capacity() > writer.buffer.len() / 4 * 5 + 4096 {
                    writer.buffer.shrink_to_fit();
                }
                *collection.entries.lock() = writer.elements;
            }
            writer.exchange.lock().output = (writer.buffer, Vec::new());
        };
        Self {
            ready_chunks: VecDeque::new(),
            encoding: Box::pin(encoding),
            exchange,
            is_started: false,
            caller: None,
            is_committed: false,
        }
    }

    /// Makes a list that has not started encode into `collection`.
    pub(super) fn collect_into(&self, collection: &Arc<Collection>) {
        self.exchange.lock().collection = Some(Arc::clone(collection));
    }

    pub(super) fn is_started(&self) -> bool {
        self.is_started
    }

    /// Encodes one step, and returns a buffered reply if that completes the list.
    pub(super) fn into_reply(mut self) -> Reply {
        match self.step() {
            ListStep::Last(text) => return Reply::json_bytes(text),
            ListStep::Chunk(text) => self.ready_chunks.push_front(text),
            ListStep::Pending => {}
        }
        Reply::list(self)
    }

    /// If the list is waiting for a value on disk, returns the size of its buffer in bytes.
    pub(super) fn waiting_bytes(&self) -> Option<usize> {
        self.exchange.lock().wanted.as_ref().map(|(_, bytes)| *bytes)
    }

    /// Reads the value that the list is waiting for, and returns whether there was one. The caller must then call
    /// [`Self::step`] without delay.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`ValueReader::read`]. The list cannot be completed afterwards.
    pub(super) async fn read_wanted_value(&mut self, values: &ValueReader) -> Result<bool, ValueError> {
        let Some((row, _)) = self.exchange.lock().wanted.take() else {
            return Ok(false);
        };
        let loaded = values.read(&row, CachePolicy::Bypass).await?;
        self.exchange.lock().loaded = Some(loaded);
        Ok(true)
    }

    /// Splits an already encoded body into chunks.
    pub(crate) fn from_bytes(text: Bytes) -> Self {
        Self::new(Vec::new(), Bytes::new(), async move |mut writer: ListWriter| {
            for chunk in text.chunks(CHUNK_BYTES) {
                // These chunks are not list entries, so suppress the separating comma.
                writer.has_entries = false;
                writer.entry(|out| out.extend_from_slice(chunk)).await;
            }
            writer
        })
    }

    /// Returns the next chunk if it has been encoded already.
    pub(crate) fn pop_ready_chunk(&mut self) -> Option<Vec<u8>> {
        self.ready_chunks.pop_front()
    }

    /// Encodes for at most one time slice and returns the next chunk, if any. Must not be called after
    /// [`ListStep::Last`].
    pub(crate) fn step(&mut self) -> ListStep {
        if let Some(chunk) = self.pop_ready_chunk() {
            return ListStep::Chunk(chunk);
        }
        self.is_started = true;
        let polled = self
            .encoding
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        let (text, chunk_ends) = std::mem::take(&mut self.exchange.lock().output);
        match polled {
            Poll::Ready(()) => ListStep::Last(text),
            Poll::Pending if text.is_empty() => ListStep::Pending,
            Poll::Pending if chunk_ends.len() < 2 => ListStep::Chunk(text),
            Poll::Pending => {
                let begins = [0].iter().chain(&chunk_ends);
                let chunks = begins
                    .zip(&chunk_ends)
                    .map(|(&from, &to)| text[from..to].to_vec());
                self.ready_chunks.extend(chunks);
                self.step()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json;

    /// Builds a list of `count` entries of 10,000 bytes each.
    fn list_of(count: u8) -> Reply {
        embedded_json_array(
            "{\"L\":[",
            "],\"E\":null}",
            async move |mut writer: ListWriter| {
                for byte in (b'a'..=b'z').cycle().take(count.into()) {
                    writer.entry(|out| json::push_str(out, &[byte; 10_000 - 2])).await;
                }
                writer
            },
        )
        .started()
    }

    /// Collects the list of the numbers in `rows`, without the zeros. Returns its text, the rows that had to be encoded,
    /// and its elements.
    fn collect(rows: &[u8], previous: Option<Arc<Elements>>) -> (String, Vec<u8>, Option<Arc<Elements>>) {
        let (rows, encoded) = (rows.to_vec(), Arc::new(Mutex::new(Vec::new())));
        let (log, collection) = (Arc::clone(&encoded), Arc::new(Collection::new(1 << 20, previous)));
        let list = json_array(async move |mut writer: ListWriter| {
            for row in rows {
                let write = |out: &mut Vec<u8>| {
                    log.lock().push(row);
                    out.extend((row > 0).then_some(b'0' + row));
                };
                writer.reusable_entry(row, write).await;
            }
            writer
        });
        let text = list.collected_into(&collection).body_text();
        let encoded = encoded.lock().clone();
        (text.clone(), encoded, collection.take_elements(text.into()))
    }

    #[test]
    fn unchanged_entries_are_copied_from_the_previous_version() {
        let (text, encoded, first) = collect(&[0, 1, 2, 3, 4], None);
        assert_eq!((&*text, encoded.len()), ("[1,2,3,4]", 5));

        let (text, encoded, second) = collect(&[9, 0, 1, 8, 4], first);
        assert_eq!((&*text, encoded), ("[9,1,8,4]", vec![9, 0, 8]));

        let (text, encoded, _) = collect(&[0, 8], second);
        assert_eq!((&*text, encoded), ("[8]", vec![0]));

        assert!(collect(&[0; 100], None).2.is_none());
    }

    #[test]
    fn short_list_is_a_single_buffer() {
        assert_eq!(
            list_of(0).into_list().err().as_deref(),
            Some(&b"{\"L\":[],\"E\":null}"[..])
        );
        let len = list_of(20).into_list().err().map(|text| text.len());
        assert_eq!(len, Some(6 + 20 * 10_000 + 19 + 11));
    }

    #[test]
    fn long_list_is_chunked_at_entry_boundaries() {
        for count in [60, 66, 67, 200] {
            let mut list = list_of(count).into_list().unwrap();
            let mut text = Vec::new();
            loop {
                match list.step() {
                    ListStep::Chunk(chunk) => {
                        assert!(chunk.len() < CHUNK_BYTES + 10_001 && chunk.ends_with(b"\""));
                        text.extend(chunk);
                    }
                    ListStep::Last(chunk) => break text.extend(chunk),
                    ListStep::Pending => {}
                }
            }

            let parsed: serde_json::Value = serde_json::from_slice(&text).unwrap();
            let entries = parsed["L"].as_array().unwrap();
            assert_eq!(entries.len(), usize::from(count));
            assert!(entries.iter().all(|entry| entry.as_str().unwrap().len() == 9_998));
            assert!(parsed["E"].is_null());
        }
    }

    #[test]
    fn list_yields_on_time_slice_even_without_entries() {
        let mut list = ListEncoder::new(Vec::new(), Bytes::new(), async |mut writer: ListWriter| {
            let mut yields = 0;
            while yields < 3 {
                let pause = writer.skip_row();
                yields += usize::from(pause.0);
                pause.await;
            }
            writer
        });

        assert!((0..3).all(|_| matches!(list.step(), ListStep::Pending)));
        assert!(matches!(list.step(), ListStep::Last(_)));
    }
}
