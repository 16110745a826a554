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
const BUFFER_MAX_BYTES: usize = 8 << 20;
/// How long a request waits for its audit log line to be written. The limit keeps a stalled disk or stdout
/// reader from blocking the request indefinitely.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Callback that writes a batch of complete lines to the audit sink.
pub type AuditSink = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// Audit log settings (Consul's `audit`).
pub struct AuditSettings {
    /// The sink that receives the lines.
    pub write: AuditSink,
    /// Whether a request fails if its audit line cannot be written.
    pub is_enforced: bool,
    /// Whether read requests that ACLs allow are also written to the audit log. Writes and denied requests
    /// always are.
    pub log_reads: bool,
}

/// The audit log of this process. After it is dropped, its thread still writes the buffered lines.
pub struct Audit {
    queue: Arc<LineQueue>,
    /// Whether a request fails if its audit line cannot be written.
    pub(crate) is_enforced: bool,
    /// Whether read requests that ACLs allow are also written to the audit log. Writes and denied requests
    /// always are.
    pub(crate) log_reads: bool,
}

#[derive(Default)]
struct LineQueue {
    pending: Mutex<Batch>,
    wakeup: Condvar,
    lost: Counter,
}

#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    lines: u64,
    /// Channels that notify the waiting requests once this batch of audit lines is written. They are dropped
    /// if the write fails.
    senders: Vec<oneshot::Sender<()>>,
    is_closed: bool,
}

impl Audit {
    /// Starts the audit log thread.
    pub fn start(settings: AuditSettings) -> io::Result<Self> {
        let AuditSettings {
            write,
            is_enforced,
            log_reads,
        } = settings;
        let queue = Arc::<LineQueue>::default();
        let thread_queue = Arc::clone(&queue);
        thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || thread_queue.write_to(write))?;
        Ok(Self {
            queue,
            is_enforced,
            log_reads,
        })
    }

    /// Queues a line without waiting for it to be written.
    pub(crate) fn enqueue(&self, line: &[u8]) {
        self.queue.push(line, None);
    }

    /// Queues a line and waits until it is written. Returns `false` if the write fails or times out.
    pub(crate) async fn write(&self, line: &[u8]) -> bool {
        let (sender, written) = oneshot::channel();
        self.queue.push(line, Some(sender));
        matches!(timeout(WRITE_TIMEOUT, written).await, Ok(Ok(())))
    }

    /// Returns the buffered bytes, the buffer capacity in bytes, and the total number of lost lines.
    pub(crate) fn load(&self) -> (usize, usize, u64) {
        let depth = self.queue.pending.lock().text.len();
        (depth, BUFFER_MAX_BYTES, self.queue.lost.get())
    }

    /// Waits until all queued lines have been written.
    pub(crate) async fn flush(&self) {
        self.write(b"").await;
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.queue.pending.lock().is_closed = true;
        self.queue.wakeup.notify_one();
    }
}

impl LineQueue {
    fn push(&self, line: &[u8], sender: Option<oneshot::Sender<()>>) {
        let mut pending = self.pending.lock();
        if pending.text.len() + line.len() > BUFFER_MAX_BYTES {
            self.lost.inc();
            return;
        }
        pending.text.extend_from_slice(line);
        pending.lines += u64::from(!line.is_empty());
        pending.senders.extend(sender);
        drop(pending);
        self.wakeup.notify_one();
    }

    /// Blocks until there is something to write and takes it. Returns `None` once the log is closed and
    /// drained.
    fn next_batch(&self) -> Option<Batch> {
        let mut pending = self.pending.lock();
        while pending.text.is_empty() && pending.senders.is_empty() {
            if pending.is_closed {
                return None;
            }
            self.wakeup.wait(&mut pending);
        }
        let is_closed = pending.is_closed;
        Some(std::mem::replace(
            &mut pending,
            Batch {
                is_closed,
                ..Batch::default()
            },
        ))
    }

    fn write_to(&self, mut write: AuditSink) {
        // Value of the lost-line counter when writes to the audit sink began to fail. `None` while they
        // succeed.
        let mut lost_before = None;
        while let Some(batch) = self.next_batch() {
            if let Err(error) = write(&batch.text) {
                if lost_before.is_none() {
                    tracing::error!(%error, "failed to write audit log; dropping entries until writes succeed again");
                    lost_before = Some(self.lost.get());
                }
                self.lost.add(batch.lines);
                continue;
            }
            for sender in batch.senders {
                // Ignore send errors: the waiting request may have been cancelled or timed out.
                let _ = sender.send(());
            }
            if batch.lines > 0
                && let Some(before) = lost_before.take()
            {
                let lost = self.lost.get() - before;
                tracing::warn!(lost, "audit log writes have recovered; some entries were lost");
            }
        }
    }
}
