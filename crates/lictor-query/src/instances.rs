//! Selects nodes and service instances by permissions, health, tags and metadata.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use lictor_acl::Resource;
use lictor_proto::v1::{CheckRow, NodeRow, ServiceRow};
use lictor_state::State;

use crate::definition::Service;

/// Number of leading results that are searched for an instance on the `near` node, to move it to the front.
/// Consul uses the same limit.
const NEAR_DEPTH: usize = 10;

/// Returns whether the caller's ACL token may read the node or service with this name.
pub type CanRead<'a> = &'a dyn Fn(Resource, &str) -> bool;

/// A service instance with its node and checks.
#[derive(Debug)]
pub struct Instance<'a> {
    /// The node that the instance runs on.
    pub node: &'a Arc<NodeRow>,
    /// The instance's own row.
    pub service: &'a Arc<ServiceRow>,
    /// The checks of the node, followed by those of the instance.
    pub checks: Vec<&'a CheckRow>,
}

impl Instance<'_> {
    /// Returns whether no check is critical or, with `only_passing`, whether all are passing. The checks whose
    /// IDs are in `ignored` do not count.
    pub fn is_healthy(&self, only_passing: bool, ignored: &[String]) -> bool {
        self.checks.iter().all(|check| {
            ignored.contains(&check.check_id)
                || check.status == "passing"
                || (!only_passing && check.status != "critical")
        })
    }

    /// Returns whether the instance has this tag, in any case.
    pub fn has_tag(&self, tag: &str) -> bool {
        let tag = tag.to_lowercase();
        self.service.tags.iter().any(|own| own.to_lowercase() == tag)
    }
}

/// Returns the node with this name, or else with this ID, if the caller may read it.
pub fn find_node<'a>(state: &'a State, name: &str, can_read: CanRead<'_>) -> Option<&'a Arc<NodeRow>> {
    let is_readable = |node: &&Arc<NodeRow>| can_read(Resource::Node, &node.node);
    let by_name = state.node(name).filter(is_readable);
    by_name.or_else(|| state.node_by_id(name).filter(is_readable))
}

/// Joins `services` with their nodes and checks. The caller must be able to read both an instance and its node.
pub fn readable_instances<'a>(
    state: &'a State,
    services: impl Iterator<Item = &'a Arc<ServiceRow>>,
    can_read: CanRead<'_>,
) -> impl Iterator<Item = Instance<'a>> {
    services.filter_map(move |service| {
        let node = state.node(&service.node)?;
        if !(can_read(Resource::Service, &service.service) && can_read(Resource::Node, &node.node)) {
            return None;
        }
        let node_checks = state.checks_of_service(&node.node, "");
        let service_checks = state.checks_of_service(&node.node, &service.id);
        let checks = node_checks.chain(service_checks).map(|check| &**check).collect();
        Some(Instance {
            node,
            service,
            checks,
        })
    })
}

/// Returns the instances that match a prepared query's filters and health requirement, in random order.
pub fn execute<'a>(state: &'a State, query: &Service, can_read: CanRead<'_>) -> Vec<Instance<'a>> {
    if query.connect || !query.peer.is_empty() {
        // Lictor has no service mesh and no cluster peers.
        return Vec::new();
    }
    let ignored = query.ignore_check_ids.as_deref().unwrap_or_default();
    let found =
        readable_instances(state, state.services_named(&query.service), can_read).filter(|instance| {
            has_all(query.node_meta.as_ref(), &instance.node.meta)
                && has_all(query.service_meta.as_ref(), &instance.service.meta)
                && tags_match(query, instance)
                && instance.is_healthy(query.only_passing, ignored)
        });
    let mut found: Vec<_> = found.collect();
    // Shuffle, so that clients that use the first result spread their load.
    let random = RandomState::new();
    found.sort_by_cached_key(|instance| random.hash_one((&instance.node.node, &instance.service.id)));
    found
}

/// Moves an instance on the node `near` to the front, and returns whether there was one. Without network
/// coordinates, no other distances are known.
pub fn put_near_first(found: &mut [Instance<'_>], near: &str) -> bool {
    let at = found
        .iter()
        .take(NEAR_DEPTH)
        .position(|instance| instance.node.node == near);
    at.inspect(|at| found.swap(0, *at)).is_some()
}

fn has_all(required: Option<&BTreeMap<String, String>>, meta: &BTreeMap<String, String>) -> bool {
    let mut pairs = required.into_iter().flatten();
    pairs.all(|(key, value)| meta.get(key) == Some(value))
}

/// Returns whether an instance has every required tag and none of the tags prefixed with `!`.
fn tags_match(query: &Service, instance: &Instance<'_>) -> bool {
    query
        .tags
        .iter()
        .flatten()
        .all(|tag| match tag.strip_prefix('!') {
            Some(tag) => !instance.has_tag(tag),
            None => instance.has_tag(tag),
        })
}
