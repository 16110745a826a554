//! What ends on a key after a time that nobody renews: its lock-delay, or its TTL.

use bytes::Bytes;
use lictor_proto::{ConsulIndex, MonoTime};

use crate::agenda::Agenda;
use crate::{NAMES_MAX_BYTES, PROPOSE_AGAIN_MS, slot};

/// For each key the write that set the time, and its end. It stays after the end until its row is gone.
#[derive(Debug)]
pub(crate) struct Keys(Agenda<Bytes, (ConsulIndex, MonoTime)>);

impl Keys {
    /// Rows of key, index and milliseconds, with their full length: when they began is not known here.
    pub(crate) fn armed(now: MonoTime, rows: impl Iterator<Item = (Bytes, u64, u64)>) -> Self {
        Self(Agenda::of(rows.map(|(key, set_index, ms)| {
            let end = now.plus_ms(ms);
            (key, (slot(end), (ConsulIndex(set_index), end)))
        })))
    }

    pub(crate) fn set(&mut self, key: Bytes, set_index: ConsulIndex, end: MonoTime) {
        self.0.put(key, slot(end), (set_index, end));
    }

    /// Nothing, if a later write has set another time.
    pub(crate) fn gone(&mut self, key: &Bytes, set_index: ConsulIndex) {
        if self.0.get(key).is_some_and(|(set, _)| *set <= set_index) {
            self.0.remove(key);
        }
    }

    /// For how many milliseconds the time of a key still runs; 0 if none does.
    pub(crate) fn left_ms(&self, key: &[u8], now: MonoTime) -> u64 {
        self.0.get(key).map_or(0, |(_, end)| end.ms_since(now))
    }

    /// At most `max` whose time is over, each as `name` makes it of key and index.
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
