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

/// After a longer time without a leader, all timers start again in full. Clients may have backed off.
const OUTAGE_MAX_MS: u64 = 3000;

/// The least time that a hand-over leaves to a timer. A renewal that waited for the election needs it to arrive.
const GRACE_MS: u64 = 500;

impl SessionManager {
    /// Returns the lifetimes that remained at `verified_at`, in parts and the most urgent first. Those of leases are measured
    /// at `evict_by`, before their renewals began to wait. The caller adds the fields that identify the leader.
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
        // Never count from before the measurement, even if the two leaders' clocks put the election there.
        let from = self
            .started_at
            .max(MonoTime(now.0.saturating_sub(handover.age_ms)));
        let deadline = |remaining_ms| from.plus_ms(remaining_ms).max(now.plus_ms(GRACE_MS));
        for session in &handover.sessions {
            // A client that chooses its IDs may have replaced the session in an entry that the sender never applied.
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
