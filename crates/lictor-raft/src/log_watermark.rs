//! A record of how far the Raft log has been fsynced, which is kept outside the log.
//!
//! A log that has lost its end, for example because a file was truncated, looks like one that was never longer.
//! The runtime therefore stores a [`LogWatermark`] in another file after each fsync, before it acknowledges
//! anything. An outdated watermark detects less, but never reports a loss that did not happen.

use lictor_proto::{RaftId, Term};

use crate::{HardState, LogPosition, LogTask};

/// A lower bound on the durable contents of a member's Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogWatermark {
    /// The latest durable term.
    pub term: Term,
    /// The durable vote in `term`, or 0 if there is none.
    pub vote: RaftId,
    /// The most up-to-date entry that has been durable, in the order of Raft's election restriction.
    pub last: LogPosition,
}

impl LogWatermark {
    /// Returns the watermark of `tasks`, which must have been written and fsynced.
    pub fn of_tasks(tasks: &[LogTask]) -> Self {
        let mut watermark = Self::default();
        for task in tasks.iter().filter(|task| task.must_sync) {
            let HardState { term, vote, .. } = task.hard_state.unwrap_or_default();
            let last = task
                .entries
                .last()
                .map_or(LogPosition::ZERO, |entry| LogPosition {
                    index: entry.index,
                    term: entry.term,
                });
            watermark = watermark.merge(Self { term, vote, last });
        }
        watermark
    }

    /// Returns the watermark that covers both `self` and `other`.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let (term, vote) = (self.term, self.vote).max((other.term, other.vote));
        let last = std::cmp::max_by_key(self.last, other.last, |last| (last.term, last.index));
        Self { term, vote, last }
    }

    /// Returns `true` if a log that ends at `last`, and whose durable term is `term`, has lost fsynced entries.
    ///
    /// Only a leader of a later term can replace an entry, and the member persists that term first. The absence
    /// of the entry therefore proves a loss only if the log has no later term.
    pub fn proves_lost_entries(&self, term: Term, last: LogPosition) -> bool {
        term <= self.last.term && (last.term, last.index) < (self.last.term, self.last.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark(term: u64, vote: u64, last: LogPosition) -> LogWatermark {
        LogWatermark {
            term: Term(term),
            vote: RaftId(vote),
            last,
        }
    }

    #[test]
    fn entries_replaced_by_a_later_leader_are_not_lost() {
        let synced = watermark(3, 0, LogPosition::new(9, 3));

        assert!(synced.proves_lost_entries(Term(3), LogPosition::new(8, 3)));
        assert!(synced.proves_lost_entries(Term(2), LogPosition::new(20, 2)));
        assert!(!synced.proves_lost_entries(Term(3), LogPosition::new(9, 3)));
        assert!(!synced.proves_lost_entries(Term(4), LogPosition::new(7, 2)));
    }

    #[test]
    fn merge_keeps_the_latest_vote_and_the_most_up_to_date_entry() {
        let (long, recent) = (LogPosition::new(20, 2), LogPosition::new(9, 3));

        assert_eq!(
            watermark(3, 7, recent).merge(watermark(4, 0, long)),
            watermark(4, 0, recent)
        );
        assert_eq!(
            watermark(3, 7, long).merge(watermark(3, 0, recent)),
            watermark(3, 7, recent)
        );
    }
}
