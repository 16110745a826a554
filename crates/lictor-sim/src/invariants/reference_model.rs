//! A reference state machine. Each committed Raft log entry is applied to it once, when the first server
//! applies the entry. The entry's effects are passed to the other checkers, and every server's state must
//! match the reference.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::v1::{AclDelete, KvLockEnqueue, acl_delete};
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogPosition};
use lictor_state::{Effect, Effects, Outcome, QueueOutcome, RowWrite, State, TableRow, snapshot};

use super::{
    AclChecker, CheckResult, DurabilityChecker, InvariantViolation, NUMBERED_PREFIX, RenewalChecker,
    WriteChecker, ensure,
};
use crate::server::SimContext;

/// Interval, in Raft log indexes, at which the servers' states are compared with the reference state.
const COMPARE_EVERY: u64 = 64;
/// Number of past reference states kept for comparison with lagging servers.
const STATES_KEPT: usize = 250;

/// The reference state that all servers must match.
#[derive(Debug)]
pub struct ReferenceModel {
    state: State,
    /// Past reference states, by log index.
    states: BTreeMap<LogIndex, State>,
    pub(crate) acl: AclChecker,
    pub(crate) renewals: RenewalChecker,
    pub(crate) durability: DurabilityChecker,
    pub(crate) writes: WriteChecker,
    /// The snapshot that this run has saved and may restore.
    pub(crate) saved_snapshot: Option<State>,
}

impl Default for ReferenceModel {
    fn default() -> Self {
        let mut state = State::default();
        state.apply_empty(LogPosition::BOOTSTRAP.index, LogPosition::BOOTSTRAP.term);
        Self {
            state,
            states: BTreeMap::new(),
            acl: AclChecker::default(),
            renewals: RenewalChecker::default(),
            durability: DurabilityChecker::default(),
            writes: WriteChecker::default(),
            saved_snapshot: None,
        }
    }
}

impl ReferenceModel {
    /// Returns the state after the latest entry that any server has applied.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Advances the reference state machine to the applied index of `server_state`, using the server's Raft
    /// log `entries`, and compares the two states.
    pub(crate) fn check_server(
        context: &mut SimContext<'_>,
        server: u64,
        entries: &BTreeMap<LogIndex, LogEntry>,
        server_state: &State,
    ) -> CheckResult {
        let (applied, term) = server_state.applied();
        for index in context.model.state.applied().0.0 + 1..=applied.0 {
            let entry = entries.get(&LogIndex(index));
            let entry = entry.ok_or_else(|| {
                InvariantViolation(format!(
                    "server {server} applied entry {index}, which is not in its log"
                ))
            })?;
            apply(entry, context)?;
        }
        // A Raft snapshot replaces the state before the log is reset, so the log can still have a conflicting
        // entry at its index. `DurabilityChecker` compares the snapshot's term with that of the committed entry.
        if let Some(entry) = entries
            .get(&applied)
            .filter(|_| server_state.replaced_at() != applied)
        {
            ensure(entry.term == term, || {
                format!("server {server} applied an entry at index {applied} whose term differs from its log")
            })?;
        }
        let Some(state) = context.model.states.get(&applied) else {
            return Ok(());
        };
        let is_equal =
            state.applied() == server_state.applied() && state_hash(state)? == state_hash(server_state)?;
        ensure(is_equal, || {
            format!("state of server {server} differs from the reference state at index {applied}")
        })
    }
}

fn apply(entry: &LogEntry, context: &mut SimContext<'_>) -> CheckResult {
    let (index, term) = (entry.index, entry.term);
    let model = &mut *context.model;
    let mut effects = Effects::default();
    let (mut acquired, mut expires_keys) = (None, false);
    if entry.data.is_empty() || entry.kind != EntryKind::Normal {
        model.state.apply_empty(index, term);
    } else {
        let command = Command::from_entry_bytes(entry.data.clone()).ok().flatten();
        let command =
            command.ok_or_else(|| InvariantViolation(format!("log entry {index} is not a valid command")))?;
        if matches!(command, Command::Restore(_)) {
            return apply_restore(entry, context);
        }
        let is_free = |state: &State, key: &[u8]| state.kv_get(key).is_none_or(|row| row.session().is_none());
        let was_free = match &command {
            Command::KvLock(lock) | Command::KvLockEnqueue(KvLockEnqueue { lock: Some(lock), .. }) => {
                is_free(&model.state, &lock.key).then(|| lock.key.clone())
            }
            _ => None,
        };
        context.stats.versioned_entries += u64::from(command.min_cluster_version() > 0);
        if let Command::AclDelete(AclDelete { row, .. }) = &command {
            context.stats.tokens_reaped += u64::from(matches!(row, Some(acl_delete::Row::Token(_))));
        }
        expires_keys = matches!(command, Command::KvExpire(_));
        model.acl.on_command(&command, context.now * 1000)?;
        let outcome = model.state.apply(index, term, &command, &mut effects);
        context.stats.lock_retries += u64::from(is_lock_retry(&command, &outcome, &model.state));
        if let Command::KvSet(set) = &command
            && set.key.starts_with(NUMBERED_PREFIX.as_bytes())
        {
            model
                .writes
                .on_applied(set.flags, matches!(outcome, Outcome::Bool(true)))?;
        }
        let leases = &mut context.queues.leases;
        leases.on_command(&command, &outcome, &effects.events, context.now / 1000)?;
        acquired = was_free.filter(|key| !is_free(&model.state, key));
    }
    if index.0.is_multiple_of(COMPARE_EVERY) {
        model.states.insert(index, model.state.clone());
        if model.states.len() > STATES_KEPT {
            model.states.pop_first();
        }
    }
    let is_history = |write: &&RowWrite| matches!(write, RowWrite::Put(TableRow::KvHistory(_)));
    context.stats.history_rows += effects.writes.iter().filter(is_history).count() as u64;
    context.stats.entries += 1;
    check_lock_effects(&effects.events, acquired.as_ref(), context)?;
    check_queue_effects(&effects, expires_keys, context)
}

/// Replaces the reference state with the saved snapshot. A restore removes and revives sessions and locks
/// without notifying their clients, so the checkers forget the promises that were made before it.
fn apply_restore(entry: &LogEntry, context: &mut SimContext<'_>) -> CheckResult {
    let model = &mut *context.model;
    let snapshot = model.saved_snapshot.clone().unwrap_or_default();
    model.state = model.state.restored(snapshot, entry.index, entry.term);
    model.renewals.on_restore();
    context.stats.entries += 1;
    context.stats.snapshot_restores += 1;
    let is_restored = |id| model.state.session(id).is_some();
    context.locks.on_restore(is_restored, context.now / 1000);
    context.queues.on_restore(&model.state)
}

/// Returns whether the last applied command made a request wait at the position of an earlier request.
fn is_lock_retry(command: &Command, outcome: &Outcome, state: &State) -> bool {
    let Outcome::Queue(QueueOutcome::Waiting { index }) = *outcome else {
        return false;
    };
    let position = match command {
        Command::KvLockEnqueue(KvLockEnqueue { lock: Some(lock), .. }) => state
            .lock_waiter(&lock.key, index)
            .map_or(index, |row| row.position),
        _ => index,
    };
    position < state.consul_index(state.applied().0).0
}

/// Passes the effects of a Raft log entry on sessions and locks to the invariant checkers.
fn check_lock_effects(
    effects: &[Effect],
    acquired: Option<&Bytes>,
    context: &mut SimContext<'_>,
) -> CheckResult {
    let now = context.now / 1000;
    if let Some(key) = acquired {
        context.stats.locks_acquired += 1;
        context.locks.check_lock_delay(key, now)?;
        context.queues.check_queue_empty(key)?;
    }
    for effect in effects {
        match effect {
            Effect::SessionRemoved { id } => {
                context.stats.sessions_expired += u64::from(!context.locks.is_destroy_requested(*id));
                context.locks.on_session_removed(*id, now)?;
                context.model.renewals.on_session_removed(*id, now)?;
            }
            Effect::LockDelaySet { key, delay_ms, .. } => context.locks.on_lock_delay(key, *delay_ms, now),
            _ => {}
        }
    }
    Ok(())
}

/// Passes the effects of a Raft log entry on fair locks (etcd-style FIFO locks with a TTL), KV lock queues
/// and key TTLs to the queue checker.
fn check_queue_effects(effects: &Effects, expires_keys: bool, context: &mut SimContext<'_>) -> CheckResult {
    let now = context.now / 1000;
    let state = &context.model.state;
    for effect in &effects.events {
        match effect {
            Effect::QueueLease(lease) => {
                if !context.queues.contains(&lease.name, lease.index) {
                    let waiter_row = state.lock_waiter(&lease.name, lease.index);
                    let session = waiter_row.map_or("", |row| &row.session);
                    context.queues.on_enqueued(&lease.name, lease.index, session)?;
                } else if lease.is_holder {
                    context.stats.fair_lock_grants += 1;
                }
                if lease.is_holder {
                    context.queues.on_fair_lock_granted(&lease.name, lease.index)?;
                }
            }
            Effect::LockGranted {
                waiter_index: Some(waiter),
                ..
            } => {
                let waiter = *waiter;
                let key = context.queues.name_of(waiter)?;
                if state.lock_waiter(&key, waiter).is_some() {
                    return Err(InvariantViolation(format!(
                        "waiter {waiter} was granted a lock but is still in the lock queue"
                    )));
                }
                context.stats.queued_lock_grants += 1;
                context.locks.check_lock_delay(&key, now)?;
                context.queues.on_lock_granted(&key, waiter)?;
            }
            Effect::QueueEntryRemoved { index } => context.queues.on_waiter_removed(*index),
            Effect::KvTtlSet { key, ttl_ms, .. } => context.queues.on_ttl_set(key, *ttl_ms, now),
            Effect::KvTtlRemoved { key, .. } if expires_keys => {
                context.stats.keys_expired += 1;
                context.queues.on_key_expired(key, now)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the SHA-256 hash of `state` serialized as a snapshot, which covers all rows and their Raft
/// indexes.
pub(crate) fn state_hash(state: &State) -> Result<[u8; 32], InvariantViolation> {
    let written = snapshot::write(state, &state.meta(), &mut std::io::sink());
    let summary = written
        .map_err(|error| InvariantViolation(format!("failed to serialize the state for hashing: {error}")))?;
    Ok(summary.sha256)
}
