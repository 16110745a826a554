//! Tests for keys with a TTL.

use crate::common::*;
use lictor_proto::Command;
use lictor_proto::v1::{self, SessionBehavior};
use lictor_state::Effect;

pub(crate) fn set_ttl(key: &str, value: &str, ttl_ms: u64) -> Command {
    let set = v1::KvSet {
        key: bytes(key),
        value: bytes(value),
        ..v1::KvSet::default()
    };
    Command::KvSetTtl(v1::KvSetTtl {
        set: Some(set),
        ttl_ms,
    })
}

fn expire(key: &str, set_index: u64) -> Command {
    let ttls = vec![v1::KvTtlRef {
        key: bytes(key),
        set_index,
    }];
    Command::KvExpire(v1::KvExpire { ttls })
}

fn exists(harness: &Harness, key: &str) -> bool {
    harness.state.kv_get(key.as_bytes()).is_some()
}

#[test]
fn key_is_deleted_when_its_ttl_expires() {
    let mut harness = Harness::default();
    let set_index = harness.apply_ok(&set_ttl("k", "v", 60_000));
    assert_eq!(
        harness.effects.events,
        [Effect::KvTtlSet {
            key: bytes("k"),
            set_index,
            ttl_ms: 60_000
        }]
    );

    let removed = harness.apply_ok(&expire("k", set_index));

    assert!(!exists(&harness, "k"));
    assert_eq!(
        harness.list_index("k"),
        removed,
        "expiry should raise the list index like any other delete"
    );
    assert_eq!(harness.state.kv_ttls().count(), 0);
}

#[test]
fn any_later_write_cancels_the_pending_expiry() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, SessionBehavior::Release);
    let writes = [
        set("k", "v"),
        set_ttl("k", "v", 60_000),
        lock("k", "v", &session, u64::MAX),
        unlock("k", "v", &session),
    ];

    for write in writes {
        let set_index = harness.apply_ok(&set_ttl("k", "v", 1_000));
        harness.apply_ok(&write);
        harness.apply_ok(&expire("k", set_index));
        assert!(exists(&harness, "k"), "{write:?}");
    }
}

#[test]
fn identical_write_renews_the_ttl_without_waking_watchers() {
    let mut harness = Harness::default();
    let first = harness.apply_ok(&set_ttl("k", "v", 1_000));

    let again = harness.apply_ok(&set_ttl("k", "v", 1_000));

    assert_eq!(harness.modify_index("k"), first);
    assert!(harness.effects.dirty.is_empty());
    harness.apply_ok(&expire("k", first));
    assert!(exists(&harness, "k"));
    harness.apply_ok(&expire("k", again));
    assert!(!exists(&harness, "k"));
}

#[test]
fn ttl_survives_invalidation_of_the_lock_holder() {
    let mut harness = Harness::default();
    let session = harness.session(1, 0, SessionBehavior::Release);
    assert!(harness.acquire("k", &session));
    let set_index = harness.apply_ok(&set_ttl("k", "v", 1_000));

    harness.apply_ok(&destroy(&session));

    assert!(exists(&harness, "k"));
    harness.apply_ok(&expire("k", set_index));
    assert!(!exists(&harness, "k"));
}

#[test]
fn recursive_delete_removes_ttls() {
    let mut harness = Harness::default();
    let set_index = harness.apply_ok(&set_ttl("p/k", "v", 1_000));
    harness.apply_ok(&set_ttl("q", "v", 1_000));

    harness.delete_tree("p/");

    let removed = Effect::KvTtlRemoved {
        key: bytes("p/k"),
        set_index,
    };
    assert!(
        harness.effects.events.contains(&removed),
        "{:?}",
        harness.effects.events
    );
    assert!(harness.state.kv_ttls().map(|row| &row.key[..]).eq([b"q"]));
}
