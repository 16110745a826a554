//! The history of keys: retention rules, and the rows that changes have replaced.
//!
//! Each change to a key under a rule adds one [`HistoryRow`], which holds the key as it was *before* the change. The
//! key as it was at index N is therefore in its first history row after N or, if there is none, in the KV table.
//!
//! ```text
//! index           10          14           19         23
//! change        set "a"     set "b"      delete     set "c"
//! history row   (missing)     "a"          "b"      (missing)       KV table: "c"
//! ```
//!
//! A rule has every row above its floor. Reads ignore the rows at or below it, so raising the floor takes effect at
//! once, and the rows can be removed later in bounded steps. A new rule starts with the current index as its floor,
//! which also hides any rows that an earlier rule has left behind.

mod read;
mod row;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_proto::limits::{
    RETENTION_AGE_MS, RETENTION_BYTES, RETENTION_PREFIX_MAX_BYTES, RETENTION_RULES_MAX,
};
use lictor_proto::v1::{KvHistoryTick, KvRetentionRow, KvVerb, txn_op};
use lictor_proto::{Command, go_compat};

pub use read::{HistoryChange, KeyScan, KvHistory, KvVersion};
pub(crate) use row::{ByKey, counted_bytes};
pub use row::{HistoryRow, RetentionRule};

use crate::State;
use crate::btree::{Row as _, Tree};

/// Ages are tracked in steps of `MaxAge` divided by this number. All servers must use the same value.
pub(crate) const AGE_STEPS: u64 = 32;
/// A history that exceeds `MaxBytes` is trimmed below it by this fraction, but by at most [`HEADROOM_MAX_BYTES`].
/// The following writes then need not trim, or store a new floor.
const HEADROOM_DIVISOR: u64 = 64;
const HEADROOM_MAX_BYTES: u64 = 32 << 10;
/// The longest interval between two ticks. A new leader loses at most this much of the history's age.
const TICK_INTERVAL_MAX_MS: u64 = 60_000;

/// The reason why a retention rule is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRule {
    /// `MaxAge` is outside [`RETENTION_AGE_MS`].
    #[error("MaxAge must be between 1s and 366 days")]
    Age,
    /// `MaxBytes` is outside [`RETENTION_BYTES`].
    #[error("MaxBytes must be between {} and {}", RETENTION_BYTES.start(), RETENTION_BYTES.end())]
    Bytes,
    /// The prefix is too long.
    #[error("the prefix of a retention rule must not exceed {RETENTION_PREFIX_MAX_BYTES} bytes")]
    PrefixTooLong,
    /// The rule would cover, or be covered by, the rule with this prefix.
    #[error("retention rules cannot be nested: the prefix overlaps the rule for {}", go_compat::quote(.0))]
    Nested(Bytes),
    /// The limit on the number of rules has been reached.
    #[error("too many retention rules: the limit is {RETENTION_RULES_MAX}")]
    TooMany,
}

/// The retention rules and their history.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryTables {
    /// Ordered by prefix. No prefix starts with another.
    pub(crate) rules: Tree<RetentionRule>,
    /// Ordered by (rule ID, index, key), so that new rows are appended and old ones are removed from the front, both
    /// in memory and in the checkpoint.
    pub(crate) rows: Tree<HistoryRow>,
    /// The same rows, ordered by (key, index).
    pub(crate) by_key: Tree<ByKey>,
    /// Set if a `Cleanup` command may have rows to remove. Apply never reads it.
    pub(crate) needs_cleanup: bool,
}

impl HistoryTables {
    /// Returns the rule that covers a key or a prefix.
    pub(crate) fn rule_for(&self, key: &[u8]) -> Option<&RetentionRule> {
        self.rules
            .floor(key)
            .filter(|rule| key.starts_with(rule.prefix()))
    }

    /// Returns the rules that cover any key under `prefix`.
    pub(crate) fn overlapping<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a RetentionRule> {
        let above = self.rule_for(prefix).filter(|rule| rule.prefix() != prefix);
        above.into_iter().chain(self.rules.prefix(prefix))
    }

    /// Checks that a rule may be added, or may replace the rule with the same prefix.
    pub(crate) fn check_rule(
        &self,
        prefix: &[u8],
        max_age_ms: u64,
        max_bytes: u64,
    ) -> Result<(), InvalidRule> {
        if !RETENTION_AGE_MS.contains(&max_age_ms) {
            Err(InvalidRule::Age)
        } else if !RETENTION_BYTES.contains(&max_bytes) {
            Err(InvalidRule::Bytes)
        } else if prefix.len() > RETENTION_PREFIX_MAX_BYTES {
            Err(InvalidRule::PrefixTooLong)
        } else if let Some(other) = self.overlapping(prefix).find(|rule| rule.prefix() != prefix) {
            Err(InvalidRule::Nested(other.row.prefix.clone()))
        } else if self.rules.len() + usize::from(self.rules.get(prefix).is_none()) > RETENTION_RULES_MAX {
            Err(InvalidRule::TooMany)
        } else {
            Ok(())
        }
    }

    /// Returns an ID that no rule and no row has.
    pub(crate) fn unused_id(&self) -> u64 {
        let last_row = self.rows.iter_rev(None).next().map(HistoryRow::rule_id);
        let ids = self.rules.iter().map(|rule| rule.row.id).chain(last_row);
        ids.max().unwrap_or(0).wrapping_add(1)
    }

    /// Returns the rows with a rule ID whose index is at least `from`, oldest first.
    pub(crate) fn rows_from(&self, id: u64, from: u64) -> impl Iterator<Item = &HistoryRow> + Send {
        let rows = self.rows.range(&row::position(id, from));
        rows.take_while(move |row| row.rule_id() == id)
    }

    /// Returns the highest index, up to `through`, of a change above the floor of `rule`.
    pub(crate) fn newest_change(&self, rule: &RetentionRule, through: u64) -> Option<u64> {
        let row = self
            .rows
            .floor(&row::position(rule.row.id, through.saturating_add(1)))?;
        (row.rule_id() == rule.row.id && row.index() > rule.floor()).then(|| row.index())
    }

    /// Returns the lowest ID whose rows belong to no rule.
    pub(crate) fn first_orphaned_id(&self) -> Option<u64> {
        let ids: BTreeSet<u64> = self.rules.iter().map(|rule| rule.row.id).collect();
        let mut from = 0;
        loop {
            let id = self.rows.range(&row::position(from, 0)).next()?.rule_id();
            if !ids.contains(&id) {
                return Some(id);
            }
            from = id.checked_add(1)?;
        }
    }

    /// Returns whether `rule` exceeds its size limit, or has rows at or below its floor.
    pub(crate) fn needs_trim(&self, rule: &RetentionRule) -> bool {
        let oldest = self.rows_from(rule.row.id, 0).next();
        oldest.is_some_and(|row| rule.bytes > rule.max_bytes() || row.index() <= rule.floor())
    }

    /// Recomputes [`Self::needs_cleanup`].
    pub(crate) fn update_needs_cleanup(&mut self) {
        self.needs_cleanup =
            self.rules.iter().any(|rule| self.needs_trim(rule)) || self.first_orphaned_id().is_some();
    }

    /// Derives everything that is not stored from the loaded rules and rows.
    pub(crate) fn rebuild(&mut self) {
        let mut sizes = BTreeMap::<u64, u64>::new();
        for row in self.rows.iter() {
            self.by_key.insert(ByKey(row.clone()));
            *sizes.entry(row.rule_id()).or_default() += row.counted_bytes();
        }
        for rule in self.rules.clone().iter() {
            self.rules.insert(RetentionRule {
                row: Arc::clone(&rule.row),
                bytes: sizes.remove(&rule.row.id).unwrap_or(0),
            });
        }
        self.update_needs_cleanup();
    }

    /// Returns whether the derived data equals that of `other`.
    pub(crate) fn has_same_derived_data(&self, other: &Self) -> bool {
        let sizes = |tables: &Self| tables.rules.iter().map(|rule| rule.bytes).collect::<Vec<_>>();
        let keys = other.by_key.iter().map(ByKey::key);
        self.by_key.iter().map(ByKey::key).eq(keys)
            && sizes(self) == sizes(other)
            && (self.needs_cleanup || !other.needs_cleanup)
    }

    /// Returns the same rules with an empty history that starts at `floor`.
    pub(crate) fn restarted_at(&self, floor: u64) -> Self {
        let mut tables = Self::default();
        for (id, rule) in (1..).zip(self.rules.iter()) {
            tables.rules.insert(rule.restarted(id, floor));
        }
        tables
    }
}

impl RetentionRule {
    /// Returns how far below `MaxBytes` a trim by size ends.
    pub(crate) fn headroom_bytes(&self) -> u64 {
        (self.max_bytes() / HEADROOM_DIVISOR).min(HEADROOM_MAX_BYTES)
    }

    /// Returns whether further changes enlarge the history, instead of displacing older ones.
    pub(crate) fn is_growing(&self) -> bool {
        self.bytes + self.headroom_bytes() < self.max_bytes()
    }

    /// Returns this rule with an empty history that starts at `floor`. `id` must be unused.
    pub(crate) fn restarted(&self, id: u64, floor: u64) -> Self {
        let row = KvRetentionRow {
            id,
            floor,
            ages: Vec::new(),
            prefix: self.row.prefix.clone(),
            ..*self.row
        };
        Self {
            row: Arc::new(row),
            bytes: 0,
        }
    }
}

/// Returns the prefixes that `command` deletes recursively, in order and without those that another one covers.
pub(crate) fn deleted_prefixes(command: &Command) -> Vec<&[u8]> {
    let mut prefixes: Vec<&[u8]> = match command {
        Command::KvDeleteTree(delete) => vec![&delete.prefix],
        Command::Txn(txn) => {
            let prefixes = txn.ops.iter().filter_map(|op| match &op.op {
                Some(txn_op::Op::Kv(op)) if op.verb() == KvVerb::DeleteTree => Some(&op.key[..]),
                _ => None,
            });
            prefixes.collect()
        }
        _ => Vec::new(),
    };
    prefixes.sort_unstable();
    prefixes.dedup_by(|next, kept| next.starts_with(kept));
    prefixes
}

impl State {
    /// Counts the keys under retention rules that `command` deletes recursively, up to `limit`.
    pub(crate) fn count_recorded_deletions(&self, command: &Command, limit: usize) -> usize {
        if self.history.rules.is_empty() {
            return 0;
        }
        let rows = deleted_prefixes(command).into_iter().flat_map(|prefix| {
            let rules = self.history.overlapping(prefix);
            rules.flat_map(move |rule| self.kv.rows.prefix(prefix.max(rule.prefix())))
        });
        rows.take(limit).count()
    }

    /// Returns the retention rules that cover any key under `prefix`, ordered by prefix.
    pub fn retention_rules<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a RetentionRule> {
        self.history.overlapping(prefix)
    }

    /// Returns the total size of the retained history in bytes, as it counts against the limits of the rules.
    pub fn history_bytes(&self) -> u64 {
        self.retention_rules(b"").map(RetentionRule::bytes).sum()
    }

    /// Returns the command that ages the history, if one is due. `elapsed` is the time since this leader last
    /// proposed one, or else since its election.
    ///
    /// Ages are sums of such intervals. They therefore survive failovers and restarts, do not depend on a wall
    /// clock, and never exceed the true age. No command is due while no rule has any history.
    pub fn history_tick(&self, elapsed: Duration) -> Option<Command> {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).ok()?;
        let applied_index = self.consul_index(self.applied().0).0;
        let is_due = |rule: &RetentionRule| {
            elapsed_ms >= (rule.row.max_age_ms / AGE_STEPS).min(TICK_INTERVAL_MAX_MS)
                && self.history.newest_change(rule, applied_index).is_some()
        };
        self.history
            .rules
            .iter()
            .any(is_due)
            .then_some(Command::KvHistoryTick(KvHistoryTick {
                elapsed_ms,
                applied_index,
            }))
    }
}
