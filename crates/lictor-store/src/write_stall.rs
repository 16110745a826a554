//! Waits for RocksDB's write stalls outside of RocksDB.
//!
//! A write that stalls inside RocksDB blocks the write queue. If a background error then occurs, RocksDB's recovery waits for
//! that queue while the write waits for the recovery, and both have been seen to hang forever. Writes are therefore set to fail
//! on a stall, and are retried here.

use std::error::Error;
use std::time::Duration;

use rocksdb::{DBWithThreadMode, Options, ThreadMode, WriteBatch, WriteOptions};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(16);

/// Makes a database stop writes at `level_zero_files`, and never merely slow them down.
///
/// During a slowdown, RocksDB limits the write rate, and charges even a rejected write against that limit. Each retry of a
/// large batch would use up more of the limit than the pause before it restores, so no write would pass until the slowdown
/// ends.
pub(crate) fn stop_at(options: &mut Options, level_zero_files: i32) {
    options.set_level_zero_slowdown_writes_trigger(level_zero_files);
    options.set_level_zero_stop_writes_trigger(level_zero_files);
    // With 0, RocksDB sets this slowdown limit to the hard limit, at which it stops writes.
    options.set_soft_pending_compaction_bytes_limit(0);
}

/// Returns the options for a write inside [`retry`].
pub(crate) fn write_options() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_no_slowdown(true);
    options
}

/// Retries `write` while it fails because of a stall. A stall ends when a flush or a compaction finishes or fails.
pub(crate) fn retry<E: Error + 'static>(mut write: impl FnMut() -> Result<(), E>) -> Result<(), E> {
    let mut delay = RETRY_DELAY_MIN;
    loop {
        match write() {
            Err(error) if is_stall(&error) => std::thread::sleep(delay),
            result => return result,
        }
        delay = RETRY_DELAY_MAX.min(delay * 2);
    }
}

/// Writes the batch that `build` returns, without the WAL. Calls `build` again after a stall.
pub(crate) fn write_without_wal<T: ThreadMode>(
    db: &DBWithThreadMode<T>,
    build: impl Fn() -> WriteBatch,
) -> Result<(), rocksdb::Error> {
    let mut options = write_options();
    options.disable_wal(true);
    retry(|| db.write_opt(build(), &options))
}

fn is_stall(error: &(dyn Error + 'static)) -> bool {
    error.to_string().ends_with("Write stall") || error.source().is_some_and(is_stall)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Instant;

    use rocksdb::{CompactionDecision, DB};

    use super::*;

    /// Opens a database with `files` level-0 files. Its compactions wait until `is_held` is cleared, or for at most 30 seconds.
    fn open_held(dir: &Path, mut options: Options, files: usize, is_held: &'static AtomicBool) -> DB {
        let deadline = Instant::now() + Duration::from_secs(30);
        options.set_compaction_filter("held", move |_, _: &[u8], _: &[u8]| {
            while is_held.fetch_and(Instant::now() < deadline, Ordering::Relaxed) {
                std::thread::sleep(RETRY_DELAY_MIN);
            }
            CompactionDecision::Keep
        });
        let db = DB::open(&options, dir).unwrap();
        for _ in 0..files {
            // Give all files the same key range, so that a compaction must merge them and runs the filter. It would only move
            // files that do not overlap.
            db.put("key", "old").unwrap();
            db.put("last", "old").unwrap();
            db.flush().unwrap();
        }
        db
    }

    #[test]
    fn large_write_passes_while_a_compaction_is_late() {
        static IS_HELD: AtomicBool = AtomicBool::new(true);
        let dir = tempfile::tempdir().unwrap();
        // By default, RocksDB slows down writes from 20 files on.
        let db = open_held(dir.path(), crate::base_options(), 24, &IS_HELD);

        for _ in 0..3 {
            let build = || {
                let mut batch = WriteBatch::default();
                batch.put("key", vec![0; 1 << 20]);
                batch
            };
            write_without_wal(&db, build).unwrap();
        }

        assert!(
            IS_HELD.swap(false, Ordering::Relaxed),
            "the writes waited for the compaction"
        );
    }

    #[test]
    fn stalled_write_is_repeated_until_the_compaction_finishes() {
        static IS_HELD: AtomicBool = AtomicBool::new(true);
        let (dir, mut options) = (tempfile::tempdir().unwrap(), crate::base_options());
        options.set_level_zero_file_num_compaction_trigger(2);
        stop_at(&mut options, 2);
        let db = open_held(dir.path(), options, 2, &IS_HELD);
        let attempts = AtomicUsize::new(0);

        let written = write_without_wal(&db, || {
            if attempts.fetch_add(1, Ordering::Relaxed) == 2 {
                IS_HELD.store(false, Ordering::Relaxed);
            }
            let mut batch = WriteBatch::default();
            batch.put("key", "3");
            batch
        });

        written.unwrap();
        assert!(attempts.into_inner() > 2, "the write waited inside RocksDB");
        assert_eq!(db.get("key").unwrap().unwrap(), b"3");
    }
}
