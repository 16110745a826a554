//! Handlers for `/v1/operator`: Raft membership, autopilot, the keyring, security settings, stored values, backups and
//! server versions.

mod autopilot;
mod backup;
pub(crate) mod keyring;
mod raft;
mod security;
mod values;
mod version;

pub(crate) use autopilot::{
    add_metrics as add_autopilot_metrics, configuration as autopilot_configuration, health, state,
};
pub(crate) use backup::backup;
pub(crate) use raft::{configuration, remove_peer, transfer_leader};
pub(crate) use security::security;
pub(crate) use values::values;
pub(crate) use version::version;

use std::sync::Arc;

use lictor_node::ClusterMembership;
use lictor_proto::RaftId;
use lictor_proto::v1::{ClusterHealthReport, ServerHealthReport, ServerRow};

use crate::request::context::RequestContext;
use crate::response::error::ApiError;

/// The cluster membership, combined with the health of each server as the leader reports it.
struct ClusterView {
    membership: Arc<ClusterMembership>,
    health_report: ClusterHealthReport,
}

/// The membership and health of one server.
struct ServerView<'a> {
    row: &'a ServerRow,
    health: ServerHealthReport,
    /// The server's RPC address, as `host:port`.
    address: String,
    is_leader: bool,
    is_voter: bool,
}

impl ClusterView {
    async fn fetch(ctx: &RequestContext) -> Result<Self, ApiError> {
        let health_report = ctx.api.node.server_health().await?;
        Ok(Self {
            membership: ctx.api.node.membership(),
            health_report,
        })
    }

    fn iter(&self) -> impl Iterator<Item = ServerView<'_>> {
        self.membership.servers().map(|row| ServerView {
            row,
            // A server that has just joined has no health report yet.
            health: self
                .health_report
                .servers
                .iter()
                .find(|health| health.raft_id == row.raft_id)
                .copied()
                .unwrap_or_default(),
            address: self.membership.address(RaftId(row.raft_id)).unwrap_or_default(),
            is_leader: self.health_report.leader == row.raft_id,
            is_voter: self
                .membership
                .members()
                .voters()
                .any(|voter| voter == RaftId(row.raft_id)),
        })
    }
}
