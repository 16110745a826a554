//! Reads that wait for a ReadIndex round. They gather here, so that only the first of a round wakes the raft thread.

use std::collections::BTreeMap;

use lictor_core::Proof;
use lictor_proto::LogIndex;
use lictor_raft::ReadId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Each is told the index to wait for, or that no round could be had.
type Readers = Vec<oneshot::Sender<Option<LogIndex>>>;

#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<Rounds>);

#[derive(Debug, Default)]
struct Rounds {
    /// For the next round of each proof.
    gathering: [Readers; 2],
    under_way: BTreeMap<ReadId, Readers>,
    /// There will be no round any more.
    is_closed: bool,
}

impl Gate {
    /// Joins the next round. Says whether it is the first to do so, which tells the server.
    pub(crate) fn join(&self, proof: Proof) -> (oneshot::Receiver<Option<LogIndex>>, bool) {
        let (sender, receiver) = oneshot::channel();
        let mut rounds = self.0.lock();
        if !rounds.is_closed {
            rounds.gathering[proof as usize].push(sender);
        }
        (receiver, rounds.gathering[proof as usize].len() == 1)
    }

    /// How many have joined the next round.
    pub(crate) fn gathering(&self) -> usize {
        self.0.lock().gathering.iter().map(Vec::len).sum()
    }

    /// Ends the wait of all that have joined, and of all that will.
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
            // A reader that has gone needs no answer.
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
