//! The interface to the peer transport that the pipeline and request forwarding use. The simulator provides
//! its own implementation.

use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{CallError, Dropped};
use lictor_proto::v1::ServerRow;
use lictor_proto::{LEVEL_MAX, RaftId};
use lictor_state::snapshot::Received;

use super::{Net, snapshots};

/// Sends messages to other servers and spawns background tasks.
pub trait Link: fmt::Debug + Send + Sync {
    /// Queues a Raft message for `to` without blocking. See [`lictor_peer::Peers::send_raft`].
    ///
    /// # Errors
    ///
    /// Returns an error if the message was dropped instead of queued.
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), Dropped>;

    /// Sends an RPC of the given `kind` to `to` and returns the response body.
    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Returns the time since any data arrived from `peer`, or `None` if none ever has.
    fn silence(&self, of: RaftId) -> Option<Duration>;

    /// Returns `member` updated with the name, address and version that the server itself last reported, or
    /// `None` if nothing changed.
    fn as_it_said(&self, listed: &ServerRow) -> Option<ServerRow>;

    /// Returns the highest cluster version that this server supports.
    fn level(&self) -> u32 {
        LEVEL_MAX
    }

    /// Opens a stream of the given `kind` to `from` and receives a complete state on it.
    fn fetch(&self, from: RaftId, kind: u16, head: Bytes) -> BoxFuture<'static, Result<Received, String>>;

    /// Spawns a detached background task.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl Link for Net {
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), Dropped> {
        self.peers.send_raft(to, urgent, message)
    }

    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let peers = self.peers.clone();
        Box::pin(async move { peers.call(to, kind, body, deadline).await })
    }

    fn silence(&self, of: RaftId) -> Option<Duration> {
        self.peers.health_of(of)?.last_heard
    }

    fn as_it_said(&self, listed: &ServerRow) -> Option<ServerRow> {
        let id = RaftId(listed.raft_id);
        let mut new = listed.clone();
        if let Some((address, port)) = self.moved_to(id) {
            (new.address, new.port) = (address, port);
        }
        if let Some(release) = self.releases.lock().get(&id) {
            (new.name, new.version, new.level) = release.clone();
        }
        (new != *listed).then_some(new)
    }

    fn fetch(&self, from: RaftId, kind: u16, head: Bytes) -> BoxFuture<'static, Result<Received, String>> {
        let peers = self.peers.clone();
        Box::pin(async move { snapshots::fetch(&peers, from, kind, &head).await })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }
}
