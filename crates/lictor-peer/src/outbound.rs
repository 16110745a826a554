//! Outbound connections. Each stream to each peer has one task that keeps it connected.
//!
//! A send queue is open while its stream is connected, and also until the first connection attempt fails.
//! After a disconnect, sends fail immediately until the stream reconnects, so that stale messages are not
//! delivered late.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::RaftId;
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::config::{Limits, RemotePeer};
use crate::error::{HandshakeError, NotSentReason};
use crate::handshake::{LocalPeer, StreamKind, dial, dial_with_progress};
use crate::health::HealthTracker;
use crate::send_queue::SendQueue;
use crate::tcp_tls_stream::{CloseReason, Stream};
use crate::{raft_stream, rpc};

/// The streams that are kept connected to each peer.
pub(crate) const PERSISTENT_STREAMS: [StreamKind; 3] =
    [StreamKind::Urgent, StreamKind::Append, StreamKind::Rpc];
/// The round trips that a one-shot RPC needs after the preamble: TLS, the hello, the request, and the server's own
/// round trip to the leader or a quorum.
const ONE_SHOT_ROUND_TRIPS: u32 = 4;

/// The send queues and connection state for one remote server.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) raft_id: RaftId,
    target: watch::Sender<DialTarget>,
    /// The IP address of the last connection to or from the peer.
    pub(crate) source_ip: Mutex<Option<IpAddr>>,
    /// Whether the RPC connection is tested with pings.
    is_pinged: bool,
    pub(crate) urgent: SendQueue<Bytes>,
    pub(crate) append: SendQueue<Bytes>,
    pub(crate) rpc_client: rpc::RpcClient,
    pub(crate) health: Arc<HealthTracker>,
    pub(crate) send_stats: SendStats,
    /// Signals that end a stream's reconnect backoff early, one for each of [`PERSISTENT_STREAMS`].
    retry: [Notify; PERSISTENT_STREAMS.len()],
    /// The latest connection error. Cleared when the RPC stream connects.
    last_error: Mutex<Option<NotSentReason>>,
}

/// Counts the Raft messages submitted for a peer, by outcome.
#[derive(Debug, Default)]
pub(crate) struct SendStats {
    pub(crate) queued: AtomicU64,
    pub(crate) dropped_full: AtomicU64,
    pub(crate) dropped_unreachable: AtomicU64,
}

/// The address that a peer's streams connect to. Any change of this value closes the existing connections.
#[derive(Debug, Clone)]
struct DialTarget {
    address: Arc<str>,
    /// Incremented when the RPC connection is lost, to make the other streams reconnect too.
    disconnects: u64,
    removed: bool,
}

impl Peer {
    pub(crate) fn new(raft_id: RaftId, address: &str, is_pinged: bool, limits: &Limits) -> Self {
        let target = DialTarget {
            address: address.into(),
            disconnects: 0,
            removed: false,
        };
        let queue = || SendQueue::new(limits.raft_queue_max_len, limits.raft_queue_max_bytes);
        Self {
            raft_id,
            target: watch::Sender::new(target),
            source_ip: Mutex::new(None),
            is_pinged,
            urgent: queue(),
            append: queue(),
            rpc_client: rpc::RpcClient::new(limits),
            health: Arc::new(HealthTracker::new()),
            send_stats: SendStats::default(),
            retry: Default::default(),
            last_error: Mutex::new(None),
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        Arc::clone(&self.target.borrow().address)
    }

    /// Reconnects all streams to `address`, if it differs from the current address.
    pub(crate) fn set_address(&self, address: &str) {
        self.target.send_if_modified(|target| {
            let changed = *target.address != *address;
            if changed {
                target.address = address.into();
            }
            changed
        });
    }

    /// Stops all streams to this peer.
    pub(crate) fn remove(&self) {
        self.target.send_modify(|target| target.removed = true);
    }

    /// Skips the reconnect backoff, for example because the peer has just connected to this server.
    pub(crate) fn retry_now(&self) {
        self.retry.iter().for_each(Notify::notify_one);
    }

    /// Returns the reason why RPCs cannot currently be sent.
    pub(crate) fn unavailable_reason(&self) -> NotSentReason {
        if self.target.borrow().removed {
            return NotSentReason::UnknownPeer;
        }
        let last_error = self.last_error.lock().clone();
        last_error.unwrap_or_else(|| NotSentReason::Unreachable("not connected to the peer".to_owned()))
    }

    fn open(&self, stream_kind: StreamKind) {
        match stream_kind {
            StreamKind::Urgent => self.urgent.open(),
            StreamKind::Append => self.append.open(),
            _ => self.rpc_client.send_queue.open(),
        }
    }
}

/// Keeps one stream to a peer connected until the peer is removed.
pub(crate) async fn maintain_stream(local: Arc<LocalPeer>, peer: Arc<Peer>, stream_kind: StreamKind) {
    let mut target = peer.target.subscribe();
    let mut backoff = Backoff::new(local.limits.backoff);
    let retry = PERSISTENT_STREAMS
        .iter()
        .position(|candidate| *candidate == stream_kind)
        .map_or(&peer.retry[0], |index| &peer.retry[index]);
    let mut last_address = peer.address();
    loop {
        let DialTarget { address, removed, .. } = target.borrow_and_update().clone();
        if removed {
            break;
        }
        if address != last_address {
            backoff.reset();
            peer.open(stream_kind);
            last_address = Arc::clone(&address);
        }
        let ended = tokio::select! {
            ended = connect_once(&local, &peer, stream_kind, &address, &mut backoff) => ended,
            // Drop the connection when the dial target changes. `changed` cannot return an error, because
            // `peer` keeps the watch sender alive.
            _ = target.changed() => None,
        };
        backoff.reset_if_stable();
        if ended == Some(CloseReason::KeyChanged) {
            // The stream reconnects only because a cluster key changed. Leave its send queue open, so that new
            // messages wait for the next connection.
            continue;
        }
        close(&local, &peer, stream_kind);
        let latest = target.borrow_and_update().clone();
        if !latest.removed && latest.address == address {
            tokio::select! {
                () = sleep(backoff.next()) => {}
                () = retry.notified() => {}
                _ = target.changed() => {}
            }
        }
    }
}

/// Dials once and drives the connection until it closes. Returns the close reason, or `None` if dialing
/// failed.
async fn connect_once(
    local: &LocalPeer,
    peer: &Peer,
    stream_kind: StreamKind,
    address: &str,
    backoff: &mut Backoff,
) -> Option<CloseReason> {
    match dial_peer(local, peer, stream_kind, address).await {
        Ok((stream, remote)) => {
            peer.open(stream_kind);
            backoff.connected_at = Some(Instant::now());
            Some(drive_connection(local, peer, stream_kind, stream, &remote).await)
        }
        Err(error) => {
            if !peer.is_pinged {
                // Thousands of client agents may be dialing this server, and each has others to turn to.
                backoff.next = backoff.max;
            }
            let text = error.to_string();
            let reason = NotSentReason::from(error);
            // Log each distinct error once, not once per stream and attempt.
            let previous = peer.last_error.lock().replace(reason.clone());
            if previous != Some(reason) {
                warn!(raft_id = peer.raft_id.0, address, error = %text, "failed to connect to peer; will retry");
            }
            None
        }
    }
}

/// Dials the peer. For the RPC stream, also times out queued RPCs while the dial is in progress.
async fn dial_peer(
    local: &LocalPeer,
    peer: &Peer,
    stream_kind: StreamKind,
    address: &str,
) -> Result<(Stream, RemotePeer), HandshakeError> {
    let dialing = dial(local, address, stream_kind, Some(peer.raft_id));
    if stream_kind != StreamKind::Rpc {
        return dialing.await;
    }
    tokio::pin!(dialing);
    loop {
        tokio::select! {
            done = &mut dialing => return done,
            () = sleep(rpc::SWEEP_INTERVAL) => rpc::expire(&peer.rpc_client.send_queue, Instant::now()),
        }
    }
}

/// Opens the connection for a one-shot RPC. Also returns `deadline`, extended for the latency of the link. A server
/// that does not respond at all still times out at the original deadline.
pub(crate) async fn dial_one_shot(
    local: &LocalPeer,
    address: &str,
    stream_kind: StreamKind,
    mut deadline: std::time::Instant,
) -> Result<(Stream, RemotePeer, std::time::Instant), NotSentReason> {
    let (started, responded) = (Instant::now(), Notify::new());
    let dialing = dial_with_progress(local, address, stream_kind, None, &responded);
    tokio::pin!(dialing);
    loop {
        tokio::select! {
            biased;
            dialed = &mut dialing => {
                let (stream, remote) = dialed?;
                return Ok((stream, remote, deadline));
            }
            () = responded.notified() => deadline += started.elapsed() * ONE_SHOT_ROUND_TRIPS,
            () = tokio::time::sleep_until(deadline.into()) => return Err(NotSentReason::Timeout),
        }
    }
}

async fn drive_connection(
    local: &LocalPeer,
    peer: &Peer,
    stream_kind: StreamKind,
    stream: Stream,
    remote: &RemotePeer,
) -> CloseReason {
    if stream_kind == StreamKind::Rpc {
        *peer.last_error.lock() = None;
        *peer.source_ip.lock() = Some(remote.socket.ip());
        peer.health.set_connected(true);
        info!(peer = %remote.identity.name, address = %remote.socket, raft_id = peer.raft_id.0, "connected to peer");
        let ended = rpc::drive(
            stream,
            &peer.rpc_client,
            &peer.health,
            &local.limits,
            peer.is_pinged,
        )
        .await;
        let CloseReason::Lost(reason) = &ended else {
            return ended;
        };
        peer.health.set_connected(false);
        warn!(peer = %remote.identity.name, address = %remote.socket, raft_id = peer.raft_id.0, error = %reason, "lost connection to peer; will reconnect");
        *peer.last_error.lock() = Some(NotSentReason::Unreachable(reason.clone()));
        // If the RPC connection is dead, the Raft connections are too, even if their sockets have not
        // reported it yet.
        peer.target.send_modify(|target| target.disconnects += 1);
        return ended;
    }
    local.handler.on_connected(peer.raft_id);
    let outbox = if stream_kind == StreamKind::Urgent {
        &peer.urgent
    } else {
        &peer.append
    };
    let ended = raft_stream::drive(stream, outbox).await;
    debug!(peer = %remote.identity.name, address = %remote.socket, raft_id = peer.raft_id.0, ?stream_kind, reason = ?ended, "outbound Raft stream closed");
    ended
}

/// Closes a stream's send queue: fails all queued items, and rejects new ones until the stream reconnects.
fn close(local: &LocalPeer, peer: &Peer, stream_kind: StreamKind) {
    if stream_kind == StreamKind::Rpc {
        peer.health.set_connected(false);
        let reason = peer.unavailable_reason();
        for command in peer.rpc_client.send_queue.close() {
            command.fail(reason.clone());
        }
        return;
    }
    let outbox = if stream_kind == StreamKind::Urgent {
        &peer.urgent
    } else {
        &peer.append
    };
    if !outbox.close().is_empty() {
        local.handler.on_unreachable(peer.raft_id);
    }
}

/// Capped exponential backoff. Jitter shortens each delay by up to half, so that servers do not retry in
/// lockstep.
#[derive(Debug)]
struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
    /// When the current connection was established.
    connected_at: Option<Instant>,
}

impl Backoff {
    fn new((initial, max): (Duration, Duration)) -> Self {
        Self {
            initial,
            max,
            next: initial,
            connected_at: None,
        }
    }

    fn next(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        delay.mul_f64(rand::rng().random_range(0.5..=1.0))
    }

    fn reset(&mut self) {
        self.next = self.initial;
    }

    /// Call this when an attempt has ended. Only a stable connection resets the delay, so that a flapping peer is not
    /// redialed in a tight loop.
    fn reset_if_stable(&mut self) {
        if self.connected_at.take().is_some_and(|at| at.elapsed() > self.max) {
            self.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new((ms(10), ms(50)));

        for max in [10, 20, 40, 50, 50] {
            let delay = backoff.next();
            assert!(delay <= ms(max) && delay >= ms(max) / 2, "{delay:?}");
        }
        backoff.reset();
        assert!(backoff.next() <= ms(10));
    }
}
