//! Handles requests to add and remove members, and collects the health data for autopilot.

use std::sync::Arc;

use futures_util::TryFutureExt as _;
use lictor_core::{
    Autopilot, Event, Heard, Joiner, Nodes, Reign, Signs, TAKEN_OUT, deregistration, former_servers, renewed,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{
    Join, JoinReply, Leave, LeaveReply, MembersContext, ServerRow, join_reply::Outcome as Joining,
};
use lictor_raft::MemberChange;
use prost::Message as _;

use super::{Forming, kind};
use crate::node::Shared;
use crate::pending::{Room, Telling};
use crate::seeking::Unanswered;
use crate::{Node, ProposeError};

/// Spawns a task that collects the input for an autopilot run. Does nothing if the server has no peer
/// transport.
pub(crate) fn look(shared: &Arc<Shared>, reign: Reign) {
    let Some(link) = shared.link.get().cloned() else {
        return;
    };
    let node = Node::of(Arc::clone(shared));
    shared.spawn(async move {
        // Wait for all committed entries. Otherwise a health update could re-register a node whose removal is
        // already committed. This fails only during shutdown.
        let progress = &node.shared().progress;
        let _ = progress.applied(progress.commit_index()).await;
        let roster = node.roster();
        let me = ServerRow {
            level: link.level(),
            ..node.identity().server(node.raft_id())
        };
        let said = |listed: &ServerRow| {
            if listed.raft_id == me.raft_id {
                renewed(listed, &me)
            } else {
                link.as_it_said(listed)
            }
        };
        let signs = Signs {
            nodes: Nodes::of(&node.view(), &roster, |name| node.shared().agents.silence(name)),
            heard: node.silences(),
            said: roster.servers().filter_map(said).collect(),
            autopilot: node.autopilot(),
            roster,
        };
        node.shared().tell(Event::Seen(reign, Box::new(signs)));
    });
}

fn refused(text: String) -> JoinReply {
    JoinReply {
        outcome: Joining::Refused.into(),
        text,
        ..JoinReply::default()
    }
}

/// Handles a join request from another server.
pub(super) async fn join(node: &Node, forming: &Forming, join: Join) -> JoinReply {
    let server = join.server.unwrap_or_default();
    let Some(formed) = forming.formed() else {
        return refused("the contacted server is not a member of a cluster yet".to_owned());
    };
    if server.raft_id == 0 || server.name.is_empty() {
        return refused("join request lacks a Raft ID or node name".to_owned());
    }
    let (roster, id) = (node.roster(), RaftId(server.raft_id));
    if roster.was_taken_out(id) {
        return refused(TAKEN_OUT.to_owned());
    }
    match node.take_in_here(server, false).await {
        Ok(()) => JoinReply {
            is_new: !roster.members().names(id),
            outcome: Joining::Joined.into(),
            cluster_id: formed.cluster_id().to_owned(),
            servers: node.roster().servers().cloned().collect(),
            ..JoinReply::default()
        },
        Err(ProposeError::Refused(text)) => refused(text),
        Err(ProposeError::NoLeader) => JoinReply {
            outcome: Joining::NotLeader.into(),
            leader: node
                .leader()
                .and_then(|leader| node.roster().get(leader).cloned()),
            ..JoinReply::default()
        },
        Err(error) => JoinReply {
            outcome: Joining::Later.into(),
            text: error.to_string(),
            ..JoinReply::default()
        },
    }
}

/// Handles a request to remove a member.
pub(super) async fn leave(node: &Node, leave: Leave) -> LeaveReply {
    let error = node.remove_here(RaftId(leave.raft_id)).await.err();
    LeaveReply {
        left: error.is_none(),
        not_leader: matches!(error, Some(ProposeError::NoLeader)),
        text: error.map(|error| error.to_string()).unwrap_or_default(),
    }
}

impl Node {
    /// Adds a server as a learner, or updates the address of an existing member. Must be called on the
    /// leader. Returns [`ProposeError::Refused`] if a live member has the same name or node ID, or if the
    /// server's build is too old.
    pub(crate) async fn take_in_here(&self, server: ServerRow, is_invited: bool) -> Result<(), ProposeError> {
        if !self.shared().progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let (bytes, heard) = (server.encoded_len(), self.silences());
        let event = |id| {
            Event::TakeIn(
                id,
                Box::new(Joiner {
                    server,
                    is_invited,
                    heard,
                }),
            )
        };
        self.ask(Room::Leader, bytes, Telling::Whether, event)
            .await
            .map(drop)
    }

    pub(super) fn silences(&self) -> Heard {
        let silence = |id| Some((id, self.shared().link.get()?.silence(id)?));
        self.roster()
            .servers()
            .filter_map(|server| silence(RaftId(server.raft_id)))
            .collect()
    }

    /// Removes a member from the cluster and its node from the catalog, forwarding to the leader if
    /// necessary. Does nothing if `id` is not a member.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Node::change_members`] and [`Node::check_removal`], and
    /// [`ProposeError::NoLeader`] on timeout.
    pub async fn remove_member(&self, id: RaftId) -> Result<(), ProposeError> {
        if id == self.raft_id() && self.was_removed() {
            return Ok(());
        }
        self.check_removal(id).await?;
        let asked = Leave { raft_id: id.0 };
        let left = |()| LeaveReply {
            left: true,
            ..LeaveReply::default()
        };
        let here = || self.remove_here(id).map_ok(left);
        let reply = self
            .ask_leader(kind::LEAVE, &asked, Unanswered::AskAgain, here)
            .await?;
        reply.left.then_some(()).ok_or(ProposeError::Storage(reply.text))
    }

    /// Checks that a majority of the voters other than `id` is alive. Otherwise removing `id` would lose the
    /// quorum.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Refused`] with the remedy if the quorum would be lost, and
    /// [`ProposeError::NoLeader`] if no leader is available.
    pub async fn check_removal(&self, id: RaftId) -> Result<(), ProposeError> {
        let roster = self.roster();
        let (it, others): (Vec<_>, Vec<_>) = roster.members().voters().partition(|voter| *voter == id);
        if it.is_empty() || others.is_empty() {
            return Ok(());
        }
        let mut dead = Vec::new();
        for other in &others {
            if !self.lives(*other).await? {
                dead.extend(roster.get(*other).map(|server| &*server.name));
            }
        }
        if dead.len() * 2 < others.len() {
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
    pub fn former_servers(&self) -> Vec<String> {
        former_servers(&self.view(), &self.roster())
            .map(|node| node.node.clone())
            .collect()
    }

    /// Removes a node from the catalog, which also invalidates its sessions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Node::propose`].
    pub async fn deregister(&self, node: &str) -> Result<(), ProposeError> {
        self.propose(deregistration(node)).await.map(drop)
    }

    /// Removes a member. Must be called on the leader.
    async fn remove_here(&self, id: RaftId) -> Result<(), ProposeError> {
        let roster = self.roster();
        if !self.shared().progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let Some(server) = roster.get(id) else {
            return Ok(());
        };
        if id == self.raft_id() {
            if self.shared().progress.votes_alone() {
                let text = "the last server of a cluster cannot leave it".to_owned();
                return Err(ProposeError::Storage(text));
            }
            // The next leader removes this server. If the transfer fails, the caller retries.
            let _ = self.transfer(RaftId(0)).await;
            return Err(ProposeError::NoLeader);
        }
        let context = MembersContext {
            taken_out: vec![id.0],
            ..MembersContext::default()
        };
        match self
            .change_members_with(vec![MemberChange::Remove(id)], &context)
            .await
        {
            Ok(_) => self.deregister(&server.name).await,
            // `NoLeader` makes the caller retry.
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            Err(error) => Err(error),
        }
    }

    /// Returns the effective autopilot settings: the replicated ones if set, otherwise the local
    /// configuration.
    pub fn autopilot(&self) -> Arc<Autopilot> {
        match self.roster().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.shared().autopilot.load_full(),
        }
    }

    /// Sets this server's local autopilot settings. They apply until [`Self::set_autopilot`] stores
    /// cluster-wide settings.
    pub fn configure_autopilot(&self, autopilot: Autopilot) {
        self.shared().autopilot.store(Arc::new(autopilot));
    }
}
