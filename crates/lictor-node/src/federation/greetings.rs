//! Sends and answers greetings, the heartbeats between servers of different datacenters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{GreetingResult, WanPeer};
use lictor_peer::{NotSentReason, RemotePeer, ResponseLost, RpcError, WanConnection};
use lictor_proto::v1::{WanGreeting, WanGreetingReply};
use prost::Message as _;

use crate::federation::Federation;
use crate::transport::rpc_kind;

/// Timeout for a greeting on an open connection, after which the connection is replaced. When a network partition heals, a new
/// connection gets through sooner than an old one that is in TCP's retransmission backoff.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `join -wan`, or a server that leaves, waits for the change to be stored in the table of datacenters.
pub(super) const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

impl Federation {
    /// Greets the server at `address` over the connection that is kept for it.
    pub(super) async fn greet(&self, address: &str, greeting: &WanGreeting) -> GreetingResult {
        let open = self.connections.lock().get(address).cloned();
        let mut result = match open {
            Some(connection) => Some(send(&connection, greeting).await),
            None => None,
        };
        // If the open connection has failed, try a new one before reporting the server as down. The connection may have closed
        // only because a key or certificate was rotated.
        if matches!(result, None | Some(GreetingResult::Refused(_))) {
            result = Some(match self.connect(address).await {
                Ok(connection) => {
                    (self.connections.lock()).insert(address.to_owned(), Arc::clone(&connection));
                    send(&connection, greeting).await
                }
                Err(result) => *result,
            });
        }
        if !matches!(result, Some(GreetingResult::Reply(..))) {
            self.connections.lock().remove(address);
        }
        result.unwrap_or(GreetingResult::Timeout)
    }

    /// Greets the server at `address` over a connection of its own.
    pub(super) async fn greet_once(&self, address: &str, greeting: &WanGreeting) -> GreetingResult {
        match self.connect(address).await {
            Ok(connection) => send(&connection, greeting).await,
            Err(result) => *result,
        }
    }

    async fn connect(&self, address: &str) -> Result<Arc<WanConnection>, Box<GreetingResult>> {
        let refused = |reason: &dyn std::fmt::Display| Box::new(GreetingResult::Refused(reason.to_string()));
        self.check_enabled().map_err(|reason| refused(&reason))?;
        let peers = self
            .peers()
            .ok_or_else(|| refused(&"this agent has no server RPC port"))?;
        peers
            .connect_wan(address)
            .await
            .map(Arc::new)
            .map_err(|error| match error {
                NotSentReason::Timeout => Box::new(GreetingResult::Timeout),
                NotSentReason::SelfConnection => Box::new(GreetingResult::OwnCluster),
                error => refused(&error),
            })
    }

    /// Handles [`rpc_kind::WAN_GREETING`].
    pub(crate) async fn handle_greeting(self: Arc<Self>, peer: WanPeer, greeting: WanGreeting) -> Bytes {
        let awaits_record = greeting.awaits_record;
        let reply = self.step(|discovery, context| discovery.handle_greeting(&peer, greeting, context));
        if awaits_record {
            self.wait_until_stored(&peer).await;
        }
        reply.unwrap_or_default().encode_to_vec().into()
    }

    /// Waits until the list of servers that `peer` has sent is stored in the replicated table. Returns `false` after
    /// [`RECORD_TIMEOUT`], for example if there is no leader.
    pub(super) async fn wait_until_stored(&self, peer: &WanPeer) -> bool {
        let stored = async {
            loop {
                let stepped = self.stepped.notified();
                if !self
                    .discovery
                    .get()
                    .is_some_and(|discovery| discovery.lock().is_pending(peer))
                {
                    return;
                }
                stepped.await;
            }
        };
        tokio::time::timeout(RECORD_TIMEOUT, stored).await.is_ok()
    }
}

/// Returns the datacenter, cluster ID and Raft ID from the handshake of a server of another datacenter.
pub(crate) fn wan_peer(remote: &RemotePeer) -> WanPeer {
    WanPeer {
        datacenter: remote.identity.datacenter.clone(),
        cluster_id: remote
            .cluster
            .map(|cluster| cluster.0.into_bytes())
            .unwrap_or_default(),
        raft_id: remote.identity.raft_id,
    }
}

async fn send(connection: &WanConnection, greeting: &WanGreeting) -> GreetingResult {
    let sent = Instant::now();
    let timeout = GREETING_TIMEOUT
        + if greeting.awaits_record {
            RECORD_TIMEOUT
        } else {
            Duration::ZERO
        };
    let response = connection.call(
        rpc_kind::WAN_GREETING,
        greeting.encode_to_vec().into(),
        sent + timeout,
    );
    match response.await.map(WanGreetingReply::decode) {
        Ok(Ok(reply)) if reply.digest != 0 => {
            GreetingResult::Reply(wan_peer(connection.remote()), Box::new(reply), sent.elapsed())
        }
        Ok(_) => GreetingResult::Refused("the server did not accept the greeting".to_owned()),
        Err(RpcError::NotSent(NotSentReason::Timeout) | RpcError::OutcomeUnknown(ResponseLost::Timeout)) => {
            GreetingResult::Timeout
        }
        Err(RpcError::NotSent(reason)) => GreetingResult::Refused(reason.to_string()),
        Err(RpcError::OutcomeUnknown(reason)) => GreetingResult::Refused(reason.to_string()),
    }
}
