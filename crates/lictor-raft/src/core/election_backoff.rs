//! Lengthens the election timeouts on slow links, and breaks ties between simultaneous candidates.
//!
//! The default timeouts suit a LAN. If a round trip takes longer than they do, a candidate gives up before its
//! votes arrive, and a new leader steps down before the first response. A member therefore multiplies its timeout
//! by a factor that makes it last two round trips:
//!
//! | state | factor |
//! |---|---|
//! | follower of a leader, pre-candidate | 1: heartbeats are pipelined, and a late pre-vote counts for the next attempt |
//! | candidate | from the duration of its pre-vote, and at least doubled by each failed candidacy |
//! | leader (check-quorum, leadership transfer) | from the duration of its election, and then of its heartbeat rounds |
//!
//! On a slow link, several members usually start their pre-votes within one message delay, and would split the
//! vote. A pre-candidate therefore withdraws when it learns of a rival that ranks higher. It does so once per term,
//! because the rival may be unable to win.
//!
//! # Correctness
//!
//! The back-off only delays a member's own campaign and a leader's check-quorum. It changes neither the time for
//! which a voter withholds its vote nor the duration of a [lease](super::lease), so members need not agree on a
//! factor. Test: `backoff_never_breaks_a_lease`.

use std::cmp::Reverse;

use raft::eraftpb::Message;
use raft::{INVALID_ID, StateRole};

use super::Core;
use crate::LogReader;

/// The highest factor. With the default ticks, it allows for a round trip of about a second.
const FACTOR_MAX: usize = 4;

/// The factor by which this member lengthens its election timeout, and the measurements behind it.
pub(super) struct ElectionBackoff {
    factor: usize,
    /// The lowest factor for the next candidacy.
    candidate_factor_min: usize,
    state: StateRole,
    /// The tick at which this member entered `state`.
    entered_at: usize,
    /// The latest term in which this member withdrew in favour of a rival.
    withdrew_in_term: Option<u64>,
}

impl ElectionBackoff {
    pub(super) fn new() -> Self {
        Self {
            factor: 1,
            candidate_factor_min: 1,
            state: StateRole::Follower,
            entered_at: 0,
            withdrew_in_term: None,
        }
    }

    pub(super) fn factor(&self) -> usize {
        self.factor
    }
}

impl<R: LogReader> Core<R> {
    /// Updates the factor after raft-rs has processed an input.
    pub(super) fn update_backoff(&mut self) {
        let (state, has_leader) = (self.raw.raft.state, self.raw.raft.leader_id != INVALID_ID);
        let measured = self.factor_for(self.ticks - self.backoff.entered_at);
        let backoff = &mut self.backoff;
        if has_leader {
            backoff.candidate_factor_min = 1;
        }
        backoff.factor = match (backoff.state, state) {
            (_, StateRole::PreCandidate) => 1,
            (_, StateRole::Follower) if has_leader => 1,
            (StateRole::PreCandidate, StateRole::Candidate) => {
                let factor = measured.max(backoff.candidate_factor_min);
                backoff.candidate_factor_min = (2 * backoff.candidate_factor_min).min(FACTOR_MAX);
                factor
            }
            // The target of a leadership transfer skips the pre-vote, so it has no measurement.
            (StateRole::Follower, StateRole::Candidate) => FACTOR_MAX,
            (StateRole::Candidate, StateRole::Leader) => measured,
            _ => backoff.factor,
        };
        if backoff.state != state {
            (backoff.state, backoff.entered_at) = (state, self.ticks);
        }
    }

    /// Records how long a quorum took to acknowledge this leader's heartbeats. The factor rises by one at a time,
    /// because a single slow round may be due to a pause of this process.
    pub(super) fn record_round_trip(&mut self, round_trip_ms: u64) {
        let ticks = usize::try_from(round_trip_ms / self.config.tick_ms).unwrap_or(usize::MAX);
        self.backoff.factor = self.factor_for(ticks).min(self.backoff.factor + 1);
    }

    /// Ends this member's pre-vote if `request` is the pre-vote of a rival with a more up-to-date log, or with an
    /// equal log and a lower Raft ID.
    pub(super) fn withdraw_for_better_rival(&mut self, request: &Message) {
        let raft = &mut self.raw.raft;
        let own_rank = (
            raft.raft_log.last_term(),
            raft.raft_log.last_index(),
            Reverse(raft.id),
        );
        let term = raft.term;
        if raft.state == StateRole::PreCandidate
            && request.term > term
            && (request.log_term, request.index, Reverse(request.from)) > own_rank
            && self.backoff.withdrew_in_term != Some(term)
        {
            raft.become_follower(term, INVALID_ID);
            self.backoff.withdrew_in_term = Some(term);
            // The responses to the abandoned pre-vote must not arrive during the next one.
            self.backoff.factor = FACTOR_MAX;
        }
    }

    /// Returns the factor at which the shortest election timeout lasts two round trips.
    fn factor_for(&self, round_trip_ticks: usize) -> usize {
        let factor = round_trip_ticks
            .saturating_mul(2)
            .div_ceil(self.config.election_ticks.start);
        factor.clamp(1, FACTOR_MAX)
    }
}

#[cfg(test)]
mod tests;
