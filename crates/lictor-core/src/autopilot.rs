//! Autopilot: the leader's automatic management of members. It adds learners, promotes them once they have
//! caught up, removes dead servers, and maintains the `serfHealth` check of every server and client
//! agent.
//!
//! All changes go through the Raft log, so a deposed leader cannot make any.

mod promotion;

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{
    AutopilotRow, CheckRow, Deregister, MembersContext, NodeRow, PromotionBlocker, Register, ServerRow,
};
use lictor_proto::{Command, RaftId};
use lictor_raft::{DiskStatus, MemberChange, PeerProgress, ReplicationState};

use crate::member_health::NodeKind;
use crate::{ALIVE_WITHIN, AutopilotInput, ClusterHealth, ClusterMembership, DEAD_AFTER, LastContacts};
use promotion::Promotions;
pub use promotion::describe_promotion_blocker;

/// A gap this long between autopilot runs means that the leader stalled. Heartbeats missed during a stall are
/// not evidence that a peer has failed.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// Time without contact after which a server is removed from the cluster (`cleanup_dead_servers`). It leaves
/// time for a restart.
const CLEANUP_AFTER: Duration = Duration::from_secs(45);
/// Minimum number of voters that remain after a dead voter is removed. Fewer voters tolerate no failure, and
/// keep fewer copies of the data.
const CLEANUP_VOTERS_MIN: usize = 3;
/// Grace period before the catalog node of a server that is not a Raft member is marked as failed. The server
/// may be about to join.
const FORMER_SERVER_DEAD_AFTER: Duration = Duration::from_secs(30);
/// Time without a heartbeat after which a client agent is considered dead. It is longer than for servers,
/// because an agent needs a few seconds to fail over to another server, and its sessions must survive that.
const AGENT_DEAD_AFTER: Duration = Duration::from_secs(10);
/// A client agent is considered alive if its last heartbeat is more recent than this.
pub(crate) const AGENT_ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// Time without a heartbeat after which a client agent's node is deregistered (Consul: `reconnect_timeout`).
const AGENT_REAP_AFTER: Duration = Duration::from_secs(72 * 60 * 60);
/// Maximum number of health updates that one autopilot run proposes. Later runs propose the rest.
const HEALTH_UPDATES_MAX: usize = 1024;

/// Autopilot settings, as in Consul.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotConfig {
    /// Whether a server is removed from the cluster after 45 seconds without contact.
    pub cleanup_dead_servers: bool,
    /// Maximum time since the last contact with the leader for a server to count as healthy.
    pub last_contact_threshold: Duration,
    /// Maximum number of entries by which a healthy server may trail the commit index.
    pub max_trailing_logs: u64,
    /// Minimum number of voters that must remain after a dead server is removed. At least three always remain.
    pub min_quorum: u32,
    /// Time that a learner must stay healthy before it is promoted to voter.
    pub server_stabilization_time: Duration,
}

impl Default for AutopilotConfig {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::from_secs(10),
        }
    }
}

impl From<&AutopilotRow> for AutopilotConfig {
    fn from(row: &AutopilotRow) -> Self {
        Self {
            cleanup_dead_servers: row.cleanup_dead_servers,
            last_contact_threshold: Duration::from_nanos(row.last_contact_threshold_nanos),
            max_trailing_logs: row.max_trailing_logs,
            min_quorum: row.min_quorum,
            server_stabilization_time: Duration::from_nanos(row.server_stabilization_time_nanos),
        }
    }
}

impl From<&AutopilotConfig> for AutopilotRow {
    fn from(config: &AutopilotConfig) -> Self {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Self {
            cleanup_dead_servers: config.cleanup_dead_servers,
            last_contact_threshold_nanos: nanos(config.last_contact_threshold),
            max_trailing_logs: config.max_trailing_logs,
            min_quorum: config.min_quorum,
            server_stabilization_time_nanos: nanos(config.server_stabilization_time),
            create_index: 0,
            modify_index: 0,
        }
    }
}

/// A request to add a server as a learner, or to update the address of an existing member.
#[derive(Debug)]
pub struct AddMemberRequest {
    /// The name, address and version that the server advertises.
    pub server: ServerRow,
    /// Whether an operator made the request. Only such a request can readmit a server that an operator
    /// removed.
    pub is_operator_request: bool,
    /// Last contact times, used to check whether a member with the same name is still alive.
    pub last_contacts: LastContacts,
}

/// Changes that one autopilot run proposes: catalog updates (`commands`), followed by at most one membership
/// change.
#[derive(Debug, Default)]
pub(crate) struct AutopilotPlan {
    pub(crate) commands: Vec<Command>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) context: MembersContext,
}

/// The failure detector's verdict on a server or client agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Alive,
    /// Not heard from recently, but not yet for long enough to be considered dead.
    Suspect,
    Dead,
}

/// State that the leader keeps between autopilot runs.
#[derive(Debug, Default)]
pub(crate) struct Autopilot {
    /// For each healthy server, the time since which it has been continuously healthy.
    healthy_since: BTreeMap<RaftId, Duration>,
    promotions: Promotions,
    /// For each server that is in the catalog but is not a Raft member, the time since which it has shown no
    /// activity.
    former_since: BTreeMap<String, Duration>,
    /// How long this server has been running autopilot without a stall.
    pub(crate) observed_for: Duration,
    last_run: Option<Duration>,
}

impl Autopilot {
    /// Returns how long each healthy server has been continuously healthy, for
    /// [`ClusterHealth::healthy_for`].
    pub(crate) fn healthy_for(&self, now: Duration) -> BTreeMap<RaftId, Duration> {
        let healthy = self.healthy_since.iter();
        healthy
            .map(|(id, since)| (*id, now.saturating_sub(*since)))
            .collect()
    }

    /// Returns why each learner has not been promoted yet.
    pub(crate) fn promotion_blockers(&self) -> BTreeMap<RaftId, PromotionBlocker> {
        self.promotions.blockers()
    }

    /// Records that autopilot is running, and resets its state after a stall. Called at the start and end of
    /// each run.
    pub(crate) fn record_run(&mut self, now: Duration) {
        match self.last_run.map(|last_run| now.saturating_sub(last_run)) {
            Some(pause) if pause <= STALL_THRESHOLD => self.observed_for += pause,
            _ => *self = Self::default(),
        }
        self.last_run = Some(now);
    }

    /// Runs autopilot once and returns the changes to propose.
    pub(crate) fn run(
        &mut self,
        health: &ClusterHealth,
        input: &AutopilotInput,
        now: Duration,
    ) -> AutopilotPlan {
        self.record_run(now);
        self.promotions.observe(health, input, now);
        let healthy = health
            .peers
            .iter()
            .filter(|peer| health.is_healthy(peer, &input.autopilot));
        let healthy = healthy.map(|peer| peer.id).chain(health.status.leader);
        self.healthy_since = track_since(&self.healthy_since, healthy, now);
        let former = input
            .nodes
            .0
            .iter()
            .filter(|(kind, ..)| matches!(kind, NodeKind::FormerServer));
        self.former_since = track_since(
            &self.former_since,
            former.map(|(_, node, _)| node.node.clone()),
            now,
        );
        let updates = input.nodes.0.iter().filter_map(|(kind, node, check)| {
            let liveness = match *kind {
                NodeKind::Member(id) => self.member_liveness(health.peer(id)?, health, input),
                NodeKind::FormerServer
                    if now > *self.former_since.get(&node.node)? + FORMER_SERVER_DEAD_AFTER =>
                {
                    Liveness::Dead
                }
                NodeKind::FormerServer => Liveness::Suspect,
                NodeKind::Agent(since_contact) if self.observed_silence(since_contact) > AGENT_REAP_AFTER => {
                    return Some(deregister_command(&node.node));
                }
                NodeKind::Agent(since_contact) => {
                    self.liveness(since_contact, AGENT_ALIVE_WITHIN, AGENT_DEAD_AFTER)
                }
            };
            health_change(node, check.as_deref()?, liveness)
        });
        let mut plan = self.next_membership_change(health, input).unwrap_or_default();
        // A health update must not follow the deregistration of its node.
        plan.commands.splice(..0, updates.take(HEALTH_UPDATES_MAX));
        plan
    }

    /// Returns the time since the last contact with a server or client agent, capped at the time for which
    /// this leader has been running autopilot.
    fn observed_silence(&self, since_contact: Option<Duration>) -> Duration {
        since_contact.map_or(self.observed_for, |since_contact| {
            since_contact.min(self.observed_for)
        })
    }

    fn liveness(
        &self,
        since_contact: Option<Duration>,
        alive_within: Duration,
        dead_after: Duration,
    ) -> Liveness {
        match since_contact {
            Some(since_contact) if since_contact < alive_within => Liveness::Alive,
            _ if self.observed_silence(since_contact) > dead_after => Liveness::Dead,
            _ => Liveness::Suspect,
        }
    }

    fn member_liveness(
        &self,
        peer: &PeerProgress,
        health: &ClusterHealth,
        input: &AutopilotInput,
    ) -> Liveness {
        self.liveness(
            health.since_any_contact(peer, &input.last_contacts),
            ALIVE_WITHIN,
            DEAD_AFTER,
        )
    }

    /// Returns the next membership change, if one is needed. Each autopilot run makes at most one, and the
    /// following run sees its result.
    fn next_membership_change(
        &self,
        health: &ClusterHealth,
        input: &AutopilotInput,
    ) -> Option<AutopilotPlan> {
        let membership = &input.membership;
        let plan = |changes: Vec<MemberChange>, reason: &str| {
            for change in &changes {
                let (action, id) = describe(change);
                let (server, server_id) = (membership.name(id), id.0);
                tracing::info!(
                    server,
                    server_id,
                    action,
                    reason,
                    "autopilot is changing the cluster membership"
                );
            }
            AutopilotPlan {
                changes,
                ..AutopilotPlan::default()
            }
        };
        // Ignore the name, address and version that an unreachable server last reported: it may since have
        // restarted with another version and reported that to other members.
        let is_reachable = |id| {
            health.status.leader == Some(id)
                || input
                    .last_contacts
                    .get(&id)
                    .is_some_and(|ago| *ago < ALIVE_WITHIN)
        };
        let mut reports = input.updated_members.iter();
        if let Some(new) =
            reports.find(|new| is_reachable(RaftId(new.raft_id)) && !has_name_conflict(membership, new))
        {
            let noop = vec![noop_change(membership, RaftId(new.raft_id))];
            let mut plan = plan(noop, "member changed its address, name or version");
            plan.context.servers.push(new.clone());
            return Some(plan);
        }
        let voters: Vec<RaftId> = membership.members().voters().collect();
        if let Some(old) = health.peers.iter().find(|peer| peer.is_log_reverted) {
            let others = voters.iter().filter(|voter| **voter != old.id);
            let healthy = others.clone().filter(|id| self.healthy_since.contains_key(id));
            // Demote the voter with the stale data directory only if the remaining voters have a healthy
            // majority of at least two servers.
            if healthy.count() > (others.count() / 2).max(1) {
                let reason =
                    "member has a stale data directory; demoting it to learner until it has caught up";
                return Some(plan(vec![MemberChange::AddLearner(old.id)], reason));
            }
        }
        let removal = |changes: Vec<MemberChange>, dead: RaftId, reason: &str| {
            let mut plan = plan([changes, vec![MemberChange::Remove(dead)]].concat(), reason);
            plan.commands
                .extend(membership.name(dead).map(deregister_command));
            plan
        };
        if let Some(dead) = self.removable_server(health, input, CLEANUP_AFTER, None) {
            return Some(removal(Vec::new(), dead, "server is dead (cleanup_dead_servers)"));
        }
        let new = health
            .peers
            .iter()
            .find(|peer| self.promotions.is_ready(peer.id))?
            .id;
        let promotion = vec![MemberChange::AddVoter(new)];
        // Beside a dead voter, the promotion would raise the quorum. An autoscaling group that then replaces the
        // next server would lose the quorum permanently.
        Some(
            match self.removable_server(health, input, DEAD_AFTER, Some(new)) {
                Some(dead) => removal(promotion, dead, "learner has caught up and replaces a dead voter"),
                None => plan(promotion, "learner has caught up"),
            },
        )
    }

    /// Returns a server that has been silent for longer than `silence_min`, if the settings permit its removal.
    /// If the same change makes `promoted` a voter, only voters are considered.
    fn removable_server(
        &self,
        health: &ClusterHealth,
        input: &AutopilotInput,
        silence_min: Duration,
        promoted: Option<RaftId>,
    ) -> Option<RaftId> {
        let config = &input.autopilot;
        let voters = input.membership.members().voters().chain(promoted).count();
        let has_spare_voter = voters > CLEANUP_VOTERS_MIN.max(config.min_quorum as usize);
        let is_removable = |peer: &&PeerProgress| {
            let silence = self.observed_silence(health.since_any_contact(peer, &input.last_contacts));
            let is_spare = if peer.is_learner {
                promoted.is_none()
            } else {
                has_spare_voter
            };
            config.cleanup_dead_servers && silence > silence_min && is_spare
        };
        health.peers.iter().find(is_removable).map(|peer| peer.id)
    }
}

/// Returns the time since which each key in `current` has been present. A key keeps its time from the map
/// `before`. A new key gets the time `now`.
fn track_since<K: Ord>(
    before: &BTreeMap<K, Duration>,
    current: impl Iterator<Item = K>,
    now: Duration,
) -> BTreeMap<K, Duration> {
    let with_time = |key| {
        let since = before.get(&key).copied();
        (key, since.unwrap_or(now))
    };
    current.map(with_time).collect()
}

/// Returns the action of a membership change, for logs, and the server that it affects.
fn describe(change: &MemberChange) -> (&'static str, RaftId) {
    match *change {
        MemberChange::AddVoter(id) => ("make voter", id),
        MemberChange::AddLearner(id) => ("make learner", id),
        MemberChange::Remove(id) => ("remove", id),
    }
}

/// The error for a server that tries to rejoin after an operator removed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this server was removed from the cluster (by force-leave, remove-peer, or a new server with the same \
     name) and does not rejoin by itself; to add it again, run `lictor join` with the address of a member, or \
     start it with an empty data directory"
)]
pub struct RemovedByOperator;

/// The reason why the leader refuses to add a server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinRefusal {
    #[error(transparent)]
    RemovedByOperator(RemovedByOperator),
    #[error(transparent)]
    Version(#[from] crate::UnsupportedClusterVersion),
    #[error(
        "a live member ({member}) already has this {attribute}; choose a different one for this server, or \
         stop that member"
    )]
    Conflict { member: String, attribute: &'static str },
}

/// Plans the addition of a server as a learner, or updates the address of an existing member.
pub(crate) fn plan_add_member(
    request: AddMemberRequest,
    membership: &ClusterMembership,
    health: &ClusterHealth,
) -> Result<AutopilotPlan, JoinRefusal> {
    let AddMemberRequest {
        server,
        last_contacts,
        ..
    } = request;
    if !request.is_operator_request && membership.was_removed_by_operator(RaftId(server.raft_id)) {
        return Err(JoinRefusal::RemovedByOperator(RemovedByOperator));
    }
    membership.check_cluster_version(&server.name, server.max_cluster_version)?;
    let (id, mut plan) = (RaftId(server.raft_id), AutopilotPlan::default());
    let server = if membership.members().contains(id) {
        let new = membership
            .get(id)
            .and_then(|current| updated_member(current, &server));
        let Some(new) = new.filter(|new| !has_name_conflict(membership, new)) else {
            return Ok(plan);
        };
        plan.changes.push(noop_change(membership, id));
        new
    } else {
        if let Some(old) = predecessor(&server, membership, health, &last_contacts)? {
            plan.changes.push(MemberChange::Remove(RaftId(old.raft_id)));
            // Bar the replaced server from rejoining. If the replaced server is still running, it could
            // otherwise take the node name back while the new server restarts.
            plan.context.removed_by_operator.push(old.raft_id);
            // Deregister the replaced server's catalog node. Otherwise it would block the name, and the new
            // server's health would keep the old sessions alive.
            if old.node_id != server.node_id {
                plan.commands.push(deregister_command(&old.name));
            }
        }
        // The same applies to a former member with this name.
        let former = membership.departed(&server.name).filter(|former| *former != id);
        plan.context
            .removed_by_operator
            .extend(former.map(|former| former.0));
        plan.changes.push(MemberChange::AddLearner(id));
        server
    };
    for change in &plan.changes {
        let (action, changed) = describe(change);
        let name = if changed == id {
            Some(server.name.as_str())
        } else {
            membership.name(changed)
        };
        tracing::info!(
            server = name,
            server_id = changed.0,
            action,
            "changing the cluster membership for a join request"
        );
    }
    plan.context.servers.push(server);
    Ok(plan)
}

/// Plans the promotion of a learner in place of the voter `leaving`, without the stabilization time. The plan
/// is empty if no learner is up to date.
///
/// Otherwise a rolling restart that does not wait for promotions would leave a single voter, and then stop it.
pub(crate) fn plan_successor(
    leaving: RaftId,
    membership: &ClusterMembership,
    health: &ClusterHealth,
    config: &AutopilotConfig,
) -> AutopilotPlan {
    let is_voter = membership.members().voters().any(|voter| voter == leaving);
    let is_ready = |peer: &&PeerProgress| {
        peer.is_learner
            && peer.state == ReplicationState::Replicating
            && peer.disk == DiskStatus::Ok
            && health.status.commit.0.saturating_sub(peer.matched.0) <= config.max_trailing_logs
            && health
                .since_raft_contact(peer)
                .is_some_and(|ago| ago < ALIVE_WITHIN)
    };
    let mut plan = AutopilotPlan::default();
    if let Some(learner) = health.peers.iter().find(is_ready).filter(|_| is_voter) {
        tracing::info!(
            server = membership.name(learner.id),
            server_id = learner.id.0,
            leaving = membership.name(leaving),
            "promoting a learner in place of a voter that is leaving"
        );
        plan.changes.push(MemberChange::AddVoter(learner.id));
    }
    plan
}

/// Returns the member that a new server replaces, as after a wiped data directory. That member has the same
/// name or node ID and is unreachable. Rejects the join if the member is still alive.
fn predecessor<'a>(
    new: &ServerRow,
    membership: &'a ClusterMembership,
    health: &ClusterHealth,
    last_contacts: &LastContacts,
) -> Result<Option<&'a ServerRow>, JoinRefusal> {
    let same = |old: &&ServerRow| old.name.eq_ignore_ascii_case(&new.name) || old.node_id == new.node_id;
    let Some(old) = membership.servers().find(same) else {
        return Ok(None);
    };
    let id = RaftId(old.raft_id);
    // A member at a different address may only be restarting, so wait longer for it.
    let is_same_address = (&old.address, old.port) == (&new.address, new.port);
    let dead_after = if is_same_address { ALIVE_WITHIN } else { DEAD_AFTER };
    let since_contact = health
        .peer(id)
        .and_then(|peer| health.since_any_contact(peer, last_contacts));
    if health.status.leader == Some(id)
        || since_contact.is_some_and(|since_contact| since_contact < dead_after)
    {
        let attribute = if old.name.eq_ignore_ascii_case(&new.name) {
            "name"
        } else {
            "node ID"
        };
        return Err(JoinRefusal::Conflict {
            member: old.name.clone(),
            attribute,
        });
    }
    Ok(Some(old))
}

/// Returns whether a member has restarted under another member's name. The two would then share one health
/// check.
fn has_name_conflict(membership: &ClusterMembership, new: &ServerRow) -> bool {
    let old = membership.get(RaftId(new.raft_id));
    old.is_some_and(|old| !old.name.eq_ignore_ascii_case(&new.name)) && membership.has_name(&new.name)
}

/// Returns the no-op membership change that keeps a member's current voter or learner status.
fn noop_change(membership: &ClusterMembership, id: RaftId) -> MemberChange {
    if membership.members().voters().any(|voter| voter == id) {
        MemberChange::AddVoter(id)
    } else {
        MemberChange::AddLearner(id)
    }
}

/// Returns a copy of a membership record, updated with the name, addresses and version that the server itself
/// reported. Returns `None` if the record is already up to date.
pub fn updated_member(current: &ServerRow, reported: &ServerRow) -> Option<ServerRow> {
    let mut new = ServerRow {
        name: reported.name.clone(),
        address: reported.address.clone(),
        port: reported.port,
        version: reported.version.clone(),
        max_cluster_version: reported.max_cluster_version,
        ..current.clone()
    };
    if reported.http_address_pinned || !current.http_address_pinned {
        new.http_address.clone_from(&reported.http_address);
        new.http_address_pinned = reported.http_address_pinned;
    }
    (new != *current).then_some(new)
}

/// Returns the command that updates a node's health check, or `None` if no update is needed.
fn health_change(node: &NodeRow, check: &CheckRow, liveness: Liveness) -> Option<Command> {
    let (status, output) = match (check.status.as_str(), liveness) {
        ("passing", Liveness::Dead) => ("critical", "Agent not live or unreachable"),
        ("critical", Liveness::Alive) => ("passing", "Agent alive and reachable"),
        _ => return None,
    };
    let check = CheckRow {
        status: status.to_owned(),
        output: output.to_owned(),
        ..check.clone()
    };
    Some(Command::Register(Register {
        node: Some(node.clone()),
        checks: vec![check],
        skip_node_update: true,
        ..Register::default()
    }))
}

/// Returns the command that removes a node from the catalog, which also invalidates its sessions.
pub fn deregister_command(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        ..Deregister::default()
    })
}

#[cfg(test)]
mod tests;
