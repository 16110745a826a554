//! The limits on retention rules and on the work of the history. `history_model.rs` tests its contents.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use crate::common::Harness;
use lictor_proto::Command;
use lictor_proto::limits::{CLEANUP_ROWS_MAX, RETENTION_RULES_MAX};
use lictor_proto::v1::{self, KvVerb};
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{InvalidRestoreState, Loader, RetentionRule, Table, TableRow, ValueLoader};
use prost::Message as _;

const CLEANUP: Command = Command::Cleanup(v1::Cleanup {});

fn rule(prefix: &str, max_age_ms: u64, max_bytes: u64) -> Command {
    Command::KvRetentionSet(v1::KvRetentionSet {
        prefix: crate::common::bytes(prefix),
        max_age_ms,
        max_bytes,
    })
}

fn rule_of<'a>(harness: &'a Harness, key: &str) -> &'a RetentionRule {
    harness.state.kv_history(key.as_bytes()).unwrap().rule()
}

fn history_rows(harness: &Harness) -> usize {
    harness
        .state
        .dump()
        .filter(|row| row.table() == Table::KvHistory)
        .count()
}

fn fill(harness: &mut Harness, count: usize) {
    let ops = (0..count).map(|n| crate::common::kv_op(KvVerb::Set, &format!("a/{n}"), "v", 0, ""));
    assert!(harness.txn(ops.collect()).errors.is_empty());
}

#[test]
fn invalid_rules_are_rejected() {
    let mut harness = Harness::default();
    harness.apply_ok(&rule("a/b/", 1000, 1024));

    for (command, reason) in [
        (rule("a/", 1000, 1024), "nested"),
        (rule("", 1000, 1024), "nested"),
        (rule("a/b/c", 1000, 1024), "nested"),
        (rule("b", 999, 1024), "MaxAge"),
        (rule("b", u64::MAX, 1024), "MaxAge"),
        (rule("b", 1000, 1023), "MaxBytes"),
        (rule("b", 1000, u64::MAX), "MaxBytes"),
        (rule(&"b".repeat(1025), 1000, 1024), "prefix"),
    ] {
        assert!(harness.apply_err(&command).contains(reason), "{command:?}");
        assert!(harness.had_no_effects());
    }
    for n in 1..RETENTION_RULES_MAX {
        harness.apply_ok(&rule(&format!("{n}/"), 1000, 1024));
    }
    assert!(harness.apply_err(&rule("b", 1000, 1024)).contains("too many"));
    harness.apply_ok(&rule("a/b/", 2000, 2048));
    assert_eq!(rule_of(&harness, "a/b/").floor(), 1);
}

#[test]
fn keys_without_a_rule_have_no_history() {
    let mut harness = Harness::default();
    harness.apply_ok(&rule("b/", 1000, 1024));

    harness.set("a", "1");

    assert_eq!((harness.effects.writes.len(), history_rows(&harness)), (1, 0));
    assert!(harness.state.history_tick(Duration::from_secs(3600)).is_none());
}

#[test]
fn discarded_history_is_removed_in_bounded_steps() {
    const ROWS: usize = 2 * CLEANUP_ROWS_MAX + 1;
    let prefix = crate::common::bytes("a/");
    let tick = |elapsed_ms| {
        Command::KvHistoryTick(v1::KvHistoryTick {
            elapsed_ms,
            applied_index: 2,
        })
    };
    for commands in [
        vec![Command::KvHistoryPurge(v1::KvHistoryPurge {
            prefix: prefix.clone(),
        })],
        vec![Command::KvRetentionDelete(v1::KvRetentionDelete { prefix })],
        vec![rule("a/", 1000, 1024)],
        vec![tick(0), tick(1000)],
    ] {
        let mut harness = Harness::default();
        harness.apply_ok(&rule("a/", 1000, 1 << 30));
        fill(&mut harness, ROWS);

        for command in &commands {
            harness.apply_ok(command);
            assert_eq!(harness.effects.writes.len(), 1);
        }
        for _ in 0..3 {
            assert!(harness.state.needs_cleanup(), "{commands:?}");
            harness.apply_ok(&CLEANUP);
            assert!(harness.effects.writes.len() <= CLEANUP_ROWS_MAX + 1);
            harness.state.verify().unwrap();
        }

        assert!(!harness.state.needs_cleanup());
        assert_eq!(history_rows(&harness), 0);
    }
}

#[test]
fn size_limit_holds_without_any_help_from_the_leader() {
    let mut harness = Harness::default();
    harness.apply_ok(&rule("a/", 3_600_000, 1 << 20));

    for n in 0..20_000_usize {
        let len = if n % 5000 == 4998 { 500_000 } else { 10 };
        harness.set("a/k", &format!("{n}{}", "v".repeat(len)));
        assert!(rule_of(&harness, "a/").bytes() <= 1 << 20);
    }

    assert!(rule_of(&harness, "a/").bytes() > (1 << 20) / 100 * 98);
}

#[test]
fn recursive_delete_fails_or_purges_if_it_does_not_fit() {
    let mut harness = Harness::default();
    fill(&mut harness, 20);
    harness.set("b/1", "v");
    // The ten keys that start with `a/1` and have two digits need 1,650 bytes, and the other ten 1,640.
    harness.apply_ok(&rule("a/", 1000, 2000));
    let floor = harness.apply_ok(&rule("b/", 1000, 2000));
    let tree = |prefix: &str| crate::common::kv_op(KvVerb::DeleteTree, prefix, "", 0, "");
    let txn = |prefixes: &[&str]| {
        Command::Txn(v1::Txn {
            ops: prefixes.iter().copied().map(tree).collect(),
            ..v1::Txn::default()
        })
    };

    for command in [
        crate::common::delete_tree(""),
        crate::common::delete_tree("a"),
        txn(&["a/1", "a/2", "a/3"]),
    ] {
        assert!(harness.apply_err(&command).contains("?nohistory"));
        assert!(harness.had_no_effects());
    }
    let mut other = Harness {
        state: harness.state.clone(),
        last_index: harness.last_index,
        ..Harness::default()
    };
    assert!(
        other
            .txn(vec![tree("a/1"), tree("a/11"), tree("a/1")])
            .errors
            .is_empty()
    );
    assert_eq!(history_rows(&other), 11);

    let index = harness.apply_ok(&Command::KvDeleteTree(v1::KvDeleteTree {
        no_history: true,
        ..v1::KvDeleteTree::default()
    }));

    assert_eq!(
        (rule_of(&harness, "a/").floor(), rule_of(&harness, "b/").floor()),
        (index, floor)
    );
    assert_eq!((harness.state.kv_len(), history_rows(&harness)), (0, 1));
}

#[test]
fn invalid_history_in_a_snapshot_is_rejected() {
    let decode =
        |table, key: &[u8], value: &[u8]| TableRow::decode(table, key, value, &ValueLoader::default());
    let key = |name: &[u8]| [&[0; 16], name].concat();
    assert!(decode(Table::KvHistory, &key(b"a\0\x01"), b"").is_ok());
    for (key, value) in [
        (vec![0; 15], &b""[..]),
        (key(b"a"), b""),
        (key(b"\0a\0\x01"), b""),
        (key(b"a\0\x01"), b"x"),
    ] {
        assert!(decode(Table::KvHistory, &key, value).is_err(), "{key:?}");
    }

    for rules in [&[("a", 1000), ("ab", 1000)][..], &[("a", 0)]] {
        let mut loader = Loader::default();
        for (prefix, max_age_ms) in rules {
            let row = v1::KvRetentionRow {
                prefix: crate::common::bytes(prefix),
                max_age_ms: *max_age_ms,
                max_bytes: 1024,
                ..v1::KvRetentionRow::default()
            };
            loader
                .push_bytes(Table::KvRetention, prefix.as_bytes(), &row.encode_to_vec())
                .unwrap();
        }
        assert_eq!(
            loader.finish().validate_for_restore(),
            Err(InvalidRestoreState::InvalidRetentionRule)
        );
    }
}

#[test]
fn other_writes_of_a_transaction_count_against_the_limit_of_its_recursive_delete() {
    let mut harness = Harness::default();
    fill(&mut harness, 6);
    harness.apply_ok(&rule("a/", 1000, 1024));
    let txn = |key| {
        let ops = [(KvVerb::DeleteTree, "a/"), (KvVerb::Set, key)];
        Command::Txn(v1::Txn {
            ops: ops
                .map(|(verb, key)| crate::common::kv_op(verb, key, "", 0, ""))
                .into(),
            ..v1::Txn::default()
        })
    };

    assert!(harness.apply_err(&txn("a/new")).contains("?nohistory"));
    harness.apply(&txn("a/1"));
    assert_eq!(history_rows(&harness), 6);
}

#[test]
fn recursive_delete_under_a_rule_is_paced() {
    let mut harness = Harness::default();
    fill(&mut harness, CLEANUP_ROWS_MAX + 1);
    let cost = |harness: &Harness, prefix| {
        harness
            .state
            .estimate_cleanup_rows(&crate::common::delete_tree(prefix))
    };
    assert_eq!(cost(&harness, ""), 0);

    harness.apply_ok(&rule("a/", 1000, 1024));

    assert_eq!(
        (cost(&harness, ""), cost(&harness, "a/999")),
        (CLEANUP_ROWS_MAX, 1)
    );
}

#[test]
fn history_that_a_restore_discards_needs_no_memory() {
    let mut harness = Harness::default();
    harness.apply_ok(&rule("a/", 1000, 1 << 20));
    for n in 0..100 {
        harness.set("a/k", &format!("{n:1000}"));
    }
    harness.apply_ok(&Command::KvRetentionDelete(v1::KvRetentionDelete {
        prefix: "a/".into(),
    }));
    let mut bytes = Vec::new();
    snapshot::write(&harness.state, &harness.state.meta(), &mut bytes).unwrap();

    assert!(SnapshotLoader::new(10_000).read(&mut &bytes[..]).is_err());
    let loaded = SnapshotLoader::new(10_000)
        .without_history()
        .read(&mut &bytes[..])
        .unwrap();
    assert_eq!(loaded.state.kv_len(), 1);
}

#[test]
fn overwrite_counts_as_growth_while_the_history_grows() {
    let mut harness = Harness::default();
    let value = |n: u8| format!("{n:3000}");
    harness.set("a/k", &value(0));
    let growth = |harness: &Harness, command| harness.state.growth(&command);
    assert_eq!(growth(&harness, crate::common::set("a/k", &value(1))).bytes, 0);

    harness.apply_ok(&rule("a/", 1000, 3200));

    for command in [
        crate::common::set("a/k", &value(1)),
        crate::common::lock("a/k", &value(1), "s", 0),
    ] {
        let growth = growth(&harness, command);
        assert!(growth.bytes >= 3000 && growth.may_use_reserve(), "{growth:?}");
    }
    for command in [
        crate::common::unlock("a/k", &value(1), "s"),
        crate::common::delete("a/k"),
    ] {
        assert_eq!(growth(&harness, command).bytes, 0);
    }
    harness.set("a/k", &value(1));
    assert_eq!(growth(&harness, crate::common::set("a/k", &value(2))).bytes, 0);
}
