//! Reaps tombstones, and replaces them with [deletion marks](crate::deletion_marks).

use bytes::Bytes;

use super::Apply;
use crate::btree::prefix_end;
use crate::command_cost::cleanup_rows_for;
use crate::composite_key::{Key, TombstoneKind, split_reap_key};
use crate::deletion_marks::KeyRange;
use crate::row::IndexedKey;
use crate::{Table, TableRow};

impl Apply<'_> {
    /// Reaps all key and prefix tombstones up to and including index `up_to`, oldest first, and records their
    /// highest index as the tombstone horizon. Tombstones beyond the budget of this command stay in effect until
    /// a `Cleanup` command removes them.
    pub(super) fn reap_tombstones(&mut self, up_to: u64) {
        let after_due = Key::index(up_to.saturating_add(1));
        let newest = self.state.kv.reap_index.floor(&after_due);
        let horizon = newest.map_or(0, IndexedKey::index);
        self.state.indexes.tombstone_horizon = self.state.indexes.tombstone_horizon.max(horizon);
        while self.cleanup_budget > 0 {
            let oldest = self.state.kv.reap_index.iter().next();
            let Some(row) = oldest.filter(|row| row.index() <= up_to).cloned() else {
                return;
            };
            let (kind, key) = split_reap_key(row.key());
            let range = self.state.kv.mark_range(kind, key);
            if !self.set_mark(&range, row.index()) {
                return;
            }
            self.spend_cleanup_budget(cleanup_rows_for(row.key().len()));
            let kv = &mut self.state.kv;
            kv.reap_index.remove(row.key());
            let (tombstones, table) = match kind {
                TombstoneKind::Key => (&mut kv.tombstones, Table::KvTomb),
                TombstoneKind::Prefix => (&mut kv.prefix_tombstones, Table::KvTree),
            };
            tombstones.remove(key);
            self.record_delete(table, Bytes::copy_from_slice(key));
        }
    }

    /// Removes the marks under a prefix that is being deleted recursively. That deletion covers them.
    pub(super) fn drop_marks_under(&mut self, prefix: &Bytes) {
        if self.state.kv.mark_under(prefix) == 0 {
            return;
        }
        let end = prefix_end(prefix).map(|end| (self.state.kv.mark_at(&end), end));
        if self.state.kv.marks.remove_prefix(prefix, |_| {}) > 0 {
            self.record_delete_prefix(Table::KvMark, prefix);
        }
        self.set_boundary(prefix, 0);
        if let Some((index, end)) = end {
            self.set_boundary(&end, index);
        }
    }

    /// Replaces all marks in `range` with one at `index`. No mark is newer, because tombstones are reaped in
    /// index order. Returns `false` if the budget sufficed only for the start of the range.
    fn set_mark(&mut self, range: &KeyRange, index: u64) -> bool {
        let high = range.high.as_deref();
        let end = high.map(|high| (high, self.state.kv.mark_at(high)));
        let is_complete = loop {
            let next = self
                .state
                .kv
                .marks
                .range(&range.low)
                .find(|row| row.key() != range.low);
            let inside = next.filter(|row| high.is_none_or(|high| row.key() < high));
            match inside.cloned() {
                None => break true,
                Some(_) if self.cleanup_budget == 0 => break false,
                Some(row) => self.remove_boundary(row.key()),
            }
        };
        self.set_boundary(&range.low, index);
        if let Some((high, index)) = end.filter(|_| is_complete) {
            self.set_boundary(high, index);
        }
        is_complete
    }

    /// Makes `index` apply from `key` up to the next boundary. Stores no boundary between equal indexes.
    fn set_boundary(&mut self, key: &[u8], index: u64) {
        let marks = &self.state.kv.marks;
        if marks.iter_rev(Some(key)).next().map_or(0, IndexedKey::index) == index {
            self.remove_boundary(key);
        } else if marks.get(key).is_none_or(|row| row.index() != index) {
            let row = IndexedKey::new(key, index);
            self.state.kv.marks.insert(row.clone());
            self.record_put(TableRow::KvMark(row));
            self.spend_cleanup_budget(cleanup_rows_for(key.len()));
        }
    }

    fn remove_boundary(&mut self, key: &[u8]) {
        if self.state.kv.marks.remove(key).is_some() {
            self.record_delete(Table::KvMark, Bytes::copy_from_slice(key));
            self.spend_cleanup_budget(cleanup_rows_for(key.len()));
        }
    }
}
