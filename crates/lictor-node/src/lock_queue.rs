//! Lock queues, as seen from one server. A queue entry is a replicated position in a lock's queue, and open
//! HTTP requests wait on it. `lock_attempt` follows one such request. `waiters` counts this server's requests
//! on each entry. `waiter_report` reports those entries to the leader, so that they do not expire.

pub(crate) mod lock_attempt;
pub(crate) mod waiter_report;
pub(crate) mod waiters;

use std::sync::Arc;

use lictor_core::Event;
use lictor_proto::RaftId;
use lictor_proto::v1::WaiterReport;
use tokio::sync::oneshot;

use crate::lock_queue::waiters::LocalWaiters;
use crate::published_state::Replica;
use crate::read::Reads;
use crate::transport::Transport;
use crate::write::Proposer;

/// Tracks this server's open HTTP requests that wait for a lock. On the leader, also processes the other
/// servers' reports about their waiting requests.
#[derive(Debug)]
pub struct LockQueues {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    pub(crate) waiters: LocalWaiters,
}

impl LockQueues {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        reads: &Arc<Reads>,
        proposer: &Arc<Proposer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            proposer: Arc::clone(proposer),
            waiters: LocalWaiters::default(),
        })
    }

    /// Records that an HTTP request stopped waiting on a lock queue entry without getting the lock. The
    /// receiver yields whether the leader is removing the entry. The channel is closed instead if other
    /// requests on this server still wait on the entry.
    pub(crate) fn leave_lock_queue(&self, index: u64) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        if let Some(joined) = self.waiters.remove_ungranted(index, sender) {
            match self.record_departure(self.replica.me, index, joined) {
                Some(is_removing) => self.waiters.record_ack(index, joined, is_removing),
                None => self.waiters.wake_reporter(),
            }
        }
        receiver
    }

    /// Processes a server's report of the lock queue entries on which its HTTP requests are waiting or have
    /// stopped waiting. Returns the indexes of the entries to be removed, or `None` if this server is not the
    /// leader.
    pub(crate) fn handle_waiter_report(&self, from: RaftId, report: &WaiterReport) -> Option<Vec<u64>> {
        let waiting = report.waiting.iter().copied();
        self.replica
            .timers
            .with(|timers| timers.renew_waiters(waiting, self.replica.clock.now()))?;
        let mut removing = Vec::new();
        for (&index, &count) in report.abandoned.iter().zip(&report.abandoned_request_counts) {
            removing.extend(self.record_departure(from, index, count)?.then_some(index));
        }
        Some(removing)
    }

    /// Records that all HTTP requests on one server have stopped waiting on a lock queue entry. `count` is
    /// the number of those requests. Returns whether the entry will be removed, or `None` if this server is
    /// not the leader.
    fn record_departure(&self, server: RaftId, index: u64, count: u64) -> Option<bool> {
        let is_removing = self
            .replica
            .timers
            .with(|timers| timers.on_callers_left(server, index, count, self.replica.clock.now()))?;
        if is_removing {
            self.replica.notify(Event::TimerDue);
        }
        Some(is_removing)
    }
}
