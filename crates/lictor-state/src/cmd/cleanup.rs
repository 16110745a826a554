//! Releases the locks of invalidated sessions, a bounded number per Raft log entry.
//!
//! The entry that invalidates a session releases its locks, as in Consul, until the entry's budget of
//! [`CLEANUP_ROWS_MAX`](lictor_proto::limits::CLEANUP_ROWS_MAX) is used up. A session with locks left gets an
//! [`InvalidatedSessionRow`], and the leader proposes `Cleanup` entries for as long as such a row exists.
//!
//! Meanwhile, readers still see the session on the remaining keys, but commands do not: a command first
//! releases the lock on each key that it names. The invalidated session therefore cannot use its locks, no
//! write bypasses a lock-delay, and the cleanup never deletes a value that was written after the invalidation
//! (test `commands_treat_unreleased_locks_as_released`).

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{self, InvalidatedSessionRow};
use lictor_proto::{Command, SessionId};

use super::Apply;
use crate::command_cost::cleanup_rows_for_lock;
use crate::composite_key::Key;
use crate::row::{Author, IndexedKey, KvFields, KvRow};
use crate::{Table, TableRow};

impl Apply<'_> {
    /// Releases the locks of a session that this command has invalidated. Records the session for a later
    /// `Cleanup` command if some locks remain.
    pub(super) fn start_lock_release(&mut self, session: InvalidatedSessionRow) {
        if !self.release_locks(&session) {
            let row = Arc::new(session);
            self.state.kv.invalidated_sessions.add(&row);
            self.record_put(TableRow::InvalidatedSession(row));
        }
    }

    /// Continues to release the locks of invalidated sessions, and then to remove reaped tombstones and
    /// discarded history.
    pub(super) fn cleanup(&mut self) {
        while self.cleanup_budget > 0 {
            let Some(session) = self.state.kv.invalidated_sessions.iter().next().cloned() else {
                break;
            };
            if self.release_locks(&session) {
                self.state.kv.invalidated_sessions.remove(&session.id);
                self.record_delete(Table::InvalidatedSession, session.id.clone());
                self.spend_cleanup_budget(1);
            }
        }
        self.reap_tombstones(self.state.indexes.tombstone_horizon);
        self.clean_up_history();
    }

    pub(super) fn spend_cleanup_budget(&mut self, rows: usize) {
        self.cleanup_budget = self.cleanup_budget.saturating_sub(rows);
    }

    /// Releases the session's locks in key order, as far as the budget allows. Returns whether none remain.
    fn release_locks(&mut self, session: &InvalidatedSessionRow) -> bool {
        let prefix = Key::bytes(&session.id);
        let held = self.state.kv.held.prefix(&prefix);
        // The additional entry shows whether any locks remain.
        let held: Vec<IndexedKey> = held.take(self.cleanup_budget + 1).cloned().collect();
        for entry in held {
            if self.cleanup_budget == 0 {
                return false;
            }
            let row = self.state.kv.rows.get(&entry.key()[prefix.len()..]).cloned();
            self.spend_cleanup_budget(row.as_ref().map_or(1, cleanup_rows_for_lock));
            if let Some(row) = row {
                self.release_lock(&row, session);
            }
        }
        true
    }

    /// Releases or deletes a key that an invalidated session holds, and starts the key's lock-delay.
    fn release_lock(&mut self, row: &KvRow, session: &InvalidatedSessionRow) {
        let key = Bytes::copy_from_slice(row.key());
        self.start_lock_delay(&key, session.lock_delay_ms);
        match session.behavior() {
            v1::SessionBehavior::Release => {
                let released = KvFields {
                    session: None,
                    ..row.fields()
                };
                let author =
                    std::mem::replace(&mut self.author, session.author.as_ref().map(Author::from_proto));
                self.kv_write(&key, Some(row), &released);
                self.author = author;
            }
            v1::SessionBehavior::Delete => {
                self.kv_delete(&key, None);
            }
        }
    }

    /// Releases the lock on `key` now if its holder has been invalidated.
    pub(super) fn release_if_invalidated(&mut self, key: &[u8]) {
        let kv = &self.state.kv;
        if kv.invalidated_sessions.is_empty() {
            return;
        }
        let Some(row) = kv.rows.get(key).cloned() else {
            return;
        };
        let holder = row.session().and_then(SessionId::parse);
        if let Some(session) = holder.and_then(|id| kv.invalidated_sessions.get(&id.0)).cloned() {
            self.release_lock(&row, &session);
        }
    }

    /// Calls [`Self::release_if_invalidated`] for the key of a single-key command. Commands on several keys
    /// call it themselves.
    pub(super) fn release_command_key(&mut self, command: &Command) {
        if let Command::KvSet(v1::KvSet { key, .. })
        | Command::KvSetTtl(v1::KvSetTtl {
            set: Some(v1::KvSet { key, .. }),
            ..
        })
        | Command::KvDelete(v1::KvDelete { key, .. })
        | Command::KvLock(v1::KvLock { key, .. })
        | Command::KvLockEnqueue(v1::KvLockEnqueue {
            lock: Some(v1::KvLock { key, .. }),
            ..
        })
        | Command::KvUnlock(v1::KvUnlock { key, .. }) = command
        {
            self.release_if_invalidated(key);
        }
    }
}
