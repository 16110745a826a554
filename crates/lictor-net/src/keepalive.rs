//! The options of every TCP socket.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// The TCP keepalive settings of one kind of connection. The probes also keep a NAT from forgetting a quiet flow.
#[derive(Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Silence after which the first probe is sent.
    pub idle: Duration,
    /// Time between two probes.
    pub interval: Duration,
    /// Number of unanswered probes after which the connection is closed.
    pub probes: u32,
    /// `TCP_USER_TIMEOUT`. Linux applies it also to a live peer that does not read, so it suits only peers that always do.
    user_timeout: Option<Duration>,
    /// `TCP_THIN_LINEAR_TIMEOUTS`: while few packets are in flight, Linux makes the first retransmissions without
    /// backoff. With backoff, a network outage of 1.5 s stalls a connection for 3 s, and a Raft election can complete
    /// only after that. Under BBR, the option takes effect only after the connection has left its slow start.
    has_linear_timeouts: bool,
}

impl Keepalive {
    /// For the connections of clients: closes after 35 s of silence. That outlasts a brief outage of the network.
    pub const ACCEPTED: &Self = &Self::new(15, 5, 4);
    /// For connections to an agent's API or to another service: closes after 15 s of silence.
    pub const DIALED: &Self = &Self::new(5, 2, 5);
    /// For connections between agents: closes after 8 s of silence, or of unacknowledged data.
    pub const PEER: &Self = &Self {
        user_timeout: Some(Duration::from_secs(8)),
        has_linear_timeouts: true,
        ..Self::new(5, 2, 3)
    };

    const fn new(idle_secs: u64, interval_secs: u64, probes: u32) -> Self {
        Self {
            idle: Duration::from_secs(idle_secs),
            interval: Duration::from_secs(interval_secs),
            probes,
            user_timeout: None,
            has_linear_timeouts: false,
        }
    }

    /// Returns the silence after which the peer counts as dead.
    pub fn timeout(&self) -> Duration {
        self.user_timeout
            .unwrap_or(self.idle + self.interval * self.probes)
    }
}

/// Enables keepalive, and disables Nagle's algorithm so that small messages are sent immediately.
///
/// # Errors
///
/// Fails on some systems if the peer has already reset the connection.
pub fn configure(stream: &TcpStream, keepalive: &Keepalive) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    if keepalive.user_timeout.is_some() {
        socket.set_tcp_user_timeout(keepalive.user_timeout)?;
    }
    #[cfg(target_os = "linux")]
    if keepalive.has_linear_timeouts {
        // Sandboxes and emulators may lack the option. The connection works without it.
        let _ = socket.set_tcp_thin_linear_timeouts(true);
    }
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(keepalive.idle)
            .with_interval(keepalive.interval)
            .with_retries(keepalive.probes),
    )
}
