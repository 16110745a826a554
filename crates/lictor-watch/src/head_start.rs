//! Gives the oldest blocking query on a released lock a head start: it responds first, and the others a few milliseconds later.
//! Its client can take the lock meanwhile, so that the others see the new holder.
//!
//! Otherwise all clients would see a free lock and try to acquire it, and all but one would fail. If the winner has released
//! the lock by the time that a loser reads it again, Consul's Go client assumes a lock-delay and sleeps for five seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The length of a head start. A watcher may be delayed by at most 5 ms, which leaves 0.1 ms for waking it. The watch thread
/// times the head start, because tokio's timers can be more than a millisecond late.
const HEAD_START: Duration = Duration::from_micros(4900);
/// Maximum number of concurrent head starts. The watchers of further locks respond at once.
const HEAD_STARTS_MAX: usize = 128;

/// The head starts that have not ended.
///
/// A head start is kept even while no query waits on its key. When a lock changes hands quickly, most contenders are between
/// two queries at the moment of the release, and their next queries arrive one by one. Each would otherwise be the oldest
/// waiter, and respond at once.
#[derive(Debug, Default)]
pub(super) struct HeadStarts(Vec<HeadStart>);

#[derive(Debug)]
struct HeadStart {
    key: Arc<[u8]>,
    /// The index at which the lock was released.
    index: u64,
    /// The sequence number of the waiter that goes first.
    first: u64,
    until: Instant,
    /// Whether another waiter has had to wait, so that the watch thread will wake the key's waiters at `until`.
    is_timed: bool,
}

impl HeadStarts {
    /// Starts or looks up the head start for the release of `key` at `index`. Returns `None` if the waiter with this `sequence`
    /// number may respond at once. Otherwise returns the end of the head start, and whether this waiter is the first that must
    /// wait. `oldest` returns the lowest sequence number among the waiters of the key.
    pub(super) fn join(
        &mut self,
        (key, index): (&Arc<[u8]>, u64),
        sequence: u64,
        now: Instant,
        oldest: impl FnOnce() -> u64,
    ) -> Option<(Instant, bool)> {
        self.0.retain(|start| now < start.until);
        let is_same = |start: &HeadStart| start.index == index && start.key == *key;
        let position = self.0.iter().position(is_same).unwrap_or(self.0.len());
        if position == self.0.len() && position < HEAD_STARTS_MAX {
            self.0.push(HeadStart {
                key: Arc::clone(key),
                index,
                first: oldest(),
                until: now + HEAD_START,
                is_timed: false,
            });
        }
        let start = self.0.get_mut(position).filter(|start| start.first != sequence)?;
        Some((start.until, !std::mem::replace(&mut start.is_timed, true)))
    }
}
