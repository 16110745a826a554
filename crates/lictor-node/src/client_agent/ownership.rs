//! Decides whether a client agent may change the catalog node that has its name.
//!
//! A node belongs to the agent that has its node ID. Every request of a client agent is checked here, with the
//! name and ID from the agent's handshake.

use lictor_core::{ClusterMembership, HEALTH_CHECK};
use lictor_proto::Command;
use lictor_proto::v1::{CheckRow, NodeRow, Register};
use lictor_state::{State, fold_name};
use prost::Message as _;

/// Limits on a node's metadata: Consul's, and room for the pairs that the agent adds.
const META_PAIRS_MAX: usize = 64 + 2;
const META_KEY_MAX_BYTES: usize = 128;
/// Maximum length of a metadata value, and of each other text in a client agent's node.
const TEXT_MAX_BYTES: usize = 512;
const TAGGED_ADDRESSES_MAX: usize = 8;
/// Maximum encoded size of an agent's `serfHealth` check, which needs no permission.
const HEALTH_CHECK_MAX_BYTES: usize = 1024;

/// The relation of a client agent to the node that has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// The node has the agent's ID.
    Owner,
    /// No node has the name.
    Unregistered,
    /// The agent may take the node over by registering. It belongs to a failed agent, as after a host was
    /// reinstalled, or it is an agent's node without an ID, as `lictor mirror` copies it from Consul.
    Claimable,
}

/// The reason why a client agent may not use its node name or ID. The message is sent to the agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("node name conflict: {0} is the name of a server; choose another node name")]
    Server(String),
    #[error(
        "node name conflict: {0} is the name of a live client agent with another node ID; choose another \
         node name, or stop that agent"
    )]
    LiveAgent(String),
    #[error(
        "node name conflict: {0} is registered in the catalog without an agent; choose another node name, or \
         deregister that node"
    )]
    External(String),
    #[error(
        "node name conflict: {0} is reserved by a node with another ID, such as one restored from a snapshot; \
         start this agent with that node's ID (-node-id), or deregister that node"
    )]
    Reserved(String),
    #[error(
        "node ID conflict: this agent's node ID belongs to a node with another name that is not a failed \
         agent; choose another node ID, or stop that node's agent"
    )]
    NodeId,
}

/// The name and node ID with which a client agent connected.
#[derive(Debug)]
pub(super) struct AgentId<'a> {
    name: &'a str,
    id: String,
}

impl<'a> AgentId<'a> {
    pub(super) fn new(identity: &'a lictor_peer::Identity) -> Self {
        Self {
            name: &identity.name,
            id: identity.node_id.to_string(),
        }
    }

    /// Returns the agent's relation to the node that has its name.
    pub(super) fn ownership(
        &self,
        state: &State,
        membership: &ClusterMembership,
    ) -> Result<Ownership, Conflict> {
        let is_server = |name: &str| {
            membership
                .servers()
                .any(|server| is_same_name(&server.name, name))
        };
        let name = || self.name.to_owned();
        if is_server(self.name) {
            return Err(Conflict::Server(name()));
        }
        // Registering the ID of a node with another name renames that node, which removes its services and
        // invalidates its sessions.
        let renamed = state
            .node_by_id(&self.id)
            .filter(|node| !self.has_name(&node.node));
        if renamed.is_some_and(|node| is_server(&node.node) || is_alive(state, node) != Some(false)) {
            return Err(Conflict::NodeId);
        }
        let Some(node) = state.node(self.name) else {
            return Ok(Ownership::Unregistered);
        };
        // The ID of an external node is no secret, so it does not prove ownership.
        let has_agent = node.client.is_some() || is_alive(state, node).is_some();
        if has_agent && node.id.eq_ignore_ascii_case(&self.id) {
            return Ok(Ownership::Owner);
        }
        match is_alive(state, node) {
            None => Err(Conflict::External(name())),
            Some(is_alive) if !is_alive || node.id.is_empty() => Ok(Ownership::Claimable),
            Some(_) if node.client.is_some() => Err(Conflict::LiveAgent(name())),
            Some(_) => Err(Conflict::Reserved(name())),
        }
    }

    /// Returns whether `node` has this agent's name and ID, marks the node as a client agent's, and is within the
    /// size limits.
    pub(super) fn is_own_row(&self, node: &NodeRow) -> bool {
        self.has_name(&node.node) && node.id.eq_ignore_ascii_case(&self.id) && is_bounded(node)
    }

    /// Returns the command to propose for the agent, or `None` if `command` affects another node or exceeds a limit.
    pub(super) fn restrict(&self, mut command: Command, ownership: Ownership) -> Option<Command> {
        let is_allowed = match &mut command {
            Command::Register(register) => {
                let Register {
                    node: Some(node),
                    service,
                    checks,
                    skip_node_update,
                } = &mut **register
                else {
                    return None;
                };
                // Until the agent owns the node, each registration also claims it. The state machine then
                // rejects the whole command if another agent was faster.
                *skip_node_update &= ownership == Ownership::Owner;
                let services = service.iter().map(|row| &row.node);
                let mut names = services.chain(checks.iter().map(|row| &row.node));
                let mut health = checks.iter().filter(|check| is_health_check(check));
                self.is_own_row(node)
                    && names.all(|name| self.has_name(name))
                    && health.all(|check| check.encoded_len() <= HEALTH_CHECK_MAX_BYTES)
            }
            Command::Deregister(deregister) => {
                self.has_name(&deregister.node) && ownership != Ownership::Claimable
            }
            _ => false,
        };
        is_allowed.then_some(command)
    }

    fn has_name(&self, name: &str) -> bool {
        is_same_name(self.name, name)
    }
}

/// Returns `node` as an agent may register it without `node:write`: with its name, ID, address and member list entry.
/// As in Consul, the metadata and the tagged addresses keep their values in the catalog.
pub(super) fn without_details(node: &NodeRow, state: &State, datacenter: &str) -> NodeRow {
    let empty = NodeRow {
        meta_null: true,
        tagged_addresses_null: true,
        ..NodeRow::default()
    };
    NodeRow {
        node: node.node.clone(),
        id: node.id.clone(),
        address: node.address.clone(),
        datacenter: datacenter.to_owned(),
        client: node.client.clone(),
        ..state
            .node(&node.node)
            .map_or(empty, |existing| (**existing).clone())
    }
}

/// Returns whether `node` is a client agent's, and each of its fields is within its limit.
fn is_bounded(node: &NodeRow) -> bool {
    let Some(client) = &node.client else { return false };
    let pairs = || node.meta.iter().chain(&node.tagged_addresses);
    let mut texts = [&node.address, &node.datacenter, &client.version]
        .into_iter()
        .chain(pairs().map(|(_, value)| value));
    node.meta.len() <= META_PAIRS_MAX
        && node.tagged_addresses.len() <= TAGGED_ADDRESSES_MAX
        && pairs().all(|(key, _)| key.len() <= META_KEY_MAX_BYTES)
        && texts.all(|text| text.len() <= TEXT_MAX_BYTES)
}

fn is_health_check(check: &CheckRow) -> bool {
    check.check_id == HEALTH_CHECK && check.service_id.is_empty()
}

/// Compares names as the catalog does, which also folds letters outside ASCII.
fn is_same_name(one: &str, other: &str) -> bool {
    one == other || fold_name(one) == fold_name(other)
}

/// Returns whether the agent of `node` is alive, or `None` if the node has never had an agent.
fn is_alive(state: &State, node: &NodeRow) -> Option<bool> {
    let health = state
        .check(&node.node, HEALTH_CHECK)
        .filter(|check| check.service_id.is_empty());
    let is_alive = health.map(|check| check.status != "critical");
    is_alive.or(node.client.as_ref().map(|_| false))
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{ClientAgent, Deregister, KvDelete};
    use lictor_proto::{LogIndex, Term};
    use lictor_state::Effects;

    use super::*;
    use crate::published_state::Replica;

    const OWN_ID: &str = "11111111-1111-4111-8111-111111111111";
    const OTHER_ID: &str = "22222222-2222-4222-8222-222222222222";

    fn agent() -> AgentId<'static> {
        AgentId {
            name: "web-1",
            id: OWN_ID.to_owned(),
        }
    }

    fn registration(name: &str, id: &str, is_client: bool, health: Option<&str>) -> Register {
        let check = health.map(|status| CheckRow {
            node: name.to_owned(),
            check_id: HEALTH_CHECK.to_owned(),
            status: status.to_owned(),
            ..CheckRow::default()
        });
        Register {
            node: Some(NodeRow {
                node: name.to_owned(),
                id: id.to_owned(),
                client: is_client.then(ClientAgent::default),
                ..NodeRow::default()
            }),
            checks: check.into_iter().collect(),
            skip_node_update: true,
            ..Register::default()
        }
    }

    #[test]
    fn ownership_depends_on_the_id_and_health_of_the_node() {
        let (alive, failed, name) = (Some("passing"), Some("critical"), || "web-1".to_owned());
        let membership = Replica::for_test().membership();
        for (node, id, is_client, health, expected) in [
            ("WEB-1", OWN_ID, true, alive, Ok(Ownership::Owner)),
            ("web-1", OWN_ID, false, alive, Ok(Ownership::Owner)),
            ("web-1", OTHER_ID, true, failed, Ok(Ownership::Claimable)),
            ("web-1", "", false, alive, Ok(Ownership::Claimable)),
            ("WEB-1", OTHER_ID, true, alive, Err(Conflict::LiveAgent(name()))),
            ("web-1", OTHER_ID, false, alive, Err(Conflict::Reserved(name()))),
            ("web-1", OTHER_ID, false, None, Err(Conflict::External(name()))),
            ("web-1", "", false, None, Err(Conflict::External(name()))),
            ("web-2", OTHER_ID, true, alive, Ok(Ownership::Unregistered)),
            ("web-2", OWN_ID, true, failed, Ok(Ownership::Unregistered)),
            ("web-2", OWN_ID, true, alive, Err(Conflict::NodeId)),
            ("web-2", OWN_ID, false, None, Err(Conflict::NodeId)),
        ] {
            let command = Command::Register(Box::new(registration(node, id, is_client, health)));
            let mut state = State::default();
            state.apply(LogIndex(1), Term(1), &command, &mut Effects::default());

            assert_eq!(agent().ownership(&state, &membership), expected, "{command:?}");
        }
    }

    #[test]
    fn every_field_of_a_registration_is_bounded() {
        fn pairs(
            count: usize,
            key_len: usize,
            value_len: usize,
        ) -> std::collections::BTreeMap<String, String> {
            (0..count)
                .map(|at| (format!("{at:0key_len$}"), "v".repeat(value_len)))
                .collect()
        }
        // Each case sets a field to its limit plus the second argument.
        let cases: [fn(&mut NodeRow, usize); 8] = [
            |node, excess| node.address = "a".repeat(512 + excess),
            |node, excess| node.datacenter = "a".repeat(512 + excess),
            |node, excess| node.client.as_mut().unwrap().version = "a".repeat(512 + excess),
            |node, excess| node.meta = pairs(66 + excess, 128, 512),
            |node, excess| node.meta = pairs(1, 128 + excess, 1),
            |node, excess| node.meta = pairs(1, 1, 512 + excess),
            |node, excess| node.tagged_addresses = pairs(8 + excess, 128, 512),
            |node, excess| node.tagged_addresses = pairs(1, 1, 512 + excess),
        ];
        let own = || registration("web-1", OWN_ID, true, Some("passing"));
        let is_allowed = |register| {
            agent()
                .restrict(Command::Register(Box::new(register)), Ownership::Owner)
                .is_some()
        };

        for (at, change) in cases.into_iter().enumerate() {
            for excess in [0, 1] {
                let mut register = own();
                change(register.node.as_mut().unwrap(), excess);
                assert_eq!(is_allowed(register), excess == 0, "case {at}");
            }
        }
        let mut register = own();
        register.checks[0].output = "a".repeat(HEALTH_CHECK_MAX_BYTES);
        assert!(!is_allowed(register));
    }

    #[test]
    fn agent_can_modify_only_its_own_node() {
        let own = || registration("WEB-1", OWN_ID, true, Some("passing"));
        let remove = |name: &str| {
            Command::Deregister(Deregister {
                node: name.to_owned(),
                ..Deregister::default()
            })
        };
        let foreign_check = Register {
            checks: registration("web-2", "", true, Some("critical")).checks,
            ..own()
        };

        for command in [Command::Register(Box::new(own())), remove("web-1")] {
            assert_eq!(agent().restrict(command.clone(), Ownership::Owner), Some(command));
        }
        for command in [
            Command::Register(Box::new(registration("web-2", OWN_ID, true, None))),
            Command::Register(Box::new(registration("web-1", OTHER_ID, true, None))),
            Command::Register(Box::new(registration("web-1", OWN_ID, false, None))),
            Command::Register(Box::new(foreign_check)),
            Command::Register(Box::default()),
            remove("web-2"),
            remove(""),
            Command::KvDelete(KvDelete::default()),
        ] {
            assert_eq!(agent().restrict(command, Ownership::Owner), None);
        }
        assert_eq!(agent().restrict(remove("web-1"), Ownership::Claimable), None);
        let claim = agent().restrict(Command::Register(Box::new(own())), Ownership::Claimable);
        assert!(matches!(claim, Some(Command::Register(register)) if !register.skip_node_update));
    }
}
