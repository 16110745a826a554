//! The log stage: appends what is queued as one batch with one fsync. Owns the log's writer; nothing else syncs it.

use std::time::Instant;

use lictor_raft::{Input, LogPosition, LogTask, LogWriter};

use super::stage::Worker;
use super::{Shared, fatal};

/// What waits is synced in parts that are full with this, so that raft sees a busy disk get on.
const SYNC_BYTES: usize = 4 << 20;

/// What the log stage is told.
#[derive(Debug)]
pub(crate) enum LogWork {
    /// To append, and to report once it is durable.
    Append(LogTask),
    /// Entries up to here are not needed any more.
    Compact(LogPosition),
    /// The state is a snapshot that ends here: what the log holds is replaced by nothing.
    Reset(LogPosition),
}

/// The log stage.
#[derive(Debug)]
pub(crate) struct LogWorker<W> {
    pub(crate) shared: Shared,
    pub(crate) writer: W,
}

impl<W: LogWriter> Worker<LogWork> for LogWorker<W> {
    fn work(&mut self, items: &mut Vec<LogWork>) {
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
                    // What was to be cut is gone with all the rest.
                    compact_to = None;
                    if let Err(error) = self.writer.reset(to) {
                        fatal("failed to reset the Raft log", &error);
                    }
                }
            }
        }
        self.append(&mut tasks);
        if let Some(to) = compact_to
            && let Err(error) = self.writer.compact(to)
        {
            fatal("failed to compact the Raft log", &error);
        }
    }
}

impl<W: LogWriter> LogWorker<W> {
    fn append(&mut self, tasks: &mut Vec<LogTask>) {
        let Some(last) = tasks.last().map(|task| task.ready_no) else {
            return;
        };
        let from = Instant::now();
        if let Err(error) = self.writer.append(tasks) {
            // Never tried again: after a failed fsync nobody knows what the disk holds.
            fatal("failed to write the Raft log", &error);
        }
        self.measure(tasks, from);
        self.shared.tell(Input::Persisted(last));
        for message in tasks.drain(..).flat_map(|task| task.messages) {
            self.shared.send(message);
        }
    }

    /// Takes note of a batch that was appended.
    fn measure(&self, tasks: &[LogTask], from: Instant) {
        let entries = || tasks.iter().flat_map(|task| &task.entries);
        let (metrics, to) = (&self.shared.metrics, Instant::now());
        let took = to - from;
        if tasks.iter().any(|task| task.must_sync) {
            metrics.log_sync.take(took);
        }
        let (Some(first), Some(last)) = (entries().next(), entries().last()) else {
            return;
        };
        let count = entries().count() as u64;
        let bytes = entries().map(|entry| entry.data.len()).sum();
        metrics.log_batches.one();
        metrics.log_entries.add(count);
        metrics.log_bytes.add(bytes as u64);
        for task in tasks {
            if let (Some(first), Some(last)) = (task.entries.first(), task.entries.last()) {
                metrics.passages.logged(first.index.0, last.index.0, from, to);
            }
        }
        tracing::trace!(
            first = first.index.0,
            last = last.index.0,
            bytes,
            ?took,
            "appended and synced Raft log entries"
        );
        metrics.slow.synced(took, to, count, bytes);
    }
}
