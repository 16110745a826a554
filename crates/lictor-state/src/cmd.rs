//! Applies commands to the state. Each submodule adds the methods for one group of commands to [`Apply`].

mod acl;
mod acl_replication;
mod catalog;
mod cleanup;
mod clock;
mod cluster_migration;
mod fair_lock;
mod history;
mod key_ttl;
mod kv;
mod lock;
mod lock_queue;
mod prepared_query;
mod session;
mod tombstone_gc;
mod txn;

use std::collections::BTreeSet;

use bytes::Bytes;
use lictor_proto::limits::CLEANUP_ROWS_MAX;
use lictor_proto::v1::KvUnlock;
use lictor_proto::{Command, LogIndex};

use self::history::PendingHistory;
use crate::composite_key::fold_name;
use crate::row::Author;
use crate::value::LargeValue;
use crate::{
    ApplyError, Dirty, Effect, Effects, Outcome, QueueOutcome, RowWrite, State, Table, TableRow, WatchScope,
};

pub(crate) use lock::effective_delay_ms;
pub(crate) use txn::{txn_first_oversized_read, txn_read};

/// The context for applying one command: the state, the client-visible index assigned to all of the command's
/// writes, and the buffer that collects its side effects.
pub(crate) struct Apply<'a> {
    state: &'a mut State,
    index: u64,
    effects: &'a mut Effects,
    /// The ACL token and time to record on written keys, if the command has them.
    author: Option<Author>,
    /// The non-KV rows that changed. Each is reported to watchers once, at the end of the command.
    dirty_rows: BTreeSet<(WatchScope, Bytes)>,
    /// Keys whose locks may have been released. At the end of the command, each lock is granted to its next
    /// waiter.
    released_keys: BTreeSet<Bytes>,
    /// The lowercase names of the nodes with a change that affects all their services. The services are marked
    /// as changed at the end of the command, once per node.
    nodes_with_dirty_services: BTreeSet<String>,
    /// The keys of service instances to mark as changed at the end of the command, once per instance.
    dirty_instances: BTreeSet<Vec<u8>>,
    /// How many more locks of invalidated sessions, tombstones, deletion marks and history rows this command may
    /// change.
    cleanup_budget: usize,
    history: PendingHistory,
    /// The large values that were written again, with their contents. They are kept only if the command succeeds,
    /// because only the write of their rows frees them.
    rewritten_values: Vec<(LargeValue, Bytes)>,
}

/// The lengths of the lists in [`Effects`] before a command ran. A rollback truncates the lists to these
/// lengths.
struct Savepoint {
    events: usize,
    dirty: usize,
    writes: usize,
    endings: usize,
    lock_endings: usize,
}

impl<'a> Apply<'a> {
    pub(crate) fn new(state: &'a mut State, log_index: LogIndex, effects: &'a mut Effects) -> Self {
        let index = state.consul_index(log_index).0;
        Self {
            state,
            index,
            effects,
            author: None,
            dirty_rows: BTreeSet::new(),
            released_keys: BTreeSet::new(),
            nodes_with_dirty_services: BTreeSet::new(),
            dirty_instances: BTreeSet::new(),
            cleanup_budget: CLEANUP_ROWS_MAX,
            history: PendingHistory::default(),
            rewritten_values: Vec::new(),
        }
    }

    #[expect(
        clippy::too_many_lines,
        reason = "one arm per command, in a single exhaustive match"
    )]
    pub(crate) fn run(mut self, command: &Command) -> Outcome {
        if let Err(error) = self.state.check_copy_limit(command) {
            return Outcome::Failed(ApplyError::Other(error.to_string()));
        }
        if let Err(error) = self.check_history_limit(command) {
            return Outcome::Failed(error);
        }
        self.author = command.author().map(Author::from_proto);
        self.release_command_key(command);
        let result = match command {
            Command::KvSet(set) => Ok(self.kv_set_command(set)),
            Command::KvDelete(delete) => Ok(self.kv_delete(&delete.key, delete.cas)),
            Command::KvDeleteTree(delete) => {
                self.kv_delete_tree(&delete.prefix);
                Ok(true)
            }
            Command::KvLock(lock) => self.kv_lock_command(lock),
            Command::KvLockEnqueue(acquire) => {
                let outcome = self.kv_lock_enqueue(acquire);
                self.finish();
                return outcome.unwrap_or_else(Outcome::Failed);
            }
            Command::KvUnlock(KvUnlock {
                key,
                value,
                flags,
                session,
                author: _,
            }) => self.kv_unlock(key, value, *flags, session),
            Command::Txn(txn) => return self.txn(txn),
            Command::SessionCreate(create) => match &create.session {
                Some(session) => self.session_create(session),
                None => Err(ApplyError::MissingSession),
            },
            Command::SessionDestroy(destroy) => Ok(self.session_destroy(destroy)),
            Command::SessionTtlMinSet(set) => {
                self.state.session_ttl_min_ms = set.ms;
                Ok(true)
            }
            Command::Cleanup(_) => {
                self.cleanup();
                Ok(true)
            }
            Command::ReapTombstones(reap) => {
                self.reap_tombstones(reap.index);
                Ok(true)
            }
            Command::LockDelayExpire(expire) => {
                self.expire_lock_delays(expire);
                Ok(true)
            }
            Command::Register(register) => self.atomically(|apply| apply.register(register)).map(|()| true),
            Command::Deregister(deregister) => {
                self.deregister(deregister);
                Ok(true)
            }
            Command::CoordinateSet(set) => Ok(self.set_coordinate(set)),
            Command::KvSetTtl(set) => Ok(self.kv_set_ttl(set)),
            Command::KvExpire(expire) => {
                self.kv_expire(expire);
                Ok(true)
            }
            Command::KvRetentionSet(set) => self.retention_set(set),
            Command::KvRetentionDelete(delete) => Ok(self.retention_delete(&delete.prefix)),
            Command::KvHistoryPurge(purge) => Ok(self.purge_history(&purge.prefix)),
            Command::KvHistoryTick(tick) => Ok(self.history_tick(*tick)),
            Command::ClockTick(tick) => Ok(self.clock_tick(*tick)),
            // The caller hashes the state. The command itself changes nothing.
            Command::ComputeStateHash(_) => Ok(true),
            Command::PreparedQuerySet(set) => self.query_set(set),
            Command::PreparedQueryDelete(delete) => Ok(self.query_delete(&delete.id)),
            Command::AclSet(set) => self.acl_set(set),
            Command::AclDelete(delete) => Ok(self.acl_delete(delete)),
            Command::AclBootstrap(bootstrap) => self.acl_bootstrap(bootstrap),
            Command::AclReplicate(batch) => {
                self.atomically(|apply| apply.acl_replicate(batch)).map(|()| true)
            }
            Command::Adopt(adopt) => self.atomically(|apply| apply.adopt(adopt)).map(|()| true),
            Command::FairLockAcquire(acquire) => {
                return self.run_queue_command(|apply| apply.fair_lock_acquire(acquire));
            }
            Command::FairLockRenew(renew) => {
                return self.run_queue_command(|apply| apply.fair_lock_renew(renew));
            }
            Command::FairLockRelease(release) => {
                return self.run_queue_command(|apply| apply.fair_lock_release(release));
            }
            Command::EvictQueueEntries(evict) => {
                return self.run_queue_command(|apply| apply.evict_queue_entries(evict));
            }
            Command::ReapFairLocks(forget) => {
                return self.run_queue_command(|apply| apply.reap_fair_locks(forget.index));
            }
            // The command does not contain the snapshot. The caller loads it and calls `State::restored`
            // instead.
            Command::Restore(_) => Err(ApplyError::Other(
                "cannot apply a restore command without its snapshot".to_owned(),
            )),
        };
        self.finish();
        result.map_or_else(Outcome::Failed, Outcome::Bool)
    }

    /// Runs a command on a lock's wait queue. Such commands never fail; they report their result as a
    /// [`QueueOutcome`].
    fn run_queue_command(mut self, work: impl FnOnce(&mut Self) -> QueueOutcome) -> Outcome {
        let outcome = work(&mut self);
        self.finish();
        Outcome::Queue(outcome)
    }

    /// Runs `work`, and rolls back its changes if it fails.
    fn atomically(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let (before, savepoint) = (self.state.clone(), self.savepoint());
        work(self).inspect_err(|_| self.rollback(before, &savepoint))
    }

    fn savepoint(&self) -> Savepoint {
        Savepoint {
            events: self.effects.events.len(),
            dirty: self.effects.dirty.len(),
            writes: self.effects.writes.len(),
            endings: self.effects.endings.len(),
            lock_endings: self.effects.lock_endings.len(),
        }
    }

    fn rollback(&mut self, before: State, savepoint: &Savepoint) {
        *self.state = before;
        self.effects.events.truncate(savepoint.events);
        self.effects.dirty.truncate(savepoint.dirty);
        self.effects.writes.truncate(savepoint.writes);
        self.effects.endings.truncate(savepoint.endings);
        self.effects.lock_endings.truncate(savepoint.lock_endings);
        self.dirty_rows.clear();
        self.released_keys.clear();
        self.nodes_with_dirty_services.clear();
        self.dirty_instances.clear();
        self.history = PendingHistory::default();
        self.rewritten_values.clear();
    }

    /// Records a row to be written to the on-disk checkpoint of the state.
    fn record_put(&mut self, row: TableRow) {
        self.effects.writes.push(RowWrite::Put(row));
    }

    /// Records that a row must be deleted from the on-disk checkpoint of the state.
    fn record_delete(&mut self, table: Table, key: impl Into<Bytes>) {
        self.effects.writes.push(RowWrite::Delete(table, key.into()));
    }

    /// Records that all rows under a prefix must be deleted from the on-disk checkpoint of the state.
    fn record_delete_prefix(&mut self, table: Table, prefix: &Bytes) {
        self.effects
            .writes
            .push(RowWrite::DeletePrefix(table, prefix.clone()));
    }

    fn emit(&mut self, effect: Effect) {
        self.effects.events.push(effect);
    }

    fn mark_dirty(&mut self, scope: WatchScope, key: Bytes) {
        self.dirty_rows.insert((scope, key));
    }

    fn mark_name_dirty(&mut self, scope: WatchScope, name: &str) {
        self.mark_dirty(scope, fold_name(name));
    }

    /// Finishes the command: grants released locks to their waiters, records the history, updates the blocking-query
    /// index of each changed service and node, and reports the changed non-KV rows to watchers.
    fn finish(&mut self) {
        for key in std::mem::take(&mut self.released_keys) {
            self.grant_next(&key);
        }
        self.finish_history();
        for (value, contents) in self.rewritten_values.drain(..) {
            value.rewrite(contents);
        }
        for node in std::mem::take(&mut self.nodes_with_dirty_services) {
            for service in self.state.catalog.services_of_node(&node) {
                self.dirty_rows
                    .insert((WatchScope::Service, fold_name(&service.service)));
            }
        }
        for key in std::mem::take(&mut self.dirty_instances) {
            if let Some(service) = self.state.catalog.services.get(&key) {
                self.dirty_rows
                    .insert((WatchScope::Service, fold_name(&service.service)));
            }
        }
        for (scope, key) in std::mem::take(&mut self.dirty_rows) {
            match scope {
                WatchScope::Service => self.update_service_index(&key),
                WatchScope::Node => self.update_node_index(&key),
                _ => {}
            }
            self.effects.dirty.push(Dirty::Row(scope, key));
        }
    }
}
