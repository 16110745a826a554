//! Selections and counts of catalog rows that take time in proportion to their result, not to the catalog.

use std::sync::Arc;

use lictor_proto::v1::{CheckRow, NodeRow, ServiceRow};

use crate::State;
use crate::btree::{Row as _, prefix_end};
use crate::composite_key::Key;
use crate::schema::{
    CHECKS_BY_STATUS, CHECKS_OF_FAILED_NODES, NODES_BY_META, NODES_OF_AGENTS, NODES_WITH_UNINDEXED_META,
    PASSING, SERVICES_BY_TAGS, service_tags_key,
};

type Rows<'a, T> = Box<dyn Iterator<Item = &'a Arc<T>> + Send + 'a>;

/// The number of rows in the tables of the catalog, and of sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowCounts {
    /// All nodes.
    pub nodes: usize,
    /// The nodes that client agents have registered.
    pub agents: usize,
    /// The nodes whose `serfHealth` check is critical.
    pub failed_nodes: usize,
    /// Service instances.
    pub services: usize,
    /// Health checks.
    pub checks: usize,
    /// Sessions.
    pub sessions: usize,
}

impl State {
    /// Returns the number of rows of each kind, in constant time.
    pub fn row_counts(&self) -> RowCounts {
        let catalog = &self.catalog;
        RowCounts {
            nodes: catalog.nodes.len(),
            agents: catalog.nodes.index(NODES_OF_AGENTS).len(),
            failed_nodes: catalog.checks.index(CHECKS_OF_FAILED_NODES).len(),
            services: catalog.services.len(),
            checks: catalog.checks.len(),
            sessions: self.sessions.len(),
        }
    }

    /// Returns the nodes that client agents have registered, ordered by name and starting at the name `first`.
    pub fn agent_nodes(&self, first: &str) -> Rows<'_, NodeRow> {
        let agents = self.catalog.nodes.index(NODES_OF_AGENTS);
        Box::new(agents.range(&Key::name(first)).map(|entry| &entry.row))
    }

    /// Returns the nodes whose `serfHealth` check is critical, ordered by name.
    pub fn failed_nodes(&self) -> Rows<'_, NodeRow> {
        let checks = self.catalog.checks.index(CHECKS_OF_FAILED_NODES).iter();
        Box::new(checks.filter_map(|entry| self.node(&entry.row.node)))
    }

    /// Returns the nodes whose names end with a dot and `domain`, in any case.
    pub fn nodes_in_domain<'a>(&'a self, domain: &'a str) -> Rows<'a, NodeRow> {
        let nodes = self
            .catalog
            .nodes
            .scan_index(crate::schema::NODES_BY_DOMAIN, crate::schema::domain_key(domain));
        Box::new(nodes.filter(move |node| node.node.len() > domain.len()))
    }

    /// Returns the nodes that have this metadata, ordered by name.
    pub fn nodes_with_meta<'a>(&'a self, key: &'a str, value: &'a str) -> Rows<'a, NodeRow> {
        let nodes = &self.catalog.nodes;
        if nodes.index(NODES_WITH_UNINDEXED_META).is_empty() {
            let pair = Key::exact(key.as_bytes()).and_name_bytes(value.as_bytes());
            return Box::new(nodes.scan_index(NODES_BY_META, pair));
        }
        let has_pair = move |node: &&Arc<NodeRow>| node.meta.get(key).is_some_and(|own| own == value);
        Box::new(nodes.iter().filter(has_pair))
    }

    /// Returns the checks that have this status, ordered by node and check ID.
    pub fn checks_with_status(&self, status: &str) -> Rows<'_, CheckRow> {
        let checks = &self.catalog.checks;
        if status == PASSING {
            return Box::new(checks.iter().filter(|check| check.status == PASSING));
        }
        Box::new(checks.scan_index(CHECKS_BY_STATUS, Key::exact(status.as_bytes())))
    }

    /// Returns one instance for each combination of a service name and a list of tags. Names are case-sensitive here.
    pub fn services_with_distinct_tags(&self) -> Rows<'_, ServiceRow> {
        self.first_service_per_prefix(service_tags_key)
    }

    /// Returns the number of service names. Names are case-sensitive here.
    pub fn service_name_count(&self) -> usize {
        self.first_service_per_prefix(|row| Key::exact(row.service.as_bytes()))
            .count()
    }

    fn first_service_per_prefix(&self, prefix: fn(&ServiceRow) -> Key) -> Rows<'_, ServiceRow> {
        let index = self.catalog.services.index(SERVICES_BY_TAGS);
        let firsts = std::iter::successors(index.iter().next(), move |entry| {
            debug_assert!(entry.key().starts_with(&prefix(&entry.row)));
            index.range(&prefix_end(&prefix(&entry.row))?).next()
        });
        Box::new(firsts.map(|entry| &entry.row))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lictor_proto::v1::{ClientAgent, Deregister, Register};
    use lictor_proto::{Command, LogIndex, Term};
    use proptest::prelude::*;

    use super::*;
    use crate::Effects;

    fn one_of(texts: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::sample::select(texts).prop_map(str::to_owned)
    }

    fn command() -> impl Strategy<Value = Command> {
        let name = || one_of(&["a", "A", "b", "ab", "c\0"]);
        let meta = prop_oneof![
            20 => prop::collection::btree_map(name(), name(), 0..3),
            1 => Just((0..100).map(|at| (at.to_string(), String::new())).chain([("a".into(), "b".into())]).collect()),
        ];
        let node = (name(), meta, any::<bool>()).prop_map(|(node, meta, is_agent)| NodeRow {
            node,
            meta,
            client: is_agent.then(ClientAgent::default),
            ..NodeRow::default()
        });
        let tags = prop::collection::vec(one_of(&["", "a", "A", "b"]), 0..3);
        let check = (
            one_of(&["serfHealth", "disk"]),
            one_of(&["passing", "warning", "critical"]),
        );
        let register = (node, name(), name(), tags, check).prop_map(|(node, id, service, tags, check)| {
            Command::Register(Box::new(Register {
                service: Some(ServiceRow {
                    node: node.node.clone(),
                    id,
                    service,
                    tags,
                    ..ServiceRow::default()
                }),
                checks: vec![CheckRow {
                    node: node.node.clone(),
                    check_id: check.0,
                    status: check.1,
                    ..CheckRow::default()
                }],
                node: Some(node),
                skip_node_update: false,
            }))
        });
        let deregister = name().prop_map(|node| {
            Command::Deregister(Deregister {
                node,
                ..Deregister::default()
            })
        });
        prop_oneof![5 => register, 1 => deregister]
    }

    proptest! {
        #[test]
        fn selections_equal_table_scans(commands in prop::collection::vec(command(), 0..30)) {
            let mut state = State::default();
            for (command, index) in commands.iter().zip(2..) {
                state.apply(LogIndex(index), Term(1), command, &mut Effects::default());
            }

            let agents = || state.nodes().filter(|node| node.client.is_some());
            let is_failed = |node: &&Arc<NodeRow>| {
                state.check(&node.node, "serfHealth").is_some_and(|check| check.status == "critical")
            };
            prop_assert!(state.agent_nodes("").eq(agents()));
            prop_assert!(state.agent_nodes("AB").eq(agents().filter(|node| !node.node.eq_ignore_ascii_case("a"))));
            prop_assert!(state.failed_nodes().eq(state.nodes().filter(is_failed)));
            let has_pair = |node: &&Arc<NodeRow>| node.meta.get("a").is_some_and(|value| value == "b");
            prop_assert!(state.nodes_with_meta("a", "b").eq(state.nodes().filter(has_pair)));
            for status in ["passing", "warning", "critical", "Critical"] {
                prop_assert!(state.checks_with_status(status).eq(state.checks().filter(|check| check.status == status)));
            }
            let combination = |row: &Arc<ServiceRow>| (row.service.clone(), row.tags.clone());
            let mut distinct: Vec<_> = state.services_with_distinct_tags().map(combination).collect();
            distinct.sort();
            prop_assert!(distinct.into_iter().eq(state.services().map(combination).collect::<BTreeSet<_>>()));
            let names: BTreeSet<_> = state.services().map(|row| &row.service).collect();
            prop_assert_eq!(state.service_name_count(), names.len());
            let counts = state.row_counts();
            prop_assert_eq!((counts.agents, counts.failed_nodes), (agents().count(), state.failed_nodes().count()));
        }
    }
}
