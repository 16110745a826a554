//! The interface to the peer transport that the pipeline and request forwarding use. The simulator provides
//! its own implementation.

use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{RaftSendError, RpcError};
use lictor_proto::v1::ServerRow;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};
use lictor_state::ValueLoader;
use lictor_state::snapshot::LoadedSnapshot;

/// Sends messages to other servers and spawns background tasks.
pub trait PeerTransport: fmt::Debug + Send + Sync {
    /// Queues a Raft message for `to` without blocking. See [`lictor_peer::Peers::send_raft`].
    ///
    /// # Errors
    ///
    /// Returns an error if the message was dropped instead of queued.
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), RaftSendError>;

    /// Sends an RPC of the given `kind` to `to` and returns the response body.
    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>>;

    /// Returns the time since any data arrived from `peer`, or `None` if none ever has.
    fn since_contact(&self, peer: RaftId) -> Option<Duration>;

    /// Returns `member` updated with the name, address and version that the server itself last reported, or
    /// `None` if nothing changed.
    fn updated_member(&self, member: &ServerRow) -> Option<ServerRow>;

    /// Returns the highest cluster version that this server supports.
    fn max_cluster_version(&self) -> u32 {
        CLUSTER_VERSION_MAX
    }

    /// Opens a stream of the given `kind` to another server, and receives a complete copy of that server's
    /// state machine. Its large values go to `values`.
    fn fetch(
        &self,
        from: RaftId,
        kind: u16,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>>;

    /// Spawns a detached background task.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}
