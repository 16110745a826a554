//! A member whose log is an old copy: its machine was restored from a backup, say. It has forgotten entries that it acknowledged,
//! and the others count on it to have them.
//!
//! It cannot know that by itself, so all members keep track of what each has [`Acknowledged`]. The leader says it with its
//! heartbeats, a candidate with its request for votes, and every voter again and again while nobody leads.
//!
//! ```text
//! another                                      member
//! you have all up to 70                ──>     has 50: does not vote until a leader has sent it the rest
//! counts on nothing that it has        <──     answer: refused, with 50
//! ```
//! No sound member is told of an entry that it does not have: what is counted is committed, and was on its disk.
//!
//! Where so many are old copies that the rest is no quorum, as after all machines were restored, they vote for a candidate
//! who has all that they are known to have had.
//!
//! Old copies that nobody told in time may have gone on by themselves. Raft cannot join two histories: a member that meets the
//! leader of another one takes no part any more.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId, Term};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogPosition, LogReader, Output, PeerMessage};

/// The context of the member's answer.
const OLD_COPY: &[u8] = b"old copy";

/// Nobody here can tell which of two histories is to count.
const TWO_HISTORIES: &str = "the Raft logs have diverged (split brain) because servers were started with stale data directories. \
 Save a snapshot of each server (`lictor snapshot save -stale`), empty the data directories of the \
 servers that were restored from a backup, and restart the others. If no leader is elected after \
 that, run `lictor recover`";

/// An entry. In this order, as in an election, a log that holds it ends with no lower one.
type Entry = (Term, LogIndex);

/// For each member a committed entry that it had on its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acknowledged(BTreeMap<u64, Entry>);

impl Acknowledged {
    /// Id, term and index of each member, big-endian, 8 bytes each.
    pub fn encode(&self) -> Vec<u8> {
        let numbers = self
            .0
            .iter()
            .flat_map(|(id, (term, index))| [*id, term.0, index.0]);
        numbers.flat_map(u64::to_be_bytes).collect()
    }

    /// Reads what [`Self::encode`] wrote. Bytes at the end that are too few for a member are passed over.
    pub fn decode(bytes: &[u8]) -> Self {
        let members = bytes
            .as_chunks()
            .0
            .as_chunks()
            .0
            .iter()
            .map(|member| member.map(u64::from_be_bytes));
        Self(
            members
                .map(|[id, term, index]| (id, (Term(term), LogIndex(index))))
                .collect(),
        )
    }

    /// Whether a member had an entry that a log lacks which ends with `last`.
    pub fn is_beyond(&self, member: RaftId, last: LogPosition) -> bool {
        self.of(member.0) > (last.term, last.index)
    }

    /// Whether a member is among them. Among its own it is only while it knows that it is an old copy.
    pub fn names(&self, member: RaftId) -> bool {
        self.0.contains_key(&member.0)
    }

    fn of(&self, member: u64) -> Entry {
        self.0.get(&member).copied().unwrap_or_default()
    }

    fn note(&mut self, member: u64, entry: Entry) {
        self.0.insert(member, entry.max(self.of(member)));
    }
}

/// What one member says of all. It lies where a message has room for a snapshot, so that releases which know nothing of it
/// pass over it.
struct Hearsay {
    acknowledged: Acknowledged,
    /// Without old copies there is no quorum.
    needs_old_copies: bool,
}

impl Hearsay {
    fn put(&self, message: &mut Message) {
        let mut bytes = self.acknowledged.encode();
        bytes.push(self.needs_old_copies.into());
        message.mut_snapshot().data = bytes;
    }

    fn take(message: &mut Message) -> Option<Self> {
        let bytes = message.snapshot.take()?.data;
        let (needs_old_copies, acknowledged) = bytes.split_last()?;
        Some(Self {
            acknowledged: Acknowledged::decode(acknowledged),
            needs_old_copies: *needs_old_copies == 1,
        })
    }
}

/// What is known of old copies.
#[derive(Default)]
pub(super) struct OldCopies {
    acknowledged: Acknowledged,
    /// The last term whose leader was told that this member is one.
    told_in: u64,
    /// While this member leads or wants to: the voters who said that they are.
    others: BTreeSet<u64>,
    /// While it leads: those who know of committed entries beyond its log.
    ahead: BTreeSet<u64>,
    /// This member has committed other entries than a leader.
    has_forked: bool,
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
        self.ahead.clear();
    }

    /// Those who do not vote any more are no danger.
    pub(super) fn keep(&mut self, votes: impl Fn(u64) -> bool) {
        self.others.retain(|&member| votes(member));
    }
}

impl<R: LogReader> Core<R> {
    /// What the next life is to be told as [`crate::Config::acknowledged`].
    pub fn acknowledged(&self) -> &Acknowledged {
        &self.old_copies.acknowledged
    }

    /// Whether this member may lack entries that it had, or has others in their place.
    pub(super) fn is_old_copy(&self) -> bool {
        self.old_copies.has_forked || self.acknowledged().names(self.config.id)
    }

    fn last_entry(&self) -> Entry {
        let log = &self.raw.raft.raft_log;
        (Term(log.last_term()), LogIndex(log.last_index()))
    }

    /// Of a leader: the last committed entry up to `index`, if that is one of its own term.
    fn committed_up_to(&self, index: u64) -> Option<Entry> {
        let index = LogIndex(index.min(self.raw.raft.raft_log.committed));
        (self.role.is_leader && index >= self.role.no_op).then_some((self.role.term, index))
    }

    /// A leader counts what the others have, an old copy looks whether it is one still, and where nobody leads all are told.
    pub(super) fn tick_old_copies(&mut self, out: &mut Vec<Output>) {
        if self.old_copies.has_forked {
            return;
        }
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        if self.is_leader() {
            // A leader has all that is committed: what lies beyond was lost, and nobody can get it back.
            let last = self.last_entry();
            let counts =
                |id: &u64, had: &mut Entry| *id != raft.id && raft.prs().get(*id).is_some() && *had <= last;
            self.old_copies.acknowledged.0.retain(counts);
            for (id, progress) in others {
                if let Some(entry) = self.committed_up_to(progress.matched) {
                    self.old_copies.acknowledged.note(*id, entry);
                }
            }
            return;
        }
        // It may have had more than anybody knows. An entry of this leader comes after all that those before committed.
        let has = log.committed.min(log.persisted);
        if self.is_old_copy()
            && log.match_term(has, raft.term)
            && self.acknowledged().of(raft.id) <= (Term(raft.term), LogIndex(has))
        {
            tracing::info!(
                "recovered the Raft log entries that were missing from the stale data directory; this \
             server can vote again"
            );
            self.old_copies.acknowledged.0.remove(&raft.id);
        }
        if self.leader().is_none()
            && raft.promotable()
            && self.ticks.is_multiple_of(self.config.heartbeat_ticks)
        {
            for &to in self.acknowledged().0.keys().filter(|id| **id != raft.id) {
                // An answer in a term without a leader means nothing else to any release.
                let mut word = Message {
                    from: raft.id,
                    to,
                    term: LogPosition::FOUNDING.term.0,
                    ..Message::default()
                };
                word.set_msg_type(MessageType::MsgHeartbeatResponse);
                self.hearsay(false).put(&mut word);
                out.push(Output::Send(PeerMessage::from_raft(&word)));
            }
        }
    }

    fn hearsay(&self, needs_old_copies: bool) -> Hearsay {
        let mut acknowledged = self.acknowledged().clone();
        if let Some(own) = self.committed_up_to(self.raw.raft.raft_log.persisted) {
            acknowledged.note(self.config.id.0, own);
        }
        Hearsay {
            acknowledged,
            needs_old_copies,
        }
    }

    /// Adds what is known of the members to a message that may be the first which one gets after its start.
    pub(super) fn tell_acknowledged(&self, message: &mut Message) {
        let members = self.raw.raft.prs();
        let is_probed = || {
            members
                .get(message.to)
                .is_some_and(|progress| progress.state == ProgressState::Probe)
        };
        let needs_old_copies = match message.get_msg_type() {
            MessageType::MsgHeartbeat => false,
            MessageType::MsgAppend if is_probed() => false,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                let sound = members
                    .iter()
                    .map(|(id, _)| *id)
                    .filter(|id| !self.old_copies.is_one(*id));
                !members.has_quorum(&sound.collect())
            }
            _ => return,
        };
        self.hearsay(needs_old_copies).put(message);
    }

    /// Takes in what a message says of old copies. Answers whether raft is to get it.
    pub(super) fn hear_of_old_copies(&mut self, message: &mut Message, out: &mut Vec<Output>) -> bool {
        let kind = message.get_msg_type();
        if kind == MessageType::MsgSnapshot || self.old_copies.has_forked {
            return !self.old_copies.has_forked;
        }
        let said = Hearsay::take(message);
        let had = said
            .as_ref()
            .map(|said| said.acknowledged.of(message.to))
            .unwrap_or_default();
        if self.is_of_another_history(message, had) {
            self.take_no_part(message.from);
            return false;
        }
        self.check_memory(had);
        match kind {
            MessageType::MsgHeartbeat | MessageType::MsgAppend if message.term >= self.raw.raft.term => {
                self.hear_leader(message, said, out);
                true
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => self.may_vote(message, said, out),
            MessageType::MsgAppendResponse if message.reject && message.context == OLD_COPY => {
                self.told_of_old_copy(message);
                false
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                said.is_none() && !self.is_ahead(message)
            }
            _ => true,
        }
    }

    fn hear_leader(&mut self, message: &mut Message, said: Option<Hearsay>, out: &mut Vec<Output>) {
        let (mut had, me) = (Entry::default(), message.to);
        if let Some(Hearsay {
            acknowledged: Acknowledged(mut said),
            ..
        }) = said
        {
            had = said.remove(&me).unwrap_or_default();
            let known = &mut self.old_copies.acknowledged.0;
            known.retain(|id, _| [me, message.from].contains(id));
            known.append(&mut said);
        }
        // A heartbeat names what this member acknowledged to that leader, who sends none of it again until it is told. raft-rs
        // would take whatever lies there for committed.
        let mut is_counted_on = false;
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let (last, commit) = (self.last_entry(), LogIndex(message.commit));
            is_counted_on = commit > last.1 || had > last && commit >= had.1;
            if is_counted_on {
                self.check_memory((Term(message.term), commit));
                message.commit = self.raw.raft.raft_log.committed;
            }
        }
        if is_counted_on || self.is_old_copy() && self.old_copies.told_in < message.term {
            self.old_copies.told_in = message.term;
            self.own_up(message, out);
        }
    }

    fn may_vote(&self, request: &Message, said: Option<Hearsay>, out: &mut Vec<Output>) -> bool {
        match said {
            Some(said) if self.is_old_copy() && !said.needs_old_copies => self.own_up(request, out),
            // A release that says nothing of the members would take the answer for one of a later term.
            None if self.is_old_copy() => {}
            _ => {
                let had = self
                    .acknowledged()
                    .of(request.from)
                    .max(self.acknowledged().of(request.to));
                return (Term(request.log_term), LogIndex(request.index)) >= had;
            }
        }
        false
    }

    /// Somebody knows that this member had this entry.
    fn check_memory(&mut self, had: Entry) {
        let last = self.last_entry();
        if had <= last {
            return;
        }
        if !self.is_old_copy() {
            tracing::error!(
                acknowledged = %had.1,
                last = %last.1,
                "this server's data directory is an old copy: entries are missing that it has acknowledged. It votes again once a \
                 leader has sent them. If nobody leads, start the other servers, or go on with `lictor recover`"
            );
        }
        self.old_copies.acknowledged.note(self.config.id.0, had);
        if self.raw.raft.state != raft::StateRole::Follower {
            self.step_back();
        }
    }

    fn take_no_part(&mut self, other: u64) {
        tracing::error!(
            member = other,
            "this server takes no part any more: {TWO_HISTORIES}"
        );
        if self.votes_alone() {
            // Else it would lead again at its next start.
            self.old_copies
                .acknowledged
                .note(self.config.id.0, (Term(u64::MAX), LogIndex(u64::MAX)));
        }
        self.old_copies.has_forked = true;
        self.step_back();
    }

    fn step_back(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Whether a leader has committed an entry that cannot be in one log with those committed here. A sole voter needs nobody to
    /// go on, and so listens to everybody.
    fn is_of_another_history(&self, message: &Message, had: Entry) -> bool {
        let (log, kind) = (&self.raw.raft.raft_log, message.get_msg_type());
        let contradicts = |term: u64, index: u64| match log.term(index.min(log.committed)) {
            // Cut from one of the logs.
            Ok(0) | Err(_) => false,
            _ if term == 0 => false,
            Ok(here) if index <= log.committed => here != term,
            Ok(here) => here > term,
        };
        if self.is_sole_voter() {
            return had > self.last_entry() || contradicts(had.0.0, had.1.0);
        }
        let entries = message.entries.iter().map(|entry| (entry.term, entry.index));
        let mut entries = [(message.log_term, message.index)].into_iter().chain(entries);
        let both = message.commit.min(log.committed);
        let sent = entries.rfind(|(_, index)| *index <= both).unwrap_or_default();
        matches!(kind, MessageType::MsgHeartbeat | MessageType::MsgAppend)
            && (contradicts(sent.0, sent.1) || contradicts(had.0.0, had.1.0))
    }

    /// Whether an answer to this leader comes from a member with another history. It says that it has whatever it is sent.
    fn is_ahead(&mut self, answer: &Message) -> bool {
        let raft = &self.raw.raft;
        if !self.is_leader() || answer.term != raft.term {
            return false;
        }
        if answer.commit > raft.raft_log.last_index() && self.old_copies.ahead.insert(answer.from) {
            if self.votes_alone() {
                self.take_no_part(answer.from);
            } else {
                tracing::error!(
                    member = answer.from,
                    "a member has entries that this leader lacks: {TWO_HISTORIES}"
                );
            }
        }
        self.old_copies.ahead.contains(&answer.from)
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

    /// Takes a member's word that it lacks entries.
    fn told_of_old_copy(&mut self, answer: &Message) {
        let raft = &mut self.raw.raft;
        if raft.state == raft::StateRole::Follower || answer.term < raft.term {
            return;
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
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::RaftId;

    use super::{MessageType, PeerMessage};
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
        assert_eq!(
            cluster.node(1).core.peers()[1].lag_entries,
            0,
            "the leader should not have detected the reversion yet"
        );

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
        assert_eq!(
            cluster.leader(),
            None,
            "electing a leader would lose committed entries"
        );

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

        assert_eq!(
            cluster.leader(),
            None,
            "electing a leader would lose the last 20 committed entries"
        );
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

    #[test]
    fn old_copies_that_would_elect_each_other_first_are_told_before() {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        for id in [1, 2] {
            cluster.start(config(id, 2), SimDisk::default());
        }
        restart(&mut cluster, 3);

        cluster.tick_until(|cluster| cluster.leader().is_some());

        assert_eq!(cluster.leader(), Some(3));
    }

    #[test]
    fn an_old_copy_does_not_apply_a_long_tail_that_was_never_committed() {
        let mut cluster = Cluster::led(3);
        cluster.cut_off = [1].into();
        cluster.propose(1, 100..140);
        cluster.tick_until(|cluster| cluster.leader() == Some(2));
        let copy = cluster.node(1).disk.image();
        cluster.cut_off.clear();
        cluster.propose(2, 0..20);
        cluster.ticks(20);

        cluster.start(config(1, 2), copy);
        cluster.ticks(20);

        let [one, other] = [1, 2].map(|id| {
            cluster
                .node(id)
                .applied
                .iter()
                .map(|entry| entry.data.clone())
                .collect::<Vec<_>>()
        });
        assert_eq!(one, other);
    }

    #[test]
    fn a_member_of_a_history_that_was_lost_makes_no_quorum() {
        for written in [1, 60] {
            comes_back_after(written);
        }
    }

    fn comes_back_after(written: u64) {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.cut_off = [3].into();
        for id in [1, 2] {
            cluster.start(config(id, 2), SimDisk::default());
        }
        cluster.ticks(60);
        restart(&mut cluster, 1);
        cluster.tick_until(|cluster| cluster.leader().is_some());
        let leader = cluster.leader().unwrap();
        cluster.propose(leader, 200..200 + written);
        cluster.ticks(10);
        cluster.cut_off.clear();
        cluster.ticks(10);
        let commit = cluster.node(leader).core.status().commit;

        cluster.cut_off = [3 - leader].into();
        cluster.propose(leader, 100..105);
        cluster.ticks(5);

        assert_eq!(cluster.node(leader).core.status().commit, commit);
        let is_known = cluster.node(3).core.old_copies.has_forked;
        assert!(is_known || cluster.node(leader).core.old_copies.ahead.contains(&3));
    }

    #[test]
    fn an_old_copy_gives_up_a_leader_that_is_silent() {
        let mut cluster = restored();
        cluster.cut_links.insert((3, 1));
        cluster.tick_until(|cluster| cluster.node(3).core.is_old_copy());

        cluster.cut_off = [3].into();

        cluster.tick_until(|cluster| cluster.node(3).core.status().leader.is_none());
    }

    #[test]
    fn a_sole_voter_that_has_met_its_later_cluster_does_not_lead_again() {
        let mut cluster = Cluster::led(1);
        let mut later = Cluster::led(3);
        later.propose(1, 0..20);
        later.ticks(10);
        later.cut_off = [1].into();
        later.tick_until(|later| later.leader() == Some(2));
        later.ticks(10);
        let heartbeat = later
            .sent(MessageType::MsgHeartbeat)
            .into_iter()
            .rfind(|sent| sent.to == 1)
            .unwrap();

        cluster.input(1, Input::Peer(PeerMessage::from_raft(heartbeat)));
        restart(&mut cluster, 1);
        cluster.ticks(100);

        assert_eq!(cluster.leader(), None);
    }
}
