//! Rebuilds the state from its stored rows, at startup or from a snapshot.

use lictor_proto::v1::MetaRow;
use lictor_proto::{LogIndex, SessionId, Term};

use crate::btree::{Builder, Row, Tree};
use crate::composite_key::{Key, TombstoneKind, reap_key};
use crate::row::{IndexedKey, KvRow, row_size_bytes};
use crate::row_codec::Stored as _;
use crate::{CodecError, HistoryRow, RetentionRule, State, Table, TableRow, ValueLoader};

/// The error returned when rows cannot be loaded into the state machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The rows of a table were not in ascending key order.
    #[error("rows of table {} are out of order", .0.name())]
    OutOfOrder(Table),
    /// A row could not be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl TableRow {
    /// Returns a low estimate of the memory that this row adds to a state. It includes a large value only while
    /// that is in memory.
    pub fn min_memory_bytes(&self) -> u64 {
        let Some(row) = self.kv_row() else {
            return row_size_bytes(self.key_bytes().len().max(self.value_len()));
        };
        let is_unstored = row.large_value().is_some_and(|value| value.stub().is_none());
        row.size_bytes() + if is_unstored { row.large_value_bytes() } else { 0 }
    }
}

/// Builds a [`State`] from rows. The rows of each table must arrive in key order, but the tables may arrive
/// in any order. Secondary indexes and the highest `ModifyIndex` of each B+tree subtree are not stored, so
/// the loader recomputes them.
#[derive(Default)]
pub struct Loader {
    pub(crate) state: State,
    values: ValueLoader,
    kv: KvPartition,
    tombstones: Builder<IndexedKey>,
    prefix_tombstones: Builder<IndexedKey>,
    marks: Builder<IndexedKey>,
    history: Builder<HistoryRow>,
    reap: Vec<IndexedKey>,
}

/// A contiguous range of KV rows. Several threads can each load one partition and pass it to
/// [`Loader::append`].
#[derive(Default)]
pub struct KvPartition {
    rows: Builder<KvRow>,
    held: Vec<IndexedKey>,
}

impl KvPartition {
    /// Decodes and adds the next KV row. `values` takes its value if that is large.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Codec`] if the row cannot be decoded, and [`LoadError::OutOfOrder`] if its key
    /// does not follow the previous key.
    pub fn push_bytes(&mut self, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<(), LoadError> {
        let in_order = self.add(KvRow::decode(Table::Kv, key, value, values)?);
        in_order.then_some(()).ok_or(LoadError::OutOfOrder(Table::Kv))
    }

    fn add(&mut self, row: KvRow) -> bool {
        if let Some(id) = row.session().and_then(SessionId::parse) {
            self.held
                .push(IndexedKey::new(&Key::session(id).and_bytes(row.key()), 0));
        }
        self.rows.push(row).is_ok()
    }
}

impl Loader {
    /// Creates a loader for the state that `meta` describes.
    pub fn new(meta: &MetaRow) -> Self {
        let mut state = State {
            applied: (LogIndex(meta.applied_index), Term(meta.applied_term)),
            index_offset: meta.index_offset,
            restored_at: meta.restored_index,
            fencing_floor: meta.fencing_floor,
            session_ttl_min_ms: meta.session_ttl_min_ms,
            acl_bootstrap_index: meta.acl_bootstrap_index,
            clock_ms: meta.clock_ms,
            ..State::default()
        };
        state.indexes = meta.indexes.unwrap_or_default();
        state.acl.source = meta.acl_source.clone().map(Into::into);
        Self {
            state,
            ..Self::default()
        }
    }

    /// Sets where the large values of decoded rows go, instead of staying in memory.
    #[must_use]
    pub fn with_values(mut self, values: ValueLoader) -> Self {
        self.values = values;
        self
    }

    /// Decodes and adds a row.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Codec`] if the row cannot be decoded, and otherwise the errors of [`Self::push`].
    pub fn push_bytes(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        self.push(TableRow::decode(table, key, value, &self.values)?)
    }

    /// Adds a row.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::OutOfOrder`] if the row's key does not follow the previous key in its table.
    pub fn push(&mut self, row: TableRow) -> Result<(), LoadError> {
        let table = row.table();
        let in_order = self.add(row);
        in_order.then_some(()).ok_or(LoadError::OutOfOrder(table))
    }

    /// Appends a partition of KV rows.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::OutOfOrder`] if the partition's keys do not follow the keys loaded so far.
    pub fn append(&mut self, partition: KvPartition) -> Result<(), LoadError> {
        self.kv.held.extend(partition.held);
        let in_order = self.kv.rows.append(partition.rows);
        in_order.then_some(()).ok_or(LoadError::OutOfOrder(Table::Kv))
    }

    pub(crate) fn add_kv(&mut self, row: KvRow) -> bool {
        self.kv.add(row)
    }

    pub(crate) fn add_tombstone(&mut self, row: IndexedKey) -> bool {
        self.add_to_reap_index(TombstoneKind::Key, &row);
        self.tombstones.push(row).is_ok()
    }

    pub(crate) fn add_prefix_tombstone(&mut self, row: IndexedKey) -> bool {
        self.add_to_reap_index(TombstoneKind::Prefix, &row);
        self.prefix_tombstones.push(row).is_ok()
    }

    pub(crate) fn add_mark(&mut self, row: IndexedKey) -> bool {
        self.marks.push(row).is_ok()
    }

    pub(crate) fn add_retention_rule(&mut self, rule: RetentionRule) -> bool {
        self.state.history.rules.insert(rule).is_none()
    }

    pub(crate) fn add_history_row(&mut self, row: HistoryRow) -> bool {
        self.history.push(row).is_ok()
    }

    fn add_to_reap_index(&mut self, kind: TombstoneKind, row: &IndexedKey) {
        let key = reap_key(row.index(), kind, row.key());
        self.reap.push(IndexedKey::new(&key, row.index()));
    }

    pub(crate) fn add_idle_fair_lock(&mut self, row: IndexedKey) -> bool {
        self.state.fair_locks.idle.insert(row).is_none()
    }

    /// Builds the secondary indexes and returns the loaded state.
    pub fn finish(self) -> State {
        let mut state = self.state;
        state.set_large_value_min_bytes(self.values.value_min_bytes());
        state.kv.rows = self.kv.rows.finish();
        state.kv.tombstones = self.tombstones.finish();
        state.kv.prefix_tombstones = self.prefix_tombstones.finish();
        state.kv.marks = self.marks.finish();
        state.kv.held = build_sorted_tree(self.kv.held);
        state.kv.reap_index = build_sorted_tree(self.reap);
        state.history.rows = self.history.finish();
        state.history.rebuild();
        state.catalog.rebuild_indexes(&state.indexes);
        state
    }
}

/// The error of [`State::verify`]. Holds the name of the first derived index that differs from its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IndexMismatch(pub &'static str);

impl State {
    /// Checks that the secondary indexes are consistent by rebuilding them from the rows. This is slow.
    ///
    /// # Errors
    ///
    /// Returns the name of the first index that differs.
    pub fn verify(&self) -> Result<(), IndexMismatch> {
        let mut loader = Loader::new(&self.meta());
        for row in self.dump() {
            loader.push(row).map_err(|_| IndexMismatch("rows"))?;
        }
        let rebuilt = loader.finish();
        let (catalog, other) = (&self.catalog, &rebuilt.catalog);
        let tables = [
            ("held", same_keys(&self.kv.held, &rebuilt.kv.held)),
            ("reap", same_keys(&self.kv.reap_index, &rebuilt.kv.reap_index)),
            ("history", self.history.has_same_derived_data(&rebuilt.history)),
            ("sessions", self.sessions.has_same_index_keys(&rebuilt.sessions)),
            ("nodes", catalog.nodes.has_same_index_keys(&other.nodes)),
            ("services", catalog.services.has_same_index_keys(&other.services)),
            ("checks", catalog.checks.has_same_index_keys(&other.checks)),
            (
                "service indexes",
                same_keys(&catalog.service_indexes, &other.service_indexes),
            ),
            (
                "node indexes",
                same_keys(&catalog.node_indexes, &other.node_indexes),
            ),
            ("queries", self.queries.has_same_index_keys(&rebuilt.queries)),
            (
                "fair locks",
                self.fair_locks
                    .entries
                    .has_same_index_keys(&rebuilt.fair_locks.entries),
            ),
            (
                "lock queues",
                self.kv.lock_waiters.has_same_index_keys(&rebuilt.kv.lock_waiters),
            ),
            ("tokens", self.acl.tokens.has_same_index_keys(&rebuilt.acl.tokens)),
            (
                "policies",
                self.acl.policies.has_same_index_keys(&rebuilt.acl.policies),
            ),
            ("roles", self.acl.roles.has_same_index_keys(&rebuilt.acl.roles)),
            (
                "binding rules",
                self.acl.bindings.has_same_index_keys(&rebuilt.acl.bindings),
            ),
        ];
        tables
            .iter()
            .find(|(_, same)| !same)
            .map_or(Ok(()), |(name, _)| Err(IndexMismatch(name)))
    }
}

fn same_keys<R: Row>(one: &Tree<R>, other: &Tree<R>) -> bool {
    one.iter().map(Row::key).eq(other.iter().map(Row::key))
}

fn build_sorted_tree(mut rows: Vec<IndexedKey>) -> Tree<IndexedKey> {
    rows.sort_unstable_by(|a, b| a.key().cmp(b.key()));
    let mut builder = Builder::default();
    for row in rows {
        let pushed = builder.push(row);
        debug_assert!(
            pushed.is_ok(),
            "derived index keys are unique because they contain the primary key"
        );
    }
    builder.finish()
}
