//! The part of the [`Node`] API that concerns other datacenters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::ResolveTokenReply;
use prost::Message as _;

use crate::federation::FederationOptions;
use crate::federation::operator::WanMember;
use crate::federation::remote_datacenter::RemoteDatacenter;
use crate::membership::join_addresses::JoinAddresses;
use crate::membership::join_command::JoinError;
use crate::node::{Node, NodeReader};
use crate::transport::rpc_kind;
use crate::write::Precondition;

/// Before a request is forwarded to another datacenter, a follower may ask the leader whether its token is a local one. This is
/// the timeout of that question.
const TOKEN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Federation.
impl Node {
    /// Lets this server take part in a federation, and joins the datacenters at `seeds`. Call it once, after
    /// [`Self::connect`]. Without this call, the server refuses other datacenters.
    pub fn start_federation(&self, options: FederationOptions, seeds: impl JoinAddresses + 'static) {
        self.subsystems().federation.start(options, seeds);
    }

    /// Federates with the datacenter of the server at `contact` (`host:port`), for `join -wan`.
    ///
    /// # Errors
    ///
    /// Returns a [`JoinError`] if no server responds there, if either side refuses the other, or if this datacenter has no
    /// leader.
    pub async fn join_wan(&self, contact: &str) -> Result<(), JoinError> {
        self.subsystems().federation.join(contact).await
    }

    /// Marks a server of another datacenter as having left. With `prune`, also removes it from the member list. A server
    /// that is running returns with its next greeting.
    pub async fn force_leave_wan(
        &self,
        precondition: Option<&Precondition<'_>>,
        member: &WanMember,
        prune: bool,
    ) -> Result<(), ProposeError> {
        self.subsystems()
            .federation
            .force_leave(precondition, member, prune)
            .await
    }
}

/// Queries about other datacenters. On a client agent, their results are empty.
impl NodeReader {
    /// Returns the address at which other datacenters reach this server, as `host:port`, or `None` if federation is disabled.
    pub fn wan_address(&self) -> Option<&str> {
        self.subsystems().federation.address()
    }

    /// Returns whether another datacenter is known, and not all of its servers have left.
    pub fn is_federated(&self) -> bool {
        self.replica()
            .membership
            .load()
            .federation()
            .listed()
            .next()
            .is_some()
    }

    /// Returns the other datacenter with exactly this name, unless all of its servers have left.
    pub fn datacenter(&self, name: &str) -> Option<Arc<RemoteDatacenter>> {
        self.subsystems().federation.datacenter(name)
    }

    /// Returns the other datacenters, nearest first. An unreachable one is sorted by its last known round-trip time.
    pub fn datacenters(&self) -> Vec<Arc<RemoteDatacenter>> {
        self.subsystems().federation.datacenters()
    }

    /// Returns the servers of the other datacenters, including those that have left most recently.
    pub fn wan_members(&self) -> Vec<WanMember> {
        self.subsystems().federation.wan_members()
    }

    /// Returns whether `secret` belongs to a local token of this datacenter. Returns `false` on a client agent.
    ///
    /// A client may use a token at a follower that has not applied its creation yet, so a follower asks the leader about an
    /// unknown secret. If the leader does not respond, the follower decides from its own state, because forwarding to another
    /// datacenter must work without a local leader.
    pub async fn is_local_token(&self, secret: &str) -> bool {
        {
            let view = self.view();
            if let Some(token) = view.acl_token_by_secret(secret) {
                return token.local;
            }
            // If there are no tokens at all, ACLs are disabled: otherwise the anonymous token would exist.
            if secret.is_empty() || view.acl_tokens().next().is_none() {
                return false;
            }
        }
        let leader = self.leader().filter(|leader| *leader != self.replica().me);
        let (Some(leader), Some(peers), false) = (leader, self.transport(), self.is_client()) else {
            return false;
        };
        let (body, deadline) = (
            Bytes::copy_from_slice(secret.as_bytes()),
            Instant::now() + TOKEN_LOOKUP_TIMEOUT,
        );
        let response = tokio::select! {
            response = peers.call(leader, rpc_kind::RESOLVE_TOKEN, body, deadline) => response.ok(),
            () = self.leader_changed(Some(leader)) => None,
        };
        match response.and_then(|response| ResolveTokenReply::decode(response).ok()) {
            // The leader omits a token whose policies are too large for the response. That token exists and may be local, so
            // treat it as local.
            Some(reply) => reply.token_omitted || reply.token.is_some_and(|token| token.local),
            None => self
                .view()
                .acl_token_by_secret(secret)
                .is_some_and(|token| token.local),
        }
    }
}
