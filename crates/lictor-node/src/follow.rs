//! Streams applied log entries to a client for continuous backup, in the format of [`lictor_archive::log`].
//!
//! Each tail reads from the Raft log at its own pace, so the feature costs nothing when unused. While a tail
//! is active, log compaction is delayed by one checkpoint flush. A tail that lags further finds its entries
//! compacted.
//!
//! A snapshot restore ends the stream, because the restore entry refers to a snapshot file that is not in the
//! log.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lictor_archive::log::{HEAD, Place, UNTIMED};
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogError, LogReader};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{Consistency, Node};

/// Maximum number of bytes read from the log at once.
const PIECE_BYTES: u64 = 1 << 20;
/// Delay before a caught-up tail reads new entries, so that it reads them in batches instead of waking for
/// each write.
const GATHER: Duration = Duration::from_millis(250);
/// Interval between time marks while no entries are written.
const MARK_EVERY: Duration = Duration::from_secs(5);
/// A consumer that pauses for this long receives entries without timestamps until it has caught up.
const LATE_AFTER: Duration = Duration::from_secs(2);

type Read = Box<dyn Fn(LogIndex, LogIndex) -> Result<Vec<LogEntry>, LogError> + Send>;

/// Gives log tails access to the Raft log, and delays compaction while any tail is active.
#[derive(Default)]
pub(crate) struct Followed {
    /// Reads the entries in a half-open index range. Set when the pipeline starts.
    read: OnceLock<Mutex<Read>>,
    followers: AtomicUsize,
    /// Applied index of the checkpoint at its last flush.
    flushed: AtomicU64,
}

impl std::fmt::Debug for Followed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogTailSource").finish_non_exhaustive()
    }
}

/// The requested entries were compacted or are not applied yet on this server, or a snapshot restore has
/// replaced the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot resume the log stream from the requested index; save a new snapshot")]
pub struct LogGone;

impl Followed {
    /// Installs the log reader when the pipeline starts.
    pub(crate) fn set(&self, reader: impl LogReader) {
        let read = move |low, high| reader.entries(low, high, PIECE_BYTES);
        // The pipeline starts only once, so this cannot fail.
        let _ = self.read.set(Mutex::new(Box::new(read)));
    }

    /// Records that the checkpoint is durable up to `flushed`. Returns the index up to which the log may be
    /// compacted.
    pub(crate) fn needless(&self, flushed: LogIndex) -> LogIndex {
        let before = self.flushed.swap(flushed.0, Ordering::Relaxed);
        if self.followers.load(Ordering::Relaxed) == 0 {
            return flushed;
        }
        LogIndex(before.min(flushed.0))
    }

    /// Reads at least one entry from `low..high`. Blocks on disk I/O.
    fn entries(&self, low: LogIndex, high: LogIndex) -> Result<Vec<LogEntry>, LogGone> {
        let read = self.read.get().ok_or(LogGone)?;
        let entries = (read.lock())(low, high);
        entries.map_err(|error| {
            tracing::debug!(%error, "failed to read Raft log entries for log stream");
            LogGone
        })
    }
}

/// A stream of applied log entries. Dropping it ends the stream.
#[derive(Debug)]
pub struct LogFollower {
    node: Node,
    place: Place,
    /// Whether the stream header and the starting mark have been sent.
    has_begun: bool,
    /// Whether more entries were available than one read returned.
    is_behind: bool,
    /// Whether the next entries may have been applied long ago, so that the current time is not a valid
    /// timestamp for them.
    is_late: bool,
    given: Instant,
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        self.node
            .shared()
            .followed
            .followers
            .fetch_sub(1, Ordering::Relaxed);
    }
}

impl Node {
    /// Starts a log stream after the entry `from`, or after the last applied entry if `None`. Blocks briefly
    /// on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`LogUnavailable`] if the log cannot be resumed from that entry.
    pub fn follow_log(&self, from: Option<LogIndex>) -> Result<LogFollower, LogGone> {
        let (applied, term, offset) = {
            let state = self.view();
            let (index, term) = state.applied();
            (index, term, state.visible(index).0 - index.0)
        };
        let followed = &self.shared().followed;
        // Register the tail first, so that the entries available now are not compacted.
        followed.followers.fetch_add(1, Ordering::Relaxed);
        let mut follower = LogFollower {
            node: self.clone(),
            place: Place {
                index: from.unwrap_or(applied),
                term,
                offset,
                sum: 0,
            },
            has_begun: false,
            is_behind: true,
            is_late: from.is_some(),
            given: Instant::now(),
        };
        if let Some(from) = from {
            if from > applied {
                return Err(LogGone);
            }
            let high = LogIndex(applied.0.min(from.0 + 1) + 1);
            let mut entries = followed.entries(from, high)?.into_iter();
            let last = entries.next().ok_or(LogGone)?;
            if entries.next().is_some_and(|next| is_leap(&next)) {
                return Err(LogGone);
            }
            follower.place = follower.place.of(last.term, data(&last));
        }
        Ok(follower)
    }
}

impl LogFollower {
    /// Returns the next complete records of the stream. Returns `None` if the stream ends because the server
    /// is stopping, there is no leader, or the entries are unavailable. Not cancel safe.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        if !std::mem::replace(&mut self.has_begun, true) {
            let mut begin = HEAD.to_vec();
            self.place.put_mark(now_ms(), &mut begin);
            return Some(begin);
        }
        if self.given.elapsed() > LATE_AFTER {
            (self.is_late, self.is_behind) = (true, true);
        }
        if self.is_late {
            // This server may itself be behind the leader, so catch up first.
            self.node.read(Consistency::Default).await.ok()?;
        }
        let records = self.records().await;
        self.given = Instant::now();
        records
    }

    /// Waits for new entries, or until the next time mark is due, and returns the encoded records.
    async fn records(&mut self) -> Option<Vec<u8>> {
        let next = LogIndex(self.place.index.0 + 1);
        loop {
            let progress = &self.node.shared().progress;
            if !self.is_behind {
                if let Ok(applied) = timeout(MARK_EVERY, progress.applied(next)).await {
                    applied.ok()?;
                    tokio::time::sleep(GATHER).await;
                } else {
                    let now = now_ms();
                    // A partitioned server may be missing entries, so confirm with the leader before marking
                    // the log as idle.
                    self.node.read(Consistency::Default).await.ok()?;
                    if progress.applied_index() < next {
                        let mut mark = Vec::new();
                        self.place.put_mark(now, &mut mark);
                        return Some(mark);
                    }
                    self.is_late = true;
                }
            }
            let applied = progress.applied_index();
            if applied >= next {
                return self.read(next, applied).await;
            }
            (self.is_late, self.is_behind) = (false, false);
        }
    }

    /// Reads and encodes the entries `next..=last`, up to `CHUNK_BYTES`.
    async fn read(&mut self, next: LogIndex, last: LogIndex) -> Option<Vec<u8>> {
        let node = self.node.clone();
        let read = move || node.shared().followed.entries(next, LogIndex(last.0 + 1));
        let entries = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
        let (now, mut records) = (now_ms(), Vec::new());
        let time_ms = if self.is_late { UNTIMED } else { now };
        for entry in entries {
            if is_leap(&entry) {
                break;
            }
            self.place
                .put_entry(entry.term, time_ms, data(&entry), &mut records);
        }
        self.is_behind = self.place.index < last;
        if !self.is_behind && std::mem::take(&mut self.is_late) {
            self.place.put_mark(now, &mut records);
        }
        (!records.is_empty()).then_some(records)
    }
}

/// Returns the command bytes of an entry. They are empty for a membership change, which does not modify the
/// state.
fn data(entry: &LogEntry) -> &[u8] {
    match entry.kind {
        EntryKind::Normal => &entry.data,
        EntryKind::Conf | EntryKind::ConfV2 => &[],
    }
}

fn is_leap(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Normal && Command::is_leap(&entry.data)
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
