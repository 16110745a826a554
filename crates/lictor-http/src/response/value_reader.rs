//! Reads values from disk on blocking threads, so that a slow disk delays only the requests that need it.
//!
//! Requests for the same value share one read, and reads start in the order of their arrival. A response waits for
//! one value at a time, so a long list does not starve the reads of single keys. A corrupt value is fetched from
//! another server.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use lictor_node::NodeReader;
use lictor_state::{CachePolicy, KvRow, LargeValue, ValueBytes, ValueError, ValueStub};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

/// Maximum size of the values that are being read, or have been read but not yet encoded.
const IN_FLIGHT_MAX_BYTES: u32 = 64 * 1024 * 1024;
/// Maximum number of concurrent reads, and so of blocking threads.
const READS_MAX: u32 = 32;

/// Reads the values that are neither in memory nor in the cache.
#[derive(Debug)]
pub(crate) struct ValueReader {
    runtime: Handle,
    /// Repairs corrupt values. `None` only in tests.
    node: Option<NodeReader>,
    /// One permit per byte in flight.
    capacity: Arc<Semaphore>,
    reads: Arc<SharedReads>,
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
        let weight = len_bytes.clamp(IN_FLIGHT_MAX_BYTES / READS_MAX, IN_FLIGHT_MAX_BYTES);
        let acquire = || Arc::clone(&self.capacity).acquire_many_owned(weight);
        let (permit, owned) = (acquire().await.map_err(|_| stopping())?, row.clone());
        // The thread owns the permit, because it keeps running if the request is cancelled.
        let read = move || (owned.value().read(cache).map(ValueBytes::into_bytes), permit);
        let (read, permit) = self.runtime.spawn_blocking(read).await.map_err(|_| stopping())?;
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
