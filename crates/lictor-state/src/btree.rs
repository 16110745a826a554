//! An ordered map of rows, implemented as a copy-on-write B+tree that tracks the highest index in each
//! subtree.
//!
//! ```text
//!                 ┌ inner: separators | (max, child) (max, child) ... ┐
//!                 └───────┬───────────────────────┬───────────────────┘
//!          ┌ inner ... ┐                    ┌ inner ... ┐
//!          └──┬────────┘                    └──┬────────┘
//!   leaf: row row row ...               leaf: row row row ...          all leaves at the same depth
//! ```
//!
//! Cloning a tree copies one pointer. A write modifies unshared nodes in place and copies the shared nodes on
//! its path, so it never affects a clone.
//!
//! The subtree maxima give the index of the last change under a prefix in logarithmic time. A key listing
//! needs this because its `X-Consul-Index` must also cover the keys that it skips.
//!
//! Nodes are modified only through [`Child::insert`], `remove` and `remove_range`, each of which updates the
//! maximum and the size before it returns. The tests check order, depth, separators, maxima, sizes and counts
//! after random operations, and that clones never change.

mod diff;
mod iter;
mod leaf;
mod node;
mod separator_keys;
#[cfg(test)]
mod tests;

use smallvec::SmallVec;

use leaf::Leaf;
use node::{Child, FAN_OUT, Inner, LEAF_ROWS, Node, Split};
use separator_keys::{Separators, shortest_separator};

/// A row of a [`Tree`]. Cloning must be cheap and share the underlying data.
pub(crate) trait Row: Clone {
    /// Returns the key by which the row is ordered and looked up.
    fn key(&self) -> &[u8];
    /// Returns the client-visible index of the row's last change, or 0 if the table does not need it. The
    /// tree tracks the highest such index in each subtree.
    fn index(&self) -> u64;
    /// Returns an estimate of the memory that the row occupies. The tree tracks the total of each subtree.
    fn size_bytes(&self) -> u64;
    /// Returns the length of the row's large value, or 0. The tree tracks the total of each subtree.
    fn large_value_bytes(&self) -> u64 {
        0
    }
}

/// A copy-on-write ordered map of rows. See the module documentation.
#[derive(Clone)]
pub(crate) struct Tree<R> {
    root: Option<Child<R>>,
    len: usize,
}

impl<R> Default for Tree<R> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<R> std::fmt::Debug for Tree<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tree")
            .field("len", &self.len)
            .finish_non_exhaustive()
    }
}

impl<R: Row> Tree<R> {
    /// Returns the number of rows.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the total [`Row::size_bytes`] of all rows, in constant time.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.root.as_ref().map_or(0, |root| root.size.memory_bytes)
    }

    /// Returns the total [`Row::large_value_bytes`] of all rows, in constant time.
    pub(crate) fn large_value_bytes(&self) -> u64 {
        self.root.as_ref().map_or(0, |root| root.size.large_value_bytes)
    }

    /// Returns the row with the given key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&R> {
        let mut node = &self.root.as_ref()?.node;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.get(key),
                Node::Inner(inner) => node = &inner.children[inner.seps.find(key)].node,
            }
        }
    }

    /// Returns the row with the greatest key that is less than or equal to `key`.
    pub(crate) fn floor(&self, key: &[u8]) -> Option<&R> {
        self.root.as_ref()?.floor(key)
    }

    /// Inserts a row and returns the row that it replaced, if any.
    pub(crate) fn insert(&mut self, row: R) -> Option<R> {
        let Some(root) = &mut self.root else {
            let mut rows = SmallVec::new();
            rows.push(row);
            self.root = Some(Child::leaf(Leaf::new(rows)));
            self.len = 1;
            return None;
        };
        let (old, split) = root.insert(row);
        if old.is_none() {
            self.len += 1;
        }
        if let Some(Split { sep, right }) = split
            && let Some(left) = self.root.take()
        {
            let seps = Separators::pack(std::iter::once(&*sep));
            let children = SmallVec::from_iter([left, right]);
            self.root = Some(Child::inner(Inner { seps, children }));
        }
        old
    }

    /// Removes and returns the row with the given key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<R> {
        // Look the key up first, so that a miss does not copy shared nodes.
        self.get(key)?;
        let row = self.root.as_mut()?.remove(key);
        self.len -= usize::from(row.is_some());
        self.shrink_root();
        row
    }

    /// Removes all rows whose key starts with `prefix`, calling `on_remove` for each. Returns the number of
    /// rows removed.
    pub(crate) fn remove_prefix(&mut self, prefix: &[u8], mut on_remove: impl FnMut(&R)) -> usize {
        let empty = self
            .range(prefix)
            .next()
            .is_none_or(|row| !row.key().starts_with(prefix));
        let Some(root) = self.root.as_mut().filter(|_| !empty) else {
            return 0;
        };
        let removed = root.remove_range(prefix, prefix_end(prefix).as_deref(), &mut on_remove);
        self.len -= removed;
        self.shrink_root();
        removed
    }

    /// Returns the highest client-visible index among the rows whose key starts with `prefix`, or 0 if there
    /// are none.
    pub(crate) fn max_index_under(&self, prefix: &[u8]) -> u64 {
        self.max_index_in(prefix, prefix_end(prefix).as_deref())
    }

    /// Returns the highest client-visible index among the rows in the key range `low..high`, or 0 if there are
    /// none.
    pub(crate) fn max_index_in(&self, low: &[u8], high: Option<&[u8]>) -> u64 {
        self.root().map_or(0, |root| root.max_index_in(low, high, 0))
    }

    /// Removes root nodes that are empty or have only one child.
    fn shrink_root(&mut self) {
        while let Some(root) = &self.root {
            let only = match &root.node {
                node if node.len() == 0 => None,
                Node::Inner(inner) if inner.children.len() == 1 => Some(inner.children[0].clone()),
                _ => return,
            };
            self.root = only;
        }
    }

    fn root(&self) -> Option<&Child<R>> {
        self.root.as_ref()
    }
}

/// Bulk-loads a tree from sorted rows, without any lookups.
pub(crate) struct Builder<R> {
    leaves: Vec<(Box<[u8]>, Child<R>)>,
    rows: SmallVec<[R; LEAF_ROWS]>,
    last: Option<R>,
    len: usize,
}

impl<R: Row> Default for Builder<R> {
    fn default() -> Self {
        Self {
            leaves: Vec::new(),
            rows: SmallVec::new(),
            last: None,
            len: 0,
        }
    }
}

impl<R: Row> Builder<R> {
    /// Appends a row. Returns the row as an error if its key does not follow the previous key.
    pub(crate) fn push(&mut self, row: R) -> Result<(), R> {
        if self
            .rows
            .last()
            .or(self.last.as_ref())
            .is_some_and(|last| last.key() >= row.key())
        {
            return Err(row);
        }
        if self.rows.len() == LEAF_ROWS {
            self.close_leaf();
        }
        self.rows.push(row);
        self.len += 1;
        Ok(())
    }

    /// Appends all rows of `other`. Returns `false`, and appends nothing, if their keys do not follow the
    /// last key in `self`.
    pub(crate) fn append(&mut self, mut other: Self) -> bool {
        self.close_leaf();
        other.close_leaf();
        if let (Some(last), Some((sep, first))) = (&self.last, other.leaves.first_mut())
            && let Node::Leaf(first) = &first.node
        {
            let first = first.rows()[0].key();
            if last.key() >= first {
                return false;
            }
            *sep = shortest_separator(last.key(), first);
        }
        self.leaves.append(&mut other.leaves);
        self.last = other.last.or(self.last.take());
        self.len += other.len;
        true
    }

    fn close_leaf(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        let (Some(first), Some(last)) = (rows.first(), rows.last().cloned()) else {
            return;
        };
        let sep = self
            .last
            .as_ref()
            .map(|last| shortest_separator(last.key(), first.key()))
            .unwrap_or_default();
        self.last = Some(last);
        self.leaves.push((sep, Child::leaf(Leaf::new(rows))));
    }

    /// Builds the inner nodes and returns the tree.
    pub(crate) fn finish(mut self) -> Tree<R> {
        self.close_leaf();
        let mut level = self.leaves;
        while level.len() > 1 {
            let mut above = Vec::with_capacity(level.len() / FAN_OUT + 1);
            let mut rest = level.into_iter();
            while let Some((low, first)) = rest.next() {
                let (seps, others): (Vec<_>, Vec<_>) = rest.by_ref().take(FAN_OUT - 1).unzip();
                let children = std::iter::once(first).chain(others).collect();
                let seps = Separators::pack(seps.iter().map(|sep| &**sep));
                above.push((low, Child::inner(Inner { seps, children })));
            }
            level = above;
        }
        Tree {
            root: level.pop().map(|(_, root)| root),
            len: self.len,
        }
    }
}

/// Returns the smallest key that is greater than every key starting with `prefix`, or `None` if there is no
/// such key.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}
