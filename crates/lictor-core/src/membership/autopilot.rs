//! Autopilot: the leader's half of the membership state machine. It serves the requests to join and to leave, promotes
//! learners, removes dead servers, and maintains the `serfHealth` check of every server and client agent.
//!
//! Each run starts with a [`Survey`] and proposes at most one membership change. All changes go through the Raft log, so
//! a deposed leader cannot make any.

mod node_health;
mod promotion;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_proto::v1::{Deregister, MembersContext, ServerRow, SilentNode};
use lictor_proto::{Command, RaftId};
use lictor_raft::{DiskStatus, MemberChange, PeerProgress, ProposalId, ReplicationState};

use super::cluster_membership::{max_common_version, shared_identity};
use super::survey::{CatchUp, SafeChange};
use super::{ALIVE_WITHIN, STALL_THRESHOLD};
use crate::{AutopilotInput, ClusterHealth, ClusterMembership, ProposeError, Survey};
use node_health::NodeHealth;
use promotion::Promotions;
pub use promotion::describe_promotion_blocker;
pub use requests::MemberRequest;
pub(crate) use requests::Requests;

/// Minimum number of voters that remain after a dead voter is removed. Fewer voters tolerate no failure, and keep fewer
/// replicas of the data.
const CLEANUP_VOTERS_MIN: usize = 3;

/// The result of one autopilot run.
#[derive(Debug, Default)]
pub(crate) struct AutopilotPlan {
    /// Catalog updates, which precede the membership change in the log.
    pub(crate) commands: Vec<Command>,
    pub(crate) change: Option<SafeChange>,
    /// The request that ends with `change`.
    pub(crate) requested_by: Option<ProposalId>,
    /// The requests that end without a change.
    pub(crate) results: Vec<(ProposalId, Result<(), ProposeError>)>,
    /// Whether to transfer leadership, because the leader cannot remove itself.
    pub(crate) should_transfer: bool,
    /// How often the leader must advance the cluster clock, which measures how long agents have been failed. `None` if this run
    /// found no failed agent.
    pub(crate) clock_interval: Option<Duration>,
}

/// A membership change, and the deregistration of the nodes that it removes.
type Change = (SafeChange, Vec<Command>);

/// State that the leader keeps between autopilot runs.
#[derive(Debug, Default)]
pub(crate) struct Autopilot {
    /// For each healthy server, the time since which it has been continuously healthy.
    healthy_since: BTreeMap<RaftId, Duration>,
    promotions: Promotions,
    catch_up: CatchUp,
    survey: Survey,
    caught_up: BTreeSet<RaftId>,
    node_health: NodeHealth,
    /// How long this server has been running autopilot without a stall.
    pub(crate) observed_for: Duration,
    last_run: Option<Duration>,
    /// Whether the last run made a change for a request.
    has_served_request: bool,
}

/// The inputs of one autopilot run.
struct Run<'a> {
    health: &'a ClusterHealth,
    input: &'a AutopilotInput,
    membership: &'a ClusterMembership,
    /// The members that could help to commit an entry now, including the leader.
    ready: BTreeSet<RaftId>,
    now: Duration,
}

impl Autopilot {
    /// Adds the results of the latest run to `health`.
    pub(crate) fn annotate(&self, health: &mut ClusterHealth, now: Duration) {
        let healthy = self.healthy_since.iter();
        health.healthy_for = healthy
            .map(|(id, since)| (*id, now.saturating_sub(*since)))
            .collect();
        health.promotion_blockers = self.promotions.blockers();
        (health.survey, health.caught_up) = (self.survey.clone(), self.caught_up.clone());
    }

    /// Takes over how long each of `nodes` had been silent under the previous leader, so that an election does not restart
    /// their failure timeouts.
    pub(crate) fn inherit(&mut self, nodes: Vec<SilentNode>) {
        self.node_health.inherit(nodes);
    }

    /// Returns the nodes that are silent but not yet declared failed, for the next leader.
    pub(crate) fn into_silent_nodes(self) -> Vec<(String, Duration)> {
        self.node_health.into_silent_nodes()
    }

    /// Records that autopilot is running, and resets its state after a stall. Called at the start and end of
    /// each run, and while a run waits for the apply stage. Returns whether it has stalled.
    pub(crate) fn record_run(&mut self, now: Duration) -> bool {
        let pause = now.saturating_sub(self.last_run.unwrap_or(now));
        if pause > STALL_THRESHOLD {
            *self = Self::default();
        } else {
            self.observed_for += pause;
        }
        self.last_run = Some(now);
        pause > STALL_THRESHOLD
    }

    /// Runs autopilot once and returns the changes to propose. Requests and its own changes take turns, so that a stream
    /// of requests cannot keep a dead voter in the cluster.
    pub(crate) fn run(
        &mut self,
        mut health: ClusterHealth,
        input: &AutopilotInput,
        requests: &mut Requests,
        now: Duration,
    ) -> AutopilotPlan {
        let mut plan = AutopilotPlan::default();
        if self.record_run(now) {
            // The survey dates from before the stall.
            requests.expire(now, &mut plan);
            return plan;
        }
        if input.survey_age > STALL_THRESHOLD {
            // The responses to the probes are outdated, because this run has waited long for the apply stage. A member that
            // responded may have stopped since, so changing the membership could cost the quorum. Only update the health of
            // nodes.
            self.node_health.update(input, self.observed_for, now, &mut plan);
            requests.expire(now, &mut plan);
            return plan;
        }
        self.caught_up = self
            .catch_up
            .observe(&input.survey, &input.membership, input.replaced_at, now);
        self.survey.clone_from(&input.survey);
        self.annotate(&mut health, now);
        self.promotions.observe(&health, input, now);
        let healthy = health
            .peers
            .iter()
            .filter(|peer| health.is_healthy(peer, &input.autopilot));
        let healthy = healthy.map(|peer| peer.id).chain(health.status.leader);
        self.healthy_since = track_since(&self.healthy_since, healthy, now);
        let run = Run::new(&health, input, now);
        // A health update must not follow the deregistration of its node.
        self.node_health.update(input, self.observed_for, now, &mut plan);
        if run.membership.members().is_joint() {
            return plan;
        }
        let is_own_turn = std::mem::take(&mut self.has_served_request);
        let mut change = is_own_turn.then(|| self.own_change(&run)).flatten();
        if change.is_none() {
            change = requests.serve(&run, &mut plan);
            self.has_served_request = change.is_some();
        }
        if change.is_none() && !plan.should_transfer && !is_own_turn {
            change = self.own_change(&run);
        }
        if let Some((change, commands)) = change {
            plan.change = Some(change);
            plan.commands.extend(commands);
        }
        plan
    }

    /// Returns the most urgent of autopilot's own changes that is safe.
    fn own_change(&self, run: &Run<'_>) -> Option<Change> {
        let (peers, timeout) = (|| run.health.peers.iter(), run.input.failure_timeout);
        let mut updates = run.input.updated_members.iter();
        let update = updates.find_map(|new| run.update(new.clone()));
        if let Some(update) = update.or_else(|| run.raise_cluster_version()) {
            return Some(update);
        }
        let voters = run.membership.members().voters().count();
        let demote = |peer: &PeerProgress| {
            let reason = "member has a stale data directory; demoting it to learner until it has caught up";
            run.change(
                vec![MemberChange::AddLearner(peer.id)],
                MembersContext::default(),
                reason,
            )
            .ok()
        };
        let remove = |dead| {
            let reason = "server is dead (cleanup_dead_servers)";
            run.remove(Vec::new(), dead, reason)
        };
        // Beside a dead voter, a promotion would raise the quorum. An autoscaling group that then replaces the next
        // server would lose the quorum permanently.
        let promote = |peer: &PeerProgress| {
            let promotion = vec![MemberChange::AddVoter(peer.id)];
            match run
                .removable(timeout, voters + 1)
                .find(|dead| run.membership.is_voter(*dead))
            {
                Some(dead) => run.remove(promotion, dead, "learner has caught up and replaces a dead voter"),
                None => run
                    .change(promotion, MembersContext::default(), "learner has caught up")
                    .ok(),
            }
        };
        // A demotion must leave at least two voters.
        (peers()
            .filter(|peer| peer.is_log_reverted && voters > 2)
            .find_map(demote))
        .or_else(|| run.removable(timeout, voters).find_map(remove))
        .or_else(|| {
            peers()
                .filter(|peer| self.promotions.is_ready(peer.id))
                .find_map(promote)
        })
    }
}

impl<'a> Run<'a> {
    fn new(health: &'a ClusterHealth, input: &'a AutopilotInput, now: Duration) -> Self {
        let is_ready = |peer: &&PeerProgress| {
            health.caught_up.contains(&peer.id)
                && health
                    .since_raft_contact(peer)
                    .is_some_and(|ago| ago < ALIVE_WITHIN)
                && peer.state != ReplicationState::Snapshotting
                && peer.disk != DiskStatus::Full
                && !peer.is_log_reverted
        };
        let ready = health.peers.iter().filter(is_ready).map(|peer| peer.id);
        Self {
            health,
            input,
            membership: &input.membership,
            ready: ready.chain(health.status.leader).collect(),
            now,
        }
    }

    /// Returns the servers that have been silent for longer than `silence_min`, and that the settings permit to remove
    /// from a cluster of `voters`.
    fn removable(&self, silence_min: Duration, voters: usize) -> impl Iterator<Item = RaftId> {
        let config = &self.input.autopilot;
        let has_spare_voter = voters > CLEANUP_VOTERS_MIN.max(config.min_quorum as usize);
        let is_removable = move |peer: &&PeerProgress| {
            config.cleanup_dead_servers
                && (peer.is_learner || has_spare_voter)
                && self.input.survey.silence(peer.id, self.membership) > silence_min
        };
        self.health.peers.iter().filter(is_removable).map(|peer| peer.id)
    }

    /// Runs the safety check, and logs a change that passes it. Otherwise returns the voters that are not ready.
    fn change(
        &self,
        changes: Vec<MemberChange>,
        context: MembersContext,
        reason: &str,
    ) -> Result<Change, Vec<RaftId>> {
        let (logged, new) = (changes.clone(), context.servers.first().cloned());
        let change = SafeChange::check(changes, context, self.membership, &self.ready)?;
        for change in logged {
            let (action, id) = match change {
                MemberChange::AddVoter(id) => ("make voter", id),
                MemberChange::AddLearner(id) => ("make learner", id),
                MemberChange::Remove(id) => ("remove", id),
            };
            let server = self
                .membership
                .name(id)
                .or(new.as_ref().map(|new| new.name.as_str()));
            tracing::info!(
                server,
                server_id = id.0,
                action,
                reason,
                "autopilot is changing the cluster membership"
            );
        }
        Ok((change, Vec::new()))
    }

    /// Makes `changes`, and removes a dead server from the cluster and its node from the catalog.
    fn remove(&self, mut changes: Vec<MemberChange>, dead: RaftId, reason: &str) -> Option<Change> {
        changes.push(MemberChange::Remove(dead));
        let (change, _) = self.change(changes, MembersContext::default(), reason).ok()?;
        Some((change, vec![deregister_command(self.membership.name(dead)?)]))
    }

    /// Raises the cluster version if every member has responded with a build that supports a higher one. The records are
    /// not enough: a silent member may be restarting with an older build, which would then be refused.
    fn raise_cluster_version(&self) -> Option<Change> {
        let (input, members) = (self.input, || self.membership.servers());
        let cluster_version = max_common_version(members().chain(&input.updated_members));
        let has_responded = |member: &ServerRow| input.survey.replies.contains_key(&RaftId(member.raft_id));
        if cluster_version <= self.membership.cluster_version() || !members().all(has_responded) {
            return None;
        }
        let context = MembersContext {
            cluster_version,
            ..MembersContext::default()
        };
        let change = self.change_context(context)?;
        tracing::info!(
            cluster_version,
            "all servers support a higher cluster version; raising it"
        );
        Some(change)
    }

    /// Replicates `context` in a change that leaves the members as they are.
    fn change_context(&self, context: MembersContext) -> Option<Change> {
        let same_voters = vec![MemberChange::AddVoter(self.health.status.leader?)];
        let change = SafeChange::check(same_voters, context, self.membership, &self.ready).ok()?;
        Some((change, Vec::new()))
    }

    /// Replaces a member's record. Returns `None` if the member has restarted under another member's name, because the
    /// two would share one health check.
    fn update(&self, new: ServerRow) -> Option<Change> {
        let id = RaftId(new.raft_id);
        if self
            .membership
            .servers()
            .any(|other| shared_identity(other, &new) == Some("name"))
        {
            return None;
        }
        let same_role = if self.membership.is_voter(id) {
            MemberChange::AddVoter(id)
        } else {
            MemberChange::AddLearner(id)
        };
        let context = MembersContext {
            servers: vec![new],
            ..MembersContext::default()
        };
        self.change(
            vec![same_role],
            context,
            "member changed its address, name or version",
        )
        .ok()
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

/// Returns the command that removes a node from the catalog, which also invalidates its sessions.
pub fn deregister_command(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        ..Deregister::default()
    })
}

/// Like [`deregister_command`], for a node whose agent leaves the cluster gracefully.
pub fn leave_command(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        has_left: true,
        ..Deregister::default()
    })
}

#[cfg(test)]
mod tests;
