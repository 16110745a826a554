//! Sends Raft messages and RPCs to other servers, and spawns background tasks. Incoming traffic is dispatched
//! by `peer_handler`.

pub(crate) mod leader_forwarding;
pub(crate) mod leader_reply;
pub(crate) mod network;
pub(crate) mod peer_transport;
pub(crate) mod rpc_kind;
pub(crate) mod state_fetch;
pub(crate) mod state_stream;
pub(crate) mod stream_timeout;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use lictor_core::{ClusterMembership, Event};
use lictor_peer::{Peers, RaftSendError};
use lictor_proto::RaftId;
use lictor_raft::{Input, PeerMessage};
use tokio::runtime;

use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::transport::network::Network;
use crate::transport::peer_transport::PeerTransport;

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
        let net = Arc::new(Network::new(peers, runtime::Handle::current()));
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

    /// Publishes a new membership and updates the peer connections to match it.
    pub(crate) fn set_membership(&self, membership: Arc<ClusterMembership>) {
        if let Some(net) = self.net.get() {
            net.sync_peers(self.replica.me, &membership);
        }
        self.replica.membership.store(Arc::clone(&membership));
        self.replica.notify(Event::MembershipChanged(membership));
    }
}
