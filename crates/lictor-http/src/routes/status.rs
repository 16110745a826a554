//! Handlers for `/v1/status`, which report the leader and the voters. They require no token.

use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Handles `GET /v1/status/leader`: returns the leader's `address:port`, or an empty string if there is no
/// leader.
pub(crate) async fn leader(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    Ok(Reply::json(&ctx.api.node.status().leader))
}

/// Handles `GET /v1/status/peers`: returns the `address:port` of every voter.
pub(crate) async fn peers(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    Ok(Reply::json(&ctx.api.node.status().peers))
}
