//! In-memory store for the network coordinates that clients submit.

use std::collections::BTreeMap;

use lictor_state::State;
use parking_lot::Mutex;
use serde_json::Value;

use crate::request::acl::Permit;

/// Submitted coordinates, keyed by lowercase node name.
#[derive(Debug, Default)]
pub(crate) struct Coordinates(Mutex<BTreeMap<String, Value>>);

impl Coordinates {
    pub(crate) fn get(&self, node: &str) -> Option<Value> {
        self.0.lock().get(&node.to_lowercase()).cloned()
    }

    /// Stores a node's coordinate. Nodes that are not in the catalog are ignored, which bounds the size of
    /// the map.
    pub(crate) fn put(&self, _confirmed: &Permit, state: &State, node: &str, coordinate: Value) {
        let mut all = self.0.lock();
        if state.node(node).is_none() {
            return;
        }
        if all.insert(node.to_lowercase(), coordinate).is_none() {
            all.retain(|name, _| state.node(name).is_some());
        }
    }
}
