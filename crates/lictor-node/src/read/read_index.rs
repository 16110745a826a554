//! Holds the reads that are waiting for a ReadIndex request. Only the first read of each batch wakes the Raft
//! thread.

use std::collections::BTreeMap;

use lictor_core::ReadPolicy;
use lictor_proto::LogIndex;
use lictor_raft::ReadId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Waiting reads. Each receives the read index, or `None` if the ReadIndex request failed.
type Readers = Vec<oneshot::Sender<Option<LogIndex>>>;

#[derive(Debug, Default)]
pub(crate) struct ReadIndexWaiters(Mutex<ReadBatches>);

#[derive(Debug, Default)]
struct ReadBatches {
    /// Reads waiting for the next ReadIndex request, indexed by read policy.
    queued: [Readers; 2],
    in_flight: BTreeMap<ReadId, Readers>,
    /// Whether the node has stopped, so that no further request will start.
    is_closed: bool,
}

impl ReadIndexWaiters {
    /// Adds a read to the next ReadIndex request. Also returns whether it is the first one, in which case the
    /// caller must notify the Raft thread.
    pub(crate) fn enqueue(&self, policy: ReadPolicy) -> (oneshot::Receiver<Option<LogIndex>>, bool) {
        let (sender, receiver) = oneshot::channel();
        let mut batches = self.0.lock();
        if batches.is_closed {
            return (receiver, false);
        }
        let readers = &mut batches.queued[policy as usize];
        let is_first = readers.is_empty();
        // While the Raft thread is stalled, no request starts, and the reads that time out would accumulate.
        if readers.len() == readers.capacity() {
            readers.retain(|reader| !reader.is_closed());
            readers.reserve(readers.len());
        }
        readers.push(sender);
        (receiver, is_first)
    }

    /// Returns the number of reads waiting for the next ReadIndex request.
    pub(crate) fn queued(&self) -> usize {
        self.0.lock().queued.iter().map(Vec::len).sum()
    }

    /// Fails all current and future reads.
    pub(crate) fn close(&self) {
        *self.0.lock() = ReadBatches {
            is_closed: true,
            ..ReadBatches::default()
        };
    }

    pub(crate) fn start(&self, id: ReadId, policy: ReadPolicy) {
        let mut batches = self.0.lock();
        let readers = std::mem::take(&mut batches.queued[policy as usize]);
        batches.in_flight.insert(id, readers);
    }

    pub(crate) fn finish(&self, id: ReadId, index: Option<LogIndex>) {
        let readers = self.0.lock().in_flight.remove(&id);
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
    async fn queued_reads_share_a_request_and_later_reads_wait_for_the_next() {
        let waiters = ReadIndexWaiters::default();
        let [first, second, leased] = [
            ReadPolicy::ReadIndex,
            ReadPolicy::ReadIndex,
            ReadPolicy::LeaseRead,
        ]
        .map(|policy| waiters.enqueue(policy));
        waiters.start(ReadId(1), ReadPolicy::ReadIndex);
        let later = waiters.enqueue(ReadPolicy::ReadIndex);
        waiters.finish(ReadId(1), Some(LogIndex(7)));
        waiters.close();
        let too_late = waiters.enqueue(ReadPolicy::ReadIndex);

        assert!(first.1 && !second.1 && leased.1 && later.1 && !too_late.1);
        for served in [first, second] {
            assert_eq!(served.0.await, Ok(Some(LogIndex(7))));
        }
        for left in [leased, later, too_late] {
            assert!(left.0.await.is_err());
        }
    }

    #[test]
    fn cancelled_reads_do_not_accumulate_while_the_raft_thread_is_stalled() {
        let waiters = ReadIndexWaiters::default();
        drop(waiters.enqueue(ReadPolicy::ReadIndex));
        let (mut waiting, _) = waiters.enqueue(ReadPolicy::ReadIndex);

        let wake_ups = (0..10_000).filter(|_| waiters.enqueue(ReadPolicy::ReadIndex).1);

        assert_eq!(wake_ups.count(), 0);
        assert!(waiters.queued() < 100, "{} reads are queued", waiters.queued());
        waiters.start(ReadId(1), ReadPolicy::ReadIndex);
        waiters.finish(ReadId(1), Some(LogIndex(7)));
        assert_eq!(waiting.try_recv(), Ok(Some(LogIndex(7))));
    }
}
