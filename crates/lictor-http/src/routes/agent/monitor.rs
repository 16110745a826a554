//! Handler for `GET /v1/agent/monitor`, which streams this agent's log.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use lictor_node::Waiter;
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;

use crate::answer::body::Flow;
use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Reader, Resource};
use crate::request::ctx::Ctx;
use crate::request::shared::Shared;

/// Streams log lines until the client disconnects or the agent stops. `?loglevel` sets the minimum level, and
/// `?logjson` selects JSON output.
pub(crate) async fn monitor(ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.authorize(Resource::Agent(&ctx.shared.node.identity().node), Access::Read)?;
    let name = ctx.query().text("loglevel").filter(|name| !name.is_empty());
    let name = name.as_deref().unwrap_or("INFO");
    let level = level(name).ok_or_else(|| ApiError::bad_request(format!("Unknown log level: {name}")))?;
    let is_json = ctx.query().has("logjson");
    let Some(monitor) = &ctx.shared.options().monitor else {
        return Err(ApiError::internal("Streaming not supported"));
    };
    let stop = ctx.shared.node.watches().register(&[Shared::END])?;
    let lines = monitor.watch(level, is_json).ok_or_else(|| {
        let text = "too many clients are streaming this agent's log";
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
    })?;
    let (sender, body) = mpsc::channel(1);
    let reader = ctx.reader().clone();
    tokio::spawn(pass_on(Arc::clone(&ctx.shared), reader, lines, sender, stop));
    Ok(Reply::flow(Flow::new(body)))
}

/// Parses one of Consul's log level names.
fn level(name: &str) -> Option<LevelFilter> {
    Some(match name.to_ascii_uppercase().as_str() {
        "TRACE" => LevelFilter::TRACE,
        "DEBUG" => LevelFilter::DEBUG,
        "INFO" => LevelFilter::INFO,
        "WARN" => LevelFilter::WARN,
        "ERR" | "ERROR" => LevelFilter::ERROR,
        _ => return None,
    })
}

async fn pass_on(
    shared: Arc<Shared>,
    reader: Reader,
    mut lines: mpsc::Receiver<Bytes>,
    body: mpsc::Sender<std::io::Result<Bytes>>,
    mut stop: Waiter,
) {
    while !shared.is_stopping() {
        tokio::select! {
            line = lines.recv() => {
                let Some(line) = line else { return };
                // End the stream if the token has been deleted since the request began.
                if reader.refresh().is_err() || body.send(Ok(line)).await.is_err() {
                    return;
                }
            }
            () = body.closed() => return,
            () = stop.changed() => {}
        }
    }
}
