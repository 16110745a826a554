//! Groups the expiry times of tombstones and empty lock queues into time buckets, so that one Raft log entry
//! can delete all of them up to a Consul index (the index that clients see: the log index, plus an offset
//! after a restore).

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::{ConsulIndex, MonoTime};

/// Time buckets of pending deletions. Each bucket, keyed by its expiry time, holds the highest client-visible
/// index that may be deleted then.
#[derive(Debug)]
pub(crate) struct ExpiryBuckets {
    ttl_ms: u64,
    granularity_ms: u64,
    by_time: BTreeMap<MonoTime, ConsulIndex>,
}

impl ExpiryBuckets {
    /// Creates buckets of width `granularity` for items that expire after `ttl`.
    pub(crate) fn new(ttl: Duration, granularity: Duration) -> Self {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self {
            ttl_ms: ms(ttl),
            granularity_ms: ms(granularity),
            by_time: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, index: ConsulIndex, now: MonoTime) {
        // Only the leader removes expired buckets. Merge them into one, so that they do not pile up on a follower.
        if self.by_time.keys().nth(1).is_some_and(|second| *second <= now)
            && let Some(expired) = self.take_expired(now)
        {
            self.by_time.insert(now, expired);
        }
        let due = now
            .plus_ms(self.ttl_ms)
            .0
            .checked_next_multiple_of(self.granularity_ms)
            .unwrap_or(u64::MAX);
        let highest = self.by_time.entry(MonoTime(due)).or_default();
        *highest = index.max(*highest);
    }

    pub(crate) fn take_expired(&mut self, now: MonoTime) -> Option<ConsulIndex> {
        let later = self.by_time.split_off(&now.plus_ms(1));
        std::mem::replace(&mut self.by_time, later).into_values().max()
    }

    /// Makes sure that the items up to the index `newest` will be reaped, by scheduling that index unless a bucket already
    /// covers it. `None` means that nothing is left to reap, and clears the buckets.
    pub(crate) fn cover(&mut self, newest: Option<ConsulIndex>, now: MonoTime) {
        match newest {
            Some(index) if self.by_time.values().all(|covered| *covered < index) => self.add(index, now),
            Some(_) => {}
            None => self.by_time.clear(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        self.by_time.keys().next().copied()
    }
}
