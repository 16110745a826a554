//! Handler for `GET /v1/agent/monitor`, which streams this agent's log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_node::Waiter;
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;

use crate::request::acl::{Access, RequestAuthorizer, Resource};
use crate::request::api_state::{ApiState, too_many_monitors};
use crate::request::context::RequestContext;
use crate::response::body::ChunkReceiver;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Interval at which the token of an idle stream is checked again.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Streams log lines until the client disconnects, its token loses permission or the agent stops.
/// `?loglevel` sets the minimum level, and `?logjson` selects JSON output.
pub(crate) async fn monitor(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.authorize(Resource::Agent(&ctx.api.node.identity().node), Access::Read)?;
    let name = ctx.query().text("loglevel").filter(|name| !name.is_empty());
    let name = name.as_deref().unwrap_or("INFO");
    let level =
        parse_level(name).ok_or_else(|| ApiError::bad_request(format!("Unknown log level: {name}")))?;
    let is_json = ctx.query().has("logjson");
    let Some(monitor) = &ctx.api.options().monitor else {
        return Err(ApiError::internal("Streaming not supported"));
    };
    let slot = ctx.api.admit_monitor(ctx.authz())?;
    let stop = ctx.api.node.watches().register(&[ApiState::SHUTDOWN_TOPIC])?;
    let lines = monitor.subscribe(level, is_json).ok_or_else(too_many_monitors)?;
    let (sender, body) = mpsc::channel(1);
    let reader = ctx.authz().clone();
    let forwarding = forward_lines(Arc::clone(&ctx.api), reader, lines, sender, stop);
    tokio::spawn(async move {
        forwarding.await;
        drop(slot);
    });
    Ok(Reply::stream(ChunkReceiver::new(body)))
}

/// Parses one of Consul's log level names.
fn parse_level(name: &str) -> Option<LevelFilter> {
    Some(match name.to_ascii_uppercase().as_str() {
        "TRACE" => LevelFilter::TRACE,
        "DEBUG" => LevelFilter::DEBUG,
        "INFO" => LevelFilter::INFO,
        "WARN" => LevelFilter::WARN,
        "ERR" | "ERROR" => LevelFilter::ERROR,
        _ => return None,
    })
}

async fn forward_lines(
    api: Arc<ApiState>,
    reader: RequestAuthorizer,
    mut lines: mpsc::Receiver<Bytes>,
    body: mpsc::Sender<std::io::Result<Bytes>>,
    mut stop: Waiter,
) {
    while !api.is_stopping() {
        tokio::select! {
            line = lines.recv() => {
                let Some(line) = line else { return };
                if reader.reauthorize().await.is_err() || body.send(Ok(line)).await.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(IDLE_CHECK_INTERVAL) => {
                if reader.reauthorize().await.is_err() {
                    return;
                }
            }
            () = body.closed() => return,
            () = stop.changed() => {}
        }
    }
}
