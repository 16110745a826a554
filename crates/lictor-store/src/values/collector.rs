//! The collector thread, which frees the space of deleted values.
//!
//! ```text
//! flush and compact ──> files with only garbage are gone ──> too much garbage left? ──> rewrite the live values of
//!        ^                                                                              the emptiest files
//!        └──────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! RocksDB's own collection is off. It rewrites the oldest files whether or not they contain garbage, cannot be limited
//! to the free space, and makes the database read-only when it meets a corrupt blob. This collector leaves a
//! corrupt value in its file, which goes away once the value is repaired or deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lictor_state::ValueError;

use super::blob_files::BlobFile;
use super::database::{Database, write_error};
use crate::volume::DataVolume;

/// The interval at which the thread checks whether a pass is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A pass is due at once when one in this many bytes has been deleted.
const DELETED_DIVISOR: u64 = 16;
/// Fewer deletes wait this many times as long as the last compaction took, which limits their cost to 1 % of a core.
const PAUSE_FACTOR: u32 = 100;
/// The shortest such wait. It also precedes the retry of a pass that failed or lacked space.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Values are rewritten while more than one in this many bytes is garbage.
const GARBAGE_DIVISOR: u64 = 4;
/// Replaces [`GARBAGE_DIVISOR`] while the disk is nearly full.
const CONSERVING_GARBAGE_DIVISOR: u64 = 16;
/// The most that one pass rewrites before it frees the old files. The disk reserve covers it.
const PASS_MAX_BYTES: u64 = 256 << 20;
/// Small files are merged once there are this many. A server with few writes creates one per checkpoint flush.
const SMALL_FILES_MAX: usize = 64;
/// How long a file that could not be emptied is left alone.
const STUCK_FILE_PAUSE: Duration = Duration::from_secs(600);

/// The handle of the collector thread.
pub(super) struct Collector {
    database: Arc<Database>,
    /// Dropping the sender stops the thread.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Collector {
    pub(super) fn start(database: Arc<Database>) -> Result<Self, ValueError> {
        let (running, stopped) = mpsc::channel();
        let worker = Worker {
            database: Arc::clone(&database),
            stopped,
            stuck: BTreeMap::new(),
            file_count: 0,
            pause_until: Instant::now(),
            // The previous process may have left garbage.
            is_unfinished: true,
        };
        let thread = thread::Builder::new().name("lictor-values".to_owned());
        let thread = thread.spawn(move || worker.run()).map_err(write_error)?;
        Ok(Self {
            database,
            running,
            thread,
        })
    }

    /// Ends the thread and RocksDB's background work.
    pub(super) fn stop(self) {
        drop(self.running);
        self.database.shut_down();
        // A panic has already been reported.
        let _ = self.thread.join();
    }
}

struct Worker {
    database: Arc<Database>,
    stopped: Receiver<()>,
    /// The files that a rewrite did not empty, each with the time of the next attempt.
    stuck: BTreeMap<u64, Instant>,
    /// The number of blob files at the last pass, except the small ones that it could have merged.
    file_count: u64,
    pause_until: Instant,
    /// Whether the last pass failed, or left garbage for lack of space.
    is_unfinished: bool,
}

impl Worker {
    fn run(mut self) {
        while self.stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if self.is_due()
                && let Err(error) = self.collect()
                && !self.is_stopped()
            {
                tracing::warn!(%error, "failed to free the disk space of deleted values; will retry");
                self.is_unfinished = true;
                self.pause_until = Instant::now() + PAUSE_MIN;
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.stopped.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn is_due(&self) -> bool {
        let database = &self.database;
        let deleted_bytes = database.deleted_bytes.load(Ordering::Relaxed);
        let is_urgent = deleted_bytes > 0
            && (database.is_conserving.load(Ordering::Relaxed)
                || deleted_bytes >= database.blob_bytes() / DELETED_DIVISOR);
        let has_work = deleted_bytes > 0
            || self.is_unfinished
            || database.blob_file_count() >= self.file_count + SMALL_FILES_MAX as u64
            || self.stuck.values().any(|retry_at| *retry_at <= Instant::now());
        is_urgent || (has_work && Instant::now() >= self.pause_until)
    }

    /// Frees garbage until little is left or no further rewrite fits on the disk.
    fn collect(&mut self) -> Result<(), ValueError> {
        let mut rewritten: Vec<BlobFile> = Vec::new();
        self.stuck.retain(|_, retry_at| *retry_at > Instant::now());
        while !self.is_stopped() {
            let from = Instant::now();
            self.database.deleted_bytes.store(0, Ordering::Relaxed);
            self.database.compact()?;
            self.pause_until = Instant::now() + PAUSE_MIN.max(from.elapsed() * PAUSE_FACTOR);

            let mut files = self.database.complete_blob_files();
            // A rewritten file that still exists has a value that cannot be read.
            let remaining = rewritten
                .iter()
                .filter(|old| files.iter().any(|file| file.number == old.number));
            self.stuck
                .extend(remaining.map(|file| (file.number, from + STUCK_FILE_PAUSE)));
            files.retain(|file| !self.stuck.contains_key(&file.number));
            let divisor = if self.database.is_conserving.load(Ordering::Relaxed) {
                CONSERVING_GARBAGE_DIVISOR
            } else {
                GARBAGE_DIVISOR
            };
            let small_bytes = self.database.memtable_bytes / 16;
            let small_count = files.iter().filter(|file| file.total_bytes < small_bytes).count();
            self.file_count = self.database.blob_file_count().saturating_sub(small_count as u64);
            let wanted = files_to_rewrite(files, divisor, small_bytes);
            self.is_unfinished = !wanted.is_empty();
            rewritten = self.affordable(wanted);
            if rewritten.is_empty() {
                break;
            }
            rewritten.iter().try_for_each(|file| self.rewrite(file))?;
        }
        Ok(())
    }

    /// Returns as many of `files` as one pass can rewrite in half of the free space.
    fn affordable(&self, mut files: Vec<BlobFile>) -> Vec<BlobFile> {
        let usage = DataVolume::containing(&self.database.path).usage_or_unlimited();
        let mut left_bytes = PASS_MAX_BYTES.min(usage.workspace_bytes() / 2);
        files.retain(|file| {
            let left = left_bytes.checked_sub(file.live_bytes());
            left.inspect(|left| left_bytes = *left).is_some()
        });
        files
    }

    /// Rewrites the live values of a file, except those that cannot be read.
    fn rewrite(&self, file: &BlobFile) -> Result<(), ValueError> {
        let keys = file.keys(&self.database.path).unwrap_or_else(|error| {
            tracing::debug!(file.number, %error, "failed to list the values of a blob file");
            Vec::new()
        });
        for key in keys.into_iter().take_while(|_| !self.is_stopped()) {
            match self.database.rewrite(key) {
                Ok(()) | Err(ValueError::Corrupt(_) | ValueError::Read(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns the files to rewrite, emptiest first, so that at most one in `divisor` bytes is garbage and few files are
/// smaller than `small_bytes`. Less than `small_bytes` of garbage is not worth a rewrite.
pub(super) fn files_to_rewrite(mut files: Vec<BlobFile>, divisor: u64, small_bytes: u64) -> Vec<BlobFile> {
    files.sort_by_key(|file| file.live_bytes() * 1024 / file.total_bytes.max(1));
    let is_small = |file: &BlobFile| file.total_bytes < small_bytes;
    let has_many_small = files.iter().filter(|file| is_small(file)).count() >= SMALL_FILES_MAX;
    let live_bytes: u64 = files.iter().map(BlobFile::live_bytes).sum();
    let mut garbage_bytes: u64 = files.iter().map(|file| file.garbage_bytes).sum();
    let tolerated_bytes = small_bytes.max(live_bytes / (divisor - 1));
    files.retain(|file| {
        let is_chosen = garbage_bytes > tolerated_bytes || (has_many_small && is_small(file));
        if is_chosen {
            garbage_bytes -= file.garbage_bytes;
        }
        is_chosen
    });
    files
}
