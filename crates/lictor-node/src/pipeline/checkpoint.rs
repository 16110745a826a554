//! The checkpoint thread: writes the state to disk in the background, trailing the Raft log. It owns the
//! [`CheckpointStore`].
//!
//! No request waits for this thread unless its mailbox is full, which blocks the apply stage. Each flush
//! allows the log to be compacted. When disk space is short, this thread also makes the checkpoint free its garbage.

mod large_values;

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::{CheckpointError, CheckpointStore, DiskUsage, WriteSet};
use lictor_proto::LogIndex;
use lictor_raft::{DiskStatus, Input, LogPosition};
use lictor_state::{KvRow, LargeValue, RowWrite, State, TableRow, Value};

use crate::clock::now;
use crate::mailbox::{DrainResult, Mailbox};
use crate::pipeline::abort_on_failure::fatal;
use crate::pipeline::checkpoint::large_values::LargeValues;
use crate::published_state::Replica;
use crate::snapshot::backup_log_stream::LogTails;
use crate::snapshot::restore::Restorer;
use crate::snapshot::staging_dir::SnapshotChecksum;
use crate::subsystem_wiring::Subsystems;

/// Maximum time that written rows stay unflushed, so that the log is compacted even under light load.
const FLUSH_AFTER: Duration = Duration::from_secs(30);
/// Replaces [`FLUSH_AFTER`] while the disk is nearly full, so that deletes soon free space.
const NEARLY_FULL_FLUSH_AFTER: Duration = Duration::from_secs(1);
/// Number of unflushed rows that triggers a flush. It bounds the work to replay after a restart.
const FLUSH_ROWS: usize = 60_000;
/// Maximum size of the work queued for this thread. The apply stage blocks above it.
pub(crate) const BACKLOG_BYTES: usize = 64 * 1024 * 1024;
/// Delay before retrying a checkpoint write that failed because the disk is full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Sleep after each batch of work, which lets the next batch accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Size at which the buffered rows are written to the checkpoint.
const BUFFER_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Large values count this many times less toward [`BUFFER_MAX_BYTES`], because each write of them creates a file in
/// the value store and costs several fsyncs.
const LARGE_VALUE_DISCOUNT: usize = 3;
/// Interval between checks of the free disk space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After reclaiming the checkpoint's space, the thread waits this many times as long before it does so again.
const RECLAIM_PAUSE_FACTOR: u32 = 4;

/// A work item for the checkpoint thread.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all items are the large `Write` variant, so boxing would only add allocations"
)]
#[derive(Debug)]
pub(crate) enum CheckpointWork {
    /// The rows that one applied batch changed, and the size of those rows or of the batch's log entries,
    /// whichever is larger.
    Write(WriteSet, usize),
    /// Replace the whole checkpoint.
    Install(Box<InstallRequest>),
    /// Move the large values that the checkpoint still contains to the value store. Holds the state that was loaded
    /// from it, and must be the first item.
    MoveLoadedValues(Box<State>),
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
    pub(crate) source: InstallSource,
}

/// The origin of a copy of the state machine that replaces the checkpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InstallSource {
    /// A restored snapshot. Its staged file is no longer needed locally once the checkpoint is durable.
    Restore(SnapshotChecksum),
    /// A Raft snapshot at this position. Raft waits until the checkpoint is durable.
    RaftSnapshot(LogPosition),
}

pub(crate) struct CheckpointThread<C> {
    replica: Arc<Replica>,
    restorer: Arc<Restorer>,
    log_tails: Arc<LogTails>,

    inbox: Arc<Mailbox<CheckpointWork>>,
    checkpoint: C,
    /// `None` if large values stay in memory.
    large_values: Option<LargeValues>,
    /// The applied index of the durable checkpoint.
    durable: LogIndex,
    /// Rows not yet written to the checkpoint, and their size toward [`BUFFER_MAX_BYTES`].
    buffered: Option<(WriteSet, usize)>,
    /// Number of rows at the start of `buffered` that [`Self::move_new_values`] has handled.
    moved_rows: usize,
    unflushed: Unflushed,
    /// The latest measurement of the disk, and the time of the next one.
    usage: DiskUsage,
    status: DiskStatus,
    measure_at: Instant,
    /// Earliest time at which to reclaim the checkpoint's space again.
    reclaim_at: Instant,
    /// The free space when the checkpoint's space was last reclaimed; `None` if there has been a flush or a deletion
    /// of values since.
    reclaimed_with: Option<u64>,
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
        RowWrite::Put(row) => {
            let key_bytes = row.kv_row().map_or(ROW_OVERHEAD_BYTES, |row| row.key().len());
            ROW_OVERHEAD_BYTES + key_bytes + row.value_len()
        }
        RowWrite::Delete(_, key) | RowWrite::DeletePrefix(_, key) => ROW_OVERHEAD_BYTES + key.len(),
    }
}

impl<C: CheckpointStore> CheckpointThread<C> {
    pub(crate) fn new(subsystems: &Subsystems, inbox: Arc<Mailbox<CheckpointWork>>, checkpoint: C) -> Self {
        let disk = &subsystems.replica.disk;
        if let Some(volume) = checkpoint.volume() {
            disk.set_volume(volume);
        }
        disk.set_checkpoint_bytes(checkpoint.size_bytes());
        if let Some(store) = checkpoint.value_store() {
            // Setting the store cannot fail, because the pipeline starts only once.
            let _ = subsystems.replica.value_store.set(store);
            subsystems.proposer.quota.set_has_value_store();
        }
        Self {
            replica: Arc::clone(&subsystems.replica),
            restorer: Arc::clone(&subsystems.restorer),
            log_tails: Arc::clone(&subsystems.log_tails),

            inbox,
            large_values: checkpoint.value_store().map(LargeValues::new),
            durable: subsystems.replica.view().applied().0,
            checkpoint,
            buffered: None,
            moved_rows: 0,
            unflushed: Unflushed::default(),
            usage: DiskUsage::default(),
            status: DiskStatus::Ok,
            measure_at: now(),
            reclaim_at: now(),
            reclaimed_with: None,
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
        loop {
            let drained = self.inbox.drain(&mut work, Some(self.measure_at));
            if let Some(read_watermark) = self.replica.read_watermark.get() {
                read_watermark.persist_acknowledged();
            }
            self.process_all(&mut work);
            if drained == DrainResult::Closed {
                break;
            }
            self.maintain();
            if drained == DrainResult::Items {
                // No request waits for this thread, so let work accumulate: a context switch per write would
                // cost more than the write itself.
                std::thread::sleep(BATCH_DELAY);
            }
        }
        self.flush();
    }

    /// Measures the disk, flushes the checkpoint and reclaims space, as far as each is due.
    pub(crate) fn maintain(&mut self) {
        // Also measure before a flush, which may need the space of the ballast file.
        if now() >= self.measure_at || self.is_flush_due() {
            self.measure();
        }
        if self.is_flush_due() {
            self.flush();
        }
        self.delete_released_values();
        self.reclaim_checkpoint_space();
    }

    fn delete_released_values(&mut self) {
        let Some(values) = self.large_values.as_mut().filter(|_| !self.is_aborted) else {
            return;
        };
        values.collect_released(|| self.replica.view().applied().0);
        match values
            .delete_released(self.durable)
            .map_err(CheckpointError::from)
        {
            Ok(true) => self.reclaimed_with = None,
            // After an error, the next call retries.
            Ok(false) | Err(CheckpointError::Full(_)) => {}
            Err(CheckpointError::Failed(error)) => fatal("failed to delete unused values", &error),
        }
    }

    fn process_all(&mut self, work: &mut Vec<CheckpointWork>) {
        for work in work.drain(..) {
            match work {
                CheckpointWork::Write(set, bytes) => self.buffer(set, bytes),
                CheckpointWork::MoveLoadedValues(state) => self.move_loaded_values(&state),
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
        self.move_new_values();
    }

    /// Rewrites the rows that were written before an upgrade or under a higher threshold. Otherwise their values
    /// would stay in memory until clients overwrite them.
    fn move_loaded_values(&mut self, state: &State) {
        let is_in_memory = |value: &LargeValue| value.stub().is_none();
        if self.large_values.is_none() || !state.large_values().any(is_in_memory) {
            return;
        }
        let writes = || {
            let is_wanted = |row: &TableRow| {
                row.kv_row()
                    .and_then(KvRow::large_value)
                    .is_some_and(is_in_memory)
            };
            state.dump().filter(is_wanted).map(RowWrite::Put)
        };
        let bytes: u64 = writes().map(|write| weight(&write) as u64).sum();
        self.measure();
        // The old copies take up space until the checkpoint is compacted.
        if bytes > self.usage.spare_bytes() {
            tracing::warn!(
                bytes,
                "failed to move large values out of memory because the disk has too little free space; \
                 free some and restart the server"
            );
            return;
        }
        // Rows can share a value, so select all of them before the first one is moved.
        for write in writes().collect::<Vec<_>>() {
            let bytes = weight(&write);
            let set = WriteSet {
                meta: state.meta(),
                members: None,
                writes: vec![write],
            };
            self.buffer(set, bytes);
        }
    }

    /// Moves the values of the rows that were buffered since the last call out of memory, but only the last of each key.
    fn move_new_values(&mut self) {
        let (Some(values), Some((set, _))) = (&self.large_values, &mut self.buffered) else {
            return;
        };
        let moved = values.move_from(&mut set.writes, self.moved_rows);
        self.moved_rows = set.writes.len();
        match moved.map_err(CheckpointError::from) {
            // Writing the buffer retries.
            Ok(()) | Err(CheckpointError::Full(_)) => {}
            Err(CheckpointError::Failed(error)) => fatal("failed to write a large value", &error),
        }
    }

    /// Merges small write sets into large ones. This does not affect durability, which starts only at the
    /// flush.
    fn buffer(&mut self, set: WriteSet, bytes: usize) {
        self.replica.metrics.checkpoint_rows.add(set.writes.len() as u64);
        self.unflushed.rows += set.writes.len();
        self.unflushed.bytes += bytes;
        self.unflushed.since.get_or_insert_with(now);
        let large_bytes: usize = large_values::of_writes(&set.writes)
            .map(|value| Value::Large(value).len())
            .sum();
        let bytes = bytes.saturating_sub(large_bytes) + large_bytes / LARGE_VALUE_DISCOUNT;
        match &mut self.buffered {
            None => (self.buffered, self.moved_rows) = (Some((set, bytes)), 0),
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
        let installed = self.retry_while_disk_full(|checkpoint, values| {
            if let Some(values) = values {
                values.persist(install.state.large_values())?;
            }
            checkpoint.install(&install.state, members)
        });
        let Some(applied) = installed else { return };
        self.durable = applied;
        self.replica.metrics.checkpoint_install.observe(from.elapsed());
        self.unflushed = Unflushed::default();
        match install.source {
            // Keep the restored snapshot file, because lagging servers may need to fetch it.
            InstallSource::Restore(digest) if self.replica.has_peers() => {
                tracing::debug!(
                    sha256 = hex::encode(digest),
                    "keeping restored snapshot file for other servers"
                );
            }
            InstallSource::Restore(digest) => self.restorer.staging.remove(&digest),
            InstallSource::RaftSnapshot(position) => {
                self.replica.notify(Input::Installed { position, ok: true });
            }
        }
        let durable = match install.source {
            InstallSource::Restore(_) => Input::Restored(applied),
            InstallSource::RaftSnapshot(_) => Input::Flushed {
                durable: applied,
                compactable: applied,
            },
        };
        // Notify Raft that the new checkpoint is durable, so that it can compact the log.
        self.replica.notify(durable);
    }

    /// Calls the closure `work` on the checkpoint store and the values, and retries while the disk is full. Returns `None`
    /// if the server shuts down first.
    fn retry_while_disk_full<T>(
        &mut self,
        mut work: impl FnMut(&mut C, Option<&LargeValues>) -> Result<T, CheckpointError>,
    ) -> Option<T> {
        while !self.is_aborted {
            match work(&mut self.checkpoint, self.large_values.as_ref()) {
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
                    self.measure();
                }
                Err(CheckpointError::Failed(error)) => fatal("failed to write the checkpoint", &error),
            }
        }
        None
    }

    fn write_buffered(&mut self) {
        let Some((mut set, _)) = self.buffered.take() else {
            return;
        };
        large_values::drop_overwritten(&mut set.writes);
        self.retry_while_disk_full(|checkpoint, values| {
            if let Some(values) = values {
                values.persist(large_values::of_writes(&set.writes))?;
            }
            checkpoint.write(&set)
        });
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
                self.durable = applied;
                self.reclaimed_with = None;
                let compactable = self.log_tails.source.compactable_index(applied);
                self.replica.notify(Input::Flushed {
                    durable: applied,
                    compactable,
                });
            }
            Err(CheckpointError::Full(error)) => {
                tracing::warn!(
                    "failed to flush the checkpoint because the disk is full; will retry: {error}"
                );
                self.unflushed.since = Some(now());
                self.unflushed.rows = 0;
                self.unflushed.bytes = 0;
            }
            Err(CheckpointError::Failed(error)) => fatal("failed to flush the checkpoint", &error),
        }
    }

    fn is_flush_due(&self) -> bool {
        let Unflushed { rows, bytes, since } = self.unflushed;
        let max_age = match self.status {
            DiskStatus::Ok => FLUSH_AFTER,
            DiskStatus::NearlyFull | DiskStatus::Full => NEARLY_FULL_FLUSH_AFTER,
        };
        since.is_some_and(|since| {
            now() - since >= max_age || rows >= FLUSH_ROWS || bytes as u64 >= self.usage.flush_bytes()
        })
    }

    fn measure(&mut self) {
        self.replica
            .disk
            .set_checkpoint_bytes(self.checkpoint.size_bytes());
        let (usage, budget) = self.replica.measure_disk();
        (self.usage, self.status) = (usage, budget.status);
        self.measure_at = now() + SPACE_CHECK_INTERVAL;
        // A failure is retried at the next measurement.
        if let Err(error) = self.checkpoint.conserve_space(self.status != DiskStatus::Ok) {
            tracing::debug!(%error, "failed to change the compaction settings of the checkpoint");
        }
    }

    /// Frees the space of deleted rows while the disk is nearly full. Runs again only after a flush, or once the
    /// free space has grown, so that a compaction that did not fit may fit now.
    fn reclaim_checkpoint_space(&mut self) {
        let free_bytes = self.usage.free_bytes;
        let is_futile = self
            .reclaimed_with
            .is_some_and(|before| free_bytes <= before.saturating_add(before / 8));
        if self.status == DiskStatus::Ok || is_futile || now() < self.reclaim_at {
            return;
        }
        // The store relies on the measured size of the state, so first flush all deletes that the size reflects.
        self.measure();
        self.step();
        self.flush();
        self.delete_released_values();
        if self.status == DiskStatus::Ok || self.unflushed.since.is_some() {
            self.reclaim_at = now() + NEARLY_FULL_FLUSH_AFTER;
            return;
        }
        let from = now();
        self.checkpoint.reclaim_space(&self.usage);
        self.reclaimed_with = Some(self.usage.free_bytes);
        self.reclaim_at = now() + NEARLY_FULL_FLUSH_AFTER.max((now() - from) * RECLAIM_PAUSE_FACTOR);
        self.measure();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use lictor_proto::v1::KvSet;
    use lictor_proto::{Command, RaftId, Term};
    use lictor_state::{Effects, MemValueStore, ValueStore};
    use lictor_watch::Registry;

    use super::*;
    use crate::clock::Clock;
    use crate::node_identity::Identity;

    /// A checkpoint of one key, which records the value that it refers to.
    struct OneKeyCheckpoint {
        values: Arc<MemValueStore>,
        /// The applied index and the ID of the key's value.
        written: (LogIndex, Option<u64>),
        durable: (LogIndex, Option<u64>),
    }

    impl OneKeyCheckpoint {
        fn assert_survives_a_crash(&self) {
            for id in [self.written.1, self.durable.1].into_iter().flatten() {
                assert!(self.values.is_durable(id), "a crash would lose value {id}");
            }
        }
    }

    impl CheckpointStore for OneKeyCheckpoint {
        fn write(&mut self, set: &WriteSet) -> Result<(), CheckpointError> {
            let stub = large_values::of_writes(&set.writes)
                .last()
                .and_then(LargeValue::stub);
            self.written = (LogIndex(set.meta.applied_index), stub.map(|stub| stub.id));
            self.assert_survives_a_crash();
            Ok(())
        }

        fn install(&mut self, state: &State, _: Option<&[u8]>) -> Result<LogIndex, CheckpointError> {
            self.written = (state.applied().0, stored_id(state));
            self.flush()
        }

        fn flush(&mut self) -> Result<LogIndex, CheckpointError> {
            self.assert_survives_a_crash();
            self.durable = self.written;
            Ok(self.durable.0)
        }

        fn value_store(&self) -> Option<Arc<dyn ValueStore>> {
            Some(Arc::<MemValueStore>::clone(&self.values))
        }
    }

    fn stored_id(state: &State) -> Option<u64> {
        Some(state.large_values().next()?.stub()?.id)
    }

    /// Returns a checkpoint thread that the test steps, and its value store.
    fn start() -> (CheckpointThread<OneKeyCheckpoint>, Arc<MemValueStore>) {
        let replica = Replica::new(
            Identity::for_test(),
            RaftId(1),
            Clock::start(),
            Registry::new(1).unwrap(),
        );
        let subsystems = Subsystems::new(replica, PathBuf::new());
        let values = Arc::new(MemValueStore::new(1));
        let checkpoint = OneKeyCheckpoint {
            values: Arc::clone(&values),
            written: Default::default(),
            durable: Default::default(),
        };
        let inbox = Arc::new(Mailbox::new(BACKLOG_BYTES));
        (CheckpointThread::new(&subsystems, inbox, checkpoint), values)
    }

    /// Returns the state in which the only key was set at `index`, and the work for that write.
    fn set_key(index: u64) -> (State, CheckpointWork) {
        let mut state = State::default();
        state.set_large_value_min_bytes(1);
        let write = apply_set(&mut state, index);
        (state, write)
    }

    fn apply_set(state: &mut State, index: u64) -> CheckpointWork {
        let mut effects = Effects::default();
        let set = Command::KvSet(KvSet {
            key: "key".into(),
            value: "value".into(),
            ..KvSet::default()
        });
        state.apply(LogIndex(index), Term(1), &set, &mut effects);
        let set = WriteSet {
            meta: state.meta(),
            members: None,
            writes: effects.writes,
        };
        CheckpointWork::Write(set, 1)
    }

    #[test]
    fn rewritten_value_is_readable_at_once_and_replaces_its_corrupt_replica_before_the_flush() {
        let (mut thread, values) = start();
        let (mut state, write) = set_key(1);
        thread.inbox.push(write).unwrap();
        thread.step();
        thread.flush();
        values.corrupt(0);

        let write = apply_set(&mut state, 2);

        let row = state.kv_get(b"key").unwrap();
        assert_eq!(
            (&*row.read_or_repair(None).unwrap(), row.modify_index()),
            (&b"value"[..], 1)
        );
        thread.inbox.push(write).unwrap();
        thread.step();
        thread.flush();
        assert!(!row.large_value().unwrap().is_in_memory() && !values.is_corrupt(0));
        assert_eq!(thread.checkpoint.durable, (LogIndex(2), Some(0)));
    }

    #[test]
    fn last_value_of_a_batch_leaves_memory_at_once_but_is_flushed_with_the_buffer() {
        let (mut thread, values) = start();
        let (states, writes): (Vec<_>, Vec<_>) = (1..=3).map(set_key).unzip();
        for write in writes {
            thread.inbox.push(write).unwrap();
        }

        thread.step();
        assert_eq!(
            states.iter().map(stored_id).collect::<Vec<_>>(),
            [None, None, Some(0)]
        );
        assert!(!values.is_durable(0));

        thread.flush();
        assert_eq!(thread.checkpoint.durable, (LogIndex(3), Some(0)));
    }

    #[test]
    fn value_that_the_loaded_checkpoint_contains_moves_to_the_store() {
        let (mut thread, _) = start();
        let (state, _) = set_key(5);
        let work = CheckpointWork::MoveLoadedValues(Box::new(state.clone()));
        thread.inbox.push(work).unwrap();

        thread.step();
        thread.flush();

        assert_eq!(stored_id(&state), Some(0));
        assert_eq!(thread.checkpoint.durable, (LogIndex(5), Some(0)));
    }
}
