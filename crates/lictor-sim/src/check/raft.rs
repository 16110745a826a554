//! Checks Raft's invariants: election safety, log matching, and exclusive leader leases.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, Term};

use super::{Breach, Checked, ensure};

/// The leaders and log entries observed on all servers so far.
#[derive(Debug, Default)]
pub struct Raft {
    leaders: BTreeMap<Term, u64>,
    /// For each (index, term): the entry's checksum and, if known, the term of the preceding entry.
    entries: BTreeMap<(LogIndex, Term), (u32, Option<Term>)>,
}

impl Raft {
    /// Checks election safety. Returns whether this is the first time that a leader is seen in `term`.
    ///
    /// # Errors
    ///
    /// Returns a violation if another server was the leader in the same term.
    pub fn leads(&mut self, member: u64, term: Term) -> Result<bool, Breach> {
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
    pub fn appends(
        &mut self,
        member: u64,
        at: (LogIndex, Term),
        digest: u32,
        before: Option<Term>,
    ) -> Checked {
        let known = self.entries.entry(at).or_insert((digest, before));
        ensure(known.0 == digest, || {
            format!(
                "entry {} of term {} on server {member} differs from the same entry in another log",
                at.0, at.1
            )
        })?;
        if let (Some(known), Some(before)) = (known.1, before)
            && known != before
        {
            let (index, term) = at;
            return Err(Breach(format!(
                "entry {index} of term {term} follows term {before} on server {member}, but term \
                 {known} in another log"
            )));
        }
        known.1 = known.1.or(before);
        Ok(())
    }

    /// Checks that no server is the leader of a later term while another server holds a lease. Each tuple is
    /// (server ID, term, is leader, has lease).
    ///
    /// # Errors
    ///
    /// Returns a violation if a lease overlaps with a later leader.
    pub fn leases(members: &[(u64, Term, bool, bool)]) -> Checked {
        for &(holder, term, _, _) in members.iter().filter(|member| member.3) {
            let rival = members
                .iter()
                .find(|&&(id, later, leads, _)| id != holder && leads && later > term);
            if let Some((rival, later, _, _)) = rival {
                let text = format!(
                    "server {holder} holds a lease in term {term}, but server {rival} is the leader in \
                 term {later}"
                );
                return Err(Breach(text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_a_term_are_seen() {
        let mut raft = Raft::default();

        assert_eq!(raft.leads(1, Term(4)), Ok(true));
        assert_eq!(raft.leads(1, Term(4)), Ok(false));
        assert!(raft.leads(2, Term(4)).is_err());
    }

    #[test]
    fn logs_that_do_not_match_are_seen() {
        let mut raft = Raft::default();
        let at = (LogIndex(7), Term(3));
        assert_eq!(raft.appends(1, at, 11, None), Ok(()));
        assert_eq!(raft.appends(2, at, 11, Some(Term(2))), Ok(()));

        assert!(raft.appends(3, at, 12, None).is_err());
        assert!(raft.appends(3, at, 11, Some(Term(1))).is_err());
    }

    #[test]
    fn a_lease_beside_a_later_leader_is_seen() {
        let old = (1, Term(3), true, true);

        assert_eq!(Raft::leases(&[old, (2, Term(3), false, false)]), Ok(()));
        assert!(Raft::leases(&[old, (2, Term(4), true, false)]).is_err());
    }
}
