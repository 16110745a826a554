//! Checks that renewed sessions stay alive, and that sessions, lock-delays and key TTLs end on time.
//!
//! Times are true simulation times in milliseconds. Server clocks drift by up to [`DRIFT_PERCENT`].

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::SessionId;

use super::locks::{DRIFT_PERCENT, min_true_duration};
use super::{CheckResult, ensure};

/// Allowance for clocks that are read in whole milliseconds.
const ROUNDING_MS: u64 = 2;
/// Time that a healthy leader may take to remove an expired item. It covers the retry of a lost proposal, and a
/// lock-delay that an overlapping one has extended.
const EXPIRY_SLACK_MS: u64 = 3_000;

/// Checks that a session does not expire while its client renews it in time.
///
/// A renewal counts if it was acknowledged, and also if it merely reached a leader with a valid lease in time.
/// A leader that delays renewals therefore fails the check.
#[derive(Debug, Default)]
pub struct RenewalChecker(BTreeMap<SessionId, RenewedSession>);

#[derive(Debug)]
struct RenewedSession {
    /// The shortest true time for which a renewal keeps the session alive.
    lifetime_ms: u64,
    renewed_at: u64,
    removed_at: Option<u64>,
}

impl RenewalChecker {
    /// Starts tracking a session that is requested at `now`, and that expires `lifetime_ms` after a renewal.
    pub fn on_create_requested(&mut self, id: SessionId, lifetime_ms: u64, now: u64) {
        let session = RenewedSession {
            lifetime_ms: min_true_duration(lifetime_ms).saturating_sub(ROUNDING_MS),
            renewed_at: now,
            removed_at: None,
        };
        self.0.insert(id, session);
    }

    /// Returns the time before which the session must not expire, or 0 if it is not tracked.
    pub fn valid_until(&self, id: SessionId) -> u64 {
        self.0
            .get(&id)
            .map_or(0, |session| session.renewed_at + session.lifetime_ms)
    }

    /// Records that a renewal reached a leader that has a valid lease and has applied the session.
    pub fn on_renewal_at_leader(&mut self, id: SessionId, now: u64) {
        let is_in_time = now < self.valid_until(id);
        if let Some(session) = self.0.get_mut(&id).filter(|_| is_in_time) {
            session.renewed_at = now;
        }
    }

    /// Records that a renewal, requested at `sent`, was acknowledged.
    ///
    /// # Errors
    ///
    /// Returns a violation if the session has expired although this renewal covers it.
    pub fn on_renewal_acknowledged(&mut self, id: SessionId, sent: u64) -> CheckResult {
        if let Some(session) = self.0.get_mut(&id) {
            session.renewed_at = session.renewed_at.max(sent);
        }
        self.check(id)
    }

    /// Records that a session was removed from the replicated state.
    ///
    /// # Errors
    ///
    /// Returns a violation if a renewal still covers the session.
    pub fn on_session_removed(&mut self, id: SessionId, now: u64) -> CheckResult {
        if let Some(session) = self.0.get_mut(&id) {
            session.removed_at.get_or_insert(now);
        }
        self.check(id)
    }

    /// Forgets all sessions, because a snapshot restore may remove or revive any of them.
    pub fn on_restore(&mut self) {
        self.0.clear();
    }

    fn check(&self, id: SessionId) -> CheckResult {
        let removed_at = self.0.get(&id).and_then(|session| session.removed_at);
        let (removed_at, valid_until) = (removed_at.unwrap_or(u64::MAX), self.valid_until(id));
        ensure(removed_at >= valid_until, || {
            format!("session {id} expired at {removed_at} ms, although it was renewed until {valid_until} ms")
        })
    }
}

/// The kinds of timers that [`ExpiryChecker`] checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// A session that is never renewed. A new leader restarts its timer.
    Session,
    /// A lock-delay.
    LockDelay,
    /// A key's TTL.
    KeyTtl,
}

/// A row in a server's state that the leader must remove after a fixed time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timer {
    /// The kind of the row.
    pub kind: TimerKind,
    /// The key or session ID.
    pub name: Bytes,
    /// The index of the write that started the timer.
    pub index: u64,
    /// The duration of the timer.
    pub duration_ms: u64,
}

/// Checks that a healthy leader ends each timer on time. Lock-delays and key TTLs count from when that server
/// applied them, even if it was a follower then.
#[derive(Debug, Default)]
pub struct ExpiryChecker(BTreeMap<u64, ServerTimers>);

#[derive(Debug, Default)]
struct ServerTimers {
    generation: (u64, u64),
    /// The time at which each timer was first seen in the server's state.
    seen_at: BTreeMap<Timer, u64>,
}

impl ExpiryChecker {
    /// Records the timers that are in a server's state at `now`. `generation` must change whenever the server
    /// restarts or replaces its state, because it then restarts all timers.
    pub fn observe(
        &mut self,
        server: u64,
        generation: (u64, u64),
        timers: impl Iterator<Item = Timer>,
        now: u64,
    ) {
        let old = self.0.remove(&server).filter(|old| old.generation == generation);
        let old = old.unwrap_or_default().seen_at;
        let seen_at = timers.map(|timer| {
            let at = old.get(&timer).copied().unwrap_or(now);
            (timer, at)
        });
        let seen_at = seen_at.collect();
        self.0.insert(server, ServerTimers { generation, seen_at });
    }

    /// Checks the timers of a server that has led a healthy cluster since `healthy_since`.
    ///
    /// # Errors
    ///
    /// Returns a violation if a timer is overdue.
    pub fn check_leader(&self, leader: u64, healthy_since: u64, now: u64) -> CheckResult {
        let mut timers = self.0.get(&leader).into_iter().flat_map(|timers| &timers.seen_at);
        timers.try_for_each(|(timer, &seen_at)| {
            let started_at = match timer.kind {
                TimerKind::Session => seen_at.max(healthy_since),
                TimerKind::LockDelay | TimerKind::KeyTtl => seen_at,
            };
            let deadline = started_at + timer.duration_ms * 100 / (100 - DRIFT_PERCENT);
            ensure(now <= deadline.max(healthy_since) + EXPIRY_SLACK_MS, || {
                format!(
                    "{timer:?} is overdue: leader {leader} applied it by {seen_at} ms and has been healthy \
                     since {healthy_since} ms"
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SessionId = SessionId([1; 16]);

    fn renewed_at_leader(at: u64) -> RenewalChecker {
        let mut checker = RenewalChecker::default();
        checker.on_create_requested(ID, 1_050, 0);
        checker.on_renewal_at_leader(ID, at);
        checker
    }

    #[test]
    fn expiry_despite_an_unacknowledged_timely_renewal_is_detected() {
        assert!(renewed_at_leader(900).on_session_removed(ID, 1_500).is_err());
        assert_eq!(renewed_at_leader(900).on_session_removed(ID, 1_900), Ok(()));
    }

    #[test]
    fn late_renewal_counts_only_if_it_is_acknowledged() {
        let mut checker = renewed_at_leader(1_100);

        assert_eq!(checker.on_session_removed(ID, 1_500), Ok(()));
        assert!(checker.on_renewal_acknowledged(ID, 1_100).is_err());
    }

    /// Checks a timer of 9.5 s that a server saw at time 0 and again at 8 s, when it became the leader.
    fn check_at(kind: TimerKind, generation: u64, now: u64) -> CheckResult {
        let timer = Timer {
            kind,
            name: Bytes::new(),
            index: 1,
            duration_ms: 9_500,
        };
        let mut checker = ExpiryChecker::default();
        checker.observe(1, (0, 0), [timer.clone()].into_iter(), 0);
        checker.observe(1, (generation, 0), [timer].into_iter(), 8_000);
        checker.check_leader(1, 8_000, now)
    }

    #[test]
    fn key_timer_that_restarts_at_failover_is_detected() {
        for kind in [TimerKind::LockDelay, TimerKind::KeyTtl] {
            assert_eq!(check_at(kind, 0, 13_000), Ok(()));
            assert!(check_at(kind, 0, 13_001).is_err());
            assert_eq!(
                check_at(kind, 1, 21_000),
                Ok(()),
                "a restarted server counts in full"
            );
        }
    }

    #[test]
    fn session_that_outlives_its_restarted_ttl_is_detected() {
        assert_eq!(check_at(TimerKind::Session, 0, 21_000), Ok(()));
        assert!(check_at(TimerKind::Session, 0, 21_001).is_err());
    }
}
