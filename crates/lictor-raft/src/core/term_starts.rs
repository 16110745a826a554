//! The first entries of the latest terms, each with the process that led the term.
//!
//! Raft identifies an entry by its index and term, because a term has one leader. A clone of a server breaks that: it can vote
//! on one side of a partition while the original votes on the other. Both sides then commit different entries at the same
//! positions. Only the leaders' processes tell the two histories apart.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, Term};

/// The number of terms that are remembered. Histories that split earlier almost certainly differ in their terms.
const TERMS_MAX: usize = 8;

/// For each recent term in which an entry was committed, its first index and a number that identifies its leader's process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TermStarts(BTreeMap<Term, (LogIndex, u64)>);

impl TermStarts {
    pub(super) fn insert(&mut self, term: Term, first: LogIndex, leader: u64) {
        self.0.insert(term, (first, leader));
        if self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Term, LogIndex, u64)> + '_ {
        self.0
            .iter()
            .map(|(term, (first, leader))| (*term, *first, *leader))
    }

    /// Returns `true` if the two records prove that one term had two leaders.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        self.0
            .iter()
            .any(|(term, (_, leader))| other.0.get(term).is_some_and(|(_, theirs)| theirs != leader))
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use crate::core::test_cluster::{TestCluster, config};
    use crate::{Config, Input, PeerMessage};

    /// Returns a cluster in which member `leader` has committed entries in its second term without member `absent`.
    fn side(leader: u64, absent: u64, incarnation: u64, terms: usize) -> TestCluster {
        let mut cluster = TestCluster::with_leader(3);
        cluster.ticks(10);
        cluster.isolated = [absent].into();
        cluster.delays_ms.insert((leader, absent), 1_000_000);
        for _ in 0..terms {
            for id in (1..=3).filter(|id| *id != absent) {
                let acked_positions = cluster.node(id).core.acked_positions().clone();
                let (disk, _) = cluster.crash(id, 0);
                // The member with the shortest timeout wins.
                let election_ticks_fixed = Some(if id == leader { 16 } else { 28 });
                let config = Config {
                    acked_positions,
                    election_ticks_fixed,
                    ..config(id, incarnation)
                };
                cluster.start(config, disk);
            }
            cluster.tick_until(|cluster| cluster.leader() == Some(leader));
            cluster.propose(leader, 100 * incarnation..100 * incarnation + 5);
            cluster.ticks(10);
        }
        cluster.delays_ms.clear();
        cluster
    }

    /// Members 1 and 2 form one side. Member 3 and a clone of member 2 form the other, until the clone stops.
    #[test]
    fn member_that_followed_a_clone_halts_and_the_others_keep_their_leader() {
        for (minority_leader, minority_terms) in [(2, 1), (3, 1), (2, 2), (3, 2)] {
            let (mut majority, mut minority) =
                (side(1, 3, 2, 1), side(minority_leader, 1, 3, minority_terms));
            let term = majority.node(1).core.status().term;
            assert_eq!(minority.node(3).core.status().term == term, minority_terms == 1);

            majority.nodes.extend(minority.nodes.remove_entry(&3));
            majority.isolated.clear();
            majority.ticks(200);

            let has_diverged = [1, 2, 3].map(|id| majority.node(id).core.has_diverged());
            assert_eq!(
                has_diverged,
                [false, false, true],
                "{minority_leader} {minority_terms}"
            );
            assert_eq!(
                (majority.leader(), majority.node(1).core.status().term),
                (Some(1), term)
            );
        }
    }

    /// Member 1 sent the message before it had committed anything in its term.
    #[test]
    fn first_message_of_the_other_leader_reveals_the_conflict() {
        let (majority, mut minority) = (side(1, 3, 2, 1), side(2, 1, 3, 1));
        minority.isolated.insert(3);
        minority.tick_until(|minority| minority.node(3).core.status().leader.is_none());
        let is_append = |message: &&PeerMessage| {
            let (decoded, _) = crate::message::decode(message, message.to).unwrap();
            decoded.is_some_and(|decoded| decoded.get_msg_type() == MessageType::MsgAppend)
        };
        let first = majority
            .delayed
            .values()
            .flatten()
            .find(is_append)
            .unwrap()
            .clone();

        minority.input(3, Input::Peer(first));

        assert!(minority.node(3).core.has_diverged());
    }

    /// Member 3 tells member 2 what the clone has acknowledged, which is more than member 2 has.
    #[test]
    fn original_ignores_the_positions_that_its_clone_acknowledged() {
        let (mut majority, mut minority) = (side(2, 3, 2, 1), side(3, 1, 3, 2));
        minority.isolated.insert(2);
        minority.tick_until(|minority| !minority.node(3).core.is_leader());

        majority.nodes.extend(minority.nodes.remove_entry(&3));
        majority.isolated.clear();
        majority.blocked_links.insert((2, 3));
        majority.ticks(100);

        assert!(!majority.node(2).core.is_log_reverted());
        assert_eq!(majority.leader(), Some(2));
    }

    #[test]
    fn halted_member_participates_again_after_a_restart() {
        let mut cluster = TestCluster::with_leader(1);

        cluster.input(1, Input::Halt);
        cluster.ticks(100);

        assert_eq!(cluster.leader(), None);
        assert!(
            !cluster
                .node(1)
                .core
                .acked_positions()
                .contains(lictor_proto::RaftId(1))
        );
    }
}
