//! Checks sessions and locks from the clients' point of view: a lock has at most one live holder, no lock is
//! acquired during its lock-delay, and no session expires early.
//!
//! Times are true simulation times in milliseconds. Server clocks drift by up to [`DRIFT_PERCENT`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lictor_proto::SessionId;

use super::{CheckResult, InvariantViolation, ensure};

/// Maximum drift of a server's clock, in percent.
pub(super) const DRIFT_PERCENT: u64 = 5;

/// Tracks sessions, lock holders and lock-delays, and checks their invariants.
#[derive(Debug, Default)]
pub struct LockChecker {
    sessions: BTreeMap<SessionId, TrackedSession>,
    holders: BTreeMap<Bytes, BTreeSet<SessionId>>,
    /// The earliest time at which each key's lock-delay may end.
    delays: BTreeMap<Bytes, u64>,
}

#[derive(Debug)]
struct TrackedSession {
    ttl_ms: u64,
    /// The time at which the last acknowledged create or renew request was sent.
    renewed_at: u64,
    /// Whether the client has requested that the session be destroyed.
    destroy_requested: bool,
    /// The time at which the session was removed from the replicated state.
    removed_at: Option<u64>,
    /// Whether a restore brought the session back. Its client may then rely on a lock that the restore undid.
    is_restored: bool,
}

impl TrackedSession {
    /// Returns the time until which the client may assume that its session has not expired, allowing for
    /// server clock drift.
    fn valid_until(&self) -> u64 {
        self.renewed_at + min_true_duration(self.ttl_ms)
    }
}

/// Returns the shortest time, on the simulator's drift-free clock, in which the fastest server clock can
/// advance by `ms`.
pub(super) fn min_true_duration(ms: u64) -> u64 {
    ms * 100 / (100 + DRIFT_PERCENT)
}

impl LockChecker {
    /// Records that the creation of a session, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session has already expired too early.
    pub fn on_session_created(&mut self, id: SessionId, ttl_ms: u64, sent: u64) -> CheckResult {
        self.sessions.entry(id).or_insert(TrackedSession {
            ttl_ms,
            renewed_at: sent,
            destroy_requested: false,
            removed_at: None,
            is_restored: false,
        });
        self.on_session_renewed(id, sent)
    }

    /// Records that a renewal, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session has already expired too early.
    pub fn on_session_renewed(&mut self, id: SessionId, sent: u64) -> CheckResult {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Ok(());
        };
        session.renewed_at = session.renewed_at.max(sent);
        check_not_expired_early(id, session)
    }

    /// Records a snapshot restore. It restarts the TTL of each session in the snapshot, and replaces all locks.
    pub(crate) fn on_restore(&mut self, is_restored: impl Fn(SessionId) -> bool, now: u64) {
        self.sessions.retain(|id, _| is_restored(*id));
        for session in self.sessions.values_mut() {
            (session.renewed_at, session.removed_at, session.is_restored) = (now, None, true);
        }
        self.holders.clear();
        self.delays.clear();
    }

    /// Records that the client requested the destruction of its session.
    pub fn on_destroy_requested(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.destroy_requested = true;
        }
    }

    /// Returns whether the client requested the destruction of its session.
    pub fn is_destroy_requested(&self, id: SessionId) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| session.destroy_requested)
    }

    /// Records that a session was removed from the replicated state, by expiry or on request.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session expired before its TTL had elapsed.
    pub fn on_session_removed(&mut self, id: SessionId, now: u64) -> CheckResult {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Ok(());
        };
        session.removed_at.get_or_insert(now);
        check_not_expired_early(id, session)
    }

    /// Records that a lock acquisition was acknowledged to a client.
    ///
    /// # Errors
    ///
    /// Returns a violation if another live session also holds the lock.
    pub fn on_lock_acknowledged(&mut self, key: &Bytes, id: SessionId, now: u64) -> CheckResult {
        let is_live = |id: &SessionId| {
            let session = self.sessions.get(id).filter(|session| !session.is_restored);
            session.is_some_and(|session| !session.destroy_requested && now < session.valid_until())
        };
        let holders = self.holders.entry(key.clone()).or_default();
        if !is_live(&id) {
            return Ok(());
        }
        holders.insert(id);
        let other = holders.iter().find(|&other| *other != id && is_live(other));
        ensure(other.is_none(), || {
            format!("lock {key:?} is held by two live sessions: {id} and {other:?}")
        })
    }

    /// Records that a client is releasing a lock.
    pub fn on_lock_released(&mut self, key: &Bytes, id: SessionId) {
        if let Some(holders) = self.holders.get_mut(key) {
            holders.remove(&id);
        }
    }

    /// Records the lock-delay that starts when a session holding `key` is invalidated.
    pub fn on_lock_delay(&mut self, key: &Bytes, delay_ms: u64, now: u64) {
        let end = self.delays.entry(key.clone()).or_default();
        *end = (*end).max(now + min_true_duration(delay_ms));
    }

    /// Checks that a free lock may be acquired at `now`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the key's lock-delay is still in effect.
    pub fn check_lock_delay(&self, key: &Bytes, now: u64) -> CheckResult {
        let end = self.delays.get(key).copied().unwrap_or(0);
        ensure(now >= end, || {
            format!(
                "lock {key:?} was acquired {} ms before its lock-delay ended",
                end - now
            )
        })
    }
}

fn check_not_expired_early(id: SessionId, session: &TrackedSession) -> CheckResult {
    match session.removed_at {
        Some(removed_at) if !session.destroy_requested && removed_at < session.valid_until() => {
            Err(InvariantViolation(format!(
                "session {id} with a TTL of {} ms expired only {} ms after its last renewal",
                session.ttl_ms,
                removed_at.saturating_sub(session.renewed_at)
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId([1; 16]);
    const TWO: SessionId = SessionId([2; 16]);

    fn two_sessions() -> LockChecker {
        let mut locks = LockChecker::default();
        locks.on_session_created(ONE, 1000, 0).unwrap();
        locks.on_session_created(TWO, 1000, 0).unwrap();
        locks
    }

    #[test]
    fn expiry_soon_after_a_restore_is_detected() {
        let mut locks = two_sessions();
        locks.on_session_removed(ONE, 2000).unwrap();

        locks.on_restore(|id| id == ONE, 3000);

        assert!(locks.on_session_removed(ONE, 3100).is_err());
        assert_eq!(locks.on_session_removed(TWO, 3100), Ok(()));
    }

    #[test]
    fn two_live_holders_are_detected() {
        let key = Bytes::from_static(b"k");
        let mut locks = two_sessions();
        assert_eq!(locks.on_lock_acknowledged(&key, ONE, 100), Ok(()));

        assert!(locks.on_lock_acknowledged(&key, TWO, 200).is_err());
    }

    #[test]
    fn lock_can_change_holder_after_release_or_expiry() {
        let key = Bytes::from_static(b"k");
        let mut released = two_sessions();
        released.on_lock_acknowledged(&key, ONE, 100).unwrap();
        released.on_lock_released(&key, ONE);
        assert_eq!(released.on_lock_acknowledged(&key, TWO, 200), Ok(()));

        let mut expired = two_sessions();
        expired.on_lock_acknowledged(&key, ONE, 100).unwrap();
        expired.on_session_renewed(TWO, 900).unwrap();
        assert_eq!(expired.on_lock_acknowledged(&key, TWO, 1000), Ok(()));
    }

    #[test]
    fn early_expiry_is_detected_even_if_renewal_is_acknowledged_later() {
        assert!(two_sessions().on_session_removed(ONE, 900).is_err());
        assert_eq!(two_sessions().on_session_removed(ONE, 1000), Ok(()));

        let mut late = two_sessions();
        late.on_session_removed(ONE, 1000).unwrap();
        assert!(late.on_session_renewed(ONE, 500).is_err());
    }

    #[test]
    fn requested_destroy_is_never_early() {
        let mut locks = two_sessions();
        locks.on_destroy_requested(ONE);

        assert_eq!(locks.on_session_removed(ONE, 1), Ok(()));
    }

    #[test]
    fn lock_during_lock_delay_is_detected() {
        let key = Bytes::from_static(b"k");
        let mut locks = LockChecker::default();
        locks.on_lock_delay(&key, 1050, 100);
        locks.on_lock_delay(&key, 10, 200);

        assert!(locks.check_lock_delay(&key, 1099).is_err());
        assert_eq!(locks.check_lock_delay(&key, 1100), Ok(()));
    }
}
