//! Handles requests to add and remove members, and collects the health data for autopilot.

use std::sync::Arc;

use futures_util::TryFutureExt as _;
use lictor_core::{
    AddMemberRequest, AutopilotConfig, AutopilotInput, Event, LastContacts, LeadershipEpoch, MonitoredNodes,
    REMOVED_BY_OPERATOR, deregister_command, former_servers, updated_member,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{
    Join, JoinReply, Leave, LeaveReply, MembersContext, ServerRow, join_reply::Outcome as Joining,
};
use lictor_raft::MemberChange;
use prost::Message as _;

use super::{Bootstrapper, rpc_kind};
use crate::leader_forwarding::RetryPolicy;
use crate::node::Shared;
use crate::pending_proposals::{ProposalClass, ResultDetail};
use crate::{Node, ProposeError};

/// Spawns a task that collects the input for an autopilot run. Does nothing if the server has no peer
/// transport.
pub(crate) fn collect_health(shared: &Arc<Shared>, epoch: LeadershipEpoch) {
    let Some(transport) = shared.transport.get().cloned() else {
        return;
    };
    let node = Node::from_shared(Arc::clone(shared));
    shared.spawn(async move {
        // Wait for all committed entries. Otherwise a health update could re-register a node whose removal is
        // already committed. This fails only during shutdown.
        let raft_status = &node.shared().raft_status;
        let _ = raft_status.wait_applied(raft_status.commit_index()).await;
        let membership = node.membership();
        let me = ServerRow {
            max_cluster_version: transport.max_cluster_version(),
            ..node.identity().to_member(node.raft_id())
        };
        let reported = |member: &ServerRow| {
            if member.raft_id == me.raft_id {
                updated_member(member, &me)
            } else {
                transport.updated_member(member)
            }
        };
        let input = AutopilotInput {
            nodes: MonitoredNodes::collect(&node.view(), &membership, |name| {
                node.shared().agents.since_heartbeat(name)
            }),
            last_contacts: node.last_contacts(),
            updated_members: membership.servers().filter_map(reported).collect(),
            autopilot: node.autopilot_config(),
            membership,
        };
        node.shared()
            .notify(Event::HealthCollected(epoch, Box::new(input)));
    });
}

fn refused(text: String) -> JoinReply {
    JoinReply {
        outcome: Joining::Refused.into(),
        text,
        ..JoinReply::default()
    }
}

/// Handles a join request from another server.
pub(super) async fn handle_join(node: &Node, bootstrapper: &Bootstrapper, join: Join) -> JoinReply {
    let server = join.server.unwrap_or_default();
    let Some(outcome) = bootstrapper.outcome() else {
        return refused("the contacted server is not a member of a cluster yet".to_owned());
    };
    if server.raft_id == 0 || server.name.is_empty() {
        return refused("join request lacks a Raft ID or node name".to_owned());
    }
    let (membership, id) = (node.membership(), RaftId(server.raft_id));
    if membership.was_removed_by_operator(id) {
        return refused(REMOVED_BY_OPERATOR.to_owned());
    }
    match node.add_learner_on_leader(server, false).await {
        Ok(()) => JoinReply {
            is_new: !membership.members().contains(id),
            outcome: Joining::Joined.into(),
            cluster_id: outcome.cluster_id().to_owned(),
            servers: node.membership().servers().cloned().collect(),
            ..JoinReply::default()
        },
        Err(ProposeError::Refused(text)) => refused(text),
        Err(ProposeError::NoLeader) => JoinReply {
            outcome: Joining::NotLeader.into(),
            leader: node
                .leader()
                .and_then(|leader| node.membership().get(leader).cloned()),
            ..JoinReply::default()
        },
        Err(error) => JoinReply {
            outcome: Joining::RetryLater.into(),
            text: error.to_string(),
            ..JoinReply::default()
        },
    }
}

/// Handles a request to remove a member.
pub(super) async fn handle_leave(node: &Node, leave: Leave) -> LeaveReply {
    let error = node.remove_on_leader(RaftId(leave.raft_id)).await.err();
    LeaveReply {
        is_removed: error.is_none(),
        not_leader: matches!(error, Some(ProposeError::NoLeader)),
        text: error.map(|error| error.to_string()).unwrap_or_default(),
    }
}

impl Node {
    /// Adds a server as a learner, or updates the address of an existing member. Must be called on the
    /// leader. Returns [`ProposeError::Refused`] if a live member has the same name or node ID, or if the
    /// server's build is too old.
    pub(crate) async fn add_learner_on_leader(
        &self,
        server: ServerRow,
        is_operator_request: bool,
    ) -> Result<(), ProposeError> {
        if !self.shared().raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let (bytes, last_contacts) = (server.encoded_len(), self.last_contacts());
        let event = |id| {
            Event::AddMember(
                id,
                Box::new(AddMemberRequest {
                    server,
                    is_operator_request,
                    last_contacts,
                }),
            )
        };
        self.submit(ProposalClass::Internal, bytes, ResultDetail::Plain, event)
            .await
            .map(drop)
    }

    pub(super) fn last_contacts(&self) -> LastContacts {
        let since_contact = |id| Some((id, self.shared().transport.get()?.since_contact(id)?));
        self.membership()
            .servers()
            .filter_map(|server| since_contact(RaftId(server.raft_id)))
            .collect()
    }

    /// Removes a member from the cluster and its node from the catalog, forwarding to the leader if
    /// necessary. Does nothing if `id` is not a member.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Node::change_members`] and [`Node::check_removal`], and
    /// [`ProposeError::NoLeader`] on timeout.
    pub async fn remove_member(&self, id: RaftId) -> Result<(), ProposeError> {
        if id == self.raft_id() && self.was_removed() {
            return Ok(());
        }
        self.check_removal(id).await?;
        let request = Leave { raft_id: id.0 };
        let left = |()| LeaveReply {
            is_removed: true,
            ..LeaveReply::default()
        };
        let local = || self.remove_on_leader(id).map_ok(left);
        let reply = self
            .forward_to_leader(rpc_kind::LEAVE, &request, RetryPolicy::Idempotent, local)
            .await?;
        reply
            .is_removed
            .then_some(())
            .ok_or(ProposeError::Storage(reply.text))
    }

    /// Checks that a majority of the voters other than `id` is alive. Otherwise removing `id` would lose the
    /// quorum.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] with the remedy if the quorum would be lost, and
    /// [`ProposeError::NoLeader`] if no leader is available.
    pub async fn check_removal(&self, id: RaftId) -> Result<(), ProposeError> {
        let membership = self.membership();
        let (target, others): (Vec<_>, Vec<_>) =
            membership.members().voters().partition(|voter| *voter == id);
        if target.is_empty() || others.is_empty() {
            return Ok(());
        }
        let mut dead = Vec::new();
        for other in &others {
            if !self.is_alive(*other).await? {
                dead.extend(membership.get(*other).map(|server| &*server.name));
            }
        }
        if dead.len() * 2 < others.len() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "removing this server would leave the cluster without a quorum; first restart {0}, or \
             force-leave {0}",
            dead.join(", ")
        )))
    }

    /// Returns the names of the servers in the catalog that are not members, because they were replaced or
    /// were restored from a snapshot.
    pub fn former_servers(&self) -> Vec<String> {
        former_servers(&self.view(), &self.membership())
            .map(|node| node.node.clone())
            .collect()
    }

    /// Removes a node from the catalog, which also invalidates its sessions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Node::propose`].
    pub async fn deregister(&self, node: &str) -> Result<(), ProposeError> {
        self.propose(deregister_command(node)).await.map(drop)
    }

    /// Removes a member. Must be called on the leader.
    async fn remove_on_leader(&self, id: RaftId) -> Result<(), ProposeError> {
        let membership = self.membership();
        if !self.shared().raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let Some(server) = membership.get(id) else {
            return Ok(());
        };
        if id == self.raft_id() {
            if self.shared().raft_status.is_sole_voter() {
                let text = "the last server of a cluster cannot leave it".to_owned();
                return Err(ProposeError::Storage(text));
            }
            // The next leader removes this server. If the transfer fails, the caller retries.
            let _ = self.transfer_and_wait(RaftId(0)).await;
            return Err(ProposeError::NoLeader);
        }
        let context = MembersContext {
            removed_by_operator: vec![id.0],
            ..MembersContext::default()
        };
        match self
            .change_members_with(vec![MemberChange::Remove(id)], &context)
            .await
        {
            Ok(_) => self.deregister(&server.name).await,
            // `NoLeader` makes the caller retry.
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            Err(error) => Err(error),
        }
    }

    /// Returns the effective autopilot settings: the replicated ones if set, otherwise the local
    /// configuration.
    pub fn autopilot_config(&self) -> Arc<AutopilotConfig> {
        match self.membership().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.shared().autopilot.load_full(),
        }
    }

    /// Sets this server's local autopilot settings. They apply until [`Self::set_autopilot`] stores
    /// cluster-wide settings.
    pub fn configure_autopilot(&self, config: AutopilotConfig) {
        self.shared().autopilot.store(Arc::new(config));
    }
}
