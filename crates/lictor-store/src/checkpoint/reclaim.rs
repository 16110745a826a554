//! Frees the space of overwritten and deleted rows on a nearly full disk.
//!
//! A RocksDB compaction deletes its inputs only after it has written all outputs, and one that runs out of space
//! can stop the database until much more is free. So while space is short, automatic compactions of the KV table
//! are suspended, and manual ones run only if they fit.

use lictor_core::{CheckpointError, DiskUsage};
use lictor_state::Table;

use super::open::FILE_BYTES;
use super::{StateStore, from_rocksdb_error};

/// The options of the KV table, each with its value while space is conserved and otherwise.
///
/// With a tiny base level, level 0 is first compacted into an empty level instead of being merged with up to
/// 256 MiB at once. The later steps can then be limited to a few files each.
const KV_OPTIONS: [(&str, &str, &str); 3] = [
    ("disable_auto_compactions", "true", "false"),
    ("max_bytes_for_level_base", "1048576", "268435456"),
    ("max_compaction_bytes", "16777216", "419430400"),
];
/// The most that one step below level 0 writes: a file, and the files that it overlaps in the next level.
const STEP_BYTES: u64 = 3 * FILE_BYTES;
/// Tables below this size are not worth a compaction.
const TABLE_MIN_BYTES: u64 = 1 << 20;

impl StateStore {
    pub(super) fn set_kv_compaction(&self, is_conserving: bool) -> Result<(), CheckpointError> {
        let options = KV_OPTIONS
            .map(|(name, conserving, normal)| (name, if is_conserving { conserving } else { normal }));
        self.db
            .set_options_cf(&self.column(Table::Kv)?, &options)
            .map_err(from_rocksdb_error)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        let files = self.db.live_files().unwrap_or_default();
        files.iter().map(|file| file.size as u64).sum()
    }

    /// Compacts every table whose temporary files fit in the free space.
    pub(super) fn compact_tables(&self, usage: &DiskUsage) {
        let files = self.db.live_files().unwrap_or_default();
        for table in Table::ALL {
            let bytes_up_to = |level: i32| -> u64 {
                let of_table = files
                    .iter()
                    .filter(|file| file.column_family_name == table.name());
                of_table
                    .filter(|file| file.level <= level)
                    .map(|file| file.size as u64)
                    .sum()
            };
            let stored = bytes_up_to(i32::MAX);
            let largest_output = match table {
                Table::Kv => stored.min(bytes_up_to(0).max(STEP_BYTES)),
                _ => stored,
            };
            // The outputs contain only live rows, so they are no larger than the state.
            let fits = largest_output.min(usage.state_bytes) <= usage.workspace_bytes();
            if let Some(column) = self.db.cf_handle(table.name())
                && stored >= TABLE_MIN_BYTES
                && fits
            {
                self.db.compact_range_cf(&column, None::<&[u8]>, None::<&[u8]>);
            }
        }
    }
}
