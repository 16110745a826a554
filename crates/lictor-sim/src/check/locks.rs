//! Checks sessions and locks from the clients' point of view: a lock has at most one live holder, no lock is
//! acquired during its lock-delay, and no session expires early.
//!
//! Times are true simulation times in milliseconds. Server clocks drift by up to [`DRIFT_PERCENT`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lictor_proto::SessionId;

use super::{Breach, Checked, ensure};

/// Maximum drift of a server's clock, in percent.
pub(super) const DRIFT_PERCENT: u64 = 5;

/// Tracks sessions, lock holders and lock-delays, and checks their invariants.
#[derive(Debug, Default)]
pub struct Locks {
    sessions: BTreeMap<SessionId, Session>,
    holders: BTreeMap<Bytes, BTreeSet<SessionId>>,
    /// The earliest time at which each key's lock-delay may end.
    delays: BTreeMap<Bytes, u64>,
}

#[derive(Debug)]
struct Session {
    ttl_ms: u64,
    /// The time at which the last acknowledged create or renew request was sent.
    sign: u64,
    /// Whether the client has requested that the session be destroyed.
    given_up: bool,
    /// The time at which the session was removed from the state.
    ended: Option<u64>,
}

impl Session {
    /// Returns the time until which the client may rely on the session.
    fn good_until(&self) -> u64 {
        self.sign + at_least(self.ttl_ms)
    }
}

/// Returns the shortest true duration that a fast server clock can measure as `ms`.
pub(super) fn at_least(ms: u64) -> u64 {
    ms * 100 / (100 + DRIFT_PERCENT)
}

impl Locks {
    /// Records that the creation of a session, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session has already expired too early.
    pub fn created(&mut self, id: SessionId, ttl_ms: u64, sent: u64) -> Checked {
        self.sessions.entry(id).or_insert(Session {
            ttl_ms,
            sign: sent,
            given_up: false,
            ended: None,
        });
        self.renewed(id, sent)
    }

    /// Records that a renewal, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session has already expired too early.
    pub fn renewed(&mut self, id: SessionId, sent: u64) -> Checked {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Ok(());
        };
        session.sign = session.sign.max(sent);
        no_early_end(id, session)
    }

    /// Records that the client requested the destruction of its session.
    pub fn given_up(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.given_up = true;
        }
    }

    /// Returns whether the client requested the destruction of its session.
    pub fn is_given_up(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.given_up)
    }

    /// Records that a session was removed from the state.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session expired before its TTL had elapsed.
    pub fn ended(&mut self, id: SessionId, now: u64) -> Checked {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Ok(());
        };
        session.ended.get_or_insert(now);
        no_early_end(id, session)
    }

    /// Records that a lock acquisition was acknowledged to a client.
    ///
    /// # Errors
    ///
    /// Returns a violation if another live session also holds the lock.
    pub fn locked(&mut self, key: &Bytes, id: SessionId, now: u64) -> Checked {
        let good = |id: &SessionId| {
            let session = self.sessions.get(id);
            session.is_some_and(|session| !session.given_up && now < session.good_until())
        };
        let holders = self.holders.entry(key.clone()).or_default();
        if !good(&id) {
            return Ok(());
        }
        holders.insert(id);
        let other = holders.iter().find(|&other| *other != id && good(other));
        ensure(other.is_none(), || {
            format!("lock {key:?} is held by two live sessions: {id} and {other:?}")
        })
    }

    /// Records that a client is releasing a lock.
    pub fn released(&mut self, key: &Bytes, id: SessionId) {
        if let Some(holders) = self.holders.get_mut(key) {
            holders.remove(&id);
        }
    }

    /// Records the lock-delay that starts when a session holding `key` is invalidated.
    pub fn delayed(&mut self, key: &Bytes, delay_ms: u64, now: u64) {
        let end = self.delays.entry(key.clone()).or_default();
        *end = (*end).max(now + at_least(delay_ms));
    }

    /// Checks that a free lock may be acquired at `now`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the key's lock-delay is still in effect.
    pub fn taken(&self, key: &Bytes, now: u64) -> Checked {
        let end = self.delays.get(key).copied().unwrap_or(0);
        ensure(now >= end, || {
            format!(
                "lock {key:?} was acquired {} ms before its lock-delay ended",
                end - now
            )
        })
    }
}

fn no_early_end(id: SessionId, session: &Session) -> Checked {
    match session.ended {
        Some(ended) if !session.given_up && ended < session.good_until() => Err(Breach(format!(
            "session {id} with a TTL of {} ms expired only {} ms after its last renewal",
            session.ttl_ms,
            ended.saturating_sub(session.sign)
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId([1; 16]);
    const TWO: SessionId = SessionId([2; 16]);

    fn two_sessions() -> Locks {
        let mut locks = Locks::default();
        locks.created(ONE, 1000, 0).unwrap();
        locks.created(TWO, 1000, 0).unwrap();
        locks
    }

    #[test]
    fn two_live_holders_are_seen() {
        let key = Bytes::from_static(b"k");
        let mut locks = two_sessions();
        assert_eq!(locks.locked(&key, ONE, 100), Ok(()));

        assert!(locks.locked(&key, TWO, 200).is_err());
    }

    #[test]
    fn a_lock_may_pass_on_when_it_was_given_back_or_its_session_is_over() {
        let key = Bytes::from_static(b"k");
        let mut back = two_sessions();
        back.locked(&key, ONE, 100).unwrap();
        back.released(&key, ONE);
        assert_eq!(back.locked(&key, TWO, 200), Ok(()));

        let mut over = two_sessions();
        over.locked(&key, ONE, 100).unwrap();
        over.renewed(TWO, 900).unwrap();
        assert_eq!(over.locked(&key, TWO, 1000), Ok(()));
    }

    #[test]
    fn an_early_end_is_seen_even_if_the_renewal_is_acknowledged_later() {
        assert!(two_sessions().ended(ONE, 900).is_err());
        assert_eq!(two_sessions().ended(ONE, 1000), Ok(()));

        let mut late = two_sessions();
        late.ended(ONE, 1000).unwrap();
        assert!(late.renewed(ONE, 500).is_err());
    }

    #[test]
    fn an_end_that_was_asked_for_is_never_early() {
        let mut locks = two_sessions();
        locks.given_up(ONE);

        assert_eq!(locks.ended(ONE, 1), Ok(()));
    }

    #[test]
    fn a_lock_inside_a_delay_is_seen() {
        let key = Bytes::from_static(b"k");
        let mut locks = Locks::default();
        locks.delayed(&key, 1050, 100);
        locks.delayed(&key, 10, 200);

        assert!(locks.taken(&key, 1099).is_err());
        assert_eq!(locks.taken(&key, 1100), Ok(()));
    }
}
