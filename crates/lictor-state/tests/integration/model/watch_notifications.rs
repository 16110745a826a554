//! Checks the changes that a command reports to watchers against the rows that it actually changed.

use std::collections::BTreeSet;

use bytes::Bytes;
use lictor_proto::Command;
use lictor_state::{Dirty, WatchScope};
use proptest::prelude::*;

use crate::common::{Harness, rows};

type Rows = Vec<(&'static str, Bytes, Vec<u8>)>;

/// Returns the keys of the rows in `table` that differ between two states.
fn changed(table: &str, before: &Rows, after: &Rows) -> BTreeSet<Bytes> {
    let of = |rows: &Rows| {
        rows.iter()
            .filter(|row| row.0 == table)
            .cloned()
            .collect::<BTreeSet<_>>()
    };
    of(before)
        .symmetric_difference(&of(after))
        .map(|row| row.1.clone())
        .collect()
}

/// Checks that watchers are notified of every changed key and, except in transactions, of no unchanged key.
pub(super) fn assert_dirty_is_exact(
    command: &Command,
    before: &Rows,
    harness: &Harness,
) -> Result<(), TestCaseError> {
    let after = rows(&harness.state);
    let keys = changed("kv", before, &after);
    let covered = |key: &Bytes| {
        harness.effects.dirty.iter().any(|dirty| match dirty {
            Dirty::Key(changed) => changed == key,
            Dirty::Tree(prefix) => key.starts_with(prefix),
            _ => false,
        })
    };
    prop_assert!(
        keys.iter().all(covered),
        "dirty list {:?} does not cover all changed keys {:?}",
        harness.effects.dirty,
        keys
    );
    if !matches!(command, Command::Txn(_)) {
        prop_assert!(harness.dirty_keys().iter().all(|key| keys.contains(*key)));
    }
    let rows_of = |wanted| {
        let key = |dirty: &Dirty| match dirty {
            Dirty::Row(area, key) if *area == wanted => Some(key.clone()),
            _ => None,
        };
        harness
            .effects
            .dirty
            .iter()
            .filter_map(key)
            .collect::<BTreeSet<_>>()
    };
    let waiters = changed("lock_wait", before, &after);
    let delays = changed("lock_delay", before, &after);
    prop_assert_eq!(
        rows_of(WatchScope::LockQueues).is_empty(),
        waiters.is_empty() && delays.is_empty()
    );
    let sessions = changed("session", before, &after);
    prop_assert_eq!(rows_of(WatchScope::Sessions).is_empty(), sessions.is_empty());
    prop_assert_eq!(
        rows_of(WatchScope::SessionsOfNode).is_empty(),
        sessions.is_empty()
    );
    prop_assert_eq!(rows_of(WatchScope::Session), sessions);
    prop_assert_eq!(
        rows_of(WatchScope::Nodes).is_empty(),
        changed("node", before, &after).is_empty()
    );
    prop_assert_eq!(
        rows_of(WatchScope::Services).is_empty(),
        changed("service", before, &after).is_empty()
    );
    prop_assert_eq!(
        rows_of(WatchScope::Checks).is_empty(),
        changed("check", before, &after).is_empty()
    );
    Ok(())
}
