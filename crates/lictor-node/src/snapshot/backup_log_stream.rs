//! Streams applied Raft log entries to an API client for continuous backup, in the format of
//! [`lictor_archive::backup_log`].
//!
//! Each stream ([`LogTail`]) reads from the Raft log at its own pace, so the feature costs nothing when
//! unused. While a stream is active, log compaction is delayed by one checkpoint flush. A stream that lags
//! further finds its entries compacted.
//!
//! Entries have no time of their own, and a server may apply or stream them long after they were acknowledged. The times
//! in a stream therefore come from [`Sample`]s, which stay true however long the server or the client stalls.
//!
//! A snapshot restore ends the stream, because the restore entry refers to a snapshot file that is not in the
//! log.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_archive::backup_log::{BackupLogPosition, MAGIC};
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogError, LogReader};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::published_state::Replica;
use crate::read::{Consistency, Reads};

/// Maximum number of bytes read from the log at once.
const CHUNK_BYTES: u64 = 1 << 20;
/// Interval between two samples. The rest of the resolution of a restore is left for their read barriers.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which an idle stream sends a marker.
const MARKER_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of samples that wait for a slow client. Beyond that, the times of later entries are less exact.
const SAMPLES_MAX: usize = 1024;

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
///
/// HTTP handlers reach this type without a permit, so its public methods must have no effects.
#[derive(Debug)]
pub struct LogTails {
    replica: Arc<Replica>,
    reads: Arc<Reads>,
    pub(crate) source: LogTailSource,
}

/// A stream of applied log entries. Dropping it ends the stream.
#[derive(Debug)]
pub struct LogTail {
    tails: Arc<LogTails>,
    position: BackupLogPosition,
    /// `None` until the header has been sent.
    samples: Option<mpsc::Receiver<Sample>>,
    /// The sample whose entries are being sent.
    sample: Option<Sample>,
}

/// The result of one linearizable read of the applied index. Times are Unix times in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Sample {
    index: LogIndex,
    /// Every write that was acknowledged before this time is at or before `index`.
    started_ms: u64,
    /// Every entry up to `index` was committed before this time.
    ended_ms: u64,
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

    /// Starts streaming Raft log entries for continuous backup, after log index `from`, or after the last
    /// applied entry if `None`. Blocks briefly on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`LogUnavailable`] if the log cannot be resumed from that entry.
    pub fn tail_log(self: &Arc<Self>, from: Option<LogIndex>) -> Result<LogTail, LogUnavailable> {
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
            samples: None,
            sample: None,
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

    /// Takes samples until there is no leader. Of those that find no new entry, it sends only the last one before a
    /// write, and one per [`MARKER_INTERVAL`].
    async fn send_samples(&self, samples: &mpsc::Sender<Sample>) -> Option<()> {
        let status = &self.replica.raft_status;
        let (mut sent, mut unsent) = (None::<(LogIndex, Instant)>, None);
        loop {
            let (started, started_ms) = (Instant::now(), now_ms());
            self.reads.read(Consistency::Default).await.ok()?;
            let index = status.applied_index();
            // The time is rounded up, so that it is not before the commit.
            let sample = Sample {
                index,
                started_ms,
                ended_ms: now_ms() + 1,
            };
            let is_idle = sent.is_some_and(|(last, _)| last == index);
            if is_idle && sent.is_some_and(|(_, at)| started < at + MARKER_INTERVAL) {
                unsent = Some(sample);
            } else {
                for sample in unsent.take().filter(|_| !is_idle).into_iter().chain([sample]) {
                    samples.send(sample).await.ok()?;
                }
                sent = Some((index, started));
            }
            if is_idle {
                // The first write after a pause gets an exact time. Later ones share a sample.
                let _ = timeout_at(
                    started + SAMPLE_INTERVAL,
                    status.wait_applied(LogIndex(index.0 + 1)),
                )
                .await;
            } else {
                sleep_until(started + SAMPLE_INTERVAL).await;
            }
        }
    }
}

impl LogTail {
    /// Returns the next complete records of the stream. Returns `None` if the stream ends because the server
    /// is stopping, there is no leader, or the entries are unavailable. Not cancel safe.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        let Some(samples) = &mut self.samples else {
            return Some(self.start());
        };
        let sample = match self.sample.take() {
            Some(sample) => sample,
            None => samples.recv().await?,
        };
        let mut records = Vec::new();
        if self.position.index < sample.index {
            let (tails, next) = (Arc::clone(&self.tails), LogIndex(self.position.index.0 + 1));
            let read = move || tails.source.entries(next, LogIndex(sample.index.0 + 1));
            let entries = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
            for entry in entries.iter().take_while(|entry| !rebases_indexes(entry)) {
                self.position
                    .write_entry(entry.term, sample.ended_ms, data(entry), &mut records);
            }
        }
        if self.position.index < sample.index {
            self.sample = Some(sample);
        } else {
            self.position.write_marker(sample.started_ms, &mut records);
        }
        (!records.is_empty()).then_some(records)
    }

    /// Starts to take samples, and returns the header. A task of its own keeps a slow client from delaying them.
    fn start(&mut self) -> Vec<u8> {
        let (tails, (sender, samples)) = (Arc::clone(&self.tails), mpsc::channel(SAMPLES_MAX));
        self.samples = Some(samples);
        tokio::spawn(async move {
            tokio::select! {
                _ = tails.send_samples(&sender) => {}
                () = sender.closed() => {}
            }
        });
        let mut header = MAGIC.to_vec();
        self.position.write_marker(now_ms() + 1, &mut header);
        header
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

pub(super) fn now_ms() -> u64 {
    crate::clock::unix_time_ns() / 1_000_000
}
