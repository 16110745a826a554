//! Reads values from disk on blocking threads, so that a slow disk delays only the requests that need it.
//!
//! Requests for the same value share one read, and reads start in the order of their arrival. A response waits for
//! one value at a time, so a long list does not starve the reads of single keys. A corrupt value is fetched from
//! another server.
//!
//! Waking a thread costs more than a read from the page cache. While reads are that fast, a thread therefore does one after the
//! other. A slow disk gets a thread for each read.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_node::NodeReader;
use lictor_state::{CachePolicy, KvRow, LargeValue, ValueBytes, ValueError, ValueStub};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};

/// Maximum size of the values that are being read, or have been read but not yet encoded.
const IN_FLIGHT_MAX_BYTES: u32 = 64 * 1024 * 1024;
/// Maximum number of concurrent reads, and so of blocking threads.
const READS_MAX: usize = 32;
/// Each queued read counts as at least this size against [`IN_FLIGHT_MAX_BYTES`]. That bounds the length of the queue
/// while the disk stalls, even if clients keep cancelling their requests and sending new ones.
const WEIGHT_MIN_BYTES: u32 = 16 * 1024;
/// A read that takes longer has probably waited for the disk.
const FAST_READ_MAX: Duration = Duration::from_micros(250);
/// After this many slow reads in a row, each new read gets its own thread at once. One slow read is not enough, because
/// its thread may only have been preempted.
const SLOW_READS_MIN: u8 = 3;
/// The time after which a read that is still queued gets its own thread. The read before it may have stalled.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(1);

/// Reads the values that are neither in memory nor in the cache.
#[derive(Debug)]
pub(crate) struct ValueReader {
    runtime: Handle,
    /// Repairs corrupt values. `None` only in tests.
    node: Option<NodeReader>,
    /// One permit per byte in flight.
    capacity: Arc<Semaphore>,
    reads: Arc<SharedReads>,
    queue: Arc<Mutex<ReadQueue>>,
}

/// The reads that wait for a thread.
#[derive(Debug, Default)]
struct ReadQueue {
    reads: VecDeque<QueuedRead>,
    /// The number of threads that take reads from the queue. Each stops when it is empty.
    threads: usize,
    /// The number of reads in a row that were slow.
    slow_reads: u8,
}

#[derive(Debug)]
struct QueuedRead {
    row: KvRow,
    cache: CachePolicy,
    /// The read's share of the memory limit. The read owns it, because the read keeps running if the request is cancelled.
    permit: OwnedSemaphorePermit,
    result: oneshot::Sender<(Result<Bytes, ValueError>, OwnedSemaphorePermit)>,
}

/// The reads that further requests can join.
type SharedReads = Mutex<BTreeMap<ValueStub, Weak<SharedRead>>>;

/// One read, which lasts until the last request has encoded its result.
#[derive(Debug)]
struct SharedRead {
    result: OnceCell<Result<(Bytes, OwnedSemaphorePermit), ValueError>>,
    /// `None` for a value that is still in memory.
    stub: Option<ValueStub>,
    reads: Arc<SharedReads>,
}

/// The contents of a value. They count as in flight, so the holder must drop them before it waits for a client.
#[derive(Debug)]
pub(crate) struct LoadedValue {
    bytes: Bytes,
    _read: Arc<SharedRead>,
}

impl ValueReader {
    /// Creates a reader that uses the blocking threads of `runtime`.
    pub(crate) fn new(runtime: Handle, node: Option<NodeReader>) -> Self {
        Self {
            runtime,
            node,
            capacity: Arc::new(Semaphore::new(IN_FLIGHT_MAX_BYTES as usize)),
            reads: Arc::default(),
            queue: Arc::default(),
        }
    }

    /// Returns the value of `row`. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns an error if the value is unreadable on all servers, or the server is shutting down. Later calls try again.
    pub(crate) async fn read(&self, row: &KvRow, cache: CachePolicy) -> Result<LoadedValue, ValueError> {
        let read = self.join(row.large_value().and_then(LargeValue::stub));
        let result = read.result.get_or_init(|| self.read_from_disk(row, cache)).await;
        let bytes = result.as_ref().map_err(Clone::clone)?.0.clone();
        Ok(LoadedValue { bytes, _read: read })
    }

    /// Returns the current read of a value, or a new one if there is none or it has failed.
    fn join(&self, stub: Option<ValueStub>) -> Arc<SharedRead> {
        // Declared before the guard, because dropping a read locks the map.
        let current;
        let mut reads = self.reads.lock();
        current = stub.and_then(|stub| reads.get(&stub)?.upgrade());
        if let Some(read) = &current
            && !matches!(read.result.get(), Some(Err(_)))
        {
            return Arc::clone(read);
        }
        let read = Arc::new(SharedRead {
            result: OnceCell::new(),
            stub,
            reads: Arc::clone(&self.reads),
        });
        reads.extend(stub.map(|stub| (stub, Arc::downgrade(&read))));
        read
    }

    async fn read_from_disk(
        &self,
        row: &KvRow,
        cache: CachePolicy,
    ) -> Result<(Bytes, OwnedSemaphorePermit), ValueError> {
        let stopping = || ValueError::Read("the server is shutting down".to_owned());
        let len_bytes = u32::try_from(row.value().len()).unwrap_or(u32::MAX);
        let weight = len_bytes.clamp(WEIGHT_MIN_BYTES, IN_FLIGHT_MAX_BYTES);
        let acquire = || Arc::clone(&self.capacity).acquire_many_owned(weight);
        let (permit, (result, mut done)) = (acquire().await.map_err(|_| stopping())?, oneshot::channel());
        self.enqueue(QueuedRead {
            row: row.clone(),
            cache,
            permit,
            result,
        });
        let done = if let Ok(done) = tokio::time::timeout(QUEUE_TIME_MAX, &mut done).await {
            done
        } else {
            self.add_thread();
            done.await
        };
        let (read, permit) = done.map_err(|_| stopping())?;
        match (read, &self.node) {
            (Err(ValueError::Corrupt(cause)), Some(node)) => {
                // A repair may wait for another server, and must not keep other reads from the disk meanwhile.
                drop(permit);
                // Box this rarely needed future to keep the future of every read small.
                let contents = Box::pin(node.repair_value(row, cause)).await?;
                Ok((contents, acquire().await.map_err(|_| stopping())?))
            }
            (read, _) => Ok((read?, permit)),
        }
    }

    fn enqueue(&self, read: QueuedRead) {
        let mut queue = self.queue.lock();
        queue.reads.push_back(read);
        if queue.threads == 0 || queue.slow_reads >= SLOW_READS_MIN {
            drop(queue);
            self.add_thread();
        }
    }

    /// Starts one more thread, if a read is queued.
    fn add_thread(&self) {
        let mut queue = self.queue.lock();
        if !queue.reads.is_empty() && queue.threads < READS_MAX {
            queue.threads += 1;
            drop(queue);
            let queue = Arc::clone(&self.queue);
            self.runtime.spawn_blocking(move || drain(&queue));
        }
    }
}

/// Does the queued reads, until there are none.
fn drain(shared: &Mutex<ReadQueue>) {
    let mut queue = shared.lock();
    while let Some(QueuedRead {
        row,
        cache,
        permit,
        result,
    }) = queue.reads.pop_front()
    {
        drop(queue);
        let started = Instant::now();
        let read = (!result.is_closed()).then(|| row.value().read(cache).map(ValueBytes::into_bytes));
        let was_slow = started.elapsed() > FAST_READ_MAX;
        // Sending fails if the request was cancelled during the read, which is harmless.
        drop((read.map(|read| result.send((read, permit))), row));
        queue = shared.lock();
        queue.slow_reads = if was_slow {
            queue.slow_reads.saturating_add(1)
        } else {
            0
        };
    }
    queue.threads -= 1;
}

impl Drop for SharedRead {
    fn drop(&mut self) {
        let Some(stub) = &self.stub else { return };
        let mut reads = self.reads.lock();
        // A newer read may have replaced this one.
        if reads.get(stub).is_some_and(|read| read.strong_count() == 0) {
            reads.remove(stub);
        }
    }
}

impl Deref for LoadedValue {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.bytes
    }
}
