//! Large values on disk: restarts, garbage collection, upgrades and corrupt blob files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use lictor_tests::{Rng, Server, ServerOptions, run_binary, skip, wait_until};
use rustix::process::Signal;

use crate::corruption::REPAIRED;
use crate::server_maintenance::await_voters;
use crate::{TIMEOUT, with_cluster};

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

/// Flips a bit in the stored value of key 0.
fn corrupt_first_value(server: &Server) -> Result<()> {
    let part = &value(0, 0)[1000..1032];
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
            let sizes = blob_files(server)?
                .into_iter()
                .map(|path| Ok(fs::metadata(path)?.len()));
            Ok((sizes.sum::<Result<u64>>()? < KEYS * VALUE_BYTES * 3 / 2).then_some(()))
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
        corrupt_first_value(server)?;
        start(server)?;

        ensure_read_fails(server, 0)?;
        ensure_values(server, 1..4, 0)?;
        ensure!(server.metric("lictor_values_read_errors_total")? > 0);
        ensure!(doctor(server)?.contains("has corrupt or missing values"));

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
        wait_until("the finding to be cleared", TIMEOUT, || {
            Ok((server.metric("lictor_values_corrupt")? == 0).then_some(()))
        })
    })
}

#[test]
fn server_with_a_corrupt_value_repairs_itself_once_the_others_have_a_quorum() -> Result<()> {
    with_cluster(3, |cluster| {
        write(cluster.server(0), 0..4, 0)?;
        ensure_values(cluster.server(0), 0..4, 0)?;
        stop(cluster.server_mut(0))?;
        corrupt_first_value(cluster.server(0))?;
        start(cluster.server_mut(0))?;
        cluster.server_mut(2).kill()?;
        cluster.await_leader(&[0, 1])?;

        ensure_read_fails(cluster.server(0), 0)?;

        wait_until("the repair to be postponed", TIMEOUT, || {
            Ok(cluster
                .server(0)
                .log()
                .contains("postponing the repair")
                .then_some(()))
        })?;
        write(cluster.server(0), [4], 0)?;
        cluster.server_mut(2).relaunch()?;
        wait_until("the server to repair itself", TIMEOUT, || {
            Ok(cluster.server(0).log().contains(REPAIRED).then_some(()))
        })?;
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        ensure!(
            cluster
                .server(0)
                .data_dir()
                .join("corrupt/values/CURRENT")
                .exists()
        );
        ensure_values(cluster.server(0), 0..5, 0)
    })
}

#[test]
fn leader_with_a_corrupt_value_lets_another_server_send_the_snapshot() -> Result<()> {
    with_cluster(2, |cluster| {
        let leader = cluster.await_leader(&[0, 1])?;
        write(cluster.server(leader), 0..4, 0)?;
        wait_until("the value to reach a blob file", TIMEOUT, || {
            corrupt_first_value(cluster.server(leader)).map(Some)
        })?;

        let added = cluster.add_server()?;
        cluster.launch(added)?;

        wait_until("the server to repair itself", TIMEOUT, || {
            Ok(cluster.server(leader).log().contains(REPAIRED).then_some(()))
        })?;
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, added])?;
        ensure_values(cluster.server(leader), 0..4, 0)
    })
}

#[test]
fn server_starts_unrepaired_if_its_repair_of_values_finds_no_leader() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        env: vec![(
            "LICTOR_CORRUPTION".to_owned(),
            "unreadable values: test".to_owned(),
        )],
        ..ServerOptions::default()
    })?;
    write(&server, [0], 0)
}

#[test]
#[ignore = "needs the build from before the value store; run `make upgrade`"]
fn values_of_the_baseline_move_to_disk_and_the_baseline_then_reports_the_format() -> Result<()> {
    let baseline = std::env::var_os("LICTOR_FORMAT_BASELINE").map(PathBuf::from);
    let Some(baseline) = baseline.filter(|path| path.exists()) else {
        return skip("needs the build from before the value store; run `make upgrade`");
    };
    let mut server = Server::start_with(ServerOptions {
        program: Some(baseline.clone()),
        ..ServerOptions::default()
    })?;
    write(&server, 0..4, 0)?;
    stop(&mut server)?;

    server.relaunch_as(None)?;
    server.await_ready()?;

    ensure_values(&server, 0..4, 0)?;
    stop(&mut server)?;
    ensure!(!blob_files(&server)?.is_empty());
    server.relaunch_as(Some(baseline))?;
    let (status, log) = (server.await_exit()?, server.log_tail());
    ensure!(!status.success() && !log.contains("corrupt"), "{status}: {log}");
    ensure!(
        log.contains("unsupported data format 4") || log.contains("a newer version"),
        "{log}"
    );
    Ok(())
}
