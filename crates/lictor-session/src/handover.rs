//! Passes the remaining lifetimes of sessions and leases from a deposed leader to its successor.
//!
//! Renewals are not in the log, so a new leader starts every timer in full. Frequent elections would then keep a dead
//! holder's lock forever. The deposed leader has seen every renewal that it acknowledged, and acknowledges no more. If no
//! other leader served in between, its remaining times are valid for each timer that the successor has not restarted.
//! They count from the successor's election, so the time without a leader does not count against a session.

use lictor_proto::v1::TimerHandover;
use lictor_proto::{MonoTime, SessionId};
use lictor_state::State;

use crate::SessionManager;

/// Maximum number of timers in one part of a hand-over. The successor blocks renewals while it applies a part.
pub const HANDOVER_TIMERS_MAX: usize = 4096;

/// After a longer time without a leader, the hand-over is ignored and all timers start again in full. Clients may have backed
/// off after their failed renewals, and need the time.
const OUTAGE_MAX_MS: u64 = 3000;

/// The minimum time that a timer has left after a hand-over. A renewal that was held up by the election needs this time to
/// reach the new leader.
const GRACE_MS: u64 = 500;

impl SessionManager {
    /// Returns the remaining TTLs for the next leader, split into messages, with the most urgent first. The caller adds the
    /// fields that identify this leader.
    ///
    /// Sessions are measured at `verified_at`, when a quorum last confirmed this leader. Leases of lock queue entries are
    /// measured at `evict_by`, which is earlier if their renewals were waiting for the disk or the apply stage.
    pub fn hand_over(
        &self,
        verified_at: MonoTime,
        evict_by: MonoTime,
    ) -> impl Iterator<Item = TimerHandover> {
        let (mut sessions, mut leases) = (
            self.sessions.hand_over(verified_at),
            self.queues.hand_over(evict_by),
        );
        std::iter::from_fn(move || {
            let part = TimerHandover {
                sessions: sessions.by_ref().take(HANDOVER_TIMERS_MAX / 2).collect(),
                leases: leases.by_ref().take(HANDOVER_TIMERS_MAX / 2).collect(),
                ..TimerHandover::default()
            };
            (!part.sessions.is_empty() || !part.leases.is_empty()).then_some(part)
        })
    }

    /// Shortens the timers that have not been restarted since the election. The caller must have checked that the sender
    /// was the previous leader. Returns `false`, and changes nothing, after a restore or a long outage.
    pub fn inherit(&mut self, handover: &TimerHandover, state: &State, now: MonoTime) -> bool {
        let outage_ms = handover.age_ms.saturating_sub(now.ms_since(self.started_at));
        if outage_ms > OUTAGE_MAX_MS || handover.restored_index != self.restored_index() {
            return false;
        }
        // The remaining times count from this leader's election, but never from before the old leader measured them. Clock
        // drift between the two servers could suggest that order, and the timers would then expire early.
        let from = self
            .started_at
            .max(MonoTime(now.0.saturating_sub(handover.age_ms)));
        let deadline = |remaining_ms| from.plus_ms(remaining_ms).max(now.plus_ms(GRACE_MS));
        for session in &handover.sessions {
            // Skip a session that was created after the sender's applied index. A client may have destroyed the old session and
            // created a new one with the same ID, which must not inherit the old deadline.
            let is_same = |id: &SessionId| {
                state
                    .session(*id)
                    .is_some_and(|row| row.create_index <= handover.applied_index)
            };
            if let Some(id) = SessionId::from_slice(&session.id).filter(is_same) {
                self.sessions
                    .inherit(id, deadline(session.remaining_ms), session.since());
            }
        }
        for lease in &handover.leases {
            self.queues.inherit(lease, deadline(lease.remaining_ms));
        }
        true
    }
}
