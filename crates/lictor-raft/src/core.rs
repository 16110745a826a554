//! [`Core`], the driver around the `RawNode` of raft-rs.
//!
//! ```text
//! handle(input) ── step raft-rs ── detect role change ── for each `Ready`:
//!                                                        send, append, complete reads, apply
//! ```
//! Every call drains raft-rs completely, except that committed entries are held back while the apply thread
//! is busy.
//!
//! # Workarounds for raft-rs 0.7
//!
//! Each item names a behaviour of raft-rs, the core's workaround, and the test or module that covers it.
//! * A follower silently forwards proposals. The core rejects them instead:
//!   `follower_rejects_proposals_with_leader_hint`.
//! * A leader with a stalled disk keeps leading but applies nothing. The core calls
//!   [`Core::transfer_if_disk_stalled`]: `leader_with_stalled_disk_transfers_leadership`.
//! * The built-in lease reads can be stale. The core uses ReadIndex and its own [`lease`].
//! * A restarted member forgets a lease that it granted and may vote. The core withholds votes after a
//!   restart: `restarted_voter_cannot_break_a_lease`.
//! * `MsgTimeoutNow` may be sent late. The core ends the lease when the message goes out:
//!   `lease_ends_before_timeout_now_is_sent`.
//! * A ReadIndex request before the term's first commit is dropped. The core resends it:
//!   `follower_read_waits_for_first_commit_of_new_leader`.
//! * ReadIndex requests with equal contexts are treated as one. Contexts therefore include the Raft ID and
//!   incarnation: `read_ids_do_not_collide_across_followers_and_restarts`.
//! * A late heartbeat response confirms any request with its context, and all before it. The leader makes the context of
//!   each peer's request unique: `late_acknowledgment_of_a_retried_read_confirms_no_later_read`.
//! * A follower's next index can fall below its matched index (raft-rs #555). Replication recovers by itself
//!   (`stale_rejection_while_probing_does_not_stop_replication`), unless the leader then sends a snapshot:
//!   `replication_resumes_after_a_snapshot_that_the_follower_does_not_need`.
//! * Campaigning loads all unapplied entries (raft-rs #530). A member with a large backlog does not campaign:
//!   `follower_with_apply_backlog_votes_but_does_not_campaign`.
//! * A new leader may never leave joint consensus. The core calls [`Core::leave_joint`]:
//!   `new_leader_leaves_inherited_joint_consensus`.
//! * A leader that is no longer a voter panics. The core steps down first:
//!   `removed_leader_steps_down_and_cluster_continues`.
//! * Election timeouts have a fixed range, which a slow link exceeds. The core lengthens them: [`election_backoff`].
//! * A follower relays ReadIndex and transfer requests under another member's ID, which the recipient rejects.
//!   The core drops them instead: `follower_sends_nothing_under_another_id`.
//! * Election timeouts cannot be seeded. Tests set [`Config::election_ticks_fixed`].
//! * By default a message carries one entry. The core sets [`Config::max_append_bytes`]:
//!   `proposal_batch_is_one_append_per_follower_and_one_log_task`.
//! * A lagging follower's whole window is read and encoded at once, which delays heartbeats. The core limits each step:
//!   `lagging_followers_share_a_few_appends_per_step`.
//! * Every heartbeat response from a probed follower triggers a full resend. The core throttles these
//!   responses: `reads_do_not_trigger_repeated_appends_to_a_probed_follower`.
//! * A follower panics if it has lost entries that it acknowledged. The core has the leader resend them:
//!   [`log_reversion`].
//! * Malformed messages cause panics. The core rejects them:
//!   `messages_that_would_panic_raft_rs_are_rejected`.
//! * A follower discards its log for a snapshot whose data may never arrive. The core steps the message only
//!   after the data is installed: [`snapshots`].
//! * A leader waits forever if `MsgSnapshot` is lost. The core resends it: `lost_snapshot_message_is_resent`.

mod apply;
mod commit_notify;
mod disk_space;
mod election_backoff;
mod lease;
mod log_compaction;
mod log_reversion;
mod peer_progress;
mod proposals;
mod read_index;
mod ready_handler;
mod snapshots;
mod term_starts;

#[cfg(test)]
mod chaos_tests;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use lictor_proto::{LogIndex, RaftId, ReadyNo, Term};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, RawNode, StateRole};

use crate::log::raft_rs_storage::LogView;
use crate::{
    Config, HardState, Input, LogError, LogPosition, LogReader, Membership, MonoTime, Output, PeerMessage,
    RecoveredLog, RoleChange, StateMetadata, Status, message, slog_bridge,
};
use apply::ApplyProgress;
use commit_notify::CommitNotifier;
use disk_space::PeerDisks;
pub use disk_space::{DiskBudget, DiskStatus};
use election_backoff::ElectionBackoff;
use lease::LeaderLease;
use log_compaction::LogSizeTracker;
pub use log_reversion::AckedPositions;
use log_reversion::ReversionTracker;
use peer_progress::ContactTracker;
use proposals::{PendingProposals, ProposalSource};
use read_index::PendingReads;
use snapshots::SnapshotTransfers;

/// A member that cannot campaign considers its leader lost after this many maximum election timeouts without
/// contact.
const LEADER_LOST_TIMEOUTS: usize = 2;
/// The number of ticks beyond the heartbeat interval after which a heartbeat counts as late. One tick allows for the offset
/// between the leader's ticks and this member's, and one for network jitter.
const HEARTBEAT_SLACK_TICKS: usize = 2;

/// The Raft state machine of one member. Performs no I/O except log reads. Owned by the Raft thread.
pub struct Core<R: LogReader> {
    raw: RawNode<LogView<R>>,
    config: Config,
    now: MonoTime,
    /// Ticks since startup. Used to withhold votes for one election timeout after a restart.
    ticks: usize,
    /// Whether this member may have voted, or acknowledged a heartbeat that renewed a leader's lease, before
    /// it restarted.
    has_prior_state: bool,
    role: RoleChange,
    /// When this member became leader. Meaningful only while it is the leader.
    leader_since: MonoTime,
    /// Whether this leader has committed an entry in its current term.
    has_committed_in_term: bool,
    lease: LeaderLease,
    backoff: ElectionBackoff,
    contacts: ContactTracker,
    /// Number of steps that began with deferred appends. Selects the member that is served first.
    deferred_steps: usize,
    reversion: ReversionTracker,
    proposals: PendingProposals,
    reads: PendingReads,
    commit_notifier: CommitNotifier,
    apply_progress: ApplyProgress,
    snapshots: SnapshotTransfers,
    log_size: LogSizeTracker,
    disk: DiskBudget,
    peer_disks: PeerDisks,
    /// Log index up to which the applied state is known to be durable.
    flushed: LogIndex,
    /// Log index up to which neither a restart nor a reader of the log needs entries.
    compactable: LogIndex,
    /// Log index of the latest user-requested snapshot restore whose restored data is durable on this member.
    restored: LogIndex,
    /// Tasks sent to the log thread and not yet reported as persisted, oldest first.
    pending_writes: VecDeque<PendingWrite>,
    /// When the log thread last reported progress.
    persisted_at: MonoTime,
    /// Number of the latest `Ready` taken from raft-rs.
    last_ready: u64,
    /// The hard state most recently sent to the log thread.
    written_hard_state: HardState,
}

/// A Raft log write that was sent to the log thread and has not completed yet.
struct PendingWrite {
    ready_no: ReadyNo,
    since: MonoTime,
    /// Index of the first entry in the task, if any.
    first: Option<LogIndex>,
    /// Index of the last entry in the task, if any.
    last: Option<LogIndex>,
    /// Total size of the payloads of the task's entries.
    bytes: usize,
    /// When this member noticed that the write's entries were already committed by a quorum of other members.
    committed_at: Option<MonoTime>,
    /// Whether the task persists a new term or vote.
    changes_vote: bool,
}

impl<R: LogReader> Core<R> {
    /// Creates the consensus state machine from a Raft log that has already been validated against the
    /// applied state.
    pub(crate) fn new(
        config: Config,
        reader: R,
        log: &RecoveredLog,
        state: &StateMetadata,
    ) -> raft::Result<Self> {
        let log_size = LogSizeTracker::recovered(&reader, log);
        let view = LogView::new(
            reader,
            log.truncated,
            log.last,
            log.hard_state,
            state.members.to_raft(),
        );
        let applied = state.applied.index;
        let raw = RawNode::new(&config.to_raft(applied.0), view, &slog_bridge::logger())?;
        let has_prior_state = log.hard_state.vote != RaftId(0)
            || log.hard_state.term > LogPosition::BOOTSTRAP.term
            || log.last > LogPosition::BOOTSTRAP;
        let term = Term(raw.raft.term);
        Ok(Self {
            raw,
            now: MonoTime::default(),
            ticks: 0,
            has_prior_state,
            role: RoleChange {
                leader: None,
                term,
                is_leader: false,
                no_op: LogIndex(0),
            },
            leader_since: MonoTime::default(),
            has_committed_in_term: false,
            lease: LeaderLease::new(&config),
            backoff: ElectionBackoff::new(),
            contacts: ContactTracker::default(),
            deferred_steps: 0,
            reversion: ReversionTracker::new(config.acked_positions.clone(), config.id),
            proposals: PendingProposals::default(),
            reads: PendingReads::new(&config),
            commit_notifier: CommitNotifier::default(),
            apply_progress: ApplyProgress::new(applied),
            snapshots: SnapshotTransfers::default(),
            log_size,
            disk: DiskBudget::UNLIMITED,
            peer_disks: PeerDisks::new(),
            flushed: applied,
            compactable: applied,
            restored: LogIndex(0),
            pending_writes: VecDeque::new(),
            persisted_at: MonoTime::default(),
            last_ready: 0,
            written_hard_state: log.hard_state,
            config,
        })
    }

    /// Sets the function that ends the process if the log cannot be read. raft-rs cannot handle such an error,
    /// and would panic.
    pub fn set_read_error_handler(&mut self, handler: fn(&LogError) -> !) {
        self.raw.mut_store().read_error_handler = Some(handler);
    }

    /// Processes one input and appends the resulting actions to `out`. The caller must perform them in order.
    ///
    /// All inputs with the same `now` form one step, in which the leader reads a limited number of bytes for its
    /// followers.
    ///
    /// # Panics
    ///
    /// Panics if a Raft invariant is violated, because continuing could make members diverge. Also panics if
    /// the log cannot be read and [`Self::set_read_error_handler`] was not called.
    pub fn handle(&mut self, input: Input, now: MonoTime, out: &mut Vec<Output>) {
        if now > self.now {
            self.now = now;
            if self.raw.store().start_step() {
                self.send_deferred_appends();
                self.emit_outputs(out);
            }
        }
        match input {
            Input::Start => self.campaign_if_sole_voter(),
            Input::Tick => self.tick(out),
            Input::Peer(message) => self.on_peer_message(&message, out),
            Input::Unreachable(member) => self.raw.report_unreachable(member.0),
            Input::Propose(batch) => self.propose(batch, ProposalSource::Client, out),
            Input::ProposeInternal(batch) => self.propose(batch, ProposalSource::Internal, out),
            Input::ChangeMembers { id, changes, context } => self.change_members(id, &changes, context, out),
            Input::ReadIndex {
                id,
                allow_lease: leased,
            } => self.read_index(id, leased, out),
            Input::Committed(entry) => self.on_commit_hint(entry),
            Input::Idle => self.broadcast_commit(),
            Input::Persisted(number) => self.on_persisted(number),
            Input::Applied { index, conf: None } => self.on_applied(index, out),
            Input::Applied {
                index,
                conf: Some(ack),
            } => self.on_conf_change_reached(index, &ack, out),
            Input::Flushed { durable, compactable } => self.on_flushed(durable, compactable, out),
            Input::DiskMeasured(budget) => self.on_disk_measured(budget, out),
            Input::Restored(index) => self.on_restored(index, out),
            Input::TransferLeadership(to) if self.is_leader() => self.raw.transfer_leader(to.0),
            Input::TransferLeadership(_) => {}
            Input::Halt => self.halt(),
            Input::SnapshotReady {
                to,
                position,
                members,
                descriptor,
            } => self.on_snapshot_ready(to, position, &members, descriptor),
            Input::SnapshotSent { to, ok } => self.on_snapshot_sent(to, ok),
            Input::Installed { position, ok } => self.on_snapshot_installed(position, ok, out),
        }
        self.emit_outputs(out);
    }

    /// Turns the changes in raft-rs into outputs. Must run before the next input, which could make them obsolete.
    fn emit_outputs(&mut self, out: &mut Vec<Output>) {
        self.update_backoff();
        self.detect_role_change(out);
        self.drain_ready(out);
        self.request_snapshots(out);
        self.publish_lease(out);
        self.evict_cache();
    }

    /// Returns the current term, leader and log indexes.
    pub fn status(&self) -> Status {
        let log = &self.raw.raft.raft_log;
        Status {
            term: Term(self.raw.raft.term),
            leader: self.leader(),
            is_leader: self.is_leader(),
            is_candidate: matches!(
                self.raw.raft.state,
                StateRole::Candidate | StateRole::PreCandidate
            ),
            commit: LogIndex(log.committed),
            applied: LogIndex(log.applied),
            first: LogIndex(log.first_index()),
            last: LogIndex(log.last_index()),
            persisted: LogIndex(log.persisted),
            last_contact: self.contacts.last(self.raw.raft.leader_id),
        }
    }

    /// Returns a reader that can read every applied entry that has not been compacted.
    pub fn log_reader(&self) -> R {
        self.raw.store().reader().clone()
    }

    /// Returns `true` if this member is the leader and the only voter.
    ///
    /// No other member can become leader, so reads need no ReadIndex request. They must still wait until
    /// [`RoleChange::no_op`] is applied.
    pub fn is_sole_voter(&self) -> bool {
        self.is_leader() && self.forms_quorum_alone()
    }

    /// Returns `true` if this member is the leader and there are no other voters or learners. Such a member
    /// needs no timer ticks, because it has no heartbeats to send.
    pub fn is_only_member(&self) -> bool {
        self.is_sole_voter() && self.raw.raft.prs().iter().nth(1).is_none()
    }

    /// Returns the number of ticks up to the next one that has work, which is at least 1. The caller may sleep until then.
    ///
    /// After waking, the caller must deliver the elapsed ticks *before* any other input. If it delivered a heartbeat first, the
    /// earlier ticks would count as time since that heartbeat. The election timeout would then end early, and this member could
    /// vote while the leader still holds its lease.
    pub fn ticks_until_due(&self) -> usize {
        let raft = &self.raw.raft;
        let idle_ticks = match raft.state {
            // Take every tick while a write to the log is pending, so that a stalled disk is detected on time.
            _ if !self.pending_writes.is_empty() => 0,
            StateRole::Leader => self.ticks_until_heartbeat(),
            // A follower sleeps only until a heartbeat is late, which limits the ticks that it catches up on. If it slept for
            // its whole election timeout and its process was paused, it would count all those ticks on resuming, and start an
            // election before reading the heartbeats that wait in its sockets.
            StateRole::Follower if raft.leader_id != INVALID_ID => {
                (self.config.heartbeat_ticks + HEARTBEAT_SLACK_TICKS).saturating_sub(raft.election_elapsed)
            }
            _ => 0,
        };
        idle_ticks.max(1)
    }

    /// Returns `true` while this leader is transferring leadership. Proposals are rejected until the transfer
    /// completes or is aborted.
    pub fn is_transferring_leadership(&self) -> bool {
        self.is_leader() && self.raw.raft.lead_transferee.is_some()
    }

    /// Returns the number of local proposals whose outcome is not yet known.
    pub fn pending_proposals(&self) -> usize {
        self.proposals.len()
    }

    /// Returns the membership as of the last applied membership change.
    pub fn members(&self) -> Membership {
        Membership::from_raft(self.raw.raft.prs().conf().to_conf_state())
    }

    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<RaftId> {
        let raft = &self.raw.raft;
        // raft-rs forgets an unresponsive leader only when it starts an election. A member that cannot start
        // one, such as a learner, would report that leader forever, so it needs its own timeout.
        let is_lost = !self.is_leader()
            && (!raft.promotable() || self.is_log_reverted())
            && raft.election_elapsed > LEADER_LOST_TIMEOUTS * self.config.election_ticks.end;
        (raft.leader_id != 0 && !is_lost).then_some(RaftId(raft.leader_id))
    }

    /// Returns `true` if this member is the only voter, whether or not it is the leader.
    fn forms_quorum_alone(&self) -> bool {
        self.raw.raft.prs().is_singleton() && self.raw.raft.promotable()
    }

    /// Starts an election immediately if this member is the only voter. raft-rs refuses while a membership
    /// change is unapplied, so this is retried whenever entries are applied.
    fn campaign_if_sole_voter(&mut self) {
        if self.forms_quorum_alone()
            && !self.is_leader()
            && self.pending_writes.is_empty()
            && !self.is_log_reverted()
        {
            // Ignore the result: starting an election is a local step that has no error worth reporting.
            let _ = self.raw.campaign();
        }
    }

    fn tick(&mut self, out: &mut Vec<Output>) {
        self.ticks = self.ticks.saturating_add(1);
        self.tick_reversion(out);
        if self.may_tick() {
            self.raw.tick();
        }
        self.tick_heartbeat();
        self.retry_reads(out);
        self.resend_snapshot_messages(out);
        self.leave_joint();
        self.transfer_if_disk_stalled();
        // A deposed leader normally waits to learn the outcome of its proposals. It cannot apply them until
        // they are persisted, so with a stalled disk it reports the outcome as unknown immediately.
        let timeout_ms = if self.is_disk_stalled() {
            0
        } else {
            self.config.orphan_timeout_ms
        };
        let cutoff = MonoTime(self.now.0.saturating_sub(timeout_ms));
        self.proposals.expire_orphans(cutoff, out);
    }

    fn may_tick(&mut self) -> bool {
        if self.is_leader() {
            return self.ticks.is_multiple_of(self.backoff.factor());
        }
        // A sole voter can be demoted by a message with a higher term from a non-member. Do not tick it while
        // log writes are pending: it would win the election immediately, and raft-rs asserts that a new
        // leader has no unpersisted entries.
        if self.forms_quorum_alone() && !self.pending_writes.is_empty() {
            return false;
        }
        // Skip the tick that would start an election, but advance the election timer so that this member can
        // vote for others.
        let raft = &self.raw.raft;
        let (elapsed, timeout) = (raft.election_elapsed + 1, raft.randomized_election_timeout());
        let is_backing_off = elapsed < timeout * self.backoff.factor();
        if elapsed >= timeout && (is_backing_off || !self.may_campaign()) {
            self.raw.raft.election_elapsed += 1;
            return false;
        }
        true
    }

    /// Returns `true` if this member may start an election.
    ///
    /// Before campaigning, raft-rs loads all committed but unapplied entries into memory (raft-rs #530), and
    /// it panics if a snapshot has replaced them.
    fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        !self.snapshots.is_resetting_log()
            && !self.is_log_reverted()
            && log.committed - log.applied <= self.config.max_unapplied_entries
    }

    fn on_peer_message(&mut self, peer: &PeerMessage, out: &mut Vec<Output>) {
        let (mut message, attachment) = match message::decode(peer, self.config.id) {
            Ok((Some(message), attachment)) => (message, attachment),
            Ok((None, attachment)) => return self.on_announcement(peer.from, attachment),
            Err(reason) => {
                tracing::warn!(peer_raft_id = %peer.from, error = reason, "dropped invalid Raft message from peer");
                return;
            }
        };
        let kind = message.get_msg_type();
        let attachment = self.take_disk_status(&message, attachment);
        if !self.check_reversion(&mut message, attachment, out) {
            return;
        }
        let drop = match kind {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.is_withholding_votes(),
            // Drop a vote response while log writes are pending. It has overtaken their `Input::Persisted`,
            // so raft-rs would become leader with unpersisted entries and panic.
            MessageType::MsgRequestVoteResponse => {
                self.pending_writes.iter().any(|task| task.first.is_some())
            }
            MessageType::MsgHeartbeatResponse => self.throttle_heartbeat_response(message.from),
            // The sender of a ReadIndex request resends it once it knows the new leader.
            MessageType::MsgReadIndex | MessageType::MsgTransferLeader => !self.is_leader(),
            MessageType::MsgTimeoutNow => self.forms_quorum_alone() || !self.may_campaign(),
            // The leader resends a dropped append, as if it had been lost.
            MessageType::MsgAppend => {
                self.snapshots.is_installing()
                    || self.is_write_queue_full()
                    || !self.trim_to_budget(&mut message)
            }
            _ => false,
        } || self.is_late_response(&message);
        if drop {
            tracing::debug!(peer_raft_id = %peer.from, ?kind, "dropped Raft message that cannot be processed in the current state");
            return;
        }
        let (from, term) = (message.from, message.term);
        match kind {
            MessageType::MsgSnapshot => self.on_snapshot_message(message, out),
            MessageType::MsgReadIndex if self.can_respond_under_lease(&message) => {
                self.respond_under_lease(message, out);
            }
            MessageType::MsgReadIndex if self.is_read_queue_full() => {}
            MessageType::MsgReadIndex => self.confirm_peer_read(message),
            MessageType::MsgRequestPreVote => {
                self.withdraw_for_better_rival(&message);
                self.step(message);
            }
            MessageType::MsgAppend => {
                self.step(message);
                self.apply_commit_hint();
            }
            MessageType::MsgAppendResponse => {
                self.step(message);
                self.end_redundant_snapshot(from);
            }
            _ => self.step(message),
        }
        self.detect_role_change(out);
        if term == self.raw.raft.term {
            self.record_contact(from);
        }
    }

    fn step(&mut self, message: Message) {
        let (from, kind) = (message.from, message.get_msg_type());
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(peer_raft_id = from, ?kind, %error, "failed to process Raft message");
        }
    }

    /// Returns `true` during the first election timeout after a restart. The member may have acknowledged a
    /// heartbeat that gave a leader a lease, so it must not vote until that lease has expired (tikv #15035).
    fn is_withholding_votes(&self) -> bool {
        self.has_prior_state && self.ticks < self.config.election_ticks.start
    }

    /// Returns `true` for a response from a higher term that reaches a follower in contact with its leader.
    ///
    /// raft-rs would forget the leader, and could then vote while that leader holds a lease. A follower needs
    /// no responses: it learns of the higher term once its leader times out.
    fn is_late_response(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        let is_response = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgAppendResponse
                | MessageType::MsgHeartbeatResponse
        );
        is_response
            && message.term > raft.term
            && raft.state == StateRole::Follower
            && raft.leader_id != INVALID_ID
            && raft.election_elapsed < self.config.election_ticks.start
    }

    fn detect_role_change(&mut self, out: &mut Vec<Output>) {
        let (term, leader, is_leader) = (Term(self.raw.raft.term), self.leader(), self.is_leader());
        let previous = self.role;
        if (previous.term, previous.leader, previous.is_leader) == (term, leader, is_leader) {
            return;
        }
        let lost_leadership = previous.is_leader && (!is_leader || previous.term != term);
        let gained_leadership = is_leader && (!previous.is_leader || previous.term != term);
        if previous.term != term || previous.is_leader != is_leader {
            self.contacts.clear();
            self.peer_disks.clear();
            self.commit_notifier.clear_sent();
            self.lease.end();
        }
        if lost_leadership {
            self.publish_lease(out);
            self.proposals.orphan_all(self.now);
            self.snapshots.clear_outgoing();
            self.raw.mut_store().withdraw_snapshots();
        }
        if lost_leadership || !is_leader && leader.is_some() {
            self.reversion.clear_peers();
        }
        if gained_leadership {
            self.has_committed_in_term = false;
            self.leader_since = self.now;
            // This member became leader during the current call, so the last log entry is still the no-op
            // that raft-rs appends for a new leader.
            self.role.no_op = LogIndex(self.raw.raft.raft_log.last_index());
        } else if !is_leader {
            self.role.no_op = LogIndex(0);
        }
        self.role = RoleChange {
            leader,
            term,
            is_leader,
            no_op: self.role.no_op,
        };
        out.push(Output::Role(self.role));
        self.resend_all_reads();
    }

    /// Evicts cached entries that are durable and that no pending log task overwrites.
    fn evict_cache(&mut self) {
        let log = &self.raw.raft.raft_log;
        let rewritten = self.pending_writes.iter().filter_map(|task| task.first).min();
        let written = rewritten.map_or(u64::MAX, |first| first.0 - 1);
        let mut durable = log.persisted.min(written);
        let alone = self.forms_quorum_alone();
        if alone {
            durable = durable.min(log.applied);
        }
        let keep_bytes = if alone { 0 } else { self.config.cache_bytes };
        self.raw.mut_store().evict(LogIndex(durable), keep_bytes);
    }
}
