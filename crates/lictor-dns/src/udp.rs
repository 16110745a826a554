//! Serves DNS over UDP, on threads that block in `recvmsg`.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use nix::errno::Errno;
use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, sockopt};
use tokio::sync::Semaphore;

use crate::handler::Handler;
use crate::request::{Client, QUERY_MAX_BYTES, Transport};

/// Maximum number of a socket's queries that wait for a leader, a server or a recursor. Further ones get SERVFAIL.
const WAITING_MAX: usize = 2048;
/// Requested size of the kernel's receive buffer, which absorbs bursts. `net.core.rmem_max` caps it.
const RECEIVE_BUFFER_BYTES: usize = 1024 * 1024;
/// Interval at which an idle thread checks for a shutdown, on kernels where `shutdown(2)` does not wake it.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after an unexpected receive error, so that a lasting one does not occupy a core.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// A bound UDP socket.
#[derive(Debug)]
pub(crate) struct Socket {
    udp: UdpSocket,
    waiting: Arc<Semaphore>,
    is_stopping: AtomicBool,
}

/// The addresses for the response to a datagram.
#[derive(Clone, Copy)]
struct ReturnPath {
    peer: SockaddrStorage,
    source: Source,
}

/// The source address of a response. A socket that is bound to a wildcard address must name the address that the
/// query was sent to, because clients discard responses from any other.
#[derive(Clone, Copy)]
enum Source {
    Bound,
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl Socket {
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = UdpSocket::bind(address)?;
        udp.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        socket::setsockopt(&udp, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
        match address.ip() {
            ip if !ip.is_unspecified() => {}
            IpAddr::V4(_) => socket::setsockopt(&udp, sockopt::Ipv4PacketInfo, &true)?,
            IpAddr::V6(_) => socket::setsockopt(&udp, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        Ok(Self {
            udp,
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Responds to queries until [`Self::stop`] is called. The thread must have entered a tokio runtime.
    pub(crate) fn serve(self: &Arc<Self>, handler: &Arc<Handler>) {
        let (mut buffer, mut control) = (
            vec![0; QUERY_MAX_BYTES],
            nix::cmsg_space!(in6_pktinfo, in_pktinfo),
        );
        while !self.is_stopping.load(Ordering::Relaxed) {
            match self.receive(&mut buffer, &mut control) {
                Ok(Some((len_bytes, client, path))) => {
                    self.handle(handler, &buffer[..len_bytes], client, path);
                }
                Ok(None) | Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to receive DNS query");
                    std::thread::sleep(ERROR_PAUSE);
                }
            }
        }
    }

    /// Makes all calls of [`Self::serve`] return.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        // Linux reports ENOTCONN for an unconnected socket, but wakes its readers.
        let _ = socket::shutdown(self.udp.as_raw_fd(), socket::Shutdown::Read);
    }

    fn handle(self: &Arc<Self>, handler: &Arc<Handler>, packet: &[u8], client: Client, path: ReturnPath) {
        let mut response = {
            let (handler, packet) = (Arc::clone(handler), packet.to_vec());
            Box::pin(async move { handler.respond(&packet, client).await })
        };
        if let Some(response) = response.as_mut().now_or_never() {
            self.send(response, &path);
        } else if let Ok(permit) = Arc::clone(&self.waiting).try_acquire_owned() {
            let this = Arc::clone(self);
            tokio::spawn(async move {
                this.send(response.await, &path);
                drop(permit);
            });
        } else {
            self.send(handler.shed(packet, client), &path);
        }
    }

    /// Waits for a datagram, and returns its length and sender. Returns `None` after a shutdown.
    fn receive(
        &self,
        buffer: &mut [u8],
        control: &mut [u8],
    ) -> nix::Result<Option<(usize, Client, ReturnPath)>> {
        let mut buffers = [IoSliceMut::new(buffer)];
        let received = socket::recvmsg::<SockaddrStorage>(
            self.udp.as_raw_fd(),
            &mut buffers,
            Some(control),
            MsgFlags::empty(),
        )?;
        let Some(peer) = received.address.filter(|_| received.bytes > 0) else {
            return Ok(None);
        };
        let v4 = peer.as_sockaddr_in().map(|peer| IpAddr::from(peer.ip()));
        let Some(address) = v4.or_else(|| peer.as_sockaddr_in6().map(|peer| peer.ip().into())) else {
            return Ok(None);
        };
        // Without an interface index, the routing table chooses the interface of the response.
        let source = match received.cmsgs()?.next() {
            Some(ControlMessageOwned::Ipv4PacketInfo(info)) => Source::V4(in_pktinfo {
                ipi_ifindex: 0,
                ..info
            }),
            Some(ControlMessageOwned::Ipv6PacketInfo(info)) => Source::V6(in6_pktinfo {
                ipi6_ifindex: 0,
                ..info
            }),
            _ => Source::Bound,
        };
        let transport = Transport::Udp;
        Ok(Some((
            received.bytes,
            Client { address, transport },
            ReturnPath { peer, source },
        )))
    }

    /// Sends a response, if there is one. It is dropped if the send buffer is full, and the client retries.
    fn send(&self, response: Option<Vec<u8>>, path: &ReturnPath) {
        let Some(response) = response else { return };
        let control = match &path.source {
            Source::Bound => None,
            Source::V4(info) => Some(ControlMessage::Ipv4PacketInfo(info)),
            Source::V6(info) => Some(ControlMessage::Ipv6PacketInfo(info)),
        };
        let (fd, buffers) = (self.udp.as_raw_fd(), [IoSlice::new(&response)]);
        if let Err(error) = socket::sendmsg(
            fd,
            &buffers,
            control.as_slice(),
            MsgFlags::MSG_DONTWAIT,
            Some(&path.peer),
        ) {
            tracing::debug!(%error, "failed to send DNS response");
        }
    }
}
