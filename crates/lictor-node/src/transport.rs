//! Sends Raft messages and RPCs to other servers, and spawns background tasks. Incoming traffic is dispatched
//! by `peer_handler`.

pub(crate) mod leader_forwarding;
pub(crate) mod leader_reply;
pub(crate) mod network;
pub(crate) mod peer_transport;
pub(crate) mod rpc_kind;
pub(crate) mod state_stream;
pub(crate) mod stream_timeout;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use lictor_core::{ClusterMembership, Event, Link, address};
use lictor_peer::{Peers, RaftSendError};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use lictor_raft::{Input, PeerMessage};
use tokio::runtime;

use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::transport::network::Network;
use crate::transport::peer_transport::PeerTransport;

/// Maximum number of connections to servers that are not members; see [`Transport::connect_to`].
const NON_MEMBERS_MAX: usize = 8;

/// This node's connections to other servers.
#[derive(Debug)]
pub(crate) struct Transport {
    replica: Arc<Replica>,
    /// Sends Raft messages and RPCs to other servers. Unset if the node has no server RPC port.
    pub(crate) link: OnceLock<Arc<dyn PeerTransport>>,
    /// The concrete network behind `link`, for code that needs more than the trait offers. Unset in the
    /// simulator.
    pub(crate) net: OnceLock<Arc<Network>>,
}

impl Transport {
    pub(crate) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            link: OnceLock::new(),
            net: OnceLock::new(),
        })
    }

    /// Attaches the network, which runs its tasks on the current runtime. Only the first call has an effect.
    pub(crate) fn connect(&self, peers: Peers) {
        let net = Arc::new(Network {
            peers,
            runtime: runtime::Handle::current(),
        });
        let _ = self.link.set(Arc::<Network>::clone(&net));
        let _ = self.net.set(net);
    }

    /// Returns the peer transport, if one is attached.
    pub(crate) fn peers(&self) -> Option<&Peers> {
        self.net.get().map(|net| &net.peers)
    }

    /// Sends a Raft message. If it cannot be sent, reports the peer to Raft as unreachable.
    pub(crate) fn send(&self, message: PeerMessage) {
        let to = message.to;
        let sent = self
            .link
            .get()
            .map(|transport| transport.send_raft(to, message.urgent, message.bytes.into()));
        if let Some(Err(RaftSendError::TooLarge)) = sent {
            // Log an error, because Raft will retry this message forever.
            tracing::error!(
                peer = self.replica.membership.load().name(to),
                peer_id = to.0,
                "failed to send Raft message: it exceeds the transport's size limit"
            );
        }
        if !matches!(sent, Some(Ok(()))) {
            self.replica.notify(Input::Unreachable(to));
        }
    }

    /// Sends an RPC to all other servers without waiting for the responses.
    pub(crate) fn send_to_all_servers(&self, kind: u16, body: &Bytes) {
        let Some(net) = self.net.get() else {
            return;
        };
        let deadline = Instant::now() + RPC_HOLD_TIMEOUT;
        let (me, membership) = (self.replica.me, self.replica.membership());
        for server in membership.servers().filter(|server| server.raft_id != me.0) {
            let (peers, body, to) = (net.peers.clone(), body.clone(), RaftId(server.raft_id));
            let peer = server.name.clone();
            net.runtime.spawn(async move {
                if let Err(error) = peers.call(to, kind, body, deadline).await {
                    tracing::debug!(peer, peer_id = %to, %error, "failed to send broadcast to server");
                }
            });
        }
    }

    /// Spawns a background task on the transport's runtime. Without a transport, only request handlers spawn
    /// tasks, so the current runtime is used.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self.link.get() {
            Some(transport) => transport.spawn(Box::pin(task)),
            None => drop(tokio::spawn(task)),
        }
    }

    /// Returns the state of the connection to `peer`.
    pub(crate) fn link_to(&self, peer: RaftId) -> Link {
        self.link.get().map_or_else(Link::default, |link| link.link(peer))
    }

    /// Keeps connections open to `server` at the address in its record. It need not be a member: this server may have
    /// missed the entry that added it, and must be able to respond to it.
    pub(crate) fn connect_to(&self, server: &ServerRow) {
        let Some(link) = self.link.get() else { return };
        let (id, membership, peers) = (RaftId(server.raft_id), self.replica.membership(), link.peers());
        let has_capacity = peers.len() < membership.servers().count() + NON_MEMBERS_MAX;
        if has_capacity || peers.contains(&id) || membership.get(id).is_some() {
            link.set_address(id, Some(&address(server)));
        }
    }

    /// Publishes a new membership and updates the peer connections to match it.
    pub(crate) fn set_membership(&self, membership: Arc<ClusterMembership>) {
        let before = self.replica.membership.swap(Arc::clone(&membership));
        if let Some(link) = self.link.get() {
            let peers = link.peers();
            for former in peers.iter().filter(|peer| membership.get(**peer).is_none()) {
                link.set_address(*former, None);
            }
            for server in membership
                .servers()
                .filter(|server| server.raft_id != self.replica.me.0)
            {
                // The transport may know a newer address: after all servers have moved, the membership is updated one
                // server at a time.
                let (id, listed) = (RaftId(server.raft_id), address(server));
                let has_moved = before.address(id).is_some_and(|old| old != listed);
                if !peers.contains(&id) || has_moved && !link.link(id).is_connected {
                    link.set_address(id, Some(&listed));
                }
            }
        }
        self.replica.wake_federation.notify_one();
        self.replica.notify(Event::MembershipChanged(membership));
    }
}
