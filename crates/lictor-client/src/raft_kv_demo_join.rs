//! Joins a node to a cluster through the Raft-KV-Demo compatibility API (`lictor raft-kv-demo`): sends
//! `GET /join` to any member, which redirects to the leader.

use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use lictor_proto::HostPort;
use percent_encoding::utf8_percent_encode;
use tokio::net::TcpStream;

use crate::client::PERCENT_ENCODED;
use crate::os_error;
use crate::write_first::WriteFirst;

/// Maximum number of redirects that a join request follows. A follower redirects once, to the leader, but
/// more redirects are possible during a leadership change.
const REDIRECTS_MAX: usize = 5;

/// The reason a join request failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The member's address or a redirect does not form a valid URL.
    #[error("invalid join URL {0}")]
    InvalidUrl(String),
    /// No response was received.
    #[error("{url}: {reason}")]
    Transport {
        /// The request URL.
        url: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The member rejected the request.
    #[error("{url} responded with status {status} {reason}")]
    Rejected {
        /// The request URL.
        url: String,
        /// The response status.
        status: StatusCode,
        /// The value of the `X-Lictor-Reason` header, or an empty string.
        reason: String,
    },
    /// The redirect limit was reached.
    #[error("failed to join the cluster: too many redirects; the last was to {0}")]
    TooManyRedirects(String),
}

/// Sends a join request for the node `name` with Raft address `raddr` to `member`, following redirects.
/// Returns once the node is a voter. The caller must apply a timeout.
///
/// # Errors
///
/// Returns a [`JoinError`] if the request fails or is rejected.
pub async fn request_join(member: &HostPort, name: &str, raddr: &HostPort) -> Result<(), JoinError> {
    let mut target = format!(
        "http://{member}/join?id={}&addr={}",
        utf8_percent_encode(name, PERCENT_ENCODED),
        utf8_percent_encode(&raddr.to_string(), PERCENT_ENCODED)
    );
    for _ in 0..=REDIRECTS_MAX {
        let uri: Uri = target
            .parse()
            .map_err(|_| JoinError::InvalidUrl(target.clone()))?;
        let response = get(&uri).await.map_err(|reason| JoinError::Transport {
            url: target.clone(),
            reason,
        })?;
        let text = |name: &str| {
            let value = response.headers().get(name)?;
            Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        match response.status() {
            StatusCode::OK => return Ok(()),
            StatusCode::TEMPORARY_REDIRECT => target = text("location").unwrap_or_default(),
            status => {
                let reason = text("x-lictor-reason").unwrap_or_default();
                return Err(JoinError::Rejected {
                    url: target,
                    status,
                    reason,
                });
            }
        }
    }
    Err(JoinError::TooManyRedirects(target))
}

async fn get(uri: &Uri) -> Result<hyper::Response<hyper::body::Incoming>, String> {
    let authority = uri.authority().ok_or("the join URL has no host")?;
    let address = authority.as_str();
    let stream = TcpStream::connect(address).await;
    let stream = stream.map_err(|error| os_error(&error))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(WriteFirst::new(stream)))
        .await
        .map_err(|error| error.to_string())?;
    // Drive the connection in the background and discard its result, because a connection error also fails
    // the request below.
    tokio::spawn(connection);
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    let request = Request::get(target).header(header::HOST, address);
    let request = request
        .body(Empty::<bytes::Bytes>::new())
        .map_err(|error| error.to_string())?;
    sender
        .send_request(request)
        .await
        .map_err(|error| error.to_string())
}
