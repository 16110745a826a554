//! Opens the checkpoint database, sets its RocksDB options and classifies its errors.

use std::fs;
use std::io;
use std::path::Path;

use lictor_state::Table;
use rocksdb::{BlockBasedOptions, Cache, ColumnFamilyDescriptor, ErrorKind, Options};

use super::Db;
use crate::version_check::VERSION;
use crate::{StoreError, base_options};

/// The total size of the memtables on a large disk. The node normally flushes before this limit, so RocksDB rarely flushes on
/// its own. After the disk has been full, RocksDB resumes only once half this much space is free.
pub(super) const MEMTABLES_BYTES: usize = 32 << 20;
/// The size of RocksDB's block cache. It is small because it only holds index blocks during startup; the
/// checkpoint is not read afterwards.
const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// The size of an SST block. Rows are only scanned sequentially, so large blocks are best: they mean fewer
/// index entries and longer reads.
const BLOCK_BYTES: usize = 32 << 10;
/// The target size of an SST file. It is small enough that file boundaries split the keys into ranges of
/// similar size for parallel loading.
pub(super) const FILE_BYTES: u64 = 16 << 20;

/// Opens or creates the checkpoint database, and returns whether it already existed. If it did, compaction of
/// the KV table is suspended until the store is notified of the free space, so that it neither slows down
/// loading nor fills the disk.
pub(super) fn open(path: &Path, memtables_bytes: usize) -> Result<(Db, bool), StoreError> {
    let exists = has_current(path)?;
    let options = options(memtables_bytes);
    if exists {
        reject_unknown_tables(path, &options)?;
    }
    let columns = Table::ALL.map(Table::name).map(|name| {
        let mut options = options.clone();
        options.set_disable_auto_compactions(exists && name == Table::Kv.name());
        ColumnFamilyDescriptor::new(name, options)
    });
    let db =
        Db::open_cf_descriptors(&options, path, columns).map_err(|error| to_store_error(path, &error))?;
    Ok((db, exists))
}

/// Opens an existing checkpoint database read-only.
pub(super) fn open_read_only(path: &Path) -> Result<Db, StoreError> {
    let options = options(MEMTABLES_BYTES);
    reject_unknown_tables(path, &options)?;
    Db::list_cf(&options, path)
        .and_then(|tables| Db::open_cf_for_read_only(&options, path, tables, false))
        .map_err(|error| to_store_error(path, &error))
}

/// Fails if the database has a table that this build does not know, which means that a newer build wrote it.
/// The check runs before opening, because RocksDB modifies a database even if opening it fails.
fn reject_unknown_tables(path: &Path, options: &Options) -> Result<(), StoreError> {
    // Ignore read errors here; opening the database reports them.
    let found = Db::list_cf(options, path).unwrap_or_default();
    let is_known = |name: &&String| Table::ALL.iter().any(|table| table.name() == **name);
    match found.iter().find(|name| !is_known(name)) {
        None => Ok(()),
        Some(name) => Err(StoreError::NewerVersion {
            path: path.to_owned(),
            found: format!("a newer version (found unknown table {name:?})"),
            current: VERSION,
        }),
    }
}

/// Returns whether the directory contains a database, as indicated by RocksDB's `CURRENT` file.
///
/// Data files without `CURRENT` are reported as corruption, because RocksDB would silently create an empty
/// database next to them. `MANIFEST-000001` alone is only the leftover of an interrupted creation: RocksDB
/// starts a second manifest as soon as the first is active.
pub(crate) fn has_current(path: &Path) -> Result<bool, StoreError> {
    let io_error = |cause: io::Error| StoreError::Io {
        path: path.to_owned(),
        cause,
    };
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(io_error(error)),
    };
    let mut has_rows = false;
    for entry in entries {
        let name = entry.map_err(io_error)?.file_name();
        let name = name.to_string_lossy();
        if name == "CURRENT" {
            return Ok(true);
        }
        has_rows |= name.ends_with(".sst") || (name.starts_with("MANIFEST") && name != "MANIFEST-000001");
    }
    if has_rows {
        return Err(StoreError::Corrupt {
            path: path.to_owned(),
            detail: "RocksDB's CURRENT file is missing".to_owned(),
        });
    }
    Ok(false)
}

pub(super) fn options(memtables_bytes: usize) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_size(BLOCK_BYTES);
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_cache_index_and_filter_blocks(true);
    let mut options = base_options();
    options.create_missing_column_families(true);
    options.set_atomic_flush(true);
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(memtables_bytes / 2);
    options.set_db_write_buffer_size(memtables_bytes);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_skip_stats_update_on_db_open(true);
    options.set_max_open_files(256);
    options
}

pub(crate) fn to_store_error(path: &Path, error: &rocksdb::Error) -> StoreError {
    let detail = error.to_string();
    match error.kind() {
        ErrorKind::IOError if !detail.contains("No such file") => StoreError::Io {
            path: path.to_owned(),
            cause: io::Error::other(detail),
        },
        _ => StoreError::Corrupt {
            path: path.to_owned(),
            detail,
        },
    }
}
