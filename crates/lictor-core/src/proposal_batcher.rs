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
const BATCH_MIN_INFLIGHT: usize = 16;
/// Maximum time that a proposal is held while earlier entries are uncommitted. If commits take longer, for
/// example on a high-latency network, several batches are in flight at once.
const BATCH_LINGER: Duration = Duration::from_millis(1);

/// The only term in which a proposal may be appended, its origin, and the proposal.
pub(crate) type QueuedProposal = (Term, Origin, Proposal);

/// The source of a proposal. The leader's own proposals do not wait for the disk behind those of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Client,
    Leader,
}

/// Buffers proposals until they are due to be passed to Raft as one batch.
#[derive(Debug, Default)]
pub(crate) struct ProposalBatcher {
    batch: Vec<QueuedProposal>,
    flush_deadline: Option<Duration>,
}

/// Status of the proposals already passed to Raft, which determines whether new ones are held for batching.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InflightStatus {
    /// Number of proposals that have no outcome yet.
    pub(crate) in_flight: usize,
    /// Whether every entry in the log is committed.
    pub(crate) is_committed: bool,
}

impl ProposalBatcher {
    /// Adds a proposal to the batch. The first proposal sets the deadline for flushing the batch.
    pub(crate) fn push(&mut self, proposal: QueuedProposal, now: Duration) {
        self.flush_deadline.get_or_insert(now + BATCH_LINGER);
        self.batch.push(proposal);
    }

    /// Removes and returns the whole batch if it is due, or returns an empty vector.
    pub(crate) fn take_due(&mut self, inflight: InflightStatus, now: Duration) -> Vec<QueuedProposal> {
        let is_busy = inflight.in_flight >= BATCH_MIN_INFLIGHT && !inflight.is_committed;
        if is_busy && self.flush_deadline.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.flush_deadline = None;
        std::mem::take(&mut self.batch)
    }

    /// Returns the deadline for flushing the batch, or `None` if the batch is empty.
    pub(crate) fn flush_deadline(&self) -> Option<Duration> {
        self.flush_deadline
    }
}

#[cfg(test)]
mod tests {
    use lictor_raft::ProposalId;

    use super::*;

    fn proposal(id: u64) -> QueuedProposal {
        let proposal = Proposal {
            id: ProposalId(id),
            data: vec![1],
        };
        (Term(1), Origin::Client, proposal)
    }

    const BUSY: InflightStatus = InflightStatus {
        in_flight: BATCH_MIN_INFLIGHT,
        is_committed: false,
    };

    #[test]
    fn proposals_are_not_delayed_under_light_load() {
        let (mut batcher, now) = (ProposalBatcher::default(), Duration::ZERO);
        for inflight in [
            InflightStatus {
                in_flight: BATCH_MIN_INFLIGHT - 1,
                is_committed: false,
            },
            InflightStatus {
                in_flight: BATCH_MIN_INFLIGHT,
                is_committed: true,
            },
        ] {
            batcher.push(proposal(1), now);

            assert_eq!(batcher.take_due(inflight, now), [proposal(1)]);
            assert_eq!(batcher.flush_deadline(), None);
        }
    }

    #[test]
    fn batch_is_held_until_earlier_entries_commit_and_keeps_order() {
        let (mut batcher, now) = (ProposalBatcher::default(), Duration::ZERO);
        batcher.push(proposal(1), now);
        assert_eq!(batcher.take_due(BUSY, now), []);
        batcher.push(proposal(2), now);
        batcher.push(proposal(3), now);
        assert_eq!(batcher.take_due(BUSY, now), []);

        let committed = InflightStatus {
            is_committed: true,
            ..BUSY
        };
        assert_eq!(
            batcher.take_due(committed, now),
            [proposal(1), proposal(2), proposal(3)]
        );
        assert_eq!(batcher.take_due(committed, now), []);
    }

    #[test]
    fn first_proposal_sets_flush_deadline() {
        let (mut batcher, now) = (ProposalBatcher::default(), Duration::ZERO);
        batcher.push(proposal(1), now);
        batcher.push(proposal(2), now + BATCH_LINGER / 2);

        assert_eq!(batcher.flush_deadline(), Some(now + BATCH_LINGER));
        assert_eq!(batcher.take_due(BUSY, now + BATCH_LINGER / 2), []);
        assert_eq!(batcher.take_due(BUSY, now + BATCH_LINGER).len(), 2);
        assert_eq!(batcher.flush_deadline(), None);
    }
}
