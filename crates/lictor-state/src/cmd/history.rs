//! Commands on retention rules, and the recording and trimming of [history](crate::history).
//!
//! A command collects the rows that it replaces, and records them when it finishes. A transaction that is rolled
//! back therefore records nothing, and a key that changes several times has one version.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::limits::{HISTORY_DELETED_KEYS_MAX, HISTORY_ROW_BYTES};
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{self, HistoryAge, KvRetentionRow, KvVerb};
use lictor_proto::{Command, go_compat};

use super::Apply;
use crate::btree::{Row as _, Tree};
use crate::command_cost::cleanup_rows_for;
use crate::history::{AGE_STEPS, ByKey, counted_bytes, deleted_prefixes};
use crate::row_codec::Stored as _;
use crate::{ApplyError, HistoryRow, KvRow, RetentionRule, State, Table, TableRow};

/// The changes to the history that take effect when the command finishes.
#[derive(Default)]
pub(super) struct PendingHistory {
    rows: Vec<HistoryRow>,
    /// The prefix of each recursive delete, and the KV table before it. Its rows are built only if the command succeeds.
    trees: Vec<(Vec<u8>, Tree<KvRow>)>,
    /// The prefixes of the rules to purge, because a recursive delete does not fit in their history.
    purged: Vec<Bytes>,
    /// The keys whose TTL the command has removed or replaced.
    pub(super) cleared_ttls: BTreeSet<Bytes>,
}

impl Apply<'_> {
    pub(super) fn retention_set(&mut self, set: &v1::KvRetentionSet) -> Result<bool, ApplyError> {
        let history = &self.state.history;
        history
            .check_rule(&set.prefix, set.max_age_ms, set.max_bytes)
            .map_err(|error| ApplyError::Other(error.to_string()))?;
        let mut rule = history
            .rules
            .get(&set.prefix)
            .cloned()
            .unwrap_or_else(|| RetentionRule {
                row: Arc::new(KvRetentionRow {
                    prefix: Bytes::copy_from_slice(&set.prefix),
                    floor: self.index,
                    id: history.unused_id(),
                    ..KvRetentionRow::default()
                }),
                bytes: 0,
            });
        let row = Arc::make_mut(&mut rule.row);
        (row.max_age_ms, row.max_bytes) = (set.max_age_ms, set.max_bytes);
        self.put_rule(rule);
        self.state.history.update_needs_cleanup();
        Ok(true)
    }

    pub(super) fn retention_delete(&mut self, prefix: &Bytes) -> bool {
        if self.state.history.rules.remove(prefix).is_some() {
            self.record_delete(Table::KvRetention, prefix.clone());
            self.state.history.update_needs_cleanup();
        }
        true
    }

    /// Raises the floor of a rule to this command's index. Returns `false` if the rule does not exist.
    pub(super) fn purge_history(&mut self, prefix: &[u8]) -> bool {
        let history = &self.state.history;
        let Some(rule) = history.rules.get(prefix) else {
            return false;
        };
        self.put_rule(rule.restarted(history.unused_id(), self.index));
        self.state.history.update_needs_cleanup();
        true
    }

    /// Adds the elapsed time to the ages of all changes, and raises the floors past those that have expired.
    pub(super) fn history_tick(&mut self, tick: v1::KvHistoryTick) -> bool {
        for rule in self.state.history.rules.clone().iter() {
            let Some(newest) = self.state.history.newest_change(rule, tick.applied_index) else {
                continue;
            };
            let mut row = (*rule.row).clone();
            for age in &mut row.ages {
                age.age_ms = age.age_ms.saturating_add(tick.elapsed_ms);
                if age.age_ms >= row.max_age_ms {
                    row.floor = row.floor.max(age.index);
                }
            }
            row.ages.retain(|age| age.index > row.floor);
            let is_next_step =
                |last: &HistoryAge| newest > last.index && last.age_ms >= row.max_age_ms / AGE_STEPS;
            if newest > row.floor && row.ages.last().is_none_or(is_next_step) {
                row.ages.push(HistoryAge {
                    index: newest,
                    age_ms: 0,
                });
            }
            self.put_rule(RetentionRule {
                row: Arc::new(row),
                bytes: rule.bytes,
            });
        }
        self.state.history.update_needs_cleanup();
        true
    }

    /// Checks that the keys that `command` deletes recursively fit in the history of their rules, which bounds the
    /// work of recording them. With `no_history`, the rules in which they do not fit are purged instead.
    pub(super) fn check_history_limit(&mut self, command: &Command) -> Result<(), ApplyError> {
        if self.state.history.rules.is_empty() {
            return Ok(());
        }
        let prefixes = deleted_prefixes(command);
        let (ops, no_history) = match command {
            Command::KvDeleteTree(delete) => (&[][..], delete.no_history),
            Command::Txn(txn) => (&txn.ops[..], txn.no_history),
            _ => return Ok(()),
        };
        let (state, mut keys) = (&*self.state, 0);
        // The prefixes are disjoint and ordered, so those that overlap the same rule are adjacent.
        let mut used: Option<(&[u8], u64)> = None;
        for prefix in prefixes.iter().copied() {
            for rule in state.history.overlapping(prefix) {
                let so_far = used.filter(|(of, _)| *of == rule.prefix());
                let mut bytes = so_far.map_or_else(
                    || other_writes_bytes(state, ops, rule, &prefixes),
                    |(_, bytes)| bytes,
                );
                let fits = state.kv.rows.prefix(prefix.max(rule.prefix())).all(|row| {
                    (bytes, keys) = (bytes + counted_bytes(row), keys + 1);
                    bytes <= rule.max_bytes() && keys <= HISTORY_DELETED_KEYS_MAX
                });
                used = Some((rule.prefix(), bytes));
                if fits || self.history.purged.last() == Some(&rule.row.prefix) {
                    continue;
                }
                if !no_history {
                    return Err(ApplyError::HistoryLimit(format!(
                        "the deleted keys exceed the MaxBytes ({}) of the retention rule for {}, or number more than \
                         {HISTORY_DELETED_KEYS_MAX}; delete fewer keys, raise MaxBytes, or add ?nohistory to discard \
                         the history of that rule",
                        rule.max_bytes(),
                        go_compat::quote(rule.prefix())
                    )));
                }
                self.history.purged.push(rule.row.prefix.clone());
            }
        }
        Ok(())
    }

    /// Notes that this command changes `key`, whose row is `before`.
    pub(super) fn note_change(&mut self, key: &[u8], before: Option<&KvRow>) {
        if let Some(rule) = self.state.history.rule_for(key) {
            self.history.note(rule, self.index, key, before);
        }
    }

    /// Notes that this command deletes all keys under `prefix`.
    pub(super) fn note_tree_deletion(&mut self, prefix: &[u8]) {
        if self.state.history.overlapping(prefix).next().is_some() {
            self.history
                .trees
                .push((prefix.to_vec(), self.state.kv.rows.clone()));
        }
    }

    /// Converts the noted recursive deletes to rows.
    fn expand_tree_deletions(&mut self) {
        let later = std::mem::take(&mut self.history.rows);
        for (prefix, before) in std::mem::take(&mut self.history.trees) {
            for rule in self.state.history.overlapping(&prefix) {
                if !self.history.purged.contains(&rule.row.prefix) {
                    // One of the two prefixes starts with the other, so the greater one is the longer one.
                    for row in before.prefix(prefix.as_slice().max(rule.prefix())) {
                        self.history.note(rule, self.index, row.key(), Some(row));
                    }
                }
            }
        }
        // The deletion of a row that this command has not written is the first change to its key.
        self.history.rows.extend(later);
    }

    /// Records the noted changes, and trims the rules that then exceed their size limit.
    pub(super) fn finish_history(&mut self) {
        if !self.history.trees.is_empty() {
            self.expand_tree_deletions();
        }
        if self.history.rows.is_empty() && self.history.purged.is_empty() {
            return;
        }
        let PendingHistory {
            mut rows,
            purged,
            cleared_ttls,
            ..
        } = std::mem::take(&mut self.history);
        for prefix in purged {
            self.purge_history(&prefix);
        }
        // The sort is stable, so the row that remains for each key is from its first change.
        rows.sort_by(|a, b| a.key().cmp(b.key()));
        rows.dedup_by(|next, kept| next.key() == kept.key());
        // A key that was created and deleted again has not changed.
        rows.retain(|row| row.before().is_some() || self.state.kv_get(row.kv_key()).is_some());
        for row in &mut rows {
            let key = row.kv_key();
            // The release of an invalidated session's lock replaces a row, but keeps its TTL.
            let kept = self.state.kv.ttls.get(key);
            let had_ttl = cleared_ttls.contains(key) || kept.is_some_and(|ttl| ttl.set_index < self.index);
            if let Some(before) = row.before().filter(|_| had_ttl) {
                *row = HistoryRow::new(
                    row.rule_id(),
                    row.index(),
                    key,
                    Some(&before.clone().marked_if(true)),
                );
            }
        }
        // A command may always remove as many rows as it adds, so trimming keeps up with any rate of writes.
        self.cleanup_budget += rows.len();
        for rows in rows.chunk_by(|a, b| a.rule_id() == b.rule_id()) {
            let rule = self.state.history.rule_for(rows[0].kv_key());
            // The ID differs if this command has purged the rule.
            let Some(mut rule) = rule.filter(|rule| rule.row.id == rows[0].rule_id()).cloned() else {
                continue;
            };
            for row in rows {
                rule.bytes += row.counted_bytes();
                self.state.history.rows.insert(row.clone());
                self.state.history.by_key.insert(ByKey(row.clone()));
                self.record_put(TableRow::KvHistory(row.clone()));
            }
            if rule.bytes > rule.max_bytes() {
                self.trim(rule);
            } else {
                self.state.history.rules.insert(rule);
            }
        }
    }

    /// Removes the rows that no rule keeps, as far as the budget allows.
    pub(super) fn clean_up_history(&mut self) {
        for rule in self.state.history.rules.clone().iter() {
            if self.state.history.needs_trim(rule) {
                self.trim(rule.clone());
            }
        }
        while self.cleanup_budget > 0
            && let Some(id) = self.state.history.first_orphaned_id()
        {
            while self.remove_oldest(id, |_| true).is_some() {}
        }
        self.state.history.update_needs_cleanup();
    }

    /// Removes the rows at or below the floor of `rule`, and raises the floor until the rule is within its size
    /// limit. Leaves the work that exceeds the budget to a `Cleanup` command.
    fn trim(&mut self, mut rule: RetentionRule) {
        let (max_bytes, mut floor) = (rule.max_bytes(), rule.floor());
        let headroom = if rule.bytes > max_bytes {
            rule.headroom_bytes()
        } else {
            0
        };
        // The headroom is not worth losing the latest change, which may be a large recursive delete.
        let newest = self.state.history.newest_change(&rule, u64::MAX).unwrap_or(0);
        while let Some(row) = self.remove_oldest(rule.row.id, |index| {
            index <= floor || rule.bytes + if index < newest { headroom } else { 0 } > max_bytes
        }) {
            rule.bytes = rule.bytes.saturating_sub(row.counted_bytes());
            floor = floor.max(row.index());
        }
        self.state.history.needs_cleanup |= self.cleanup_budget == 0;
        if floor == rule.floor() {
            self.state.history.rules.insert(rule);
        } else {
            let row = Arc::make_mut(&mut rule.row);
            row.floor = floor;
            row.ages.retain(|age| age.index > floor);
            self.put_rule(rule);
        }
    }

    /// Removes and returns the oldest row with a rule ID, if `is_due` accepts its index and the budget allows it.
    fn remove_oldest(&mut self, id: u64, is_due: impl FnOnce(u64) -> bool) -> Option<HistoryRow> {
        let history = &mut self.state.history;
        let oldest = history.rows_from(id, 0).next();
        let row = oldest
            .filter(|row| self.cleanup_budget > 0 && is_due(row.index()))?
            .clone();
        history.rows.remove(row.key());
        history.by_key.remove(row.key_and_index());
        self.spend_cleanup_budget(cleanup_rows_for(row.key().len()));
        self.record_delete(Table::KvHistory, row.key_bytes());
        Some(row)
    }

    fn put_rule(&mut self, rule: RetentionRule) {
        self.state.history.rules.insert(rule.clone());
        self.record_put(TableRow::KvRetention(rule));
    }
}

impl PendingHistory {
    fn note(&mut self, rule: &RetentionRule, index: u64, key: &[u8], before: Option<&KvRow>) {
        // A row that this command wrote itself was never visible.
        if before.is_none_or(|row| row.modify_index() != index) {
            self.rows.push(HistoryRow::new(rule.row.id, index, key, before));
        }
    }
}

/// Returns an upper bound on the bytes that the single-key writes in `ops` add to the history of `rule`, beyond
/// those of the keys under the `deleted` prefixes.
fn other_writes_bytes(state: &State, ops: &[v1::TxnOp], rule: &RetentionRule, deleted: &[&[u8]]) -> u64 {
    use KvVerb::{Cas, Delete, DeleteCas, Lock, Set, Unlock};
    let keys = ops.iter().filter_map(|op| match &op.op {
        Some(Op::Kv(op)) if matches!(op.verb(), Set | Cas | Lock | Unlock | Delete | DeleteCas) => {
            Some(&op.key)
        }
        _ => None,
    });
    let sizes = keys
        .filter(|key| key.starts_with(rule.prefix()))
        .map(|key| match state.kv_get(key) {
            Some(_) if deleted.iter().any(|prefix| key.starts_with(prefix)) => 0,
            Some(row) => counted_bytes(row),
            None => HISTORY_ROW_BYTES + key.len() as u64,
        });
    sizes.sum()
}
