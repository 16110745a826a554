//! Catch-up of followers that are far behind or have an empty data directory.

use anyhow::{Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Client, Cluster, Load, wait_until, wipe_data_dir};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{TIMEOUT, ensure_no_failed_writes, verify_histories, with_cluster, without_election};

/// Maximum number of operations in one transaction.
const BATCH: usize = 64;
const WRITERS: usize = 4;

/// Writes `count` keys under the prefix `name`, in concurrent transactions.
fn fill(cluster: &Cluster, via: usize, name: &str, count: usize) -> Result<()> {
    let write = |mut client: Client, writer: usize| -> Result<()> {
        let keys: Vec<usize> = (writer..count).step_by(WRITERS).collect();
        for keys in keys.chunks(BATCH) {
            let set = |n: &usize| -> Value {
                json!({"KV": {"Verb": "set", "Key": format!("{name}/{n}"), "Value": STANDARD.encode(n.to_string())}})
            };
            let body = Value::Array(keys.iter().map(set).collect());
            let response = client.put("/v1/txn", body.to_string())?;
            ensure!(response.status == 200, "{} {}", response.status, response.text());
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let client = cluster.server(via).client();
                scope.spawn(move || write(client, writer))
            })
            .collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().map_err(|_| anyhow!("a writer thread panicked"))?)
    })
}

/// Waits until a stale read on the server finds `key`.
fn await_key(cluster: &Cluster, number: usize, key: &str) -> Result<()> {
    wait_until("the server to catch up", TIMEOUT, || {
        let response = cluster.server(number).get(&format!("/v1/kv/{key}?stale"))?;
        Ok((response.status == 200).then_some(()))
    })
}

#[test]
fn wiped_server_catches_up_with_many_keys_under_load() -> Result<()> {
    const KEYS: usize = 100_000;
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        fill(cluster, leader, "many", KEYS)?;
        let empty = cluster.others(leader)[0];
        let load = Load::start("load", &cluster.http_addrs(&cluster.others(empty)));
        load.await_more(50)?;

        // Wipe the server, then kill it again while it catches up.
        cluster.server_mut(empty).kill()?;
        wipe_data_dir(cluster.server(empty))?;
        cluster.server_mut(empty).relaunch()?;
        wait_until("the wiped server to join the cluster", TIMEOUT, || {
            let log = cluster.server(empty).log();
            Ok(log.contains("joined the cluster").then_some(()))
        })?;
        cluster.server_mut(empty).kill()?;
        cluster.server_mut(empty).relaunch()?;
        cluster.await_ready()?;
        await_key(cluster, empty, &format!("many/{}", KEYS - 1))?;
        load.await_more(50)?;

        let histories = load.stop(cluster)?;
        ensure_no_failed_writes(&histories, "while the wiped server caught up")?;
        verify_histories(cluster, &[0, 1, 2], &histories)
    })
}

#[test]
fn server_catches_up_after_missing_many_writes() -> Result<()> {
    const KEYS: usize = 60_000;
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let behind = cluster.others(leader)[0];
        fill(cluster, leader, "before", 1000)?;
        cluster.server_mut(behind).kill()?;
        for round in 0..2 {
            fill(cluster, leader, &format!("missed/{round}"), KEYS / 2)?;
        }
        ensure!(cluster.server(leader).delete("/v1/kv/before?recurse")?.is_true());

        cluster.server_mut(behind).relaunch()?;
        cluster.await_ready()?;

        let stored = cluster.await_convergence(&[0, 1, 2])?;
        ensure!(
            stored.len() == KEYS,
            "wrong number of keys after catch-up: {}",
            stored.len()
        );
        Ok(())
    })
}

/// A follower that missed three snapshot restores must catch up, although it cannot replay them all: each
/// restore's Raft log entry refers to a snapshot file, and the other servers keep only the last two files.
#[test]
fn server_paused_during_three_restores_catches_up() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let paused = cluster.others(leader)[0];
        cluster.server(paused).pause()?;
        for n in 0..3 {
            ensure!(cluster.server(leader).put("/v1/kv/k", n.to_string())?.is_true());
            let snapshot = cluster.server(leader).get("/v1/snapshot")?.body;
            ensure!(
                cluster
                    .server(leader)
                    .put("/v1/kv/gone", n.to_string())?
                    .is_true()
            );
            let mut client = cluster.server(leader).client().with_timeout(TIMEOUT);
            let response = client.put("/v1/snapshot", snapshot)?;
            ensure!(response.status == 200, "{} {}", response.status, response.text());
        }
        ensure!(cluster.server(leader).put("/v1/kv/after", "v")?.is_true());

        cluster.server(paused).signal(Signal::CONT)?;

        await_key(cluster, paused, "after")?;
        let value = cluster.server(paused).get("/v1/kv/k")?.value()?;
        ensure!(value == b"2", "{}", String::from_utf8_lossy(&value));
        let stored = cluster.await_convergence(&[0, 1, 2])?;
        ensure!(!stored.contains_key("gone"), "{:?}", stored.keys());
        ensure!(cluster.server(paused).put("/v1/kv/later", "v")?.is_true());
        Ok(())
    })
}

/// A restore lowers indexes, so a blocking query must return even if its server learns of the restore only
/// through a Raft snapshot.
#[test]
fn blocking_query_returns_when_a_raft_snapshot_includes_a_restore() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let (behind, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
        ensure!(cluster.server(leader).put("/v1/kv/k", "saved")?.is_true());
        let snapshot = cluster.server(leader).get("/v1/snapshot")?.body;
        ensure!(cluster.server(leader).put("/v1/kv/k", "newer")?.is_true());
        let index = cluster.server(behind).get("/v1/kv/k")?.index()?;
        cluster.server_mut(behind).kill()?;
        // A follower compacts its log up to a restore in the background. Repeat the restore to give it time.
        for _ in 0..3 {
            let mut client = cluster.server(other).client().with_timeout(TIMEOUT);
            let response = client.put("/v1/snapshot", &snapshot)?;
            ensure!(response.status == 200, "{} {}", response.status, response.text());
        }
        cluster.server(other).pause()?;
        cluster.server_mut(leader).kill()?;
        cluster.server_mut(behind).relaunch()?;
        wait_until("the server to serve stale reads", TIMEOUT, || {
            let response = cluster.server(behind).get("/v1/kv/k?stale");
            Ok(response.ok().filter(|response| response.status == 200))
        })?;
        let mut client = cluster.server(behind).client().with_timeout(TIMEOUT);
        let query = std::thread::spawn(move || client.get(&format!("/v1/kv/k?stale&wait=10m&index={index}")));
        cluster.server(behind).await_waiting_requests(1)?;

        cluster.server(other).signal(Signal::CONT)?;

        let response = query
            .join()
            .map_err(|_| anyhow!("the client thread panicked"))??;
        ensure!(response.value()? == b"saved", "{}", response.text());
        Ok(())
    })
}

/// A paused follower must catch up without an election, even if the Raft log entries that it missed exceed
/// the limit on bytes in flight to one follower.
#[test]
fn paused_follower_catches_up_with_large_values_without_election() -> Result<()> {
    with_cluster(3, |cluster| {
        without_election(|load| catch_up_with_large_values(cluster, load))
    })
}

/// Pauses a follower, writes large values, and checks that it catches up. Returns whether the Raft term
/// stayed the same, in which case it also checks that no write failed.
fn catch_up_with_large_values(cluster: &Cluster, load: &str) -> Result<bool> {
    const VALUES: usize = 300;
    let value = |n: usize| format!("{n:4}").repeat(125 << 10);
    let leader = cluster.await_leader(&[0, 1, 2])?;
    let paused = cluster.others(leader)[0];
    cluster.server(paused).pause()?;
    let mut client = cluster.server(leader).client().with_timeout(TIMEOUT);
    for n in 0..VALUES {
        let response = client.put(&format!("/v1/kv/large/{n}"), value(n))?;
        ensure!(response.is_true(), "{} {}", response.status, response.text());
    }
    let term = super::term(cluster, leader)?;

    let load = Load::start(load, &cluster.http_addrs(&[leader]));
    load.await_more(10)?;
    cluster.server(paused).signal(Signal::CONT)?;
    await_key(cluster, paused, &format!("large/{}", VALUES - 1))?;
    load.await_more(50)?;

    let histories = load.stop(cluster)?;
    let term_unchanged = super::term(cluster, leader)? == term;
    if term_unchanged {
        ensure_no_failed_writes(&histories, "while a server caught up")?;
    }
    let keys = cluster.server(paused).get("/v1/kv/large?keys&stale")?.json()?;
    let count = keys.as_array().map_or(0, Vec::len);
    ensure!(count == VALUES, "wrong number of keys after catch-up: {count}");
    let last = cluster
        .server(paused)
        .get(&format!("/v1/kv/large/{}?raw", VALUES - 1))?;
    ensure!(
        last.body == value(VALUES - 1).as_bytes(),
        "the follower returned a wrong value for the last large key"
    );
    // Delete the large values before comparing the servers' states.
    ensure!(cluster.server(leader).delete("/v1/kv/large?recurse")?.is_true());
    verify_histories(cluster, &[0, 1, 2], &histories)?;
    Ok(term_unchanged)
}
