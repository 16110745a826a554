//! Holds the reads that are waiting for a ReadIndex request. Only the first read of each batch wakes the Raft
//! thread.

use std::collections::BTreeMap;

use lictor_core::Proof;
use lictor_proto::LogIndex;
use lictor_raft::ReadId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Waiting reads. Each receives the read index, or `None` if the ReadIndex request failed.
type Readers = Vec<oneshot::Sender<Option<LogIndex>>>;

#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<Rounds>);

#[derive(Debug, Default)]
struct Rounds {
    /// Reads waiting for the next ReadIndex request, indexed by read policy.
    gathering: [Readers; 2],
    under_way: BTreeMap<ReadId, Readers>,
    /// Whether the node has stopped, so that no further request will start.
    is_closed: bool,
}

impl Gate {
    /// Adds a read to the next ReadIndex request. Also returns whether it is the first one, in which case the
    /// caller must notify the Raft thread.
    pub(crate) fn join(&self, proof: Proof) -> (oneshot::Receiver<Option<LogIndex>>, bool) {
        let (sender, receiver) = oneshot::channel();
        let mut rounds = self.0.lock();
        if !rounds.is_closed {
            rounds.gathering[proof as usize].push(sender);
        }
        (receiver, rounds.gathering[proof as usize].len() == 1)
    }

    /// Returns the number of reads waiting for the next ReadIndex request.
    pub(crate) fn gathering(&self) -> usize {
        self.0.lock().gathering.iter().map(Vec::len).sum()
    }

    /// Fails all current and future reads.
    pub(crate) fn close(&self) {
        *self.0.lock() = Rounds {
            is_closed: true,
            ..Rounds::default()
        };
    }

    pub(crate) fn begin(&self, id: ReadId, proof: Proof) {
        let mut rounds = self.0.lock();
        let readers = std::mem::take(&mut rounds.gathering[proof as usize]);
        rounds.under_way.insert(id, readers);
    }

    pub(crate) fn end(&self, id: ReadId, index: Option<LogIndex>) {
        let readers = self.0.lock().under_way.remove(&id);
        for reader in readers.into_iter().flatten() {
            // Sending fails only if the read was cancelled.
            let _ = reader.send(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_that_joined_share_a_round_and_whoever_comes_later_gets_another() {
        let gate = Gate::default();
        let [first, second, leased] =
            [Proof::Quorum, Proof::Quorum, Proof::Lease].map(|proof| gate.join(proof));
        gate.begin(ReadId(1), Proof::Quorum);
        let later = gate.join(Proof::Quorum);
        gate.end(ReadId(1), Some(LogIndex(7)));
        gate.close();
        let too_late = gate.join(Proof::Quorum);

        assert!(first.1 && !second.1 && leased.1 && later.1 && !too_late.1);
        for served in [first, second] {
            assert_eq!(served.0.await, Ok(Some(LogIndex(7))));
        }
        for left in [leased, later, too_late] {
            assert!(left.0.await.is_err());
        }
    }
}
