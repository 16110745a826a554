//! Gives the oldest watcher of a released lock a head start, so that the others see its new holder.
//!
//! Otherwise all watchers try to acquire the lock, and all but one fail. A loser that then finds the lock free again sleeps for
//! five seconds in Consul's Go client.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The length of a head start. A watcher may be delayed by 5 ms, of which waking it twice takes a little. The watch thread ends
/// a head start, because tokio's timers can be more than a millisecond late.
const HEAD_START: Duration = Duration::from_micros(4900);
/// Maximum number of concurrent head starts. The watchers of further locks respond at once.
const HEAD_STARTS_MAX: usize = 128;

/// The head starts that have not ended.
///
/// While a lock changes hands quickly, most contenders are between two queries at its release, and arrive one by one. Each would
/// be the key's only waiter, so a head start is kept even while its key has none.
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
    /// Returns `None` if the waiter with this `sequence` number need not wait after a release. Otherwise returns the end of the
    /// head start, and whether this waiter is the first to wait for it.
    /// `oldest` returns the lowest sequence number among the waiters of the key.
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
