//! Handlers for `/v1/operator/raft`: reading the Raft configuration, removing peers and transferring
//! leadership.

use lictor_proto::RaftId;
use lictor_proto::go_compat;
use lictor_proto::v1::{ClusterHealthReport, ServerRow};
use serde_json::{Value, json};

use super::{ClusterView, ServerView};
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

/// Handles `GET /v1/operator/raft/configuration`. `?explain` adds whether each server is `Alive`. Without a leader,
/// that is this server's own view.
pub(crate) async fn configuration(ctx: RequestContext) -> Result<Reply, ApiError> {
    let is_stale = ctx.read_options()?.consistency == lictor_node::Consistency::Stale;
    ctx.authorize(Resource::Operator, Access::Read)?;
    let servers = if is_stale && ctx.api.node.leader().is_none() {
        ClusterView {
            membership: ctx.api.node.membership(),
            health_report: ClusterHealthReport::default(),
        }
    } else {
        ClusterView::fetch(&ctx).await?
    };
    let unreachable = ctx
        .api
        .node
        .diagnose_leaderless()
        .map(|diagnosis| diagnosis.unreachable);
    let to_json = |server: ServerView<'_>| {
        let mut entry = server_json(&server);
        if ctx.query().has("explain") {
            let is_other = |other: &ServerRow| other.raft_id != server.row.raft_id;
            let is_reachable = unreachable
                .as_ref()
                .map(|unreachable| unreachable.iter().all(is_other));
            entry["Alive"] = json!(is_reachable.unwrap_or(server.health.alive));
        }
        entry
    };
    let entries: Vec<Value> = servers.iter().map(to_json).collect();
    Ok(Reply::json(&json!({"Servers": entries, "Index": 0})))
}

fn server_json(server: &ServerView<'_>) -> Value {
    json!({
        "ID": server.row.node_id,
        "Node": server.row.name,
        "Address": server.address,
        "Leader": server.is_leader,
        "ProtocolVersion": "3",
        "Voter": server.is_voter,
        "LastIndex": server.health.last_index,
    })
}

/// Handles `DELETE /v1/operator/raft/peer`.
pub(crate) async fn remove_peer(ctx: RequestContext) -> Result<Reply, ApiError> {
    let permit = ctx.permit(Resource::Operator)?;
    let query = ctx.query();
    let (param, value) = match (query.non_empty("id"), query.non_empty("address")) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        (None, None) => {
            return Err(ApiError::bad_request(
                "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove",
            ));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("Must specify only one of ?id or ?address"));
        }
    };
    // Catch up with the leader first, so that a lagging server uses the current membership.
    ctx.read_barrier(lictor_node::Consistency::Default).await?;
    let membership = ctx.api.node.membership();
    let found = membership.servers().find(|server| match param {
        "id" => server.node_id == *value,
        _ => membership.address(RaftId(server.raft_id)).as_deref() == Some(&*value),
    });
    let Some(server) = found else {
        let quoted = go_compat::quote(value.as_bytes());
        return Err(ApiError::internal(format!(
            "{param} {quoted} was not found in the Raft configuration"
        )));
    };
    let id = RaftId(server.raft_id);
    ctx.api.node.remove_member(&permit, id).await??;
    Ok(Reply::empty_json())
}

/// Handles `POST /v1/operator/raft/transfer-leader`.
pub(crate) async fn transfer_leader(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let permit = ctx.permit(Resource::Operator)?;
    let node = &ctx.api.node;
    let to = match ctx.query().non_empty("id") {
        None => None,
        Some(id) => {
            let membership = node.membership();
            let found = membership.servers().find(|server| server.node_id == *id);
            let unknown = || ApiError::internal(format!("Could not find address for server id {id}"));
            Some(RaftId(found.ok_or_else(unknown)?.raft_id))
        }
    };
    node.request_leadership_transfer(&permit, to).await??;
    Ok(Reply::json(&json!({"Success": true})))
}
