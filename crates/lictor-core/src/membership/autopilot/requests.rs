//! Requests to join or leave the cluster, and to change the autopilot settings. Each waits for a survey that began after
//! it arrived.

use std::time::Duration;

use lictor_proto::RaftId;
use lictor_proto::v1::{
    FederationChange, Join, MembersContext, Removal, RemovalKind, ServerRow, SetAutopilot,
};
use lictor_raft::{DiskStatus, MemberChange, PeerProgress, ProposalId};

use super::{AutopilotPlan, Change, Run, deregister_command, updated_member};
use crate::federation::FEDERATION_CLUSTER_VERSION;
use crate::membership::ALIVE_WITHIN;
use crate::membership::cluster_membership::shared_identity;
use crate::membership::survey::check_quorum;
use crate::{ClonedProcess, ClusterMembership, ProposeError, address};

/// Maximum number of waiting requests. Further ones fail as overloaded.
const REQUESTS_MAX: usize = 64;
/// How long a request waits for its change to become safe. Voters need a moment to catch up after an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a leaving leader keeps leading. If all servers leave at once, it removes the others meanwhile; without
/// the delay, they would only pass leadership around. A newly promoted voter also needs time to apply its
/// promotion, before which it ignores a transfer.
const LEADER_LEAVE_DELAY: Duration = Duration::from_millis(500);
/// How long a leaving voter waits for a running learner to become ready and take its place. Under load, a learner that has
/// just joined trails the leader in its first survey. Must be less than [`REQUEST_TIMEOUT`].
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the leader to change the members.
#[derive(Debug, Clone)]
pub enum MemberRequest {
    /// Adds a server as a learner, or updates the record of a member.
    Join(Join),
    /// Removes a member, or checks whether the cluster can do without it.
    Remove(Removal),
    /// Stores the autopilot settings. They are replicated in a membership change, of which Raft admits one at a time.
    Configure(SetAutopilot),
    /// Changes the table of other datacenters, which is also replicated in a membership change.
    Federate(Vec<FederationChange>),
}

/// The requests that wait for an autopilot run, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Requests(Vec<Pending>);

#[derive(Debug)]
struct Pending {
    id: ProposalId,
    request: MemberRequest,
    since: Duration,
    /// Whether a survey has begun since the request arrived.
    is_surveyed: bool,
    /// Whether a learner has been promoted in place of the leaving voter.
    has_successor: bool,
}

/// The outcome of one autopilot run for a request.
enum Decision {
    Finish(Result<(), ProposeError>),
    /// The request ends with this change.
    Change(Change),
    /// The request continues after this change.
    Prepare(Change),
    /// The request is retried, and ends with this result at its timeout.
    Wait(Result<(), ProposeError>),
    Transfer,
}

impl Requests {
    /// Queues a request, or returns its result if that needs no survey.
    pub(crate) fn push(
        &mut self,
        id: ProposalId,
        request: MemberRequest,
        membership: &ClusterMembership,
        now: Duration,
    ) -> Option<Result<(), ProposeError>> {
        let is_full = self.0.len() >= REQUESTS_MAX;
        let result =
            immediate_result(&request, membership).or(is_full.then_some(Err(ProposeError::Overloaded)));
        self.0.extend(result.is_none().then_some(Pending {
            id,
            request,
            since: now,
            is_surveyed: false,
            has_successor: false,
        }));
        result
    }

    /// Returns whether a request has yet to see its first survey, or the first after a change.
    pub(crate) fn needs_survey(&self) -> bool {
        self.0.iter().any(|pending| !pending.is_surveyed)
    }

    /// Records that a survey begins.
    pub(crate) fn start_survey(&mut self) {
        for pending in &mut self.0 {
            pending.is_surveyed = true;
        }
    }

    /// Returns the IDs of the waiting requests.
    pub(crate) fn into_ids(self) -> impl Iterator<Item = ProposalId> {
        self.0.into_iter().map(|pending| pending.id)
    }

    /// Fails the requests that have timed out while the leader could not finish a survey.
    pub(super) fn expire(&mut self, now: Duration, plan: &mut AutopilotPlan) {
        let expired = self
            .0
            .extract_if(.., |pending| now >= pending.since + REQUEST_TIMEOUT);
        plan.results
            .extend(expired.map(|pending| (pending.id, Err(ProposeError::Overloaded))));
    }

    /// Serves requests until one needs a change, and returns that change.
    pub(super) fn serve(&mut self, run: &Run<'_>, plan: &mut AutopilotPlan) -> Option<Change> {
        let mut change = None;
        self.0.retain_mut(|pending| {
            if change.is_some() || !pending.is_surveyed {
                return true;
            }
            let at_timeout = match pending.decide(run) {
                Decision::Finish(result) => {
                    plan.results.push((pending.id, result));
                    return false;
                }
                Decision::Change(last) => {
                    (change, plan.requested_by) = (Some(last), Some(pending.id));
                    return false;
                }
                Decision::Prepare(first) => {
                    change = Some(first);
                    return true;
                }
                Decision::Wait(result) => result,
                Decision::Transfer => {
                    plan.should_transfer = true;
                    Err(ProposeError::NoLeader)
                }
            };
            let is_waiting = run.now < pending.since + REQUEST_TIMEOUT;
            plan.results
                .extend((!is_waiting).then_some((pending.id, at_timeout)));
            is_waiting
        });
        if change.is_some() {
            plan.should_transfer = false;
            self.0.iter_mut().for_each(|pending| pending.is_surveyed = false);
        }
        change
    }
}

/// Returns the result of a request if the membership alone decides it.
fn immediate_result(
    request: &MemberRequest,
    membership: &ClusterMembership,
) -> Option<Result<(), ProposeError>> {
    let refuse = |text: &str| Some(Err(ProposeError::Refused(text.to_owned())));
    match request {
        MemberRequest::Join(join) => {
            let Some(server) = join
                .server
                .as_ref()
                .filter(|server| server.raft_id != 0 && !server.name.is_empty())
            else {
                return refuse("join request lacks a Raft ID or node name");
            };
            let id = RaftId(server.raft_id);
            if !join.is_operator_request && membership.was_removed_by_operator(id) {
                return refuse(
                    "this server was removed from the cluster (by force-leave, remove-peer, or a new server with the \
                     same name) and does not rejoin by itself; to add it again, run `lictor join` with the address of a \
                     member, or start it with an empty data directory",
                );
            }
            if let Err(error) = membership.check_cluster_version(&server.name, server.max_cluster_version) {
                return refuse(&error.to_string());
            }
            updated_member(membership.get(id)?, server)
                .is_none()
                .then_some(Ok(()))
        }
        MemberRequest::Remove(removal) => {
            let (id, is_barring) = (RaftId(removal.raft_id), bars_rejoin(removal.kind()));
            if !membership.members().is_sole_voter(id) {
                let has_effect =
                    membership.get(id).is_some() || is_barring && membership.may_rejoin(id).is_some();
                return (!has_effect).then_some(Ok(()));
            }
            match removal.kind() {
                RemovalKind::Operator | RemovalKind::CheckOutage => Some(Err(ProposeError::Storage(
                    "the last server of a cluster cannot leave it".to_owned(),
                ))),
                RemovalKind::Leave if membership.members().learners().next().is_some() => None,
                _ => Some(Ok(())),
            }
        }
        MemberRequest::Configure(_) => None,
        MemberRequest::Federate(_) if membership.cluster_version() < FEDERATION_CLUSTER_VERSION => {
            refuse("the cluster version does not support federation yet")
        }
        // Several servers usually request the same change. Once it is stored, the other requests succeed without a log entry.
        MemberRequest::Federate(changes) => {
            let has_effect = changes
                .iter()
                .any(|change| membership.federation().is_changed_by(change));
            (!has_effect).then_some(Ok(()))
        }
    }
}

fn bars_rejoin(kind: RemovalKind) -> bool {
    matches!(kind, RemovalKind::Operator | RemovalKind::ForceLeave)
}

impl Pending {
    fn decide(&mut self, run: &Run<'_>) -> Decision {
        let replicate = |context| {
            let change = run.change_context(context);
            change.map_or(Decision::Finish(Err(ProposeError::NoLeader)), Decision::Change)
        };
        match (immediate_result(&self.request, run.membership), &self.request) {
            (Some(result), _) => Decision::Finish(result),
            (None, MemberRequest::Join(join)) => decide_join(join.server.clone().unwrap_or_default(), run),
            (None, MemberRequest::Remove(removal)) => {
                self.decide_removal(RaftId(removal.raft_id), removal.kind(), run)
            }
            (None, MemberRequest::Configure(set)) => replicate(MembersContext {
                autopilot: Some(set.clone()),
                ..MembersContext::default()
            }),
            (None, MemberRequest::Federate(changes)) => replicate(MembersContext {
                federation: changes.clone(),
                ..MembersContext::default()
            }),
        }
    }

    fn decide_removal(&mut self, id: RaftId, kind: RemovalKind, run: &Run<'_>) -> Decision {
        let survey = &run.input.survey;
        if kind == RemovalKind::ForceLeave && survey.since_contact(id).is_some_and(|ago| ago < ALIVE_WITHIN) {
            // A server that misses the probe may have just stopped. If others still hear it at the timeout, it is running.
            return if survey.replies.contains_key(&id) {
                Decision::Finish(Ok(()))
            } else {
                Decision::Wait(Ok(()))
            };
        }
        if kind == RemovalKind::Leave && !self.has_successor && run.membership.is_voter(id) {
            if let Some(promotion) = successors(run).find_map(|learner| promote_successor(learner, run)) {
                self.has_successor = true;
                return Decision::Prepare(promotion);
            }
            if run.now < self.since + SUCCESSOR_TIMEOUT && successors(run).next().is_some() {
                return Decision::Wait(Err(ProposeError::NoLeader));
            }
        }
        if run.membership.members().is_sole_voter(id) {
            // The last voter remains a member, and so keeps the cluster.
            return Decision::Finish(Ok(()));
        }
        let is_leader = run.health.status.leader == Some(id);
        let decision = match kind {
            RemovalKind::CheckOutage => {
                let others = run.ready.iter().copied().filter(|other| *other != id).collect();
                check_quorum(run.membership.members().voters(), &others)
                    .map(|()| Decision::Finish(Ok(())))
                    .map_err(|missing| missing.into_iter().filter(|voter| *voter != id).collect())
            }
            _ if is_leader || kind == RemovalKind::CheckLeave => {
                let others = run.membership.members().voters().filter(|voter| *voter != id);
                check_quorum(others, &run.ready).map(|()| match kind {
                    RemovalKind::CheckLeave => Decision::Finish(Ok(())),
                    RemovalKind::Leave if run.now < self.since + LEADER_LEAVE_DELAY => {
                        Decision::Wait(Err(ProposeError::NoLeader))
                    }
                    _ => Decision::Transfer,
                })
            }
            _ => {
                let context = MembersContext {
                    removed_by_operator: bars_rejoin(kind).then_some(id.0).into_iter().collect(),
                    ..MembersContext::default()
                };
                let reason = if bars_rejoin(kind) {
                    "an operator removes the server"
                } else {
                    "server is leaving"
                };
                // Raft ignores the removal of a server that has left already, so only the context takes effect then.
                run.change(vec![MemberChange::Remove(id)], context, reason)
                    .map(Decision::Change)
            }
        };
        decision.unwrap_or_else(|missing| unsafe_removal("removing this server", &missing, run))
    }
}

/// Returns the learners that could take the place of a leaving voter once they are ready.
fn successors(run: &Run<'_>) -> impl Iterator<Item = RaftId> {
    let is_candidate = |peer: &&PeerProgress| {
        let since_contact = run.input.survey.since_contact(peer.id);
        peer.is_learner && peer.disk == DiskStatus::Ok && since_contact.is_some_and(|ago| ago < ALIVE_WITHIN)
    };
    run.health.peers.iter().filter(is_candidate).map(|peer| peer.id)
}

/// Promotes `learner` in place of a leaving voter if it is ready, without the stabilization time. Otherwise a rolling
/// restart that does not wait for promotions would leave a single voter, and then stop it.
fn promote_successor(learner: RaftId, run: &Run<'_>) -> Option<Change> {
    if !run.ready.contains(&learner) {
        return None;
    }
    let reason = "promoting a learner in place of a voter that is leaving";
    let promotion = vec![MemberChange::AddVoter(learner)];
    run.change(promotion, MembersContext::default(), reason).ok()
}

/// Adds `new` as a learner. It replaces the silent members that have its name or node ID, as after a wiped data directory.
fn decide_join(new: ServerRow, run: &Run<'_>) -> Decision {
    let (id, survey) = (RaftId(new.raft_id), &run.input.survey);
    if let Some(current) = run.membership.get(id) {
        // The request may come from a clone of the member. The address of a running member changes only with its accepted
        // process.
        let accepted = run
            .input
            .updated_members
            .iter()
            .find(|member| member.raft_id == id.0);
        let is_running = survey.since_contact(id).is_some_and(|ago| ago < ALIVE_WITHIN);
        let running_at = address(accepted.unwrap_or(current));
        if is_running && running_at != address(&new) {
            let clone = ClonedProcess {
                name: current.name.clone(),
                original: running_at,
                clone_address: address(&new),
            };
            let refusal = Err(ProposeError::Refused(clone.to_string()));
            // A member that misses the probe may have just stopped, to restart at the new address.
            return if survey.replies.contains_key(&id) {
                Decision::Finish(refusal)
            } else {
                Decision::Wait(refusal)
            };
        }
        let update = updated_member(current, &new).and_then(|new| run.update(new));
        return update.map_or(Decision::Finish(Ok(())), Decision::Change);
    }
    let (mut changes, mut commands) = (Vec::new(), Vec::new());
    for old in run.membership.servers() {
        let Some(attribute) = shared_identity(old, &new) else {
            continue;
        };
        let old_id = RaftId(old.raft_id);
        // A member at a different address may only be restarting, so wait longer for it.
        let timeout = if address(old) == address(&new) {
            ALIVE_WITHIN
        } else {
            run.input.failure_timeout
        };
        if survey
            .since_contact(old_id)
            .unwrap_or_else(|| survey.silence(old_id, run.membership))
            < timeout
        {
            return Decision::Finish(Err(ProposeError::Refused(format!(
                "a live member ({}) already has this {attribute}; choose a different one for this server, or stop that \
                 member",
                old.name
            ))));
        }
        changes.push(MemberChange::Remove(old_id));
        // The old node would block the name, and the new server's health would keep the old sessions alive.
        commands.extend((old.node_id != new.node_id).then(|| deregister_command(&old.name)));
    }
    changes.push(MemberChange::AddLearner(id));
    let context = MembersContext {
        servers: vec![new],
        ..MembersContext::default()
    };
    match run.change(changes, context, "server asked to join") {
        Ok((change, _)) => Decision::Change((change, commands)),
        Err(missing) => unsafe_removal("replacing the member with this name", &missing, run),
    }
}

fn unsafe_removal(operation: &str, missing: &[RaftId], run: &Run<'_>) -> Decision {
    let names: Vec<_> = missing.iter().filter_map(|id| run.membership.name(*id)).collect();
    Decision::Wait(Err(ProposeError::Refused(format!(
        "{operation} would leave the cluster without a quorum; first restart {0}, or force-leave {0}; a running server \
         counts once it has caught up",
        names.join(", ")
    ))))
}
