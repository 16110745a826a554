//! A queue between pipeline threads whose receiver takes all items at once.
//!
//! The receiver swaps out the whole queue, so batches form naturally when it is busy, and no item is delayed
//! to fill a batch. The lock is held only for a push or for swapping two vectors.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// A closable multi-producer, single-consumer queue with optional backpressure.
#[derive(Debug)]
pub(crate) struct Mailbox<T> {
    queue: Mutex<Queue<T>>,
    filled: Condvar,
    drained: Condvar,
    /// Whether items are queued or the mailbox is closed. Allows polling without the lock.
    is_ready: AtomicBool,
    /// Limit on the total weight (a caller-defined size, usually bytes) of queued items. Senders of weighted
    /// items block while it is exceeded.
    weight_limit: usize,
}

#[derive(Debug)]
struct Queue<T> {
    items: Vec<T>,
    weight: usize,
    closed: bool,
}

/// The result of [`Mailbox::drain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainResult {
    /// At least one item was received.
    Items,
    /// The deadline passed while the mailbox was empty.
    TimedOut,
    /// The mailbox is closed and empty.
    Closed,
}

impl<T> Mailbox<T> {
    pub(crate) fn new(weight_limit: usize) -> Self {
        let queue = Queue {
            items: Vec::new(),
            weight: 0,
            closed: false,
        };
        Self {
            queue: Mutex::new(queue),
            filled: Condvar::new(),
            drained: Condvar::new(),
            is_ready: AtomicBool::new(false),
            weight_limit,
        }
    }

    /// Queues an item without blocking. Returns the item as the error if the mailbox is closed.
    pub(crate) fn push(&self, item: T) -> Result<(), T> {
        self.push_weighted(item, 0)
    }

    /// Queues an item without blocking. Returns the item as the error if `max` items are already queued or
    /// the mailbox is closed.
    pub(crate) fn push_if_below(&self, max: usize, item: T) -> Result<(), T> {
        if self.queue.lock().items.len() >= max {
            return Err(item);
        }
        self.push(item)
    }

    /// Queues an item that counts `weight` toward the mailbox's size limit. If `weight` is nonzero, blocks
    /// while the mailbox is over that limit.
    pub(crate) fn push_weighted(&self, item: T, weight: usize) -> Result<(), T> {
        let mut queue = self.queue.lock();
        while weight > 0 && queue.weight > self.weight_limit && !queue.closed {
            self.drained.wait(&mut queue);
        }
        if queue.closed {
            return Err(item);
        }
        queue.items.push(item);
        queue.weight += weight;
        let was_empty = queue.items.len() == 1;
        self.is_ready.store(true, Ordering::Relaxed);
        drop(queue);
        if was_empty {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Returns the number and total weight of the queued items.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let queue = self.queue.lock();
        (queue.items.len(), queue.weight)
    }

    /// Returns whether [`Self::push_weighted`] would proceed without blocking.
    pub(crate) fn has_capacity(&self) -> bool {
        let queue = self.queue.lock();
        queue.weight <= self.weight_limit
    }

    /// Moves all queued items to the vector `into`. Blocks until there is an item, the mailbox is closed, or
    /// the deadline `until` has passed.
    pub(crate) fn drain(&self, into: &mut Vec<T>, until: Option<Instant>) -> DrainResult {
        debug_assert!(
            into.is_empty(),
            "Mailbox::drain requires an empty vector: the previous batch of messages was not fully \
             processed"
        );
        let mut queue = self.queue.lock();
        while queue.items.is_empty() {
            if queue.closed {
                return DrainResult::Closed;
            }
            match until {
                None => self.filled.wait(&mut queue),
                Some(until) => {
                    if self.filled.wait_until(&mut queue, until).timed_out() && queue.items.is_empty() {
                        return DrainResult::TimedOut;
                    }
                }
            }
        }
        std::mem::swap(&mut queue.items, into);
        self.is_ready.store(queue.closed, Ordering::Relaxed);
        if std::mem::take(&mut queue.weight) > 0 {
            self.drained.notify_all();
        }
        DrainResult::Items
    }

    /// Spins until [`Self::drain`] would not block, yielding the CPU on each iteration. Returns `false` if
    /// the deadline `until` passes first.
    pub(crate) fn poll_until(&self, until: Instant) -> bool {
        loop {
            if self.is_ready.load(Ordering::Relaxed) {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            thread::yield_now();
        }
    }

    /// Rejects further items and wakes all blocked threads. Items already queued can still be drained.
    pub(crate) fn close(&self) {
        self.queue.lock().closed = true;
        self.is_ready.store(true, Ordering::Relaxed);
        self.filled.notify_all();
        self.drained.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn drain_returns_all_items_in_order() {
        let mailbox = Mailbox::new(0);
        for item in 0..3 {
            mailbox.push(item).unwrap();
        }
        let mut taken = Vec::new();

        assert_eq!(mailbox.drain(&mut taken, None), DrainResult::Items);

        assert_eq!(taken, [0, 1, 2]);
    }

    #[test]
    fn closed_mailbox_returns_remaining_items_then_closed() {
        let mailbox = Mailbox::new(0);
        mailbox.push(1).unwrap();
        mailbox.close();
        let mut taken = Vec::new();

        assert_eq!(mailbox.push(2), Err(2));
        assert_eq!(mailbox.drain(&mut taken, None), DrainResult::Items);
        taken.clear();
        assert_eq!(mailbox.drain(&mut taken, None), DrainResult::Closed);
    }

    #[test]
    fn drain_times_out_at_deadline() {
        let mailbox = Mailbox::<u8>::new(0);

        assert_eq!(
            mailbox.drain(&mut Vec::new(), Some(Instant::now())),
            DrainResult::TimedOut
        );
    }

    #[test]
    fn polling_detects_item_and_close() {
        let mailbox = Mailbox::new(0);
        let long = Instant::now() + std::time::Duration::from_secs(60);
        assert!(!mailbox.poll_until(Instant::now()));

        mailbox.push(1).unwrap();
        assert!(mailbox.poll_until(long));
        mailbox.drain(&mut Vec::new(), None);
        assert!(!mailbox.poll_until(Instant::now()));
        mailbox.close();
        assert!(mailbox.poll_until(long));
    }

    #[test]
    fn sender_blocks_while_over_weight_limit() {
        let mailbox = Arc::new(Mailbox::new(10));
        mailbox.push_weighted(1, 11).unwrap();
        let sender = std::thread::spawn({
            let mailbox = Arc::clone(&mailbox);
            move || mailbox.push_weighted(2, 1).unwrap()
        });
        let mut taken = Vec::new();

        mailbox.drain(&mut taken, None);
        sender.join().unwrap();

        assert_eq!(taken, [1]);
        taken.clear();
        mailbox.drain(&mut taken, None);
        assert_eq!(taken, [2]);
    }
}
