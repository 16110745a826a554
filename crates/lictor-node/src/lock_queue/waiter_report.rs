//! Reports to the leader the lock queue entries on which this server has open HTTP requests waiting. The
//! leader evicts entries on which no request waits. Reports are not written to the Raft log.

use std::sync::Weak;
use std::time::Duration;

use lictor_core::{ProposeError, Role};
use lictor_proto::RaftId;
use lictor_proto::v1::{WaiterReport, WaiterReportReply};
use prost::Message as _;

use crate::clock::now;
use crate::lock_queue::LockQueues;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::rpc_kind;

/// Timeout for the RPC that reports to the leader which lock queue entries have HTTP requests waiting on this
/// server.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before resending a report about waiting lock requests that did not reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Sleep time of the reporting task while it has no lock queue entries to report to the leader. Any change
/// ends the sleep early.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// Reports to the leader which lock queue entries have HTTP requests waiting on this server, so that the
/// leader does not evict them. Sends a report when there is a change to report, when the leader changes, and
/// before an entry's TTL expires. Returns when the node stops.
pub(crate) async fn run_waiter_reporter(weak: Weak<LockQueues>) {
    let Some((changed, mut roles)) = weak.upgrade().map(|queues| {
        (
            queues.waiters.changed(),
            queues.replica.raft_status.subscribe_role(),
        )
    }) else {
        return;
    };
    let mut role_changed = false;
    loop {
        let role = {
            let role = roles.borrow_and_update();
            role_changed |= role.has_changed();
            *role
        };
        let queues = weak.upgrade();
        // Treat every role change as a new leader. Even a re-elected server has discarded the earlier reports
        // about waiting lock requests.
        if let (true, Some(queues)) = (std::mem::take(&mut role_changed), &queues) {
            queues.waiters.leader_changed();
        }
        let pause = match (role, queues) {
            (Role::Stopping, _) | (_, None) => return,
            (Role::NoLeader, _) => IDLE_INTERVAL,
            (Role::Leader, Some(queues)) => queues.report_to_leader(queues.replica.me).await,
            (Role::Follower(leader), Some(queues)) => queues.report_to_leader(leader).await,
        };
        tokio::select! {
            biased;
            role = roles.changed() => {
                if role.is_err() {
                    return;
                }
                role_changed = true;
            }
            () = changed.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

impl LockQueues {
    /// Reports to the leader which lock queue entries have HTTP requests waiting on this server. The leader
    /// may be this server. Returns the delay until the next report.
    async fn report_to_leader(&self, leader: RaftId) -> Duration {
        let report = self.waiters.report(&self.replica.view.load());
        let removing = if leader == self.replica.me {
            self.handle_waiter_report(leader, &report)
        } else {
            self.send_report(leader, &report).await
        };
        let Some(removing) = removing else {
            return RETRY_DELAY;
        };
        self.waiters.record_report_ack(&report, &removing);
        self.waiters.next_report().unwrap_or(IDLE_INTERVAL)
    }

    /// Sends the report about this server's waiting lock requests to a remote leader. Returns the indexes of
    /// the lock queue entries that the leader is removing. Returns `None` if that server is unreachable or is
    /// no longer the leader.
    async fn send_report(&self, leader: RaftId, report: &WaiterReport) -> Option<Vec<u64>> {
        if report.waiting.is_empty() && report.abandoned.is_empty() {
            return Some(Vec::new());
        }
        let body = report.encode_to_vec().into();
        let reply = self.transport.call_leader(
            leader,
            rpc_kind::WAITER_REPORT,
            body,
            RetryPolicy::Idempotent,
            now() + REPORT_TIMEOUT,
        );
        reply.await.ok().map(|reply: WaiterReportReply| reply.evicted)
    }

    /// Handles another server's report about its waiting lock requests, sent with [`Self::send_report`].
    pub(crate) fn handle_report(
        &self,
        from: RaftId,
        report: &WaiterReport,
    ) -> Result<WaiterReportReply, ProposeError> {
        let evicted = self
            .handle_waiter_report(from, report)
            .ok_or(ProposeError::NoLeader)?;
        Ok(WaiterReportReply { evicted })
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::io;
    use std::sync::Arc;
    use std::time::Instant;

    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use lictor_peer::{RaftSendError, RpcError};
    use lictor_state::State;
    use lictor_state::snapshot::LoadedSnapshot;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::published_state::Replica;
    use crate::read::Reads;
    use crate::transport::peer_transport::PeerTransport;
    use crate::transport::{Transport, leader_reply};
    use crate::write::Proposer;

    /// A mock leader that accepts every report about waiting lock requests and passes the report to the test.
    #[derive(Debug)]
    struct MockLeader(UnboundedSender<WaiterReport>);

    impl PeerTransport for MockLeader {
        fn send_raft(&self, _: RaftId, _: bool, _: Bytes) -> Result<(), RaftSendError> {
            Ok(())
        }

        fn call(
            &self,
            _: RaftId,
            _: u16,
            body: Bytes,
            _: Instant,
        ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
            self.0.send(WaiterReport::decode(body).unwrap()).unwrap();
            Box::pin(ready(Ok(leader_reply::encode(Ok(WaiterReportReply::default())))))
        }

        fn call_address(
            &self,
            _: String,
            _: u16,
            _: Bytes,
            _: Instant,
        ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
            Box::pin(std::future::pending())
        }

        fn link(&self, _: RaftId) -> lictor_core::Link {
            lictor_core::Link::default()
        }

        fn peers(&self) -> Vec<RaftId> {
            Vec::new()
        }

        fn set_address(&self, _: RaftId, _: Option<&str>) {}

        fn close(&self) {}

        fn fetch(
            &self,
            _: RaftId,
            _: Bytes,
            _: lictor_state::ValueLoader,
        ) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
            Box::pin(ready(Err(io::ErrorKind::Unsupported.into())))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}
    }

    fn set_leader(replica: &Replica, leader: Option<RaftId>) {
        replica
            .raft_status
            .set_role(leader.map_or(Role::NoLeader, Role::Follower));
    }

    #[tokio::test]
    async fn reelected_leader_receives_departed_waiters_again() {
        let replica = Replica::for_test();
        let (transport, reads) = (Transport::new(&replica), Reads::new(&replica));
        let values = crate::value_repair::ValueRepairer::new(&replica, &transport);
        let proposer = Proposer::new(&replica, &transport, &values, &reads);
        let queues = LockQueues::new(&replica, &transport, &reads, &proposer);
        let (sender, mut reports) = unbounded_channel();
        transport.link.set(Arc::new(MockLeader(sender))).unwrap();
        let leader = Some(RaftId(2));
        set_leader(&replica, leader);
        let state = State::default();
        queues.waiters.add(&Bytes::from_static(b"n"), 5, 1_000, &state);
        drop(queues.leave_lock_queue(5));
        tokio::spawn(run_waiter_reporter(Arc::downgrade(&queues)));
        assert_eq!(reports.recv().await.unwrap().abandoned, [5]);

        // Change the role twice without yielding, so that the reporter never observes the leaderless state.
        set_leader(&replica, None);
        set_leader(&replica, leader);

        let again = tokio::time::timeout(Duration::from_secs(60), reports.recv()).await;
        assert_eq!(again.unwrap().unwrap().abandoned, [5]);
    }
}
