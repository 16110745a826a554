//! Commands that acquire and release KV locks, and the lock-delays that block acquisition after the holder's
//! session is invalidated.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::limits::LOCK_DELAY_MAX;
use lictor_proto::v1::{self, LockDelayRow};

use super::Apply;
use crate::row::{KvFields, KvRow};
use crate::{ApplyError, Effect, Table, TableRow};

impl Apply<'_> {
    /// Applies a [`v1::KvLock`] with [`Self::kv_lock`]. Its author is already in `self.author`.
    pub(super) fn kv_lock_command(&mut self, command: &v1::KvLock) -> Result<bool, ApplyError> {
        let v1::KvLock {
            key,
            value,
            flags,
            session,
            checked_at,
            author: _,
        } = command;
        self.kv_lock(key, value, *flags, session, *checked_at)
    }

    /// Acquires a lock (Consul's `acquire` operation) and returns whether it succeeded.
    ///
    /// Only the leader times lock-delays, so it checks them before it proposes the command. `checked_at` is
    /// the index of the leader's state machine at the time of that check. A lock-delay that was set after
    /// that index makes the acquisition fail.
    pub(super) fn kv_lock(
        &mut self,
        key: &Bytes,
        value: &[u8],
        flags: u64,
        session: &str,
        checked_at: u64,
    ) -> Result<bool, ApplyError> {
        if self.has_lock_delay_since(key, checked_at) {
            return Ok(false);
        }
        self.check_session(session)?;
        // The holder may reacquire the lock. Any other session gets a free lock only if no session is queued
        // for it.
        let can_acquire = match self.state.kv.rows.get(key).and_then(KvRow::session) {
            Some(holder) => holder == session,
            None => self.state.kv.lock_waiters.queue(key).next().is_none(),
        };
        if can_acquire {
            self.take_lock(key, value, flags, session);
        }
        Ok(can_acquire)
    }

    /// Makes `session` the lock holder. The caller must have checked that no other session holds the lock.
    pub(super) fn take_lock(&mut self, key: &Bytes, value: &[u8], flags: u64, session: &str) {
        let old = self.state.kv.rows.get(key).cloned();
        let lock_index = match &old {
            None => 1,
            Some(row) => row.lock_index() + u64::from(row.session().is_none()),
        };
        self.remove_lock_delay(key);
        self.clear_ttl(key);
        let new = KvFields {
            value: value.into(),
            flags,
            session: Some(session),
            lock_index,
            ..KvFields::default()
        };
        self.kv_write(key, old.as_ref(), &new);
    }

    /// Releases a lock (Consul's `release` operation) and writes the value and flags. Returns `false` if
    /// `session` does not hold the lock.
    pub(super) fn kv_unlock(
        &mut self,
        key: &Bytes,
        value: &[u8],
        flags: u64,
        session: &str,
    ) -> Result<bool, ApplyError> {
        if session.is_empty() {
            return Err(ApplyError::MissingSession);
        }
        let Some(old) = self
            .state
            .kv
            .rows
            .get(key)
            .filter(|row| row.session() == Some(session))
            .cloned()
        else {
            return Ok(false);
        };
        let lock_index = old.lock_index();
        self.clear_ttl(key);
        self.kv_write(
            key,
            Some(&old),
            &KvFields {
                value: value.into(),
                flags,
                lock_index,
                ..KvFields::default()
            },
        );
        Ok(true)
    }

    /// Returns whether a lock-delay was set on `key` after index `checked_at`.
    pub(super) fn has_lock_delay_since(&self, key: &[u8], checked_at: u64) -> bool {
        self.state
            .kv
            .lock_delays
            .get(key)
            .is_some_and(|delay| delay.set_index > checked_at)
    }

    /// Checks that the session exists. The lookup ignores the case of the ID.
    pub(super) fn check_session(&self, session: &str) -> Result<(), ApplyError> {
        if session.is_empty() {
            return Err(ApplyError::MissingSession);
        }
        match SessionId::parse(session).and_then(|id| self.state.sessions.get(&id.0)) {
            Some(_) => Ok(()),
            None => Err(ApplyError::InvalidSession(session.to_owned())),
        }
    }

    /// Starts a lock-delay on `key`, unless `delay_ms` is 0.
    pub(super) fn start_lock_delay(&mut self, key: &Bytes, delay_ms: u64) {
        if delay_ms == 0 {
            return;
        }
        let row = Arc::new(LockDelayRow {
            key: Bytes::copy_from_slice(key),
            set_index: self.index,
            delay_ms,
            started_ms: self.state.clock_ms,
        });
        self.state.kv.lock_delays.add(&row);
        self.emit(Effect::LockDelaySet {
            key: row.key.clone(),
            set_index: self.index,
            delay_ms,
        });
        self.record_put(TableRow::LockDelay(row));
        self.lock_queues_changed();
    }

    /// Removes expired lock-delays. A newer lock-delay on the same key is left in place.
    pub(super) fn expire_lock_delays(&mut self, command: &v1::LockDelayExpire) {
        for expired in &command.delays {
            let delay = self.state.kv.lock_delays.get(&expired.key);
            if delay.is_some_and(|delay| delay.set_index == expired.set_index) {
                self.remove_lock_delay(&expired.key);
                self.mark_released(&expired.key);
            }
        }
    }

    fn remove_lock_delay(&mut self, key: &Bytes) {
        if let Some(removed) = self.state.kv.lock_delays.remove(key) {
            self.emit(Effect::LockDelayRemoved {
                key: key.clone(),
                set_index: removed.set_index,
            });
            self.record_delete(Table::LockDelay, key.clone());
            self.lock_queues_changed();
        }
    }
}

/// Returns the effective lock-delay in milliseconds: rounded up, capped at [`LOCK_DELAY_MAX`], and 0 if the
/// requested value is not positive.
pub(crate) fn effective_delay_ms(lock_delay_ns: i64) -> u64 {
    let max_ms = u64::try_from(LOCK_DELAY_MAX.as_millis()).unwrap_or(u64::MAX);
    u64::try_from(lock_delay_ns)
        .unwrap_or(0)
        .div_ceil(1_000_000)
        .min(max_ms)
}
