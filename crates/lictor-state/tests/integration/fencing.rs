//! Tests for the fencing tokens of KV locks and fair locks.

use crate::common::*;
use lictor_proto::v1::{self, KvVerb, SessionBehavior};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Loader, State};

fn token(state: &State) -> Option<u64> {
    state.kv_fencing_token(state.kv_get(b"k")?)
}

/// Acquires the fair lock `n` with a new request ID, and returns the token if `value` holds the lock.
fn fair_token(harness: &mut Harness, value: &str) -> Option<u64> {
    let acquire = Command::FairLockAcquire(v1::FairLockAcquire {
        name: bytes("n"),
        value: Some(bytes(value)),
        request_id: harness.last_index.to_be_bytes().to_vec().into(),
        ..v1::FairLockAcquire::default()
    });
    harness.apply_queue(&acquire).held().map(|(_, token)| token)
}

fn fair_release(harness: &mut Harness, value: &str) {
    harness.apply_queue(&Command::FairLockRelease(v1::FairLockRelease {
        name: bytes("n"),
        index: None,
        value: Some(bytes(value)),
    }));
}

fn adopt(index_above: u64) -> Command {
    Command::Adopt(v1::Adopt {
        index_above,
        ..v1::Adopt::default()
    })
}

#[test]
fn token_is_the_index_of_the_grant_and_stays_with_the_holder() {
    let mut harness = Harness::default();
    let [one, two] = [1, 2].map(|number| harness.session(number, 0, SessionBehavior::Delete));
    let first = harness.apply_ok(&lock("k", "v", &one, u64::MAX));

    harness.set("k", "overwritten");
    harness.apply_ok(&lock("k", "again", &one, u64::MAX));
    harness.apply(&enqueue("k", "v", &two, u64::MAX, 1));
    assert_eq!(token(&harness.state), Some(first));

    let second = harness.apply_ok(&destroy(&one));
    assert_eq!(token(&harness.state), Some(second));
    harness.apply_ok(&unlock("k", "v", &two));
    assert_eq!(token(&harness.state), None);
    harness.txn(vec![kv_op(KvVerb::Lock, "k", "v", 0, &two)]);
    assert_eq!(token(&harness.state), Some(harness.last_index));
}

#[test]
fn restored_holders_get_a_token_above_those_of_later_holders() {
    let mut harness = Harness::default();
    let [one, two] = [1, 2].map(|number| harness.session(number, 0, SessionBehavior::Release));
    assert!(harness.acquire("k", &one));
    fair_token(&mut harness, "one");
    fair_token(&mut harness, "two");
    let snapshot = harness.state.clone();
    harness.apply_ok(&unlock("k", "v", &one));
    assert!(harness.acquire("k", &two));
    fair_release(&mut harness, "one");

    harness.last_index += 1;
    let restored_at = harness.last_index;
    harness.state = harness.state.restored(snapshot, LogIndex(restored_at), Term(1));

    assert_eq!(
        harness.state.fair_lock_entries().count(),
        1,
        "waiters are not restored"
    );
    assert_eq!(token(&harness.state), Some(restored_at));
    assert_eq!(fair_token(&mut harness, "one"), Some(restored_at));
    fair_release(&mut harness, "one");
    assert!(fair_token(&mut harness, "two") > Some(restored_at));
}

#[test]
fn adopt_raises_the_tokens_of_current_holders() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, SessionBehavior::Release);
    assert!(harness.acquire("k", &session));
    fair_token(&mut harness, "one");

    // The cluster's index is already above the first value, but the holder's token is not.
    for index_above in [harness.last_index, 1000] {
        harness.apply_ok(&adopt(index_above));

        assert_eq!(token(&harness.state), Some(index_above + 1));
        assert_eq!(fair_token(&mut harness, "one"), Some(index_above + 1));
    }
    harness.apply_ok(&adopt(0));
    let mut loader = Loader::new(&harness.state.meta());
    for row in harness.state.dump() {
        loader
            .push_bytes(row.table(), &row.key_bytes(), &row.value_bytes())
            .unwrap();
    }
    assert_eq!(token(&loader.finish()), Some(1001));
}
