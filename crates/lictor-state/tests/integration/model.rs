//! Compares the state machine with a simple reference model on random commands. The model uses plain maps and
//! full scans, without derived indexes.

#![expect(
    clippy::unnecessary_wraps,
    reason = "all command handlers share one signature"
)]
#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod large_state;
mod lock_queue;
mod strategies;
mod tombstone_gc;
mod watch_notifications;

use std::collections::{BTreeMap, BTreeSet};

use crate::common::*;
use lictor_proto::v1::{self, KvVerb, SessionBehavior};
use lictor_proto::{Command, ConsulIndex, SessionId};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{Author, KeySelector, KvChange, Loader, Outcome, QueueOutcome, State};
use proptest::prelude::*;
use strategies::{QUERY_NAMES, command, key};
use watch_notifications::assert_dirty_is_exact;

// ---------------------------------------------------------------- reference model

#[derive(Debug, Clone, PartialEq, Default)]
struct Row {
    value: Vec<u8>,
    flags: u64,
    lock_index: u64,
    session: String,
    create: u64,
    modify: u64,
    author: Option<Author>,
}

#[derive(Debug, Clone, Default)]
struct Model {
    index: u64,
    /// The ACL token and time recorded in the command that is being applied.
    author: Option<Author>,
    kv: BTreeMap<Vec<u8>, Row>,
    tombstones: BTreeMap<Vec<u8>, u64>,
    prefix_tombstones: BTreeMap<Vec<u8>, u64>,
    sessions: BTreeMap<[u8; 16], v1::SessionRow>,
    /// Maps each key with a lock-delay to (index at which it was set, duration in milliseconds).
    delays: BTreeMap<Vec<u8>, (u64, u64)>,
    /// Maps each key with a TTL to (index at which it was set, TTL in milliseconds).
    ttls: BTreeMap<Vec<u8>, (u64, u64)>,
    nodes: BTreeSet<String>,
    services: BTreeMap<(String, String), String>,
    /// Maps (node, check ID) to (service ID, status).
    checks: BTreeMap<(String, String), (String, String)>,
    queries: BTreeMap<Vec<u8>, v1::PreparedQueryRow>,
    /// Maps each key to its lock waiters, in order of arrival.
    lock_queues: BTreeMap<Vec<u8>, Vec<v1::LockWaiterRow>>,
    table: u64,
    /// The index of the last deletion of all keys.
    floor: u64,
    /// Every reaped tombstone: its key, whether that is a prefix, and its index.
    reaped: Vec<(Vec<u8>, bool, u64)>,
    session_ttl_min_ms: u64,
}

fn author(of: &v1::Author) -> Author {
    Author {
        accessor: of.accessor[..].try_into().unwrap(),
        at_ms: of.at_ms,
    }
}

/// The boolean outcome of a command, or `None` if the command failed.
type ModelOutcome = Option<bool>;

impl Model {
    fn put(&mut self, key: &[u8], new: Row) {
        if let Some(old) = self.kv.get(key) {
            let same = Row {
                create: old.create,
                modify: old.modify,
                author: old.author,
                ..new.clone()
            };
            if same == *old {
                return;
            }
        }
        let create = self.kv.get(key).map_or(self.index, |old| old.create);
        self.kv.insert(
            key.to_vec(),
            Row {
                create,
                modify: self.index,
                author: self.author,
                ..new
            },
        );
        self.tombstones.remove(key);
        self.table = self.index;
    }

    fn set(&mut self, set: &v1::KvSet) -> ModelOutcome {
        let old = self.kv.get(&set.key[..]).cloned().unwrap_or_default();
        if set.cas.is_some_and(|cas| cas != old.modify) {
            return Some(false);
        }
        let (value, flags) = (set.value.to_vec(), set.flags);
        self.ttls.remove(&set.key[..]);
        self.put(
            &set.key,
            Row {
                value,
                flags,
                lock_index: 0,
                session: old.session,
                create: 0,
                modify: 0,
                author: None,
            },
        );
        Some(true)
    }

    fn delete(&mut self, key: &[u8], cas: Option<u64>) -> ModelOutcome {
        let Some(row) = self.kv.get(key) else {
            return Some(true);
        };
        if cas.is_some_and(|cas| cas != row.modify) {
            return Some(false);
        }
        self.kv.remove(key);
        self.ttls.remove(key);
        self.tombstones.insert(key.to_vec(), self.index);
        self.table = self.index;
        Some(true)
    }

    fn delete_tree(&mut self, prefix: &[u8]) -> ModelOutcome {
        let count = self.kv.len();
        self.kv.retain(|key, _| !key.starts_with(prefix));
        self.ttls.retain(|key, _| !key.starts_with(prefix));
        if self.kv.len() < count {
            self.tombstones.retain(|key, _| !key.starts_with(prefix));
            self.prefix_tombstones.retain(|key, _| !key.starts_with(prefix));
            if prefix.is_empty() {
                self.floor = self.index;
            } else {
                self.prefix_tombstones.insert(prefix.to_vec(), self.index);
            }
            self.table = self.index;
        }
        Some(true)
    }

    fn lock(&mut self, lock: &v1::KvLock) -> ModelOutcome {
        if self
            .delays
            .get(&lock.key[..])
            .is_some_and(|delay| delay.0 > lock.checked_at)
        {
            return Some(false);
        }
        self.sessions.get(&SessionId::parse(&lock.session)?.0)?;
        let old = self.kv.get(&lock.key[..]).cloned().unwrap_or_default();
        if !old.session.is_empty() && old.session != lock.session {
            return Some(false);
        }
        if old.session.is_empty() && self.lock_queues.contains_key(&lock.key[..]) {
            return Some(false);
        }
        self.acquire(lock);
        Some(true)
    }

    fn acquire(&mut self, lock: &v1::KvLock) {
        let old = self.kv.get(&lock.key[..]).cloned().unwrap_or_default();
        self.delays.remove(&lock.key[..]);
        self.ttls.remove(&lock.key[..]);
        let lock_index = old.lock_index + u64::from(old.session.is_empty());
        let (value, flags, session) = (lock.value.to_vec(), lock.flags, lock.session.clone());
        self.put(
            &lock.key,
            Row {
                value,
                flags,
                lock_index,
                session,
                create: 0,
                modify: 0,
                author: None,
            },
        );
    }

    fn unlock(&mut self, unlock: &v1::KvUnlock) -> ModelOutcome {
        if unlock.session.is_empty() {
            return None;
        }
        let Some(old) = self
            .kv
            .get(&unlock.key[..])
            .filter(|row| row.session == unlock.session)
            .cloned()
        else {
            return Some(false);
        };
        let (value, flags) = (unlock.value.to_vec(), unlock.flags);
        self.ttls.remove(&unlock.key[..]);
        self.put(
            &unlock.key,
            Row {
                value,
                flags,
                session: String::new(),
                ..old
            },
        );
        Some(true)
    }

    fn create(&mut self, row: &v1::SessionRow) -> ModelOutcome {
        let id: [u8; 16] = row.id[..].try_into().ok()?;
        let fit = |check: &String| {
            self.checks
                .get(&(row.node.to_lowercase(), check.clone()))
                .is_some_and(|check| check.1 != "critical")
        };
        let checks = row.checks.iter().flat_map(|list| &list.items).all(fit);
        if self.sessions.contains_key(&id) || !self.nodes.contains(&row.node.to_lowercase()) || !checks {
            return None;
        }
        self.sessions.insert(id, row.clone());
        Some(true)
    }

    fn invalidate_sessions(&mut self, should_invalidate: impl Fn(&[u8; 16], &v1::SessionRow) -> bool) {
        let expired: Vec<_> = self
            .sessions
            .iter()
            .filter(|(id, row)| should_invalidate(id, row))
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            let session = self.sessions.remove(&id).unwrap();
            self.remove_waiters(|waiter| SessionId::parse(&waiter.session) == Some(SessionId(id)));
            self.queries
                .retain(|_, query| SessionId::parse(&query.session) != Some(SessionId(id)));
            let held = |row: &Row| SessionId::parse(&row.session) == Some(SessionId(id));
            let keys: Vec<_> = self
                .kv
                .iter()
                .filter(|(_, row)| held(row))
                .map(|(key, _)| key.clone())
                .collect();
            for key in keys {
                let delay_ms = u64::try_from(session.lock_delay_ns / 1_000_000)
                    .unwrap_or(0)
                    .min(60_000);
                if delay_ms > 0 {
                    self.delays.insert(key.clone(), (self.index, delay_ms));
                }
                if session.behavior() == SessionBehavior::Delete {
                    self.delete(&key, None);
                } else {
                    let row = Row {
                        session: String::new(),
                        ..self.kv[&key].clone()
                    };
                    self.put(&key, row);
                }
            }
        }
    }

    fn invalidate_check_sessions(&mut self, node: &str, check: &str) {
        self.invalidate_sessions(|_, row| {
            row.node.to_lowercase() == node
                && row
                    .checks
                    .iter()
                    .flat_map(|list| &list.items)
                    .any(|bound| bound == check)
        });
    }

    fn register(&mut self, register: &v1::Register) -> ModelOutcome {
        let node = register.node.as_ref()?.node.to_lowercase();
        for check in &register.checks {
            let here = register
                .service
                .as_ref()
                .is_some_and(|service| service.id == check.service_id);
            let known = self
                .services
                .contains_key(&(node.clone(), check.service_id.clone()));
            if !check.service_id.is_empty() && !here && !known {
                return None;
            }
        }
        self.nodes.insert(node.clone());
        if let Some(service) = &register.service {
            self.services
                .insert((node.clone(), service.id.clone()), service.service.clone());
        }
        for check in &register.checks {
            let row = (check.service_id.clone(), check.status.clone());
            self.checks.insert((node.clone(), check.check_id.clone()), row);
            if check.status == "critical" {
                self.invalidate_check_sessions(&node, &check.check_id);
            }
        }
        Some(true)
    }

    fn deregister(&mut self, target: &v1::Deregister) -> ModelOutcome {
        let node = target.node.to_lowercase();
        let whole = target.check_id.is_empty() && target.service_id.is_empty();
        let service = if target.check_id.is_empty() {
            target.service_id.clone()
        } else {
            String::new()
        };
        let removed: Vec<_> = self
            .checks
            .iter()
            .filter(|((on, id), (of, _))| {
                *on == node && (whole || *id == target.check_id || (!service.is_empty() && *of == service))
            })
            .map(|(key, _)| key.clone())
            .collect();
        for key in removed {
            self.checks.remove(&key);
            self.invalidate_check_sessions(&key.0, &key.1);
        }
        self.services
            .retain(|(on, id), _| *on != node || !(whole || *id == service));
        if whole {
            self.nodes.remove(&node);
            self.invalidate_sessions(|_, row| row.node.to_lowercase() == node);
        }
        Some(true)
    }

    fn query(&mut self, query: &v1::PreparedQueryRow) -> ModelOutcome {
        let name = |row: &v1::PreparedQueryRow| {
            (row.is_template || !row.name.is_empty()).then(|| row.name.to_lowercase())
        };
        let is_taken = self
            .queries
            .values()
            .any(|other| other.id != query.id && name(other).is_some() && name(other) == name(query));
        let as_id = SessionId::parse(&query.name);
        let is_id = as_id.is_some_and(|id| self.queries.contains_key(&id.0[..]));
        let session = SessionId::parse(&query.session);
        let session_exists = session.is_some_and(|id| self.sessions.contains_key(&id.0));
        if is_taken || is_id || (!query.session.is_empty() && !session_exists) {
            return None;
        }
        let id = query.id.to_vec();
        let old = self.queries.get(&id);
        let row = v1::PreparedQueryRow {
            create_index: old.map_or(self.index, |old| old.create_index),
            modify_index: self.index,
            ..query.clone()
        };
        self.queries.insert(id, row);
        Some(true)
    }

    /// Returns the query with this name or, failing that, the template whose name is the longest prefix of
    /// `name`.
    fn query_for(&self, name: &str) -> Option<&v1::PreparedQueryRow> {
        let name = name.to_lowercase();
        let folded = |row: &v1::PreparedQueryRow| row.name.to_lowercase();
        let named = self
            .queries
            .values()
            .find(|row| !name.is_empty() && folded(row) == name);
        named.or_else(|| {
            self.queries
                .values()
                .filter(|row| row.is_template && name.starts_with(&folded(row)))
                .max_by_key(|row| row.name.len())
        })
    }

    fn reap(&mut self, up_to: u64) -> ModelOutcome {
        for (tombstones, is_prefix) in [(&mut self.tombstones, false), (&mut self.prefix_tombstones, true)] {
            tombstones.retain(|key, index| {
                if *index <= up_to {
                    self.reaped.push((key.clone(), is_prefix, *index));
                }
                *index > up_to
            });
        }
        Some(true)
    }

    fn txn(&mut self, txn: &v1::Txn) -> ModelOutcome {
        let before = self.clone();
        let mut succeeded = true;
        for op in &txn.ops {
            let Some(v1::txn_op::Op::Kv(op)) = &op.op else {
                continue;
            };
            let (key, value, flags, session) =
                (op.key.clone(), op.value.clone(), op.flags, op.session.clone());
            let row = self.kv.get(&key[..]);
            succeeded &= match op.verb() {
                KvVerb::Set => self.set(&v1::KvSet {
                    key,
                    value,
                    flags,
                    ..v1::KvSet::default()
                }),
                KvVerb::Cas => self.set(&v1::KvSet {
                    key,
                    value,
                    flags,
                    cas: Some(op.index),
                    ..v1::KvSet::default()
                }),
                KvVerb::Lock => self.lock(&v1::KvLock {
                    key,
                    value,
                    flags,
                    session,
                    checked_at: txn.checked_at,
                    ..v1::KvLock::default()
                }),
                KvVerb::Unlock => self.unlock(&v1::KvUnlock {
                    key,
                    value,
                    flags,
                    session,
                    ..v1::KvUnlock::default()
                }),
                KvVerb::Delete => self.delete(&key, None),
                KvVerb::DeleteCas => self.delete(&key, Some(op.index)),
                KvVerb::DeleteTree => self.delete_tree(&key),
                KvVerb::Get => Some(row.is_some()),
                KvVerb::CheckIndex => Some(row.is_some_and(|row| row.modify == op.index)),
                KvVerb::CheckSession => Some(row.is_some_and(|row| row.session == session)),
                KvVerb::CheckNotExists => Some(row.is_none()),
                _ => Some(true),
            }
            .unwrap_or(false);
        }
        if !succeeded {
            *self = before;
        }
        Some(succeeded)
    }

    fn apply(&mut self, command: &Command) -> ModelOutcome {
        self.index += 1;
        self.author = command.author().map(author);
        let result = self.execute(command);
        self.grant();
        result
    }

    #[expect(
        clippy::too_many_lines,
        reason = "one arm per command, in a single exhaustive match"
    )]
    fn execute(&mut self, command: &Command) -> ModelOutcome {
        match command {
            Command::KvSet(set) => self.set(set),
            Command::KvDelete(delete) => self.delete(&delete.key, delete.cas),
            Command::KvDeleteTree(delete) => self.delete_tree(&delete.prefix),
            Command::KvLock(lock) => self.lock(lock),
            Command::KvUnlock(unlock) => self.unlock(unlock),
            Command::Txn(txn) => self.txn(txn),
            Command::SessionCreate(create) => self.create(create.session.as_ref()?),
            Command::SessionDestroy(destroy) => {
                self.invalidate_sessions(|id, _| id[..] == destroy.id[..]);
                Some(true)
            }
            Command::ReapTombstones(reap) => self.reap(reap.index),
            Command::LockDelayExpire(expire) => {
                for expired in &expire.delays {
                    self.delays
                        .retain(|key, delay| key[..] != expired.key[..] || delay.0 != expired.set_index);
                }
                Some(true)
            }
            Command::Register(register) => self.register(register),
            Command::Deregister(target) => self.deregister(target),
            Command::KvSetTtl(with) => {
                let set = with.set.as_ref()?;
                let done = self.set(set);
                if done == Some(true) {
                    self.ttls.insert(set.key.to_vec(), (self.index, with.ttl_ms));
                }
                done
            }
            Command::KvExpire(expire) => {
                for expired in &expire.ttls {
                    let ttl = self.ttls.get(&expired.key[..]);
                    if ttl.is_some_and(|ttl| ttl.0 == expired.set_index) {
                        self.delete(&expired.key, None);
                    }
                }
                Some(true)
            }
            Command::SessionTtlMinSet(set) => {
                self.session_ttl_min_ms = set.ms;
                Some(true)
            }
            Command::ComputeStateHash(_) => Some(true),
            Command::PreparedQuerySet(set) => self.query(set.query.as_ref()?),
            Command::PreparedQueryDelete(target) => {
                self.queries.remove(&target.id[..]);
                Some(true)
            }
            Command::KvLockEnqueue(enter) => self.enqueue(enter),
            Command::EvictQueueEntries(drop) => {
                for target in &drop.entries {
                    self.remove_waiters(|waiter| waiter.key == target.name && waiter.index == target.index);
                }
                Some(true)
            }
            // The test never generates the following commands. A restore needs a snapshot, and the others
            // have their own tests.
            Command::AclSet(_)
            | Command::AclDelete(_)
            | Command::AclBootstrap(_)
            | Command::AclReplicate(_)
            | Command::Adopt(_)
            | Command::Cleanup(_)
            | Command::KvRetentionSet(_)
            | Command::KvRetentionDelete(_)
            | Command::KvHistoryPurge(_)
            | Command::KvHistoryTick(_)
            | Command::ClockTick(_)
            | Command::CoordinateSet(_)
            | Command::Restore(_)
            | Command::FairLockAcquire(_)
            | Command::FairLockRenew(_)
            | Command::FairLockRelease(_)
            | Command::ReapFairLocks(_) => None,
        }
    }

    fn list_index(&self, prefix: &[u8]) -> u64 {
        let below = |key: &[u8]| key.starts_with(prefix);
        let rows = self
            .kv
            .iter()
            .filter(|(key, _)| below(key))
            .map(|(_, row)| row.modify);
        let tombstones = self
            .tombstones
            .iter()
            .filter(|(key, _)| below(key))
            .map(|(_, index)| *index);
        let marks = self
            .prefix_tombstones
            .iter()
            .filter(|(key, _)| below(key) || prefix.starts_with(key));
        let found = rows.chain(tombstones).chain(marks.map(|(_, index)| *index)).max();
        let reaped = self
            .reaped
            .iter()
            .filter(|(key, is_prefix, _)| below(key) || *is_prefix && prefix.starts_with(key));
        match found.filter(|_| !prefix.is_empty()) {
            None => self.table.max(1),
            Some(found) => reaped.map(|row| row.2).fold(found.max(self.floor), u64::max),
        }
    }
}

// ---------------------------------------------------------------- comparing the state with the model

fn assert_same_queries(state: &State, model: &Model) -> Result<(), TestCaseError> {
    let queries: Vec<_> = state.prepared_queries().map(|row| (**row).clone()).collect();
    prop_assert!(queries.iter().eq(model.queries.values()));
    for name in QUERY_NAMES.into_iter().chain(["qaX", "qabc", "zz"]) {
        prop_assert_eq!(
            state.resolve_prepared_query(name).map(|row| &**row),
            model.query_for(name)
        );
    }
    Ok(())
}

fn assert_same_rows(state: &State, model: &Model) -> Result<(), TestCaseError> {
    let rows: BTreeMap<_, _> = state
        .kv_list(b"")
        .map(|row| {
            let (value, session) = (value_of(row), row.session().unwrap_or_default().to_owned());
            let (create, modify) = (row.create_index(), row.modify_index());
            let (flags, lock_index) = (row.flags(), row.lock_index());
            (
                row.key().to_vec(),
                Row {
                    value,
                    flags,
                    lock_index,
                    session,
                    create,
                    modify,
                    author: row.author(),
                },
            )
        })
        .collect();
    prop_assert_eq!(&rows, &model.kv);
    let sessions: Vec<_> = state.sessions().map(|row| row.id.to_vec()).collect();
    prop_assert!(
        sessions
            .iter()
            .map(Vec::as_slice)
            .eq(model.sessions.keys().map(|id| &id[..]))
    );
    for node in ["n0", "n1"] {
        let of_node = model
            .sessions
            .values()
            .filter(|row| row.node.to_lowercase() == node)
            .count();
        prop_assert_eq!(state.sessions_of_node(node).count(), of_node);
    }
    let delays: BTreeMap<_, _> = state
        .lock_delays()
        .map(|delay| (delay.key.to_vec(), (delay.set_index, delay.delay_ms)))
        .collect();
    prop_assert_eq!(&delays, &model.delays);
    assert_same_queries(state, model)?;
    let ttls: BTreeMap<_, _> = state
        .kv_ttls()
        .map(|row| (row.key.to_vec(), (row.set_index, row.ttl_ms)))
        .collect();
    prop_assert_eq!(&ttls, &model.ttls);
    let waiters = state.lock_waiters().map(|row| &**row);
    prop_assert!(waiters.eq(model.lock_queues.values().flatten()));
    prop_assert_eq!(state.meta().session_ttl_min_ms, model.session_ttl_min_ms);
    let services: Vec<_> = state
        .services()
        .map(|row| (row.node.to_lowercase(), row.id.clone()))
        .collect();
    prop_assert!(services.iter().eq(model.services.keys()));
    prop_assert_eq!(state.services_named("web").count(), model.services.len());
    let checks: BTreeMap<_, _> = state
        .checks()
        .map(|row| {
            let key = (row.node.to_lowercase(), row.check_id.clone());
            (key, (row.service_id.clone(), row.status.clone()))
        })
        .collect();
    prop_assert_eq!(&checks, &model.checks);
    let marks = model.tombstones.values().chain(model.prefix_tombstones.values());
    prop_assert_eq!(
        state.newest_tombstone().map(|index| index.0),
        marks.max().copied()
    );
    Ok(())
}

/// Returns the keys under a prefix, each with its `ModifyIndex`.
fn indexes(state: &State, prefix: &str) -> BTreeMap<Vec<u8>, u64> {
    let rows = state.kv_list(prefix.as_bytes());
    rows.map(|row| (row.key().to_vec(), row.modify_index())).collect()
}

fn replayed(mut keys: BTreeMap<Vec<u8>, u64>, changes: &[KvChange]) -> BTreeMap<Vec<u8>, u64> {
    for change in changes {
        match change {
            KvChange::Written(row) => {
                keys.insert(row.key().to_vec(), row.modify_index());
            }
            KvChange::Deleted { key, .. } => {
                keys.remove(&key[..]);
            }
            KvChange::TreeDeleted { prefix, .. } => keys.retain(|key, _| !key.starts_with(prefix)),
        }
    }
    keys
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn state_matches_the_reference_model(
        commands in proptest::collection::vec(command(), 1..120),
        prefixes in proptest::collection::vec(key(), 6),
    ) {
        let (mut harness, mut model) = (Harness::default(), Model::default());
        let mut checkpoint = SimCheckpoint::default();
        let mut seen = BTreeMap::new();
        for command in &commands {
            let before = rows(&harness.state);
            let result = match harness.apply(command) {
                Outcome::Bool(result) => Some(result),
                Outcome::Txn(outcome) => Some(outcome.errors.is_empty()),
                Outcome::Queue(QueueOutcome::Waiting { .. } | QueueOutcome::Done) => Some(true),
                Outcome::Failed(_) | Outcome::Queue(_) => None,
                Outcome::Explained(explained) => {
                    prop_assert!(matches!(command, Command::KvLockEnqueue(_)), "only KvLockEnqueue should return write details by default");
                    Some(explained.done)
                }
            };
            prop_assert_eq!(result, model.apply(command), "{:?}", command);
            assert_same_rows(&harness.state, &model)?;
            for prefix in &prefixes {
                let index = harness.list_index(prefix);
                prop_assert_eq!(index, model.list_index(prefix.as_bytes()), "list index of prefix {:?} differs after {:?}", prefix, command);
                let last = seen.insert(prefix, index).unwrap_or(0);
                prop_assert!(index >= last, "list index of prefix {:?} decreased from {} to {} after {:?}", prefix, last, index, command);
            }
            checkpoint.apply_writes(&harness.effects);
            prop_assert_eq!(checkpoint.rows(), rows(&harness.state), "the row writes do not reproduce the state");
            if result != Some(true) {
                prop_assert!(harness.had_no_effects());
            }
            prop_assert_eq!(harness.state.verify(), Ok(()), "derived indexes are inconsistent after {:?}", command);
            assert_dirty_is_exact(command, &before, &harness)?;
        }
    }

    #[test]
    fn apply_is_deterministic_across_clones_and_reloads(
        commands in proptest::collection::vec(command(), 1..120),
        split_point in 0usize..120,
    ) {
        let (mut one, mut other) = (Harness::default(), Harness::default());
        for (at, command) in commands.iter().enumerate() {
            one.apply(command);
            // Cloning a state machine, or dumping and reloading it, must not affect the results. The second
            // state machine is cloned before every command and reloaded midway.
            let shared = other.state.clone();
            other.apply(command);
            drop(shared);
            if at == split_point {
                let mut loader = Loader::new(&other.state.meta());
                for row in other.state.dump() {
                    loader.push_bytes(row.table(), &row.key_bytes(), &row.value_bytes()).unwrap();
                }
                other.state = loader.finish();
            }
            prop_assert_eq!(&one.effects.dirty, &other.effects.dirty);
            prop_assert_eq!(&one.effects.events, &other.effects.events);
        }
        prop_assert_eq!(rows(&one.state), rows(&other.state));
        prop_assert_eq!(one.state.meta(), other.state.meta());
    }

    #[test]
    fn snapshot_round_trips_the_state(
        commands in proptest::collection::vec(command(), 1..100),
        chunk_bytes in 1usize..400,
    ) {
        let mut harness = Harness::default();
        for command in &commands {
            harness.apply(command);
        }
        let meta = v1::MetaRow { conf_state: bytes("c"), ..harness.state.meta() };
        let mut stream = Vec::new();
        let written = snapshot::write(&harness.state, &meta, &mut stream).unwrap();

        let mut receiver = SnapshotLoader::new(u64::MAX);
        for chunk in stream.chunks(chunk_bytes) {
            receiver.push(chunk).unwrap();
        }
        let received = receiver.finish().unwrap();

        prop_assert_eq!(rows(&received.state), rows(&harness.state));
        prop_assert_eq!(received.state.meta(), harness.state.meta());
        prop_assert_eq!(received.state.verify(), Ok(()));
        prop_assert_eq!((received.meta, received.summary), (meta, written));
    }

    #[test]
    fn replaying_changes_reproduces_the_current_keys(
        commands in proptest::collection::vec(command(), 1..120),
        split_point in 0usize..120,
        prefix in key(),
    ) {
        let mut harness = Harness::default();
        let (first, rest) = commands.split_at(split_point.min(commands.len()));
        for command in first {
            harness.apply(command);
        }
        let (earlier, since) = (indexes(&harness.state, &prefix), ConsulIndex(harness.last_index));
        for command in rest {
            harness.apply(command);
        }
        let now = indexes(&harness.state, &prefix);
        let keys = earlier.keys().chain(now.keys()).map(|key| KeySelector::Key(key));
        let spans: Vec<_> = keys.collect::<BTreeSet<_>>().into_iter().collect();

        for spans in [&[KeySelector::Prefix(prefix.as_bytes())][..], &spans] {
            let changed = spans.iter().any(|span| harness.state.kv_change_index(*span) > since);
            match harness.state.kv_changes(spans, since) {
                None => prop_assert!(since.0 == 0 || harness.state.tombstone_horizon() > since),
                Some(changes) => {
                    prop_assert!(changed || changes.is_empty(), "the change index did not advance for {:?}", changes);
                    prop_assert_eq!(replayed(earlier.clone(), &changes), now.clone(), "{:?}", changes);
                }
            }
        }
    }

    #[test]
    fn clone_is_unaffected_by_later_commands(commands in proptest::collection::vec(command(), 2..100)) {
        let mut harness = Harness::default();
        let (first, rest) = commands.split_at(commands.len() / 2);
        for command in first {
            harness.apply(command);
        }
        let (snapshot, earlier) = (harness.state.clone(), rows(&harness.state));
        for command in rest {
            harness.apply(command);
        }
        prop_assert_eq!(rows(&snapshot), earlier);
    }

    #[test]
    fn key_listing_with_separator_matches_a_full_scan(
        keys in proptest::collection::btree_set(key(), 0..60),
        prefix in key(),
        separator in prop_oneof![Just(""), Just("/"), Just("a"), Just("/a"), Just("zz")],
    ) {
        let mut harness = Harness::default();
        for key in &keys {
            harness.set(key, "v");
        }
        let mut expected: Vec<String> = Vec::new();
        for key in keys.iter().filter(|key| key.starts_with(&prefix)) {
            let at = key[prefix.len()..].find(separator).filter(|_| !separator.is_empty());
            let name = at.map_or(&key[..], |at| &key[..prefix.len() + at + separator.len()]);
            if expected.last().is_none_or(|last| last != name) {
                expected.push(name.to_owned());
            }
        }
        prop_assert_eq!(harness.keys(&prefix, separator), expected);
    }
}
