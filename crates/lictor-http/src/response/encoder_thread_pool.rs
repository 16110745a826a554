//! The thread pool that encodes large streamed responses, so that they do not delay small requests on the
//! connection workers.
//!
//! Each response encodes one chunk at a time, and only after its client has consumed the previous one.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use lictor_state::ValueError;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::body::ChunkReceiver;
use super::compress::{CachedChunk, ChunkCache, ChunkEncoder};
use super::json_list_encoder::{CHUNK_BYTES, ListEncoder, ListStep};
use super::quota::{CallerId, Charge, Quota};
use super::reply::BodyFormat;
use super::value_reader::ValueReader;

/// A dedicated tokio runtime for encoding streamed responses and for other expensive request work.
#[derive(Debug)]
pub(crate) struct WriterPool {
    /// The pool's tokio runtime. `None` only while the pool is being dropped.
    runtime: Option<Runtime>,
    load: Arc<StreamingLoad>,
    values: Arc<ValueReader>,
}

/// State shared by the streamed responses in flight.
#[derive(Debug, Default)]
pub(crate) struct StreamingLoad {
    /// Number of streamed responses in flight.
    pub(crate) responses: Quota,
    /// Bytes that have been encoded but not yet sent.
    pub(crate) unsent_bytes: Quota,
    /// Encoded chunks that several responses can share.
    cache: ChunkCache,
}

impl WriterPool {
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
            values: Arc::new(ValueReader::new(runtime.handle().clone())),
            runtime: Some(runtime),
            load: Arc::default(),
        })
    }

    pub(crate) fn load(&self) -> &StreamingLoad {
        &self.load
    }

    pub(crate) fn values(&self) -> &ValueReader {
        &self.values
    }

    /// Streams a list at the client's pace. The stream is aborted if a value is unreadable, or if the client reads
    /// nothing for `stall_timeout`.
    pub(crate) fn stream_list(
        &self,
        list: ListEncoder,
        format: BodyFormat,
        stall_timeout: Duration,
    ) -> ChunkReceiver {
        // One channel slot is reserved for an abort error. Without the error, the client would mistake a
        // truncated list for a complete one.
        let (chunks, receiver) = mpsc::channel(2);
        let task = ListStreamTask {
            in_flight: InFlightGuard::new(&self.load, list.caller),
            values: Arc::clone(&self.values),
            list,
            format,
            encoder: ChunkEncoder::new(format),
            written: 0,
            sent: 0,
        };
        if let Some(runtime) = &self.runtime {
            runtime.spawn(task.run(chunks, stall_timeout));
        }
        ChunkReceiver::new(receiver)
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

impl WriterPool {
    /// Runs a blocking function on the pool's blocking threads.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.runtime.as_ref()?.spawn_blocking(work).await.ok()
    }

    /// Streams a body from a synchronous writer, which runs on its own blocking thread at the client's pace.
    /// The stream is aborted if the client reads nothing for `stall_timeout`.
    pub(crate) fn stream_blocking(
        &self,
        stall_timeout: Duration,
        write: impl FnOnce(&mut ChunkWriter) -> io::Result<()> + Send + 'static,
    ) -> ChunkReceiver {
        let (chunks, receiver) = mpsc::channel(2);
        if let Some(runtime) = &self.runtime {
            let mut writer = ChunkWriter {
                runtime: runtime.handle().clone(),
                chunks,
                stall_timeout,
                buffer: Vec::with_capacity(CHUNK_BYTES),
                in_flight: InFlightGuard::new(&self.load, None),
            };
            runtime.spawn_blocking(move || {
                if let Err(error) = write(&mut writer) {
                    // Abort the body so that the client sees the truncation. Sending fails only if the client
                    // has disconnected.
                    let _ = writer.chunks.try_send(Err(error));
                }
            });
        }
        ChunkReceiver::new(receiver)
    }
}

impl Drop for WriterPool {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Shut down without waiting, because the pool may be dropped on a thread of another runtime,
            // which must not block.
            runtime.shutdown_background();
        }
    }
}

/// Guard that counts one streamed response as in flight.
#[derive(Debug)]
struct InFlightGuard {
    load: Arc<StreamingLoad>,
    /// `None` only while the guard is being dropped.
    charge: Option<Charge>,
}

impl InFlightGuard {
    fn new(load: &Arc<StreamingLoad>, caller: Option<CallerId>) -> Self {
        Self {
            load: Arc::clone(load),
            charge: Some(load.responses.charge(caller, 1)),
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        drop(self.charge.take());
        if self.load.responses.total() == 0 {
            self.load.cache.clear();
        }
    }
}

struct ListStreamTask {
    list: ListEncoder,
    values: Arc<ValueReader>,
    format: BodyFormat,
    encoder: ChunkEncoder,
    /// Number of chunks that `list` has produced.
    written: usize,
    /// Number of chunks sent to the client, including those taken from the chunk cache.
    sent: usize,
    in_flight: InFlightGuard,
}

impl ListStreamTask {
    async fn run(mut self, chunks: mpsc::Sender<io::Result<Bytes>>, stall_timeout: Duration) {
        let Ok(error_slot) = chunks.clone().reserve_owned().await else {
            return;
        };
        loop {
            match timeout(stall_timeout, chunks.reserve()).await {
                Ok(Ok(permit)) => {
                    let next = tokio::select! {
                        biased;
                        next = self.next() => next,
                        () = chunks.closed() => return,
                    };
                    let (chunk, is_last) = match next {
                        Ok(next) => next,
                        Err(error) => {
                            tracing::error!(%error, "aborted a streamed HTTP response");
                            error_slot.send(Err(error.into()));
                            return;
                        }
                    };
                    permit.send(Ok(chunk));
                    if is_last {
                        return;
                    }
                }
                // The client has disconnected.
                Ok(Err(_)) => return,
                Err(_) => {
                    error_slot.send(Err(io::ErrorKind::TimedOut.into()));
                    return;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    async fn next(&mut self) -> Result<(Bytes, bool), ValueError> {
        let load = Arc::clone(&self.in_flight.load);
        let name = self.list.cache_key.clone();
        let cache_key = name.map(|name| (name, self.format, self.sent));
        if let Some(chunk) = cache_key.as_ref().and_then(|cache_key| load.cache.get(cache_key)) {
            self.sent += 1;
            // The chunk came from the shared cache, so discard this response's own copy of it. Otherwise the
            // copy would stay in memory if the client stalls.
            if let Some(text) = self.list.pop_ready_chunk() {
                self.written += 1;
                self.encoder.skip(text);
            }
            return Ok((chunk.bytes, chunk.is_last));
        }
        loop {
            let (text, is_last) = match self.list.step() {
                ListStep::Chunk(text) => (text, false),
                ListStep::Last(text) => (text, true),
                ListStep::Pending => {
                    if !self.list.read_wanted_value(&self.values).await? {
                        tokio::task::yield_now().await;
                    }
                    continue;
                }
            };
            self.written += 1;
            if self.written <= self.sent {
                self.encoder.skip(text);
                tokio::task::yield_now().await;
                continue;
            }
            self.sent += 1;
            let mut bytes = track_unsent(self.encoder.encode(text, is_last), &load, self.list.caller);
            // Cache the chunk only if another response is in flight that could use it.
            if let Some(cache_key) = cache_key.filter(|_| load.responses.total() > 1) {
                bytes = load
                    .cache
                    .get_or_insert(cache_key, CachedChunk { bytes, is_last });
            }
            return Ok((bytes, is_last));
        }
    }
}

/// An `io::Write` adapter that splits its input into chunks and blocks until the client has read them.
pub(crate) struct ChunkWriter {
    runtime: Handle,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    stall_timeout: Duration,
    buffer: Vec<u8>,
    in_flight: InFlightGuard,
}

impl io::Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..accepted]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(accepted)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        // Wait for two free channel slots: one for this chunk, and one for an error in case the stream must
        // be aborted.
        while self.chunks.capacity() < 2 {
            let has_capacity = timeout(self.stall_timeout, self.chunks.reserve_many(2));
            match self.runtime.block_on(has_capacity) {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        let chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let chunk = track_unsent(chunk, &self.in_flight.load, None);
        let sent = self.chunks.try_send(Ok(chunk));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Wraps a chunk so that it counts towards `unsent_bytes` until it is dropped.
fn track_unsent(bytes: Vec<u8>, load: &StreamingLoad, caller: Option<CallerId>) -> Bytes {
    struct Unsent {
        bytes: Vec<u8>,
        _charge: Charge,
    }

    impl AsRef<[u8]> for Unsent {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Unsent {
        _charge: load.unsent_bytes.charge(caller, bytes.len()),
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::json_list_encoder::{ListWriter, json_array};

    /// Returns a response whose list yields before its first chunk, as it does for a value on disk.
    fn slow_response(load: &Arc<StreamingLoad>) -> ListStreamTask {
        let reply = json_array(async |mut writer: ListWriter| {
            writer.yield_now().await;
            writer.yield_now().await;
            writer.entry(|out| out.extend_from_slice(b"1")).await;
            writer
        });
        let mut list = reply.into_list().unwrap();
        list.cache_key = Some(crate::response::cache_key::ListKey::Shared(
            std::num::NonZeroU64::MIN,
        ));
        ListStreamTask {
            list,
            values: Arc::new(ValueReader::new(Handle::current())),
            format: BodyFormat::default(),
            encoder: ChunkEncoder::new(BodyFormat::default()),
            written: 0,
            sent: 0,
            in_flight: InFlightGuard::new(load, None),
        }
    }

    #[tokio::test]
    async fn responses_that_encode_a_chunk_concurrently_keep_one_copy() {
        let load = Arc::default();
        let (mut one, mut other) = (slow_response(&load), slow_response(&load));

        let (first, second) = tokio::join!(one.next(), other.next());

        let (first, second) = (first.unwrap().0, second.unwrap().0);
        assert_eq!((&first[..], &second[..]), (&b"[1]"[..], &b"[1]"[..]));
        assert_eq!((one.written, other.written), (1, 1));
        assert_eq!(load.unsent_bytes.total(), 3);
    }
}
