//! Loads the state from the checkpoint. Every row is read once, in key order, and its checksum is verified.
//!
//! KV rows make up most of the data and dominate the restart time, so they are split into partitions that are
//! read on separate threads.

use std::path::Path;
use std::thread;

use lictor_proto::v1::MetaRow;
use lictor_state::{KvPart, Loader, State, Table};
use prost::Message;
use rocksdb::ReadOptions;

use super::Db;
use super::open::refusal;
use crate::{FORMAT, StoreError};

const READAHEAD_BYTES: usize = 2 << 20;
/// The maximum number of KV partitions. Having more partitions than CPUs keeps all CPUs busy until near the
/// end.
const PARTS_MAX: usize = 8;

/// A key range with an inclusive start and an exclusive end. `None` means unbounded.
type Span<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);
const WHOLE: Span<'static> = (None, None);

/// Loads the meta row and the state. A checkpoint that has never been flushed yields the empty state.
pub(super) fn load(db: &Db, path: &Path) -> Result<(MetaRow, State), StoreError> {
    let source = Source { db, path };
    let found = source.meta()?;
    let meta = found.clone().unwrap_or_default();
    let mut loader = Loader::new(&meta);
    source.push_all(&mut loader)?;
    let state = loader.finish();
    if found.is_none() && state.dump().next().is_some() {
        let rows = state.dump().count();
        return Err(source.damaged(format!("the checkpoint has {rows} rows but no meta row")));
    }
    Ok((meta, state))
}

#[derive(Clone, Copy)]
struct Source<'a> {
    db: &'a Db,
    path: &'a Path,
}

impl Source<'_> {
    fn meta(self) -> Result<Option<MetaRow>, StoreError> {
        let mut meta = None;
        self.scan(Table::Meta, WHOLE, |_, value| {
            let row = MetaRow::decode(value)
                .map_err(|error| self.damaged(format!("failed to decode the meta row: {error}")))?;
            if row.format != FORMAT {
                let found = row.format.to_string();
                let path = self.path.to_owned();
                return Err(StoreError::OtherVersion {
                    path,
                    found,
                    expected: FORMAT,
                });
            }
            meta = Some(row);
            Ok(())
        })?;
        Ok(meta)
    }

    fn push_all(self, loader: &mut Loader) -> Result<(), StoreError> {
        let cuts = self.cuts()?;
        let cuts = || cuts.iter().map(|cut| Some(&cut[..]));
        let spans = [None].into_iter().chain(cuts()).zip(cuts().chain([None]));
        thread::scope(|scope| {
            let parts: Vec<_> = spans
                .map(|span| scope.spawn(move || self.kv_part(span)))
                .collect();
            for table in Table::ALL
                .into_iter()
                .filter(|table| !matches!(table, Table::Kv | Table::Meta))
            {
                self.scan(table, WHOLE, |key, value| {
                    loader
                        .push_bytes(table, key, value)
                        .map_err(|error| self.damaged(error.to_string()))
                })?;
            }
            for part in parts {
                let part = part
                    .join()
                    .map_err(|_| self.damaged("a thread panicked while loading the KV table".to_owned()))??;
                loader
                    .append(part)
                    .map_err(|error| self.damaged(error.to_string()))?;
            }
            Ok(())
        })
    }

    fn kv_part(self, span: Span<'_>) -> Result<KvPart, StoreError> {
        let mut part = KvPart::default();
        self.scan(Table::Kv, span, |key, value| {
            part.push_bytes(key, value)
                .map_err(|error| self.damaged(error.to_string()))
        })?;
        Ok(part)
    }

    /// Returns the sorted keys at which to split the KV table. Any keys would be correct; SST file boundaries
    /// give partitions of similar size.
    fn cuts(self) -> Result<Vec<Vec<u8>>, StoreError> {
        let files = self.db.live_files().map_err(|error| refusal(self.path, &error))?;
        let files = files
            .into_iter()
            .filter(|file| file.column_family_name == Table::Kv.name());
        let mut ends: Vec<_> = files.filter_map(|file| file.end_key).collect();
        ends.sort_unstable();
        let step = ends.len() / PARTS_MAX + 1;
        ends.pop();
        Ok(ends.into_iter().skip(step - 1).step_by(step).collect())
    }

    fn scan(
        self,
        table: Table,
        span: Span<'_>,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(column) = self.db.cf_handle(table.name()) else {
            // Tables that were added after cluster version 0 are only created when their first row is
            // written.
            return if table.is_of_level_0() {
                Err(self.damaged(format!("table {} is missing from the checkpoint", table.name())))
            } else {
                Ok(())
            };
        };
        let mut read = ReadOptions::default();
        read.set_verify_checksums(true);
        read.fill_cache(false);
        read.set_readahead_size(READAHEAD_BYTES);
        if let Some(end) = span.1 {
            read.set_iterate_upper_bound(end);
        }
        let mut rows = self.db.raw_iterator_cf_opt(&column, read);
        match span.0 {
            Some(start) => rows.seek(start),
            None => rows.seek_to_first(),
        }
        while let Some((key, value)) = rows.item() {
            each(key, value)?;
            rows.next();
        }
        rows.status().map_err(|error| refusal(self.path, &error))
    }

    fn damaged(self, what: String) -> StoreError {
        StoreError::Damaged {
            path: self.path.to_owned(),
            what,
        }
    }
}
