//! Large values on disk: restarts, garbage collection, upgrades, and the repair of corrupt values.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cluster, Rng, Server, run_binary, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::corruption::{REPAIRED, raft_id};
use crate::server_maintenance::await_voters;
use crate::{FAST_PROMOTION_HCL, TIMEOUT, with_cluster};

const KEYS: u64 = 32;
const VALUE_BYTES: u64 = 64 << 10;

/// Returns the value of a key in a round of writes. It does not compress.
fn value(key: u64, round: u64) -> Vec<u8> {
    let mut rng = Rng::new(1 + round * KEYS + key);
    (0..VALUE_BYTES)
        .map(|_| rng.below(256).to_le_bytes()[0])
        .collect()
}

fn write(server: &Server, keys: impl IntoIterator<Item = u64>, round: u64) -> Result<()> {
    keys.into_iter().try_for_each(|key| {
        wait_until("a write to succeed", TIMEOUT, || {
            let response = server.put(&format!("/v1/kv/large/{key}"), value(key, round))?;
            Ok(response.is_true().then_some(()))
        })
    })
}

fn ensure_values(server: &Server, keys: impl IntoIterator<Item = u64>, round: u64) -> Result<()> {
    for key in keys {
        let response = server.get(&format!("/v1/kv/large/{key}?raw"))?;
        ensure!(response.status == 200, "key {key}: {}", response.text());
        ensure!(response.body == value(key, round), "key {key} has a wrong value");
    }
    Ok(())
}

/// Stops a server gracefully, which flushes its checkpoint and its values.
fn stop(server: &mut Server) -> Result<()> {
    server.signal(Signal::TERM)?;
    let status = server.await_exit()?;
    ensure!(status.success(), "{status}: {}", server.log_tail());
    Ok(())
}

fn start(server: &mut Server) -> Result<()> {
    server.relaunch()?;
    server.await_ready()
}

fn blob_files(server: &Server) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(server.data_dir().join("values"))?;
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|kind| kind == "blob"));
    Ok(paths)
}

/// Waits until a running server reads the first value of `key` from a blob file, and flips one of its bits.
fn corrupt(server: &Server, key: u64) -> Result<()> {
    wait_until("the value to reach a blob file", TIMEOUT, || {
        flip_bit(server, key).map(Some)
    })?;
    // Until RocksDB has added the file to its manifest, it serves the value from memory.
    wait_until("the blob file to be in use", TIMEOUT, || {
        let in_use =
            server.metric("lictor_values_live_bytes")? + server.metric("lictor_values_garbage_bytes")?;
        Ok((blob_bytes(server)? < in_use as u64 + VALUE_BYTES / 2).then_some(()))
    })
}

fn blob_bytes(server: &Server) -> Result<u64> {
    blob_files(server)?
        .into_iter()
        .map(|path| Ok(fs::metadata(path)?.len()))
        .sum()
}

fn flip_bit(server: &Server, key: u64) -> Result<()> {
    let part = &value(key, 0)[1000..1032];
    for path in blob_files(server)? {
        if let Some(at) = fs::read(&path)?
            .windows(part.len())
            .position(|found| found == part)
        {
            let file = File::options().write(true).open(path)?;
            return Ok(file.write_all_at(&[part[0] ^ 1], at as u64)?);
        }
    }
    anyhow::bail!("no blob file contains the value")
}

fn ensure_read_fails(server: &Server, key: u64) -> Result<()> {
    let response = server.get(&format!("/v1/kv/large/{key}?stale"))?;
    let text = response.text();
    ensure!(
        response.status == 500 && text.contains("is corrupt or missing"),
        "{} {text}",
        response.status
    );
    Ok(())
}

fn await_metric(server: &Server, name: &str, expected: usize) -> Result<()> {
    wait_until(&format!("{name} to be {expected}"), TIMEOUT, || {
        Ok((server.metric(name)? == expected).then_some(()))
    })
}

/// Checks that no server was rebuilt, and that each has intact replicas of its own: it reads them after a restart, with
/// the others down.
fn ensure_healed(cluster: &mut Cluster, raft_ids: &[String]) -> Result<()> {
    for number in cluster.all() {
        let server = cluster.server_mut(number);
        ensure!(
            !server.log().contains(REPAIRED) && raft_id(server)? == raft_ids[number],
            "server {number} was rebuilt"
        );
        stop(server)?;
    }
    for number in cluster.all() {
        let server = cluster.server_mut(number);
        server.relaunch()?;
        for key in 0..4 {
            let response = wait_until("a response", TIMEOUT, || {
                server.get(&format!("/v1/kv/large/{key}?raw&stale")).map(Some)
            })?;
            ensure!(
                response.body == value(key, 0),
                "server {number}, key {key}: status {}",
                response.status
            );
        }
        server.kill()?;
    }
    Ok(())
}

/// Writes four values, and returns the Raft ID of each server.
fn write_to_all(cluster: &Cluster) -> Result<Vec<String>> {
    write(cluster.server(0), 0..4, 0)?;
    cluster.await_convergence(&cluster.all())?;
    cluster
        .all()
        .into_iter()
        .map(|number| raft_id(cluster.server(number)))
        .collect()
}

fn doctor(server: &Server) -> Result<String> {
    let output = run_binary(&["doctor", &format!("-http-addr={}", server.http_addr())])?;
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn large_values_survive_restarts_and_their_garbage_is_freed() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server_mut(0);
        write(server, 0..KEYS, 0)?;
        stop(server)?;
        start(server)?;
        ensure_values(server, (0..KEYS).chain(0..KEYS), 0)?;
        ensure!(server.metric("lictor_values_cache_misses_total")? as u64 >= KEYS);
        ensure!(server.metric("lictor_values_cache_hits_total")? > 0);
        ensure!(server.metric("lictor_values_cache_bytes")? as u64 >= KEYS * VALUE_BYTES);
        ensure!(doctor(server)?.contains("2.0 MiB of large values"));

        write(server, 4..KEYS, 1)?;
        server.crash_and_restart()?;
        ensure_values(server, 4..KEYS, 1)?;
        stop(server)?;
        start(server)?;

        wait_until("the garbage to be freed", TIMEOUT, || {
            Ok((blob_bytes(server)? < KEYS * VALUE_BYTES * 3 / 2).then_some(()))
        })?;
        ensure_values(server, 0..4, 0)?;
        ensure_values(server, 4..KEYS, 1)
    })
}

#[test]
fn single_server_serves_its_other_keys_when_values_are_corrupt_or_missing() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server_mut(0);
        write(server, 0..4, 0)?;
        stop(server)?;
        flip_bit(server, 0)?;
        start(server)?;

        ensure_read_fails(server, 0)?;
        ensure_values(server, 1..4, 0)?;
        ensure!(server.metric("lictor_values_lost")? == 1);
        ensure!(doctor(server)?.contains("No server can read 1 corrupt value (\"large/0\")"));

        stop(server)?;
        blob_files(server)?.into_iter().try_for_each(fs::remove_file)?;
        let report = run_binary(&["recover", "-dry-run", &server.data_dir().display().to_string()])?.stdout;
        ensure!(String::from_utf8(report)?.contains("Large values will be unreadable: blob file"));
        start(server)?;

        ensure_read_fails(server, 1)?;
        write(server, 0..3, 1)?;
        ensure!(server.delete("/v1/kv/large/3")?.is_true());
        stop(server)?;
        start(server)?;
        ensure_values(server, 0..3, 1)?;
        await_metric(server, "lictor_values_corrupt", 0)
    })
}

#[test]
fn corrupt_value_is_readable_once_it_is_written_again() -> Result<()> {
    with_cluster(1, |cluster| {
        let raft_ids = write_to_all(cluster)?;
        let server = cluster.server(0);
        let index = server.get("/v1/kv/large/?keys")?.index()?;
        for key in 0..3 {
            corrupt(server, key)?;
        }
        ensure_read_fails(server, 0)?;

        write(server, [0], 0)?;
        ensure!(server.put("/v1/kv/large/1?flags=7", value(1, 0))?.is_true());
        let set = json!([{"KV": {"Verb": "set", "Key": "large/2", "Value": STANDARD.encode(value(2, 0))}}]);
        ensure!(server.put("/v1/txn", set.to_string())?.status == 200);

        ensure_values(server, 0..4, 0)?;
        ensure!(
            server.get("/v1/kv/large/0")?.index()? < index,
            "an equal write changed the key's index"
        );
        await_metric(server, "lictor_values_corrupt", 0)?;
        ensure_healed(cluster, &raft_ids)
    })
}

#[test]
fn old_version_is_repaired_with_an_equal_value_of_the_same_server() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        ensure!(
            server
                .put("/v1/kv-retention/large/", r#"{"MaxAge": "1h"}"#)?
                .status
                == 200
        );
        write(server, [0], 0)?;
        corrupt(server, 0)?;
        write(server, [0], 1)?;
        write(server, [0], 0)?;

        let snapshot = server.get("/v1/snapshot")?;

        ensure!(snapshot.status == 200 && server.metric("lictor_values_repaired_total")? == 1);
        Ok(())
    })
}

#[test]
fn repairs_that_wait_for_a_paused_server_do_not_delay_other_reads() -> Result<()> {
    const CORRUPT: u64 = 40;
    let hcl = "storage { scrub_bytes_per_second = 0 }";
    Cluster::new(2, 2)?.with_hcl(hcl).run_test(|cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        write(server, 0..=CORRUPT, 0)?;
        (0..CORRUPT).try_for_each(|key| corrupt(server, key))?;
        cluster.server(1).pause()?;
        let waiting: Vec<_> = (0..CORRUPT)
            .map(|key| server.spawn_get(format!("/v1/kv/large/{key}?stale")))
            .collect();
        await_metric(server, "lictor_values_corrupt", waiting.len())?;

        let response = server.get(&format!("/v1/kv/large/{CORRUPT}?stale&raw"))?;

        ensure!(response.body == value(CORRUPT, 0));
        ensure!(
            !waiting.iter().any(std::thread::JoinHandle::is_finished),
            "the read waited for a repair"
        );
        cluster.server(1).signal(Signal::CONT)
    })
}

#[test]
fn read_of_a_corrupt_value_succeeds_with_the_replica_of_a_peer() -> Result<()> {
    with_cluster(3, |cluster| {
        let raft_ids = write_to_all(cluster)?;
        let follower = cluster.others(cluster.await_leader(&cluster.all())?)[0];
        let server = cluster.server(follower);
        corrupt(server, 0)?;

        ensure_values(server, 0..4, 0)?;

        ensure!(server.metric("lictor_values_repaired_total")? == 1);
        ensure!(server.metric("lictor_values_fetched_bytes_total")? as u64 <= 2 * VALUE_BYTES);
        ensure!(doctor(server)?.contains("has repaired 1 corrupt value"));
        ensure_healed(cluster, &raft_ids)
    })
}

#[test]
fn every_kind_of_read_repairs_a_corrupt_value() -> Result<()> {
    // The scrub is disabled, because it would find the other corrupt values before the reads do.
    Cluster::new(3, 3)?
        .with_hcl("storage { scrub_bytes_per_second = 0 }")
        .run_test(|cluster| {
            cluster.start()?;
            let leader = cluster.await_leader(&cluster.all())?;
            let (server, follower) = (cluster.server(leader), cluster.server(cluster.others(leader)[0]));
            write(server, 0..8, 0)?;
            let get = |key| json!({"KV": {"Verb": "get", "Key": format!("large/{key}")}});
            let with_write = |key| json!([get(key), {"KV": {"Verb": "set", "Key": "other"}}]).to_string();
            let reads = [
                (server, "GET", "/v1/kv/large/0", String::new()),
                (server, "GET", "/v1/kv/large/1?recurse", String::new()),
                (server, "GET", "/v1/kv/large/2?index=1&wait=1s", String::new()),
                (server, "PUT", "/v1/txn", json!([get(3)]).to_string()),
                (server, "PUT", "/v1/txn", with_write(4)),
                (follower, "PUT", "/v1/txn", with_write(5)),
            ];
            for (key, (via, method, target, body)) in (0..).zip(reads) {
                corrupt(server, key)?;

                let response = via.client().request(method, target, &[], body.as_bytes())?;

                let is_right = response.text().contains(&STANDARD.encode(value(key, 0)));
                ensure!(
                    response.status == 200 && is_right,
                    "read {key}: status {}",
                    response.status
                );
                ensure!(
                    server.metric("lictor_values_repaired_total")? as u64 == key + 1,
                    "read {key}"
                );
            }
            Ok(())
        })
}

#[test]
fn three_servers_with_different_corrupt_values_heal_without_a_membership_change() -> Result<()> {
    with_cluster(3, |cluster| {
        let raft_ids = write_to_all(cluster)?;
        for number in cluster.all() {
            corrupt(cluster.server(number), number as u64)?;
        }

        for number in cluster.all() {
            let snapshot = cluster.server(number).get("/v1/snapshot?stale")?;
            ensure!(snapshot.status == 200 && snapshot.body.len() as u64 > 4 * VALUE_BYTES);
            ensure_values(cluster.server(number), 0..4, 0)?;
        }

        ensure_healed(cluster, &raft_ids)
    })
}

#[test]
fn leader_with_a_corrupt_value_sends_a_snapshot_to_a_new_server() -> Result<()> {
    with_cluster(2, |cluster| {
        let mut raft_ids = write_to_all(cluster)?;
        for number in cluster.all() {
            corrupt(cluster.server(number), number as u64)?;
        }

        let added = cluster.add_server()?;
        cluster.launch(added)?;

        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, added])?;
        raft_ids.push(raft_id(cluster.server(added))?);
        for number in cluster.all() {
            ensure_values(cluster.server(number), 0..4, 0)?;
        }
        ensure_healed(cluster, &raft_ids)
    })
}

#[test]
fn scrub_repairs_values_that_nobody_reads() -> Result<()> {
    let hcl = format!("storage {{ scrub_interval = \"1s\" }}\n{FAST_PROMOTION_HCL}");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        let raft_ids = write_to_all(cluster)?;
        stop(cluster.server_mut(2))?;
        fs::remove_dir_all(cluster.server(2).data_dir().join("values"))?;
        start(cluster.server_mut(2))?;
        await_metric(cluster.server(2), "lictor_values_repaired_total", 4)?;

        corrupt(cluster.server(0), 3)?;

        await_metric(cluster.server(0), "lictor_values_repaired_total", 1)?;
        ensure!(cluster.server(0).metric("lictor_values_scrub_age_seconds")? < 60);
        ensure!(doctor(cluster.server(1))?.contains("Last complete scrub of the values on disk: "));
        ensure_healed(cluster, &raft_ids)
    })
}

#[test]
fn repair_waits_for_the_only_server_with_an_intact_replica() -> Result<()> {
    with_cluster(3, |cluster| {
        write_to_all(cluster)?;
        for (number, key) in [(0, 0), (1, 0), (0, 1), (1, 1), (2, 1)] {
            corrupt(cluster.server(number), key)?;
        }
        stop(cluster.server_mut(2))?;
        cluster.await_leader(&[0, 1])?;

        ensure_read_fails(cluster.server(0), 0)?;

        ensure!(cluster.server(0).metric("lictor_values_lost")? == 0);
        ensure!(doctor(cluster.server(0))?.contains("has not yet repaired"));
        start(cluster.server_mut(2))?;
        for number in [0, 1] {
            await_metric(cluster.server(number), "lictor_values_repaired_total", 1)?;
            await_metric(cluster.server(number), "lictor_values_lost", 1)?;
        }
        ensure!(doctor(cluster.server(0))?.contains("No server can read 1 corrupt value (\"large/1\")"));
        write(cluster.server(0), [1], 0)?;
        for number in cluster.all() {
            await_metric(cluster.server(number), "lictor_values_corrupt", 0)?;
            ensure_values(cluster.server(number), 0..4, 0)?;
        }
        Ok(())
    })
}
