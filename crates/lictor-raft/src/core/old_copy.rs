//! Detects and recovers from log reversion: a member starts with a stale data directory, for example one
//! restored from a backup. The member has lost entries that it acknowledged, although the others rely on it
//! to have them.
//!
//! The member cannot detect this alone, so all members track each other's [`AckedPositions`]. The leader
//! piggybacks them on heartbeats, and a candidate on vote requests. While there is no leader, every voter
//! broadcasts them periodically.
//!
//! ```text
//! peer                                         reverted member
//! "you acknowledged up to 70"          ──>     has 50: does not vote until a leader has resent the rest
//! resets the member's matched index    <──     append rejection, last index 50
//! ```
//! There are no false positives, because a position is recorded only if the entry is committed and was on
//! that member's disk.
//!
//! If the intact members cannot form a quorum, for example after all machines were restored, reverted members
//! vote for a candidate that has every entry they are known to have acknowledged.
//!
//! Reverted members that were not notified in time may have committed new entries on their own. Raft cannot
//! merge diverged logs, so a member that meets a leader with a diverged log stops participating.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId, Term};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogPosition, LogReader, Output, PeerMessage};

/// The context that marks an append rejection as a report of log reversion.
const OLD_COPY: &[u8] = b"old copy";

/// The cause and remedy that are logged for diverged logs. Only an operator can decide which log to keep.
const TWO_HISTORIES: &str = "the Raft logs have diverged (split brain) because servers were started with stale data directories. \
 Save a snapshot of each server (`lictor snapshot save -stale`), empty the data directories of the \
 servers that were restored from a backup, and restart the others. If no leader is elected after \
 that, run `lictor recover`";

/// The term and index of an entry, ordered as in Raft's election restriction. A log that contains the entry
/// ends at an equal or greater position.
type Entry = (Term, LogIndex);

/// For each member, a committed entry that the member is known to have persisted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acknowledged(BTreeMap<u64, Entry>);

impl Acknowledged {
    /// Encodes the Raft ID, term and index of each member as 8-byte big-endian integers.
    pub fn encode(&self) -> Vec<u8> {
        let numbers = self
            .0
            .iter()
            .flat_map(|(id, (term, index))| [*id, term.0, index.0]);
        numbers.flat_map(u64::to_be_bytes).collect()
    }

    /// Decodes the output of [`Self::encode`]. Ignores an incomplete record at the end.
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

    /// Returns `true` if `member` acknowledged an entry that a log ending at `last` cannot contain.
    pub fn is_beyond(&self, member: RaftId, last: LogPosition) -> bool {
        self.of(member.0) > (last.term, last.index)
    }

    /// Returns `true` if a position is recorded for `member`. A member records its own position only while it
    /// knows that its log has reverted.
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

/// The acknowledged positions that one member piggybacks on a message. They travel in the otherwise unused
/// snapshot field, so that older builds ignore them.
struct Hearsay {
    acknowledged: Acknowledged,
    /// Whether the candidate needs the votes of reverted members to reach a quorum.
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

/// The state of log reversion detection on this member.
#[derive(Default)]
pub(super) struct OldCopies {
    acknowledged: Acknowledged,
    /// The latest term in which this member reported its own reversion to the leader.
    told_in: u64,
    /// The voters that reported a reversion while this member was leader or candidate.
    others: BTreeSet<u64>,
    /// The members that reported a commit index beyond the end of this leader's log.
    ahead: BTreeSet<u64>,
    /// Whether this member's committed entries conflict with those of another member. If so, it no longer
    /// participates.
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

    /// Forgets the reverted members that are no longer voters, because they cannot affect an election.
    pub(super) fn keep(&mut self, votes: impl Fn(u64) -> bool) {
        self.others.retain(|&member| votes(member));
    }
}

impl<R: LogReader> Core<R> {
    /// Returns the positions to persist and to pass as [`crate::Config::acked_positions`] after a restart.
    pub fn acknowledged(&self) -> &Acknowledged {
        &self.old_copies.acknowledged
    }

    /// Returns `true` if this member may have lost acknowledged entries, or if its log has diverged.
    pub(super) fn is_old_copy(&self) -> bool {
        self.old_copies.has_forked || self.acknowledged().names(self.config.id)
    }

    fn last_entry(&self) -> Entry {
        let log = &self.raw.raft.raft_log;
        (Term(log.last_term()), LogIndex(log.last_index()))
    }

    /// On a leader, returns the last committed position at or below `index`, if that entry is from the
    /// current term.
    fn committed_up_to(&self, index: u64) -> Option<Entry> {
        let index = LogIndex(index.min(self.raw.raft.raft_log.committed));
        (self.role.is_leader && index >= self.role.no_op).then_some((self.role.term, index))
    }

    /// Runs the periodic work. A leader records the followers' positions, a reverted member checks whether it
    /// has caught up, and a voter without a leader broadcasts the known positions.
    pub(super) fn tick_old_copies(&mut self, out: &mut Vec<Output>) {
        if self.old_copies.has_forked {
            return;
        }
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        if self.is_leader() {
            // A leader has every committed entry, so a position beyond its log refers to entries that are
            // lost permanently.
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
        // The member may have acknowledged more than was recorded. Require a committed entry from the current
        // term, which follows all entries committed in earlier terms.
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
                // Use a heartbeat response from the bootstrap term, which never had a leader, so that older
                // builds ignore it.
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

    /// Piggybacks the acknowledged positions on a message that could be the first one a member receives after
    /// it starts.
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

    /// Checks an inbound message for evidence of log reversion or divergence. Returns `true` if the message
    /// should be passed to raft-rs.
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
        // A heartbeat's commit index is at most the index that this member acknowledged, and the leader does
        // not resend those entries unless asked. After a reversion, raft-rs would commit the wrong entries,
        // so the commit index must be ignored.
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
            // The candidate is an older build, which would mistake a reversion report for a response from a
            // later term.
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

    /// Marks this member as reverted if its log ends before `acked`, a position that it is known to have
    /// acknowledged.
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
            // Record an unreachable position, or this sole voter would become leader again after a restart.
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

    /// Returns `true` if `message` proves that a leader committed an entry that conflicts with the entries
    /// committed here. A sole voter can commit without any other member, so it accepts this evidence from
    /// every sender.
    fn is_of_another_history(&self, message: &Message, had: Entry) -> bool {
        let (log, kind) = (&self.raw.raft.raft_log, message.get_msg_type());
        let contradicts = |term: u64, index: u64| match log.term(index.min(log.committed)) {
            // The entry was compacted from one of the logs, so the terms cannot be compared.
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

    /// Returns `true` if a response to this leader comes from a member with a diverged log. Such a member
    /// acknowledges every append, so its responses must not count toward a quorum.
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

    /// Handles a member's report of its log reversion. A leader resets the member's progress and resends the
    /// missing entries.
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

    /// Returns a three-member cluster led by member 1, in which member 3 restarted with an empty disk after
    /// 20 entries were committed.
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
        // Only the leader and member 3 have the committed entries. Member 3 loses them and receives one
        // heartbeat, and then the leader is isolated.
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

    /// Crashes and restarts a member, preserving its disk and its acknowledged positions.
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
