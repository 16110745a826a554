//! Computes the KV changes since a given index, for change feeds and blocking queries.
//!
//! Deletions are derived from tombstones, which record a deleted key or a recursively deleted prefix.
//! A reaped tombstone leaves only a [deletion mark](crate::deletion_marks), so the earlier changes to the keys
//! that the mark covers are unknown. So are all changes before a snapshot restore. The caller must then read all
//! rows again.

use bytes::Bytes;
use lictor_proto::ConsulIndex;

use crate::btree::Row;
use crate::row::IndexedKey;
use crate::{KeyMask, KvRow, State, prefix_end};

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

/// Returns the highest `index` of the key ranges under `prefix` that `mask` does not hide, or 0 if there are none.
fn max_over_visible(prefix: &[u8], mask: KeyMask<'_>, index: impl Fn(&[u8], Option<&[u8]>) -> u64) -> u64 {
    let end = prefix_end(prefix);
    let ranges = mask.ranges(prefix, false);
    ranges
        .map(|(low, high)| index(low, high.or(end.as_deref())))
        .max()
        .unwrap_or(0)
}

impl State {
    /// Returns the index of the last change to `key`, including deletions, or 0 if there was none. For a missing
    /// key, the result can be higher if a deletion mark covers the key.
    pub fn kv_key_change_index(&self, key: &[u8]) -> ConsulIndex {
        ConsulIndex(match self.kv.rows.get(key) {
            Some(row) => row.modify_index(),
            None => self
                .deletion_index(key)
                .max(self.forgotten_index(KeySelector::Key(key))),
        })
    }

    /// Returns the index of the last change to any key under `prefix`, including deletions. For a prefix without
    /// keys, the result can be higher if a deletion mark overlaps the prefix.
    pub fn kv_prefix_change_index(&self, prefix: &[u8]) -> ConsulIndex {
        if prefix.is_empty() {
            return self.kv_table_index();
        }
        let forgotten = self.forgotten_index(KeySelector::Prefix(prefix));
        ConsulIndex(self.max_index_for_prefix(prefix).max(forgotten))
    }

    /// Returns the index of the last change to the selected key or prefix.
    pub fn kv_change_index(&self, selector: KeySelector<'_>) -> ConsulIndex {
        match selector {
            KeySelector::Key(key) => self.kv_key_change_index(key),
            KeySelector::Prefix(prefix) => self.kv_prefix_change_index(prefix),
        }
    }

    /// Like [`Self::kv_change_index`], but ignores the changes to the keys under a prefix that `mask` hides.
    pub fn kv_visible_change_index(&self, selector: KeySelector<'_>, mask: KeyMask<'_>) -> ConsulIndex {
        let prefix = match selector {
            KeySelector::Prefix(prefix) if mask.hides_any(prefix) => prefix,
            _ => return self.kv_change_index(selector),
        };
        let known = max_over_visible(prefix, mask, |low, high| {
            let rows = self.kv.rows.max_index_in(low, high);
            rows.max(self.kv.tombstones.max_index_in(low, high))
                .max(self.kv.prefix_tombstones.max_index_in(low, high))
                .max(self.ancestor_tombstone_index(low))
        });
        ConsulIndex(known.max(self.visible_forgotten_index(prefix, mask)))
    }

    /// Returns whether a key under `prefix` that `mask` hides was written or deleted after index `since`.
    pub fn kv_has_hidden_changes(&self, prefix: &[u8], since: ConsulIndex, mask: KeyMask<'_>) -> bool {
        let end = prefix_end(prefix);
        mask.ranges(prefix, true).any(|(low, high)| {
            let high = high.or(end.as_deref());
            let rows = self.kv.rows.max_index_in(low, high);
            let newest = rows
                .max(self.kv.tombstones.max_index_in(low, high))
                .max(self.kv.prefix_tombstones.max_index_in(low, high));
            newest > since.0
        })
    }

    /// Like [`Self::forgotten_index`], for the keys under `prefix` that `mask` does not hide.
    fn visible_forgotten_index(&self, prefix: &[u8], mask: KeyMask<'_>) -> u64 {
        max_over_visible(prefix, mask, |low, high| {
            let marks = self.kv.marks.max_index_in(low, high);
            marks.max(self.forgotten_index(KeySelector::Key(low)))
        })
    }

    /// Returns whether [`Self::kv_changes`] can list the changes to the selected keys after index `since`. It
    /// cannot if `since` is ahead of this state or precedes a snapshot restore, or if a selected key may have had
    /// a newer tombstone that has been reaped.
    pub fn kv_changes_are_known(&self, selectors: &[KeySelector<'_>], since: ConsulIndex) -> bool {
        self.kv_visible_changes_are_known(selectors, since, KeyMask::default())
    }

    /// Like [`Self::kv_changes_are_known`], but ignores the keys under a prefix that `mask` hides.
    pub fn kv_visible_changes_are_known(
        &self,
        selectors: &[KeySelector<'_>],
        since: ConsulIndex,
        mask: KeyMask<'_>,
    ) -> bool {
        let is_known = |selector: &KeySelector<'_>| match *selector {
            // A row or a tombstone is the last change to its key, so earlier deletions do not matter.
            KeySelector::Key(key)
                if self.kv.rows.get(key).is_some() || self.deletion_index(key) > since.0 =>
            {
                true
            }
            KeySelector::Key(_) => self.forgotten_index(*selector) <= since.0,
            KeySelector::Prefix(prefix) => self.visible_forgotten_index(prefix, mask) <= since.0,
        };
        since.0 >= self.restored_at.max(1)
            && since <= self.consul_index(self.applied().0)
            && selectors.iter().all(is_known)
    }

    /// Returns the changes to the selected keys after index `since`, oldest first. The selectors must not
    /// overlap. Returns `None` unless [`Self::kv_changes_are_known`].
    pub fn kv_changes(&self, selectors: &[KeySelector<'_>], since: ConsulIndex) -> Option<Vec<KvChange>> {
        self.kv_changes_are_known(selectors, since)
            .then(|| self.kv_retained_changes(selectors, since))
    }

    /// Like [`Self::kv_changes`], but does not check whether deletions are missing from the result.
    pub fn kv_retained_changes(&self, selectors: &[KeySelector<'_>], since: ConsulIndex) -> Vec<KvChange> {
        let mut changes = Vec::new();
        for selector in selectors {
            match selector {
                KeySelector::Key(key) => self.collect_key_changes(key, since.0, &mut changes),
                KeySelector::Prefix(prefix) => self.collect_prefix_changes(prefix, since.0, &mut changes),
            }
        }
        changes.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        changes
    }

    /// Returns the highest index at which a selected key may have been deleted without a remaining tombstone.
    pub(crate) fn forgotten_index(&self, selector: KeySelector<'_>) -> u64 {
        let mark = match selector {
            KeySelector::Key(key) => self.kv.mark_at(key),
            KeySelector::Prefix(prefix) => self.kv.mark_under(prefix),
        };
        mark.max(self.indexes.deletion_floor)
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
