//! Accepts inbound connections: enforces connection limits, runs the handshake, and dispatches each
//! connection by its stream kind.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::config::{Limits, RemotePeer, Role};
use crate::connection_budget::{ConnectionClass, ConnectionSlot};
use crate::error::HandshakeError;
use crate::handshake::{Port, StreamKind, accept};
use crate::outbound::Peer;
use crate::peers::Shared;
use crate::tcp_tls_stream::Stream;
use crate::{bulk_stream, raft_stream, rpc};

/// Maximum lifetime of a connection that carries a one-shot RPC.
const ONE_SHOT_RPC_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a request for a certificate, and of its response, which includes the server's CA file.
const ENROLLMENT_MAX_BYTES: usize = 512 << 10;
/// Minimum interval between identical warnings about the same IP address.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of warnings in that interval. Thousands of client agents may be refused at once.
const RECENT_WARNINGS_MAX: usize = 64;
/// Maximum number of connections that wait to be accepted. Linux caps it at `net.core.somaxconn`, by default 4,096.
const ACCEPT_BACKLOG: u32 = 65_535;
/// Delay before retrying a failed `accept`. The most likely cause is file descriptor exhaustion.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Identifies a peer. A peer chooses its Raft ID itself, so the role keeps a client agent from replacing a
/// server's connections or using up its permits.
type PeerKey = (Role, RaftId);

/// Bookkeeping for inbound connections, shared by all connection tasks.
#[derive(Debug, Default)]
pub(crate) struct InboundConnections {
    counts: Mutex<ConnectionCounts>,
    /// The current connection for each peer and stream kind. A newer connection cancels and replaces it.
    streams: Mutex<HashMap<(PeerKey, StreamKind), (u64, CancellationToken)>>,
    recent_warnings: Mutex<VecDeque<(IpAddr, String, Instant)>>,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    handshakes: usize,
    refused_handshakes: u64,
    handshakes_by_ip: HashMap<IpAddr, usize>,
    bulk_streams_by_peer: HashMap<PeerKey, usize>,
    /// Total number of peer streams registered so far. Used to assign each a unique ID.
    last_stream_id: u64,
}

/// A permit that counts against one of the inbound connection limits until it is dropped.
struct ConnectionPermit<'a> {
    incoming: &'a InboundConnections,
    kind: LimitKind,
    _slot: Option<ConnectionSlot>,
}

#[derive(Clone, Copy)]
enum LimitKind {
    Handshake(IpAddr),
    Bulk(PeerKey),
}

impl InboundConnections {
    /// Returns the number of pending handshakes, and of the connections that were refused for exceeding their limit.
    pub(crate) fn handshakes(&self) -> (usize, u64) {
        let counts = self.counts.lock();
        (counts.handshakes, counts.refused_handshakes)
    }

    /// Admits a handshake, or returns `None` if there are too many. `is_member` tells whether `from` is the address of
    /// another server.
    fn admit_handshake(
        &self,
        from: IpAddr,
        limits: &Limits,
        is_member: impl FnOnce() -> bool,
    ) -> Option<ConnectionPermit<'_>> {
        let mut counts = self.counts.lock();
        let from_there = counts.handshakes_by_ip.get(&from).copied().unwrap_or(0);
        let excess = |count: usize, max| (count + 1).saturating_sub(max);
        let mut total_excess = excess(counts.handshakes, limits.pending_handshakes_max);
        if total_excess > 0 && is_member() {
            total_excess = 0;
        }
        let excess = total_excess.max(excess(from_there, limits.pending_handshakes_max_per_ip));
        let budget = &limits.connections;
        let slot =
            (excess > 0 && excess <= budget.agents()).then(|| budget.try_admit(ConnectionClass::Heartbeat));
        let slot = slot.flatten();
        if excess > 0 && slot.is_none() {
            counts.refused_handshakes += 1;
            return None;
        }
        counts.handshakes_by_ip.insert(from, from_there + 1);
        counts.handshakes += 1;
        let kind = LimitKind::Handshake(from);
        Some(ConnectionPermit {
            incoming: self,
            kind,
            _slot: slot,
        })
    }

    /// Admits a bulk stream, and returns whether it is the peer's only one. Returns `None` if the peer has too many.
    fn admit_bulk_stream(&self, from: PeerKey, limits: &Limits) -> Option<(ConnectionPermit<'_>, bool)> {
        let mut counts = self.counts.lock();
        let count = counts.bulk_streams_by_peer.get(&from).copied().unwrap_or(0);
        if count >= limits.bulk_streams_max {
            return None;
        }
        counts.bulk_streams_by_peer.insert(from, count + 1);
        let kind = LimitKind::Bulk(from);
        Some((
            ConnectionPermit {
                incoming: self,
                kind,
                _slot: None,
            },
            count == 0,
        ))
    }

    /// Returns `true` if a rejected connection should be logged as a warning, and remembers it. Returns
    /// `false` if the same reason was recently logged for this IP address, or if there were too many warnings.
    fn should_warn(&self, from: IpAddr, text: &str) -> bool {
        let mut recent = self.recent_warnings.lock();
        let now = Instant::now();
        recent.retain(|(_, _, logged_at)| now.duration_since(*logged_at) < WARNING_REPEAT_INTERVAL);
        let is_repeated = |(address, reason, _): &(_, String, _)| *address == from && reason == text;
        if recent.len() >= RECENT_WARNINGS_MAX || recent.iter().any(is_repeated) {
            return false;
        }
        recent.push_back((from, text.to_owned(), now));
        true
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        fn decrement<K: std::hash::Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K) {
            if let Some(count) = counts.get_mut(key) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(key);
                }
            }
        }
        let mut counts = self.incoming.counts.lock();
        match self.kind {
            LimitKind::Handshake(from) => {
                counts.handshakes -= 1;
                decrement(&mut counts.handshakes_by_ip, &from);
            }
            LimitKind::Bulk(from) => decrement(&mut counts.bulk_streams_by_peer, &from),
        }
    }
}

/// Listens on `address` like [`TcpListener::bind`], but lets thousands of connections wait to be accepted instead of 128.
/// The kernel drops any further attempt, and its client repeats it only after a second.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(ACCEPT_BACKLOG)
}

/// Accepts connections until the transport stops.
pub(crate) async fn listen(shared: Arc<Shared>, listener: TcpListener, port: Port) {
    loop {
        match listener.accept().await {
            Ok((socket, from)) => {
                let connection = handle_connection(Arc::clone(&shared), socket, from, port);
                shared.spawn(connection);
            }
            // The remote side aborted the connection before it was accepted.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                warn!(%error, "failed to accept connection on the server RPC port; will retry");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn handle_connection(shared: Arc<Shared>, socket: TcpStream, from: SocketAddr, port: Port) {
    let (local, incoming) = (&shared.local, &shared.incoming);
    let limits = &local.limits;
    let is_member = || shared.has_peer_at(from.ip());
    let Some(handshake_permit) = incoming.admit_handshake(from.ip(), limits, is_member) else {
        log_rejection(incoming, from, "too many handshakes are in progress");
        return;
    };
    let accepted = timeout(limits.handshake_timeout, accept(local, socket, from, port)).await;
    match accepted.unwrap_or(Err(HandshakeError::Timeout)) {
        // The peer is not authenticated, so it stays within the limits of a handshake.
        Ok((stream, StreamKind::Enrollment, remote)) => {
            let limits = Limits {
                rpc_max_bytes: ENROLLMENT_MAX_BYTES,
                inflight_rpcs_max: 1,
                ..limits.clone()
            };
            let remote = Arc::new(remote);
            let served = rpc::serve(stream, &*local.handler, &remote, &limits, || {}, &shared.closing);
            // Ignore a timeout: the connection is then closed, which fails the RPC on the client agent.
            let _ = timeout(limits.handshake_timeout, served).await;
        }
        Ok((stream, stream_kind, remote)) => {
            // Without room, a one-shot RPC stays within the limits of a handshake. A client agent can thus still deliver
            // its heartbeats to a server that is full.
            let is_one_shot = stream_kind == StreamKind::OneShotRpc;
            let slot = is_one_shot.then(|| limits.connections.try_admit(ConnectionClass::Heartbeat));
            let _handshake_permit = matches!(slot, Some(None)).then_some(handshake_permit);
            let removed = stream.key_watch().removed;
            let served = serve(&shared, stream, stream_kind, Arc::new(remote));
            if removed.run_until_cancelled(served).await.is_none() {
                debug!(address = %from, "closed peer connection because its cluster key or CA was removed");
            }
        }
        // This server connected to itself. That is expected while it dials all configured addresses to
        // discover its peers, so it is not logged.
        Err(HandshakeError::SelfConnection) => {}
        Err(error) => log_rejection(incoming, from, &error.to_string()),
    }
}

fn log_rejection(incoming: &InboundConnections, from: SocketAddr, reason: &str) {
    if incoming.should_warn(from.ip(), reason) {
        warn!(address = %from, error = reason, "rejected inbound peer connection");
    } else {
        debug!(address = %from, error = reason, "rejected inbound peer connection");
    }
}

async fn serve(shared: &Shared, stream: Stream, stream_kind: StreamKind, remote: Arc<RemotePeer>) {
    let (local, from) = (&shared.local, remote.identity.raft_id);
    debug!(peer = %remote.identity.name, address = %remote.socket, raft_id = from.0, ?stream_kind, "accepted peer connection");
    // A client agent that presents a server's Raft ID does not update the last-contact time of that server.
    let peer = shared.peer(from).filter(|_| remote.role == Role::Server);
    match stream_kind {
        StreamKind::Bulk | StreamKind::WanBulk => {
            return serve_bulk(shared, stream, &remote, peer.is_some()).await;
        }
        StreamKind::WanRpc => return serve_wan_rpcs(shared, stream, &remote).await,
        _ => {}
    }
    let member = OnceLock::new();
    let attribute_to = |peer: Arc<Peer>| {
        *peer.source_ip.lock() = Some(remote.socket.ip());
        member.get_or_init(|| peer).retry_now();
    };
    if let Some(peer) = peer {
        attribute_to(peer);
    }
    let record_contact = || {
        if let Some(peer) = member.get() {
            peer.health.record_contact();
        }
    };
    let handler = &*local.handler;
    let _rpc_guard = matches!(stream_kind, StreamKind::OneShotRpc | StreamKind::Rpc)
        .then(|| shared.rpc_connections.token());
    if stream_kind == StreamKind::OneShotRpc {
        // This is no contact with the peer: the caller may be a clone of it. Ignore a timeout: the connection is then closed,
        // which fails the RPC on the calling server.
        let _ = timeout(
            ONE_SHOT_RPC_TIMEOUT,
            rpc::serve(stream, handler, &remote, &local.limits, || {}, &shared.closing),
        )
        .await;
        return;
    }

    let class = member.get().is_none().then_some(ConnectionClass::Heartbeat);
    let Ok(slot) = admit(shared, &remote, class) else {
        return;
    };
    // A server may connect before this one learns that it is a member. The connection is exempt from then on.
    let hold_slot = async {
        if slot.is_some() && remote.role == Role::Server {
            attribute_to(shared.wait_for_peer(from).await);
            drop(slot);
        }
        std::future::pending().await
    };
    let registration = StreamRegistration::new(&shared.incoming, ((remote.role, from), stream_kind));
    let served = receive(shared, stream, stream_kind, &remote, record_contact);
    let reason = tokio::select! {
        biased;
        reason = registration.replaced.run_until_cancelled(served) => reason,
        never = hold_slot => never,
    };
    if reason.is_some() && stream_kind == StreamKind::Rpc && !shared.closing.is_cancelled() {
        handler.on_disconnected(&remote);
    }
    let reason = reason.map_or_else(
        || "the connection was replaced by a newer connection from the same peer".to_owned(),
        |error| error.to_string(),
    );
    debug!(peer = %remote.identity.name, address = %remote.socket, raft_id = from.0, ?stream_kind, reason = %reason, "inbound peer connection closed");
}

/// Passes the RPCs or Raft messages of a persistent stream to the handler, until the stream closes.
async fn receive(
    shared: &Shared,
    stream: Stream,
    stream_kind: StreamKind,
    remote: &Arc<RemotePeer>,
    record_contact: impl Fn() + Send + Sync,
) -> io::Error {
    let (handler, limits) = (&*shared.local.handler, &shared.local.limits);
    if stream_kind == StreamKind::Rpc {
        return rpc::serve(stream, handler, remote, limits, record_contact, &shared.closing).await;
    }
    let on_message = |message| {
        record_contact();
        handler.on_raft_message(remote.identity.raft_id, message);
    };
    raft_stream::receive(stream, limits, on_message).await
}

/// The connection budget has no room for a connection.
struct NoRoom;

/// Counts a connection against the budget, unless it has no class because it comes from another server of the cluster.
fn admit(
    shared: &Shared,
    remote: &RemotePeer,
    class: Option<ConnectionClass>,
) -> Result<Option<ConnectionSlot>, NoRoom> {
    let Some(class) = class else { return Ok(None) };
    let slot = shared.local.limits.connections.try_admit(class);
    if slot.is_none() {
        let reason = "too many connections; raise this server's open file limit";
        log_rejection(&shared.incoming, remote.socket, reason);
    }
    slot.map(Some).ok_or(NoRoom)
}

/// Passes the RPCs of another datacenter's server to the handler. The connection counts against that server's limit on bulk
/// streams.
async fn serve_wan_rpcs(shared: &Shared, stream: Stream, remote: &Arc<RemotePeer>) {
    let (local, from) = (&shared.local, (remote.role, remote.identity.raft_id));
    let Some(_permit) = shared.incoming.admit_bulk_stream(from, &local.limits) else {
        return log_rejection(
            &shared.incoming,
            remote.socket,
            "too many connections from this peer",
        );
    };
    let Ok(_slot) = admit(shared, remote, Some(ConnectionClass::Api)) else {
        return;
    };
    let _rpc_guard = shared.rpc_connections.token();
    rpc::serve(
        stream,
        &*local.handler,
        remote,
        &local.limits,
        || {},
        &shared.closing,
    )
    .await;
}

/// Passes a bulk stream to the handler, unless the peer already has too many open.
async fn serve_bulk(shared: &Shared, stream: Stream, remote: &Arc<RemotePeer>, is_member: bool) {
    let (local, from) = (&shared.local, (remote.role, remote.identity.raft_id));
    let Some((_permit, is_first)) = shared.incoming.admit_bulk_stream(from, &local.limits) else {
        log_rejection(
            &shared.incoming,
            remote.socket,
            "too many concurrent bulk streams from this peer",
        );
        return;
    };
    // A first tunnel may use the connections that are reserved for this datacenter's client agents. Another datacenter's
    // servers must not take those.
    let class = if is_first && remote.role != Role::ForeignServer {
        ConnectionClass::FirstTunnel
    } else {
        ConnectionClass::Api
    };
    let Ok(_slot) = admit(shared, remote, (!is_member).then_some(class)) else {
        return;
    };
    if let Ok(Ok((kind, head, stream))) =
        timeout(local.limits.handshake_timeout, bulk_stream::accept(stream)).await
    {
        local.handler.on_bulk_stream(remote, kind, head, stream).await;
    }
}

/// Registers a connection as the only one for its peer and stream kind. Unregisters it on drop, unless a
/// newer connection has replaced it.
struct StreamRegistration<'a> {
    incoming: &'a InboundConnections,
    key: (PeerKey, StreamKind),
    id: u64,
    replaced: CancellationToken,
}

impl<'a> StreamRegistration<'a> {
    fn new(incoming: &'a InboundConnections, key: (PeerKey, StreamKind)) -> Self {
        let id = {
            let mut counts = incoming.counts.lock();
            counts.last_stream_id += 1;
            counts.last_stream_id
        };
        let replaced = CancellationToken::new();
        let older = incoming.streams.lock().insert(key, (id, replaced.clone()));
        if let Some((_, older)) = older {
            older.cancel();
        }
        Self {
            incoming,
            key,
            id,
            replaced,
        }
    }
}

impl Drop for StreamRegistration<'_> {
    fn drop(&mut self) {
        let mut streams = self.incoming.streams.lock();
        if streams.get(&self.key).is_some_and(|(id, _)| *id == self.id) {
            streams.remove(&self.key);
        }
    }
}
