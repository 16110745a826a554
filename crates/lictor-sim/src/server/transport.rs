//! The simulated peer transport of one server. It queues outgoing messages for the simulated network.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_node::PeerTransport;
use lictor_peer::{NotSentReason, RaftSendError, ResponseLost, RpcError};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use lictor_state::ValueLoader;
use lictor_state::snapshot::{LoadedSnapshot, SnapshotLoader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::values::{Reader, SimValueStore};
use crate::request::PeerMessage;

/// Maximum memory of the state in a Raft snapshot.
pub(super) const STATE_MAX_BYTES: u64 = 64 << 20;
/// Timeout for fetching a Raft snapshot.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The transport between one server and all its peers.
#[derive(Debug)]
pub(super) struct SimTransport(Mutex<TransportState>, Arc<SimValueStore>);

#[derive(Default)]
struct TransportState {
    out: Vec<(u64, PeerMessage)>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The in-flight RPCs, by request ID.
    pending: BTreeMap<u64, oneshot::Sender<Option<Bytes>>>,
    last_request_id: u64,
    /// For each peer, the time of last contact and the highest cluster version (feature level) that its build
    /// supports.
    last_contact: BTreeMap<u64, (tokio::time::Instant, u32)>,
    /// The highest cluster version (feature level) that this server's build supports.
    max_version: u32,
}

impl std::fmt::Debug for TransportState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransportState")
            .field("out", &self.out)
            .finish_non_exhaustive()
    }
}

impl SimTransport {
    /// Creates the transport. Request IDs include `incarnation`, the number of process starts, so that a
    /// response to an RPC from before a restart never matches a new RPC.
    pub(super) fn new(incarnation: u64, max_version: u32, store: Arc<SimValueStore>) -> Self {
        Self(
            Mutex::new(TransportState {
                last_request_id: incarnation << 32,
                max_version,
                ..TransportState::default()
            }),
            store,
        )
    }

    pub(super) fn send(&self, to: u64, body: PeerMessage) {
        self.0.lock().out.push((to, body));
    }

    pub(super) fn take_outgoing(&self) -> Vec<(u64, PeerMessage)> {
        std::mem::take(&mut self.0.lock().out)
    }

    pub(super) fn take_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut self.0.lock().tasks)
    }

    pub(super) fn record_contact(&self, from: u64, max_version: u32) {
        let now = tokio::time::Instant::now();
        self.0.lock().last_contact.insert(from, (now, max_version));
    }

    /// Completes an RPC. `None` means that the peer was unreachable or did not have the requested data.
    pub(super) fn complete(&self, request_id: u64, response: Option<Bytes>) {
        if let Some(sender) = self.0.lock().pending.remove(&request_id) {
            // The caller may have timed out and dropped the receiver.
            let _ = sender.send(response);
        }
    }

    fn start_rpc(
        &self,
        to: RaftId,
        body: impl FnOnce(u64) -> PeerMessage,
    ) -> oneshot::Receiver<Option<Bytes>> {
        let (sender, response) = oneshot::channel();
        let mut state = self.0.lock();
        state.last_request_id += 1;
        let request_id = state.last_request_id;
        state.pending.insert(request_id, sender);
        state.out.push((to.0, body(request_id)));
        response
    }
}

impl PeerTransport for SimTransport {
    fn send_raft(&self, to: RaftId, _urgent: bool, message: Bytes) -> Result<(), RaftSendError> {
        self.send(to.0, PeerMessage::Raft(message));
        Ok(())
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let response = self.start_rpc(to, |request_id| PeerMessage::Rpc {
            request_id,
            kind,
            body,
        });
        Box::pin(async move {
            match tokio::time::timeout_at(deadline.into(), response).await {
                Ok(Ok(Some(response))) => Ok(response),
                Ok(_) => Err(NotSentReason::Unreachable(String::new()).into()),
                Err(_) => Err(ResponseLost::Timeout.into()),
            }
        })
    }

    fn since_contact(&self, of: RaftId) -> Option<Duration> {
        self.0.lock().last_contact.get(&of.0).map(|(at, _)| at.elapsed())
    }

    fn updated_member(&self, listed: &ServerRow) -> Option<ServerRow> {
        let (_, max_version) = *self.0.lock().last_contact.get(&listed.raft_id)?;
        (max_version != listed.max_cluster_version).then(|| ServerRow {
            max_cluster_version: max_version,
            ..listed.clone()
        })
    }

    fn max_cluster_version(&self) -> u32 {
        self.0.lock().max_version
    }

    fn fetch(
        &self,
        from: RaftId,
        _kind: u16,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
        let response = self.start_rpc(from, |request_id| PeerMessage::Fetch { request_id, head });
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
