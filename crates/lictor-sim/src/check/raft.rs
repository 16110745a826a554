//! Consensus: one leader a term, logs that match, leases that exclude.

use std::collections::BTreeMap;

use lictor_proto::{LogIndex, Term};

use super::{Breach, Checked, ensure};

/// What all members have shown so far.
#[derive(Debug, Default)]
pub struct Raft {
    leaders: BTreeMap<Term, u64>,
    /// By place and term: the entry's digest and the term of the one before it, where that was seen.
    entries: BTreeMap<(LogIndex, Term), (u32, Option<Term>)>,
}

impl Raft {
    /// Election safety. Answers whether the leader is new.
    ///
    /// # Errors
    /// If another member led in that term.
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

    /// Log matching: entries of one place and term are equal, and follow equal ones.
    ///
    /// # Errors
    /// If another log holds something else.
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

    /// Nobody leads in a later term than a member that has a lease. Takes of each member its number, its term, whether
    /// it leads and whether it has a lease.
    ///
    /// # Errors
    /// If somebody does.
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
