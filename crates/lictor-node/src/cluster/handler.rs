//! Dispatches Raft messages, RPCs and streams that arrive from other servers and client agents.

use std::future::ready;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{BulkStream, Handler, Remote, Role};
use lictor_proto::v1::{AgentProposal, Hello};
use lictor_proto::{LEVEL_MAX, RaftId};
use lictor_raft::{Input, PeerMessage};
use prost::Message;

use super::{Forming, archives, compare, kind, members, snapshots, waits};
use crate::Node;
use crate::node::Shared;
use crate::pending::Telling;

/// Maximum number of events queued for the Raft thread. Further Raft messages are dropped, and Raft
/// retransmits them.
pub(crate) const INBOX_MAX: usize = 16 * 1024;

/// Connects the peer transport to the node. It holds a weak reference, because the node owns the transport.
#[derive(Debug)]
pub struct PeerHandler {
    pub(crate) shared: Weak<Shared>,
    pub(crate) forming: Arc<Forming>,
}

impl PeerHandler {
    fn tell(&self, input: Input) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        if shared.raft.push_if_below(INBOX_MAX, input.into()).is_err() {
            // The message is dropped if the mailbox is full or closed. Raft tolerates message loss.
            shared.metrics.inbox_refused.one();
        }
        shared.relief.look(|| shared.clock.now());
    }
}

/// Records the address of a hello's sender, which may be a leader that joined while this member was offline.
fn note_leader(node: &Node, hello: &Bytes) {
    let (shared, roster) = (node.shared(), node.roster());
    let has_members = roster.members().voters().next().is_some();
    if let (true, Some(net)) = (has_members, shared.net.get())
        && let Ok(Hello {
            server: Some(server), ..
        }) = Hello::decode(hello.clone())
        && server.raft_id != shared.me.0
    {
        net.note_stranger(&roster, &server);
    }
}

/// Returns the empty response, used for RPCs that are one-way, unknown or malformed.
fn nothing() -> BoxFuture<'static, Bytes> {
    Box::pin(ready(Bytes::new()))
}

/// Decodes a request, passes it to `reply` and encodes the response.
fn answer<Q: Message + Default, R>(body: Bytes, reply: impl FnOnce(Q) -> R) -> BoxFuture<'static, Bytes>
where
    R: Future<Output: Message> + Send + 'static,
{
    match Q::decode(body).map(reply) {
        Ok(reply) => Box::pin(async move { reply.await.encode_to_vec().into() }),
        Err(_) => nothing(),
    }
}

impl Handler for PeerHandler {
    fn admit(&self, remote: &Remote) -> Result<(), String> {
        let Some(shared) = self.shared.upgrade() else {
            return Err("the server is shutting down".to_owned());
        };
        let identity = &remote.identity;
        if identity.raft_id == shared.me || identity.name == shared.identity.node {
            return Err(format!(
                "node name conflict: the server that received the connection is also named {}",
                identity.name
            ));
        }
        if let Some(net) = shared.net.get() {
            let roster = shared.roster.load();
            net.note_release(&roster, remote)?;
            net.note_address(&roster, identity.raft_id, &identity.address);
        }
        Ok(())
    }

    fn raft(&self, from: RaftId, message: Bytes) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        shared.metrics.messages_received.one();
        self.tell(Input::Peer(PeerMessage {
            from,
            to: shared.me,
            urgent: false,
            bytes: message.into(),
        }));
    }

    fn call(&self, from: &Arc<Remote>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let Some(node) = self.shared.upgrade().map(Node::of) else {
            return nothing();
        };
        if from.role == Role::Agent && !kind::OF_AGENTS.contains(&kind) {
            return nothing();
        }
        if kind == kind::WAN {
            return Box::pin(ready(node.take_wan_hello(from, body)));
        }
        if from.identity.datacenter != node.identity().datacenter {
            return nothing();
        }
        match kind {
            // A peer with another cluster version may encode the state differently, so its hashes are not
            // comparable.
            kind::DIGEST | kind::REBUILD if from.level != LEVEL_MAX => nothing(),
            kind::PROPOSE => Box::pin(async move { node.take_forwarded(body, Telling::Whether).await }),
            kind::PROPOSE_EXPLAINED => Box::pin(async move { node.take_forwarded(body, Telling::Why).await }),
            kind::RENEW => Box::pin(async move { node.take_forwarded_renewal(&body).await }),
            kind::TIMES => answer(body, |of| async move { node.times_here(&of).await }),
            kind::HELLO | kind::PROMISE => {
                if kind == kind::HELLO {
                    note_leader(&node, &body);
                }
                Box::pin(ready(self.forming.answer(kind, body)))
            }
            kind::JOIN => {
                let forming = Arc::clone(&self.forming);
                answer(
                    body,
                    |join| async move { members::join(&node, &forming, join).await },
                )
            }
            kind::OPERATE => answer(body, |order| async move { node.take_order(order).await }),
            kind::KEYRING => Box::pin(async move { node.take_keyring_order(body).await }),
            kind::ATTEND => {
                let (forming, agent) = (Arc::clone(&self.forming), Arc::clone(from));
                Box::pin(async move { node.take_attendance(&forming, &agent.identity.name, body).await })
            }
            kind::PROPOSE_FOR | kind::PROPOSE_AS => {
                let agent = Arc::clone(from);
                let proposal = if kind == kind::PROPOSE_FOR {
                    let token = String::new();
                    AgentProposal { token, entry: body }
                } else {
                    AgentProposal::decode(body).unwrap_or_default()
                };
                Box::pin(async move { node.take_for_agent(&agent.identity.name, proposal).await })
            }
            kind::GRANTED => Box::pin(ready(node.tell_granted(&body))),
            kind::HEARD => Box::pin(ready(node.take_sign_of_life(&body))),
            kind::DEPART => {
                let agent = Arc::clone(from);
                Box::pin(async move { node.take_departure(&agent.identity.name, body).await })
            }
            kind::LEFT => {
                node.take_left(body);
                nothing()
            }
            kind::QUEUE_REPORT => answer(body, |report| {
                ready(waits::take(node.shared(), from.identity.raft_id, &report))
            }),
            kind::LEAVE => answer(body, |leave| async move { members::leave(&node, leave).await }),
            kind::DIGEST => Box::pin(async move { node.take_digest_of(body).await }),
            kind::REBUILD => Box::pin(ready(node.take_rebuild(body))),
            kind::BROADCAST => {
                node.shared().agents.note_event(body.clone());
                // Sending fails only if there are no subscribers.
                let _ = node.shared().heard.send(body);
                nothing()
            }
            _ => nothing(),
        }
    }

    fn bulk(&self, from: &Arc<Remote>, kind: u16, head: Bytes, stream: BulkStream) -> BoxFuture<'static, ()> {
        if from.role == Role::Agent && !kind::OF_AGENTS.contains(&kind) {
            return Box::pin(ready(()));
        }
        match self.shared.upgrade() {
            Some(shared) if kind == kind::SNAPSHOT => {
                Box::pin(snapshots::send(shared, from.identity.raft_id, head, stream))
            }
            Some(shared) if kind == kind::STATE => {
                Box::pin(compare::send(shared, from.identity.raft_id, head, stream))
            }
            Some(shared)
                if matches!(
                    kind,
                    kind::ARCHIVE_STAGE | kind::ARCHIVE_RESTORE | kind::ARCHIVE_FETCH
                ) =>
            {
                Box::pin(archives::answer(Node::of(shared), kind, head, stream))
            }
            Some(shared) if kind == kind::TUNNEL => {
                let agent = from.identity.name.clone();
                Box::pin(async move { shared.agents.tunnel(&agent, stream.into_raw()).await })
            }
            _ => Box::pin(ready(())),
        }
    }

    fn connected(&self, _peer: RaftId) {}

    fn unreachable(&self, peer: RaftId) {
        self.tell(Input::Unreachable(peer));
    }
}
