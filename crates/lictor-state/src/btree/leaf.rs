//! B+tree leaves. A leaf holds sorted rows, and one hash byte per key to speed up lookups.

use std::hash::Hasher as _;
use std::ops::Range;

use smallvec::SmallVec;

use super::Row;
use super::node::{Child, Inserted, LEAF_ROWS, Split};
use super::separator_keys::shortest_separator;

#[derive(Clone)]
pub(super) struct Leaf<R> {
    /// A one-byte hash of each row's key, which lookups compare before the full key. Positions past the last
    /// row are unused.
    hashes: [u8; LEAF_ROWS],
    rows: SmallVec<[R; LEAF_ROWS]>,
}

/// Returns the hash byte of a key. The hash need not resist collisions: at worst, a lookup compares all rows
/// of one leaf.
fn hash(key: &[u8]) -> u8 {
    let mut hasher = rustc_hash::FxHasher::default();
    hasher.write(key);
    hasher.finish().to_le_bytes()[0]
}

impl<R: Row> Leaf<R> {
    pub(super) fn new(rows: SmallVec<[R; LEAF_ROWS]>) -> Self {
        let hashes = std::array::from_fn(|at| rows.get(at).map_or(0, |row| hash(row.key())));
        Self { hashes, rows }
    }

    pub(super) fn rows(&self) -> &[R] {
        &self.rows
    }

    pub(super) fn max(&self) -> u64 {
        self.rows.iter().map(Row::index).max().unwrap_or(0)
    }

    /// Returns the row with the given key. Because hash bytes are compared first, this usually dereferences
    /// only one row.
    pub(super) fn get(&self, key: &[u8]) -> Option<&R> {
        self.find(key).map(|at| &self.rows[at])
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        let wanted = hash(key);
        let mut rows = self.hashes.iter().zip(&self.rows);
        rows.position(|(hash, row)| *hash == wanted && row.key() == key)
    }

    /// Returns the number of rows whose key sorts before `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        // Fast path: an iterator passes the empty key whenever it moves to the next leaf.
        if key.is_empty() {
            return 0;
        }
        self.rows.partition_point(|row| row.key() < key)
    }

    /// Returns the number of rows whose key is less than or equal to `key`.
    pub(super) fn upper_bound(&self, key: &[u8]) -> usize {
        self.rows.partition_point(|row| row.key() <= key)
    }

    /// Returns the positions of the rows in the key range `low..high`.
    pub(super) fn bounds(&self, low: &[u8], high: Option<&[u8]>) -> Range<usize> {
        self.lower_bound(low)..high.map_or(self.rows.len(), |high| self.lower_bound(high))
    }

    pub(super) fn insert(&mut self, row: R) -> Inserted<R> {
        if let Some(at) = self.find(row.key()) {
            return (Some(std::mem::replace(&mut self.rows[at], row)), None);
        }
        let at = self.lower_bound(row.key());
        if self.rows.len() < LEAF_ROWS {
            self.insert_at(at, row);
            return (None, None);
        }
        // Keys are often inserted in order. When appending, leave the left leaf full instead of permanently
        // half empty.
        let split_at = if at == LEAF_ROWS { at } else { LEAF_ROWS / 2 };
        let mut right = Self::new(self.rows.drain(split_at..).collect());
        match at.checked_sub(split_at) {
            Some(at) => right.insert_at(at, row),
            None => self.insert_at(at, row),
        }
        let sep = shortest_separator(self.rows[self.rows.len() - 1].key(), right.rows[0].key());
        let right = Child::leaf(right);
        (None, Some(Split { sep, right }))
    }

    fn insert_at(&mut self, at: usize, row: R) {
        self.hashes.copy_within(at..LEAF_ROWS - 1, at + 1);
        self.hashes[at] = hash(row.key());
        self.rows.insert(at, row);
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<R> {
        let at = self.find(key)?;
        self.hashes.copy_within(at + 1.., at);
        Some(self.rows.remove(at))
    }

    pub(super) fn remove_rows(&mut self, range: Range<usize>, on_remove: &mut dyn FnMut(&R)) -> usize {
        self.hashes.copy_within(range.end.., range.start);
        self.rows.drain(range).map(|row| on_remove(&row)).count()
    }

    pub(super) fn append(&mut self, other: Self) {
        for row in other.rows {
            self.insert_at(self.rows.len(), row);
        }
    }

    #[cfg(test)]
    pub(super) fn check(&self) {
        assert!(!self.rows.is_empty() && self.rows.len() <= LEAF_ROWS && !self.rows.spilled());
        assert!(
            self.rows
                .iter()
                .zip(self.hashes)
                .all(|(row, known)| hash(row.key()) == known)
        );
    }
}

// With its reference count, a leaf fills the allocator's 160-byte size class, which is 10 bytes per key.
const _: () = assert!(size_of::<usize>() + size_of::<Leaf<crate::KvRow>>() <= 160);
