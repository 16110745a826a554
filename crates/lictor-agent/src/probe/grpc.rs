//! gRPC checks: one call to the standard health service (`grpc.health.v1.Health/Check`), in plaintext or over
//! TLS.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_peer::CheckTls;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{CheckResult, tls};
use crate::service_definition::{CheckTarget, Health};

/// Maximum response size. A normal health response is 7 bytes.
const RESPONSE_MAX_BYTES: usize = 64 * 1024;

/// The gRPC `HealthCheckRequest` message. An empty service name queries the whole server.
#[derive(Clone, PartialEq, Message)]
struct CheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// The gRPC `HealthCheckResponse` message.
#[derive(Clone, PartialEq, Message)]
struct CheckResponse {
    #[prost(enumeration = "Status", tag = "1")]
    status: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
enum Status {
    Unknown = 0,
    Serving = 1,
    NotServing = 2,
    ServiceUnknown = 3,
}

/// Runs the check once. The target address is `HOST:PORT` or `HOST:PORT/SERVICE`.
pub(super) async fn check(target: &CheckTarget, agent_tls: Option<&CheckTls>) -> CheckResult {
    match query_status(target, agent_tls).await {
        Ok(Status::Serving) => {
            CheckResult::new(Health::Passing, format!("gRPC check {}: success", target.address))
        }
        Ok(status) => {
            let status = match status {
                Status::Unknown => "UNKNOWN",
                Status::Serving => "SERVING",
                Status::NotServing => "NOT_SERVING",
                Status::ServiceUnknown => "SERVICE_UNKNOWN",
            };
            let text = format!("gRPC {} serving status: {status}", target.address);
            CheckResult::new(Health::Critical, text)
        }
        Err(reason) => CheckResult::new(Health::Critical, reason),
    }
}

/// Returns the check output for a call that timed out.
pub(super) fn timeout_message() -> String {
    rpc_error(4, "context deadline exceeded")
}

async fn query_status(target: &CheckTarget, agent_tls: Option<&CheckTls>) -> Result<Status, String> {
    let (server, service) = target.address.split_once('/').unwrap_or((&target.address, ""));
    let unavailable = |reason: String| rpc_error(14, &format!("connection error: desc = {reason:?}"));
    let dialing = |reason: String| unavailable(format!("transport: Error while dialing: {reason}"));
    let stream = super::dial(server).await.map_err(dialing)?;
    let message = build_request(target, server, service)?;
    let response = if target.use_tls {
        let stream = tls::connect(stream, server, target, agent_tls, tls::Protocol::Http2)
            .await
            .map_err(|reason| unavailable(format!("transport: authentication handshake failed: {reason}")))?;
        exchange(stream, message).await
    } else {
        exchange(stream, message).await
    };
    read_status(response.map_err(unavailable)?).await
}

fn build_request(target: &CheckTarget, server: &str, service: &str) -> Result<Request<Full<Bytes>>, String> {
    let scheme = if target.use_tls { "https" } else { "http" };
    let check_request = CheckRequest {
        service: service.to_owned(),
    };
    // gRPC message framing: a compression flag (0), then the message length.
    let mut body = BytesMut::new();
    body.put_u8(0);
    body.put_u32(u32::try_from(check_request.encoded_len()).unwrap_or(u32::MAX));
    body.extend_from_slice(&check_request.encode_to_vec());
    Request::post(format!("{scheme}://{server}/grpc.health.v1.Health/Check"))
        .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
        .header(TE, HeaderValue::from_static("trailers"))
        .header(USER_AGENT, HeaderValue::from_static("Consul Health Check"))
        .body(Full::new(body.freeze()))
        .map_err(|error| error.to_string())
}

async fn exchange<S>(stream: S, message: Request<Full<Bytes>>) -> Result<Response<Incoming>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let text = |error: hyper::Error| error.to_string();
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .map_err(text)?;
    // The connection closes once the response and the sender are dropped. Its errors surface through the
    // response.
    tokio::spawn(async move { drop(connection.await) });
    sender.send_request(message).await.map_err(text)
}

/// Extracts the serving status from a response. A gRPC error is in the trailers, or in the headers of a
/// trailers-only response.
async fn read_status(response: Response<Incoming>) -> Result<Status, String> {
    if response.status() != http::StatusCode::OK {
        let description = format!(
            "unexpected HTTP status code received from server: {}",
            response.status()
        );
        return Err(rpc_error(2, &description));
    }
    let (parts, body) = response.into_parts();
    check_grpc_status(&parts.headers)?;
    let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await;
    let body = body.map_err(|error| rpc_error(13, &error.to_string()))?;
    if let Some(trailers) = body.trailers() {
        check_grpc_status(trailers)?;
    }
    let bytes = body.to_bytes();
    let check_response = bytes
        .get(5..)
        .and_then(|message| CheckResponse::decode(message).ok())
        .ok_or_else(|| rpc_error(13, "response is not a valid health check response"))?;
    Ok(check_response.status())
}

fn check_grpc_status(headers: &HeaderMap) -> Result<(), String> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status")
        .and_then(|code| code.parse().ok())
        .unwrap_or(0);
    if code == 0 {
        Ok(())
    } else {
        Err(rpc_error(code, text("grpc-message").unwrap_or_default()))
    }
}

/// Formats a gRPC error as the Go client does.
fn rpc_error(code: usize, description: &str) -> String {
    const NAMES: [&str; 17] = [
        "OK",
        "Canceled",
        "Unknown",
        "InvalidArgument",
        "DeadlineExceeded",
        "NotFound",
        "AlreadyExists",
        "PermissionDenied",
        "ResourceExhausted",
        "FailedPrecondition",
        "Aborted",
        "OutOfRange",
        "Unimplemented",
        "Internal",
        "Unavailable",
        "DataLoss",
        "Unauthenticated",
    ];
    let name = NAMES.get(code).copied().unwrap_or("Unknown");
    format!("rpc error: code = {name} desc = {description}")
}
