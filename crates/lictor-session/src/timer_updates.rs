//! Connects the session manager to the state machine: loads a new leader's timers from the state, and
//! processes the effects of applied entries.

use std::sync::Arc;

use lictor_proto::v1::SessionRow;
use lictor_proto::{MonoTime, SessionId};
use lictor_state::{Effect, QueueLease, State};

use crate::{InitialTimers, SessionManager, SessionTtl};

impl InitialTimers {
    /// Collects everything in `state` for which a new leader must start an expiry timer.
    pub fn from_state(state: &State) -> Self {
        let session = |row: &Arc<SessionRow>| {
            let ttl = SessionTtl {
                ms: row.ttl_ms,
                is_exact: row.ttl_exact,
            };
            Some((SessionId::from_slice(&row.id)?, ttl))
        };
        Self {
            sessions: state.sessions().filter_map(session).collect(),
            queues: state
                .fair_lock_entries()
                .map(|row| QueueLease::new(row))
                .chain(state.lock_waiters().map(|row| QueueLease::from_waiter(row)))
                .collect(),
            restored_index: state.meta().restored_index,
        }
    }
}

impl SessionManager {
    /// Updates the timers from the effects of applied log entries, which must be in log order.
    pub fn apply_effects(&mut self, effects: &[Effect], now: MonoTime) {
        for effect in effects {
            match effect {
                Effect::SessionCreated {
                    id,
                    ttl_ms,
                    ttl_exact,
                } => {
                    let ttl = SessionTtl {
                        ms: *ttl_ms,
                        is_exact: *ttl_exact,
                    };
                    self.on_session_created(*id, ttl, now);
                }
                Effect::SessionRemoved { id } => self.on_session_removed(*id),
                Effect::QueueLease(lease) => self.on_queue_lease(lease, now),
                Effect::QueueEntryRemoved { index } => self.on_queue_entry_removed(*index),
                // Acquiring a lock changes no timer by itself: the waiter's removal from the lock queue is
                // reported as a separate effect. `KeyDeadlines` handles the other effects.
                Effect::LockGranted { .. }
                | Effect::LockDelaySet { .. }
                | Effect::LockDelayRemoved { .. }
                | Effect::KvTtlSet { .. }
                | Effect::KvTtlRemoved { .. }
                | Effect::ClockAdvanced { .. }
                | Effect::FairLockIdle { .. }
                | Effect::Tombstone { .. } => {}
            }
        }
    }
}
