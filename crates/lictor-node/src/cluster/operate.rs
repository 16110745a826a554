//! What operators ask of the group of servers, at any of them: the leader answers.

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

/// How long a leader waits until another has taken over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two looks at a server's life.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

impl Node {
    /// The members as the leader knows them, whoever leads.
    ///
    /// # Errors
    /// [`ProposeError::NoLeader`] when none could be asked in time.
    pub async fn census(&self) -> Result<Census, ProposeError> {
        match self.order(Order::Census(true)).await? {
            Done::Census(census) => Ok(census),
            _ => Err(ProposeError::NoLeader),
        }
    }

    /// Whether a server gives the leader a sign of life from now on. One that has just died is not taken for alive, as its
    /// health still says.
    ///
    /// # Errors
    /// As for [`Self::census`].
    pub async fn lives(&self, id: RaftId) -> Result<bool, ProposeError> {
        let from = tokio::time::Instant::now();
        loop {
            // Before the leader looks: its answer may be long on the way.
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

    /// Hands the leadership over, whoever leads: to `to`, or to the most caught-up voter. Waits until the leader has
    /// let go of it.
    ///
    /// # Errors
    /// [`ProposeError::Storage`] with the leader's words when it was not possible; [`ProposeError::OutcomeUnknown`].
    pub async fn hand_over(&self, to: Option<RaftId>) -> Result<(), ProposeError> {
        let to = to.map_or(0, |to| to.0);
        self.order(Order::TransferTo(to)).await.map(|_| ())
    }

    /// Sets how the group of servers looks after itself, for all of them; with `cas` only if that was set last by the
    /// entry of this index (0: never). Answers whether it did.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn set_autopilot(&self, autopilot: &Autopilot, cas: Option<u64>) -> Result<bool, ProposeError> {
        let set = SetAutopilot {
            autopilot: Some(autopilot.into()),
            cas,
        };
        let done = self.order(Order::SetAutopilot(set)).await?;
        Ok(matches!(done, Done::Done(true)))
    }

    /// Has the leader carry out an order.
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
        // Where it cannot be waited for what was done stands all the same.
        let _ = self.caught_up(LogIndex(reply.applied), deadline).await;
        match reply.result.ok_or(ProposeError::OutcomeUnknown)? {
            Done::Refused(text) => Err(ProposeError::Storage(text)),
            done => Ok(done),
        }
    }

    /// Carries out an order, if this server leads.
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

    /// Hands the leadership over, if this server leads: to `to`, or for 0 to the most caught-up voter.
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
        // The members stay as they are: the leader votes already.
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
