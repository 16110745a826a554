//! A pipeline stage: a worker, its queue, and a fast path that bypasses the stage's thread.
//!
//! Passing work to another thread costs two context switches. If a stage is idle and the work is small, the
//! Raft thread runs the stage's worker inline. A single client's write to a single server then wakes one
//! thread instead of four. Under load, the stages run in parallel.
//!
//! Order is preserved because the Raft thread runs work inline only when all earlier work is complete. The test
//! `inline_work_never_overtakes_queued_work` checks this.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::mailbox::{DrainResult, Mailbox};

/// Processes the work items of a stage.
pub(crate) trait Worker<T> {
    /// Processes all `items` in order and leaves the vector empty.
    fn work(&mut self, items: &mut Vec<T>);
}

/// A stage of the pipeline. One thread calls [`Self::run`], and others send work.
#[derive(Debug)]
pub(crate) struct Stage<T, W> {
    inbox: Mailbox<T>,
    worker: Mutex<W>,
    /// Number of items sent but not yet completed.
    backlog: Arc<AtomicUsize>,
}

impl<T, W: Worker<T>> Stage<T, W> {
    pub(crate) fn new(worker: W) -> Self {
        Self {
            inbox: Mailbox::new(usize::MAX),
            worker: Mutex::new(worker),
            backlog: Arc::default(),
        }
    }

    /// Returns the counter of items sent but not yet completed.
    pub(crate) fn backlog(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.backlog)
    }

    /// Queues an item for the stage's thread. Returns the item as the error if the stage is closed.
    pub(crate) fn send(&self, item: T) -> Result<(), T> {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        self.inbox.push(item)
    }

    /// Processes `item` on the calling thread if the stage is idle, and queues it otherwise.
    pub(crate) fn run_inline_or_send(&self, item: T) -> Result<(), T> {
        // Acquire makes the earlier writes of the stage's thread visible here.
        if self.backlog.load(Ordering::Acquire) == 0
            && let Some(mut worker) = self.try_worker()
        {
            worker.work(&mut vec![item]);
            return Ok(());
        }
        self.send(item)
    }

    /// Runs the stage's thread until the inbox is closed and empty.
    pub(crate) fn run(&self) {
        let mut items = Vec::new();
        while self.inbox.drain(&mut items, None) == DrainResult::Items {
            self.work(&mut items);
        }
    }

    /// Removes and returns the queued items without blocking. Used by the simulator.
    pub(crate) fn take(&self) -> Vec<T> {
        let mut items = Vec::new();
        if self.inbox.depth().0 > 0 {
            self.inbox.drain(&mut items, None);
        }
        items
    }

    /// Makes the stage appear busy, so that work is queued instead of running on the calling thread. Used by
    /// the simulator.
    pub(crate) fn mark_busy(&self) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
    }

    /// Reverts [`Self::mark_busy`].
    pub(crate) fn unmark_busy(&self) {
        self.backlog.fetch_sub(1, Ordering::Release);
    }

    /// Locks and returns the worker, or returns `None` if it is in use.
    pub(crate) fn try_worker(&self) -> Option<MutexGuard<'_, W>> {
        self.worker.try_lock()
    }

    /// Processes items that were taken from the inbox.
    pub(crate) fn work(&self, items: &mut Vec<T>) {
        let count = items.len();
        self.worker.lock().work(items);
        self.backlog.fetch_sub(count, Ordering::Release);
    }

    /// Closes the inbox. The stage's thread exits after it has processed the queued items.
    pub(crate) fn close(&self) {
        self.inbox.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct CollectingWorker(Vec<u32>);

    impl Worker<u32> for CollectingWorker {
        fn work(&mut self, items: &mut Vec<u32>) {
            self.0.append(items);
        }
    }

    #[test]
    fn inline_work_never_overtakes_queued_work() {
        let stage = Arc::new(Stage::new(CollectingWorker(Vec::new())));
        let thread = std::thread::spawn({
            let stage = Arc::clone(&stage);
            move || stage.run()
        });

        for item in 0..20_000 {
            let sent = if item % 3 == 0 {
                stage.send(item)
            } else {
                stage.run_inline_or_send(item)
            };
            assert_eq!(sent, Ok(()));
        }
        stage.close();
        thread.join().unwrap();

        assert!(stage.worker.lock().0.iter().copied().eq(0..20_000));
    }

    #[test]
    fn idle_stage_runs_work_inline() {
        let stage = Stage::new(CollectingWorker(Vec::new()));

        stage.run_inline_or_send(7).unwrap();

        assert_eq!(stage.worker.lock().0, [7]);
    }
}
