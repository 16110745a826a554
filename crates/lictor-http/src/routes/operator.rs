//! Handlers for `/v1/operator`: Raft membership, autopilot, the keyring and server versions.

mod autopilot;
pub(crate) mod keyring;
mod raft;
mod version;

pub(crate) use autopilot::{configuration as autopilot_configuration, health, state};
pub(crate) use raft::{configuration, remove_peer, transfer_leader};
pub(crate) use version::version;

use std::sync::Arc;

use lictor_node::Roster;
use lictor_proto::RaftId;
use lictor_proto::v1::{Census, ServerHealth, ServerRow};

use crate::answer::error::ApiError;
use crate::request::ctx::Ctx;

/// The cluster membership, combined with the leader's health report.
struct Servers {
    roster: Arc<Roster>,
    census: Census,
}

/// The membership and health of one server.
struct Seen<'a> {
    row: &'a ServerRow,
    health: ServerHealth,
    /// The server's RPC address, as `host:port`.
    address: String,
    leads: bool,
    votes: bool,
}

impl Servers {
    async fn ask(ctx: &Ctx) -> Result<Self, ApiError> {
        let census = ctx.shared.node.census().await?;
        Ok(Self {
            roster: ctx.shared.node.roster(),
            census,
        })
    }

    fn iter(&self) -> impl Iterator<Item = Seen<'_>> {
        self.roster.servers().map(|row| Seen {
            row,
            // A server that has just joined has no health report yet.
            health: self
                .census
                .servers
                .iter()
                .find(|health| health.raft_id == row.raft_id)
                .copied()
                .unwrap_or_default(),
            address: self.roster.address(RaftId(row.raft_id)).unwrap_or_default(),
            leads: self.census.leader == row.raft_id,
            votes: self
                .roster
                .members()
                .voters()
                .any(|voter| voter == RaftId(row.raft_id)),
        })
    }
}
