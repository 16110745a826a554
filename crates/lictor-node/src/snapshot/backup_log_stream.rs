//! Streams applied Raft log entries to an API client for continuous backup, in the format of
//! [`lictor_archive::backup_log`].
//!
//! Each stream ([`LogTail`]) reads from the Raft log at its own pace, so the feature costs nothing when
//! unused. While a stream is active, log compaction is delayed by one checkpoint flush. A stream that lags
//! further finds its entries compacted.
//!
//! A snapshot restore ends the stream, because the restore entry refers to a snapshot file that is not in the
//! log.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lictor_archive::backup_log::{BackupLogPosition, MAGIC, UNKNOWN_TIME};
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogError, LogReader};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::published_state::Replica;
use crate::read::{Consistency, Reads};

/// Maximum number of bytes read from the log at once.
const CHUNK_BYTES: u64 = 1 << 20;
/// Delay before a caught-up backup stream reads new log entries, so that it reads them in batches instead of
/// waking for each write.
const BATCH_DELAY: Duration = Duration::from_millis(250);
/// Interval at which an idle backup stream sends a marker record with the current time and log position.
const MARK_INTERVAL: Duration = Duration::from_secs(5);
/// A backup client that stops reading for this long receives entries without timestamps until it has caught
/// up, because the time at which they were applied is unknown.
const LATE_AFTER: Duration = Duration::from_secs(2);

type ReadEntriesFn = Box<dyn Fn(LogIndex, LogIndex) -> Result<Vec<LogEntry>, LogError> + Send>;

/// Gives backup streams access to the Raft log, and delays log compaction while any stream is active.
#[derive(Default)]
pub(crate) struct LogTailSource {
    /// Reads the entries in a half-open index range. Set when the pipeline starts.
    read: OnceLock<Mutex<ReadEntriesFn>>,
    active: AtomicUsize,
    /// Applied index of the checkpoint at its last flush.
    flushed: AtomicU64,
}

impl std::fmt::Debug for LogTailSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogTailSource").finish_non_exhaustive()
    }
}

/// The requested entries were compacted or are not applied yet on this server, or a snapshot restore has
/// replaced the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot resume the log stream from the requested index; save a new snapshot")]
pub struct LogUnavailable;

impl LogTailSource {
    /// Installs the log reader when the pipeline starts.
    pub(crate) fn set_reader(&self, reader: impl LogReader) {
        let read = move |low, high| reader.entries(low, high, CHUNK_BYTES);
        // Setting the log reader cannot fail, because the pipeline starts only once.
        let _ = self.read.set(Mutex::new(Box::new(read)));
    }

    /// Records that the checkpoint is durable up to `flushed`. Returns the index up to which the log may be
    /// compacted.
    pub(crate) fn compactable_index(&self, flushed: LogIndex) -> LogIndex {
        let before = self.flushed.swap(flushed.0, Ordering::Relaxed);
        if self.active.load(Ordering::Relaxed) == 0 {
            return flushed;
        }
        LogIndex(before.min(flushed.0))
    }

    /// Reads at least one entry from `low..high`. Blocks on disk I/O.
    fn entries(&self, low: LogIndex, high: LogIndex) -> Result<Vec<LogEntry>, LogUnavailable> {
        let read = self.read.get().ok_or(LogUnavailable)?;
        let entries = (read.lock())(low, high);
        entries.map_err(|error| {
            tracing::debug!(%error, "failed to read Raft log entries for log stream");
            LogUnavailable
        })
    }
}

/// Opens streams of Raft log entries for continuous backup.
#[derive(Debug)]
pub(crate) struct LogTails {
    replica: Arc<Replica>,
    reads: Arc<Reads>,
    pub(crate) source: LogTailSource,
}

/// A stream of applied log entries. Dropping it ends the stream.
#[derive(Debug)]
pub struct LogTail {
    tails: Arc<LogTails>,
    position: BackupLogPosition,
    /// Whether the stream header and the marker with the starting log position have been sent.
    is_header_sent: bool,
    /// Whether more entries were available than one read returned.
    is_behind: bool,
    /// Whether the next entries may have been applied long ago, so that the current time is not a valid
    /// timestamp for them.
    is_late: bool,
    last_sent: Instant,
}

impl Drop for LogTail {
    fn drop(&mut self) {
        self.tails.source.active.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LogTails {
    pub(crate) fn new(replica: &Arc<Replica>, reads: &Arc<Reads>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            reads: Arc::clone(reads),
            source: LogTailSource::default(),
        })
    }

    /// Starts streaming Raft log entries after log index `from`, or after the last applied entry if `None`.
    /// Blocks briefly on disk I/O.
    pub(crate) fn tail_log(self: &Arc<Self>, from: Option<LogIndex>) -> Result<LogTail, LogUnavailable> {
        let (applied, term, offset) = {
            let state = self.replica.view();
            let (index, term) = state.applied();
            (index, term, state.consul_index(index).0 - index.0)
        };
        let source = &self.source;
        // Count this stream as active first, so that the log entries available now are not compacted.
        source.active.fetch_add(1, Ordering::Relaxed);
        let mut tail = LogTail {
            tails: Arc::clone(self),
            position: BackupLogPosition {
                index: from.unwrap_or(applied),
                term,
                offset,
                checksum: 0,
            },
            is_header_sent: false,
            is_behind: true,
            is_late: from.is_some(),
            last_sent: Instant::now(),
        };
        if let Some(from) = from {
            if from > applied {
                return Err(LogUnavailable);
            }
            let high = LogIndex(applied.0.min(from.0 + 1) + 1);
            let mut entries = source.entries(from, high)?.into_iter();
            let last = entries.next().ok_or(LogUnavailable)?;
            if entries.next().is_some_and(|next| rebases_indexes(&next)) {
                return Err(LogUnavailable);
            }
            tail.position = tail.position.with_entry(last.term, data(&last));
        }
        Ok(tail)
    }
}

impl LogTail {
    /// Returns the next complete records of the stream. Returns `None` if the stream ends because the server
    /// is stopping, there is no leader, or the entries are unavailable. Not cancel safe.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        if !std::mem::replace(&mut self.is_header_sent, true) {
            let mut header = MAGIC.to_vec();
            self.position.write_marker(now_ms(), &mut header);
            return Some(header);
        }
        if self.last_sent.elapsed() > LATE_AFTER {
            (self.is_late, self.is_behind) = (true, true);
        }
        if self.is_late {
            // This server may itself be behind the leader, so catch up first.
            self.tails.reads.read(Consistency::Default).await.ok()?;
        }
        let records = self.records().await;
        self.last_sent = Instant::now();
        records
    }

    /// Waits for new log entries, or until the next marker with the current time is due, and returns the
    /// encoded records.
    async fn records(&mut self) -> Option<Vec<u8>> {
        let next = LogIndex(self.position.index.0 + 1);
        loop {
            let raft_status = &self.tails.replica.raft_status;
            if !self.is_behind {
                if let Ok(applied) = timeout(MARK_INTERVAL, raft_status.wait_applied(next)).await {
                    applied.ok()?;
                    tokio::time::sleep(BATCH_DELAY).await;
                } else {
                    let now = now_ms();
                    // A partitioned server may be missing entries, so confirm with the leader before marking
                    // the log as idle.
                    self.tails.reads.read(Consistency::Default).await.ok()?;
                    if raft_status.applied_index() < next {
                        let mut mark = Vec::new();
                        self.position.write_marker(now, &mut mark);
                        return Some(mark);
                    }
                    self.is_late = true;
                }
            }
            let applied = raft_status.applied_index();
            if applied >= next {
                return self.read(next, applied).await;
            }
            (self.is_late, self.is_behind) = (false, false);
        }
    }

    /// Reads and encodes the entries `next..=last`, up to `CHUNK_BYTES`.
    async fn read(&mut self, next: LogIndex, last: LogIndex) -> Option<Vec<u8>> {
        let tails = Arc::clone(&self.tails);
        let read = move || tails.source.entries(next, LogIndex(last.0 + 1));
        let entries = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
        let (now, mut records) = (now_ms(), Vec::new());
        let time_ms = if self.is_late { UNKNOWN_TIME } else { now };
        for entry in entries {
            if rebases_indexes(&entry) {
                break;
            }
            self.position
                .write_entry(entry.term, time_ms, data(&entry), &mut records);
        }
        self.is_behind = self.position.index < last;
        if !self.is_behind && std::mem::take(&mut self.is_late) {
            self.position.write_marker(now, &mut records);
        }
        (!records.is_empty()).then_some(records)
    }
}

/// Returns the command bytes of an entry. They are empty for a membership change, which does not modify the
/// state.
fn data(entry: &LogEntry) -> &[u8] {
    match entry.kind {
        EntryKind::Normal => &entry.data,
        EntryKind::ConfV2 => &[],
    }
}

fn rebases_indexes(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Normal && Command::rebases_indexes(&entry.data)
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
