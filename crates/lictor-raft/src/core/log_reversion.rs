//! Detects and recovers from log reversion: a member starts with a stale data directory, for example one
//! restored from a backup. The member has lost entries that it acknowledged, although the others rely on it
//! to have them.
//!
//! If only the log has lost its end, the member's own [`LogWatermark`] shows that at startup. If the whole directory
//! is stale, the member cannot detect this alone, so all members track each other's [`AckedPositions`]. The leader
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
//! merge diverged logs, so a member that meets a leader with a diverged log permanently stops participating.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId, Term};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogPosition, LogReader, LogWatermark, Output, PeerMessage};

/// The message context that marks an append rejection as a report that the sender has lost acknowledged log
/// entries. Part of the wire format.
const REVERSION_CONTEXT: &[u8] = b"log reversion";

/// The cause and remedy that are logged for diverged logs. Only an operator can decide which log to keep.
const DIVERGENCE_HELP: &str = "the Raft logs have diverged (split brain) because servers were started with stale data directories. \
 Copy the data directory of each server, then empty those of the servers that were restored from a backup. If no \
 leader is elected after that, run `lictor recover`";

/// The position that a member records for itself when its log has diverged. No log can reach it, so the member
/// stays halted after a restart.
const DIVERGED: TermIndex = (Term(u64::MAX), LogIndex(u64::MAX));

/// The term and index of an entry, ordered as in Raft's election restriction. A log that contains the entry
/// ends at an equal or greater position.
type TermIndex = (Term, LogIndex);

/// For each member, a committed entry that the member is known to have persisted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AckedPositions(BTreeMap<u64, TermIndex>);

impl AckedPositions {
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
    pub fn has_acked_beyond(&self, member: RaftId, last: LogPosition) -> bool {
        self.get(member.0) > (last.term, last.index)
    }

    /// Returns `true` if a position is recorded for `member`. A member records its own position only while it
    /// knows that its log has reverted.
    pub fn contains(&self, member: RaftId) -> bool {
        self.0.contains_key(&member.0)
    }

    /// Returns `true` if `self` and `other` record different positions for `member`.
    pub fn differs_for(&self, other: &Self, member: RaftId) -> bool {
        self.get(member.0) != other.get(member.0)
    }

    fn get(&self, member: u64) -> TermIndex {
        self.0.get(&member).copied().unwrap_or_default()
    }

    fn record(&mut self, member: u64, entry: TermIndex) {
        self.0.insert(member, entry.max(self.get(member)));
    }
}

/// The log positions that members have acknowledged, as sent in the attachment of a Raft frame.
struct AckedPositionsPayload {
    acked_positions: AckedPositions,
    /// Whether the candidate can reach a quorum only with the votes of members that have lost acknowledged
    /// entries.
    needs_reverted_votes: bool,
}

impl AckedPositionsPayload {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.acked_positions.encode();
        bytes.push(self.needs_reverted_votes.into());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (needs_reverted_votes, acked_positions) = bytes.split_last()?;
        Some(Self {
            acked_positions: AckedPositions::decode(acked_positions),
            needs_reverted_votes: *needs_reverted_votes == 1,
        })
    }
}

/// The state of log reversion detection on this member.
#[derive(Default)]
pub(super) struct ReversionTracker {
    acked_positions: AckedPositions,
    /// The latest term in which this member reported to the leader that it has lost acknowledged entries.
    reported_in_term: u64,
    /// The voters that reported losing acknowledged entries while this member was leader or candidate.
    reverted_peers: BTreeSet<u64>,
    /// The members that reported a commit index beyond the end of this leader's log.
    diverged_peers: BTreeSet<u64>,
    /// Whether this member's committed entries conflict with those of another member. If so, it no longer
    /// participates.
    has_diverged: bool,
}

impl ReversionTracker {
    pub(super) fn new(acked_positions: AckedPositions, me: RaftId) -> Self {
        let has_diverged = acked_positions.get(me.0) == DIVERGED;
        if has_diverged {
            tracing::error!(
                "this server does not participate in Raft and serves no requests: {DIVERGENCE_HELP}"
            );
        }
        Self {
            acked_positions,
            has_diverged,
            ..Self::default()
        }
    }

    pub(super) fn is_reverted_peer(&self, member: u64) -> bool {
        self.reverted_peers.contains(&member)
    }

    pub(super) fn clear_peers(&mut self) {
        self.reverted_peers.clear();
        self.diverged_peers.clear();
    }

    /// Forgets the reverted members that are no longer voters, because they cannot affect an election.
    pub(super) fn retain_voters(&mut self, is_voter: impl Fn(u64) -> bool) {
        self.reverted_peers.retain(|&member| is_voter(member));
    }
}

impl<R: LogReader> Core<R> {
    /// Returns the log position that each member is known to have acknowledged. The caller persists them and
    /// passes them as [`crate::Config::acked_positions`] after a restart.
    pub fn acked_positions(&self) -> &AckedPositions {
        &self.reversion.acked_positions
    }

    /// Returns `true` if the entries committed here conflict with those of another member. The caller must then
    /// stop serving reads.
    pub fn has_diverged(&self) -> bool {
        self.reversion.has_diverged
    }

    /// Returns the watermark of the log as it was opened. Valid only before the first input.
    pub fn log_watermark(&self) -> LogWatermark {
        let (term, index) = self.last_term_index();
        LogWatermark {
            term: self.written_hard_state.term,
            vote: self.written_hard_state.vote,
            last: LogPosition { index, term },
        }
    }

    /// Marks this member as reverted at startup, because its log had been fsynced up to `synced`.
    pub(crate) fn record_lost_end(&mut self, synced: LogPosition) {
        tracing::error!(
            synced_index = %synced.index,
            last_index = self.raw.raft.raft_log.last_index(),
            "the Raft log has lost acknowledged entries at its end. This server will not vote until a leader has \
             resent them. If there is no leader, start the other servers or run `lictor recover`"
        );
        let me = self.config.id.0;
        self.reversion
            .acked_positions
            .record(me, (synced.term, synced.index));
    }

    /// Returns `true` if this member may have lost acknowledged entries, or if its log has diverged.
    pub(super) fn is_log_reverted(&self) -> bool {
        self.reversion.has_diverged || self.acked_positions().contains(self.config.id)
    }

    fn last_term_index(&self) -> TermIndex {
        let log = &self.raw.raft.raft_log;
        (Term(log.last_term()), LogIndex(log.last_index()))
    }

    /// On a leader, returns the last committed position at or below `index`, if that entry is from the
    /// current term.
    fn committed_up_to(&self, index: u64) -> Option<TermIndex> {
        let index = LogIndex(index.min(self.raw.raft.raft_log.committed));
        (self.role.is_leader && index >= self.role.no_op).then_some((self.role.term, index))
    }

    /// Runs the periodic checks for log reversion (loss of acknowledged entries). A leader records the
    /// position that each follower acknowledged, a reverted member checks whether it has caught up, and a
    /// voter without a leader broadcasts the known positions.
    pub(super) fn tick_reversion(&mut self, out: &mut Vec<Output>) {
        if self.reversion.has_diverged {
            return;
        }
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        if self.is_leader() {
            // Discard the acknowledged positions of this leader, of removed members, and those beyond this
            // log. A leader has every surviving committed entry, so the latter refer to permanently lost
            // entries.
            let last = self.last_term_index();
            let is_relevant = |id: &u64, acked: &mut TermIndex| {
                *id != raft.id && raft.prs().get(*id).is_some() && *acked <= last
            };
            self.reversion.acked_positions.0.retain(is_relevant);
            for (id, progress) in others {
                if let Some(entry) = self.committed_up_to(progress.matched) {
                    self.reversion.acked_positions.record(*id, entry);
                }
            }
            return;
        }
        // Check whether this member has recovered its lost entries. It may have acknowledged more than was
        // recorded, so also require a durable committed entry from the current term, which follows all
        // entries committed in earlier terms.
        let durable_commit = log.committed.min(log.persisted);
        if self.is_log_reverted()
            && log.match_term(durable_commit, raft.term)
            && self.acked_positions().get(raft.id) <= (Term(raft.term), LogIndex(durable_commit))
        {
            tracing::info!(
                "recovered the Raft log entries that were missing from the stale data directory; this \
             server can vote again"
            );
            self.reversion.acked_positions.0.remove(&raft.id);
        }
        if self.leader().is_none()
            && raft.promotable()
            && self.ticks.is_multiple_of(self.config.heartbeat_ticks)
        {
            let attachment = self.acked_positions_payload(false).encode();
            for &to in self.acked_positions().0.keys().filter(|id| **id != raft.id) {
                out.push(Output::Send(PeerMessage::from_attachment(
                    self.config.id,
                    RaftId(to),
                    &attachment,
                )));
            }
        }
    }

    fn acked_positions_payload(&self, needs_reverted_votes: bool) -> AckedPositionsPayload {
        let mut acked_positions = self.acked_positions().clone();
        if let Some(own) = self.committed_up_to(self.raw.raft.raft_log.persisted) {
            acked_positions.record(self.config.id.0, own);
        }
        AckedPositionsPayload {
            acked_positions,
            needs_reverted_votes,
        }
    }

    /// Encodes an outbound message. Attaches the log positions that members have acknowledged to any message
    /// that could be the first one a restarted member receives, so that it can detect lost entries.
    pub(super) fn encode_message(&self, message: &Message) -> PeerMessage {
        let members = self.raw.raft.prs();
        let is_probed = || {
            members
                .get(message.to)
                .is_some_and(|progress| progress.state == ProgressState::Probe)
        };
        let needs_reverted_votes = match message.get_msg_type() {
            MessageType::MsgHeartbeat => false,
            MessageType::MsgAppend if is_probed() => false,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                let intact = members
                    .iter()
                    .map(|(id, _)| *id)
                    .filter(|id| !self.reversion.is_reverted_peer(*id));
                !members.has_quorum(&intact.collect())
            }
            _ => return PeerMessage::from_raft(message),
        };
        PeerMessage::with_attachment(
            message,
            &self.acked_positions_payload(needs_reverted_votes).encode(),
        )
    }

    /// Checks the acknowledged positions that a voter without a leader broadcasts for evidence of log reversion
    /// or divergence.
    pub(super) fn on_announcement(&mut self, from: RaftId, attachment: &[u8]) {
        let Some(payload) =
            AckedPositionsPayload::decode(attachment).filter(|_| !self.reversion.has_diverged)
        else {
            return;
        };
        let acked = payload.acked_positions.get(self.config.id.0);
        if self.proves_divergence(None, acked, TermIndex::default()) {
            self.halt_on_divergence(from.0);
        } else {
            self.detect_own_reversion(acked);
        }
    }

    /// Checks an inbound message for evidence of log reversion or divergence. Returns `true` if the message
    /// should be passed to raft-rs.
    pub(super) fn check_reversion(
        &mut self,
        message: &mut Message,
        attachment: &[u8],
        out: &mut Vec<Output>,
    ) -> bool {
        let kind = message.get_msg_type();
        if kind == MessageType::MsgSnapshot || self.reversion.has_diverged {
            return !self.reversion.has_diverged;
        }
        let payload = AckedPositionsPayload::decode(attachment);
        let acked = payload
            .as_ref()
            .map(|payload| payload.acked_positions.get(message.to))
            .unwrap_or_default();
        let acked_by_sender = payload
            .as_ref()
            .map(|payload| payload.acked_positions.get(message.from))
            .unwrap_or_default();
        if self.proves_divergence(Some(message), acked, acked_by_sender) {
            self.halt_on_divergence(message.from);
            return false;
        }
        self.detect_own_reversion(acked);
        match kind {
            MessageType::MsgHeartbeat | MessageType::MsgAppend if message.term >= self.raw.raft.term => {
                self.check_leader_message(message, payload, out);
                true
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                self.may_vote(message, payload, out)
            }
            MessageType::MsgAppendResponse if message.reject && message.context == REVERSION_CONTEXT => {
                self.on_reversion_report(message);
                false
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                !self.is_from_diverged_peer(message)
            }
            MessageType::MsgReadIndex => !self.reversion.diverged_peers.contains(&message.from),
            _ => true,
        }
    }

    fn check_leader_message(
        &mut self,
        message: &mut Message,
        payload: Option<AckedPositionsPayload>,
        out: &mut Vec<Output>,
    ) {
        let (mut acked, me) = (TermIndex::default(), message.to);
        if let Some(AckedPositionsPayload {
            acked_positions: AckedPositions(mut payload),
            ..
        }) = payload
        {
            acked = payload.remove(&me).unwrap_or_default();
            let known = &mut self.reversion.acked_positions.0;
            known.retain(|id, _| [me, message.from].contains(id));
            known.append(&mut payload);
        }
        // A heartbeat's commit index is at most the index that this member acknowledged, and the leader does
        // not resend those entries unless asked. After a reversion, raft-rs would commit the wrong entries,
        // so the commit index must be ignored.
        let mut lacks_acked_entries = false;
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let (last, commit) = (self.last_term_index(), LogIndex(message.commit));
            lacks_acked_entries = commit > last.1 || acked > last && commit >= acked.1;
            if lacks_acked_entries {
                self.detect_own_reversion((Term(message.term), commit));
            }
            // The lost end of the log may have replaced older entries, which are now back at the same indexes.
            if lacks_acked_entries || self.is_log_reverted() && last.0.0 < message.term {
                message.commit = self.raw.raft.raft_log.committed;
            }
        }
        if lacks_acked_entries || self.is_log_reverted() && self.reversion.reported_in_term < message.term {
            self.reversion.reported_in_term = message.term;
            self.report_reversion(message, out);
        }
    }

    fn may_vote(
        &self,
        request: &Message,
        payload: Option<AckedPositionsPayload>,
        out: &mut Vec<Output>,
    ) -> bool {
        if self.is_log_reverted() && !payload.is_some_and(|payload| payload.needs_reverted_votes) {
            self.report_reversion(request, out);
            return false;
        }
        let acked = self
            .acked_positions()
            .get(request.from)
            .max(self.acked_positions().get(request.to));
        (Term(request.log_term), LogIndex(request.index)) >= acked
    }

    /// Marks this member as reverted if its log ends before `acked`, a position that it is known to have
    /// acknowledged.
    fn detect_own_reversion(&mut self, acked: TermIndex) {
        let last = self.last_term_index();
        if acked <= last {
            return;
        }
        if !self.is_log_reverted() {
            tracing::error!(
                acked_index = %acked.1,
                last_index = %last.1,
                "this server's data directory is stale: its Raft log lacks entries that it has acknowledged. It will not \
                 vote until a leader has resent them. If there is no leader, start the other servers or run `lictor recover`"
            );
        }
        self.reversion.acked_positions.record(self.config.id.0, acked);
        if self.raw.raft.state != raft::StateRole::Follower {
            self.step_down();
        }
    }

    fn halt_on_divergence(&mut self, other: u64) {
        tracing::error!(
            peer_raft_id = other,
            "this server stopped participating in Raft and serves no requests: {DIVERGENCE_HELP}"
        );
        self.reversion.acked_positions.record(self.config.id.0, DIVERGED);
        self.reversion.has_diverged = true;
        self.step_down();
    }

    fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Returns `true` if `message` or `acked` proves that a leader committed an entry that conflicts with the
    /// entries committed here. A sole voter can commit without any other member, so it accepts this evidence
    /// from every sender.
    fn proves_divergence(
        &self,
        message: Option<&Message>,
        acked: TermIndex,
        acked_by_sender: TermIndex,
    ) -> bool {
        let log = &self.raw.raft.raft_log;
        let contradicts = |term: u64, index: u64| match log.term(index.min(log.committed)) {
            // The entry was compacted from the sender's log.
            _ if term == 0 => false,
            // The entry was compacted from this log, but its term is at most that of the last committed entry.
            Ok(0) | Err(_) => {
                index > 0
                    && log
                        .term(log.committed)
                        .is_ok_and(|last| (1..term).contains(&last))
            }
            Ok(local_term) if index <= log.committed => local_term != term,
            Ok(local_term) => local_term > term,
        };
        if self.is_sole_voter() {
            return acked > self.last_term_index() || contradicts(acked.0.0, acked.1.0);
        }
        let Some(message) = message else { return false };
        let kind = message.get_msg_type();
        if kind == MessageType::MsgReadIndexResp {
            // A read index is that of a committed entry from the leader's term.
            return contradicts(message.term, message.index);
        }
        let entries = message.entries.iter().map(|entry| (entry.term, entry.index));
        let mut entries = [(message.log_term, message.index)].into_iter().chain(entries);
        let common_commit = message.commit.min(log.committed);
        let sent = entries
            .rfind(|(_, index)| *index <= common_commit)
            .unwrap_or_default();
        matches!(kind, MessageType::MsgHeartbeat | MessageType::MsgAppend)
            && (contradicts(sent.0, sent.1)
                || contradicts(acked.0.0, acked.1.0)
                || contradicts(acked_by_sender.0.0, acked_by_sender.1.0))
    }

    /// Returns `true` if a response to this leader comes from a member with a diverged log. Such a member
    /// acknowledges every append, so its responses must not count toward a quorum.
    fn is_from_diverged_peer(&mut self, response: &Message) -> bool {
        let raft = &self.raw.raft;
        if !self.is_leader() || response.term != raft.term {
            return false;
        }
        if response.commit > raft.raft_log.last_index() && self.reversion.diverged_peers.insert(response.from)
        {
            if self.forms_quorum_alone() {
                self.halt_on_divergence(response.from);
            } else {
                tracing::error!(
                    peer_raft_id = response.from,
                    "a peer has committed entries that this leader lacks: {DIVERGENCE_HELP}"
                );
            }
        }
        self.reversion.diverged_peers.contains(&response.from)
    }

    fn report_reversion(&self, to: &Message, out: &mut Vec<Output>) {
        let mut response = Message {
            from: self.config.id.0,
            to: to.from,
            term: to.term,
            reject: true,
            reject_hint: self.raw.raft.raft_log.last_index(),
            context: REVERSION_CONTEXT.to_vec(),
            ..Message::default()
        };
        response.set_msg_type(MessageType::MsgAppendResponse);
        out.push(Output::Send(PeerMessage::from_raft(&response)));
    }

    /// Handles a member's report of its log reversion. A leader resets the member's progress and resends the
    /// missing entries.
    fn on_reversion_report(&mut self, response: &Message) {
        let raft = &mut self.raw.raft;
        if raft.state == raft::StateRole::Follower || response.term < raft.term {
            return;
        }
        if raft.prs().conf().voters().contains(response.from)
            && self.reversion.reverted_peers.insert(response.from)
        {
            tracing::warn!(
                peer_raft_id = response.from,
                "peer has a stale data directory: its Raft log lacks entries that it has acknowledged"
            );
        }
        let (is_leader, last) = (raft.state == raft::StateRole::Leader, raft.raft_log.last_index());
        if let Some(progress) = raft.mut_prs().get_mut(response.from).filter(|_| is_leader) {
            progress.matched = 0;
            if progress.state != ProgressState::Snapshot {
                progress.become_probe();
                progress.next_idx = response.reject_hint.min(last) + 1;
            }
            raft.send_append(response.from);
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::RaftId;

    use super::MessageType;
    use crate::core::test_cluster::{TestCluster, config};
    use crate::{Config, Input, MemberChange, ProposalId, SimDisk};

    /// Returns a three-member cluster led by member 1, in which member 3 restarted with an empty disk after
    /// 20 entries were committed.
    fn cluster_with_reverted_member() -> TestCluster {
        let mut cluster = TestCluster::with_leader(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.nodes.remove(&3);
        cluster.start(config(3, 2), SimDisk::default());
        cluster
    }

    #[test]
    fn reverted_member_reports_itself_and_catches_up_without_new_writes() {
        let mut cluster = cluster_with_reverted_member();
        assert_eq!(
            cluster.node(1).core.peers()[1].lag_entries,
            0,
            "the leader should not have detected the reversion yet"
        );

        cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_log_reverted);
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
        assert!(peer.is_learner && !peer.is_log_reverted);
    }

    #[test]
    fn reverted_member_does_not_vote_for_a_lagging_candidate() {
        let mut cluster = TestCluster::with_leader(3);
        cluster.isolated.insert(2);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        // Only the leader and member 3 have the committed entries. Member 3 loses them and receives one
        // heartbeat, and then the leader is isolated.
        cluster.nodes.remove(&3);
        cluster.start(config(3, 2), SimDisk::default());
        cluster.blocked_links.insert((3, 1));
        cluster.tick_until(|cluster| cluster.node(3).core.is_log_reverted());
        cluster.isolated = [1].into();
        cluster.ticks(200);
        assert_eq!(
            cluster.leader(),
            None,
            "electing a leader would lose committed entries"
        );

        cluster.isolated.clear();
        cluster.blocked_links.clear();
        cluster.tick_until(|cluster| cluster.leader().is_some());
        cluster.ticks(20);
        let commands = cluster
            .node(2)
            .applied
            .iter()
            .filter(|entry| !entry.data.is_empty());
        assert_eq!(commands.count(), 20);
    }

    /// Crashes and restarts a member, preserving its disk and its record of the log positions that members
    /// have acknowledged.
    fn restart(cluster: &mut TestCluster, id: u64) {
        let acked_positions = cluster.node(id).core.acked_positions().clone();
        let (disk, _) = cluster.crash(id, 0);
        cluster.start(
            Config {
                acked_positions,
                ..config(id, 3)
            },
            disk,
        );
    }

    #[test]
    fn later_leader_detects_an_earlier_reversion() {
        let mut cluster = cluster_with_reverted_member();
        cluster.isolated.insert(3);
        restart(&mut cluster, 1);
        restart(&mut cluster, 2);
        cluster.tick_until(|cluster| cluster.leader() == Some(1));

        cluster.isolated.clear();

        cluster.tick_until(|cluster| cluster.node(1).core.peers()[1].is_log_reverted);
        cluster.tick_until(|cluster| !cluster.node(3).core.is_log_reverted());
    }

    #[test]
    fn reverted_and_lagging_members_cannot_elect_a_leader() {
        let mut cluster = TestCluster::with_leader(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.isolated = [2].into();
        cluster.propose(1, 20..40);
        cluster.ticks(10);
        cluster.isolated = [1].into();
        cluster.start(config(3, 2), SimDisk::default());
        restart(&mut cluster, 2);

        cluster.ticks(200);

        assert_eq!(
            cluster.leader(),
            None,
            "electing a leader would lose the last 20 committed entries"
        );
        restart(&mut cluster, 3);
        assert!(cluster.node(3).core.is_log_reverted());
    }

    #[test]
    fn reverted_members_vote_if_the_others_are_not_a_quorum() {
        let mut cluster = cluster_with_reverted_member();
        cluster.start(config(2, 2), SimDisk::default());
        restart(&mut cluster, 1);

        cluster.tick_until(|cluster| cluster.leader().is_some());

        assert_eq!(cluster.leader(), Some(1));
    }

    #[test]
    fn reverted_majority_is_notified_before_it_elects_a_leader() {
        let mut cluster = TestCluster::with_leader(3);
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
    fn reverted_member_does_not_apply_its_uncommitted_tail() {
        let mut cluster = TestCluster::with_leader(3);
        cluster.isolated = [1].into();
        cluster.propose(1, 100..140);
        cluster.tick_until(|cluster| cluster.leader() == Some(2));
        let copy = cluster.node(1).disk.image();
        cluster.isolated.clear();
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
    fn diverged_member_does_not_count_toward_a_quorum() {
        for written in [1, 60] {
            check_diverged_member_returns(written);
        }
    }

    fn check_diverged_member_returns(written: u64) {
        let mut cluster = TestCluster::with_leader(3);
        cluster.propose(1, 0..20);
        cluster.ticks(10);
        cluster.isolated = [3].into();
        for id in [1, 2] {
            cluster.start(config(id, 2), SimDisk::default());
        }
        cluster.ticks(60);
        restart(&mut cluster, 1);
        cluster.tick_until(|cluster| cluster.leader().is_some());
        let leader = cluster.leader().unwrap();
        cluster.propose(leader, 200..200 + written);
        cluster.ticks(10);
        cluster.isolated.clear();
        cluster.ticks(10);
        let commit = cluster.node(leader).core.status().commit;

        cluster.isolated = [3 - leader].into();
        cluster.propose(leader, 100..105);
        cluster.ticks(5);

        assert_eq!(cluster.node(leader).core.status().commit, commit);
        assert!(cluster.node(3).core.has_diverged());
        restart(&mut cluster, 3);
        assert!(cluster.node(3).core.has_diverged());
    }

    #[test]
    fn reverted_member_forgets_an_unresponsive_leader() {
        let mut cluster = cluster_with_reverted_member();
        cluster.blocked_links.insert((3, 1));
        cluster.tick_until(|cluster| cluster.node(3).core.is_log_reverted());

        cluster.isolated = [3].into();

        cluster.tick_until(|cluster| cluster.node(3).core.status().leader.is_none());
    }

    #[test]
    fn diverged_sole_voter_does_not_lead_after_a_restart() {
        let mut cluster = TestCluster::with_leader(1);
        let mut later = TestCluster::with_leader(3);
        later.propose(1, 0..20);
        later.ticks(10);
        later.isolated = [1].into();
        later.tick_until(|later| later.leader() == Some(2));
        later.ticks(10);
        let heartbeat = later
            .sent(MessageType::MsgHeartbeat)
            .into_iter()
            .rfind(|sent| sent.to == 1)
            .unwrap()
            .clone();

        cluster.input(1, Input::Peer(later.node(2).core.encode_message(&heartbeat)));
        restart(&mut cluster, 1);
        cluster.ticks(100);

        assert_eq!(cluster.leader(), None);
    }
}
