//! The replicated state machine: keys, locks, sessions, transactions, fair locks, the catalog, prepared
//! queries and ACLs.
//!
//! Applying a command is a pure function of the state, the index and the command. It uses no clock,
//! randomness, I/O or unordered map. Rows are held in memory in ordered copy-on-write tables, so cloning a
//! [`State`] takes constant time and yields a consistent snapshot. `lictor-store` persists the checkpoint.
//! Only the contents of a [`LargeValue`] may be on disk. This crate starts no threads.
//!
//! ```text
//!                         ┌───────────── State ────────────┐
//! Command ──apply──>      │ keys    tombstones  TTLs       │ ──> Outcome            to the proposer
//!   (index, term)         │ locks   lock-delays  waiters   │ ──> Effects::writes    to the checkpoint
//!                         │ sessions (by node, by check)   │ ──> Effects::dirty     to the watch registry
//!  readers <──clone───    │ nodes   services    checks     │ ──> Effects::events    to the leader's timers
//!                         │ fair locks  prepared queries   │
//!                         └────────────────────────────────┘
//! ```
//!
//! ```
//! use lictor_proto::{Command, LogIndex, Term, v1::KvSet};
//! use lictor_state::{Effects, Outcome, State};
//!
//! let (mut state, mut effects) = (State::default(), Effects::default());
//! let set = Command::KvSet(KvSet { key: "a/b".into(), value: "1".into(), cas: Some(0), ..KvSet::default() });
//! let before = state.clone();
//!
//! assert!(matches!(state.apply(LogIndex(7), Term(1), &set, &mut effects), Outcome::Bool(true)));
//!
//! assert_eq!(state.kv_get(b"a/b").unwrap().modify_index(), 7);
//! assert!(before.kv_get(b"a/b").is_none());
//! ```
//!
//! All writes of a command share one *Consul index*, the index that clients see. It is the command's log
//! index plus an offset, which a snapshot restore or a migration can raise. A command that changes no data
//! only advances the applied index.

mod acl;
mod acl_replica;
mod btree;
mod catalog_selection;
mod cluster_clock;
mod cmd;
mod command_cost;
mod command_outcome;
mod composite_key;
mod deletion_marks;
mod essential;
mod fencing;
mod history;
mod indexed_table;
mod key_mask;
mod kv_and_catalog_tables;
mod kv_changes;
mod kv_write_details;
mod loader;
mod lock_queue;
mod mem_value_store;
mod restore;
mod row;
mod row_codec;
mod schema;
mod session_ending;
mod size;
pub mod snapshot;
mod state_hash;
mod value;
mod value_repair;

pub use acl_replica::{AclDiff, AclLosses, AclReplica};
pub use btree::prefix_end;
pub use catalog_selection::RowCounts;
pub use cluster_clock::{CLOCK_LEAD_MAX_MS, age_ms};
pub use command_cost::{CopyLimitExceeded, bytes_copied_per_check};
pub use command_outcome::{
    ApplyError, Dirty, Effect, Effects, Outcome, RowWrite, TxnError, TxnOutcome, TxnResult, WatchScope,
};
pub use composite_key::fold_name;
pub use history::{HistoryChange, HistoryRow, InvalidRule, KeyScan, KvHistory, KvVersion, RetentionRule};
pub use key_mask::KeyMask;
pub use kv_changes::{KeySelector, KvChange};
pub use kv_write_details::{KvWriteDetails, RefusalReason};
pub use loader::{IndexMismatch, KvPartition, LoadError, Loader};
pub use lock_queue::{QueueLease, QueueOutcome};
pub use mem_value_store::MemValueStore;
pub use restore::{InvalidRestoreState, RESTORE_INDEX_MAX};
pub use row::{Author, IndexedKey, KvFields, KvRow};
pub use row_codec::CodecError;
pub use schema::{Table, TableRow};
pub use size::Growth;
pub use value::{
    CachePolicy, LARGE_VALUE_MIN_BYTES, LargeValue, SpaceLimit, Value, ValueBytes, ValueError, ValueLoader,
    ValueStore, ValueStoreStats, ValueStub,
};
pub use value_repair::{ScrubBatch, ScrubCursor, ValueRepair};

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::limits::SESSION_TTL_MIN;
use lictor_proto::v1::{
    CheckRow, KvTtlRow, LockDelayRow, MetaRow, NodeRow, PreparedQueryRow, ServiceRow, SessionRow,
    TableIndexes,
};
use lictor_proto::{Command, ConsulIndex, LogIndex, SessionId, Term, v1};

use acl::AclTables;
use btree::Row;
use composite_key::Key;
use history::HistoryTables;
use indexed_table::IndexedTable;
use kv_and_catalog_tables::{Catalog, KvTables};
use lock_queue::FairLockTables;
use schema::SESSIONS_BY_NODE;

/// The entire replicated state at one applied index. Cloning is cheap and yields a consistent snapshot.
#[derive(Clone, Debug, Default)]
pub struct State {
    applied: (LogIndex, Term),
    index_offset: u64,
    /// The log index at which a snapshot last replaced the entire state; 0 if that has not happened since the
    /// process started.
    replaced_at: LogIndex,
    /// The client-visible index of the last snapshot restore; 0 if there was none. Indexes from before the
    /// restore do not describe the current rows.
    restored_at: u64,
    /// The lowest fencing token of any lock holder. See the `fencing` module.
    fencing_floor: u64,
    /// The minimum session TTL in milliseconds, as last replicated by a leader; 0 if it has never been set.
    session_ttl_min_ms: u64,
    /// This server's override of [`LARGE_VALUE_MIN_BYTES`]. It affects only where values are kept.
    large_value_min_bytes: Option<usize>,
    /// Set only on a copy from which a snapshot is written.
    value_repair: Option<Arc<dyn ValueRepair>>,
    indexes: TableIndexes,
    kv: KvTables,
    history: HistoryTables,
    sessions: IndexedTable<SessionRow>,
    catalog: Catalog,
    queries: IndexedTable<PreparedQueryRow>,
    fair_locks: FairLockTables,
    acl: AclTables,
    acl_bootstrap_index: u64,
    /// The replicated count of elapsed milliseconds, from which the ages of key TTLs and lock-delays are derived.
    clock_ms: u64,
}

impl State {
    /// Applies one committed command. This is deterministic: the same log produces the same state on every
    /// server.
    pub fn apply(
        &mut self,
        log_index: LogIndex,
        term: Term,
        command: &Command,
        effects: &mut Effects,
    ) -> Outcome {
        let outcome = cmd::Apply::new(self, log_index, effects).run(command);
        self.applied = (log_index, term);
        outcome
    }

    /// Advances the applied index past an entry without a command, such as a new leader's no-op or a skipped
    /// unknown command.
    pub fn apply_empty(&mut self, log_index: LogIndex, term: Term) {
        self.applied = (log_index, term);
    }

    /// Sets the length from which the values of later writes are [`LargeValue`]s. The setting is not replicated.
    pub fn set_large_value_min_bytes(&mut self, min_bytes: usize) {
        self.large_value_min_bytes = Some(min_bytes);
    }

    /// Returns the length from which the value of a write is a [`LargeValue`].
    pub fn large_value_min_bytes(&self) -> usize {
        self.large_value_min_bytes.unwrap_or(LARGE_VALUE_MIN_BYTES)
    }

    /// Returns the large values of all rows. A value that several rows share is repeated.
    pub fn large_values(&self) -> impl Iterator<Item = &LargeValue> {
        let replaced = self.history.rows.iter().filter_map(HistoryRow::before);
        self.kv.rows.iter().chain(replaced).filter_map(KvRow::large_value)
    }

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.applied
    }

    /// Returns the metadata that is stored with checkpoints and snapshots: the applied index, the table
    /// indexes and the replicated settings. Fields that the state does not track, such as the membership,
    /// have their default values.
    pub fn meta(&self) -> MetaRow {
        MetaRow {
            applied_index: self.applied.0.0,
            applied_term: self.applied.1.0,
            index_offset: self.index_offset,
            indexes: Some(self.indexes),
            restored_index: self.restored_at,
            fencing_floor: self.fencing_floor,
            session_ttl_min_ms: self.session_ttl_min_ms,
            acl_bootstrap_index: self.acl_bootstrap_index,
            clock_ms: self.clock_ms,
            acl_source: self.acl_source().cloned(),
            ..MetaRow::default()
        }
    }

    /// Returns the index at which each table last changed.
    pub fn table_indexes(&self) -> TableIndexes {
        self.indexes
    }

    /// Converts a log index to the index that clients see.
    pub fn consul_index(&self, log_index: LogIndex) -> ConsulIndex {
        ConsulIndex(log_index.0 + self.index_offset)
    }

    /// Returns the row of a key.
    pub fn kv_get(&self, key: &[u8]) -> Option<&KvRow> {
        self.kv.rows.get(key)
    }

    /// Returns the number of keys.
    pub fn kv_len(&self) -> usize {
        self.kv.rows.len()
    }

    /// Returns the rows under `prefix` in ascending key order.
    pub fn kv_list<'a>(&'a self, prefix: &'a [u8]) -> Box<dyn Iterator<Item = &'a KvRow> + Send + 'a> {
        self.kv_list_from(prefix, prefix)
    }

    /// Returns the rows under `prefix` in ascending key order, starting at `from`. `from` must not sort
    /// before `prefix`.
    pub fn kv_list_from<'a>(
        &'a self,
        prefix: &'a [u8],
        from: &[u8],
    ) -> Box<dyn Iterator<Item = &'a KvRow> + Send + 'a> {
        let rows = self.kv.rows.range(from);
        Box::new(rows.take_while(move |row| row.key().starts_with(prefix)))
    }

    /// Returns the rows under `prefix` in descending key order. If `before` is set, only keys that sort
    /// before it are returned.
    pub fn kv_list_rev<'a>(
        &'a self,
        prefix: &'a [u8],
        before: Option<&[u8]>,
    ) -> Box<dyn Iterator<Item = &'a KvRow> + Send + 'a> {
        let end = prefix_end(prefix);
        let upper_bound = match (end.as_deref(), before) {
            (Some(end), Some(before)) => Some(end.min(before)),
            (end, before) => end.or(before),
        };
        let rows = self.kv.rows.iter_rev(upper_bound);
        Box::new(rows.take_while(move |row| row.key().starts_with(prefix)))
    }

    /// Lists the keys under `prefix` in order, calling `each` once per result.
    ///
    /// Keys are truncated after the first `separator` that follows the prefix, and the scan seeks past keys
    /// that would produce the same result. An empty separator disables truncation. The scan starts at `from`,
    /// which must not sort before `prefix`.
    ///
    /// If `each` breaks, returns the key from which to resume. Returns `None` when the listing is complete.
    pub fn kv_keys(
        &self,
        prefix: &[u8],
        separator: &[u8],
        from: &[u8],
        each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Option<Vec<u8>> {
        let mut rows = self.kv.rows.range(from);
        while let Some(row) = rows.next() {
            let key = row.key();
            let rest = key.strip_prefix(prefix)?;
            match find(rest, separator).filter(|_| !separator.is_empty()) {
                None => {
                    if each(key).is_break() {
                        return Some([key, b"\0"].concat());
                    }
                }
                Some(at) => {
                    let name = &key[..prefix.len() + at + separator.len()];
                    let flow = each(name);
                    let end = prefix_end(name)?;
                    if flow.is_break() {
                        return Some(end);
                    }
                    rows.seek(&end);
                }
            }
        }
        None
    }

    /// Returns the `X-Consul-Index` for a listing of `prefix`.
    ///
    /// This is the highest index among the rows and tombstones under the prefix, the recursive deletes of
    /// shorter prefixes that cover it, and the marks that its reaped tombstones have left. It includes keys
    /// that a separator hides from the listing. Shorter prefixes count so that a recursive delete wakes
    /// blocking queries on longer prefixes. The empty prefix, and a prefix with no rows or tombstones, use the
    /// index of the whole KV table.
    ///
    /// The index never decreases: reaped tombstones still count through their deletion marks, a
    /// recursive delete leaves a newer tombstone for its prefix, and any later write under an unused prefix
    /// exceeds the current table index.
    pub fn kv_list_index(&self, prefix: &[u8]) -> ConsulIndex {
        let table = self.kv_table_index();
        if prefix.is_empty() {
            return table;
        }
        match self.max_index_for_prefix(prefix) {
            0 => table,
            found => ConsulIndex(found.max(self.forgotten_index(KeySelector::Prefix(prefix)))),
        }
    }

    /// Returns the highest index among the rows and tombstones under `prefix` and the recursive deletes of
    /// shorter prefixes that cover it, or 0 if there are none.
    fn max_index_for_prefix(&self, prefix: &[u8]) -> u64 {
        let kv = &self.kv;
        let rows = kv
            .rows
            .max_index_under(prefix)
            .max(kv.tombstones.max_index_under(prefix));
        rows.max(kv.prefix_tombstones.max_index_under(prefix))
            .max(self.ancestor_tombstone_index(prefix))
    }

    /// Returns the highest index of a recursive delete of `prefix` or of a shorter prefix that covers it, or
    /// 0 if there is none.
    fn ancestor_tombstone_index(&self, prefix: &[u8]) -> u64 {
        let (mut best, mut key) = (0, prefix);
        while let Some(tombstone) = self.kv.prefix_tombstones.floor(key) {
            let shared = key
                .iter()
                .zip(tombstone.key())
                .take_while(|(a, b)| a == b)
                .count();
            if shared < tombstone.key().len() {
                // This tombstone is not a prefix of `key`. An earlier tombstone that is a prefix of `key`
                // cannot be longer than the bytes that the two share, so continue the search there.
                key = &key[..shared];
            } else {
                best = best.max(tombstone.index());
                let Some(shorter) = shared.checked_sub(1) else {
                    return best;
                };
                key = &key[..shorter];
            }
        }
        best
    }

    /// Returns the index of the last KV write or delete, at least 1. This is the `X-Consul-Index` for a
    /// missing key.
    pub fn kv_table_index(&self) -> ConsulIndex {
        at_least_one(self.indexes.kv.max(self.indexes.tombstones))
    }

    /// Returns the index up to which tombstones have been reaped, or are being reaped.
    pub fn tombstone_horizon(&self) -> ConsulIndex {
        ConsulIndex(self.indexes.tombstone_horizon)
    }

    /// Returns the highest index of any tombstone or prefix tombstone that has not been reaped yet.
    pub fn newest_tombstone(&self) -> Option<ConsulIndex> {
        let newest = self.kv.reap_index.floor(&u64::MAX.to_be_bytes())?;
        Some(ConsulIndex(newest.index()))
    }

    /// Returns the locked keys, ordered by the session that holds them.
    pub fn kv_held(&self) -> impl Iterator<Item = &KvRow> {
        let keys = self
            .kv
            .held
            .iter()
            .map(|entry| &entry.key()[size_of::<SessionId>()..]);
        keys.filter_map(|key| self.kv.rows.get(key))
    }

    /// Returns the session that holds the lock on `row`. Unlike [`KvRow::session`], this ignores an
    /// invalidated session whose locks are still being released.
    pub fn lock_holder<'a>(&self, row: &'a KvRow) -> Option<&'a str> {
        row.session().filter(|session| {
            self.kv.invalidated_sessions.is_empty()
                || !SessionId::parse(session).is_some_and(|id| self.is_releasing_locks(id))
        })
    }

    /// Returns whether the session has been invalidated and its locks are still being released.
    pub fn is_releasing_locks(&self, id: SessionId) -> bool {
        self.kv.invalidated_sessions.get(&id.0).is_some()
    }

    /// Returns the active lock-delays, ordered by key.
    pub fn lock_delays(&self) -> impl Iterator<Item = &LockDelayRow> {
        self.kv.lock_delays.iter().map(|row| &**row)
    }

    /// Returns whether a key has an active lock-delay.
    pub fn is_lock_delayed(&self, key: &[u8]) -> bool {
        self.kv.lock_delays.get(key).is_some()
    }

    /// Returns the key TTLs, ordered by key.
    pub fn kv_ttls(&self) -> impl Iterator<Item = &KvTtlRow> {
        self.kv.ttls.iter().map(|row| &**row)
    }

    /// Returns the TTL with which a key was last written, if it has one.
    pub fn kv_ttl(&self, key: &[u8]) -> Option<Duration> {
        self.kv.ttls.get(key).map(|row| Duration::from_millis(row.ttl_ms))
    }

    /// Evaluates a read-only transaction.
    pub fn txn_read(&self, txn: &v1::Txn) -> TxnOutcome {
        cmd::txn_read(self, txn)
    }

    /// Returns the position of the first transaction operation at which the read results would exceed
    /// `max_bytes` when encoded for another server, or `None` if they fit. The transaction's own writes are
    /// not taken into account.
    pub fn txn_first_oversized_read(&self, txn: &v1::Txn, max_bytes: usize) -> Option<usize> {
        cmd::txn_first_oversized_read(self, txn, max_bytes)
    }

    /// Returns the session with the given ID.
    pub fn session(&self, id: SessionId) -> Option<&Arc<SessionRow>> {
        self.sessions.get(&id.0)
    }

    /// Returns all sessions, ordered by ID.
    pub fn sessions(&self) -> Box<dyn Iterator<Item = &Arc<SessionRow>> + Send + '_> {
        Box::new(self.sessions.iter())
    }

    /// Returns the sessions of a node. The node name is case-insensitive, as in Consul.
    pub fn sessions_of_node<'a>(
        &'a self,
        node: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<SessionRow>> + Send + 'a> {
        Box::new(self.sessions.scan_index(SESSIONS_BY_NODE, Key::name(node)))
    }

    /// Returns the minimum allowed session TTL.
    pub fn session_ttl_min(&self) -> Duration {
        match self.session_ttl_min_ms {
            0 => SESSION_TTL_MIN,
            ms => Duration::from_millis(ms),
        }
    }

    /// Returns the index of the last change to any session, at least 1.
    pub fn sessions_index(&self) -> ConsulIndex {
        at_least_one(self.indexes.sessions)
    }

    /// Returns the node with the given name.
    pub fn node(&self, name: &str) -> Option<&Arc<NodeRow>> {
        self.catalog.node(name)
    }

    /// Returns the node with the given ID.
    pub fn node_by_id(&self, id: &str) -> Option<&Arc<NodeRow>> {
        self.catalog.node_by_id(id)
    }

    /// Returns all nodes, ordered by name.
    pub fn nodes(&self) -> Box<dyn Iterator<Item = &Arc<NodeRow>> + Send + '_> {
        Box::new(self.catalog.nodes.iter())
    }

    /// Returns the service instance with the given node and service ID.
    pub fn service(&self, node: &str, id: &str) -> Option<&Arc<ServiceRow>> {
        self.catalog.service(node, id)
    }

    /// Returns all service instances, ordered by node and service ID.
    pub fn services(&self) -> Box<dyn Iterator<Item = &Arc<ServiceRow>> + Send + '_> {
        Box::new(self.catalog.services.iter())
    }

    /// Returns the instances of a service, ordered by node and service ID.
    pub fn services_named<'a>(
        &'a self,
        name: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<ServiceRow>> + Send + 'a> {
        Box::new(self.catalog.services_named(name))
    }

    /// Returns the service instances on a node, ordered by service ID.
    pub fn services_of_node<'a>(
        &'a self,
        node: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<ServiceRow>> + Send + 'a> {
        Box::new(self.catalog.services_of_node(node))
    }

    /// Returns the check with the given node and check ID.
    pub fn check(&self, node: &str, check_id: &str) -> Option<&Arc<CheckRow>> {
        self.catalog.check(node, check_id)
    }

    /// Returns all checks, ordered by node and check ID.
    pub fn checks(&self) -> Box<dyn Iterator<Item = &Arc<CheckRow>> + Send + '_> {
        Box::new(self.catalog.checks.iter())
    }

    /// Returns the checks on a node, including service checks, ordered by check ID.
    pub fn checks_of_node<'a>(
        &'a self,
        node: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<CheckRow>> + Send + 'a> {
        Box::new(self.catalog.checks_of_node(node))
    }

    /// Returns the checks of a service instance, ordered by check ID. An empty `id` selects the node-level
    /// checks.
    pub fn checks_of_service<'a>(
        &'a self,
        node: &str,
        id: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<CheckRow>> + Send + 'a> {
        Box::new(self.catalog.checks_of_service(node, id))
    }

    /// Returns the checks with this service name, ordered by node and check ID. As in Consul, a check keeps
    /// the former name of a renamed service until the check is written again.
    pub fn checks_by_service_name<'a>(
        &'a self,
        name: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<CheckRow>> + Send + 'a> {
        let checks = &self.catalog.checks;
        Box::new(checks.scan_index(schema::CHECKS_BY_SERVICE_NAME, Key::name(name)))
    }

    /// Returns the blocking-query index for `scope`: the index of its last change, at least 1. A scope that
    /// covers a single row uses the index of its whole table, because the indexes of deleted rows are not
    /// retained.
    pub fn scope_index(&self, scope: WatchScope) -> ConsulIndex {
        let all = &self.indexes;
        at_least_one(match scope {
            WatchScope::Session | WatchScope::SessionsOfNode | WatchScope::Sessions => all.sessions,
            WatchScope::Nodes => all.nodes,
            WatchScope::Services => all.services,
            WatchScope::Checks => all.checks,
            WatchScope::PreparedQueries => all.prepared_queries,
            WatchScope::QueueEntry | WatchScope::FairLocks => all.fair_locks,
            WatchScope::LockQueues => all.lock_queues,
            WatchScope::AclTokens => all.acl_tokens,
            WatchScope::AclPolicies => all.acl_policies,
            WatchScope::AclMethods => all.acl_methods,
            WatchScope::Node | WatchScope::Service => all.nodes.max(all.services).max(all.checks),
        })
    }

    /// Returns the prepared query with the given 16-byte ID.
    pub fn prepared_query(&self, id: &[u8]) -> Option<&Arc<PreparedQueryRow>> {
        self.queries.get(id)
    }

    /// Resolves a name to a prepared query: the query with exactly this name or, failing that, the template
    /// whose name is the longest prefix of `name`.
    pub fn resolve_prepared_query(&self, name: &str) -> Option<&Arc<PreparedQueryRow>> {
        let named = || self.queries.by_name(name).filter(|_| !name.is_empty());
        named().or_else(|| self.queries.template_for(name))
    }

    /// Returns all prepared queries, ordered by ID.
    pub fn prepared_queries(&self) -> Box<dyn Iterator<Item = &Arc<PreparedQueryRow>> + Send + '_> {
        Box::new(self.queries.iter())
    }

    /// Returns the index of the last change to a service's instances, their checks or their nodes, including
    /// removals. A service without instances uses the index of the service table.
    pub fn service_index(&self, name: &str) -> ConsulIndex {
        let known = self.catalog.service_indexes.get(&Key::name(name));
        at_least_one(known.map_or(self.indexes.services, Row::index))
    }

    /// Returns the index of the last change to a node, its services or its checks, including removals. An
    /// unknown node uses the index of the node table.
    pub fn node_index(&self, name: &str) -> ConsulIndex {
        let known = self.catalog.node_indexes.get(&Key::name(name));
        at_least_one(known.map_or(self.indexes.nodes, Row::index))
    }
}

fn at_least_one(index: u64) -> ConsulIndex {
    ConsulIndex(index.max(1))
}

/// Returns the position of the first occurrence of `needle` in `text`.
fn find(text: &[u8], needle: &[u8]) -> Option<usize> {
    match needle {
        [byte] => text.iter().position(|b| b == byte),
        _ => text
            .windows(needle.len().max(1))
            .position(|window| window == needle),
    }
}
