//! Carries the messages of the membership state machine in `lictor-core`: greetings, probes, and the requests to join and
//! to leave. The submodules also cover the operator's commands and the diagnosis of a lost quorum.

pub(crate) mod add_member;
pub(crate) mod discovery;
pub(crate) mod join_addresses;
pub(crate) mod join_command;
pub(crate) mod operator_rpc;
pub(crate) mod quorum;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::future::join_all;
use lictor_core::{
    AutopilotConfig, AutopilotInput, ClusterHealth, ClusterMembership, Event, FAILURE_TIMEOUT_MIN,
    HealthCallback, LeadershipEpoch, MemberRequest, MonitoredNodes, ProposeError, Survey, UNREACHABLE_AFTER,
    deregister_command, former_servers, leave_command, updated_member,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{Join, JoinReply, ProbeReply, ProbeRequest, Removal, RemovalKind, ServerRow};
use lictor_state::{Outcome, State};
use prost::Message as _;
use tokio::sync::oneshot;

use crate::clock::now;
use crate::membership::discovery::Discovery;
use crate::published_state::Replica;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{Transport, rpc_kind};
use crate::write::pending_proposals::ProposalClass;
use crate::write::{Precondition, Proposer};

/// Timeout for a probe. It covers the slowest supported link, and is shorter than the pause that autopilot takes for a
/// stall of its own.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1250);

/// While collecting health data waits for the apply stage, autopilot is notified at this interval. It would otherwise take the
/// wait for a stall of the leader, and forget how long each agent has been silent.
const PENDING_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Changes and monitors the set of servers in the cluster.
///
/// A method with a [`Precondition`] fails with [`ProposeError::Refused`] if the condition stops holding while the method waits
/// for a leader.
#[derive(Debug)]
pub struct Members {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    proposer: Arc<Proposer>,
    pub(crate) discovery: Arc<Discovery>,
    /// Locally configured autopilot settings. Replicated settings take precedence.
    autopilot: ArcSwap<AutopilotConfig>,
    /// The configured failure timeout, if any.
    configured_failure_timeout: OnceLock<Duration>,
    reconnect_timeout: OnceLock<Duration>,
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
            discovery: Discovery::new(replica, transport),
            autopilot: ArcSwap::default(),
            configured_failure_timeout: OnceLock::new(),
            reconnect_timeout: OnceLock::new(),
            has_left: AtomicBool::new(false),
        })
    }

    /// Passes a request to autopilot on this server, which must be the leader. Returns [`ProposeError::NoLeader`] whenever
    /// the caller must retry.
    async fn request(&self, request: MemberRequest) -> Result<Outcome, ProposeError> {
        if !self.replica.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let event = |id| Event::ChangeMembers(id, Box::new(request));
        match self
            .proposer
            .submit(ProposalClass::Internal, 0, None, event)
            .await
        {
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            result => result,
        }
    }

    /// Handles [`rpc_kind::JOIN`]. Returns [`ProposeError::Refused`] if a live member has the same name or node ID, if
    /// the server was removed by an operator, or if its build is too old.
    pub(crate) async fn handle_join(&self, join: Join) -> Result<JoinReply, ProposeError> {
        let id = RaftId(join.server.as_ref().map_or(0, |server| server.raft_id));
        let is_new = !self.replica.membership().members().contains(id);
        self.request(MemberRequest::Join(join)).await?;
        Ok(JoinReply {
            is_new,
            cluster_id: self.discovery.cluster().unwrap_or_default().cluster_id,
            servers: self.replica.membership().servers().cloned().collect(),
        })
    }

    /// Handles [`rpc_kind::LEAVE`]. A server that is removed also loses its node in the catalog.
    pub(crate) async fn handle_removal(&self, removal: Removal) -> Result<(), ProposeError> {
        let (id, before) = (RaftId(removal.raft_id), self.replica.membership());
        let command = match removal.kind() {
            RemovalKind::Leave => leave_command,
            _ => deregister_command,
        };
        self.request(MemberRequest::Remove(removal)).await?;
        let after = self.replica.membership();
        match before.name(id).filter(|name| !after.has_name(name)) {
            Some(name) => self.proposer.propose(command(name)).await.map(drop),
            None => Ok(()),
        }
    }

    /// Removes a member from the cluster and its node from the catalog, forwarding to the leader if
    /// necessary. The removed server can no longer rejoin by itself. That also applies to a server that had left
    /// gracefully, and would otherwise rejoin at its next start.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] with the remedy if the remaining voters would have no quorum, and otherwise
    /// the errors of a proposal.
    pub async fn remove_member(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
    ) -> Result<(), ProposeError> {
        self.request_removal(precondition, id, RemovalKind::Operator)
            .await
    }

    /// Like [`Self::remove_member`], but has no effect on a server that responds to the leader.
    pub async fn force_leave(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
    ) -> Result<(), ProposeError> {
        self.request_removal(precondition, id, RemovalKind::ForceLeave)
            .await
    }

    /// Has the leader remove the member `id`, or check whether it could.
    pub(crate) async fn request_removal(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
        kind: RemovalKind,
    ) -> Result<(), ProposeError> {
        if id == self.replica.me && self.replica.was_removed() {
            return Ok(());
        }
        let removal = Removal {
            raft_id: id.0,
            kind: kind.into(),
        };
        let since = now();
        let check = || self.proposer.recheck(precondition, since);
        let local = || self.handle_removal(removal);
        self.transport
            .forward_to_leader_if(check, rpc_kind::LEAVE, &removal, RetryPolicy::Idempotent, local)
            .await
    }

    /// Checks that the cluster would accept this server's leave.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::remove_member`].
    pub async fn check_leave(&self) -> Result<(), ProposeError> {
        if !self.has_place() || !self.replica.membership().is_voter(self.replica.me) {
            return Ok(());
        }
        self.request_removal(None, self.replica.me, RemovalKind::CheckLeave)
            .await
    }

    /// Removes this server from the cluster until its next start. The last voter remains a member.
    pub(crate) async fn leave(&self) -> Result<(), ProposeError> {
        self.discovery.step(|member, _| member.start_leaving());
        if self.has_place() {
            self.request_removal(None, self.replica.me, RemovalKind::Leave)
                .await?;
            self.has_left.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns whether this process has a place among other members. A clone must not give up the original's.
    fn has_place(&self) -> bool {
        let replica = &self.replica;
        let is_member =
            replica.membership().get(replica.me).is_some() && !self.has_left.load(Ordering::Relaxed);
        is_member && replica.has_peers() && !replica.raft_status.is_clone()
    }

    /// Returns the names of the servers in the catalog that are not members, because they were replaced or
    /// were restored from a snapshot.
    pub fn former_servers(&self) -> Vec<String> {
        former_servers(&self.replica.view(), &self.replica.membership())
            .map(|node| node.node.clone())
            .collect()
    }

    /// Returns the silence after which this server, as leader, declares a member failed.
    pub(crate) fn failure_timeout(&self) -> Duration {
        FAILURE_TIMEOUT_MIN.max(self.configured_failure_timeout.get().copied().unwrap_or_default())
    }

    /// Returns whether this server has heard from `peer` within [`UNREACHABLE_AFTER`].
    pub(crate) fn is_reachable(&self, peer: RaftId) -> bool {
        let since_contact = self.transport.link_to(peer).since_contact;
        peer == self.replica.me || since_contact.is_some_and(|ago| ago <= UNREACHABLE_AFTER)
    }

    /// Returns the effective autopilot settings: the replicated ones if set, otherwise the local
    /// configuration.
    pub fn autopilot_config(&self) -> Arc<AutopilotConfig> {
        match self.replica.membership().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.autopilot.load_full(),
        }
    }

    /// Sets this server's local autopilot settings. They apply until [`Self::set_autopilot`] stores
    /// cluster-wide settings.
    pub fn configure_autopilot(&self, config: AutopilotConfig) {
        self.autopilot.store(Arc::new(config));
    }

    /// Sets the silence after which this server, as leader, declares a member failed. Values below the default have no
    /// effect. Call it once, before the server starts.
    pub fn set_failure_timeout(&self, timeout: Duration) {
        self.configured_failure_timeout.get_or_init(|| timeout);
    }

    /// Sets the time after a client agent's failure at which this server, as leader, deregisters it. Zero selects the
    /// default. Call it once, before the server starts.
    pub fn set_reconnect_timeout(&self, timeout: Duration) {
        self.reconnect_timeout.get_or_init(|| timeout);
    }

    /// Spawns a task that collects the input for an autopilot run. Does nothing if the server has no peer
    /// transport. `monitored_nodes` selects the nodes whose health the run examines.
    pub(crate) fn collect_health(
        self: &Arc<Self>,
        epoch: LeadershipEpoch,
        monitored_nodes: impl FnOnce(&State, &ClusterMembership) -> MonitoredNodes + Send + 'static,
    ) {
        let Some(transport) = self.transport.link.get().cloned() else {
            return;
        };
        let members = Arc::clone(self);
        self.transport.spawn(async move {
            let (replica, raft_status) = (&members.replica, &members.replica.raft_status);
            // The core discards the input if the membership changes from here on, so a survey never predates a change.
            let membership = replica.membership();
            let survey = members.survey(&membership).await;
            // Wait until all committed entries are applied. Otherwise a health update could re-register a
            // node whose removal is already committed. The wait fails only during shutdown.
            let (surveyed_at, commit) = (replica.clock.elapsed(), raft_status.commit_index());
            while tokio::time::timeout(PENDING_REPORT_INTERVAL, raft_status.wait_applied(commit))
                .await
                .is_err()
            {
                if !raft_status.is_serving() {
                    return;
                }
                replica.notify(Event::HealthPending(epoch));
            }
            let view = replica.view();
            let me = ServerRow {
                max_cluster_version: transport.max_cluster_version(),
                ..replica.identity.to_member(replica.me)
            };
            // A server that does not respond may since have restarted with another version.
            let running = membership
                .servers()
                .filter(|member| survey.replies.contains_key(&RaftId(member.raft_id)));
            let updated_members = members.discovery.step(|local, _| {
                let current = |member: &ServerRow| {
                    if member.raft_id == me.raft_id {
                        me.clone()
                    } else {
                        local.peers.current_record(member)
                    }
                };
                running
                    .filter_map(|member| updated_member(member, &current(member)))
                    .collect()
            });
            let input = AutopilotInput {
                nodes: monitored_nodes(&view, &membership),
                autopilot: members.autopilot_config(),
                failure_timeout: members.failure_timeout(),
                reconnect_timeout: members.reconnect_timeout.get().copied().unwrap_or_default(),
                survey_age: replica.clock.elapsed().saturating_sub(surveyed_at),
                clock_ms: view.clock_ms(),
                replaced_at: view.replaced_at(),
                survey,
                updated_members,
                membership,
            };
            members
                .replica
                .notify(Event::HealthCollected(epoch, Box::new(input)));
        });
    }

    /// Probes the members that may be running. The others would only delay the result.
    async fn survey(&self, membership: &ClusterMembership) -> Survey {
        let commit = self.replica.raft_status.commit_index();
        let raft_status = &self.replica.raft_status;
        let term = raft_status
            .serving_term()
            .filter(|_| membership.cluster_version() >= 2);
        let probe = term.map(|term| ProbeRequest {
            term: term.0,
            applied: raft_status.applied_index().0,
        });
        let probe = &Bytes::from(probe.unwrap_or_default().encode_to_vec());
        let members = membership.servers().map(|server| RaftId(server.raft_id));
        let probes = members
            .filter(|id| self.transport.link_to(*id).is_alive())
            .map(|id| async move {
                let response = self.transport.link.get()?.call(
                    id,
                    rpc_kind::PROBE,
                    probe.clone(),
                    now() + PROBE_TIMEOUT,
                );
                let body = response.await.ok().filter(|body| !body.is_empty())?;
                Some((id, ProbeReply::decode(body).ok()?))
            });
        let replies = join_all(probes).await.into_iter().flatten();
        Survey {
            commit,
            replies: replies
                .chain([(self.replica.me, self.discovery.probe_reply())])
                .collect(),
        }
    }

    /// Starts a leadership transfer and returns immediately. The target is the server in `to`, or the most
    /// up-to-date voter if `to` is `None`. Does nothing if this server is not the leader.
    pub fn transfer_leadership(&self, to: Option<RaftId>) {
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
