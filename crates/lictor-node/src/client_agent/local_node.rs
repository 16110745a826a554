//! A client agent's cache of its own node in the catalog.

use lictor_proto::v1::{NodeRow, NodeRows, Register};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Effects, State};

/// The cached rows of this agent's node in the catalog.
#[derive(Debug, Default)]
pub(super) struct LocalNode {
    pub(super) state: State,
    pub(super) node_index: u64,
    pub(super) replaced_at: Option<u64>,
    /// Whether the next rows replace the cached ones regardless of their index. That is so before the first fetch, and after a
    /// snapshot restore or a recovery from quorum loss, which can lose writes and reuse their indexes.
    pub(super) is_obsolete: bool,
    /// Increases whenever the servers' state may have been replaced, for example by a snapshot restore.
    pub(super) generation: u64,
}

impl LocalNode {
    /// Makes the next heartbeat request the node's rows, which replace the cached ones and start a full sync.
    pub(super) fn invalidate(&mut self) {
        // No node has this index.
        (self.is_obsolete, self.node_index) = (true, u64::MAX);
        self.generation += 1;
    }
}

/// Builds a client agent's local state machine, which contains one node with its services and checks.
pub(super) fn state_from_rows(rows: NodeRows, applied: LogIndex) -> State {
    let mut state = State::default();
    state.apply_empty(applied, Term(0));
    let Some(node) = rows.node else { return state };
    let name_only = NodeRow {
        node: node.node.clone(),
        ..NodeRow::default()
    };
    let mut register = |node, service, checks| {
        let register = Command::Register(Box::new(Register {
            node: Some(node),
            service,
            checks,
            skip_node_update: true,
        }));
        state.apply(applied, Term(0), &register, &mut Effects::default());
    };
    register(node, None, Vec::new());
    for service in rows.services {
        register(name_only.clone(), Some(service), Vec::new());
    }
    // Register checks last, because a check is rejected if its service does not exist. Each has its own
    // command, because together they may exceed the limit on the bytes that one command copies.
    for check in rows.checks {
        register(name_only.clone(), None, vec![check]);
    }
    state
}
