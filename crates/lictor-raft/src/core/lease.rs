//! The leader lease: a deadline before which no other member can become leader, so that the leader can serve
//! reads without contacting a quorum.
//!
//! ```text
//! tick ── every heartbeat interval: heartbeat round n, sent at time t ──> voters
//!                                   acknowledged by a quorum ──> lease until t + lease_ms
//! ```
//! A heartbeat round is a raft-rs ReadIndex request with a lease-specific context. The rounds also serve as
//! the regular heartbeats, so the lease needs no extra messages, and raft-rs checks the context, term and
//! quorum (including a joint quorum).
//!
//! # Correctness
//!
//! 1. A voter that acknowledges round n has processed a heartbeat of this term at or after t. It then neither
//!    votes nor campaigns for `election_ticks.start` ticks (`check_quorum`), which on its clock is at least
//!    that duration minus one tick. [`crate::Config::lease_ms`] is 10% shorter, to tolerate clock drift. A
//!    late response from a higher term would make raft-rs forget its leader, so the core drops such
//!    responses. Tests: `clock_drift_within_bounds_never_breaks_a_lease`,
//!    `late_response_from_higher_term_does_not_release_a_vote`.
//! 2. A restarted voter has forgotten the heartbeat, so it withholds its vote for the same duration (tikv
//!    #15035). Test: `restarted_voter_cannot_break_a_lease`.
//! 3. `MsgTimeoutNow` makes a voter campaign immediately, and the other voters grant that vote. Once the
//!    message is *sent*, the leader therefore has no lease for the rest of the term (tikv #1593, #4680).
//!    raft-rs may send it late, on an append response, so the core watches outgoing messages. Test:
//!    `lease_ends_before_timeout_now_is_sent`.
//! 4. Consecutive configurations have overlapping quorums, and a leader is at most one change behind. The
//!    lease nevertheless ends at each applied membership change, and rounds sent before the change do not
//!    renew it. Test: `lease_ends_at_each_applied_conf_change`.
//! 5. The commit index is published to readers before any message that carries it is sent (see
//!    [`crate::Output::Send`]). A new leader has no lease until its no-op is applied, so its state contains
//!    every write acknowledged earlier. Test: `new_leader_has_no_lease_before_its_no_op_is_applied`.
//! 6. The lease is a deadline, not a flag, so a leader that resumes after a pause finds it expired. Test:
//!    `paused_leader_resumes_without_a_lease`.
//! 7. An idle voter sleeps through ticks, and counts them before it handles a message ([`Core::ticks_until_due`]). Test in
//!    `lictor-core`: `sleeping_follower_waits_the_full_timeout_after_each_heartbeat`.
//! 8. Only responses to heartbeats that were sent at or after round n acknowledge it, because the core never passes raft-rs
//!    a confirmed context ([`Core::confirm_peer_read`]). Test: `late_acknowledgment_of_a_retried_read_renews_no_lease`.

use std::collections::VecDeque;

use lictor_proto::Term;

use super::Core;
use crate::{Config, LogReader, MonoTime, Output};

/// Maximum number of tracked heartbeat rounds. Beyond it the oldest round is dropped and can no longer renew
/// the lease.
const MAX_ROUNDS: usize = 64;

/// The state of this member's leader lease, which lets a leader serve reads without contacting a quorum.
pub(super) struct LeaderLease {
    duration_ms: u64,
    /// The prefix of the context that identifies each heartbeat round: Raft ID, incarnation and a tag byte.
    prefix: Vec<u8>,
    /// The sequence number and send time of each heartbeat round that a quorum has not acknowledged yet.
    rounds: VecDeque<(u64, MonoTime)>,
    last_round: u64,
    /// Ticks since the last heartbeat.
    ticks: usize,
    /// The lease deadline: until then, a quorum of voters will not vote for another member.
    until: Option<MonoTime>,
    /// The latest term in which this member gave up its lease by sending `MsgTimeoutNow` to transfer
    /// leadership.
    revoked_in_term: Option<Term>,
    published: Option<MonoTime>,
}

impl LeaderLease {
    pub(super) fn new(config: &Config) -> Self {
        // The tag byte distinguishes the context of a lease-renewing heartbeat from that of an ordinary
        // ReadIndex request.
        let parts = [config.id.0, config.incarnation];
        let mut prefix: Vec<u8> = parts.iter().flat_map(|word| word.to_be_bytes()).collect();
        prefix.push(b'l');
        Self {
            duration_ms: config.lease_ms(),
            prefix,
            rounds: VecDeque::new(),
            last_round: 0,
            ticks: 0,
            until: None,
            revoked_in_term: None,
            published: None,
        }
    }

    /// Ends the leader lease. Heartbeats that are already in flight cannot renew it.
    pub(super) fn end(&mut self) {
        self.until = None;
        self.rounds.clear();
    }

    fn begin_round(&mut self, now: MonoTime) -> Vec<u8> {
        self.last_round += 1;
        if self.rounds.len() == MAX_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back((self.last_round, now));
        let mut context = self.prefix.clone();
        context.extend_from_slice(&self.last_round.to_be_bytes());
        context
    }

    /// Extends the leader lease after a quorum acknowledged the heartbeats with this context. Ignores the
    /// contexts of ordinary ReadIndex requests. Returns the time at which the heartbeats were sent.
    fn renew(&mut self, context: &[u8]) -> Option<MonoTime> {
        let number = context.strip_prefix(self.prefix.as_slice())?;
        let number = u64::from_be_bytes(number.try_into().ok()?);
        while let Some(&(round, sent)) = self.rounds.front() {
            if round > number {
                break;
            }
            self.rounds.pop_front();
            if round == number {
                self.until = Some(sent.plus_ms(self.duration_ms));
                return Some(sent);
            }
        }
        None
    }
}

impl<R: LogReader> Core<R> {
    /// Counts a tick, and sends heartbeats if this member is the leader and they are due.
    pub(super) fn tick_heartbeat(&mut self) {
        self.lease.ticks += 1;
        if self.is_leader() && self.lease.ticks >= self.config.heartbeat_ticks {
            self.send_heartbeats();
        }
    }

    pub(super) fn ticks_until_heartbeat(&self) -> usize {
        self.config.heartbeat_ticks.saturating_sub(self.lease.ticks)
    }

    /// Sends heartbeats to all members. Where raft-rs allows it, they are sent as a ReadIndex request, whose
    /// acknowledgment by a quorum renews the leader lease.
    pub(super) fn send_heartbeats(&mut self) {
        self.lease.ticks = 0;
        if self.raw.raft.prs().is_singleton() || !self.has_committed_in_term || self.is_read_queue_full() {
            // raft-rs sends no heartbeats for a sole voter's ReadIndex or before the term's first commit, but
            // the other members still need them. They carry the last queued context, and so can empty a full queue.
            self.raw.ping();
        } else {
            let context = self.lease.begin_round(self.now);
            self.raw.read_index(context);
        }
    }

    /// Returns `true` if this member is the leader and holds a valid lease.
    pub(super) fn has_lease(&self) -> bool {
        self.is_leader() && self.lease.published.is_some_and(|until| self.now < until)
    }

    pub(super) fn renew_lease(&mut self, context: &[u8]) {
        if let Some(sent) = self.lease.renew(context) {
            self.record_round_trip(self.now.ms_since(sent));
        }
    }

    /// Gives up the lease for the rest of the term. Must be called before `MsgTimeoutNow` is sent.
    pub(super) fn revoke_lease_for_term(&mut self, out: &mut Vec<Output>) {
        self.lease.end();
        self.lease.revoked_in_term = Some(Term(self.raw.raft.term));
        self.publish_lease(out);
    }

    /// Emits [`Output::Lease`] if the lease deadline has changed.
    pub(super) fn publish_lease(&mut self, out: &mut Vec<Output>) {
        let raft = &self.raw.raft;
        let is_eligible = self.is_leader()
            && self.role.is_leader
            && self.lease.revoked_in_term != Some(Term(raft.term))
            && raft.raft_log.applied >= self.role.no_op.0;
        let until = if !is_eligible {
            None
        } else if self.forms_quorum_alone() {
            Some(MonoTime(u64::MAX))
        } else {
            self.lease.until
        };
        if until != self.lease.published {
            self.lease.published = until;
            out.push(Output::Lease { until });
        }
    }
}

#[cfg(test)]
mod tests;
