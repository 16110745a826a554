//! The checkpoint thread: writes the state to disk in the background, trailing the Raft log. It owns the
//! [`CheckpointStore`].
//!
//! No request waits for this thread unless its mailbox is full, which blocks the apply stage. Each flush
//! allows the log to be compacted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::{CheckpointError, CheckpointStore, WriteSet};
use lictor_raft::{Input, LogPosition};
use lictor_state::{RowWrite, State, TableRow};

use crate::mailbox::{DrainResult, Mailbox};
use crate::pipeline::abort_on_failure::fatal;
use crate::published_state::Replica;
use crate::published_state::raft_status::SPACE_MIN_BYTES;
use crate::snapshot::backup_log_stream::LogTails;
use crate::snapshot::restore::Restorer;
use crate::snapshot::staging_dir::SnapshotChecksum;
use crate::subsystem_wiring::Subsystems;

/// Maximum time that written rows stay unflushed, so that the log is compacted even under light load.
const FLUSH_AFTER: Duration = Duration::from_secs(30);
/// Number of unflushed rows that triggers a flush. It bounds the work to replay after a restart.
const FLUSH_ROWS: usize = 60_000;
/// Size of unflushed rows that triggers a flush. It bounds the size of the log.
const FLUSH_BYTES: usize = 12 * 1024 * 1024;
/// Maximum size of the work queued for this thread. The apply stage blocks above it.
pub(crate) const BACKLOG_BYTES: usize = 64 * 1024 * 1024;
/// Delay before retrying a checkpoint write that failed because the disk is full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Sleep after each batch of work, which lets the next batch accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Size at which the buffered rows are written to the checkpoint.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Interval between checks of the free disk space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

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
    Install(Box<InstallRequest>),
    /// Drop a large value, such as an old copy of the state machine, that would be slow to free on another
    /// pipeline thread.
    Drop(Arc<dyn std::fmt::Debug + Send + Sync>),
    /// Wake the thread to persist the members' acknowledged log positions without waiting for the next write.
    Wake,
}

/// A copy of the state machine to be written to disk in place of the whole checkpoint.
#[derive(Debug)]
pub(crate) struct InstallRequest {
    pub(crate) state: State,
    /// The encoded membership, or `None` to keep the current one.
    pub(crate) members: Option<Vec<u8>>,
    /// Whether the copy comes from a restored snapshot file, from another server's state machine or from a
    /// Raft snapshot.
    pub(crate) source: InstallSource,
}

/// The origin of a copy of the state machine that replaces the checkpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InstallSource {
    /// A restored snapshot. Its staged file is no longer needed locally once the checkpoint is durable.
    Restore(Option<SnapshotChecksum>),
    /// A copy fetched from another server, because the local state machine was corrupt or could not apply a
    /// restore.
    Resync,
    /// A Raft snapshot at this position. Raft waits until the checkpoint is durable.
    RaftSnapshot(LogPosition),
}

pub(crate) struct CheckpointThread<C> {
    replica: Arc<Replica>,
    restorer: Arc<Restorer>,
    log_tails: Arc<LogTails>,

    inbox: Arc<Mailbox<CheckpointWork>>,
    checkpoint: C,
    /// Rows not yet written to the checkpoint, and their size in bytes.
    buffered: Option<(WriteSet, usize)>,
    unflushed: Unflushed,
    /// Set if the server is shutting down with a full disk. The next start replays the missing rows from the
    /// Raft log.
    is_aborted: bool,
}

/// Amount of data received since the last flush, and the arrival time of the oldest.
#[derive(Debug, Default)]
struct Unflushed {
    rows: usize,
    bytes: usize,
    since: Option<Instant>,
}

/// Returns the approximate size in bytes that a row counts toward the mailbox limit.
pub(super) fn weight(write: &RowWrite) -> usize {
    /// Approximate fixed overhead of a row, in bytes.
    const ROW_OVERHEAD_BYTES: usize = 64;
    match write {
        RowWrite::Put(TableRow::Kv(row)) => ROW_OVERHEAD_BYTES + row.key().len() + row.value().len(),
        RowWrite::Put(row) => 2 * ROW_OVERHEAD_BYTES + row.value_len(),
        RowWrite::Delete(_, key) | RowWrite::DeletePrefix(_, key) => ROW_OVERHEAD_BYTES + key.len(),
    }
}

impl<C: CheckpointStore> CheckpointThread<C> {
    pub(crate) fn new(subsystems: &Subsystems, inbox: Arc<Mailbox<CheckpointWork>>, checkpoint: C) -> Self {
        Self {
            replica: Arc::clone(&subsystems.replica),
            restorer: Arc::clone(&subsystems.restorer),
            log_tails: Arc::clone(&subsystems.log_tails),

            inbox,
            checkpoint,
            buffered: None,
            unflushed: Unflushed::default(),
            is_aborted: false,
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
        self.process_all(&mut work);
    }

    pub(crate) fn run(mut self) {
        let mut work = Vec::new();
        let mut next_space_check = Instant::now();
        let mut is_full = false;
        loop {
            // With nothing to flush and enough free space, sleep until the next write.
            let until = (is_full || self.unflushed.since.is_some()).then_some(next_space_check);
            let drained = self.inbox.drain(&mut work, until);
            if let Some(read_watermark) = self.replica.read_watermark.get() {
                read_watermark.persist_acknowledged();
            }
            self.process_all(&mut work);
            if drained == DrainResult::Closed {
                break;
            }
            if drained == DrainResult::Items {
                // No request waits for this thread, so let work accumulate: a context switch per write would
                // cost more than the write itself.
                std::thread::sleep(BATCH_DELAY);
            }
            let now = Instant::now();
            if now >= next_space_check {
                is_full = self.check_free_space();
                next_space_check = now + SPACE_CHECK_INTERVAL;
            }
            if self.unflushed.is_due(now) {
                self.flush();
            }
        }
        self.flush();
    }

    fn process_all(&mut self, work: &mut Vec<CheckpointWork>) {
        for work in work.drain(..) {
            match work {
                CheckpointWork::Write(set) => self.buffer(set),
                CheckpointWork::Drop(old) => drop(old),
                CheckpointWork::Wake => {}
                CheckpointWork::Install(install) => {
                    // Replacing the checkpoint makes the buffered rows obsolete, but a buffered membership
                    // change must still be written.
                    self.buffered.take_if(|(set, _)| set.members.is_none());
                    self.write_buffered();
                    self.install(&install);
                }
            }
        }
    }

    /// Merges small write sets into large ones. This does not affect durability, which starts only at the
    /// flush.
    fn buffer(&mut self, set: WriteSet) {
        let bytes = set.writes.iter().map(weight).sum::<usize>();
        self.replica.metrics.checkpoint_rows.add(set.writes.len() as u64);
        self.unflushed.rows += set.writes.len();
        self.unflushed.bytes += bytes;
        self.unflushed.since.get_or_insert_with(Instant::now);
        match &mut self.buffered {
            None => self.buffered = Some((set, bytes)),
            Some((buffered, all_bytes)) => {
                buffered.writes.extend(set.writes);
                buffered.meta = set.meta;
                buffered.members = set.members.or(buffered.members.take());
                *all_bytes += bytes;
            }
        }
        if matches!(self.buffered, Some((_, BUFFER_MAX_BYTES..))) {
            self.write_buffered();
        }
    }

    fn install(&mut self, install: &InstallRequest) {
        let members = install.members.as_deref();
        let from = Instant::now();
        let installed = self.retry_while_disk_full(|checkpoint| checkpoint.install(&install.state, members));
        let Some(applied) = installed else { return };
        self.replica.metrics.checkpoint_install.observe(from.elapsed());
        self.unflushed = Unflushed::default();
        match install.source {
            // Keep the restored snapshot file, because lagging servers may need to fetch it.
            InstallSource::Restore(Some(digest)) if self.replica.has_peers() => {
                tracing::debug!(
                    sha256 = hex::encode(digest),
                    "keeping restored snapshot file for other servers"
                );
            }
            InstallSource::Restore(Some(digest)) => self.restorer.staging.remove(&digest),
            InstallSource::Restore(None) | InstallSource::Resync => {}
            InstallSource::RaftSnapshot(position) => {
                self.replica.notify(Input::Installed { position, ok: true });
            }
        }
        let durable = match install.source {
            InstallSource::Restore(_) => Input::Restored(applied),
            InstallSource::Resync | InstallSource::RaftSnapshot(_) => Input::Flushed(applied),
        };
        // Notify Raft that the new checkpoint is durable, so that it can compact the log.
        self.replica.notify(durable);
    }

    /// Calls the closure `work` on the checkpoint store, and retries while the disk is full. Returns `None`
    /// if the server shuts down first.
    fn retry_while_disk_full<T>(
        &mut self,
        mut work: impl FnMut(&mut C) -> Result<T, CheckpointError>,
    ) -> Option<T> {
        while !self.is_aborted {
            match work(&mut self.checkpoint) {
                Ok(done) => return Some(done),
                Err(CheckpointError::Full(error)) if self.replica.raft_status.is_stopping() => {
                    tracing::warn!(
                        "failed to write the checkpoint during shutdown because the disk is full; \
                         the next start will replay the Raft log: {error}"
                    );
                    self.is_aborted = true;
                }
                Err(CheckpointError::Full(error)) => {
                    tracing::warn!(
                        "failed to write the checkpoint because the disk is full; will retry until space \
                     is freed: {error}"
                    );
                    std::thread::sleep(DISK_FULL_RETRY_DELAY);
                }
                Err(CheckpointError::Failed(error)) => fatal("failed to write the checkpoint", &error),
            }
        }
        None
    }

    fn write_buffered(&mut self) {
        if let Some((set, _)) = self.buffered.take() {
            self.retry_while_disk_full(|checkpoint| checkpoint.write(&set));
        }
    }

    pub(crate) fn flush(&mut self) {
        self.write_buffered();
        if self.unflushed.since.is_none() || self.is_aborted {
            return;
        }
        let from = Instant::now();
        match self.checkpoint.flush() {
            Ok(applied) => {
                self.replica.metrics.checkpoint_flush.observe(from.elapsed());
                self.unflushed = Unflushed::default();
                let compactable = self.log_tails.source.compactable_index(applied);
                self.replica.notify(Input::Flushed(compactable));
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
    fn check_free_space(&self) -> bool {
        let (free, total) = match self.checkpoint.disk_space() {
            Ok(space) => space,
            Err(error) => {
                tracing::warn!("failed to read the free disk space of the data directory: {error}");
                return false;
            }
        };
        let full = free < SPACE_MIN_BYTES.min(total / 8);
        if self.replica.raft_status.set_disk_full(full) {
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
