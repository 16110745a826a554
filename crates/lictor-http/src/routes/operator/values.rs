//! Handler for `GET /v1/operator/values`, which returns the condition of the values on each server's disk.

use lictor_proto::v1::ValueHealth;
use serde_json::{Value, json};

use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

pub(crate) async fn values(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.read_options()?;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let servers = ctx.api.node.value_health().await.into_iter().map(
        |(node, health)| json!({"Node": node, "Values": health.map(|health| health_json(&ctx, &health))}),
    );
    Ok(Reply::json(&servers.collect::<Vec<_>>()))
}

fn health_json(ctx: &RequestContext, health: &ValueHealth) -> Value {
    let visible = (health.values.iter()).filter(|value| ctx.authz().can_read(Resource::Key(&value.key)));
    let keys = visible.map(|value| {
        json!({
            "Key": String::from_utf8_lossy(&value.key),
            "ModifyIndex": value.modify_index,
            "History": value.is_history,
            "Lost": value.is_lost,
        })
    });
    json!({
        "ScrubEnabled": health.is_scrub_enabled,
        "ScrubAgeSeconds": health.scrub_age_ms.map(|age_ms| age_ms / 1000),
        "Repaired": health.repaired,
        "Corrupt": health.corrupt,
        "Lost": health.lost,
        "Keys": keys.collect::<Vec<_>>(),
    })
}
