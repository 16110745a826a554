//! Checks fair locks (etcd-style FIFO locks with a TTL), lock queues (sessions waiting for a KV lock) and key
//! TTLs. Waiters must be served in order, a fair lock must have one holder, and neither a key nor a fair
//! lock's lease (its TTL period) may expire early.
//!
//! Times are in milliseconds on the simulator's drift-free clock. Server clocks drift by up to
//! [`DRIFT_PERCENT`](super::locks::DRIFT_PERCENT).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::locks::min_true_duration;
use super::{CheckResult, InvariantViolation, ensure};

/// Tracks the queues of lock waiters and the keys with a TTL, and checks their invariants. A waiter is
/// identified by the Raft log index at which it was enqueued.
#[derive(Debug, Default)]
pub struct QueueChecker {
    /// For each lock name, its waiters by the Raft log index at which they were enqueued. The holder of a
    /// fair lock (etcd-style FIFO lock) stays in this map too.
    waiters: BTreeMap<Bytes, BTreeMap<u64, TrackedWaiter>>,
    /// The TTL period (lease) that the server has acknowledged to each lock waiter, by the Raft log index at
    /// which the waiter was enqueued.
    leases: BTreeMap<u64, TrackedLease>,
    /// For each KV lock with a queue, the Raft log index at which the lock was last handed to a waiter, and
    /// that waiter's session.
    last_grant: BTreeMap<Bytes, (u64, String)>,
    /// For each key with a TTL, the time at which the TTL was set and its duration.
    ttls: BTreeMap<Bytes, (u64, u64)>,
}

#[derive(Debug)]
struct TrackedWaiter {
    /// The session that waits for a KV lock. Empty for a fair lock (etcd-style FIFO lock), which uses no
    /// session.
    session: String,
    is_holder: bool,
}

#[derive(Debug, Default)]
struct TrackedLease {
    valid_until: u64,
    /// Whether the client has requested to release the lock, after which the waiter may be removed before its
    /// TTL elapses.
    release_requested: bool,
    /// The time at which the waiter was removed from its lock's queue.
    removed_at: Option<u64>,
}

impl QueueChecker {
    /// Records that a waiter joined the queue of the lock `name`. `session` is the session that waits for a
    /// KV lock, or empty for a fair lock (etcd-style FIFO lock).
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter's Raft log index is not above those of all existing waiters.
    pub fn on_enqueued(&mut self, name: &Bytes, waiter: u64, session: &str) -> CheckResult {
        let queue = self.waiters.entry(name.clone()).or_default();
        let last = queue.last_key_value().map(|(waiter, _)| *waiter);
        let (session, is_holder) = (session.to_owned(), false);
        queue.insert(waiter, TrackedWaiter { session, is_holder });
        ensure(last.is_none_or(|last| last < waiter), || {
            format!("waiter {waiter} joined queue {name:?} ahead of waiter {last:?}")
        })
    }

    /// Returns whether `waiter` is in the queue `name`.
    pub fn contains(&self, name: &Bytes, waiter: u64) -> bool {
        self.waiters
            .get(name)
            .is_some_and(|queue| queue.contains_key(&waiter))
    }

    /// Returns the name of the queue that contains `waiter`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not in any queue.
    pub fn name_of(&self, waiter: u64) -> Result<Bytes, InvariantViolation> {
        let queue = self.waiters.iter().find(|(_, queue)| queue.contains_key(&waiter));
        queue
            .map(|(name, _)| name.clone())
            .ok_or_else(|| InvariantViolation(format!("waiter {waiter} is not in any queue")))
    }

    /// Records that a waiter became the holder of a fair lock (etcd-style FIFO lock with a TTL).
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not first in the queue or the lock has another holder.
    pub fn on_fair_lock_granted(&mut self, name: &Bytes, waiter: u64) -> CheckResult {
        let queue = self.waiters.entry(name.clone()).or_default();
        let first = queue.first_key_value().map(|(first, _)| *first);
        let was_first = first == Some(waiter);
        if let Some(entry) = queue.get_mut(&waiter) {
            entry.is_holder = true;
        }
        let holders = queue.values().filter(|entry| entry.is_holder).count();
        ensure(was_first && holders == 1, || {
            format!(
                "fair lock {name:?} was granted to waiter {waiter}, but the first waiter is {first:?} \
             and there are {holders} holders"
            )
        })
    }

    /// Records that the log entry at `index` granted a key's lock to a waiter.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not first in the queue, unless the same entry just granted the
    /// lock to the same session.
    pub fn on_lock_granted(&mut self, name: &Bytes, waiter: u64, index: u64) -> CheckResult {
        let queue = self.waiters.entry(name.clone()).or_default();
        let first = queue.first_key_value().map(|(first, _)| *first);
        let Some(session) = queue.get(&waiter).map(|entry| entry.session.clone()) else {
            return Err(InvariantViolation(format!(
                "lock {name:?} was granted to waiter {waiter}, which is not in its queue"
            )));
        };
        let now = (index, session);
        let is_same = self.last_grant.get(name) == Some(&now);
        self.last_grant.insert(name.clone(), now);
        ensure(first == Some(waiter) || is_same, || {
            format!("lock {name:?} was granted to waiter {waiter} ahead of waiter {first:?}")
        })
    }

    /// Checks that a free lock may be acquired without queueing.
    ///
    /// # Errors
    ///
    /// Returns a violation if the lock's queue has waiters.
    pub fn check_queue_empty(&self, name: &Bytes) -> CheckResult {
        let queue = self.waiters.get(name).filter(|queue| !queue.is_empty());
        ensure(queue.is_none(), || {
            format!("lock {name:?} was acquired ahead of its queued waiters {queue:?}")
        })
    }

    /// Records that a waiter was removed from its lock's queue.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter's TTL has not elapsed and its client did not request a release.
    pub fn on_waiter_removed(&mut self, waiter: u64, now: u64) -> CheckResult {
        for queue in self.waiters.values_mut() {
            queue.remove(&waiter);
        }
        let lease = self.leases.entry(waiter).or_default();
        lease.removed_at.get_or_insert(now);
        lease.check(waiter)
    }

    /// Records that the server acknowledged a request, sent at `sent`, to renew a fair lock (etcd-style FIFO
    /// lock) for `ttl_ms`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter has already been removed too early.
    pub fn on_lease_renewed(&mut self, waiter: u64, ttl_ms: u64, sent: u64) -> CheckResult {
        let lease = self.leases.entry(waiter).or_default();
        lease.valid_until = lease.valid_until.max(sent + min_true_duration(ttl_ms));
        lease.check(waiter)
    }

    /// Records that the client has stopped renewing its lock and no longer assumes that it holds it, so the
    /// waiter may be removed at any time.
    pub fn on_lease_abandoned(&mut self, waiter: u64) {
        self.leases.entry(waiter).or_default().valid_until = 0;
    }

    /// Records that the client requested to release its fair lock (etcd-style FIFO lock), so the waiter may
    /// be removed before its TTL elapses.
    pub fn on_release_requested(&mut self, waiter: u64) {
        self.leases.entry(waiter).or_default().release_requested = true;
    }

    /// Records that a key was written with a TTL.
    pub fn on_ttl_set(&mut self, key: &Bytes, ttl_ms: u64, now: u64) {
        self.ttls.insert(key.clone(), (now, ttl_ms));
    }

    /// Records that a key was deleted by TTL expiry.
    ///
    /// # Errors
    ///
    /// Returns a violation if the key has no TTL or the TTL has not elapsed.
    pub fn on_key_expired(&mut self, key: &Bytes, now: u64) -> CheckResult {
        let set = self.ttls.remove(key);
        let early = set.is_none_or(|(set, ttl_ms)| now < set + min_true_duration(ttl_ms));
        ensure(!early, || {
            format!("key {key:?} expired early at {now} ms; its TTL as (set at, duration) is {set:?}")
        })
    }
}

impl TrackedLease {
    fn check(&self, waiter: u64) -> CheckResult {
        match self.removed_at {
            Some(removed_at) if !self.release_requested && removed_at < self.valid_until => {
                Err(InvariantViolation(format!(
                    "waiter {waiter} was removed at {removed_at} ms, but its lease is valid until {} ms",
                    self.valid_until
                )))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name() -> Bytes {
        Bytes::from_static(b"n")
    }

    fn queue_with(waiters: &[(u64, &str)]) -> QueueChecker {
        let mut queues = QueueChecker::default();
        for (waiter, session) in waiters {
            queues.on_enqueued(&name(), *waiter, session).unwrap();
        }
        queues
    }

    #[test]
    fn out_of_order_enqueue_is_detected() {
        assert!(queue_with(&[(5, "")]).on_enqueued(&name(), 4, "").is_err());
        assert_eq!(queue_with(&[(5, "")]).on_enqueued(&name(), 6, ""), Ok(()));
    }

    #[test]
    fn fair_lock_granted_out_of_order_is_detected() {
        assert!(
            queue_with(&[(5, ""), (6, "")])
                .on_fair_lock_granted(&name(), 6)
                .is_err()
        );
        assert_eq!(
            queue_with(&[(5, ""), (6, "")]).on_fair_lock_granted(&name(), 5),
            Ok(())
        );
    }

    #[test]
    fn two_fair_lock_holders_are_detected() {
        let mut queues = queue_with(&[(5, ""), (6, "")]);
        queues.on_fair_lock_granted(&name(), 5).unwrap();

        assert!(queues.on_fair_lock_granted(&name(), 6).is_err());
        queues.on_waiter_removed(5, 0).unwrap();
        assert_eq!(queues.on_fair_lock_granted(&name(), 6), Ok(()));
    }

    #[test]
    fn lock_queue_served_out_of_order_is_detected() {
        let waiters = [(5, "a"), (6, "b"), (7, "a"), (8, "c")];

        assert!(queue_with(&waiters).on_lock_granted(&name(), 6, 20).is_err());
        let mut queues = queue_with(&waiters);
        assert_eq!(queues.on_lock_granted(&name(), 5, 20), Ok(()));
        assert_eq!(queues.on_waiter_removed(5, 0), Ok(()));
        assert_eq!(
            queues.on_lock_granted(&name(), 7, 20),
            Ok(()),
            "waiters of the same session may be granted together"
        );
        queues.on_waiter_removed(7, 0).unwrap();
        assert!(queues.on_lock_granted(&name(), 8, 21).is_err());
        assert!(
            queues.on_lock_granted(&name(), 5, 22).is_err(),
            "a waiter that has left cannot be granted the lock"
        );
    }

    #[test]
    fn lock_acquired_ahead_of_queue_is_detected() {
        let mut queues = queue_with(&[(5, "a")]);
        assert!(queues.check_queue_empty(&name()).is_err());

        queues.on_waiter_removed(5, 0).unwrap();

        assert_eq!(queues.check_queue_empty(&name()), Ok(()));
    }

    #[test]
    fn early_lease_expiry_is_detected_even_if_renewal_is_acknowledged_later() {
        let remove_at = |removed_at| {
            let mut queues = queue_with(&[(5, "")]);
            queues.on_lease_renewed(5, 1050, 100).unwrap();
            queues.on_waiter_removed(5, removed_at)
        };
        assert!(remove_at(1099).is_err());
        assert_eq!(remove_at(1100), Ok(()));
        let mut late = queue_with(&[(5, "")]);
        late.on_waiter_removed(5, 500).unwrap();
        assert!(late.on_lease_renewed(5, 1050, 100).is_err());

        let mut shortened = queue_with(&[(5, "")]);
        shortened.on_lease_renewed(5, 1050, 100).unwrap();
        shortened.on_lease_abandoned(5);
        assert_eq!(shortened.on_waiter_removed(5, 200), Ok(()));
        let mut released = queue_with(&[(5, "")]);
        released.on_lease_renewed(5, 1050, 100).unwrap();
        released.on_release_requested(5);
        assert_eq!(released.on_waiter_removed(5, 200), Ok(()));
    }

    #[test]
    fn early_key_expiry_is_detected() {
        let expire_at = |now| {
            let mut queues = QueueChecker::default();
            queues.on_ttl_set(&name(), 10, 0);
            queues.on_ttl_set(&name(), 1050, 100);
            queues.on_key_expired(&name(), now)
        };

        assert!(expire_at(1099).is_err(), "the TTL of the later write applies");
        assert_eq!(expire_at(1100), Ok(()));
        assert!(
            QueueChecker::default().on_key_expired(&name(), 9_999).is_err(),
            "a key without a TTL cannot expire"
        );
    }
}
