//! Per-key timers that cannot be renewed: lock-delays and key TTLs.

use bytes::Bytes;
use lictor_proto::{ConsulIndex, MonoTime};

use crate::agenda::Agenda;
use crate::{NAMES_MAX_BYTES, PROPOSE_AGAIN_MS, slot};

/// Maps each key to the index of the write that set its timer, and to the deadline. An expired timer stays
/// until its row is deleted.
#[derive(Debug)]
pub(crate) struct Keys(Agenda<Bytes, (ConsulIndex, MonoTime)>);

impl Keys {
    /// Creates timers from `(key, set_index, duration_ms)` rows. Each runs for its full duration, because its
    /// start time is unknown.
    pub(crate) fn armed(now: MonoTime, rows: impl Iterator<Item = (Bytes, u64, u64)>) -> Self {
        Self(Agenda::of(rows.map(|(key, set_index, ms)| {
            let end = now.plus_ms(ms);
            (key, (slot(end), (ConsulIndex(set_index), end)))
        })))
    }

    pub(crate) fn set(&mut self, key: Bytes, set_index: ConsulIndex, end: MonoTime) {
        self.0.put(key, slot(end), (set_index, end));
    }

    /// Removes the key's timer, unless a write after `set_index` has replaced it.
    pub(crate) fn gone(&mut self, key: &Bytes, set_index: ConsulIndex) {
        if self.0.get(key).is_some_and(|(set, _)| *set <= set_index) {
            self.0.remove(key);
        }
    }

    /// Returns the milliseconds until the key's timer expires, or 0 if no timer is running.
    pub(crate) fn left_ms(&self, key: &[u8], now: MonoTime) -> u64 {
        self.0.get(key).map_or(0, |(_, end)| end.ms_since(now))
    }

    /// Returns up to `max` expired timers, each converted by `make_ref` from its key and index.
    pub(crate) fn over<T>(&mut self, now: MonoTime, max: usize, name: fn(Bytes, u64) -> T) -> Vec<T> {
        let (mut over, mut names_bytes) = (Vec::new(), 0);
        self.0.go_through(now, |key, (set_index, _)| {
            names_bytes += key.len();
            if over.len() == max || !over.is_empty() && names_bytes > NAMES_MAX_BYTES {
                return None;
            }
            over.push(name(key.clone(), set_index.0));
            Some(slot(now.plus_ms(PROPOSE_AGAIN_MS)))
        });
        over
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.0.first()
    }
}
