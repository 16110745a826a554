//! The part of the [`NodeReader`] API that concerns other datacenters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_proto::v1::ResolveTokenReply;
use prost::Message as _;

use crate::federation::operator::WanMember;
use crate::federation::remote_datacenter::RemoteDatacenter;
use crate::node::NodeReader;
use crate::transport::rpc_kind;

/// Before a request is forwarded to another datacenter, a follower may ask the leader whether its token is a local one. This is
/// the timeout of that question.
const TOKEN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries about other datacenters. On a client agent, their results are empty.
impl NodeReader {
    /// See [`Federation::address`](crate::federation::Federation::address).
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

    /// See [`Federation::datacenter`](crate::federation::Federation::datacenter).
    pub fn datacenter(&self, name: &str) -> Option<Arc<RemoteDatacenter>> {
        self.subsystems().federation.datacenter(name)
    }

    /// See [`Federation::datacenters`](crate::federation::Federation::datacenters).
    pub fn datacenters(&self) -> Vec<Arc<RemoteDatacenter>> {
        self.subsystems().federation.datacenters()
    }

    /// See [`Federation::wan_members`](crate::federation::Federation::wan_members).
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
            () = self.replica().leader_changed(Some(leader)) => None,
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
