//! Commands that create and destroy sessions. Invalidating a session also removes its locks, lock waiters and
//! prepared queries.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::SessionRow;

use super::Apply;
use crate::key::Key;
use crate::tables::bound_checks;
use crate::{ApplyError, Area, Effect, Table, TableRow};

/// The check status that invalidates dependent sessions.
pub(super) const CRITICAL: &str = "critical";

impl Apply<'_> {
    /// Creates a session with the ID, TTL and lock-delay that the proposer chose. The session's node and
    /// checks must be registered, and no check may be critical.
    pub(super) fn session_create(&mut self, row: &SessionRow) -> Result<bool, ApplyError> {
        let id = SessionId::from_slice(&row.id).ok_or(ApplyError::MissingSession)?;
        if self.state.sessions.get(&id.0).is_some() {
            return Err(ApplyError::Other(format!("session {id} already exists")));
        }
        let node = self
            .state
            .catalog
            .node(&row.node)
            .ok_or(ApplyError::MissingNode)?;
        for check in bound_checks(row) {
            if check.is_empty() {
                let what = "failed check lookup: index error: object is missing a value for this index";
                return Err(ApplyError::Other(what.to_owned()));
            }
            match self.state.catalog.check(&node.node, check) {
                None => return Err(ApplyError::MissingCheck(check.to_owned())),
                Some(row) if row.status == CRITICAL => {
                    return Err(ApplyError::CriticalCheck(check.to_owned()));
                }
                Some(_) => {}
            }
        }
        let row = Arc::new(SessionRow {
            // Copy the ID, so that the row does not keep the whole log entry in memory.
            id: Bytes::copy_from_slice(&row.id),
            create_index: self.index,
            modify_index: self.index,
            ..row.clone()
        });
        self.state.sessions.add(&row);
        self.session_changed(&row);
        self.event(Effect::SessionCreated {
            id,
            ttl_ms: row.ttl_ms,
            ttl_exact: row.ttl_exact,
        });
        self.put(TableRow::Session(row));
        Ok(true)
    }

    /// Destroys a session. Succeeds even if the session does not exist.
    pub(super) fn session_destroy(&mut self, id: &[u8]) -> bool {
        if let Some(id) = SessionId::from_slice(id) {
            self.end_session(id);
        }
        true
    }

    /// Invalidates the sessions that depend on a check.
    pub(super) fn end_sessions_of_check(&mut self, node: &str, check: &str) {
        for id in self.state.sessions.of_check(node, check) {
            self.end_session(id);
        }
    }

    /// Invalidates all sessions of a node.
    pub(super) fn end_sessions_of_node(&mut self, node: &str) {
        for id in self.state.sessions.of_node(node) {
            self.end_session(id);
        }
    }

    fn end_session(&mut self, id: SessionId) {
        let Some(row) = self.state.sessions.remove(&id.0) else {
            return;
        };
        self.session_changed(&row);
        self.event(Effect::SessionGone { id });
        self.gone(Table::Session, Bytes::copy_from_slice(&id.0));
        self.end_queries_of_session(id);
        self.leave_lines(id);
        let prefix = Key::session(id);
        let held = self.state.kv.held.prefix(&prefix);
        let held: Vec<Bytes> = held
            .map(|mark| Bytes::copy_from_slice(&mark.key()[prefix.len()..]))
            .collect();
        for key in held {
            self.lose_lock(&key, &row);
        }
    }

    fn session_changed(&mut self, row: &SessionRow) {
        self.state.indexes.sessions = self.index;
        self.touch(Area::Session, row.id.clone());
        self.touch_name(Area::SessionsOfNode, &row.node);
        self.touch(Area::Sessions, Bytes::new());
    }
}
