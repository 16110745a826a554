//! Cluster membership: adds and removes servers, and collects the health data for autopilot. The submodules
//! cover bootstrap, rejoin, operator requests and the servers of other datacenters.

pub(crate) mod add_member;
pub(crate) mod bootstrap;
pub(crate) mod join_addresses;
pub(crate) mod join_command;
pub(crate) mod operator_rpc;
pub(crate) mod quorum;
pub(crate) mod rejoin;
pub(crate) mod wan;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_core::{
    AddMemberRequest, AutopilotConfig, AutopilotInput, ClusterHealth, Event, HealthCallback, LastContacts,
    LeadershipEpoch, MonitoredNodes, ProposeError, RemovedByOperator, deregister_command, former_servers,
    updated_member,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{Join, JoinReply, Leave, MembersContext, Refusal, RefusalKind, ServerRow};
use lictor_raft::{Input, MemberChange};
use lictor_state::Outcome;
use prost::Message as _;
use tokio::sync::oneshot;

use crate::clock::now;
use crate::membership::bootstrap::Bootstrapper;
use crate::published_state::Replica;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::leader_reply::new_refusal;
use crate::transport::{Transport, rpc_kind};
use crate::write::pending_proposals::{ProposalClass, ResultDetail};
use crate::write::{Precondition, Proposer};

/// How long a leader that is being removed waits for a leadership transfer before it starts another.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a leaving leader keeps leading. If all servers leave at once, it removes the others meanwhile; without
/// the delay, they would only pass leadership around. A newly promoted voter also needs time to apply its
/// promotion, before which it ignores a transfer.
const LEADER_LEAVE_DELAY: Duration = Duration::from_millis(500);

/// Changes and monitors the set of servers in the cluster.
#[derive(Debug)]
pub(crate) struct Members {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    proposer: Arc<Proposer>,
    /// Locally configured autopilot settings. Replicated settings take precedence.
    autopilot: ArcSwap<AutopilotConfig>,
    /// Whether this server is leaving the cluster, and so must not rejoin it.
    is_leaving: AtomicBool,
    /// Whether this server has finished leaving. It may never apply its own removal.
    has_left: AtomicBool,
}

impl Members {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        proposer: &Arc<Proposer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            proposer: Arc::clone(proposer),
            autopilot: ArcSwap::default(),
            is_leaving: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
        })
    }

    /// Adds a server as a learner, or updates the address of an existing member. Must be called on the
    /// leader. Returns [`ProposeError::Refused`] if a live member has the same name or node ID, or if the
    /// server's build is too old.
    pub(crate) async fn add_learner_on_leader(
        &self,
        server: ServerRow,
        is_operator_request: bool,
    ) -> Result<(), ProposeError> {
        if !self.replica.raft_status.is_serving() {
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
        self.proposer
            .submit(ProposalClass::Internal, bytes, ResultDetail::Plain, event)
            .await
            .map(drop)
    }

    pub(crate) fn last_contacts(&self) -> LastContacts {
        let since_contact = |id| Some((id, self.transport.link.get()?.since_contact(id)?));
        self.replica
            .membership()
            .servers()
            .filter_map(|server| since_contact(RaftId(server.raft_id)))
            .collect()
    }

    /// Removes a member from the cluster and its node from the catalog, forwarding to the leader if
    /// necessary. The server does not rejoin by itself, also if it had left already.
    pub(crate) async fn remove_member(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
    ) -> Result<(), ProposeError> {
        let request = Leave {
            raft_id: id.0,
            is_voluntary: false,
        };
        self.request_removal(precondition, request).await
    }

    /// Removes this server from the cluster until its next start. The last voter remains a member.
    pub(crate) async fn leave(&self) -> Result<(), ProposeError> {
        self.is_leaving.store(true, Ordering::Relaxed);
        let (me, membership) = (self.replica.me, self.replica.membership());
        if self.has_left.load(Ordering::Relaxed) || membership.get(me).is_none() || !self.replica.has_peers()
        {
            return Ok(());
        }
        let request = Leave {
            raft_id: me.0,
            is_voluntary: true,
        };
        self.request_removal(None, request).await?;
        self.has_left.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn request_removal(
        &self,
        precondition: Option<&Precondition<'_>>,
        request: Leave,
    ) -> Result<(), ProposeError> {
        let id = RaftId(request.raft_id);
        if id == self.replica.me && self.replica.was_removed() {
            return Ok(());
        }
        let since = now();
        self.check_removal(id).await?;
        let check = || self.proposer.recheck(precondition, since);
        let local = || self.remove_on_leader(request);
        self.transport
            .forward_to_leader_if(check, rpc_kind::LEAVE, &request, RetryPolicy::Idempotent, local)
            .await
    }

    /// Checks that a majority of the voters other than `id` is alive. Otherwise removing `id` would lose the
    /// quorum.
    pub(crate) async fn check_removal(&self, id: RaftId) -> Result<(), ProposeError> {
        let membership = self.replica.membership();
        let (target, others): (Vec<_>, Vec<_>) =
            membership.members().voters().partition(|voter| *voter == id);
        if target.is_empty() || others.is_empty() {
            return Ok(());
        }
        let mut dead = Vec::new();
        for other in others {
            if !self.is_alive(other).await? {
                dead.push(other);
            }
        }
        // Count the voters again: a server that has left in the meantime is not dead.
        let membership = self.replica.membership();
        let others = || membership.members().voters().filter(|voter| *voter != id);
        let dead = others().filter(|voter| dead.contains(voter));
        let dead: Vec<_> = dead.filter_map(|voter| membership.name(voter)).collect();
        if dead.is_empty() || dead.len() * 2 < others().count() {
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
    pub(crate) fn former_servers(&self) -> Vec<String> {
        former_servers(&self.replica.view(), &self.replica.membership())
            .map(|node| node.node.clone())
            .collect()
    }

    /// Removes a member. Must be called on the leader. Returns [`ProposeError::NoLeader`] whenever the caller
    /// must retry.
    pub(crate) async fn remove_on_leader(&self, request: Leave) -> Result<(), ProposeError> {
        match self
            .try_remove(RaftId(request.raft_id), request.is_voluntary)
            .await
        {
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            result => result,
        }
    }

    async fn try_remove(&self, id: RaftId, is_voluntary: bool) -> Result<(), ProposeError> {
        if !self.replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        if is_voluntary {
            self.prepare_leave(id).await?;
        }
        let (me, membership) = (self.replica.me, self.replica.membership());
        let context = MembersContext {
            removed_by_operator: if is_voluntary { Vec::new() } else { vec![id.0] },
            ..MembersContext::default()
        };
        let Some(server) = membership.get(id) else {
            if !is_voluntary && membership.may_rejoin(id).is_some() {
                // Raft ignores the removal of a server that is not a member, so only the context takes effect.
                self.change_members_with(vec![MemberChange::Remove(id)], &context)
                    .await?;
            }
            return Ok(());
        };
        if id == me && membership.members().is_sole_voter(me) {
            let text = "the last server of a cluster cannot leave it".to_owned();
            return if is_voluntary {
                Ok(())
            } else {
                Err(ProposeError::Storage(text))
            };
        }
        if id == me {
            // The leader cannot remove itself. It transfers leadership, and the caller retries the removal on
            // the next leader. If the transfer fails, the retry starts another transfer.
            self.transfer_leadership(None);
            let _ =
                tokio::time::timeout(TRANSFER_RETRY_INTERVAL, self.replica.leader_changed(Some(me))).await;
            return Err(ProposeError::NoLeader);
        }
        self.change_members_with(vec![MemberChange::Remove(id)], &context)
            .await?;
        self.proposer
            .propose(deregister_command(&server.name))
            .await
            .map(drop)
    }

    /// Promotes an up-to-date learner in place of the voter `leaving`, and pauses if that is this leader.
    async fn prepare_leave(&self, leaving: RaftId) -> Result<(), ProposeError> {
        let event = |id| Event::PromoteSuccessor(id, leaving, self.autopilot_config());
        self.proposer
            .submit(ProposalClass::Internal, 0, ResultDetail::Plain, event)
            .await?;
        if leaving == self.replica.me {
            tokio::time::sleep(LEADER_LEAVE_DELAY).await;
        }
        Ok(())
    }

    /// Returns the effective autopilot settings: the replicated ones if set, otherwise the local
    /// configuration.
    pub(crate) fn autopilot_config(&self) -> Arc<AutopilotConfig> {
        match self.replica.membership().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.autopilot.load_full(),
        }
    }

    /// Sets this server's local autopilot settings. They apply until [`Self::set_autopilot`] stores
    /// cluster-wide settings.
    pub(crate) fn configure_autopilot(&self, config: AutopilotConfig) {
        self.autopilot.store(Arc::new(config));
    }

    /// Handles a join request from another server.
    pub(crate) async fn handle_join(
        &self,
        bootstrapper: &Bootstrapper,
        join: Join,
    ) -> Result<JoinReply, Refusal> {
        let refusal = |kind, text: &str| new_refusal(kind, text, Vec::new());
        let server = join.server.unwrap_or_default();
        let Some(outcome) = bootstrapper.outcome() else {
            let text = "the contacted server is not a member of a cluster yet";
            return Err(refusal(RefusalKind::NotLeader, text));
        };
        if server.raft_id == 0 || server.name.is_empty() {
            return Err(refusal(
                RefusalKind::Refused,
                "join request lacks a Raft ID or node name",
            ));
        }
        let id = RaftId(server.raft_id);
        let is_new = !self.replica.membership().members().contains(id);
        let added = self.add_learner_on_leader(server, join.is_operator_request).await;
        let membership = self.replica.membership();
        match added {
            Ok(()) => Ok(JoinReply {
                is_new,
                cluster_id: outcome.cluster_id().to_owned(),
                servers: membership.servers().cloned().collect(),
            }),
            // Only the leader reports this. Another server may have missed that the removal was undone.
            Err(ProposeError::Refused(_))
                if !join.is_operator_request && membership.was_removed_by_operator(id) =>
            {
                Err(refusal(
                    RefusalKind::RemovedByOperator,
                    &RemovedByOperator.to_string(),
                ))
            }
            Err(ProposeError::Refused(text)) => Err(refusal(RefusalKind::Refused, &text)),
            Err(ProposeError::NoLeader) => Err(Refusal {
                leader: self
                    .replica
                    .leader()
                    .and_then(|leader| membership.get(leader).cloned()),
                ..refusal(RefusalKind::NotLeader, "")
            }),
            // The other errors are temporary, and the joining server only logs them before it retries.
            Err(error) => Err(refusal(RefusalKind::OutcomeUnknown, &error.to_string())),
        }
    }

    /// Spawns a task that collects the input for an autopilot run. Does nothing if the server has no peer
    /// transport. `since_heartbeat` returns the time since the last heartbeat of the named client agent.
    pub(crate) fn collect_health(
        self: &Arc<Self>,
        epoch: LeadershipEpoch,
        since_heartbeat: impl Fn(&str) -> Option<Duration> + Send + 'static,
    ) {
        let Some(transport) = self.transport.link.get().cloned() else {
            return;
        };
        let members = Arc::clone(self);
        self.transport.spawn(async move {
            // Wait until all committed entries are applied. Otherwise a health update could re-register a
            // node whose removal is already committed. The wait fails only during shutdown.
            let raft_status = &members.replica.raft_status;
            let _ = raft_status.wait_applied(raft_status.commit_index()).await;
            let membership = members.replica.membership();
            let me = ServerRow {
                max_cluster_version: transport.max_cluster_version(),
                ..members.replica.identity.to_member(members.replica.me)
            };
            let reported = |member: &ServerRow| {
                if member.raft_id == me.raft_id {
                    updated_member(member, &me)
                } else {
                    transport.updated_member(member)
                }
            };
            let input = AutopilotInput {
                nodes: MonitoredNodes::collect(&members.replica.view(), &membership, since_heartbeat),
                last_contacts: members.last_contacts(),
                updated_members: membership.servers().filter_map(reported).collect(),
                autopilot: members.autopilot_config(),
                membership,
            };
            members
                .replica
                .notify(Event::HealthCollected(epoch, Box::new(input)));
        });
    }

    /// Proposes a membership change and waits until it is applied on this server, which must be the leader.
    /// `servers` holds the records of new members.
    pub(crate) async fn change_members(
        &self,
        changes: Vec<MemberChange>,
        servers: Vec<ServerRow>,
    ) -> Result<(), ProposeError> {
        let context = MembersContext {
            servers,
            ..MembersContext::default()
        };
        self.change_members_with(changes, &context).await.map(|_| ())
    }

    /// Proposes a membership change whose log entry also carries `context` (server records, removals or
    /// autopilot settings). The outcome is `false` if the check-and-set of the autopilot settings failed.
    pub(crate) async fn change_members_with(
        &self,
        changes: Vec<MemberChange>,
        context: &MembersContext,
    ) -> Result<Outcome, ProposeError> {
        if !self.replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let context = context.encode_to_vec();
        self.proposer
            .submit(
                ProposalClass::Internal,
                context.len(),
                ResultDetail::Plain,
                |id| Input::ChangeMembers { id, changes, context }.into(),
            )
            .await
    }

    /// Starts a leadership transfer and returns immediately. The target is the server in `to`, or the most
    /// up-to-date voter if `to` is `None`. Does nothing if this server is not the leader.
    pub(crate) fn transfer_leadership(&self, to: Option<RaftId>) {
        self.replica.notify(Event::TransferLeadership(to));
    }

    /// Returns this server's current view of the other members, or `None` if the pipeline is not running.
    pub(crate) async fn cluster_health(&self) -> Option<ClusterHealth> {
        if !self.replica.raft_status.is_started() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if the caller was cancelled.
        self.replica
            .notify(Event::QueryHealth(HealthCallback(Box::new(|health| {
                drop(sender.send(health));
            }))));
        receiver.await.ok()
    }
}
