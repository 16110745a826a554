//! Computes the KV changes since a given index, for change feeds and blocking queries.
//!
//! Deletions are derived from tombstones and prefix tombstones. Tombstones are eventually reaped, and a
//! snapshot restore replaces all rows. The changes since an index before either event are therefore unknown,
//! and the caller must read all rows again.

use bytes::Bytes;
use lictor_proto::ConsulIndex;

use crate::row::Mark;
use crate::tree::Row;
use crate::{KvRow, State, prefix_end};

/// The key or prefix that a client watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Span<'a> {
    /// A single key.
    Key(&'a [u8]),
    /// All keys with this prefix.
    Prefix(&'a [u8]),
}

/// A change to one key or to all keys under a prefix.
#[derive(Debug, Clone)]
pub enum Change {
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

impl Change {
    /// Returns the key that sorts changes into replay order: by index, and deletions first within one index
    /// (one transaction).
    fn order(&self) -> (u64, u8, &[u8]) {
        match self {
            Self::TreeDeleted { prefix, index } => (*index, 0, prefix),
            Self::Deleted { key, index } => (*index, 1, key),
            Self::Written(row) => (row.modify_index(), 2, row.key()),
        }
    }
}

impl State {
    /// Returns the index of the last change to `key`, including deletions. The result is never below the
    /// tombstone horizon, and is 0 if no change is known and no tombstone has been reaped.
    pub fn kv_key_changed(&self, key: &[u8]) -> ConsulIndex {
        let found = match self.kv.rows.get(key) {
            Some(row) => row.modify_index(),
            None => self.delete_of(key),
        };
        ConsulIndex(found.max(self.indexes.tombstone_horizon))
    }

    /// Returns the index of the last change to any key under `prefix`, including deletions. The result is
    /// never below the tombstone horizon.
    pub fn kv_prefix_changed(&self, prefix: &[u8]) -> ConsulIndex {
        if prefix.is_empty() {
            return self.kv_table_index();
        }
        ConsulIndex(self.below(prefix).max(self.indexes.tombstone_horizon))
    }

    /// Returns the index of the last change to the selected key or prefix.
    pub fn kv_changed(&self, span: Span<'_>) -> ConsulIndex {
        match span {
            Span::Key(key) => self.kv_key_changed(key),
            Span::Prefix(prefix) => self.kv_prefix_changed(prefix),
        }
    }

    /// Returns the changes to the selected keys after index `since`, in replay order. The selectors must not
    /// overlap. Returns `None` if the changes are no longer known, or if `since` is ahead of this state.
    pub fn kv_changes(&self, spans: &[Span<'_>], since: ConsulIndex) -> Option<Vec<Change>> {
        let known = self.indexes.tombstone_horizon.max(self.restored_at).max(1);
        if since.0 < known || since > self.visible(self.applied().0) {
            return None;
        }
        let mut changes = Vec::new();
        for span in spans {
            match span {
                Span::Key(key) => self.changes_of_key(key, since.0, &mut changes),
                Span::Prefix(prefix) => self.changes_below(prefix, since.0, &mut changes),
            }
        }
        changes.sort_by(|a, b| a.order().cmp(&b.order()));
        Some(changes)
    }

    fn changes_of_key(&self, key: &[u8], since: u64, changes: &mut Vec<Change>) {
        match self.kv.rows.get(key) {
            Some(row) if row.modify_index() > since => changes.push(Change::Written(row.clone())),
            Some(_) => {}
            None => {
                let index = self.delete_of(key);
                if index > since {
                    let key = Bytes::copy_from_slice(key);
                    changes.push(Change::Deleted { key, index });
                }
            }
        }
    }

    fn changes_below(&self, prefix: &[u8], since: u64, changes: &mut Vec<Change>) {
        let end = prefix_end(prefix);
        let end = end.as_deref();
        let rows = self.kv.rows.newer(prefix, end, since).into_iter();
        changes.extend(rows.cloned().map(Change::Written));
        let deleted = |mark: &Mark| Change::Deleted {
            key: Bytes::copy_from_slice(mark.key()),
            index: mark.index(),
        };
        let tombstones = self.kv.tombstones.newer(prefix, end, since).into_iter();
        changes.extend(tombstones.map(deleted));
        let marks = self.kv.tree_marks.newer(prefix, end, since).into_iter();
        changes.extend(marks.map(|mark| Change::TreeDeleted {
            prefix: Bytes::copy_from_slice(mark.key()),
            index: mark.index(),
        }));
        // A prefix tombstone at `prefix` itself was already collected above.
        let above = self.proper_ancestor_mark(prefix);
        if above > since {
            changes.push(Change::TreeDeleted {
                prefix: Bytes::copy_from_slice(prefix),
                index: above,
            });
        }
    }

    /// Returns the index at which a missing key was last deleted, or 0 if no deletion is known.
    fn delete_of(&self, key: &[u8]) -> u64 {
        let tombstone = self.kv.tombstones.get(key).map_or(0, Row::index);
        tombstone.max(self.ancestor_mark(key))
    }

    fn proper_ancestor_mark(&self, prefix: &[u8]) -> u64 {
        prefix
            .split_last()
            .map_or(0, |(_, shorter)| self.ancestor_mark(shorter))
    }
}
