//! Commands that write and delete keys.

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::limits::CLEANUP_ROWS_MAX;
use lictor_proto::v1::{KvSet, LockEndReason};

use super::Apply;
use crate::btree::Tree;
use crate::composite_key::{Key, TombstoneKind, reap_key};
use crate::row::{IndexedKey, KvFields, KvRow};
use crate::{Dirty, Effect, LargeValue, Table, TableRow, Value};

/// The flags with which Consul's clients mark the keys of a semaphore. `lictor-client` has the same constant,
/// because it is published without the server's crates.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

impl Apply<'_> {
    /// Applies a [`KvSet`] with [`Self::kv_set`]. Its author is already in `self.author`.
    pub(super) fn kv_set_command(&mut self, command: &KvSet) -> bool {
        let KvSet {
            key,
            value,
            flags,
            cas,
            author: _,
        } = command;
        self.kv_set(key, value, *flags, *cas)
    }

    /// Writes a key (Consul's `set` and `cas` operations). The lock holder is preserved and `LockIndex` is
    /// reset to 0.
    ///
    /// `cas` is the `ModifyIndex` that the key must have, or 0 if the key must not exist. Returns `false` on
    /// a mismatch.
    pub(super) fn kv_set(&mut self, key: &Bytes, value: &[u8], flags: u64, cas: Option<u64>) -> bool {
        let old = self.state.kv.rows.get(key).cloned();
        let found = old.as_ref().map_or(0, KvRow::modify_index);
        if cas.is_some_and(|expected| expected != found) {
            return false;
        }
        self.clear_ttl(key);
        let session = old.as_ref().and_then(KvRow::session);
        self.kv_write(
            key,
            old.as_ref(),
            &KvFields {
                value: Value::Inline(value),
                flags,
                session,
                ..KvFields::default()
            },
        );
        true
    }

    /// Replaces `old`, the current row of `key`, with the value, flags, session and `LockIndex` of `new`.
    /// The state does not change if all four are the same.
    pub(super) fn kv_write(&mut self, key: &Bytes, old: Option<&KvRow>, new: &KvFields<'_>) {
        let large = match new.value {
            Value::Inline(bytes) => LargeValue::copy_if_large(bytes, self.state.large_value_min_bytes()),
            Value::Large(_) => None,
        };
        let value = large.as_ref().map_or(new.value, Value::Large);
        // Reusing an equal value saves writing it to disk again.
        let old_value = old.map(KvRow::value).filter(|old| *old == value);
        let is_rewritten = match (old_value, new.value) {
            (Some(Value::Large(stored)), Value::Inline(contents)) => {
                self.rewritten_values
                    .push((stored.clone(), Bytes::copy_from_slice(contents)));
                true
            }
            _ => false,
        };
        let same = |old: KvFields<'_>| {
            (old.flags, old.lock_index, old.session) == (new.flags, new.lock_index, new.session)
        };
        if let Some(old) = old.filter(|old| old_value.is_some() && same(old.fields())) {
            if is_rewritten {
                // The checkpoint thread verifies the stored replica when it handles the row.
                self.record_put(TableRow::Kv(old.clone()));
            }
            return;
        }
        let create_index = old.map_or(self.index, KvRow::create_index);
        let same_holder = old.filter(|old| old.session() == new.session);
        let row = KvRow::new(&KvFields {
            key,
            value: old_value.unwrap_or(value),
            flags: new.flags,
            session: new.session,
            acquire_index: same_holder.map_or(self.index, KvRow::acquire_index),
            create_index,
            modify_index: self.index,
            lock_index: new.lock_index,
            author: self.author,
        });
        self.note_change(key, old);
        self.update_lock_holder(
            key,
            old.and_then(KvRow::session),
            new.session,
            LockEndReason::Released,
        );
        if old.is_none() && !self.state.kv.tombstones.is_empty() {
            self.drop_tombstone(key);
        }
        self.state.kv.rows.insert(row.clone());
        self.state.indexes.kv = self.index;
        self.effects.dirty.push(Dirty::Key(key.clone()));
        self.record_put(TableRow::Kv(row));
    }

    /// Deletes a key (Consul's `delete` and `delete-cas` operations). Returns `false` only if the key exists
    /// and its `ModifyIndex` differs from `cas`.
    pub(super) fn kv_delete(&mut self, key: &Bytes, cas: Option<u64>) -> bool {
        let Some(row) = self.state.kv.rows.get(key) else {
            return true;
        };
        if cas.is_some_and(|expected| expected != row.modify_index()) {
            return false;
        }
        let row = row.clone();
        self.note_change(key, Some(&row));
        self.clear_ttl(key);
        // Consul's clients release a semaphore by deleting their contender key, so that is a release and not a lost lock.
        let reason = if row.fields().flags == SEMAPHORE_FLAGS {
            LockEndReason::Released
        } else {
            LockEndReason::KeyDeleted
        };
        self.update_lock_holder(key, row.session(), None, reason);
        self.state.kv.rows.remove(key);
        self.record_delete(Table::Kv, key.clone());
        self.add_tombstone(key);
        self.effects.dirty.push(Dirty::Key(key.clone()));
        true
    }

    /// Deletes all keys under a prefix (Consul's `delete-tree` operation).
    ///
    /// One tombstone for the whole prefix replaces all older tombstones and marks under it. The empty prefix
    /// needs no tombstone, because listing it returns the index of the whole KV table. Instead, all
    /// deletions up to this index are marked as no longer known.
    pub(super) fn kv_delete_tree(&mut self, prefix: &Bytes) {
        self.note_tree_deletion(prefix);
        let before = self.state.kv.rows.clone();
        // The callback deliberately ignores the removed rows: with a million keys, reading each row would
        // mostly cause cache misses.
        let removed = self.state.kv.rows.remove_prefix(prefix, |_| {});
        if removed == 0 {
            return;
        }
        self.unindex_held_keys(prefix, &before, removed);
        self.mark_prefix_released(prefix);
        self.clear_ttls_under(prefix);
        self.record_delete_prefix(Table::Kv, prefix);
        self.drop_tombstones_under(prefix);
        self.drop_marks_under(prefix);
        if prefix.is_empty() {
            // Deleting all keys drops every tombstone and leaves no new one, so record that deletions up to
            // this index are no longer known.
            self.state.indexes.deletion_floor = self.index;
            self.state.indexes.tombstone_horizon = self.index;
        } else {
            let tombstone = IndexedKey::new(prefix, self.index);
            self.state.kv.prefix_tombstones.insert(tombstone.clone());
            let key = reap_key(self.index, TombstoneKind::Prefix, prefix);
            self.state.kv.reap_index.insert(IndexedKey::new(&key, self.index));
            self.record_put(TableRow::KvTree(tombstone));
            self.emit_tombstone_event();
        }
        self.state.indexes.kv = self.index;
        self.state.indexes.tombstones = self.index;
        self.effects.dirty.push(Dirty::Tree(prefix.clone()));
    }

    /// Removes the keys under `prefix` from the secondary index of locked keys. `before` is the KV table
    /// before the deletion, in which the prefix had `count` rows. Scans either the locked keys or the deleted
    /// rows, whichever set is smaller. Starts the lock-delay of each key whose holder had been invalidated.
    fn unindex_held_keys(&mut self, prefix: &[u8], before: &Tree<KvRow>, count: usize) {
        const SESSION_BYTES: usize = 16;
        let held = &self.state.kv.held;
        let removed_keys: Vec<Bytes> = if held.len() <= count {
            let has_prefix = |entry: &&IndexedKey| entry.key()[SESSION_BYTES..].starts_with(prefix);
            let matching = held.iter().filter(has_prefix);
            matching
                .map(|entry| Bytes::copy_from_slice(entry.key()))
                .collect()
        } else {
            let holder = |row: &KvRow| row.session().and_then(SessionId::parse);
            let rows = before.prefix(prefix);
            rows.filter_map(|row| {
                Some(
                    Key::session(holder(row)?)
                        .and_bytes(row.key())
                        .into_bytes()
                        .into(),
                )
            })
            .collect()
        };
        for key in removed_keys.iter().take(CLEANUP_ROWS_MAX) {
            let (id, key) = key.split_at(SESSION_BYTES);
            let id = SessionId::from_slice(id).unwrap_or_default();
            let ending = self
                .state
                .lock_ending(key, id, self.index, LockEndReason::KeyDeleted);
            self.effects.lock_endings.extend(ending);
        }
        for key in removed_keys {
            self.state.kv.held.remove(&key);
            if let Some(session) = self.state.kv.invalidated_sessions.get(&key[..SESSION_BYTES]) {
                self.start_lock_delay(&key.slice(SESSION_BYTES..), session.lock_delay_ms);
            }
        }
    }

    fn drop_tombstones_under(&mut self, prefix: &Bytes) {
        let kv = &mut self.state.kv;
        let mut reaped = Vec::new();
        let tombstones = kv.tombstones.remove_prefix(prefix, |row| {
            reaped.push(reap_key(row.index(), TombstoneKind::Key, row.key()));
        });
        let prefix_tombstones = kv.prefix_tombstones.remove_prefix(prefix, |row| {
            reaped.push(reap_key(row.index(), TombstoneKind::Prefix, row.key()));
        });
        for key in reaped {
            kv.reap_index.remove(&key);
        }
        if tombstones > 0 {
            self.record_delete_prefix(Table::KvTomb, prefix);
        }
        if prefix_tombstones > 0 {
            self.record_delete_prefix(Table::KvTree, prefix);
        }
    }

    fn add_tombstone(&mut self, key: &Bytes) {
        let tombstone = IndexedKey::new(key, self.index);
        self.state.kv.tombstones.insert(tombstone.clone());
        let reap = reap_key(self.index, TombstoneKind::Key, key);
        self.state
            .kv
            .reap_index
            .insert(IndexedKey::new(&reap, self.index));
        self.state.indexes.kv = self.index;
        self.state.indexes.tombstones = self.index;
        self.record_put(TableRow::KvTomb(tombstone));
        self.emit_tombstone_event();
    }

    /// Removes the tombstone of a key that is being recreated. The new row has a higher `ModifyIndex`, so the
    /// tombstone is redundant.
    fn drop_tombstone(&mut self, key: &Bytes) {
        if let Some(old) = self.state.kv.tombstones.remove(key) {
            self.state
                .kv
                .reap_index
                .remove(&reap_key(old.index(), TombstoneKind::Key, key));
            self.record_delete(Table::KvTomb, key.clone());
        }
    }

    /// Notifies the leader, once per command, that there is a new tombstone to reap later.
    fn emit_tombstone_event(&mut self) {
        let effect = Effect::Tombstone { index: self.index };
        if self.effects.events.last() != Some(&effect) {
            self.emit(effect);
        }
    }

    /// Updates the secondary index of locked keys when the lock holder changes. Session IDs are compared
    /// exactly as the client sent them, including case.
    fn update_lock_holder(
        &mut self,
        key: &[u8],
        from: Option<&str>,
        to: Option<&str>,
        reason: LockEndReason,
    ) {
        if from == to {
            return;
        }
        if to.is_none() {
            self.mark_released(key);
        }
        if let Some(id) = from.and_then(SessionId::parse) {
            self.state.kv.held.remove(&Key::session(id).and_bytes(key));
            self.effects
                .lock_endings
                .extend(self.state.lock_ending(key, id, self.index, reason));
        }
        if let Some(id) = to.and_then(SessionId::parse) {
            self.state
                .kv
                .held
                .insert(IndexedKey::new(&Key::session(id).and_bytes(key), 0));
        }
    }
}
