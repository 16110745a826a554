//! Detects a peer that vanishes while data is in flight.
//!
//! The kernel sends no keepalive probes while it has data to deliver, and retransmits that data for about 15 minutes.
//! `TCP_USER_TIMEOUT` would shorten that, but it also closes the connection of a live peer that pauses its reading.
//! After a write, a [`Connection`] therefore asks the kernel from time to time whether the peer still acknowledges packets.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::Keepalive;

/// A TCP stream whose reads, writes and flushes fail with [`io::ErrorKind::TimedOut`] once its peer has been silent for
/// [`Keepalive::timeout`], or at most one [`Keepalive::interval`] later. One task must drive both directions.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    keepalive: &'static Keepalive,
    /// The time of the next check. `None` if all data has been delivered, so that an idle connection has no timer.
    next_check: Option<Pin<Box<Sleep>>>,
}

/// The progress of the data that was written to a socket.
#[derive(Debug)]
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "only Linux reports the progress")
)]
enum Delivery {
    Complete,
    /// The data is in transit, or waits for the peer to read.
    Pending,
    /// The peer does not acknowledge packets. It was last heard this long ago.
    Unacknowledged(Duration),
}

impl Connection {
    /// Wraps a stream, and [configures](crate::configure) it.
    pub fn new(stream: TcpStream, keepalive: &'static Keepalive) -> io::Result<Self> {
        crate::configure(&stream, keepalive)?;
        Ok(Self {
            stream,
            keepalive,
            next_check: None,
        })
    }

    /// Returns the underlying stream.
    pub fn get_ref(&self) -> &TcpStream {
        &self.stream
    }

    /// Returns an error if the peer is dead.
    fn poll_peer_death(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        while let Some(next_check) = &mut self.next_check {
            ready!(next_check.as_mut().poll(cx));
            match delivery(&self.stream) {
                Delivery::Complete => self.next_check = None,
                Delivery::Unacknowledged(silence) if silence >= self.keepalive.timeout() => {
                    // Reset the connection when the socket is closed. Otherwise the kernel would keep retransmitting to
                    // the dead peer.
                    let _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
                    return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "connection timed out"));
                }
                Delivery::Pending | Delivery::Unacknowledged(_) => {
                    next_check
                        .as_mut()
                        .reset(Instant::now() + self.keepalive.interval);
                }
            }
        }
        Poll::Pending
    }

    fn after_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.next_check.is_none() {
            self.next_check = Some(Box::pin(sleep(self.keepalive.interval)));
        } else if written.is_ready() {
            return written;
        }
        match self.poll_peer_death(cx) {
            Poll::Ready(error) => Poll::Ready(Err(error)),
            Poll::Pending => written,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(cx, buf) {
            Poll::Pending => self.poll_peer_death(cx).map(Err),
            read @ Poll::Ready(_) => read,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// A TCP stream has nothing to flush, so this only checks for a dead peer. While hyper waits for a handler, it
    /// neither reads nor writes, and a flush is the only call that can report the error.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match self.poll_peer_death(cx) {
            Poll::Ready(error) => Err(error),
            Poll::Pending => Ok(()),
        })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(target_os = "linux")]
fn delivery(stream: &TcpStream) -> Delivery {
    use nix::libc;
    use nix::sys::socket::{getsockopt, sockopt::GetStruct};

    /// The beginning of Linux's `struct tcp_info`. Newer kernels only append fields.
    #[repr(C)]
    struct TcpInfo {
        _states: [u8; 2],
        /// Number of consecutive retransmission timeouts.
        retransmits: u8,
        /// Number of unanswered keepalive or window probes.
        probes: u8,
        /// Not zero while the peer's receive window is closed.
        backoff: u8,
        _options_to_rcv_mss: [u8; 19],
        /// Number of packets in flight.
        unacked: u32,
        _sacked_to_last_ack_sent: [u32; 6],
        last_data_recv_ms: u32,
        last_ack_recv_ms: u32,
    }
    #[derive(Clone, Copy)]
    struct TcpInfoOption;
    nix::getsockopt_impl!(
        TcpInfoOption,
        libc::IPPROTO_TCP,
        libc::TCP_INFO,
        TcpInfo,
        GetStruct<TcpInfo>
    );

    match getsockopt(stream, TcpInfoOption) {
        // Silence alone does not show a dead peer. A live peer that does not read gets window probes up to two minutes apart, and
        // is silent in between. So require a retransmission, or two unanswered probes, since one may be in transit or lost.
        Ok(info) if info.retransmits > 0 || info.probes > 1 => {
            let silence_ms = info.last_data_recv_ms.min(info.last_ack_recv_ms);
            Delivery::Unacknowledged(Duration::from_millis(silence_ms.into()))
        }
        Ok(info) if info.unacked > 0 || info.probes > 0 || info.backoff > 0 => Delivery::Pending,
        _ => Delivery::Complete,
    }
}

/// On systems other than Linux, a dead peer is left to the kernel's own retransmission timeout.
#[cfg(not(target_os = "linux"))]
fn delivery(_: &TcpStream) -> Delivery {
    Delivery::Complete
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    async fn await_delivery(stream: &TcpStream, is_expected: impl Fn(Delivery) -> bool) {
        let waiting = async {
            while !is_expected(delivery(stream)) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        assert!(
            tokio::time::timeout(Duration::from_secs(30), waiting)
                .await
                .is_ok()
        );
    }

    #[tokio::test]
    async fn data_for_a_peer_that_does_not_read_is_pending_until_it_reads() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        let mut len_bytes = 0;
        stream.writable().await.unwrap();
        while let Ok(written) = stream.try_write(&[0; 4096]) {
            len_bytes += written;
        }

        await_delivery(&stream, |delivery| matches!(delivery, Delivery::Pending)).await;
        peer.read_exact(&mut vec![0; len_bytes]).await.unwrap();
        await_delivery(&stream, |delivery| matches!(delivery, Delivery::Complete)).await;
    }
}
