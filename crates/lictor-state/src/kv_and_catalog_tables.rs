//! The groups of related tables (KV and catalog), and lookups through their secondary indexes.

use std::sync::Arc;

use lictor_proto::SessionId;
use lictor_proto::v1::{
    CheckRow, InvalidatedSessionRow, KvTtlRow, LockDelayRow, LockWaiterRow, NodeRow, PreparedQueryRow,
    ServiceRow, SessionRow, TableIndexes,
};

use crate::btree::{Row, Tree};
use crate::composite_key::{Key, fold_name};
use crate::indexed_table::IndexedTable;
use crate::row::{IndexedKey, KvRow};
use crate::schema::{
    CHECKS_BY_SERVICE, NODES_BY_ID, QUERIES_BY_NAME, QUERIES_BY_SESSION, SERVICES_BY_NAME, SESSIONS_BY_CHECK,
    SESSIONS_BY_NODE,
};

/// The check status that invalidates dependent sessions.
pub(crate) const CRITICAL: &str = "critical";

/// The KV table and its auxiliary tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct KvTables {
    pub(crate) rows: Tree<KvRow>,
    /// Maps each deleted key to the index of its deletion.
    pub(crate) tombstones: Tree<IndexedKey>,
    /// Maps each recursively deleted prefix to the index of its deletion.
    pub(crate) prefix_tombstones: Tree<IndexedKey>,
    /// The boundaries of the [deletion marks](crate::deletion_marks), which replace reaped tombstones.
    pub(crate) marks: Tree<IndexedKey>,
    /// All key and prefix tombstones, keyed by (deletion index, kind, key) so that the oldest can be reaped
    /// with a range scan.
    pub(crate) reap_index: Tree<IndexedKey>,
    /// The secondary index of locked keys, keyed by (session, key).
    pub(crate) held: Tree<IndexedKey>,
    /// The invalidated sessions that may still appear in `held`.
    pub(crate) invalidated_sessions: IndexedTable<InvalidatedSessionRow>,
    pub(crate) lock_delays: IndexedTable<LockDelayRow>,
    pub(crate) ttls: IndexedTable<KvTtlRow>,
    /// The waiters in all KV lock queues.
    pub(crate) lock_waiters: IndexedTable<LockWaiterRow>,
}

impl IndexedTable<SessionRow> {
    /// Returns the IDs of the sessions of a node.
    pub(crate) fn ids_by_node(&self, node: &str) -> Vec<SessionId> {
        ids(self.scan_index(SESSIONS_BY_NODE, Key::name(node)))
    }

    /// Returns the IDs of the sessions that depend on a check.
    pub(crate) fn ids_by_check(&self, node: &str, check: &str) -> Vec<SessionId> {
        ids(self.by_check(node, check))
    }

    /// Returns the sessions that depend on a check.
    pub(crate) fn by_check<'a>(
        &'a self,
        node: &str,
        check: &str,
    ) -> impl Iterator<Item = &'a Arc<SessionRow>> + use<'a> {
        self.scan_index(SESSIONS_BY_CHECK, Key::name(node).and_name(check))
    }
}

fn ids<'a>(rows: impl Iterator<Item = &'a Arc<SessionRow>>) -> Vec<SessionId> {
    rows.filter_map(|row| SessionId::from_slice(&row.id)).collect()
}

/// Returns the IDs of all checks that a session depends on, in the order in which they are validated.
pub(crate) fn bound_checks(row: &SessionRow) -> impl Iterator<Item = &str> {
    let lists = [&row.checks, &row.node_checks];
    let listed = lists.into_iter().flatten().flat_map(|list| &list.items);
    listed
        .chain(row.service_checks.iter().map(|check| &check.id))
        .map(String::as_str)
}

impl IndexedTable<PreparedQueryRow> {
    pub(crate) fn by_name(&self, name: &str) -> Option<&Arc<PreparedQueryRow>> {
        self.get_by_index(QUERIES_BY_NAME, &fold_name(name))
    }

    /// Returns the template whose name is the longest prefix of `name`.
    pub(crate) fn template_for(&self, name: &str) -> Option<&Arc<PreparedQueryRow>> {
        let name = fold_name(name);
        let mut key = &name[..];
        loop {
            let found = self.index(QUERIES_BY_NAME).floor(key)?;
            let shared = key.iter().zip(found.key()).take_while(|(a, b)| a == b).count();
            let is_prefix = shared == found.key().len();
            if is_prefix && found.row.is_template {
                return Some(&found.row);
            }
            // This query does not match. An earlier name that is a prefix of `key` cannot be longer than the
            // bytes that `key` shares with this name, so continue the search there.
            key = &key[..if is_prefix { shared.checked_sub(1)? } else { shared }];
        }
    }

    /// Returns the IDs of the prepared queries that are bound to a session.
    pub(crate) fn ids_by_session(&self, session: SessionId) -> Vec<bytes::Bytes> {
        let bound = self.scan_index(QUERIES_BY_SESSION, Key::session(session));
        bound.map(|row| row.id.clone()).collect()
    }
}

/// The catalog tables: nodes, services and checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) nodes: IndexedTable<NodeRow>,
    pub(crate) services: IndexedTable<ServiceRow>,
    /// All health checks. In the secondary index by service, node-level checks have an empty service ID.
    pub(crate) checks: IndexedTable<CheckRow>,
    /// Maps each service name to the index of the last change to one of its instances, their checks or their
    /// nodes.
    pub(crate) service_indexes: Tree<IndexedKey>,
    /// Maps each node name to the index of the last change to the node, its services or its checks.
    pub(crate) node_indexes: Tree<IndexedKey>,
}

impl Catalog {
    pub(crate) fn node(&self, name: &str) -> Option<&Arc<NodeRow>> {
        self.nodes.get(&Key::name(name))
    }

    pub(crate) fn node_by_id(&self, id: &str) -> Option<&Arc<NodeRow>> {
        self.nodes.get_by_index(NODES_BY_ID, &Key::name(id))
    }

    pub(crate) fn service(&self, node: &str, id: &str) -> Option<&Arc<ServiceRow>> {
        self.services.get(&Key::name(node).and_name(id))
    }

    pub(crate) fn check(&self, node: &str, id: &str) -> Option<&Arc<CheckRow>> {
        self.checks.get(&Key::name(node).and_name(id))
    }

    pub(crate) fn services_of_node<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = &'a Arc<ServiceRow>> + Send + use<'a> {
        self.services.scan_prefix(Key::name(node))
    }

    pub(crate) fn services_named<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a Arc<ServiceRow>> + Send + use<'a> {
        self.services.scan_index(SERVICES_BY_NAME, Key::name(name))
    }

    pub(crate) fn checks_of_node<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = &'a Arc<CheckRow>> + Send + use<'a> {
        self.checks.scan_prefix(Key::name(node))
    }

    pub(crate) fn checks_of_service<'a>(
        &'a self,
        node: &str,
        id: &str,
    ) -> impl Iterator<Item = &'a Arc<CheckRow>> + Send + use<'a> {
        self.checks
            .scan_index(CHECKS_BY_SERVICE, Key::name(node).and_name(id))
    }

    /// Initializes the blocking-query index of each service and node after loading. These indexes are not
    /// stored, and past removals are unknown, so each is set to the index of the last catalog change. That
    /// may be higher than the previous value, but is never lower.
    pub(crate) fn rebuild_indexes(&mut self, indexes: &TableIndexes) {
        let latest = indexes.nodes.max(indexes.services).max(indexes.checks);
        self.service_indexes =
            build_index_tree(self.services.iter().map(|row| Key::name(&row.service)), latest);
        self.node_indexes = build_index_tree(self.nodes.iter().map(|row| Key::name(&row.node)), latest);
    }
}

fn build_index_tree(keys: impl Iterator<Item = Key>, index: u64) -> Tree<IndexedKey> {
    let mut tree = Tree::default();
    for key in keys {
        tree.insert(IndexedKey::new(&key, index));
    }
    tree
}
