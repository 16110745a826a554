//! Computes the commands that make this node's catalog entries match the agent's local state. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_proto::Command;
use lictor_proto::limits::ENTRY_MAX_BYTES;
use lictor_proto::v1::{CheckRow, Deregister, NodeRow, Register, ServiceRow};
use lictor_state::State;
use prost::Message as _;

use crate::local_state::{LocalState, align_unset_durations};
use crate::service_definition::Health;
use crate::sync_queue::PendingSync;

/// Maximum size of the checks in one command. The rest of the Raft log entry is left for the node and the
/// service.
const CHECKS_MAX_BYTES: usize = ENTRY_MAX_BYTES / 2;

/// The catalog entries that an agent registers for itself, as opposed to those that clients register with it.
#[derive(Debug, Clone)]
pub(crate) struct SelfEntries {
    pub(crate) node: NodeRow,
    pub(crate) services: Vec<Arc<ServiceRow>>,
    pub(crate) checks: Vec<Arc<CheckRow>>,
}

/// The desired catalog rows for some or all of this node's service and check IDs. `None` means that the row
/// must not exist.
#[derive(Debug, Default)]
pub(crate) struct DesiredState {
    services: BTreeMap<String, Option<Arc<ServiceRow>>>,
    checks: BTreeMap<String, Option<(Arc<CheckRow>, bool)>>,
    /// The IDs that are written without a comparison with the catalog.
    changed_services: BTreeSet<String>,
    changed_checks: BTreeSet<String>,
    /// Whether a check is rewritten only because its copy of the service's tags is outdated.
    repairs_check_tags: bool,
}

impl DesiredState {
    /// Returns the desired state of the IDs in `pending`.
    pub(crate) fn for_pending(pending: &PendingSync, local: &LocalState) -> Self {
        let mut desired = Self {
            changed_services: pending.changed_services.clone(),
            changed_checks: pending.changed_checks.clone(),
            ..Self::default()
        };
        for id in &pending.services {
            let service = local.services().get(id).map(|service| Arc::clone(&service.row));
            desired.services.insert(id.clone(), service);
        }
        for id in &pending.checks {
            let check = local.checks().get(id);
            desired.checks.insert(
                id.clone(),
                check.map(|check| (Arc::clone(&check.row), check.output_is_deferred())),
            );
        }
        // Also sync the service of each changed check, because the catalog rejects a check whose service is
        // missing.
        for (check, _) in desired.checks.values().flatten() {
            if let Some(service) = local.services().get(&check.service_id) {
                desired
                    .services
                    .entry(check.service_id.clone())
                    .or_insert_with(|| Some(Arc::clone(&service.row)));
            }
        }
        desired
    }

    /// Returns the desired state of the whole node, including the removal of rows that exist only in the
    /// catalog.
    pub(crate) fn for_node(local: &LocalState, self_entries: &SelfEntries, state: &State) -> Self {
        let mut desired = Self {
            repairs_check_tags: true,
            ..Self::default()
        };
        let node = self_entries.node.node.as_str();
        desired.services.extend(
            state
                .services_of_node(node)
                .map(|service| (service.id.clone(), None)),
        );
        desired.checks.extend(
            state
                .checks_of_node(node)
                .map(|check| (check.check_id.clone(), None)),
        );
        for service in self_entries
            .services
            .iter()
            .chain(local.services().values().map(|service| &service.row))
        {
            desired
                .services
                .insert(service.id.clone(), Some(Arc::clone(service)));
        }
        for check in &self_entries.checks {
            desired
                .checks
                .insert(check.check_id.clone(), Some((Arc::clone(check), false)));
        }
        for (id, check) in local.checks() {
            desired.checks.insert(
                id.clone(),
                Some((Arc::clone(&check.row), check.output_is_deferred())),
            );
        }
        // The next batch writes these checks. If their recovery were published first, the failure that the batch
        // replays would invalidate sessions that were created afterwards.
        desired.checks.retain(|id, _| !local.sync.is_interrupted(id));
        desired
    }

    /// Returns whether the service `id` is in the catalog with other tags than the desired ones.
    pub(crate) fn has_unsynced_tags(&self, id: &str, state: &State) -> bool {
        let service = self.services.get(id).and_then(Option::as_deref);
        service.is_some_and(|service| {
            state
                .service(&service.node, id)
                .is_some_and(|row| row.tags != service.tags)
        })
    }

    /// Returns the commands that bring the catalog to the desired state. They can be applied in any order.
    pub(crate) fn commands(&self, self_entries: &SelfEntries, state: &State) -> Vec<Command> {
        let node = self_entries.node.node.as_str();
        let mut commands = Vec::new();
        let mut by_service: BTreeMap<&str, Vec<CheckRow>> = BTreeMap::new();
        let mut removed = BTreeSet::new();
        for (id, service) in &self.services {
            if service.is_none() {
                removed.insert(id.as_str());
                if state.service(node, id).is_some() || self.changed_services.contains(id) {
                    commands.push(deregister(node, id, ""));
                }
            }
        }
        for (id, check) in &self.checks {
            let existing = state.check(node, id);
            let has_changed = self.changed_checks.contains(id);
            match (check, existing) {
                (None, None) if !has_changed => {}
                (None, Some(existing)) if removed.contains(existing.service_id.as_str()) => {}
                (None, _) => commands.push(deregister(node, "", id)),
                (Some((check, deferred)), existing) => {
                    let service = self.services.get(&check.service_id).and_then(Option::as_deref);
                    let tags = service
                        .filter(|service| self.repairs_check_tags && !service.enable_tag_override)
                        .map(|service| &service.tags);
                    let differs = |existing: &Arc<CheckRow>| {
                        check_differs(check, existing, *deferred)
                            || tags.is_some_and(|tags| *tags != existing.service_tags)
                    };
                    if has_changed || existing.is_none_or(differs) {
                        by_service
                            .entry(&check.service_id)
                            .or_default()
                            .push((**check).clone());
                    }
                }
            }
        }
        for (id, service) in &self.services {
            let Some(service) = service else { continue };
            let checks = by_service.remove(id.as_str()).unwrap_or_default();
            // A changed registration also replaces tags that were overridden in the catalog, as in Consul.
            let service = if self.changed_services.contains(id) {
                Some((**service).clone())
            } else {
                changed_service(service, state)
            };
            if service.is_some() || !checks.is_empty() {
                commands.extend(register_in_chunks(&self_entries.node, service.as_ref(), checks));
            }
        }
        commands.extend(
            by_service
                .into_values()
                .flat_map(|checks| register_in_chunks(&self_entries.node, None, checks)),
        );
        commands
    }
}

/// Returns the commands that write the failures and deregistrations that were reverted before they were
/// synced. Skips checks that are missing or critical in the catalog, because no session depends on those.
pub(crate) fn interruptions(pending: &PendingSync, node: &NodeRow, state: &State) -> Vec<Command> {
    let is_healthy = |row: &Arc<CheckRow>| row.status != Health::Critical.as_str();
    pending
        .interrupted
        .iter()
        .filter(|(id, _)| state.check(&node.node, id).is_some_and(is_healthy))
        .map(|(id, row)| match row {
            Some(row) => register(node, None, vec![(**row).clone()]),
            None => deregister(&node.node, "", id),
        })
        .collect()
}

/// Returns the commands that register the agent's own node row, services and checks. Empty if the catalog is
/// up to date.
pub(crate) fn self_registration(self_entries: &SelfEntries, state: &State) -> Vec<Command> {
    let node_differs = state.node(&self_entries.node.node).is_none_or(|existing| {
        let indexes = (existing.create_index, existing.modify_index);
        NodeRow {
            create_index: indexes.0,
            modify_index: indexes.1,
            // Keep the catalog row's `client` field, which is still set if this server used to be a client
            // agent.
            client: self_entries
                .node
                .client
                .clone()
                .or_else(|| existing.client.clone()),
            coordinate: existing.coordinate.clone(),
            ..self_entries.node.clone()
        } != **existing
    });
    let checks: Vec<CheckRow> = self_entries
        .checks
        .iter()
        .filter(|check| {
            state
                .check(&self_entries.node.node, &check.check_id)
                .is_none_or(|existing| check_differs(check, existing, false))
        })
        .map(|check| (**check).clone())
        .collect();
    let mut services = self_entries
        .services
        .iter()
        .filter_map(|service| changed_service(service, state));
    let first = services.next();
    let mut commands = Vec::new();
    if node_differs || first.is_some() || !checks.is_empty() {
        let node = Some(self_entries.node.clone());
        commands.push(Command::Register(Box::new(Register {
            node,
            service: first,
            checks,
            skip_node_update: !node_differs,
        })));
    }
    commands.extend(services.map(|service| register(&self_entries.node, Some(service), Vec::new())));
    commands
}

/// Returns one or more commands that register `checks`, each small enough for a Raft log entry. Every command
/// includes the service, so that their order does not matter.
fn register_in_chunks(node: &NodeRow, service: Option<&ServiceRow>, checks: Vec<CheckRow>) -> Vec<Command> {
    let (mut commands, mut chunk, mut chunk_bytes) = (Vec::new(), Vec::new(), 0);
    for mut check in checks {
        // The state machine copies the tags from the service.
        check.service_tags = Vec::new();
        let check_bytes = check.encoded_len();
        if chunk_bytes + check_bytes > CHECKS_MAX_BYTES && !chunk.is_empty() {
            commands.push(register(node, service.cloned(), std::mem::take(&mut chunk)));
            chunk_bytes = 0;
        }
        chunk_bytes += check_bytes;
        chunk.push(check);
    }
    commands.push(register(node, service.cloned(), chunk));
    commands
}

fn register(node: &NodeRow, service: Option<ServiceRow>, checks: Vec<CheckRow>) -> Command {
    Command::Register(Box::new(Register {
        node: Some(node.clone()),
        service,
        checks,
        skip_node_update: true,
    }))
}

fn deregister(node: &str, service_id: &str, check_id: &str) -> Command {
    let (service_id, check_id) = (service_id.to_owned(), check_id.to_owned());
    Command::Deregister(Deregister {
        node: node.to_owned(),
        service_id,
        check_id,
        has_left: false,
    })
}

/// Returns the service row to write to the catalog, or `None` if the catalog is up to date. With
/// `EnableTagOverride`, the catalog's tags are preserved.
fn changed_service(service: &ServiceRow, state: &State) -> Option<ServiceRow> {
    let mut desired = service.clone();
    if let Some(existing) = state.service(&service.node, &service.id) {
        (desired.create_index, desired.modify_index) = (existing.create_index, existing.modify_index);
        if desired.enable_tag_override {
            desired.tags.clone_from(&existing.tags);
            desired.tags_null = existing.tags_null;
        }
        if desired == **existing {
            return None;
        }
        (desired.create_index, desired.modify_index) = (0, 0);
    }
    Some(desired)
}

fn check_differs(desired: &CheckRow, existing: &CheckRow, output_is_deferred: bool) -> bool {
    let mut desired = desired.clone();
    (desired.create_index, desired.modify_index) = (existing.create_index, existing.modify_index);
    // The catalog derives these fields from its own copy of the service.
    desired.service_name.clone_from(&existing.service_name);
    desired.service_tags_empty = existing.service_tags_empty;
    desired.service_tags.clone_from(&existing.service_tags);
    align_unset_durations(&mut desired, existing);
    if output_is_deferred {
        desired.output.clone_from(&existing.output);
    }
    desired != *existing
}

#[cfg(test)]
mod tests;
