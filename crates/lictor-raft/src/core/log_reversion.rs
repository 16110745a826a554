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
//! merge diverged logs, so a member whose own leader has a diverged log permanently stops participating. A member
//! that has a working leader ignores everything from the other history.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId, Term};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use super::term_starts::TermStarts;
use crate::{LogPosition, LogReader, LogWatermark, Output, PeerMessage};

/// The message context that marks an append rejection as a report that the sender has lost acknowledged log
/// entries. Part of the wire format.
const REVERSION_CONTEXT: &[u8] = b"log reversion";

/// The cause and remedy that are logged for diverged logs. Only an operator can decide which log to keep.
const DIVERGENCE_HELP: &str = "the Raft logs have diverged (split brain) because servers were started with stale data directories \
 or with a copy of one. Save the data directory of each server, then empty those of the servers that were restored or that serve \
 no requests. If no leader is elected after that, run `lictor recover`";

/// The position that a member records for itself when its log has diverged. No log can reach it, so the member
/// stays halted after a restart.
const DIVERGED: TermIndex = (Term(u64::MAX), LogIndex(u64::MAX));

/// The term and index of an entry, ordered as in Raft's election restriction. A log that contains the entry
/// ends at an equal or greater position.
type TermIndex = (Term, LogIndex);

/// For each member, a committed entry that the member is known to have persisted. Also holds the committed first entries
/// of the latest terms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AckedPositions(BTreeMap<u64, TermIndex>, TermStarts);

impl AckedPositions {
    /// Encodes records of three 8-byte big-endian integers: the Raft ID, term and index of each member, then a record of
    /// zeros, then the leader, term and index of each term's first entry.
    pub fn encode(&self) -> Vec<u8> {
        let members = self.0.iter().map(|(id, (term, index))| [*id, term.0, index.0]);
        let starts = self
            .1
            .iter()
            .map(|(term, first, leader)| [leader, term.0, first.0]);
        let separator = self.1.iter().next().map(|_| [0; 3]);
        members
            .chain(separator)
            .chain(starts)
            .flatten()
            .flat_map(u64::to_be_bytes)
            .collect()
    }

    /// Decodes the output of [`Self::encode`]. Ignores an incomplete record at the end.
    pub fn decode(bytes: &[u8]) -> Self {
        let records = bytes.as_chunks().0.as_chunks().0.iter();
        let mut records = records.map(|record| record.map(u64::from_be_bytes));
        let members = records.by_ref().take_while(|record| *record != [0; 3]);
        let members = members.map(|[id, term, index]| (id, (Term(term), LogIndex(index))));
        let mut decoded = Self(members.collect(), TermStarts::default());
        for [leader, term, first] in records {
            decoded.1.insert(Term(term), LogIndex(first), leader);
        }
        decoded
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
    /// The members whose conflicting history has been logged.
    ignored_peers: BTreeSet<u64>,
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
        self.ignored_peers.clear();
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
            self.reversion.acked_positions.1 = self.term_starts();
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

    /// Returns the known first entries of terms, including this leader's own once it is committed.
    fn term_starts(&self) -> TermStarts {
        let mut starts = self.acked_positions().1.clone();
        if let Some((term, first)) = self.committed_up_to(self.role.no_op.0) {
            starts.insert(term, first, self.process_mark());
        }
        starts
    }

    fn process_mark(&self) -> u64 {
        self.config.incarnation ^ self.config.id.0.rotate_left(32)
    }

    fn acked_positions_payload(&self, needs_reverted_votes: bool) -> AckedPositionsPayload {
        let mut acked_positions = AckedPositions(self.acked_positions().0.clone(), self.term_starts());
        if let Some(own) = self.committed_up_to(self.raw.raft.raft_log.persisted) {
            acked_positions.record(self.config.id.0, own);
        }
        if self.role.is_leader && self.committed_up_to(self.role.no_op.0).is_none() {
            // The first message that crosses a healed partition can be this old. Index 0 stands for "none committed".
            acked_positions
                .1
                .insert(self.role.term, LogIndex(0), self.process_mark());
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
            // These responses only report a higher term, which must not depose the leader of another history.
            MessageType::MsgAppendResponse if message.index == 0 => return self.with_term_starts(message),
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse
                if message.reject =>
            {
                return self.with_term_starts(message);
            }
            _ => return PeerMessage::from_raft(message),
        };
        PeerMessage::with_attachment(
            message,
            &self.acked_positions_payload(needs_reverted_votes).encode(),
        )
    }

    fn with_term_starts(&self, message: &Message) -> PeerMessage {
        let payload = AckedPositionsPayload {
            acked_positions: AckedPositions(BTreeMap::new(), self.term_starts()),
            needs_reverted_votes: false,
        };
        PeerMessage::with_attachment(message, &payload.encode())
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
        } else if !self.has_other_history(&payload.acked_positions.1) {
            // In another history, a clone of this member may have acknowledged the entries.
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
        let is_proven = self.proves_divergence(Some(message), acked, acked_by_sender);
        if is_proven
            || payload
                .as_ref()
                .is_some_and(|payload| self.has_other_history(&payload.acked_positions.1))
        {
            let is_from_leader = matches!(kind, MessageType::MsgHeartbeat | MessageType::MsgAppend);
            if is_proven && self.is_sole_voter()
                || is_from_leader && !self.has_leader_other_than(message.from)
            {
                self.halt_on_divergence(message.from);
            } else if self.reversion.ignored_peers.insert(message.from) {
                tracing::error!(
                    peer_raft_id = message.from,
                    "ignoring a peer with another history: {DIVERGENCE_HELP}"
                );
            }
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
            acked_positions: AckedPositions(mut payload, term_starts),
            ..
        }) = payload
        {
            acked = payload.remove(&me).unwrap_or_default();
            // Replace the known positions of the other members only if the message is newer, judging by the leader's own
            // position. A delayed message would otherwise roll them back. A member that restarts from a stale data directory
            // could then go undetected, and elect a leader that lacks committed entries. Positions from earlier terms are
            // always dropped, because they may refer to entries that no server has any more.
            let known = &mut self.reversion.acked_positions;
            let is_newer = payload.get(&message.from) > known.0.get(&message.from);
            known.0.retain(|id, (term, _)| {
                [me, message.from].contains(id) || !is_newer && term.0 == message.term
            });
            for (id, position) in payload {
                known.record(id, position);
            }
            for (term, first, leader) in term_starts.iter().filter(|(_, first, _)| first.0 > 0) {
                self.reversion.acked_positions.1.insert(term, first, leader);
            }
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
        self.halt();
    }

    /// Stops participating in Raft.
    pub(super) fn halt(&mut self) {
        self.reversion.has_diverged = true;
        self.step_down();
    }

    /// Returns `true` if this member leads, or is in contact with a leader that is not `other`.
    fn has_leader_other_than(&self, other: u64) -> bool {
        let is_in_contact = self.raw.raft.election_elapsed < self.config.election_ticks.start;
        self.is_leader() && !self.is_sole_voter()
            || !self.is_leader() && is_in_contact && self.leader().is_some_and(|leader| leader.0 != other)
    }

    /// Returns `true` if the committed entries in `theirs` cannot be part of this member's history.
    fn has_other_history(&self, theirs: &TermStarts) -> bool {
        theirs.conflicts_with(&self.term_starts())
            || theirs
                .iter()
                .any(|(term, first, _)| self.contradicts(term.0, first.0))
    }

    /// Returns `true` if a committed entry with this term and index conflicts with the entries committed here.
    fn contradicts(&self, term: u64, index: u64) -> bool {
        let log = &self.raw.raft.raft_log;
        match log.term(index.min(log.committed)) {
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
        }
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
        let contradicts = |term, index| self.contradicts(term, index);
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
mod tests;
