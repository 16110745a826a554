//! Tests for the `Adopt` command, which imports indexes, sessions and locks from the source cluster of a
//! migration.

mod common;

use common::*;
use lictor_proto::Command;
use lictor_proto::v1::{Adopt, AdoptedLock, SessionBehavior};
use lictor_state::Outcome;

fn held(key: &str, session: &str) -> AdoptedLock {
    AdoptedLock {
        key: bytes(key),
        session: session.to_owned(),
        lock_index: 7,
    }
}

#[test]
fn all_indexes_are_above_those_of_the_other_store() {
    let mut log = Log::default();
    log.set("a/old", "1");
    let rise = |index_above| {
        Command::Adopt(Adopt {
            index_above,
            ..Adopt::default()
        })
    };

    log.done(&rise(1000));

    assert_eq!([log.list_index("a/"), log.list_index("never/")], [1001; 2]);
    assert_eq!(log.state.sessions_index().0, 1001);
    log.set("new", "1");
    log.done(&rise(900));
    log.set("newer", "1");
    assert_eq!([log.modify_index("new"), log.modify_index("newer")], [1002, 1004]);
}

#[test]
fn sessions_come_with_their_ids_and_locks() {
    let mut log = Log::default();
    log.node("n");
    log.set("lock", "mine");
    let session = session_id(1).to_string();
    let adopt = Command::Adopt(Adopt {
        sessions: vec![session_row(1, "n")],
        locks: vec![held("lock", &session), held("gone", &session)],
        ..Adopt::default()
    });

    log.done(&adopt);
    // Applying the command again changes nothing.
    let index = log.modify_index("lock");
    log.done(&adopt);

    assert_eq!(log.modify_index("lock"), index);
    let row = log.state.kv_get(b"lock").unwrap();
    assert_eq!(
        (row.session(), row.lock_index(), row.value()),
        (Some(&*session), 7, &b"mine"[..])
    );
    assert!(log.state.kv_get(b"gone").is_none());
    let other = log.session(2, 0, SessionBehavior::Release);
    assert!(!log.acquire("lock", &other));
    log.done(&destroy(&session));
    assert!(log.acquire("lock", &other));
}

#[test]
fn a_session_that_cannot_be_leaves_nothing_behind() {
    let mut log = Log::default();
    log.node("n");
    log.set("lock", "mine");
    let adopt = Command::Adopt(Adopt {
        index_above: 1000,
        sessions: vec![session_row(1, "n"), session_row(2, "elsewhere")],
        locks: vec![held("lock", &session_id(1).to_string())],
    });

    assert!(matches!(log.apply(&adopt), Outcome::Failed(_)));

    assert!(log.state.session(session_id(1)).is_none());
    log.set("new", "1");
    assert_eq!(log.modify_index("new"), 4);
}
