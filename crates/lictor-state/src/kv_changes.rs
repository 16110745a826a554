//! Computes the KV changes since a given index, for change feeds and blocking queries.
//!
//! Deletions are derived from tombstones, which record a deleted key or a recursively deleted prefix.
//! Tombstones are eventually reaped, and a snapshot restore replaces all rows. The changes since an index
//! before either event are therefore unknown, and the caller must read all rows again.

use bytes::Bytes;
use lictor_proto::ConsulIndex;

use crate::btree::Row;
use crate::row::IndexedKey;
use crate::{KvRow, State, prefix_end};

/// The key or prefix that a client watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySelector<'a> {
    /// A single key.
    Key(&'a [u8]),
    /// All keys with this prefix.
    Prefix(&'a [u8]),
}

/// A change to one key or to all keys under a prefix.
#[derive(Debug, Clone)]
pub enum KvChange {
    /// A key was created or updated.
    Written(KvRow),
    /// A key was deleted. If the deletion was recursive, the key may not have existed.
    Deleted {
        /// The deleted key.
        key: Bytes,
        /// The index of the deletion.
        index: u64,
    },
    /// All keys under a prefix were deleted.
    TreeDeleted {
        /// The deleted prefix.
        prefix: Bytes,
        /// The index of the deletion.
        index: u64,
    },
}

impl KvChange {
    /// Returns the sort key that puts changes in the order in which a client must apply them: by index, with
    /// deletions first among the changes of one transaction.
    fn sort_key(&self) -> (u64, u8, &[u8]) {
        match self {
            Self::TreeDeleted { prefix, index } => (*index, 0, prefix),
            Self::Deleted { key, index } => (*index, 1, key),
            Self::Written(row) => (row.modify_index(), 2, row.key()),
        }
    }
}

impl State {
    /// Returns the index of the last change to `key`, including deletions. The result is never below the
    /// highest index of a reaped tombstone, and is 0 if no change is known and no tombstone has been reaped.
    pub fn kv_key_change_index(&self, key: &[u8]) -> ConsulIndex {
        let found = match self.kv.rows.get(key) {
            Some(row) => row.modify_index(),
            None => self.deletion_index(key),
        };
        ConsulIndex(found.max(self.indexes.tombstone_horizon))
    }

    /// Returns the index of the last change to any key under `prefix`, including deletions. The result is
    /// never below the highest index of a reaped tombstone.
    pub fn kv_prefix_change_index(&self, prefix: &[u8]) -> ConsulIndex {
        if prefix.is_empty() {
            return self.kv_table_index();
        }
        ConsulIndex(
            self.max_index_for_prefix(prefix)
                .max(self.indexes.tombstone_horizon),
        )
    }

    /// Returns the index of the last change to the selected key or prefix.
    pub fn kv_change_index(&self, selector: KeySelector<'_>) -> ConsulIndex {
        match selector {
            KeySelector::Key(key) => self.kv_key_change_index(key),
            KeySelector::Prefix(prefix) => self.kv_prefix_change_index(prefix),
        }
    }

    /// Returns the changes to the selected keys after index `since`, oldest first. The selectors must not
    /// overlap. Returns `None` if `since` is ahead of this state, or if reaped tombstones or a snapshot
    /// restore make the changes unknown.
    pub fn kv_changes(&self, selectors: &[KeySelector<'_>], since: ConsulIndex) -> Option<Vec<KvChange>> {
        let oldest_known = self.indexes.tombstone_horizon.max(self.restored_at).max(1);
        if since.0 < oldest_known || since > self.consul_index(self.applied().0) {
            return None;
        }
        let mut changes = Vec::new();
        for selector in selectors {
            match selector {
                KeySelector::Key(key) => self.collect_key_changes(key, since.0, &mut changes),
                KeySelector::Prefix(prefix) => self.collect_prefix_changes(prefix, since.0, &mut changes),
            }
        }
        changes.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        Some(changes)
    }

    fn collect_key_changes(&self, key: &[u8], since: u64, changes: &mut Vec<KvChange>) {
        match self.kv.rows.get(key) {
            Some(row) if row.modify_index() > since => changes.push(KvChange::Written(row.clone())),
            Some(_) => {}
            None => {
                let index = self.deletion_index(key);
                if index > since {
                    let key = Bytes::copy_from_slice(key);
                    changes.push(KvChange::Deleted { key, index });
                }
            }
        }
    }

    fn collect_prefix_changes(&self, prefix: &[u8], since: u64, changes: &mut Vec<KvChange>) {
        let end = prefix_end(prefix);
        let end = end.as_deref();
        let rows = self.kv.rows.changed_since(prefix, end, since).into_iter();
        changes.extend(rows.cloned().map(KvChange::Written));
        let deleted = |tombstone: &IndexedKey| KvChange::Deleted {
            key: Bytes::copy_from_slice(tombstone.key()),
            index: tombstone.index(),
        };
        let tombstones = self.kv.tombstones.changed_since(prefix, end, since).into_iter();
        changes.extend(tombstones.map(deleted));
        let prefix_tombstones = self
            .kv
            .prefix_tombstones
            .changed_since(prefix, end, since)
            .into_iter();
        changes.extend(prefix_tombstones.map(|tombstone| KvChange::TreeDeleted {
            prefix: Bytes::copy_from_slice(tombstone.key()),
            index: tombstone.index(),
        }));
        // A recursive delete of a shorter prefix also deleted these keys. A recursive delete of `prefix`
        // itself was already collected above.
        let ancestor_index = self.strict_ancestor_tombstone_index(prefix);
        if ancestor_index > since {
            changes.push(KvChange::TreeDeleted {
                prefix: Bytes::copy_from_slice(prefix),
                index: ancestor_index,
            });
        }
    }

    /// Returns the index at which a missing key was last deleted, or 0 if no deletion is known.
    fn deletion_index(&self, key: &[u8]) -> u64 {
        let tombstone = self.kv.tombstones.get(key).map_or(0, Row::index);
        tombstone.max(self.ancestor_tombstone_index(key))
    }

    fn strict_ancestor_tombstone_index(&self, prefix: &[u8]) -> u64 {
        prefix
            .split_last()
            .map_or(0, |(_, shorter)| self.ancestor_tombstone_index(shorter))
    }
}
