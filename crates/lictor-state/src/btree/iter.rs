//! Forward and reverse iterators over the B+tree. The forward iterator can seek.

use smallvec::SmallVec;

use super::node::{Child, Inner, Node};
use super::{Row, Tree};

/// An iterator over rows in ascending key order.
pub(crate) struct Iter<'a, R> {
    /// The inner nodes on the path to the current leaf, each with the position of the current child.
    path: SmallVec<[(&'a Inner<R>, usize); 8]>,
    rows: &'a [R],
}

impl<'a, R: Row> Iter<'a, R> {
    /// Creates an iterator that starts at the first key at or after `low`.
    pub(super) fn new(root: Option<&'a Child<R>>, low: &[u8]) -> Self {
        let mut iter = Self {
            path: SmallVec::new(),
            rows: &[],
        };
        if let Some(root) = root {
            iter.descend(&root.node, low);
        }
        iter
    }

    /// Advances to the first row at or after `key`. `key` must not sort before the current position.
    pub(crate) fn seek(&mut self, key: &[u8]) {
        if self.rows.last().is_some_and(|last| last.key() >= key) {
            self.rows = &self.rows[self.rows.partition_point(|row| row.key() < key)..];
            return;
        }
        // Ascend to a node whose range certainly contains `key`, then descend again.
        while let Some((inner, _)) = self.path.pop() {
            let at = inner.seps.find(key);
            if at + 1 < inner.children.len() || self.path.is_empty() {
                self.path.push((inner, at));
                self.descend(&inner.children[at].node, key);
                return;
            }
        }
        self.rows = &[];
    }

    fn descend(&mut self, mut node: &'a Node<R>, low: &[u8]) {
        loop {
            match node {
                Node::Leaf(leaf) => {
                    self.rows = &leaf.rows()[leaf.lower_bound(low)..];
                    return;
                }
                Node::Inner(inner) => {
                    let at = inner.seps.find(low);
                    self.path.push((inner, at));
                    node = &inner.children[at].node;
                }
            }
        }
    }

    /// Moves to the next leaf. Returns `false` if there is none.
    fn advance(&mut self) -> bool {
        while let Some((inner, at)) = self.path.last_mut() {
            *at += 1;
            if let Some(child) = inner.children.get(*at) {
                self.descend(&child.node, &[]);
                return true;
            }
            self.path.pop();
        }
        false
    }
}

impl<'a, R: Row> Iterator for Iter<'a, R> {
    type Item = &'a R;

    fn next(&mut self) -> Option<&'a R> {
        while self.rows.is_empty() {
            if !self.advance() {
                return None;
            }
        }
        let (first, rest) = self.rows.split_first()?;
        self.rows = rest;
        Some(first)
    }
}

/// An iterator over rows in descending key order.
pub(crate) struct RevIter<'a, R> {
    /// The inner nodes on the path to the current leaf, each with the position of the current child.
    path: SmallVec<[(&'a Inner<R>, usize); 8]>,
    rows: &'a [R],
}

impl<'a, R: Row> RevIter<'a, R> {
    /// Creates an iterator over the keys that sort before `high`, or over all keys if `high` is `None`.
    pub(super) fn new(root: Option<&'a Child<R>>, high: Option<&[u8]>) -> Self {
        let mut iter = Self {
            path: SmallVec::new(),
            rows: &[],
        };
        if let Some(root) = root {
            iter.descend(&root.node, high);
        }
        iter
    }

    fn descend(&mut self, mut node: &'a Node<R>, high: Option<&[u8]>) {
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let rows = leaf.rows();
                    self.rows = &rows[..high.map_or(rows.len(), |high| leaf.lower_bound(high))];
                    return;
                }
                Node::Inner(inner) => {
                    let at = high.map_or(inner.children.len() - 1, |high| inner.seps.find(high));
                    self.path.push((inner, at));
                    node = &inner.children[at].node;
                }
            }
        }
    }

    /// Moves to the previous leaf. Returns `false` if there is none.
    fn retreat(&mut self) -> bool {
        while let Some((inner, at)) = self.path.last_mut() {
            if let Some(before) = at.checked_sub(1) {
                *at = before;
                let child = &inner.children[before];
                self.descend(&child.node, None);
                return true;
            }
            self.path.pop();
        }
        false
    }
}

impl<'a, R: Row> Iterator for RevIter<'a, R> {
    type Item = &'a R;

    fn next(&mut self) -> Option<&'a R> {
        while self.rows.is_empty() {
            if !self.retreat() {
                return None;
            }
        }
        let (last, rest) = self.rows.split_last()?;
        self.rows = rest;
        Some(last)
    }
}

impl<R: Row> Tree<R> {
    /// Returns all rows in key order.
    pub(crate) fn iter(&self) -> Iter<'_, R> {
        self.range(&[])
    }

    /// Returns clones of all rows, for serialization.
    pub(crate) fn stored(&self) -> impl Iterator<Item = R> + '_ {
        self.iter().cloned()
    }

    /// Returns the rows whose key is at or after `low`.
    pub(crate) fn range(&self, low: &[u8]) -> Iter<'_, R> {
        Iter::new(self.root(), low)
    }

    /// Returns the rows whose key sorts before `high`, in descending order. Returns all rows if `high` is
    /// `None`.
    pub(crate) fn iter_rev(&self, high: Option<&[u8]>) -> RevIter<'_, R> {
        RevIter::new(self.root(), high)
    }

    /// Returns the rows in the key range `low..high` whose index is greater than `since`, in key order. Skips
    /// subtrees that contain no such rows.
    pub(crate) fn changed_since(&self, low: &[u8], high: Option<&[u8]>, since: u64) -> Vec<&R> {
        let mut found = Vec::new();
        if let Some(root) = self.root() {
            root.collect_changed_since(low, high, since, &mut found);
        }
        found
    }

    /// Returns the rows whose key starts with `prefix`.
    pub(crate) fn prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a R> + 'a {
        self.range(prefix)
            .take_while(move |row| row.key().starts_with(prefix))
    }
}
