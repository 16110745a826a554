//! Inputs for failure detection: the health of servers and client agents according to Raft, the transport and
//! the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::v1::{CheckRow, NodeRow, PromotionBlocker, ServerRow};
use lictor_proto::{LogIndex, MonoTime, RaftId};
use lictor_raft::{DiskStatus, PeerProgress, ReplicationState, Status};
use lictor_state::State;

use super::agent_heartbeats::AgentHeartbeats;
use crate::{AutopilotConfig, ClusterMembership, Survey};

/// ID of the check that reports whether a node is alive. In Consul, the gossip layer maintains it.
pub const HEALTH_CHECK: &str = "serfHealth";

/// One server's view of the other members at a point in time.
#[derive(Debug, Clone)]
pub struct ClusterHealth {
    /// Raft status of this server.
    pub status: Status,
    /// Time of the observation, on the same clock as the contact times in `peers`.
    pub now: MonoTime,
    /// Replication progress of all other members. Empty unless this server is the leader.
    pub peers: Vec<PeerProgress>,
    /// Status of this server's disk.
    pub disk: DiskStatus,
    /// How long each healthy server, including this one, has been continuously healthy.
    pub healthy_for: BTreeMap<RaftId, Duration>,
    /// Why each learner has not been promoted yet.
    pub promotion_blockers: BTreeMap<RaftId, PromotionBlocker>,
    /// The latest responses to the leader's probes.
    pub survey: Survey,
    /// The members that have installed the state and applied a recent entry, according to `survey`.
    pub caught_up: BTreeSet<RaftId>,
}

impl ClusterHealth {
    /// Returns the replication progress of another member.
    pub fn peer(&self, id: RaftId) -> Option<&PeerProgress> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// Returns the time since Raft last heard from `peer`, or `None` if it has not since this server became
    /// leader.
    pub fn since_raft_contact(&self, peer: &PeerProgress) -> Option<Duration> {
        Some(Duration::from_millis(self.now.ms_since(peer.last_contact?)))
    }

    /// Returns the time since any member last heard from `peer`, even if its Raft thread or disk is busy.
    pub fn since_any_contact(&self, peer: &PeerProgress) -> Option<Duration> {
        let contacts = [self.since_raft_contact(peer), self.survey.since_contact(peer.id)];
        contacts.into_iter().flatten().min()
    }

    /// Returns whether `peer` has the state, is within autopilot's limits for last contact and trailing logs, and has
    /// enough disk space.
    pub fn is_healthy(&self, peer: &PeerProgress, autopilot: &AutopilotConfig) -> bool {
        self.since_raft_contact(peer)
            .is_some_and(|elapsed| elapsed <= autopilot.last_contact_threshold)
            && self.status.commit.0.saturating_sub(peer.matched.0) <= autopilot.max_trailing_logs
            && peer.disk == DiskStatus::Ok
            && peer.state != ReplicationState::Snapshotting
            && (!peer.is_learner || self.caught_up.contains(&peer.id))
    }
}

/// The data that an autopilot run needs in addition to [`ClusterHealth`].
#[derive(Debug)]
pub struct AutopilotInput {
    /// The cluster membership at the time when this health data was collected. Autopilot ignores the data if
    /// the membership has changed since.
    pub membership: Arc<ClusterMembership>,
    /// The effective autopilot settings.
    pub autopilot: Arc<AutopilotConfig>,
    /// The silence after which a member is declared failed. At least [`crate::FAILURE_TIMEOUT_MIN`].
    pub failure_timeout: Duration,
    /// The time after its failure at which a client agent is deregistered, unless it advertises its own. Zero selects 72 hours.
    pub reconnect_timeout: Duration,
    /// The responses to probes that were sent after [`crate::Action::CollectHealth`].
    pub survey: Survey,
    /// The age of `survey`. It is high if collecting the other fields had to wait for the apply stage.
    pub survey_age: Duration,
    /// The leader's [`State::clock_ms`].
    pub clock_ms: u64,
    /// The leader's [`State::replaced_at`].
    pub replaced_at: LogIndex,
    /// Updated records of the running members that have a new name, address or version.
    pub updated_members: Vec<ServerRow>,
    /// The catalog nodes whose health may need an update.
    pub nodes: MonitoredNodes,
}

/// The catalog nodes whose health the leader maintains, each with its [`HEALTH_CHECK`].
#[derive(Debug, Default)]
pub struct MonitoredNodes(pub(crate) Vec<(NodeKind, Arc<NodeRow>, Option<Arc<CheckRow>>)>);

#[derive(Debug, Clone, Copy)]
pub(crate) enum NodeKind {
    Member(RaftId),
    /// A server that is no longer a member. Unless the leader marks it as failed, its sessions hold their
    /// locks forever.
    FormerServer,
    /// A client agent, with the time since its last heartbeat if this leader has received one.
    Agent(Option<Duration>),
}

impl MonitoredNodes {
    /// Returns the servers, and the client agents that `heartbeats` selects at the time `now`.
    pub fn collect(
        state: &State,
        membership: &ClusterMembership,
        heartbeats: &mut AgentHeartbeats,
        now: Duration,
    ) -> Self {
        let members = membership.servers();
        let members = members.filter_map(|server| {
            Some((
                NodeKind::Member(RaftId(server.raft_id)),
                state.node(&server.name)?,
            ))
        });
        // Do not mark a former server's node as failed while the node still has a TTL session. The session's
        // owner has moved to this cluster and is renewing the session.
        let former = former_servers(state, membership)
            .filter(|node| {
                !state
                    .sessions_of_node(&node.node)
                    .any(|session| session.ttl_ms > 0 && !session.is_nodeless)
            })
            .map(|node| (NodeKind::FormerServer, node));
        let servers = members.chain(former).map(|(kind, node)| {
            let check = state.check(&node.node, HEALTH_CHECK);
            (kind, Arc::clone(node), check.cloned())
        });
        let agents = heartbeats.unhealthy(state, now).into_iter();
        let agents = agents
            .filter(|(node, ..)| !membership.has_name(&node.node))
            .map(|(node, check, silence)| (NodeKind::Agent(silence), node, check));
        Self(servers.chain(agents).collect())
    }
}

/// Returns the servers in the catalog that are not members, because they were replaced or were restored from
/// a snapshot.
pub fn former_servers<'a>(
    state: &'a State,
    membership: &ClusterMembership,
) -> impl Iterator<Item = &'a Arc<NodeRow>> {
    let nodes = state
        .services_named("consul")
        .filter_map(|service| state.node(&service.node));
    nodes.filter(|node| {
        node.client.is_none()
            && state.check(&node.node, HEALTH_CHECK).is_some()
            && !membership.has_name(&node.node)
    })
}

/// Returns the client agents in the catalog.
pub fn client_agents<'a>(
    state: &'a State,
    membership: &ClusterMembership,
) -> impl Iterator<Item = &'a Arc<NodeRow>> {
    state
        .agent_nodes("")
        .filter(|node| !membership.has_name(&node.node))
}

/// Returns the number of client agents in the catalog, and how many of them have failed.
pub fn count_client_agents(state: &State, membership: &ClusterMembership) -> (usize, usize) {
    let servers = membership.servers().filter_map(|server| state.node(&server.name));
    let former_agents = servers.filter(|node| node.client.is_some()).count();
    let failed = state
        .failed_nodes()
        .filter(|node| node.client.is_some() && !membership.has_name(&node.node));
    (
        state.row_counts().agents.saturating_sub(former_agents),
        failed.count(),
    )
}
