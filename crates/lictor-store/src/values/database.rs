//! The RocksDB database of the value store.
//!
//! | key | value |
//! |---|---|
//! | `i`, [`ValueKey`] | empty |
//! | `v`, [`ValueKey`] | the value, in a blob file |
//!
//! Iterating over the values would read every blob, so the `i` rows list their keys. One batch writes both rows.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use lictor_state::{CachePolicy, ValueError, ValueStub};
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompactionStyle, DBCompressionType, Options, ReadOptions, ReadTier,
    WriteBatch,
};
use rustix::process::{Resource, getrlimit};

use super::blob_files::{self, BlobFile};
use super::lock;
use crate::checkpoint::{has_current, is_disk_full, to_store_error};
use crate::volume::DataVolume;
use crate::{StoreError, base_options, check_writable, corruption, write_stall};

/// The size of the memtable on a large disk, and therefore the size of the largest blob files.
const MEMTABLE_BYTES: usize = 16 << 20;
/// The number of sorted runs at which RocksDB merges SST files. Each flush adds one.
const RUNS_MAX: i32 = 8;
/// The number of sorted runs at which RocksDB stops writes. It is high because the files are tiny, and their
/// compaction may have to wait for a long one of the checkpoint.
const RUNS_STOP: i32 = 1024;
/// RocksDB aborts the process if a cache is too small for a single entry.
const CACHE_MIN_BYTES: usize = 16 << 10;
const INDEX_PREFIX: u8 = b'i';
const VALUE_PREFIX: u8 = b'v';

/// A value's big-endian ID, followed by the start of its digest. A database that does not belong to the checkpoint
/// therefore lacks a value instead of returning another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ValueKey(u64, [u8; 8]);

impl ValueKey {
    /// The length of a row's key.
    pub(super) const ROW_BYTES: usize = 17;

    pub(super) fn new(id: u64, sha256: &[u8; 32]) -> Self {
        Self(id, std::array::from_fn(|at| sha256[at]))
    }

    pub(super) fn of(stub: &ValueStub) -> Self {
        Self::new(stub.id, &stub.sha256)
    }

    /// Decodes the key of either row.
    pub(super) fn from_row(row: &[u8]) -> Option<Self> {
        let (id, digest) = row.get(1..)?.split_first_chunk()?;
        Some(Self(u64::from_be_bytes(*id), digest.try_into().ok()?))
    }

    pub(super) fn id(self) -> u64 {
        self.0
    }

    fn row(self, prefix: u8) -> [u8; Self::ROW_BYTES] {
        let mut row = [prefix; Self::ROW_BYTES];
        row[1..9].copy_from_slice(&self.0.to_be_bytes());
        row[9..].copy_from_slice(&self.1);
        row
    }
}

type Contents = (Vec<ValueKey>, Vec<BlobFile>);

/// An open database. Any thread may use it.
pub(super) struct Database {
    db: DB,
    pub(super) path: PathBuf,
    pub(super) memtable_bytes: u64,
    read_cached: ReadOptions,
    read_and_fill: ReadOptions,
    read_and_bypass: ReadOptions,
    /// Held while values are deleted or rewritten, so that a rewrite cannot bring a deleted value back.
    deleting: Mutex<()>,
    /// The length of the values that were deleted or repaired since the collector's last pass.
    pub(super) deleted_bytes: AtomicU64,
    /// Whether the disk is nearly full.
    pub(super) is_conserving: AtomicBool,
}

impl Database {
    /// Opens or creates the database.
    pub(super) fn open(path: &Path, cache_bytes: usize) -> Result<Self, ValueError> {
        let usage = DataVolume::containing(path).usage_or_unlimited();
        let memtable_bytes = usage.buffer_bytes(MEMTABLE_BYTES);
        // An LRU cache is split into shards that are too small for the largest values. An entry size of 0 makes
        // the cache's table grow on demand.
        let cache = Cache::new_hyper_clock_cache(cache_bytes.max(CACHE_MIN_BYTES), 0);
        let db = DB::open(&options(&cache, memtable_bytes), path).map_err(write_error)?;
        lictor_fs::sync_parent(path).map_err(write_error)?;
        let read_options = |tier, is_filling| {
            let mut options = ReadOptions::default();
            // The cache would keep a corrupt value that was read without verification.
            options.set_verify_checksums(true);
            options.set_read_tier(tier);
            options.fill_cache(is_filling);
            options
        };
        Ok(Self {
            db,
            path: path.to_owned(),
            memtable_bytes: memtable_bytes as u64,
            read_cached: read_options(ReadTier::BlockCache, false),
            read_and_fill: read_options(ReadTier::All, true),
            read_and_bypass: read_options(ReadTier::All, false),
            deleting: Mutex::default(),
            deleted_bytes: AtomicU64::new(0),
            is_conserving: AtomicBool::new(false),
        })
    }

    pub(super) fn put(&self, key: ValueKey, value: &[u8]) -> Result<(), ValueError> {
        self.write(|batch| {
            batch.put(key.row(INDEX_PREFIX), b"");
            batch.put(key.row(VALUE_PREFIX), value);
        })
    }

    fn write(&self, fill: impl Fn(&mut WriteBatch)) -> Result<(), ValueError> {
        let build = || {
            let mut batch = WriteBatch::default();
            fill(&mut batch);
            batch
        };
        write_stall::write_without_wal(&self.db, build).map_err(write_error)
    }

    pub(super) fn get_cached(&self, key: ValueKey) -> Option<Bytes> {
        let value = self.db.get_pinned_opt(key.row(VALUE_PREFIX), &self.read_cached);
        Some(Bytes::copy_from_slice(&value.ok()??))
    }

    /// Returns a value, or `None` if the database does not have its key.
    pub(super) fn get(&self, key: ValueKey, cache: CachePolicy) -> Result<Option<Bytes>, ValueError> {
        let options = match cache {
            CachePolicy::Fill => &self.read_and_fill,
            CachePolicy::Bypass => &self.read_and_bypass,
        };
        match self.db.get_pinned_opt(key.row(VALUE_PREFIX), options) {
            Ok(value) => Ok(value.as_deref().map(Bytes::copy_from_slice)),
            // A bad sector fails with EIO on every attempt, unlike a lack of file descriptors or memory.
            Err(error)
                if corruption::is_corruption(&error) || error.as_ref().contains("Input/output error") =>
            {
                let (id, path) = (key.id(), self.path.display());
                let cause = format!("value {id} in {path} is corrupt or missing: {error}");
                Err(ValueError::Corrupt(cause))
            }
            Err(error) => Err(ValueError::Read(error.into_string())),
        }
    }

    /// Deletes values with a total length of `len_bytes`.
    pub(super) fn delete(&self, keys: &[ValueKey], len_bytes: u64) -> Result<(), ValueError> {
        /// Keeps a batch well below the size of the memtable, even on a small disk.
        const BATCH_KEYS: usize = 1024;
        let _deleting = lock(&self.deleting);
        for keys in keys.chunks(BATCH_KEYS) {
            self.write(|batch| {
                for key in keys {
                    batch.delete(key.row(INDEX_PREFIX));
                    batch.delete(key.row(VALUE_PREFIX));
                }
            })?;
        }
        self.deleted_bytes.fetch_add(len_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Writes a value again unless it has been deleted, which turns its copy in a blob file into garbage.
    pub(super) fn rewrite(&self, key: ValueKey) -> Result<(), ValueError> {
        let value = self.get(key, CachePolicy::Bypass);
        if matches!(value, Ok(None)) {
            return Ok(());
        }
        let _deleting = lock(&self.deleting);
        let listed = self
            .db
            .get_pinned_opt(key.row(INDEX_PREFIX), &self.read_and_bypass);
        if listed
            .map_err(|error| ValueError::Read(error.into_string()))?
            .is_none()
        {
            return Ok(());
        }
        value?.map_or(Ok(()), |value| self.put(key, &value))
    }

    pub(super) fn flush(&self) -> Result<(), ValueError> {
        check_writable(&self.db).map_err(write_error)?;
        self.db.flush().map_err(write_error)
    }

    /// Merges all SST files. Only then does RocksDB count the blobs of deleted values as garbage, and delete the
    /// blob files that contain nothing else. No blob is read.
    pub(super) fn compact(&self) -> Result<(), ValueError> {
        self.flush()?;
        self.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        Ok(())
    }

    /// Flushes the memtable and ends all compactions.
    pub(super) fn shut_down(&self) {
        self.db.cancel_all_background_work(true);
    }

    /// Returns the blob files that have their full length. RocksDB does not notice a missing or truncated blob file until
    /// it reads from it.
    pub(super) fn complete_blob_files(&self) -> Vec<BlobFile> {
        let mut files = list_blob_files(&self.db);
        files.retain(|file| file.fault(&self.path).is_none());
        files
    }

    pub(super) fn blob_file_count(&self) -> u64 {
        self.property("rocksdb.num-blob-files")
    }

    pub(super) fn blob_bytes(&self) -> u64 {
        self.property("rocksdb.live-blob-file-size")
    }

    pub(super) fn garbage_bytes(&self) -> u64 {
        self.property("rocksdb.live-blob-file-garbage-size")
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.property("rocksdb.blob-cache-usage")
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.blob_bytes() + self.property("rocksdb.live-sst-files-size")
    }

    fn property(&self, name: &str) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

fn list_blob_files(db: &DB) -> Vec<BlobFile> {
    let description = db.property_value("rocksdb.sstables").ok().flatten();
    blob_files::parse(&description.unwrap_or_default())
}

/// Returns the sorted keys of all values and the blob files without modifying the database, or `None` if there is no
/// database.
pub(super) fn read_contents(path: &Path) -> Result<Option<Contents>, StoreError> {
    if !has_current(path)? {
        return Ok(None);
    }
    let store_error = |error| to_store_error(path, &error);
    let options = options(&Cache::new_lru_cache(0), MEMTABLE_BYTES);
    let db = DB::open_for_read_only(&options, path, false).map_err(store_error)?;
    let mut read = ReadOptions::default();
    read.fill_cache(false);
    read.set_iterate_upper_bound([INDEX_PREFIX + 1]);
    let mut rows = db.raw_iterator_opt(read);
    rows.seek([INDEX_PREFIX]);
    let mut keys = Vec::new();
    while let Some(row) = rows.key() {
        keys.extend(ValueKey::from_row(row));
        rows.next();
    }
    rows.status().map_err(store_error)?;
    Ok(Some((keys, list_blob_files(&db))))
}

fn options(cache: &Cache, memtable_bytes: usize) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    let mut options = base_options();
    options.set_block_based_table_factory(&table);
    // The SST files hold only keys and blob positions, which hardly compress.
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(memtable_bytes);
    options.set_enable_blob_files(true);
    options.set_min_blob_size(1);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(cache);
    // Leave the kernel's read-ahead on. Values that were written together are adjacent on disk, and lists and snapshots read
    // them in that order. Scattered reads do not trigger read-ahead, so they lose nothing.
    options.set_advise_random_on_open(false);
    // See `collector` for why RocksDB must not collect garbage itself.
    options.set_enable_blob_gc(false);
    // IDs ascend, so leveled compaction would move each tiny SST file down without ever merging it.
    options.set_compaction_style(DBCompactionStyle::Universal);
    options.set_level_zero_file_num_compaction_trigger(RUNS_MAX);
    write_stall::stop_at(&mut options, RUNS_STOP);
    // Otherwise the last reader of an obsolete file deletes it, and that may be an HTTP worker.
    options.set_avoid_unnecessary_blocking_io(true);
    options.set_max_manifest_file_size(memtable_bytes / 4);
    options.set_max_open_files(open_files_max());
    options.set_table_cache_num_shard_bits(2);
    options
}

/// Returns the number of files to keep open: half of the descriptors that the HTTP server leaves to the process.
fn open_files_max() -> i32 {
    const RANGE: (i32, i32) = (32, 16_384);
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    i32::try_from(limit / 16)
        .unwrap_or(i32::MAX)
        .clamp(RANGE.0, RANGE.1)
}

#[expect(clippy::needless_pass_by_value, reason = "passed directly to map_err")]
pub(super) fn write_error(error: impl ToString) -> ValueError {
    let text = error.to_string();
    if is_disk_full(&text) {
        return ValueError::DiskFull(text);
    }
    // Writes never read a blob, so an SST file or the manifest is corrupt, and RocksDB accepts no further write.
    if text.starts_with("Corruption") {
        corruption::report(&format!("the value store is corrupt: {text}"));
    }
    ValueError::Write(text)
}
