//! Checks the promises that hold while at most one server is faulty: no request fails elsewhere, and timers end on time.
//!
//! Times are true simulation times in milliseconds.

use std::collections::BTreeMap;

use super::locks::DRIFT_PERCENT;
use super::{CheckResult, Timer, TimerKind, ensure};

/// Time that a healthy leader may take to remove an expired item.
const EXPIRY_SLACK_MS: u64 = 1_000;

/// The most that an election may add to a session's lifetime, beyond its own duration.
const ELECTION_SLACK_MS: u64 = 700;

/// The most that a restart may add to a key's TTL, beyond its downtime.
const RESTART_SLACK_MS: u64 = 3_000;

/// The maximum duration of a fault. A faulty server may apply an entry that much later, and so start its timer that much later.
pub(crate) const FAULT_MAX_MS: u64 = 3_000;

/// Checks that a request fails only if its own server was faulty.
#[derive(Debug, Default)]
pub struct AvailabilityChecker {
    /// The time at which each server was last faulty.
    faulty_at: BTreeMap<u64, u64>,
}

impl AvailabilityChecker {
    /// Records that `server` is faulty at `now`, or has not caught up after a fault.
    pub fn on_faulty(&mut self, server: u64, now: u64) {
        self.faulty_at.insert(server, now);
    }

    /// Checks the failure of a request that was sent at `sent` to `server`, or to a client agent if that is `None`.
    ///
    /// # Errors
    ///
    /// Returns a violation unless that server has been faulty since.
    pub fn on_failure(&self, server: Option<u64>, sent: u64, error: &str) -> CheckResult {
        let faulty_at = server.and_then(|server| self.faulty_at.get(&server));
        ensure(faulty_at.is_some_and(|at| *at >= sent), || {
            let member = server.map_or_else(|| "a client agent".to_owned(), |id| format!("server {id}"));
            format!(
                "a request that was sent at {sent} ms failed at {member}, although that member was healthy: {error}"
            )
        })
    }
}

/// Checks that elections and restarts do not start timers again.
#[derive(Debug, Default)]
pub struct ElapsedChecker(BTreeMap<Timer, Elapsed>);

#[derive(Debug, Default)]
struct Elapsed {
    /// The time for which the timer should have been running.
    counted_ms: u64,
    /// The time by which the timer may be late because of elections and stalls.
    excused_ms: u64,
    /// For each server, the time by which the timer may be late there because that server has restarted.
    excused_by_server: BTreeMap<u64, u64>,
}

impl ElapsedChecker {
    /// Records the timers in the replicated state, `step_ms` after the previous call. Time without a leader does not count
    /// against a session. `faulty` is the server that may not have applied the new timers, and whether it is the leader.
    pub fn observe(
        &mut self,
        timers: impl Iterator<Item = Timer>,
        step_ms: u64,
        has_leader: bool,
        faulty: Option<(u64, bool)>,
    ) {
        let mut old = std::mem::take(&mut self.0);
        for timer in timers {
            let counts = has_leader || timer.kind != TimerKind::Session;
            let elapsed = old.remove(&timer).map(|elapsed| Elapsed {
                counted_ms: elapsed.counted_ms + if counts { step_ms } else { 0 },
                ..elapsed
            });
            let new = || match faulty {
                Some((_, true)) => Elapsed {
                    excused_ms: FAULT_MAX_MS,
                    ..Elapsed::default()
                },
                Some((server, false)) if timer.kind != TimerKind::Session => Elapsed {
                    excused_by_server: [(server, FAULT_MAX_MS)].into(),
                    ..Elapsed::default()
                },
                _ => Elapsed::default(),
            };
            let elapsed = elapsed.unwrap_or_else(new);
            self.0.insert(timer, elapsed);
        }
    }

    /// Records an election. If the previous leader has crashed, sessions start again in full.
    pub fn on_election(&mut self, has_leader_crashed: bool) {
        for (_, elapsed) in self
            .0
            .iter_mut()
            .filter(|(timer, _)| timer.kind == TimerKind::Session)
        {
            elapsed.excused_ms += ELECTION_SLACK_MS;
            if has_leader_crashed {
                *elapsed = Elapsed::default();
            }
        }
    }

    /// Records a stall of an apply stage, during which the cluster clock may lose time.
    pub fn on_apply_stall(&mut self, duration_ms: u64) {
        for elapsed in self.0.values_mut() {
            elapsed.excused_ms += duration_ms;
        }
    }

    /// Records that a server is down for `downtime_ms`.
    pub fn on_restart(&mut self, server: u64, downtime_ms: u64) {
        for (_, elapsed) in self
            .0
            .iter_mut()
            .filter(|(timer, _)| timer.kind != TimerKind::Session)
        {
            *elapsed.excused_by_server.entry(server).or_default() += downtime_ms + RESTART_SLACK_MS;
        }
    }

    /// Checks the timers while all servers are healthy.
    pub fn check(&self, leader: u64) -> CheckResult {
        self.0.iter().try_for_each(|(timer, elapsed)| {
            let excused_ms = elapsed.excused_ms + elapsed.excused_by_server.get(&leader).unwrap_or(&0);
            let limit_ms = timer.duration_ms * 100 / (100 - DRIFT_PERCENT) + excused_ms + EXPIRY_SLACK_MS;
            ensure(elapsed.counted_ms <= limit_ms, || {
                format!("{timer:?} expires late on leader {leader}: {elapsed:?}")
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_faulty_server_may_fail_requests() {
        let mut checker = AvailabilityChecker::default();
        checker.on_faulty(1, 500);

        assert!(checker.on_failure(Some(1), 400, "").is_ok());
        assert!(checker.on_failure(Some(1), 600, "").is_err());
        assert!(checker.on_failure(Some(2), 400, "").is_err());
        assert!(checker.on_failure(None, 400, "").is_err());
    }

    /// Returns whether a timer of 10 s is late after 13 s with a leader, which `event` interrupts after 8 s.
    fn is_late(kind: TimerKind, event: fn(&mut ElapsedChecker)) -> bool {
        let timer = || {
            std::iter::once(Timer {
                kind,
                name: "a".into(),
                index: 1,
                duration_ms: 10_000,
            })
        };
        let mut checker = ElapsedChecker::default();
        checker.observe(timer(), 0, true, None);
        checker.observe(timer(), 8_000, true, None);
        event(&mut checker);
        checker.observe(timer(), 5_000, true, None);
        checker.check(1).is_err()
    }

    #[test]
    fn only_a_crash_excuses_a_late_timer() {
        assert!(is_late(TimerKind::Session, |checker| checker.on_election(false)));
        assert!(!is_late(TimerKind::Session, |checker| checker.on_election(true)));
        assert!(is_late(TimerKind::KeyTtl, |checker| checker.on_election(true)));
        assert!(is_late(TimerKind::KeyTtl, |checker| checker.on_restart(2, 100)));
        assert!(!is_late(TimerKind::KeyTtl, |checker| checker.on_restart(1, 100)));
    }
}
