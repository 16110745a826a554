//! Raft membership: the voters and learners of a cluster, and changes to them.

use lictor_proto::RaftId;
use prost_011::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};

use crate::{EntryKind, LogEntry};

/// The voters and learners as of some log entry.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Membership {
    conf: ConfState,
}

/// A change to one member's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds the member as a voter, or promotes it.
    AddVoter(RaftId),
    /// Adds the member as a learner, or demotes it. A learner receives the log but does not vote.
    AddLearner(RaftId),
    /// Removes the member.
    Remove(RaftId),
}

impl Membership {
    /// Creates a membership of only these voters, as for the initial members of a cluster.
    pub fn from_voters(voters: impl IntoIterator<Item = RaftId>) -> Self {
        let mut voters: Vec<u64> = voters.into_iter().map(|id| id.0).collect();
        voters.sort_unstable();
        voters.dedup();
        Self {
            conf: ConfState {
                voters,
                ..ConfState::default()
            },
        }
    }

    /// Returns this membership with `learners` in place of its own. They must not be voters.
    #[must_use]
    pub fn with_learners(mut self, learners: impl IntoIterator<Item = RaftId>) -> Self {
        self.conf.learners = learners.into_iter().map(|id| id.0).collect();
        Self::from_raft(self.conf)
    }

    /// Decodes the output of [`Self::encode`]. Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        ConfState::decode(bytes).ok().map(|conf| Self { conf })
    }

    /// Returns the membership after `entry` has taken full effect, including leaving joint consensus,
    /// together with the entry's context. Returns `None` if the entry is not a membership change.
    pub fn after_entry(&self, entry: &LogEntry) -> Option<(Self, Vec<u8>)> {
        let change = (entry.kind == EntryKind::ConfV2).then(|| ConfChangeV2::decode(&*entry.data).ok())??;
        let mut conf = ConfState {
            voters: self.conf.voters.clone(),
            learners: [&*self.conf.learners, &self.conf.learners_next].concat(),
            ..ConfState::default()
        };
        for step in &change.changes {
            conf.voters.retain(|id| *id != step.node_id);
            conf.learners.retain(|id| *id != step.node_id);
            match step.change_type() {
                ConfChangeType::AddNode => conf.voters.push(step.node_id),
                ConfChangeType::AddLearnerNode => conf.learners.push(step.node_id),
                ConfChangeType::RemoveNode => {}
            }
        }
        Some((Self { conf }, change.context))
    }

    /// Encodes the membership for storage.
    pub fn encode(&self) -> Vec<u8> {
        self.conf.encode_to_vec()
    }

    /// Returns the voters. During joint consensus, returns the voters of the new configuration.
    pub fn voters(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.conf.voters.iter().map(|&id| RaftId(id))
    }

    /// Returns the learners.
    pub fn learners(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.conf.learners.iter().map(|&id| RaftId(id))
    }

    /// Returns `true` if `id` is a voter, an outgoing voter or a learner.
    pub fn contains(&self, id: RaftId) -> bool {
        let conf = &self.conf;
        [&conf.voters, &conf.learners, &conf.voters_outgoing]
            .iter()
            .any(|list| list.contains(&id.0))
    }

    /// Returns `true` during joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.conf.voters_outgoing.is_empty()
    }

    /// Returns `true` if `id` is the only voter and joint consensus is not in progress. Learners are ignored.
    pub fn is_sole_voter(&self, id: RaftId) -> bool {
        self.conf.voters == [id.0] && !self.is_joint()
    }

    pub(crate) fn from_raft(mut conf: ConfState) -> Self {
        // raft-rs stores the IDs in hash sets. Sort them, so that the encoding is identical on all members.
        let lists = [
            &mut conf.voters,
            &mut conf.learners,
            &mut conf.voters_outgoing,
            &mut conf.learners_next,
        ];
        for list in lists {
            list.sort_unstable();
        }
        Self { conf }
    }

    pub(crate) fn to_raft(&self) -> ConfState {
        self.conf.clone()
    }
}

/// Returns `true` if `conf` is consistent. raft-rs panics when it restores an inconsistent configuration.
pub(crate) fn is_valid_conf_state(conf: &ConfState) -> bool {
    let unique = |list: &[u64]| {
        let set: std::collections::BTreeSet<_> = list.iter().collect();
        set.len() == list.len() && !set.contains(&0)
    };
    let lists = [
        &conf.voters,
        &conf.voters_outgoing,
        &conf.learners,
        &conf.learners_next,
    ];
    let is_voter = |id: &u64| conf.voters.contains(id) || conf.voters_outgoing.contains(id);
    !conf.voters.is_empty()
        && lists.into_iter().all(|list| unique(list))
        && !conf.learners.iter().any(is_voter)
        && conf
            .learners_next
            .iter()
            .all(|id| conf.voters_outgoing.contains(id) && !conf.voters.contains(id))
        && (!conf.voters_outgoing.is_empty() || !conf.auto_leave)
}

/// Builds a raft-rs conf change. Several changes enter joint consensus, which raft-rs leaves automatically
/// once the entry is applied.
pub(crate) fn to_conf_change(changes: &[MemberChange], context: Vec<u8>) -> ConfChangeV2 {
    let changes = changes.iter().map(|change| {
        let (kind, id) = match *change {
            MemberChange::AddVoter(id) => (ConfChangeType::AddNode, id),
            MemberChange::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
            MemberChange::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        let mut single = ConfChangeSingle {
            node_id: id.0,
            ..ConfChangeSingle::default()
        };
        single.set_change_type(kind);
        single
    });
    let mut change = ConfChangeV2 {
        changes: changes.collect(),
        context,
        ..ConfChangeV2::default()
    };
    change.set_transition(ConfChangeTransition::Auto);
    change
}
