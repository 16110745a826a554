//! A link between two datacenters, or among all hosts of one, that delays and counts IP packets, and that can be cut silently.
//!
//! Each server runs in its own network namespace. The harness's router discards the packets between the datacenters, and two
//! threads relay copies of them. The servers' TCP stacks therefore see a real delay and real loss, without the kernel's `netem`.
//!
//! ```text
//! packet socket in the router ──> capturing thread ──> queue ──> delivering thread ──> raw socket in the router
//!                                 drops and counts               waits for the delay
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::Network;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::child_process::lock;

/// The delay of the link, in both directions together.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Maximum number of delayed packets. Further ones wait in the packet socket.
const QUEUE_PACKETS_MAX: usize = 65_536;
/// Size of the packet socket's buffer. The kernel drops further packets, as a congested router does.
const CAPTURE_BUFFER_BYTES: usize = 64 << 20;
/// The longest time that the capturing thread outlives its link.
const CAPTURE_TIMEOUT: Duration = Duration::from_millis(100);
const PACKET_MAX_BYTES: usize = 65_535;
const ETHERTYPE_IPV4: u16 = 0x0800;
const IPPROTO_RAW: i32 = 255;
/// The offsets of the addresses in an IPv4 header.
const SOURCE_AT: u8 = 12;
const DESTINATION_AT: u8 = 16;

/// The network namespace of one server.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) address: Ipv4Addr,
    pub(crate) namespace: String,
}

/// The link between one host of the origin and the hosts of the destination. Dropping it deletes their namespaces.
pub(crate) struct WanLink {
    pub(crate) origin: Host,
    pub(crate) remote: Vec<Host>,
    paths: Arc<Mutex<Paths>>,
    threads: Vec<JoinHandle<io::Result<()>>>,
    network: Network,
}

/// The paths between the origin and each remote host, by the address of that host.
type Paths = BTreeMap<Ipv4Addr, Path>;

#[derive(Debug, Clone, Copy, Default)]
struct Path {
    is_cut: bool,
    /// The total length of the IP packets that have passed, in both directions.
    bytes: usize,
}

/// A packet, and the time at which it reaches its destination.
type DelayedPacket = (Instant, Vec<u8>);

impl WanLink {
    /// Returns the reason why this machine cannot create a link, if there is one. The text goes into the report, so it
    /// names no paths or hosts.
    pub(crate) fn obstacle() -> Option<&'static str> {
        if matches!(Network::new(0), Ok(None)) {
            Some("network namespaces are not available; they need root and `ip` from iproute2")
        } else if packet_socket().is_err() {
            Some("packet sockets are not available; they need CAP_NET_RAW and a kernel with CONFIG_PACKET")
        } else {
            None
        }
    }

    /// Creates a link with a delay of [`ROUND_TRIP`]. The packets among the remote hosts are not delayed.
    pub(crate) fn new(remote_hosts: u8) -> Result<Self> {
        Self::build(remote_hosts, ROUND_TRIP, false)
    }

    /// Creates a link that also delays the packets among the remote hosts. Those cannot be cut, and are not counted.
    pub(crate) fn between_all(remote_hosts: u8, round_trip: Duration) -> Result<Self> {
        Self::build(remote_hosts, round_trip, true)
    }

    fn build(remote_hosts: u8, round_trip: Duration, delays_all: bool) -> Result<Self> {
        let network = Network::new(1 + remote_hosts)?.context("failed to create a network namespace")?;
        let origin = prepare_host(&network, 0)?;
        let remote = (1..=remote_hosts).map(|number| {
            for other in 0..if delays_all { number } else { 1 } {
                network.drop_rule("add", other.into(), number.into())?;
                network.drop_rule("add", number.into(), other.into())?;
            }
            prepare_host(&network, number)
        });
        let remote: Vec<Host> = remote.collect::<Result<_>>()?;
        let paths = remote.iter().map(|host| (host.address, Path::default()));
        let paths = Arc::new(Mutex::new(paths.collect()));
        let (router, address) = (network.router(), origin.address);
        // Open the sockets on a temporary thread, because entering a network namespace affects the whole thread. The
        // sockets stay in that namespace after the thread has ended.
        let sockets = std::thread::spawn(move || open_sockets(&router, address)).join();
        let (input, output) = sockets.map_err(|_| anyhow!("opening the link's sockets panicked"))??;
        let (queue, delayed) = sync_channel(QUEUE_PACKETS_MAX);
        let weak = Arc::downgrade(&paths);
        let delay = move |paths: &mut Paths, packet: &[u8]| {
            // Relay only packets to known hosts. Consul also sends DNS queries to outside addresses, for which the
            // router has no route.
            let is_among_remote = delays_all && paths.contains_key(&self::address(packet, DESTINATION_AT));
            (admit(paths, address, packet) || is_among_remote).then_some(round_trip / 2)
        };
        Ok(Self {
            origin,
            remote,
            paths,
            threads: vec![
                std::thread::spawn(move || capture(&input, delay, &weak, &queue)),
                std::thread::spawn(move || deliver(&delayed, &output)),
            ],
            network,
        })
    }

    /// Drops all packets between the origin and a remote host, or passes them again.
    pub(crate) fn set_cut(&self, host: &Host, is_cut: bool) {
        lock(&self.paths).entry(host.address).or_default().is_cut = is_cut;
    }

    /// Returns the bytes that have passed between the origin and a remote host, with IP and TCP headers.
    pub(crate) fn bytes(&self, host: &Host) -> usize {
        lock(&self.paths).get(&host.address).map_or(0, |path| path.bytes)
    }

    /// Returns the number of packets that the origin has sent on its open TCP connections to a remote host.
    pub(crate) fn packets_sent(&self, host: &Host) -> Result<u64> {
        let flows = self.network.flows(0)?.into_iter();
        Ok(flows
            .filter(|flow| flow.peer.ip() == host.address)
            .map(|flow| flow.packets_sent)
            .sum())
    }

    /// Fails if the link has stopped relaying packets, which the servers cannot tell from a cut.
    pub(crate) fn verify(&mut self) -> Result<()> {
        for thread in self.threads.extract_if(.., |thread| thread.is_finished()) {
            let result = thread
                .join()
                .map_err(|_| anyhow!("a thread of the link panicked"))?;
            result.context("failed to relay a packet between the datacenters")?;
        }
        Ok(())
    }
}

/// Disables segmentation offload, because a raw socket cannot send packets above the MTU.
fn prepare_host(network: &Network, number: u8) -> Result<Host> {
    let namespace = network.namespace(number);
    let arguments = ["-n", &namespace, "link", "set", "eth0", "gso_max_segs", "1"];
    let output = Command::new("ip").args(arguments).output()?;
    ensure!(
        output.status.success(),
        "failed to disable segmentation offload: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let address = network.host_address(number.into())?;
    Ok(Host { address, namespace })
}

fn packet_socket() -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(ETHERTYPE_IPV4.to_be()));
    Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))
}

/// Moves this thread into the router's namespace. Returns a socket that captures packets there, and one that sends them.
fn open_sockets(router: &str, origin: Ipv4Addr) -> Result<(Socket, Socket)> {
    const LOAD_WORD: u16 = 0x20;
    const JUMP_IF_AT_LEAST: u16 = 0x35;
    const RETURN: u16 = 0x06;

    let namespace = File::open(format!("/var/run/netns/{router}"))?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let input = packet_socket()?;
    // Capture only packets whose source and destination are both at least the origin's address. That excludes the load
    // generator, whose address is lower. Capturing its traffic would slow down local requests.
    input.attach_filter(&[
        SockFilter::new(LOAD_WORD, 0, 0, SOURCE_AT.into()),
        SockFilter::new(JUMP_IF_AT_LEAST, 0, 3, origin.to_bits()),
        SockFilter::new(LOAD_WORD, 0, 0, DESTINATION_AT.into()),
        SockFilter::new(JUMP_IF_AT_LEAST, 0, 1, origin.to_bits()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ])?;
    input.set_read_timeout(Some(CAPTURE_TIMEOUT))?;
    set_socket_recv_buffer_size_force(&input, CAPTURE_BUFFER_BYTES)?;
    let output = Socket::new(Domain::IPV4, Type::RAW, Some(IPPROTO_RAW.into()))?;
    Ok((input, output))
}

/// Queues the packets for which `delay` returns a time, until the link is dropped.
fn capture(
    mut input: &Socket,
    delay: impl Fn(&mut Paths, &[u8]) -> Option<Duration>,
    paths: &Weak<Mutex<Paths>>,
    queue: &SyncSender<DelayedPacket>,
) -> io::Result<()> {
    let mut buffer = vec![0; PACKET_MAX_BYTES];
    while let Some(paths) = paths.upgrade() {
        let packet = match input.read(&mut buffer) {
            Ok(len) => &buffer[..len],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => return Err(error),
        };
        let due = delay(&mut lock(&paths), packet).map(|delay| Instant::now() + delay);
        if let Some(due) = due
            && queue.send((due, packet.to_vec())).is_err()
        {
            break;
        }
    }
    Ok(())
}

/// Returns whether a packet crosses the link, and counts it if so. The router itself forwards those within a datacenter.
fn admit(paths: &mut Paths, origin: Ipv4Addr, packet: &[u8]) -> bool {
    let remote = match (address(packet, SOURCE_AT), address(packet, DESTINATION_AT)) {
        (own, remote) | (remote, own) if own == origin => remote,
        _ => return false,
    };
    let path = paths.get_mut(&remote).filter(|path| !path.is_cut);
    path.map(|path| path.bytes += packet.len()).is_some()
}

fn deliver(delayed: &Receiver<DelayedPacket>, output: &Socket) -> io::Result<()> {
    for (due, mut packet) in delayed {
        complete_checksum(&mut packet);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let destination = SocketAddr::from((address(&packet, DESTINATION_AT), 0));
        output.send_to(&packet, &destination.into())?;
    }
    Ok(())
}

fn address(packet: &[u8], at: u8) -> Ipv4Addr {
    let at = usize::from(at);
    Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3])
}

/// Computes the TCP or UDP checksum (RFC 1071). The sender leaves that to its network device, and a virtual one omits it.
fn complete_checksum(packet: &mut [u8]) {
    const TCP: u8 = 6;
    const UDP: u8 = 17;

    let (payload_at, protocol) = (usize::from(packet[0] & 0x0f) * 4, packet[9]);
    let field = match protocol {
        TCP => payload_at + 16..payload_at + 18,
        UDP => payload_at + 6..payload_at + 8,
        _ => return,
    };
    packet[field.clone()].fill(0);
    let (addresses, payload) = (&packet[SOURCE_AT.into()..][..8], &packet[payload_at..]);
    let words = addresses.chunks(2).chain(payload.chunks(2));
    let words = words.map(|word| usize::from(word[0]) << 8 | word.get(1).map_or(0, |&low| low.into()));
    let sum = words.sum::<usize>() + usize::from(protocol) + payload.len();
    // The result is never 0, which would mean that a UDP packet has no checksum.
    let [.., high, low] = (0xffff - sum % 0xffff).to_be_bytes();
    packet[field].copy_from_slice(&[high, low]);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a UDP packet between two hosts of 10.0.0.0/24, with a wrong checksum and an odd length.
    fn packet(from: u8, to: u8) -> Vec<u8> {
        let header = [
            0x45, 0, 0, 31, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, from, 10, 0, 0, to,
        ];
        [&header[..], &[0, 1, 0, 2, 0, 11, 0x12, 0x34], &[0xff, 0xfe, 0x03]].concat()
    }

    #[test]
    fn checksum_covers_the_pseudo_header_and_an_odd_payload() {
        let mut packet = packet(1, 2);

        complete_checksum(&mut packet);

        // The words add up to 0x1172b, which folds to 0x172c.
        assert_eq!(packet[26..28], (!0x172c_u16).to_be_bytes());
    }

    #[test]
    fn only_packets_of_the_origin_on_intact_paths_cross_and_count() {
        let host = |number| Ipv4Addr::new(10, 0, 0, number);
        let path = |is_cut| Path { is_cut, bytes: 0 };
        let mut paths = Paths::from([(host(2), path(false)), (host(3), path(true))]);

        let crossed = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)]
            .map(|(from, to)| admit(&mut paths, host(1), &packet(from, to)));

        assert_eq!(crossed, [true, true, false, false, false, false]);
        assert_eq!((paths[&host(2)].bytes, paths[&host(3)].bytes), (62, 0));
    }
}
