//! The locks of a session with very many are released in several Raft log entries, so that other writes are
//! applied in between.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Server, wait_until};
use serde_json::{Value, json};

use crate::{TIMEOUT, with_cluster};

/// Maximum number of locks that one entry releases.
const LOCKS_PER_ENTRY: usize = 4096;
const TXN_OPS: usize = 128;

/// Creates a session without health checks that holds `count` locks under `prefix`.
fn session_with_locks(server: &Server, lock_delay: &str, prefix: &str, count: usize) -> Result<String> {
    let session = server.create_session(&json!({"LockDelay": lock_delay, "NodeChecks": []}).to_string())?;
    let mut client = server.client();
    for first in (0..count).step_by(TXN_OPS) {
        let op = |number| json!({"KV": {"Verb": "lock", "Key": format!("{prefix}/{number:05}"), "Session": session}});
        let ops: Value = (first..count.min(first + TXN_OPS)).map(op).collect();
        let response = client.put("/v1/txn", ops.to_string())?;
        ensure!(response.status == 200, "{}", response.text());
    }
    Ok(session)
}

/// Checks that no key under `prefix` is locked, and returns the number of keys released by each entry.
fn releases_per_entry(server: &Server, prefix: &str) -> Result<Vec<usize>> {
    let rows = server.get(&format!("/v1/kv/{prefix}/?recurse"))?.json()?;
    let mut by_index = BTreeMap::new();
    for row in rows.as_array().context("the response is not a list")? {
        ensure!(row.get("Session").is_none(), "still locked: {row}");
        *by_index.entry(row["ModifyIndex"].as_u64()).or_default() += 1;
    }
    Ok(by_index.into_values().collect())
}

#[test]
fn destroy_releases_locks_in_batches_and_responds_when_all_are_released() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let follower = cluster.server(cluster.others(leader)[0]);
        for (prefix, expected) in [
            ("ordinary", &[1000][..]),
            ("large", &[LOCKS_PER_ENTRY, LOCKS_PER_ENTRY, 1000]),
        ] {
            let session = session_with_locks(follower, "1s", prefix, expected.iter().sum())?;

            ensure!(
                follower
                    .put(&format!("/v1/session/destroy/{session}"), "")?
                    .is_true()
            );

            let releases = releases_per_entry(follower, prefix)?;
            ensure!(releases == expected, "locks released per entry: {releases:?}");
        }
        wait_until("all lock-delays to expire", TIMEOUT, || {
            Ok((follower.get("/v1/locks")?.json()? == json!([])).then_some(()))
        })
    })
}

#[test]
fn new_leader_finishes_releasing_the_locks() -> Result<()> {
    const LOCKS: usize = 6 * LOCKS_PER_ENTRY;
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let session = session_with_locks(cluster.server(leader), "0s", "k", LOCKS)?;
        let leader = cluster.await_leader(&cluster.all())?;
        let server = cluster.server(leader);
        let info = format!("/v1/session/info/{session}");
        let destroyed = server.spawn_get(format!("{info}?index={}", server.get(&info)?.index()?));
        let (mut client, destroy) = (server.client(), format!("/v1/session/destroy/{session}"));
        let destroying = std::thread::spawn(move || client.put(&destroy, "").is_ok());

        ensure!(destroyed.join().is_ok_and(|response| response.is_ok()));
        cluster.server_mut(leader).kill()?;

        ensure!(destroying.join().is_ok());
        let survivor = cluster.server(cluster.await_leader(&cluster.others(leader))?);
        let last = format!("/v1/kv/k/{:05}", LOCKS - 1);
        wait_until("the last lock to be released", TIMEOUT, || {
            Ok(survivor
                .get(&last)?
                .entry()?
                .get("Session")
                .is_none()
                .then_some(()))
        })?;
        let releases = releases_per_entry(survivor, "k")?;
        ensure!(
            releases == [LOCKS_PER_ENTRY; 6],
            "locks released per entry: {releases:?}"
        );
        Ok(())
    })
}
