//! Truncated and corrupt files in a server's data directory: detection, self-repair and manual recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cluster, Server, run_binary, skip, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::server_maintenance::{await_log_text, await_voters};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, with_cluster};

const KEYS: usize = 200;
/// The number of the key at which the tests truncate or corrupt a log.
const MIDDLE: usize = KEYS / 2;
pub(crate) const REPAIRED: &str = "rejoining as a learner under a new Raft ID";

fn key(number: usize) -> String {
    format!("data/{number:03}")
}

/// Writes `KEYS` keys with incompressible values of `len` bytes.
fn write_keys(server: &Server, len: usize) -> Result<()> {
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next_byte = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random.to_le_bytes()[3]
    };
    for number in 0..KEYS {
        let value: Vec<u8> = (0..len).map(|_| next_byte()).collect();
        wait_until("a write to succeed", TIMEOUT, || {
            let response = server.put(&format!("/v1/kv/{}", key(number)), &value)?;
            Ok(response.is_true().then_some(()))
        })?;
    }
    Ok(())
}

/// Returns the number of keys that a read in `mode` finds, or `None` if the server responds with an error.
fn count_keys(server: &Server, mode: &str) -> Result<Option<usize>> {
    let response = wait_until("the server to respond", TIMEOUT, || {
        server.get(&format!("/v1/kv/data/?keys&{mode}")).map(Some)
    })?;
    Ok(match response.status {
        200 => response.json()?.as_array().map(Vec::len),
        404 => Some(0),
        _ => None,
    })
}

/// Waits until every server serves a linearizable read, and checks that no key is missing.
fn ensure_all_keys(cluster: &Cluster) -> Result<()> {
    for number in cluster.all() {
        let found = wait_until("a linearizable read", TIMEOUT, || {
            count_keys(cluster.server(number), "consistent")
        })?;
        ensure!(found == KEYS, "server {number} has {found} of {KEYS} keys");
        let log = cluster.server(number).log();
        ensure!(!log.contains("panic"), "server {number} panicked");
    }
    Ok(())
}

/// Returns the contents of all files under `dir`.
fn read_files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.append(&mut read_files(&path)?);
        } else {
            found.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(found)
}

/// Opens the WAL file that contains `text`, and returns it with the offset of `text`.
fn find_in_wal(server: &Server, text: &[u8]) -> Result<(File, u64)> {
    for (path, bytes) in read_files(&server.data_dir().join("raft"))? {
        if path.extension().is_some_and(|kind| kind == "log")
            && let Some(at) = bytes.windows(text.len()).position(|part| part == text)
        {
            return Ok((File::options().read(true).write(true).open(path)?, at as u64));
        }
    }
    anyhow::bail!("no WAL file contains {}", text.escape_ascii())
}

fn truncate_wal(server: &Server) -> Result<()> {
    let (file, at) = find_in_wal(server, key(MIDDLE).as_bytes())?;
    Ok(file.set_len(at)?)
}

fn flip_bit(file: &File, at: u64) -> Result<()> {
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    Ok(file.write_all_at(&[byte[0] ^ 0x10], at)?)
}

/// Flips a bit in the middle of each large SST file in a subdirectory of the data directory.
fn corrupt_sst_files(server: &Server, subdir: &str) -> Result<()> {
    let mut flipped = 0;
    for entry in fs::read_dir(server.data_dir().join(subdir))? {
        let (path, len) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?.len())))?;
        if path.extension().is_some_and(|kind| kind == "sst") && len > 100_000 {
            flip_bit(&File::options().read(true).write(true).open(path)?, len / 2)?;
            flipped += 1;
        }
    }
    ensure!(flipped > 0, "{subdir} has no large SST file");
    Ok(())
}

pub(crate) fn raft_id(server: &Server) -> Result<String> {
    let text = fs::read_to_string(server.data_dir().join("FORMAT"))?;
    let line = text.lines().find(|line| line.starts_with("raft_id="));
    Ok(line.context("FORMAT has no Raft ID")?.to_owned())
}

/// Starts a stopped server, and checks that it exits with advice and without changing any file.
fn ensure_refuses_to_start(server: &mut Server) -> Result<()> {
    let before = read_files(server.data_dir())?;
    server.relaunch()?;
    wait_until("the server to exit", TIMEOUT, || {
        Ok((server.has_exited()? || server.get("/v1/status/leader").is_ok()).then_some(()))
    })?;
    ensure!(server.has_exited()?, "the server started with corrupt files");
    let (status, log) = (server.await_exit()?, server.log_tail());
    ensure!(
        status.code() == Some(1) && log.contains("`lictor recover"),
        "{status}: {log}"
    );
    ensure!(
        read_files(server.data_dir())? == before,
        "the server modified its files"
    );
    Ok(())
}

/// Runs `lictor recover` for a single server, and checks that it then serves the keys before `MIDDLE`.
fn recover_first_half(server: &mut Server, flags: &[&str]) -> Result<()> {
    let dir = server.data_dir().display().to_string();
    let output = run_binary(&[&["recover"], flags, &[dir.as_str()]].concat())?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.success() && text.contains("Acknowledged writes may be lost"),
        "{text}"
    );
    server.relaunch()?;
    server.await_ready()?;
    let found = count_keys(server, "stale")?;
    ensure!(found == Some(MIDDLE), "found {found:?} keys");
    server.crash_and_restart()
}

/// Writes the keys while server 2 is down, kills the others, and truncates the log of server 1.
fn lose_log_end(cluster: &mut Cluster) -> Result<()> {
    cluster.server_mut(2).kill()?;
    cluster.await_leader(&[0, 1])?;
    write_keys(cluster.server(0), 10)?;
    for number in [0, 1] {
        cluster.server_mut(number).kill()?;
    }
    truncate_wal(cluster.server(1))
}

#[test]
fn server_with_truncated_log_does_not_vote_until_it_is_repaired() -> Result<()> {
    with_cluster(3, |cluster| {
        lose_log_end(cluster)?;

        for number in [1, 2] {
            cluster.server_mut(number).relaunch()?;
        }

        let found = count_keys(cluster.server(2), "consistent")?;
        ensure!(
            found.is_none(),
            "a leader was elected, and has {found:?} of {KEYS} keys"
        );
        // The evidence must survive another restart.
        cluster.server_mut(1).kill()?;
        cluster.server_mut(1).relaunch()?;
        ensure!(count_keys(cluster.server(1), "consistent")?.is_none());
        cluster.server_mut(0).relaunch()?;
        ensure_all_keys(cluster)?;
        await_log_text(cluster, 1, "this server can vote again")?;
        await_voters(cluster, &[0, 1, 2])
    })
}

#[test]
fn diverged_server_serves_nothing() -> Result<()> {
    with_cluster(3, |cluster| {
        // Without the watermark file, the loss cannot be detected, and the two servers elect a leader.
        lose_log_end(cluster)?;
        fs::remove_file(cluster.server(1).data_dir().join("WATERMARKS"))?;
        for number in [1, 2] {
            cluster.server_mut(number).relaunch()?;
        }
        wait_until("a linearizable read", TIMEOUT, || {
            count_keys(cluster.server(2), "consistent")
        })?;

        for has_leader in [true, false] {
            cluster.server_mut(0).relaunch()?;

            for mode in ["consistent", "stale", ""] {
                let found = count_keys(cluster.server(0), mode)?;
                ensure!(
                    found.is_none(),
                    "a read in mode {mode:?} found {found:?} keys (leader: {has_leader})"
                );
            }
            ensure!(cluster.server(0).put("/v1/kv/k", "v")?.status == 500);
            for number in [0, 1, 2] {
                cluster.server_mut(number).kill()?;
            }
        }
        Ok(())
    })
}

#[test]
fn single_server_with_truncated_log_starts_only_after_recovery() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server_mut(0);
        write_keys(server, 10)?;
        server.kill()?;
        truncate_wal(server)?;

        ensure_refuses_to_start(server)?;

        recover_first_half(server, &[])
    })
}

#[test]
fn single_server_with_corrupt_log_recovers_its_readable_entries() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server_mut(0);
        write_keys(server, 10)?;
        server.kill()?;
        let (file, at) = find_in_wal(server, key(MIDDLE).as_bytes())?;
        flip_bit(&file, at)?;

        ensure_refuses_to_start(server)?;

        recover_first_half(server, &["-discard-corrupt-log"])
    })
}

/// Deletes each file and directory of a stopped server in turn. The server must then serve all keys, or refuse to start
/// and leave the other files as they are. Returns the paths whose loss prevents the start.
fn lose_each_file(server: &mut Server) -> Result<Vec<PathBuf>> {
    let dir = server.data_dir().to_owned();
    let files = read_files(&dir)?;
    let paths = files
        .keys()
        .flat_map(|file| file.ancestors().take_while(|path| *path != dir));
    let mut refused = Vec::new();
    for lost in paths.collect::<BTreeSet<_>>() {
        fs::remove_dir_all(&dir)?;
        for (path, bytes) in files.iter().filter(|(path, _)| !path.starts_with(lost)) {
            fs::create_dir_all(path.parent().context("the file has no directory")?)?;
            fs::write(path, bytes)?;
        }
        let (name, before) = (lost.strip_prefix(&dir)?, read_files(&dir)?);
        server.relaunch()?;
        let found = wait_until(
            &format!("a start or an exit without {}", name.display()),
            TIMEOUT,
            || {
                if server.has_exited()? {
                    return Ok(Some(None));
                }
                Ok(Some(Some(server.get("/v1/kv/data/?keys&consistent")?.json()?)))
            },
        )?;
        if let Some(keys) = found {
            ensure!(
                keys.as_array().map(Vec::len) == Some(KEYS),
                "keys are lost with {}",
                name.display()
            );
            server.kill()?;
            continue;
        }
        let (status, log) = (server.await_exit()?, server.log_tail());
        ensure!(
            status.code() == Some(1),
            "without {}: {status}: {log}",
            name.display()
        );
        ensure!(
            read_files(&dir)? == before,
            "the server modified its files without {}: {log}",
            name.display()
        );
        refused.push(name.to_owned());
    }
    Ok(refused)
}

#[test]
fn server_that_has_lost_a_file_serves_all_keys_or_changes_no_file() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!("encrypt = \"{}\"", STANDARD.encode([1; 32]));
    for (is_restored, signal) in [(true, Signal::TERM), (true, Signal::KILL), (false, Signal::KILL)] {
        Cluster::new(1, 1)?.with_hcl(&hcl).run_test(|cluster| {
            cluster.start()?;
            let server = cluster.server_mut(0);
            ensure!(server.put("/v1/kv/large", vec![7; 1 << 16])?.is_true());
            write_keys(server, 10)?;
            // The server stops before it has compacted its log up to the restore.
            if is_restored {
                ensure!(
                    server
                        .put("/v1/snapshot", server.get("/v1/snapshot")?.body)?
                        .status
                        == 200
                );
            }
            server.signal(signal)?;
            server.await_exit()?;
            // It holds no data, and copying it would take most of the time.
            fs::write(server.data_dir().join("BALLAST"), "")?;

            let refused = lose_each_file(server)?;

            let is_refused = |name: &str| refused.contains(&PathBuf::from(name));
            ensure!(is_refused("FORMAT") && !is_refused("state.at"), "{refused:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn member_that_has_lost_its_bootstrap_record_learns_it_from_the_others() -> Result<()> {
    with_cluster(3, |cluster| {
        write_keys(cluster.server(0), 10)?;
        let server = cluster.server_mut(0);
        server.kill()?;
        fs::remove_file(server.data_dir().join("CLUSTER"))?;

        server.relaunch()?;

        ensure_all_keys(cluster)?;
        await_voters(cluster, &[0, 1, 2])
    })
}

#[test]
fn leader_that_reads_a_corrupt_entry_repairs_itself() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let [first_key, second_key] = [1, 2].map(|byte| STANDARD.encode([byte; 32]));
    let hcl = format!("encrypt = \"{first_key}\"\n{FAST_PROMOTION_HCL}");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        // After this rotation, the configured key no longer gives access to the cluster.
        for (method, key) in [
            ("POST", &second_key),
            ("PUT", &second_key),
            ("DELETE", &first_key),
        ] {
            let body = json!({ "Key": key }).to_string();
            let mut client = cluster.server(0).client();
            let response = client.request(method, "/v1/operator/keyring", &[], body.as_bytes())?;
            ensure!(response.status == 200, "{}", response.text());
        }
        cluster.server_mut(2).kill()?;
        cluster.await_leader(&[0, 1])?;
        write_keys(cluster.server(0), 16 << 10)?;
        // A restart moves the entries to SST files, and empties the caches.
        for number in [0, 1] {
            let service = r#"{"Name": "web"}"#;
            ensure!(
                cluster
                    .server(number)
                    .put("/v1/agent/service/register", service)?
                    .status
                    == 200
            );
            cluster.server_mut(number).kill()?;
            cluster.server_mut(number).relaunch()?;
            wait_until("a linearizable read", TIMEOUT, || {
                count_keys(cluster.server(number), "consistent")
            })?;
        }
        let leader = cluster.await_leader(&[0, 1])?;
        let old_id = raft_id(cluster.server(leader))?;
        corrupt_sst_files(cluster.server(leader), "raft")?;

        cluster.server_mut(2).relaunch()?;

        let server = cluster.server_mut(leader);
        wait_until("the leader to repair itself or exit", TIMEOUT, || {
            Ok((server.has_exited()? || server.log().contains(REPAIRED)).then_some(()))
        })?;
        ensure!(!server.has_exited()?, "the leader exited");
        ensure_all_keys(cluster)?;
        await_voters(cluster, &[0, 1, 2])?;
        let server = cluster.server(leader);
        ensure!(raft_id(server)? != old_id && server.data_dir().join("corrupt/raft/CURRENT").exists());
        ensure!(server.get("/v1/agent/services")?.json()?["web"].is_object());
        Ok(())
    })
}

#[test]
fn corrupt_server_is_repaired_only_if_the_others_have_a_quorum() -> Result<()> {
    with_cluster(3, |cluster| {
        write_keys(cluster.server(0), 2 << 10)?;
        cluster.await_convergence(&[0, 1, 2])?;
        // A graceful shutdown flushes the checkpoint.
        cluster.server(0).signal(Signal::TERM)?;
        cluster.server_mut(0).await_exit()?;
        corrupt_sst_files(cluster.server(0), "state")?;
        cluster.server_mut(1).kill()?;

        ensure_refuses_to_start(cluster.server_mut(0))?;

        cluster.server_mut(1).relaunch()?;
        cluster.await_leader(&[1, 2])?;
        cluster.server_mut(0).relaunch()?;
        cluster.server_mut(0).await_ready()?;
        ensure!(cluster.server(0).log().contains(REPAIRED));
        ensure_all_keys(cluster)?;
        await_voters(cluster, &[0, 1, 2])?;
        cluster.server_mut(0).crash_and_restart()?;
        ensure!(cluster.server(0).log().matches(REPAIRED).count() == 1);
        Ok(())
    })
}

#[test]
fn server_that_cannot_store_the_file_of_a_restore_is_rebuilt() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let (server, follower) = (cluster.server(leader), cluster.others(leader)[0]);
        write_keys(server, 10)?;
        let snapshot = server.get("/v1/snapshot")?.body;
        ensure!(server.delete("/v1/kv/data/?recurse")?.is_true());
        fs::write(cluster.server(follower).data_dir().join("restore"), "in the way")?;

        ensure!(server.put("/v1/snapshot", snapshot)?.status == 200);

        await_log_text(cluster, follower, REPAIRED)?;
        ensure_all_keys(cluster)?;
        await_voters(cluster, &[0, 1, 2])
    })
}

#[test]
fn corrupt_watermark_file_is_rebuilt() -> Result<()> {
    with_cluster(3, |cluster| {
        write_keys(cluster.server(0), 10)?;
        cluster.server_mut(0).kill()?;
        cluster.await_leader(&[1, 2])?;
        let path = cluster.server(0).data_dir().join("WATERMARKS");
        flip_bit(&File::options().read(true).write(true).open(path)?, 2)?;

        cluster.server_mut(0).relaunch()?;

        let found = count_keys(cluster.server(0), "stale")?;
        ensure!(found == Some(KEYS), "a stale read found {found:?} keys");
        let log = cluster.server(0).log();
        ensure!(log.contains("the watermark file is missing or corrupt") && !log.contains(REPAIRED));
        Ok(())
    })
}

/// Takes a minute, which is the interval between the leader's consistency checks.
#[test]
fn server_with_a_wrong_value_is_rebuilt_after_the_consistency_check() -> Result<()> {
    /// The CRC-32C polynomial. Adding it to any bytes leaves their checksum valid.
    const POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];
    const VALUE: &[u8; 5] = b"right";
    with_cluster(3, |cluster| {
        let follower = cluster.others(cluster.await_leader(&cluster.all())?)[0];
        let server = cluster.server_mut(follower);
        let target = format!("/v1/kv/{}?raw", key(MIDDLE));
        let read = |server: &Server| {
            wait_until("a linearizable read", TIMEOUT, || {
                Ok(Some(server.get(&format!("{target}&consistent"))?).filter(|it| it.status == 200))
            })
        };
        // The server replays the changed entry unless its checkpoint already includes the entry.
        let wrong = wait_until("the server to apply a wrong value", TIMEOUT, || {
            ensure!(server.put(&target, VALUE)?.is_true());
            server.kill()?;
            let changed: Vec<_> = VALUE
                .iter()
                .zip(POLYNOMIAL)
                .map(|(byte, mask)| byte ^ mask)
                .collect();
            let written =
                find_in_wal(server, VALUE).and_then(|(file, at)| Ok(file.write_all_at(&changed, at)?));
            server.relaunch()?;
            written?;
            Ok(Some(read(server)?).filter(|response| response.body == changed))
        })?;
        let (index, old_id) = (wrong.index()?, raft_id(server)?);

        let query = server.spawn_get(format!("{target}&stale&index={index}&wait=10m"));

        // The restart closes the connection, so the client cannot keep waiting with the wrong value.
        let response = query.join().ok().context("the client thread panicked")?;
        ensure!(response.is_err(), "the query returned before the rebuild");
        let response = read(server)?;
        ensure!(
            response.body == VALUE && response.index()? == index,
            "{}",
            response.text()
        );
        ensure!(server.log().contains(REPAIRED) && raft_id(server)? != old_id);
        await_voters(cluster, &[0, 1, 2])
    })
}
