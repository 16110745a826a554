//! Joins a node to a cluster through the Raft-KV-Demo compatibility API (`lictor raft-kv-demo`): sends
//! `GET /join` to any member, which redirects to the leader.

use http::{HeaderMap, Method, StatusCode};
use lictor_outbound::{OutboundError, Request, TlsOptions, encode_query};
use lictor_proto::HostPort;

/// The reason a join request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinError {
    /// No response was received.
    #[error(transparent)]
    Transport(#[from] OutboundError),
    /// The member rejected the request.
    #[error("{url} responded with status {status} {reason}")]
    Rejected {
        /// The URL of the last request.
        url: String,
        /// The response status.
        status: StatusCode,
        /// The value of the `X-Lictor-Reason` header, or an empty string.
        reason: String,
    },
}

/// Sends a join request for the node `name` with Raft address `raddr` to `member`, following redirects.
/// Returns once the node is a voter. The caller must apply a timeout.
pub(super) async fn request_join(member: &HostPort, name: &str, raddr: &HostPort) -> Result<(), JoinError> {
    let query = encode_query(&[("id", name), ("addr", &raddr.to_string())]);
    let request = Request {
        method: Method::GET,
        url: &format!("http://{member}/join?{query}"),
        headers: HeaderMap::new(),
        body: bytes::Bytes::new(),
        tls: TlsOptions::default(),
        follow_redirects: true,
    };
    let response = request.send().await?;
    if response.status() == StatusCode::OK {
        return Ok(());
    }
    let reason = response.headers().get("x-lictor-reason");
    Err(JoinError::Rejected {
        url: response.url().to_string(),
        status: response.status(),
        reason: reason.map_or_else(String::new, |reason| {
            String::from_utf8_lossy(reason.as_bytes()).into_owned()
        }),
    })
}
