//! Sends a large response in parts, between which its thread serves the other connections.
//!
//! The kernel accepts megabytes in one write. A session renewal would wait behind such a write for every client that
//! reads a large list.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

/// A buffer, or the rest of one, is written at once up to this size. Each further write costs a system call and wakes the
/// client.
const WHOLE_MAX_BYTES: usize = 256 * 1024;
/// Size of one write from a larger buffer.
const PART_BYTES: usize = 64 * 1024;
/// Bounds the loop of [`end_turn`] in a task without a budget. tokio's budget is smaller.
const BUDGET_MAX: usize = 1024;

/// Writes `buf`, or only its first part if it is large. After such a part, the task's next operation waits until the
/// other tasks have run.
pub(crate) fn poll_write<S: AsyncWrite>(
    io: Pin<&mut S>,
    cx: &mut Context<'_>,
    buf: &[u8],
) -> Poll<io::Result<usize>> {
    if buf.len() <= WHOLE_MAX_BYTES {
        return io.poll_write(cx, buf);
    }
    let result = io.poll_write(cx, &buf[..PART_BYTES]);
    if result.is_ready() {
        end_turn(cx);
    }
    result
}

/// Writes the buffers before the first large one together. A large one that comes first goes to [`poll_write`].
pub(crate) fn poll_write_vectored<S: AsyncWrite>(
    io: Pin<&mut S>,
    cx: &mut Context<'_>,
    bufs: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let (small, rest) = bufs.split_at(bufs.iter().take_while(|buf| buf.len() <= WHOLE_MAX_BYTES).count());
    match rest.first() {
        Some(large) if small.iter().all(|buf| buf.is_empty()) => poll_write(io, cx, large),
        _ => io.poll_write_vectored(cx, small),
    }
}

/// Uses up the task's budget. A task that only woke itself would run again before tokio polls the other sockets.
fn end_turn(cx: &mut Context<'_>) {
    for _ in 0..BUDGET_MAX {
        match tokio::task::coop::poll_proceed(cx) {
            Poll::Ready(unit) => unit.made_progress(),
            Poll::Pending => break,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::{Buf as _, Bytes};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// Sends a head and a body of `len_bytes`. Returns the number of turns in which another task received them.
    async fn turns_to_send(len_bytes: usize) -> usize {
        let body: Bytes = (0..=250).cycle().take(len_bytes).collect();
        let (mut server, mut client) = tokio::io::duplex(2 * len_bytes);
        let mut response = Bytes::from_static(b"head").chain(body.clone());
        let sending = tokio::spawn(async move {
            while response.has_remaining() {
                let mut bufs = [IoSlice::new(&[]); 2];
                response.chunks_vectored(&mut bufs);
                // Like a socket, the pipe is charged to the task's budget.
                let written = poll_fn(|cx| poll_write_vectored(Pin::new(&mut server), cx, &bufs)).await;
                response.advance(written.unwrap());
            }
        });

        let (mut turns, mut received) = (0, Vec::with_capacity(2 * len_bytes));
        while client.read_buf(&mut received).await.unwrap() > 0 {
            turns += 1;
        }

        sending.await.unwrap();
        assert!(received == [&b"head"[..], &body].concat());
        turns
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_parts_of_a_large_response() {
        assert_eq!(turns_to_send(WHOLE_MAX_BYTES + 8 * PART_BYTES).await, 9);
    }

    #[tokio::test]
    async fn response_up_to_the_limit_is_sent_in_one_turn() {
        assert_eq!(turns_to_send(WHOLE_MAX_BYTES).await, 1);
        assert_eq!(turns_to_send(WHOLE_MAX_BYTES + 1).await, 2);
    }
}
