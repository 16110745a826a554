//! In-memory store for the network coordinates that clients submit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use lictor_state::State;
use parking_lot::Mutex;
use serde_json::Value;

use crate::request::acl::Permit;

/// Submitted coordinates.
#[derive(Debug, Default)]
pub(crate) struct Coordinates {
    /// By lowercase node name.
    by_node: Mutex<BTreeMap<String, Value>>,
    updates: AtomicU64,
}

impl Coordinates {
    pub(crate) fn get(&self, node: &str) -> Option<Value> {
        self.by_node.lock().get(&node.to_lowercase()).cloned()
    }

    /// Returns a number that rises after each update.
    pub(crate) fn version(&self) -> u64 {
        self.updates.load(Ordering::Acquire)
    }

    /// Stores a node's coordinate. Nodes that are not in the catalog are ignored, which bounds the size of
    /// the map.
    pub(crate) fn put(&self, _confirmed: &Permit, state: &State, node: &str, coordinate: Value) {
        let mut all = self.by_node.lock();
        if state.node(node).is_none() {
            return;
        }
        all.insert(node.to_lowercase(), coordinate);
        if all.len() > 2 * state.row_counts().nodes {
            all.retain(|name, _| state.node(name).is_some());
        }
        self.updates.fetch_add(1, Ordering::Release);
    }
}
