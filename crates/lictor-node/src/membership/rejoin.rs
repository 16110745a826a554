//! Reconnects a member that has lost contact with the leader, or detects that it was removed from the
//! cluster.
//!
//! ```text
//! no leader known ──hello to the configured servers──> both sides learn each other's current address
//!     for longer than an election ──join──> leader: ── still a member: the leader resumes contact
//!                                                   ├─ replaced by another server: added again as a learner
//!                                                   └─ removed by an operator: logs a warning and stays out
//! ```

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::address;
use lictor_proto::RaftId;
use lictor_proto::v1::{DiscoveryRequest, Join, JoinReply, Refusal, RefusalKind};
use prost::Message as _;

use crate::membership::Members;
use crate::membership::bootstrap::{Bootstrapper, call_join};

/// Interval between discovery requests to the configured servers while no leader is known.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a leader after which a member sends a join request. It is far longer than an election takes.
const REJOIN_AFTER: Duration = Duration::from_secs(2);
/// Interval between join requests.
const REJOIN_INTERVAL: Duration = Duration::from_secs(3);

/// A result of a rejoin request that the operator should know about.
#[derive(Debug, PartialEq, Eq)]
enum RejoinWarning {
    /// A peer refused the request with this message.
    Refused(String),
    /// This server had been replaced, and the leader added it again as a learner.
    Replaced,
}

impl Members {
    /// Restores contact with the leader whenever it is lost. Runs until the node stops.
    pub(crate) async fn run_rejoin_loop(&self, bootstrapper: &Bootstrapper, contacts: &[String]) {
        let Some(peers) = self.transport.peers() else {
            return;
        };
        let (mut lost_at, mut last_request) = (Instant::now(), None::<Instant>);
        let mut last_warning = None;
        while !self.replica.raft_status.is_stopping() {
            let leader = self.replica.leader();
            // A leader that joined while this server was offline is unusable until its address is known.
            if leader.is_some_and(|leader| self.replica.membership().get(leader).is_some()) {
                self.replica.leader_changed(leader).await;
                lost_at = Instant::now();
                continue;
            }
            if !contacts.is_empty() {
                bootstrapper.announce(peers, contacts).await;
            }
            if lost_at.elapsed() > REJOIN_AFTER
                && last_request.is_none_or(|last_request| last_request.elapsed() > REJOIN_INTERVAL)
            {
                last_request = Some(Instant::now());
                self.request_rejoin(contacts, &mut last_warning).await;
            }
            // Wake early when a leader is found. A timeout just starts the next iteration.
            let _ = tokio::time::timeout(ANNOUNCE_INTERVAL, self.replica.leader_changed(leader)).await;
        }
    }

    /// Asks the leader to add this server again if it is no longer a member. Logs the result unless it
    /// repeats `last_warning`.
    async fn request_rejoin(&self, contacts: &[String], last_warning: &mut Option<RejoinWarning>) {
        let Some((address, reply)) = self.request_join(contacts).await else {
            return;
        };
        let (warning, servers) = match reply {
            Err(refusal) => (RejoinWarning::Refused(refusal.text), Vec::new()),
            Ok(reply) => {
                let Some(net) = self.transport.net.get() else {
                    return;
                };
                // Register the addresses in the response, because the leader may be a server that this one
                // does not know yet.
                for server in &reply.servers {
                    net.add_non_member(&self.replica.membership(), server);
                }
                if !reply.is_new {
                    return;
                }
                (RejoinWarning::Replaced, reply.servers)
            }
        };
        if last_warning.as_ref() == Some(&warning) {
            return;
        }
        let membership = self.replica.membership();
        let mut known = membership.servers().chain(&servers);
        let responder = known.find(|server| self::address(server) == address);
        let (peer, peer_id) = responder
            .map(|server| (server.name.as_str(), server.raft_id))
            .unzip();
        match &warning {
            RejoinWarning::Refused(reply) => tracing::warn!(
                peer,
                peer_id,
                address,
                reply,
                "failed to rejoin the cluster: the peer refused the request"
            ),
            RejoinWarning::Replaced => tracing::warn!(
                peer,
                peer_id,
                address,
                "this server was removed from the cluster and replaced while it was offline; rejoining as a \
                 learner until it has caught up"
            ),
        }
        *last_warning = Some(warning);
    }

    /// Returns whether the members or the configured servers report, within one second, that this cluster has
    /// another leader.
    pub(crate) async fn has_other_leader(&self, contacts: &[String]) -> bool {
        let reply = tokio::time::timeout(Duration::from_secs(1), self.request_join(contacts)).await;
        let (Ok(Some((_, reply))), membership) = (reply, self.replica.membership()) else {
            return false;
        };
        match reply {
            // The responder may still list servers whose removal this server has applied. In that case the
            // responder has the outdated membership, not this server.
            Ok(reply) => !reply
                .servers
                .iter()
                .any(|server| membership.was_removed_by_operator(RaftId(server.raft_id))),
            Err(refusal) => refusal.kind() == RefusalKind::RemovedByOperator,
        }
    }

    /// Sends join requests to the members and `contacts`. Returns the first response that accepts or rejects
    /// this server, with the responder's address.
    async fn request_join(&self, contacts: &[String]) -> Option<(String, Result<JoinReply, Refusal>)> {
        let (peers, membership) = (self.transport.peers()?, self.replica.membership());
        let others = membership
            .servers()
            .filter(|server| server.raft_id != self.replica.me.0);
        let mut addresses: Vec<String> = others.map(address).chain(contacts.iter().cloned()).collect();
        let join = Join {
            server: Some(self.replica.identity.to_member(self.replica.me)),
        };
        // A server may redirect to the leader, which is tried next.
        let mut attempts_left = 2 * addresses.len();
        while let (Some(next), 1..) = (addresses.pop(), attempts_left) {
            attempts_left -= 1;
            let Ok(reply) = call_join(peers, &next, &join).await else {
                continue;
            };
            match reply {
                Err(refusal)
                    if !matches!(
                        refusal.kind(),
                        RefusalKind::Refused | RefusalKind::RemovedByOperator
                    ) =>
                {
                    addresses.extend(refusal.leader.as_ref().map(address));
                }
                reply => return Some((next, reply)),
            }
        }
        None
    }

    /// Records the address of a server that sent a discovery request. It may be a leader that joined while
    /// this member was offline.
    pub(crate) fn record_hello_sender(&self, hello: &Bytes) {
        let membership = self.replica.membership();
        let has_members = membership.members().voters().next().is_some();
        if let (true, Some(net)) = (has_members, self.transport.net.get())
            && let Ok(DiscoveryRequest {
                server: Some(server), ..
            }) = DiscoveryRequest::decode(hello.clone())
            && server.raft_id != self.replica.me.0
        {
            net.add_non_member(&membership, &server);
        }
    }
}
