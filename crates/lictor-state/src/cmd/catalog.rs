//! Commands that register and deregister nodes, services and checks.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, CheckRow, NodeRow, ServiceRow, SessionEndReason};

use super::Apply;
use crate::composite_key::Key;
use crate::kv_and_catalog_tables::CRITICAL;
use crate::row::IndexedKey;
use crate::schema::SERF_HEALTH;
use crate::{ApplyError, Table, TableRow, WatchScope};

impl Apply<'_> {
    /// Registers a node, along with the service and checks in the command.
    pub(super) fn register(&mut self, register: &v1::Register) -> Result<(), ApplyError> {
        let node = register.node.as_ref().ok_or(ApplyError::MissingNode)?;
        let known = self.state.catalog.node(&node.node).is_some();
        if !(known && register.skip_node_update) {
            self.ensure_node(node)
                .map_err(|error| ApplyError::Other(format!("failed inserting node: {error}")))?;
        }
        if let Some(service) = &register.service {
            self.ensure_service(service)?;
        }
        register
            .checks
            .iter()
            .try_for_each(|check| self.ensure_check(check))
    }

    /// Deregisters a check, a service, or a node with all its services and checks. Does nothing if that
    /// check, service or node is not registered.
    pub(super) fn deregister(&mut self, deregister: &v1::Deregister) {
        let node = &deregister.node;
        if !deregister.check_id.is_empty() {
            self.delete_check(node, &deregister.check_id, SessionEndReason::CheckDeregistered);
        } else if !deregister.service_id.is_empty() {
            self.delete_service(node, &deregister.service_id, SessionEndReason::CheckDeregistered);
        } else if deregister.has_left {
            self.delete_node(node, SessionEndReason::NodeLeft);
        } else {
            self.delete_node(node, SessionEndReason::NodeRemoved);
        }
    }

    /// Creates or updates a node. If a node with the same ID exists under another name, this is a rename: the
    /// old name is deregistered along with its services and checks.
    pub(super) fn ensure_node(&mut self, row: &NodeRow) -> Result<(), ApplyError> {
        let mut row = row.clone();
        let same_name_node = self.state.catalog.node(&row.node).cloned();
        row.coordinate = same_name_node.as_ref().and_then(|old| old.coordinate.clone());
        if let Some(same_name_node) = &same_name_node {
            // Consul always clears the ID. A live agent keeps its ID here, because the ID reserves its name.
            if row.id.is_empty() && self.is_alive(same_name_node) {
                row.id.clone_from(&same_name_node.id);
            }
            // The `client` field marks the node of a client agent, and only that agent sets it. Preserve it
            // when an API client registers a service on the node.
            if row.client.is_none() {
                row.client.clone_from(&same_name_node.client);
            }
            self.check_name_is_free(&row, same_name_node)?;
        }
        let same_id = self
            .state
            .catalog
            .node_by_id(&row.id)
            .filter(|_| !row.id.is_empty())
            .cloned();
        let renamed = same_id.filter(|old| !same_name(&old.node, &row.node));
        if let Some(old) = &renamed {
            self.delete_node(&old.node, SessionEndReason::NodeRenamed);
        }
        let old = renamed.or(same_name_node);
        row.create_index = old.as_ref().map_or(self.index, |old| old.create_index);
        row.modify_index = self.index;
        if old.is_some_and(|old| {
            *old == NodeRow {
                modify_index: old.modify_index,
                ..row.clone()
            }
        }) {
            return Ok(());
        }
        let row = Arc::new(row);
        self.state.catalog.nodes.add(&row);
        self.node_changed(&row.node);
        self.mark_node_services_dirty(&row.node);
        self.record_put(TableRow::Node(row));
        Ok(())
    }

    /// Stores a node's network coordinate, and returns whether the node is registered. The indexes of the catalog do not
    /// change, so only the blocking queries for coordinates wake up.
    pub(super) fn set_coordinate(&mut self, set: &v1::CoordinateSet) -> bool {
        let Some(old) = self.state.catalog.node(&set.node) else {
            return false;
        };
        let row = Arc::new(NodeRow {
            coordinate: Some(v1::Coordinate {
                json: set.json.clone(),
                modify_index: self.index,
            }),
            ..NodeRow::clone(old)
        });
        self.state.catalog.nodes.add(&row);
        self.mark_dirty(WatchScope::Nodes, Bytes::new());
        self.mark_name_dirty(WatchScope::Node, &row.node);
        self.record_put(TableRow::Node(row));
        true
    }

    fn is_alive(&self, node: &NodeRow) -> bool {
        let health = self.state.catalog.check(&node.node, SERF_HEALTH);
        health.is_some_and(|check| check.status != CRITICAL)
    }

    /// Rejects the registration if the node name belongs to a live node with a different ID. A live node
    /// without an ID can be given a new ID, but another node cannot be renamed to its name.
    fn check_name_is_free(&self, row: &NodeRow, same_name_node: &NodeRow) -> Result<(), ApplyError> {
        if same_name_node.id.eq_ignore_ascii_case(&row.id) || !self.is_alive(same_name_node) {
            return Ok(());
        }
        let claimant = match self.state.catalog.node_by_id(&row.id) {
            Some(_) => format!("{:?} ({})", row.id, row.address),
            None if same_name_node.id.is_empty() => return Ok(()),
            None => format!("{:?}", row.id),
        };
        let (name, holder, address) = (&row.node, &same_name_node.id, &same_name_node.address);
        Err(ApplyError::Other(format!(
            "Error while renaming Node ID: {claimant}: Node name {name} is reserved by node {holder} with \
             name {} ({address})",
            same_name_node.node
        )))
    }

    /// Creates or updates a service on a registered node.
    pub(super) fn ensure_service(&mut self, row: &ServiceRow) -> Result<(), ApplyError> {
        let node = self
            .state
            .catalog
            .node(&row.node)
            .ok_or(ApplyError::MissingNode)?;
        let mut row = ServiceRow {
            node: node.node.clone(),
            ..row.clone()
        };
        let old = self.state.catalog.service(&row.node, &row.id).cloned();
        row.create_index = old.as_ref().map_or(self.index, |old| old.create_index);
        row.modify_index = self.index;
        if let Some(old) = &old {
            if **old
                == (ServiceRow {
                    modify_index: old.modify_index,
                    ..row.clone()
                })
            {
                return Ok(());
            }
            self.mark_name_dirty(WatchScope::Service, &old.service);
        }
        let row = Arc::new(row);
        self.state.catalog.services.add(&row);
        self.service_changed(&row);
        self.record_put(TableRow::Service(row));
        Ok(())
    }

    /// Creates or updates a check on a registered node. If the check is critical, invalidates the sessions
    /// that depend on it.
    pub(super) fn ensure_check(&mut self, row: &CheckRow) -> Result<(), ApplyError> {
        let catalog = &self.state.catalog;
        let node = catalog.node(&row.node).ok_or(ApplyError::MissingNode)?;
        let mut row = CheckRow {
            node: node.node.clone(),
            ..row.clone()
        };
        if row.status.is_empty() {
            CRITICAL.clone_into(&mut row.status);
        }
        if row.service_id.is_empty() {
            row.service_name.clear();
            row.service_tags.clear();
        } else {
            let service = catalog.service(&row.node, &row.service_id).ok_or_else(|| {
                let (service, check) = (&row.service_id, &row.check_id);
                ApplyError::Other(format!("Unknown service ID '{service}' for check ID '{check}'"))
            })?;
            row.service_name.clone_from(&service.service);
            row.service_tags.clone_from(&service.tags);
            row.service_tags_empty = service.tags.is_empty() && !service.tags_null;
        }
        let old = catalog.check(&row.node, &row.check_id).cloned();
        let is_failure = |check: &CheckRow| check.check_id == SERF_HEALTH && check.status == CRITICAL;
        row.failed_at_ms = match &old {
            _ if !is_failure(&row) => 0,
            Some(old) if is_failure(old) => old.failed_at_ms,
            _ => self.state.clock_ms,
        };
        row.create_index = old.as_ref().map_or(self.index, |old| old.create_index);
        row.modify_index = self.index;
        if let Some(old) = &old {
            if **old
                == (CheckRow {
                    modify_index: old.modify_index,
                    ..row.clone()
                })
            {
                return Ok(());
            }
            self.check_changed(old);
        }
        let row = Arc::new(row);
        self.state.catalog.checks.add(&row);
        self.check_changed(&row);
        if row.status == CRITICAL {
            let reason = if row.check_id == SERF_HEALTH {
                SessionEndReason::NodeFailed
            } else {
                SessionEndReason::CheckCritical
            };
            self.invalidate_check_sessions(&row, reason);
        }
        self.record_put(TableRow::Check(row));
        Ok(())
    }

    /// Removes a node with its services and checks, and invalidates its sessions.
    pub(super) fn delete_node(&mut self, node: &str, reason: SessionEndReason) {
        let Some(row) = self.state.catalog.node(node).cloned() else {
            return;
        };
        let services: Vec<_> = self.state.catalog.services_of_node(node).cloned().collect();
        for service in services {
            self.delete_service(node, &service.id, reason);
        }
        let checks: Vec<_> = self.state.catalog.checks_of_node(node).cloned().collect();
        for check in checks {
            self.delete_check(node, &check.check_id, reason);
        }
        self.invalidate_node_sessions(node, reason);
        let key = Key::name(node);
        self.state.catalog.nodes.remove(&key);
        self.node_changed(&row.node);
        self.record_delete(Table::Node, key.into_bytes());
    }

    /// Removes a service and its checks.
    pub(super) fn delete_service(&mut self, node: &str, id: &str, reason: SessionEndReason) {
        let checks: Vec<_> = self.state.catalog.checks_of_service(node, id).cloned().collect();
        for check in checks {
            self.delete_check(node, &check.check_id, reason);
        }
        let key = Key::name(node).and_name(id);
        if let Some(row) = self.state.catalog.services.remove(&key) {
            self.service_changed(&row);
            self.record_delete(Table::Service, key.into_bytes());
        }
    }

    /// Removes a check and invalidates the sessions that depend on it.
    pub(super) fn delete_check(&mut self, node: &str, id: &str, reason: SessionEndReason) {
        let key = Key::name(node).and_name(id);
        if let Some(row) = self.state.catalog.checks.remove(&key) {
            self.check_changed(&row);
            self.record_delete(Table::Check, key.into_bytes());
            self.invalidate_check_sessions(&row, reason);
        }
    }

    fn node_changed(&mut self, node: &str) {
        self.state.indexes.nodes = self.index;
        self.mark_name_dirty(WatchScope::Node, node);
        self.mark_dirty(WatchScope::Nodes, Bytes::new());
    }

    fn service_changed(&mut self, row: &ServiceRow) {
        self.state.indexes.services = self.index;
        self.mark_name_dirty(WatchScope::Node, &row.node);
        self.mark_name_dirty(WatchScope::Service, &row.service);
        self.mark_dirty(WatchScope::Services, Bytes::new());
    }

    /// Records that a health check changed, so that the affected blocking queries wake up. A service check
    /// affects its service, and a node check affects all services on the node.
    fn check_changed(&mut self, row: &CheckRow) {
        self.state.indexes.checks = self.index;
        self.mark_name_dirty(WatchScope::Node, &row.node);
        self.mark_dirty(WatchScope::Checks, Bytes::new());
        if row.service_id.is_empty() {
            self.mark_node_services_dirty(&row.node);
        } else {
            self.mark_name_dirty(WatchScope::Service, &row.service_name);
            // The service may have been renamed since the check was written.
            let service = self.state.catalog.service(&row.node, &row.service_id);
            if service.is_some_and(|found| found.service != row.service_name) {
                let key = Key::name(&row.node).and_name(&row.service_id);
                self.dirty_instances.insert(key.into_bytes());
            }
        }
    }

    fn mark_node_services_dirty(&mut self, node: &str) {
        self.nodes_with_dirty_services.insert(node.to_lowercase());
    }

    /// Sets the blocking-query index of a service to the index of the current command. If the service has no
    /// instances left, drops its index instead: reads then fall back to the index of the service table, which
    /// is at least as high.
    pub(super) fn update_service_index(&mut self, folded_name: &[u8]) {
        let name = String::from_utf8_lossy(folded_name);
        let key = Key::name(&name);
        if self.state.catalog.services_named(&name).next().is_some() {
            self.state
                .catalog
                .service_indexes
                .insert(IndexedKey::new(&key, self.index));
        } else {
            self.state.catalog.service_indexes.remove(&key);
        }
    }

    /// Sets the blocking-query index of a node to the index of the current command, or drops it if the node
    /// was removed.
    pub(super) fn update_node_index(&mut self, folded_name: &[u8]) {
        let name = String::from_utf8_lossy(folded_name);
        let key = Key::name(&name);
        if self.state.catalog.node(&name).is_some() {
            self.state
                .catalog
                .node_indexes
                .insert(IndexedKey::new(&key, self.index));
        } else {
            self.state.catalog.node_indexes.remove(&key);
        }
    }
}

fn same_name(a: &str, b: &str) -> bool {
    a.to_lowercase() == b.to_lowercase()
}
