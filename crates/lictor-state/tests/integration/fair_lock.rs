//! Tests for fair locks (etcd-style FIFO locks with a TTL): individual rules, and random commands compared
//! with a list-based reference model.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::*;
use bytes::Bytes;
use lictor_proto::{Command, v1};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{Dirty, Effect, Loader, QueueOutcome, State, WatchScope};
use proptest::prelude::*;

// ---------------------------------------------------------------- helpers

fn acquire(name: &str, value: Option<&str>, request: u16, no_wait: bool) -> Command {
    Command::FairLockAcquire(v1::FairLockAcquire {
        earlier_request_ids: Vec::new(),
        name: bytes(name),
        value: value.map(bytes),
        ttl_ms: 60_000,
        request_id: Bytes::copy_from_slice(&request.to_be_bytes()),
        no_wait,
    })
}

/// Returns an acquire command for the lock `n` with the value `a`.
fn acquire_for(ttl_ms: u64, request: u16) -> Command {
    Command::FairLockAcquire(v1::FairLockAcquire {
        earlier_request_ids: Vec::new(),
        name: bytes("n"),
        value: Some(bytes("a")),
        ttl_ms,
        request_id: Bytes::copy_from_slice(&request.to_be_bytes()),
        no_wait: false,
    })
}

fn holder_ttl_ms(harness: &Harness) -> Option<u64> {
    harness.state.fair_lock_holder(b"n").map(|row| row.ttl_ms)
}

fn renew(name: &str, index: Option<u64>, value: Option<&str>) -> Command {
    Command::FairLockRenew(v1::FairLockRenew {
        name: bytes(name),
        index,
        value: value.map(bytes),
        ttl_ms: 5_000,
    })
}

fn release(name: &str, index: Option<u64>, value: Option<&str>) -> Command {
    Command::FairLockRelease(v1::FairLockRelease {
        name: bytes(name),
        index,
        value: value.map(bytes),
    })
}

fn expired_entry(state: &State, name: &str, index: u64) -> v1::QueueEntryRef {
    let lease = state.fair_lock_entry(name.as_bytes(), index).map(|row| row.lease);
    v1::QueueEntryRef {
        name: bytes(name),
        index,
        lease: Some(lease.unwrap_or_default()),
        request_count: None,
    }
}

fn evict(entries: Vec<v1::QueueEntryRef>) -> Command {
    Command::EvictQueueEntries(v1::EvictQueueEntries { entries })
}

fn holder(harness: &Harness, name: &str) -> Option<u64> {
    harness
        .state
        .fair_lock_holder(name.as_bytes())
        .map(|row| row.index)
}

/// Returns the indexes of the lock queue entries that the most recent command removed or granted the lock to.
fn woken(harness: &Harness) -> Vec<u64> {
    let woken = harness.effects.dirty.iter().filter_map(|dirty| match dirty {
        Dirty::Row(WatchScope::QueueEntry, index) => Some(u64::from_be_bytes(index[..].try_into().ok()?)),
        _ => None,
    });
    woken.collect()
}

/// Creates a fair lock (etcd-style FIFO lock) with `count` queue entries. Request IDs start at 0, and entry
/// indexes start at 1.
fn lock_with_entries(name: &str, count: u16) -> Harness {
    let mut harness = Harness::default();
    for request in 0..count {
        harness.apply_queue(&acquire(name, None, request, false));
    }
    harness
}

// ---------------------------------------------------------------- individual rules

#[test]
fn first_entry_holds_the_lock_and_the_rest_wait_in_log_order() {
    let mut harness = Harness::default();
    harness.set("k", "v");

    assert_eq!(
        harness.apply_queue(&acquire("n", None, 1, false)),
        QueueOutcome::Granted {
            index: 2,
            fencing_token: 2
        }
    );
    assert_eq!(
        harness.apply_queue(&acquire("n", None, 2, false)),
        QueueOutcome::Waiting { index: 3 }
    );
    assert_eq!(
        harness.apply_queue(&acquire("n", None, 3, false)),
        QueueOutcome::Waiting { index: 4 }
    );
    for next in [3, 4] {
        let held = holder(&harness, "n");
        assert_eq!(harness.apply_queue(&release("n", held, None)), QueueOutcome::Done);
        assert_eq!(holder(&harness, "n"), Some(next));
    }
}

#[test]
fn release_wakes_only_the_holder_and_the_next_entry() {
    let mut harness = lock_with_entries("n", 5);

    harness.apply_queue(&release("n", Some(1), None));

    assert_eq!(woken(&harness), [1, 2]);
}

/// Guards against a bug in the lock module of etcd 0.4, which gave the lock to a waiter on any change to an
/// earlier queue entry.
#[test]
fn renewal_or_waiter_removal_does_not_grant_the_lock() {
    let mut harness = lock_with_entries("n", 4);

    for command in [renew("n", Some(1), None), release("n", Some(2), None)] {
        assert_eq!(harness.apply_queue(&command), QueueOutcome::Done);
        assert_eq!(holder(&harness, "n"), Some(1));
        let waits = |index| {
            harness
                .state
                .fair_lock_entry(b"n", index)
                .is_none_or(|row| row.granted_index == 0)
        };
        assert!([2, 3, 4].into_iter().all(waits), "{command:?}");
        assert!(!woken(&harness).contains(&3), "{command:?}");
    }
}

#[test]
fn same_value_joins_the_entry_and_renews_only_the_holder() {
    let mut harness = Harness::default();
    harness.apply_queue(&acquire("n", Some("a"), 1, false));
    harness.apply_queue(&acquire("n", Some("b"), 2, false));

    assert_eq!(
        harness.apply_queue(&acquire("n", Some("a"), 3, false)),
        QueueOutcome::AlreadyHeld {
            index: 1,
            fencing_token: 1
        }
    );
    assert_eq!(
        harness.state.fair_lock_entry(b"n", 1).map(|row| row.lease),
        Some(2)
    );
    assert_eq!(
        harness.apply_queue(&acquire("n", Some("b"), 4, false)),
        QueueOutcome::Waiting { index: 2 }
    );
    assert_eq!(
        harness
            .state
            .fair_lock_entry(b"n", 2)
            .map(|row| row.request_count),
        Some(2)
    );
    assert_eq!(
        harness.apply_queue(&acquire("n", Some("b"), 5, true)),
        QueueOutcome::Busy
    );
    assert_eq!(
        harness
            .state
            .fair_lock_entry(b"n", 2)
            .map(|row| row.request_count),
        Some(2)
    );
}

/// Guards against a bug in the lock module of etcd 0.4, which confused the lock value `-` with its
/// placeholder for "no value".
#[test]
fn dash_is_an_ordinary_value() {
    let mut harness = Harness::default();
    harness.apply_queue(&acquire("n", None, 1, false));

    assert_eq!(
        harness.apply_queue(&acquire("n", Some("-"), 2, false)),
        QueueOutcome::Waiting { index: 2 }
    );
    assert_eq!(
        harness.apply_queue(&release("n", None, Some("-"))),
        QueueOutcome::Done
    );
    assert_eq!(holder(&harness, "n"), Some(1));
}

#[test]
fn locks_with_similar_names_are_independent() {
    let mut harness = Harness::default();
    for (request, name) in (1..).zip(["a", "a/b", "a\0", "A", ""]) {
        let index = u64::from(request);
        assert_eq!(
            harness.apply_queue(&acquire(name, None, request, true)),
            QueueOutcome::Granted {
                index,
                fencing_token: index
            }
        );
        assert_eq!(holder(&harness, name), Some(index));
    }
}

#[test]
fn failed_no_wait_acquire_has_no_effects() {
    let mut harness = lock_with_entries("n", 1);

    assert_eq!(
        harness.apply_queue(&acquire("n", None, 9, true)),
        QueueOutcome::Busy
    );

    assert!(harness.had_no_effects());
}

#[test]
fn duplicate_request_creates_one_entry() {
    let mut harness = lock_with_entries("n", 2);

    assert_eq!(
        harness.apply_queue(&acquire("n", None, 1, false)),
        QueueOutcome::Waiting { index: 2 }
    );
    assert_eq!(
        harness.apply_queue(&acquire("n", None, 0, true)),
        QueueOutcome::Granted {
            index: 1,
            fencing_token: 1
        }
    );
    harness.apply_queue(&release("n", Some(1), None));

    assert_eq!(
        harness.apply_queue(&acquire("n", None, 1, false)),
        QueueOutcome::Granted {
            index: 2,
            fencing_token: 5
        }
    );
    assert_eq!(harness.state.fair_lock_entries().count(), 1);
}

#[test]
fn duplicate_join_is_counted_once() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&acquire("n", Some("a"), 1, false));
    let request_count = |harness: &Harness| {
        harness
            .state
            .fair_lock_entry(b"n", 2)
            .map(|row| row.request_count)
    };

    for _ in 0..2 {
        assert_eq!(
            harness.apply_queue(&acquire("n", Some("a"), 7, false)),
            QueueOutcome::Waiting { index: 2 }
        );
        assert_eq!(request_count(&harness), Some(2));
    }
    harness.apply_queue(&acquire("n", Some("a"), 8, false));
    assert_eq!(request_count(&harness), Some(3));
}

#[test]
fn waiting_entry_takes_the_longest_ttl() {
    for (first_ms, second, expected_ms) in [
        (2_000, acquire_for(60_000, 2), 60_000),
        (60_000, acquire_for(2_000, 2), 60_000),
        (2_000, acquire_for(0, 2), 0),
        (0, acquire_for(2_000, 2), 0),
        (2_000, renew("n", None, Some("a")), 5_000),
        (60_000, renew("n", None, Some("a")), 60_000),
    ] {
        let mut harness = lock_with_entries("n", 1);
        harness.apply_queue(&acquire_for(first_ms, 1));

        harness.apply_queue(&second);

        harness.apply_queue(&release("n", Some(1), None));
        assert_eq!(
            holder_ttl_ms(&harness),
            Some(expected_ms),
            "{first_ms}, {second:?}"
        );
    }
}

#[test]
fn only_a_new_request_shortens_the_ttl_of_the_holder() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&acquire_for(60_000, 1));
    harness.apply_queue(&acquire_for(2_000, 2));
    harness.apply_queue(&release("n", Some(1), None));

    harness.apply_queue(&acquire_for(2_000, 2));
    assert_eq!(holder_ttl_ms(&harness), Some(60_000));

    harness.apply_queue(&acquire_for(2_000, 3));
    assert_eq!(holder_ttl_ms(&harness), Some(2_000));
}

#[test]
fn join_wins_over_expiry_of_the_waiting_entry() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&acquire_for(2_000, 1));
    let late = expired_entry(&harness.state, "n", 2);

    harness.apply_queue(&acquire_for(2_000, 2));
    harness.apply_queue(&evict(vec![late]));

    assert!(harness.state.fair_lock_entry(b"n", 2).is_some());
}

#[test]
fn renewal_wins_over_expiry_of_the_previous_lease() {
    let mut harness = lock_with_entries("n", 2);
    let late = expired_entry(&harness.state, "n", 1);

    harness.apply_queue(&renew("n", Some(1), None));
    harness.apply_queue(&evict(vec![late]));
    assert_eq!(holder(&harness, "n"), Some(1));

    harness.apply_queue(&evict(vec![expired_entry(&harness.state, "n", 1)]));
    assert_eq!(holder(&harness, "n"), Some(2));
}

#[test]
fn joined_entry_is_not_evicted_as_abandoned() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&acquire("n", Some("a"), 1, false));
    let abandoned = |request_count| v1::QueueEntryRef {
        name: bytes("n"),
        index: 2,
        lease: None,
        request_count: Some(request_count),
    };

    harness.apply_queue(&acquire("n", Some("a"), 2, false));
    harness.apply_queue(&evict(vec![abandoned(1)]));
    assert!(harness.state.fair_lock_entry(b"n", 2).is_some());

    harness.apply_queue(&evict(vec![abandoned(2)]));
    assert!(harness.state.fair_lock_entry(b"n", 2).is_none());
}

/// A held lock must not be evicted as abandoned when the client that requested it has left, if another client
/// has renewed it and so knows that it holds the lock.
#[test]
fn renewed_lock_is_not_evicted_as_abandoned() {
    for renewal in [acquire("n", Some("a"), 2, false), renew("n", Some(1), None)] {
        let mut harness = Harness::default();
        harness.apply_queue(&acquire("n", Some("a"), 1, false));
        let abandoned = v1::QueueEntryRef {
            name: bytes("n"),
            index: 1,
            lease: None,
            request_count: Some(1),
        };

        harness.apply_queue(&renewal);
        harness.apply_queue(&evict(vec![abandoned]));

        assert_eq!(holder(&harness, "n"), Some(1), "{renewal:?}");
    }
}

#[test]
fn entries_that_expire_together_are_never_granted() {
    let mut harness = lock_with_entries("n", 5);
    let evicted = [1, 2, 4].map(|index| expired_entry(&harness.state, "n", index));

    harness.apply_queue(&evict(evicted.to_vec()));

    assert_eq!(holder(&harness, "n"), Some(3));
    let granted = harness.effects.events.iter().filter_map(|event| match event {
        Effect::QueueLease(lease) if lease.is_holder => Some(lease.index),
        _ => None,
    });
    assert!(granted.eq([3]));
}

#[test]
fn missing_entry_is_distinguished_from_unknown_lock() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&release("n", Some(1), None));

    for (name, outcome) in [
        ("n", QueueOutcome::EntryNotFound),
        ("m", QueueOutcome::LockNotFound),
    ] {
        for by in [(Some(1), None), (None, Some("v")), (Some(1), Some("v"))] {
            assert_eq!(harness.apply_queue(&renew(name, by.0, by.1)), outcome);
            assert_eq!(harness.apply_queue(&release(name, by.0, by.1)), outcome);
            assert!(harness.had_no_effects());
        }
    }
    assert_eq!(
        harness.state.newest_idle_fair_lock().map(|index| index.0),
        Some(2)
    );
}

#[test]
fn only_idle_lock_names_are_reaped() {
    let mut harness = lock_with_entries("n", 1);
    harness.apply_queue(&release("n", Some(1), None));
    harness.apply_queue(&acquire("m", None, 1, false));

    let forget = |index| Command::ReapFairLocks(v1::ReapFairLocks { index });
    harness.apply_queue(&forget(1));
    assert!(harness.state.is_fair_lock_known(b"n"));
    harness.apply_queue(&forget(100));

    assert!(!harness.state.is_fair_lock_known(b"n") && harness.state.is_fair_lock_known(b"m"));
}

#[test]
fn renewal_can_change_the_value_unless_it_is_taken() {
    let mut harness = Harness::default();
    harness.apply_queue(&acquire("n", Some("a"), 1, false));
    harness.apply_queue(&acquire("n", Some("b"), 2, false));

    assert_eq!(
        harness.apply_queue(&renew("n", Some(1), Some("b"))),
        QueueOutcome::ValueTaken
    );
    assert!(harness.had_no_effects());
    assert_eq!(
        harness.apply_queue(&renew("n", Some(1), Some("c"))),
        QueueOutcome::Done
    );

    assert_eq!(
        harness.apply_queue(&release("n", None, Some("a"))),
        QueueOutcome::EntryNotFound
    );
    assert_eq!(
        harness.apply_queue(&release("n", None, Some("c"))),
        QueueOutcome::Done
    );
    assert_eq!(holder(&harness, "n"), Some(2));
}

#[test]
fn fair_locks_are_not_visible_as_keys() {
    let harness = lock_with_entries("n", 3);

    assert_eq!(harness.state.kv_len(), 0);
    assert_eq!(harness.state.kv_table_index().0, 1);
    assert_eq!(harness.state.scope_index(WatchScope::FairLocks).0, 3);
}

// ---------------------------------------------------------------- reference model

#[derive(Debug, Clone, PartialEq)]
struct Entry {
    index: u64,
    value: Option<String>,
    request: u16,
    /// The IDs of the most recent acquire requests that shared this queue entry because they had the same
    /// value.
    joined: Vec<u16>,
    lease: u64,
    request_count: u64,
    is_holder: bool,
    granted_index: u64,
}

impl Entry {
    fn outcome(&self) -> QueueOutcome {
        let (index, fencing_token) = (self.index, self.granted_index);
        if self.is_holder {
            QueueOutcome::Granted { index, fencing_token }
        } else {
            QueueOutcome::Waiting { index }
        }
    }
}

/// The reference model: one plain list of entries per lock name.
#[derive(Debug, Default)]
struct Model {
    at: u64,
    queues: BTreeMap<String, Vec<Entry>>,
    idle: BTreeMap<String, u64>,
    /// For each lock, the indexes of all entries that have held it, in grant order.
    granted: BTreeMap<String, Vec<u64>>,
}

#[derive(Debug, Clone)]
enum Operation {
    Acquire(String, Option<String>, u16, bool),
    Renew(String, Option<usize>, Option<String>),
    Release(String, Option<usize>, Option<String>),
    /// Evicts the entries at these positions in a lock's queue. The flag selects whether the command carries
    /// each entry's current lease number and request count, or outdated ones that must prevent the eviction.
    Evict(String, Vec<usize>, bool),
    Reap(u64),
}

impl Model {
    fn command(&self, operation: &Operation) -> Command {
        let index = |name: &String, at: &Option<usize>| {
            at.map(|at| {
                self.queues
                    .get(name)
                    .and_then(|queue| queue.get(at))
                    .map_or(9_999, |entry| entry.index)
            })
        };
        match operation {
            Operation::Acquire(name, value, request, no_wait) => {
                acquire(name, value.as_deref(), *request, *no_wait)
            }
            Operation::Renew(name, at, value) => renew(name, index(name, at), value.as_deref()),
            Operation::Release(name, at, value) => release(name, index(name, at), value.as_deref()),
            Operation::Evict(name, positions, is_current) => {
                let queue = self.queues.get(name).cloned().unwrap_or_default();
                let entries = positions.iter().filter_map(|at| {
                    let entry = queue.get(*at)?;
                    let by_lease = at % 2 == 0;
                    let number = if by_lease {
                        entry.lease
                    } else {
                        entry.request_count
                    };
                    let number = if *is_current { number } else { number - 1 };
                    Some(v1::QueueEntryRef {
                        name: bytes(name),
                        index: entry.index,
                        lease: by_lease.then_some(number),
                        request_count: (!by_lease).then_some(number),
                    })
                });
                evict(entries.collect())
            }
            Operation::Reap(index) => Command::ReapFairLocks(v1::ReapFairLocks { index: *index }),
        }
    }

    fn apply(&mut self, command: &Command) -> QueueOutcome {
        self.at += 1;
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        match command {
            Command::FairLockAcquire(enter) => {
                let request = u16::from_be_bytes([enter.request_id[0], enter.request_id[1]]);
                self.acquire(
                    &text(&enter.name),
                    enter.value.as_ref().map(text),
                    request,
                    enter.no_wait,
                )
            }
            Command::FairLockRenew(renew) => {
                let (name, value) = (text(&renew.name), renew.value.as_ref().map(text));
                let Some(at) = self.find(&name, renew.index, value.as_deref()) else {
                    return self.missing(&name);
                };
                let queue = self.queues.entry(name).or_default();
                if let Some(value) = value {
                    if queue
                        .iter()
                        .enumerate()
                        .any(|(other, entry)| other != at && entry.value.as_ref() == Some(&value))
                    {
                        return QueueOutcome::ValueTaken;
                    }
                    queue[at].value = Some(value);
                }
                queue[at].lease += 1;
                queue[at].request_count += u64::from(queue[at].is_holder);
                QueueOutcome::Done
            }
            Command::FairLockRelease(release) => {
                let (name, value) = (text(&release.name), release.value.as_ref().map(text));
                let Some(at) = self.find(&name, release.index, value.as_deref()) else {
                    return self.missing(&name);
                };
                self.queues.entry(name.clone()).or_default().remove(at);
                self.grant(&name);
                QueueOutcome::Done
            }
            Command::EvictQueueEntries(drop) => {
                let mut names = BTreeSet::new();
                for evicted in &drop.entries {
                    let name = text(&evicted.name);
                    let queue = self.queues.entry(name.clone()).or_default();
                    let before = queue.len();
                    queue.retain(|entry| {
                        entry.index != evicted.index
                            || evicted.lease.is_some_and(|lease| lease != entry.lease)
                            || evicted
                                .request_count
                                .is_some_and(|request_count| request_count != entry.request_count)
                    });
                    if queue.len() < before {
                        names.insert(name);
                    }
                }
                for name in names {
                    self.grant(&name);
                }
                QueueOutcome::Done
            }
            Command::ReapFairLocks(forget) => {
                self.idle.retain(|_, since| *since > forget.index);
                QueueOutcome::Done
            }
            other => panic!("not a fair lock command: {other:?}"),
        }
    }

    fn acquire(&mut self, name: &str, value: Option<String>, request: u16, no_wait: bool) -> QueueOutcome {
        let index = self.at;
        let queue = self.queues.entry(name.to_owned()).or_default();
        if let Some(existing) = queue.iter().find(|entry| entry.request == request) {
            return existing.outcome();
        }
        let same = |entry: &&mut Entry| value.is_some() && entry.value == value;
        if let Some(same) = queue.iter_mut().find(same) {
            let index = same.index;
            if same.joined.contains(&request) {
                return same.outcome();
            }
            if same.is_holder {
                same.lease += 1;
                same.request_count += 1;
                let fencing_token = same.granted_index;
                return QueueOutcome::AlreadyHeld { index, fencing_token };
            }
            if no_wait {
                return QueueOutcome::Busy;
            }
            // Like the state machine, the model deduplicates only against the last 8 requests that shared the
            // queue entry.
            same.joined.push(request);
            same.joined.reverse();
            same.joined.truncate(8);
            same.joined.reverse();
            same.lease += 1;
            same.request_count += 1;
            return QueueOutcome::Waiting { index };
        }
        if no_wait && !queue.is_empty() {
            return QueueOutcome::Busy;
        }
        let is_holder = queue.is_empty();
        queue.push(Entry {
            index,
            value,
            request,
            joined: Vec::new(),
            lease: 1,
            request_count: 1,
            is_holder,
            granted_index: if is_holder { index } else { 0 },
        });
        if is_holder {
            self.idle.remove(name);
            self.granted.entry(name.to_owned()).or_default().push(index);
            QueueOutcome::Granted {
                index,
                fencing_token: index,
            }
        } else {
            QueueOutcome::Waiting { index }
        }
    }

    fn find(&self, name: &str, index: Option<u64>, value: Option<&str>) -> Option<usize> {
        self.queues.get(name)?.iter().position(|entry| match index {
            Some(index) => entry.index == index,
            None => value.is_some() && entry.value.as_deref() == value,
        })
    }

    fn missing(&self, name: &str) -> QueueOutcome {
        let is_used = self.queues.get(name).is_some_and(|queue| !queue.is_empty());
        if is_used || self.idle.contains_key(name) {
            QueueOutcome::EntryNotFound
        } else {
            QueueOutcome::LockNotFound
        }
    }

    fn grant(&mut self, name: &str) {
        match self.queues.get_mut(name).and_then(|queue| queue.first_mut()) {
            None => {
                self.idle.insert(name.to_owned(), self.at);
            }
            Some(first) if first.is_holder => {}
            Some(first) => {
                first.is_holder = true;
                first.granted_index = self.at;
                first.lease += 1;
                self.granted.entry(name.to_owned()).or_default().push(first.index);
            }
        }
    }
}

fn operation() -> impl Strategy<Value = Operation> {
    let name = || prop_oneof![Just("n".to_owned()), Just("n/m".to_owned())];
    let value = || prop_oneof![Just(None), (0u8..4).prop_map(|number| Some(format!("v{number}")))];
    let at = || prop_oneof![Just(None), (0usize..6).prop_map(Some)];
    prop_oneof![
        8 => (name(), value(), 0u16..40, proptest::bool::weighted(0.2))
            .prop_map(|(name, value, request, no_wait)| Operation::Acquire(name, value, request, no_wait)),
        2 => (name(), at(), value()).prop_map(|(name, at, value)| Operation::Renew(name, at, value)),
        4 => (name(), at(), value()).prop_map(|(name, at, value)| Operation::Release(name, at, value)),
        2 => (name(), proptest::collection::vec(0usize..6, 0..4), any::<bool>())
            .prop_map(|(name, positions, is_current)| Operation::Evict(name, positions, is_current)),
        1 => (0u64..80).prop_map(Operation::Reap),
    ]
}

fn assert_same_queues(state: &State, model: &Model) -> Result<(), TestCaseError> {
    let mut found: BTreeMap<String, Vec<Entry>> = BTreeMap::new();
    for row in state.fair_lock_entries() {
        let name = String::from_utf8_lossy(&row.name).into_owned();
        found.entry(name).or_default().push(Entry {
            index: row.index,
            value: row
                .value
                .as_ref()
                .map(|value| String::from_utf8_lossy(value).into_owned()),
            request: u16::from_be_bytes([row.request_id[0], row.request_id[1]]),
            joined: row
                .joined_request_ids
                .iter()
                .map(|request| u16::from_be_bytes([request[0], request[1]]))
                .collect(),
            lease: row.lease,
            request_count: row.request_count,
            is_holder: row.granted_index > 0,
            granted_index: row.granted_index,
        });
    }
    let queues = model.queues.iter().filter(|(_, queue)| !queue.is_empty());
    let expected: BTreeMap<_, _> = queues
        .map(|(name, queue)| (name.clone(), queue.clone()))
        .collect();
    prop_assert_eq!(&found, &expected);
    for queue in found.values() {
        prop_assert!(queue[0].is_holder && queue[1..].iter().all(|entry| !entry.is_holder));
    }
    for name in ["n", "n/m"] {
        let is_known = found.contains_key(name) || model.idle.contains_key(name);
        prop_assert_eq!(state.is_fair_lock_known(name.as_bytes()), is_known);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn fair_locks_match_the_reference_model(operations in proptest::collection::vec(operation(), 1..120)) {
        let (mut harness, mut model) = (Harness::default(), Model::default());
        let mut checkpoint = SimCheckpoint::default();
        for operation in &operations {
            let before: BTreeMap<u64, bool> =
                model.queues.values().flatten().map(|entry| (entry.index, entry.is_holder)).collect();
            let command = model.command(operation);
            prop_assert_eq!(harness.apply_queue(&command), model.apply(&command), "{:?}", command);
            assert_same_queues(&harness.state, &model)?;
            checkpoint.apply_writes(&harness.effects);
            prop_assert_eq!(checkpoint.rows(), rows(&harness.state), "the row writes do not reproduce the state");
            prop_assert_eq!(harness.state.verify(), Ok(()), "derived indexes are inconsistent after {:?}", command);
            // The command must wake the watchers of exactly those queue entries that it removed or granted
            // the lock to.
            let after: BTreeMap<u64, bool> =
                model.queues.values().flatten().map(|entry| (entry.index, entry.is_holder)).collect();
            let changed: Vec<u64> = before
                .iter()
                .filter(|(index, held)| after.get(index) != Some(held))
                .map(|(index, _)| *index)
                .chain(after.iter().filter(|(index, held)| **held && !before.contains_key(index)).map(|(index, _)| *index))
                .collect();
            prop_assert_eq!(woken(&harness), changed);
        }
        for granted in model.granted.values() {
            prop_assert!(granted.is_sorted(), "the lock was not granted in arrival order: {:?}", granted);
        }
    }

    #[test]
    fn fair_locks_survive_a_reload_and_a_snapshot(operations in proptest::collection::vec(operation(), 1..120)) {
        let (mut harness, mut model) = (Harness::default(), Model::default());
        for operation in &operations {
            let command = model.command(operation);
            model.apply(&command);
            harness.apply_queue(&command);
        }
        let mut loader = Loader::new(&harness.state.meta());
        for row in harness.state.dump() {
            let (table, key, value) = (row.table(), row.key_bytes(), row.value_bytes());
            prop_assert!(loader.push_bytes(table, &key, &value).is_ok());
        }
        let loaded = loader.finish();
        let mut stream = Vec::new();
        prop_assert!(snapshot::write(&harness.state, &harness.state.meta(), &mut stream).is_ok());
        let received = SnapshotLoader::new(u64::MAX).read(&mut &stream[..]);
        let received = received.map_err(|error| TestCaseError::fail(error.to_string()))?;

        for state in [&loaded, &received.state] {
            prop_assert_eq!(rows(state), rows(&harness.state));
            prop_assert_eq!(state.verify(), Ok(()));
            prop_assert_eq!(state.meta(), harness.state.meta());
            assert_same_queues(state, &model)?;
        }
    }
}

#[test]
fn repeated_request_without_a_value_shares_the_entry_of_its_earlier_attempt() {
    let mut harness = Harness::default();
    harness.apply_queue(&acquire("n", None, 1, false));
    let Command::FairLockAcquire(mut repeat) = acquire("n", None, 2, false) else {
        unreachable!()
    };
    repeat.earlier_request_ids = vec![Bytes::copy_from_slice(&1_u16.to_be_bytes())];

    assert_eq!(
        harness.apply_queue(&Command::FairLockAcquire(repeat)),
        QueueOutcome::AlreadyHeld {
            index: 1,
            fencing_token: 1
        }
    );
    assert_eq!(harness.state.fair_lock_entries().count(), 1);
}
