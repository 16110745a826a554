//! Handler for `GET /v1/snapshot?log`, which streams committed log entries until the client disconnects.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use lictor_node::{LogFollower, Waiter};
use lictor_proto::{LogIndex, go};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use crate::answer::body::Flow;
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::Reader;
use crate::request::ctx::Ctx;
use crate::request::extras;
use crate::request::shared::Shared;

/// Streams the log from its current end, or from the entry after `?from`. Responds with 410 if the log cannot
/// be resumed from that index.
pub(super) async fn follow(ctx: &Ctx) -> Result<Reply, ApiError> {
    let from = ctx.query().non_empty("from").map(|from| {
        let index = go::parse_uint(from.as_bytes());
        index.map_err(|_| extras::refused("from", from.as_bytes(), "not a valid index"))
    });
    let from = from.transpose()?.map(LogIndex);
    // Catch up first, because the stream does not include entries committed before it starts.
    ctx.gate(ctx.read_options()?.consistency).await?;
    let slot = ctx.shared.streams.enter()?;
    let end = ctx.shared.node.watches().register(&[Shared::END])?;
    let node = ctx.shared.node.clone();
    let follower = tokio::task::spawn_blocking(move || node.follow_log(from)).await;
    let follower = follower.map_err(|error| ApiError::internal(error.to_string()))?;
    let follower = follower.map_err(|gone| ApiError::new(StatusCode::GONE, gone.to_string()))?;
    let (pieces, body) = mpsc::channel(1);
    let passing = pass_on(
        Arc::clone(&ctx.shared),
        ctx.reader().clone(),
        follower,
        pieces,
        end,
        slot,
    );
    tokio::spawn(passing);
    let kind = HeaderValue::from_static("application/octet-stream");
    Ok(Reply::flow(Flow::new(body)).with_header(CONTENT_TYPE, kind))
}

async fn pass_on(
    shared: Arc<Shared>,
    reader: Reader,
    mut follower: LogFollower,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    mut end: Waiter,
    _slot: OwnedSemaphorePermit,
) {
    let patience = shared.limits.write_timeout;
    let passing = async {
        while let Some(records) = follower.next().await {
            // End the stream if the token has been deleted since the request began.
            if reader.refresh().is_err() {
                return;
            }
            let sent = timeout(patience, pieces.send(Ok(records.into()))).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
    };
    tokio::select! {
        () = passing => {}
        () = pieces.closed() => {}
        () = async { while !shared.is_stopping() { end.changed().await } } => {}
    }
}
