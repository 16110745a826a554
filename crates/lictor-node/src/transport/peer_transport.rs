//! The interface to the peer transport that the pipeline and request forwarding use. The simulator provides
//! its own implementation.

use std::fmt;
use std::io;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::Link;
use lictor_peer::{RaftSendError, RpcError};
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};
use lictor_state::ValueLoader;
use lictor_state::snapshot::LoadedSnapshot;

/// Sends messages to other servers and spawns background tasks.
pub trait PeerTransport: fmt::Debug + Send + Sync {
    /// Queues a Raft message for `to` without blocking. See [`lictor_peer::Peers::send_raft`].
    fn send_raft(&self, to: RaftId, urgent: bool, message: Bytes) -> Result<(), RaftSendError>;

    /// Sends an RPC of the given `kind` to `to` and returns the response body.
    fn call(
        &self,
        to: RaftId,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>>;

    /// Sends an RPC over a new connection to the server at `address` (`host:port`), which may belong to no cluster.
    fn call_address(
        &self,
        address: String,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>>;

    /// Returns the state of the connection to `peer`.
    fn link(&self, peer: RaftId) -> Link;

    /// Returns the servers to which connections are kept open.
    fn peers(&self) -> Vec<RaftId>;

    /// Keeps connections open to `peer` at `address`, or closes them if that is `None`.
    fn set_address(&self, peer: RaftId, address: Option<&str>);

    /// Closes all lasting connections and accepts no new one. [`Self::call_address`] keeps working.
    fn close(&self);

    /// Returns the highest cluster version that this server supports.
    fn max_cluster_version(&self) -> u32 {
        CLUSTER_VERSION_MAX
    }

    /// Receives the Raft snapshot that `head` describes from another server. Its large values go to `values`.
    fn fetch(
        &self,
        from: RaftId,
        head: Bytes,
        values: ValueLoader,
    ) -> BoxFuture<'static, io::Result<LoadedSnapshot>>;

    /// Spawns a detached background task.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}
