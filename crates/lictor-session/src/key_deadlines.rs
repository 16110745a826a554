//! [`KeyDeadlines`], the timers of lock-delays and key TTLs.

use bytes::Bytes;
use lictor_proto::v1::{self, KvTtlRef, KvTxnOp, KvVerb, LockDelayRef, Txn, txn_op};
use lictor_proto::{Command, ConsulIndex, MonoTime};
use lictor_state::{Effect, State};

use crate::key_timers::KeyTimers;

/// Tracks the deadlines of lock-delays and key TTLs.
///
/// Only log entries start these timers, so every server runs them, from the time at which it applied the
/// entry. A new leader therefore continues them. No server applies an entry before it is committed, so no
/// server's timer expires early.
#[derive(Debug)]
pub struct KeyDeadlines {
    delays: KeyTimers,
    ttls: KeyTimers,
    applied_through: ConsulIndex,
}

impl Default for KeyDeadlines {
    fn default() -> Self {
        Self::from_state(&State::default(), MonoTime(0))
    }
}

impl KeyDeadlines {
    /// Creates a timer for every lock-delay and key TTL in a state that was loaded as a whole. Each runs for
    /// its full duration from `now`, because the state does not record when it started.
    pub fn from_state(state: &State, now: MonoTime) -> Self {
        let delays = state.lock_delays();
        let delays = delays.map(|row| (row.key.clone(), row.set_index, row.delay_ms));
        let ttls = state.kv_ttls();
        let ttls = ttls.map(|row| (row.key.clone(), row.set_index, row.ttl_ms));
        Self {
            delays: KeyTimers::from_rows(now, delays),
            ttls: KeyTimers::from_rows(now, ttls),
            applied_through: state.consul_index(state.applied().0),
        }
    }

    /// Updates the timers from the effects of applied log entries, which must be in log order.
    pub fn apply_effects(&mut self, effects: &[Effect], now: MonoTime) {
        for effect in effects {
            match effect {
                Effect::LockDelaySet {
                    key,
                    set_index,
                    delay_ms,
                } => self.on_lock_delay_set(key.clone(), ConsulIndex(*set_index), *delay_ms, now),
                Effect::LockDelayRemoved { key, set_index } => {
                    self.on_lock_delay_removed(key, ConsulIndex(*set_index));
                }
                Effect::KvTtlSet {
                    key,
                    set_index,
                    ttl_ms,
                } => self.on_kv_ttl_set(key.clone(), ConsulIndex(*set_index), *ttl_ms, now),
                Effect::KvTtlRemoved { key, set_index } => {
                    self.on_kv_ttl_removed(key, ConsulIndex(*set_index));
                }
                _ => {}
            }
        }
    }

    /// Records that the effects of all log entries up to `through`, a client-visible (Consul) index, have
    /// been applied to these timers.
    pub fn set_applied_through(&mut self, through: ConsulIndex) {
        self.applied_through = self.applied_through.max(through);
    }

    /// Starts a lock-delay. If the key already has one, the later deadline wins.
    pub fn on_lock_delay_set(&mut self, key: Bytes, set_index: ConsulIndex, delay_ms: u64, now: MonoTime) {
        let delay_ms = delay_ms.max(self.delays.remaining_ms(&key, now));
        self.delays.set(key, set_index, now.plus_ms(delay_ms));
    }

    /// Removes the lock-delay that was set at `set_index`.
    pub fn on_lock_delay_removed(&mut self, key: &Bytes, set_index: ConsulIndex) {
        self.delays.remove(key, set_index);
    }

    /// Starts the TTL timer of a key, replacing any earlier one.
    pub fn on_kv_ttl_set(&mut self, key: Bytes, set_index: ConsulIndex, ttl_ms: u64, now: MonoTime) {
        self.ttls.set(key, set_index, now.plus_ms(ttl_ms));
    }

    /// Removes the key TTL that was set at `set_index`.
    pub fn on_kv_ttl_removed(&mut self, key: &Bytes, set_index: ConsulIndex) {
        self.ttls.remove(key, set_index);
    }

    /// Returns `None` while `key` is in a lock-delay. Otherwise returns the index up to which all lock-delays
    /// are known, which the lock command must carry as `checked_at`.
    pub fn check_lock(&self, key: &[u8], now: MonoTime) -> Option<ConsulIndex> {
        (self.delays.remaining_ms(key, now) == 0).then_some(self.applied_through)
    }

    /// Returns the milliseconds until the key's lock-delay expires, or 0 if no delay is active.
    pub fn lock_delay_remaining_ms(&self, key: &[u8], now: MonoTime) -> u64 {
        self.delays.remaining_ms(key, now)
    }

    /// Returns up to `max` expired lock-delays. The caller must propose a `LockDelayExpire`, so that a
    /// restarted server does not impose them again.
    ///
    /// They are returned again after 2 s unless [`Self::on_lock_delay_removed`] is called.
    pub fn expired_lock_delays(&mut self, now: MonoTime, max: usize) -> Vec<LockDelayRef> {
        self.delays
            .expired(now, max, |key, set_index| LockDelayRef { key, set_index })
    }

    /// Returns up to `max` keys whose TTL has expired. The caller must propose a `KvExpire`.
    ///
    /// They are returned again after 2 s unless [`Self::on_kv_ttl_removed`] is called.
    pub fn expired_keys(&mut self, now: MonoTime, max: usize) -> Vec<KvTtlRef> {
        self.ttls
            .expired(now, max, |key, set_index| KvTtlRef { key, set_index })
    }

    /// Returns the earliest time at which an `expired_*` method may return an item.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let deadlines = [self.delays.next_deadline(), self.ttls.next_deadline()];
        deadlines.into_iter().flatten().min()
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
