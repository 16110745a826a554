//! Tests for the precision, size and cost of the marks that replace reaped tombstones.

use crate::common::*;
use lictor_proto::limits::CLEANUP_ROWS_MAX;
use lictor_proto::v1::{self, KvVerb};
use lictor_proto::{Command, ConsulIndex};
use lictor_state::KeySelector::{Key, Prefix};
use lictor_state::{Loader, Table};

/// The number of boundaries that may remain without any live keys.
const BOUNDARIES_MAX: usize = 4100;

fn boundaries(harness: &Harness) -> usize {
    let rows = harness.state.dump();
    rows.filter(|row| row.table() == Table::KvMark).count()
}

fn write_all(harness: &mut Harness, verb: KvVerb, keys: impl Iterator<Item = String>) {
    harness.txn(keys.map(|key| kv_op(verb, &key, "", 0, "")).collect());
}

/// Creates and deletes the keys, and reaps their tombstones.
fn churn(harness: &mut Harness, keys: impl Iterator<Item = String> + Clone) {
    write_all(harness, KvVerb::Set, keys.clone());
    write_all(harness, KvVerb::Delete, keys);
    harness.apply_and_clean_up(&reap(u64::MAX));
}

#[test]
fn reaping_a_similar_key_affects_neither_live_nor_missing_keys() {
    let mut harness = Harness::default();
    let since = ConsulIndex(harness.set("app/x", ""));
    let unrelated = [
        Prefix(b"app/"),
        Key(b"app/x"),
        Key(b"appl"),
        Key(b"apples"),
        Prefix(b"missing/"),
    ];
    let indexes = |harness: &Harness| unrelated.map(|selector| harness.state.kv_change_index(selector));
    let before = indexes(&harness);

    churn(
        &mut harness,
        ["app", "app0", "apple", "other"].map(String::from).into_iter(),
    );
    for round in 0..10 {
        churn(
            &mut harness,
            (0..500).map(|number| format!("jobs/{number}-{round}")),
        );
    }

    assert_eq!((indexes(&harness), harness.list_index("app/")), (before, since.0));
    for selector in unrelated {
        assert!(harness.state.kv_changes(&[selector], since).unwrap().is_empty());
    }
    for related in [Prefix(b""), Prefix(b"app"), Key(b"apple"), Key(b"jobs/7-0")] {
        assert!(
            !harness.state.kv_changes_are_known(&[related], since),
            "{related:?}"
        );
    }
    assert!(boundaries(&harness) < 100, "{}", boundaries(&harness));
}

#[test]
fn marks_merge_in_bounded_steps_when_the_keys_between_them_are_deleted() {
    const LIVE: usize = 3 * CLEANUP_ROWS_MAX;
    let live = || (0..LIVE).map(|number| format!("k/{number:05}/live"));
    let mut harness = Harness::default();
    write_all(&mut harness, KvVerb::Set, live());
    for name in ["a", "b", "c"] {
        churn(
            &mut harness,
            (0..LIVE).map(|number| format!("k/{number:05}/{name}")),
        );
    }
    assert!((LIVE..=2 * LIVE + BOUNDARIES_MAX).contains(&boundaries(&harness)));
    write_all(&mut harness, KvVerb::Delete, live());
    let deleted_at = harness.last_index;

    let mut command = reap(deleted_at);
    while harness.state.newest_tombstone().is_some() {
        harness.apply_ok(&command);
        assert!((1..=CLEANUP_ROWS_MAX + 3).contains(&harness.effects.writes.len()));
        for key in ["k/00000/a", "k/09999/c", "k/09999/live"] {
            assert!(harness.state.kv_key_change_index(key.as_bytes()).0 > 1, "{key}");
        }
        command = Command::Cleanup(v1::Cleanup {});
    }

    assert!(boundaries(&harness) <= BOUNDARIES_MAX, "{}", boundaries(&harness));
    assert_eq!(harness.state.kv_key_change_index(b"k/09999/live").0, deleted_at);
}

#[test]
fn marks_count_toward_the_state_size_but_do_not_keep_long_keys() {
    let mut harness = Harness::default();
    let key = "k".repeat(100_000);

    churn(&mut harness, std::iter::once(key.clone()));

    assert!((1..2000).contains(&harness.state.size_bytes()));
    assert_eq!(harness.state.kv_key_change_index(key.as_bytes()).0, 2);
    harness.set("k", "");
    harness.delete_tree("");
    assert_eq!(harness.state.size_bytes(), 0);
}

/// Snapshot formats up to 5 record only the highest index of any reaped tombstone, in the field of the floor.
#[test]
fn deletion_floor_applies_to_every_prefix() {
    let mut harness = Harness::default();
    harness.set("app/x", "");
    harness.last_index = 9;
    harness.set("other", "");
    let mut meta = harness.state.meta();
    meta.indexes.as_mut().unwrap().deletion_floor = 5;
    let mut loader = Loader::new(&meta);
    harness.state.dump().for_each(|row| loader.push(row).unwrap());

    let state = loader.finish();

    assert_eq!(state.kv_list_index(b"app/").0, 5);
    let is_known = |since| state.kv_changes_are_known(&[Prefix(b"app/")], ConsulIndex(since));
    assert_eq!((is_known(4), is_known(5)), (false, true));
}
