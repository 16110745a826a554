//! Checks Raft's invariants: election safety, log matching, and exclusive leader leases.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, Term};

use super::{CheckResult, InvariantViolation, ensure};

/// The leaders and log entries observed on all servers so far.
#[derive(Debug, Default)]
pub struct RaftChecker {
    leaders: BTreeMap<Term, u64>,
    /// For each (index, term): the entry's checksum and, if known, the term of the preceding entry.
    entries: BTreeMap<(LogIndex, Term), (u32, Option<Term>)>,
}

impl RaftChecker {
    /// Checks election safety. Returns whether this is the first time that a leader is seen in `term`.
    ///
    /// # Errors
    ///
    /// Returns a violation if another server was the leader in the same term.
    pub fn check_leader(&mut self, member: u64, term: Term) -> Result<bool, InvariantViolation> {
        let Some(&first) = self.leaders.get(&term) else {
            self.leaders.insert(term, member);
            return Ok(true);
        };
        ensure(first == member, || {
            format!("two leaders in term {term}: servers {first} and {member}")
        })?;
        Ok(false)
    }

    /// Checks log matching: entries with the same index and term are identical, and their preceding entries
    /// have the same term.
    ///
    /// # Errors
    ///
    /// Returns a violation if the entry conflicts with one seen in another log.
    pub fn check_append(
        &mut self,
        member: u64,
        at: (LogIndex, Term),
        checksum: u32,
        previous_term: Option<Term>,
    ) -> CheckResult {
        let known = self.entries.entry(at).or_insert((checksum, previous_term));
        ensure(known.0 == checksum, || {
            format!(
                "entry {} of term {} on server {member} differs from the same entry in another log",
                at.0, at.1
            )
        })?;
        if let (Some(known), Some(previous_term)) = (known.1, previous_term)
            && known != previous_term
        {
            let (index, term) = at;
            return Err(InvariantViolation(format!(
                "entry {index} of term {term} follows term {previous_term} on server {member}, but \
                 term {known} in another log"
            )));
        }
        known.1 = known.1.or(previous_term);
        Ok(())
    }

    /// Checks that no server is the leader of a later term while another server holds a leader lease, which
    /// would let it serve stale data as current. Each tuple is (server ID, term, is leader, has lease).
    ///
    /// # Errors
    ///
    /// Returns a violation if a leader lease overlaps with a later leader.
    pub fn check_leases(members: &[(u64, Term, bool, bool)]) -> CheckResult {
        for &(holder, term, _, _) in members.iter().filter(|member| member.3) {
            let rival = members
                .iter()
                .find(|&&(id, later, is_leader, _)| id != holder && is_leader && later > term);
            if let Some((rival, later, _, _)) = rival {
                let text = format!(
                    "server {holder} holds a leader lease in term {term}, but server {rival} is the \
                     leader in term {later}"
                );
                return Err(InvariantViolation(text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_one_term_are_detected() {
        let mut raft = RaftChecker::default();

        assert_eq!(raft.check_leader(1, Term(4)), Ok(true));
        assert_eq!(raft.check_leader(1, Term(4)), Ok(false));
        assert!(raft.check_leader(2, Term(4)).is_err());
    }

    #[test]
    fn log_mismatch_is_detected() {
        let mut raft = RaftChecker::default();
        let at = (LogIndex(7), Term(3));
        assert_eq!(raft.check_append(1, at, 11, None), Ok(()));
        assert_eq!(raft.check_append(2, at, 11, Some(Term(2))), Ok(()));

        assert!(raft.check_append(3, at, 12, None).is_err());
        assert!(raft.check_append(3, at, 11, Some(Term(1))).is_err());
    }

    #[test]
    fn lease_overlapping_later_leader_is_detected() {
        let old = (1, Term(3), true, true);

        assert_eq!(
            RaftChecker::check_leases(&[old, (2, Term(3), false, false)]),
            Ok(())
        );
        assert!(RaftChecker::check_leases(&[old, (2, Term(4), true, false)]).is_err());
    }
}
