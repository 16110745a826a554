//! Tracks the servers of other datacenters and their liveness. No other data is shared with them.
//!
//! Joined servers exchange their member lists ([`rpc_kind::WAN_HELLO`]) and then probe each listed server
//! every few seconds. The list is kept only in memory: a restarted server relearns it from the servers that
//! still probe it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lictor_core::address;
use lictor_peer::{Peers, RemotePeer, RpcError};
use lictor_proto::v1::{ServerRow, WanHello, WanServer};
use parking_lot::Mutex;
use prost::Message as _;

use crate::membership::join_command::join_each_address;
use crate::published_state::Replica;
use crate::transport::{Transport, rpc_kind};

/// Interval between probes of each WAN member.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without contact after which a WAN member is considered failed.
const DEAD_AFTER: Duration = Duration::from_secs(15);
/// Time without contact after which a WAN member is removed (Consul: `reconnect_timeout_wan`).
const REAP_AFTER: Duration = Duration::from_secs(72 * 60 * 60);
/// Maximum number of WAN members. Further servers are ignored.
const SERVERS_MAX: usize = 256;
/// Maximum length of a WAN member's name, address, node ID and datacenter.
const TEXT_MAX_BYTES: usize = 512;

/// The servers of other datacenters, keyed by datacenter and node name.
#[derive(Debug, Default)]
struct WanMembers(Mutex<BTreeMap<(String, String), WanEntry>>);

#[derive(Debug)]
struct WanEntry {
    server: ServerRow,
    last_contact: Instant,
}

/// A server in another datacenter.
#[derive(Debug, Clone, PartialEq)]
pub struct WanMember {
    /// Name of the server's datacenter.
    pub datacenter: String,
    /// Identity and address of the server.
    pub server: ServerRow,
    /// Whether there was contact with the server in the last 15 seconds.
    pub is_alive: bool,
}

/// The reason why a server of another datacenter could not be joined.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WanJoinError {
    /// This node has no server RPC port.
    #[error("this agent has no server RPC transport")]
    NoTransport,
    /// The address is malformed, or its host name does not resolve.
    #[error("failed to resolve the address: {0}")]
    Resolve(#[from] std::io::Error),
    /// The server is unreachable or did not respond.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// The server's response is malformed.
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// The server with this node name is in another cluster that uses this datacenter's name.
    #[error("server {0} belongs to a different cluster with the same datacenter name")]
    DatacenterConflict(String),
}

impl WanMembers {
    /// Merges a peer's member list. The peer's own record is authoritative and refreshes its liveness.
    /// Records of other servers are only added if unknown.
    fn merge(&self, local_datacenter: &str, from: &RemotePeer, hello: WanHello) {
        let mut known = self.0.lock();
        for WanServer { server, datacenter } in hello.servers {
            let fits = |server: &ServerRow| {
                let texts = [&datacenter, &server.name, &server.address, &server.node_id];
                texts.iter().all(|text| text.len() <= TEXT_MAX_BYTES)
            };
            let Some(server) = server.filter(|server| datacenter != local_datacenter && fits(server)) else {
                continue;
            };
            let is_sender = server.raft_id == from.identity.raft_id.0;
            let key = (datacenter, server.name.clone());
            if !known.contains_key(&key) && known.len() >= SERVERS_MAX {
                continue;
            }
            let now = Instant::now();
            let known = known.entry(key).or_insert_with(|| WanEntry {
                server: server.clone(),
                last_contact: now,
            });
            if is_sender {
                *known = WanEntry {
                    server,
                    last_contact: now,
                };
            }
        }
    }

    fn list(&self) -> Vec<WanMember> {
        let mut known = self.0.lock();
        known.retain(|_, known| known.last_contact.elapsed() < REAP_AFTER);
        let member = |((datacenter, _), known): (&(String, String), &WanEntry)| WanMember {
            datacenter: datacenter.clone(),
            server: known.server.clone(),
            is_alive: known.last_contact.elapsed() < DEAD_AFTER,
        };
        known.iter().map(member).collect()
    }
}

/// Joins and probes the servers of other datacenters.
#[derive(Debug)]
pub(crate) struct Wan {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    known: WanMembers,
}

impl Wan {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            known: WanMembers::default(),
        })
    }

    /// Returns the known servers of other datacenters, including failed ones.
    pub(crate) fn wan_members(&self) -> Vec<WanMember> {
        self.known.list()
    }

    /// Exchanges WAN member lists with the servers at all addresses of `contact` (`host:port`). The servers then list and probe
    /// each other, but share no other data.
    pub(crate) async fn join_wan(&self, contact: &str) -> Result<(), WanJoinError> {
        let Some(peers) = self.transport.peers() else {
            return Err(WanJoinError::NoTransport);
        };
        join_each_address(contact, |address| self.join_wan_address(peers, address)).await?;
        self.probe_wan_members(peers).await;
        Ok(())
    }

    async fn join_wan_address(&self, peers: &Peers, address: String) -> Result<(), WanJoinError> {
        let remote = self.probe_wan_member(peers, &address).await?;
        if remote.identity.datacenter == self.replica.identity.datacenter && remote.cluster != peers.cluster()
        {
            return Err(WanJoinError::DatacenterConflict(remote.identity.name));
        }
        Ok(())
    }

    /// Exchanges member lists with one server.
    async fn probe_wan_member(&self, peers: &Peers, contact: &str) -> Result<RemotePeer, WanJoinError> {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let body = self.wan_hello();
        let result = peers.call_wan(contact, rpc_kind::WAN_HELLO, body, deadline).await;
        let (remote, response) = result?;
        let hello = WanHello::decode(response)?;
        self.known
            .merge(&self.replica.identity.datacenter, &remote, hello);
        Ok(remote)
    }

    async fn probe_wan_members(&self, peers: &Peers) {
        let members = self.wan_members();
        let result = members.iter().map(async |member| {
            let contact = address(&member.server);
            if let Err(error) = self.probe_wan_member(peers, &contact).await
                && member.is_alive
            {
                tracing::debug!(
                    peer = member.server.name,
                    address = %contact,
                    %error,
                    "failed to probe WAN member"
                );
            }
        });
        join_all(result).await;
    }

    /// Handles [`rpc_kind::WAN_HELLO`]: merges the sender's WAN member list and responds with this server's
    /// list.
    pub(crate) fn handle_wan_hello(&self, from: &RemotePeer, body: Bytes) -> Bytes {
        if let Ok(hello) = WanHello::decode(body) {
            self.known.merge(&self.replica.identity.datacenter, from, hello);
        }
        self.wan_hello()
    }

    fn wan_hello(&self) -> Bytes {
        let (membership, me) = (self.replica.membership(), self.replica.me);
        let to_local = |server| WanServer {
            server: Some(server),
            datacenter: self.replica.identity.datacenter.clone(),
        };
        let this_server = std::iter::once(self.replica.identity.to_member(me));
        let local_peers = membership
            .servers()
            .filter(|server| server.raft_id != me.0)
            .cloned();
        let alive = self.wan_members().into_iter().filter(|member| member.is_alive);
        let alive = alive.map(|member| WanServer {
            server: Some(member.server),
            datacenter: member.datacenter,
        });
        let servers = this_server
            .chain(local_peers)
            .map(to_local)
            .chain(alive)
            .collect();
        WanHello { servers }.encode_to_vec().into()
    }
}

/// Probes all WAN members periodically. Returns when the node stops.
pub(crate) async fn run_wan_probes(weak: Weak<Wan>) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(wan) = weak.upgrade() else {
            return;
        };
        if wan.replica.raft_status.is_stopping() {
            return;
        }
        if let Some(peers) = wan.transport.peers() {
            wan.probe_wan_members(peers).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_peer::{Identity, Role};
    use lictor_proto::RaftId;
    use uuid::Uuid;

    use super::*;

    fn server(raft_id: u64, port: u32) -> ServerRow {
        ServerRow {
            raft_id,
            name: format!("s{raft_id}"),
            port,
            ..ServerRow::default()
        }
    }

    fn remote(raft_id: u64, datacenter: &str) -> RemotePeer {
        RemotePeer {
            identity: Identity {
                node_id: Uuid::nil(),
                raft_id: RaftId(raft_id),
                name: format!("s{raft_id}"),
                address: String::new(),
                datacenter: datacenter.to_owned(),
                version: String::new(),
            },
            cluster: None,
            role: Role::Server,
            has_cluster_key: false,
            max_cluster_version: 0,
            socket: ([127, 0, 0, 1], 1).into(),
        }
    }

    fn hello(servers: impl IntoIterator<Item = (ServerRow, &'static str)>) -> WanHello {
        let servers = servers.into_iter().map(|(server, datacenter)| WanServer {
            server: Some(server),
            datacenter: datacenter.to_owned(),
        });
        WanHello {
            servers: servers.collect(),
        }
    }

    #[test]
    fn wan_members_are_discovered_and_update_only_their_own_address() {
        let wan = WanMembers::default();
        let message = hello([
            (server(2, 20), "dc2"),
            (server(3, 30), "dc3"),
            (server(1, 10), "dc1"),
        ]);
        wan.merge("dc1", &remote(2, "dc2"), message);
        // Server 2 reports its own new address, and a second-hand address for server 3 that must be ignored.
        wan.merge(
            "dc1",
            &remote(2, "dc2"),
            hello([(server(2, 21), "dc2"), (server(3, 31), "dc3")]),
        );

        let known = wan.list();

        let seen: Vec<_> = known
            .iter()
            .map(|known| (known.datacenter.as_str(), known.server.port, known.is_alive))
            .collect();
        assert_eq!(seen, [("dc2", 21, true), ("dc3", 30, true)]);
    }

    #[test]
    fn wan_member_list_is_bounded() {
        let wan = WanMembers::default();

        let long = ServerRow {
            name: "x".repeat(TEXT_MAX_BYTES + 1),
            ..server(1, 1)
        };
        wan.merge("dc1", &remote(2, "dc2"), hello([(long, "dc2")]));
        assert_eq!(wan.list(), []);
        let many = (2..).take(2 * SERVERS_MAX).map(|id| (server(id, 1), "dc2"));
        wan.merge("dc1", &remote(2, "dc2"), hello(many));

        assert_eq!(wan.list().len(), SERVERS_MAX);
    }
}
