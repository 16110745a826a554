//! Callbacks through which the transport delivers inbound traffic and connection events.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_proto::RaftId;

use crate::bulk_stream::BulkStream;
use crate::config::RemotePeer;
use crate::error::AdmitError;

/// Handles traffic from other servers.
///
/// The methods run on the connection tasks and must not block. Spawn a task for work that takes more than a
/// few microseconds of CPU time.
pub trait Handler: Send + Sync + 'static {
    /// Decides whether to accept a peer whose credentials, protocol version, datacenter and cluster have been verified. Called
    /// for each inbound connection, and for each outbound one to another datacenter. For a server of another datacenter, the
    /// transport does not check the cluster ID, so this method must.
    ///
    /// # Errors
    ///
    /// Returns the reason for rejecting the peer, which both sides log.
    fn admit(&self, remote: &RemotePeer) -> Result<(), AdmitError>;

    /// Decides whether to keep a lasting connection with the process of `remote`, whichever side dialed. Not called for
    /// one-shot RPCs, through which a refused process can still find out why.
    fn admit_process(&self, _remote: &RemotePeer, _carries_raft: bool) -> Result<(), AdmitError> {
        Ok(())
    }

    /// Called when the RPC connection that `remote` opened has closed, unless a newer one replaced it.
    fn on_disconnected(&self, _remote: &RemotePeer) {}

    /// Handles a Raft message. Messages on one stream arrive in order, but urgent messages can overtake
    /// others. The implementation must drop the message if its queue is full.
    fn on_raft_message(&self, from: RaftId, message: Bytes);

    /// Handles an RPC and returns the response body. The future is dropped at any await point if the caller
    /// cancels, times out or disconnects.
    fn on_rpc(&self, from: &Arc<RemotePeer>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes>;

    /// Handles a bulk stream (a dedicated connection for a large transfer) that `from` opened with `header`.
    /// The stream counts against the peer's limit of concurrent bulk streams until the future completes.
    fn on_bulk_stream(
        &self,
        from: &Arc<RemotePeer>,
        kind: u16,
        header: Bytes,
        stream: BulkStream,
    ) -> BoxFuture<'static, ()>;

    /// Called whenever a Raft stream to `peer` connects or reconnects.
    fn on_connected(&self, peer: RaftId);

    /// Called when queued Raft messages for `peer` are discarded because the connection closed. A message
    /// that was never queued is reported only by the result of [`Peers::send_raft`](crate::Peers::send_raft).
    fn on_unreachable(&self, peer: RaftId);
}
