//! Checks fair locks (etcd-style FIFO locks with a TTL), lock queues (sessions waiting for a KV lock) and key
//! TTLs. Waiters must be served in order, a fair lock must have one holder, a session must keep its position
//! while it has a waiter, and a key must not expire early.
//!
//! Times are in milliseconds on the simulator's drift-free clock. Server clocks drift by up to
//! [`DRIFT_PERCENT`](super::locks::DRIFT_PERCENT).

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_state::State;

use super::fair_lock_leases::FairLeaseChecker;
use super::locks::min_true_duration;
use super::{CheckResult, InvariantViolation, ensure};

/// Tracks the queues of lock waiters and the keys with a TTL, and checks their invariants. A waiter is
/// identified by the Raft log index at which it was enqueued.
#[derive(Debug, Default)]
pub struct QueueChecker {
    /// For each lock name, its waiters by the Raft log index at which they were enqueued. The holder of a
    /// fair lock (etcd-style FIFO lock) stays in this map too.
    waiters: BTreeMap<Bytes, BTreeMap<u64, TrackedWaiter>>,
    pub(crate) leases: FairLeaseChecker,
    /// For each key with a TTL, the time at which the TTL was set and its duration.
    ttls: BTreeMap<Bytes, (u64, u64)>,
}

#[derive(Debug)]
struct TrackedWaiter {
    /// The session that waits for a KV lock. Empty for a fair lock (etcd-style FIFO lock), which uses no
    /// session.
    session: String,
    /// The index since which the session has had a waiter in this queue without interruption.
    waiting_since: u64,
    is_holder: bool,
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
        let earlier = queue
            .values()
            .find(|entry| !session.is_empty() && entry.session == session);
        let entry = TrackedWaiter {
            session: session.to_owned(),
            waiting_since: earlier.map_or(waiter, |entry| entry.waiting_since),
            is_holder: false,
        };
        queue.insert(waiter, entry);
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

    /// Records that a key's lock was granted to a waiter.
    ///
    /// # Errors
    ///
    /// Returns a violation unless the waiter's session has waited longest.
    pub fn on_lock_granted(&mut self, name: &Bytes, waiter: u64) -> CheckResult {
        let queue = self.waiters.entry(name.clone()).or_default();
        let first = queue.values().map(|entry| entry.waiting_since).min();
        let Some(since) = queue.get(&waiter).map(|entry| entry.waiting_since) else {
            return Err(InvariantViolation(format!(
                "lock {name:?} was granted to waiter {waiter}, which is not in its queue"
            )));
        };
        ensure(first == Some(since), || {
            format!(
                "lock {name:?} was granted to a session that has waited since index {since}, ahead of one \
                 that has waited since {first:?}"
            )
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
    pub fn on_waiter_removed(&mut self, waiter: u64) {
        for queue in self.waiters.values_mut() {
            queue.remove(&waiter);
        }
    }

    /// Replaces the tracked queues and key TTLs with those of `state`, which a snapshot restore has produced.
    pub(crate) fn on_restore(&mut self, state: &State) -> CheckResult {
        self.leases.on_restore(state.meta().restored_index);
        self.waiters.clear();
        for entry in state.fair_lock_entries() {
            self.on_enqueued(&entry.name, entry.index, "")?;
        }
        // An expiry that was proposed before the restore may apply to a restored key at any time.
        self.ttls = state.kv_ttls().map(|row| (row.key.clone(), (0, 0))).collect();
        Ok(())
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
        queues.on_waiter_removed(5);
        assert_eq!(queues.on_fair_lock_granted(&name(), 6), Ok(()));
    }

    #[test]
    fn lock_queue_served_out_of_order_is_detected() {
        let waiters = [(5, "a"), (6, "b"), (7, "a"), (8, "c")];

        assert!(queue_with(&waiters).on_lock_granted(&name(), 6).is_err());
        let mut queues = queue_with(&waiters);
        assert_eq!(queues.on_lock_granted(&name(), 5), Ok(()));
        queues.on_waiter_removed(5);
        assert_eq!(
            queues.on_lock_granted(&name(), 7),
            Ok(()),
            "waiters of the same session may be granted together"
        );
        queues.on_waiter_removed(7);
        assert!(queues.on_lock_granted(&name(), 8).is_err());
        assert!(
            queues.on_lock_granted(&name(), 5).is_err(),
            "a waiter that has left cannot be granted the lock"
        );
    }

    #[test]
    fn lock_acquired_ahead_of_queue_is_detected() {
        let mut queues = queue_with(&[(5, "a")]);
        assert!(queues.check_queue_empty(&name()).is_err());

        queues.on_waiter_removed(5);

        assert_eq!(queues.check_queue_empty(&name()), Ok(()));
    }

    #[test]
    fn lost_position_of_a_retrying_session_is_detected() {
        let mut queues = queue_with(&[(5, "a"), (6, "b"), (7, "a")]);

        queues.on_waiter_removed(5);

        assert!(queues.on_lock_granted(&name(), 6).is_err());
        assert_eq!(queues.on_lock_granted(&name(), 7), Ok(()));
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
