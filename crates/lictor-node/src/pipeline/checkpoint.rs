//! The checkpoint thread: writes the state to disk in the background, trailing the Raft log. It owns the
//! [`Checkpoint`].
//!
//! No request waits for this thread unless its mailbox is full, which blocks the apply stage. Each flush
//! allows the log to be compacted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_raft::{Input, LogPosition};
use lictor_state::{State, TableRow, Write};

use super::{Shared, fatal};
use crate::mailbox::{Drained, Mailbox};
use crate::restore::Digest;
use crate::{Checkpoint, CheckpointError, WriteSet};

/// Maximum time that written rows stay unflushed, so that the log is compacted even under light load.
const FLUSH_AFTER: Duration = Duration::from_secs(30);
/// Number of unflushed rows that triggers a flush. It bounds the work to replay after a restart.
const FLUSH_ROWS: usize = 60_000;
/// Size of unflushed rows that triggers a flush. It bounds the size of the log.
const FLUSH_BYTES: usize = 12 * 1024 * 1024;
/// Maximum size of the work queued for this thread. The apply stage blocks above it.
pub(crate) const BACKLOG_BYTES: usize = 64 * 1024 * 1024;
/// Delay before retrying a checkpoint write that failed because the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(500);
/// Sleep after each batch of work, which lets the next batch accumulate.
const GATHER: Duration = Duration::from_millis(20);
/// Size at which the buffered rows are written to the checkpoint.
const GATHERED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Interval between checks of the free disk space.
const SPACE_EVERY: Duration = Duration::from_millis(250);
/// Writes are rejected when free space is below this, or below one eighth of the file system if that is less.
pub(crate) const SPACE_MIN_BYTES: u64 = 256 * 1024 * 1024;

/// A work item for the checkpoint thread.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all items are the large `Write` variant, so boxing would only add allocations"
)]
#[derive(Debug)]
pub(crate) enum CheckpointWork {
    /// The rows that one applied batch changed.
    Write(WriteSet),
    /// Replace the whole checkpoint.
    Install(Box<Install>),
    /// Drop a large value, such as an old state, that would be slow to free on another pipeline thread.
    Drop(Arc<dyn std::fmt::Debug + Send + Sync>),
    /// Wake the thread to persist the members' acknowledged log positions without waiting for the next write.
    Wake,
}

/// A state that replaces the whole checkpoint.
#[derive(Debug)]
pub(crate) struct Install {
    pub(crate) state: State,
    /// The encoded membership, or `None` to keep the current one.
    pub(crate) members: Option<Vec<u8>>,
    /// Origin of the state.
    pub(crate) from: Installation,
}

/// The origin of a state that replaces the checkpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Installation {
    /// A restored snapshot. Its staged file is no longer needed locally once the checkpoint is durable.
    Archive(Option<Digest>),
    /// Another server's state, fetched for a resync.
    Copy,
    /// A Raft snapshot at this position. Raft waits until the checkpoint is durable.
    Snapshot(LogPosition),
}

pub(crate) struct CheckpointThread<C> {
    shared: Shared,
    inbox: Arc<Mailbox<CheckpointWork>>,
    checkpoint: C,
    /// Rows not yet written to the checkpoint, and their size in bytes.
    gathered: Option<(WriteSet, usize)>,
    unflushed: Unflushed,
    /// Set if the server is shutting down with a full disk. The next start replays the missing rows from the
    /// Raft log.
    gave_up: bool,
}

/// Amount of data received since the last flush, and the arrival time of the oldest.
#[derive(Debug, Default)]
struct Unflushed {
    rows: usize,
    bytes: usize,
    since: Option<Instant>,
}

/// Returns the approximate size in bytes that a row counts toward the mailbox limit.
pub(super) fn weight(write: &Write) -> usize {
    /// Approximate fixed overhead of a row, in bytes.
    const ROW: usize = 64;
    match write {
        Write::Put(TableRow::Kv(row)) => ROW + row.key().len() + row.value().len(),
        Write::Put(_) => 2 * ROW,
        Write::Gone(_, key) | Write::TreeGone(_, key) => ROW + key.len(),
    }
}

impl<C: Checkpoint> CheckpointThread<C> {
    pub(crate) fn new(shared: Shared, inbox: Arc<Mailbox<CheckpointWork>>, checkpoint: C) -> Self {
        Self {
            shared,
            inbox,
            checkpoint,
            gathered: None,
            unflushed: Unflushed::default(),
            gave_up: false,
        }
    }

    pub(crate) fn inbox(&self) -> Arc<Mailbox<CheckpointWork>> {
        Arc::clone(&self.inbox)
    }

    /// Processes all queued work without blocking. Used by the simulator.
    pub(crate) fn step(&mut self) {
        let mut work = Vec::new();
        if self.inbox.depth().0 > 0 {
            self.inbox.drain(&mut work, None);
        }
        self.take_in_all(&mut work);
    }

    pub(crate) fn run(mut self) {
        let mut work = Vec::new();
        let mut look_at_space = Instant::now();
        let mut is_full = false;
        loop {
            // With nothing to flush and enough free space, sleep until the next write.
            let until = (is_full || self.unflushed.since.is_some()).then_some(look_at_space);
            let drained = self.inbox.drain(&mut work, until);
            if let Some(shown) = self.shared.shown.get() {
                shown.keep_acknowledged();
            }
            self.take_in_all(&mut work);
            if drained == Drained::Closed {
                break;
            }
            if drained == Drained::Items {
                // No request waits for this thread, so let work accumulate: a context switch per write would
                // cost more than the write itself.
                std::thread::sleep(GATHER);
            }
            let now = Instant::now();
            if now >= look_at_space {
                is_full = self.look_at_space();
                look_at_space = now + SPACE_EVERY;
            }
            if self.unflushed.is_due(now) {
                self.flush();
            }
        }
        self.flush();
    }

    fn take_in_all(&mut self, work: &mut Vec<CheckpointWork>) {
        for work in work.drain(..) {
            match work {
                CheckpointWork::Write(set) => self.gather(set),
                CheckpointWork::Drop(old) => drop(old),
                CheckpointWork::Wake => {}
                CheckpointWork::Install(install) => {
                    // The install supersedes the buffered rows, but a buffered membership change must still
                    // be written.
                    self.gathered.take_if(|(set, _)| set.members.is_none());
                    self.write_gathered();
                    self.install(&install);
                }
            }
        }
    }

    /// Merges small write sets into large ones. This does not affect durability, which starts only at the
    /// flush.
    fn gather(&mut self, set: WriteSet) {
        let bytes = set.writes.iter().map(weight).sum::<usize>();
        self.shared.metrics.checkpoint_rows.add(set.writes.len() as u64);
        self.unflushed.rows += set.writes.len();
        self.unflushed.bytes += bytes;
        self.unflushed.since.get_or_insert_with(Instant::now);
        match &mut self.gathered {
            None => self.gathered = Some((set, bytes)),
            Some((gathered, all_bytes)) => {
                gathered.writes.extend(set.writes);
                gathered.meta = set.meta;
                gathered.members = set.members.or(gathered.members.take());
                *all_bytes += bytes;
            }
        }
        if matches!(self.gathered, Some((_, GATHERED_BYTES_MAX..))) {
            self.write_gathered();
        }
    }

    fn install(&mut self, install: &Install) {
        let members = install.members.as_deref();
        let from = Instant::now();
        let installed = self.until_there_is_room(|checkpoint| checkpoint.install(&install.state, members));
        let Some(applied) = installed else { return };
        self.shared.metrics.checkpoint_install.take(from.elapsed());
        self.unflushed = Unflushed::default();
        match install.from {
            // Keep the file, because other servers may need to fetch it.
            Installation::Archive(Some(digest)) if self.shared.has_others() => {
                tracing::debug!(archive = hex::encode(digest), "a restored archive is kept");
            }
            Installation::Archive(Some(digest)) => self.shared.staging.forget(&digest),
            Installation::Archive(None) | Installation::Copy => {}
            Installation::Snapshot(position) => {
                self.shared.tell(Input::Installed { position, ok: true });
            }
        }
        let durable = match install.from {
            Installation::Archive(_) => Input::Restored(applied),
            Installation::Copy | Installation::Snapshot(_) => Input::Flushed(applied),
        };
        // As after a flush, this allows Raft to compact the log.
        self.shared.tell(durable);
    }

    /// Runs `work` on the checkpoint and retries while the disk is full. Returns `None` if the server shuts
    /// down first.
    fn until_there_is_room<T>(
        &mut self,
        mut work: impl FnMut(&mut C) -> Result<T, CheckpointError>,
    ) -> Option<T> {
        while !self.gave_up {
            match work(&mut self.checkpoint) {
                Ok(done) => return Some(done),
                Err(CheckpointError::Full(error)) if self.shared.progress.is_stopping() => {
                    tracing::warn!(
                        "failed to write the checkpoint during shutdown because the disk is full; \
                         the next start will replay the Raft log: {error}"
                    );
                    self.gave_up = true;
                }
                Err(CheckpointError::Full(error)) => {
                    tracing::warn!(
                        "failed to write the checkpoint because the disk is full; will retry until space \
                     is freed: {error}"
                    );
                    std::thread::sleep(FULL_RETRY);
                }
                Err(CheckpointError::Failed(error)) => fatal("failed to write the checkpoint", &error),
            }
        }
        None
    }

    fn write_gathered(&mut self) {
        if let Some((set, _)) = self.gathered.take() {
            self.until_there_is_room(|checkpoint| checkpoint.write(&set));
        }
    }

    pub(crate) fn flush(&mut self) {
        self.write_gathered();
        if self.unflushed.since.is_none() || self.gave_up {
            return;
        }
        let from = Instant::now();
        match self.checkpoint.flush() {
            Ok(applied) => {
                self.shared.metrics.checkpoint_flush.take(from.elapsed());
                self.unflushed = Unflushed::default();
                let needless = self.shared.followed.needless(applied);
                self.shared.tell(Input::Flushed(needless));
            }
            Err(CheckpointError::Full(error)) => {
                tracing::warn!(
                    "failed to flush the checkpoint because the disk is full; will retry: {error}"
                );
                self.unflushed.since = Some(Instant::now());
                self.unflushed.rows = 0;
                self.unflushed.bytes = 0;
            }
            Err(CheckpointError::Failed(error)) => fatal("failed to flush the checkpoint", &error),
        }
    }

    /// Checks the free disk space and publishes the result. Returns whether the disk is nearly full.
    fn look_at_space(&self) -> bool {
        let (free, total) = match self.checkpoint.space() {
            Ok(space) => space,
            Err(error) => {
                tracing::warn!("failed to read the free disk space of the data directory: {error}");
                return false;
            }
        };
        let full = free < SPACE_MIN_BYTES.min(total / 8);
        if self.shared.progress.set_disk_full(full) {
            if full {
                tracing::error!(
                    free_bytes = free,
                    "disk is nearly full; rejecting writes until space is freed"
                );
            } else {
                tracing::info!(
                    free_bytes = free,
                    "disk has enough free space again; accepting writes"
                );
            }
        }
        full
    }
}

impl Unflushed {
    fn is_due(&self, now: Instant) -> bool {
        let aged = self
            .since
            .is_some_and(|since| now.duration_since(since) >= FLUSH_AFTER);
        aged || self.rows >= FLUSH_ROWS || self.bytes >= FLUSH_BYTES
    }
}
