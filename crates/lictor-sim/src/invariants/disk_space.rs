//! Checks the guarantees about disk space: a server's files fit its disk, a small state never blocks writes,
//! essential requests succeed on nearly full disks, and freeing space or deleting data ends that condition.

use super::{CheckResult, InvariantViolation, ensure};

/// Time within which the expected requests must succeed, in microseconds. It allows for several elections.
const TIMEOUT: u64 = 15_000_000;

/// A kind of request whose availability is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    Read,
    Renew,
    Release,
    DestroySession,
    Delete,
    Put,
}

/// Checks that a server's Raft log and checkpoint fit its disk. A real server exits if a log write fails.
pub(crate) fn check_disk_fits(server: u64, used: u64, capacity: u64) -> CheckResult {
    ensure(used <= capacity, || {
        format!("server {server} stores {used} bytes on a disk of {capacity} bytes")
    })
}

/// Checks that certain requests succeed before a deadline, while no other fault is active.
#[derive(Debug, Default)]
pub(crate) struct DiskChecker {
    /// The requests that have not succeeded yet, in the order in which they are tried.
    expected: Vec<Probe>,
    since: u64,
    /// Describes the state of the disks, for the violation.
    condition: &'static str,
}

impl DiskChecker {
    /// Requires that each of `probes` succeeds in a request that is sent at or after `now`.
    pub(crate) fn expect(&mut self, probes: &[Probe], condition: &'static str, now: u64) {
        *self = Self {
            expected: probes.to_vec(),
            since: now,
            condition,
        };
    }

    pub(crate) fn on_success(&mut self, probe: Probe, sent_at: u64) {
        if sent_at >= self.since {
            self.expected.retain(|expected| *expected != probe);
        }
    }

    /// Returns the request to try next, or `None` if all have succeeded.
    pub(crate) fn next(&self, now: u64) -> Result<Option<Probe>, InvariantViolation> {
        ensure(self.expected.is_empty() || now < self.since + TIMEOUT, || {
            format!("requests {:?} keep failing {}", self.expected, self.condition)
        })?;
        Ok(self.expected.first().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_that_succeeded_only_before_the_fault_is_a_violation() {
        let mut checker = DiskChecker::default();
        checker.expect(&[Probe::Read, Probe::Delete], "on full disks", 100);

        checker.on_success(Probe::Read, 100);
        checker.on_success(Probe::Delete, 99);

        assert_eq!(checker.next(200), Ok(Some(Probe::Delete)));
        assert!(checker.next(100 + TIMEOUT).is_err());
        checker.on_success(Probe::Delete, 300);
        assert_eq!(checker.next(100 + TIMEOUT), Ok(None));
    }

    #[test]
    fn files_larger_than_the_disk_are_a_violation() {
        assert!(check_disk_fits(1, 100, 100).is_ok());
        assert!(check_disk_fits(1, 101, 100).is_err());
    }
}
