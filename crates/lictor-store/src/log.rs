//! The Raft log, stored in a dedicated RocksDB instance.
//!
//! | key | value |
//! |---|---|
//! | group (4 bytes), index (8 bytes) | a log entry, see [`LogEntry::encode`] |
//! | group (4 bytes), `ff`, `m` | the sync marker: the hard state and the highest index known to be synced |
//! | group (4 bytes), `ff`, `t` | the index and term of the last compacted entry (8 bytes each) |
//!
//! Integers are big-endian. The group is always 0. It is part of the key so that several Raft groups could
//! share the database later.
//!
//! # Crash safety
//!
//! * Each list of tasks becomes one `WriteBatch`, which is one WAL record. After a crash, a batch is either
//!   complete or absent.
//! * RocksDB replays the WAL up to the first incomplete record (`kPointInTimeRecovery`), so the recovered log
//!   is always a prefix of the written log. A synced batch survives unless the disk loses it.
//! * Entries need no checksums of their own. RocksDB stores a CRC-32C for every WAL fragment and SST block,
//!   and verifies it on read.
//! * Replay stops at a torn write and at corruption of synced data alike. Sync markers distinguish the two.
//!   Each batch records the index that was durable before the batch was written, and the `wal` module scans
//!   for markers past the point where replay stopped. If one names an index that the recovered log lacks,
//!   synced entries were lost: [`RecoveredLog::synced_through`] exceeds [`RecoveredLog::last`], and opening the log
//!   fails. Invalid data after the last marker is a torn write and is truncated, so a power failure never
//!   prevents a restart.
//! * A file that loses its end loses the markers too. [`lictor_raft::LogWatermark`] detects that.
//!
//! # RocksDB settings
//!
//! WAL files are recycled, and the first ones are preallocated when the log is opened, so that `fdatasync`
//! does not have to commit a new file size. RocksDB disables recycling in the recovery modes that reject a
//! torn write. It also truncates a retired file to the length last used, so a recycled file can grow again.
//!
//! At moderate write rates, entries are compacted before the memtable is flushed, so they are written only
//! once, to the WAL.

pub(crate) mod salvage;
mod wal;

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_proto::{LogIndex, Term};
use lictor_raft::{
    DecodeError, EntryKind, LogEntry, LogError, LogPosition, LogReader, LogStore, LogTask, LogWriter,
    RecoveredLog, SyncMark,
};
use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;
use rocksdb::{BlockBasedOptions, Cache, DB, DBRecoveryMode, Options, ReadOptions, WriteBatch, WriteOptions};

use crate::volume::DataVolume;
use crate::{base_options, corruption, write_stall};

const GROUP: u32 = 0;
/// The number of retired WAL files to keep for recycling.
const WAL_FILES_RECYCLED: usize = 4;
/// The number of WAL files to preallocate: the active file, and the one that takes over while the memtable is
/// flushed.
const WAL_FILES_PREALLOCATED: usize = 2;
/// How long a write is retried while the disk is full. RocksDB tries to resume every 5 seconds.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(20);
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The length of an entry's key in bytes.
const ENTRY_KEY_BYTES: usize = 12;
/// The first byte after the group in metadata keys. No index starts with this byte, so metadata sorts after
/// all entries.
const META_PREFIX: u8 = 0xff;

/// Memory and preallocation settings for the log's database. The sizes of the memtable and the WAL files are
/// reduced on a small disk.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// The size of the memtable, which buffers entries before they are flushed to an SST file. A WAL file
    /// grows to about the same size.
    pub write_buffer_bytes: usize,
    /// The size of the SST block cache. It can be small, because entries are only read at startup or for a
    /// lagging follower.
    pub block_cache_bytes: usize,
    /// The size to which the first WAL files are preallocated; later files are recycled. Syncing a growing
    /// file also commits its new length, which doubles the disk I/O. Preallocation is skipped unless twice
    /// the required space is free.
    pub preallocated_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            write_buffer_bytes: 8 << 20,
            block_cache_bytes: 1 << 20,
            // Slightly larger than the memtable, because a WAL file is used until the memtable is full.
            // The tests start thousands of servers from a debug build, and few of those fill a file.
            preallocated_bytes: if cfg!(debug_assertions) { 1 << 20 } else { 9 << 20 },
        }
    }
}

/// An open Raft log in RocksDB.
pub struct RocksLog {
    db: Arc<DB>,
    recovered: RecoveredLog,
}

/// The read half of a [`RocksLog`].
#[derive(Clone)]
pub struct RocksReader {
    db: Arc<DB>,
}

/// The write half of a [`RocksLog`].
pub struct RocksWriter {
    db: Arc<DB>,
    mark: SyncMark,
    truncated: LogPosition,
    last: LogIndex,
    /// The index of the last entry known to be durable.
    synced: LogIndex,
    synced_write: WriteOptions,
    plain_write: WriteOptions,
    /// A reusable buffer for encoding one entry.
    value: Vec<u8>,
}

impl RocksLog {
    /// Opens the log in the directory `path`, creating it if necessary. `known_index` is an index that the
    /// log must have reached according to another source, such as the checkpoint, or 0 if there is none.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Io`] if the directory cannot be used, and [`LogError::Corrupt`] if the log is
    /// invalid or has lost synced entries. A corrupt log is left unmodified.
    pub fn open(path: &Path, options: LogOptions, known_index: LogIndex) -> Result<Self, LogError> {
        if Self::exists(path)? {
            // Opening for writing truncates unreadable data and deletes the replayed WAL files. Check for
            // corruption in read-only mode first, so that the evidence is preserved.
            Self::open_read_only(path, known_index)?;
        }
        Self::open_verified(path, options)
    }

    /// Like [`Self::open`], for a log that [`crate::DataDir::verify_state`] has already checked.
    pub fn open_verified(path: &Path, options: LogOptions) -> Result<Self, LogError> {
        let usage = DataVolume::containing(path).usage_or_unlimited();
        let options = LogOptions {
            write_buffer_bytes: usage.buffer_bytes(options.write_buffer_bytes),
            preallocated_bytes: usage.buffer_bytes(options.preallocated_bytes),
            ..options
        };
        let db = DB::open(&database_options(options), path)
            .map_err(|error| log_error("failed to open the Raft log database", error))?;
        let recovered = recover(&db)?;
        if usage.spare_bytes() >= (2 * WAL_FILES_PREALLOCATED * options.preallocated_bytes) as u64 {
            preallocate_wal_files(&db, options.preallocated_bytes)?;
        } else {
            tracing::warn!("not enough free disk space to preallocate Raft log files; writes will be slower");
        }
        Ok(Self {
            db: Arc::new(db),
            recovered,
        })
    }
}

impl RocksLog {
    /// Returns whether the directory `path` contains a log. Fails if it contains only a part of one.
    pub(crate) fn exists(path: &Path) -> Result<bool, LogError> {
        let has_current = path.join("CURRENT").exists();
        if !has_current && wal::files(path).is_ok_and(|files| !files.is_empty()) {
            return Err(LogError::Corrupt(format!(
                "the file CURRENT in {} is missing",
                path.display()
            )));
        }
        Ok(has_current)
    }

    /// Opens the log in the directory `path` read-only, and reads every entry. Fails if one is unreadable or if
    /// synced entries were lost. See [`Self::open`] for `known_index`.
    pub(crate) fn open_read_only(path: &Path, known_index: LogIndex) -> Result<Self, LogError> {
        let log = open_and_check_end(path, &read_sync_markers(path)?, known_index)?;
        log.for_each_entry(LogIndex(0), drop)?;
        Ok(log)
    }

    /// Returns the durable term at the time the log was opened.
    pub(crate) fn term(&self) -> Term {
        self.recovered.hard_state.term
    }

    /// Returns the position of the last entry at the time the log was opened.
    pub(crate) fn last(&self) -> LogPosition {
        self.recovered.last
    }

    /// Returns all membership change entries after index `after`.
    pub(crate) fn membership_changes(&self, after: LogIndex) -> Result<Vec<LogEntry>, LogError> {
        let mut changes = Vec::new();
        self.for_each_entry(after, |entry| {
            changes.extend((entry.kind != EntryKind::Normal).then_some(entry));
        })?;
        Ok(changes)
    }

    /// Passes each entry after index `after` to `visit`.
    fn for_each_entry(&self, after: LogIndex, mut visit: impl FnMut(LogEntry)) -> Result<(), LogError> {
        /// The maximum number of bytes to read per batch.
        const BATCH_BYTES: u64 = 8 << 20;
        let db = Arc::clone(&self.db);
        let reader = RocksReader { db };
        let (mut next, end) = (
            after.max(self.recovered.truncated.index).0 + 1,
            self.last().index.0 + 1,
        );
        while next < end {
            for entry in reader.entries(LogIndex(next), LogIndex(end), BATCH_BYTES)? {
                next = entry.index.0 + 1;
                visit(entry);
            }
        }
        Ok(())
    }

    /// Durably replaces all membership changes after index `after` with no-op entries.
    pub(crate) fn discard_membership_changes(&self, after: LogIndex) -> Result<(), LogError> {
        let mut batch = WriteBatch::default();
        for entry in self.membership_changes(after)? {
            let mut value = Vec::new();
            let noop = LogEntry {
                kind: EntryKind::Normal,
                data: Bytes::new(),
                ..entry
            };
            noop.encode(&mut value);
            batch.put(entry_key(entry.index), value);
        }
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let written = self.db.write_opt(batch, &synced);
        written.map_err(|error| log_error("failed to overwrite membership change entries", error))
    }
}

fn read_sync_markers(path: &Path) -> Result<Vec<wal::WalMarker>, LogError> {
    wal::sync_markers(path, &meta_key(b'm')).map_err(|source| LogError::Io {
        operation: "failed to read the WAL files",
        source: Box::new(source),
    })
}

/// Opens the log read-only, and fails if synced entries were lost.
fn open_and_check_end(
    path: &Path,
    sync_markers: &[wal::WalMarker],
    known_index: LogIndex,
) -> Result<RocksLog, LogError> {
    let options = database_options(LogOptions::default());
    let db = DB::open_for_read_only(&options, path, false)
        .map_err(|error| log_error("failed to open the Raft log database read-only", error))?;
    // Treat a used database without WAL files as corrupt. RocksDB creates the next WAL file before it deletes
    // the previous one, so one must exist, but RocksDB itself does not detect that all are missing.
    if db.latest_sequence_number() > 0 && wal::files(path).is_ok_and(|files| files.is_empty()) {
        return Err(LogError::Corrupt(format!(
            "the *.log files in {} are missing. They hold the newest Raft log entries, not log \
             messages",
            path.display()
        )));
    }
    let recovered = recover_with_markers(&db, sync_markers)?;
    ensure_no_lost_entries(path, &recovered, known_index)?;
    let db = Arc::new(db);
    Ok(RocksLog { db, recovered })
}

/// Preallocates WAL files of `bytes` bytes each for RocksDB to recycle. Each flush retires one file, and the
/// second flush reuses the first file. The filler is log-only data, which replay skips.
fn preallocate_wal_files(db: &DB, bytes: usize) -> Result<(), LogError> {
    /// The size of each filler write: one page. The write size determines the folio size in the page cache,
    /// and a sync writes back a whole folio even if only a few bytes changed, so small writes keep later
    /// syncs cheap.
    const CHUNK_BYTES: usize = 4 << 10;
    if bytes == 0 {
        return Ok(());
    }
    let log_error = |error| log_error("failed to preallocate WAL files", error);
    let key = meta_key(b'f');
    let filler = vec![0x5a; CHUNK_BYTES];
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    for _ in 0..WAL_FILES_PREALLOCATED {
        for _ in 0..bytes.div_ceil(CHUNK_BYTES) {
            let mut batch = WriteBatch::default();
            batch.put_log_data(&filler);
            db.write(batch).map_err(log_error)?;
        }
        // Write one key first, because flushing an empty memtable does not retire the WAL file.
        db.delete_opt(key, &synced).map_err(log_error)?;
        db.flush().map_err(log_error)?;
    }
    Ok(())
}

/// Reads the log's metadata after RocksDB has replayed its WAL. Each write batch records the highest index
/// that was already synced (a sync marker). Markers past the point where replay stopped also count, so that
/// the caller can detect lost entries.
fn recover_with_markers(db: &DB, sync_markers: &[wal::WalMarker]) -> Result<RecoveredLog, LogError> {
    let mut recovered = recover(db)?;
    let replayed = db.latest_sequence_number();
    let unreplayed = sync_markers.iter().filter(|mark| mark.sequence > replayed);
    let marked_index = unreplayed.map(|mark| mark.mark.synced_through).max();
    recovered.synced_through = recovered.synced_through.max(marked_index.unwrap_or_default());
    Ok(recovered)
}

fn ensure_no_lost_entries(path: &Path, found: &RecoveredLog, known_index: LogIndex) -> Result<(), LogError> {
    let (last, reached) = (found.last.index, found.synced_through.max(known_index));
    if last >= reached {
        return Ok(());
    }
    Err(LogError::Corrupt(format!(
        "{} is readable only up to entry {last}, but entries up to {reached} were acknowledged",
        path.display()
    )))
}

impl LogStore for RocksLog {
    type Reader = RocksReader;
    type Writer = RocksWriter;

    fn split(self) -> (RecoveredLog, RocksReader, RocksWriter) {
        let RecoveredLog {
            hard_state,
            truncated,
            last,
            synced_through,
        } = self.recovered;
        let mut synced_write = write_stall::write_options();
        synced_write.set_sync(true);
        let writer = RocksWriter {
            db: Arc::clone(&self.db),
            mark: SyncMark {
                hard_state,
                synced_through,
            },
            truncated,
            last: last.index,
            // RocksDB flushes the entries that it recovers from the WAL, so they are all durable.
            synced: last.index,
            synced_write,
            plain_write: write_stall::write_options(),
            value: Vec::new(),
        };
        (self.recovered, RocksReader { db: self.db }, writer)
    }
}

impl LogReader for RocksReader {
    fn entries(&self, low: LogIndex, high: LogIndex, max_bytes: u64) -> Result<Vec<LogEntry>, LogError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(entry_key(high));
        let mut rows = self.db.raw_iterator_opt(options);
        rows.seek(entry_key(low));
        let mut remaining_bytes = max_bytes;
        let mut found = Vec::new();
        for index in low.0..high.0 {
            let index = LogIndex(index);
            let row = rows.item().filter(|(key, _)| *key == entry_key(index));
            let Some((_, value)) = row else {
                rows.status()
                    .map_err(|error| read_error("failed to read Raft log entries", error))?;
                return Err(missing_entry(index));
            };
            let entry = LogEntry::decode(index, value).map_err(|error| undecodable_entry(index, error))?;
            let size = entry.data.len() as u64;
            if !found.is_empty() && size > remaining_bytes {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(size);
            found.push(entry);
            rows.next();
        }
        Ok(found)
    }

    fn term(&self, index: LogIndex) -> Result<Term, LogError> {
        let value = self
            .db
            .get_pinned(entry_key(index))
            .map_err(|error| read_error("failed to read the term of a Raft log entry", error))?;
        let value = value.ok_or_else(|| missing_entry(index))?;
        LogEntry::decode_term(&value).map_err(|error| undecodable_entry(index, error))
    }

    fn stored_bytes(&self, low: LogIndex, high: LogIndex) -> u64 {
        flushed_bytes(&self.db, low, high)
    }
}

impl LogWriter for RocksWriter {
    fn append(&mut self, tasks: &[LogTask]) -> Result<(), LogError> {
        self.retry_while_disk_full(|writer| writer.try_append(tasks))
    }

    fn compact(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.retry_while_disk_full(|writer| writer.try_compact(to))
    }

    fn reset(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.retry_while_disk_full(|writer| writer.try_reset(to))
    }

    fn reclaim_space(&mut self, workspace_bytes: u64) -> Result<(), LogError> {
        let buffered = self.db.property_int_value(CUR_SIZE_ALL_MEM_TABLES);
        let buffered =
            buffered.map_err(|error| log_error("failed to read the size of the memtable", error))?;
        if buffered.unwrap_or(0) > workspace_bytes {
            return Ok(());
        }
        let live_bytes = || {
            flushed_bytes(
                &self.db,
                LogIndex(self.truncated.index.0 + 1),
                LogIndex(self.last.0 + 1),
            )
        };
        let flushed_before = live_bytes();
        // The range deletions must reach an SST file before a compaction can drop the entries that they cover.
        let flushed = self.db.flush();
        flushed.map_err(|error| log_error("failed to flush the memtable", error))?;
        // The compaction copies all live entries, and the flush has used some of the workspace.
        let live = live_bytes();
        if live + live.saturating_sub(flushed_before) <= workspace_bytes {
            self.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }
}

impl RocksWriter {
    /// Repeats `write` while it fails for lack of space, which the server frees by releasing its ballast file.
    ///
    /// Unlike a failed fsync of a plain file, this is safe: RocksDB rejects all writes after such an error until it
    /// has flushed its memtables and started a new WAL file, so no later write depends on the failed one.
    fn retry_while_disk_full(
        &mut self,
        write: impl Fn(&mut Self) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let before = (self.mark, self.truncated, self.last, self.synced);
        let mut deadline = None;
        loop {
            let result = write_stall::retry(|| {
                (self.mark, self.truncated, self.last, self.synced) = before;
                write(self)
            });
            let is_full = matches!(&result, Err(LogError::Io { source, .. }) if source.to_string().contains("No space left"));
            if !is_full {
                return result;
            }
            let deadline = deadline.get_or_insert_with(|| {
                tracing::warn!("failed to write the Raft log because the disk is full; will retry");
                Instant::now() + DISK_FULL_TIMEOUT
            });
            if Instant::now() >= *deadline {
                return result;
            }
            std::thread::sleep(DISK_FULL_RETRY_DELAY);
        }
    }

    fn try_append(&mut self, tasks: &[LogTask]) -> Result<(), LogError> {
        let sync = tasks.iter().any(|task| task.must_sync);
        let hard_state = tasks.iter().rev().find_map(|task| task.hard_state);
        if let Some(first) = tasks
            .iter()
            .filter_map(|task| task.entries.first())
            .map(|entry| entry.index)
            .min()
        {
            self.synced = self.synced.min(LogIndex(first.0 - 1));
        }
        let mut batch = WriteBatch::default();
        if sync || hard_state.is_some() {
            let hard_state = hard_state.unwrap_or(self.mark.hard_state);
            self.mark = SyncMark {
                hard_state,
                synced_through: self.synced,
            };
            // The sync marker (the hard state and the highest synced index) goes first in the batch, so that
            // the corruption check at startup finds it in the WAL without reading the whole record.
            batch.put(meta_key(b'm'), self.mark.encode());
        }
        for entry in tasks.iter().flat_map(|task| &task.entries) {
            if entry.index <= self.last {
                batch.delete_range(entry_key(entry.index), entry_key(LogIndex(self.last.0 + 1)));
            }
            self.last = entry.index;
            self.value.clear();
            entry.encode(&mut self.value);
            batch.put(entry_key(entry.index), &self.value);
        }
        if batch.is_empty() {
            return Ok(());
        }
        self.write(batch, sync, "failed to append entries")?;
        if sync {
            self.synced = self.last;
        }
        Ok(())
    }

    fn try_compact(&mut self, to: LogPosition) -> Result<(), LogError> {
        if to.index <= self.truncated.index {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        let after = |index: LogIndex| entry_key(LogIndex(index.0 + 1));
        batch.delete_range(after(self.truncated.index), after(to.index));
        batch.put(meta_key(b't'), encode_position(to));
        self.truncated = to;
        self.write(batch, false, "failed to compact the log")
    }

    fn try_reset(&mut self, to: LogPosition) -> Result<(), LogError> {
        let mut batch = WriteBatch::default();
        self.mark.synced_through = LogIndex(0);
        batch.put(meta_key(b'm'), self.mark.encode());
        batch.delete_range(entry_key(LogIndex(0)).as_slice(), meta_key(0).as_slice());
        batch.put(meta_key(b't'), encode_position(to));
        (self.truncated, self.last) = (to, to.index);
        self.write(batch, true, "failed to reset the log")?;
        self.synced = to.index;
        Ok(())
    }

    fn write(&self, batch: WriteBatch, sync: bool, operation: &'static str) -> Result<(), LogError> {
        let options = if sync {
            &self.synced_write
        } else {
            &self.plain_write
        };
        self.db
            .write_opt(batch, options)
            .map_err(|error| log_error(operation, error))
    }
}

/// Estimates the size of the entries in `low..high` that are in SST files.
fn flushed_bytes(db: &DB, low: LogIndex, high: LogIndex) -> u64 {
    let (low, high) = (entry_key(low), entry_key(high));
    db.get_approximate_sizes(&[rocksdb::Range::new(&low, &high)])
        .iter()
        .sum()
}

fn database_options(log: LogOptions) -> Options {
    let mut options = base_options();
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_recycle_log_file_num(WAL_FILES_RECYCLED);
    // Record completed WAL files and their synced sizes in the manifest, so that a missing or truncated file
    // is detected.
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_write_buffer_size(log.write_buffer_bytes);
    options.set_max_write_buffer_number(3);
    // Only one thread writes at a time.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_max_open_files(64);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(log.block_cache_bytes));
    // Bloom filters would only waste memory, because every key that is looked up exists.
    options.set_block_based_table_factory(&table);
    options
}

fn recover(db: &DB) -> Result<RecoveredLog, LogError> {
    let read = |key| {
        db.get(key)
            .map_err(|error| log_error("failed to read the log metadata", error))
    };
    let mark = read(meta_key(b'm'))?;
    let mark = mark.map_or(Ok(SyncMark::default()), |bytes| SyncMark::decode(&bytes));
    let mark = mark.map_err(|error| {
        LogError::Corrupt(format!(
            "failed to decode the Raft log's sync marker (term, vote, commit index and last fsynced index): \
     {error}"
        ))
    })?;
    let truncated = read(meta_key(b't'))?.map_or(Ok(LogPosition::ZERO), |bytes| decode_position(&bytes))?;

    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(entry_key(LogIndex(0)));
    options.set_iterate_upper_bound(meta_key(0));
    let mut rows = db.raw_iterator_opt(options);
    rows.seek_to_first();
    let first = rows.key().map(decode_index).transpose()?;
    rows.seek_to_last();
    let last = match rows.item() {
        Some((key, value)) => {
            let index = decode_index(key)?;
            let term = LogEntry::decode_term(value).map_err(|error| undecodable_entry(index, error))?;
            LogPosition { index, term }
        }
        None => truncated,
    };
    rows.status()
        .map_err(|error| log_error("failed to read the first and last entries of the Raft log", error))?;
    if first.is_some_and(|first| first.0 != truncated.index.0 + 1) {
        return Err(missing_entry(LogIndex(truncated.index.0 + 1)));
    }
    Ok(RecoveredLog {
        hard_state: mark.hard_state,
        truncated,
        last,
        synced_through: mark.synced_through,
    })
}

fn entry_key(index: LogIndex) -> [u8; ENTRY_KEY_BYTES] {
    let mut key = [0; ENTRY_KEY_BYTES];
    key[..4].copy_from_slice(&GROUP.to_be_bytes());
    key[4..].copy_from_slice(&index.0.to_be_bytes());
    key
}

fn meta_key(kind: u8) -> [u8; 6] {
    let [a, b, c, d] = GROUP.to_be_bytes();
    [a, b, c, d, META_PREFIX, kind]
}

fn decode_index(key: &[u8]) -> Result<LogIndex, LogError> {
    let index = key
        .get(4..)
        .and_then(|index| index.try_into().ok())
        .map(u64::from_be_bytes);
    index.map(LogIndex).ok_or_else(|| {
        LogError::Corrupt(format!(
            "the database key of a Raft log entry has an invalid length of {} bytes",
            key.len()
        ))
    })
}

fn encode_position(position: LogPosition) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&position.index.0.to_be_bytes());
    bytes[8..].copy_from_slice(&position.term.0.to_be_bytes());
    bytes
}

fn decode_position(bytes: &[u8]) -> Result<LogPosition, LogError> {
    let word = |range| {
        bytes
            .get(range)
            .and_then(|word: &[u8]| word.try_into().ok())
            .map(u64::from_be_bytes)
    };
    match (word(0..8), word(8..16), bytes.len()) {
        (Some(index), Some(term), 16) => Ok(LogPosition::new(index, term)),
        _ => Err(LogError::Corrupt(format!(
            "the stored index and term of the last compacted Raft log entry have an invalid length \
             of {} bytes",
            bytes.len()
        ))),
    }
}

fn log_error(operation: &'static str, error: rocksdb::Error) -> LogError {
    if corruption::is_corruption(&error) {
        return corrupt(format!("{operation}: {error}"));
    }
    LogError::Io {
        operation,
        source: Box::new(error),
    }
}

/// Like [`log_error`], but also treats a block that the disk cannot read as corrupt.
fn read_error(operation: &'static str, error: rocksdb::Error) -> LogError {
    if error.as_ref().contains("Input/output error") {
        return corrupt(format!("{operation}: {error}"));
    }
    log_error(operation, error)
}

fn corrupt(detail: String) -> LogError {
    let error = LogError::Corrupt(detail);
    corruption::report(&error.to_string());
    error
}

/// Does not report corruption to the handler, because a backup stream may request compacted entries.
fn missing_entry(index: LogIndex) -> LogError {
    LogError::Corrupt(format!("log entry {index} is missing"))
}

fn undecodable_entry(index: LogIndex, error: DecodeError) -> LogError {
    corrupt(format!("failed to decode Raft log entry {index}: {error}"))
}
