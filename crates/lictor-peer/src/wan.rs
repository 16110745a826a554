//! Connections to the servers of other datacenters. Unlike those within a cluster, they are not redialed: the caller decides
//! which server to try next.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::RemotePeer;
use crate::error::{HandshakeError, NotSentReason, RpcError};
use crate::handshake::{self, LocalPeer, StreamKind};
use crate::health::HealthTracker;
use crate::peers::Shared;
use crate::rpc;
use crate::tcp_tls_stream::Stream;

/// A connection for RPCs to a server of another datacenter. Dropping it closes the connection.
#[derive(Debug)]
pub struct WanConnection {
    remote: RemotePeer,
    client: Arc<rpc::RpcClient>,
    _close_guard: DropGuard,
}

impl WanConnection {
    pub(crate) fn start(shared: &Shared, stream: Stream, remote: RemotePeer) -> Self {
        let (local, closing) = (Arc::clone(&shared.local), CancellationToken::new());
        let client = Arc::new(rpc::RpcClient::new(&local.limits));
        let (queue, close_guard) = (ClosedOnDrop(Arc::clone(&client)), closing.clone().drop_guard());
        shared.spawn(async move {
            let health = Arc::new(HealthTracker::new());
            closing
                .run_until_cancelled(rpc::drive(stream, &queue.0, &health, &local.limits, false))
                .await;
        });
        Self {
            remote,
            client,
            _close_guard: close_guard,
        }
    }

    /// Returns the server at the other end.
    pub fn remote(&self) -> &RemotePeer {
        &self.remote
    }

    /// Sends an RPC like [`Peers::call`](crate::Peers::call).
    ///
    /// # Errors
    ///
    /// Fails like that method. Once the connection has closed, for example because a key has changed, every call fails.
    pub async fn call(&self, kind: u16, body: Bytes, deadline: Instant) -> Result<Bytes, RpcError> {
        self.client.call(kind, body, deadline.into(), closed).await
    }
}

/// Fails the queued RPCs when the connection's task ends, also if the transport cancels it.
struct ClosedOnDrop(Arc<rpc::RpcClient>);

impl Drop for ClosedOnDrop {
    fn drop(&mut self) {
        for command in self.0.send_queue.close() {
            command.fail(closed());
        }
    }
}

fn closed() -> NotSentReason {
    NotSentReason::Unreachable("the connection to the server has closed".to_owned())
}

/// Dials a server of another datacenter. A timeout of the connection or of the handshake is reported as
/// [`NotSentReason::Timeout`]. Callers keep waiting for a datacenter that is silent, but fail at once if all of its servers
/// refuse connections.
pub(crate) async fn dial(
    local: &LocalPeer,
    address: &str,
    stream_kind: StreamKind,
) -> Result<(Stream, RemotePeer), NotSentReason> {
    let dialed = handshake::dial(local, address, stream_kind, None).await;
    dialed.map_err(|error| match error {
        HandshakeError::Timeout => NotSentReason::Timeout,
        HandshakeError::Io(error) if error.kind() == io::ErrorKind::TimedOut => NotSentReason::Timeout,
        error => error.into(),
    })
}
