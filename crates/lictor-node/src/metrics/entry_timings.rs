//! Records when recent log entries passed each pipeline stage, so that a slow write can be logged with a
//! breakdown of its latency.
//!
//! Each stage stores a few timestamps per entry in a ring buffer. Relaxed atomics suffice: the request that
//! waited for an entry reads its timestamps only after the result, which is sent after they were stored.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of entries in the ring buffer. Timings of older entries are overwritten.
const RING_SIZE: usize = 4096;

#[derive(Debug)]
pub(crate) struct EntryTimingRing {
    start: Instant,
    ring: Box<[EntryTimestamps]>,
}

/// Times at which one Raft log entry reached each pipeline stage, in wrapping microseconds since startup. 0
/// means that the stage was not reached.
#[derive(Debug, Default)]
struct EntryTimestamps {
    index: AtomicU64,
    appended: AtomicU32,
    log_from: AtomicU32,
    log_to: AtomicU32,
    apply_from: AtomicU32,
    apply_to: AtomicU32,
}

/// Time that a write spent in each pipeline stage on this server. Unknown durations are zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryTimings {
    /// Total time since the Raft thread appended the entry.
    pub since_append: Duration,
    /// Time queued behind earlier log batches.
    pub log_wait: Duration,
    /// Time to write and fsync the log batch.
    pub log: Duration,
    /// Time from the local fsync to the start of apply: waiting for a quorum and for the apply stage.
    pub commit: Duration,
    /// Time to apply the batch that contains the log entry and make the new state visible to readers.
    pub apply: Duration,
}

impl Default for EntryTimingRing {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl EntryTimingRing {
    fn new(start: Instant) -> Self {
        Self {
            start,
            ring: (0..RING_SIZE).map(|_| EntryTimestamps::default()).collect(),
        }
    }

    /// Records that the Raft thread appended the entries `first..=last`.
    pub(crate) fn record_appended(&self, first: u64, last: u64, at: Instant) {
        let at = self.micros(at);
        for index in first..=last {
            let stamps = self.stamps(index);
            for stamp in [
                &stamps.log_from,
                &stamps.log_to,
                &stamps.apply_from,
                &stamps.apply_to,
            ] {
                stamp.store(0, Ordering::Relaxed);
            }
            stamps.appended.store(at, Ordering::Relaxed);
            stamps.index.store(index, Ordering::Relaxed);
        }
    }

    /// Records when the entries `first..=last` were written and synced to the log.
    pub(crate) fn record_synced(&self, first: u64, last: u64, from: Instant, to: Instant) {
        let (from, to) = (self.micros(from), self.micros(to));
        for index in first..=last {
            let stamps = self.stamps(index);
            stamps.log_from.store(from, Ordering::Relaxed);
            stamps.log_to.store(to, Ordering::Relaxed);
        }
    }

    /// Records when the entries `first..=last` were applied and published.
    pub(crate) fn record_applied(&self, first: u64, last: u64, from: Instant, to: Instant) {
        let (from, to) = (self.micros(from), self.micros(to));
        for index in first.max(last.saturating_sub(RING_SIZE as u64))..=last {
            let stamps = self.stamps(index);
            stamps.apply_from.store(from, Ordering::Relaxed);
            stamps.apply_to.store(to, Ordering::Relaxed);
        }
    }

    /// Returns the timings of the entry at `index`, whose request completed at `end`, or `None` if they were
    /// overwritten.
    pub(crate) fn get(&self, index: u64, end: Instant) -> Option<EntryTimings> {
        let stamps = self.stamps(index);
        if index == 0 || stamps.index.load(Ordering::Relaxed) != index {
            return None;
        }
        let appended = stamps.appended.load(Ordering::Relaxed);
        let (log_from, log_to) = load_pair(&stamps.log_from, &stamps.log_to);
        let (apply_from, apply_to) = load_pair(&stamps.apply_from, &stamps.apply_to);
        Some(EntryTimings {
            since_append: between(appended, self.micros(end)),
            log_wait: between(appended, log_from),
            log: between(log_from, log_to),
            commit: between(log_to, apply_from),
            apply: between(apply_from, apply_to),
        })
    }

    fn stamps(&self, index: u64) -> &EntryTimestamps {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the remainder is less than the ring size"
        )]
        &self.ring[(index % RING_SIZE as u64) as usize]
    }

    fn micros(&self, at: Instant) -> u32 {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "timestamps are designed to wrap around"
        )]
        let micros = at.saturating_duration_since(self.start).as_micros() as u32;
        micros.max(1)
    }
}

fn load_pair(from: &AtomicU32, to: &AtomicU32) -> (u32, u32) {
    (from.load(Ordering::Relaxed), to.load(Ordering::Relaxed))
}

/// Returns the time from `from` to `to`, or zero if either is unset or `to` is earlier.
fn between(from: u32, to: u32) -> Duration {
    let micros = to.wrapping_sub(from);
    if from == 0 || to == 0 || micros > u32::MAX / 2 {
        return Duration::ZERO;
    }
    Duration::from_micros(micros.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_timings_are_available_until_overwritten() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let ring = EntryTimingRing::new(start);
        ring.record_appended(7, 8, at(10));
        ring.record_synced(7, 8, at(12), at(20));

        let timings = ring.get(8, at(50)).unwrap();
        assert_eq!(
            (timings.log_wait, timings.log),
            (Duration::from_millis(2), Duration::from_millis(8))
        );
        assert_eq!((timings.commit, timings.apply), (Duration::ZERO, Duration::ZERO));

        ring.record_applied(7, 8, at(40), at(41));
        let timings = ring.get(7, at(50)).unwrap();
        assert_eq!(timings.since_append, Duration::from_millis(40));
        assert_eq!(
            (timings.commit, timings.apply),
            (Duration::from_millis(20), Duration::from_millis(1))
        );

        ring.record_appended(7 + RING_SIZE as u64, 7 + RING_SIZE as u64, at(60));
        assert_eq!(ring.get(7, at(61)), None);
        assert_eq!(ring.get(0, at(61)), None);
    }

    #[test]
    fn duration_is_correct_across_timestamp_wraparound() {
        assert_eq!(between(u32::MAX - 1, 8), Duration::from_micros(10));
        assert_eq!(between(9, 8), Duration::ZERO);
    }
}
