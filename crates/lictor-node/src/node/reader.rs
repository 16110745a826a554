//! [`NodeReader`], the part of the node's API that has no effects.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_archive::SnapshotWriter;
use lictor_core::{AutopilotConfig, ClusterMembership, ProposeError};
use lictor_peer::Peers;
use lictor_proto::v1::{
    ClusterHealthReport, NodeRow, RemainingTtlRequest, RemainingTtlsMessage, ResolveTokenReply, ServerRow,
    ValueHealth,
};
use lictor_proto::{RaftId, SessionId};
use lictor_state::{KvRow, Outcome, State, ValueError};
use lictor_telemetry::MetricsEncoder;
use lictor_watch::Registry;
use tokio::sync::broadcast;
use uuid::Uuid;

use crate::keyring::KeyringResponse;
use crate::member_settings::MemberReport;
use crate::membership::quorum::LeaderlessDiagnosis;
use crate::metrics::QueueStats;
use crate::metrics::entry_timings::EntryTimings;
use crate::metrics_export;
use crate::node::Inner;
use crate::node_identity::Identity;
use crate::published_state::{Replica, Status};
use crate::read::{Consistency, ReadError, ReadMeta, Reads};
use crate::session::endings::SessionEndings;
use crate::snapshot::backup_log_stream::LogTails;
use crate::subsystem_wiring::Subsystems;

/// A read-only handle to a running server or client agent. A [`Node`](crate::node::Node) dereferences to one.
///
/// HTTP handlers use this handle without a permit. Its methods must not change the state, the membership or the
/// credentials, and must not return a value through which the caller could. It therefore returns only the subsystems whose public
/// methods have no effects, and repeats the queries of the others. Only a `Node` reaches an effect:
///
/// ```
/// fn step_down(node: &lictor_node::Node) { node.members().transfer_leadership(None) }
/// ```
///
/// ```compile_fail,E0599
/// fn step_down(node: &lictor_node::NodeReader) { node.members().transfer_leadership(None) }
/// ```
///
/// ```compile_fail,E0624
/// fn step_down(node: &lictor_node::NodeReader) {
///     node.replica().notify(lictor_core::Event::TransferLeadership(None))
/// }
/// ```
#[derive(Clone, Debug)]
pub struct NodeReader {
    pub(super) inner: Arc<Inner>,
}

/// Status and reads.
impl NodeReader {
    pub(crate) fn subsystems(&self) -> &Arc<Subsystems> {
        &self.inner.subsystems
    }

    /// Returns the published state, membership and Raft status.
    pub fn replica(&self) -> &Replica {
        &self.subsystems().replica
    }

    /// Returns the subsystem that implements the consistency modes.
    pub fn reads(&self) -> &Reads {
        &self.subsystems().reads
    }

    /// Returns the record of how sessions and locks have recently ended.
    pub fn session_endings(&self) -> &SessionEndings {
        &self.subsystems().endings
    }

    /// Returns the source of log streams for continuous backup.
    pub fn log_tails(&self) -> &Arc<LogTails> {
        &self.subsystems().log_tails
    }

    /// Returns the Raft ID of this server.
    pub fn raft_id(&self) -> RaftId {
        self.replica().me
    }

    /// Returns the name, node ID and addresses of this server.
    pub fn identity(&self) -> &Identity {
        &self.replica().identity
    }

    /// Returns the ID of this server's cluster, or the nil UUID if it is not known.
    pub fn cluster_id(&self) -> Uuid {
        self.inner.cluster_id.get().copied().unwrap_or_default()
    }

    /// Returns the registry in which blocking queries wait.
    pub fn watches(&self) -> &Registry {
        &self.replica().watches
    }

    /// Shorthand for [`Replica::view`].
    pub fn view(&self) -> arc_swap::Guard<Arc<State>> {
        self.replica().view()
    }

    /// Shorthand for [`Replica::membership`].
    pub fn membership(&self) -> Arc<ClusterMembership> {
        self.replica().membership()
    }

    /// Shorthand for [`Replica::leader`].
    pub fn leader(&self) -> Option<RaftId> {
        self.replica().leader()
    }

    /// Shorthand for [`Replica::status`].
    pub fn status(&self) -> Status {
        self.replica().status()
    }

    /// Shorthand for [`Reads::read`].
    pub fn read(&self, consistency: Consistency) -> impl Future<Output = Result<ReadMeta, ReadError>> {
        // An `async fn` would add its own state to the future of every blocking query.
        self.reads().read(consistency)
    }

    /// Returns whether this server could forward client requests to the leader if it lagged. That requires other voters, and a
    /// cluster version that deduplicates retried writes.
    pub fn can_divert(&self) -> bool {
        let replica = self.replica();
        !self.is_client() && !replica.raft_status.is_sole_voter() && replica.writes_since().is_some()
    }

    /// If the current HTTP request is a retry, returns the outcome that the leader remembers for its earlier attempt. Returns
    /// `None` if there is none, or if this attempt has already proposed a command.
    pub async fn remembered_outcome(&self) -> Option<Outcome> {
        self.subsystems().proposer.remembered_outcome().await
    }

    /// Returns the value of `row` from another server, after a read has failed with [`ValueError::Corrupt`] and this `cause`.
    /// Also replaces the stored replica. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`ValueError::Corrupt`] if no server provides the value.
    pub async fn repair_value(&self, row: &KvRow, cause: String) -> Result<Bytes, ValueError> {
        self.subsystems().values.repair(row, cause).await
    }

    /// See [`Sessions::wait_for_lock_release`](crate::session::Sessions::wait_for_lock_release).
    pub async fn wait_for_lock_release(&self, id: SessionId) -> bool {
        self.subsystems().sessions.wait_for_lock_release(id).await
    }

    /// See [`Sessions::remaining_ttls`](crate::session::Sessions::remaining_ttls).
    pub async fn remaining_ttls(
        &self,
        request: RemainingTtlRequest,
    ) -> Result<RemainingTtlsMessage, ProposeError> {
        self.subsystems().sessions.remaining_ttls(request).await
    }

    /// See [`Broadcasts::subscribe_broadcasts`](crate::event_broadcast::Broadcasts::subscribe_broadcasts).
    pub fn subscribe_broadcasts(&self) -> broadcast::Receiver<Bytes> {
        self.subsystems().broadcasts.subscribe_broadcasts()
    }
}

/// Membership, backups and metrics.
impl NodeReader {
    /// See [`Members::check_leave`](crate::membership::Members::check_leave).
    pub async fn check_leave(&self) -> Result<(), ProposeError> {
        self.subsystems().members.check_leave().await
    }

    /// See [`Members::former_servers`](crate::membership::Members::former_servers).
    pub fn former_servers(&self) -> Vec<String> {
        self.subsystems().members.former_servers()
    }

    /// See [`Members::autopilot_config`](crate::membership::Members::autopilot_config).
    pub fn autopilot_config(&self) -> Arc<AutopilotConfig> {
        self.subsystems().members.autopilot_config()
    }

    /// Explains why this server has no leader, or why this client agent has no upstream server. Returns `None` if
    /// it has one.
    pub fn diagnose_leaderless(&self) -> Option<LeaderlessDiagnosis> {
        if !self.is_client() {
            return self
                .subsystems()
                .members
                .diagnose_leaderless()
                .filter(|_| self.subsystems().transport.peers().is_some());
        }
        let advice = "this client agent cannot reach any server that has the cluster's data; start the servers, or \
                      check the network and retry_join";
        self.upstream_server().is_none().then(|| LeaderlessDiagnosis {
            advice: self.upstream_refusal().unwrap_or_else(|| advice.to_owned()),
            unreachable: self.known_servers(),
        })
    }

    /// Returns why this client agent has no upstream server, if servers responded but refused it or belong to another
    /// cluster.
    pub fn upstream_refusal(&self) -> Option<String> {
        self.inner.upstream.get()?.refusal()
    }

    /// See [`Members::server_health`](crate::membership::Members::server_health).
    pub async fn server_health(&self) -> Result<ClusterHealthReport, ProposeError> {
        self.subsystems().members.server_health().await
    }

    /// Returns the security settings of all servers and client agents. Waits up to 3 seconds for each server.
    pub async fn member_settings(&self) -> Vec<MemberReport> {
        let agents = self
            .client_agents()
            .iter()
            .map(|agent| agent.node.clone())
            .collect();
        self.subsystems().settings.collect(agents).await
    }

    /// Returns the name of each server and the condition of its stored values, or `None` if it does not respond within
    /// 3 seconds.
    pub async fn value_health(&self) -> Vec<(String, Option<ValueHealth>)> {
        self.subsystems().values.collect_health().await
    }

    /// See [`Keyrings::cluster_keys`](crate::keyring::Keyrings::cluster_keys).
    pub async fn cluster_keys(&self) -> Vec<KeyringResponse> {
        self.subsystems().keyrings.cluster_keys().await
    }

    /// See [`Restorer::save`](crate::snapshot::restore::Restorer::save).
    pub fn save(&self) -> io::Result<SnapshotWriter> {
        self.subsystems().restorer.save()
    }

    /// Returns whether `duration` reaches the slow threshold.
    pub fn is_slow(&self, duration: Duration) -> bool {
        self.replica().metrics.slow.is_slow(duration)
    }

    /// Returns the stage timings of the local write at log `index` that completed at `end`, or `None` if they
    /// are no longer buffered.
    pub fn entry_timings(&self, index: u64, end: Instant) -> Option<EntryTimings> {
        self.replica().metrics.entry_timings.get(index, end)
    }

    /// Returns the number of slow operations since startup, by type.
    pub fn slow_counts(&self) -> [(&'static str, u64); 2] {
        self.replica().metrics.slow.counts()
    }

    /// Returns the current usage of all pipeline queues.
    pub fn queues(&self) -> impl IntoIterator<Item = QueueStats> {
        metrics_export::queues(self.subsystems(), self.inner.backlogs.get())
    }

    /// Samples the leader's contact with its followers, for the metrics. Call it once a second. Cancel safe.
    pub async fn sample_followers(&self) {
        metrics_export::sample_followers(self.subsystems()).await;
    }

    /// Returns the number of servers that this server has heard from recently, including itself.
    pub fn reachable_servers(&self) -> usize {
        metrics_export::reachable_servers(self.subsystems())
    }

    /// Encodes all pipeline metrics except [`Self::queues`] and [`Self::slow_counts`]. Cancel safe.
    pub async fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        metrics_export::encode(self.subsystems(), encoder).await;
    }
}

/// Client agents and credentials.
impl NodeReader {
    /// Returns whether this node is a client agent.
    pub fn is_client(&self) -> bool {
        self.inner.upstream.get().is_some()
    }

    /// Returns a number that changes when the cluster's state is replaced, for example by a restore. Responses that were cached
    /// under an earlier number must not be served. A client agent learns of a restore with its next heartbeat.
    pub fn state_generation(&self) -> u64 {
        match self.inner.upstream.get() {
            Some(upstream) => upstream.state_generation(),
            None => self.view().replaced_at().0,
        }
    }

    /// Returns this client agent's upstream server, or `None` while it has none.
    pub fn upstream_server(&self) -> Option<RaftId> {
        self.inner.upstream.get()?.current_server()
    }

    /// Returns the servers that this client agent knows.
    pub fn known_servers(&self) -> Vec<ServerRow> {
        self.inner
            .upstream
            .get()
            .map_or_else(Vec::new, |upstream| upstream.known_servers())
    }

    /// Asks the upstream server for the ACL token with this secret and its policies. Returns `None` if no
    /// server responds.
    pub async fn resolve_token(&self, secret: &str) -> Option<ResolveTokenReply> {
        self.inner.upstream.get()?.resolve_token(secret).await
    }

    /// See [`AgentService::left_agents`](crate::client_agent::server_side::AgentService::left_agents).
    pub fn left_agents(&self) -> Vec<NodeRow> {
        self.subsystems().agents.left_agents()
    }

    /// See [`AgentService::client_agents`](crate::client_agent::server_side::AgentService::client_agents).
    pub fn client_agents(&self) -> Vec<Arc<NodeRow>> {
        self.subsystems().agents.client_agents()
    }

    /// Returns the number of client agents in the catalog, and how many of them have failed.
    pub fn count_client_agents(&self) -> (usize, usize) {
        lictor_core::count_client_agents(&self.view(), &self.replica().membership())
    }

    /// Returns the limit on inbound connections, which the peer transport and the HTTP server must share.
    pub fn connection_budget(&self) -> lictor_peer::ConnectionBudget {
        self.subsystems().replica.connections.clone()
    }

    /// Returns whether this server or client agent has a cluster key, or uses certificates between agents.
    pub fn is_authenticated(&self) -> bool {
        self.transport().is_some_and(Peers::is_authenticated)
    }

    /// Returns [`Certificates::expiries`](lictor_peer::Certificates::expiries) for this server or client agent.
    pub fn certificate_expiries(&self) -> Vec<(&'static str, i64)> {
        self.transport()
            .map_or_else(Vec::new, |peers| peers.certificates().expiries())
    }

    /// Returns whether `auto_encrypt` is configured.
    pub fn uses_auto_encrypt(&self) -> bool {
        self.transport()
            .is_some_and(|peers| peers.certificates().policy().auto_encrypt)
    }

    /// Returns the certificate of the CA of `auto_encrypt` as PEM, once this agent knows it.
    pub fn agent_ca(&self) -> Option<String> {
        self.transport()?.certificates().agent_ca()
    }

    /// Returns whether this server or client agent has a cluster key.
    pub fn has_cluster_key(&self) -> bool {
        self.transport().and_then(Peers::keys).is_some()
    }

    /// Returns whether the servers that this agent dials must prove a cluster key or a server certificate.
    pub fn authenticates_servers(&self) -> bool {
        self.transport().is_some_and(Peers::authenticates_servers)
    }

    /// Returns the peer transport of this server or client agent.
    pub(super) fn transport(&self) -> Option<&Peers> {
        let upstream = self.inner.upstream.get().map(|upstream| &upstream.peers);
        upstream.or(self.subsystems().transport.peers())
    }
}
