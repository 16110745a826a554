//! The production [`PeerTransport`].

use std::io;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::Link;
use lictor_peer::{Peers, RaftSendError, RpcError};
use lictor_proto::RaftId;
use lictor_state::ValueLoader;
use lictor_state::snapshot::LoadedSnapshot;
use tokio::runtime;

use crate::transport::peer_transport::PeerTransport;
use crate::transport::state_stream::fetch_state;

/// The peer transport and its tokio runtime. The pipeline threads have none.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) runtime: runtime::Handle,
}

impl PeerTransport for Network {
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), RaftSendError> {
        self.peers.send_raft(to, urgent, message)
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let peers = self.peers.clone();
        Box::pin(async move { peers.call(to, kind, body, deadline).await })
    }

    fn call_address(
        &self,
        address: String,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let peers = self.peers.clone();
        Box::pin(async move { Ok(peers.call_address(&address, kind, body, deadline).await?.1) })
    }

    fn link(&self, peer: RaftId) -> Link {
        self.peers
            .health_of(peer)
            .map_or_else(Link::default, |health| Link {
                is_connected: health.connected,
                since_contact: health.last_contact,
            })
    }

    fn peers(&self) -> Vec<RaftId> {
        self.peers.health().into_iter().map(|(id, _)| id).collect()
    }

    fn set_address(&self, peer: RaftId, address: Option<&str>) {
        let _context = self.runtime.enter();
        match address {
            Some(address) => self.peers.set_address(peer, address),
            None => self.peers.remove(peer),
        }
    }

    fn close(&self) {
        let peers = self.peers.clone();
        self.runtime.spawn(async move { peers.stop().await });
    }

    fn fetch(
        &self,
        from: RaftId,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
        let peers = self.peers.clone();
        Box::pin(async move { fetch_state(&peers, from, &head, values).await })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }
}
