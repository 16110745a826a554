//! Server-side support for client agents, which run without Raft and register their services through a
//! server.
//!
//! A client agent sends a heartbeat to its upstream server every second ([`rpc_kind::AGENT_HEARTBEAT`]). That server relays the
//! heartbeat to the leader (see `heartbeat_relay`). Only the leader decides whether an agent is alive. After the failure
//! timeout, the leader sets the agent's `serfHealth` check to critical, which invalidates the node's sessions. A new leader
//! restarts the timeout, unless the previous leader sends it how long the agent has been silent. All other data about an agent
//! is stored in its catalog node.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::{HEALTH_CHECK, ProposeError, client_agents, leave_command};
use lictor_peer::{BulkStream, ConnectionClass, Identity, Peers, RawStream, RemotePeer, Role};
use lictor_proto::v1::{
    AclPolicyRow, AclTokenRow, AgentAlive, AgentAliveReply, AgentHeartbeat, AgentHeartbeatReply,
    AgentProposal, CheckRow, DnsLookup, NodeRow, NodeRows, Register, ResolveTokenReply, ServiceRow,
};
use lictor_proto::{Command, HostPort, LogIndex, RaftId};
use lictor_state::{Outcome, State};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use crate::client_agent::direct_path::DIRECT_TUNNEL;
use crate::client_agent::heartbeat_relay::HeartbeatRelay;
use crate::client_agent::large_reply;
use crate::client_agent::ownership::{self, AgentId, Conflict, Ownership};
use crate::event_broadcast::Broadcasts;
use crate::keyring::Keyrings;
use crate::membership::discovery::Discovery;
use crate::published_state::Replica;
use crate::read::{Consistency, Reads};
use crate::transport::{Transport, leader_reply, rpc_kind};
use crate::write::Proposer;
use crate::write::identity::{RequestWrite, WriteIdentity};

/// Maximum number of departed client agents that are kept for the member list.
const LEFT_MAX: usize = 256;
/// Maximum number of tunnels (streams that carry a client agent's HTTP API requests) waiting to be accepted
/// by the HTTP server. Further ones wait for a place.
const TUNNEL_BACKLOG: usize = 64;
/// How long a follower waits to apply the leader's writes before it reports a token as unknown. A client agent that got no
/// response in time would apply its down policy instead, so this is well below the agent's timeout.
const TOKEN_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Checks that the ACL token with the given secret permits a client agent's command.
pub type AgentAuthorizer = Box<dyn Fn(&str, &Command) -> Result<(), AgentDenied> + Send + Sync>;

/// Checks that the ACL token with the given secret may write the node with the given name. The error is sent to the
/// client agent.
pub type NodeAuthorizer = Box<dyn Fn(&str, &str) -> Result<(), String> + Send + Sync>;

/// Executes a DNS lookup, and returns an encoded `DnsLookupReply`. The first argument is the node name of the client agent that
/// asks, or `None` for a server of another datacenter.
pub type DnsLookupHandler = Box<dyn Fn(Option<&str>, DnsLookup) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// An [`AgentAuthorizer`] denied a command. The message is sent to the client agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AgentDenied(pub String);

/// A server's in-memory state about client agents, in addition to the catalog.
pub(crate) struct AgentRegistry {
    /// Agents that left gracefully, oldest first.
    left: Mutex<VecDeque<NodeRow>>,

    /// Checks the ACL permissions of client agents' commands. Set only if ACLs are enabled.
    authorizer: OnceLock<AgentAuthorizer>,
    /// Set whether or not ACLs are enabled, and after `authorizer`. Until then, agents can change nothing.
    pub(crate) node_authorizer: OnceLock<NodeAuthorizer>,
    pub(crate) dns_handler: OnceLock<DnsLookupHandler>,
    /// Whether this server limits the rate of API requests.
    has_request_limits: AtomicBool,
    tunnels: mpsc::Sender<Tunnel>,
    /// Receiving end of `tunnels`, until the HTTP server takes it.
    tunnel_receiver: Mutex<Option<mpsc::Receiver<Tunnel>>>,
}

/// A stream over which a client agent or another server forwards HTTP API requests to this server.
#[derive(Debug)]
pub struct Tunnel {
    /// Node name of the client agent.
    pub agent: Arc<str>,
    /// The datacenter and IP address of a [`TunnelPeer::ForeignServer`].
    pub foreign: Option<(Arc<str>, std::net::IpAddr)>,
    /// Whether the agent has proved a cluster key, or this server has none to protect.
    pub may_exchange_keys: bool,
    /// The kind of process that has opened the tunnel.
    pub peer: TunnelPeer,
    /// The HTTP/2 connection, on which the agent is the client.
    pub stream: RawStream,
    /// Must be held while the stream is served, so that the stream counts against the agent's stream limit.
    pub open: oneshot::Sender<()>,
}

/// The kind of process that forwards requests over a [`Tunnel`]. It determines which of their headers a server trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TunnelPeer {
    /// A client agent of release 0.1.0. It forwards its clients' headers unfiltered, so a client could forge the internal ones,
    /// such as the ID of a write.
    OldAgent,
    /// A newer client agent. It sets the header that identifies a write itself, so the server can trust that header.
    Agent,
    /// A server of this datacenter that lags, and so forwards its requests to the leader. If a request came from a client
    /// agent, a header names that agent.
    Server,
    /// A server of another datacenter. A header names the agent that received the request. The exemptions that this
    /// datacenter's client agents have do not apply.
    ForeignServer,
}

impl fmt::Debug for AgentRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentRegistry").finish_non_exhaustive()
    }
}

impl Default for AgentRegistry {
    fn default() -> Self {
        let (tunnels, tunnel_receiver) = mpsc::channel(TUNNEL_BACKLOG);
        Self {
            left: Mutex::default(),

            authorizer: OnceLock::new(),
            node_authorizer: OnceLock::new(),
            dns_handler: OnceLock::new(),
            has_request_limits: AtomicBool::new(false),
            tunnels,
            tunnel_receiver: Mutex::new(Some(tunnel_receiver)),
        }
    }
}

impl AgentRegistry {
    pub(crate) fn authorize(&self, token: &str, command: &Command) -> Result<(), AgentDenied> {
        self.authorizer
            .get()
            .map_or(Ok(()), |authorizer| authorizer(token, command))
    }

    fn record_left(&self, node: NodeRow) {
        let mut left = self.left.lock();
        left.retain(|other| !other.node.eq_ignore_ascii_case(&node.node));
        if left.len() == LEFT_MAX {
            left.pop_front();
        }
        left.push_back(node);
    }

    /// Passes a client agent's tunnel, which carries its HTTP API requests, to the HTTP server and waits
    /// until the tunnel is closed.
    async fn serve_tunnel(
        &self,
        remote: &RemotePeer,
        may_exchange_keys: bool,
        peer: TunnelPeer,
        stream: RawStream,
    ) {
        let (open, closed) = oneshot::channel::<()>();
        let tunnel = Tunnel {
            agent: remote.identity.name.as_str().into(),
            foreign: (peer == TunnelPeer::ForeignServer).then(|| {
                (
                    remote.identity.datacenter.as_str().into(),
                    remote.socket.ip().to_canonical(),
                )
            }),
            may_exchange_keys,
            peer,
            stream,
            open,
        };
        if self.tunnels.send(tunnel).await.is_ok() {
            // The HTTP server drops the sender when the tunnel closes, so an error is the expected result.
            let _ = closed.await;
        }
    }
}

/// Handles the RPCs of client agents on a server.
#[derive(Debug)]
pub struct AgentService {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    keyrings: Arc<Keyrings>,
    broadcasts: Arc<Broadcasts>,
    pub(crate) registry: AgentRegistry,
    pub(crate) heartbeats: Arc<HeartbeatRelay>,
}

impl AgentService {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        reads: &Arc<Reads>,
        proposer: &Arc<Proposer>,
        keyrings: &Arc<Keyrings>,
        broadcasts: &Arc<Broadcasts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            proposer: Arc::clone(proposer),
            keyrings: Arc::clone(keyrings),
            broadcasts: Arc::clone(broadcasts),
            registry: AgentRegistry::default(),
            heartbeats: HeartbeatRelay::new(replica, transport),
        })
    }

    /// Installs the ACL check for commands from client agents. Only the first call has an effect.
    pub fn set_agent_authorizer(&self, authorizer: AgentAuthorizer) {
        // Ignore the result: the HTTP server is the only caller and sets the authorizer once.
        let _ = self.registry.authorizer.set(authorizer);
    }

    /// Installs the check of `node:write`, without which no client agent can register or get a certificate. Call it
    /// after [`Self::set_agent_authorizer`]. Only the first call has an effect.
    pub fn set_node_authorizer(&self, authorizer: NodeAuthorizer) {
        self.registry.node_authorizer.get_or_init(|| authorizer);
    }

    /// Installs the handler for the DNS lookups of client agents. Only the first call has an effect.
    pub fn set_dns_lookup_handler(&self, handler: DnsLookupHandler) {
        self.registry.dns_handler.get_or_init(|| handler);
    }

    /// Records whether this server limits the rate of API requests. If so, its client agents do not send requests directly to
    /// the leader, whose own limit they would exhaust.
    pub fn set_has_request_limits(&self, has_limits: bool) {
        self.registry
            .has_request_limits
            .store(has_limits, Ordering::Relaxed);
    }

    /// Handles [`rpc_kind::RESOLVE_TOKEN`]: returns the ACL token with this secret, and its policies, to a
    /// client agent.
    pub(crate) async fn handle_resolve_token(&self, secret: &[u8]) -> Bytes {
        self.catch_up_if_unknown(secret).await;
        let view = self.replica.view();
        let (mut reply, policies) = self.resolve_token(&view, secret);
        let sizes = policies.iter().map(|policy| policy.encoded_len());
        if large_reply::fits_inline(sizes.chain([reply.encoded_len()])) {
            reply.policies = policies.iter().map(|policy| (**policy).clone()).collect();
        } else {
            (reply.token, reply.token_omitted) = (None, true);
        }
        reply.encode_to_vec().into()
    }

    /// Waits for the leader's writes if no token has this secret. A client may use a token as soon as the leader has created
    /// it, which is before a follower has applied it. If the wait fails, the local state decides, as it does without a leader.
    async fn catch_up_if_unknown(&self, secret: &[u8]) {
        let secret = String::from_utf8_lossy(secret);
        let is_unknown = self.replica.view().acl_token_by_secret(&secret).is_none();
        if is_unknown && self.registry.authorizer.get().is_some() && self.reads.leader_contact().known_leader
        {
            let _ = tokio::time::timeout(TOKEN_CATCH_UP_TIMEOUT, self.reads.read(Consistency::Default)).await;
        }
    }

    /// Handles [`rpc_kind::RESOLVE_LARGE_TOKEN`].
    pub(crate) async fn send_token(&self, secret: &[u8], stream: BulkStream) {
        let (reply, policies) = self.resolve_token(&self.replica.view(), secret);
        let policies = policies.into_iter().map(policy_part);
        large_reply::send(stream, std::iter::once(reply).chain(policies)).await;
    }

    /// Returns the response for the token with this secret, and separately the token's policies.
    fn resolve_token(&self, view: &State, secret: &[u8]) -> (ResolveTokenReply, Vec<Arc<AclPolicyRow>>) {
        let secret = String::from_utf8_lossy(secret);
        let token = view.acl_token_by_secret(&secret).map(|token| AclTokenRow {
            secret: String::new(),
            ..view.acl_expand_roles(token)
        });
        let policies = token.iter().flat_map(|token| &token.policies);
        let policies = policies.filter_map(|id| view.acl_policy(id)).cloned().collect();
        let reply = ResolveTokenReply {
            acl_enabled: self.registry.authorizer.get().is_some(),
            unreplicated_primary: self
                .replica
                .unreplicated_primary(view)
                .unwrap_or_default()
                .to_owned(),
            token,
            ..ResolveTokenReply::default()
        };
        (reply, policies)
    }

    /// Handles [`rpc_kind::AGENT_ROWS`].
    pub(crate) async fn send_rows(&self, agent: &Identity, stream: BulkStream) {
        if self.ownership(agent).is_err() {
            return;
        }
        let (header, services, checks) = {
            let view = self.replica.view();
            let header = AgentHeartbeatReply {
                rows: Some(NodeRows {
                    node: view.node(&agent.name).map(|row| (**row).clone()),
                    ..NodeRows::default()
                }),
                ..indexes(&view, &agent.name)
            };
            let services: Vec<_> = view.services_of_node(&agent.name).cloned().collect();
            let checks: Vec<_> = view.checks_of_node(&agent.name).cloned().collect();
            (header, services, checks)
        };
        let rows = services
            .into_iter()
            .map(service_part)
            .chain(checks.into_iter().map(check_part));
        large_reply::send(stream, std::iter::once(header).chain(rows)).await;
    }

    /// Handles [`rpc_kind::AGENT_TUNNEL`] and [`rpc_kind::WAN_TUNNEL`]. An agent's name appears in the audit log and is the
    /// default node of new sessions, so the tunnel is refused if the name belongs to another node.
    pub(crate) async fn serve_tunnel(&self, remote: &RemotePeer, header: &[u8], stream: BulkStream) {
        // A direct tunnel comes from an agent of another server. Refuse it unless there are enough file descriptors for all
        // agents. Otherwise such tunnels could use up the connections that this server's own agents need to renew sessions.
        if header == DIRECT_TUNNEL && !self.replica.connections.has_room_for_all_agents() {
            return;
        }
        let agent = &remote.identity;
        let may_exchange_keys =
            remote.has_cluster_key || self.transport.peers().and_then(Peers::keys).is_none();
        let is_member = self.replica.membership().name(agent.raft_id) == Some(&*agent.name);
        let peer = match remote.max_cluster_version {
            _ if remote.role == Role::ForeignServer => TunnelPeer::ForeignServer,
            2.. if is_member && remote.role == Role::Server => TunnelPeer::Server,
            _ if self.ownership(agent).is_err() => return,
            2.. => TunnelPeer::Agent,
            _ => TunnelPeer::OldAgent,
        };
        self.registry
            .serve_tunnel(remote, may_exchange_keys, peer, stream.into_raw())
            .await;
    }

    /// Handles [`rpc_kind::DNS_LOOKUP`].
    pub(crate) fn handle_dns_lookup(
        self: &Arc<Self>,
        from: &Arc<RemotePeer>,
        lookup: DnsLookup,
    ) -> BoxFuture<'static, Bytes> {
        let (this, from) = (Arc::clone(self), Arc::clone(from));
        Box::pin(async move {
            let Some(handler) = this.registry.dns_handler.get() else {
                return Bytes::new();
            };
            this.replica
                .wait_for_last_write(LogIndex(lookup.last_write_index), None)
                .await;
            handler(Some(&from.identity.name), lookup).await
        })
    }

    fn ownership(&self, agent: &Identity) -> Result<Ownership, Conflict> {
        AgentId::new(agent).ownership(&self.replica.view(), &self.replica.membership())
    }

    /// Like [`Self::ownership`], but checks against the current state, as a change of the catalog requires.
    async fn current_ownership(&self, agent: &Identity) -> Result<Ownership, ProposeError> {
        if self.reads.read(Consistency::Default).await.is_err() {
            return Err(ProposeError::NoLeader);
        }
        let ownership = self.ownership(agent);
        ownership.map_err(|conflict| ProposeError::Refused(conflict.to_string()))
    }

    /// Takes the receiver of the tunnels over which client agents forward HTTP API requests. Returns `None`
    /// after the first call.
    pub fn take_tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.registry.tunnel_receiver.lock().take()
    }

    /// Returns the last registration of each client agent that left gracefully and has not rejoined.
    pub fn left_agents(&self) -> Vec<NodeRow> {
        let view = self.replica.view();
        let left = self.registry.left.lock();
        left.iter()
            .filter(|node| view.node(&node.node).is_none())
            .cloned()
            .collect()
    }

    /// Records on all servers that a client agent left.
    pub(crate) fn announce_left(&self, node: NodeRow) {
        let body = node.encode_to_vec().into();
        self.registry.record_left(node);
        self.transport.send_to_all_servers(rpc_kind::AGENT_LEFT, &body);
    }

    /// Handles [`rpc_kind::AGENT_LEFT`]: records another server's report that a client agent left the
    /// cluster.
    pub(crate) fn handle_agent_left(&self, body: Bytes) {
        if let Ok(node) = NodeRow::decode(body) {
            self.registry.record_left(node);
        }
    }

    /// Handles [`rpc_kind::AGENT_LEAVE`]: deregisters a client agent that is leaving gracefully.
    pub(crate) async fn handle_agent_leave(&self, agent: &Identity, body: Bytes) -> Bytes {
        leader_reply::encode(self.leave(agent, body).await)
    }

    async fn leave(&self, agent: &Identity, body: Bytes) -> Result<(), ProposeError> {
        let node = NodeRow::decode(body)
            .ok()
            .filter(|node| AgentId::new(agent).is_own_row(node));
        let node = node.ok_or_else(|| {
            ProposeError::Refused("leave request is malformed or names a different node".to_owned())
        })?;
        // An agent that does not own a node has nothing to remove.
        if self.current_ownership(agent).await? == Ownership::Owner {
            self.proposer.propose(leave_command(&node.node)).await?;
        }
        self.announce_left(node);
        Ok(())
    }

    /// Notifies the leader that a client agent's process has closed its connection, so that a successor need not wait.
    pub(crate) fn report_disconnect(self: &Arc<Self>, remote: &RemotePeer) {
        if self.replica.membership().get(remote.identity.raft_id).is_some() {
            return;
        }
        let alive = AgentAlive {
            node: remote.identity.name.clone(),
            process_id: remote.process_id,
            has_disconnected: true,
            ..AgentAlive::default()
        };
        let this = Arc::clone(self);
        self.transport
            .spawn(async move { drop(this.heartbeats.relay(alive).await) });
    }

    /// Relays the heartbeat of an agent that may use its name to the leader. Returns the leader's decision, if it was
    /// reached, or the response that refuses the agent.
    async fn admit_heartbeat(
        &self,
        remote: &RemotePeer,
        agent: &NodeRow,
        heartbeat: &AgentHeartbeat,
    ) -> Result<Option<AgentAliveReply>, Box<AgentHeartbeatReply>> {
        let refuse = |refusal: String, clone_address| {
            Box::new(AgentHeartbeatReply {
                refusal,
                clone_address,
                ..AgentHeartbeatReply::default()
            })
        };
        let ownership = self.ownership(&remote.identity);
        let ownership = ownership.map_err(|conflict| refuse(conflict.to_string(), String::new()))?;
        if heartbeat.needs_registration && ownership != Ownership::Owner {
            let text = "its catalog does not have this agent's node name and ID";
            return Err(refuse(text.to_owned(), String::new()));
        }
        let (registered, is_alive) = {
            let view = self.replica.view();
            let is_alive = view
                .check(&agent.node, HEALTH_CHECK)
                .is_some_and(|check| check.status != "critical");
            (view.node(&agent.node).cloned(), is_alive)
        };
        // The heartbeat must not revive the failed node of another agent.
        let is_foreign =
            ownership == Ownership::Claimable && registered.as_ref().is_some_and(|node| !node.id.is_empty());
        let own = member_address(agent);
        let alive = AgentAlive {
            node: if is_foreign {
                String::new()
            } else {
                agent.node.clone()
            },
            process_id: remote.process_id,
            address: own.clone(),
            held_for_ms: heartbeat.held_for_ms,
            refused_for_ms: heartbeat.refused_for_ms,
            is_clone: heartbeat.is_clone,
            is_node_vacant: !is_alive,
            has_disconnected: false,
            age_ms: 0,
        };
        let decision = self.heartbeats.relay(alive).await;
        // Without the leader's decision, a known clone must not take a node that may only be restarting.
        if !decision
            .as_ref()
            .map_or(heartbeat.is_clone, |decision| decision.is_refused)
        {
            return Ok(decision);
        }
        let AgentAliveReply {
            has_clone,
            mut other_address,
            ..
        } = decision.unwrap_or_default();
        if other_address.is_empty() {
            other_address = registered.as_deref().map(member_address).unwrap_or_default();
        }
        let text = format!(
            "the agent at {own} is a duplicate of the agent at {other_address}, which has the same node name and ID; \
             unless that agent has just stopped, give this one its own node name and an empty data directory"
        );
        Err(refuse(
            text,
            if has_clone { other_address } else { String::new() },
        ))
    }

    /// Returns the leader, if this server's agents may send requests to it directly.
    fn direct_leader(&self) -> Option<RaftId> {
        // If the direct connection fails, the agent retries its writes through its upstream server. That is safe only if the
        // cluster deduplicates writes.
        self.replica.writes_since()?;
        // Each server enforces its own rate limit. If all agents sent their requests to the leader, they would exhaust its
        // limit and starve its own clients.
        let is_limited = self.registry.has_request_limits.load(Ordering::Relaxed);
        self.heartbeats.leader().filter(|_| !is_limited)
    }

    /// Handles [`rpc_kind::AGENT_HEARTBEAT`]: relays a client agent's heartbeat to the leader, and responds
    /// with the server list, the agent's catalog rows, keys and user events.
    pub(crate) async fn handle_agent_heartbeat(
        &self,
        discovery: &Arc<Discovery>,
        remote: &RemotePeer,
        body: Bytes,
    ) -> Bytes {
        let mut heartbeat = AgentHeartbeat::decode(body).unwrap_or_default();
        let Some(agent) = heartbeat.node.take() else {
            return Bytes::new();
        };
        let Some(cluster) = discovery.cluster() else {
            let addresses = heartbeat
                .server_addresses
                .iter()
                .filter(|address| address.parse::<HostPort>().is_ok());
            discovery.step(|member, _| member.add_contacts(addresses.cloned()));
            return AgentHeartbeatReply::default().encode_to_vec().into();
        };
        if !AgentId::new(&remote.identity).is_own_row(&agent) {
            return Bytes::new();
        }
        let decision = match self.admit_heartbeat(remote, &agent, &heartbeat).await {
            Ok(decision) => decision,
            Err(refusal) => return refusal.encode_to_vec().into(),
        };
        let AgentHeartbeat {
            node_index,
            keys_digest,
            events_within_ms,
            settings,
            ..
        } = heartbeat;
        let keys_digest = remote.has_cluster_key.then_some(&*keys_digest);
        let confirmed = (decision == Some(AgentAliveReply::default())).then_some(remote.process_id);
        self.replica
            .connected_agents
            .record(&agent.node, confirmed, settings, keys_digest);
        let keys = keys_digest.map_or_else(Vec::new, |digest| self.keyrings.keys_for(digest));
        // Load the state after the RPC to the leader, so that the response is current.
        let view = self.replica.view();
        let indexes = indexes(&view, &agent.node);
        let rows = (indexes.node_index != node_index).then(|| inline_rows(&view, &agent.node));
        let connections = &self.replica.connections;
        let (agents, api) = (connections.agents(), connections.usage(ConnectionClass::Api));
        let writes_since = self.replica.writes_since();
        let direct_leader = self.direct_leader().filter(|_| decision.is_some());
        let reply = AgentHeartbeatReply {
            cluster_id: cluster.cluster_id,
            servers: self.replica.membership().servers().cloned().collect(),
            leader_notified: decision.is_some(),
            agents: u32::try_from(agents).unwrap_or(u32::MAX),
            is_full: api.open >= api.limit,
            writes_since: writes_since.map(|since| since.0),
            direct_leader_id: direct_leader.map_or(0, |leader| leader.0),
            is_lagging: self.replica.lags_behind().is_some(),
            clone_address: decision
                .filter(|decision| decision.has_clone)
                .unwrap_or_default()
                .other_address,
            rows_omitted: matches!(rows, Some(None)),
            rows: rows.flatten(),
            keys,
            events: self.broadcasts.events_within(events_within_ms),
            ..indexes
        };
        reply.encode_to_vec().into()
    }

    /// Returns the catalog nodes that are client agents.
    pub fn client_agents(&self) -> Vec<Arc<NodeRow>> {
        client_agents(&self.replica.view(), &self.replica.membership())
            .cloned()
            .collect()
    }

    /// Proposes a client agent's catalog update, forwarding it to the leader if necessary.
    pub(crate) async fn handle_agent_proposal(&self, agent: &RemotePeer, proposal: AgentProposal) -> Bytes {
        let identity = proposal.nonce[..].try_into().ok().map(|nonce| WriteIdentity {
            nonce,
            since: LogIndex(proposal.since),
            sent_at: LogIndex(proposal.since),
            attempt: proposal.is_repeat.into(),
        });
        let write = RequestWrite::new(identity, &proposal.token, false);
        let result = write.scope(self.propose(agent, proposal)).await;
        self.proposer.encode_write_reply(result, 0).await
    }

    /// Returns the part of a client agent's command that the token with this secret permits.
    fn authorize(&self, token: &str, mut command: Command) -> Result<Command, ProposeError> {
        // This server is still starting, and the agent retries.
        let authorize_node = self
            .registry
            .node_authorizer
            .get()
            .ok_or(ProposeError::Overloaded)?;
        let authorized = self.registry.authorize(token, &command);
        authorized.map_err(|denied| ProposeError::Refused(denied.0))?;
        if let Command::Register(register) = &mut command
            && let Register {
                node: Some(node),
                service,
                checks,
                ..
            } = &mut **register
            && let Err(denied) = authorize_node(token, &node.node)
        {
            let view = self.replica.view();
            *node = ownership::without_details(node, &view, &self.replica.identity.datacenter);
            let is_unchanged = view.node(&node.node).is_some_and(|existing| **existing == *node);
            if is_unchanged && service.is_none() && checks.is_empty() {
                return Err(ProposeError::Refused(denied));
            }
        }
        Ok(command)
    }

    async fn propose(&self, remote: &RemotePeer, proposal: AgentProposal) -> Result<Outcome, ProposeError> {
        let agent = &remote.identity;
        // This also brings the ACL tokens up to date.
        let ownership = self.current_ownership(agent).await?;
        let command = Command::from_entry_bytes(proposal.entry).ok().flatten();
        let command = command.and_then(|command| AgentId::new(agent).restrict(command, ownership));
        let command = command.ok_or_else(|| {
            ProposeError::Refused(
                "a client agent can modify only its own node, within the size limits".to_owned(),
            )
        })?;
        let command = self.authorize(&proposal.token, command)?;
        let outcome = self.proposer.propose(command).await?;
        if ownership == Ownership::Claimable && self.ownership(agent) == Ok(Ownership::Owner) {
            // The leader's last heartbeat for this name is from the failed agent.
            let alive = AgentAlive {
                node: agent.name.clone(),
                process_id: remote.process_id,
                address: self
                    .replica
                    .view()
                    .node(&agent.name)
                    .map(|node| member_address(node))
                    .unwrap_or_default(),
                ..AgentAlive::default()
            };
            self.heartbeats.relay(alive).await;
        }
        Ok(outcome)
    }
}

/// Returns the address under which a client agent appears in the member list.
pub(super) fn member_address(agent: &NodeRow) -> String {
    let port = agent
        .client
        .as_ref()
        .and_then(|client| u16::try_from(client.port).ok());
    HostPort {
        host: agent.address.clone(),
        port: port.unwrap_or_default(),
    }
    .to_string()
}

/// Returns a heartbeat response that contains only the indexes that identify the rows of `node` in `state`.
fn indexes(state: &State, node: &str) -> AgentHeartbeatReply {
    AgentHeartbeatReply {
        applied: state.applied().0.0,
        replaced_at: state.replaced_at().0,
        node_index: state.node_index(node).0,
        ..AgentHeartbeatReply::default()
    }
}

/// Returns the rows of `node`, or `None` if they are too large for a heartbeat response.
fn inline_rows(state: &State, node: &str) -> Option<NodeRows> {
    let services = state.services_of_node(node).map(|row| row.encoded_len());
    let checks = state.checks_of_node(node).map(|row| row.encoded_len());
    let sizes = state.node(node).map(|row| row.encoded_len()).into_iter();
    large_reply::fits_inline(sizes.chain(services).chain(checks)).then(|| NodeRows {
        node: state.node(node).map(|row| (**row).clone()),
        services: state.services_of_node(node).map(|row| (**row).clone()).collect(),
        checks: state.checks_of_node(node).map(|row| (**row).clone()).collect(),
    })
}

fn policy_part(policy: Arc<AclPolicyRow>) -> ResolveTokenReply {
    ResolveTokenReply {
        policies: vec![Arc::unwrap_or_clone(policy)],
        ..ResolveTokenReply::default()
    }
}

fn service_part(service: Arc<ServiceRow>) -> AgentHeartbeatReply {
    rows_part(vec![Arc::unwrap_or_clone(service)], Vec::new())
}

fn check_part(check: Arc<CheckRow>) -> AgentHeartbeatReply {
    rows_part(Vec::new(), vec![Arc::unwrap_or_clone(check)])
}

fn rows_part(services: Vec<ServiceRow>, checks: Vec<CheckRow>) -> AgentHeartbeatReply {
    AgentHeartbeatReply {
        rows: Some(NodeRows {
            node: None,
            services,
            checks,
        }),
        ..AgentHeartbeatReply::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn departed_agents_are_bounded_and_deduplicated() {
        let agents = AgentRegistry::default();
        let named = |name: String| NodeRow {
            node: name,
            ..NodeRow::default()
        };

        for at in 0..LEFT_MAX + 10 {
            agents.record_left(named(format!("n{at}")));
        }
        agents.record_left(named("N20".to_owned()));

        let left = agents.left.lock();
        assert_eq!(left.len(), LEFT_MAX);
        assert_eq!(left[0].node, "n10");
        assert_eq!(left[LEFT_MAX - 1].node, "N20");
    }
}
