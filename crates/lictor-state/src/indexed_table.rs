//! Tables of protobuf rows with a primary key and secondary indexes.

use std::sync::Arc;

use prost::Message;

use crate::btree::{Row as _, Tree};
use crate::composite_key::Key;
use crate::row::KeyedRow;

/// A protobuf message that can be stored in an [`IndexedTable`].
pub(crate) trait Keyed: Message + Clone + Default {
    /// The table's secondary indexes, as `[SecondaryIndex<Self>; N]`.
    type Indexes: AsRef<[SecondaryIndex<Self>]>
        + AsMut<[SecondaryIndex<Self>]>
        + Clone
        + Default
        + std::fmt::Debug;

    /// The length of the primary key, if it is fixed.
    const KEY_BYTES: Option<usize> = None;

    /// Returns the primary key of the row.
    fn key(&self) -> Key;

    /// Calls `each` once for every secondary index that contains this row, passing the position of that index
    /// in [`Self::Indexes`] and the row's key in it. Keys must be unique within an index.
    fn index_keys(&self, each: &mut dyn FnMut(usize, Key));

    /// Returns the number of list items and map entries in the row. Each occupies much more memory than its
    /// encoding does.
    fn item_count(&self) -> usize {
        0
    }

    /// Returns an estimate of the memory that the row occupies, without its keys.
    fn size_bytes(&self) -> u64 {
        (size_of::<Self>() + self.encoded_len() + self.item_count() * ITEM_BYTES) as u64
    }
}

/// Estimated memory of a list item or map entry in a row, in addition to its encoded size.
const ITEM_BYTES: usize = 64;

/// A secondary index: the rows of a table, ordered by another key.
pub(crate) type SecondaryIndex<T> = Tree<KeyedRow<T>>;

/// A table with its secondary indexes. All changes go through this type, which keeps the indexes consistent.
#[derive(Clone, Debug, Default)]
pub(crate) struct IndexedTable<T: Keyed> {
    rows: Tree<KeyedRow<T>>,
    indexes: T::Indexes,
}

impl<T: Keyed> IndexedTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns an estimate of the memory that the rows and the secondary indexes occupy.
    pub(crate) fn size_bytes(&self) -> u64 {
        let indexes = self.indexes.as_ref().iter().map(Tree::size_bytes);
        self.rows.size_bytes() + indexes.sum::<u64>()
    }

    /// Returns the rows by primary key, without the secondary indexes.
    pub(crate) fn rows(&self) -> &Tree<KeyedRow<T>> {
        &self.rows
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<T>> {
        self.rows.get(key).map(|entry| &entry.row)
    }

    /// Inserts a row and returns the row that it replaced, if any.
    pub(crate) fn add(&mut self, row: &Arc<T>) -> Option<Arc<T>> {
        let old = self
            .rows
            .insert(KeyedRow::new(&row.key(), Arc::clone(row), row.size_bytes()));
        let old = old.map(|entry| entry.row);
        if let Some(old) = &old {
            self.remove_from_indexes(old);
        }
        let indexes = self.indexes.as_mut();
        row.index_keys(&mut |at, key| {
            indexes[at].insert(KeyedRow::new(&key, Arc::clone(row), 0));
        });
        old
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Arc<T>> {
        let row = self.rows.remove(key)?.row;
        self.remove_from_indexes(&row);
        Some(row)
    }

    /// Removes and returns all rows whose primary key starts with `prefix`.
    pub(crate) fn remove_prefix(&mut self, prefix: &[u8]) -> Vec<Arc<T>> {
        let mut removed = Vec::new();
        self.rows
            .remove_prefix(prefix, |entry| removed.push(Arc::clone(&entry.row)));
        for row in &removed {
            self.remove_from_indexes(row);
        }
        removed
    }

    fn remove_from_indexes(&mut self, row: &T) {
        let indexes = self.indexes.as_mut();
        row.index_keys(&mut |at, key| {
            indexes[at].remove(&key);
        });
    }

    /// Returns all rows in primary key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<T>> + Send {
        self.rows.iter().map(|entry| &entry.row)
    }

    /// Returns owned references to all rows, for serialization.
    pub(crate) fn stored(&self) -> impl Iterator<Item = Arc<T>> + '_ {
        self.iter().cloned()
    }

    /// Returns the rows whose primary key starts with `prefix`.
    pub(crate) fn scan_prefix(&self, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
        scan_prefix(&self.rows, prefix)
    }

    /// Looks up a row by its key in a secondary index.
    pub(crate) fn get_by_index(&self, index: usize, key: &[u8]) -> Option<&Arc<T>> {
        self.index(index).get(key).map(|entry| &entry.row)
    }

    /// Returns the rows whose key in a secondary index starts with `prefix`.
    pub(crate) fn scan_index(&self, index: usize, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
        scan_prefix(self.index(index), prefix)
    }

    pub(crate) fn index(&self, index: usize) -> &SecondaryIndex<T> {
        &self.indexes.as_ref()[index]
    }

    /// Returns whether two rows share a key in a secondary index, which makes one of them unreachable through
    /// that index.
    pub(crate) fn has_duplicate_index_keys(&self) -> bool {
        let indexes = self.indexes.as_ref();
        let mut counts = vec![0; indexes.len()];
        for row in self.iter() {
            row.index_keys(&mut |at, _| counts[at] += 1);
        }
        counts
            .iter()
            .zip(indexes)
            .any(|(count, index)| *count != index.len())
    }

    /// Returns whether the secondary indexes contain the same keys as those of `other`.
    pub(crate) fn has_same_index_keys(&self, other: &Self) -> bool {
        let indexes = self.indexes.as_ref().iter().zip(other.indexes.as_ref());
        indexes
            .into_iter()
            .all(|(one, other)| one.iter().map(KeyedRow::key).eq(other.iter().map(KeyedRow::key)))
    }
}

fn scan_prefix<T: Keyed>(tree: &SecondaryIndex<T>, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
    let rows = tree.range(&prefix);
    rows.take_while(move |entry| entry.key().starts_with(&prefix))
        .map(|entry| &entry.row)
}
