//! The audit log writer. Buffers lines and writes them to a file or stdout on a dedicated thread.
//!
//! ```text
//! request ──line──> [buffer, at most 8 MiB] ──one write per batch──> `audit` thread ──> file
//!    └─ if enforced: continues once its line is written, and fails if it cannot be
//! ```
//!
//! The `server::audit` module builds the lines.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lictor_telemetry::Counter;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Maximum size of the buffered lines. Lines that do not fit are dropped and counted as lost.
const WAITING_MAX_BYTES: usize = 8 << 20;
/// How long a request waits for its line to be written, so that a stalled disk or stdout reader cannot block
/// it indefinitely.
const PATIENCE: Duration = Duration::from_secs(5);

/// Callback that writes a batch of complete lines to the audit sink.
pub type WriteLines = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// Audit log settings (Consul's `audit`).
pub struct AuditSettings {
    /// The sink that receives the lines.
    pub write: WriteLines,
    /// Whether a request fails if its audit line cannot be written.
    pub is_enforced: bool,
    /// Whether permitted reads are logged too.
    pub has_reads: bool,
}

/// The audit log of this process. After it is dropped, its thread still writes the buffered lines.
pub struct Audit {
    lines: Arc<Lines>,
    /// Whether a request fails if its audit line cannot be written.
    pub(crate) is_enforced: bool,
    /// Whether permitted reads are logged too.
    pub(crate) has_reads: bool,
}

#[derive(Default)]
struct Lines {
    waiting: Mutex<Waiting>,
    news: Condvar,
    lost: Counter,
}

#[derive(Default)]
struct Waiting {
    text: Vec<u8>,
    lines: u64,
    /// Notifies the requests that wait for this batch. The senders are dropped if the write fails.
    senders: Vec<oneshot::Sender<()>>,
    is_closed: bool,
}

impl Audit {
    /// Starts the audit log thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread cannot be spawned.
    pub fn start(settings: AuditSettings) -> io::Result<Self> {
        let AuditSettings {
            write,
            is_enforced,
            has_reads,
        } = settings;
        let lines = Arc::<Lines>::default();
        let written = Arc::clone(&lines);
        thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || written.write_to(write))?;
        Ok(Self {
            lines,
            is_enforced,
            has_reads,
        })
    }

    /// Queues a line without waiting for it to be written.
    pub(crate) fn tell(&self, line: &[u8]) {
        self.lines.push(line, None);
    }

    /// Queues a line and waits until it is written. Returns `false` if the write fails or times out.
    pub(crate) async fn write(&self, line: &[u8]) -> bool {
        let (sender, written) = oneshot::channel();
        self.lines.push(line, Some(sender));
        matches!(timeout(PATIENCE, written).await, Ok(Ok(())))
    }

    /// Returns the buffered bytes, the buffer capacity in bytes, and the total number of lost lines.
    pub(crate) fn load(&self) -> (usize, usize, u64) {
        let depth = self.lines.waiting.lock().text.len();
        (depth, WAITING_MAX_BYTES, self.lines.lost.get())
    }

    /// Waits until all queued lines have been written.
    pub(crate) async fn finish(&self) {
        self.write(b"").await;
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.lines.waiting.lock().is_closed = true;
        self.lines.news.notify_one();
    }
}

impl Lines {
    fn push(&self, line: &[u8], sender: Option<oneshot::Sender<()>>) {
        let mut waiting = self.waiting.lock();
        if waiting.text.len() + line.len() > WAITING_MAX_BYTES {
            self.lost.one();
            return;
        }
        waiting.text.extend_from_slice(line);
        waiting.lines += u64::from(!line.is_empty());
        waiting.senders.extend(sender);
        drop(waiting);
        self.news.notify_one();
    }

    /// Blocks until there is something to write and takes it. Returns `None` once the log is closed and
    /// drained.
    fn next(&self) -> Option<Waiting> {
        let mut waiting = self.waiting.lock();
        while waiting.text.is_empty() && waiting.senders.is_empty() {
            if waiting.is_closed {
                return None;
            }
            self.news.wait(&mut waiting);
        }
        let is_closed = waiting.is_closed;
        Some(std::mem::replace(
            &mut waiting,
            Waiting {
                is_closed,
                ..Waiting::default()
            },
        ))
    }

    fn write_to(&self, mut write: WriteLines) {
        // Value of the lost-line counter at the start of the current run of failures.
        let mut since = None;
        while let Some(batch) = self.next() {
            if let Err(error) = write(&batch.text) {
                if since.is_none() {
                    tracing::error!(%error, "failed to write audit log; dropping entries until writes succeed again");
                    since = Some(self.lost.get());
                }
                self.lost.add(batch.lines);
                continue;
            }
            for sender in batch.senders {
                // The request may have been cancelled or timed out.
                let _ = sender.send(());
            }
            if batch.lines > 0
                && let Some(before) = since.take()
            {
                let lost = self.lost.get() - before;
                tracing::warn!(lost, "audit log writes have recovered; some entries were lost");
            }
        }
    }
}
