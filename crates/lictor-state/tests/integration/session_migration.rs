//! Tests for the `Adopt` command, which imports indexes, sessions and locks from the source cluster of a
//! migration.

use crate::common::*;
use lictor_proto::Command;
use lictor_proto::v1::{Adopt, AdoptedLock, SessionBehavior};
use lictor_state::Outcome;

fn adopted_lock(key: &str, session: &str) -> AdoptedLock {
    AdoptedLock {
        key: bytes(key),
        session: session.to_owned(),
        lock_index: 7,
    }
}

#[test]
fn all_indexes_exceed_those_of_the_source_cluster() {
    let mut harness = Harness::default();
    harness.set("a/old", "1");
    let raise_indexes = |index_above| {
        Command::Adopt(Adopt {
            index_above,
            ..Adopt::default()
        })
    };

    harness.apply_ok(&raise_indexes(1000));

    assert_eq!(
        [harness.list_index("a/"), harness.list_index("never/")],
        [1001; 2]
    );
    assert_eq!(harness.state.sessions_index().0, 1001);
    harness.set("new", "1");
    harness.apply_ok(&raise_indexes(900));
    harness.set("newer", "1");
    assert_eq!(
        [harness.modify_index("new"), harness.modify_index("newer")],
        [1002, 1004]
    );
}

#[test]
fn sessions_are_imported_with_their_ids_and_locks() {
    let mut harness = Harness::default();
    harness.node("n");
    harness.set("lock", "mine");
    let session = session_id(1).to_string();
    let adopt = Command::Adopt(Adopt {
        sessions: vec![session_row(1, "n")],
        locks: vec![adopted_lock("lock", &session), adopted_lock("gone", &session)],
        ..Adopt::default()
    });

    harness.apply_ok(&adopt);
    // Applying the command again changes nothing.
    let index = harness.modify_index("lock");
    harness.apply_ok(&adopt);

    assert_eq!(harness.modify_index("lock"), index);
    let row = harness.state.kv_get(b"lock").unwrap();
    assert_eq!(
        (row.session(), row.lock_index(), row.value()),
        (Some(&*session), 7, b"mine".into())
    );
    assert!(harness.state.kv_get(b"gone").is_none());
    let other = harness.session(2, 0, SessionBehavior::Release);
    assert!(!harness.acquire("lock", &other));
    harness.apply_ok(&destroy(&session));
    assert!(harness.acquire("lock", &other));
}

#[test]
fn invalid_session_rolls_back_the_import() {
    let mut harness = Harness::default();
    harness.node("n");
    harness.set("lock", "mine");
    let adopt = Command::Adopt(Adopt {
        index_above: 1000,
        sessions: vec![session_row(1, "n"), session_row(2, "elsewhere")],
        locks: vec![adopted_lock("lock", &session_id(1).to_string())],
    });

    assert!(matches!(harness.apply(&adopt), Outcome::Failed(_)));

    assert!(harness.state.session(session_id(1)).is_none());
    harness.set("new", "1");
    assert_eq!(harness.modify_index("new"), 4);
}
