//! A reference state machine. Each committed entry is applied to it once, when the first server applies the
//! entry. The entry's effects are passed to the other checkers, and every server's state must match the
//! reference.

use std::collections::BTreeMap;

use bytes::Bytes;
use lictor_proto::v1::KvLockEnter;
use lictor_proto::{Command, LogIndex};
use lictor_raft::{EntryKind, LogEntry, LogPosition};
use lictor_state::{Effect, Effects, State, snapshot};

use super::{Breach, Checked, ensure};
use crate::server::Context;

/// States are compared at indexes that are multiples of this value.
const COMPARE_EVERY: u64 = 64;
/// Number of past reference states kept for comparison with lagging servers.
const KEPT: usize = 250;

/// The reference state that all servers must match.
#[derive(Debug)]
pub struct Model {
    state: State,
    /// Past reference states, by log index.
    states: BTreeMap<LogIndex, State>,
}

impl Default for Model {
    fn default() -> Self {
        let mut state = State::default();
        state.apply_empty(LogPosition::FOUNDING.index, LogPosition::FOUNDING.term);
        Self {
            state,
            states: BTreeMap::new(),
        }
    }
}

impl Model {
    /// Advances the reference to the applied index of `server_state`, using the server's log `entries`, and
    /// compares the two states.
    pub(crate) fn follow(
        context: &mut Context<'_>,
        server: u64,
        entries: &BTreeMap<LogIndex, LogEntry>,
        shown: &State,
    ) -> Checked {
        let (applied, term) = shown.applied();
        for index in context.model.state.applied().0.0 + 1..=applied.0 {
            let entry = entries.get(&LogIndex(index));
            let entry = entry.ok_or_else(|| {
                Breach(format!(
                    "server {server} applied entry {index}, which is not in its log"
                ))
            })?;
            apply(entry, context)?;
        }
        if let Some(entry) = entries.get(&applied) {
            ensure(entry.term == term, || {
                format!("server {server} applied an entry at index {applied} whose term differs from its log")
            })?;
        }
        let Some(state) = context.model.states.get(&applied) else {
            return Ok(());
        };
        let is_equal = state.applied() == shown.applied() && digest_of(state)? == digest_of(shown)?;
        ensure(is_equal, || {
            format!("state of server {server} differs from the reference state at index {applied}")
        })
    }
}

fn apply(entry: &LogEntry, context: &mut Context<'_>) -> Checked {
    let (index, term) = (entry.index, entry.term);
    let model = &mut *context.model;
    let mut effects = Effects::default();
    let (mut taken, mut ends_ttls) = (None, false);
    if entry.data.is_empty() || entry.kind != EntryKind::Normal {
        model.state.apply_empty(index, term);
    } else {
        let command = Command::from_entry_bytes(entry.data.clone()).ok().flatten();
        let command = command.ok_or_else(|| Breach(format!("log entry {index} is not a valid command")))?;
        let is_free = |state: &State, key: &[u8]| state.kv_get(key).is_none_or(|row| row.session().is_none());
        let was_free = match &command {
            Command::KvLock(lock) | Command::KvLockEnter(KvLockEnter { lock: Some(lock), .. }) => {
                is_free(&model.state, &lock.key).then(|| lock.key.clone())
            }
            _ => None,
        };
        context.counts.levelled += u64::from(command.level() > 0);
        ends_ttls = matches!(command, Command::KvTtlOver(_));
        model.state.apply(index, term, &command, &mut effects);
        taken = was_free.filter(|key| !is_free(&model.state, key));
    }
    if index.0.is_multiple_of(COMPARE_EVERY) {
        model.states.insert(index, model.state.clone());
        if model.states.len() > KEPT {
            model.states.pop_first();
        }
    }
    context.counts.entries += 1;
    note_effects(&effects.events, taken.as_ref(), context)?;
    note_queues(index.0, &effects, ends_ttls, context)
}

/// Passes an entry's effects on sessions and locks to the checkers.
fn note_effects(effects: &[Effect], taken: Option<&Bytes>, context: &mut Context<'_>) -> Checked {
    let now = context.now / 1000;
    if let Some(key) = taken {
        context.counts.locked += 1;
        context.locks.taken(key, now)?;
        context.queues.taken_past(key)?;
    }
    for effect in effects {
        match effect {
            Effect::SessionGone { id } => {
                context.counts.expired += u64::from(!context.locks.is_given_up(*id));
                context.locks.ended(*id, now)?;
            }
            Effect::LockDelay { key, delay_ms, .. } => context.locks.delayed(key, *delay_ms, now),
            _ => {}
        }
    }
    Ok(())
}

/// Passes an entry's effects on fair locks, lock queues and key TTLs to the queue checker.
fn note_queues(index: u64, effects: &Effects, ends_ttls: bool, context: &mut Context<'_>) -> Checked {
    let now = context.now / 1000;
    let state = &context.model.state;
    for effect in &effects.events {
        match effect {
            Effect::QueueLease(lease) => {
                if !context.queues.stands(&lease.name, lease.index) {
                    let waits = state.lock_wait(&lease.name, lease.index);
                    let session = waits.map_or("", |row| &row.session);
                    context.queues.entered(&lease.name, lease.index, session)?;
                } else if lease.holds {
                    context.counts.fair += 1;
                }
                if lease.holds {
                    context.queues.holds(&lease.name, lease.index)?;
                }
            }
            Effect::LockGranted {
                place: Some(place), ..
            } => {
                let place = *place;
                let key = context.queues.name_of(place)?;
                if state.lock_wait(&key, place).is_some() {
                    return Err(Breach(format!(
                        "waiter {place} was granted a lock but is still in the lock queue"
                    )));
                }
                context.counts.in_line += 1;
                context.locks.taken(&key, now)?;
                context.queues.granted(&key, place, index)?;
            }
            Effect::QueueGone { index } => context.queues.gone(*index, now)?,
            Effect::KvTtl { key, ttl_ms, .. } => context.queues.ttl_set(key, *ttl_ms, now),
            Effect::KvTtlGone { key, .. } if ends_ttls => {
                context.counts.ttls_over += 1;
                context.queues.ttl_over(key, now)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns a hash of all rows and indexes of `state`.
pub(crate) fn digest_of(state: &State) -> Result<[u8; 32], Breach> {
    let written = snapshot::write(state, &state.meta(), &mut std::io::sink());
    let summary =
        written.map_err(|error| Breach(format!("failed to serialize the state for hashing: {error}")))?;
    Ok(summary.sha256)
}
