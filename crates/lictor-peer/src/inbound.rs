//! Accepts inbound connections: enforces connection limits, runs the handshake, and dispatches each
//! connection by its stream kind.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_proto::RaftId;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::config::{Limits, RemotePeer, Role};
use crate::error::HandshakeError;
use crate::handshake::{StreamKind, accept};
use crate::peers::Shared;
use crate::tcp_tls_stream::Stream;
use crate::{bulk_stream, raft_stream, rpc};

/// Maximum lifetime of a connection that carries a one-shot RPC.
const ONE_SHOT_RPC_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a request for a certificate, and of its response, which includes the server's CA file.
const ENROLLMENT_MAX_BYTES: usize = 512 << 10;
/// Minimum interval between identical warnings about the same IP address.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of recent warnings remembered for deduplication.
const RECENT_WARNINGS_MAX: usize = 64;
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
    total: usize,
    handshakes: usize,
    handshakes_by_ip: HashMap<IpAddr, usize>,
    bulk_streams_by_peer: HashMap<PeerKey, usize>,
    /// Total number of peer streams registered so far. Used to assign each a unique ID.
    last_stream_id: u64,
}

/// A permit that counts against one of the inbound connection limits until it is dropped.
struct ConnectionPermit<'a> {
    incoming: &'a InboundConnections,
    kind: LimitKind,
}

#[derive(Clone, Copy)]
enum LimitKind {
    Total,
    Handshake(IpAddr),
    Bulk(PeerKey),
}

impl InboundConnections {
    /// Acquires a permit, or returns `None` if the limit for `kind` is reached.
    fn try_acquire(&self, kind: LimitKind, limits: &Limits) -> Option<ConnectionPermit<'_>> {
        let mut counts = self.counts.lock();
        match kind {
            LimitKind::Total => counts.total = increment_if_below(counts.total, limits.connections_max)?,
            LimitKind::Handshake(from) => {
                let pending_total = increment_if_below(counts.handshakes, limits.pending_handshakes_max)?;
                let count = counts.handshakes_by_ip.get(&from).copied().unwrap_or(0);
                let count = increment_if_below(count, limits.pending_handshakes_max_per_ip)?;
                counts.handshakes_by_ip.insert(from, count);
                counts.handshakes = pending_total;
            }
            LimitKind::Bulk(from) => {
                let count = counts.bulk_streams_by_peer.get(&from).copied().unwrap_or(0);
                let count = increment_if_below(count, limits.bulk_streams_max)?;
                counts.bulk_streams_by_peer.insert(from, count);
            }
        }
        Some(ConnectionPermit { incoming: self, kind })
    }

    /// Returns `true` if a rejected connection should be logged as a warning, and remembers it. Returns
    /// `false` if the same reason was recently logged for this IP address.
    fn should_warn(&self, from: IpAddr, text: &str) -> bool {
        let mut recent = self.recent_warnings.lock();
        let now = Instant::now();
        recent.retain(|(_, _, logged_at)| now.duration_since(*logged_at) < WARNING_REPEAT_INTERVAL);
        if recent
            .iter()
            .any(|(address, reason, _)| *address == from && reason == text)
        {
            return false;
        }
        if recent.len() >= RECENT_WARNINGS_MAX {
            recent.pop_front();
        }
        recent.push_back((from, text.to_owned(), now));
        true
    }
}

fn increment_if_below(count: usize, max: usize) -> Option<usize> {
    (count < max).then_some(count + 1)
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
            LimitKind::Total => counts.total -= 1,
            LimitKind::Handshake(from) => {
                counts.handshakes -= 1;
                decrement(&mut counts.handshakes_by_ip, &from);
            }
            LimitKind::Bulk(from) => decrement(&mut counts.bulk_streams_by_peer, &from),
        }
    }
}

/// Accepts connections until the transport stops.
pub(crate) async fn listen(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((socket, from)) => {
                let connection = handle_connection(Arc::clone(&shared), socket, from);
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

async fn handle_connection(shared: Arc<Shared>, socket: TcpStream, from: SocketAddr) {
    let (local, incoming) = (&shared.local, &shared.incoming);
    let limits = &local.limits;
    let (Some(_permit), Some(handshake_permit)) = (
        incoming.try_acquire(LimitKind::Total, limits),
        incoming.try_acquire(LimitKind::Handshake(from.ip()), limits),
    ) else {
        log_rejection(incoming, from, "too many inbound connections");
        return;
    };
    let accepted = timeout(limits.handshake_timeout, accept(local, socket, from)).await;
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
            drop(handshake_permit);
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
    if stream_kind == StreamKind::Bulk {
        return serve_bulk(shared, stream, &remote).await;
    }
    // A client agent that presents a server's Raft ID does not update the last-contact time of that server.
    let peer = shared.peer(from).filter(|_| remote.role == Role::Server);
    if let Some(peer) = &peer {
        peer.retry_now();
    }
    let record_contact = || {
        if let Some(peer) = &peer {
            peer.health.record_contact();
        }
    };
    let handler = &*local.handler;
    let _rpc_guard = matches!(stream_kind, StreamKind::OneShotRpc | StreamKind::Rpc)
        .then(|| shared.rpc_connections.token());
    if stream_kind == StreamKind::OneShotRpc {
        // This is no contact with the peer: the caller may be a copy of it.
        // Ignore a timeout: the connection is then closed, which fails the RPC on the calling server.
        let _ = timeout(
            ONE_SHOT_RPC_TIMEOUT,
            rpc::serve(stream, handler, &remote, &local.limits, || {}, &shared.closing),
        )
        .await;
        return;
    }

    let registration = StreamRegistration::new(&shared.incoming, ((remote.role, from), stream_kind));
    let served = async {
        if stream_kind == StreamKind::Rpc {
            return rpc::serve(
                stream,
                handler,
                &remote,
                &local.limits,
                record_contact,
                &shared.closing,
            )
            .await;
        }
        let on_message = |message| {
            record_contact();
            handler.on_raft_message(from, message);
        };
        raft_stream::receive(stream, &local.limits, on_message).await
    };
    let reason = registration.replaced.run_until_cancelled(served).await;
    if reason.is_some() && stream_kind == StreamKind::Rpc && !shared.closing.is_cancelled() {
        handler.on_disconnected(&remote);
    }
    let reason = reason.map_or_else(
        || "the connection was replaced by a newer connection from the same peer".to_owned(),
        |error| error.to_string(),
    );
    debug!(peer = %remote.identity.name, address = %remote.socket, raft_id = from.0, ?stream_kind, reason = %reason, "inbound peer connection closed");
}

/// Passes a bulk stream to the handler, unless the peer already has too many open.
async fn serve_bulk(shared: &Shared, stream: Stream, remote: &Arc<RemotePeer>) {
    let (local, from) = (&shared.local, (remote.role, remote.identity.raft_id));
    let Some(_permit) = shared.incoming.try_acquire(LimitKind::Bulk(from), &local.limits) else {
        log_rejection(
            &shared.incoming,
            remote.socket,
            "too many concurrent bulk streams from this peer",
        );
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
