//! Connects the session manager to the state machine: loads a new leader's timers from the state, processes
//! the effects of applied entries, and checks lock commands before they are proposed.

use std::sync::Arc;

use lictor_proto::v1::{self, KvTxnOp, KvVerb, SessionRow, Txn, txn_op};
use lictor_proto::{Command, ConsulIndex, MonoTime, SessionId};
use lictor_state::{Effect, QueueLease, State};

use crate::{InitialTimers, SessionManager, SessionTtl};

impl InitialTimers {
    /// Collects everything in `state` for which a new leader must start an expiry timer.
    pub fn from_state(state: &State) -> Self {
        let indexes = state.table_indexes();
        let unreaped = indexes.tombstones > indexes.tombstone_horizon;
        let session = |row: &Arc<SessionRow>| {
            let ttl = SessionTtl {
                ms: row.ttl_ms,
                is_exact: row.ttl_exact,
            };
            Some((SessionId::from_slice(&row.id)?, ttl))
        };
        Self {
            sessions: state.sessions().filter_map(session).collect(),
            delays: state.lock_delays().cloned().collect(),
            ttls: state.kv_ttls().cloned().collect(),
            tombstone: unreaped.then_some(ConsulIndex(indexes.tombstones)),
            queues: state
                .fair_lock_entries()
                .map(|row| QueueLease::new(row))
                .chain(state.lock_waiters().map(|row| QueueLease::from_waiter(row)))
                .collect(),
            empty_queue: state.newest_idle_fair_lock(),
            index: state.consul_index(state.applied().0),
        }
    }
}

impl SessionManager {
    /// Updates the timers from the effects of applied log entries. The effects must be in log order and
    /// complete up to `through`, a client-visible (Consul) index.
    pub fn apply_effects(&mut self, effects: &[Effect], through: ConsulIndex, now: MonoTime) {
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
                Effect::LockDelaySet {
                    key,
                    set_index,
                    delay_ms,
                } => self.on_lock_delay_set(key.clone(), ConsulIndex(*set_index), *delay_ms, now),
                Effect::LockDelayRemoved { key, set_index } => {
                    self.on_lock_delay_removed(key, ConsulIndex(*set_index));
                }
                Effect::QueueLease(lease) => self.on_queue_lease(lease, now),
                Effect::QueueEntryRemoved { index } => self.on_queue_entry_removed(*index),
                // Acquiring a lock changes no timer by itself: the waiter's removal from the lock queue is
                // reported as a separate effect.
                Effect::LockGranted { .. } => {}
                Effect::FairLockIdle { index } => self.schedule_empty_queue(ConsulIndex(*index), now),
                Effect::KvTtlSet {
                    key,
                    set_index,
                    ttl_ms,
                } => self.on_kv_ttl_set(key.clone(), ConsulIndex(*set_index), *ttl_ms, now),
                Effect::KvTtlRemoved { key, set_index } => {
                    self.on_kv_ttl_removed(key, ConsulIndex(*set_index));
                }
                Effect::Tombstone { index } => self.schedule_tombstone(ConsulIndex(*index), now),
            }
        }
        self.set_applied_through(through);
    }

    /// Checks a command's lock operations against the active lock-delays, and sets `checked_at` to the index
    /// up to which delays are known. The state machine rejects the lock if a delay was set after that index.
    ///
    /// # Errors
    ///
    /// Returns the positions of the operations whose keys are in a lock-delay. A single lock command has
    /// position 0.
    pub fn check_command(&self, command: &mut Command, now: MonoTime) -> Result<(), Vec<usize>> {
        match command {
            Command::KvLock(lock) => {
                let checked = self.check_lock(&lock.key, now);
                lock.checked_at = checked.ok_or_else(|| vec![0])?.0;
                Ok(())
            }
            // A request to wait in the key's lock queue is not rejected during a lock-delay. Its `checked_at`
            // is set to 0, so it waits instead of acquiring the lock.
            Command::KvLockEnqueue(v1::KvLockEnqueue { lock: Some(lock), .. }) => {
                lock.checked_at = self.check_lock(&lock.key, now).unwrap_or_default().0;
                Ok(())
            }
            Command::Txn(txn) => self.check_txn(txn, now),
            _ => Ok(()),
        }
    }

    fn check_txn(&self, txn: &mut Txn, now: MonoTime) -> Result<(), Vec<usize>> {
        let is_lock = |op: &KvTxnOp| op.verb == i32::from(KvVerb::Lock);
        let locks = txn.ops.iter().enumerate().filter_map(|(at, op)| match &op.op {
            Some(txn_op::Op::Kv(op)) if is_lock(op) => Some((at, &op.key)),
            _ => None,
        });
        let (mut checked_at, mut rejected) = (0, Vec::new());
        for (at, key) in locks {
            match self.check_lock(key, now) {
                Some(index) => checked_at = index.0,
                None => rejected.push(at),
            }
        }
        if !rejected.is_empty() {
            return Err(rejected);
        }
        txn.checked_at = checked_at;
        Ok(())
    }
}
