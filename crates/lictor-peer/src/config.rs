//! Configuration of the peer transport: server identity and resource limits.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_proto::RaftId;
use uuid::Uuid;

use crate::connection_budget::{ConnectionBudget, open_files_max};
use crate::security::Security;

/// The ID of a cluster, generated at bootstrap. Servers of different clusters cannot communicate.
///
/// A recovery from quorum loss changes the ID, which shuts out the lost servers. The new ID records its origin,
/// so that client agents can follow: the upper 80 bits are kept, the next 16 count recoveries from a random
/// start, and the lowest 32 are random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClusterId(pub Uuid);

impl ClusterId {
    /// Returns a new ID for a cluster that is recovered from this one.
    #[must_use]
    pub fn after_recovery(self) -> Self {
        let mut bytes = self.0.into_bytes();
        bytes[10..12].copy_from_slice(&self.generation().wrapping_add(1).to_be_bytes());
        bytes[12..].copy_from_slice(&Uuid::new_v4().as_bytes()[12..]);
        Self(Uuid::from_bytes(bytes))
    }

    /// Returns whether this cluster has the same origin as `earlier`, and has been recovered more often.
    pub fn is_recovered_from(self, earlier: Self) -> bool {
        lictor_proto::is_recovered_cluster(self.0.as_bytes(), earlier.0.as_bytes())
    }

    fn generation(self) -> u16 {
        let bytes = self.0.as_bytes();
        u16::from_be_bytes([bytes[10], bytes[11]])
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity that a server presents in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node ID shown in the API.
    pub node_id: Uuid,
    /// The server's Raft ID. Must not be zero.
    pub raft_id: RaftId,
    /// The node name, at most 256 bytes.
    pub name: String,
    /// The advertised address of the server RPC port, as `host:port`.
    pub address: String,
    /// The server's datacenter. A server of another datacenter can only have the role [`Role::ForeignServer`].
    pub datacenter: String,
    /// The server's build version. Informational only.
    pub version: String,
}

/// The identity, cluster and role of the node at the other end of a connection, as established by the
/// handshake.
///
/// The peer chooses its identity itself. Its role follows from its credentials, and a certificate from `auto_encrypt`
/// also fixes its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotePeer {
    /// The identity that the peer presented.
    pub identity: Identity,
    /// A random number that differs between processes, even if they have the same identity.
    pub process_id: u64,
    /// The peer's cluster, or `None` if it has not joined one.
    pub cluster: Option<ClusterId>,
    /// The peer's authenticated role. Without `verify_server_hostname`, every peer has the server role unless its
    /// certificate comes from `auto_encrypt`.
    pub role: Role,
    /// Whether the peer has proved a cluster key. No other peer may learn or change the keys.
    pub has_cluster_key: bool,
    /// Whether the peer has presented a certificate from a trusted CA. With this or a cluster key, the connection is encrypted.
    pub has_certificate: bool,
    /// The highest cluster version that the peer supports.
    pub max_cluster_version: u32,
    /// The remote socket address of the connection.
    pub socket: SocketAddr,
}

/// The role that a peer authenticated as.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// A server, which may open any kind of stream.
    Server,
    /// A client agent, which does not take part in Raft.
    Agent,
    /// A client agent that requests its certificate through `auto_encrypt`, and may do nothing else.
    Enrollee,
    /// A server of another datacenter. It may open only WAN streams, which never carry Raft messages.
    ForeignServer,
}

impl fmt::Display for RemotePeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.identity.name, self.socket)
    }
}

/// Configuration for [`Peers::new`](crate::Peers::new).
#[derive(Debug)]
pub struct Config {
    /// The identity of this server.
    pub identity: Identity,
    /// This server's cluster, or `None` if it has not joined one. See
    /// [`Peers::set_cluster`](crate::Peers::set_cluster).
    pub cluster: Option<ClusterId>,
    /// How connections are authenticated and encrypted.
    pub security: Security,
    /// Size limits and timeouts.
    pub limits: Limits,
}

/// Size limits and timeouts of the transport. Every queue is bounded.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum size of a Raft message. Must fit the largest log entry.
    pub raft_message_max_bytes: usize,
    /// Maximum number of queued Raft messages per peer. Applies separately to the urgent stream (heartbeats,
    /// votes) and the append stream.
    pub raft_queue_max_len: usize,
    /// Maximum total size of queued Raft messages per peer. Applies separately to the urgent stream
    /// (heartbeats, votes) and the append stream.
    pub raft_queue_max_bytes: usize,
    /// Maximum body size of an RPC request or response.
    pub rpc_max_bytes: usize,
    /// Maximum number of in-flight RPCs to one peer. The same number may be queued in addition. Also limits
    /// how many RPCs from one peer are handled concurrently.
    pub inflight_rpcs_max: usize,
    /// Maximum total size of the RPC requests queued for one peer.
    pub rpc_queue_max_bytes: usize,
    /// Maximum number of concurrent bulk streams (dedicated connections for large transfers) from one peer. A
    /// client agent opens one stream for every few thousand requests that it is forwarding.
    pub bulk_streams_max: usize,
    /// Maximum number of inbound connections that have not completed the handshake. The addresses of the other servers
    /// are exempt. Each live client agent raises this limit and the next by one, because the agents of a failed server
    /// connect to the others at once. Those additional handshakes count against [`Self::connections`].
    pub pending_handshakes_max: usize,
    /// Maximum number of inbound connections from one IP address that have not completed the handshake.
    pub pending_handshakes_max_per_ip: usize,
    /// The limit on the inbound connections that have completed the handshake, which the HTTP server shares. The other
    /// servers of the cluster are exempt.
    pub connections: ConnectionBudget,
    /// Timeout for establishing a TCP connection, including name resolution.
    pub connect_timeout: Duration,
    /// Timeout for the handshake, counted from when the TCP connection is established.
    pub handshake_timeout: Duration,
    /// Interval between pings to each peer.
    pub ping_interval: Duration,
    /// How long a connected peer may leave pings unacknowledged before its connections are closed and
    /// redialed.
    pub ping_timeout: Duration,
    /// How long a graceful shutdown waits for inbound RPCs to complete.
    pub drain_timeout: Duration,
    /// Initial and maximum delay between connection attempts. The delay doubles after each attempt, and
    /// jitter shortens it by up to half.
    pub backoff: (Duration, Duration),
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        let pending_handshakes_max = (open_files_max() / 32).clamp(128, 2048);
        Self {
            raft_message_max_bytes: 8 * MIB,
            raft_queue_max_len: 4096,
            raft_queue_max_bytes: 32 * MIB,
            rpc_max_bytes: 16 * MIB,
            inflight_rpcs_max: 4096,
            rpc_queue_max_bytes: 32 * MIB,
            bulk_streams_max: 48,
            pending_handshakes_max,
            pending_handshakes_max_per_ip: pending_handshakes_max / 4,
            connections: ConnectionBudget::default(),
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_millis(500),
            ping_timeout: Duration::from_secs(3),
            drain_timeout: Duration::from_secs(2),
            backoff: (Duration::from_millis(10), Duration::from_secs(1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_cluster_descends_only_from_its_predecessors() {
        // The second ID makes the count of recoveries wrap around.
        for original in [Uuid::new_v4(), Uuid::max()].map(ClusterId) {
            let once = original.after_recovery();
            let twice = once.after_recovery();

            assert!(once.is_recovered_from(original) && twice.is_recovered_from(original));
            assert!(!original.is_recovered_from(once) && !once.is_recovered_from(once));
            assert!(!original.after_recovery().is_recovered_from(once));
            assert!(!twice.is_recovered_from(ClusterId(Uuid::new_v4())));
        }
    }
}
