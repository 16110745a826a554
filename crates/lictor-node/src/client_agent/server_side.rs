//! Server-side support for client agents, which run without Raft and register their services through a
//! server.
//!
//! A client agent sends a heartbeat to its upstream server every second ([`rpc_kind::AGENT_HEARTBEAT`]). That
//! server relays the heartbeat to the leader. Only the leader decides whether an agent is alive. After ten
//! seconds without a heartbeat, the leader sets the agent's `serfHealth` check to critical, which invalidates
//! the node's sessions. A new leader gives every agent the full ten seconds. All other data about an agent is
//! stored in its catalog node.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{HEALTH_CHECK, ProposeError, client_agents, deregister_command};
use lictor_peer::RawStream;
use lictor_proto::Command;
use lictor_proto::v1::{
    AclTokenRow, AgentHeartbeat, AgentHeartbeatReply, AgentProposal, NodeRow, NodeRows, RefusalKind,
    Register, ResolveTokenReply,
};
use lictor_state::{State, fold_name};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use crate::event_broadcast::Broadcasts;
use crate::keyring::Keyrings;
use crate::member_settings::SettingsCollector;
use crate::membership::bootstrap::Bootstrapper;
use crate::published_state::Replica;
use crate::read::{Consistency, Reads};
use crate::transport::{Transport, leader_reply, rpc_kind};
use crate::write::Proposer;
use crate::write::forward::rejection_reply;

/// Timeout for relaying a client agent's heartbeat to the leader.
const HEARTBEAT_RELAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of client agents that the leader tracks. Heartbeats from further agents are ignored.
const AGENTS_MAX: usize = 16 * 1024;
/// Maximum number of departed client agents that are kept for the member list.
const LEFT_MAX: usize = 256;
/// Maximum number of tunnels (streams that carry a client agent's HTTP API requests) waiting to be accepted
/// by the HTTP server.
const TUNNEL_BACKLOG: usize = 64;

/// Checks that the ACL token with the given secret permits a client agent's command.
pub type AgentAuthorizer = Box<dyn Fn(&str, &Command) -> Result<(), AgentDenied> + Send + Sync>;

/// An [`AgentAuthorizer`] denied a command. The message is sent to the client agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AgentDenied(pub String);

/// A server's in-memory state about client agents, in addition to the catalog.
pub(crate) struct AgentRegistry {
    /// Time of each agent's last heartbeat, by lowercase node name. Used only on the leader.
    last_heartbeats: Mutex<BTreeMap<Bytes, Instant>>,
    /// Agents that left gracefully, oldest first.
    left: Mutex<VecDeque<NodeRow>>,

    /// Checks the ACL permissions of client agents' commands. Set only if ACLs are enabled.
    authorizer: OnceLock<AgentAuthorizer>,
    tunnels: mpsc::Sender<Tunnel>,
    /// Receiving end of `tunnels`, until the HTTP server takes it.
    tunnel_receiver: Mutex<Option<mpsc::Receiver<Tunnel>>>,
}

/// A stream over which a client agent forwards HTTP API requests to this server.
#[derive(Debug)]
pub struct Tunnel {
    /// Node name of the client agent.
    pub agent: Arc<str>,
    /// The HTTP/2 connection, on which the agent is the client.
    pub stream: RawStream,
    /// Must be held while the stream is served, so that the stream counts against the agent's stream limit.
    pub open: oneshot::Sender<()>,
}

impl fmt::Debug for AgentRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentRegistry")
            .field("last_heartbeats", &self.last_heartbeats)
            .finish_non_exhaustive()
    }
}

impl Default for AgentRegistry {
    fn default() -> Self {
        let (tunnels, tunnel_receiver) = mpsc::channel(TUNNEL_BACKLOG);
        Self {
            last_heartbeats: Mutex::default(),
            left: Mutex::default(),

            authorizer: OnceLock::new(),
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

    /// Discards all heartbeat times. Called when this server is not the leader.
    pub(crate) fn clear(&self) {
        self.last_heartbeats.lock().clear();
    }

    /// Returns the time since this leader last received a heartbeat from the named agent.
    pub(crate) fn since_heartbeat(&self, name: &str) -> Option<Duration> {
        self.last_heartbeats
            .lock()
            .get(&fold_name(name))
            .map(Instant::elapsed)
    }

    fn record_heartbeat(&self, name: &str) -> bool {
        let (name, mut heartbeats) = (fold_name(name), self.last_heartbeats.lock());
        let has_capacity = heartbeats.len() < AGENTS_MAX || heartbeats.contains_key(&name);
        if has_capacity {
            heartbeats.insert(name, Instant::now());
        }
        has_capacity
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
    pub(crate) async fn serve_tunnel(&self, agent: &str, stream: RawStream) {
        let (open, closed) = oneshot::channel::<()>();
        let tunnel = Tunnel {
            agent: agent.into(),
            stream,
            open,
        };
        if self.tunnels.try_send(tunnel).is_ok() {
            // The HTTP server drops the sender when the tunnel closes, so an error is the expected result.
            let _ = closed.await;
        }
    }
}

/// Handles the RPCs of client agents on a server.
#[derive(Debug)]
pub(crate) struct AgentService {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    keyrings: Arc<Keyrings>,
    settings: Arc<SettingsCollector>,
    broadcasts: Arc<Broadcasts>,
    pub(crate) registry: AgentRegistry,
}

impl AgentService {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        transport: &Arc<Transport>,
        reads: &Arc<Reads>,
        proposer: &Arc<Proposer>,
        keyrings: &Arc<Keyrings>,
        settings: &Arc<SettingsCollector>,
        broadcasts: &Arc<Broadcasts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            reads: Arc::clone(reads),
            proposer: Arc::clone(proposer),
            keyrings: Arc::clone(keyrings),
            settings: Arc::clone(settings),
            broadcasts: Arc::clone(broadcasts),
            registry: AgentRegistry::default(),
        })
    }

    /// Installs the ACL check for commands from client agents. Only the first call has an effect.
    pub(crate) fn set_agent_authorizer(&self, authorizer: AgentAuthorizer) {
        // Ignore the result: the HTTP server is the only caller and sets the authorizer once.
        let _ = self.registry.authorizer.set(authorizer);
    }

    /// Handles [`rpc_kind::RESOLVE_TOKEN`]: returns the ACL token with this secret, and its policies, to a
    /// client agent.
    pub(crate) fn handle_resolve_token(&self, secret: &[u8]) -> Bytes {
        let view = self.replica.view();
        let secret = String::from_utf8_lossy(secret);
        let token = view.acl_token_by_secret(&secret).map(|token| AclTokenRow {
            secret: String::new(),
            ..view.acl_expand_roles(token)
        });
        let policies = token.iter().flat_map(|token| &token.policies);
        let policies = policies.filter_map(|id| view.acl_policy(id));
        ResolveTokenReply {
            acl_enabled: self.registry.authorizer.get().is_some(),
            policies: policies.map(|policy| (**policy).clone()).collect(),
            token,
        }
        .encode_to_vec()
        .into()
    }

    /// Takes the receiver of the tunnels over which client agents forward HTTP API requests. Returns `None`
    /// after the first call.
    pub(crate) fn take_tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.registry.tunnel_receiver.lock().take()
    }

    /// Returns the last registration of each client agent that left gracefully and has not rejoined.
    pub(crate) fn left_agents(&self) -> Vec<NodeRow> {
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
    pub(crate) async fn handle_agent_leave(&self, agent: &str, body: Bytes) -> Bytes {
        let result = match NodeRow::decode(body) {
            Ok(node) if node.node.eq_ignore_ascii_case(agent) => {
                let removed = self.proposer.propose(deregister_command(&node.node)).await;
                removed.map(|_| self.announce_left(node))
            }
            _ => Err(ProposeError::Refused(
                "leave request is malformed or names a different node".to_owned(),
            )),
        };
        leader_reply::encode(result)
    }

    /// Handles [`rpc_kind::AGENT_ALIVE`]: records, on the leader, a client agent's heartbeat that another
    /// server relayed.
    pub(crate) fn handle_agent_alive(&self, name: &[u8]) -> Bytes {
        let name = String::from_utf8_lossy(name);
        leader_reply::encode(if !self.replica.raft_status.is_serving() {
            Err(ProposeError::NoLeader)
        } else if self.registry.record_heartbeat(&name) {
            Ok(())
        } else {
            Err(ProposeError::Overloaded)
        })
    }

    /// Handles [`rpc_kind::AGENT_HEARTBEAT`]: relays a client agent's heartbeat to the leader, and responds
    /// with the server list, the agent's catalog rows, keys and user events.
    pub(crate) async fn handle_agent_heartbeat(
        &self,
        bootstrapper: &Bootstrapper,
        peer_name: &str,
        body: Bytes,
    ) -> Bytes {
        let Some(outcome) = bootstrapper.outcome() else {
            return AgentHeartbeatReply::default().encode_to_vec().into();
        };
        let Ok(AgentHeartbeat {
            node: Some(agent),
            node_index,
            keys_digest,
            events_within_ms,
            settings,
        }) = AgentHeartbeat::decode(body)
        else {
            return Bytes::new();
        };
        if !agent.node.eq_ignore_ascii_case(peer_name) {
            return Bytes::new();
        }
        let is_recorded = self.relay_heartbeat(&agent.node).await;
        self.settings.record(&agent.node, settings);
        let keys = self.keyrings.keys_for(&agent.node, keys_digest);
        // Load the state after the RPC to the leader, so that the response is current.
        let view = self.replica.view();
        let index = view.node_index(&agent.node).0;
        let reply = AgentHeartbeatReply {
            cluster_id: outcome.cluster_id().to_owned(),
            servers: self.replica.membership().servers().cloned().collect(),
            leader_notified: is_recorded,
            applied: view.applied().0.0,
            replaced_at: view.replaced_at().0,
            node_index: index,
            rows: (index != node_index).then(|| node_rows(&view, &agent.node)),
            keys,
            events: self.broadcasts.events_within(events_within_ms),
        };
        reply.encode_to_vec().into()
    }

    /// Relays a client agent's heartbeat to the leader. Returns whether the leader recorded it.
    async fn relay_heartbeat(&self, agent: &str) -> bool {
        if self.replica.raft_status.is_serving() {
            return self.registry.record_heartbeat(agent);
        }
        let Some(leader) = self.replica.leader() else {
            return false;
        };
        let deadline = Instant::now() + HEARTBEAT_RELAY_TIMEOUT;
        let name = Bytes::copy_from_slice(agent.as_bytes());
        let response = self
            .transport
            .call_leader::<()>(leader, rpc_kind::AGENT_ALIVE, name, deadline);
        response.await.is_ok()
    }

    /// Returns the catalog nodes that are client agents.
    pub(crate) fn client_agents(&self) -> Vec<Arc<NodeRow>> {
        client_agents(&self.replica.view(), &self.replica.membership())
            .cloned()
            .collect()
    }

    /// Proposes a client agent's catalog update, forwarding it to the leader if necessary.
    pub(crate) async fn handle_agent_proposal(&self, agent: &str, proposal: AgentProposal) -> Bytes {
        // Do a linearizable read first, because node ownership and ACL tokens must be checked against the
        // current state.
        if self.reads.read(Consistency::Default).await.is_err() {
            return rejection_reply(RefusalKind::NotLeader, "");
        }
        let command = match Command::from_entry_bytes(proposal.entry) {
            Ok(Some(command)) if is_own_node_command(&self.replica, agent, &command) => command,
            _ => {
                let text = "a client agent can modify only its own node, and its node name and ID must not \
                     belong to another node";
                return rejection_reply(RefusalKind::Refused, text);
            }
        };
        match self.registry.authorize(&proposal.token, &command) {
            Ok(()) => self
                .proposer
                .encode_write_reply(self.proposer.propose(command).await, 0),
            Err(reason) => rejection_reply(RefusalKind::Refused, &reason.0),
        }
    }
}

fn node_rows(state: &State, node: &str) -> NodeRows {
    NodeRows {
        node: state.node(node).map(|row| (**row).clone()),
        services: state.services_of_node(node).map(|row| (**row).clone()).collect(),
        checks: state.checks_of_node(node).map(|row| (**row).clone()).collect(),
    }
}

/// Returns whether `command` affects only the node of `agent`, and that node is not a server.
fn is_own_node_command(replica: &Replica, agent: &str, command: &Command) -> bool {
    let is_agent_node = |node: &str| node.eq_ignore_ascii_case(agent);
    let is_own_node = match command {
        Command::Register(Register {
            node: Some(node),
            service,
            checks,
            ..
        }) => {
            let mut rows = service.iter().map(|row| &row.node);
            let mut check_nodes = checks.iter().map(|row| &row.node);
            let mut is_agent_or_empty = |node: &String| node.is_empty() || is_agent_node(node);
            is_agent_node(&node.node)
                && !is_node_id_in_use(replica, &node.id, agent)
                && rows.all(&mut is_agent_or_empty)
                && check_nodes.all(is_agent_or_empty)
        }
        Command::Deregister(deregister) => is_agent_node(&deregister.node),
        _ => false,
    };
    is_own_node && !replica.membership().has_name(agent)
}

/// Returns whether a live node with a different name has this node ID. Registering the ID would rename
/// that node and invalidate its sessions.
fn is_node_id_in_use(replica: &Replica, id: &str, name: &str) -> bool {
    let view = replica.view();
    let known = view.node_by_id(id).filter(|_| !id.is_empty());
    known.is_some_and(|known| {
        let health = view.check(&known.node, HEALTH_CHECK);
        !known.node.eq_ignore_ascii_case(name) && health.is_some_and(|check| check.status != "critical")
    })
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{CheckRow, Deregister};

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

    #[test]
    fn agent_can_modify_only_its_own_node() {
        let replica = Replica::for_test();
        let node_row = |name: &str| NodeRow {
            node: name.to_owned(),
            ..NodeRow::default()
        };
        let register = |name: &str, check_node: &str| {
            let check = CheckRow {
                node: check_node.to_owned(),
                ..CheckRow::default()
            };
            Command::Register(Register {
                node: Some(node_row(name)),
                checks: vec![check],
                ..Register::default()
            })
        };
        let remove = |name: &str| {
            Command::Deregister(Deregister {
                node: name.to_owned(),
                ..Deregister::default()
            })
        };

        assert!(is_own_node_command(
            &replica,
            "web-1",
            &register("WEB-1", "web-1")
        ));
        assert!(is_own_node_command(&replica, "web-1", &remove("web-1")));
        for command in [
            register("web-2", "web-2"),
            register("web-1", "web-2"),
            remove("web-2"),
            remove(""),
            Command::Register(Register::default()),
            Command::KvDelete(lictor_proto::v1::KvDelete::default()),
        ] {
            assert!(!is_own_node_command(&replica, "web-1", &command), "{command:?}");
        }
    }
}
