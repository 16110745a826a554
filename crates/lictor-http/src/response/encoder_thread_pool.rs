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
use super::compress::ChunkEncoder;
use super::json_list_encoder::{CHUNK_BYTES, ListEncoder, ListStep};
use super::quota::{Charge, Quota};
use super::reply::BodyFormat;
use super::value_reader::ValueReader;

/// A dedicated tokio runtime for encoding streamed responses and for other expensive request work.
#[derive(Debug)]
pub(crate) struct WriterPool {
    /// The pool's tokio runtime. `None` only while the pool is being dropped.
    runtime: Option<Runtime>,
    load: StreamingLoad,
    values: Arc<ValueReader>,
}

/// State shared by the streamed responses in flight.
#[derive(Debug, Default)]
pub(crate) struct StreamingLoad {
    /// Number of streamed responses in flight.
    pub(crate) responses: Quota,
    /// Bytes that have been encoded but not yet sent.
    pub(crate) unsent_bytes: Quota,
}

impl WriterPool {
    /// Starts the pool with one thread per CPU. `node` repairs the corrupt values that responses need.
    pub(crate) fn start(node: Option<lictor_node::NodeReader>) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(thread::available_parallelism().map_or(1, NonZero::get))
            .thread_name("writer")
            .enable_time()
            .build()?;
        Ok(Self {
            values: Arc::new(ValueReader::new(runtime.handle().clone(), node)),
            runtime: Some(runtime),
            load: StreamingLoad::default(),
        })
    }

    pub(crate) fn load(&self) -> &StreamingLoad {
        &self.load
    }

    pub(crate) fn values(&self) -> &ValueReader {
        &self.values
    }

    pub(crate) fn shared_values(&self) -> Arc<ValueReader> {
        Arc::clone(&self.values)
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
            _in_flight: self.load.responses.charge(list.caller, 1),
            unsent_bytes: self.load.unsent_bytes.clone(),
            values: Arc::clone(&self.values),
            list,
            encoder: ChunkEncoder::new(format),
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

    /// Like [`Self::run`], but the work starts at once and continues if the returned future is dropped.
    pub(crate) fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Option<T>> + Send + use<T, F> {
        let task = self.runtime.as_ref().map(|runtime| runtime.spawn(work));
        async move { task?.await.ok() }
    }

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
                unsent_bytes: self.load.unsent_bytes.clone(),
                _in_flight: self.load.responses.charge(None, 1),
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

struct ListStreamTask {
    list: ListEncoder,
    values: Arc<ValueReader>,
    encoder: ChunkEncoder,
    unsent_bytes: Quota,
    _in_flight: Charge,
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
            let chunk = self.encoder.encode(text, is_last).into();
            return Ok((self.unsent_bytes.track(self.list.caller, chunk), is_last));
        }
    }
}

/// An `io::Write` adapter that splits its input into chunks and blocks until the client has read them.
pub(crate) struct ChunkWriter {
    runtime: Handle,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    stall_timeout: Duration,
    buffer: Vec<u8>,
    unsent_bytes: Quota,
    _in_flight: Charge,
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
        let chunk = self.unsent_bytes.track(None, chunk.into());
        let sent = self.chunks.try_send(Ok(chunk));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
