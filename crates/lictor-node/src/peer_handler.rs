//! Dispatches Raft messages, RPCs and streams that arrive from other servers and client agents.

use std::future::ready;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_peer::{AdmitError, BulkStream, Handler, RemotePeer, Role};
use lictor_proto::v1::{DnsLookup, ServerRow, WritesSinceReply};
use lictor_proto::{CLUSTER_VERSION_MAX, HostPort, RaftId};
use lictor_raft::{Input, PeerMessage};
use prost::Message;

use crate::federation::greetings::wan_peer;
use crate::published_state::INBOX_MAX;
use crate::subsystem_wiring::Subsystems;
use crate::transport::leader_reply;
use crate::transport::rpc_kind::{self, Channel};
use crate::write::pending_proposals::ResultDetail;

/// Connects the peer transport to the node. It holds a weak reference, because the node owns the transport.
#[derive(Debug)]
pub struct PeerHandler {
    pub(crate) subsystems: Weak<Subsystems>,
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
    }

    /// Returns the subsystems if `from` may send this request. All RPCs and streams pass through here.
    fn authorize(&self, from: &RemotePeer, kind: u16, channel: Channel) -> Option<Arc<Subsystems>> {
        let subsystems = self.subsystems.upgrade()?;
        // A clone of this server may send only `HELLO`, by which it finds out that it is a clone.
        let is_refused = match from.role {
            // Check again on each request: since the handshake, another cluster may have replaced the peer's under its
            // datacenter's name.
            Role::ForeignServer => subsystems.federation.admit(from).is_err(),
            _ => from.identity.raft_id == subsystems.replica.me && kind != rpc_kind::HELLO,
        };
        if is_refused || !rpc_kind::is_allowed(kind, channel, from.role) {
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

    /// Dispatches a greeting, a probe, a deposed leader's timers, or a join, leave or operator RPC.
    fn on_membership_rpc(
        subsystems: Arc<Subsystems>,
        from: &RemotePeer,
        kind: u16,
        body: Bytes,
    ) -> BoxFuture<'static, Bytes> {
        let discovery = &subsystems.members.discovery;
        match kind {
            rpc_kind::HELLO => respond(body, |hello| ready(discovery.handle_hello(&hello))),
            rpc_kind::PROBE => respond(body, |probe| {
                subsystems.replica.record_probe(from.identity.raft_id, probe);
                ready(discovery.probe_reply().encode_to_vec().into())
            }),
            rpc_kind::JOIN => respond(body, |join| async move {
                leader_reply::encode(subsystems.members.handle_join(join).await)
            }),
            rpc_kind::LEAVE => respond(body, |removal| async move {
                leader_reply::encode(subsystems.members.handle_removal(removal).await)
            }),
            rpc_kind::TIMER_HANDOVER => respond(body, |handover| {
                ready(leader_reply::encode(subsystems.handovers.receive(&handover)))
            }),
            rpc_kind::OPERATOR => respond(body, |operation| async move {
                leader_reply::encode(subsystems.members.handle_operator(operation).await)
            }),
            _ => empty_response(),
        }
    }

    /// Dispatches an RPC from or about another datacenter.
    fn on_wan_rpc(
        subsystems: &Arc<Subsystems>,
        from: &RemotePeer,
        kind: u16,
        body: Bytes,
    ) -> BoxFuture<'static, Bytes> {
        let federation = &subsystems.federation;
        match (kind, subsystems.agents.registry.dns_handler.get()) {
            (rpc_kind::WAN_GREETING, _) => respond(body, |greeting| {
                Arc::clone(federation).handle_greeting(wan_peer(from), greeting)
            }),
            (rpc_kind::WAN_LOOKUP, Some(handler)) => respond(body, |lookup| {
                // A lookup is never relayed to a third datacenter.
                let lookup = DnsLookup {
                    datacenter: String::new(),
                    ..lookup
                };
                handler(None, lookup)
            }),
            (rpc_kind::ACL_REPLICATION, _) => {
                let replication = Arc::clone(&subsystems.acl_replication);
                respond(body, |request| async move {
                    leader_reply::encode(replication.handle_request(&request).await)
                })
            }
            (rpc_kind::WAN_WRITES_SINCE, _) => {
                let subsystems = Arc::clone(subsystems);
                Box::pin(async move {
                    let find = || subsystems.federation.datacenter(&String::from_utf8_lossy(&body));
                    if find().is_none() {
                        subsystems.reads.wait_for_state().await;
                    }
                    let mut reply = WritesSinceReply::default();
                    if let Some(datacenter) = find()
                        && datacenter.wait_for_server(false).await.is_ok()
                    {
                        reply.writes_since = datacenter.writes_since().map(|index| index.0);
                    }
                    reply.encode_to_vec().into()
                })
            }
            _ => empty_response(),
        }
    }

    /// Dispatches an RPC from or about a client agent. Any other kind gets the empty response.
    fn on_client_agent_rpc(
        subsystems: Arc<Subsystems>,
        from: &Arc<RemotePeer>,
        kind: u16,
        body: Bytes,
    ) -> BoxFuture<'static, Bytes> {
        match kind {
            rpc_kind::AGENT_HEARTBEAT => {
                let agent = Arc::clone(from);
                Box::pin(async move {
                    subsystems
                        .agents
                        .handle_agent_heartbeat(&subsystems.members.discovery, &agent, body)
                        .await
                })
            }
            rpc_kind::AGENT_PROPOSE => {
                let agent = Arc::clone(from);
                respond(body, |proposal| async move {
                    subsystems.agents.handle_agent_proposal(&agent, proposal).await
                })
            }
            rpc_kind::AGENT_CA => Box::pin(ready(subsystems.issuer.handle_ca_request(&body))),
            rpc_kind::AGENT_CERTIFICATE => {
                let agent = Arc::clone(from);
                respond(body, |request| async move {
                    subsystems.issuer.handle_request(&agent, request).await
                })
            }
            rpc_kind::RESOLVE_TOKEN => {
                Box::pin(async move { subsystems.agents.handle_resolve_token(&body).await })
            }
            rpc_kind::DNS_LOOKUP => respond(body, |lookup| subsystems.agents.handle_dns_lookup(from, lookup)),
            rpc_kind::AGENT_ALIVE => respond(body, |alive| {
                ready(leader_reply::encode(
                    subsystems.agents.heartbeats.handle_alive(alive),
                ))
            }),
            rpc_kind::AGENT_ALIVE_BATCH => respond(body, |batch| {
                ready(leader_reply::encode(
                    subsystems.agents.heartbeats.handle_batch(batch),
                ))
            }),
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
        if remote.role == Role::ForeignServer {
            return (subsystems.federation.admit(remote))
                .map_err(|error| AdmitError::Incompatible(error.into()));
        }
        let (identity, membership) = (&remote.identity, subsystems.replica.membership.load());
        let is_member = membership.get(identity.raft_id).is_some();
        if remote.role == Role::Server && is_member {
            let supported = membership.check_cluster_version(&identity.name, remote.max_cluster_version);
            return supported.map_err(|error| AdmitError::Incompatible(error.into()));
        }
        if remote.role != Role::Server && (is_member || identity.raft_id == subsystems.replica.me) {
            return Err(AdmitError::ImpersonatesServer(identity.name.clone()));
        }
        Ok(())
    }

    fn admit_process(&self, remote: &RemotePeer, carries_raft: bool) -> Result<(), AdmitError> {
        let Some(subsystems) = self.subsystems.upgrade() else {
            return Err(AdmitError::ShuttingDown);
        };
        let (identity, replica) = (&remote.identity, &subsystems.replica);
        if identity.raft_id == replica.me || identity.name == replica.identity.node {
            return Err(AdmitError::NameConflict(identity.name.clone()));
        }
        // Only a server's handshake may update the name, address and version of a member.
        let (Role::Server, Ok(HostPort { host, port })) = (remote.role, identity.address.parse()) else {
            return Ok(());
        };
        let server = ServerRow {
            raft_id: identity.raft_id.0,
            name: identity.name.clone(),
            address: host,
            port: port.into(),
            version: identity.version.clone(),
            max_cluster_version: remote.max_cluster_version,
            ..ServerRow::default()
        };
        let discovery = &subsystems.members.discovery;
        let admitted =
            discovery.step(|member, context| member.admit(remote.process_id, server, carries_raft, context));
        admitted.map_err(|error| AdmitError::Incompatible(error.into()))
    }

    fn on_disconnected(&self, remote: &RemotePeer) {
        if let Some(subsystems) = self.subsystems.upgrade() {
            subsystems.agents.report_disconnect(remote);
        }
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
            // A peer with another cluster version may encode the state differently, so its hashes are not
            // comparable.
            rpc_kind::STATE_HASH | rpc_kind::STATE_MISMATCH
                if from.max_cluster_version != CLUSTER_VERSION_MAX =>
            {
                empty_response()
            }
            rpc_kind::PROPOSE | rpc_kind::PROPOSE_EXPLAINED => Box::pin(async move {
                let detail = match kind {
                    rpc_kind::PROPOSE => ResultDetail::Plain,
                    _ => ResultDetail::Explained,
                };
                subsystems.proposer.handle_forwarded(body, detail).await
            }),
            rpc_kind::PROPOSE_ONCE => respond(body, |request| async move {
                subsystems.proposer.handle_identified(request).await
            }),
            rpc_kind::RECALL_WRITE => respond(body, |request| async move {
                subsystems.proposer.handle_recall(request).await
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
            rpc_kind::STATE_MISMATCH => Box::pin(ready(subsystems.consistency.handle_mismatch(body))),
            rpc_kind::FETCH_VALUE => respond(body, |request| async move {
                subsystems.values.handle_fetch(request).await
            }),
            rpc_kind::VALUE_HEALTH => Box::pin(ready(subsystems.values.health().encode_to_vec().into())),
            rpc_kind::SESSION_ENDINGS => Box::pin(ready(subsystems.endings.handle_request())),
            rpc_kind::BACKUP_PROGRESS => {
                subsystems.backup.handle_report(&body);
                empty_response()
            }
            rpc_kind::BROADCAST => {
                subsystems.broadcasts.handle_broadcast(body);
                empty_response()
            }
            rpc_kind::HELLO
            | rpc_kind::PROBE
            | rpc_kind::JOIN
            | rpc_kind::LEAVE
            | rpc_kind::OPERATOR
            | rpc_kind::TIMER_HANDOVER => Self::on_membership_rpc(subsystems, from, kind, body),
            rpc_kind::WAN_GREETING..=rpc_kind::ACL_REPLICATION => {
                Self::on_wan_rpc(&subsystems, from, kind, body)
            }
            _ => Self::on_client_agent_rpc(subsystems, from, kind, body),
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
            rpc_kind::SNAPSHOT_STAGE | rpc_kind::SNAPSHOT_RESTORE | rpc_kind::SNAPSHOT_FETCH => {
                Box::pin(Arc::clone(&subsystems.restorer).handle_stream(from, kind, head, stream))
            }
            rpc_kind::AGENT_TUNNEL | rpc_kind::WAN_TUNNEL => {
                Box::pin(async move { agents.serve_tunnel(&from, &head, stream).await })
            }
            rpc_kind::WAN_ACL_REPLICATE => {
                Box::pin(async move { subsystems.acl_replication.serve_secondary(&from, stream).await })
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
