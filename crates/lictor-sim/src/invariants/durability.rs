//! Checks durability: no acknowledged write is lost, and no two servers apply different entries at one index.
//!
//! A write is acknowledged only after a server has applied it, so the checker covers every applied entry. An index
//! and a term identify an entry, which [`super::RaftChecker`] checks.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, Term};
use lictor_raft::LogPosition;

use super::{CheckResult, ensure};

/// The log positions that servers have applied so far.
#[derive(Debug, Default)]
pub struct DurabilityChecker {
    applied: BTreeMap<LogIndex, Term>,
    /// For each term, an index that was committed in that term or earlier.
    committed_by: BTreeMap<Term, LogIndex>,
}

impl DurabilityChecker {
    /// Records that `server`, whose current term is `term`, has applied the log up to `position`.
    ///
    /// # Errors
    ///
    /// Returns a violation if no single log can contain both this position and those applied before.
    pub fn on_applied(&mut self, server: u64, term: Term, position: LogPosition) -> CheckResult {
        let before = self.applied.range(..=position.index).next_back();
        let after = self.applied.range(position.index..).next();
        let conflict = before
            .filter(|(_, other)| **other > position.term)
            .or(after.filter(|(_, other)| **other < position.term));
        let conflict = conflict.map(|(&index, &term)| LogPosition { index, term });
        ensure(conflict.is_none(), || {
            let other = conflict.unwrap_or_default();
            format!("the logs have diverged: server {server} applied {position}, but {other} was applied too")
        })?;
        if after.is_none() {
            self.committed_by.insert(term.max(position.term), position.index);
        }
        self.applied.insert(position.index, position.term);
        Ok(())
    }

    /// Checks the leader of `term`, whose log ends at index `last`. Its first entry must follow every entry that
    /// was applied in an earlier term.
    ///
    /// # Errors
    ///
    /// Returns a violation if the log is too short for that.
    pub fn check_leader(&self, server: u64, term: Term, last: LogIndex) -> CheckResult {
        let applied = self.committed_by.range(..term).map(|(_, index)| *index).max();
        let applied = applied.unwrap_or_default();
        ensure(last > applied, || {
            format!(
                "acknowledged writes were lost: entry {applied} was applied, but server {server} leads term {term} \
                 with a log that ends at index {last}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checker() -> DurabilityChecker {
        let mut checker = DurabilityChecker::default();
        assert_eq!(checker.on_applied(1, Term(2), LogPosition::new(5, 2)), Ok(()));
        assert_eq!(checker.on_applied(1, Term(4), LogPosition::new(9, 3)), Ok(()));
        checker
    }

    #[test]
    fn different_entries_at_one_index_are_detected() {
        let check = |index, term| checker().on_applied(2, Term(5), LogPosition::new(index, term));

        assert!(check(9, 3).is_ok() && check(7, 2).is_ok() && check(10, 5).is_ok());
        assert!(check(9, 2).is_err() && check(9, 5).is_err());
        assert!(check(7, 5).is_err() && check(10, 2).is_err());
    }

    #[test]
    fn leader_without_an_applied_entry_is_detected() {
        assert!(checker().check_leader(2, Term(5), LogIndex(9)).is_err());
        assert_eq!(checker().check_leader(2, Term(5), LogIndex(10)), Ok(()));
        // The leader of an earlier term may not know yet that it was deposed.
        assert_eq!(checker().check_leader(2, Term(3), LogIndex(6)), Ok(()));
    }
}
