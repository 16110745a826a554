//! Handlers for `/v1/snapshot`: saving and restoring snapshots. Both directions stream, so a snapshot file is
//! never held in memory.

mod log_stream;

use std::io;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use lictor_node::{RestoreError, SnapshotUpload};
use tokio::sync::mpsc;

use crate::request::acl::{Access, Resource};
use crate::request::body;
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::{QueryHeaders, Reply};

/// Maximum number of body chunks queued for writing to disk.
const CHUNKS_MAX: usize = 8;

/// Handles `GET` and `PUT /v1/snapshot`. With `?log`, streams committed Raft log entries instead, so that a
/// backup can be continued past its snapshot.
pub(crate) async fn serve(ctx: RequestContext) -> Result<Reply, ApiError> {
    // A snapshot contains the secrets of all tokens, so it requires `acl:write`.
    ctx.authorize(Resource::Acl, Access::Write)?;
    // Reject `?at`. A point-in-time restore is done by the command line, and the API would restore the whole snapshot instead.
    ctx.reject_params(&["at"])?;
    if ctx.verb == Verb::Put || !ctx.query().has("log") {
        ctx.reject_params(&["log", "from", "cluster"])?;
    }
    match ctx.verb {
        Verb::Put if ctx.query().has("stale") => Err(ApiError::internal("stale not allowed for restore")),
        Verb::Put => restore(ctx).await,
        _ if ctx.query().has("log") => log_stream::stream_log(&ctx).await,
        _ => {
            let consistency = ctx.read_options()?.consistency;
            save(&ctx, ctx.read_barrier(consistency).await?).await
        }
    }
}

async fn save(ctx: &RequestContext, read: lictor_node::ReadMeta) -> Result<Reply, ApiError> {
    let slot = ctx.api.admit_backup(ctx.authz())?;
    let (node, writers) = (ctx.api.node.clone(), &ctx.api.writer_pool);
    let saved = writers.run_blocking(move || node.save()).await;
    let saved = saved.unwrap_or_else(|| Err(io::Error::other("the server is shutting down")));
    let saved = saved.map_err(|error| snapshot_error("save", &error))?;
    let index = saved.meta().index;
    let chunks = writers.stream_blocking(ctx.api.limits.chunk_timeout(), move |pipe| {
        let _slot = slot;
        saved.write_to(pipe).inspect_err(|error| {
            // The status has been sent, so the client sees only an aborted response.
            if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::TimedOut) {
                tracing::error!(%error, "failed to save snapshot");
            }
        })
    });
    let reply = Reply::chunked(chunks).with_meta(QueryHeaders::new(index, read));
    Ok(reply.with_header(CONTENT_TYPE, HeaderValue::from_static("application/x-gzip")))
}

/// Restores a snapshot. Responds with 200 and an empty body, or with Consul's error text. An invalid snapshot
/// leaves the state unchanged.
async fn restore(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    let permit = ctx.permit(Resource::Acl)?;
    let upload = ctx
        .api
        .node
        .upload(&permit)
        .map_err(|error| staging_error(&error))?;
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let writing = tokio::task::spawn_blocking(move || write(upload, receiver));
    let received = match ctx.take_body() {
        Some(body) => body::stream_to(body, ctx.api.limits.body_grace, ctx.route.body, sender).await,
        None => Ok(()),
    };
    let upload = writing
        .await
        .map_err(io::Error::other)
        .and_then(|written| written);
    let upload = upload.map_err(|error| staging_error(&error))?;
    received?;
    ctx.api.node.restore(&permit, ctx.authz(), upload).await??;
    let octets = HeaderValue::from_static("application/octet-stream");
    Ok(Reply::empty(StatusCode::OK).with_header(CONTENT_TYPE, octets))
}

fn write(mut upload: SnapshotUpload, mut chunks: mpsc::Receiver<Bytes>) -> io::Result<SnapshotUpload> {
    while let Some(chunk) = chunks.blocking_recv() {
        upload.write(&chunk)?;
    }
    Ok(upload)
}

fn staging_error(error: &io::Error) -> ApiError {
    snapshot_error("stage", error)
}

fn snapshot_error(action: &'static str, error: &io::Error) -> ApiError {
    let text = format!("failed to {action} snapshot: {error}");
    if error.kind() == io::ErrorKind::ResourceBusy {
        return ApiError::too_many("concurrent snapshots", text);
    }
    tracing::error!("{text}");
    ApiError::internal(text)
}

impl From<RestoreError> for ApiError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Propose(error) => error.into(),
            RestoreError::Staging(error) => staging_error(&error),
            _ => Self::internal(error.to_string()),
        }
    }
}
