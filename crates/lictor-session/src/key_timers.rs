//! Per-key timers that cannot be renewed: lock-delays and key TTLs.

use bytes::Bytes;
use lictor_proto::{ConsulIndex, MonoTime};

use crate::deadline_queue::DeadlineQueue;
use crate::{NAMES_MAX_BYTES, PROPOSAL_RETRY_MS, round_up_deadline};

/// Per-key timers. Maps each key to its deadline and to the index of the write that set the timer. An expired
/// timer stays until its lock-delay or TTL is removed from the replicated state.
#[derive(Debug)]
pub(crate) struct KeyTimers(DeadlineQueue<Bytes, (ConsulIndex, MonoTime)>);

impl KeyTimers {
    /// Creates timers from `(key, set_index, remaining_ms)` rows.
    pub(crate) fn from_rows(now: MonoTime, rows: impl Iterator<Item = (Bytes, u64, u64)>) -> Self {
        Self(DeadlineQueue::from_items(rows.map(|(key, set_index, ms)| {
            let deadline = now.plus_ms(ms);
            (
                key,
                (round_up_deadline(deadline), (ConsulIndex(set_index), deadline)),
            )
        })))
    }

    pub(crate) fn set(&mut self, key: Bytes, set_index: ConsulIndex, deadline: MonoTime) {
        self.0
            .insert(key, round_up_deadline(deadline), (set_index, deadline));
    }

    /// Shortens each timer to the `remaining_ms` in its `(key, set_index, remaining_ms)` row. Never extends a timer.
    pub(crate) fn shorten(&mut self, now: MonoTime, rows: impl Iterator<Item = (Bytes, u64, u64)>) {
        for (key, set_index, ms) in rows {
            self.move_forward(key, ConsulIndex(set_index), now.plus_ms(ms));
        }
    }

    /// Shortens each timer to the deadline that `other` has for the same write. Never extends a timer.
    pub(crate) fn keep_earlier(&mut self, other: &Self) {
        for (key, (set_index, deadline)) in other.0.iter() {
            self.move_forward(key.clone(), *set_index, *deadline);
        }
    }

    fn move_forward(&mut self, key: Bytes, set_index: ConsulIndex, deadline: MonoTime) {
        let is_earlier = |(set, old): &(ConsulIndex, MonoTime)| *set == set_index && deadline < *old;
        if self.0.get(&key).is_some_and(is_earlier) {
            self.set(key, set_index, deadline);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    /// Removes the key's timer, unless a write after `set_index` has replaced it.
    pub(crate) fn remove(&mut self, key: &Bytes, set_index: ConsulIndex) {
        if self.0.get(key).is_some_and(|(set, _)| *set <= set_index) {
            self.0.remove(key);
        }
    }

    /// Returns the milliseconds until the key's timer expires, or 0 if no timer is running.
    pub(crate) fn remaining_ms(&self, key: &[u8], now: MonoTime) -> u64 {
        self.0.get(key).map_or(0, |(_, deadline)| deadline.ms_since(now))
    }

    /// Returns up to `max` expired timers, each converted by `make_ref` from its key and index.
    pub(crate) fn expired<T>(&mut self, now: MonoTime, max: usize, make_ref: fn(Bytes, u64) -> T) -> Vec<T> {
        let (mut expired, mut names_bytes) = (Vec::new(), 0);
        self.0.visit_due(now, |key, (set_index, _)| {
            names_bytes += key.len();
            if expired.len() == max || !expired.is_empty() && names_bytes > NAMES_MAX_BYTES {
                return None;
            }
            expired.push(make_ref(key.clone(), set_index.0));
            Some(round_up_deadline(now.plus_ms(PROPOSAL_RETRY_MS)))
        });
        expired
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.0.next_deadline()
    }
}
