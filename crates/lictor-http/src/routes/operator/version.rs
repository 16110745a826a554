//! Handler for `GET /v1/operator/version`, which returns each server's Lictor version and the cluster version
//! (the feature level that all servers support).

use serde_json::{Value, json};

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

pub(crate) async fn version(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let membership = ctx.api.node.membership();
    let servers = membership.servers().map(|server| {
        json!({
            "ID": server.node_id,
            "Node": server.name,
            "Version": server.version,
            "Level": server.max_cluster_version,
        })
    });
    let servers: Vec<Value> = servers.collect();
    Ok(Reply::json(
        &json!({"Level": membership.cluster_version(), "Servers": servers}),
    ))
}
