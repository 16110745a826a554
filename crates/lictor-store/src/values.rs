//! The value store: large values in RocksDB blob files, in a database of its own without a WAL.
//!
//! ```text
//! checkpoint thread, snapshot loads ── put, delete, flush ──┐
//! HTTP workers, readers ────────────── get ─────────────────┼──> DIR/values
//! collector thread ─────────────────── frees garbage ───────┘
//! ```
//!
//! The database is created by the first put, so a server without large values has no files, cache or thread for it.
//!
//! A corrupt value fails only its own reads. A repair writes it again under the same key, so the checkpoint does not change,
//! and the corrupt replica becomes garbage.

mod blob_files;
mod collector;
mod database;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use lictor_state::{CachePolicy, ValueError, ValueStore, ValueStoreStats, ValueStub};

use self::collector::Collector;
use self::database::{Database, ValueKey};
use crate::StoreError;

/// The settings of the value store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueOptions {
    /// The capacity of the cache. With 0, [`ValueStore::get_cached`] never returns a value.
    pub cache_bytes: usize,
    /// The length from which a value is stored on disk instead of in its row.
    pub value_min_bytes: usize,
}

impl ValueOptions {
    /// The settings for a tool that does not know the server's configuration. Every value stays where it is.
    pub const OFFLINE: Self = Self {
        cache_bytes: 0,
        value_min_bytes: usize::MAX,
    };
}

/// A [`ValueStore`] on disk. [`crate::StateStore`] opens and closes it.
pub struct RocksValueStore {
    path: PathBuf,
    options: ValueOptions,
    /// Empty until the directory is verified, or until the first put if there is no database yet.
    database: OnceLock<Arc<Database>>,
    /// Also serializes the creation of the database.
    lifecycle: Mutex<Lifecycle>,
    next_id: AtomicU64,
    released: Mutex<Vec<ValueStub>>,
    cache_hits: AtomicU64,
    cache_misses: AtomicU64,
    read_errors: AtomicU64,
    was_incomplete: AtomicBool,
    /// Held during a repair, so that concurrent repairs of a value write it once.
    repairing: Mutex<()>,
}

enum Lifecycle {
    Unused,
    Running(Collector),
    Closed,
}

/// The differences between the stored values and the stubs of the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    exists: bool,
    /// Values that no stub refers to. A crash leaves them behind.
    orphans: Vec<ValueKey>,
    /// Stubs without a value.
    missing: Vec<ValueKey>,
    files: Vec<blob_files::BlobFile>,
    next_id: u64,
}

impl RocksValueStore {
    /// Returns a store that has not accessed `path` yet.
    pub(crate) fn new(path: PathBuf, options: ValueOptions) -> Self {
        Self {
            path,
            options,
            database: OnceLock::new(),
            lifecycle: Mutex::new(Lifecycle::Unused),
            next_id: AtomicU64::new(0),
            released: Mutex::default(),
            cache_hits: AtomicU64::new(0),
            cache_misses: AtomicU64::new(0),
            read_errors: AtomicU64::new(0),
            was_incomplete: AtomicBool::new(false),
            repairing: Mutex::default(),
        }
    }

    /// Compares the stored values with `stubs` without modifying the database or reading a blob file.
    pub(crate) fn inspect(&self, stubs: &[ValueStub]) -> Result<Inventory, StoreError> {
        let stored = database::read_contents(&self.path)?;
        let exists = stored.is_some();
        let (stored, files) = stored.unwrap_or_default();
        let mut referenced: Vec<_> = stubs.iter().map(ValueKey::of).collect();
        referenced.sort_unstable();
        let highest = stored.last().max(referenced.last());
        Ok(Inventory {
            exists,
            files,
            orphans: difference(&stored, &referenced),
            missing: difference(&referenced, &stored),
            next_id: highest.map_or(0, |key| key.id().saturating_add(1)),
        })
    }

    /// Describes a missing value or a missing or truncated blob file in `inventory`, if there is one.
    pub(crate) fn fault(&self, inventory: &Inventory) -> Option<String> {
        match inventory.missing.len() {
            0 => inventory.files.iter().find_map(|file| file.fault(&self.path)),
            count => Some(format!("{count} values are missing from {}", self.path.display())),
        }
    }

    /// Opens the database if it exists, and deletes the orphans. Must precede the first put.
    pub(crate) fn open(&self, inventory: &Inventory) -> Result<(), StoreError> {
        self.next_id.store(inventory.next_id, Ordering::Relaxed);
        if let Some(cause) = self.fault(inventory) {
            tracing::error!(
                cause,
                "stored values are missing; will fetch them from other servers"
            );
            self.was_incomplete.store(true, Ordering::Relaxed);
        }
        if inventory.exists {
            let database = self
                .open_database()
                .map_err(|error| io_error(&self.path, error))?;
            // The next startup finds the orphans again.
            if let Err(error) = database.delete(&inventory.orphans, 0) {
                tracing::warn!(%error, "failed to delete unused values; will retry at the next startup");
            }
        }
        Ok(())
    }

    /// Stops all background work. Values stay readable, but writes fail.
    pub(crate) fn close(&self) {
        let lifecycle = std::mem::replace(&mut *lock(&self.lifecycle), Lifecycle::Closed);
        if let Lifecycle::Running(collector) = lifecycle {
            collector.stop();
        }
    }

    /// Returns whether the database exists, in which case the checkpoint may contain stubs.
    pub(crate) fn is_used(&self) -> bool {
        self.database.get().is_some() || self.next_id.load(Ordering::Relaxed) > 0
    }

    /// Returns the size of the database's files, including garbage.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.database.get().map_or(0, |database| database.file_bytes())
    }

    /// Makes the collector free garbage as soon as it can, or at its normal pace again.
    pub(crate) fn conserve_space(&self, is_conserving: bool) {
        if let Some(database) = self.database.get() {
            database.is_conserving.store(is_conserving, Ordering::Relaxed);
        }
    }

    /// Returns the database, after opening or creating it if necessary.
    fn open_database(&self) -> Result<&Database, ValueError> {
        if let Some(database) = self.database.get() {
            return Ok(database);
        }
        let mut lifecycle = lock(&self.lifecycle);
        if matches!(*lifecycle, Lifecycle::Unused) {
            let database = Database::open(&self.path, self.options.cache_bytes)?;
            let database = Arc::new(database);
            *lifecycle = Lifecycle::Running(Collector::start(Arc::clone(&database))?);
            self.database.get_or_init(|| database);
        }
        let closed = || ValueError::Write("the server is shutting down".to_owned());
        self.database.get().map(|database| &**database).ok_or_else(closed)
    }
}

impl ValueStore for RocksValueStore {
    fn value_min_bytes(&self) -> usize {
        self.options.value_min_bytes
    }

    fn put(&self, value: &[u8], sha256: &[u8; 32]) -> Result<u64, ValueError> {
        let database = self.open_database()?;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        database.put(ValueKey::new(id, sha256), value)?;
        Ok(id)
    }

    fn repair(&self, stub: &ValueStub, value: &[u8]) -> Result<bool, ValueError> {
        let (database, key) = (self.open_database()?, ValueKey::of(stub));
        let _repairing = lock(&self.repairing);
        if matches!(database.get(key, CachePolicy::Bypass), Ok(Some(stored)) if stored == value) {
            return Ok(false);
        }
        database.put(key, value)?;
        (database.deleted_bytes).fetch_add(stub.len_bytes.into(), Ordering::Relaxed);
        Ok(true)
    }

    fn get_cached(&self, stub: &ValueStub) -> Option<Bytes> {
        let database = Some(self.database.get()?).filter(|_| self.options.cache_bytes > 0);
        let value = database.and_then(|database| database.get_cached(ValueKey::of(stub)));
        let counter = if value.is_some() {
            &self.cache_hits
        } else {
            &self.cache_misses
        };
        counter.fetch_add(1, Ordering::Relaxed);
        value
    }

    fn get(&self, stub: &ValueStub, cache: CachePolicy) -> Result<Bytes, ValueError> {
        let key = ValueKey::of(stub);
        let found = match self.database.get() {
            Some(database) => database.get(key, cache),
            None => Ok(None),
        };
        let missing = || {
            ValueError::Corrupt(format!(
                "value {} is missing from {}",
                stub.id,
                self.path.display()
            ))
        };
        let value = found.and_then(|value| value.ok_or_else(missing));
        if let Err(ValueError::Read(_)) = value {
            self.read_errors.fetch_add(1, Ordering::Relaxed);
        }
        value
    }

    fn release(&self, stub: ValueStub) {
        lock(&self.released).push(stub);
    }

    fn take_released(&self) -> Vec<ValueStub> {
        std::mem::take(&mut *lock(&self.released))
    }

    fn delete(&self, stubs: &[ValueStub]) -> Result<(), ValueError> {
        let keys: Vec<_> = stubs.iter().map(ValueKey::of).collect();
        if let Some(database) = self.database.get() {
            database.delete(&keys, stubs.iter().map(|stub| u64::from(stub.len_bytes)).sum())?;
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), ValueError> {
        self.database.get().map_or(Ok(()), |database| database.flush())
    }

    fn stats(&self) -> ValueStoreStats {
        let measure = |size: fn(&Database) -> u64| self.database.get().map_or(0, |database| size(database));
        let garbage_bytes = measure(Database::garbage_bytes);
        ValueStoreStats {
            cache_hits: self.cache_hits.load(Ordering::Relaxed),
            cache_misses: self.cache_misses.load(Ordering::Relaxed),
            cache_bytes: measure(Database::cache_bytes),
            cache_capacity_bytes: self.options.cache_bytes as u64,
            live_bytes: measure(Database::blob_bytes).saturating_sub(garbage_bytes),
            garbage_bytes,
            read_errors: self.read_errors.load(Ordering::Relaxed),
            was_incomplete: self.was_incomplete.load(Ordering::Relaxed),
        }
    }
}

impl Drop for RocksValueStore {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for RocksValueStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RocksValueStore({})", self.path.display())
    }
}

/// Returns the keys of `all` that `others` lacks. Both are sorted.
fn difference(all: &[ValueKey], others: &[ValueKey]) -> Vec<ValueKey> {
    let mut others = others.iter().peekable();
    let is_absent = |key: &ValueKey| {
        while others.next_if(|other| *other < key).is_some() {}
        others.peek() != Some(&key)
    };
    all.iter().copied().filter(is_absent).collect()
}

fn io_error(path: &Path, error: ValueError) -> StoreError {
    StoreError::Io {
        path: path.to_owned(),
        cause: error.into(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
