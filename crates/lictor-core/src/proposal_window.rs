//! Limits the client bytes that are in the leader's log but not yet durable.
//!
//! The log is written in order, so an expiry waits for every entry before it. The window keeps that wait near
//! [`TARGET_LATENCY`]. It measures how long appended entries take to become durable on the leader and on a
//! quorum, and admits as many bytes as that speed allows. Further client proposals wait outside the log, where
//! the leader's own entries overtake them.
//!
//! Small and large proposals each have the full limit, so that bulk writes do not delay sessions and locks.

use std::collections::VecDeque;
use std::time::Duration;

use lictor_proto::LogIndex;
use lictor_raft::Proposal;

/// The time within which the admitted bytes should become durable.
const TARGET_LATENCY: Duration = Duration::from_secs(1);
/// Lower bound of the limit. If each fsync takes long regardless of its size, a lower limit would only reduce
/// throughput. A new leader starts here.
const LIMIT_MIN_BYTES: usize = 1 << 20;
/// Upper bound of the limit, and therefore the backlog that a disk faces when it suddenly becomes slow.
const LIMIT_MAX_BYTES: usize = 16 << 20;
/// Maximum size of a small proposal.
const SMALL_MAX_BYTES: usize = 4 << 10;
/// Time after which a waiting proposal is rejected. It is well below the timeout of a forwarded write, so that
/// the client learns that the write had no effect.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Decides when client proposals enter the log.
#[derive(Debug, Default)]
pub(crate) struct ProposalWindow {
    /// The lanes for small and for large proposals.
    lanes: [Lane; 2],
    /// The appended batches that are not yet durable, oldest first.
    batches: VecDeque<Batch>,
    /// The number of bytes that become durable within [`TARGET_LATENCY`], as last measured.
    measured_bytes: usize,
    latency: Duration,
}

#[derive(Debug, Default)]
struct Lane {
    /// The waiting proposals with their arrival times. The node's limit on in-flight proposals bounds them.
    waiting: VecDeque<(Duration, Proposal)>,
    /// Total size of the proposals in [`ProposalWindow::batches`].
    appended_bytes: usize,
    /// Total size of the proposals that the last call to [`ProposalWindow::admit`] returned.
    admitted_bytes: usize,
}

#[derive(Debug)]
struct Batch {
    last: LogIndex,
    appended_at: Duration,
    lane_bytes: [usize; 2],
    /// Size of this batch and of all earlier ones that were not durable at `appended_at`.
    backlog_bytes: usize,
}

impl Lane {
    fn has_capacity(&self, limit: usize) -> bool {
        self.appended_bytes + self.admitted_bytes < limit
    }
}

impl ProposalWindow {
    /// Returns the waiting and `new` proposals that may be appended now, and keeps the rest. The caller must
    /// call [`Self::record_appended`] if Raft accepts them.
    pub(crate) fn admit(&mut self, new: Vec<Proposal>, now: Duration) -> Vec<Proposal> {
        let limit = self.measured_bytes.clamp(LIMIT_MIN_BYTES, LIMIT_MAX_BYTES);
        let mut admitted = Vec::with_capacity(new.len());
        for lane in &mut self.lanes {
            lane.admitted_bytes = 0;
            while lane.has_capacity(limit)
                && let Some((_, proposal)) = lane.waiting.pop_front()
            {
                lane.admitted_bytes += proposal.data.len();
                admitted.push(proposal);
            }
        }
        for proposal in new {
            let lane = &mut self.lanes[usize::from(proposal.data.len() > SMALL_MAX_BYTES)];
            if lane.has_capacity(limit) {
                lane.admitted_bytes += proposal.data.len();
                admitted.push(proposal);
            } else {
                lane.waiting.push_back((now, proposal));
            }
        }
        admitted
    }

    /// Records that the admitted proposals were appended to the log, which now ends at `last`.
    pub(crate) fn record_appended(&mut self, last: LogIndex, now: Duration) {
        let lane_bytes = self.lanes.each_mut().map(|lane| {
            lane.appended_bytes += lane.admitted_bytes;
            std::mem::take(&mut lane.admitted_bytes)
        });
        self.batches.push_back(Batch {
            last,
            appended_at: now,
            lane_bytes,
            backlog_bytes: self.lanes.iter().map(|lane| lane.appended_bytes).sum(),
        });
    }

    /// Records that the log is committed, and persisted on this server, up to `index`. Adjusts the limit.
    pub(crate) fn record_durable(&mut self, index: LogIndex, now: Duration) {
        while let Some(batch) = self.batches.front().filter(|batch| batch.last <= index) {
            for (lane, bytes) in self.lanes.iter_mut().zip(batch.lane_bytes) {
                lane.appended_bytes -= bytes;
            }
            self.latency = now.saturating_sub(batch.appended_at);
            let bytes =
                batch.backlog_bytes as u128 * TARGET_LATENCY.as_micros() / self.latency.as_micros().max(1);
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            // A small batch that meets the target does not show that a larger one would miss it.
            if self.latency > TARGET_LATENCY || bytes > self.measured_bytes {
                self.measured_bytes = bytes;
            }
            self.batches.pop_front();
        }
    }

    /// Removes and returns one proposal that has waited too long.
    pub(crate) fn pop_timed_out(&mut self, now: Duration) -> Option<Proposal> {
        let is_timed_out = |(since, _): &(Duration, Proposal)| *since + WAIT_MAX <= now;
        let mut lanes = self.lanes.iter_mut();
        let lane = lanes.find(|lane| lane.waiting.front().is_some_and(is_timed_out))?;
        lane.waiting.pop_front().map(|(_, proposal)| proposal)
    }

    /// Returns the arrival time of the proposal that has waited longest.
    pub(crate) fn waiting_since(&self) -> Option<Duration> {
        let oldest = self.lanes.iter().filter_map(|lane| lane.waiting.front());
        oldest.map(|(since, _)| *since).min()
    }

    /// Returns the time at which the next waiting proposal times out.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.waiting_since().map(|since| since + WAIT_MAX)
    }

    /// Returns how long the latest durable batch took to become durable.
    pub(crate) fn latency(&self) -> Duration {
        self.latency
    }

    /// Consumes the window and returns the waiting proposals.
    pub(crate) fn into_waiting(self) -> impl Iterator<Item = Proposal> {
        let waiting = self.lanes.into_iter().flat_map(|lane| lane.waiting);
        waiting.map(|(_, proposal)| proposal)
    }
}

#[cfg(test)]
mod tests {
    use lictor_raft::ProposalId;

    use super::*;

    const LARGE: usize = LIMIT_MIN_BYTES / 2;

    fn proposals(count: u64, bytes: usize) -> Vec<Proposal> {
        let proposal = |id| Proposal {
            id: ProposalId(id),
            data: vec![0; bytes],
        };
        (0..count).map(proposal).collect()
    }

    /// Keeps the window full for one batch per item of `latencies_ms`. Returns each batch's length.
    fn batch_lengths<const N: usize>(latencies_ms: [u64; N]) -> [usize; N] {
        let (mut window, mut now, mut last) = (ProposalWindow::default(), Duration::ZERO, LogIndex(0));
        latencies_ms.map(|latency_ms| {
            let admitted = window.admit(proposals(40, LARGE), now).len();
            last.0 += 1;
            window.record_appended(last, now);
            now += Duration::from_millis(latency_ms);
            window.record_durable(last, now);
            admitted
        })
    }

    #[test]
    fn limit_follows_the_measured_speed() {
        assert_eq!(
            batch_lengths([10, 4_000, 2_000, 8_000, 250, 1, 1]),
            [2, 32, 8, 4, 2, 8, 32]
        );
    }

    #[test]
    fn fast_small_writes_do_not_lower_the_limit() {
        let (mut window, mut now) = (ProposalWindow::default(), Duration::ZERO);
        for (index, bytes) in [(1, LARGE), (2, 10)] {
            window.admit(proposals(1, bytes), now);
            window.record_appended(LogIndex(index), now);
            now += Duration::from_millis(5);
            window.record_durable(LogIndex(index), now);
        }

        assert_eq!(window.admit(proposals(32, LARGE), now).len(), 32);
    }

    #[test]
    fn small_proposals_overtake_waiting_large_ones_which_time_out() {
        let (mut window, now) = (ProposalWindow::default(), Duration::ZERO);
        assert_eq!(window.admit(proposals(3, LARGE), now).len(), 2);
        window.record_appended(LogIndex(2), now);

        assert_eq!(window.admit(proposals(1, 100), now), proposals(1, 100));
        assert_eq!(window.next_deadline(), Some(WAIT_MAX));
        assert!(window.pop_timed_out(WAIT_MAX / 2).is_none());
        assert_eq!(
            window.pop_timed_out(WAIT_MAX).map(|proposal| proposal.id),
            Some(ProposalId(2))
        );
        assert_eq!(window.next_deadline(), None);
    }
}
