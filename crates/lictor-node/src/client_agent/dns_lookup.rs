//! Forwards a client agent's DNS lookups to its upstream server.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{NotSentReason, RpcError};
use lictor_proto::LogIndex;
use lictor_proto::v1::{DnsLookup, DnsLookupReply};
use prost::Message as _;

use crate::client_agent::server_connection::{RETRY_PAUSE, Upstream};
use crate::published_state::RPC_HOLD_TIMEOUT;
use crate::transport::rpc_kind;

/// Timeout of a lookup. A server without a leader responds with an error shortly before it.
const LOOKUP_TIMEOUT: Duration = RPC_HOLD_TIMEOUT.saturating_add(Duration::from_millis(500));

/// Sends `lookup` until a server responds. Returns `None` at the timeout, or once all servers are unreachable.
pub(crate) async fn forward(upstream: &Upstream, lookup: &DnsLookup) -> Option<DnsLookupReply> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let last_write = upstream.last_write.lock().get(Instant::now());
    let request = match last_write.filter(|_| lookup.max_stale_ms.is_some() && lookup.datacenter.is_empty()) {
        Some(LogIndex(last_write_index)) => DnsLookup {
            last_write_index,
            ..lookup.clone()
        }
        .encode_to_vec(),
        None => lookup.encode_to_vec(),
    };
    let response = tokio::select! {
        biased;
        () = upstream.isolated() => None,
        response = retry(upstream, request.into(), deadline) => response,
        () = tokio::time::sleep_until(deadline.into()) => None,
    };
    DnsLookupReply::decode(response?).ok()
}

async fn retry(upstream: &Upstream, request: Bytes, deadline: Instant) -> Option<Bytes> {
    let mut current = upstream.current.subscribe();
    loop {
        let server = (*current.wait_for(Option::is_some).await.ok()?)?;
        let response = tokio::select! {
            response = upstream.peers.call(server, rpc_kind::DNS_LOOKUP, request.clone(), deadline) => response,
            () = upstream.server_changed(server) => continue,
        };
        match response {
            Ok(response) => return Some(response),
            Err(RpcError::NotSent(NotSentReason::Busy | NotSentReason::Timeout)) => {}
            // A call also fails while the first connection to a new server is being established.
            Err(_)
                if (upstream.peers.health_of(server)).is_none_or(|health| health.last_contact.is_none()) => {}
            Err(_) => upstream.report_server_failure(server),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
