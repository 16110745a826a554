//! Reports this server's lock waiters to the leader. Reports are not written to the Raft log.

use std::sync::{Arc, Weak};
use std::time::Duration;

use lictor_core::Role;
use lictor_proto::RaftId;
use lictor_proto::v1::{WaiterReport, WaiterReportReply};
use prost::Message as _;

use super::rpc_kind;
use crate::Node;
use crate::node::Shared;
use crate::pipeline::now;

/// Timeout for a report RPC.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying a failed report.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Sleep time while there is nothing to report. Any change ends the sleep early.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// Sends a report when the waiters change, when the leader changes, and before a waiter's TTL expires.
/// Returns when the node stops.
pub(crate) async fn run_waiter_reporter(weak: Weak<Shared>) {
    let Some((changed, mut roles)) = weak
        .upgrade()
        .map(|shared| (shared.lock_waiters.changed(), shared.raft_status.subscribe_role()))
    else {
        return;
    };
    let mut role_changed = false;
    loop {
        let role = {
            let role = roles.borrow_and_update();
            role_changed |= role.has_changed();
            *role
        };
        let shared = weak.upgrade();
        // This includes re-election of the same server, which discards earlier reports.
        if let (true, Some(shared)) = (std::mem::take(&mut role_changed), &shared) {
            shared.lock_waiters.leader_changed();
        }
        let pause = match (role, shared) {
            (Role::Stopping, _) | (_, None) => return,
            (Role::NoLeader, _) => IDLE_INTERVAL,
            (Role::Leader, Some(shared)) => report_to_leader(&shared, shared.me).await,
            (Role::Follower(leader), Some(shared)) => report_to_leader(&shared, leader).await,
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

/// Sends a report to the leader, which may be this server. Returns the delay until the next report.
async fn report_to_leader(shared: &Arc<Shared>, leader: RaftId) -> Duration {
    let report = shared.lock_waiters.report(&shared.view.load());
    let removing = if leader == shared.me {
        shared.handle_waiter_report(leader, &report)
    } else {
        send(shared, leader, &report).await
    };
    let Some(removing) = removing else {
        return RETRY_DELAY;
    };
    shared.lock_waiters.record_report_ack(&report, &removing);
    shared.lock_waiters.next_report().unwrap_or(IDLE_INTERVAL)
}

/// Sends a report to a remote leader. Returns the indexes of the queue entries that the leader is removing,
/// or `None` if it is unreachable or no longer the leader.
async fn send(shared: &Arc<Shared>, leader: RaftId, report: &WaiterReport) -> Option<Vec<u64>> {
    if report.waiting.is_empty() && report.abandoned.is_empty() {
        return Some(Vec::new());
    }
    let (node, body) = (
        Node::from_shared(Arc::clone(shared)),
        report.encode_to_vec().into(),
    );
    let reply = node.call_leader(leader, rpc_kind::WAITER_REPORT, body, now() + REPORT_TIMEOUT);
    reply.await.ok().map(|reply: WaiterReportReply| reply.evicted)
}

/// Handles a report that another server sent with [`send`].
pub(super) fn handle_report(shared: &Shared, from: RaftId, report: &WaiterReport) -> WaiterReportReply {
    let removing = shared.handle_waiter_report(from, report);
    WaiterReportReply {
        is_leader: removing.is_some(),
        evicted: removing.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::io;
    use std::time::Instant;

    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use lictor_peer::{RaftSendError, RpcError};
    use lictor_proto::v1::ServerRow;
    use lictor_state::State;
    use lictor_state::snapshot::LoadedSnapshot;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::PeerTransport;

    /// A mock leader that accepts every report.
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
            let reply = WaiterReportReply {
                is_leader: true,
                evicted: Vec::new(),
            };
            Box::pin(ready(Ok(reply.encode_to_vec().into())))
        }

        fn since_contact(&self, _: RaftId) -> Option<Duration> {
            None
        }

        fn updated_member(&self, _: &ServerRow) -> Option<ServerRow> {
            None
        }

        fn fetch(&self, _: RaftId, _: u16, _: Bytes) -> BoxFuture<'static, io::Result<LoadedSnapshot>> {
            Box::pin(ready(Err(io::ErrorKind::Unsupported.into())))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}
    }

    fn set_leader(shared: &Shared, leader: Option<RaftId>) {
        shared
            .raft_status
            .set_role(leader.map_or(Role::NoLeader, Role::Follower));
    }

    #[tokio::test]
    async fn reelected_leader_receives_departed_waiters_again() {
        let node = Node::for_test();
        let (shared, (sender, mut reports)) = (node.shared(), unbounded_channel());
        shared.transport.set(Arc::new(MockLeader(sender))).unwrap();
        let leader = Some(RaftId(2));
        set_leader(shared, leader);
        let state = State::default();
        shared
            .lock_waiters
            .add(&Bytes::from_static(b"n"), 5, 1_000, &state);
        drop(shared.leave_lock_queue(5));
        tokio::spawn(run_waiter_reporter(Arc::downgrade(shared)));
        assert_eq!(reports.recv().await.unwrap().abandoned, [5]);

        // Change the role twice without yielding, so that the reporter never observes the leaderless state.
        set_leader(shared, None);
        set_leader(shared, leader);

        let again = tokio::time::timeout(Duration::from_secs(60), reports.recv()).await;
        assert_eq!(again.unwrap().unwrap().abandoned, [5]);
    }
}
