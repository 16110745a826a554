//! [`Peers`], the public handle of the transport.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use lictor_proto::RaftId;
use parking_lot::RwLock;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::warn;

use crate::agent_certificates::Certificates;
use crate::bulk_stream::{self, BULK_HEADER_MAX_BYTES, BulkStream};
use crate::config::{ClusterId, Config, Identity, RemotePeer};
use crate::connection_budget::ConnectionUsage;
use crate::error::{HandshakeError, NotSentReason, RaftSendError, RpcError, SecurityError};
use crate::handler::Handler;
use crate::handshake::{LocalPeer, Port, StreamKind, dial};
use crate::health::{HealthTracker, PeerHealth};
use crate::inbound::{InboundConnections, listen};
use crate::outbound::{PERSISTENT_STREAMS, Peer, dial_one_shot, maintain_stream};
use crate::policy::Weakness;
use crate::rpc;
use crate::send_queue::PushError;
use crate::wan::{self, WanConnection};

/// Outbound traffic statistics for one peer. Each queue is reported as `(length, maximum length)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTraffic {
    /// Total number of Raft messages accepted for sending. Some may have been lost in transit.
    pub sent: u64,
    /// Total number of Raft messages dropped because the send queue was full.
    pub dropped_full: u64,
    /// Total number of Raft messages dropped because the peer was disconnected.
    pub dropped_unreachable: u64,
    /// The current and maximum length of the send queue for urgent Raft messages, such as heartbeats and
    /// votes.
    pub urgent: (usize, usize),
    /// The current and maximum length of the send queue for non-urgent Raft messages, such as appends.
    pub append: (usize, usize),
    /// The current and maximum length of the queue of unsent RPC requests.
    pub rpcs: (usize, usize),
}

/// Manages the connections to and from other servers. Clones share the same transport.
#[derive(Debug, Clone)]
pub struct Peers(Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) local: Arc<LocalPeer>,
    pub(crate) incoming: InboundConnections,
    peers: RwLock<HashMap<RaftId, Arc<Peer>>>,
    peer_added: Notify,
    tasks: TaskTracker,
    /// Tracks the inbound RPC connections, so that shutdown can wait for them.
    pub(crate) rpc_connections: TaskTracker,
    /// Cancelled when shutdown begins. No new connections or RPCs are accepted after that.
    pub(crate) closing: CancellationToken,
    stop: CancellationToken,
}

impl Shared {
    pub(crate) fn peer(&self, id: RaftId) -> Option<Arc<Peer>> {
        self.peers.read().get(&id).cloned()
    }

    /// Waits until the peer `id` is known, and returns it.
    pub(crate) async fn wait_for_peer(&self, id: RaftId) -> Arc<Peer> {
        loop {
            let added = self.peer_added.notified();
            if let Some(peer) = self.peer(id) {
                return peer;
            }
            added.await;
        }
    }

    /// Returns whether a known peer has connected from `ip`.
    pub(crate) fn has_peer_at(&self, ip: IpAddr) -> bool {
        let peers = self.peers.read();
        peers.values().any(|peer| *peer.source_ip.lock() == Some(ip))
    }

    /// Spawns a task that runs `work` until it completes or the transport stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            // Ignore whether `work` completed or was cancelled by shutdown: neither case needs cleanup.
            let _ = stop.run_until_cancelled_owned(work).await;
        });
    }
}

impl Peers {
    /// Creates a transport with no connections. Methods that spawn tasks use the caller's Tokio runtime.
    pub fn new(config: Config, handler: Arc<dyn Handler>) -> Self {
        let Config {
            identity,
            cluster,
            security,
            limits,
        } = config;
        if let Some(weakness) = security.weakness() {
            warn!("{weakness}");
        } else if !security.is_enabled() {
            warn!(
                "the server RPC port is unauthenticated and unencrypted: anyone who can reach it, including \
                 local users, can join the cluster and modify all data; set a cluster key (encrypt) to secure it"
            );
        }
        Self::from_local(LocalPeer {
            identity,
            process_id: rand::random(),
            cluster: RwLock::new(cluster),
            security,
            limits,
            handler,
        })
    }

    fn from_local(local: LocalPeer) -> Self {
        Self(Arc::new(Shared {
            local: Arc::new(local),
            incoming: InboundConnections::default(),
            peers: RwLock::new(HashMap::new()),
            peer_added: Notify::new(),
            tasks: TaskTracker::new(),
            rpc_connections: TaskTracker::new(),
            closing: CancellationToken::new(),
            stop: CancellationToken::new(),
        }))
    }

    /// Accepts connections on `listener` until [`stop`](Self::stop) is called. May be called for several
    /// listeners.
    pub fn serve(&self, listener: TcpListener) {
        self.serve_port(listener, Port::Lan);
    }

    /// Like [`serve`](Self::serve), but accepts only the servers of other datacenters.
    pub fn serve_wan(&self, listener: TcpListener) {
        self.serve_port(listener, Port::Wan);
    }

    fn serve_port(&self, listener: TcpListener, port: Port) {
        let listen = listen(Arc::clone(&self.0), listener, port);
        let closing = self.0.closing.clone();
        self.0.spawn(async move {
            // The accept loop ends only when the transport shuts down.
            let _ = closing.run_until_cancelled_owned(listen).await;
        });
    }

    /// Returns the identity of this server.
    pub fn identity(&self) -> &Identity {
        &self.0.local.identity
    }

    /// Returns this server's cluster ID, or `None` if it has not joined a cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        *self.0.local.cluster.read()
    }

    /// Returns the cluster keys, primary first, or `None` if there is no keyring.
    pub fn keys(&self) -> Option<Vec<Vec<u8>>> {
        let keyring = self.0.local.security.keys()?;
        Some(keyring.current().secrets())
    }

    /// Returns a hash of the keyring, for comparing keyrings between servers. Empty if there is no keyring.
    pub fn keyring_hash(&self) -> Vec<u8> {
        let keyring = self.0.local.security.keys();
        keyring.map_or_else(Vec::new, |keyring| keyring.current().digest())
    }

    /// Returns the key epoch: a counter that increases each time the primary cluster key or this agent's
    /// certificate changes. A connection opened in an earlier epoch may have authenticated with the old one.
    pub fn key_epoch(&self) -> u64 {
        self.0.local.security.epoch()
    }

    /// Modifies the cluster keys through `update`, which receives them with the primary first. Does nothing
    /// if there is no keyring.
    ///
    /// If the primary key changes, connections reconnect gracefully. Connections whose peer authenticated
    /// with a removed key are closed.
    ///
    /// # Errors
    ///
    /// Returns the error of `update`, or a [`SecurityError`] if the new keyring is invalid or cannot be
    /// persisted. The keys are unchanged in either case.
    pub fn update_keys<E: From<SecurityError>>(
        &self,
        update: impl FnOnce(&mut Vec<Vec<u8>>) -> Result<(), E>,
    ) -> Result<(), E> {
        match self.0.local.security.keys() {
            Some(keyring) => keyring.update(update),
            None => Ok(()),
        }
    }

    /// Returns `true` if this agent has a cluster key, or uses certificates between agents.
    pub fn is_authenticated(&self) -> bool {
        self.0.local.security.is_enabled()
    }

    /// Returns `true` if every server that this agent dials must prove a cluster key or a server certificate. Otherwise
    /// cluster keys must not cross those connections, in either direction.
    pub fn authenticates_servers(&self) -> bool {
        let security = &self.0.local.security;
        security.requires_key_of_servers() || security.certificates.policy().verify_server_hostname
    }

    /// Returns `true` if this agent never dials a server without encryption.
    pub fn requires_encryption(&self) -> bool {
        self.0.local.security.outgoing_mode() != crate::security::SecurityMode::Plaintext
    }

    /// Returns the peers that this server trusts more than an operator may expect.
    pub fn weakness(&self) -> Option<Weakness> {
        self.0.local.security.weakness()
    }

    /// Returns this agent's certificates, through which they can also be replaced.
    pub fn certificates(&self) -> &Certificates {
        &self.0.local.security.certificates
    }

    /// Returns the address at which `peer` is dialed, or `None` if the peer is unknown.
    pub fn address_of(&self, peer: RaftId) -> Option<Arc<str>> {
        self.0.peer(peer).map(|peer| peer.address())
    }

    /// Sets the cluster that this server has joined. Until then, the server can send and receive only
    /// one-shot RPCs ([`call_address`](Self::call_address)). Existing connections are not checked again.
    pub fn set_cluster(&self, cluster: ClusterId) {
        *self.0.local.cluster.write() = Some(cluster);
        for peer in self.0.peers.read().values() {
            peer.retry_now();
        }
    }

    /// Keeps Raft and RPC connections open to `peer` at `address` (`host:port`). Reconnects if the peer had a
    /// different address.
    pub fn set_address(&self, peer: RaftId, address: &str) {
        self.ensure_peer(peer, address, &PERSISTENT_STREAMS);
    }

    /// Like [`set_address`](Self::set_address), but keeps only an RPC connection, and sends no pings on it.
    /// A client agent uses it for its server, whose failure it detects through its own heartbeats.
    pub fn set_rpc_only_address(&self, peer: RaftId, address: &str) {
        self.ensure_peer(peer, address, &[StreamKind::Rpc]);
    }

    fn ensure_peer(&self, peer: RaftId, address: &str, stream_kinds: &[StreamKind]) {
        let mut peers = self.0.peers.write();
        if let Some(existing) = peers.get(&peer) {
            existing.set_address(address);
            return;
        }
        let local = &self.0.local;
        let is_pinged = stream_kinds == PERSISTENT_STREAMS;
        let new = Arc::new(Peer::new(peer, address, is_pinged, &local.limits));
        for stream_kind in stream_kinds {
            self.0
                .spawn(maintain_stream(Arc::clone(local), Arc::clone(&new), *stream_kind));
        }
        peers.insert(peer, new);
        self.0.peer_added.notify_waiters();
    }

    /// Forgets `peer` and closes the outbound connections to it. Inbound connections from the peer stay open.
    pub fn remove(&self, peer: RaftId) {
        if let Some(peer) = self.0.peers.write().remove(&peer) {
            peer.remove();
        }
    }

    /// Returns the connection health of every peer.
    pub fn health(&self) -> Vec<(RaftId, PeerHealth)> {
        let peers = self.0.peers.read();
        peers
            .iter()
            .map(|(id, peer)| (*id, peer.health.health()))
            .collect()
    }

    /// Returns the connection health of `peer`, or `None` if the peer is unknown.
    pub fn health_of(&self, peer: RaftId) -> Option<PeerHealth> {
        self.0.peer(peer).map(|peer| peer.health.health())
    }

    /// Returns the use of [`Limits::pending_handshakes_max`](crate::Limits::pending_handshakes_max).
    pub fn pending_handshakes(&self) -> ConnectionUsage {
        let (open, refused) = self.0.incoming.handshakes();
        let limits = &self.0.local.limits;
        let limit = limits.pending_handshakes_max + limits.connections.agents();
        ConnectionUsage { open, limit, refused }
    }

    /// Returns the outbound traffic statistics of every peer.
    pub fn traffic(&self) -> Vec<(RaftId, PeerTraffic)> {
        let peers = self.0.peers.read();
        let traffic_of = |peer: &Peer| PeerTraffic {
            sent: peer.send_stats.queued.load(Ordering::Relaxed),
            dropped_full: peer.send_stats.dropped_full.load(Ordering::Relaxed),
            dropped_unreachable: peer.send_stats.dropped_unreachable.load(Ordering::Relaxed),
            urgent: peer.urgent.depth(),
            append: peer.append.depth(),
            rpcs: peer.rpc_client.send_queue.depth(),
        };
        peers.iter().map(|(id, peer)| (*id, traffic_of(peer))).collect()
    }

    /// Queues a Raft message without blocking.
    ///
    /// `urgent` messages, which should be small, use a separate connection and can overtake the others.
    /// Messages on the same connection stay in order.
    ///
    /// # Errors
    ///
    /// Returns [`RaftSendError`] if the message was dropped. A queued message may still be lost later.
    pub fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), RaftSendError> {
        if message.len() > self.0.local.limits.raft_message_max_bytes {
            return Err(RaftSendError::TooLarge);
        }
        let peers = self.0.peers.read();
        let peer = peers.get(&to).ok_or(RaftSendError::UnknownPeer)?;
        let send_queue = if urgent { &peer.urgent } else { &peer.append };
        let (counter, outcome) = match send_queue.send(message) {
            Ok(()) => (&peer.send_stats.queued, Ok(())),
            Err(PushError::Closed) => (
                &peer.send_stats.dropped_unreachable,
                Err(RaftSendError::Unreachable),
            ),
            Err(PushError::Full) => (&peer.send_stats.dropped_full, Err(RaftSendError::QueueFull)),
        };
        counter.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    /// Sends an RPC to a peer and returns the response. The [`Handler`]s on both sides define the meaning of
    /// `kind` and `body`.
    ///
    /// The peer receives the deadline with the request, and a cancellation if the future is dropped.
    /// Deadlines are accurate to about 25 ms.
    ///
    /// # Errors
    ///
    /// Returns [`RpcError::NotSent`] if the request had no effect and is safe to retry, and
    /// [`RpcError::OutcomeUnknown`] otherwise. Fails immediately while the peer is unreachable.
    pub async fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, RpcError> {
        let peer = self.0.peer(to).ok_or(NotSentReason::UnknownPeer)?;
        peer.rpc_client
            .call(kind, body, deadline.into(), || peer.unavailable_reason())
            .await
    }

    /// Sends a one-shot RPC to the server at `address` (`host:port`) over a new connection, and returns that
    /// server's identity and response. Works even if either side has not joined a cluster.
    ///
    /// The handshake takes several round trips. Once the server has sent its first bytes, `deadline` is therefore
    /// extended in proportion to the time that this took.
    ///
    /// # Errors
    ///
    /// Fails like [`call`](Self::call). Returns [`NotSentReason::SelfConnection`] if the address belongs to
    /// this server.
    pub async fn call_address(
        &self,
        address: &str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Result<(RemotePeer, Bytes), RpcError> {
        self.call_one_shot(StreamKind::OneShotRpc, address, kind, body, deadline)
            .await
    }

    /// Returns the cluster ID of the server at `address`, even if it differs from this node's. Returns `None` if
    /// the handshake fails or that server has not joined a cluster.
    pub async fn cluster_at(&self, address: &str, deadline: Instant) -> Option<ClusterId> {
        let unjoined = self.unjoined();
        let dial = |stream_kind| dial_one_shot(&unjoined.0.local, address, stream_kind, deadline);
        let mut dialed = dial(StreamKind::OneShotRpc).await;
        // Another cluster does not accept a certificate that this one has issued.
        if dialed.is_err() && self.certificates().policy().auto_encrypt {
            dialed = dial(StreamKind::Enrollment).await;
        }
        dialed.ok()?.1.cluster
    }

    /// Returns a transport with the same identity and credentials that belongs to no cluster. Every cluster accepts its
    /// one-shot RPCs.
    #[must_use]
    pub fn unjoined(&self) -> Self {
        let local = &self.0.local;
        Self::from_local(LocalPeer {
            identity: local.identity.clone(),
            process_id: local.process_id,
            cluster: RwLock::new(None),
            security: local.security.clone(),
            limits: local.limits.clone(),
            handler: Arc::clone(&local.handler),
        })
    }

    /// Like [`call_address`](Self::call_address), but presents no certificate. The server grants the role
    /// [`Role::Enrollee`](crate::Role::Enrollee) if it issues certificates through `auto_encrypt`.
    pub async fn call_as_enrollee(
        &self,
        address: &str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, RpcError> {
        let called = self.call_one_shot(StreamKind::Enrollment, address, kind, body, deadline);
        Ok(called.await?.1)
    }

    async fn call_one_shot(
        &self,
        stream_kind: StreamKind,
        address: &str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Result<(RemotePeer, Bytes), RpcError> {
        let local = &self.0.local;
        let (stream, remote, deadline) = dial_one_shot(local, address, stream_kind, deadline).await?;
        let client = rpc::RpcClient::new(&local.limits);
        let health = Arc::new(HealthTracker::new());
        let response = {
            let call = client.call(kind, body, deadline.into(), || {
                NotSentReason::Unreachable(String::new())
            });
            let drive = rpc::drive(stream, &client, &health, &local.limits, false);
            tokio::pin!(call, drive);
            tokio::select! {
                response = &mut call => response,
                _ = &mut drive => {
                    // The connection has closed, and `rpc::drive` has completed every RPC that it dequeued.
                    // An RPC that is still queued was never sent, so fail it as not sent.
                    let reason = NotSentReason::Unreachable("the connection to the peer closed before the request was written".to_owned());
                    for command in client.send_queue.close() {
                        command.fail(reason.clone());
                    }
                    call.await
                }
            }
        };
        response.map(|response| (remote, response))
    }

    /// Opens a bulk stream to a peer over a dedicated connection. The peer's [`Handler::on_bulk_stream`]
    /// receives `kind` and `header`.
    ///
    /// # Errors
    ///
    /// Returns an error if the peer is unknown or unreachable, the handshake is rejected, or `header` is too
    /// large.
    pub async fn open_bulk_stream(
        &self,
        to: RaftId,
        kind: u16,
        header: &[u8],
    ) -> Result<BulkStream, NotSentReason> {
        let address = self.address_of(to).ok_or(NotSentReason::UnknownPeer)?;
        self.open_bulk_stream_at(&address, to, kind, header).await
    }

    /// Like [`open_bulk_stream`](Self::open_bulk_stream), for the server `to` at `address` (`host:port`), which need not be
    /// a known peer.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable, the handshake is rejected, or `header` is too large.
    pub async fn open_bulk_stream_at(
        &self,
        address: &str,
        to: RaftId,
        kind: u16,
        header: &[u8],
    ) -> Result<BulkStream, NotSentReason> {
        if header.len() > BULK_HEADER_MAX_BYTES {
            return Err(NotSentReason::TooLarge {
                len_bytes: header.len(),
                max_bytes: BULK_HEADER_MAX_BYTES,
            });
        }
        let (stream, _) = dial(&self.0.local, address, StreamKind::Bulk, Some(to)).await?;
        let opened = bulk_stream::open(stream, kind, header).await;
        opened.map_err(|error| HandshakeError::from(error).into())
    }

    /// Opens a connection for RPCs to the server of another datacenter at `address` (`host:port`). Both sides pass the other to
    /// [`Handler::admit`], with the role [`Role::ForeignServer`](crate::Role::ForeignServer).
    ///
    /// # Errors
    ///
    /// Returns [`NotSentReason::Timeout`] if the server is silent, [`NotSentReason::SelfConnection`] if it belongs to this
    /// cluster, and another error if the connection or the handshake is refused.
    pub async fn connect_wan(&self, address: &str) -> Result<WanConnection, NotSentReason> {
        let (stream, remote) = wan::dial(&self.0.local, address, StreamKind::WanRpc).await?;
        Ok(WanConnection::start(&self.0, stream, remote))
    }

    /// Opens a bulk stream without a header to the server of another datacenter at `address` (`host:port`).
    ///
    /// # Errors
    ///
    /// Fails like [`connect_wan`](Self::connect_wan).
    pub async fn open_wan_stream(
        &self,
        address: &str,
        kind: u16,
    ) -> Result<(RemotePeer, BulkStream), NotSentReason> {
        let (stream, remote) = wan::dial(&self.0.local, address, StreamKind::WanBulk).await?;
        let opened = bulk_stream::open(stream, kind, &[]).await;
        Ok((remote, opened.map_err(HandshakeError::from)?))
    }

    /// Shuts the transport down gracefully and waits until all connections are closed.
    ///
    /// Inbound RPCs in progress get up to [`Limits::drain_timeout`](crate::Limits::drain_timeout) to
    /// complete. Later RPCs are not processed, and their callers are notified of that. Pending outbound RPCs
    /// fail with an error.
    pub async fn stop(&self) {
        self.0.closing.cancel();
        self.0.rpc_connections.close();
        // RPCs that are still running after the timeout are aborted.
        let _ = tokio::time::timeout(self.0.local.limits.drain_timeout, self.0.rpc_connections.wait()).await;
        self.0.stop.cancel();
        for (_, peer) in self.0.peers.write().drain() {
            peer.remove();
        }
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }
}
