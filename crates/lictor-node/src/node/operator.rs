//! The part of the [`Node`] API that operators use: membership, keyrings, snapshots and metrics.

use std::io;
use std::time::Duration;

use lictor_core::{AutopilotConfig, ClusterHealth, ProposeError};
use lictor_proto::RaftId;
use lictor_proto::v1::{Join, MemberSettings, RemovalKind, ServerRow};

use crate::keyring::{KeyringChange, KeyringResponse};
use crate::membership::add_member::{AddMemberError, NewMember};
use crate::membership::join_command::JoinError;
use crate::node::Node;
use crate::published_state::rebuild_request::RebuildReason;
use crate::snapshot::restore::RestoreAuthorizer;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::staging_dir::SnapshotUpload;
use crate::state_hash_check::ConsistencyReport;
use crate::write::Precondition;

/// Membership, keyrings and consistency checks. A method with a [`Precondition`] fails with
/// [`ProposeError::Refused`] if the condition stops holding while the method waits for a leader.
impl Node {
    /// Removes a member from the cluster and its node from the catalog, forwarding to the leader if
    /// necessary. The server does not rejoin by itself, also if it had left already.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] with the remedy if the remaining voters would have no quorum, and otherwise
    /// the errors of [`Self::propose`].
    pub async fn remove_member(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
    ) -> Result<(), ProposeError> {
        self.subsystems()
            .members
            .request_removal(precondition, id, RemovalKind::Operator)
            .await
    }

    /// Like [`Self::remove_member`], but has no effect on a server that responds to the leader.
    pub async fn force_leave(
        &self,
        precondition: Option<&Precondition<'_>>,
        id: RaftId,
    ) -> Result<(), ProposeError> {
        self.subsystems()
            .members
            .request_removal(precondition, id, RemovalKind::ForceLeave)
            .await
    }

    /// Removes this server from the cluster and its node from the catalog, before a shutdown. The server rejoins
    /// at its next start. The last voter remains a member, and so keeps the cluster.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::remove_member`].
    pub async fn leave_as_server(&self) -> Result<(), ProposeError> {
        self.subsystems().members.leave().await?;
        // The last server must notify the other datacenters itself. For any other server, the remaining ones do that.
        if self.membership().members().is_sole_voter(self.raft_id()) {
            self.subsystems().federation.leave().await;
        }
        Ok(())
    }

    /// Connects this server with the servers at `contact` (`host:port`), for the `join` command. A server without
    /// a cluster then bootstraps or joins one in the background. If both have the same cluster, the leader readmits
    /// whichever was removed.
    ///
    /// # Errors
    ///
    /// Returns a [`JoinError`] if no server of this cluster, or without a cluster, responds, or if the leader
    /// does not readmit a removed server.
    pub async fn join_server(&self, contact: &str) -> Result<(), JoinError> {
        self.subsystems().members.join_server(contact).await
    }

    /// Waits until this server should be rebuilt from the others. The caller must then stop it at once. A server whose
    /// state is only old keeps voting until the others have a quorum without it. Cancel safe.
    pub async fn needs_rebuild(&self) -> RebuildReason {
        /// Interval at which a server that waits for a rebuild asks whether the cluster can do without it.
        const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
        let (request, members) = (&self.replica().rebuild, &self.subsystems().members);
        loop {
            request.wait().await;
            if let Some(reason @ RebuildReason::StateMismatch(_)) = request.reason() {
                return reason;
            }
            let outage = members.request_removal(None, self.raft_id(), RemovalKind::CheckOutage);
            if let (Ok(()), Some(reason)) = (outage.await, request.reason()) {
                return reason;
            }
            tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
        }
    }

    /// Sets this server's local autopilot settings. They apply until [`Self::set_autopilot`] stores
    /// cluster-wide settings.
    pub fn configure_autopilot(&self, config: AutopilotConfig) {
        self.subsystems().members.configure_autopilot(config);
    }

    /// Sets the silence after which this server, as leader, declares a member failed. Values below the default have no
    /// effect. Call it once, before the server starts.
    pub fn set_failure_timeout(&self, timeout: Duration) {
        self.subsystems()
            .members
            .configured_failure_timeout
            .get_or_init(|| timeout);
    }

    /// Sets the time after a client agent's failure at which this server, as leader, deregisters it. Zero selects the
    /// default. Call it once, before the server starts.
    pub fn set_reconnect_timeout(&self, timeout: Duration) {
        self.subsystems()
            .members
            .reconnect_timeout
            .get_or_init(|| timeout);
    }

    /// Adds `server` as a learner without contacting it. Must be called on the leader.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] if the server conflicts with a live member, [`ProposeError::NoLeader`] if this
    /// server is not the leader, and otherwise the same errors as [`Self::propose`].
    pub async fn add_learner(&self, server: ServerRow) -> Result<(), ProposeError> {
        let join = Join {
            server: Some(server),
            is_operator_request: true,
        };
        self.subsystems().members.handle_join(join).await.map(drop)
    }

    /// Starts a leadership transfer and returns immediately. The target is the server in `to`, or the most
    /// up-to-date voter if `to` is `None`. Does nothing if this server is not the leader.
    pub fn transfer_leadership(&self, to: Option<RaftId>) {
        self.subsystems().members.transfer_leadership(to);
    }

    /// Returns this server's current view of the other members, or `None` if the pipeline is not running.
    pub async fn cluster_health(&self) -> Option<ClusterHealth> {
        self.subsystems().members.cluster_health().await
    }

    /// Adds a server to the cluster and waits until it is a voter. Must be called on the leader.
    ///
    /// If a member with this name already exists, only its address is updated.
    ///
    /// # Errors
    ///
    /// Returns an [`AddMemberError`] if the server was not added or not promoted before the timeout.
    pub async fn add_member(&self, new_member: &NewMember) -> Result<(), AddMemberError> {
        self.subsystems().members.add_member(new_member).await
    }

    /// Reports this server's HTTP address to the leader. Returns once the membership contains it, or the node
    /// stops.
    pub async fn advertise_http_address(&self) {
        self.subsystems().members.advertise_http_address().await;
    }

    /// Returns whether one of the servers at `contacts` reports, within one second, that this cluster has another leader.
    pub async fn has_other_leader(&self, contacts: &[String]) -> bool {
        self.subsystems().members.has_other_leader(contacts).await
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
        self.subsystems()
            .members
            .request_leadership_transfer(precondition, to)
            .await
    }

    /// Stores cluster-wide autopilot settings, and returns whether they were stored. If `cas` is set, its
    /// value must equal the modify index of the current settings (0 if never set).
    pub async fn set_autopilot(
        &self,
        precondition: Option<&Precondition<'_>>,
        config: &AutopilotConfig,
        cas: Option<u64>,
    ) -> Result<bool, ProposeError> {
        self.subsystems()
            .members
            .set_autopilot(precondition, config, cas)
            .await
    }

    /// Sets the function that returns this member's security settings, which it reports to the servers.
    pub fn set_member_settings(&self, source: impl Fn() -> MemberSettings + Send + 'static) {
        self.replica().settings.set(Box::new(source));
    }

    /// Applies `change` on every server that is not marked as failed. Returns each server's result, starting
    /// with this server. The change is not atomic: a server that rejects it or is unreachable keeps its old
    /// keyring.
    pub async fn change_cluster_keys(&self, change: KeyringChange) -> Vec<KeyringResponse> {
        self.subsystems().keyrings.change_cluster_keys(change).await
    }

    /// Runs a consistency check, which compares the state hashes of all servers. A server whose hash differs from that of a
    /// quorum of voters is asked to replace its state machine with the replica of another server. The leader also runs the
    /// check automatically, at most once a minute.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if this server is not the leader, [`ProposeError::Overloaded`] if
    /// it is still computing an earlier hash, and otherwise the same errors as [`Self::propose`].
    pub async fn check_consistency(&self) -> Result<ConsistencyReport, ProposeError> {
        self.subsystems().consistency.check_consistency().await
    }
}

/// Methods for restoring snapshots.
impl Node {
    /// Starts the upload of a snapshot file for [`Self::restore`].
    ///
    /// # Errors
    ///
    /// Returns `ErrorKind::ResourceBusy` if too many uploads are in progress, or any I/O error from
    /// creating the file.
    pub fn upload(&self) -> io::Result<SnapshotUpload> {
        self.subsystems().restorer.upload()
    }

    /// Restores a snapshot atomically on the whole cluster, forwarding it to the leader if necessary. The
    /// restore continues even if the future is cancelled.
    ///
    /// # Errors
    ///
    /// Returns a [`RestoreError`] if the snapshot is invalid, cannot be staged on a quorum, or cannot be
    /// committed.
    pub async fn restore(&self, upload: SnapshotUpload) -> Result<(), RestoreError> {
        self.restore_if(None, None, upload).await
    }

    /// Restores a snapshot like [`Self::restore`].
    ///
    /// # Errors
    ///
    /// Also fails with [`ProposeError::Refused`] if `precondition` stops holding before this server proposes or
    /// forwards the restore. A forwarded restore fails with [`RestoreError::Leader`] if the leader's
    /// [`RestoreAuthorizer`] rejects `token`, the secret of an ACL token.
    pub async fn restore_if(
        &self,
        precondition: Option<Box<Precondition<'static>>>,
        token: Option<String>,
        upload: SnapshotUpload,
    ) -> Result<(), RestoreError> {
        self.subsystems()
            .restorer
            .restore(precondition, token, upload)
            .await
    }

    /// Installs the ACL check for restores that other servers forward. Only the first call has an effect.
    pub fn set_restore_authorizer(&self, authorizer: RestoreAuthorizer) {
        self.subsystems().restorer.set_authorizer(authorizer);
    }
}

/// The logging of slow operations.
impl Node {
    /// Sets the duration at which an operation is logged as slow. Zero disables slow logging.
    pub fn set_slow_threshold(&self, threshold: Duration) {
        self.replica().metrics.slow.set_threshold(threshold);
    }
}
