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

/// Tracks the commit indexes sent to followers, and the latest commit hint: a log position that another
/// member reported as committed.
#[derive(Default)]
pub(super) struct CommitNotifier {
    /// The highest commit index that this leader has sent to each member.
    sent: BTreeMap<u64, LogIndex>,
    /// A log position that another member reported as committed, kept until this member's log contains that
    /// entry.
    hint: Option<LogPosition>,
}

impl CommitNotifier {
    pub(super) fn record_sent(&mut self, to: u64, commit: LogIndex) {
        let sent = self.sent.entry(to).or_default();
        *sent = commit.max(*sent);
    }

    /// Forgets which commit index was sent to each member. Called when the term or this member's role
    /// changes.
    pub(super) fn clear_sent(&mut self) {
        self.sent.clear();
    }
}

impl<R: LogReader> Core<R> {
    /// Returns `true` if this member is the leader and has not sent its latest commit index to every other
    /// member.
    pub fn has_unsent_commit(&self) -> bool {
        self.is_leader() && self.peers_missing_commit().next().is_some()
    }

    /// Returns the members that have not been sent the latest commit index.
    fn peers_missing_commit(&self) -> impl Iterator<Item = u64> {
        let raft = &self.raw.raft;
        let commit = LogIndex(raft.raft_log.committed);
        let others = raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != raft.id);
        others.filter(move |id| {
            self.commit_notifier
                .sent
                .get(id)
                .is_none_or(|sent| *sent < commit)
        })
    }

    /// Sends the commit index in a separate append, because there are no new entries to carry it.
    pub(super) fn broadcast_commit(&mut self) {
        if !self.is_leader() {
            return;
        }
        let commit = LogIndex(self.raw.raft.raft_log.committed);
        for id in self.peers_missing_commit().collect::<Vec<_>>() {
            self.raw.raft.send_append(id);
            // raft-rs may send nothing to a member that is not known to have the entries. A later heartbeat
            // then carries the commit index.
            self.commit_notifier.record_sent(id, commit);
        }
    }

    pub(super) fn on_commit_hint(&mut self, entry: LogPosition) {
        let is_newer = self
            .commit_notifier
            .hint
            .is_none_or(|hint| hint.index < entry.index);
        if is_newer && !self.is_leader() {
            self.commit_notifier.hint = Some(entry);
            self.apply_commit_hint();
        }
    }

    /// Advances the commit index to the position that another member reported as committed, if the log now
    /// contains that entry.
    pub(super) fn apply_commit_hint(&mut self) {
        let Some(hint) = self.commit_notifier.hint else {
            return;
        };
        let log = &mut self.raw.raft.raft_log;
        // Discard a hint that is already committed, or whose term is 0 and so cannot name a real log entry.
        let known = hint.index.0 <= log.committed || hint.term.0 == 0;
        if known || log.maybe_commit(hint.index.0, hint.term.0) {
            self.commit_notifier.hint = None;
        }
    }
}

#[cfg(test)]
mod tests;
