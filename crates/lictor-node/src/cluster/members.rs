//! Requests to take servers in and out, and the signs of life by which the leader looks after the members.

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

/// Has a task gather the signs. A server without a way to others has nobody to look after.
pub(crate) fn look(shared: &Arc<Shared>, reign: Reign) {
    let Some(link) = shared.link.get().cloned() else {
        return;
    };
    let node = Node::of(Arc::clone(shared));
    shared.spawn(async move {
        // Else a verdict could bring back a node whose removal is committed. Fails only at the end.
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

/// Answers a server that wants to join.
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

/// Answers a request to remove a member.
pub(super) async fn leave(node: &Node, leave: Leave) -> LeaveReply {
    let error = node.remove_here(RaftId(leave.raft_id)).await.err();
    LeaveReply {
        left: error.is_none(),
        not_leader: matches!(error, Some(ProposeError::NoLeader)),
        text: error.map(|error| error.to_string()).unwrap_or_default(),
    }
}

impl Node {
    /// Makes a server a learner, if this one leads. Of one that is a member already, takes over where it says it is.
    /// [`ProposeError::Refused`] if somebody else is in its place, or its release is too old.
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

    /// Removes a member, whoever leads, and its node from the catalog. Nothing to do for one that is none.
    ///
    /// # Errors
    /// As for [`Node::change_members`] and [`Node::check_removal`]; [`ProposeError::NoLeader`] when it could not be done in time.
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

    /// Whether most of the other voters live. Else the cluster could never decide anything again without this one.
    ///
    /// # Errors
    /// [`ProposeError::Refused`] with what to do first; [`ProposeError::NoLeader`].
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

    /// The names of the servers in the catalog that are no members: they were replaced, or came with a snapshot.
    pub fn former_servers(&self) -> Vec<String> {
        former_servers(&self.view(), &self.roster())
            .map(|node| node.node.clone())
            .collect()
    }

    /// Takes a node out of the catalog, and with it its sessions.
    ///
    /// # Errors
    /// As for [`Node::propose`].
    pub async fn deregister(&self, node: &str) -> Result<(), ProposeError> {
        self.propose(deregistration(node)).await.map(drop)
    }

    /// Removes a member, if this server leads.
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
            // Whoever leads next removes this one. If nobody takes over it is tried again.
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
            // So it is asked again.
            Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
            Err(error) => Err(error),
        }
    }

    /// How the group of servers looks after itself.
    pub fn autopilot(&self) -> Arc<Autopilot> {
        match self.roster().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.shared().autopilot.load_full(),
        }
    }

    /// How the group of servers is to look after itself until that is set for all of them, by
    /// [`Self::set_autopilot`]: this server's configuration.
    pub fn configure_autopilot(&self, autopilot: Autopilot) {
        self.shared().autopilot.store(Arc::new(autopilot));
    }
}
