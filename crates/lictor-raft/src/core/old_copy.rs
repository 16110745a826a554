//! A member whose log is an old copy: its machine was restored from a backup, say. It has forgotten entries that it acknowledged,
//! and the others count on it to have them.
//!
//! It cannot know that by itself, so all members keep track of what each has [`Acknowledged`]. The leader says it with its
//! heartbeats, and a candidate with its request for votes.
//!
//! ```text
//! leader or candidate                          member
//! you have all up to 70                ──>     has 50: does not vote until a leader has sent it the rest
//! counts on nothing that it has        <──     answer: refused, with 50
//! ```
//! No sound member is told of an entry that it does not have: what is counted is committed, and was on its disk.
//!
//! Where so many are old copies that the rest is no quorum, as after all machines were restored, they vote for a candidate
//! who has all that they are known to have had.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogReader, Output, PeerMessage};

/// The context of the member's answer.
const OLD_COPY: &[u8] = b"old copy";

/// For each member a committed entry that it had on its disk.
pub type Acknowledged = BTreeMap<RaftId, LogIndex>;

/// What a leader or a candidate says of the members. It lies where a message has room for a snapshot, so that releases which
/// know nothing of it pass over it.
struct Hearsay {
    acknowledged: Acknowledged,
    /// Without old copies there is no quorum.
    needs_old_copies: bool,
}

impl Hearsay {
    fn encode(&self) -> Vec<u8> {
        let numbers = self.acknowledged.iter().flat_map(|(id, index)| [id.0, index.0]);
        numbers
            .flat_map(u64::to_be_bytes)
            .chain([self.needs_old_copies.into()])
            .collect()
    }

    fn take(message: &mut Message) -> Self {
        let bytes = message.take_snapshot().data;
        let (numbers, rest) = bytes.as_chunks();
        let pairs = numbers
            .as_chunks()
            .0
            .iter()
            .map(|pair| pair.map(u64::from_be_bytes));
        Self {
            acknowledged: pairs.map(|[id, index]| (RaftId(id), LogIndex(index))).collect(),
            needs_old_copies: rest == [1],
        }
    }
}

/// What is known of old copies.
#[derive(Default)]
pub(super) struct OldCopies {
    /// Of the others; of this member while it is an old copy.
    acknowledged: Acknowledged,
    /// The last term whose leader was told that this member is one.
    told_in: u64,
    /// While this member leads or wants to: the voters who said that they are.
    others: BTreeSet<u64>,
}

impl OldCopies {
    pub(super) fn new(acknowledged: Acknowledged) -> Self {
        Self {
            acknowledged,
            ..Self::default()
        }
    }

    pub(super) fn is_one(&self, member: u64) -> bool {
        self.others.contains(&member)
    }

    pub(super) fn forget_others(&mut self) {
        self.others.clear();
    }

    /// Those who do not vote any more are no danger.
    pub(super) fn keep(&mut self, votes: impl Fn(u64) -> bool) {
        self.others.retain(|&member| votes(member));
    }

    fn had(&self, member: u64) -> u64 {
        self.acknowledged.get(&RaftId(member)).map_or(0, |index| index.0)
    }

    fn note(&mut self, member: u64, index: u64) {
        self.acknowledged
            .insert(RaftId(member), LogIndex(index.max(self.had(member))));
    }
}

impl<R: LogReader> Core<R> {
    /// What the next life is to be told as [`crate::Config::acknowledged`].
    pub fn acknowledged(&self) -> &Acknowledged {
        &self.old_copies.acknowledged
    }

    /// Whether this member may lack entries that it had.
    pub(super) fn is_old_copy(&self) -> bool {
        self.old_copies.had(self.config.id.0) > 0
    }

    /// With each tick: a leader counts what the others have, and an old copy looks whether it is one still.
    pub(super) fn count_acknowledged(&mut self) {
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        if self.is_leader() {
            // A leader has all that is committed: what lies beyond was lost, and nobody can get it back.
            let counts = |id: &RaftId, index: &mut LogIndex| {
                raft.prs().get(id.0).is_some() && index.0 <= log.last_index()
            };
            self.old_copies.acknowledged.retain(counts);
            for (id, progress) in raft.prs().iter() {
                self.old_copies.note(*id, progress.matched.min(log.committed));
            }
            self.old_copies.acknowledged.remove(&self.config.id);
        } else if self.is_old_copy()
            && self.old_copies.had(raft.id) <= log.committed.min(log.persisted)
            // It may have had more than anybody knows. An entry of this leader comes after all that those before committed.
            && log.match_term(log.persisted, raft.term)
        {
            tracing::info!("this server has got back the entries that its data directory lacked");
            self.old_copies.acknowledged.remove(&self.config.id);
        }
    }

    /// Adds what is known of the members to a message that may be the first which one gets after its start.
    pub(super) fn tell_acknowledged(&self, message: &mut Message) {
        let raft = &self.raw.raft;
        let is_probed = || {
            raft.prs()
                .get(message.to)
                .is_some_and(|progress| progress.state == ProgressState::Probe)
        };
        let needs_old_copies = match message.get_msg_type() {
            MessageType::MsgHeartbeat => false,
            MessageType::MsgAppend if is_probed() => false,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                let sound = raft
                    .prs()
                    .iter()
                    .map(|(id, _)| *id)
                    .filter(|id| !self.old_copies.is_one(*id));
                !raft.prs().has_quorum(&sound.collect())
            }
            _ => return,
        };
        let mut acknowledged = self.old_copies.acknowledged.clone();
        let own = raft.raft_log.committed.min(raft.raft_log.persisted);
        acknowledged.insert(self.config.id, LogIndex(own));
        message.mut_snapshot().data = Hearsay {
            acknowledged,
            needs_old_copies,
        }
        .encode();
    }

    /// Takes in what a leader says of the members, with a heartbeat or with entries.
    pub(super) fn hear_leader(&mut self, message: &mut Message, out: &mut Vec<Output>) {
        let mut said = Hearsay::take(message).acknowledged;
        let mut had = said.remove(&self.config.id).map_or(0, |index| index.0);
        let log = &self.raw.raft.raft_log;
        // A heartbeat names what this member acknowledged to that leader, who sends none of it again until it is told.
        let is_counted_on =
            message.get_msg_type() == MessageType::MsgHeartbeat && message.commit > log.last_index();
        if is_counted_on {
            had = had.max(std::mem::replace(&mut message.commit, log.committed));
        }
        if message.term < self.raw.raft.term {
            return;
        }
        if !said.is_empty() {
            self.old_copies
                .acknowledged
                .retain(|id, _| *id == self.config.id || said.contains_key(id));
        }
        for (id, index) in said {
            self.old_copies.note(id.0, index.0);
        }
        self.check_memory(had);
        if is_counted_on || self.is_old_copy() && self.old_copies.told_in < message.term {
            self.old_copies.told_in = message.term;
            self.own_up(message, out);
        }
    }

    /// Takes in what a candidate says of this member. Answers whether raft may decide on the vote.
    pub(super) fn hear_candidate(&mut self, request: &mut Message, out: &mut Vec<Output>) -> bool {
        let said = Hearsay::take(request);
        if !self.is_leader() && request.term >= self.raw.raft.term {
            self.check_memory(said.acknowledged.get(&self.config.id).map_or(0, |index| index.0));
        }
        if self.is_old_copy() && !said.needs_old_copies {
            // A release that says nothing of the members would take the answer for one of a later term.
            if !said.acknowledged.is_empty() {
                self.own_up(request, out);
            }
            return false;
        }
        request.index
            >= self
                .old_copies
                .had(request.from)
                .max(self.old_copies.had(request.to))
    }

    /// Somebody knows that this member had this entry.
    fn check_memory(&mut self, had: u64) {
        let last = self.raw.raft.raft_log.last_index();
        if had <= last {
            return;
        }
        if !self.is_old_copy() {
            tracing::error!(
                acknowledged = had,
                last,
                "this server's data directory is an old copy: entries are missing that it has acknowledged. It votes again once a \
                 leader has sent them. If nobody leads, start the other servers, or go on with `lictor recover`"
            );
        }
        self.old_copies.note(self.config.id.0, had);
    }

    fn own_up(&self, to: &Message, out: &mut Vec<Output>) {
        let mut answer = Message {
            from: self.config.id.0,
            to: to.from,
            term: to.term,
            reject: true,
            reject_hint: self.raw.raft.raft_log.last_index(),
            context: OLD_COPY.to_vec(),
            ..Message::default()
        };
        answer.set_msg_type(MessageType::MsgAppendResponse);
        out.push(Output::Send(PeerMessage::from_raft(&answer)));
    }

    /// Takes a member's word that it lacks entries. Answers whether the message was one.
    pub(super) fn told_of_old_copy(&mut self, answer: &Message) -> bool {
        if !answer.reject || answer.context != OLD_COPY {
            return false;
        }
        let raft = &mut self.raw.raft;
        if raft.state == raft::StateRole::Follower || answer.term < raft.term {
            return true;
        }
        if raft.prs().conf().voters().contains(answer.from) && self.old_copies.others.insert(answer.from) {
            tracing::warn!(member = answer.from, "the log of a member is an old copy");
        }
        let (leads, last) = (raft.state == raft::StateRole::Leader, raft.raft_log.last_index());
        if let Some(progress) = raft.mut_prs().get_mut(answer.from).filter(|_| leads) {
            progress.matched = 0;
            if progress.state != ProgressState::Snapshot {
                progress.become_probe();
                progress.next_idx = answer.reject_hint.min(last) + 1;
            }
            raft.send_append(answer.from);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::RaftId;

    use crate::core::harness::{Cluster, config};
    use crate::{Config, Input, MemberChange, ProposalId, SimDisk};

    /// Three members of which 1 leads. All have some entries; then 3 begins anew with what it had first.
    fn restored() -> Cluster {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.nodes.remove(&3);
        cluster.start(config(3, 2), SimDisk::default());
        cluster
    }

    #[test]
    fn a_member_with_an_old_copy_says_so_and_gets_what_it_lacks_without_a_write() {
        let mut cluster = restored();
        assert_eq!(cluster.node(1).core.peers()[1].lag_entries, 0, "nobody knows yet");

        cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_old_copy);
        cluster.ticks(20);

        let last = cluster.node(1).core.status().last;
        assert_eq!(cluster.node(3).core.status().persisted, last);
        assert_eq!(cluster.node(1).core.peers()[1].matched, last);
        assert_eq!(cluster.leader(), Some(1));
        let demote = Input::ChangeMembers {
            id: ProposalId(100),
            changes: vec![MemberChange::AddLearner(RaftId(3))],
            context: Vec::new(),
        };
        cluster.input(1, demote);
        cluster.settle();
        let peer = cluster.node(1).core.peers()[1];
        assert!(peer.is_learner && !peer.is_old_copy);
    }

    #[test]
    fn a_member_with_an_old_copy_helps_nobody_to_lead_who_lacks_what_it_had() {
        let mut cluster = Cluster::led(3);
        cluster.cut_off.insert(2);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        // 3 alone knows beside the leader what was committed, and forgets it. It hears one heartbeat, and the leader is gone.
        cluster.nodes.remove(&3);
        cluster.start(config(3, 2), SimDisk::default());
        cluster.cut_links.insert((3, 1));
        cluster.tick_until(|cluster| cluster.node(3).core.is_old_copy());
        cluster.cut_off = [1].into();
        cluster.ticks(200);
        assert_eq!(cluster.leader(), None, "the entries would be lost");

        cluster.cut_off.clear();
        cluster.cut_links.clear();
        cluster.tick_until(|cluster| cluster.leader().is_some());
        cluster.ticks(20);
        let commands = cluster
            .node(2)
            .applied
            .iter()
            .filter(|entry| !entry.data.is_empty());
        assert_eq!(commands.count(), 20);
    }

    /// A member dies and starts again, with all that it knew.
    fn restart(cluster: &mut Cluster, id: u64) {
        let acknowledged = cluster.node(id).core.acknowledged().clone();
        let (disk, _) = cluster.crash(id, 0);
        cluster.start(
            Config {
                acknowledged,
                ..config(id, 3)
            },
            disk,
        );
    }

    #[test]
    fn a_later_leader_tells_a_member_that_it_is_an_old_copy() {
        let mut cluster = restored();
        cluster.cut_off.insert(3);
        restart(&mut cluster, 1);
        restart(&mut cluster, 2);
        cluster.tick_until(|cluster| cluster.leader() == Some(1));

        cluster.cut_off.clear();

        cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_old_copy);
        cluster.tick_until(|cluster| !cluster.node(3).core.is_old_copy());
    }

    #[test]
    fn an_old_copy_and_a_member_that_lags_elect_nobody() {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.cut_off = [2].into();
        cluster.propose(1, 20..40);
        cluster.ticks(10);
        cluster.cut_off = [1].into();
        cluster.start(config(3, 2), SimDisk::default());
        restart(&mut cluster, 2);

        cluster.ticks(200);

        assert_eq!(cluster.leader(), None, "the last 20 entries would be lost");
        restart(&mut cluster, 3);
        assert!(cluster.node(3).core.is_old_copy());
    }

    #[test]
    fn old_copies_vote_where_the_rest_is_no_quorum() {
        let mut cluster = restored();
        cluster.start(config(2, 2), SimDisk::default());
        restart(&mut cluster, 1);

        cluster.tick_until(|cluster| cluster.leader().is_some());

        assert_eq!(cluster.leader(), Some(1));
    }
}
