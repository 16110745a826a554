//! Propagates the commit index to followers.
//!
//! Broadcasting every commit immediately would cost one more message and response per follower for each
//! batch. Clients usually send their next write as soon as the previous one commits, so the commit index is
//! piggybacked on the next append. It is sent on its own only when the leader is briefly idle
//! ([`Input::Idle`](crate::Input::Idle)).
//!
//! A follower that needs the commit index sooner gets it from a ReadIndex response, or as a commit hint in
//! the leader's response to a forwarded write ([`Input::Committed`](crate::Input::Committed)).
//!
//! # Correctness
//!
//! A commit hint names an index and a term. By the Log Matching Property, these identify one entry, and all
//! logs that contain it agree on every earlier entry. A follower whose log contains the entry may therefore
//! commit up to it, regardless of its current term and of the hint's source. Test:
//! `commit_hint_applies_only_if_log_contains_the_entry`.

use std::collections::BTreeMap;

use lictor_proto::LogIndex;

use super::Core;
use crate::{LogPosition, LogReader};

/// Tracks commit indexes sent to followers, and commit hints received from other members.
#[derive(Default)]
pub(super) struct Commits {
    /// The highest commit index that this leader has sent to each member.
    told: BTreeMap<u64, LogIndex>,
    /// A committed entry that was not yet in this member's log when the hint arrived.
    heard: Option<LogPosition>,
}

impl Commits {
    pub(super) fn note_told(&mut self, to: u64, commit: LogIndex) {
        let told = self.told.entry(to).or_default();
        *told = commit.max(*told);
    }

    /// Clears the sent indexes. Called when the term or this member's role changes.
    pub(super) fn forget_told(&mut self) {
        self.told.clear();
    }
}

impl<R: LogReader> Core<R> {
    /// Returns `true` if this member is the leader and has not sent its latest commit index to every other
    /// member.
    pub fn owes_commit(&self) -> bool {
        self.is_leader() && self.untold().next().is_some()
    }

    /// Returns the members that have not been sent the latest commit index.
    fn untold(&self) -> impl Iterator<Item = u64> {
        let raft = &self.raw.raft;
        let commit = LogIndex(raft.raft_log.committed);
        let others = raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != raft.id);
        others.filter(move |id| self.commits.told.get(id).is_none_or(|told| *told < commit))
    }

    /// Sends the commit index in a separate append, because there are no new entries to carry it.
    pub(super) fn tell_commit(&mut self) {
        if !self.is_leader() {
            return;
        }
        let commit = LogIndex(self.raw.raft.raft_log.committed);
        for id in self.untold().collect::<Vec<_>>() {
            self.raw.raft.send_append(id);
            // raft-rs may send nothing to a member that is not known to have the entries. A later heartbeat
            // then carries the commit index.
            self.commits.note_told(id, commit);
        }
    }

    pub(super) fn hear_of_commit(&mut self, entry: LogPosition) {
        let is_news = self.commits.heard.is_none_or(|heard| heard.index < entry.index);
        if is_news && !self.is_leader() {
            self.commits.heard = Some(entry);
            self.use_heard_commit();
        }
    }

    /// Advances the commit index to the pending hint, if the log now contains that entry.
    pub(super) fn use_heard_commit(&mut self) {
        let Some(heard) = self.commits.heard else {
            return;
        };
        let log = &mut self.raw.raft.raft_log;
        // The bootstrap position has no entry in any log.
        let known = heard.index.0 <= log.committed || heard.term.0 == 0;
        if known || log.maybe_commit(heard.index.0, heard.term.0) {
            self.commits.heard = None;
        }
    }
}

#[cfg(test)]
mod tests;
