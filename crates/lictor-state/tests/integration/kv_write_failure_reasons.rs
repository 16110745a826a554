//! Tests for the detailed results of KV writes that the `?explain` query parameter returns.

use crate::common::*;
use lictor_proto::v1::SessionBehavior;
use lictor_proto::{Command, ConsulIndex, v1};
use lictor_state::{KvWriteDetails, Outcome, RefusalReason};

fn apply_explained(harness: &mut Harness, command: &Command) -> KvWriteDetails {
    let outcome = harness.apply(command);
    match harness.state.explain(command, outcome) {
        Outcome::Explained(details) => details,
        other => panic!("expected write details, got {other:?}"),
    }
}

#[test]
fn write_reports_the_resulting_modify_index() {
    let mut harness = Harness::default();

    let first = apply_explained(&mut harness, &set("k", "v"));
    let same = apply_explained(&mut harness, &set("k", "v"));
    let deleted = apply_explained(&mut harness, &delete("k"));

    assert_eq!(first.modify_index, Some(ConsulIndex(1)));
    assert_eq!(same, first, "an identical write should keep the ModifyIndex");
    assert_eq!((deleted.done, deleted.modify_index), (true, Some(ConsulIndex(3))));
}

#[test]
fn lock_index_increases_when_the_lock_changes_hands() {
    let mut harness = Harness::default();
    let one = harness.session(1, 0, SessionBehavior::Release);
    let other = harness.session(2, 0, SessionBehavior::Release);

    let lock_index = |harness: &mut Harness, session: &str| {
        let taken = apply_explained(harness, &lock("k", "v", session, u64::MAX));
        assert_eq!(
            taken.modify_index,
            Some(ConsulIndex(harness.modify_index("k"))),
            "{taken:?}"
        );
        taken.lock_index
    };
    assert_eq!(lock_index(&mut harness, &one), Some(1));
    assert_eq!(
        lock_index(&mut harness, &one),
        Some(1),
        "reacquiring a held lock should not increment LockIndex"
    );
    let held = apply_explained(&mut harness, &lock("k", "v", &other, u64::MAX));
    assert_eq!(held.refused, Some(RefusalReason::Held { session: one.clone() }));
    assert_eq!(
        (held.done, held.modify_index, held.lock_index),
        (false, None, None)
    );
    harness.apply_ok(&unlock("k", "v", &one));
    assert_eq!(lock_index(&mut harness, &other), Some(2));
}

#[test]
fn refusals_include_a_reason() {
    let mut harness = Harness::default();
    let one = harness.session(1, 5_000, SessionBehavior::Release);
    let other = harness.session(2, 0, SessionBehavior::Release);
    let created = harness.set("k", "v");
    let refusal = |harness: &mut Harness, command: &Command| apply_explained(harness, command).refused;

    let index = |modify_index| Some(RefusalReason::IndexMismatch { modify_index });
    assert_eq!(refusal(&mut harness, &cas("k", "w", 0)), index(created));
    assert_eq!(refusal(&mut harness, &cas("absent", "w", 9)), index(0));
    let delete_cas = Command::KvDelete(v1::KvDelete {
        key: bytes("k"),
        cas: Some(1),
    });
    assert_eq!(refusal(&mut harness, &delete_cas), index(created));
    assert_eq!(
        refusal(&mut harness, &unlock("k", "v", &one)),
        Some(RefusalReason::NotHeld)
    );
    assert!(harness.acquire("k", &one));
    let held = Some(RefusalReason::Held { session: one.clone() });
    assert_eq!(refusal(&mut harness, &unlock("k", "v", &other)), held);
    let checked_at = harness.last_index;
    harness.apply_ok(&destroy(&one));
    assert_eq!(
        refusal(&mut harness, &lock("k", "v", &other, checked_at)),
        Some(RefusalReason::LockDelay { remaining_ms: 5_000 })
    );
}

#[test]
fn errors_and_non_kv_outcomes_are_unchanged() {
    let mut harness = Harness::default();
    let commands = [
        lock("k", "v", "11111111-2222-3333-4444-555555555555", u64::MAX),
        register("n", None, vec![]),
    ];
    for command in commands {
        let outcome = harness.apply(&command);
        let details = harness.state.explain(&command, outcome.clone());
        assert_eq!(format!("{details:?}"), format!("{outcome:?}"));
    }
}
