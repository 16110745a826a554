//! The name, node ID and addresses of a node.

use lictor_proto::v1::ServerRow;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};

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
