//! Commands for keys with a TTL.
//!
//! The leader's clock decides when a TTL expires. The expiry command names the index at which the TTL was
//! set, so it has no effect if the key has been written since.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, KvTtlRow};

use super::Apply;
use crate::{Effect, Table, TableRow};

impl Apply<'_> {
    /// Writes a key like [`Self::kv_set`] and sets its TTL. The TTL is restarted even if the key is
    /// unchanged, so a client can keep a key alive without waking its watchers.
    pub(super) fn kv_set_ttl(&mut self, command: &v1::KvSetTtl) -> bool {
        let Some(set) = &command.set else { return false };
        if !self.kv_set_command(set) {
            return false;
        }
        let row = Arc::new(KvTtlRow {
            key: Bytes::copy_from_slice(&set.key),
            set_index: self.index,
            ttl_ms: command.ttl_ms,
            started_ms: self.state.clock_ms,
        });
        self.state.kv.ttls.add(&row);
        self.emit(Effect::KvTtlSet {
            key: row.key.clone(),
            set_index: row.set_index,
            ttl_ms: row.ttl_ms,
        });
        self.record_put(TableRow::KvTtl(row));
        true
    }

    /// Deletes keys whose TTL has expired, except those that have been written since the TTL was set.
    pub(super) fn kv_expire(&mut self, command: &v1::KvExpire) {
        for expired in &command.ttls {
            self.release_if_invalidated(&expired.key);
            let ttl = self.state.kv.ttls.get(&expired.key);
            if ttl.is_some_and(|ttl| ttl.set_index == expired.set_index) {
                self.kv_delete(&expired.key, None);
            }
        }
    }

    /// Removes the TTL of a key that is being written or deleted.
    pub(super) fn clear_ttl(&mut self, key: &Bytes) {
        if self.state.kv.ttls.is_empty() {
            return;
        }
        if let Some(removed) = self.state.kv.ttls.remove(key) {
            self.ttl_removed(&removed);
            self.record_delete(Table::KvTtl, key.clone());
        }
    }

    /// Removes the TTLs of all keys under a prefix.
    pub(super) fn clear_ttls_under(&mut self, prefix: &Bytes) {
        let removed = self.state.kv.ttls.remove_prefix(prefix);
        if !removed.is_empty() {
            self.record_delete_prefix(Table::KvTtl, prefix);
        }
        for row in removed {
            self.ttl_removed(&row);
        }
    }

    fn ttl_removed(&mut self, row: &KvTtlRow) {
        self.emit(Effect::KvTtlRemoved {
            key: row.key.clone(),
            set_index: row.set_index,
        });
        if self.state.history.rule_for(&row.key).is_some() {
            self.history.cleared_ttls.insert(row.key.clone());
        }
    }
}
