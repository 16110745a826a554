//! Tables of protobuf rows with a primary key and secondary indexes.

use std::sync::Arc;

use prost::Message;

use crate::key::Key;
use crate::row::Entry;
use crate::tree::{Row as _, Tree};

/// A protobuf message that can be stored in an [`IndexedTable`].
pub(crate) trait Keyed: Message + Clone + Default {
    /// The table's secondary indexes, as `[SecondaryIndex<Self>; N]`.
    type Links: AsRef<[Link<Self>]> + AsMut<[Link<Self>]> + Clone + Default + std::fmt::Debug;

    /// The length of the primary key, if it is fixed.
    const KEY_BYTES: Option<usize> = None;

    /// Returns the primary key of the row.
    fn key(&self) -> Key;

    /// Calls `each` with the position in [`Self::Indexes`] and the key for every secondary index that
    /// contains this row. Keys must be unique within an index.
    fn links(&self, each: &mut dyn FnMut(usize, Key));
}

/// A secondary index: the rows of a table, ordered by another key.
pub(crate) type Link<T> = Tree<Entry<T>>;

/// A table with its secondary indexes. All changes go through this type, which keeps the indexes consistent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows<T: Keyed> {
    rows: Tree<Entry<T>>,
    links: T::Links,
}

impl<T: Keyed> Rows<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<T>> {
        self.rows.get(key).map(|entry| &entry.row)
    }

    /// Inserts a row and returns the row that it replaced, if any.
    pub(crate) fn add(&mut self, row: &Arc<T>) -> Option<Arc<T>> {
        let old = self.rows.insert(Entry::new(&row.key(), Arc::clone(row)));
        let old = old.map(|entry| entry.row);
        if let Some(old) = &old {
            self.unlink(old);
        }
        let links = self.links.as_mut();
        row.links(&mut |at, key| {
            links[at].insert(Entry::new(&key, Arc::clone(row)));
        });
        old
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Arc<T>> {
        let row = self.rows.remove(key)?.row;
        self.unlink(&row);
        Some(row)
    }

    /// Removes and returns all rows whose primary key starts with `prefix`.
    pub(crate) fn remove_below(&mut self, prefix: &[u8]) -> Vec<Arc<T>> {
        let mut gone = Vec::new();
        self.rows
            .remove_prefix(prefix, |entry| gone.push(Arc::clone(&entry.row)));
        for row in &gone {
            self.unlink(row);
        }
        gone
    }

    fn unlink(&mut self, row: &T) {
        let links = self.links.as_mut();
        row.links(&mut |at, key| {
            links[at].remove(&key);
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
    pub(crate) fn below(&self, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
        below(&self.rows, prefix)
    }

    /// Looks up a row by its key in a secondary index.
    pub(crate) fn linked(&self, link: usize, key: &[u8]) -> Option<&Arc<T>> {
        self.link(link).get(key).map(|entry| &entry.row)
    }

    /// Returns the rows whose key in a secondary index starts with `prefix`.
    pub(crate) fn linked_below(&self, link: usize, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
        below(self.link(link), prefix)
    }

    pub(crate) fn link(&self, link: usize) -> &Link<T> {
        &self.links.as_ref()[link]
    }

    /// Returns whether two rows share a key in a secondary index, which makes one of them unreachable through
    /// that index.
    pub(crate) fn has_clashes(&self) -> bool {
        let links = self.links.as_ref();
        let mut counts = vec![0; links.len()];
        for row in self.iter() {
            row.links(&mut |at, _| counts[at] += 1);
        }
        counts.iter().zip(links).any(|(count, link)| *count != link.len())
    }

    /// Returns whether the secondary indexes contain the same keys as those of `other`.
    pub(crate) fn are_links_as_in(&self, other: &Self) -> bool {
        let links = self.links.as_ref().iter().zip(other.links.as_ref());
        links
            .into_iter()
            .all(|(one, other)| one.iter().map(Entry::key).eq(other.iter().map(Entry::key)))
    }
}

fn below<T: Keyed>(tree: &Link<T>, prefix: Key) -> impl Iterator<Item = &Arc<T>> + Send {
    let rows = tree.range(&prefix);
    rows.take_while(move |entry| entry.key().starts_with(&prefix))
        .map(|entry| &entry.row)
}
