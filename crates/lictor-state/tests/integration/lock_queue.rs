//! Tests for KV lock queues. The `model` test covers random command sequences.

use crate::common::*;
use bytes::Bytes;
use lictor_proto::v1::{self, KvVerb, SessionBehavior};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{Dirty, Effect, KvWriteDetails, Outcome, QueueOutcome, RefusalReason, WatchScope};

/// Creates the sessions 1 to `count`. The first holds the lock on `k`, and the others wait for it in order.
/// Each request ID equals the number of its session.
fn lock_with_waiters(count: u8, lock_delay_ms: i64) -> (Harness, Vec<String>) {
    let mut harness = Harness::default();
    let sessions: Vec<_> = (1..=count)
        .map(|number| harness.session(number, lock_delay_ms, SessionBehavior::Release))
        .collect();
    for (number, session) in (1..).zip(&sessions) {
        harness.apply(&enqueue("k", &format!("of {number}"), session, u64::MAX, number));
    }
    (harness, sessions)
}

fn holder(harness: &Harness) -> Option<String> {
    Some(harness.state.kv_get(b"k")?.session()?.to_owned())
}

fn value(harness: &Harness) -> String {
    let row = harness.state.kv_get(b"k");
    row.map_or_else(String::new, |row| {
        String::from_utf8_lossy(&value_of(row)).into_owned()
    })
}

/// Returns the requests that the most recent command granted the lock to.
fn granted(harness: &Harness) -> Vec<(u8, KvWriteDetails)> {
    let granted = harness.effects.events.iter().filter_map(|event| match event {
        Effect::LockGranted {
            request_id: request,
            details: granted,
            ..
        } => Some((request[0], granted.clone())),
        _ => None,
    });
    granted.collect()
}

fn woken(harness: &Harness) -> Vec<u64> {
    let woken = harness.effects.dirty.iter().filter_map(|dirty| match dirty {
        Dirty::Row(WatchScope::QueueEntry, index) => Some(u64::from_be_bytes(index[..].try_into().ok()?)),
        _ => None,
    });
    woken.collect()
}

fn waiters(harness: &Harness) -> Vec<(u64, u8)> {
    let rows = harness.state.lock_waiters_of(b"k");
    rows.map(|row| (row.index, row.request_id[0])).collect()
}

#[test]
fn free_lock_is_granted_immediately_and_waiters_follow_in_log_order() {
    let (mut harness, sessions) = lock_with_waiters(3, 0);
    let (first, second) = (waiters(&harness)[0].0, waiters(&harness)[1].0);
    assert_eq!(holder(&harness).as_deref(), Some(&sessions[0][..]));
    assert!(first < second);

    let index = harness.apply_ok(&unlock("k", "released", &sessions[0]));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[1][..]));
    assert_eq!(
        (value(&harness), harness.modify_index("k")),
        ("of 2".to_owned(), index)
    );
    assert_eq!(
        woken(&harness),
        [first],
        "only the granted waiter should be woken"
    );
    let [(2, details)] = &granted(&harness)[..] else {
        panic!("expected one grant, to request 2; got {:?}", granted(&harness));
    };
    assert_eq!(
        (details.modify_index.map(|index| index.0), details.lock_index),
        (Some(index), Some(2))
    );
    assert_eq!(waiters(&harness), [(second, 3)]);
}

/// A direct acquire must not overtake queued sessions. A lock with waiters is only free during its
/// lock-delay, so the test uses an acquire command that treats the lock-delay as expired.
#[test]
fn acquire_cannot_bypass_the_queue() {
    let (mut harness, sessions) = lock_with_waiters(2, 15_000);
    let other = harness.session(9, 0, SessionBehavior::Release);
    harness.apply_ok(&destroy(&sessions[0]));
    assert_eq!(holder(&harness), None);
    let command = lock("k", "mine", &other, u64::MAX);

    assert!(!harness.apply_bool(&command));

    assert!(harness.had_no_effects());
    assert_eq!(
        harness.state.refusal_reason(&command),
        Some(RefusalReason::Queued { waiting: 1 })
    );
    let op = kv_op(KvVerb::Lock, "k", "mine", 0, &other);
    assert_eq!(harness.txn(vec![op]).errors.len(), 1);
    assert_eq!(
        harness
            .apply(&enqueue("k", "mine", &other, u64::MAX, 9))
            .queue_outcome(),
        Some(QueueOutcome::Waiting {
            index: harness.last_index
        })
    );
}

#[test]
fn holder_can_reacquire_despite_waiters() {
    let (mut harness, sessions) = lock_with_waiters(2, 0);

    harness.apply_ok(&lock("k", "again", &sessions[0], u64::MAX));
    assert_eq!(value(&harness), "again");
    let outcome = harness.apply(&enqueue("k", "once more", &sessions[0], u64::MAX, 7));

    assert!(matches!(
        outcome,
        Outcome::Explained(KvWriteDetails { done: true, .. })
    ));
    assert_eq!(
        (value(&harness), waiters(&harness).len()),
        ("once more".to_owned(), 1)
    );
}

#[test]
fn waiter_is_granted_the_lock_when_the_lock_delay_expires() {
    let (mut harness, sessions) = lock_with_waiters(3, 15_000);

    let set_index = harness.apply_ok(&destroy(&sessions[0]));
    assert_eq!((holder(&harness), granted(&harness)), (None, vec![]));
    harness.apply_ok(&expire_lock_delay("k", set_index - 1));
    assert_eq!(
        holder(&harness),
        None,
        "expiring a different lock-delay should not grant the lock"
    );
    harness.apply_ok(&expire_lock_delay("k", set_index));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[1][..]));
    assert_eq!(granted(&harness)[0].0, 2);
}

#[test]
fn lock_delay_known_to_have_expired_does_not_block() {
    let mut harness = Harness::default();
    let sessions = [1, 2].map(|number| harness.session(number, 15_000, SessionBehavior::Release));
    assert!(harness.acquire("k", &sessions[0]));
    let set_index = harness.apply_ok(&destroy(&sessions[0]));

    let early = harness.apply(&enqueue("k", "v", &sessions[1], set_index - 1, 1));
    assert_eq!(
        early.queue_outcome(),
        Some(QueueOutcome::Waiting {
            index: harness.last_index
        })
    );
    harness.apply(&evict_waiter("k", harness.last_index));
    let late = harness.apply(&enqueue("k", "v", &sessions[1], set_index, 2));

    assert!(matches!(late, Outcome::Explained(_)), "{late:?}");
    assert_eq!(harness.state.lock_delays().count(), 0);
}

#[test]
fn every_kind_of_release_grants_the_lock_at_the_same_index() {
    let releases: [fn(&str) -> Command; 5] = [
        |session| unlock("k", "u", session),
        |session| destroy(session),
        |_| delete("k"),
        |_| delete_tree(""),
        |_| deregister("n1", "", ""),
    ];
    for release in releases {
        let mut harness = Harness::default();
        harness.node("n1");
        harness.apply_ok(&create(session_row(1, "n1")));
        let first = session_id(1).to_string();
        let second = harness.session(2, 0, SessionBehavior::Release);
        harness.apply_ok(&lock("k", "v", &first, u64::MAX));
        harness.apply(&enqueue("k", "of 2", &second, u64::MAX, 2));
        let command = release(&first);

        let index = harness.apply_ok(&command);

        assert_eq!(holder(&harness).as_deref(), Some(&second[..]), "{command:?}");
        assert_eq!(harness.modify_index("k"), index, "{command:?}");
        assert_eq!(harness.state.lock_waiters().count(), 0, "{command:?}");
        assert!(harness.dirty_keys().contains(&&b"k"[..]), "{command:?}");
    }
}

#[test]
fn destroyed_session_leaves_all_lock_queues() {
    let (mut harness, sessions) = lock_with_waiters(4, 0);
    harness.apply(&enqueue("other", "v", &sessions[3], u64::MAX, 1));
    harness.apply(&enqueue("other", "v", &sessions[1], u64::MAX, 2));

    harness.apply_ok(&destroy(&sessions[1]));
    assert_eq!(holder(&harness).as_deref(), Some(&sessions[0][..]));
    assert_eq!(
        waiters(&harness)
            .iter()
            .map(|waiter| waiter.1)
            .collect::<Vec<_>>(),
        [3, 4]
    );
    assert_eq!(harness.state.lock_waiters().count(), 2);
    harness.apply_ok(&destroy(&sessions[0]));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[2][..]));
}

#[test]
fn evicting_a_middle_waiter_does_not_grant_the_lock() {
    let (mut harness, sessions) = lock_with_waiters(4, 0);
    let [_, (middle, _), _] = waiters(&harness)[..] else {
        panic!("expected three waiters");
    };

    harness.apply(&evict_waiter("k", middle));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[0][..]));
    assert_eq!((granted(&harness), woken(&harness)), (vec![], vec![middle]));
    harness.apply(&evict_waiter("k", middle));
    assert!(
        harness.had_no_effects(),
        "evicting a waiter twice should have no effect"
    );
}

#[test]
fn duplicate_request_creates_one_waiter() {
    let (mut harness, sessions) = lock_with_waiters(2, 0);
    let index = waiters(&harness)[0].0;

    let again = harness.apply(&enqueue("k", "of 2", &sessions[1], u64::MAX, 2));

    assert_eq!(again.queue_outcome(), Some(QueueOutcome::Waiting { index }));
    assert!(harness.had_no_effects());
    harness.apply_ok(&unlock("k", "u", &sessions[0]));
    let granted_at = harness.last_index;
    let late = harness.apply(&enqueue("k", "of 2", &sessions[1], u64::MAX, 2));
    assert!(matches!(
        late,
        Outcome::Explained(KvWriteDetails { done: true, .. })
    ));
    assert_eq!(
        harness.modify_index("k"),
        granted_at,
        "the duplicate request should not modify the key"
    );
}

#[test]
fn grant_completes_all_requests_of_the_session() {
    let (mut harness, sessions) = lock_with_waiters(3, 0);
    harness.apply(&enqueue("k", "last", &sessions[1], u64::MAX, 7));

    harness.apply_ok(&unlock("k", "u", &sessions[0]));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[1][..]));
    assert_eq!(
        granted(&harness)
            .iter()
            .map(|(request, _)| *request)
            .collect::<Vec<_>>(),
        [2, 7]
    );
    assert_eq!(
        (
            value(&harness),
            harness.state.kv_get(b"k").map(lictor_state::KvRow::lock_index)
        ),
        ("last".to_owned(), Some(2))
    );
    assert_eq!(
        waiters(&harness)
            .iter()
            .map(|waiter| waiter.1)
            .collect::<Vec<_>>(),
        [3]
    );
}

#[test]
fn retry_takes_over_the_position_of_its_session() {
    let (mut harness, sessions) = lock_with_waiters(3, 0);
    // The second retry checks that the position outlives the waiter that first had it.
    for request in [7, 8] {
        let lost = waiters(&harness)[0].0;
        harness.apply(&enqueue("k", "retry", &sessions[1], u64::MAX, request));
        assert!(harness.state.waiting_sessions(b"k").eq(&sessions[1..]));
        harness.apply(&evict_waiter("k", lost));
    }

    harness.apply_ok(&unlock("k", "u", &sessions[0]));

    assert_eq!(holder(&harness).as_deref(), Some(&sessions[1][..]));
    assert_eq!((value(&harness).as_str(), granted(&harness)[0].0), ("retry", 8));
}

#[test]
fn session_without_a_waiter_joins_the_end_of_the_queue() {
    let (mut harness, sessions) = lock_with_waiters(3, 0);
    harness.apply(&evict_waiter("k", waiters(&harness)[0].0));

    harness.apply(&enqueue("k", "late", &sessions[1], u64::MAX, 7));

    assert!(
        harness
            .state
            .waiting_sessions(b"k")
            .eq([&sessions[2], &sessions[1]])
    );
}

#[test]
fn lock_is_granted_only_after_the_transaction_commits() {
    let (mut harness, sessions) = lock_with_waiters(2, 0);
    let unlock = kv_op(KvVerb::Unlock, "k", "u", 0, &sessions[0]);
    let fails = kv_op(KvVerb::CheckIndex, "none", "", 7, "");

    let failed = harness.txn(vec![unlock.clone(), fails]);
    assert_eq!(failed.errors.len(), 1);
    assert_eq!(
        (holder(&harness).as_deref(), granted(&harness)),
        (Some(&sessions[0][..]), vec![])
    );
    let lock = kv_op(KvVerb::Lock, "k", "again", 0, &sessions[0]);
    let refused = harness.txn(vec![unlock.clone(), lock]);
    assert_eq!(
        refused.errors.len(),
        1,
        "a session that releases the lock should not reacquire it ahead of the waiters"
    );
    let check = kv_op(KvVerb::CheckSession, "k", "", 0, "");
    let done = harness.txn(vec![unlock, check]);

    assert!(done.errors.is_empty(), "{:?}", done.errors);
    assert_eq!(holder(&harness).as_deref(), Some(&sessions[1][..]));
}

#[test]
fn unknown_session_cannot_enqueue() {
    let (mut harness, _) = lock_with_waiters(2, 0);

    assert_eq!(
        harness.apply_err(&enqueue("k", "v", "", u64::MAX, 5)),
        "missing session"
    );
    let unknown = session_id(9).to_string();
    assert_eq!(
        harness.apply_err(&enqueue("k", "v", &unknown, u64::MAX, 5)),
        format!("invalid session \"{unknown}\"")
    );
    assert_eq!(waiters(&harness).len(), 1);
}

#[test]
fn restore_clears_all_lock_queues() {
    let (harness, _) = lock_with_waiters(3, 0);
    let (snapshot, _) = lock_with_waiters(4, 0);

    let restored = harness
        .state
        .restored(snapshot.state, LogIndex(harness.last_index + 1), Term(1));

    assert_eq!(restored.lock_waiters().count(), 0);
    assert_eq!(restored.verify(), Ok(()));
}

#[test]
fn waiter_does_not_retain_its_log_entry() {
    let (mut harness, sessions) = lock_with_waiters(1, 0);
    let entry = Bytes::from(vec![b'v'; 100]);
    let lock = v1::KvLock {
        key: entry.slice(..10),
        value: entry.slice(10..20),
        session: sessions[0].clone(),
        ..v1::KvLock::default()
    };
    let other = harness.session(2, 0, SessionBehavior::Release);
    harness.apply(&Command::KvLock(lock.clone()));

    harness.apply(&Command::KvLockEnqueue(v1::KvLockEnqueue {
        earlier_request_ids: Vec::new(),
        lock: Some(v1::KvLock {
            session: other,
            ..lock
        }),
        request_id: entry.slice(20..36),
    }));

    let inside = entry.as_ptr_range();
    let row = harness
        .state
        .lock_waiters()
        .next()
        .expect("the lock queue should have a waiter");
    for part in [&row.key, &row.value, &row.request_id] {
        assert!(!inside.contains(&part.as_ptr()));
    }
}

#[test]
fn repeated_request_replaces_the_waiter_of_its_earlier_attempt() {
    let (mut harness, sessions) = lock_with_waiters(3, 0);
    let Command::KvLockEnqueue(mut repeat) = enqueue("k", "repeat", &sessions[1], u64::MAX, 9) else {
        unreachable!()
    };
    repeat.earlier_request_ids = vec![harness.state.lock_waiters().next().unwrap().request_id.clone()];

    harness.apply(&Command::KvLockEnqueue(repeat));
    assert_eq!(harness.state.lock_waiters().count(), 2);

    harness.apply_ok(&unlock("k", "", &sessions[0]));
    assert_eq!(value(&harness), "repeat");
}
