//! A bounded, non-blocking queue from many senders to the task that drives a connection. The task drains it
//! in batches.
//!
//! Waking the task costs more than writing a small message. An idle task may therefore lend its socket to the
//! senders ([`SendQueue::lend`]). A sender then writes directly to the socket. If the write is partial, the
//! sender returns the socket to the task together with the unwritten bytes.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::wire::{LENGTH_BYTES, length_prefix};

/// Maximum size of a message that a sender writes directly to the socket. Copying this much takes a few
/// microseconds.
const WRITE_HERE_MAX_BYTES: usize = 64 * 1024;

/// An item whose size counts against the byte limit of a queue.
pub(crate) trait Weigh {
    fn weight_bytes(&self) -> usize;
}

impl Weigh for bytes::Bytes {
    fn weight_bytes(&self) -> usize {
        self.len()
    }
}

#[derive(Debug)]
pub(crate) struct Outbox<T> {
    queue: Mutex<Queue<T>>,
    filled: Notify,
    max_len: usize,
    max_bytes: usize,
}

#[derive(Debug)]
struct Queue<T> {
    items: VecDeque<T>,
    bytes: usize,
    open: bool,
    /// The socket for direct writes. Set only while the queue is empty and the connection task has nothing to
    /// write.
    lent: Option<Arc<TcpStream>>,
    /// The unwritten remainder of a partial direct write. It must be sent before any queued item.
    begun: Bytes,
}

/// The reason why an item was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotTaken {
    Closed,
    Full,
}

impl<T: Weigh> Outbox<T> {
    /// Creates an open, empty queue.
    pub(crate) fn new(max_len: usize, max_bytes: usize) -> Self {
        let queue = Queue {
            items: VecDeque::new(),
            bytes: 0,
            open: true,
            lent: None,
            begun: Bytes::new(),
        };
        Self {
            queue: Mutex::new(queue),
            filled: Notify::new(),
            max_len,
            max_bytes,
        }
    }

    pub(crate) fn push(&self, item: T) -> Result<(), NotTaken> {
        self.push_into(self.queue.lock(), item)
    }

    fn push_into(&self, mut queue: MutexGuard<'_, Queue<T>>, item: T) -> Result<(), NotTaken> {
        let weight = item.weight_bytes();
        // Disable direct writes, which would overtake this item.
        queue.lent = None;
        if !queue.open {
            return Err(NotTaken::Closed);
        }
        if queue.items.len() >= self.max_len || queue.bytes + weight > self.max_bytes {
            return Err(NotTaken::Full);
        }
        queue.bytes += weight;
        queue.items.push_back(item);
        let first = queue.items.len() == 1;
        drop(queue);
        // The consumer rechecks the queue before it sleeps, so only the first item needs to wake it.
        if first {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Returns the current and the maximum number of items.
    pub(crate) fn depth(&self) -> (usize, usize) {
        (self.queue.lock().items.len(), self.max_len)
    }

    /// Waits until the queue is not empty. Cancel safe. Supports only one waiter.
    pub(crate) async fn filled(&self) {
        while self.queue.lock().is_empty() {
            self.filled.notified().await;
        }
    }

    /// Passes items to `consume` in order, until it returns `false` or the queue is empty.
    pub(crate) fn drain(&self, mut take: impl FnMut(T) -> bool) {
        let mut queue = self.queue.lock();
        while let Some(item) = queue.items.pop_front() {
            queue.bytes -= item.weight_bytes();
            if !take(item) {
                break;
            }
        }
    }

    /// Removes and returns the items that match `predicate`.
    pub(crate) fn remove_if(&self, unwanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut queue = self.queue.lock();
        let mut out = Vec::new();
        for _ in 0..queue.items.len() {
            match queue.items.pop_front() {
                Some(item) if unwanted(&item) => out.push(item),
                Some(item) => queue.items.push_back(item),
                None => break,
            }
        }
        queue.bytes -= out.iter().map(Weigh::weight_bytes).sum::<usize>();
        out
    }

    /// Closes the queue and returns the items that were still in it.
    pub(crate) fn close(&self) -> VecDeque<T> {
        let mut queue = self.queue.lock();
        queue.open = false;
        queue.bytes = 0;
        queue.lent = None;
        queue.begun = Bytes::new();
        std::mem::take(&mut queue.items)
    }

    pub(crate) fn open(&self) {
        self.queue.lock().open = true;
    }
}

impl<T> Queue<T> {
    fn is_empty(&self) -> bool {
        self.items.is_empty() && self.begun.is_empty()
    }
}

impl Outbox<Bytes> {
    /// Writes the framed message directly if the socket is lent and writable. Otherwise queues it, like
    /// [`Self::push`].
    pub(crate) fn send(&self, message: Bytes) -> Result<(), NotTaken> {
        let mut queue = self.queue.lock();
        let socket = queue.lent.take_if(|_| message.len() <= WRITE_HERE_MAX_BYTES);
        let Some(socket) = socket else {
            return self.push_into(queue, message);
        };
        let head = length_prefix(message.len());
        // On a write error, queue the message. The connection task detects the failure and closes the
        // connection.
        let written = socket.try_write_vectored(&[IoSlice::new(&head), IoSlice::new(&message)]);
        match written.unwrap_or(0) {
            0 => return self.push_into(queue, message),
            count if count == LENGTH_BYTES + message.len() => {
                queue.lent = Some(socket);
                return Ok(());
            }
            count => {
                let mut whole = head.as_slice().chain(message);
                whole.advance(count);
                queue.begun = whole.copy_to_bytes(whole.remaining());
            }
        }
        drop(queue);
        self.filled.notify_one();
        Ok(())
    }

    /// Lends the socket to senders for direct writes, if the queue is open and empty.
    pub(crate) fn lend(&self, socket: &Arc<TcpStream>) {
        let mut queue = self.queue.lock();
        if queue.open && queue.is_empty() {
            queue.lent = Some(Arc::clone(socket));
        }
    }

    /// Takes the remainder of a partial direct write. The caller must write it verbatim, before any item from
    /// [`Self::drain`].
    pub(crate) fn take_begun(&self) -> Bytes {
        std::mem::take(&mut self.queue.lock().begun)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn both_bounds_hold_and_draining_makes_room() {
        let outbox = Outbox::new(2, 10);

        assert_eq!(outbox.push(Bytes::from_static(b"12345678")), Ok(()));
        assert_eq!(outbox.push(Bytes::from_static(b"123")), Err(NotTaken::Full));
        assert_eq!(outbox.push(Bytes::from_static(b"12")), Ok(()));
        assert_eq!(outbox.push(Bytes::new()), Err(NotTaken::Full));
        outbox.drain(|_| false);
        assert_eq!(outbox.push(Bytes::from_static(b"12345678")), Ok(()));
    }

    #[test]
    fn a_closed_queue_takes_nothing_until_it_is_opened() {
        let outbox = Outbox::new(2, 10);
        outbox.push(Bytes::from_static(b"1")).unwrap();

        assert_eq!(outbox.close().len(), 1);
        assert_eq!(outbox.push(Bytes::from_static(b"1")), Err(NotTaken::Closed));
        outbox.open();
        assert_eq!(outbox.push(Bytes::from_static(b"1")), Ok(()));
    }
}
