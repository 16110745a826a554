//! The simulated peer transport of one server. It queues outgoing messages for the simulated network.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::{Link, address};
use lictor_node::{PeerTransport, SimMember};
use lictor_peer::{NotSentReason, RaftSendError, ResponseLost, RpcError};
use lictor_proto::RaftId;
use lictor_state::ValueLoader;
use lictor_state::snapshot::{LoadedSnapshot, SnapshotLoader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::values::{Reader, SimValueStore};
use crate::request::{Packet, PeerMessage, ProcessId, Route, Sender};

/// Maximum memory of the state in a Raft snapshot.
pub(super) const STATE_MAX_BYTES: u64 = 64 << 20;
/// Timeout for fetching a Raft snapshot.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Silence after which a connection counts as lost, as in the real transport.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The transport between one server and all its peers.
#[derive(Debug)]
pub(super) struct SimTransport(Mutex<TransportState>, Arc<SimValueStore>, pub(super) Arc<Sender>);

/// The lasting connection with one peer's process.
struct Stream {
    peer: Arc<Sender>,
    last_contact: tokio::time::Instant,
    is_closed: bool,
}

/// A process has taken a Raft ID's place at this server.
#[derive(Debug)]
pub(crate) struct Takeover {
    pub(crate) previous: ProcessId,
    /// The time since the previous process was last heard.
    pub(crate) silence: Duration,
}

#[derive(Default)]
struct TransportState {
    out: Vec<(Route, PeerMessage)>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The in-flight RPCs, by request ID.
    pending: BTreeMap<u64, oneshot::Sender<Option<Bytes>>>,
    last_request_id: u64,
    /// The address at which each peer is dialed, by Raft ID.
    addresses: BTreeMap<u64, String>,
    streams: BTreeMap<u64, Stream>,
    takeovers: Vec<Takeover>,
    is_closed: bool,
}

impl std::fmt::Debug for TransportState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransportState")
            .field("out", &self.out)
            .finish_non_exhaustive()
    }
}

impl SimTransport {
    /// Creates the transport. Request IDs include the number of process starts, so that a response to an RPC from
    /// before a restart never matches a new RPC.
    pub(super) fn new(me: Sender, store: Arc<SimValueStore>) -> Self {
        let state = TransportState {
            last_request_id: me.process.incarnation << 32,
            ..TransportState::default()
        };
        Self(Mutex::new(state), store, Arc::new(me))
    }

    /// Responds to a request from `machine`, on the kind of connection on which it arrived.
    pub(super) fn reply(&self, (machine, is_stream): (u64, bool), request_id: u64, response: Option<Bytes>) {
        let body = PeerMessage::Response { request_id, response };
        self.0.lock().out.push((Route::Reply(machine, is_stream), body));
    }

    pub(super) fn ping(&self) {
        let state = &mut *self.0.lock();
        let routes = state
            .addresses
            .iter()
            .map(|(id, address)| Route::Stream(*id, address.clone()));
        state.out.extend(routes.map(|route| (route, PeerMessage::Ping)));
    }

    pub(super) fn take_outgoing(&self) -> Vec<(Route, PeerMessage)> {
        std::mem::take(&mut self.0.lock().out)
    }

    pub(super) fn take_takeovers(&self) -> Vec<Takeover> {
        std::mem::take(&mut self.0.lock().takeovers)
    }

    pub(super) fn take_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut self.0.lock().tasks)
    }

    /// Returns whether the server receives `packet`. The first on a lasting connection must pass the handshake.
    pub(super) fn admit(&self, member: &SimMember, packet: &Packet, is_sender_running: bool) -> bool {
        let (Sender { process, server }, now) = (&*packet.sender, tokio::time::Instant::now());
        {
            let state = &mut *self.0.lock();
            if !packet.is_stream || state.is_closed {
                return !state.is_closed
                    || !packet.is_stream && matches!(packet.body, PeerMessage::Response { .. });
            }
            if let Some(stream) = state
                .streams
                .get_mut(&server.raft_id)
                .filter(|stream| stream.peer.process == *process)
            {
                stream.last_contact = now;
                return true;
            }
        }
        if !is_sender_running {
            // The packet was still in a buffer. A clone never had a connection.
            return process.machine == server.raft_id;
        }
        if !member.admit(server, process.machine.rotate_left(16) ^ process.incarnation) {
            return false;
        }
        let stream = Stream {
            peer: Arc::clone(&packet.sender),
            last_contact: now,
            is_closed: false,
        };
        let state = &mut *self.0.lock();
        state
            .takeovers
            .extend(state.streams.insert(server.raft_id, stream).map(|old| Takeover {
                previous: old.peer.process,
                silence: now - old.last_contact,
            }));
        true
    }

    /// Closes the connections with the processes that have run on `machine`.
    pub(super) fn disconnect(&self, machine: u64) {
        for stream in self.0.lock().streams.values_mut() {
            stream.is_closed |= stream.peer.process.machine == machine;
        }
    }

    /// Completes an RPC. `None` means that the peer was unreachable or did not have the requested data.
    pub(super) fn complete(&self, request_id: u64, response: Option<Bytes>) {
        if let Some(sender) = self.0.lock().pending.remove(&request_id) {
            // The caller may have timed out and dropped the receiver.
            let _ = sender.send(response);
        }
    }

    /// Fails an RPC whose request may have arrived.
    pub(super) fn reset(&self, request_id: u64) {
        self.0.lock().pending.remove(&request_id);
    }

    /// Returns the route to a peer, or `None` if its address is unknown.
    fn route(&self, to: RaftId) -> Option<Route> {
        Some(Route::Stream(to.0, self.0.lock().addresses.get(&to.0)?.clone()))
    }

    /// Sends a request. Without a route, it fails at once.
    fn start_rpc(
        &self,
        route: Option<Route>,
        body: impl FnOnce(u64) -> PeerMessage,
    ) -> oneshot::Receiver<Option<Bytes>> {
        let (sender, response) = oneshot::channel();
        if let Some(route) = route {
            let mut state = self.0.lock();
            state.last_request_id += 1;
            let request_id = state.last_request_id;
            state.pending.insert(request_id, sender);
            state.out.push((route, body(request_id)));
        } else {
            // Sending cannot fail, because the receiver is still here.
            let _ = sender.send(None);
        }
        response
    }

    fn rpc(
        &self,
        route: Option<Route>,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let response = self.start_rpc(route, |request_id| PeerMessage::Rpc {
            request_id,
            kind,
            body,
        });
        Box::pin(async move {
            match tokio::time::timeout_at(deadline.into(), response).await {
                Ok(Ok(Some(response))) => Ok(response),
                Ok(Ok(None)) => Err(NotSentReason::Unreachable(String::new()).into()),
                Ok(Err(_)) | Err(_) => Err(ResponseLost::Timeout.into()),
            }
        })
    }
}

impl PeerTransport for SimTransport {
    fn send_raft(&self, to: RaftId, _urgent: bool, message: Bytes) -> Result<(), RaftSendError> {
        let route = self.route(to).ok_or(RaftSendError::UnknownPeer)?;
        self.0.lock().out.push((route, PeerMessage::Raft(message)));
        Ok(())
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        self.rpc(self.route(to), kind, body, deadline)
    }

    fn call_address(
        &self,
        to: String,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        if to == address(&self.2.server) {
            return Box::pin(std::future::ready(Err(NotSentReason::SelfConnection.into())));
        }
        self.rpc(Some(Route::OneShot(to)), kind, body, deadline)
    }

    fn link(&self, peer: RaftId) -> Link {
        let state = self.0.lock();
        let Some((dialed, stream)) = state.addresses.get(&peer.0).zip(state.streams.get(&peer.0)) else {
            return Link::default();
        };
        let silence = stream.last_contact.elapsed();
        Link {
            is_connected: !stream.is_closed
                && silence < PING_TIMEOUT
                && *dialed == address(&stream.peer.server),
            since_contact: Some(silence),
        }
    }

    fn peers(&self) -> Vec<RaftId> {
        self.0.lock().addresses.keys().copied().map(RaftId).collect()
    }

    fn set_address(&self, peer: RaftId, address: Option<&str>) {
        let mut state = self.0.lock();
        match address.filter(|_| !state.is_closed) {
            Some(address) => state.addresses.insert(peer.0, address.to_owned()),
            None => state.addresses.remove(&peer.0),
        };
    }

    fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.addresses.clear();
    }

    fn max_cluster_version(&self) -> u32 {
        self.2.server.max_cluster_version
    }

    fn fetch(
        &self,
        from: RaftId,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
        let response = self.start_rpc(self.route(from), |request_id| PeerMessage::Fetch {
            request_id,
            head,
        });
        let store = Arc::clone(&self.1);
        Box::pin(async move {
            let rows = tokio::time::timeout(FETCH_TIMEOUT, response).await;
            let Ok(Ok(Some(rows))) = rows else {
                return Err(io::Error::other(
                    "failed to fetch Raft snapshot: the peer timed out, was unreachable or had no \
                     snapshot",
                ));
            };
            // The loader reads the stored values that it shares with the old state.
            let loader = SnapshotLoader::new(STATE_MAX_BYTES).with_values(values);
            store.read_as(Reader::Snapshot, || loader.read(&mut rows.as_ref()))
        })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.lock().tasks.push(task);
    }
}
