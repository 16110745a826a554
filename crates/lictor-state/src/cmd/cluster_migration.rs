//! The `Adopt` command, which imports indexes, sessions and locks when clients migrate from another cluster.
//!
//! Migrating clients keep their indexes, session IDs and locks. Every index from the source cluster must be
//! lower than any index that this cluster returns. A blocking query with an old index then returns
//! immediately and misses no change.

use lictor_proto::v1::{self, TableIndexes};

use super::Apply;
use crate::row::KvFields;
use crate::{ApplyError, RESTORE_INDEX_MAX};

impl Apply<'_> {
    pub(super) fn adopt(&mut self, adopt: &v1::Adopt) -> Result<(), ApplyError> {
        let index_above = adopt.index_above.min(RESTORE_INDEX_MAX);
        self.raise_indexes_above(index_above);
        self.state.fencing_floor = self.state.fencing_floor.max(index_above + 1);
        for session in &adopt.sessions {
            if self.state.sessions.get(&session.id).is_none() {
                self.session_create(session)?;
            }
        }
        for lock in &adopt.locks {
            self.release_if_invalidated(&lock.key);
            let Some(old) = self.state.kv.rows.get(&lock.key).cloned() else {
                continue;
            };
            let session = Some(&*lock.session).filter(|session| !session.is_empty());
            session.map_or(Ok(()), |session| self.check_session(session))?;
            let new = KvFields {
                session,
                lock_index: lock.lock_index,
                ..old.fields()
            };
            self.kv_write(&lock.key, Some(&old), &new);
        }
        Ok(())
    }

    /// Raises the offset that is added to a log index to get the index that clients see. This command and all
    /// later ones then write client-visible indexes above the `index` argument. The last-change index of
    /// every table is raised too, so that queries on unchanged data also return a higher index.
    fn raise_indexes_above(&mut self, index: u64) {
        let Some(gap) = (index + 1).checked_sub(self.index).filter(|by| *by > 0) else {
            return;
        };
        self.state.index_offset += gap;
        self.index += gap;
        let index = self.index;
        self.state.indexes = TableIndexes {
            kv: index,
            tombstones: index,
            sessions: index,
            nodes: index,
            services: index,
            checks: index,
            deletion_floor: index,
            tombstone_horizon: index,
            prepared_queries: index,
            fair_locks: index,
            lock_queues: index,
            acl_tokens: index,
            acl_policies: index,
            acl_methods: index,
        };
    }
}
