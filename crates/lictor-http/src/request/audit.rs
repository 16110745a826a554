//! The audit log: lines that tell who did what, on their way to a file or standard output.
//!
//! ```text
//! request ──line──> [lines that wait, 8 MiB at most] ──all of them, in one write──> thread `audit` ──> file
//!    └─ where it is enforced: goes on when its line is written, and is refused when it cannot be
//! ```
//! What the lines say is in `server/record.rs`.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lictor_telemetry::Counter;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Text that may wait to be written.
const WAITING_MAX_BYTES: usize = 8 << 20;
/// How long a line may take. A disk or a reader of standard output that stands still holds up nobody for longer.
const PATIENCE: Duration = Duration::from_secs(5);

/// Writes whole lines to where they are kept.
pub type WriteLines = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// What the audit log tells, and where (Consul: `audit`).
pub struct AuditSettings {
    /// Where.
    pub write: WriteLines,
    /// Whether what cannot be told is refused, rather than done untold.
    pub is_enforced: bool,
    /// Whether it tells of reads that are allowed, too.
    pub has_reads: bool,
}

/// The audit log of this process. Dropped, it still writes what waits.
pub struct Audit {
    lines: Arc<Lines>,
    /// Whether what cannot be told is refused.
    pub(crate) is_enforced: bool,
    /// Whether it tells of reads that are allowed, too.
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
    /// Who goes on when all this is written. Dropped when it cannot be.
    senders: Vec<oneshot::Sender<()>>,
    is_closed: bool,
}

impl Audit {
    /// Opens the log.
    ///
    /// # Errors
    /// When the operating system refuses a thread.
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

    /// Tells something, and waits for nothing.
    pub(crate) fn tell(&self, line: &[u8]) {
        self.lines.push(line, None);
    }

    /// Tells something, and waits until it is written. `false`: it could not be, or not in time.
    pub(crate) async fn write(&self, line: &[u8]) -> bool {
        let (sender, written) = oneshot::channel();
        self.lines.push(line, Some(sender));
        matches!(timeout(PATIENCE, written).await, Ok(Ok(())))
    }

    /// How many bytes wait, how many may, and how many lines were lost.
    pub(crate) fn load(&self) -> (usize, usize, u64) {
        let depth = self.lines.waiting.lock().text.len();
        (depth, WAITING_MAX_BYTES, self.lines.lost.get())
    }

    /// Waits for what was told so far.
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

    /// What waits, as soon as anything does; `None` at the end.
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
        // How many lines were lost before the first of those that are being lost now.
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
                // Whoever asked may have gone.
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
