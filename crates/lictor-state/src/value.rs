//! The values of keys. A small value is part of its row. A large one is a [`LargeValue`], which moves from memory
//! to a [`ValueStore`] without any change to the rows and states that refer to it.
//!
//! ```text
//! apply ──> LargeValue, in memory ──checkpoint thread──> in the value store ──last reference dropped──> released
//! ```
//!
//! Apply uses only the length and the SHA-256 digest of a large value, so it never waits for the disk, and its
//! results do not depend on where a value is. Reference counting keeps a value readable for as long as any row
//! refers to it, whether in the latest state, an older view, a key's history or a transaction's results.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lictor_proto::Sha256;

/// The default length from which a value is a [`LargeValue`]. Reading a shorter value from a cache would cost as
/// much as the rest of its request.
pub const LARGE_VALUE_MIN_BYTES: usize = 4096;

/// Identifies a value in a [`ValueStore`]. The checkpoint contains the stub in place of the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueStub {
    /// The number that the store assigned. It is local to one server.
    pub id: u64,
    /// The length of the value.
    pub len_bytes: u32,
    /// The SHA-256 digest of the value.
    pub sha256: [u8; 32],
}

impl ValueStub {
    /// The length of an encoded stub.
    pub const BYTES: usize = 44;

    /// Encodes the fields in order, with big-endian integers.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.id.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.len_bytes.to_be_bytes());
        bytes[12..].copy_from_slice(&self.sha256);
        bytes
    }

    /// Decodes the result of [`Self::to_bytes`]. Returns `None` if `bytes` has another length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk()?;
        let (len_bytes, sha256) = rest.split_first_chunk()?;
        Some(Self {
            id: u64::from_be_bytes(*id),
            len_bytes: u32::from_be_bytes(*len_bytes),
            sha256: sha256.try_into().ok()?,
        })
    }
}

/// The reason why an operation on a [`ValueStore`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// A value is missing or corrupt. Reads fail until it is repaired.
    #[error("failed to read a value from disk: {0}")]
    Corrupt(String),
    /// A read failed for a reason that may pass, such as a lack of file descriptors.
    #[error("failed to read a value from disk: {0}")]
    Read(String),
    /// The disk is full. The call can be retried.
    #[error("failed to write a value because the disk is full: {0}")]
    DiskFull(String),
    /// A write failed for another reason.
    #[error("failed to write a value to disk: {0}")]
    Write(String),
}

impl From<ValueError> for std::io::Error {
    fn from(error: ValueError) -> Self {
        match error {
            ValueError::DiskFull(_) => Self::new(std::io::ErrorKind::StorageFull, error),
            _ => Self::other(error),
        }
    }
}

/// Whether a read from disk adds the value to the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CachePolicy {
    /// Cache the value, because clients are likely to read it again.
    Fill,
    /// Leave the cache unchanged, so that a list or a snapshot does not evict the values in use.
    Bypass,
}

/// The metrics of a [`ValueStore`]. Counts start at 0 when the store is opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueStoreStats {
    /// The number of calls of [`ValueStore::get_cached`] that returned a value.
    pub cache_hits: u64,
    /// The number of calls of [`ValueStore::get_cached`] that did not.
    pub cache_misses: u64,
    /// The memory that the cache uses.
    pub cache_bytes: u64,
    /// The most memory that the cache may use.
    pub cache_capacity_bytes: u64,
    /// The disk space of the values that are not known to be deleted, after compression.
    pub live_bytes: u64,
    /// The disk space of deleted values that has not been freed yet.
    pub garbage_bytes: u64,
    /// The number of calls of [`ValueStore::get`] that failed with [`ValueError::Read`].
    pub read_errors: u64,
    /// Whether values or parts of their files were missing when the store was opened.
    pub was_incomplete: bool,
}

/// Holds large values outside memory. Any thread may call any method.
pub trait ValueStore: fmt::Debug + Send + Sync {
    /// Returns the length from which values belong in this store.
    fn value_min_bytes(&self) -> usize;

    /// Stores a value under an unused ID, and returns the ID. The value is readable at once, and durable after the
    /// next [`Self::flush`].
    fn put(&self, value: &[u8], sha256: &[u8; 32]) -> Result<u64, ValueError>;

    /// Stores `value` under the ID that it has already, unless the stored replica is intact. Returns whether it did. Like
    /// [`Self::put`], the change is durable after the next flush. The caller must hold the value, so that it is not deleted
    /// meanwhile.
    fn repair(&self, stub: &ValueStub, value: &[u8]) -> Result<bool, ValueError>;

    /// Returns a value if that needs no I/O.
    fn get_cached(&self, stub: &ValueStub) -> Option<Bytes>;

    /// Returns a value. May block on the disk.
    fn get(&self, stub: &ValueStub, cache: CachePolicy) -> Result<Bytes, ValueError>;

    /// Records that no row in memory refers to a value any more. Must not block, and must keep the value, because
    /// the checkpoint on disk may still refer to it.
    fn release(&self, stub: ValueStub);

    /// Returns the values that were released since the previous call.
    fn take_released(&self) -> Vec<ValueStub>;

    /// Deletes values. A crash may undo this until the next [`Self::flush`].
    fn delete(&self, stubs: &[ValueStub]) -> Result<(), ValueError>;

    /// Makes all earlier changes durable. Returns at once if there are none.
    fn flush(&self) -> Result<(), ValueError>;

    /// Returns the store's metrics, without I/O.
    fn stats(&self) -> ValueStoreStats {
        ValueStoreStats::default()
    }
}

/// A value that is in memory at first, and in a [`ValueStore`] after [`Self::move_to`]. Clones share the value.
#[derive(Clone)]
pub struct LargeValue(Arc<SharedValue>);

struct SharedValue {
    len_bytes: u32,
    sha256: [u8; 32],
    /// Never locked during I/O.
    location: Mutex<Location>,
}

#[derive(Clone)]
enum Location {
    Memory(Bytes),
    Store(Arc<dyn ValueStore>, u64),
    /// A client has written the stored value again. These contents serve reads until the stored replica is verified.
    Rewritten(Arc<dyn ValueStore>, u64, Bytes),
}

impl SharedValue {
    fn location(&self) -> MutexGuard<'_, Location> {
        self.location.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stub(&self, id: u64) -> ValueStub {
        ValueStub {
            id,
            len_bytes: self.len_bytes,
            sha256: self.sha256,
        }
    }
}

impl Drop for SharedValue {
    fn drop(&mut self) {
        if let Location::Store(store, id) | Location::Rewritten(store, id, _) = &*self.location() {
            store.release(self.stub(*id));
        }
    }
}

impl LargeValue {
    /// Copies `value` if it has at least `min_bytes`. Returns `None` if it belongs in its row.
    pub(crate) fn copy_if_large(value: &[u8], min_bytes: usize) -> Option<Self> {
        let len_bytes = u32::try_from(value.len()).ok()?;
        (value.len() >= min_bytes).then(|| {
            Self(Arc::new(SharedValue {
                len_bytes,
                sha256: Sha256::digest(value),
                location: Mutex::new(Location::Memory(Bytes::copy_from_slice(value))),
            }))
        })
    }

    /// Returns the value's stub, or `None` if the value has not been stored yet.
    pub fn stub(&self) -> Option<ValueStub> {
        self.contents_or_stub().err()
    }

    /// Returns whether the contents are in memory, which [`Self::move_to`] would free.
    pub fn is_in_memory(&self) -> bool {
        !matches!(*self.0.location(), Location::Store(..))
    }

    /// Writes the value to `store`, unless an intact replica is stored already, and frees its memory. Only one thread may call
    /// this for a value.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`ValueStore::put`]. The value then stays in memory.
    pub fn move_to(&self, store: &Arc<dyn ValueStore>) -> Result<(), ValueError> {
        let stored = match self.location() {
            Location::Memory(bytes) => Location::Store(Arc::clone(store), store.put(&bytes, &self.0.sha256)?),
            Location::Rewritten(store, id, bytes) => {
                store.repair(&self.0.stub(id), &bytes)?;
                Location::Store(store, id)
            }
            Location::Store(..) => return Ok(()),
        };
        *self.0.location() = stored;
        Ok(())
    }

    /// Replaces a corrupt stored replica with `contents`, which the caller has compared with the digest. Returns whether the
    /// replica was still corrupt. Blocks on the disk.
    pub fn repair(&self, contents: &[u8]) -> Result<bool, ValueError> {
        match self.location() {
            Location::Memory(_) => Ok(false),
            Location::Store(store, id) | Location::Rewritten(store, id, _) => {
                store.repair(&self.0.stub(id), contents)
            }
        }
    }

    /// Keeps the contents of a write that equals this value, because the stored replica may be corrupt. Does no I/O.
    pub(crate) fn rewrite(&self, contents: Bytes) {
        if let Location::Store(store, id) = self.location() {
            *self.0.location() = Location::Rewritten(store, id, contents);
        }
    }

    /// Returns the stub if the value has one, and otherwise the contents.
    pub(crate) fn contents_or_stub(&self) -> Result<Bytes, ValueStub> {
        match &*self.0.location() {
            Location::Memory(bytes) => Ok(bytes.clone()),
            Location::Store(_, id) | Location::Rewritten(_, id, _) => Err(self.0.stub(*id)),
        }
    }

    fn location(&self) -> Location {
        self.0.location().clone()
    }
}

impl fmt::Debug for LargeValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, SHA-256 {:02x?}", self.0.len_bytes, self.0.sha256)
    }
}

/// The value of a key. Two values are equal if their contents are, and comparing them reads nothing from disk.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    /// A value that is part of its row.
    Inline(&'a [u8]),
    /// A value that may be on disk.
    Large(&'a LargeValue),
}

impl<'a> Value<'a> {
    /// Returns the length in bytes.
    pub fn len(self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Large(value) => value.0.len_bytes as usize,
        }
    }

    /// Returns whether the value has no bytes.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the SHA-256 digest of the contents, without I/O.
    pub fn sha256(self) -> [u8; 32] {
        match self {
            Self::Inline(bytes) => Sha256::digest(bytes),
            Self::Large(value) => value.0.sha256,
        }
    }

    /// Returns the contents if they are in memory or in the cache. Never blocks.
    pub fn read_cached(self) -> Option<ValueBytes<'a>> {
        match self {
            Self::Inline(bytes) => Some(ValueBytes::Borrowed(bytes)),
            Self::Large(value) => match value.location() {
                Location::Memory(bytes) | Location::Rewritten(.., bytes) => Some(bytes),
                Location::Store(store, id) => store.get_cached(&value.0.stub(id)),
            }
            .map(ValueBytes::Shared),
        }
    }

    /// Returns the contents. This may block on the disk, so async tasks and the apply stage must not call it.
    pub fn read(self, cache: CachePolicy) -> Result<ValueBytes<'a>, ValueError> {
        match self {
            Self::Inline(bytes) => Ok(ValueBytes::Borrowed(bytes)),
            Self::Large(value) => match value.location() {
                Location::Memory(bytes) | Location::Rewritten(.., bytes) => Ok(bytes),
                Location::Store(store, id) => store.get(&value.0.stub(id), cache),
            }
            .map(ValueBytes::Shared),
        }
    }
}

impl Default for Value<'_> {
    fn default() -> Self {
        Self::Inline(&[])
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Value<'a> {
    fn from(bytes: &'a T) -> Self {
        Self::Inline(bytes.as_ref())
    }
}

impl PartialEq for Value<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Inline(one), Self::Inline(other)) => one == other,
            _ => self.len() == other.len() && self.sha256() == other.sha256(),
        }
    }
}

impl Eq for Value<'_> {}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<&T> for Value<'_> {
    fn eq(&self, other: &&T) -> bool {
        *self == Value::Inline(other.as_ref())
    }
}

/// The contents of a [`Value`].
#[derive(Debug, Clone)]
pub enum ValueBytes<'a> {
    /// The bytes of an inline value.
    Borrowed(&'a [u8]),
    /// The bytes of a large value.
    Shared(Bytes),
}

impl ValueBytes<'_> {
    /// Converts to owned bytes. Copies only an inline value.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Deref for ValueBytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// Limits the disk space that the values of a load may take.
pub trait SpaceLimit: fmt::Debug + Send + Sync {
    /// Accounts for a value of `len_bytes` that is about to be written.
    ///
    /// # Errors
    ///
    /// Returns [`ValueError::DiskFull`] if the load must stop.
    fn admit(&self, len_bytes: usize) -> Result<(), ValueError>;
}

/// Decides where the values of loaded rows go. The default keeps them in memory. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct ValueLoader(ValueTarget, LoadOptions);

#[derive(Debug, Clone, Default)]
struct LoadOptions {
    space_limit: Option<Arc<dyn SpaceLimit>>,
    reusable: Option<Arc<ReusableValues>>,
}

/// Stored values, ordered by digest. They are collected at the first use, which is on the thread of the load.
type ReusableValues = LazyLock<Vec<LargeValue>, Box<dyn FnOnce() -> Vec<LargeValue> + Send>>;

#[derive(Debug, Clone, Default)]
enum ValueTarget {
    #[default]
    Memory,
    Store(Arc<dyn ValueStore>),
    /// The map holds the value of each stub so far, because rows with the same stub must share one reference count.
    Checkpoint(Arc<dyn ValueStore>, Arc<Mutex<BTreeMap<ValueStub, LargeValue>>>),
}

impl ValueLoader {
    /// Returns a loader that writes each large value to `store` as it arrives, so that the memory for loading a
    /// snapshot does not depend on the size of its values. It rejects stubs, which mean nothing on another server.
    pub fn writing_to(store: Arc<dyn ValueStore>) -> Self {
        Self(ValueTarget::Store(store), LoadOptions::default())
    }

    /// Makes the loader consult `limit` before it writes a value.
    #[must_use]
    pub fn with_space_limit(mut self, limit: Arc<dyn SpaceLimit>) -> Self {
        self.1.space_limit = Some(limit);
        self
    }

    /// Makes the loader share each value that the store already holds for `state`, so that a load needs space only
    /// for the values that differ. Those of `state` must be in this loader's store or in memory, and they are not
    /// released before the loader is dropped.
    #[must_use]
    pub fn reusing(mut self, state: Arc<crate::State>) -> Self {
        let collect = move || {
            let stored = state.large_values().filter(|value| value.stub().is_some());
            let mut values: Vec<_> = stored.cloned().collect();
            values.sort_by_key(|value| value.0.sha256);
            values
        };
        self.1.reusable = Some(Arc::new(LazyLock::new(Box::new(collect))));
        self
    }

    /// Returns a stored value with these contents. It is read first, because a load also replaces corrupt values.
    fn find_reusable(&self, sha256: &[u8; 32], contents: &[u8]) -> Option<LargeValue> {
        let values = self.1.reusable.as_ref()?;
        let value = &values[values.binary_search_by_key(sha256, |value| value.0.sha256).ok()?];
        let stored = Value::Large(value).read(CachePolicy::Bypass).ok()?;
        (*stored == *contents).then(|| value.clone())
    }

    /// Returns a loader for the checkpoint whose stubs refer to `store`. It does not access the store, and keeps
    /// any large value that a row contains in memory.
    ///
    /// Load a checkpoint only once per store: dropping either copy would release the values of both.
    pub fn for_checkpoint(store: Arc<dyn ValueStore>) -> Self {
        Self(
            ValueTarget::Checkpoint(store, Arc::default()),
            LoadOptions::default(),
        )
    }

    /// Returns the distinct stubs of the loaded checkpoint rows, ordered by ID.
    pub fn stubs(&self) -> Vec<ValueStub> {
        let ValueTarget::Checkpoint(_, values) = &self.0 else {
            return Vec::new();
        };
        let values = values.lock().unwrap_or_else(PoisonError::into_inner);
        values.keys().copied().collect()
    }

    /// Returns the length from which values are large.
    pub(crate) fn value_min_bytes(&self) -> usize {
        match &self.0 {
            ValueTarget::Memory => LARGE_VALUE_MIN_BYTES,
            ValueTarget::Store(store) | ValueTarget::Checkpoint(store, _) => store.value_min_bytes(),
        }
    }

    /// Returns the [`LargeValue`] for the contents of a loaded value, or `None` if they belong in their row.
    pub fn load(&self, value: &[u8]) -> Result<Option<LargeValue>, ValueError> {
        let large = LargeValue::copy_if_large(value, self.value_min_bytes());
        if let Some(large) = &large {
            if let Some(stored) = self.find_reusable(&large.0.sha256, value) {
                return Ok(Some(stored));
            }
            self.offload(large)?;
        }
        Ok(large)
    }

    /// Moves a value out of memory if this loader writes to a store.
    pub fn offload(&self, value: &LargeValue) -> Result<(), ValueError> {
        let (ValueTarget::Store(store), true) = (&self.0, value.is_in_memory()) else {
            return Ok(());
        };
        if let Some(limit) = &self.1.space_limit {
            limit.admit(Value::Large(value).len())?;
        }
        value.move_to(store)
    }

    /// Returns the value of a stub, or `None` if this loader does not accept stubs.
    pub(crate) fn resolve(&self, stub: ValueStub) -> Option<LargeValue> {
        let ValueTarget::Checkpoint(store, values) = &self.0 else {
            return None;
        };
        let mut values = values.lock().unwrap_or_else(PoisonError::into_inner);
        let value = values.entry(stub).or_insert_with(|| {
            LargeValue(Arc::new(SharedValue {
                len_bytes: stub.len_bytes,
                sha256: stub.sha256,
                location: Mutex::new(Location::Store(Arc::clone(store), stub.id)),
            }))
        });
        Some(value.clone())
    }
}
