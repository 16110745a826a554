//! Deletion marks, which summarize the tombstones that have been reaped.
//!
//! A mark states that keys in a range may have been deleted, at or before its index. Marks keep the index of a
//! prefix from decreasing, and show whether a client has missed a deletion. The table stores only boundaries:
//! each row gives the index from its key up to the key of the next row, and 0 means that nothing was deleted.
//!
//! ```text
//! keys      app/a   app/b   app/c        jobs/1 ... jobs/999        other
//!           (live)          (live)
//! marks  0 ─────────┤ 17 ├──── 0 ───────┤        40        ├── 0 ──┤ 52 ├── 0
//! ```
//!
//! A mark may be wider than its tombstone, which merges it with older marks and bounds the table. A wider mark
//! never reaches a prefix that has a live key, unless the tombstone itself is under that prefix. It can
//! therefore affect only those unrelated watchers whose key or prefix does not exist.
//!
//! The constants are part of the apply logic, so all servers must use the same values.

use crate::btree::{Tree, prefix_end};
use crate::composite_key::TombstoneKind;
use crate::kv_and_catalog_tables::KvTables;
use crate::row::{IndexedKey, KvRow};

/// The number of boundaries above which every new mark is as wide as the live keys allow.
const NARROW_BOUNDARIES_MAX: usize = 4096;
/// The number of boundaries on one side of a key at which a prefix without live keys gets a single mark.
const CROWDED_BOUNDARIES: usize = 32;
/// The number of bytes of a key that its mark keeps, unless more are needed to tell it from a live key.
const MARK_KEY_MAX_BYTES: usize = 256;

/// The keys from `low` up to, but not including, `high`. Without `high`, the range has no end.
#[derive(Debug)]
pub(crate) struct KeyRange {
    pub(crate) low: Vec<u8>,
    pub(crate) high: Option<Vec<u8>>,
}

impl KeyRange {
    fn key(key: &[u8]) -> Self {
        Self {
            low: key.to_vec(),
            high: Some([key, b"\0"].concat()),
        }
    }

    fn prefix(prefix: &[u8]) -> Self {
        Self {
            low: prefix.to_vec(),
            high: prefix_end(prefix),
        }
    }
}

impl KvTables {
    /// Returns the index of the mark that covers `key`, or 0.
    pub(crate) fn mark_at(&self, key: &[u8]) -> u64 {
        self.marks.floor(key).map_or(0, IndexedKey::index)
    }

    /// Returns the highest index of any mark that overlaps `prefix`, or 0.
    pub(crate) fn mark_under(&self, prefix: &[u8]) -> u64 {
        self.mark_at(prefix).max(self.marks.max_index_under(prefix))
    }

    /// Returns the range of the mark that replaces a tombstone. The range includes all keys of the tombstone.
    pub(crate) fn mark_range(&self, kind: TombstoneKind, key: &[u8]) -> KeyRange {
        let before = self.rows.iter_rev(Some(key)).next().map(KvRow::key);
        let after = self.rows.range(key).next().map(KvRow::key);
        // The longest prefix of `key` that has a live key. Longer prefixes have none.
        let live_len = longest_shared(key, [before, after]);
        if live_len == key.len() && (matches!(kind, TombstoneKind::Prefix) || after == Some(key)) {
            // Keys have been written again since the deletion, so the range cannot grow.
            return exact_range(kind, key);
        }
        if self.marks.len() > NARROW_BOUNDARIES_MAX {
            return widest_range(&key[..live_len], before, after);
        }
        let crowded_len = crowded_prefix_len(&self.marks, key);
        let len_max = MARK_KEY_MAX_BYTES.max(live_len + 1);
        if crowded_len > live_len {
            KeyRange::prefix(&key[..crowded_len.min(len_max)])
        } else if key.len() > len_max {
            KeyRange::prefix(&key[..len_max])
        } else {
            exact_range(kind, key)
        }
    }
}

fn exact_range(kind: TombstoneKind, key: &[u8]) -> KeyRange {
    match kind {
        TombstoneKind::Key => KeyRange::key(key),
        TombstoneKind::Prefix => KeyRange::prefix(key),
    }
}

/// Returns the keys between the adjacent live keys `before` and `after` whose longest prefix with a live key is
/// `live_prefix`.
fn widest_range(live_prefix: &[u8], before: Option<&[u8]>, after: Option<&[u8]>) -> KeyRange {
    let mut range = KeyRange::prefix(live_prefix);
    if let Some(before) = before.filter(|key| key.starts_with(live_prefix)) {
        let branch_end = before.get(..=live_prefix.len()).and_then(prefix_end);
        range.low = branch_end.unwrap_or_else(|| [before, b"\0"].concat());
    }
    if let Some(after) = after.filter(|key| key.starts_with(live_prefix)) {
        range.high = Some(after.get(..=live_prefix.len()).unwrap_or(after).to_vec());
    }
    range
}

/// Returns the length of the longest prefix of `key` that has [`CROWDED_BOUNDARIES`] on one side of `key`.
fn crowded_prefix_len(marks: &Tree<IndexedKey>, key: &[u8]) -> usize {
    let before = marks.iter_rev(Some(key)).nth(CROWDED_BOUNDARIES - 1);
    let after = marks.range(key).nth(CROWDED_BOUNDARIES - 1);
    longest_shared(key, [before, after].map(|row| row.map(IndexedKey::key)))
}

/// Returns the length of the longest prefix that `key` shares with one of `others`.
fn longest_shared(key: &[u8], others: [Option<&[u8]>; 2]) -> usize {
    let shared = |other: &[u8]| key.iter().zip(other).take_while(|(a, b)| a == b).count();
    others.into_iter().flatten().map(shared).max().unwrap_or(0)
}
