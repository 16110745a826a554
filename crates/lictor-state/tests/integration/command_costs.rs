//! Tests for the limits on the work of one command: the copy limit, and the cleanup of invalidated sessions
//! and tombstones in several entries.

use crate::common::*;
use lictor_proto::limits::{CLEANUP_ROW_BYTES, CLEANUP_ROWS_MAX, COPIED_BYTES_MAX};
use lictor_proto::v1::{self, KvVerb, SessionBehavior, txn_op};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{Outcome, State};

const CLEANUP: Command = Command::Cleanup(v1::Cleanup {});
/// A key that sorts after those of [`lock_keys`], so its lock is released last.
const LAST: &str = "z";

fn lock_keys(harness: &mut Harness, session: &str, count: usize, value: &str) {
    let op = |number| {
        kv_op(
            KvVerb::Lock,
            &format!("k/{session}/{number:05}"),
            value,
            0,
            session,
        )
    };
    assert!(harness.txn((0..count).map(op).collect()).errors.is_empty());
}

/// Returns a harness in which session 1 holds [`LAST`] and as many other locks as one entry releases.
fn with_large_session(delay_ms: i64, behavior: SessionBehavior) -> (Harness, String) {
    let mut harness = Harness::default();
    let session = harness.session(1, delay_ms, behavior);
    lock_keys(&mut harness, &session, CLEANUP_ROWS_MAX, "");
    assert!(harness.acquire(LAST, &session));
    (harness, session)
}

/// Applies `Cleanup` commands while the state needs them, and returns their number.
fn finish_cleanup(harness: &mut Harness) -> usize {
    let mut entries = 0;
    while harness.state.needs_cleanup() {
        entries += 1;
        assert!(entries < 100, "the cleanup makes no progress");
        harness.apply_ok(&CLEANUP);
        assert!(harness.dirty_keys().len() <= CLEANUP_ROWS_MAX);
    }
    entries
}

/// Returns each key with its value, holder and `LockIndex`, and the keys that have a lock-delay.
fn keys_and_delays(state: &State) -> (Vec<String>, Vec<bytes::Bytes>) {
    let keys = state
        .kv_list(b"")
        .map(|row| format!("{:?}", (row.key(), row.value(), row.session(), row.lock_index())));
    (
        keys.collect(),
        state.lock_delays().map(|row| row.key.clone()).collect(),
    )
}

#[test]
fn session_at_the_limit_is_released_at_one_index() {
    let mut harness = Harness::default();
    let session = harness.session(1, 1000, SessionBehavior::Release);
    lock_keys(&mut harness, &session, CLEANUP_ROWS_MAX, "");

    harness.apply_ok(&destroy(&session));

    assert_eq!(
        (harness.state.kv_held().count(), harness.delays().len()),
        (0, CLEANUP_ROWS_MAX)
    );
    assert!(!harness.state.needs_cleanup());
}

#[test]
fn sessions_that_end_together_share_the_limit_of_one_entry() {
    let critical = register("n", None, vec![check("n", "c", "", "critical")]);
    for end in [deregister("n", "", ""), deregister("n", "", "c"), critical] {
        for behavior in [SessionBehavior::Release, SessionBehavior::Delete] {
            let mut harness = Harness::default();
            harness.apply_ok(&register("n", None, vec![check("n", "c", "", "passing")]));
            for number in 0..5 {
                harness.apply_ok(&create(v1::SessionRow {
                    behavior: behavior.into(),
                    lock_delay_ns: 1,
                    node_checks: Some(v1::StringList {
                        items: vec!["c".to_owned()],
                    }),
                    ..session_row(number, "n")
                }));
                lock_keys(
                    &mut harness,
                    &session_id(number).to_string(),
                    CLEANUP_ROWS_MAX / 2,
                    "",
                );
            }
            assert_eq!(harness.state.estimate_cleanup_rows(&end), CLEANUP_ROWS_MAX);

            harness.apply_ok(&end);

            assert_eq!(
                (harness.state.sessions().count(), harness.dirty_keys().len()),
                (0, CLEANUP_ROWS_MAX)
            );
            assert_eq!(finish_cleanup(&mut harness), 2);
            let state = &harness.state;
            assert_eq!(
                (state.kv_held().count(), state.lock_delays().count()),
                (0, 5 * CLEANUP_ROWS_MAX / 2)
            );
            assert_eq!(state.kv_len() == 0, behavior == SessionBehavior::Delete);
            assert_eq!(state.verify(), Ok(()));
        }
    }
}

#[test]
fn large_values_count_as_several_rows() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, SessionBehavior::Release);
    lock_keys(&mut harness, &session, 40, &"v".repeat(127 * CLEANUP_ROW_BYTES));

    assert!(!harness.apply_bool(&destroy(&session)));

    assert_eq!(harness.dirty_keys().len(), CLEANUP_ROWS_MAX / 128);
    assert_eq!(finish_cleanup(&mut harness), 1);
}

/// Each command must have the same outcome and final result as if the cleanup had finished before it.
#[test]
fn commands_treat_unreleased_locks_as_released() {
    for (delay_ms, behavior) in [0, 1000]
        .map(|ms| [(ms, SessionBehavior::Release), (ms, SessionBehavior::Delete)])
        .concat()
    {
        let (mut before, dead) = with_large_session(delay_ms, behavior);
        let other = before.session(2, 0, SessionBehavior::Release);
        let (held_at, checked_at) = (before.modify_index(LAST), before.last_index);
        assert!(!before.apply_bool(&destroy(&dead)));
        let mut after = Harness {
            state: before.state.clone(),
            last_index: before.last_index,
            ..Harness::default()
        };
        finish_cleanup(&mut after);
        let txn = |verb, session: &str| {
            let ops = vec![
                kv_op(verb, LAST, "new", held_at, session),
                kv_op(KvVerb::Set, "other", "", 0, ""),
            ];
            Command::Txn(v1::Txn {
                ops,
                checked_at,
                author: None,
                hidden_keys: Vec::new(),
                no_history: false,
            })
        };
        for command in [
            set(LAST, "new"),
            cas(LAST, "new", held_at),
            delete(LAST),
            delete_tree(LAST),
            lock(LAST, "new", &dead, checked_at),
            lock(LAST, "new", &other, checked_at),
            enqueue(LAST, "new", &other, checked_at, 1),
            unlock(LAST, "new", &dead),
            txn(KvVerb::CheckSession, &dead),
            txn(KvVerb::CheckIndex, ""),
            txn(KvVerb::Unlock, &dead),
            txn(KvVerb::Lock, &other),
            txn(KvVerb::Set, ""),
        ] {
            let [during, expected] = [&before, &after].map(|start| {
                let mut harness = Harness {
                    state: start.state.clone(),
                    last_index: after.last_index,
                    ..Harness::default()
                };
                let outcome = match harness.apply(&command) {
                    Outcome::Txn(txn) => txn.errors.len().to_string(),
                    other => format!("{other:?}"),
                };
                finish_cleanup(&mut harness);
                (outcome, keys_and_delays(&harness.state))
            });
            assert!(
                during == expected,
                "{command:?} with {behavior:?} and a lock-delay of {delay_ms} ms"
            );
        }
    }
}

#[test]
fn invalidated_session_fails_a_read_only_check_and_cannot_be_created_again() {
    let (mut harness, session) = with_large_session(0, SessionBehavior::Release);
    let check = v1::Txn {
        ops: vec![kv_op(KvVerb::CheckSession, LAST, "", 0, &session)],
        ..v1::Txn::default()
    };
    assert!(harness.state.txn_read(&check).errors.is_empty());

    assert!(!harness.apply_bool(&destroy(&session)));

    assert_eq!(harness.state.txn_read(&check).errors.len(), 1);
    assert!(
        harness
            .apply_err(&create(session_row(1, "n")))
            .contains("still being released")
    );
    assert!(
        !harness.apply_bool(&destroy(&session)),
        "a second request must also wait for the release"
    );
    finish_cleanup(&mut harness);
    assert!(harness.apply_bool(&destroy(&session)));
}

#[test]
fn cleanup_grants_the_lock_to_the_next_waiter() {
    let (mut harness, session) = with_large_session(0, SessionBehavior::Delete);
    let waiter = harness.session(2, 0, SessionBehavior::Release);
    harness.apply_queue(&enqueue(LAST, "next", &waiter, u64::MAX, 1));

    harness.apply(&destroy(&session));
    finish_cleanup(&mut harness);

    assert_eq!(
        harness.state.kv_get(LAST.as_bytes()).unwrap().session(),
        Some(&*waiter)
    );
}

#[test]
fn unfinished_cleanup_is_checkpointed_and_resumes_after_a_restore() {
    let mut harness = Harness::default();
    let mut checkpoint = SimCheckpoint::default();
    let session = session_id(1).to_string();
    let locks = (0..=CLEANUP_ROWS_MAX).map(|number| lock(&number.to_string(), "", &session, 0));
    let setup = [register("n", None, vec![]), create(session_row(1, "n"))];
    for command in setup.into_iter().chain(locks).chain([destroy(&session)]) {
        harness.apply(&command);
        checkpoint.apply_writes(&harness.effects);
    }
    assert!(checkpoint.rows() == rows(&harness.state));
    let mut stream = Vec::new();
    snapshot::write(&harness.state, &harness.state.meta(), &mut stream).unwrap();
    let loaded = SnapshotLoader::new(u64::MAX).read(&mut &stream[..]).unwrap();

    harness.last_index += 1;
    harness.state = State::default().restored(loaded.state, LogIndex(harness.last_index), Term(2));

    assert_eq!(
        (harness.state.kv_held().count(), finish_cleanup(&mut harness)),
        (1, 1)
    );
    assert_eq!(harness.state.kv_held().count(), 0);
    checkpoint.apply_writes(&harness.effects);
    assert!(checkpoint.rows() == rows(&harness.state));
}

#[test]
fn tombstones_are_reaped_in_several_entries() {
    let mut harness = Harness::default();
    let keys = || (0..=2 * CLEANUP_ROWS_MAX).map(|number| number.to_string());
    for verb in [KvVerb::Set, KvVerb::Delete] {
        harness.txn(keys().map(|key| kv_op(verb, &key, "", 0, "")).collect());
    }
    let deleted_at = harness.last_index;
    harness.set("kept", "");
    let kept_at = harness.delete("kept");

    harness.apply_ok(&reap(deleted_at));

    // The last tombstone may add the two boundaries of its mark.
    assert!((CLEANUP_ROWS_MAX..=CLEANUP_ROWS_MAX + 3).contains(&harness.effects.writes.len()));
    assert!(finish_cleanup(&mut harness) >= 2);
    assert_eq!(harness.state.tombstone_horizon().0, deleted_at);
    assert_eq!(
        (
            rows(&harness.state)
                .iter()
                .filter(|row| row.0 != "kv_mark")
                .count(),
            harness.state.newest_tombstone().unwrap().0
        ),
        (1, kept_at)
    );
}

#[test]
fn command_that_would_copy_too_much_changes_nothing() {
    const SIZE: usize = COPIED_BYTES_MAX / 64;
    let tagged = |id| v1::ServiceRow {
        tags: vec!["t".repeat(SIZE)],
        ..service("n", id, "web")
    };
    let checks = |service: &str, count: usize| -> Vec<_> {
        (0..count)
            .map(|number| check("n", &number.to_string(), service, "passing"))
            .collect()
    };
    let verb = v1::CatalogVerb::Set.into();
    let set_service = txn_op::Op::Service(v1::ServiceTxnOp {
        verb,
        service: Some(tagged("new")),
    });
    let set_checks = checks("new", 65).into_iter().map(|check| {
        txn_op::Op::Check(v1::CheckTxnOp {
            verb,
            check: Some(check),
        })
    });
    let ops = std::iter::once(set_service)
        .chain(set_checks)
        .map(|op| v1::TxnOp { op: Some(op) });
    let long_name = "n".repeat(SIZE);
    let adopted = |lock_index| v1::AdoptedLock {
        key: bytes("k"),
        lock_index,
        ..v1::AdoptedLock::default()
    };
    let mut harness = Harness::default();
    harness.apply_ok(&register("n", Some(tagged("stored")), checks("stored", 63)));
    harness.apply_ok(&register(
        &long_name,
        None,
        vec![check(&long_name, "c", "", "passing")],
    ));
    harness.set("k", &long_name);

    for command in [
        register("n", Some(tagged("new")), checks("new", 65)),
        register("n", None, checks("stored", 65)),
        Command::Txn(v1::Txn {
            ops: ops.collect(),
            ..v1::Txn::default()
        }),
        create(v1::SessionRow {
            node_checks: Some(v1::StringList {
                items: vec!["c".to_owned(); 65],
            }),
            ..session_row(1, &long_name)
        }),
        Command::Adopt(v1::Adopt {
            locks: (1..=65).map(adopted).collect(),
            ..v1::Adopt::default()
        }),
    ] {
        let outcome = harness.apply(&command);
        assert!(
            matches!(outcome, Outcome::Failed(error) if error.to_string().starts_with("request is too large"))
        );
        assert!(harness.had_no_effects());
    }
}
