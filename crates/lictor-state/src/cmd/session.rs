//! Commands that create and destroy sessions. Invalidating a session also removes its locks, lock waiters and
//! prepared queries.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{
    CheckRow, InvalidatedSessionRow, Requester, SessionDestroy, SessionEndReason, SessionEnding, SessionRow,
};

use super::Apply;
use super::lock::effective_delay_ms;
use crate::kv_and_catalog_tables::{CRITICAL, bound_checks};
use crate::row::Author;
use crate::session_ending::{cause, cause_of_check};
use crate::{ApplyError, Effect, Table, TableRow, WatchScope};

impl Apply<'_> {
    /// Creates a session with the ID, TTL and lock-delay given in the command. The session's node and checks
    /// must be registered, and no check may be critical. A nodeless session must have a TTL and no checks instead.
    pub(super) fn session_create(&mut self, row: &SessionRow) -> Result<bool, ApplyError> {
        let id = SessionId::from_slice(&row.id).ok_or(ApplyError::MissingSession)?;
        if self.state.sessions.get(&id.0).is_some() {
            return Err(ApplyError::Other(format!("session {id} already exists")));
        }
        if self.state.is_releasing_locks(id) {
            return Err(ApplyError::Other(format!(
                "session {id} was invalidated and its locks are still being released; try again"
            )));
        }
        if !row.is_nodeless {
            self.check_session_node(row)?;
        } else if row.ttl_ms == 0 || bound_checks(row).next().is_some() {
            return Err(ApplyError::Other(
                "a session without a node must have a TTL and no checks".to_owned(),
            ));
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
        self.emit(Effect::SessionCreated {
            id,
            ttl_ms: row.ttl_ms,
            ttl_exact: row.ttl_exact,
        });
        self.record_put(TableRow::Session(row));
        Ok(true)
    }

    /// Checks that a new session's node and checks are registered, and that no check is critical.
    fn check_session_node(&self, row: &SessionRow) -> Result<(), ApplyError> {
        let node = self
            .state
            .catalog
            .node(&row.node)
            .ok_or(ApplyError::MissingNode)?;
        for check in bound_checks(row) {
            if check.is_empty() {
                let message = "failed check lookup: index error: object is missing a value for this index";
                return Err(ApplyError::Other(message.to_owned()));
            }
            match self.state.catalog.check(&node.node, check) {
                None => return Err(ApplyError::MissingCheck(check.to_owned())),
                Some(row) if row.status == CRITICAL => {
                    return Err(ApplyError::CriticalCheck(check.to_owned()));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Destroys a session, if it exists. Returns `false` if some of its locks remain to be released.
    ///
    /// An expiry that the leader proposed before it applied the last restore has no effect.
    pub(super) fn session_destroy(&mut self, command: &SessionDestroy) -> bool {
        if command
            .restored_index
            .is_some_and(|index| index != self.state.restored_at)
        {
            return true;
        }
        let reason = match command.restored_index {
            Some(_) => SessionEndReason::Expired,
            None => SessionEndReason::Destroyed,
        };
        // Copy the accessor ID, so that the ending does not keep the whole log entry in memory.
        let destroyer = command.requester.as_ref().map(|requester| Requester {
            accessor: Bytes::copy_from_slice(&requester.accessor),
            address: requester.address.clone(),
        });
        let cause = SessionEnding {
            silence: command.silence,
            destroyer,
            ..cause(reason)
        };
        SessionId::from_slice(&command.id).is_none_or(|id| {
            self.invalidate_session(id, cause);
            !self.state.is_releasing_locks(id)
        })
    }

    /// Invalidates the sessions that depend on a check.
    pub(super) fn invalidate_check_sessions(&mut self, check: &CheckRow, reason: SessionEndReason) {
        for id in self.state.sessions.ids_by_check(&check.node, &check.check_id) {
            let cause = match reason {
                SessionEndReason::CheckCritical | SessionEndReason::CheckDeregistered => {
                    cause_of_check(reason, check)
                }
                _ => cause(reason),
            };
            self.invalidate_session(id, cause);
        }
    }

    /// Invalidates all sessions of a node. A nodeless session is kept even if its `node` field has this name, because that
    /// field is only a label.
    pub(super) fn invalidate_node_sessions(&mut self, node: &str, reason: SessionEndReason) {
        for id in self.state.sessions.ids_by_node(node) {
            if self.state.sessions.get(&id.0).is_some_and(|row| !row.is_nodeless) {
                self.invalidate_session(id, cause(reason));
            }
        }
    }

    fn invalidate_session(&mut self, id: SessionId, cause: SessionEnding) {
        let Some(row) = self.state.sessions.remove(&id.0) else {
            return;
        };
        let ending = self.state.session_ending(&row, self.index, cause);
        self.effects.endings.push(ending);
        self.session_changed(&row);
        self.emit(Effect::SessionRemoved { id });
        self.record_delete(Table::Session, Bytes::copy_from_slice(&id.0));
        self.delete_session_queries(id);
        self.remove_session_waiters(id);
        self.start_lock_release(InvalidatedSessionRow {
            id: row.id.clone(),
            lock_delay_ms: effective_delay_ms(row.lock_delay_ns),
            behavior: row.behavior,
            author: self.author.map(Author::to_proto),
        });
    }

    fn session_changed(&mut self, row: &SessionRow) {
        self.state.indexes.sessions = self.index;
        self.mark_dirty(WatchScope::Session, row.id.clone());
        self.mark_name_dirty(WatchScope::SessionsOfNode, &row.node);
        self.mark_dirty(WatchScope::Sessions, Bytes::new());
    }
}
