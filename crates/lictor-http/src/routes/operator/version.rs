//! Handler for `GET /v1/operator/version`, which returns each server's Lictor version and the cluster version
//! that all of them support.

use serde_json::{Value, json};

use crate::answer::error::ApiError;
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Resource};
use crate::request::ctx::Ctx;

pub(crate) async fn version(ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.check_datacenter()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let roster = ctx.shared.node.roster();
    let servers = roster.servers().map(|server| {
        json!({
            "ID": server.node_id,
            "Node": server.name,
            "Version": server.version,
            "Level": server.level,
        })
    });
    let servers: Vec<Value> = servers.collect();
    Ok(Reply::json(&json!({"Level": roster.level(), "Servers": servers})))
}
