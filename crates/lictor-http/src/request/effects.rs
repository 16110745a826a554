//! The effects that handlers can have. Each requires a [`Permit`] and confirms it just before it acts.
//!
//! Handlers see the node and the agent only through the wrappers in this module. A wrapper dereferences to a
//! read-only handle. A method with an effect is unreachable until this module wraps it.
//!
//! The outer `Result` of a method is the confirmation of the permit. If it is an error, there was no effect.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use lictor_agent::{
    Agent, AgentReader, CheckDefinition, Error, Event, Health, LocalError, ReloadError, Secret,
    ServiceDefinition, TokenKind,
};
use lictor_node::{
    AddMemberError, AutopilotConfig, JoinError, KeyringChange, KeyringResponse, LockAttempt, LockRequest,
    NewMember, Node, NodeReader, Precondition, ProposeError, RestoreError, SnapshotUpload, UpstreamError,
    WanMember,
};
use lictor_proto::v1::{AclReplicationStatus, NodeRow, SessionRow};
use lictor_proto::{Command, RaftId, SessionId};
use lictor_state::Outcome;
use uuid::Uuid;

use crate::request::acl::{Permit, RequestAuthorizer};
use crate::response::error::ApiError;

/// The node, whose effects require a [`Permit`].
#[derive(Clone)]
pub(crate) struct GuardedNode(Node);

/// The agent, whose effects require a [`Permit`].
pub(crate) struct GuardedAgent(Agent);

impl Deref for GuardedNode {
    type Target = NodeReader;

    fn deref(&self) -> &NodeReader {
        &self.0
    }
}

impl Deref for GuardedAgent {
    type Target = AgentReader;

    fn deref(&self) -> &AgentReader {
        &self.0
    }
}

/// Defines methods that confirm a permit and then call the inner method of the same name. For a method of a subsystem, the
/// accessor of that subsystem follows `=>`.
macro_rules! require_permit {
    ($(async fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty $(=> $subsystem:ident)?;)*) => {$(
        pub(crate) async fn $name(&self, permit: &Permit, $($argument: $type),*) -> Result<$output, ApiError> {
            permit.confirm().await?;
            Ok(self.0$(.$subsystem())?.$name($($argument),*).await)
        }
    )*};
}

/// Like `require_permit`, for inner methods that may wait for a leader, and so take a [`Precondition`].
macro_rules! require_permit_on_retry {
    ($(async fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty $(=> $subsystem:ident)?;)*) => {$(
        pub(crate) async fn $name(
            &self,
            permit: &Permit,
            $($argument: $type),*
        ) -> Result<Result<$output, ProposeError>, ApiError> {
            permit.confirm().await?;
            let precondition = precondition(permit);
            let result = self.0$(.$subsystem())?.$name(precondition.as_deref(), $($argument),*).await;
            if matches!(result, Err(ProposeError::Refused(_))) {
                permit.check()?;
            }
            Ok(result)
        }
    )*};
}

impl GuardedNode {
    /// Calls [`lictor_node::AgentService::set_has_request_limits`]. It needs no permit, because it only mirrors the
    /// configuration.
    pub(super) fn set_has_request_limits(&self, has_limits: bool) {
        self.0.agents().set_has_request_limits(has_limits);
    }

    pub(crate) fn new(node: Node) -> Self {
        Self(node)
    }

    require_permit! {
        async fn add_member(new_member: &NewMember) -> Result<(), AddMemberError> => members;
        async fn change_cluster_keys(change: KeyringChange) -> Vec<KeyringResponse> => keyrings;
        async fn confirm_acl_primary(cluster: Uuid) -> Result<AclReplicationStatus, ProposeError>;
        async fn join_at(contact: &str) -> Result<(), UpstreamError>;
        async fn join_server(contact: &str) -> Result<(), JoinError> => members;
        async fn join_wan(contact: &str) -> Result<(), JoinError> => federation;
        async fn leave_as_client_agent() -> Result<(), UpstreamError>;
        async fn leave_as_server() -> Result<(), ProposeError>;
    }

    require_permit_on_retry! {
        async fn deregister(node: &str) -> ();
        async fn force_leave(id: RaftId) -> () => members;
        async fn force_leave_wan(member: &WanMember, prune: bool) -> () => federation;
        async fn remove_agent(node: NodeRow) -> ();
        async fn remove_member(id: RaftId) -> () => members;
        async fn request_leadership_transfer(to: Option<RaftId>) -> () => members;
        async fn set_autopilot(config: &AutopilotConfig, cas: Option<u64>) -> bool => members;
    }

    pub(crate) fn propose(
        &self,
        permit: &Permit,
        command: Command,
    ) -> impl Future<Output = Result<Result<Outcome, ProposeError>, ApiError>> {
        self.propose_if(permit, command, false)
    }

    /// Proposes a command. With `explain`, the outcome of a KV command is [`Outcome::Explained`].
    pub(crate) async fn propose_if(
        &self,
        permit: &Permit,
        command: Command,
        explain: bool,
    ) -> Result<Result<Outcome, ProposeError>, ApiError> {
        permit.confirm().await?;
        let holds = || permit.check().is_ok();
        let precondition = permit.is_revocable().then_some::<&Precondition<'_>>(&holds);
        let result = self.0.propose_if(precondition, command, explain).await;
        if matches!(result, Err(ProposeError::Refused(_))) {
            permit.check()?;
        }
        Ok(result)
    }

    pub(crate) async fn acquire_or_wait(
        &self,
        permit: &Permit,
        request: LockRequest,
    ) -> Result<Result<LockAttempt, ProposeError>, ApiError> {
        permit.confirm().await?;
        let result = self
            .0
            .lock_queues()
            .acquire_or_wait(precondition(permit), request)
            .await;
        if matches!(result, Err(ProposeError::Refused(_))) {
            permit.check()?;
        }
        Ok(result)
    }

    /// Starts the upload of a snapshot file. [`Self::restore`] confirms the permit.
    pub(crate) fn upload(&self, _permit: &Permit) -> std::io::Result<SnapshotUpload> {
        self.0.restorer().upload()
    }

    /// Restores a snapshot. If this server forwards the restore, the leader authorizes the token again.
    pub(crate) async fn restore(
        &self,
        permit: &Permit,
        authz: &RequestAuthorizer,
        upload: SnapshotUpload,
    ) -> Result<Result<(), RestoreError>, ApiError> {
        permit.confirm().await?;
        let token = authz.secret_for_leader().map(str::to_owned);
        let result = self
            .0
            .restorer()
            .restore(precondition(permit), token, upload)
            .await;
        if matches!(
            result,
            Err(RestoreError::Propose(ProposeError::Refused(_)) | RestoreError::Leader(_))
        ) {
            permit.check()?;
        }
        Ok(result)
    }

    pub(crate) async fn broadcast(&self, permit: &Permit, body: &Bytes) -> Result<(), ApiError> {
        permit.confirm().await?;
        self.0.broadcasts().broadcast(body);
        Ok(())
    }

    pub(crate) async fn report_backup(&self, permit: &Permit, restorable_ms: u64) -> Result<(), ApiError> {
        permit.confirm().await?;
        self.0.report_backup(restorable_ms);
        Ok(())
    }

    /// Renews a session. This takes no permit, because the leader checks the token as it renews: a renewal
    /// must not wait for this server's apply stage. A denial is [`ProposeError::Refused`].
    pub(crate) async fn renew_session(
        &self,
        authz: &RequestAuthorizer,
        id: SessionId,
    ) -> Result<Option<Arc<SessionRow>>, ProposeError> {
        let token = authz.secret_for_leader();
        self.0.sessions().renew_session(id, token).await
    }
}

/// Returns the check that the node repeats if it has to hold an effect, for example for lack of a leader.
fn precondition(permit: &Permit) -> Option<Box<Precondition<'static>>> {
    let permit = permit.is_revocable().then(|| permit.clone())?;
    Some(Box::new(move || permit.check().is_ok()))
}

impl GuardedAgent {
    pub(crate) fn new(agent: Agent) -> Self {
        Self(agent)
    }

    require_permit! {
        async fn deregister_check(id: &str) -> Result<(), Error>;
        async fn deregister_service(id: &str) -> Result<(), Error>;
        async fn register_check(check: CheckDefinition) -> Result<(), Error>;
        async fn register_service(service: ServiceDefinition, replace_checks: bool) -> Result<(), Error>;
        async fn request_reload() -> Result<Vec<String>, ReloadError>;
        async fn set_maintenance(service: Option<&str>, enable: bool, reason: &str, token: Secret) -> Result<(), Error>;
        async fn set_token(kind: TokenKind, secret: Secret) -> Result<(), Error>;
    }

    pub(crate) async fn update_ttl(
        &self,
        permit: &Permit,
        check: &str,
        health: Health,
        output: &str,
    ) -> Result<Result<(), LocalError>, ApiError> {
        permit.confirm().await?;
        Ok(self.0.update_ttl(check, health, output))
    }

    /// Shuts the agent down. The caller confirms the permit, because the agent may already have left the cluster.
    pub(crate) fn leave(&self, _confirmed: &Permit) {
        self.0.leave();
    }

    /// Delivers a user event to this agent. Its broadcast to the other agents has confirmed the permit.
    pub(crate) fn receive_event(&self, _confirmed: &Permit, event: Event) {
        self.0.receive_event(event);
    }
}
