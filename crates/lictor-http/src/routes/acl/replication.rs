//! Handlers for `/v1/acl/replication`.

use lictor_node::cause_label;
use lictor_proto::v1::{AclReplicationCause, AclReplicationError, AclReplicationStatus};
use serde::Serialize;
use uuid::Uuid;

use super::{authorize_write, check_enabled, format_id, format_time};
use crate::request::context::RequestContext;
use crate::request::primary_datacenter::check_replicated;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status<'a> {
    enabled: bool,
    running: bool,
    source_datacenter: &'a str,
    replication_type: &'static str,
    replicated_index: u64,
    replicated_role_index: u64,
    replicated_token_index: u64,
    last_success: String,
    last_error: String,
    last_error_message: &'a str,
    #[serde(flatten)]
    explained: Option<Explained>,
}

/// The fields that `?explain` adds.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Explained {
    lag_ms: u64,
    /// The kind of the error that stops replication now, or empty.
    error_cause: &'static str,
    unconfirmed_cluster: String,
}

/// Handles `GET /v1/acl/replication`. As in Consul, it needs no token, so that health checks can use it.
pub(crate) async fn replication(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    ctx.read_options()?;
    let primary = ctx.api.node.acl_primary();
    let status = match primary {
        Some(_) => ctx.api.node.acl_replication_status().await?,
        None => AclReplicationStatus::default(),
    };
    let time = |ns| match ns {
        0 => "0001-01-01T00:00:00Z".to_owned(),
        ns => format_time(ns),
    };
    let cause = status.error.as_ref().map(AclReplicationError::cause);
    let has_stopped = matches!(
        cause,
        Some(AclReplicationCause::NoToken | AclReplicationCause::Unconfirmed)
    );
    Ok(Reply::json(&Status {
        enabled: primary.is_some(),
        running: primary.is_some() && !has_stopped,
        source_datacenter: primary.unwrap_or_default(),
        replication_type: primary.map_or("", |_| "tokens"),
        replicated_index: status.policies_index,
        replicated_role_index: status.policies_index,
        replicated_token_index: status.tokens_index,
        last_success: time(status.last_success_ns),
        last_error: time(status.last_error_ns),
        last_error_message: &status.last_error,
        explained: ctx.query().has("explain").then(|| Explained {
            lag_ms: status.lag_ms,
            error_cause: status.error.as_ref().map_or("", cause_label),
            unconfirmed_cluster: match &status.unconfirmed_cluster[..] {
                [] => String::new(),
                id => format_id(id),
            },
        }),
    }))
}

/// Handles `PUT /v1/acl/replication/confirm/:cluster`: lets that cluster of the primary replace the global ACL objects.
pub(crate) async fn confirm_primary(ctx: RequestContext) -> Result<Reply, ApiError> {
    check_enabled(&ctx)?;
    let permit = authorize_write(&ctx)?;
    if ctx.api.node.acl_primary().is_none() {
        return Err(ApiError::bad_request(
            "This datacenter is not a secondary, and replicates no ACLs",
        ));
    }
    let cluster = Uuid::try_parse(&ctx.param_text());
    let cluster = cluster.map_err(|_| ApiError::bad_request("Invalid cluster ID: expected a UUID"))?;
    let status = ctx.api.node.confirm_acl_primary(&permit, cluster).await??;
    check_replicated(status).map_err(|reason| {
        ApiError::internal(format!(
            "the cluster was confirmed, but its ACLs have not been replicated yet: {reason}"
        ))
    })?;
    Ok(Reply::bool(true))
}
