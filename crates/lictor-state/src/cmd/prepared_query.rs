//! Commands that write and delete prepared queries.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{self, PreparedQueryRow};

use super::Apply;
use crate::{ApplyError, Table, TableRow, WatchScope};

impl Apply<'_> {
    /// Creates or updates a prepared query with the ID given in the command. The name must be unique, and the
    /// session, if set, must exist.
    pub(super) fn query_set(&mut self, set: &v1::PreparedQuerySet) -> Result<bool, ApplyError> {
        let missing = || ApplyError::Other("missing prepared query".to_owned());
        let row = set
            .query
            .as_ref()
            .filter(|row| row.id.len() == 16)
            .ok_or_else(missing)?;
        self.check_query(row)?;
        let old = self.state.queries.get(&row.id);
        let row = Arc::new(PreparedQueryRow {
            // Copy the ID, so that the row does not keep the whole log entry in memory.
            id: Bytes::copy_from_slice(&row.id),
            create_index: old.map_or(self.index, |old| old.create_index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.queries.add(&row);
        self.queries_changed();
        self.record_put(TableRow::PreparedQuery(row));
        Ok(true)
    }

    fn check_query(&self, row: &PreparedQueryRow) -> Result<(), ApplyError> {
        let (queries, name) = (&self.state.queries, &row.name);
        let reject = |text: String| Err(ApplyError::Other(text));
        let needs_name = !name.is_empty() || row.is_template;
        if needs_name && queries.by_name(name).is_some_and(|other| other.id != row.id) {
            return reject(if name.is_empty() {
                "a query template with an empty name already exists".to_owned()
            } else {
                format!("name '{name}' aliases an existing query name")
            });
        }
        // Queries are looked up by ID first, so a name must not equal the ID of an existing query.
        let as_id = SessionId::parse(name);
        if as_id.is_some_and(|id| queries.get(&id.0).is_some()) {
            return reject(format!("name '{name}' aliases an existing query ID"));
        }
        let session_exists =
            SessionId::parse(&row.session).is_some_and(|id| self.state.sessions.get(&id.0).is_some());
        if !row.session.is_empty() && !session_exists {
            return Err(ApplyError::InvalidSession(row.session.clone()));
        }
        Ok(())
    }

    /// Deletes a prepared query. Succeeds even if the query does not exist.
    pub(super) fn query_delete(&mut self, id: &[u8]) -> bool {
        if self.state.queries.remove(id).is_some() {
            self.queries_changed();
            self.record_delete(Table::PreparedQuery, Bytes::copy_from_slice(id));
        }
        true
    }

    /// Deletes the prepared queries that are bound to a session.
    pub(super) fn delete_session_queries(&mut self, session: SessionId) {
        for id in self.state.queries.ids_by_session(session) {
            self.query_delete(&id);
        }
    }

    fn queries_changed(&mut self) {
        self.state.indexes.prepared_queries = self.index;
        self.mark_dirty(WatchScope::PreparedQueries, Bytes::new());
    }
}
