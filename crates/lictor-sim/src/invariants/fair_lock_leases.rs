//! Checks that the queue entry of a fair lock covers every request that uses it.
//!
//! * An entry does not expire before the TTL of any request that waits on it.
//! * An entry is granted a lease that is as long as the longest of those TTLs.
//! * A holder does not expire before the TTL of its last renewal, which may be shorter than earlier ones.
//! * An entry is not evicted as abandoned if a client was notified that the entry holds the lock.
//!
//! Times are in milliseconds on the simulator's drift-free clock. Simulated clients never use a TTL of 0.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lictor_proto::Command;
use lictor_state::{Effect, Outcome, QueueOutcome};

use super::locks::min_true_duration;
use super::{CheckResult, ensure};

/// Follows the committed commands on fair locks, and the grants that reach clients.
#[derive(Debug, Default)]
pub(crate) struct FairLeaseChecker {
    entries: BTreeMap<u64, TrackedEntry>,
    /// The index of the last snapshot restore. Older entries are not checked.
    restored_at: u64,
}

#[derive(Debug, Default)]
struct TrackedEntry {
    /// The IDs of the requests that waited on the entry. Servers may propose each of them more than once.
    requests: BTreeSet<Bytes>,
    /// The longest TTL of those requests.
    longest_ttl_ms: u64,
    valid_until: u64,
    is_holder: bool,
    is_acknowledged: bool,
    is_abandoned: bool,
}

impl FairLeaseChecker {
    /// Checks a command that is first applied at `now`.
    pub(crate) fn on_command(
        &mut self,
        command: &Command,
        outcome: &Outcome,
        effects: &[Effect],
        now: u64,
    ) -> CheckResult {
        match (command, outcome) {
            (
                Command::FairLockAcquire(acquire),
                Outcome::Queue(
                    QueueOutcome::Waiting { index }
                    | QueueOutcome::Granted { index, .. }
                    | QueueOutcome::AlreadyHeld { index, .. },
                ),
            ) => self.on_request(*index, Some(&acquire.request_id), acquire.ttl_ms, now),
            (Command::FairLockRenew(renew), Outcome::Queue(QueueOutcome::Done)) => {
                self.on_request(renew.index.unwrap_or(0), None, renew.ttl_ms, now);
            }
            _ => {}
        }
        for effect in effects {
            match (effect, command) {
                (Effect::QueueLease(lease), _) if lease.is_holder => {
                    self.on_holder_lease(lease.index, lease.ttl_ms, now)?;
                }
                (Effect::QueueEntryRemoved { index }, Command::EvictQueueEntries(evict)) => {
                    let eviction = evict.entries.iter().find(|entry| entry.index == *index);
                    if eviction.is_some_and(|entry| entry.request_count.is_some()) {
                        self.update(*index, |entry| entry.is_abandoned = true)?;
                    } else {
                        self.on_expired(*index, now)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Records that a client was notified that the entry at `index` holds the lock.
    pub(crate) fn on_acknowledged(&mut self, index: u64) -> CheckResult {
        self.update(index, |entry| entry.is_acknowledged = true)
    }

    /// Stops checking the existing entries, because the restore at `index` has replaced them.
    pub(crate) fn on_restore(&mut self, index: u64) {
        self.entries.clear();
        self.restored_at = index;
    }

    fn on_request(&mut self, index: u64, request_id: Option<&Bytes>, ttl_ms: u64, now: u64) {
        if index <= self.restored_at {
            return;
        }
        let entry = self.entries.entry(index).or_default();
        if request_id.is_some_and(|id| entry.requests.contains(id)) {
            return;
        }
        let until = now + min_true_duration(ttl_ms);
        if entry.is_holder {
            entry.valid_until = until;
        } else {
            entry.requests.extend(request_id.cloned());
            entry.longest_ttl_ms = entry.longest_ttl_ms.max(ttl_ms);
            entry.valid_until = entry.valid_until.max(until);
        }
    }

    fn on_holder_lease(&mut self, index: u64, ttl_ms: u64, now: u64) -> CheckResult {
        let Some(entry) = self.entries.get_mut(&index).filter(|entry| !entry.is_holder) else {
            return Ok(());
        };
        entry.is_holder = true;
        entry.valid_until = now + min_true_duration(entry.longest_ttl_ms);
        ensure(ttl_ms >= entry.longest_ttl_ms, || {
            format!(
                "fair lock entry {index} was granted a lease of {ttl_ms} ms, but a request waited for {} ms",
                entry.longest_ttl_ms
            )
        })
    }

    fn on_expired(&self, index: u64, now: u64) -> CheckResult {
        let valid_until = self.entries.get(&index).map_or(0, |entry| entry.valid_until);
        ensure(now >= valid_until, || {
            format!(
                "fair lock entry {index} expired at {now} ms, but a request relies on it until {valid_until} ms"
            )
        })
    }

    fn update(&mut self, index: u64, change: impl FnOnce(&mut TrackedEntry)) -> CheckResult {
        let Some(entry) = self.entries.get_mut(&index) else {
            return Ok(());
        };
        change(entry);
        ensure(!(entry.is_acknowledged && entry.is_abandoned), || {
            format!(
                "fair lock entry {index} was evicted as abandoned, but a client holds the lock through it"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a checker in which two requests, with TTLs of 1050 and 105 ms, wait on entry 5 since time 0.
    fn shared_entry() -> FairLeaseChecker {
        let mut leases = FairLeaseChecker::default();
        leases.on_request(5, Some(&"long".into()), 1050, 0);
        leases.on_request(5, Some(&"short".into()), 105, 0);
        leases
    }

    #[test]
    fn position_or_lease_that_misses_a_request_is_detected() {
        assert!(shared_entry().on_expired(5, 999).is_err());
        assert_eq!(shared_entry().on_expired(5, 1000), Ok(()));
        assert!(shared_entry().on_holder_lease(5, 105, 50).is_err());
    }

    #[test]
    fn only_a_new_request_may_shorten_the_lease_of_the_holder() {
        let mut leases = shared_entry();
        leases.on_holder_lease(5, 1050, 50).unwrap();

        leases.on_request(5, Some(&"short".into()), 105, 60);
        assert!(leases.on_expired(5, 1049).is_err());

        leases.on_request(5, None, 105, 60);
        assert!(leases.on_expired(5, 159).is_err());
        assert_eq!(leases.on_expired(5, 160), Ok(()));
    }

    #[test]
    fn abandoned_entry_that_a_client_holds_is_detected() {
        let mut leases = shared_entry();
        leases.update(5, |entry| entry.is_abandoned = true).unwrap();

        assert!(leases.on_acknowledged(5).is_err());
    }
}
