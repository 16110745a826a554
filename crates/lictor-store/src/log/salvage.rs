//! Reads the usable part of a corrupt log, for `lictor recover -discard-corrupt-log`.

use std::path::Path;

use lictor_proto::LogIndex;
use lictor_raft::{LogEntry, LogPosition};
use rocksdb::DB;

use super::{LogOptions, database_options, entry_key};

/// Returns the consecutive entries after `applied`, up to the first one that is missing or unreadable. Returns
/// none if the database cannot be opened, or if it has another entry than `applied` at that index.
pub(crate) fn readable_entries(path: &Path, applied: LogPosition) -> Vec<LogEntry> {
    let mut options = database_options(LogOptions::default());
    options.create_if_missing(false);
    // Tolerate files that are missing or have the wrong size. Checksums are still verified on each read.
    options.set_paranoid_checks(false);
    options.set_track_and_verify_wals_in_manifest(false);
    let Ok(db) = DB::open_for_read_only(&options, path, false) else {
        return Vec::new();
    };
    let read = |index| LogEntry::decode(LogIndex(index), &db.get(entry_key(LogIndex(index))).ok()??).ok();
    if read(applied.index.0).is_some_and(|entry| entry.term != applied.term) {
        return Vec::new();
    }
    let entries = (applied.index.0 + 1..u64::MAX).map_while(read);
    entries.take_while(|entry| entry.term >= applied.term).collect()
}
