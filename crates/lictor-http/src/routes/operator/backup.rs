//! Handler for `/v1/operator/backup`, through which a snapshot agent identifies the cluster and reports its progress.

use lictor_node::Consistency;
use lictor_proto::go_json;
use serde::Deserialize;
use serde_json::json;

use crate::request::acl::{Access, Resource};
use crate::request::context::{RequestContext, Verb};
use crate::response::error::ApiError;
use crate::response::reply::Reply;

const BODY_MAX_BYTES: usize = 4096;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Report {
    restorable_until_ms: u64,
}

/// Both methods require `acl:write`, as a snapshot does, so that the agent's token needs nothing else.
pub(crate) async fn backup(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    if ctx.verb == Verb::Get {
        let consistency = ctx.read_options()?.consistency;
        ctx.authorize(Resource::Acl, Access::Write)?;
        // A server has no cluster ID until it has bootstrapped or joined.
        let has_cluster = !ctx.api.node.cluster_id().is_nil();
        ctx.read_barrier(if has_cluster {
            consistency
        } else {
            Consistency::Default
        })
        .await?;
        return Ok(Reply::json(
            &json!({"ClusterID": ctx.api.node.cluster_id().to_string()}),
        ));
    }
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let permit = ctx.permit(Resource::Acl)?;
    let report: Report = go_json::first(&go_json::text(&body)).map_err(|cause| ApiError::decode(&cause))?;
    ctx.api
        .node
        .report_backup(&permit, report.restorable_until_ms)
        .await?;
    Ok(Reply::bool(true))
}
