//! The watch thread, which wakes blocking queries when a change affects too many for the apply thread to wake
//! them itself.
//!
//! Each changed key or key range (a span) is queued in a set, so repeated changes to one key coalesce into
//! one scan. The set is bounded. When it is full, the caller scans the span itself, which applies
//! backpressure to writes.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::waiter_table::Span;
use super::{Shared, TableId};

/// Maximum number of changed keys or key ranges queued for the watch thread.
const PENDING_SPANS_MAX: usize = 4096;
/// Maximum number of waiters that a scan visits before it releases the table lock, so that it does not block
/// registrations.
const POSITIONS_PER_LOCK: usize = 512;

/// Owns the watch thread and its work queue.
#[derive(Debug)]
pub(super) struct Notifier {
    shared: Arc<Shared>,
    queue: Arc<WorkQueue>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct WorkQueue {
    work: Mutex<PendingWork>,
    work_available: Condvar,
}

#[derive(Debug, Default)]
struct PendingWork {
    spans: BTreeSet<(TableId, Span)>,
    /// The spans to wake at a later time: the waiters of a released lock that wait while the oldest one goes first.
    timed: BTreeSet<(Instant, TableId, Span)>,
    stop: bool,
}

impl Notifier {
    /// Creates a notifier whose callers scan their spans themselves until [`Self::start`].
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            queue: Arc::default(),
            thread: None,
        }
    }

    pub(super) fn start(&mut self) -> io::Result<()> {
        let (shared, queue) = (Arc::clone(&self.shared), Arc::clone(&self.queue));
        let builder = thread::Builder::new().name("watch".to_owned());
        self.thread = Some(builder.spawn(move || run(&shared, &queue))?);
        Ok(())
    }

    pub(super) fn has_thread(&self) -> bool {
        self.thread.is_some()
    }

    /// Makes the thread wake the waiters in `span` at the time `at`.
    pub(super) fn enqueue_at(&self, at: Instant, id: TableId, span: Span) {
        self.queue.work.lock().timed.insert((at, id, span));
        self.queue.work_available.notify_one();
    }

    pub(super) fn enqueue(&self, id: TableId, span: Span) {
        let mut work = self.queue.work.lock();
        if self.thread.is_some() && work.spans.len() < PENDING_SPANS_MAX {
            work.spans.insert((id, span));
            drop(work);
            self.queue.work_available.notify_one();
        } else {
            drop(work);
            wake_span(&self.shared, id, &span);
        }
    }
}

impl PendingWork {
    /// Moves the spans that are due from `timed` to `spans`, and returns the time at which the next one is due.
    fn take_due(&mut self) -> Option<Instant> {
        while self.timed.first()?.0 <= Instant::now() {
            self.spans
                .extend(self.timed.pop_first().map(|(_, id, span)| (id, span)));
        }
        self.timed.first().map(|(at, ..)| *at)
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        self.queue.work.lock().stop = true;
        self.queue.work_available.notify_one();
        // Skip the join if this code runs on the watch thread, which cannot join itself. That happens if the
        // thread drops a waker whose task was the last owner of the registry.
        let thread = self
            .thread
            .take()
            .filter(|thread| thread.thread().id() != thread::current().id());
        if let Some(thread) = thread {
            // The thread returns no value, and a panic was already reported when it occurred.
            let _ = thread.join();
        }
    }
}

/// Runs the watch thread. Each iteration takes the whole queue, so that a key that changes constantly cannot
/// starve the waiters on other keys.
fn run(shared: &Shared, queue: &WorkQueue) {
    loop {
        let spans = {
            let mut work = queue.work.lock();
            loop {
                match work.take_due() {
                    _ if !work.spans.is_empty() || work.stop => break,
                    Some(at) => _ = queue.work_available.wait_until(&mut work, at),
                    None => queue.work_available.wait(&mut work),
                }
            }
            std::mem::take(&mut work.spans)
        };
        if spans.is_empty() {
            return;
        }
        for (id, span) in spans {
            wake_span(shared, id, &span);
        }
    }
}

fn wake_span(shared: &Shared, id: TableId, span: &Span) {
    let mut cursor = None;
    loop {
        let (wakers, next) = shared
            .table(id)
            .lock()
            .signal_slice(span, cursor.as_ref(), POSITIONS_PER_LOCK);
        shared.wake_all(wakers);
        if next.is_none() {
            return;
        }
        cursor = next;
    }
}
