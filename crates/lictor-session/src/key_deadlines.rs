//! [`KeyDeadlines`], the timers that every server runs.

use std::time::Duration;

use bytes::Bytes;
use lictor_proto::limits::{FAIR_LOCK_NAME_BUCKET, FAIR_LOCK_NAME_TTL, TOMBSTONE_BUCKET, TOMBSTONE_TTL};
use lictor_proto::v1::{self, ClockTick, KvTtlRef, KvTxnOp, KvVerb, LockDelayRef, Txn, txn_op};
use lictor_proto::{Command, ConsulIndex, MonoTime};
use lictor_state::{Effect, State, age_ms};

use crate::clock_ticker::ClockTicker;
use crate::expiry_buckets::ExpiryBuckets;
use crate::key_timers::KeyTimers;

/// Interval between ticks of the cluster clock while a key has a TTL or a lock-delay. A restart loses at most the time since
/// the last tick.
const TICK_INTERVAL_MS: u64 = 1000;

/// A server that replays its log applies ticks faster than real time, and starts its timers late. If the ticks have gained this
/// much, the server recomputes all deadlines from the cluster clock when it becomes the leader.
const CATCH_UP_MIN_MS: u64 = 250;

/// Tracks the deadlines of lock-delays, key TTLs, tombstones and idle fair locks.
///
/// Only log entries start these timers, so every server runs them, from the time at which it applied the
/// entry. A new leader therefore continues them. No server applies an entry before it is committed, so no
/// server's timer expires early.
#[derive(Debug)]
pub struct KeyDeadlines {
    delays: KeyTimers,
    ttls: KeyTimers,
    tombstones: ExpiryBuckets,
    empty_queues: ExpiryBuckets,
    clock: ClockTicker,
    applied_through: ConsulIndex,
    /// The state's [`State::restored_at`]. A restore can reuse indexes, so timers from before it must not be matched with later
    /// writes by index.
    restored_at: u64,
}

impl Default for KeyDeadlines {
    fn default() -> Self {
        Self::from_state(&State::default(), TOMBSTONE_TTL, MonoTime(0))
    }
}

impl KeyDeadlines {
    /// Creates the timers of a state that was loaded as a whole. Lock-delays and key TTLs continue from their age on the
    /// cluster clock. Tombstones are retained for `tombstone_ttl` from `now`.
    pub fn from_state(state: &State, tombstone_ttl: Duration, now: MonoTime) -> Self {
        let bucket = (tombstone_ttl / 30).clamp(Duration::from_millis(1), TOMBSTONE_BUCKET);
        let mut deadlines = Self {
            delays: KeyTimers::from_rows(now, remaining_delays(state)),
            ttls: KeyTimers::from_rows(now, remaining_key_ttls(state)),
            tombstones: ExpiryBuckets::new(tombstone_ttl, bucket),
            empty_queues: ExpiryBuckets::new(FAIR_LOCK_NAME_TTL, FAIR_LOCK_NAME_BUCKET),
            clock: ClockTicker::new(state.clock_ms(), now),
            applied_through: state.consul_index(state.applied().0),
            restored_at: state.restored_at(),
        };
        deadlines.reconcile(state, now);
        deadlines
    }

    /// Keeps the deadlines that `old` has for the same writes, where they are earlier. After a follower has loaded a Raft
    /// snapshot, its new timers come from the cluster clock, which underestimates ages. Its old timers are more exact.
    pub fn keep_earlier(&mut self, old: &Self) {
        if self.restored_at == old.restored_at {
            self.delays.keep_earlier(&old.delays);
            self.ttls.keep_earlier(&old.ttls);
        }
    }

    /// Corrects the timers when this server becomes the leader. All effects of `state` must have been applied to them.
    ///
    /// If the server has replayed its log, it started each timer long after the write, so the timers are shortened to their
    /// ages on the cluster clock. Reaping is also scheduled again, because a proposal to reap may have been lost with an
    /// earlier leadership.
    pub fn reconcile(&mut self, state: &State, now: MonoTime) {
        if self.clock.take_gained_ms() >= CATCH_UP_MIN_MS {
            self.delays.shorten(now, remaining_delays(state));
            self.ttls.shorten(now, remaining_key_ttls(state));
        }
        let indexes = state.table_indexes();
        let is_unreaped = indexes.tombstones > indexes.tombstone_horizon;
        self.tombstones
            .cover(is_unreaped.then_some(ConsulIndex(indexes.tombstones)), now);
        self.empty_queues.cover(state.newest_idle_fair_lock(), now);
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
                Effect::Tombstone { index } => self.schedule_tombstone(ConsulIndex(*index), now),
                Effect::FairLockIdle { index } => self.schedule_empty_queue(ConsulIndex(*index), now),
                Effect::ClockAdvanced { clock_ms } => self.clock.on_advanced(*clock_ms, now),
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

    /// Schedules a tombstone for reaping. The caller also uses this to reschedule the result of
    /// [`Self::expired_tombstones`] after a failed proposal.
    pub fn schedule_tombstone(&mut self, index: ConsulIndex, now: MonoTime) {
        self.tombstones.add(index, now);
    }

    /// Returns the index up to which tombstones should now be reaped. Each index is returned only once.
    pub fn expired_tombstones(&mut self, now: MonoTime) -> Option<ConsulIndex> {
        self.tombstones.take_expired(now)
    }

    /// Schedules the deletion of a fair lock whose last holder or waiter left at `index`. The caller also uses this to
    /// reschedule the result of [`Self::expired_empty_queues`] after a failed proposal.
    pub fn schedule_empty_queue(&mut self, index: ConsulIndex, now: MonoTime) {
        self.empty_queues.add(index, now);
    }

    /// Returns the client-visible index up to which fair locks that have no holder or waiter should now be deleted. Each
    /// index is returned only once.
    pub fn expired_empty_queues(&mut self, now: MonoTime) -> Option<ConsulIndex> {
        self.empty_queues.take_expired(now)
    }

    /// Returns the earliest time at which an `expired_*` method may return an item.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.delays.next_deadline(),
            self.ttls.next_deadline(),
            self.tombstones.next_deadline(),
            self.empty_queues.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the tick of the cluster clock that the caller must propose, if one is due. `interval_ms` is the interval between
    /// ticks that the caller needs for failed agents. It applies while no key has a TTL or a lock-delay.
    pub fn due_clock_tick(&mut self, interval_ms: Option<u64>, now: MonoTime) -> Option<ClockTick> {
        self.clock.take_due(self.tick_interval_ms().or(interval_ms)?, now)
    }

    /// Records that this server had no leader for `duration_ms`. Its next tick reports that.
    pub fn record_outage(&mut self, duration_ms: u64) {
        self.clock.leaderless_ms = self.clock.leaderless_ms.saturating_add(duration_ms);
    }

    /// Returns the time at which the lock-delays and key TTLs need the next tick of the cluster clock.
    pub fn next_clock_tick(&self) -> Option<MonoTime> {
        Some(self.clock.due_at(self.tick_interval_ms()?))
    }

    fn tick_interval_ms(&self) -> Option<u64> {
        (!self.delays.is_empty() || !self.ttls.is_empty()).then_some(TICK_INTERVAL_MS)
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

/// Returns the key, the index and the remaining milliseconds of each lock-delay.
fn remaining_delays(state: &State) -> impl Iterator<Item = (Bytes, u64, u64)> {
    state.lock_delays().map(|row| {
        let age_ms = age_ms(state.clock_ms(), row.started_ms);
        (
            row.key.clone(),
            row.set_index,
            row.delay_ms.saturating_sub(age_ms),
        )
    })
}

/// Returns the key, the index and the remaining milliseconds of each key TTL.
fn remaining_key_ttls(state: &State) -> impl Iterator<Item = (Bytes, u64, u64)> {
    state.kv_ttls().map(|row| {
        let age_ms = age_ms(state.clock_ms(), row.started_ms);
        (row.key.clone(), row.set_index, row.ttl_ms.saturating_sub(age_ms))
    })
}
