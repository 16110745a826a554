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
const DIRECT_WRITE_MAX_BYTES: usize = 64 * 1024;

/// An item whose size counts against the byte limit of a queue.
pub(crate) trait ByteSize {
    fn size_bytes(&self) -> usize;
}

impl ByteSize for bytes::Bytes {
    fn size_bytes(&self) -> usize {
        self.len()
    }
}

#[derive(Debug)]
pub(crate) struct SendQueue<T> {
    queue: Mutex<QueueState<T>>,
    notify: Notify,
    max_len: usize,
    max_bytes: usize,
}

#[derive(Debug)]
struct QueueState<T> {
    items: VecDeque<T>,
    bytes: usize,
    open: bool,
    /// The socket for direct writes. Set only while the queue is empty and the connection task has nothing to
    /// write.
    lent_socket: Option<Arc<TcpStream>>,
    /// The unwritten remainder of a partial direct write. It must be sent before any queued item.
    partial_frame: Bytes,
}

/// The reason why an item was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PushError {
    Closed,
    Full,
}

impl<T: ByteSize> SendQueue<T> {
    /// Creates an open, empty queue.
    pub(crate) fn new(max_len: usize, max_bytes: usize) -> Self {
        let queue = QueueState {
            items: VecDeque::new(),
            bytes: 0,
            open: true,
            lent_socket: None,
            partial_frame: Bytes::new(),
        };
        Self {
            queue: Mutex::new(queue),
            notify: Notify::new(),
            max_len,
            max_bytes,
        }
    }

    pub(crate) fn push(&self, item: T) -> Result<(), PushError> {
        self.push_locked(self.queue.lock(), item)
    }

    fn push_locked(&self, mut queue: MutexGuard<'_, QueueState<T>>, item: T) -> Result<(), PushError> {
        let size = item.size_bytes();
        // Stop senders from writing directly to the socket, because their messages would overtake this queued
        // item.
        queue.lent_socket = None;
        if !queue.open {
            return Err(PushError::Closed);
        }
        if queue.items.len() >= self.max_len || queue.bytes + size > self.max_bytes {
            return Err(PushError::Full);
        }
        queue.bytes += size;
        queue.items.push_back(item);
        let first = queue.items.len() == 1;
        drop(queue);
        // The consumer rechecks the queue before it sleeps, so only the first item needs to wake it.
        if first {
            self.notify.notify_one();
        }
        Ok(())
    }

    /// Returns the current and the maximum number of items.
    pub(crate) fn depth(&self) -> (usize, usize) {
        (self.queue.lock().items.len(), self.max_len)
    }

    /// Waits until the queue is not empty. Cancel safe. Supports only one waiter.
    pub(crate) async fn wait_non_empty(&self) {
        while self.queue.lock().is_empty() {
            self.notify.notified().await;
        }
    }

    /// Passes items to `consume` in order, until it returns `false` or the queue is empty.
    pub(crate) fn drain(&self, mut consume: impl FnMut(T) -> bool) {
        let mut queue = self.queue.lock();
        while let Some(item) = queue.items.pop_front() {
            queue.bytes -= item.size_bytes();
            if !consume(item) {
                break;
            }
        }
    }

    /// Removes and returns the items that match `predicate`.
    pub(crate) fn remove_if(&self, predicate: impl Fn(&T) -> bool) -> Vec<T> {
        let mut queue = self.queue.lock();
        let mut out = Vec::new();
        for _ in 0..queue.items.len() {
            match queue.items.pop_front() {
                Some(item) if predicate(&item) => out.push(item),
                Some(item) => queue.items.push_back(item),
                None => break,
            }
        }
        queue.bytes -= out.iter().map(ByteSize::size_bytes).sum::<usize>();
        out
    }

    /// Closes the queue and returns the items that were still in it.
    pub(crate) fn close(&self) -> VecDeque<T> {
        let mut queue = self.queue.lock();
        queue.open = false;
        queue.bytes = 0;
        queue.lent_socket = None;
        queue.partial_frame = Bytes::new();
        std::mem::take(&mut queue.items)
    }

    pub(crate) fn open(&self) {
        self.queue.lock().open = true;
    }
}

impl<T> QueueState<T> {
    fn is_empty(&self) -> bool {
        self.items.is_empty() && self.partial_frame.is_empty()
    }
}

impl SendQueue<Bytes> {
    /// Writes the framed message directly to the socket if the idle connection task allows that
    /// ([`Self::lend`]) and the socket is writable. Otherwise queues the message, like [`Self::push`].
    pub(crate) fn send(&self, message: Bytes) -> Result<(), PushError> {
        let mut queue = self.queue.lock();
        let socket = queue
            .lent_socket
            .take_if(|_| message.len() <= DIRECT_WRITE_MAX_BYTES);
        let Some(socket) = socket else {
            return self.push_locked(queue, message);
        };
        let prefix = length_prefix(message.len());
        // On a write error, queue the message. The connection task detects the failure and closes the
        // connection.
        let written = socket.try_write_vectored(&[IoSlice::new(&prefix), IoSlice::new(&message)]);
        match written.unwrap_or(0) {
            0 => return self.push_locked(queue, message),
            count if count == LENGTH_BYTES + message.len() => {
                queue.lent_socket = Some(socket);
                return Ok(());
            }
            count => {
                let mut frame = prefix.as_slice().chain(message);
                frame.advance(count);
                queue.partial_frame = frame.copy_to_bytes(frame.remaining());
            }
        }
        drop(queue);
        self.notify.notify_one();
        Ok(())
    }

    /// Lets senders write directly to `socket`, bypassing the connection task, if the queue is open and
    /// empty.
    pub(crate) fn lend(&self, socket: &Arc<TcpStream>) {
        let mut queue = self.queue.lock();
        if queue.open && queue.is_empty() {
            queue.lent_socket = Some(Arc::clone(socket));
        }
    }

    /// Takes the rest of a frame that a sender wrote only partially to the socket. The caller must write it
    /// verbatim, before any item from [`Self::drain`].
    pub(crate) fn take_partial_frame(&self) -> Bytes {
        std::mem::take(&mut self.queue.lock().partial_frame)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn enforces_both_limits_and_drain_frees_capacity() {
        let send_queue = SendQueue::new(2, 10);

        assert_eq!(send_queue.push(Bytes::from_static(b"12345678")), Ok(()));
        assert_eq!(send_queue.push(Bytes::from_static(b"123")), Err(PushError::Full));
        assert_eq!(send_queue.push(Bytes::from_static(b"12")), Ok(()));
        assert_eq!(send_queue.push(Bytes::new()), Err(PushError::Full));
        send_queue.drain(|_| false);
        assert_eq!(send_queue.push(Bytes::from_static(b"12345678")), Ok(()));
    }

    #[test]
    fn closed_queue_rejects_items_until_reopened() {
        let send_queue = SendQueue::new(2, 10);
        send_queue.push(Bytes::from_static(b"1")).unwrap();

        assert_eq!(send_queue.close().len(), 1);
        assert_eq!(send_queue.push(Bytes::from_static(b"1")), Err(PushError::Closed));
        send_queue.open();
        assert_eq!(send_queue.push(Bytes::from_static(b"1")), Ok(()));
    }
}
