//! Checks fair locks, lock queues and key TTLs: waiters are served in order, a fair lock has one holder, and
//! no lease or key expires early.
//!
//! Times are true simulation times in milliseconds. Server clocks drift by up to
//! [`DRIFT_PERCENT`](super::locks::DRIFT_PERCENT).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::locks::at_least;
use super::{Breach, Checked, ensure};

/// Tracks queues and keys with a TTL, and checks their invariants. A waiter is identified by the log index at
/// which it was enqueued.
#[derive(Debug, Default)]
pub struct Queues {
    /// The waiters of each queue by index, including the holders of fair locks.
    standing: BTreeMap<Bytes, BTreeMap<u64, Place>>,
    /// The leases that clients rely on, by waiter index.
    leases: BTreeMap<u64, Lease>,
    /// For each lock queue, the log index of the last grant and the session that received it.
    last: BTreeMap<Bytes, (u64, String)>,
    /// For each key with a TTL, the time at which the TTL was set and its duration.
    ttls: BTreeMap<Bytes, (u64, u64)>,
}

#[derive(Debug)]
struct Place {
    /// The session that waits for the lock. Empty for a fair lock.
    session: String,
    holds: bool,
}

#[derive(Debug, Default)]
struct Lease {
    good_until: u64,
    /// Whether the client has requested a release.
    is_given_up: bool,
    /// The time at which the waiter left its queue.
    gone: Option<u64>,
}

impl Queues {
    /// Records that a waiter joined a queue. `session` is the waiting session in a lock queue.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter's index is not above those of all existing waiters.
    pub fn entered(&mut self, name: &Bytes, place: u64, session: &str) -> Checked {
        let line = self.standing.entry(name.clone()).or_default();
        let last = line.last_key_value().map(|(place, _)| *place);
        let (session, holds) = (session.to_owned(), false);
        line.insert(place, Place { session, holds });
        ensure(last.is_none_or(|last| last < place), || {
            format!("waiter {place} joined queue {name:?} ahead of waiter {last:?}")
        })
    }

    /// Returns whether `waiter` is in the queue `name`.
    pub fn stands(&self, name: &Bytes, place: u64) -> bool {
        self.standing
            .get(name)
            .is_some_and(|line| line.contains_key(&place))
    }

    /// Returns the name of the queue that contains `waiter`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not in any queue.
    pub fn name_of(&self, place: u64) -> Result<Bytes, Breach> {
        let line = self.standing.iter().find(|(_, line)| line.contains_key(&place));
        line.map(|(name, _)| name.clone())
            .ok_or_else(|| Breach(format!("waiter {place} is not in any queue")))
    }

    /// Records that a waiter was granted a fair lock.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not first in the queue or the lock has another holder.
    pub fn holds(&mut self, name: &Bytes, place: u64) -> Checked {
        let line = self.standing.entry(name.clone()).or_default();
        let first = line.first_key_value().map(|(first, _)| *first);
        let was_first = first == Some(place);
        if let Some(entry) = line.get_mut(&place) {
            entry.holds = true;
        }
        let holders = line.values().filter(|entry| entry.holds).count();
        ensure(was_first && holders == 1, || {
            format!(
                "fair lock {name:?} was granted to waiter {place}, but the first waiter is {first:?} and \
             there are {holders} holders"
            )
        })
    }

    /// Records that the log entry at `index` granted a key's lock to a waiter.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter is not first in the queue, unless the same entry just granted the
    /// lock to the same session.
    pub fn granted(&mut self, name: &Bytes, place: u64, index: u64) -> Checked {
        let line = self.standing.entry(name.clone()).or_default();
        let first = line.first_key_value().map(|(first, _)| *first);
        let Some(session) = line.get(&place).map(|entry| entry.session.clone()) else {
            return Err(Breach(format!(
                "lock {name:?} was granted to waiter {place}, which is not in its queue"
            )));
        };
        let now = (index, session);
        let is_same = self.last.get(name) == Some(&now);
        self.last.insert(name.clone(), now);
        ensure(first == Some(place) || is_same, || {
            format!("lock {name:?} was granted to waiter {place} ahead of waiter {first:?}")
        })
    }

    /// Checks that a free lock may be acquired without queueing.
    ///
    /// # Errors
    ///
    /// Returns a violation if the lock's queue has waiters.
    pub fn taken_past(&self, name: &Bytes) -> Checked {
        let line = self.standing.get(name).filter(|line| !line.is_empty());
        ensure(line.is_none(), || {
            format!("lock {name:?} was acquired ahead of its queued waiters {line:?}")
        })
    }

    /// Records that a waiter left its queue.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter's lease is still valid.
    pub fn gone(&mut self, place: u64, now: u64) -> Checked {
        for line in self.standing.values_mut() {
            line.remove(&place);
        }
        let lease = self.leases.entry(place).or_default();
        lease.gone.get_or_insert(now);
        lease.check(place)
    }

    /// Records that a renewal for `ttl_ms`, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the waiter has already been removed too early.
    pub fn renewed(&mut self, place: u64, ttl_ms: u64, sent: u64) -> Checked {
        let lease = self.leases.entry(place).or_default();
        lease.good_until = lease.good_until.max(sent + at_least(ttl_ms));
        lease.check(place)
    }

    /// Records that the client no longer relies on its earlier renewals.
    pub fn forgotten(&mut self, place: u64) {
        self.leases.entry(place).or_default().good_until = 0;
    }

    /// Records that the client requested a release.
    pub fn given_up(&mut self, place: u64) {
        self.leases.entry(place).or_default().is_given_up = true;
    }

    /// Records that a key was written with a TTL.
    pub fn ttl_set(&mut self, key: &Bytes, ttl_ms: u64, now: u64) {
        self.ttls.insert(key.clone(), (now, ttl_ms));
    }

    /// Records that a key was deleted by TTL expiry.
    ///
    /// # Errors
    ///
    /// Returns a violation if the key has no TTL or the TTL has not elapsed.
    pub fn ttl_over(&mut self, key: &Bytes, now: u64) -> Checked {
        let set = self.ttls.remove(key);
        let early = set.is_none_or(|(set, ttl_ms)| now < set + at_least(ttl_ms));
        ensure(!early, || {
            format!("key {key:?} expired early at {now} ms; its TTL as (set at, duration) is {set:?}")
        })
    }
}

impl Lease {
    fn check(&self, place: u64) -> Checked {
        match self.gone {
            Some(gone) if !self.is_given_up && gone < self.good_until => Err(Breach(format!(
                "waiter {place} was removed at {gone} ms, but its lease is valid until {} ms",
                self.good_until
            ))),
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

    fn line(places: &[(u64, &str)]) -> Queues {
        let mut queues = Queues::default();
        for (place, session) in places {
            queues.entered(&name(), *place, session).unwrap();
        }
        queues
    }

    #[test]
    fn whoever_comes_before_another_is_seen() {
        assert!(line(&[(5, "")]).entered(&name(), 4, "").is_err());
        assert_eq!(line(&[(5, "")]).entered(&name(), 6, ""), Ok(()));
    }

    #[test]
    fn a_fair_lock_that_passes_somebody_over_is_seen() {
        assert!(line(&[(5, ""), (6, "")]).holds(&name(), 6).is_err());
        assert_eq!(line(&[(5, ""), (6, "")]).holds(&name(), 5), Ok(()));
    }

    #[test]
    fn two_holders_of_a_fair_lock_are_seen() {
        let mut queues = line(&[(5, ""), (6, "")]);
        queues.holds(&name(), 5).unwrap();

        assert!(queues.holds(&name(), 6).is_err());
        queues.gone(5, 0).unwrap();
        assert_eq!(queues.holds(&name(), 6), Ok(()));
    }

    #[test]
    fn a_line_that_is_not_served_in_order_is_seen() {
        let places = [(5, "a"), (6, "b"), (7, "a"), (8, "c")];

        assert!(line(&places).granted(&name(), 6, 20).is_err());
        let mut queues = line(&places);
        assert_eq!(queues.granted(&name(), 5, 20), Ok(()));
        assert_eq!(queues.gone(5, 0), Ok(()));
        assert_eq!(
            queues.granted(&name(), 7, 20),
            Ok(()),
            "waiters of the same session may be granted together"
        );
        queues.gone(7, 0).unwrap();
        assert!(queues.granted(&name(), 8, 21).is_err());
        assert!(
            queues.granted(&name(), 5, 22).is_err(),
            "a waiter that has left cannot be granted the lock"
        );
    }

    #[test]
    fn a_lock_that_was_taken_past_the_line_is_seen() {
        let mut queues = line(&[(5, "a")]);
        assert!(queues.taken_past(&name()).is_err());

        queues.gone(5, 0).unwrap();

        assert_eq!(queues.taken_past(&name()), Ok(()));
    }

    #[test]
    fn an_entry_that_lapses_early_is_seen_even_if_its_renewal_is_acknowledged_later() {
        let lapsed = |gone| {
            let mut queues = line(&[(5, "")]);
            queues.renewed(5, 1050, 100).unwrap();
            queues.gone(5, gone)
        };
        assert!(lapsed(1099).is_err());
        assert_eq!(lapsed(1100), Ok(()));
        let mut late = line(&[(5, "")]);
        late.gone(5, 500).unwrap();
        assert!(late.renewed(5, 1050, 100).is_err());

        let mut shortened = line(&[(5, "")]);
        shortened.renewed(5, 1050, 100).unwrap();
        shortened.forgotten(5);
        assert_eq!(shortened.gone(5, 200), Ok(()));
        let mut released = line(&[(5, "")]);
        released.renewed(5, 1050, 100).unwrap();
        released.given_up(5);
        assert_eq!(released.gone(5, 200), Ok(()));
    }

    #[test]
    fn a_key_that_goes_before_its_ttl_is_seen() {
        let gone = |now| {
            let mut queues = Queues::default();
            queues.ttl_set(&name(), 10, 0);
            queues.ttl_set(&name(), 1050, 100);
            queues.ttl_over(&name(), now)
        };

        assert!(gone(1099).is_err(), "the TTL of the later write applies");
        assert_eq!(gone(1100), Ok(()));
        assert!(
            Queues::default().ttl_over(&name(), 9_999).is_err(),
            "a key without a TTL cannot expire"
        );
    }
}
