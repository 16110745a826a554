//! Handler for `GET /v1/snapshot?log`, which streams committed log entries until the client disconnects.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use lictor_node::{Consistency, LogTail, Waiter};
use lictor_proto::{LogIndex, go_compat};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::request::acl::RequestAuthorizer;
use crate::request::api_state::ApiState;
use crate::request::context::RequestContext;
use crate::request::kv_extensions;
use crate::response::body::ChunkReceiver;
use crate::response::error::ApiError;
use crate::response::quota::Charge;
use crate::response::reply::Reply;

/// Streams committed Raft log entries, starting at the current end of the log or after the log index in
/// `?from`. Responds with 410 if the log cannot be resumed from that index, or if `?cluster` names another cluster.
pub(super) async fn stream_log(ctx: &RequestContext) -> Result<Reply, ApiError> {
    let from = ctx.query().non_empty("from").map(|from| {
        let index = go_compat::parse_uint(from.as_bytes());
        index.map_err(|_| kv_extensions::invalid_param("from", from.as_bytes(), "not a valid index"))
    });
    let from = from.transpose()?.map(LogIndex);
    // Catch up with the leader first. The stream starts at the end of this server's log, which could
    // otherwise lag behind the cluster.
    ctx.read_options()?;
    ctx.read_barrier(Consistency::Default).await?;
    if (ctx.query().non_empty("cluster")).is_some_and(|id| *id != ctx.api.node.cluster_id().to_string()) {
        return Err(ApiError::new(
            StatusCode::GONE,
            "this server belongs to another cluster; save a new snapshot",
        ));
    }
    let slot = ctx.api.admit_backup(ctx.authz())?;
    let shutdown = ctx.api.node.watches().register(&[ApiState::SHUTDOWN_TOPIC])?;
    let node = ctx.api.node.clone();
    let tail = tokio::task::spawn_blocking(move || node.log_tails().tail_log(from)).await;
    let tail = tail.map_err(|error| ApiError::internal(error.to_string()))?;
    let tail = tail.map_err(|cause| ApiError::new(StatusCode::GONE, cause.to_string()))?;
    let (chunks, body) = mpsc::channel(1);
    let sending = send_entries(
        Arc::clone(&ctx.api),
        ctx.authz().clone(),
        tail,
        chunks,
        shutdown,
        slot,
    );
    tokio::spawn(sending);
    let kind = HeaderValue::from_static("application/octet-stream");
    Ok(Reply::stream(ChunkReceiver::new(body)).with_header(CONTENT_TYPE, kind))
}

async fn send_entries(
    api: Arc<ApiState>,
    reader: RequestAuthorizer,
    mut tail: LogTail,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    mut shutdown: Waiter,
    _slot: Charge,
) {
    let write_timeout = api.limits.write_timeout;
    let sending = async {
        while let Some(records) = tail.next().await {
            // End the stream if the token has been deleted since the request began.
            if reader.refresh().is_err() {
                return;
            }
            let sent = timeout(write_timeout, chunks.send(Ok(records.into()))).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
    };
    tokio::select! {
        () = sending => {}
        () = chunks.closed() => {}
        () = async { while !api.is_stopping() { shutdown.changed().await } } => {}
    }
}
