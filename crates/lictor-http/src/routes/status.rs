//! Handlers for `/v1/status`, which report the leader and the voters. They require no token.

use hyper::header::{HeaderName, HeaderValue};

use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const X_CLUSTER: HeaderName = HeaderName::from_static("x-lictor-cluster");

/// Handles `GET /v1/status/leader`: returns the leader's `address:port`, or an empty string if there is no
/// leader.
pub(crate) async fn leader(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    Ok(Reply::json(&ctx.api.node.status().leader))
}

/// Handles `GET /v1/status/peers`: returns the `address:port` of every voter. `?explain` adds the ID of the cluster, by which
/// a client with several addresses tells clusters apart.
pub(crate) async fn peers(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    let (reply, id) = (
        Reply::json(&ctx.api.node.status().peers),
        ctx.api.node.cluster_id(),
    );
    Ok(match HeaderValue::try_from(id.to_string()) {
        Ok(value) if ctx.query().has("explain") && !id.is_nil() => reply.with_header(X_CLUSTER, value),
        _ => reply,
    })
}
