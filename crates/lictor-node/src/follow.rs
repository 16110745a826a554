//! The log given out as it is applied, to whoever keeps it elsewhere ([`lictor_archive::log`]).
//!
//! Entries are read from the Raft log, on the follower's own time, so that a server nobody follows does nothing for this.
//! While it is followed the log is cut one flush of the durable copy later than else: who lags for longer finds its entries gone.
//!
//! A restore ends it. The entry names an archive, which is not in the log.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lictor_archive::log::{HEAD, Place, UNTIMED};
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogError, LogReader};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{Consistency, Node};

/// What is read at a time.
const PIECE_BYTES: u64 = 1 << 20;
/// Who has seen all lets so much time pass before it asks for more, so that writes do not wake it one by one.
const GATHER: Duration = Duration::from_millis(250);
/// How often a log in which nothing happens says so.
const MARK_EVERY: Duration = Duration::from_secs(5);
/// Who lets so much time pass before it asks for more is told no times until it has caught up.
const LATE_AFTER: Duration = Duration::from_secs(2);

type Read = Box<dyn Fn(LogIndex, LogIndex) -> Result<Vec<LogEntry>, LogError> + Send>;

/// The Raft log, for those who follow it.
#[derive(Default)]
pub(crate) struct Followed {
    /// Reads entries from an index up to another; once the pipeline has begun.
    read: OnceLock<Mutex<Read>>,
    followers: AtomicUsize,
    /// How far the durable copy of the state went at its last flush.
    flushed: AtomicU64,
}

impl std::fmt::Debug for Followed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogTailSource").finish_non_exhaustive()
    }
}

/// The entries that are asked for are not in the log of this server any more, or not yet, or another state took the place of
/// theirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot resume the log stream from the requested index; save a new snapshot")]
pub struct LogGone;

impl Followed {
    /// The pipeline begins.
    pub(crate) fn set(&self, reader: impl LogReader) {
        let read = move |low, high| reader.entries(low, high, PIECE_BYTES);
        // It does so once.
        let _ = self.read.set(Mutex::new(Box::new(read)));
    }

    /// The durable copy holds everything up to `flushed`; answers up to where the log need not be kept.
    pub(crate) fn needless(&self, flushed: LogIndex) -> LogIndex {
        let before = self.flushed.swap(flushed.0, Ordering::Relaxed);
        if self.followers.load(Ordering::Relaxed) == 0 {
            return flushed;
        }
        LogIndex(before.min(flushed.0))
    }

    /// Entries from `low` up to `high`, at least one. Blocks.
    fn entries(&self, low: LogIndex, high: LogIndex) -> Result<Vec<LogEntry>, LogGone> {
        let read = self.read.get().ok_or(LogGone)?;
        let entries = (read.lock())(low, high);
        entries.map_err(|error| {
            tracing::debug!(%error, "failed to read Raft log entries for log stream");
            LogGone
        })
    }
}

/// Follows the log. Dropped, it does no more.
#[derive(Debug)]
pub struct LogFollower {
    node: Node,
    place: Place,
    /// Whether it has said where it begins.
    has_begun: bool,
    /// Whether there was more than could be read at once.
    is_behind: bool,
    /// Whether the next entries may be old, and when any were last given out.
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
    /// Follows the log from behind the entry `from` on, or from behind what is applied now. Blocks for a short read.
    ///
    /// # Errors
    /// [`LogGone`].
    pub fn follow_log(&self, from: Option<LogIndex>) -> Result<LogFollower, LogGone> {
        let (applied, term, offset) = {
            let state = self.view();
            let (index, term) = state.applied();
            (index, term, state.visible(index).0 - index.0)
        };
        let followed = &self.shared().followed;
        // Counted first: what is there now is not cut then.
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
    /// The next bytes of the log: records, whole. `None` when it ends here, since the server stops, nobody leads, or the entries
    /// are gone. Not to be dropped and called again.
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
            // This server may be behind too.
            self.node.read(Consistency::Default).await.ok()?;
        }
        let records = self.records().await;
        self.given = Instant::now();
        records
    }

    /// Waits for entries, or until it is time for a mark.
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
                    // Others may know of more than a server that was cut off.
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

    /// The entries from `next` to `last`, or as many of them as are read at once.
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

/// What an entry does to the rows; changes of the members do nothing.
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
