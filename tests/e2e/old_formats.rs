//! Data and peers in other formats. Snapshots of every earlier format can be restored. Data directories, backup logs
//! and peer connections in an unsupported format are rejected with the reason.
//!
//! Each `tests/fixtures/snapshot-format-N.snap` was saved by a build that wrote snapshot format N, and each
//! `snapshot-VERSION.snap` by that release. The JSON file next to it holds that build's responses just before the save.
//! Never regenerate the snapshots.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, is_consul, run_binary, skip, wait_until};
use serde_json::{Value, json};

use crate::data_dir::{populated_data_dir, startup_error};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a snapshot and its recorded responses.
macro_rules! fixture {
    ($name:literal) => {
        (
            include_bytes!(concat!("../fixtures/snapshot-", $name, ".snap")).as_slice(),
            include_str!(concat!("../fixtures/snapshot-", $name, ".json")),
        )
    };
}

/// Returns whether `actual` equals `recorded`, apart from fields that have been added to objects since.
fn includes(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => recorded
            .iter()
            .all(|(name, value)| actual.get(name).is_some_and(|actual| includes(actual, value))),
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len()
                && actual
                    .iter()
                    .zip(recorded)
                    .all(|(one, other)| includes(one, other))
        }
        _ => actual == recorded,
    }
}

/// Adds the management token of the fixture with ACLs. A server without ACLs ignores it.
fn as_root(target: &str) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    format!("{target}{separator}token=root")
}

/// Checks the row counts that `snapshot inspect` reports for a fixture.
fn check_inspect_report(server: &Server, snapshot: &[u8]) -> Result<()> {
    let inspected = server.temp_dir().join("fixture.snap");
    fs::write(&inspected, snapshot)?;
    let output = run_binary(&["snapshot", "inspect", &inspected.display().to_string()])?;
    let report = String::from_utf8(output.stdout)?;
    for row_count in [["KVTTL", "2"], ["LockWait", "1"], ["Tombstone", "2"]] {
        let is_listed = |line: &str| line.split_whitespace().take(2).eq(row_count);
        ensure!(report.lines().any(is_listed), "{report}");
    }
    Ok(())
}

/// Restores a fixture, compares the responses with the recorded ones, and checks that the locks, queues and
/// timers in it work.
fn restore_and_check(server: &Server, (snapshot, responses): (&[u8], &str)) -> Result<()> {
    let mut recorded: BTreeMap<String, Value> = serde_json::from_str(responses)?;
    let get = |target: &str| server.get(&as_root(target));
    let put = |target: &str| server.put(&as_root(target), "");
    let locks = recorded.remove("/v1/locks").context("no locks were recorded")?;
    let lock = &locks[0];
    let holder = lock["Session"]
        .as_str()
        .context("the recorded lock has no holder")?;
    let waiter = lock["Waiting"][0]
        .as_str()
        .context("the recorded lock has no waiter")?;

    let restored = server.put(&as_root("/v1/snapshot"), snapshot)?;

    ensure!(restored.status == 200, "{}", restored.text());
    for (target, expected) in &recorded {
        let actual = get(target)?.json()?;
        ensure!(
            includes(&actual, expected),
            "{target}: expected {expected}, got {actual}"
        );
    }
    // A restore empties the KV lock queues, and restarts lock-delays at a new index.
    let expected = json!([
        {"Key": "app/lock", "Session": holder, "LockIndex": 2, "Waiting": []},
        {"Key": "app/delayed", "Session": "", "LockDelay": 60_000_000_000_u64},
    ]);
    let actual = get("/v1/locks")?.json()?;
    ensure!(includes(&actual, &expected), "{actual}");
    let acquire = format!("/v1/kv/app/lock?acquire={waiter}");
    ensure!(put(&acquire)?.is_false(), "the holder should keep its lock");
    ensure!(put(&format!("/v1/kv/app/lock?release={holder}"))?.is_true());
    ensure!(put(&acquire)?.is_true());
    assert_eq!(get("/v1/kv/app/lock")?.entry()?["LockIndex"], 3);
    ensure!(
        put(&format!("/v1/kv/app/delayed?acquire={holder}"))?.is_false(),
        "the lock-delay should block the lock"
    );
    assert_eq!(put(&format!("/v1/session/renew/{holder}"))?.status, 200);
    assert_eq!(get("/v1/kv/deleted/?keys")?.status, 404);
    assert_eq!(
        get("/v1/query/primary/execute")?.json()?["Nodes"][0]["Service"]["ID"],
        "pg-1"
    );

    assert_eq!(get("/mod/v2/lock/fair")?.text(), "first");
    assert_eq!(
        server.delete(&as_root("/mod/v2/lock/fair?value=first"))?.status,
        200
    );
    // A restore keeps the holder but drops the waiter, whose request is gone.
    assert_eq!(get("/mod/v2/lock/fair")?.text(), "");
    // An idle fair lock is known, unlike one that has never been used.
    assert_eq!(
        [
            get("/mod/v2/lock/idle")?.status,
            get("/mod/v2/lock/unused")?.status
        ],
        [200, 404]
    );

    check_inspect_report(server, snapshot)?;
    wait_until("the key with a TTL of 3 s to expire", TIMEOUT, || {
        Ok((get("/v1/kv/short-ttl")?.status == 404).then_some(()))
    })?;
    assert_eq!(get("/v1/kv/app/long-ttl?raw")?.text(), "stays");

    // The sessions still depend on their check.
    let deregistered = server.put(
        &as_root("/v1/catalog/deregister"),
        r#"{"Node": "db-1", "CheckID": "disk"}"#,
    )?;
    ensure!(deregistered.is_true(), "{}", deregistered.text());
    assert_eq!(get("/v1/kv/app/lock")?.status, 404);
    Ok(())
}

#[test]
fn snapshot_in_format_3_is_restored() -> Result<()> {
    if is_consul()? {
        return skip("Consul cannot restore Lictor's snapshots");
    }
    restore_and_check(&Server::start()?, fixture!("format-3"))
}

#[test]
fn snapshot_in_format_4_is_restored_with_its_acls() -> Result<()> {
    restore_with_acls(fixture!("format-4"))
}

#[test]
fn snapshot_in_format_6_is_restored_with_a_large_value() -> Result<()> {
    restore_with_acls(fixture!("format-6"))
}

#[test]
fn snapshot_of_release_0_1_0_is_restored_with_its_retention_rule() -> Result<()> {
    restore_with_acls(fixture!("0.1.0"))
}

#[test]
fn snapshot_of_release_0_2_0_is_restored_with_the_state_of_cluster_version_2() -> Result<()> {
    restore_with_acls(fixture!("0.2.0"))
}

fn restore_with_acls(fixture: (&[u8], &str)) -> Result<()> {
    if is_consul()? {
        return skip("Consul cannot restore Lictor's snapshots");
    }
    let hcl = r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }"#;
    let server = Server::start_with(ServerOptions {
        hcl: hcl.to_owned(),
        token: "root".to_owned(),
        ..ServerOptions::default()
    })?;

    restore_and_check(&server, fixture)?;

    let as_reader = "/v1/kv/app/plain?token=5ec2e700-0000-4000-8000-000000000001";
    assert_eq!(server.get(as_reader)?.status, 200);
    assert_eq!(server.put(as_reader, "")?.status, 403);
    assert_eq!(server.get("/v1/kv/app/plain")?.status, 403);
    Ok(())
}

/// The contents, mode and change time of a file or directory.
type FileState = (Vec<u8>, u32, (i64, i64));

/// Returns the state of every path under `dir`, including `dir`.
fn fingerprint(dir: &Path) -> Result<BTreeMap<PathBuf, FileState>> {
    let (mut found, mut paths) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(path) = paths.pop() {
        let metadata = fs::metadata(&path)?;
        let mut contents = Vec::new();
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        } else {
            contents = fs::read(&path)?;
        }
        found.insert(
            path,
            (
                contents,
                metadata.mode(),
                (metadata.ctime(), metadata.ctime_nsec()),
            ),
        );
    }
    Ok(found)
}

#[test]
fn data_directory_without_the_format_marker_is_rejected_untouched() -> Result<()> {
    if is_consul()? {
        return skip("Consul's data directory has no format version");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    let format = fs::read_to_string(data.join("FORMAT"))?;
    let (_, identity) = format.split_once('\n').context("the FORMAT file has one line")?;
    fs::write(data.join("FORMAT"), format!("format=1\n{identity}"))?;
    // A server would create these files and restrict the permissions.
    fs::remove_file(data.join("LOCK"))?;
    fs::remove_file(data.join("RELEASE"))?;
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    let before = fingerprint(&data)?;

    let recover = run_binary(&["recover", &data.display().to_string()])?;
    ensure!(recover.status.code() == Some(1), "recover: {}", recover.status);
    let errors = [String::from_utf8(recover.stderr)?, startup_error(&data)?];

    for error in errors {
        let expected = [
            "unsupported data format 1 (this build supports lictor-data/1)",
            "lictor snapshot save",
            "lictor snapshot restore",
        ];
        ensure!(expected.iter().all(|text| error.contains(text)), "{error}");
    }
    ensure!(fingerprint(&data)? == before, "the data directory was modified");
    Ok(())
}

#[test]
fn peer_with_another_protocol_version_is_rejected() -> Result<()> {
    if is_consul()? {
        return skip("Consul has another peer protocol");
    }
    lictor_tests::Cluster::new(1, 1)?.run_test(|cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        let mut stream =
            TcpStream::connect((server.node_config().address, server.node_config().server_port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        stream.write_all(b"LCTR\x02\x03\x05\x00")?;

        // Status 1 and the supported versions let the peer log the mismatch too.
        let mut response = [0; 8];
        stream.read_exact(&mut response)?;
        assert_eq!(&response, b"LCTR\x01\x01\x01\x00");
        let reason = "the peer supports 2 to 3; upgrade the agent with the lower version";
        wait_until("the server to log the rejection", TIMEOUT, || {
            Ok(server.log().contains(reason).then_some(()))
        })
    })
}

#[test]
fn backup_log_in_another_format_is_rejected() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no backup logs");
    }
    let server = Server::start()?;
    ensure!(server.put("/v1/kv/k", "v")?.is_true());
    let backups = server.temp_dir().join("backups");
    fs::create_dir(&backups)?;
    fs::write(backups.join("lictor-1.snap"), fixture!("format-3").0)?;
    fs::write(backups.join("lictor-1.0.log"), "LICTOR-LOG 1\n")?;
    let http = format!("-http-addr={}", server.http_addr());

    let output = run_binary(&[
        "snapshot",
        "restore",
        &http,
        "-at=29",
        &backups.display().to_string(),
    ])?;

    let stderr = String::from_utf8(output.stderr)?;
    let expected =
        "unsupported format; use the Lictor version that wrote it, or restore lictor-1.snap without -at";
    ensure!(
        output.status.code() == Some(1) && stderr.contains(expected),
        "{stderr}"
    );
    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    Ok(())
}
