//! The thread pool that encodes large streamed responses, so that they do not delay small requests on the
//! connection workers.
//!
//! Each response encodes one chunk at a time, and only after its client has consumed the previous one.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::body::Flow;
use super::list::{List, PIECE_BYTES, Turn};
use super::pack::{Packer, Piece, Pieces};
use super::reply::Layout;

/// A dedicated tokio runtime for encoding streamed responses and for other expensive request work.
#[derive(Debug)]
pub(crate) struct Writers {
    /// `None` only during drop.
    runtime: Option<Runtime>,
    load: Arc<Load>,
}

/// State shared by the streamed responses in flight.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// Number of streamed responses in flight.
    pub(crate) answers: AtomicUsize,
    /// Bytes that have been encoded but not yet sent.
    pub(crate) unsent_bytes: AtomicUsize,
    /// Encoded chunks that several responses can share.
    pieces: Pieces,
}

impl Writers {
    /// Starts the pool with one thread per CPU.
    ///
    /// # Errors
    ///
    /// Returns an error if a thread cannot be spawned.
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(thread::available_parallelism().map_or(1, NonZero::get))
            .thread_name("writer")
            .enable_time()
            .build()?;
        Ok(Self {
            runtime: Some(runtime),
            load: Arc::default(),
        })
    }

    pub(crate) fn load(&self) -> &Load {
        &self.load
    }

    /// Streams a list at the client's pace. The stream is aborted if the client reads nothing for
    /// `stall_timeout`.
    pub(crate) fn write(&self, list: List, layout: Layout, patience: Duration) -> Flow {
        // One channel slot is reserved for an abort error. Without the error, the client would mistake a
        // truncated list for a complete one.
        let (pieces, taken) = mpsc::channel(2);
        let writing = Writing {
            list,
            layout,
            packer: Packer::new(layout),
            written: 0,
            sent: 0,
            under_way: UnderWay::new(&self.load),
        };
        if let Some(runtime) = &self.runtime {
            runtime.spawn(writing.run(pieces, patience));
        }
        Flow::new(taken)
    }

    /// Runs an expensive future on the pool. Dropping the returned future cancels the work. Returns `None` if
    /// the pool is shutting down.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let task = AbortOnDropHandle::new(self.runtime.as_ref()?.spawn(work));
        task.await.ok()
    }
}

impl Writers {
    /// Runs a blocking function on the pool's blocking threads.
    pub(crate) async fn block<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.runtime.as_ref()?.spawn_blocking(work).await.ok()
    }

    /// Streams a body from a synchronous writer, which runs on its own blocking thread at the client's pace.
    /// The stream is aborted if the client reads nothing for `stall_timeout`.
    pub(crate) fn pour(
        &self,
        patience: Duration,
        write: impl FnOnce(&mut Pipe) -> io::Result<()> + Send + 'static,
    ) -> Flow {
        let (pieces, taken) = mpsc::channel(2);
        if let Some(runtime) = &self.runtime {
            let mut pipe = Pipe {
                runtime: runtime.handle().clone(),
                pieces,
                patience,
                filling: Vec::with_capacity(PIECE_BYTES),
                under_way: UnderWay::new(&self.load),
            };
            runtime.spawn_blocking(move || {
                if let Err(error) = write(&mut pipe) {
                    // Abort the body so that the client sees the truncation. Sending fails only if the client
                    // has disconnected.
                    let _ = pipe.pieces.try_send(Err(error));
                }
            });
        }
        Flow::new(taken)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The pool may be dropped on a thread of another runtime, which must not block.
            runtime.shutdown_background();
        }
    }
}

/// Guard that counts one streamed response as in flight.
#[derive(Debug)]
struct UnderWay(Arc<Load>);

impl UnderWay {
    fn new(load: &Arc<Load>) -> Self {
        load.answers.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(load))
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        if self.0.answers.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.pieces.forget();
        }
    }
}

struct Writing {
    list: List,
    layout: Layout,
    packer: Packer,
    /// Number of chunks that `list` has produced.
    written: usize,
    /// Number of chunks sent to the client, including those taken from the chunk cache.
    sent: usize,
    under_way: UnderWay,
}

impl Writing {
    async fn run(mut self, pieces: mpsc::Sender<io::Result<Bytes>>, patience: Duration) {
        let Ok(for_an_error) = pieces.clone().reserve_owned().await else {
            return;
        };
        loop {
            match timeout(patience, pieces.reserve()).await {
                Ok(Ok(room)) => {
                    let (piece, is_last) = self.next().await;
                    room.send(Ok(piece));
                    if is_last {
                        return;
                    }
                }
                // The client has disconnected.
                Ok(Err(_)) => return,
                Err(_) => {
                    for_an_error.send(Err(io::ErrorKind::TimedOut.into()));
                    return;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    async fn next(&mut self) -> (Bytes, bool) {
        let load = Arc::clone(&self.under_way.0);
        let name = self.list.name.clone();
        let place = name.map(|name| (name, self.layout, self.sent));
        if let Some(piece) = place.as_ref().and_then(|place| load.pieces.get(place)) {
            self.sent += 1;
            // Discard this list's own copy of the chunk, so that it is not held in memory if the client
            // stalls.
            if let Some(text) = self.list.written_already() {
                self.written += 1;
                self.packer.pass_over(text);
            }
            return (piece.bytes, piece.is_last);
        }
        loop {
            let (text, is_last) = match self.list.turn() {
                Turn::Piece(text) => (text, false),
                Turn::Last(text) => (text, true),
                Turn::Unfinished => {
                    tokio::task::yield_now().await;
                    continue;
                }
            };
            self.written += 1;
            if self.written <= self.sent {
                self.packer.pass_over(text);
                tokio::task::yield_now().await;
                continue;
            }
            self.sent += 1;
            let bytes = counted(self.packer.pack(text, is_last), &load);
            // Cache the chunk only if another response is in flight that could use it.
            if let Some(place) = place.filter(|_| load.answers.load(Ordering::Relaxed) > 1) {
                let bytes = bytes.clone();
                load.pieces.keep(place, Piece { bytes, is_last });
            }
            return (bytes, is_last);
        }
    }
}

/// An `io::Write` adapter that splits its input into chunks and blocks until the client has read them.
pub(crate) struct Pipe {
    runtime: Handle,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    patience: Duration,
    filling: Vec<u8>,
    under_way: UnderWay,
}

impl io::Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES - self.filling.len());
        self.filling.extend_from_slice(&bytes[..taken]);
        if self.filling.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.filling.is_empty() {
            return Ok(());
        }
        // Keep one channel slot free for an abort error.
        while self.pieces.capacity() < 2 {
            let is_taken = timeout(self.patience, self.pieces.reserve_many(2));
            match self.runtime.block_on(is_taken) {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        let piece = std::mem::replace(&mut self.filling, Vec::with_capacity(PIECE_BYTES));
        let piece = counted(piece, &self.under_way.0);
        let sent = self.pieces.try_send(Ok(piece));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Wraps a chunk so that it counts towards `unsent_bytes` until it is dropped.
fn counted(bytes: Vec<u8>, load: &Arc<Load>) -> Bytes {
    struct Unsent(Vec<u8>, Arc<Load>);

    impl AsRef<[u8]> for Unsent {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Unsent {
        fn drop(&mut self) {
            self.1.unsent_bytes.fetch_sub(self.0.len(), Ordering::Relaxed);
        }
    }

    load.unsent_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
    Bytes::from_owner(Unsent(bytes, Arc::clone(load)))
}
