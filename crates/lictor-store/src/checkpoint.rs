//! The checkpoint: a durable copy of the state in RocksDB, with one column family per table, no WAL and
//! atomic flushes.
//!
//! The Raft log already holds every command, so a WAL would be redundant. The checkpoint is only read at
//! startup, when the entire state is loaded into memory.
//!
//! Rows are written in the same batch as the applied index, and all column families are flushed atomically.
//! After a crash, the checkpoint therefore matches exactly one applied index (test
//! `crash_leaves_a_consistent_applied_index`). Log replay resumes right after that index, so no command is
//! applied twice.

mod directory_switch;
mod load;
mod open;
mod reclaim;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use lictor_core::{CheckpointError, CheckpointStore, DiskUsage, Volume, WriteSet};
use lictor_proto::LogIndex;
use lictor_proto::v1::MetaRow;
use lictor_state::{RowWrite, State, Table, TableRow, ValueLoader, ValueStore, prefix_end};
use prost::Message;
use rocksdb::{BoundColumnFamily, DBWithThreadMode, FlushOptions, MultiThreaded, WriteBatch};

pub(crate) use self::open::{has_current, to_store_error};
use crate::values::Inventory;
use crate::volume::DataVolume;
use crate::{FORMAT, RocksValueStore, StoreError, ValueOptions, check_writable, corruption, write_stall};

type Db = DBWithThreadMode<MultiThreaded>;

/// The size of each write batch when a complete state is installed.
const INSTALL_BATCH_BYTES: usize = 1 << 20;

/// The checkpoint store: keeps the on-disk copy of the state machine in RocksDB. The checkpoint thread owns
/// this store.
pub struct StateStore {
    db: Db,
    /// The path of the initial checkpoint directory, from which later directory names are derived. See
    /// [`directory_switch`].
    base_path: PathBuf,
    /// The path of the current checkpoint directory.
    path: PathBuf,
    memtables_bytes: usize,
    meta: MetaRow,
    /// The last value passed to [`CheckpointStore::conserve_space`]. `None` after an existing checkpoint was
    /// opened, while compaction is suspended until the free space is known.
    is_conserving: Option<bool>,
    /// Shared with the checkpoint that replaces this one.
    values: Arc<OwnedValueStore>,
    /// Whether the files still contain large values from a time when the threshold was higher. The checkpoint
    /// thread replaces them with stubs before its first flush.
    has_inline_values: bool,
}

/// Closes the value store together with the checkpoint, because rows may refer to the store until the process exits.
struct OwnedValueStore(Arc<RocksValueStore>);

impl OwnedValueStore {
    fn shared(&self) -> Arc<dyn ValueStore> {
        Arc::<RocksValueStore>::clone(&self.0)
    }
}

impl Drop for OwnedValueStore {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A checkpoint that was read without modifying any file.
pub(crate) struct LoadedCheckpoint {
    base_path: PathBuf,
    /// `None` if there is no checkpoint, or if it was never flushed.
    pub(crate) meta: Option<MetaRow>,
    state: State,
    values: OwnedValueStore,
    inventory: Inventory,
}

impl LoadedCheckpoint {
    /// Opens the checkpoint for writing, which modifies its files.
    pub(crate) fn open(self) -> Result<(StateStore, OpenedState), StoreError> {
        StateStore::open_loaded(self, open::MEMTABLES_BYTES)
    }
}

/// The data that [`StateStore::open`] loaded from the checkpoint.
#[derive(Debug)]
pub struct OpenedState {
    /// The state as of the last flush; empty in a new directory.
    pub state: State,
    /// The encoded membership as of the last flush; `None` if none has been stored yet.
    pub members: Option<Vec<u8>>,
    /// Whether the state at the applied index was installed from a snapshot instead of built by applying
    /// entries.
    pub is_installed: bool,
}

impl StateStore {
    /// Opens or creates the checkpoint store and loads the state, with [`ValueOptions::OFFLINE`].
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Io`] if the files cannot be accessed, [`StoreError::Corrupt`] if they are
    /// invalid, and [`StoreError::UnsupportedFormat`] or [`StoreError::NewerVersion`] if an incompatible
    /// build wrote them.
    pub fn open(path: &Path) -> Result<(Self, OpenedState), StoreError> {
        Self::open_with(path, open::MEMTABLES_BYTES)
    }

    /// Verifies all rows without modifying the checkpoint, and returns its meta row and a description of any
    /// values that are missing. Returns `None` if there is no checkpoint.
    pub(crate) fn inspect(base_path: &Path) -> Result<Option<(MetaRow, Option<String>)>, StoreError> {
        let loaded = Self::read(base_path, ValueOptions::OFFLINE)?;
        Ok(loaded
            .meta
            .map(|meta| (meta, loaded.values.0.fault(&loaded.inventory))))
    }

    /// Loads the checkpoint and compares its stubs with the value store, without modifying either.
    pub(crate) fn read(base_path: &Path, options: ValueOptions) -> Result<LoadedCheckpoint, StoreError> {
        let values = RocksValueStore::new(base_path.with_file_name("values"), options);
        let values = OwnedValueStore(Arc::new(values));
        let loader = ValueLoader::for_checkpoint(values.shared());
        let (meta, state) = Self::read_rows(base_path, &loader)?.unzip();
        Ok(LoadedCheckpoint {
            base_path: base_path.to_owned(),
            meta,
            state: state.unwrap_or_default(),
            inventory: values.0.inspect(&loader.stubs())?,
            values,
        })
    }

    /// Returns `None` if there is no checkpoint, or if it was never flushed.
    fn read_rows(base_path: &Path, values: &ValueLoader) -> Result<Option<(MetaRow, State)>, StoreError> {
        let path = directory_switch::resolve(base_path)?;
        if !open::has_current(&path)? {
            return Ok(None);
        }
        let db = open::open_read_only(&path)?;
        // A database whose creation was interrupted lacks some of its tables.
        if db.live_files().is_ok_and(|files| files.is_empty()) {
            return Ok(None);
        }
        load::load(&db, &path, values).map(Some)
    }

    /// Returns the meta row if it is readable, even if other rows are corrupt.
    pub(crate) fn read_meta(base_path: &Path) -> Option<MetaRow> {
        let db = open::open_read_only(&directory_switch::resolve(base_path).ok()?).ok()?;
        let row = db.get_cf(&db.cf_handle(Table::Meta.name())?, b"").ok()??;
        MetaRow::decode(&row[..]).ok()
    }

    fn open_with(base_path: &Path, memtables_bytes: usize) -> Result<(Self, OpenedState), StoreError> {
        Self::open_loaded(Self::read(base_path, ValueOptions::OFFLINE)?, memtables_bytes)
    }

    fn open_loaded(
        loaded: LoadedCheckpoint,
        memtables_bytes: usize,
    ) -> Result<(Self, OpenedState), StoreError> {
        let base_path = loaded.base_path.as_path();
        let path = &directory_switch::resolve_and_clean_up(base_path)?;
        let volume = DataVolume::containing(base_path);
        let memtables_bytes = volume.usage_or_unlimited().buffer_bytes(memtables_bytes);
        if let Err(error) = volume.prepare_for_open() {
            tracing::warn!(%error, "failed to check the free disk space before opening the checkpoint");
        }
        let (db, existed) = open::open(path, memtables_bytes)?;
        loaded.values.0.open(&loaded.inventory)?;
        let (meta, state) = (loaded.meta.unwrap_or_default(), loaded.state);
        let members = (!meta.conf_state.is_empty()).then(|| meta.conf_state.to_vec());
        let is_installed = meta.installed_index != 0 && meta.installed_index == meta.applied_index;
        let store = Self {
            db,
            base_path: base_path.to_owned(),
            path: path.clone(),
            memtables_bytes,
            meta,
            is_conserving: (!existed).then_some(false),
            values: Arc::new(loaded.values),
            has_inline_values: state.large_value_bytes() > 0
                && state.large_values().any(|value| value.stub().is_none()),
        };
        let opened = OpenedState {
            state,
            members,
            is_installed,
        };
        Ok((store, opened))
    }

    /// Returns the store for large values.
    pub fn values(&self) -> &Arc<RocksValueStore> {
        &self.values.0
    }

    /// Durably records the initial membership of a new cluster.
    pub fn bootstrap(&mut self, state: &State, members: Vec<u8>) -> Result<(), CheckpointError> {
        self.write(&WriteSet {
            meta: state.meta(),
            members: Some(members),
            writes: Vec::new(),
        })?;
        self.flush().map(drop)
    }

    /// Writes a complete new checkpoint next to the current one, without making it the current checkpoint
    /// yet.
    fn write_new_checkpoint(&self, state: &State, members: Option<&[u8]>) -> Result<Self, CheckpointError> {
        let path = directory_switch::next_dir(&self.base_path, &self.path);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(from_io_error(&error)),
            _ => {}
        }
        let (db, _) =
            open::open(&path, self.memtables_bytes).map_err(|error| from_error_text(&error.to_string()))?;
        let mut meta = state.meta();
        meta.format = FORMAT;
        meta.installed_index = meta.applied_index;
        meta.conf_state = match members {
            Some(members) => Bytes::copy_from_slice(members),
            None => self.meta.conf_state.clone(),
        };
        let mut checkpoint = Self {
            db,
            base_path: self.base_path.clone(),
            path,
            memtables_bytes: self.memtables_bytes,
            meta,
            is_conserving: Some(false),
            values: Arc::clone(&self.values),
            has_inline_values: false,
        };
        checkpoint.write_all_rows(state)?;
        checkpoint.flush()?;
        Ok(checkpoint)
    }

    /// Writes all rows, followed by the meta row with the applied index.
    fn write_all_rows(&mut self, state: &State) -> Result<(), CheckpointError> {
        let mut batch = WriteBatch::default();
        let mut column = self.column(Table::Kv)?;
        let mut table = Table::Kv;
        for row in state.dump() {
            if row.table() != table {
                table = row.table();
                column = self.column(table)?;
            }
            batch.put_cf(&column, row.key_bytes(), row.value_bytes());
            if batch.size_in_bytes() >= INSTALL_BATCH_BYTES {
                self.write_batch(&batch)?;
                batch.clear();
            }
        }
        batch.put_cf(&self.column(Table::Meta)?, b"", self.meta.encode_to_vec());
        self.write_batch(&batch)
    }

    fn write_batch(&self, batch: &WriteBatch) -> Result<(), CheckpointError> {
        write_stall::write_without_wal(&self.db, || WriteBatch::from_data(batch.data()))
            .map_err(from_rocksdb_error)
    }

    fn column(&self, table: Table) -> Result<Arc<BoundColumnFamily<'_>>, CheckpointError> {
        let missing =
            || CheckpointError::Failed(format!("table {} is missing from the checkpoint", table.name()));
        self.db.cf_handle(table.name()).ok_or_else(missing)
    }
}

impl CheckpointStore for StateStore {
    fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
        let mut meta = set.meta.clone();
        meta.format = FORMAT;
        meta.conf_state = match &set.members {
            Some(members) => members.clone().into(),
            None => self.meta.conf_state.clone(),
        };
        meta.installed_index = self.meta.installed_index;
        let mut batch = WriteBatch::default();
        let (mut table, mut column) = (Table::Kv, self.column(Table::Kv)?);
        let writes = sort_and_deduplicate(&set.writes);
        for (at, write) in writes.iter().enumerate() {
            if write.table() != table {
                table = write.table();
                column = self.column(table)?;
            }
            let column = &column;
            match write {
                RowWrite::Put(row) => batch.put_cf(column, row.key_bytes(), row.value_bytes()),
                RowWrite::Delete(_, key) => batch.delete_cf(column, key),
                RowWrite::DeletePrefix(_, prefix) => {
                    let end = prefix_end(prefix).unwrap_or_else(|| {
                        let put_before = writes[..at].iter().filter_map(|write| match write {
                            RowWrite::Put(row) if row.table() == table => Some(row.key_bytes()),
                            _ => None,
                        });
                        key_after_last_row(&self.db, column, put_before.max())
                    });
                    if *prefix < end {
                        batch.delete_range_cf(column, &prefix[..], &end[..]);
                    }
                }
            }
        }
        batch.put_cf(&self.column(Table::Meta)?, b"", meta.encode_to_vec());
        drop(column);
        self.write_batch(&batch)?;
        self.meta = meta;
        Ok(())
    }

    fn install(&mut self, state: &State, members: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
        let checkpoint = self.write_new_checkpoint(state, members).inspect_err(|_| {
            // An incomplete checkpoint would keep a full disk full. If this fails, the next attempt removes it.
            let _ = fs::remove_dir_all(directory_switch::next_dir(&self.base_path, &self.path));
        })?;
        directory_switch::activate(&self.base_path, &checkpoint.path)
            .map_err(|error| from_io_error(&error))?;
        let replaced = std::mem::replace(self, checkpoint);
        let old = replaced.path.clone();
        drop(replaced);
        if let Err(error) = fs::remove_dir_all(&old) {
            tracing::warn!(path = %old.display(), %error, "failed to remove the previous checkpoint directory; will retry at the next startup");
        }
        Ok(LogIndex(self.meta.applied_index))
    }

    fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
        check_writable(&self.db).map_err(from_rocksdb_error)?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let columns = Table::ALL
            .into_iter()
            .filter_map(|table| self.db.cf_handle(table.name()));
        let columns: Vec<_> = columns.collect();
        let columns: Vec<_> = columns.iter().collect();
        self.db
            .flush_cfs_opt(&columns, &options)
            .map_err(from_rocksdb_error)?;
        // Stubs are too small to trigger the compaction that drops the values, which every startup would read again.
        if self.has_inline_values && self.values().is_used() && self.is_conserving != Some(true) {
            for column in columns {
                self.db.compact_range_cf(column, None::<&[u8]>, None::<&[u8]>);
            }
            self.has_inline_values = false;
        }
        Ok(LogIndex(self.meta.applied_index))
    }

    fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
        Some(self.values.shared())
    }

    fn volume(&self) -> Option<Arc<dyn Volume>> {
        Some(Arc::new(DataVolume::containing(&self.base_path)))
    }

    fn size_bytes(&self) -> u64 {
        self.file_bytes() + self.values().file_bytes()
    }

    fn conserve_space(&mut self, is_conserving: bool) -> Result<(), CheckpointError> {
        self.values().conserve_space(is_conserving);
        // Changing options costs several fsyncs.
        if self.is_conserving != Some(is_conserving) {
            self.set_kv_compaction(is_conserving)?;
            self.is_conserving = Some(is_conserving);
        }
        Ok(())
    }

    fn reclaim_space(&mut self, usage: &DiskUsage) {
        // The value store's collector reclaims its space in the background.
        self.compact_tables(usage);
    }
}

/// Returns an equivalent list of writes that RocksDB can apply faster: KV writes are sorted by key, and only
/// the last write to each key is kept. No write is moved across a prefix delete.
fn sort_and_deduplicate(writes: &[RowWrite]) -> Vec<&RowWrite> {
    let mut ordered = Vec::with_capacity(writes.len());
    for run in writes.split_inclusive(|write| matches!(write, RowWrite::DeletePrefix(..))) {
        let (mut kv_writes, mut others) = (Vec::new(), Vec::new());
        for write in run {
            match write {
                RowWrite::Put(TableRow::Kv(row)) => kv_writes.push((row.key(), write)),
                RowWrite::Delete(Table::Kv, key) => kv_writes.push((key, write)),
                _ => others.push(write),
            }
        }
        kv_writes.sort_by_key(|(key, _)| *key);
        let last = kv_writes
            .chunk_by(|one, next| one.0 == next.0)
            .filter_map(<[_]>::last);
        ordered.extend(last.map(|(_, write)| *write).chain(others));
    }
    ordered
}

/// Returns an end key for deleting a prefix that has no upper bound because it is empty or consists of `0xff`
/// bytes. The key sorts just after the last row in the column family and after `highest`, the greatest key
/// that the current batch has written.
fn key_after_last_row(db: &Db, column: &Arc<BoundColumnFamily<'_>>, highest: Option<Bytes>) -> Vec<u8> {
    let mut rows = db.raw_iterator_cf(column);
    rows.seek_to_last();
    let mut end = rows
        .key()
        .unwrap_or_default()
        .max(&highest.unwrap_or_default())
        .to_vec();
    end.push(0);
    end
}

#[expect(clippy::needless_pass_by_value, reason = "passed directly to map_err")]
fn from_rocksdb_error(error: rocksdb::Error) -> CheckpointError {
    if corruption::is_corruption(&error) {
        corruption::report(&format!("the checkpoint is corrupt: {error}"));
    }
    from_error_text(error.as_ref())
}

fn from_io_error(error: &io::Error) -> CheckpointError {
    match error.kind() {
        io::ErrorKind::StorageFull => CheckpointError::Full(error.to_string()),
        _ => CheckpointError::Failed(error.to_string()),
    }
}

fn from_error_text(text: &str) -> CheckpointError {
    if is_disk_full(text) {
        return CheckpointError::Full(text.to_owned());
    }
    CheckpointError::Failed(text.to_owned())
}

/// Returns whether the text of an error reports a full disk. RocksDB does so with a generic I/O error or, during
/// automatic recovery, with the subcode `NoSpace`.
pub(crate) fn is_disk_full(text: &str) -> bool {
    text.contains("No space left") || text.contains("NoSpace") || text.contains("Space limit")
}
