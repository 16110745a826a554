//! The way to the other servers, as far as the pipeline and the requests that wait for it need one. It is what a simulation
//! plays.

use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{CallError, Dropped};
use lictor_proto::v1::ServerRow;
use lictor_proto::{LEVEL_MAX, RaftId};
use lictor_state::snapshot::Received;

use super::{Net, snapshots};

/// Sends to other servers, and carries out what goes on beside requests.
pub trait Link: fmt::Debug + Send + Sync {
    /// See [`lictor_peer::Peers::send_raft`].
    ///
    /// # Errors
    /// The message was not taken.
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), Dropped>;

    /// See [`lictor_peer::Peers::call`].
    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// How long ago anything came from a server; `None` if nothing ever did.
    fn silence(&self, of: RaftId) -> Option<Duration>;

    /// A member as it should stand in the roster after what it has said of itself, if that is news.
    fn as_it_said(&self, listed: &ServerRow) -> Option<ServerRow>;

    /// The highest cluster level that this server says it can read.
    fn level(&self) -> u32 {
        LEVEL_MAX
    }

    /// The rows that another server sends on a stream of this kind.
    fn fetch(&self, from: RaftId, kind: u16, head: Bytes) -> BoxFuture<'static, Result<Received, String>>;

    /// Carries something out that nobody waits for.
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
