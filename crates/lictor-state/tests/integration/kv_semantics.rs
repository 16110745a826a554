//! Tests for subtle rules of KV, session and transaction semantics, with one test per rule.

use crate::common::*;
use lictor_proto::v1::SessionBehavior::{Delete, Release};
use lictor_proto::v1::{self, KvVerb, StringList};
use lictor_state::{Dirty, Effect, Loader, RowWrite, Table, TableRow, TxnResult, WatchScope};

// ---------------------------------------------------------------- list indexes

#[test]
fn list_index_covers_keys_hidden_by_the_separator() {
    let mut harness = Harness::default();
    harness.set("d/a/1", "");
    harness.set("d/a/2", "");
    harness.set("d/b", "");
    let folded = harness.set("d/a/1", "changed");

    assert_eq!(harness.keys("d/", "/"), ["d/a/", "d/b"]);
    assert_eq!(harness.list_index("d/"), folded);
    assert_eq!(harness.list_index("d/b"), 3);
}

#[test]
fn keys_are_truncated_at_the_first_separator_after_the_prefix() {
    let mut harness = Harness::default();
    for key in ["d", "d/", "d/1", "d/x/1", "d/x/2", "d0", "da/b/c", "e"] {
        harness.set(key, "");
    }

    assert_eq!(harness.keys("d", "/"), ["d", "d/", "d0", "da/"]);
    assert_eq!(harness.keys("d/", "/"), ["d/", "d/1", "d/x/"]);
    assert_eq!(harness.keys("", "/"), ["d", "d/", "d0", "da/", "e"]);
    assert_eq!(
        harness.keys("d", ""),
        ["d", "d/", "d/1", "d/x/1", "d/x/2", "d0", "da/b/c"]
    );
    assert_eq!(harness.keys("d", "/x"), ["d", "d/", "d/1", "d/x", "d0", "da/b/c"]);
    assert_eq!(harness.keys("zz", "/"), [""; 0]);
}

#[test]
fn recursive_delete_raises_the_index_of_longer_prefixes() {
    let mut harness = Harness::default();
    harness.set("l/a", "");
    harness.set("l/b/c", "");
    let older = harness.delete("l/b/c");
    assert_eq!(harness.list_index("l/b/"), older);

    let tree = harness.delete_tree("l");

    for prefix in ["l", "l/", "l/a", "l/b/", "l/b/c/d", "l/never"] {
        assert_eq!(harness.list_index(prefix), tree, "{prefix}");
    }
    harness.set("m", "");
    assert_eq!(harness.list_index("l/b/"), tree);
}

#[test]
fn list_index_never_decreases() {
    let mut harness = Harness::default();
    let prefixes = ["", "a", "a/", "a/b", "a/b/", "a/b/c", "b", "zz"];
    let mut last = [0; 8];
    let mut assert_monotonic = |harness: &Harness| {
        for (prefix, last) in prefixes.iter().zip(&mut last) {
            let index = harness.list_index(prefix);
            assert!(
                index >= *last,
                "list index of prefix {prefix} decreased from {last} to {index}",
                last = *last
            );
            *last = index;
        }
    };
    for step in 0..3 {
        for key in ["a/b/c", "a/b/d", "b", "a/x"] {
            harness.set(key, &step.to_string());
            assert_monotonic(&harness);
        }
        harness.delete("a/b/d");
        assert_monotonic(&harness);
        harness.delete_tree(["a/b", "a/b/", ""][step]);
        assert_monotonic(&harness);
        harness.set("b", "again");
        assert_monotonic(&harness);
        harness.apply_ok(&reap(harness.last_index - 2));
        assert_monotonic(&harness);
        harness.apply_ok(&reap(harness.last_index));
        assert_monotonic(&harness);
    }
}

#[test]
fn recursive_delete_is_a_range_delete_and_drops_held_locks() {
    let mut harness = Harness::default();
    let session = harness.session(1, 15_000, Release);
    for key in ["d/1", "d/2", "e"] {
        assert!(harness.acquire(key, &session));
    }
    harness.set("d/3", "");
    harness.delete("d/3");
    harness.set("d/x/y", "");
    harness.delete_tree("d/x/");

    let index = harness.delete_tree("d/");

    assert!(matches!(&harness.effects.dirty[..], [Dirty::Tree(prefix)] if prefix == "d/"));
    let tables: Vec<_> = harness
        .effects
        .writes
        .iter()
        .map(|write| write.table().name())
        .collect();
    assert_eq!(tables, ["kv", "kv_tomb", "kv_tree", "kv_tree"]);
    assert!(
        matches!(&harness.effects.writes[3], RowWrite::Put(TableRow::KvTree(mark)) if mark.index() == index)
    );
    assert_eq!(harness.effects.events, [Effect::Tombstone { index }]);
    let again = harness.set("d/1", "by nobody");
    harness.apply_ok(&destroy(&session));
    assert_eq!(
        harness.delays(),
        [(&b"e"[..], 15_000)],
        "deleted keys should not get a lock-delay"
    );
    assert_eq!(harness.modify_index("d/1"), again);
}

#[test]
fn recursive_delete_without_matching_keys_changes_nothing() {
    let mut harness = Harness::default();
    harness.set("a", "");
    let before = harness.list_index("b/");

    harness.delete_tree("b/");

    assert!(harness.had_no_effects());
    assert_eq!(harness.list_index("b/"), before);
}

#[test]
fn session_id_is_stored_and_compared_case_sensitively() {
    let mut harness = Harness::default();
    let lower = harness.session(1, 0, Release);
    let upper = lower.to_uppercase();
    assert_ne!(lower, upper);

    assert!(harness.acquire("k", &upper));

    assert_eq!(harness.state.kv_get(b"k").unwrap().session(), Some(&*upper));
    assert!(!harness.acquire("k", &lower));
    assert!(!harness.apply_bool(&unlock("k", "", &lower)));
    assert!(harness.apply_bool(&unlock("k", "", &upper)));
    assert!(harness.acquire("k", &upper));
    let index = harness.apply_ok(&destroy(&upper));
    let row = harness.state.kv_get(b"k").unwrap();
    assert_eq!(
        (row.session(), row.modify_index()),
        (None, index),
        "destroying the session should release keys that were locked with its uppercase ID"
    );
}

#[test]
fn missing_key_uses_the_table_index_and_at_least_1() {
    let mut harness = Harness::default();
    assert_eq!(harness.state.kv_table_index().0, 1);
    assert_eq!(harness.list_index("x"), 1);

    harness.set("a", "");
    harness.set("b", "");
    let deleted = harness.delete("a");

    assert_eq!(harness.state.kv_table_index().0, deleted);
    assert_eq!(harness.list_index("never"), deleted);
    assert_eq!(harness.list_index(""), deleted);
    assert_eq!(harness.state.tombstone_horizon().0, 0);
    harness.apply_ok(&reap(deleted));
    assert_eq!(harness.state.tombstone_horizon().0, deleted);
    assert_eq!(harness.state.newest_tombstone(), None);
}

#[test]
fn reaping_removes_only_tombstones_that_are_due() {
    let mut harness = Harness::default();
    for key in ["a", "b/1", "c"] {
        harness.set(key, "");
    }
    harness.delete("a");
    let tree = harness.delete_tree("b/");
    let last = harness.delete("c");

    harness.apply_ok(&reap(tree));

    let deleted: Vec<_> = harness
        .effects
        .writes
        .iter()
        .filter(|write| write.table() != Table::KvMark)
        .map(|write| (write.table().name(), key_of(write)))
        .collect();
    assert_eq!(deleted, [("kv_tomb", bytes("a")), ("kv_tree", bytes("b/"))]);
    assert!(harness.effects.dirty.is_empty());
    assert_eq!(harness.state.newest_tombstone().unwrap().0, last);
    assert_eq!(harness.list_index("c"), last);
    harness.set("a", "");
    harness.apply_ok(&reap(last));
    assert_eq!(harness.state.tombstone_horizon().0, last);
}

// ---------------------------------------------------------------- writes

#[test]
fn identical_write_changes_nothing() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, Release);
    let first = harness.set("k", "v");
    assert!(harness.acquire("l", &session));
    let held = harness.last_index;

    for same in [
        set("k", "v"),
        cas("k", "v", first),
        lock("l", "locked", &session, 99),
    ] {
        harness.apply_ok(&same);
        assert!(harness.had_no_effects(), "{same:?}");
    }

    assert_eq!(
        (harness.modify_index("k"), harness.modify_index("l")),
        (first, held)
    );
    assert_eq!(harness.state.kv_table_index().0, held);
}

#[test]
fn cas_compares_the_modify_index_and_zero_only_creates() {
    let mut harness = Harness::default();

    assert!(!harness.apply_bool(&cas("k", "v", 5)));
    let created = harness.apply_ok(&cas("k", "v", 0));
    assert!(!harness.apply_bool(&cas("k", "w", 0)) && harness.had_no_effects());
    assert!(!harness.apply_bool(&cas("k", "w", created + 1)));
    let changed = harness.apply_ok(&cas("k", "w", created));

    let row = harness.state.kv_get(b"k").unwrap();
    assert_eq!(
        (row.create_index(), row.modify_index(), row.value()),
        (created, changed, b"w".into())
    );
}

#[test]
fn delete_succeeds_unless_the_cas_index_differs() {
    let mut harness = Harness::default();
    let delete_cas = |key: &str, index| {
        lictor_proto::Command::KvDelete(v1::KvDelete {
            key: bytes(key),
            cas: Some(index),
        })
    };
    let index = harness.set("k", "v");

    assert!(!harness.apply_bool(&delete_cas("k", index + 9)) && !harness.apply_bool(&delete_cas("k", 0)));
    assert!(harness.apply_bool(&delete_cas("none", 7)) && harness.had_no_effects());
    assert!(harness.apply_bool(&delete_cas("k", index)));
    assert!(harness.apply_bool(&delete("k")) && harness.had_no_effects());
    let again = harness.set("k", "v");
    assert_eq!(harness.state.kv_get(b"k").unwrap().create_index(), again);
    assert!(matches!(
        &harness.effects.writes[..],
        [RowWrite::Delete(Table::KvTomb, _), RowWrite::Put(TableRow::Kv(_))]
    ));
}

#[test]
fn plain_write_keeps_the_lock_holder_and_resets_lock_index() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, Release);
    let lock_state = |harness: &Harness| {
        let row = harness.state.kv_get(b"k").unwrap();
        (row.session().is_some(), row.lock_index())
    };
    assert!(harness.acquire("k", &session));
    assert_eq!(lock_state(&harness), (true, 1));

    harness.set("k", "plain");
    assert_eq!(lock_state(&harness), (true, 0));
    assert!(harness.acquire("k", &session));
    assert_eq!(lock_state(&harness), (true, 0));
    harness.apply_ok(&unlock("k", "", &session));
    assert_eq!(lock_state(&harness), (false, 0));
    assert!(harness.acquire("k", &session));
    assert_eq!(lock_state(&harness), (true, 1));
    harness.apply_ok(&unlock("k", "", &session));
    assert!(harness.acquire("k", &session));
    assert_eq!(lock_state(&harness), (true, 2));
}

#[test]
fn acquire_requires_an_existing_session() {
    let mut harness = Harness::default();
    let texts = [
        ("", "missing session"),
        ("junk", "invalid session \"junk\""),
        ("\0x", "invalid session \"\\x00x\""),
        (
            "11111111-2222-3333-4444-555555555555",
            "invalid session \"11111111-2222-3333-4444-555555555555\"",
        ),
    ];
    for (session, text) in texts {
        assert_eq!(harness.apply_err(&lock("k", "", session, 0)), text);
        assert!(harness.had_no_effects());
    }
    assert_eq!(harness.apply_err(&unlock("k", "", "")), "missing session");
    assert!(!harness.apply_bool(&unlock("k", "", "junk")));
}

// ---------------------------------------------------------------- sessions and lock-delays

#[test]
fn destroying_a_session_releases_all_its_keys_at_one_index() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, Release);
    for key in ["a", "b", "c"] {
        assert!(harness.acquire(key, &session));
    }
    harness.apply_ok(&unlock("c", "", &session));
    let released = harness.last_index;

    let end = harness.apply_ok(&destroy(&session));

    assert_eq!(
        (
            harness.modify_index("a"),
            harness.modify_index("b"),
            harness.modify_index("c")
        ),
        (end, end, released)
    );
    let row = harness.state.kv_get(b"a").unwrap();
    assert_eq!(
        (row.session(), row.value(), row.lock_index()),
        (None, b"locked".into(), 1)
    );
    assert_eq!(harness.dirty_keys(), [b"a", b"b"]);
    assert!(
        harness
            .effects
            .dirty
            .contains(&Dirty::Row(WatchScope::SessionsOfNode, bytes("n")))
    );
    assert!(
        harness
            .effects
            .dirty
            .contains(&Dirty::Row(WatchScope::Sessions, bytes("")))
    );
    assert_eq!(
        harness.effects.events,
        [Effect::SessionRemoved { id: session_id(1) }]
    );
    harness.apply_ok(&destroy(&session));
    assert!(harness.had_no_effects());
}

#[test]
fn delete_behavior_removes_keys_and_sets_lock_delays() {
    let mut harness = Harness::default();
    let session = harness.session(1, 3_000, Delete);
    assert!(harness.acquire("a", &session));

    let end = harness.apply_ok(&destroy(&session));

    assert!(harness.state.kv_get(b"a").is_none());
    assert_eq!(harness.list_index("a"), end);
    assert_eq!(harness.delays(), [(&b"a"[..], 3_000)]);
    assert!(harness.effects.events.contains(&Effect::Tombstone { index: end }));
}

#[test]
fn lock_delay_set_after_checked_at_blocks_acquire() {
    let mut harness = Harness::default();
    let (first, second) = (harness.session(1, 5_000, Release), harness.session(2, 0, Release));
    assert!(harness.acquire("k", &first));
    let checked_at = harness.last_index;
    let end = harness.apply_ok(&destroy(&first));

    assert!(!harness.apply_bool(&lock("k", "", &second, checked_at)) && harness.had_no_effects());
    let op = kv_op(KvVerb::Lock, "k", "", 0, &second);
    let txn = v1::Txn {
        ops: vec![op],
        checked_at,
        author: None,
        hidden_keys: Vec::new(),
        no_history: false,
    };
    let lictor_state::Outcome::Txn(rejected) = harness.apply(&lictor_proto::Command::Txn(txn)) else {
        panic!()
    };
    assert_eq!(
        rejected.errors[0].what,
        "failed to lock key \"k\" due to lock delay"
    );

    assert!(harness.apply_bool(&lock("k", "", &second, end)));
    assert!(harness.effects.events.contains(&Effect::LockDelayRemoved {
        key: bytes("k"),
        set_index: end
    }));
    assert_eq!(harness.state.lock_delays().count(), 0);
}

#[test]
fn expiry_removes_only_the_named_lock_delay() {
    let mut harness = Harness::default();
    let mut ends = Vec::new();
    for number in [1, 2] {
        let session = harness.session(number, 5_000, Release);
        assert!(harness.apply_bool(&lock("k", "", &session, u64::MAX)));
        ends.push(harness.apply_ok(&destroy(&session)));
    }

    harness.apply_ok(&expire_lock_delay("k", ends[0]));
    assert!(harness.had_no_effects());
    assert_eq!(harness.state.lock_delays().next().unwrap().set_index, ends[1]);
    harness.apply_ok(&expire_lock_delay("k", ends[1]));
    assert_eq!(
        harness.effects.events,
        [Effect::LockDelayRemoved {
            key: bytes("k"),
            set_index: ends[1]
        }]
    );
    assert_eq!(harness.state.lock_delays().count(), 0);
}

#[test]
fn lock_delay_is_capped_at_60s_and_ignored_unless_positive() {
    for (requested_ms, effective_ms) in [
        (90_000, Some(60_000)),
        (1_500, Some(1_500)),
        (0, None),
        (-5, None),
    ] {
        let mut harness = Harness::default();
        let session = harness.session(1, requested_ms, Release);
        assert!(harness.acquire("k", &session));

        harness.apply_ok(&destroy(&session));

        assert_eq!(
            harness.delays().first().map(|delay| delay.1),
            effective_ms,
            "{requested_ms}"
        );
    }
}

#[test]
fn released_or_deleted_keys_get_no_lock_delay() {
    let mut harness = Harness::default();
    let session = harness.session(1, 5_000, Release);
    assert!(harness.acquire("released", &session) && harness.acquire("deleted", &session));
    harness.apply_ok(&unlock("released", "", &session));
    harness.delete("deleted");

    harness.apply_ok(&destroy(&session));

    assert_eq!(harness.delays(), []);
}

#[test]
fn session_requires_a_node_and_non_critical_checks() {
    let mut harness = Harness::default();
    let bound = |checks: &[&str]| {
        let items = checks.iter().map(|&check| check.to_owned()).collect();
        create(v1::SessionRow {
            node_checks: Some(StringList { items }),
            ..session_row(1, "N")
        })
    };

    assert_eq!(harness.apply_err(&bound(&[])), "Missing node registration");
    harness.apply_ok(&register("n", None, vec![check("n", "c", "", "critical")]));
    assert_eq!(
        harness.apply_err(&bound(&["nope", "c"])),
        "Missing check 'nope' registration"
    );
    assert_eq!(
        harness.apply_err(&bound(&["c"])),
        "Check 'c' is in critical state"
    );
    let empty = "failed check lookup: index error: object is missing a value for this index";
    assert_eq!(harness.apply_err(&bound(&[""])), empty);
    assert!(harness.had_no_effects());
    harness.apply_ok(&register("n", None, vec![check("n", "c", "", "warning")]));
    harness.apply_ok(&bound(&["c"]));
    assert!(matches!(
        harness.effects.events[..],
        [Effect::SessionCreated { ttl_ms: 0, .. }]
    ));
    assert!(harness.apply_err(&bound(&["c"])).contains("exists"));
    assert_eq!(harness.state.sessions_of_node("n").count(), 1);
}

/// Checks which catalog changes invalidate a session that depends on check `c` of service `s` on node `n`.
#[test]
fn session_is_invalidated_with_its_check_service_or_node() {
    let critical = register("n", None, vec![check("N", "c", "s", "critical")]);
    for (end, ends) in [
        (critical, true),
        (deregister("n", "", "c"), true),
        (deregister("n", "s", ""), true),
        (deregister("N", "", ""), true),
        (register("n", None, vec![check("n", "c", "s", "warning")]), false),
        (
            register("n", None, vec![check("n", "other", "", "critical")]),
            false,
        ),
        (deregister("n", "", "other"), false),
    ] {
        let mut harness = Harness::default();
        harness.apply_ok(&register(
            "n",
            Some(service("n", "s", "web")),
            vec![check("n", "c", "s", "passing")],
        ));
        let checks = Some(StringList {
            items: vec!["c".to_owned()],
        });
        harness.apply_ok(&create(v1::SessionRow {
            checks,
            ..session_row(1, "n")
        }));
        assert!(harness.acquire("k", &session_id(1).to_string()));

        let index = harness.apply_ok(&end);

        assert_eq!(harness.state.session(session_id(1)).is_none(), ends, "{end:?}");
        let row = harness.state.kv_get(b"k").unwrap();
        assert_eq!(
            (row.session().is_none(), row.modify_index() == index),
            (ends, ends),
            "{end:?}"
        );
        assert_eq!(harness.state.sessions_index().0 == index, ends);
    }
}

// ---------------------------------------------------------------- transactions

#[test]
fn transaction_reads_its_own_writes_and_uses_one_index() {
    let mut harness = Harness::default();

    let outcome = harness.txn(vec![
        kv_op(KvVerb::Set, "a", "1", 0, ""),
        kv_op(KvVerb::Get, "a", "", 0, ""),
        kv_op(KvVerb::Delete, "a", "", 0, ""),
        kv_op(KvVerb::GetOrEmpty, "a", "", 0, ""),
        kv_op(KvVerb::Set, "a", "2", 0, ""),
        kv_op(KvVerb::GetTree, "", "", 0, ""),
        kv_op(KvVerb::CheckNotExists, "b", "", 0, ""),
        v1::TxnOp { op: None },
    ]);

    assert_eq!(outcome.errors, []);
    let values: Vec<_> = outcome
        .results
        .iter()
        .map(|result| match result {
            TxnResult::Kv {
                row,
                with_value: true,
            } => String::from_utf8_lossy(&row.value().read_cached().unwrap()).into_owned(),
            TxnResult::Kv {
                with_value: false, ..
            } => "-".to_owned(),
            other => panic!("expected a KV result, got {other:?}"),
        })
        .collect();
    assert_eq!(values, ["-", "1", "-", "-", "2"]);
    assert_eq!(
        (
            harness.modify_index("a"),
            harness.state.kv_get(b"a").unwrap().create_index()
        ),
        (1, 1)
    );
}

/// For a missing key, `get-or-empty` returns a row built from the fields of the operation, as Consul does.
#[test]
fn get_or_empty_echoes_the_operation_for_a_missing_key() {
    let mut harness = Harness::default();

    let outcome = harness.txn(vec![kv_op(KvVerb::GetOrEmpty, "missing", "v", 9, "s")]);

    let [
        TxnResult::Kv {
            row,
            with_value: false,
        },
    ] = &outcome.results[..]
    else {
        panic!("expected one KV result without a value, got {outcome:?}")
    };
    assert_eq!(
        (row.key(), row.session(), row.create_index(), row.modify_index()),
        (&b"missing"[..], Some("s"), 0, 9)
    );
}

#[test]
fn failed_transaction_reports_all_errors_and_rolls_back() {
    let mut harness = Harness::default();
    harness.set("a", "1");
    harness.set("t/1", "");
    let before = rows(&harness.state);
    let indexes = harness.state.table_indexes();

    let outcome = harness.txn(vec![
        kv_op(KvVerb::Set, "a", "2", 0, ""),
        kv_op(KvVerb::Get, "none", "", 0, ""),
        kv_op(KvVerb::Delete, "a", "", 0, ""),
        kv_op(KvVerb::DeleteTree, "t/", "", 0, ""),
        kv_op(KvVerb::CheckNotExists, "a", "", 0, ""),
        kv_op(KvVerb::CheckNotExists, "t/2", "", 0, ""),
        kv_op(KvVerb::Cas, "a", "3", 7, ""),
        kv_op(KvVerb::Get, "none2", "", 0, ""),
    ]);

    let errors: Vec<_> = outcome
        .errors
        .iter()
        .map(|error| (error.op_index, &*error.what))
        .collect();
    let stale = "failed to set key \"a\", index is stale";
    assert_eq!(
        errors,
        [
            (1, "key \"none\" doesn't exist"),
            (6, stale),
            (7, "key \"none2\" doesn't exist")
        ]
    );
    assert!(outcome.results.is_empty());
    assert!(harness.had_no_effects());
    assert_eq!(
        (rows(&harness.state), harness.state.table_indexes()),
        (before, indexes)
    );
    assert_eq!(harness.state.applied().0.0, 3);
}

#[test]
fn transaction_error_messages_match_consul() {
    let mut harness = Harness::default();
    let (a, b) = (harness.session(1, 0, Release), harness.session(2, 0, Release));
    let index = harness.set("k", "v");
    assert!(harness.acquire("l", &a));
    for (op, text) in [
        (
            kv_op(KvVerb::CheckIndex, "k", "", 1, ""),
            &*format!("failed index check for key \"k\", current modify index {index} != 1"),
        ),
        (
            kv_op(KvVerb::CheckIndex, "none", "", 0, ""),
            "failed to check index, key \"none\" doesn't exist",
        ),
        (
            kv_op(KvVerb::CheckSession, "k", "", 0, "x"),
            "failed session check for key \"k\", current session \"\" != \"x\"",
        ),
        (
            kv_op(KvVerb::CheckSession, "none", "", 0, "x"),
            "failed to check session, key \"none\" doesn't exist",
        ),
        (kv_op(KvVerb::CheckNotExists, "k", "", 0, ""), "key \"k\" exists"),
        (
            kv_op(KvVerb::DeleteCas, "k", "", 1, ""),
            "failed to delete key \"k\", index is stale",
        ),
        (
            kv_op(KvVerb::Lock, "l", "", 0, &b),
            "failed to lock key \"l\", lock is already held",
        ),
        (
            kv_op(KvVerb::Lock, "l", "", 0, "junk"),
            "invalid session \"junk\"",
        ),
        (kv_op(KvVerb::Lock, "l", "", 0, ""), "missing session"),
        (
            kv_op(KvVerb::Unlock, "l", "", 0, &b),
            "failed to unlock key \"l\", lock isn't held, or is held by another session",
        ),
        (kv_op(KvVerb::Unlock, "l", "", 0, ""), "missing session"),
    ] {
        assert_eq!(harness.txn(vec![op]).errors[0].what, text);
    }
    for op in [
        kv_op(KvVerb::CheckIndex, "k", "", index, ""),
        kv_op(KvVerb::CheckSession, "k", "", 0, ""),
        kv_op(KvVerb::CheckSession, "l", "", 0, &a),
        kv_op(KvVerb::Lock, "l", "2", 0, &a),
        kv_op(KvVerb::Unlock, "l", "2", 0, &a),
        kv_op(KvVerb::DeleteCas, "none", "", 5, ""),
        kv_op(KvVerb::DeleteCas, "k", "", index, ""),
    ] {
        assert_eq!(harness.txn(vec![op]).errors, []);
    }
}

#[test]
fn read_only_transaction_rejects_writes() {
    let mut harness = Harness::default();
    harness.set("k", "v");
    let ops = vec![
        kv_op(KvVerb::Get, "k", "", 0, ""),
        kv_op(KvVerb::Get, "none", "", 0, ""),
    ];
    let read = harness.state.txn_read(&v1::Txn {
        ops,
        ..v1::Txn::default()
    });
    assert_eq!(read.errors.len(), 1);
    assert_eq!(read.errors[0].op_index, 1);

    let ops = vec![kv_op(KvVerb::Set, "k", "w", 0, "")];
    assert_eq!(
        harness
            .state
            .txn_read(&v1::Txn {
                ops,
                ..v1::Txn::default()
            })
            .errors
            .len(),
        1
    );
    assert_eq!(harness.state.kv_get(b"k").unwrap().value(), b"v");
}

#[test]
fn transaction_exceeding_the_row_limit_fails() {
    use lictor_proto::limits::TXN_RESULT_ROWS_MAX;
    let mut harness = Harness::default();
    let keys = 2100;
    for at in 0..keys {
        harness.set(&format!("t/{at}"), "v");
    }
    harness.set("k", "v");
    let trees = TXN_RESULT_ROWS_MAX / keys;
    let ops = |trees: usize| {
        let mut ops = vec![
            kv_op(KvVerb::Get, "none", "", 0, ""),
            kv_op(KvVerb::Set, "k", "w", 0, ""),
        ];
        ops.resize(2 + trees, kv_op(KvVerb::GetTree, "t/", "", 0, ""));
        ops
    };

    let rejected = harness.txn(ops(trees + 1));
    let read = harness.state.txn_read(&v1::Txn {
        ops: ops(trees + 1).split_off(2),
        ..v1::Txn::default()
    });
    let done = harness.txn(ops(trees).split_off(1));

    assert_eq!(
        (rejected.errors.len(), rejected.errors[0].op_index),
        (1, 2 + trees)
    );
    assert!(
        rejected.errors[0]
            .what
            .starts_with("transaction results are too large")
    );
    assert!(rejected.results.is_empty());
    assert_eq!((read.errors.len(), read.errors[0].op_index), (1, trees));
    assert_eq!((done.errors.len(), done.results.len()), (0, 1 + trees * keys));
}

#[test]
fn transaction_exceeding_the_byte_limit_is_rolled_back() {
    let mut harness = Harness::default();
    let value = "x".repeat(512 * 1024);
    for at in 0..9 {
        harness.set(&format!("t/{at}"), &value);
    }
    let mut ops = vec![kv_op(KvVerb::Set, "k", "w", 0, "")];
    ops.resize(1 + 127, kv_op(KvVerb::GetTree, "t/", "", 0, ""));

    let rejected = harness.txn(ops.clone());

    // The size limit on transaction results allows 113 `get-tree` reads of nine 512 KiB values, so the 114th
    // read fails.
    assert_eq!((rejected.errors.len(), rejected.errors[0].op_index), (1, 114));
    assert!(harness.state.kv_get(b"k").is_none() && harness.had_no_effects());
    ops.truncate(114);
    assert!(harness.txn(ops).errors.is_empty());
}

// ---------------------------------------------------------------- index offset and loading

#[test]
fn consul_indexes_include_the_index_offset() {
    let meta = v1::MetaRow {
        applied_index: 10,
        applied_term: 2,
        index_offset: 1000,
        ..v1::MetaRow::default()
    };
    let mut harness = Harness {
        state: Loader::new(&meta).finish(),
        last_index: 10,
        ..Harness::default()
    };
    assert_eq!(harness.state.applied().0.0, 10);

    harness.set("k", "v");

    assert_eq!(harness.modify_index("k"), 1011);
    assert_eq!(harness.state.meta().index_offset, 1000);
    assert_eq!(harness.list_index("k"), 1011);
}

#[test]
fn loaded_state_equals_the_dumped_state() {
    let mut harness = Harness::default();
    let session = harness.session(1, 5_000, Release);
    harness.apply_ok(&register(
        "n",
        Some(service("n", "s", "web")),
        vec![check("n", "c", "s", "passing")],
    ));
    assert!(harness.acquire("held", &session) && harness.acquire("t/held", &session));
    let other = harness.session(2, 5_000, Release);
    assert!(harness.acquire("delayed", &other));
    harness.apply_ok(&destroy(&other));
    harness.set("gone", "");
    harness.delete("gone");
    harness.set("tree/1", "");
    harness.delete_tree("tree/");

    let mut loader = Loader::new(&harness.state.meta());
    for (table, key, value) in harness
        .state
        .dump()
        .map(|row| (row.table(), row.key_bytes(), row.value_bytes()))
    {
        loader.push_bytes(table, &key, &value).unwrap();
    }
    let mut loaded = Harness {
        state: loader.finish(),
        last_index: harness.last_index,
        ..Harness::default()
    };

    assert_eq!(rows(&loaded.state), rows(&harness.state));
    assert_eq!(loaded.state.meta(), harness.state.meta());
    for prefix in ["", "t", "tree/x", "gone", "held", "none"] {
        assert_eq!(loaded.list_index(prefix), harness.list_index(prefix), "{prefix}");
    }
    for command in [
        deregister("n", "", ""),
        reap(harness.last_index),
        set("tree/1", ""),
    ] {
        loaded.apply_ok(&command);
        harness.apply_ok(&command);
        assert_eq!(rows(&loaded.state), rows(&harness.state));
        assert_eq!(
            (&loaded.effects.dirty, &loaded.effects.events),
            (&harness.effects.dirty, &harness.effects.events)
        );
    }
}

#[test]
fn duplicate_or_unsorted_rows_are_rejected() {
    let mut harness = Harness::default();
    harness.set("a", "");
    harness.set("b", "");
    harness.node("n");
    let dumped: Vec<_> = harness.state.dump().collect();

    for row in [1, 0, 2].map(|at: usize| dumped[at].clone()) {
        let mut loader = Loader::default();
        dumped.iter().cloned().for_each(|row| loader.push(row).unwrap());
        assert!(loader.push(row).is_err());
    }
}
