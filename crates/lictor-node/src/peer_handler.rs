//! Dispatches Raft messages, RPCs and streams that arrive from other servers and client agents.

use std::future::ready;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{AdmitError, BulkStream, Handler, RemotePeer, Role};
use lictor_proto::v1::Leave;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};
use lictor_raft::{Input, PeerMessage};
use prost::Message;

use crate::membership::bootstrap::Bootstrapper;
use crate::pipeline::standby_raft_thread::Standby;
use crate::published_state::INBOX_MAX;
use crate::subsystem_wiring::Subsystems;
use crate::transport::leader_reply;
use crate::transport::rpc_kind::{self, Channel};
use crate::write::pending_proposals::ResultDetail;

/// Connects the peer transport to the node. It holds a weak reference, because the node owns the transport.
#[derive(Debug)]
pub struct PeerHandler {
    pub(crate) subsystems: Weak<Subsystems>,
    /// Wakes the standby Raft thread if a message arrives while the active Raft thread is stalled on a disk
    /// write.
    pub(crate) standby: Arc<Standby>,
    pub(crate) bootstrapper: Arc<Bootstrapper>,
}

impl PeerHandler {
    fn enqueue(&self, input: Input) {
        let Some(subsystems) = self.subsystems.upgrade() else {
            return;
        };
        if subsystems
            .replica
            .inbox
            .push_if_below(INBOX_MAX, input.into())
            .is_err()
        {
            // The message is dropped if the mailbox is full or closed. Raft tolerates message loss.
            subsystems.replica.metrics.inbox_dropped.inc();
        }
        self.standby.wake_if_stalled(|| subsystems.replica.clock.now());
    }

    /// Returns the subsystems if `from` may send this request. All RPCs and streams pass through here.
    fn authorize(&self, from: &RemotePeer, kind: u16, channel: Channel) -> Option<Arc<Subsystems>> {
        let subsystems = self.subsystems.upgrade()?;
        let is_same_datacenter = from.identity.datacenter == subsystems.replica.identity.datacenter;
        if !rpc_kind::is_allowed(kind, channel, from.role, is_same_datacenter) {
            tracing::debug!(
                peer = %from,
                role = ?from.role,
                ?channel,
                kind,
                "refused peer request that is unknown or requires another role"
            );
            return None;
        }
        Some(subsystems)
    }

    /// Dispatches a discovery, bootstrap, join, leave or operator RPC.
    fn on_membership_rpc(
        &self,
        subsystems: Arc<Subsystems>,
        kind: u16,
        body: Bytes,
    ) -> BoxFuture<'static, Bytes> {
        match kind {
            rpc_kind::HELLO | rpc_kind::BOOTSTRAP_PREPARE => {
                if kind == rpc_kind::HELLO {
                    subsystems.members.record_hello_sender(&body);
                }
                Box::pin(ready(self.bootstrapper.handle_rpc(kind, body)))
            }
            rpc_kind::JOIN => {
                let bootstrapper = Arc::clone(&self.bootstrapper);
                respond(body, |join| async move {
                    leader_reply::encode_with_refusal(
                        subsystems.members.handle_join(&bootstrapper, join).await,
                    )
                })
            }
            rpc_kind::LEAVE => respond(body, |leave: Leave| async move {
                leader_reply::encode(subsystems.members.remove_on_leader(leave).await)
            }),
            rpc_kind::OPERATOR => respond(body, |operation| async move {
                leader_reply::encode(subsystems.members.handle_operator(operation).await)
            }),
            _ => empty_response(),
        }
    }

    /// Dispatches an RPC from or about a client agent. Any other kind gets the empty response.
    fn on_client_agent_rpc(
        &self,
        subsystems: Arc<Subsystems>,
        from: &Arc<RemotePeer>,
        kind: u16,
        body: Bytes,
    ) -> BoxFuture<'static, Bytes> {
        match kind {
            rpc_kind::AGENT_HEARTBEAT => {
                let (bootstrapper, agent) = (Arc::clone(&self.bootstrapper), Arc::clone(from));
                Box::pin(async move {
                    subsystems
                        .agents
                        .handle_agent_heartbeat(&bootstrapper, &agent, body)
                        .await
                })
            }
            rpc_kind::AGENT_PROPOSE => {
                let agent = Arc::clone(from);
                respond(body, |proposal| async move {
                    subsystems
                        .agents
                        .handle_agent_proposal(&agent.identity, proposal)
                        .await
                })
            }
            rpc_kind::AGENT_CA => Box::pin(ready(subsystems.issuer.handle_ca_request(&body))),
            rpc_kind::AGENT_CERTIFICATE => {
                let agent = Arc::clone(from);
                respond(body, |request| async move {
                    subsystems.issuer.handle_request(&agent.identity, request).await
                })
            }
            rpc_kind::RESOLVE_TOKEN => Box::pin(ready(subsystems.agents.handle_resolve_token(&body))),
            rpc_kind::DNS_LOOKUP => match subsystems.agents.registry.dns_handler.get() {
                Some(handler) => respond(body, |lookup| handler(&from.identity.name, lookup)),
                None => empty_response(),
            },
            rpc_kind::AGENT_ALIVE => Box::pin(ready(subsystems.agents.handle_agent_alive(&body))),
            rpc_kind::AGENT_LEAVE => {
                let agent = Arc::clone(from);
                Box::pin(async move { subsystems.agents.handle_agent_leave(&agent.identity, body).await })
            }
            rpc_kind::AGENT_LEFT => {
                subsystems.agents.handle_agent_left(body);
                empty_response()
            }
            _ => empty_response(),
        }
    }
}

/// Returns the empty response, used for RPCs that are one-way, unknown or malformed.
fn empty_response() -> BoxFuture<'static, Bytes> {
    Box::pin(ready(Bytes::new()))
}

/// Decodes a request and passes it to `reply`, which returns the encoded response.
fn respond<Q: Message + Default, R>(body: Bytes, reply: impl FnOnce(Q) -> R) -> BoxFuture<'static, Bytes>
where
    R: Future<Output = Bytes> + Send + 'static,
{
    match Q::decode(body).map(reply) {
        Ok(reply) => Box::pin(reply),
        Err(_) => empty_response(),
    }
}

impl Handler for PeerHandler {
    fn admit(&self, remote: &RemotePeer) -> Result<(), AdmitError> {
        let Some(subsystems) = self.subsystems.upgrade() else {
            return Err(AdmitError::ShuttingDown);
        };
        let identity = &remote.identity;
        if identity.raft_id == subsystems.replica.me || identity.name == subsystems.replica.identity.node {
            return Err(AdmitError::NameConflict(identity.name.clone()));
        }
        let membership = subsystems.replica.membership.load();
        if remote.role != Role::Server {
            // Only a server's handshake may update the name, address and version of a member.
            return match membership.get(identity.raft_id) {
                Some(_) => Err(AdmitError::ImpersonatesServer(identity.name.clone())),
                None => Ok(()),
            };
        }
        if let Some(net) = subsystems.transport.net.get() {
            net.record_version(&membership, remote)
                .map_err(|error| AdmitError::Incompatible(error.into()))?;
            net.record_address(&membership, identity.raft_id, &identity.address);
        }
        Ok(())
    }

    fn on_raft_message(&self, from: RaftId, message: Bytes) {
        let Some(subsystems) = self.subsystems.upgrade() else {
            return;
        };
        subsystems.replica.metrics.messages_received.inc();
        self.enqueue(Input::Peer(PeerMessage {
            from,
            to: subsystems.replica.me,
            urgent: false,
            bytes: message.into(),
        }));
    }

    fn on_rpc(&self, from: &Arc<RemotePeer>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let Some(subsystems) = self.authorize(from, kind, Channel::Rpc) else {
            return empty_response();
        };
        match kind {
            rpc_kind::WAN_HELLO => Box::pin(ready(subsystems.wan.handle_wan_hello(from, body))),
            // A peer with another cluster version may encode the state differently, so its hashes are not
            // comparable.
            rpc_kind::STATE_HASH | rpc_kind::RESYNC if from.max_cluster_version != CLUSTER_VERSION_MAX => {
                empty_response()
            }
            rpc_kind::PROPOSE => Box::pin(async move {
                subsystems
                    .proposer
                    .handle_forwarded(body, ResultDetail::Plain)
                    .await
            }),
            rpc_kind::PROPOSE_EXPLAINED => Box::pin(async move {
                subsystems
                    .proposer
                    .handle_forwarded(body, ResultDetail::Explained)
                    .await
            }),
            rpc_kind::RENEW_SESSION => respond(body, |request| async move {
                leader_reply::encode(subsystems.sessions.handle_forwarded_renewal(request).await)
            }),
            rpc_kind::REMAINING_TTL => respond(body, |request| async move {
                leader_reply::encode(subsystems.sessions.handle_remaining_ttl(&request).await)
            }),
            rpc_kind::KEYRING => {
                let has_key = from.has_cluster_key;
                Box::pin(async move { subsystems.keyrings.handle_keyring(body, has_key).await })
            }
            rpc_kind::MEMBER_SETTINGS => {
                respond(body, |request| ready(subsystems.settings.handle_request(request)))
            }
            rpc_kind::WAITER_REPORT => respond(body, |report| {
                ready(leader_reply::encode(
                    subsystems
                        .lock_queues
                        .handle_report(from.identity.raft_id, &report),
                ))
            }),
            rpc_kind::STATE_HASH => {
                Box::pin(async move { subsystems.consistency.handle_state_hash(body).await })
            }
            rpc_kind::RESYNC => Box::pin(ready(subsystems.consistency.handle_resync(body))),
            rpc_kind::BROADCAST => {
                subsystems.broadcasts.handle_broadcast(body);
                empty_response()
            }
            rpc_kind::HELLO
            | rpc_kind::BOOTSTRAP_PREPARE
            | rpc_kind::JOIN
            | rpc_kind::LEAVE
            | rpc_kind::OPERATOR => self.on_membership_rpc(subsystems, kind, body),
            _ => self.on_client_agent_rpc(subsystems, from, kind, body),
        }
    }

    fn on_bulk_stream(
        &self,
        from: &Arc<RemotePeer>,
        kind: u16,
        head: Bytes,
        stream: BulkStream,
    ) -> BoxFuture<'static, ()> {
        let Some(subsystems) = self.authorize(from, kind, Channel::Stream) else {
            return Box::pin(ready(()));
        };
        let (from, agents) = (Arc::clone(from), Arc::clone(&subsystems.agents));
        match kind {
            rpc_kind::RAFT_SNAPSHOT => {
                Box::pin(Arc::clone(&subsystems.raft_snapshots).send(from.identity.raft_id, head, stream))
            }
            rpc_kind::FETCH_STATE => {
                Box::pin(Arc::clone(&subsystems.consistency).send_state(from.identity.raft_id, head, stream))
            }
            rpc_kind::SNAPSHOT_STAGE | rpc_kind::SNAPSHOT_RESTORE | rpc_kind::SNAPSHOT_FETCH => {
                Box::pin(Arc::clone(&subsystems.restorer).handle_stream(from, kind, head, stream))
            }
            rpc_kind::AGENT_TUNNEL => {
                Box::pin(async move { agents.serve_tunnel(&from.identity, stream).await })
            }
            rpc_kind::AGENT_ROWS => Box::pin(async move { agents.send_rows(&from.identity, stream).await }),
            rpc_kind::RESOLVE_LARGE_TOKEN => Box::pin(async move { agents.send_token(&head, stream).await }),
            _ => Box::pin(ready(())),
        }
    }

    fn on_connected(&self, _peer: RaftId) {}

    fn on_unreachable(&self, peer: RaftId) {
        self.enqueue(Input::Unreachable(peer));
    }
}
