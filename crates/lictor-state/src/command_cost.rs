//! Measures the commands whose cost can exceed their size, so that they can be rejected or paced before they
//! are proposed. `docs/internals/command-costs.md` lists the cost of every command.

use std::sync::Arc;

use lictor_proto::limits::{CLEANUP_ROW_BYTES, CLEANUP_ROWS_MAX, COPIED_BYTES_MAX};
use lictor_proto::v1::txn_op::Op;
use lictor_proto::v1::{self, CatalogVerb, CheckRow, ServiceRow, SessionRow};
use lictor_proto::{Command, SessionId};

use crate::composite_key::Key;
use crate::kv_and_catalog_tables::{CRITICAL, bound_checks};
use crate::{KvRow, State};

/// The number of bytes that a copied tag counts in addition to its length: the size of a `String` on a 64-bit
/// platform. It is a constant because the result must not depend on the platform.
const TAG_OVERHEAD_BYTES: usize = 24;

/// The error for a command that would copy more than [`COPIED_BYTES_MAX`] bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("request is too large: it would copy more than {COPIED_BYTES_MAX} bytes of {0}")]
pub struct CopyLimitExceeded(&'static str);

impl CopyLimitExceeded {
    /// Each check stores a copy of its service's name and tags.
    pub const SERVICE_CHECKS: Self =
        Self("service names and tags into checks; use fewer checks, or shorter names and tags");
    const SESSION_CHECKS: Self = Self("node names, one for each check of a session; use fewer checks");
    const LOCKED_VALUES: Self = Self("values of locked keys; import fewer locks per request");

    /// Returns the sum of `sizes`, or this error as soon as the sum exceeds the limit.
    fn check(self, mut sizes: impl Iterator<Item = usize>) -> Result<usize, Self> {
        let add = |sum: usize, size| Some(sum.saturating_add(size)).filter(|sum| *sum <= COPIED_BYTES_MAX);
        sizes.try_fold(0, add).ok_or(self)
    }
}

/// Returns the number of bytes that each check of a service counts against [`COPIED_BYTES_MAX`].
pub fn bytes_copied_per_check(service_name: &str, tags: &[String]) -> usize {
    service_name.len()
        + tags
            .iter()
            .map(|tag| TAG_OVERHEAD_BYTES + tag.len())
            .sum::<usize>()
}

/// Returns how many rows a key and value of this total size count against [`CLEANUP_ROWS_MAX`].
pub(crate) fn cleanup_rows_for(len_bytes: usize) -> usize {
    1 + len_bytes / CLEANUP_ROW_BYTES
}

/// Returns how many rows the release of the lock on `row` counts against [`CLEANUP_ROWS_MAX`].
pub(crate) fn cleanup_rows_for_lock(row: &KvRow) -> usize {
    cleanup_rows_for(row.key().len() + row.value().len())
}

impl State {
    /// Checks that applying `command` to this state copies at most [`COPIED_BYTES_MAX`] bytes between rows,
    /// and returns their number. Apply repeats the check, because the state may change after the command is proposed.
    pub fn check_copy_limit(&self, command: &Command) -> Result<usize, CopyLimitExceeded> {
        // The key of each entry in the index of sessions by check starts with the node name.
        let session_bytes = |row: &SessionRow| row.node.len().saturating_mul(bound_checks(row).count());
        match command {
            Command::Register(register) => {
                self.check_copied_tags(register.service.iter(), register.checks.iter())
            }
            Command::Txn(txn) => {
                let is_set = |verb| matches!(verb, CatalogVerb::Set | CatalogVerb::Cas);
                let services = txn.ops.iter().filter_map(|op| match &op.op {
                    Some(Op::Service(op)) if is_set(op.verb()) => op.service.as_ref(),
                    _ => None,
                });
                let checks = txn.ops.iter().filter_map(|op| match &op.op {
                    Some(Op::Check(op)) if is_set(op.verb()) => op.check.as_ref(),
                    _ => None,
                });
                self.check_copied_tags(services, checks)
            }
            Command::SessionCreate(create) => {
                CopyLimitExceeded::SESSION_CHECKS.check(create.session.iter().map(session_bytes))
            }
            Command::Adopt(adopt) => {
                let names =
                    CopyLimitExceeded::SESSION_CHECKS.check(adopt.sessions.iter().map(session_bytes))?;
                let rows = adopt.locks.iter().filter_map(|lock| self.kv_get(&lock.key));
                CopyLimitExceeded::LOCKED_VALUES.check(rows.map(|row| row.value().len()).chain([names]))
            }
            _ => Ok(0),
        }
    }

    /// Checks the bytes that writing `checks` copies from their services. A check's service is either stored
    /// already, or one of the `services` that the same command writes, so the largest of these is counted.
    fn check_copied_tags<'a>(
        &self,
        services: impl Iterator<Item = &'a ServiceRow>,
        checks: impl Iterator<Item = &'a CheckRow>,
    ) -> Result<usize, CopyLimitExceeded> {
        let size = |service: &ServiceRow| bytes_copied_per_check(&service.service, &service.tags);
        let written = services.map(size).max().unwrap_or(0);
        let sizes = checks.filter(|check| !check.service_id.is_empty()).map(|check| {
            let stored = self.service(&check.node, &check.service_id);
            stored.map_or(0, |service| size(service)).max(written)
        });
        CopyLimitExceeded::SERVICE_CHECKS.check(sizes)
    }

    /// Returns whether the leader must propose a `Cleanup` command, because earlier entries left locks to
    /// release, or tombstones or history to remove.
    pub fn needs_cleanup(&self) -> bool {
        let oldest_tombstone = || self.kv.reap_index.iter().next();
        !self.kv.invalidated_sessions.is_empty()
            || self.history.needs_cleanup
            || oldest_tombstone().is_some_and(|row| row.index() <= self.indexes.tombstone_horizon)
    }

    /// Estimates how many locks `command` releases by invalidating sessions, or how many rows it expires or moves
    /// to the history recursively, up to [`CLEANUP_ROWS_MAX`]. The leader limits the sum over the unapplied
    /// commands, so that many such commands together delay other writes no longer than a large one.
    pub fn estimate_cleanup_rows(&self, command: &Command) -> usize {
        let rows = match command {
            Command::Cleanup(_) => CLEANUP_ROWS_MAX,
            Command::LockDelayExpire(expire) => expire.delays.len(),
            Command::KvExpire(expire) => expire.ttls.len(),
            Command::EvictQueueEntries(evict) => evict.entries.len(),
            Command::KvDeleteTree(_) | Command::Txn(_) => {
                self.count_recorded_deletions(command, CLEANUP_ROWS_MAX)
            }
            _ if self.kv.held.is_empty() => 0,
            Command::SessionDestroy(destroy) => {
                self.count_lock_rows(self.sessions.get(&destroy.id).into_iter())
            }
            Command::Register(register) => {
                let checks = register.checks.iter();
                let critical = checks.filter(|check| check.status.is_empty() || check.status == CRITICAL);
                self.count_lock_rows(
                    critical.flat_map(|check| self.sessions.by_check(&check.node, &check.check_id)),
                )
            }
            Command::Deregister(deregister) => self.count_deregistered_lock_rows(deregister),
            _ => 0,
        };
        rows.min(CLEANUP_ROWS_MAX)
    }

    fn count_deregistered_lock_rows(&self, deregister: &v1::Deregister) -> usize {
        let node = &deregister.node;
        if !deregister.check_id.is_empty() {
            self.count_lock_rows(self.sessions.by_check(node, &deregister.check_id))
        } else if !deregister.service_id.is_empty() {
            let checks = self.checks_of_service(node, &deregister.service_id);
            self.count_lock_rows(checks.flat_map(|check| self.sessions.by_check(node, &check.check_id)))
        } else {
            self.count_lock_rows(self.sessions_of_node(node))
        }
    }

    /// Counts the locks of `sessions` in the units of [`CLEANUP_ROWS_MAX`]. Examines at most that many
    /// sessions and locks.
    fn count_lock_rows<'a>(&self, sessions: impl Iterator<Item = &'a Arc<SessionRow>>) -> usize {
        let mut rows = 0;
        for id in sessions
            .take(CLEANUP_ROWS_MAX)
            .filter_map(|row| SessionId::from_slice(&row.id))
        {
            let prefix = Key::session(id);
            for held in self.kv.held.prefix(&prefix) {
                rows += self
                    .kv_get(&held.key()[prefix.len()..])
                    .map_or(1, cleanup_rows_for_lock);
                if rows >= CLEANUP_ROWS_MAX {
                    return rows;
                }
            }
        }
        rows
    }
}
