//! Reconnects a member that has lost contact with the leader, and brings a former member back into the cluster.
//!
//! ```text
//! no leader known ──hello to the known servers──> both sides learn each other's current address
//!                 ──join──> leader: ── still a member: the leader resumes contact
//!                                   ├─ left, or removed by autopilot: added again as a learner
//!                                   └─ removed by an operator: logs a warning and stays out
//! ```
//! A server rejoins with its Raft ID, log and vote. To Raft, it is a member that was slow.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use lictor_core::address;
use lictor_peer::Peers;
use lictor_proto::RaftId;
use lictor_proto::v1::{DiscoveryRequest, Join, JoinReply, Refusal, RefusalKind};
use prost::Message as _;

use crate::membership::Members;
use crate::membership::bootstrap::{Bootstrapper, call_join};
use crate::membership::join_addresses::JoinAddresses;

/// Interval between discovery requests to the known servers while no leader is known.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a leader after which a server sends a join request. A member normally hears from the leader
/// sooner, but an unnecessary request is harmless.
const REJOIN_AFTER: Duration = Duration::from_millis(400);
/// Interval between join requests.
const REJOIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between discovery requests to configured servers that have never responded.
const INVITE_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The address of a server, and its response that accepts or rejects a join request.
pub(super) type JoinVerdict = (String, Result<JoinReply, Refusal>);

/// A result of a rejoin request that the operator should know about.
#[derive(Debug, PartialEq, Eq)]
enum RejoinWarning {
    /// A peer refused the request with this message.
    Refused(String),
    /// This server was no longer a member, and the leader added it again as a learner.
    Readded,
}

impl Members {
    /// Restores contact with the leader whenever it is lost, and invites the configured servers. Runs until the
    /// node stops.
    pub(crate) async fn run_rejoin_loop(&self, bootstrapper: &Bootstrapper, contacts: &dyn JoinAddresses) {
        let Some(peers) = self.transport.peers() else {
            return;
        };
        tokio::join!(
            self.keep_leader_contact(peers, bootstrapper, contacts),
            self.invite(peers, bootstrapper, contacts)
        );
    }

    /// Sends discovery requests to `contacts` until each has responded once. A new server there may have no
    /// join addresses of its own, and finds the cluster only in this way.
    async fn invite(&self, peers: &Peers, bootstrapper: &Bootstrapper, contacts: &dyn JoinAddresses) {
        let (mut responded, mut interval) = (Vec::new(), ANNOUNCE_INTERVAL);
        while !self.replica.raft_status.is_stopping() {
            let mut silent = contacts.resolve().await;
            let is_resolved = !silent.is_empty() || contacts.is_empty();
            responded.retain(|contact| silent.contains(contact));
            silent.retain(|contact| !responded.contains(contact));
            let responses = silent.iter().map(|contact| bootstrapper.greet(peers, contact));
            let responses = futures_util::future::join_all(responses).await;
            if is_resolved && responses.iter().all(Result::is_ok) {
                return;
            }
            let responses = silent.into_iter().zip(responses);
            responded.extend(responses.filter_map(|(contact, response)| response.is_ok().then_some(contact)));
            tokio::time::sleep(interval).await;
            interval = (2 * interval).min(INVITE_INTERVAL_MAX);
        }
    }

    async fn keep_leader_contact(
        &self,
        peers: &Peers,
        bootstrapper: &Bootstrapper,
        contacts: &dyn JoinAddresses,
    ) {
        let (mut request_at, mut last_warning) = (Instant::now() + REJOIN_AFTER, None);
        while !self.replica.raft_status.is_stopping() {
            let leader = self.replica.leader();
            // A leader that joined while this server was offline is unusable until its address is known.
            if leader.is_some_and(|leader| self.replica.membership().get(leader).is_some()) {
                self.replica.leader_changed(leader).await;
                request_at = Instant::now() + REJOIN_AFTER;
                continue;
            }
            let contacts = &contacts.resolve().await;
            // The request does not wait for the announcement, which an outdated address can delay by seconds.
            let request = async {
                if request_at > Instant::now() + ANNOUNCE_INTERVAL {
                    return;
                }
                let found = tokio::time::timeout_at(request_at.into(), self.replica.leader_changed(leader));
                if found.await.is_err() && !self.is_leaving.load(Ordering::Relaxed) {
                    request_at = Instant::now() + REJOIN_INTERVAL;
                    let addresses = [contacts.clone(), bootstrapper.known_addresses()].concat();
                    self.request_rejoin(peers, addresses, &mut last_warning).await;
                }
            };
            // Wake early when a leader is found. A timeout just starts the next iteration.
            let pause = tokio::time::timeout(ANNOUNCE_INTERVAL, self.replica.leader_changed(leader));
            let _ = tokio::join!(bootstrapper.announce(peers, contacts), request, pause);
        }
    }

    /// Asks the leader to add this server again if it is no longer a member. Logs the result unless it
    /// repeats `last_warning`.
    async fn request_rejoin(
        &self,
        peers: &Peers,
        contacts: Vec<String>,
        last_warning: &mut Option<RejoinWarning>,
    ) {
        let join = self.own_join_request(false);
        let verdicts: Vec<_> = self.request_join(peers, contacts, &join).collect().await;
        // Several requests may reach the leader, and only the first adds this server.
        let best = verdicts
            .into_iter()
            .max_by_key(|(_, reply)| reply.as_ref().ok().map(|reply| reply.is_new));
        let (address, warning, servers) = match best {
            Some((address, Err(refusal))) => (address, RejoinWarning::Refused(refusal.text), Vec::new()),
            Some((address, Ok(reply))) if reply.is_new => (address, RejoinWarning::Readded, reply.servers),
            _ => return,
        };
        if warning != RejoinWarning::Readded && last_warning.as_ref() == Some(&warning) {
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
            RejoinWarning::Readded => tracing::info!(
                peer,
                peer_id,
                address,
                "this server had left the cluster or was removed as dead; rejoining as a learner until it has \
                 caught up"
            ),
        }
        *last_warning = Some(warning);
    }

    /// Returns whether the members or the configured servers report, within one second, that this cluster has
    /// another leader.
    pub(crate) async fn has_other_leader(&self, contacts: &[String]) -> bool {
        let Some(peers) = self.transport.peers() else {
            return false;
        };
        let join = self.own_join_request(false);
        let mut verdicts = self.request_join(peers, contacts.to_vec(), &join);
        let reply = tokio::time::timeout(Duration::from_secs(1), verdicts.next()).await;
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

    pub(super) fn own_join_request(&self, is_operator_request: bool) -> Join {
        Join {
            server: Some(self.replica.identity.to_member(self.replica.me)),
            is_operator_request,
        }
    }

    /// Sends `join` to the other members and to `contacts` at once, because some of the addresses may be
    /// outdated and time out. Yields the verdicts as they arrive.
    pub(super) fn request_join<'a>(
        &'a self,
        peers: &'a Peers,
        mut contacts: Vec<String>,
        join: &'a Join,
    ) -> impl Stream<Item = JoinVerdict> + Unpin + Send + 'a {
        let membership = self.replica.membership();
        let others = membership
            .servers()
            .filter(|server| server.raft_id != self.replica.me.0);
        contacts.extend(others.map(address));
        contacts.sort_unstable();
        contacts.dedup();
        let requests = contacts
            .into_iter()
            .map(|to| self.request_join_at(peers, to, join));
        requests
            .collect::<FuturesUnordered<_>>()
            .filter_map(std::future::ready)
    }

    /// Sends `join` to the server at `to`, and then to the leader to which that server redirects.
    async fn request_join_at(&self, peers: &Peers, mut to: String, join: &Join) -> Option<JoinVerdict> {
        for _ in 0..2 {
            match call_join(peers, &to, join).await.ok()? {
                Ok(reply) => {
                    // Register the addresses in the response, because the leader may be a server that this one
                    // does not know yet.
                    let (net, me) = (self.transport.net.get()?, self.replica.me);
                    for server in reply.servers.iter().filter(|server| server.raft_id != me.0) {
                        net.add_non_member(&self.replica.membership(), server);
                    }
                    return Some((to, Ok(reply)));
                }
                Err(refusal) => match refusal.kind() {
                    RefusalKind::Refused | RefusalKind::RemovedByOperator => return Some((to, Err(refusal))),
                    _ => to = address(&refusal.leader?),
                },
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
