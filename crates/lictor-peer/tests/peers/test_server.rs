//! A test server that echoes, delays or blocks on request, and records its events.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{
    AdmitError, BulkStream, ClusterId, Config, Handler, Identity, Limits, NotSentReason, Peers, RemotePeer,
    Role, RpcError, Security,
};
use lictor_proto::RaftId;
use parking_lot::{Condvar, Mutex};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use uuid::Uuid;

/// RPC kind that echoes the request body.
pub(crate) const ECHO: u16 = 1;
/// RPC kind that never responds.
pub(crate) const NEVER: u16 = 2;
/// RPC kind that echoes the request body once the test releases it.
pub(crate) const DELAYED: u16 = 4;
/// RPC kind whose response exceeds the size limit.
pub(crate) const OVERSIZED: u16 = 3;

/// Generous timeout for slow machines. Only a failing test waits this long.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HandlerEvent {
    Raft(RaftId, Bytes),
    RpcStarted(u16),
    /// The handler future of a [`NEVER`] RPC was dropped.
    Dropped,
    Connected(RaftId),
    Unreachable(RaftId),
}

pub(crate) struct RecordingHandler {
    events: UnboundedSender<HandlerEvent>,
    /// A flag, `true` while open, that lets a test stall the receiver: while it is `false`, the handler
    /// blocks on each append message. Blocking requires a multi-threaded runtime.
    gate: (Mutex<bool>, Condvar),
    /// Lets one waiting RPC of kind [`DELAYED`] respond.
    pub(crate) release_delayed: Arc<Notify>,
    pub(crate) bulk: UnboundedSender<(u16, Bytes, BulkStream)>,
    rejected_name: Option<&'static str>,
    /// The role of the most recent RPC caller.
    role: Mutex<Option<Role>>,
}

impl RecordingHandler {
    pub(crate) fn last_role(&self) -> Option<Role> {
        *self.role.lock()
    }

    pub(crate) fn set_gate_open(&self, open: bool) {
        *self.gate.0.lock() = open;
        self.gate.1.notify_all();
    }

    fn record(&self, event: HandlerEvent) {
        let _ = self.events.send(event);
    }
}

struct OnDrop(UnboundedSender<HandlerEvent>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        let _ = self.0.send(HandlerEvent::Dropped);
    }
}

impl Handler for RecordingHandler {
    fn admit(&self, remote: &RemotePeer) -> Result<(), AdmitError> {
        if self.rejected_name == Some(&remote.identity.name) {
            return Err(AdmitError::Incompatible(
                format!("the name {} is taken", remote.identity.name).into(),
            ));
        }
        Ok(())
    }

    fn on_raft_message(&self, from: RaftId, message: Bytes) {
        if message.starts_with(b"append") && !*self.gate.0.lock() {
            // Use `block_in_place`, because this worker may be the one that drives I/O and timers for all
            // tasks.
            tokio::task::block_in_place(|| {
                let mut open = self.gate.0.lock();
                self.gate.1.wait_while(&mut open, |open| !*open);
            });
        }
        self.record(HandlerEvent::Raft(from, message));
    }

    fn on_rpc(&self, from: &Arc<RemotePeer>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        *self.role.lock() = Some(from.role);
        self.record(HandlerEvent::RpcStarted(kind));
        let dropped = OnDrop(self.events.clone());
        let release_delayed = Arc::clone(&self.release_delayed);
        Box::pin(async move {
            match kind {
                DELAYED => {
                    std::mem::forget(dropped);
                    release_delayed.notified().await;
                    body
                }
                NEVER => {
                    let _dropped = dropped;
                    std::future::pending().await
                }
                OVERSIZED => {
                    std::mem::forget(dropped);
                    Bytes::from(vec![0; Limits::default().rpc_max_bytes + 1])
                }
                _ => {
                    std::mem::forget(dropped);
                    body
                }
            }
        })
    }

    fn on_bulk_stream(
        &self,
        _: &Arc<RemotePeer>,
        kind: u16,
        head: Bytes,
        stream: BulkStream,
    ) -> BoxFuture<'static, ()> {
        let _ = self.bulk.send((kind, head, stream));
        Box::pin(std::future::ready(()))
    }

    fn on_connected(&self, peer: RaftId) {
        self.record(HandlerEvent::Connected(peer));
    }

    fn on_unreachable(&self, peer: RaftId) {
        self.record(HandlerEvent::Unreachable(peer));
    }
}

pub(crate) struct TestServer {
    pub(crate) peers: Peers,
    pub(crate) id: RaftId,
    pub(crate) address: SocketAddr,
    pub(crate) handler: Arc<RecordingHandler>,
    events: UnboundedReceiver<HandlerEvent>,
    pub(crate) bulk: UnboundedReceiver<(u16, Bytes, BulkStream)>,
}

/// Configuration of a test server.
pub(crate) struct TestServerConfig {
    pub(crate) id: u64,
    pub(crate) security: Security,
    pub(crate) cluster: Option<u128>,
    pub(crate) datacenter: &'static str,
    pub(crate) limits: Limits,
    pub(crate) rejected_name: Option<&'static str>,
}

impl TestServerConfig {
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            security: Security::plaintext(),
            cluster: Some(1),
            datacenter: "dc1",
            limits: Limits::default(),
            rejected_name: None,
        }
    }

    pub(crate) fn secured(id: u64, security: Security) -> Self {
        Self {
            security,
            ..Self::new(id)
        }
    }

    pub(crate) async fn start(self) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (events, received) = unbounded_channel();
        let (bulk, streams) = unbounded_channel();
        let handler = Arc::new(RecordingHandler {
            events,
            gate: (Mutex::new(true), Condvar::new()),
            release_delayed: Arc::default(),
            bulk,
            rejected_name: self.rejected_name,
            role: Mutex::default(),
        });
        let config = Config {
            identity: Identity {
                node_id: Uuid::from_u64_pair(9, self.id),
                raft_id: RaftId(self.id),
                name: format!("lictor-{}", self.id),
                address: address.to_string(),
                datacenter: self.datacenter.to_owned(),
                version: "0.0.0".to_owned(),
            },
            cluster: self.cluster.map(|id| ClusterId(Uuid::from_u128(id))),
            security: self.security,
            limits: self.limits,
        };
        let peers = Peers::new(config, Arc::clone(&handler) as Arc<dyn Handler>);
        peers.serve(listener);
        TestServer {
            peers,
            id: RaftId(self.id),
            address,
            handler,
            events: received,
            bulk: streams,
        }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // Unblock the Raft message handler. The runtime cannot shut down while it is blocked, so a failing
        // test would hang.
        self.handler.set_gate_open(true);
    }
}

impl TestServer {
    pub(crate) fn connect_to(&self, other: &Self) {
        self.peers.set_address(other.id, &other.address.to_string());
    }

    /// Waits for the next event for which `filter` returns `Some`.
    pub(crate) async fn event<T>(&mut self, filter: impl Fn(HandlerEvent) -> Option<T>) -> T {
        let search = async {
            loop {
                let event = self
                    .events
                    .recv()
                    .await
                    .expect("the handler should keep the event channel open");
                if let Some(found) = filter(event) {
                    return found;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, search)
            .await
            .expect("timeout while waiting for the expected event")
    }

    pub(crate) async fn raft_message(&mut self) -> (RaftId, Bytes) {
        self.event(|event| match event {
            HandlerEvent::Raft(from, message) => Some((from, message)),
            _ => None,
        })
        .await
    }

    pub(crate) async fn call(&self, to: RaftId, kind: u16, body: &'static [u8]) -> Result<Bytes, RpcError> {
        let deadline = Instant::now() + TEST_TIMEOUT;
        self.peers
            .call(to, kind, Bytes::from_static(body), deadline)
            .await
    }

    /// Retries an echo RPC until it succeeds.
    pub(crate) async fn call_until_reached(&self, to: RaftId) -> Bytes {
        let started = Instant::now();
        loop {
            match self.call(to, ECHO, b"there?").await {
                Ok(response) => return response,
                // An echo is idempotent, so it is safe to retry even if it was lost with an old connection.
                Err(RpcError::NotSent(_) | RpcError::OutcomeUnknown(_))
                    if started.elapsed() < TEST_TIMEOUT =>
                {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Sends a one-shot echo RPC to `address`.
    pub(crate) async fn echo_once(&self, address: SocketAddr) -> Result<(RemotePeer, Bytes), RpcError> {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let hello = Bytes::from_static(b"hello");
        self.peers
            .call_address(&address.to_string(), ECHO, hello, deadline)
            .await
    }

    /// Sends a one-shot RPC that must be rejected, and returns the reason.
    pub(crate) async fn expect_rejection(&self, address: SocketAddr) -> String {
        match self.echo_once(address).await {
            Err(RpcError::NotSent(NotSentReason::Rejected(reason))) => reason,
            other => panic!("expected the handshake to be rejected, got {other:?}"),
        }
    }
}
