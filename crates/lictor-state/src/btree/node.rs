//! B+tree nodes: insertion, splitting, removal and merging.

use smallvec::SmallVec;
use triomphe::Arc;

use super::Row;
use super::leaf::Leaf;
use super::separator_keys::Separators;

/// Maximum number of rows in a leaf. Leaves are small because copying one increments the reference count of
/// every row, and each increment is a likely cache miss.
pub(super) const LEAF_ROWS: usize = 16;
/// Maximum number of children of an inner node.
pub(super) const FAN_OUT: usize = 16;
/// A node that is less than a quarter full is merged with a sibling if the result is at most three quarters
/// full.
const MERGE_THRESHOLD: usize = 4;
const MERGED_LEN_MAX: usize = 12;

/// A B+tree node and the highest client-visible index of any row in its subtree.
#[derive(Clone)]
pub(super) struct Child<R> {
    pub(super) max: u64,
    /// The total size of the rows in the subtree. With this total, a range deletion need not read the rows
    /// that it removes.
    pub(super) size: Size,
    pub(super) node: Node<R>,
}

#[derive(Clone)]
pub(super) enum Node<R> {
    Leaf(Arc<Leaf<R>>),
    Inner(Arc<Inner<R>>),
}

#[derive(Clone)]
pub(super) struct Inner<R> {
    /// The separator keys. There is one fewer than there are children.
    pub(super) seps: Separators,
    pub(super) children: SmallVec<[Child<R>; FAN_OUT]>,
}

/// The result of splitting a full node: the new right sibling and the lowest key that belongs in it.
pub(super) struct Split<R> {
    pub(super) sep: Box<[u8]>,
    pub(super) right: Child<R>,
}

/// The result of an insertion: the replaced row, if any, and the split, if the node was full.
pub(super) type Inserted<R> = (Option<R>, Option<Split<R>>);

impl<R: Row> Child<R> {
    pub(super) fn leaf(leaf: Leaf<R>) -> Self {
        Self::new(Node::Leaf(Arc::new(leaf)))
    }

    pub(super) fn inner(inner: Inner<R>) -> Self {
        Self::new(Node::Inner(Arc::new(inner)))
    }

    fn new(node: Node<R>) -> Self {
        Self {
            max: node.max(),
            size: node.size(),
            node,
        }
    }

    pub(super) fn insert(&mut self, row: R) -> Inserted<R> {
        let (index, size) = (row.index(), Size::of(&row));
        let (old, split) = match &mut self.node {
            Node::Leaf(leaf) => Arc::make_mut(leaf).insert(row),
            Node::Inner(inner) => Arc::make_mut(inner).insert(row),
        };
        // Update the subtree's highest client-visible index. A full recomputation is needed only after a
        // split, or when the row with the highest index is replaced by one with a lower index.
        if split.is_some() || (index < self.max && old.as_ref().is_some_and(|old| old.index() == self.max)) {
            self.max = self.node.max();
        } else {
            self.max = self.max.max(index);
        }
        self.size = match split {
            Some(_) => self.node.size(),
            None => self.size.plus(size).without(old.as_ref()),
        };
        (old, split)
    }

    /// Removes a row. The caller must have checked that the key exists.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<R> {
        let row = match &mut self.node {
            Node::Leaf(leaf) => Arc::make_mut(leaf).remove(key),
            Node::Inner(inner) => Arc::make_mut(inner).remove(key),
        };
        if self.max > 0 && row.as_ref().is_some_and(|row| row.index() == self.max) {
            self.max = self.node.max();
        }
        self.size = self.size.without(row.as_ref());
        row
    }

    /// Removes the rows in the key range `low..high`, calling `visit` for each. Returns the number of rows
    /// removed.
    pub(super) fn remove_range(
        &mut self,
        low: &[u8],
        high: Option<&[u8]>,
        visit: &mut dyn FnMut(&R),
    ) -> usize {
        let removed = match &mut self.node {
            Node::Leaf(leaf) => {
                let range = leaf.bounds(low, high);
                if range.is_empty() {
                    0
                } else {
                    Arc::make_mut(leaf).remove_rows(range, visit)
                }
            }
            Node::Inner(inner) => Arc::make_mut(inner).remove_range(low, high, visit),
        };
        if removed > 0 {
            self.max = self.node.max();
            self.size = self.node.size();
        }
        removed
    }

    /// Returns the greater of `best` and the highest client-visible index of any row in the key range
    /// `low..high`.
    pub(super) fn max_index_in(&self, low: &[u8], high: Option<&[u8]>, best: u64) -> u64 {
        if self.max <= best {
            return best;
        }
        match &self.node {
            Node::Leaf(leaf) => leaf.rows()[leaf.bounds(low, high)]
                .iter()
                .map(Row::index)
                .fold(best, u64::max),
            Node::Inner(inner) => {
                let (first, last) = inner.bounds(low, high);
                let mut best = best;
                for (at, child) in inner.children.iter().enumerate().take(last + 1).skip(first) {
                    let inside = first < at && at < last;
                    best = if inside {
                        best.max(child.max)
                    } else {
                        child.max_index_in(low, high, best)
                    };
                }
                best
            }
        }
    }

    /// Appends to `found` the rows in the key range `low..high` whose index is greater than `since`.
    pub(super) fn collect_changed_since<'a>(
        &'a self,
        low: &[u8],
        high: Option<&[u8]>,
        since: u64,
        found: &mut Vec<&'a R>,
    ) {
        if self.max <= since {
            return;
        }
        match &self.node {
            Node::Leaf(leaf) => {
                let rows = leaf.rows()[leaf.bounds(low, high)].iter();
                found.extend(rows.filter(|row| row.index() > since));
            }
            Node::Inner(inner) => {
                let (first, last) = inner.bounds(low, high);
                for child in &inner.children[first..=last] {
                    child.collect_changed_since(low, high, since, found);
                }
            }
        }
    }

    /// Returns the row with the greatest key that is less than or equal to `key`.
    pub(super) fn floor(&self, key: &[u8]) -> Option<&R> {
        match &self.node {
            Node::Leaf(leaf) => leaf.rows()[..leaf.upper_bound(key)].last(),
            // Nodes are never empty, so this visits at most two children.
            Node::Inner(inner) => inner.children[..=inner.seps.find(key)]
                .iter()
                .rev()
                .find_map(|child| child.floor(key)),
        }
    }
}

impl<R: Row> Node<R> {
    fn max(&self) -> u64 {
        match self {
            Self::Leaf(leaf) => leaf.max(),
            Self::Inner(inner) => inner.max(),
        }
    }

    pub(super) fn size(&self) -> Size {
        let zero = Size::default();
        match self {
            Self::Leaf(leaf) => leaf.rows().iter().map(Size::of).fold(zero, Size::plus),
            Self::Inner(inner) => inner
                .children
                .iter()
                .map(|child| child.size)
                .fold(zero, Size::plus),
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.rows().len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }

    fn for_each(&self, visit: &mut dyn FnMut(&R)) -> usize {
        match self {
            Self::Leaf(leaf) => {
                leaf.rows().iter().for_each(visit);
                leaf.rows().len()
            }
            Self::Inner(inner) => inner
                .children
                .iter()
                .map(|child| child.node.for_each(visit))
                .sum(),
        }
    }
}

impl<R: Row> Inner<R> {
    fn max(&self) -> u64 {
        self.children.iter().map(|child| child.max).max().unwrap_or(0)
    }

    /// Returns the positions of the first and last child that may contain keys in the range `low..high`.
    fn bounds(&self, low: &[u8], high: Option<&[u8]>) -> (usize, usize) {
        let last = high.map_or(self.children.len() - 1, |high| self.seps.find(high));
        (self.seps.find(low), last)
    }

    fn insert(&mut self, row: R) -> Inserted<R> {
        let at = self.seps.find(row.key());
        let (old, split) = self.children[at].insert(row);
        (old, split.and_then(|split| self.insert_split(at, split)))
    }

    /// Inserts the node that was split off child `at`. If this node is full, splits it too and returns that
    /// split.
    fn insert_split(&mut self, at: usize, split: Split<R>) -> Option<Split<R>> {
        if self.children.len() < FAN_OUT {
            self.insert_child(at, split);
            return None;
        }
        if at + 1 == FAN_OUT {
            let mut children = SmallVec::new();
            children.push(split.right);
            let right = Self {
                seps: Separators::pack(std::iter::empty()),
                children,
            };
            return Some(Split {
                sep: split.sep,
                right: Child::inner(right),
            });
        }
        let half = FAN_OUT / 2;
        let mut right = Self {
            seps: Separators::pack(self.seps.iter().skip(half)),
            children: self.children.drain(half..).collect(),
        };
        let sep = self.seps.get(half - 1).into();
        self.seps = Separators::pack(self.seps.iter().take(half - 1));
        if at < half {
            self.insert_child(at, split);
        } else {
            right.insert_child(at - half, split);
        }
        Some(Split {
            sep,
            right: Child::inner(right),
        })
    }

    fn insert_child(&mut self, at: usize, split: Split<R>) {
        let low = self.seps.iter().take(at);
        let high = self.seps.iter().skip(at);
        let seps = Separators::pack(low.chain(std::iter::once(&*split.sep)).chain(high));
        self.seps = seps;
        self.children.insert(at + 1, split.right);
    }

    fn remove(&mut self, key: &[u8]) -> Option<R> {
        let at = self.seps.find(key);
        let row = self.children[at].remove(key);
        self.rebalance(at);
        row
    }

    fn remove_range(&mut self, low: &[u8], high: Option<&[u8]>, visit: &mut dyn FnMut(&R)) -> usize {
        let (first, last) = self.bounds(low, high);
        let mut removed = self.children[first].remove_range(low, high, visit);
        if first == last {
            self.rebalance(first);
            return removed;
        }
        for child in &self.children[first + 1..last] {
            removed += child.node.for_each(visit);
        }
        removed += self.children[last].remove_range(low, high, visit);
        if last > first + 1 {
            self.children.drain(first + 1..last);
            self.drop_seps(first, last - first - 1);
        }
        // If the first child in the removed range is now empty, remove it before rebalancing its sibling,
        // because an empty node must never be merged.
        if self.children[first].node.len() > 0 {
            self.rebalance(first + 1);
        } else {
            self.rebalance(first);
        }
        self.rebalance(first);
        removed
    }

    /// Removes child `at` if it is empty, or merges it with a sibling if it is sparse. The sibling must not
    /// be empty.
    fn rebalance(&mut self, at: usize) {
        let len = self.children[at].node.len();
        if len == 0 {
            self.children.remove(at);
            if self.seps.len() > 0 {
                self.drop_seps(at.saturating_sub(1), 1);
            }
        } else if len < MERGE_THRESHOLD {
            let fits = |other: usize| {
                self.children
                    .get(other)
                    .is_some_and(|c| c.node.len() + len <= MERGED_LEN_MAX)
            };
            if fits(at + 1) {
                self.merge(at);
            } else if at > 0 && fits(at - 1) {
                self.merge(at - 1);
            }
        }
    }

    /// Moves the contents of child `at + 1` into child `at`. Neither may be empty, because a node without
    /// children cannot hold the separator between the two.
    fn merge(&mut self, at: usize) {
        let right = self.children.remove(at + 1);
        let left = &mut self.children[at];
        left.max = left.max.max(right.max);
        left.size = left.size.plus(right.size);
        match (&mut left.node, right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                Arc::make_mut(left).append(Arc::unwrap_or_clone(right));
            }
            (Node::Inner(left), Node::Inner(right)) => {
                let right = Arc::unwrap_or_clone(right);
                let left = Arc::make_mut(left);
                let middle = std::iter::once(self.seps.get(at));
                left.seps = Separators::pack(left.seps.iter().chain(middle).chain(right.seps.iter()));
                left.children.extend(right.children);
            }
            _ => unreachable!("sibling nodes have the same type because all leaves are at the same depth"),
        }
        self.drop_seps(at, 1);
    }

    fn drop_seps(&mut self, at: usize, count: usize) {
        let seps = Separators::pack(self.seps.iter().take(at).chain(self.seps.iter().skip(at + count)));
        self.seps = seps;
    }
}

/// The total size of some rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) memory_bytes: u64,
    pub(super) large_value_bytes: u64,
}

impl Size {
    fn of(row: &impl Row) -> Self {
        Self {
            memory_bytes: row.size_bytes(),
            large_value_bytes: row.large_value_bytes(),
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes + other.memory_bytes,
            large_value_bytes: self.large_value_bytes + other.large_value_bytes,
        }
    }

    fn without(self, row: Option<&impl Row>) -> Self {
        let removed = row.map(Self::of).unwrap_or_default();
        Self {
            memory_bytes: self.memory_bytes - removed.memory_bytes,
            large_value_bytes: self.large_value_bytes - removed.large_value_bytes,
        }
    }
}
