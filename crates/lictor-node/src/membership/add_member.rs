//! Adds a server to the cluster at an operator's request, and advertises this server's HTTP address to all
//! members.
//!
//! ```text
//! add_member(name, address) on the leader ──HELLO──> verifies the name of the server at that address
//!     the server is added as a learner, or its address is updated
//!     ──HELLO──> server without a cluster: learns the leader's address and joins (see `discovery`)
//!                former member: learns where to send its responses
//!     the server responds and catches up: autopilot promotes it to voter
//!     the server does not respond: it is removed again
//! ```
//! A learner does not count toward the quorum, so a new server that fails before promotion does not affect
//! availability.

use std::time::{Duration, Instant};

use lictor_core::{ProposeError, address};
use lictor_proto::v1::{Hello, Join, Removal, RemovalKind, ServerRow};
use lictor_proto::{HostPort, RaftId};

use crate::membership::Members;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::rpc_kind;

/// How long to retry adding a server while a member with the same name still counts as alive, or another
/// membership change is in progress.
const ADD_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without contact after which a new learner is considered unreachable.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a learner to be promoted. After this timeout it remains a learner and is promoted
/// later.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between discovery requests (`HELLO` RPCs) to a new learner that has not responded yet.
const HELLO_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling the membership.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between attempts to report this server's HTTP address to the leader.
const ADVERTISE_INTERVAL: Duration = Duration::from_secs(1);

/// A server to add to the cluster.
#[derive(Debug, Clone)]
pub struct NewMember {
    /// Node name of the server.
    pub name: String,
    /// Server RPC address.
    pub address: HostPort,
    /// HTTP address for clients. If set, it overrides the address that the server advertises.
    pub http_address: Option<HostPort>,
}

/// The reason why adding a server to the cluster failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddMemberError {
    /// This server is not the leader, or lost leadership during the operation.
    #[error("this server is not the leader")]
    NotLeader,
    /// The new server is unreachable. The membership is unchanged.
    #[error("failed to reach a server at the given address: {0}")]
    Unreachable(String),
    /// The request was rejected for the given reason. The membership is unchanged.
    #[error("{0}")]
    Refused(String),
    /// The server was added as a learner and will be promoted once it has caught up.
    #[error("the new server did not catch up within {} s; it will be promoted to voter once it does", CATCH_UP_TIMEOUT.as_secs())]
    CatchUpTimeout,
    /// The membership change failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl Members {
    /// Adds a server to the cluster and waits until it is a voter. Must be called on the leader.
    ///
    /// If a member with this name already exists, only its address is updated.
    ///
    /// # Errors
    ///
    /// Returns an [`AddMemberError`] if the server was not added or not promoted before the timeout.
    pub async fn add_member(&self, new_member: &NewMember) -> Result<(), AddMemberError> {
        if !self.replica.raft_status.is_serving() {
            return Err(AddMemberError::NotLeader);
        }
        let mut server = match self.identify(new_member).await {
            Ok(server) => server,
            Err(_) if self.is_voter_at(new_member) => return Ok(()),
            Err(error) => return Err(error),
        };
        if let Some(http) = &new_member.http_address {
            server.http_address = http.to_string();
            server.http_address_pinned = true;
        }
        let id = RaftId(server.raft_id);
        let is_new = !self.replica.membership().members().contains(id);
        self.add_learner(&server).await?;
        let promoted = self.wait_for_promotion(id, new_member).await;
        if let (true, Err(AddMemberError::Unreachable(_))) = (is_new, &promoted) {
            let removed = self.handle_removal(Removal {
                raft_id: id.0,
                kind: RemovalKind::Leave.into(),
            });
            if let Err(error) = removed.await {
                tracing::warn!(server = server.name, server_id = id.0, %error, "failed to remove unreachable learner");
            }
        }
        promoted
    }

    /// Returns whether `new_member` is already a voter with the same address.
    fn is_voter_at(&self, new_member: &NewMember) -> bool {
        let membership = self.replica.membership();
        let member = membership.by_name(&new_member.name);
        member.is_some_and(|server| {
            let id = RaftId(server.raft_id);
            address(server) == new_member.address.to_string() && membership.is_voter(id)
        })
    }

    /// Queries the server at the address of `new_member` and verifies its name and address.
    async fn identify(&self, new_member: &NewMember) -> Result<ServerRow, AddMemberError> {
        let refused = |text: String| Err(AddMemberError::Refused(text));
        if self.transport.peers().is_none() {
            return refused("this server has no server RPC port".to_owned());
        }
        // Only query the server. An invitation would make it join before its name and address have been verified.
        let (target, me) = (new_member.address.to_string(), &self.replica.identity);
        let reply = match self.discovery.call_hello(&target, &Hello::default()).await {
            Ok(Some(reply)) => reply,
            Ok(None) if new_member.name == me.node => return Ok(me.to_member(self.replica.me)),
            Ok(None) => return refused(format!("address {target} belongs to the leader, {}", me.node)),
            Err(error) => return Err(AddMemberError::Unreachable(error.to_string())),
        };
        let server = reply.server.unwrap_or_default();
        if server.name != new_member.name {
            return refused(format!(
                "the server at {target} has a different node name, {:?}",
                server.name
            ));
        }
        if reply.record.is_some_and(|record| !record.is_complete) {
            return refused(format!(
                "server {} is bootstrapping a separate cluster",
                server.name
            ));
        }
        let membership = self.replica.membership();
        let mut others = membership.servers().filter(|other| other.name != server.name);
        match others.find(|other| address(other) == address(&server)) {
            Some(other) => refused(format!(
                "address {} already belongs to member {}",
                address(&server),
                other.name
            )),
            None => Ok(server),
        }
    }

    /// Adds the server as a learner. Retries briefly, because a previous member with the same name counts as
    /// alive for a moment after its last contact.
    async fn add_learner(&self, server: &ServerRow) -> Result<(), AddMemberError> {
        let started = Instant::now();
        loop {
            let join = Join {
                server: Some(server.clone()),
                is_operator_request: true,
            };
            match self.handle_join(join).await {
                Ok(_) => return Ok(()),
                Err(ProposeError::Refused(_) | ProposeError::NoLeader)
                    if started.elapsed() < ADD_RETRY_TIMEOUT && self.replica.raft_status.is_serving() => {}
                Err(ProposeError::Refused(text)) => return Err(AddMemberError::Refused(text)),
                Err(ProposeError::NoLeader) => return Err(AddMemberError::NotLeader),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a learner is promoted to voter. Sends it discovery requests (`HELLO` RPCs) until it
    /// responds.
    async fn wait_for_promotion(&self, id: RaftId, new_member: &NewMember) -> Result<(), AddMemberError> {
        let started = Instant::now();
        let mut last_hello: Option<Instant> = None;
        loop {
            let membership = self.replica.membership();
            if !self.replica.raft_status.is_serving() {
                return Err(AddMemberError::NotLeader);
            }
            if membership.is_voter(id) {
                return Ok(());
            }
            if !membership.members().contains(id) {
                return Err(AddMemberError::Refused(
                    "the new server was removed before it became a voter".to_owned(),
                ));
            }
            if started.elapsed() > CATCH_UP_TIMEOUT {
                return Err(AddMemberError::CatchUpTimeout);
            }
            if !self.is_in_contact(id).await {
                if started.elapsed() > CONTACT_TIMEOUT {
                    return Err(AddMemberError::Unreachable(
                        "timed out waiting for the new server to respond".to_owned(),
                    ));
                }
                if last_hello.is_none_or(|at| at.elapsed() >= HELLO_INTERVAL) {
                    last_hello = Some(Instant::now());
                    if let Err(error) = self.discovery.greet(&new_member.address.to_string(), true).await {
                        tracing::debug!(address = %new_member.address, %error, "failed to invite the new server");
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_in_contact(&self, id: RaftId) -> bool {
        let Some(health) = self.cluster_health().await else {
            return false;
        };
        let since_contact = health.peer(id).and_then(|peer| health.since_raft_contact(peer));
        since_contact.is_some_and(|since_contact| since_contact < CONTACT_TIMEOUT)
    }

    /// Reports this server's HTTP address to the leader. Returns once the membership contains it, or the node
    /// stops.
    pub async fn advertise_http_address(&self) {
        let me = self.replica.identity.to_member(self.replica.me);
        while !self.replica.raft_status.is_stopping() {
            let (membership, leader) = (self.replica.membership(), self.replica.leader());
            match membership.get(self.replica.me) {
                Some(member) if lictor_core::updated_member(member, &me).is_none() => return,
                // Only a follower reports its address. On the leader, autopilot updates the leader's own
                // membership record.
                Some(_) if leader != Some(self.replica.me) => self.report_to_leader(me.clone()).await,
                // A non-member must not report its address: the report is a join request, which would add it
                // to the cluster.
                _ => {}
            }
            // Pause before the next attempt. A leader change ends the pause early.
            let _ = tokio::time::timeout(ADVERTISE_INTERVAL, self.replica.leader_changed(leader)).await;
        }
    }

    /// Sends this server's current name and addresses to the leader as a join request, which updates its
    /// membership record.
    async fn report_to_leader(&self, me: ServerRow) {
        let join = Join {
            server: Some(me),
            is_operator_request: false,
        };
        let local = || self.handle_join(join.clone());
        let reply = self
            .transport
            .forward_to_leader(rpc_kind::JOIN, &join, RetryPolicy::Idempotent, local);
        if let Err(error) = reply.await {
            tracing::debug!(%error, "failed to update this server's address on the leader");
        }
    }
}
