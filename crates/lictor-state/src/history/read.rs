//! Reads of the history of one retention rule.

use super::{HistoryRow, RetentionRule};
use crate::composite_key::Key;
use crate::{KeyMask, KvRow, State, prefix_end};

type Rows<'a> = Box<dyn Iterator<Item = &'a KvRow> + Send + 'a>;

/// The result of one change to a key.
#[derive(Debug, Clone, Copy)]
pub enum KvVersion<'a> {
    /// The key was created or updated.
    Written(&'a KvRow),
    /// The key was deleted.
    Deleted {
        /// The deleted key.
        key: &'a [u8],
        /// The index of the deletion.
        index: u64,
    },
}

impl KvVersion<'_> {
    /// Returns the index of the change.
    pub fn index(self) -> u64 {
        match self {
            Self::Written(row) => row.modify_index(),
            Self::Deleted { index, .. } => index,
        }
    }
}

/// The history of one retention rule. Every key and prefix that is passed to a method must be covered by the rule,
/// and every index must be at least its floor.
#[derive(Debug, Clone, Copy)]
pub struct KvHistory<'a> {
    state: &'a State,
    rule: &'a RetentionRule,
}

/// One change to a key, from [`KvHistory::changes_after`].
#[derive(Debug, Clone, Copy)]
pub struct HistoryChange<'a> {
    /// The key that changed.
    pub key: &'a [u8],
    /// The index of the change.
    pub index: u64,
}

impl State {
    /// Returns the history of the retention rule that covers a key or a whole prefix, if there is one.
    pub fn kv_history(&self, key: &[u8]) -> Option<KvHistory<'_>> {
        let rule = self.history.rule_for(key)?;
        Some(KvHistory { state: self, rule })
    }
}

impl<'a> KvHistory<'a> {
    /// Returns the retention rule.
    pub fn rule(self) -> &'a RetentionRule {
        self.rule
    }

    /// Returns the index of the last change under the rule, or the floor if that is higher.
    pub fn newest_index(self) -> u64 {
        let newest = self.state.history.newest_change(self.rule, u64::MAX);
        newest.unwrap_or(self.rule.floor())
    }

    /// Returns the row that `key` had right after the entry with this index.
    pub fn get_at(self, key: &[u8], index: u64) -> Option<&'a KvRow> {
        let later = Key::exact(key).and_bytes(&index.saturating_add(1).to_be_bytes());
        match self.state.history.by_key.range(&later).next() {
            Some(row) if row.0.kv_key() == key => row.0.before(),
            _ => self.state.kv_get(key),
        }
    }

    /// Returns the retained versions of `key` whose index is below `before`, newest first. They include the current
    /// row, and the row that the key had at the floor.
    pub fn versions(self, key: &'a [u8], before: u64) -> impl Iterator<Item = KvVersion<'a>> + Send {
        let first = self.get_at(key, self.rule.floor());
        let first = first.filter(|row| row.modify_index() < before);
        let changed = self
            .rows_before(key, before)
            .map(move |row| self.version(key, row.index()));
        changed.chain(first.map(KvVersion::Written))
    }

    /// Returns all changes under the rule after index `since`, ordered by index and then by key.
    pub fn changes_after(self, since: u64) -> impl Iterator<Item = HistoryChange<'a>> + Send {
        let rows = self
            .state
            .history
            .rows_from(self.rule.row.id, since.saturating_add(1));
        rows.map(|row| HistoryChange {
            key: row.kv_key(),
            index: row.index(),
        })
    }

    /// Returns whether a key under `prefix` that `mask` hides has changed after index `since`.
    pub fn has_hidden_changes(self, prefix: &[u8], since: u64, mask: KeyMask<'_>) -> bool {
        let end = prefix_end(prefix);
        mask.ranges(prefix, true).any(|(low, high)| {
            let high = high.or(end.as_deref()).map(Key::exact);
            self.state
                .history
                .by_key
                .max_index_in(&Key::exact(low), high.as_deref())
                > since
        })
    }

    /// Returns the result of the change to `key` at `index`.
    pub fn version(self, key: &'a [u8], index: u64) -> KvVersion<'a> {
        let row = self.get_at(key, index);
        row.map_or(KvVersion::Deleted { key, index }, KvVersion::Written)
    }

    /// Returns the index of the last change to `key`, or `None` if it has not changed since the floor.
    pub fn last_change_index(self, key: &[u8]) -> Option<u64> {
        self.rows_before(key, u64::MAX).next().map(HistoryRow::index)
    }

    /// Returns the rows that the keys in `scan` had right after the entry with this index.
    pub fn list_at(self, scan: KeyScan<'a, '_>, index: u64) -> Rows<'a> {
        Box::new(
            self.keys(scan, true)
                .filter_map(move |key| self.get_at(key, index)),
        )
    }

    /// Returns the last row of each key in `scan` that has been deleted since the floor and does not exist now.
    pub fn list_deleted(self, scan: KeyScan<'a, '_>) -> Rows<'a> {
        let missing = self
            .keys(scan, false)
            .filter(move |key| self.state.kv_get(key).is_none());
        Box::new(missing.filter_map(move |key| self.rows_before(key, u64::MAX).next()?.before()))
    }

    /// Returns the rows of `key` above the floor and below index `before`, newest first.
    fn rows_before<'k>(
        self,
        key: &'k [u8],
        before: u64,
    ) -> impl Iterator<Item = &'a HistoryRow> + Send + use<'a, 'k> {
        let (end, floor) = (
            Key::exact(key).and_bytes(&before.to_be_bytes()),
            self.rule.floor(),
        );
        let rows = self.state.history.by_key.iter_rev(Some(&end)).map(|row| &row.0);
        rows.take_while(move |row| row.kv_key() == key && row.index() > floor)
    }

    /// Returns each key in `scan` that has a history row or, if `with_current` is set, exists now.
    fn keys(
        self,
        scan: KeyScan<'a, '_>,
        with_current: bool,
    ) -> impl Iterator<Item = &'a [u8]> + Send + use<'a> {
        let (is_reverse, bound) = (scan.is_reverse, scan.bound.map(<[u8]>::to_vec));
        let end = prefix_end(scan.prefix);
        let mut ranges = scan.mask.ranges(scan.prefix, false);
        let ranges = std::iter::from_fn(move || {
            if is_reverse {
                ranges.next_back()
            } else {
                ranges.next()
            }
        });
        ranges.flat_map(move |(low, high)| {
            let (bound, high) = (bound.as_deref(), high.or(end.as_deref()));
            let (low, high) = match bound {
                Some(bound) if is_reverse => (low, Some(high.map_or(bound, |high| high.min(bound)))),
                Some(bound) => (low.max(bound), high),
                None => (low, high),
            };
            let (mut low, mut high) = (low.to_vec(), high.map(<[u8]>::to_vec));
            std::iter::from_fn(move || {
                let key = if is_reverse {
                    self.last_key_before(high.as_deref(), with_current)
                } else {
                    self.first_key_from(&low, with_current)
                };
                let key =
                    key.filter(|key| **key >= *low && high.as_deref().is_none_or(|high| *key < high))?;
                if is_reverse {
                    high = Some(key.to_vec());
                } else {
                    low = [key, b"\0"].concat();
                }
                Some(key)
            })
        })
    }

    fn first_key_from(self, low: &[u8], with_current: bool) -> Option<&'a [u8]> {
        let changed = self.state.history.by_key.range(&Key::exact(low)).next();
        let current = with_current
            .then(|| self.state.kv.rows.range(low).next())
            .flatten();
        changed
            .map(|row| row.0.kv_key())
            .into_iter()
            .chain(current.map(KvRow::key))
            .min()
    }

    fn last_key_before(self, high: Option<&[u8]>, with_current: bool) -> Option<&'a [u8]> {
        let changed = self
            .state
            .history
            .by_key
            .iter_rev(high.map(Key::exact).as_deref())
            .next();
        let current = with_current
            .then(|| self.state.kv.rows.iter_rev(high).next())
            .flatten();
        changed.map(|row| row.0.kv_key()).max(current.map(KvRow::key))
    }
}

/// Selects keys and their order.
#[derive(Debug, Clone, Copy)]
pub struct KeyScan<'a, 'b> {
    /// The prefix of all keys.
    pub prefix: &'a [u8],
    /// The keys to skip.
    pub mask: KeyMask<'a>,
    /// Whether the order is descending.
    pub is_reverse: bool,
    /// An ascending scan starts at this key, and a descending one just before it.
    pub bound: Option<&'b [u8]>,
}
