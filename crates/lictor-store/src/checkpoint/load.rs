//! Loads the state from the checkpoint. Every row is read once, in key order, and its checksum is verified.
//!
//! KV rows make up most of the data and dominate the restart time, so they are split into partitions that are
//! read on separate threads.

use std::path::Path;
use std::thread;

use lictor_proto::v1::MetaRow;
use lictor_state::{KvPartition, Loader, State, Table, ValueLoader};
use prost::Message;
use rocksdb::ReadOptions;

use super::Db;
use super::open::to_store_error;
use crate::{FORMAT, StoreError};

const READAHEAD_BYTES: usize = 2 << 20;
/// The maximum number of key ranges into which the KV table is split for parallel loading. Having more ranges
/// than CPUs keeps all CPUs busy until near the end.
const PARTITIONS_MAX: usize = 8;

/// A key range with an inclusive start and an exclusive end. `None` means unbounded.
type KeyRange<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);
const FULL_RANGE: KeyRange<'static> = (None, None);

/// Loads the meta row and the state. A checkpoint that has never been flushed yields the empty state.
pub(super) fn load(db: &Db, path: &Path, values: &ValueLoader) -> Result<(MetaRow, State), StoreError> {
    let reader = CheckpointReader { db, path, values };
    let found = reader.meta()?;
    let meta = found.clone().unwrap_or_default();
    let mut loader = Loader::new(&meta).with_values(values.clone());
    reader.push_all(&mut loader)?;
    let state = loader.finish();
    if found.is_none() && state.dump().next().is_some() {
        let rows = state.dump().count();
        return Err(reader.corrupt(format!("the checkpoint has {rows} rows but no meta row")));
    }
    Ok((meta, state))
}

#[derive(Clone, Copy)]
struct CheckpointReader<'a> {
    db: &'a Db,
    path: &'a Path,
    values: &'a ValueLoader,
}

impl CheckpointReader<'_> {
    fn meta(self) -> Result<Option<MetaRow>, StoreError> {
        let mut meta = None;
        self.scan(Table::Meta, FULL_RANGE, |_, value| {
            let row = MetaRow::decode(value).map_err(|error| {
                self.corrupt(format!("failed to decode the checkpoint's metadata row: {error}"))
            })?;
            if row.format != FORMAT {
                let found = row.format.to_string();
                let path = self.path.to_owned();
                return Err(StoreError::UnsupportedFormat {
                    path,
                    found,
                    expected: FORMAT.to_string(),
                });
            }
            meta = Some(row);
            Ok(())
        })?;
        Ok(meta)
    }

    fn push_all(self, loader: &mut Loader) -> Result<(), StoreError> {
        let split_keys = self.split_keys()?;
        let split_keys = || split_keys.iter().map(|boundary| Some(&boundary[..]));
        let ranges = [None]
            .into_iter()
            .chain(split_keys())
            .zip(split_keys().chain([None]));
        thread::scope(|scope| {
            let partitions: Vec<_> = ranges
                .map(|range| scope.spawn(move || self.load_kv_partition(range)))
                .collect();
            for table in Table::ALL
                .into_iter()
                .filter(|table| !matches!(table, Table::Kv | Table::Meta))
            {
                self.scan(table, FULL_RANGE, |key, value| {
                    loader
                        .push_bytes(table, key, value)
                        .map_err(|error| self.corrupt(error.to_string()))
                })?;
            }
            for partition in partitions {
                let partition = partition
                    .join()
                    .map_err(|_| self.corrupt("a thread panicked while loading the KV table".to_owned()))??;
                loader
                    .append(partition)
                    .map_err(|error| self.corrupt(error.to_string()))?;
            }
            Ok(())
        })
    }

    fn load_kv_partition(self, range: KeyRange<'_>) -> Result<KvPartition, StoreError> {
        let mut partition = KvPartition::default();
        self.scan(Table::Kv, range, |key, value| {
            partition
                .push_bytes(key, value, self.values)
                .map_err(|error| self.corrupt(error.to_string()))
        })?;
        Ok(partition)
    }

    /// Returns the sorted keys at which to split the KV table. Any keys would be correct; SST file boundaries
    /// give partitions of similar size.
    fn split_keys(self) -> Result<Vec<Vec<u8>>, StoreError> {
        let files = self
            .db
            .live_files()
            .map_err(|error| to_store_error(self.path, &error))?;
        let files = files
            .into_iter()
            .filter(|file| file.column_family_name == Table::Kv.name());
        let mut ends: Vec<_> = files.filter_map(|file| file.end_key).collect();
        ends.sort_unstable();
        let step = ends.len() / PARTITIONS_MAX + 1;
        ends.pop();
        Ok(ends.into_iter().skip(step - 1).step_by(step).collect())
    }

    fn scan(
        self,
        table: Table,
        range: KeyRange<'_>,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(column) = self.db.cf_handle(table.name()) else {
            return Err(self.corrupt(format!("table {} is missing from the checkpoint", table.name())));
        };
        let mut read = ReadOptions::default();
        read.set_verify_checksums(true);
        read.fill_cache(false);
        read.set_readahead_size(READAHEAD_BYTES);
        if let Some(end) = range.1 {
            read.set_iterate_upper_bound(end);
        }
        let mut rows = self.db.raw_iterator_cf_opt(&column, read);
        match range.0 {
            Some(start) => rows.seek(start),
            None => rows.seek_to_first(),
        }
        while let Some((key, value)) = rows.item() {
            each(key, value)?;
            rows.next();
        }
        rows.status().map_err(|error| to_store_error(self.path, &error))
    }

    fn corrupt(self, detail: String) -> StoreError {
        StoreError::Corrupt {
            path: self.path.to_owned(),
            detail,
        }
    }
}
