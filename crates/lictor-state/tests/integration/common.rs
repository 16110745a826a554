//! Test support: a harness that applies commands to a state machine, and constructors for commands.
#![allow(clippy::expect_used, reason = "tests may panic")]

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use lictor_proto::v1::{self, txn_op};
use lictor_proto::{Command, LogIndex, SessionId, Term};
use lictor_state::{Dirty, Effect, Effects, Outcome, QueueOutcome, RowWrite, State, Table, TxnOutcome};

/// A state machine to which commands are applied at consecutive log indexes.
#[derive(Default)]
pub(crate) struct Harness {
    pub(crate) state: State,
    pub(crate) last_index: u64,
    /// The effects of the most recent command.
    pub(crate) effects: Effects,
}

impl Harness {
    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        self.last_index += 1;
        self.effects.clear();
        self.state
            .apply(LogIndex(self.last_index), Term(1), command, &mut self.effects)
    }

    /// Applies a command, and then `Cleanup` commands at the same index until none is needed.
    pub(crate) fn apply_and_clean_up(&mut self, command: &Command) -> Outcome {
        let outcome = self.apply(command);
        while self.state.needs_cleanup() {
            let cleanup = Command::Cleanup(v1::Cleanup {});
            self.state
                .apply(LogIndex(self.last_index), Term(1), &cleanup, &mut self.effects);
        }
        outcome
    }

    /// Applies a command and returns its boolean outcome.
    pub(crate) fn apply_bool(&mut self, command: &Command) -> bool {
        match self.apply(command) {
            Outcome::Bool(outcome) => outcome,
            other => panic!("expected a boolean outcome, got {other:?}"),
        }
    }

    /// Applies a command, asserts that it succeeded, and returns its log index.
    pub(crate) fn apply_ok(&mut self, command: &Command) -> u64 {
        assert!(self.apply_bool(command), "command was refused: {command:?}");
        self.last_index
    }

    /// Applies a command, asserts that it failed, and returns the error message.
    pub(crate) fn apply_err(&mut self, command: &Command) -> String {
        match self.apply(command) {
            Outcome::Failed(error) => error.to_string(),
            other => panic!("expected the command to fail, got {other:?}"),
        }
    }

    /// Applies a command on a lock's wait queue and returns its outcome.
    pub(crate) fn apply_queue(&mut self, command: &Command) -> QueueOutcome {
        match self.apply(command) {
            Outcome::Queue(outcome) => outcome,
            other => panic!("expected a queue outcome, got {other:?}"),
        }
    }

    pub(crate) fn txn(&mut self, ops: Vec<v1::TxnOp>) -> TxnOutcome {
        match self.apply(&Command::Txn(v1::Txn {
            ops,
            checked_at: u64::MAX,
            author: None,
            hidden_keys: Vec::new(),
            no_history: false,
        })) {
            Outcome::Txn(outcome) => outcome,
            other => panic!("expected a transaction outcome, got {other:?}"),
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: &str) -> u64 {
        self.apply_ok(&set(key, value))
    }

    pub(crate) fn delete(&mut self, key: &str) -> u64 {
        self.apply_ok(&delete(key))
    }

    pub(crate) fn delete_tree(&mut self, prefix: &str) -> u64 {
        self.apply_ok(&delete_tree(prefix))
    }

    pub(crate) fn acquire(&mut self, key: &str, session: &str) -> bool {
        let checked_at = self.last_index;
        self.apply_bool(&lock(key, "locked", session, checked_at))
    }

    /// Registers a node.
    pub(crate) fn node(&mut self, name: &str) {
        self.apply_ok(&register(name, None, vec![]));
    }

    /// Registers node `n`, creates a session on it, and returns the session ID.
    pub(crate) fn session(
        &mut self,
        number: u8,
        lock_delay_ms: i64,
        behavior: v1::SessionBehavior,
    ) -> String {
        self.node("n");
        let row = v1::SessionRow {
            lock_delay_ns: lock_delay_ms * 1_000_000,
            behavior: behavior.into(),
            ..session_row(number, "n")
        };
        self.apply_ok(&Command::SessionCreate(v1::SessionCreate { session: Some(row) }));
        session_id(number).to_string()
    }

    pub(crate) fn list_index(&self, prefix: &str) -> u64 {
        self.state.kv_list_index(prefix.as_bytes()).0
    }

    pub(crate) fn modify_index(&self, key: &str) -> u64 {
        self.state.kv_get(key.as_bytes()).expect(key).modify_index()
    }

    pub(crate) fn keys(&self, prefix: &str, separator: &str) -> Vec<String> {
        let mut names = Vec::new();
        let (prefix, separator) = (prefix.as_bytes(), separator.as_bytes());
        // Break after every second result, to exercise resuming the listing.
        let mut next = Some(prefix.to_vec());
        while let Some(from) = next {
            next = self.state.kv_keys(prefix, separator, &from, &mut |name| {
                names.push(String::from_utf8_lossy(name).into_owned());
                if names.len() % 2 == 0 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
        names
    }

    /// Returns whether the most recent command had no effects.
    pub(crate) fn had_no_effects(&self) -> bool {
        self.effects.events.is_empty() && self.effects.dirty.is_empty() && self.effects.writes.is_empty()
    }

    pub(crate) fn dirty_keys(&self) -> Vec<&[u8]> {
        let keys = self.effects.dirty.iter().filter_map(|dirty| match dirty {
            Dirty::Key(key) => Some(&key[..]),
            _ => None,
        });
        keys.collect()
    }

    /// Returns the lock-delays that the most recent command set, as key and duration in milliseconds.
    pub(crate) fn delays(&self) -> Vec<(&[u8], u64)> {
        let delays = self.effects.events.iter().filter_map(|effect| match effect {
            Effect::LockDelaySet { key, delay_ms, .. } => Some((&key[..], *delay_ms)),
            _ => None,
        });
        delays.collect()
    }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn set(key: &str, value: &str) -> Command {
    Command::KvSet(v1::KvSet {
        key: bytes(key),
        value: bytes(value),
        ..v1::KvSet::default()
    })
}

pub(crate) fn cas(key: &str, value: &str, index: u64) -> Command {
    Command::KvSet(v1::KvSet {
        key: bytes(key),
        value: bytes(value),
        cas: Some(index),
        ..v1::KvSet::default()
    })
}

pub(crate) fn delete(key: &str) -> Command {
    Command::KvDelete(v1::KvDelete {
        key: bytes(key),
        cas: None,
    })
}

pub(crate) fn delete_tree(prefix: &str) -> Command {
    Command::KvDeleteTree(v1::KvDeleteTree {
        prefix: bytes(prefix),
        no_history: false,
    })
}

pub(crate) fn lock(key: &str, value: &str, session: &str, checked_at: u64) -> Command {
    let (key, value, session) = (bytes(key), bytes(value), session.to_owned());
    Command::KvLock(v1::KvLock {
        key,
        value,
        session,
        checked_at,
        ..v1::KvLock::default()
    })
}

/// Returns a command that acquires a lock or waits in its queue.
pub(crate) fn enqueue(key: &str, value: &str, session: &str, checked_at: u64, request: u8) -> Command {
    let (key, value, session) = (bytes(key), bytes(value), session.to_owned());
    Command::KvLockEnqueue(v1::KvLockEnqueue {
        earlier_request_ids: Vec::new(),
        lock: Some(v1::KvLock {
            key,
            value,
            session,
            checked_at,
            ..v1::KvLock::default()
        }),
        request_id: Bytes::copy_from_slice(&[request]),
    })
}

/// Returns a command that evicts an abandoned waiter from a lock queue.
pub(crate) fn evict_waiter(key: &str, index: u64) -> Command {
    let entry = v1::QueueEntryRef {
        name: bytes(key),
        index,
        lease: None,
        request_count: Some(1),
    };
    Command::EvictQueueEntries(v1::EvictQueueEntries { entries: vec![entry] })
}

pub(crate) fn unlock(key: &str, value: &str, session: &str) -> Command {
    let (key, value, session) = (bytes(key), bytes(value), session.to_owned());
    Command::KvUnlock(v1::KvUnlock {
        key,
        value,
        session,
        ..v1::KvUnlock::default()
    })
}

pub(crate) fn reap(index: u64) -> Command {
    Command::ReapTombstones(v1::ReapTombstones { index })
}

pub(crate) fn expire_lock_delay(key: &str, set_index: u64) -> Command {
    Command::LockDelayExpire(v1::LockDelayExpire {
        delays: vec![v1::LockDelayRef {
            key: bytes(key),
            set_index,
        }],
    })
}

pub(crate) fn session_id(number: u8) -> SessionId {
    // Use bytes whose hex form contains letters, so that tests can use an uppercase spelling of the session
    // ID that differs from the lowercase one.
    SessionId([0xa0 | number; 16])
}

pub(crate) fn session_row(number: u8, node: &str) -> v1::SessionRow {
    let id = Bytes::copy_from_slice(&session_id(number).0);
    v1::SessionRow {
        id,
        node: node.to_owned(),
        ..v1::SessionRow::default()
    }
}

pub(crate) fn create(row: v1::SessionRow) -> Command {
    Command::SessionCreate(v1::SessionCreate { session: Some(row) })
}

pub(crate) fn destroy(session: &str) -> Command {
    let id = SessionId::parse(session).expect("session ID should be a valid UUID");
    Command::SessionDestroy(v1::SessionDestroy {
        id: Bytes::copy_from_slice(&id.0),
        ..v1::SessionDestroy::default()
    })
}

pub(crate) fn register(node: &str, service: Option<v1::ServiceRow>, checks: Vec<v1::CheckRow>) -> Command {
    let address = "192.0.2.1".to_owned();
    let node = v1::NodeRow {
        node: node.to_owned(),
        address,
        ..v1::NodeRow::default()
    };
    Command::Register(Box::new(v1::Register {
        node: Some(node),
        service,
        checks,
        skip_node_update: false,
    }))
}

pub(crate) fn deregister(node: &str, service: &str, check: &str) -> Command {
    let (node, service_id, check_id) = (node.to_owned(), service.to_owned(), check.to_owned());
    Command::Deregister(v1::Deregister {
        node,
        service_id,
        check_id,
        has_left: false,
    })
}

pub(crate) fn service(node: &str, id: &str, name: &str) -> v1::ServiceRow {
    let (node, id, service) = (node.to_owned(), id.to_owned(), name.to_owned());
    v1::ServiceRow {
        node,
        id,
        service,
        ..v1::ServiceRow::default()
    }
}

pub(crate) fn check(node: &str, id: &str, service_id: &str, status: &str) -> v1::CheckRow {
    let (node, check_id, status) = (node.to_owned(), id.to_owned(), status.to_owned());
    v1::CheckRow {
        node,
        check_id,
        service_id: service_id.to_owned(),
        status,
        ..v1::CheckRow::default()
    }
}

pub(crate) fn kv_op(verb: v1::KvVerb, key: &str, value: &str, index: u64, session: &str) -> v1::TxnOp {
    let (key, value, session) = (bytes(key), bytes(value), session.to_owned());
    let op = v1::KvTxnOp {
        verb: verb.into(),
        key,
        value,
        index,
        session,
        ..v1::KvTxnOp::default()
    };
    v1::TxnOp {
        op: Some(txn_op::Op::Kv(op)),
    }
}

/// Extracts the queue outcome from an [`Outcome`].
pub(crate) trait OutcomeExt {
    fn queue_outcome(&self) -> Option<QueueOutcome>;
}

impl OutcomeExt for Outcome {
    fn queue_outcome(&self) -> Option<QueueOutcome> {
        match self {
            Outcome::Queue(outcome) => Some(*outcome),
            _ => None,
        }
    }
}

/// Returns all rows of a state machine in encoded form.
pub(crate) fn rows(state: &State) -> Vec<(&'static str, Bytes, Vec<u8>)> {
    state
        .dump()
        .map(|row| (row.table().name(), row.key_bytes(), row.value_bytes()))
        .collect()
}

/// Returns the key or prefix that a write affects.
pub(crate) fn key_of(write: &RowWrite) -> Bytes {
    match write {
        RowWrite::Put(row) => row.key_bytes(),
        RowWrite::Delete(_, key) | RowWrite::DeletePrefix(_, key) => key.clone(),
    }
}

/// A simulated on-disk copy of the state, built by applying the row writes of every command.
#[derive(Default)]
pub(crate) struct SimCheckpoint(BTreeMap<(Table, Bytes), Vec<u8>>);

impl SimCheckpoint {
    pub(crate) fn apply_writes(&mut self, effects: &Effects) {
        for write in &effects.writes {
            match write {
                RowWrite::Put(row) => {
                    self.0.insert((row.table(), row.key_bytes()), row.value_bytes());
                }
                RowWrite::Delete(table, key) => {
                    assert!(
                        self.0.remove(&(*table, key.clone())).is_some(),
                        "write deletes a row that does not exist: {write:?}"
                    );
                }
                RowWrite::DeletePrefix(table, prefix) => self
                    .0
                    .retain(|(of, found), _| of != table || !found.starts_with(prefix)),
            }
        }
    }

    pub(crate) fn rows(&self) -> Vec<(&'static str, Bytes, Vec<u8>)> {
        self.0
            .iter()
            .map(|((table, key), value)| (table.name(), key.clone(), value.clone()))
            .collect()
    }
}

/// Returns the contents of a value that is in memory.
pub(crate) fn value_of(row: &lictor_state::KvRow) -> Vec<u8> {
    row.value()
        .read_cached()
        .expect("the value should be in memory")
        .to_vec()
}
