//! The log stage: appends all queued entries to the Raft log as one batch with one fsync. It owns the log
//! writer, and no other code syncs the log.

use std::sync::Arc;
use std::time::Instant;

use lictor_raft::{Input, LogPosition, LogTask, LogWatermark, LogWriter};

use crate::pipeline::abort_on_failure::log_failed;
use crate::pipeline::stage::Worker;
use crate::published_state::Replica;
use crate::transport::Transport;

/// Size at which a batch is synced even if more entries are queued, so that Raft sees steady progress from a
/// busy disk.
const SYNC_BYTES: usize = 4 << 20;

/// A work item for the log stage.
#[derive(Debug)]
pub(crate) enum LogWork {
    /// Append entries, and notify Raft once they are durable.
    Append(LogTask),
    /// Compact the log up to this position.
    Compact(LogPosition),
    /// Discard the whole log, because a Raft snapshot that ends at this position has been installed.
    Reset(LogPosition),
}

/// The worker of the log stage.
#[derive(Debug)]
pub(crate) struct LogWorker<W> {
    pub(crate) replica: Arc<Replica>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) writer: W,
}

impl<W: LogWriter> Worker<LogWork> for LogWorker<W> {
    fn work(&mut self, items: &mut Vec<LogWork>) {
        self.replica.set_writing_log(true);
        let mut tasks: Vec<LogTask> = Vec::new();
        let mut compact_to = None;
        let mut bytes = 0;
        for item in items.drain(..) {
            match item {
                LogWork::Append(task) => {
                    bytes += task.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
                    tasks.push(task);
                    if bytes >= SYNC_BYTES {
                        self.append(&mut tasks);
                        bytes = 0;
                    }
                }
                LogWork::Compact(to) => compact_to = Some(to),
                LogWork::Reset(to) => {
                    self.append(&mut tasks);
                    // Resetting discards the whole Raft log, so any pending compaction is obsolete.
                    compact_to = None;
                    if let Err(error) = self.writer.reset(to) {
                        log_failed("failed to reset the Raft log", &error);
                    }
                    self.reclaim_space();
                }
            }
        }
        self.append(&mut tasks);
        if let Some(to) = compact_to {
            if let Err(error) = self.writer.compact(to) {
                log_failed("failed to compact the Raft log", &error);
            }
            self.reclaim_space();
        }
        self.replica.set_writing_log(false);
    }
}

impl<W: LogWriter> LogWorker<W> {
    fn append(&mut self, tasks: &mut Vec<LogTask>) {
        let Some(last) = tasks.last().map(|task| task.ready_no) else {
            return;
        };
        let from = Instant::now();
        if let Err(error) = self.writer.append(tasks) {
            // Never retry: after a failed fsync, the contents of the file on disk are unknown.
            log_failed("failed to write the Raft log", &error);
        }
        self.record_metrics(tasks, from);
        // Measure before notifying Raft, which then no longer counts these entries against its disk budget.
        let entries = tasks.iter().flat_map(|task| &task.entries);
        self.replica
            .record_log_bytes(entries.map(|entry| entry.data.len() as u64).sum());
        if let Some(watermark) = self.replica.read_watermark.get() {
            watermark.record_synced(LogWatermark::of_tasks(tasks), self.replica.has_peers());
        }
        self.replica.notify(Input::Persisted(last));
        for message in tasks.drain(..).flat_map(|task| task.messages) {
            self.transport.send(message);
        }
    }

    /// Frees the space of deleted entries if space is scarce. Appends wait meanwhile, so that they cannot fill the
    /// disk faster than it is freed.
    fn reclaim_space(&mut self) {
        let (usage, _) = self.replica.measure_disk();
        if !usage.is_scarce() {
            return;
        }
        if let Err(error) = self.writer.reclaim_space(usage.workspace_bytes()) {
            tracing::warn!(
                ?error,
                "failed to free the disk space of compacted Raft log entries"
            );
        }
    }

    /// Records the metrics of an appended batch.
    fn record_metrics(&self, tasks: &[LogTask], from: Instant) {
        let entries = || tasks.iter().flat_map(|task| &task.entries);
        let (metrics, to) = (&self.replica.metrics, Instant::now());
        let duration = to - from;
        if tasks.iter().any(|task| task.must_sync) {
            metrics.log_sync.observe(duration);
            if self.replica.raft_status.is_serving() {
                metrics.leader_log_sync.observe(duration);
            } else {
                metrics.follower_log_sync.observe(duration);
            }
        }
        let (Some(first), Some(last)) = (entries().next(), entries().last()) else {
            return;
        };
        let count = entries().count() as u64;
        let bytes = entries().map(|entry| entry.data.len()).sum();
        metrics.log_batches.inc();
        metrics.log_entries.add(count);
        metrics.log_bytes.add(bytes as u64);
        for task in tasks {
            if let (Some(first), Some(last)) = (task.entries.first(), task.entries.last()) {
                metrics
                    .entry_timings
                    .record_synced(first.index.0, last.index.0, from, to);
            }
        }
        tracing::trace!(
            first = first.index.0,
            last = last.index.0,
            bytes,
            duration = ?duration,
            "appended and synced Raft log entries"
        );
        metrics.slow.record_sync(duration, to, count, bytes);
    }
}
