//! The simulated peer transport of one server. It queues outgoing messages for the simulated network.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_node::Link;
use lictor_peer::{CallError, Dropped, Lost, NotSent};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use lictor_state::snapshot::{Received, Receiver};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::request::Body;

/// Maximum size of a serialized state in a Raft snapshot.
const STATE_MAX_BYTES: u64 = 64 << 20;
/// Timeout for fetching a Raft snapshot.
const STALLED: Duration = Duration::from_secs(2);

/// The transport between one server and all its peers.
#[derive(Debug)]
pub(super) struct Wire(Mutex<Ends>);

#[derive(Default)]
struct Ends {
    out: Vec<(u64, Body)>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The in-flight RPCs, by request ID.
    calls: BTreeMap<u64, oneshot::Sender<Option<Bytes>>>,
    last_call: u64,
    /// For each peer, the time of last contact and the highest cluster version that it supports.
    heard: BTreeMap<u64, (tokio::time::Instant, u32)>,
    /// The highest cluster version that this server supports.
    reads: u32,
}

impl std::fmt::Debug for Ends {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransportState")
            .field("out", &self.out)
            .finish_non_exhaustive()
    }
}

impl Wire {
    /// Creates the transport. Request IDs include the incarnation, so responses to an earlier process are
    /// never matched.
    pub(super) fn new(life: u64, reads: u32) -> Self {
        Self(Mutex::new(Ends {
            last_call: life << 32,
            reads,
            ..Ends::default()
        }))
    }

    pub(super) fn send(&self, to: u64, body: Body) {
        self.0.lock().out.push((to, body));
    }

    pub(super) fn take_out(&self) -> Vec<(u64, Body)> {
        std::mem::take(&mut self.0.lock().out)
    }

    pub(super) fn take_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut self.0.lock().tasks)
    }

    pub(super) fn heard(&self, from: u64, reads: u32) {
        let now = tokio::time::Instant::now();
        self.0.lock().heard.insert(from, (now, reads));
    }

    /// Completes an RPC. `None` means that the peer was unreachable or did not have the requested data.
    pub(super) fn answered(&self, call: u64, answer: Option<Bytes>) {
        if let Some(waits) = self.0.lock().calls.remove(&call) {
            // The caller may have timed out and dropped the receiver.
            let _ = waits.send(answer);
        }
    }

    fn ask(&self, to: RaftId, body: impl FnOnce(u64) -> Body) -> oneshot::Receiver<Option<Bytes>> {
        let (waits, answer) = oneshot::channel();
        let mut ends = self.0.lock();
        ends.last_call += 1;
        let call = ends.last_call;
        ends.calls.insert(call, waits);
        ends.out.push((to.0, body(call)));
        answer
    }
}

impl Link for Wire {
    fn send_raft(&self, to: RaftId, _urgent: bool, message: Bytes) -> Result<(), Dropped> {
        self.send(to.0, Body::Raft(message));
        Ok(())
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let answer = self.ask(to, |call| Body::Call { call, kind, body });
        Box::pin(async move {
            match tokio::time::timeout_at(deadline.into(), answer).await {
                Ok(Ok(Some(answer))) => Ok(answer),
                Ok(_) => Err(NotSent::Unreachable(String::new()).into()),
                Err(_) => Err(Lost::Deadline.into()),
            }
        })
    }

    fn silence(&self, of: RaftId) -> Option<Duration> {
        self.0.lock().heard.get(&of.0).map(|(at, _)| at.elapsed())
    }

    fn as_it_said(&self, listed: &ServerRow) -> Option<ServerRow> {
        let (_, reads) = *self.0.lock().heard.get(&listed.raft_id)?;
        (reads != listed.level).then(|| ServerRow {
            level: reads,
            ..listed.clone()
        })
    }

    fn level(&self) -> u32 {
        self.0.lock().reads
    }

    fn fetch(&self, from: RaftId, _kind: u16, head: Bytes) -> BoxFuture<'static, Result<Received, String>> {
        let answer = self.ask(from, |call| Body::Fetch { call, head });
        Box::pin(async move {
            let rows = tokio::time::timeout(STALLED, answer).await;
            let Ok(Ok(Some(rows))) = rows else {
                return Err(
                    "failed to fetch the Raft snapshot: the peer timed out, was unreachable or had no \
                 snapshot"
                        .to_owned(),
                );
            };
            let received = Receiver::new(STATE_MAX_BYTES).read(&mut rows.as_ref());
            received.map_err(|error| error.to_string())
        })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.lock().tasks.push(task);
    }
}
