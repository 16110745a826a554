//! The leader's evidence about the other members, and the safety check that every change of the voters passes.
//!
//! Before each autopilot run, the leader probes all members. A response proves that the member was running after the
//! run began. It also says what the member has applied, and how long it has not heard from each other member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_proto::v1::{MembersContext, ProbeReply, Silence};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::MemberChange;

use crate::ClusterMembership;

/// A member counts as caught up if it has applied everything that was committed this long ago, or later.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(5);

/// The responses to one round of probes, including the leader's own.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The leader's commit index when it sent the probes.
    pub commit: LogIndex,
    /// The responses, by member.
    pub replies: BTreeMap<RaftId, ProbeReply>,
}

impl Survey {
    /// Returns the time since any responding member last heard from `id`, or `None` if none ever has.
    pub(crate) fn since_contact(&self, id: RaftId) -> Option<Duration> {
        let contacts = self
            .reports_on(id)
            .filter_map(|(_, report)| report.since_contact_ms);
        let own = self.replies.contains_key(&id).then_some(0);
        contacts.chain(own).min().map(Duration::from_millis)
    }

    /// Returns how long `id` has been silent towards a running quorum of voters, and towards every other responding
    /// member. Each server counts by itself, so a leader change does not restart the count.
    pub(crate) fn silence(&self, id: RaftId, membership: &ClusterMembership) -> Duration {
        let of_voters = self
            .reports_on(id)
            .filter(|(observer, _)| membership.is_voter(*observer));
        let mut silences: Vec<_> = of_voters.map(|(_, report)| report.with_quorum_ms).collect();
        silences.sort_unstable_by(|a, b| b.cmp(a));
        let of_quorum = silences.get(membership.members().voters().count() / 2);
        let silence = Duration::from_millis(of_quorum.copied().unwrap_or(0));
        silence.min(self.since_contact(id).unwrap_or(silence))
    }

    fn reports_on(&self, id: RaftId) -> impl Iterator<Item = (RaftId, &Silence)> {
        self.replies.iter().filter_map(move |(observer, reply)| {
            let report = reply.silences.iter().find(|report| report.raft_id == id.0)?;
            Some((*observer, report))
        })
    }
}

/// Measures how far each member trails in time, with the catch-up rounds of section 4.2.1 of the Raft thesis. A count of
/// entries would not do: a whole restored state is a single entry.
#[derive(Debug, Default)]
pub(crate) struct CatchUp(BTreeMap<RaftId, Round>);

#[derive(Debug)]
struct Round {
    /// The commit index at `started`. The round ends when the member has applied it.
    target: LogIndex,
    started: Duration,
    /// The start of the last round that the member completed.
    caught_up_at: Option<Duration>,
}

impl CatchUp {
    /// Returns the members that responded to `survey`, and have applied a recent entry and the one at `state_index`.
    pub(crate) fn observe(
        &mut self,
        survey: &Survey,
        membership: &ClusterMembership,
        state_index: LogIndex,
        now: Duration,
    ) -> BTreeSet<RaftId> {
        self.0.retain(|id, _| membership.members().contains(*id));
        let mut caught_up = BTreeSet::new();
        for (id, reply) in &survey.replies {
            let new_round = |caught_up_at| Round {
                target: survey.commit,
                started: now,
                caught_up_at,
            };
            let (round, applied) = (
                self.0.entry(*id).or_insert(new_round(None)),
                LogIndex(reply.applied),
            );
            if applied >= round.target {
                *round = new_round(Some(if applied >= survey.commit {
                    now
                } else {
                    round.started
                }));
            }
            let is_recent = round.caught_up_at.is_some_and(|at| now <= at + CAUGHT_UP_WITHIN);
            caught_up.extend((is_recent && applied >= state_index).then_some(*id));
        }
        caught_up
    }
}

/// A membership change that has passed the safety check. Autopilot can propose no other.
#[derive(Debug)]
pub(crate) struct SafeChange {
    changes: Vec<MemberChange>,
    context: MembersContext,
}

impl SafeChange {
    /// The safety check: the `ready` members, which are running and caught up, must be a quorum of the new voters.
    /// Otherwise returns the voters that are not ready. A change that leaves the voters as they are always passes.
    pub(crate) fn check(
        changes: Vec<MemberChange>,
        context: MembersContext,
        membership: &ClusterMembership,
        ready: &BTreeSet<RaftId>,
    ) -> Result<Self, Vec<RaftId>> {
        let before: BTreeSet<_> = membership.members().voters().collect();
        let mut after = before.clone();
        for change in &changes {
            match change {
                MemberChange::AddVoter(id) => after.insert(*id),
                MemberChange::AddLearner(id) | MemberChange::Remove(id) => after.remove(id),
            };
        }
        if after != before {
            check_quorum(after, ready)?;
        }
        Ok(Self { changes, context })
    }

    pub(crate) fn into_parts(self) -> (Vec<MemberChange>, MembersContext) {
        (self.changes, self.context)
    }
}

/// Checks that a majority of `voters` is `ready`. Otherwise returns the voters that are not.
pub(crate) fn check_quorum(
    voters: impl IntoIterator<Item = RaftId>,
    ready: &BTreeSet<RaftId>,
) -> Result<(), Vec<RaftId>> {
    let (present, missing): (Vec<_>, Vec<_>) = voters.into_iter().partition(|voter| ready.contains(voter));
    if present.len() > missing.len() {
        Ok(())
    } else {
        Err(missing)
    }
}
