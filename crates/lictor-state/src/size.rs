//! Estimates the memory of the state, and how much a command would add to it. The leader enforces the state
//! quota with these estimates before it proposes a command. Apply does not depend on them.

use std::iter::Sum;

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{self, CatalogVerb, KvVerb, acl_set, txn_op};

use crate::State;
use crate::indexed_table::{IndexedTable, Keyed};
use crate::kv_and_catalog_tables::CRITICAL;
use crate::row::{LARGE_VALUE_BYTES, row_size_bytes};

/// The longest output with which the failure of an existing check counts as no growth. The failure must not be
/// rejected, because it invalidates sessions. The limit covers the default `check_output_max_size`.
const FAILURE_OUTPUT_MAX_BYTES: usize = 8192;
/// The most that a command may add to the state from a reserve, such as a longer output of a health check.
const RESERVE_COMMAND_MAX_BYTES: u64 = 4096;

/// The estimated effect of a command on the size of the state. Rows that the command removes are not subtracted,
/// because the command may fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Growth {
    /// The number of bytes that the command adds to [`State::total_bytes`]. It can be less than the sum of the next
    /// two fields, because a value can become large or stop being large.
    pub bytes: u64,
    /// The number of bytes that the command adds to [`State::size_bytes`].
    pub memory_bytes: u64,
    /// The number of bytes that the command adds to [`State::large_value_bytes`].
    pub large_value_bytes: u64,
    /// Whether the command creates a key, a lock, or a catalog, query or ACL object. Updates, sessions and
    /// waiters for existing locks do not count as new data.
    pub is_new_data: bool,
}

impl Growth {
    /// Returns the growth of rows that have no large value.
    fn in_memory(bytes: u64, is_new_data: bool) -> Self {
        Self {
            bytes,
            memory_bytes: bytes,
            large_value_bytes: 0,
            is_new_data,
        }
    }

    /// Returns whether this is a small update of existing data, which may use the reserve of the state quota or
    /// of a nearly full disk.
    pub fn may_use_reserve(self) -> bool {
        !self.is_new_data && self.bytes <= RESERVE_COMMAND_MAX_BYTES
    }
}

impl Sum for Growth {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |total, part| Self {
            bytes: total.bytes + part.bytes,
            memory_bytes: total.memory_bytes + part.memory_bytes,
            large_value_bytes: total.large_value_bytes + part.large_value_bytes,
            is_new_data: total.is_new_data || part.is_new_data,
        })
    }
}

impl<T: Keyed> IndexedTable<T> {
    /// Returns the effect of inserting or replacing `row`.
    fn growth(&self, row: Option<&T>) -> Growth {
        let Some(row) = row else {
            return Growth::default();
        };
        let old = self.get(&row.key());
        let old_bytes = old.map_or(0, |old| old.size_bytes());
        Growth::in_memory(row.size_bytes().saturating_sub(old_bytes), old.is_none())
    }
}

impl State {
    /// Returns an estimate of the memory that all rows, tombstones and secondary indexes occupy, without the
    /// contents of large values. Takes constant time.
    pub fn size_bytes(&self) -> u64 {
        let (kv, catalog, acl) = (&self.kv, &self.catalog, &self.acl);
        let tables = [
            kv.rows.size_bytes(),
            kv.tombstones.size_bytes(),
            kv.prefix_tombstones.size_bytes(),
            kv.marks.size_bytes(),
            kv.reap_index.size_bytes(),
            kv.held.size_bytes(),
            kv.invalidated_sessions.size_bytes(),
            kv.lock_delays.size_bytes(),
            kv.ttls.size_bytes(),
            kv.lock_waiters.size_bytes(),
            self.history.rules.size_bytes(),
            self.history.rows.size_bytes(),
            self.history.by_key.size_bytes(),
            self.sessions.size_bytes(),
            catalog.nodes.size_bytes(),
            catalog.services.size_bytes(),
            catalog.checks.size_bytes(),
            catalog.service_indexes.size_bytes(),
            catalog.node_indexes.size_bytes(),
            self.queries.size_bytes(),
            self.fair_locks.entries.size_bytes(),
            self.fair_locks.idle.size_bytes(),
            acl.tokens.size_bytes(),
            acl.policies.size_bytes(),
            acl.roles.size_bytes(),
            acl.methods.size_bytes(),
            acl.bindings.size_bytes(),
            acl.staged.size_bytes(),
        ];
        tables.into_iter().sum()
    }

    /// Returns the total length of [`Self::large_values`]. Takes constant time.
    pub fn large_value_bytes(&self) -> u64 {
        self.kv.rows.large_value_bytes() + self.history.rows.large_value_bytes()
    }

    /// Returns the size of the state including its large values, which approximates the size of a Raft snapshot.
    pub fn total_bytes(&self) -> u64 {
        self.size_bytes() + self.large_value_bytes()
    }

    /// Returns the estimated growth if `command` succeeds. A restore has none, because the command does not
    /// contain the snapshot.
    pub fn growth(&self, command: &Command) -> Growth {
        match command {
            Command::KvSet(set) | Command::KvSetTtl(v1::KvSetTtl { set: Some(set), .. }) => {
                self.write_growth(&set.key, &set.value)
            }
            Command::KvLock(lock) => self.lock_growth(&lock.key, &lock.value),
            Command::KvUnlock(unlock) => self.release_growth(&unlock.key, &unlock.value),
            Command::KvLockEnqueue(v1::KvLockEnqueue { lock: Some(lock), .. }) => self.waiter_growth(lock),
            Command::Txn(txn) => txn
                .ops
                .iter()
                .flat_map(|op| &op.op)
                .map(|op| self.txn_op_growth(op))
                .sum(),
            Command::SessionCreate(create) => Growth {
                is_new_data: false,
                ..self.sessions.growth(create.session.as_ref())
            },
            Command::FairLockAcquire(acquire) => self.fair_acquire_growth(acquire),
            Command::FairLockRenew(renew) => self.fair_renew_growth(renew),
            Command::Register(register) => {
                let catalog = &self.catalog;
                let checks = register
                    .checks
                    .iter()
                    .map(|check| self.check_growth(check, register.service.as_ref()));
                let node = catalog.nodes.growth(register.node.as_ref());
                checks
                    .chain([node, catalog.services.growth(register.service.as_ref())])
                    .sum()
            }
            Command::PreparedQuerySet(set) => self.queries.growth(set.query.as_ref()),
            Command::AclSet(set) => set.row.iter().map(|row| self.acl_growth(row)).sum(),
            Command::Adopt(adopt) => adopt
                .sessions
                .iter()
                .map(|row| self.sessions.growth(Some(row)))
                .sum(),
            // These commands are malformed, remove rows, or maintain existing ones. ACL bootstrap adds one token, which an
            // operator may need in order to delete data. So may a lower `MaxBytes` in a retention rule. ACL replication must
            // not stop at the quota, because it may revoke tokens.
            Command::KvSetTtl(_)
            | Command::KvLockEnqueue(_)
            | Command::KvDelete(_)
            | Command::KvDeleteTree(_)
            | Command::KvExpire(_)
            | Command::KvRetentionSet(_)
            | Command::KvRetentionDelete(_)
            | Command::KvHistoryPurge(_)
            | Command::KvHistoryTick(_)
            | Command::ClockTick(_)
            | Command::CoordinateSet(_)
            | Command::SessionDestroy(_)
            | Command::SessionTtlMinSet(_)
            | Command::ReapTombstones(_)
            | Command::LockDelayExpire(_)
            | Command::Deregister(_)
            | Command::Cleanup(_)
            | Command::Restore(_)
            | Command::ComputeStateHash(_)
            | Command::PreparedQueryDelete(_)
            | Command::FairLockRelease(_)
            | Command::EvictQueueEntries(_)
            | Command::ReapFairLocks(_)
            | Command::AclDelete(_)
            | Command::AclReplicate(_)
            | Command::AclBootstrap(_) => Growth::default(),
        }
    }

    fn key_growth(&self, key: &[u8], value: &[u8]) -> Growth {
        let old = self.kv_get(key);
        // Returns the bytes of a value in memory and on disk.
        let split = |len: usize, is_large| {
            if is_large {
                (LARGE_VALUE_BYTES, len as u64)
            } else {
                (len as u64, 0)
            }
        };
        let (memory, large) = split(value.len(), value.len() >= self.large_value_min_bytes());
        let (old_memory, old_large) = old.map_or((0, 0), |old| {
            split(old.value().len(), old.large_value().is_some())
        });
        let row_bytes = old.map_or_else(|| row_size_bytes(key.len()), |_| 0);
        Growth {
            bytes: row_bytes + value.len().saturating_sub(old.map_or(0, |old| old.value().len())) as u64,
            memory_bytes: row_bytes + memory.saturating_sub(old_memory),
            large_value_bytes: large.saturating_sub(old_large),
            is_new_data: old.is_none(),
        }
    }

    /// Like [`Self::key_growth`], but the replaced row frees nothing while the key's history is still growing.
    /// Releases and deletes need no such check, because each follows a write that had one.
    fn write_growth(&self, key: &[u8], value: &[u8]) -> Growth {
        if !self
            .history
            .rule_for(key)
            .is_some_and(crate::RetentionRule::is_growing)
        {
            return self.key_growth(key, value);
        }
        let without_key = Self {
            large_value_min_bytes: self.large_value_min_bytes,
            ..Self::default()
        };
        Growth {
            is_new_data: self.kv_get(key).is_none(),
            ..without_key.key_growth(key, value)
        }
    }

    /// Like [`Self::write_growth`], but a recently deleted key still counts as an existing lock. Sessions with
    /// the `delete` behavior, and `lictor lock`, delete the key between two holders.
    fn lock_growth(&self, key: &[u8], value: &[u8]) -> Growth {
        let growth = self.write_growth(key, value);
        Growth {
            is_new_data: growth.is_new_data && self.kv.tombstones.get(key).is_none(),
            ..growth
        }
    }

    /// A release never creates its key.
    fn release_growth(&self, key: &[u8], value: &[u8]) -> Growth {
        let growth = self.key_growth(key, value);
        if growth.is_new_data {
            Growth::default()
        } else {
            growth
        }
    }

    /// A waiter has its own copy of the key and the value, which stays in memory until it gets the lock.
    fn waiter_growth(&self, lock: &v1::KvLock) -> Growth {
        let bytes = row_size_bytes(lock.key.len() + lock.value.len());
        Growth {
            bytes,
            memory_bytes: bytes,
            ..self.lock_growth(&lock.key, &lock.value)
        }
    }

    fn fair_acquire_growth(&self, acquire: &v1::FairLockAcquire) -> Growth {
        let (locks, name, value) = (&self.fair_locks, &acquire.name, acquire.value.as_deref());
        // A request with the value of an existing entry renews that entry.
        if value.is_some_and(|value| locks.by_value(name, value).is_some()) {
            return Growth::default();
        }
        let bytes = row_size_bytes(name.len() + value.map_or(0, <[u8]>::len));
        Growth::in_memory(
            bytes,
            locks.holder(name).is_none() && locks.idle.get(name).is_none(),
        )
    }

    /// A renewal by index may replace the entry's value.
    fn fair_renew_growth(&self, renew: &v1::FairLockRenew) -> Growth {
        let len = |value: &Option<Bytes>| value.as_deref().map_or(0, <[u8]>::len);
        let entry = renew
            .index
            .and_then(|index| self.fair_lock_entry(&renew.name, index));
        let bytes = entry.map_or(0, |entry| len(&renew.value).saturating_sub(len(&entry.value)));
        Growth::in_memory(bytes as u64, false)
    }

    /// Includes the name and tags that the check copies from its service, which is either stored already or
    /// `registered` by the same command.
    fn check_growth(&self, check: &v1::CheckRow, registered: Option<&v1::ServiceRow>) -> Growth {
        let stored = || {
            self.service(&check.node, &check.service_id)
                .map(|service| &**service)
        };
        let mut row = check.clone();
        if check.status == CRITICAL
            && check.output.len() <= FAILURE_OUTPUT_MAX_BYTES
            && let Some(old) = self.check(&check.node, &check.check_id)
        {
            row.status.clone_from(&old.status);
            row.output.clone_from(&old.output);
        }
        if let Some(service) = registered
            .filter(|service| service.id == check.service_id)
            .or_else(stored)
        {
            row.service_name.clone_from(&service.service);
            row.service_tags.clone_from(&service.tags);
        }
        self.catalog.checks.growth(Some(&row))
    }

    fn txn_op_growth(&self, op: &txn_op::Op) -> Growth {
        let writes = |verb| matches!(verb, CatalogVerb::Set | CatalogVerb::Cas);
        match op {
            txn_op::Op::Kv(op) => match op.verb() {
                KvVerb::Set | KvVerb::Cas => self.write_growth(&op.key, &op.value),
                KvVerb::Unlock => self.release_growth(&op.key, &op.value),
                KvVerb::Lock => self.lock_growth(&op.key, &op.value),
                _ => Growth::default(),
            },
            txn_op::Op::Node(op) if writes(op.verb()) => self.catalog.nodes.growth(op.node.as_ref()),
            txn_op::Op::Service(op) if writes(op.verb()) => self.catalog.services.growth(op.service.as_ref()),
            txn_op::Op::Check(op) if writes(op.verb()) => {
                op.check.iter().map(|check| self.check_growth(check, None)).sum()
            }
            _ => Growth::default(),
        }
    }

    fn acl_growth(&self, row: &acl_set::Row) -> Growth {
        match row {
            acl_set::Row::Token(row) => self.acl.tokens.growth(Some(row)),
            acl_set::Row::Policy(row) => self.acl.policies.growth(Some(row)),
            acl_set::Row::Role(row) => self.acl.roles.growth(Some(row)),
            acl_set::Row::AuthMethod(row) => self.acl.methods.growth(Some(row)),
            acl_set::Row::BindingRule(row) => self.acl.bindings.growth(Some(row)),
        }
    }
}
