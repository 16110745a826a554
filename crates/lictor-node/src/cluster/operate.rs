//! Operator RPCs: cluster health, leadership transfer and autopilot settings. Any server accepts them and
//! forwards them to the leader.

use std::time::Duration;

use futures_util::FutureExt as _;
use lictor_core::{ALIVE_WITHIN, Autopilot, DEAD_AFTER};
use lictor_proto::v1::operate::Order;
use lictor_proto::v1::operate_reply::Result as Done;
use lictor_proto::v1::{Census, MembersContext, Operate, OperateReply, ServerHealth, SetAutopilot};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::MemberChange;
use lictor_state::Outcome;

use super::kind;
use crate::node::LEADER_WAIT;
use crate::pipeline::now;
use crate::seeking::Unanswered;
use crate::{Node, ProposeError};

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling a server's liveness.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

impl Node {
    /// Returns the health of all members as seen by the leader.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader responds before the timeout.
    pub async fn census(&self) -> Result<Census, ProposeError> {
        match self.order(Order::Census(true)).await? {
            Done::Census(census) => Ok(census),
            _ => Err(ProposeError::NoLeader),
        }
    }

    /// Returns whether the leader hears from a server after this call starts. Unlike the health report, this
    /// detects a server that has just failed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::server_health`].
    pub async fn lives(&self, id: RaftId) -> Result<bool, ProposeError> {
        let from = tokio::time::Instant::now();
        loop {
            // Measure before sending the request, because the response may be delayed.
            let asked = from.elapsed();
            let census = self.census().await?;
            let health = census.servers.iter().find(|health| health.raft_id == id.0);
            let Some(health) = health.filter(|health| health.alive) else {
                return Ok(false);
            };
            let silence = health.silence_ms.map(Duration::from_millis);
            if silence.is_some_and(|silence| silence < asked) {
                return Ok(true);
            }
            if asked > ALIVE_WITHIN {
                return Ok(false);
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Asks the leader to transfer leadership to `to`, or to the most up-to-date voter if `None`. Waits until
    /// the leader has stepped down.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Storage`] with the leader's message if the transfer fails, and
    /// [`ProposeError::OutcomeUnknown`] if the leader does not respond.
    pub async fn hand_over(&self, to: Option<RaftId>) -> Result<(), ProposeError> {
        let to = to.map_or(0, |to| to.0);
        self.order(Order::TransferTo(to)).await.map(|_| ())
    }

    /// Stores cluster-wide autopilot settings. With `cas`, does so only if it equals the settings' modify
    /// index (0 if never set). Returns whether the settings were stored.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::propose`].
    pub async fn set_autopilot(&self, autopilot: &Autopilot, cas: Option<u64>) -> Result<bool, ProposeError> {
        let set = SetAutopilot {
            autopilot: Some(autopilot.into()),
            cas,
        };
        let done = self.order(Order::SetAutopilot(set)).await?;
        Ok(matches!(done, Done::Done(true)))
    }

    /// Executes an operator request on the leader.
    async fn order(&self, order: Order) -> Result<Done, ProposeError> {
        let unanswered = match order {
            Order::Census(_) => Unanswered::AskAgain,
            Order::TransferTo(_) | Order::SetAutopilot(_) => Unanswered::GiveUp,
        };
        let (order, deadline) = (Operate { order: Some(order) }, now() + LEADER_WAIT);
        let reply = self
            .ask_leader(kind::OPERATE, &order, unanswered, || {
                self.take_order(order).map(Ok)
            })
            .await?;
        // The operation has taken effect even if this server does not catch up before the deadline.
        let _ = self.caught_up(LogIndex(reply.applied), deadline).await;
        match reply.result.ok_or(ProposeError::OutcomeUnknown)? {
            Done::Refused(text) => Err(ProposeError::Storage(text)),
            done => Ok(done),
        }
    }

    /// Executes an operator request if this server is the leader.
    pub(super) async fn take_order(&self, operate: Operate) -> OperateReply {
        let progress = &self.shared().progress;
        let done = match operate.order {
            None => Done::Refused("malformed operator request".to_owned()),
            _ if !progress.is_serving() => Done::NotNow(true),
            Some(Order::Census(_)) => self.census_here().await.map_or(Done::NotNow(true), Done::Census),
            Some(Order::TransferTo(to)) => self.transfer(RaftId(to)).await,
            Some(Order::SetAutopilot(set)) => self.set_autopilot_here(set).await,
        };
        OperateReply {
            applied: progress.applied_index().0,
            result: Some(done),
        }
    }

    async fn census_here(&self) -> Option<Census> {
        let survey = self.survey().await?;
        let autopilot = self.autopilot();
        let heard = self.silences();
        let stable_ms = |id| survey.stable.get(&id).copied().map_or(0, ms);
        let me = ServerHealth {
            raft_id: self.raft_id().0,
            alive: true,
            healthy: true,
            stable_ms: stable_ms(self.raft_id()),
            silence_ms: Some(0),
            last_index: survey.status.last.0,
        };
        let others = survey.peers.iter().map(|peer| {
            let silence = survey.silence(peer);
            ServerHealth {
                raft_id: peer.id.0,
                alive: survey
                    .quiet(peer, &heard)
                    .is_some_and(|quiet| quiet <= DEAD_AFTER),
                healthy: survey.is_healthy(peer, &autopilot),
                stable_ms: stable_ms(peer.id),
                silence_ms: silence.map(ms),
                last_index: peer.matched.0,
            }
        });
        Some(Census {
            leader: self.raft_id().0,
            term: survey.status.term.0,
            servers: std::iter::once(me).chain(others).collect(),
        })
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter if `to` is 0, and waits for the result.
    /// Must be called on the leader.
    pub(super) async fn transfer(&self, to: RaftId) -> Done {
        let me = self.raft_id();
        let to = (to.0 != 0).then_some(to);
        let refused = |text: &str| Done::Refused(text.to_owned());
        let roster = self.roster();
        if to == Some(me) {
            return refused("cannot transfer leadership to itself");
        }
        if to.is_some_and(|to| !roster.members().voters().any(|voter| voter == to)) {
            return refused("cannot transfer leadership to a server that is not a voter");
        }
        if roster.members().is_sole_voter(me) {
            return refused("cannot find peer");
        }
        self.transfer_leadership(to);
        match tokio::time::timeout(TRANSFER_TIMEOUT, self.leader_changed(Some(me))).await {
            Ok(()) => Done::Done(true),
            Err(_) => refused("leadership transfer timeout"),
        }
    }

    async fn set_autopilot_here(&self, set: SetAutopilot) -> Done {
        let context = MembersContext {
            autopilot: Some(set),
            ..MembersContext::default()
        };
        // The settings travel in a membership change entry. Adding the leader as a voter is a no-op.
        let changes = vec![MemberChange::AddVoter(self.raft_id())];
        match self.change_members_with(changes, &context).await {
            Ok(outcome) => Done::Done(matches!(outcome, Outcome::Bool(true))),
            Err(ProposeError::NoLeader | ProposeError::ChangePending) => Done::NotNow(true),
            Err(error) => Done::Refused(error.to_string()),
        }
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
