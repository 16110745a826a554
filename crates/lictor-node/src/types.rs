//! Public types of the node API.

use lictor_proto::v1::ServerRow;
use lictor_proto::{CLUSTER_VERSION_MAX, LogIndex, RaftId, Term};

/// The consistency mode of a read, as in Consul.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Reads the local state, which may be arbitrarily stale.
    Stale,
    /// Linearizable as long as clock drift is bounded. Uses the leader lease if it is valid, and otherwise a
    /// ReadIndex request.
    #[default]
    Default,
    /// Always linearizable, without relying on clocks.
    Consistent,
}

/// Staleness information for a read, reported in the `X-Consul-KnownLeader` and `X-Consul-LastContact`
/// headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadMeta {
    /// Whether a leader is known.
    pub known_leader: bool,
    /// Milliseconds since this server last heard from the leader; 0 on the leader.
    pub last_contact_ms: u64,
}

/// The reason why a read cannot be served.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader confirmed the read before the timeout.
    #[error("No cluster leader")]
    NoLeader,
    /// The local state failed the consistency check, and the resync has not finished.
    #[error("this server is resyncing its state after a failed consistency check; retry on another server")]
    Resyncing,
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Stopping,
}

/// The name, node ID and addresses of this server.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Node name.
    pub node: String,
    /// Node ID, a UUID in text form.
    pub node_id: String,
    /// Datacenter name.
    pub datacenter: String,
    /// Advertised IP address.
    pub address: String,
    /// Server RPC port, as shown in `/v1/status/leader`.
    pub server_port: u16,
    /// HTTP address (`host:port`) to which other servers redirect clients. Empty if redirects are not used.
    pub http_address: String,
}

#[cfg(test)]
impl Identity {
    pub(crate) fn for_test() -> Self {
        Self {
            node: "n".to_owned(),
            node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
            datacenter: "dc1".to_owned(),
            address: "127.0.0.1".to_owned(),
            server_port: 8300,
            http_address: String::new(),
        }
    }
}

impl Identity {
    /// Returns this server's membership record.
    pub fn to_member(&self, raft_id: RaftId) -> ServerRow {
        ServerRow {
            raft_id: raft_id.0,
            node_id: self.node_id.clone(),
            name: self.node.clone(),
            address: self.address.clone(),
            port: self.server_port.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            http_address: self.http_address.clone(),
            http_address_pinned: false,
            max_cluster_version: CLUSTER_VERSION_MAX,
        }
    }
}

/// A summary of this server's Raft status.
#[derive(Debug, Clone)]
pub struct Status {
    /// `address:port` of the leader, or an empty string if none is known.
    pub leader: String,
    /// Whether this server is the leader and is serving requests.
    pub is_leader: bool,
    /// `address:port` of all voters.
    pub peers: Vec<String>,
    /// The current term.
    pub term: Term,
    /// Commit index.
    pub commit: LogIndex,
    /// Applied index.
    pub applied: LogIndex,
    /// Last index of the log.
    pub last: LogIndex,
}
