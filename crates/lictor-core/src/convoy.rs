//! Batches proposals on the leader (group commit).
//!
//! Each batch costs every member a message, a log fsync and several thread wake-ups, regardless of its size.
//! Under heavy write load, sending each proposal immediately produces many small batches in flight, which
//! take longer in total than a few large ones. So while 16 or more proposals are in flight, new ones are held
//! until the log is fully committed, for at most 1 ms. Under light load, proposals are never delayed.

use std::time::Duration;

use lictor_proto::Term;
use lictor_raft::Proposal;

/// Number of in-flight proposals at which new proposals start to be held for batching.
const CROWD: usize = 16;
/// Maximum time that a proposal is held while earlier entries are uncommitted. If commits take longer, for
/// example on a high-latency network, several batches are in flight at once.
const WAIT: Duration = Duration::from_millis(1);

/// A proposal and, if set, the only term in which it may be proposed.
pub(crate) type Bound = (Option<Term>, Proposal);

/// Buffers proposals until they are due to be passed to Raft as one batch.
#[derive(Debug, Default)]
pub(crate) struct Convoy {
    waiting: Vec<Bound>,
    leaves_at: Option<Duration>,
}

/// Status of the leader's earlier proposals.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ahead {
    /// Number of proposals that have no outcome yet.
    pub(crate) under_way: usize,
    /// Whether every entry in the log is committed.
    pub(crate) is_committed: bool,
}

impl Convoy {
    /// Adds a proposal to the batch. The first proposal starts the linger timer.
    pub(crate) fn join(&mut self, proposal: Bound, now: Duration) {
        self.leaves_at.get_or_insert(now + WAIT);
        self.waiting.push(proposal);
    }

    /// Removes and returns the whole batch if it is due, or returns an empty vector.
    pub(crate) fn leave(&mut self, ahead: Ahead, now: Duration) -> Vec<Bound> {
        let is_crowd = ahead.under_way >= CROWD && !ahead.is_committed;
        if is_crowd && self.leaves_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.leaves_at = None;
        std::mem::take(&mut self.waiting)
    }

    /// Returns the deadline for flushing the batch, or `None` if the batch is empty.
    pub(crate) fn leaves_at(&self) -> Option<Duration> {
        self.leaves_at
    }
}

#[cfg(test)]
mod tests {
    use lictor_raft::ProposalId;

    use super::*;

    fn proposal(id: u64) -> Bound {
        let proposal = Proposal {
            id: ProposalId(id),
            data: vec![1],
        };
        (None, proposal)
    }

    const CROWDED: Ahead = Ahead {
        under_way: CROWD,
        is_committed: false,
    };

    #[test]
    fn few_never_wait() {
        let (mut convoy, now) = (Convoy::default(), Duration::ZERO);
        for ahead in [
            Ahead {
                under_way: CROWD - 1,
                is_committed: false,
            },
            Ahead {
                under_way: CROWD,
                is_committed: true,
            },
        ] {
            convoy.join(proposal(1), now);

            assert_eq!(convoy.leave(ahead, now), [proposal(1)]);
            assert_eq!(convoy.leaves_at(), None);
        }
    }

    #[test]
    fn a_crowd_waits_for_the_commit_of_those_before_and_goes_together_in_order() {
        let (mut convoy, now) = (Convoy::default(), Duration::ZERO);
        convoy.join(proposal(1), now);
        assert_eq!(convoy.leave(CROWDED, now), []);
        convoy.join(proposal(2), now);
        convoy.join(proposal(3), now);
        assert_eq!(convoy.leave(CROWDED, now), []);

        let committed = Ahead {
            is_committed: true,
            ..CROWDED
        };
        assert_eq!(
            convoy.leave(committed, now),
            [proposal(1), proposal(2), proposal(3)]
        );
        assert_eq!(convoy.leave(committed, now), []);
    }

    #[test]
    fn the_first_to_wait_says_how_long_all_wait() {
        let (mut convoy, now) = (Convoy::default(), Duration::ZERO);
        convoy.join(proposal(1), now);
        convoy.join(proposal(2), now + WAIT / 2);

        assert_eq!(convoy.leaves_at(), Some(now + WAIT));
        assert_eq!(convoy.leave(CROWDED, now + WAIT / 2), []);
        assert_eq!(convoy.leave(CROWDED, now + WAIT).len(), 2);
        assert_eq!(convoy.leaves_at(), None);
    }
}
