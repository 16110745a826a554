//! Adds a server to the cluster at an operator's request, and advertises this server's HTTP address to all
//! members.
//!
//! ```text
//! add_member(name, address) on the leader ──HELLO──> verifies the name of the server at that address
//!     the server is added as a learner, or its address is updated
//!     ──HELLO──> server without a cluster: learns the leader's address and joins (see `bootstrap`)
//!                former member: learns where to send its responses
//!     the server responds and catches up: autopilot promotes it to voter
//!     the server does not respond: it is removed again
//! ```
//! A learner does not count toward the quorum, so a new server that fails before promotion does not affect
//! availability.

use std::time::{Duration, Instant};

use lictor_peer::{CallError, NotSent};
use lictor_proto::v1::{Hello, HelloReply, Join, JoinReply, ServerRow};
use lictor_proto::{HostPort, RaftId};
use lictor_raft::MemberChange;
use prost::Message as _;

use super::form::ask;
use super::{address, kind};
use crate::{Node, ProposeError};

/// How long to retry while a member with the same name still counts as alive, or another membership change is
/// in progress.
const MAKE_ROOM: Duration = Duration::from_secs(3);
/// Time without contact after which a new learner is considered unreachable.
const REACH: Duration = Duration::from_secs(5);
/// How long to wait for a learner to be promoted. After this timeout it remains a learner and is promoted
/// later.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Interval between hellos to a new learner that has not responded yet.
const GREET_AGAIN: Duration = Duration::from_secs(1);
/// Interval for polling the membership.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// Interval between attempts to report this server's HTTP address to the leader.
const TELL_AGAIN: Duration = Duration::from_secs(1);

/// A server to add to the cluster.
#[derive(Debug, Clone)]
pub struct Newcomer {
    /// Node name of the server.
    pub name: String,
    /// Server RPC address.
    pub address: HostPort,
    /// HTTP address for clients. If set, it overrides the address that the server advertises.
    pub http_address: Option<HostPort>,
}

/// The reason why [`Node::add_member`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnlistError {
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
    #[error("the new server did not catch up within {} s; it will be promoted to voter once it does", CATCH_UP.as_secs())]
    Lags,
    /// The membership change failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl Node {
    /// Adds a server to the cluster and waits until it is a voter. Must be called on the leader.
    ///
    /// If a member with this name already exists, only its address is updated.
    ///
    /// # Errors
    ///
    /// Returns an [`AddMemberError`] if the server was not added or not promoted before the timeout.
    pub async fn enlist(&self, newcomer: &Newcomer) -> Result<(), EnlistError> {
        if !self.shared().progress.is_serving() {
            return Err(EnlistError::NotLeader);
        }
        let mut server = match self.who_is_at(newcomer).await {
            Ok(server) => server,
            Err(_) if self.is_voter_at(newcomer) => return Ok(()),
            Err(error) => return Err(error),
        };
        if let Some(http) = &newcomer.http_address {
            server.http_address = http.to_string();
            server.http_address_given = true;
        }
        let id = RaftId(server.raft_id);
        let is_new = !self.roster().members().names(id);
        self.make_room_for(&server).await?;
        let voted = self.until_it_votes(id, newcomer).await;
        if let (true, Err(EnlistError::Unreachable(_))) = (is_new, &voted) {
            let removed = self.change_members(vec![MemberChange::Remove(id)], Vec::new());
            if let Err(error) = removed.await {
                tracing::warn!(server = server.name, %error, "failed to remove unreachable learner");
            }
        }
        voted
    }

    /// Returns whether `new_member` is already a voter with the same address.
    fn is_voter_at(&self, newcomer: &Newcomer) -> bool {
        let roster = self.roster();
        let listed = roster.named(&newcomer.name);
        listed.is_some_and(|server| {
            let id = RaftId(server.raft_id);
            address(server) == newcomer.address.to_string()
                && roster.members().voters().any(|voter| voter == id)
        })
    }

    /// Queries the server at the address of `new_member` and verifies its name and address.
    async fn who_is_at(&self, newcomer: &Newcomer) -> Result<ServerRow, EnlistError> {
        let refused = |text: String| Err(EnlistError::Refused(text));
        let Some(peers) = self.peers() else {
            return refused("this server has no server RPC port".to_owned());
        };
        // Omit this server's identity, so that the peer does not join before it has been verified.
        let question = Hello {
            server: None,
            expect: 0,
        };
        let asked = newcomer.address.to_string();
        let answer: Result<HelloReply, _> = ask(peers, &asked, kind::HELLO, &question).await;
        let reply = match answer {
            Ok(reply) => reply,
            Err(CallError::NotSent(NotSent::Itself)) if newcomer.name == self.identity().node => {
                return Ok(self.identity().server(self.raft_id()));
            }
            Err(CallError::NotSent(NotSent::Itself)) => {
                return refused(format!(
                    "address {asked} belongs to the leader, {}",
                    self.identity().node
                ));
            }
            Err(error) => return Err(EnlistError::Unreachable(error.to_string())),
        };
        let server = reply.server.unwrap_or_default();
        if server.name != newcomer.name {
            return refused(format!(
                "the server at {asked} has a different node name, {:?}",
                server.name
            ));
        }
        if reply.vow.is_some_and(|vow| !vow.formed) {
            return refused(format!(
                "server {} is bootstrapping a separate cluster",
                server.name
            ));
        }
        let roster = self.roster();
        let mut others = roster.servers().filter(|other| other.name != server.name);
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
    async fn make_room_for(&self, server: &ServerRow) -> Result<(), EnlistError> {
        let begun = Instant::now();
        loop {
            match self.take_in_here(server.clone(), true).await {
                Ok(()) => return Ok(()),
                Err(ProposeError::Refused(_) | ProposeError::ChangePending)
                    if begun.elapsed() < MAKE_ROOM => {}
                Err(ProposeError::Refused(text)) => return Err(EnlistError::Refused(text)),
                Err(ProposeError::NoLeader) => return Err(EnlistError::NotLeader),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Waits until a learner is promoted to voter. Sends it hellos until it responds.
    async fn until_it_votes(&self, id: RaftId, newcomer: &Newcomer) -> Result<(), EnlistError> {
        let begun = Instant::now();
        let mut greeted: Option<Instant> = None;
        loop {
            let roster = self.roster();
            if !self.shared().progress.is_serving() {
                return Err(EnlistError::NotLeader);
            }
            if roster.members().voters().any(|voter| voter == id) {
                return Ok(());
            }
            if !roster.members().names(id) {
                return Err(EnlistError::Refused(
                    "the new server was removed before it became a voter".to_owned(),
                ));
            }
            if begun.elapsed() > CATCH_UP {
                return Err(EnlistError::Lags);
            }
            if !self.is_heard_of(id).await {
                if begun.elapsed() > REACH {
                    return Err(EnlistError::Unreachable(
                        "timed out waiting for the new server to respond".to_owned(),
                    ));
                }
                if greeted.is_none_or(|at| at.elapsed() >= GREET_AGAIN) {
                    greeted = Some(Instant::now());
                    self.greet(&newcomer.address.to_string()).await;
                }
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    async fn is_heard_of(&self, id: RaftId) -> bool {
        let Some(survey) = self.survey().await else {
            return false;
        };
        let silence = survey.peer(id).and_then(|peer| survey.silence(peer));
        silence.is_some_and(|silence| silence < REACH)
    }

    /// Sends a hello, so that the server at `to` learns this server's address.
    async fn greet(&self, to: &str) {
        let Some(peers) = self.peers() else { return };
        let hello = Hello {
            server: Some(self.identity().server(self.raft_id())),
            expect: 0,
        };
        let answer: Result<HelloReply, _> = ask(peers, to, kind::HELLO, &hello).await;
        if let Err(error) = answer {
            tracing::debug!(to, %error, "a server was not greeted");
        }
    }

    /// Reports this server's HTTP address to the leader. Returns once the membership contains it, or the node
    /// stops.
    pub async fn make_http_address_known(&self) {
        let me = self.identity().server(self.raft_id());
        while !self.shared().progress.is_stopping() {
            let (roster, leader) = (self.roster(), self.leader());
            match roster.get(self.raft_id()) {
                Some(listed) if lictor_core::renewed(listed, &me).is_none() => return,
                // On the leader, autopilot updates the record.
                Some(_) if leader != Some(self.raft_id()) => self.tell_leader(leader, me.clone()).await,
                // A non-member must not send a join request, which would add it to the cluster.
                _ => {}
            }
            // Wake early on a leader change. A timeout just starts the next iteration.
            let _ = tokio::time::timeout(TELL_AGAIN, self.leader_changed(leader)).await;
        }
    }

    /// Sends this member's current record to the leader as a join request.
    async fn tell_leader(&self, leader: Option<RaftId>, me: ServerRow) {
        let Some(leader) = leader else {
            return;
        };
        let body = Join { server: Some(me) }.encode_to_vec();
        let deadline = Instant::now() + TELL_AGAIN;
        let reply = self.call_leader::<JoinReply>(leader, kind::JOIN, body.into(), deadline);
        if let Some(reply) = reply.await.ok().filter(|reply| !reply.text.is_empty()) {
            tracing::debug!(reply.text, "the leader does not take over where this server is");
        }
    }
}
