//! Reports this server's lock waiters to the leader. Reports are not written to the Raft log.

use std::sync::{Arc, Weak};
use std::time::Duration;

use lictor_core::Role;
use lictor_proto::RaftId;
use lictor_proto::v1::{QueueReport, QueueReportReply};
use prost::Message as _;

use super::kind;
use crate::Node;
use crate::node::Shared;
use crate::pipeline::now;

/// Timeout for a report RPC.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying a failed report.
const AGAIN: Duration = Duration::from_millis(100);
/// Sleep time while there is nothing to report. Any change ends the sleep early.
const IDLE: Duration = Duration::from_secs(3600);

/// Sends a report when the waiters change, when the leader changes, and before a waiter's TTL expires.
/// Returns when the node stops.
pub(crate) async fn report(weak: Weak<Shared>) {
    let Some((changed, mut roles)) = weak
        .upgrade()
        .map(|shared| (shared.callers.changed(), shared.progress.roles()))
    else {
        return;
    };
    let mut is_news = false;
    loop {
        let role = {
            let role = roles.borrow_and_update();
            is_news |= role.has_changed();
            *role
        };
        let shared = weak.upgrade();
        // This includes re-election of the same server, which discards earlier reports.
        if let (true, Some(shared)) = (std::mem::take(&mut is_news), &shared) {
            shared.callers.leader_changed();
        }
        let pause = match (role, shared) {
            (Role::Stopping, _) | (_, None) => return,
            (Role::NoLeader, _) => IDLE,
            (Role::Leads, Some(shared)) => tell(&shared, shared.me).await,
            (Role::Follows(leader), Some(shared)) => tell(&shared, leader).await,
        };
        tokio::select! {
            biased;
            role = roles.changed() => {
                if role.is_err() {
                    return;
                }
                is_news = true;
            }
            () = changed.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Sends a report to the leader, which may be this server. Returns the delay until the next report.
async fn tell(shared: &Arc<Shared>, leader: RaftId) -> Duration {
    let report = shared.callers.report(&shared.view.load());
    let going = if leader == shared.me {
        shared.take_queue_report(leader, &report)
    } else {
        send(shared, leader, &report).await
    };
    let Some(going) = going else { return AGAIN };
    shared.callers.reported(&report, &going);
    shared.callers.next_report().unwrap_or(IDLE)
}

/// Sends a report to a remote leader. Returns the indexes of the queue entries that the leader is removing,
/// or `None` if it is unreachable or no longer the leader.
async fn send(shared: &Arc<Shared>, leader: RaftId, report: &QueueReport) -> Option<Vec<u64>> {
    if report.waiting.is_empty() && report.left.is_empty() {
        return Some(Vec::new());
    }
    let (node, body) = (Node::of(Arc::clone(shared)), report.encode_to_vec().into());
    let reply = node.call_leader(leader, kind::QUEUE_REPORT, body, now() + REPORT_TIMEOUT);
    reply.await.ok().map(|reply: QueueReportReply| reply.going)
}

/// Handles a report that another server sent with [`send`].
pub(super) fn take(shared: &Shared, from: RaftId, report: &QueueReport) -> QueueReportReply {
    let going = shared.take_queue_report(from, report);
    QueueReportReply {
        leads: going.is_some(),
        going: going.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Instant;

    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use lictor_peer::{CallError, Dropped};
    use lictor_proto::v1::ServerRow;
    use lictor_state::State;
    use lictor_state::snapshot::Received;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::Link;

    /// A mock leader that accepts every report.
    #[derive(Debug)]
    struct Leader(UnboundedSender<QueueReport>);

    impl Link for Leader {
        fn send_raft(&self, _: RaftId, _: bool, _: Bytes) -> Result<(), Dropped> {
            Ok(())
        }

        fn call(
            &self,
            _: RaftId,
            _: u16,
            body: Bytes,
            _: Instant,
        ) -> BoxFuture<'static, Result<Bytes, CallError>> {
            self.0.send(QueueReport::decode(body).unwrap()).unwrap();
            let reply = QueueReportReply {
                leads: true,
                going: Vec::new(),
            };
            Box::pin(ready(Ok(reply.encode_to_vec().into())))
        }

        fn silence(&self, _: RaftId) -> Option<Duration> {
            None
        }

        fn as_it_said(&self, _: &ServerRow) -> Option<ServerRow> {
            None
        }

        fn fetch(&self, _: RaftId, _: u16, _: Bytes) -> BoxFuture<'static, Result<Received, String>> {
            Box::pin(ready(Err(String::new())))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}
    }

    fn follow(shared: &Shared, leader: Option<RaftId>) {
        shared
            .progress
            .set_role(leader.map_or(Role::NoLeader, Role::Follows));
    }

    #[tokio::test]
    async fn a_server_that_leads_again_is_told_again_who_has_left() {
        let node = Node::of_a_test();
        let (shared, (told, mut reports)) = (node.shared(), unbounded_channel());
        shared.link.set(Arc::new(Leader(told))).unwrap();
        let leader = Some(RaftId(2));
        follow(shared, leader);
        let state = State::default();
        shared.callers.add(&Bytes::from_static(b"n"), 5, 1_000, &state);
        drop(shared.leave_line(5));
        tokio::spawn(report(Arc::downgrade(shared)));
        assert_eq!(reports.recv().await.unwrap().left, [5]);

        // Change the role twice without yielding, so that the reporter never observes the leaderless state.
        follow(shared, None);
        follow(shared, leader);

        let again = tokio::time::timeout(Duration::from_secs(60), reports.recv()).await;
        assert_eq!(again.unwrap().unwrap().left, [5]);
    }
}
