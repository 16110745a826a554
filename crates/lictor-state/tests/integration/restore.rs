//! Tests for restoring a snapshot: rows and table indexes come from the snapshot, and new indexes never go
//! backwards.

use std::time::Duration;

use crate::common::*;
use lictor_proto::v1::{self, SessionBehavior};
use lictor_proto::{Command, LogIndex, Term};
use lictor_state::{RESTORE_INDEX_MAX, State};

/// Restores `snapshot` at the next log index.
fn restore(harness: &mut Harness, snapshot: &Harness) {
    harness.last_index += 1;
    harness.state = harness
        .state
        .restored(snapshot.state.clone(), LogIndex(harness.last_index), Term(2));
}

/// Returns a harness in which one key has been written `count` times.
fn with_writes(count: u64) -> Harness {
    let mut harness = Harness::default();
    for number in 0..count {
        harness.set("k", &number.to_string());
    }
    harness
}

/// The minimum session TTL is a cluster setting, so a restore must neither import nor reset it.
#[test]
fn minimum_session_ttl_survives_a_restore() {
    let set = |ms| Command::SessionTtlMinSet(v1::SessionTtlMinSet { ms });
    let (mut harness, mut snapshot) = (Harness::default(), Harness::default());
    harness.apply_ok(&set(1_000));
    snapshot.apply_ok(&set(2_000));

    let restored = harness
        .state
        .restored(snapshot.state, LogIndex(harness.last_index + 1), Term(1));

    assert_eq!(restored.session_ttl_min(), Duration::from_secs(1));
    assert_eq!(State::default().session_ttl_min(), Duration::from_secs(10));
}

#[test]
fn rows_and_table_indexes_come_from_the_snapshot() {
    let mut harness = with_writes(50);
    let mut snapshot = with_writes(3);
    snapshot.delete("k");
    snapshot.set("a/b", "1");

    restore(&mut harness, &snapshot);

    assert_eq!(rows(&harness.state), rows(&snapshot.state));
    assert_eq!(harness.state.table_indexes(), snapshot.state.table_indexes());
    assert_eq!(harness.list_index("a"), 5);
    assert_eq!(harness.state.applied(), (LogIndex(51), Term(2)));
    assert_eq!(harness.state.verify(), Ok(()));
}

#[test]
fn indexes_keep_increasing_if_the_snapshot_is_behind_the_log() {
    let mut harness = with_writes(50);

    restore(&mut harness, &with_writes(3));
    harness.set("k", "new");

    assert_eq!(harness.modify_index("k"), 52);
}

#[test]
fn indexes_keep_increasing_if_the_snapshot_is_ahead_of_the_log() {
    let mut harness = with_writes(3);

    restore(&mut harness, &with_writes(50));
    harness.set("k", "new");

    assert_eq!(harness.modify_index("k"), 51);
}

#[test]
fn index_offset_never_decreases() {
    let mut harness = with_writes(3);
    restore(&mut harness, &with_writes(50));
    harness.set("k", "new");

    restore(&mut harness, &with_writes(2));
    harness.set("k", "newer");

    assert_eq!(harness.modify_index("k"), 53);
}

#[test]
fn lock_accepted_before_a_restore_respects_restored_lock_delays() {
    let mut snapshot = Harness::default();
    let session = snapshot.session(1, 15_000, SessionBehavior::Release);
    assert!(snapshot.acquire("k", &session));
    snapshot.apply_ok(&destroy(&session));
    assert_eq!(snapshot.delays(), [(&b"k"[..], 15_000)]);
    let other = snapshot.session(2, 0, SessionBehavior::Release);
    let mut harness = with_writes(50);
    let checked_at = harness.state.consul_index(LogIndex(harness.last_index)).0;

    restore(&mut harness, &snapshot);

    assert!(!harness.apply_bool(&lock("k", "", &other, checked_at)));
    let checked_at = harness.state.consul_index(LogIndex(harness.last_index)).0;
    assert!(harness.apply_bool(&lock("k", "", &other, checked_at)));
}

#[test]
fn restore_sets_replaced_at() {
    let mut harness = with_writes(4);
    assert_eq!(harness.state.replaced_at(), LogIndex(0));

    restore(&mut harness, &with_writes(4));
    harness.set("k", "more");

    assert_eq!(harness.state.replaced_at(), LogIndex(5));
}

#[test]
fn out_of_range_indexes_and_ttls_are_rejected() {
    assert_eq!(with_writes(4).state.validate_for_restore(), Ok(()));

    let mut far = Harness {
        last_index: RESTORE_INDEX_MAX,
        ..Harness::default()
    };
    far.set("k", "");
    assert!(far.state.validate_for_restore().is_err());

    let mut long = Harness::default();
    long.node("n");
    let mut row = session_row(1, "n");
    row.ttl_ms = u64::MAX;
    long.apply_ok(&create(row));
    assert!(long.state.validate_for_restore().is_err());
}
