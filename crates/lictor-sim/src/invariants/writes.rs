//! Checks that each write is applied at most once, and that the result that its client receives agrees with the log.
//!
//! The checker tells writes apart by a number in their value. It does not rely on the servers' write IDs, which are under test.

use std::collections::BTreeMap;

use super::{CheckResult, ensure};

/// The prefix of the keys whose writes are checked.
pub(crate) const NUMBERED_PREFIX: &str = "once/";

/// A write's result, as its client gets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteResult {
    /// The write was applied, and its check-and-set has this result.
    Applied(bool),
    /// An error that means "not applied".
    Refused,
    /// The outcome is unknown.
    Unknown,
}

/// The results of the numbered writes in the log, and the refusals that clients have received.
#[derive(Debug, Default)]
pub struct WriteChecker(BTreeMap<u64, WriteResult>);

impl WriteChecker {
    /// Records that the log has applied a write.
    ///
    /// # Errors
    ///
    /// Returns a violation if it was applied before, or if its client has received a refusal.
    pub fn on_applied(&mut self, write: u64, is_done: bool) -> CheckResult {
        let before = self.0.insert(write, WriteResult::Applied(is_done));
        ensure(before.is_none(), || match before {
            Some(WriteResult::Refused) => format!("write {write} was applied, but its client got a refusal"),
            _ => format!("write {write} was applied twice"),
        })
    }

    /// Records the result that the client of a write has received.
    ///
    /// # Errors
    ///
    /// Returns a violation if the log has another result.
    pub fn on_result(&mut self, write: u64, result: WriteResult) -> CheckResult {
        let actual = self.0.get(&write).copied();
        match (result, actual) {
            (WriteResult::Unknown, _) => Ok(()),
            (WriteResult::Refused, None) => {
                self.0.insert(write, result);
                Ok(())
            }
            (WriteResult::Refused, _) => ensure(false, || {
                format!("write {write} was applied, but its client got a refusal")
            }),
            _ => ensure(actual == Some(result), || {
                format!("the client of write {write} got {result:?}, but the log has {actual:?}")
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_and_wrong_results_are_violations() {
        let mut checker = WriteChecker::default();
        assert!(checker.on_applied(1, true).is_ok());
        assert!(checker.on_result(1, WriteResult::Applied(true)).is_ok());
        assert!(checker.on_result(2, WriteResult::Refused).is_ok());
        assert!(checker.on_result(3, WriteResult::Unknown).is_ok());
        assert!(checker.on_applied(3, false).is_ok());

        assert!(checker.on_result(1, WriteResult::Applied(false)).is_err());
        assert!(checker.on_result(1, WriteResult::Refused).is_err());
        assert!(checker.on_result(4, WriteResult::Applied(true)).is_err());
        assert!(checker.on_applied(1, true).is_err());
        assert!(checker.on_applied(2, true).is_err());
    }
}
