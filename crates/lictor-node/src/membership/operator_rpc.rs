//! Operator RPCs: cluster health, leadership transfer, autopilot settings and other datacenters. Any server accepts them and
//! forwards them to the leader.

use std::time::Duration;

use lictor_core::{AutopilotConfig, MemberRequest, ProposeError};
use lictor_proto::v1::operator_reply::Result as Done;
use lictor_proto::v1::operator_request::Operation;
use lictor_proto::v1::{
    AutopilotRow, ClusterHealthReport, FederationChange, FederationChanges, MembersContext, OperatorReply,
    OperatorRequest, ServerHealthReport, SetAutopilot,
};
use lictor_proto::{LogIndex, RaftId};
use lictor_raft::{DiskStatus, Input, MemberChange};
use lictor_state::Outcome;
use prost::Message as _;

use crate::clock::now;
use crate::membership::Members;
use crate::published_state::RPC_HOLD_TIMEOUT;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::rpc_kind;
use crate::write::Precondition;
use crate::write::pending_proposals::ProposalClass;

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl Members {
    /// Returns the health of all members as seen by the leader.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader responds before the timeout.
    pub async fn server_health(&self) -> Result<ClusterHealthReport, ProposeError> {
        match self.operator_rpc(None, Operation::GetHealth(true)).await? {
            Done::Health(report) => Ok(report),
            Done::Done(_) => Err(ProposeError::NoLeader),
        }
    }

    /// Asks the leader to transfer leadership, and waits until the leader has stepped down. The target is the
    /// server in `to`, or the most up-to-date voter if `to` is `None`.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Storage`] with the leader's message if the transfer fails, and
    /// [`ProposeError::OutcomeUnknown`] if the leader does not respond.
    pub async fn request_leadership_transfer(
        &self,
        precondition: Option<&Precondition<'_>>,
        to: Option<RaftId>,
    ) -> Result<(), ProposeError> {
        let to = to.map_or(0, |to| to.0);
        self.operator_rpc(precondition, Operation::TransferTo(to))
            .await
            .map(|_| ())
    }

    /// Stores cluster-wide autopilot settings, and returns whether they were stored. If `cas` is set, its
    /// value must equal the modify index of the current settings (0 if never set).
    pub async fn set_autopilot(
        &self,
        precondition: Option<&Precondition<'_>>,
        config: &AutopilotConfig,
        cas: Option<u64>,
    ) -> Result<bool, ProposeError> {
        let row = AutopilotRow::from(config);
        self.replica.check_cluster_version(row.min_cluster_version())?;
        let set = SetAutopilot {
            autopilot: Some(row),
            cas,
        };
        let done = self
            .operator_rpc(precondition, Operation::SetAutopilot(set))
            .await?;
        Ok(matches!(done, Done::Done(true)))
    }

    /// Asks the leader to change the table of other datacenters, and waits until this server has applied that.
    pub(crate) async fn federate(
        &self,
        precondition: Option<&Precondition<'_>>,
        changes: Vec<FederationChange>,
    ) -> Result<(), ProposeError> {
        let operation = Operation::Federate(FederationChanges { changes });
        self.operator_rpc(precondition, operation).await.map(drop)
    }

    /// Executes an operator request on the leader.
    async fn operator_rpc(
        &self,
        precondition: Option<&Precondition<'_>>,
        request: Operation,
    ) -> Result<Done, ProposeError> {
        let retry = match request {
            Operation::GetHealth(_) | Operation::Federate(_) => RetryPolicy::Idempotent,
            Operation::TransferTo(_) | Operation::SetAutopilot(_) => RetryPolicy::AtMostOnce,
        };
        let request = OperatorRequest {
            operation: Some(request),
        };
        let since = now();
        let deadline = since + RPC_HOLD_TIMEOUT;
        let check = || self.proposer.recheck(precondition, since);
        let reply = self
            .transport
            .forward_to_leader_if(check, rpc_kind::OPERATOR, &request, retry, || {
                self.handle_operator(request.clone())
            })
            .await?;
        // The operation has taken effect even if this server does not catch up before the deadline.
        let _ = self.replica.catch_up(LogIndex(reply.applied), deadline).await;
        reply.result.ok_or(ProposeError::OutcomeUnknown)
    }

    /// Executes an operator request if this server is the leader.
    pub(crate) async fn handle_operator(
        &self,
        operate: OperatorRequest,
    ) -> Result<OperatorReply, ProposeError> {
        let raft_status = &self.replica.raft_status;
        let done = match operate.operation {
            None => return Err(ProposeError::Refused("malformed operator request".to_owned())),
            _ if !raft_status.is_serving() => return Err(ProposeError::NoLeader),
            Some(Operation::GetHealth(_)) => Done::Health(
                self.server_health_on_leader()
                    .await
                    .ok_or(ProposeError::NoLeader)?,
            ),
            Some(Operation::TransferTo(to)) => {
                self.transfer_and_wait(RaftId(to)).await?;
                Done::Done(true)
            }
            Some(Operation::SetAutopilot(set)) => Done::Done(self.set_autopilot_on_leader(set).await?),
            Some(Operation::Federate(federate)) => {
                self.request(MemberRequest::Federate(federate.changes)).await?;
                Done::Done(true)
            }
        };
        Ok(OperatorReply {
            applied: raft_status.applied_index().0,
            result: Some(done),
        })
    }

    async fn server_health_on_leader(&self) -> Option<ClusterHealthReport> {
        let cluster = self.cluster_health().await?;
        let config = self.autopilot_config();
        let stable_ms = |id| cluster.healthy_for.get(&id).copied().map_or(0, ms);
        let me = ServerHealthReport {
            raft_id: self.replica.me.0,
            alive: true,
            healthy: cluster.disk == DiskStatus::Ok,
            stable_ms: stable_ms(self.replica.me),
            last_contact_ms: Some(0),
            last_index: cluster.status.last.0,
            disk_status: cluster.disk.code().into(),
            ..ServerHealthReport::default()
        };
        let others = cluster.peers.iter().map(|peer| {
            let since_contact = cluster.since_raft_contact(peer);
            let blocker = cluster.promotion_blockers.get(&peer.id).copied();
            ServerHealthReport {
                raft_id: peer.id.0,
                alive: cluster
                    .since_any_contact(peer)
                    .is_some_and(|elapsed| elapsed <= self.failure_timeout()),
                healthy: cluster.is_healthy(peer, &config),
                stable_ms: stable_ms(peer.id),
                last_contact_ms: since_contact.map(ms),
                last_index: peer.matched.0,
                disk_status: peer.disk.code().into(),
                promotion_blocker: blocker.unwrap_or_default().into(),
            }
        });
        Some(ClusterHealthReport {
            leader: self.replica.me.0,
            term: cluster.status.term.0,
            servers: std::iter::once(me).chain(others).collect(),
        })
    }

    /// Transfers leadership and waits for the result. The target is the server with Raft ID `to`, or the most
    /// up-to-date voter if `to` is 0. Must be called on the leader.
    pub(crate) async fn transfer_and_wait(&self, to: RaftId) -> Result<(), ProposeError> {
        let me = self.replica.me;
        let to = (to.0 != 0).then_some(to);
        let refused = |text: &str| Err(ProposeError::Refused(text.to_owned()));
        let membership = self.replica.membership();
        if to == Some(me) {
            return refused("cannot transfer leadership to itself");
        }
        if to.is_some_and(|to| !membership.is_voter(to)) {
            return refused("cannot transfer leadership to a server that is not a voter");
        }
        if membership.members().is_sole_voter(me) {
            return refused("cannot find peer");
        }
        self.transfer_leadership(to);
        match tokio::time::timeout(TRANSFER_TIMEOUT, self.replica.leader_changed(Some(me))).await {
            Ok(()) => Ok(()),
            Err(_) => refused("leadership transfer timeout"),
        }
    }

    async fn set_autopilot_on_leader(&self, set: SetAutopilot) -> Result<bool, ProposeError> {
        if self.transport.link.get().is_some() {
            let outcome = self.request(MemberRequest::Configure(set)).await?;
            return Ok(matches!(outcome, Outcome::Bool(true)));
        }
        // A development server whose peer ports are in use runs no autopilot, so it proposes the change itself.
        let context = MembersContext {
            autopilot: Some(set),
            ..MembersContext::default()
        };
        let changes = vec![MemberChange::AddVoter(self.replica.me)];
        let (context, class) = (context.encode_to_vec(), ProposalClass::Internal);
        let event = |id| Input::ChangeMembers { id, changes, context }.into();
        match self.proposer.submit(class, 0, None, event).await {
            Ok(outcome) => Ok(matches!(outcome, Outcome::Bool(true))),
            // Report `NoLeader`, because that error makes the caller retry.
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            Err(error) => Err(error),
        }
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
