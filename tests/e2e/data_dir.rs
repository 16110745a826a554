//! Data directory checks. An unusable directory is left unmodified, and the server exits with code 1 and a
//! one-line error.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, skip, wait_until};

/// Returns all files under `dir` with their contents, excluding `LOG*` and `LOCK*` files.
pub(crate) fn read_files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            if path.is_dir() {
                dirs.push(path);
            } else if !name.starts_with("LOG") && !name.starts_with("LOCK") {
                found.insert(path.clone(), fs::read(&path)?);
            }
        }
    }
    Ok(found)
}

/// Starts a server that must exit with code 1 on this data directory, and returns its log.
pub(crate) fn startup_error(data_dir: &Path) -> Result<String> {
    let mut server = Server::launch(ServerOptions {
        data_dir: Some(data_dir.to_owned()),
        ..ServerOptions::default()
    })?;
    let status = server.await_exit()?;
    let log = server.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    Ok(log)
}

/// Returns a temporary directory whose `data` subdirectory holds 200 keys and is not in use.
pub(crate) fn populated_data_dir() -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    let options = ServerOptions {
        data_dir: Some(dir.path().join("data")),
        ..ServerOptions::default()
    };
    let mut server = Server::start_with(options)?;
    for n in 0..200 {
        server.put(&format!("/v1/kv/k/{n}"), "x".repeat(1000))?;
    }
    server.kill()?;
    // The ballast file only reserves space. The callers read and rewrite every file, which is slow at its full size.
    let path = server.data_dir().join("BALLAST");
    if let Ok(ballast) = fs::File::options().write(true).open(path) {
        ballast.set_len(4096)?;
    }
    Ok(dir)
}

/// Returns the paths under `dir`, including `dir`, that have group or other permission bits set.
fn accessible_to_others(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut paths = vec![dir.to_owned()];
    while let Some(path) = paths.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        }
        if metadata.permissions().mode() & 0o077 != 0 {
            found.push(path);
        }
    }
    Ok(found)
}

#[test]
fn data_files_are_accessible_only_to_the_owner() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul makes most of its files world-readable");
    }
    let mut server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    let service = r#"{"Name": "web", "Check": {"TTL": "60s"}}"#;
    server.put("/v1/agent/service/register", service)?;
    let open = accessible_to_others(server.data_dir())?;
    assert!(open.is_empty(), "{open:?}");

    // Simulate a data directory that was copied without preserving its permissions.
    server.kill()?;
    let data = server.data_dir().to_owned();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(data.join("raft"), fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(data.join("FORMAT"), fs::Permissions::from_mode(0o644))?;
    server.relaunch()?;
    server.await_ready()?;

    let open = accessible_to_others(&data)?;
    assert!(open.is_empty(), "{open:?}");
    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    Ok(())
}

#[test]
fn socket_uses_configured_mode_and_script_checks_inherit_umask() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (socket, umask_file) = (dir.path().join("s"), dir.path().join("made"));
    let hcl = format!(
        "addresses {{ http = \"127.0.0.1 unix://{}\" }}\nunix_sockets {{ mode = \"0620\" }}\nenable_script_checks = true\n\
         check {{ id = \"c\" name = \"c\" interval = \"1s\" args = [\"/bin/sh\", \"-c\", \"umask > {}\"] }}",
        socket.display(),
        umask_file.display(),
    );
    let _server = Server::start_with(ServerOptions {
        hcl,
        ..ServerOptions::default()
    })?;

    assert_eq!(fs::symlink_metadata(&socket)?.permissions().mode() & 0o777, 0o620);
    let mask = wait_until("the script check to run", Duration::from_secs(20), || {
        Ok(fs::read_to_string(&umask_file)
            .ok()
            .filter(|text| !text.is_empty()))
    })?;
    let own = std::process::Command::new("/bin/sh")
        .args(["-c", "umask"])
        .output()?;
    assert_eq!(mask.as_bytes(), own.stdout);
    Ok(())
}

#[test]
fn data_dir_in_use_is_rejected_and_owner_keeps_serving() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul blocks on the data directory lock instead of exiting");
    }
    let server = Server::start()?;
    server.put("/v1/kv/k", "v")?;

    let log = startup_error(server.data_dir())?;

    assert!(
        log.contains("in use")
            && log.contains(
                server
                    .data_dir()
                    .to_str()
                    .context("the path is not valid UTF-8")?
            ),
        "{log}"
    );
    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    assert!(server.put("/v1/kv/k", "w")?.is_true());
    Ok(())
}

#[test]
fn data_dir_that_is_a_file_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("data");
    fs::write(&file, "not a directory")?;

    let log = startup_error(&file)?;

    assert!(
        log.contains(file.to_str().context("the path is not valid UTF-8")?),
        "{log}"
    );
    assert_eq!(fs::read(&file)?, b"not a directory");
    Ok(())
}

#[test]
#[ignore = "needs an unprivileged user"]
fn unwritable_data_dir_is_rejected() -> Result<()> {
    if rustix::process::geteuid().is_root() {
        return skip("needs an unprivileged user");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o000))?;

    let log = startup_error(&data);

    fs::set_permissions(&data, fs::Permissions::from_mode(0o700))?;
    assert!(log?.contains(data.to_str().context("the path is not valid UTF-8")?));
    Ok(())
}

#[test]
fn unknown_format_version_is_rejected_without_changes() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's data directory has no format version");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    let format = data.join("FORMAT");
    let text = fs::read_to_string(&format)?;
    assert!(text.contains("format=lictor-data/1\n"), "{text}");
    fs::write(
        &format,
        text.replace("format=lictor-data/1\n", "format=lictor-data/99\n"),
    )?;
    let before = read_files(&data)?;

    let log = startup_error(&data)?;

    assert!(
        log.contains("99") && log.contains(data.to_str().context("the path is not valid UTF-8")?),
        "{log}"
    );
    assert_eq!(read_files(&data)?, before);
    fs::write(&format, text)?;
    let server = Server::start_with(ServerOptions {
        data_dir: Some(data),
        ..ServerOptions::default()
    })?;
    assert_eq!(
        server.get("/v1/kv/k/0?raw")?.body.len(),
        1000,
        "the data should be readable once the format version is restored"
    );
    Ok(())
}

/// Adds an unknown column family to the state checkpoint (a RocksDB database), as a newer Lictor version
/// might, by appending a record to its manifest.
fn add_column_family(state: &Path) -> Result<()> {
    // A RocksDB manifest record of type 1 (unfragmented), with tags for the comparator (1), log number (2),
    // column family ID (200) and column family name (201).
    let record = b"\x01\x01\x1aleveldb.BytewiseComparator\x02\x00\xc8\x01\x63\xc9\x01\x08tomorrow";
    let masked_sum = crc32c::crc32c(record).rotate_right(15).wrapping_add(0xa282_ead8);
    let manifest = state.join(fs::read_to_string(state.join("CURRENT"))?.trim_end());
    let mut bytes = fs::read(&manifest)?;
    bytes.extend(masked_sum.to_le_bytes());
    bytes.extend(u16::try_from(record.len() - 1)?.to_le_bytes());
    bytes.extend(record);
    Ok(fs::write(manifest, bytes)?)
}

#[test]
fn data_dir_from_newer_version_is_rejected_with_required_version() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's data directory has no format version");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    add_column_family(&data.join("state"))?;
    fs::write(data.join("RELEASE"), "99.1.0\n")?;
    let before = read_files(&data)?;

    let log = startup_error(&data)?;

    let version = env!("CARGO_PKG_VERSION");
    let advice = format!(
        "written by version 99.1.0, but this is version {version}; upgrade to the version that wrote it"
    );
    ensure!(log.contains(&advice) && !log.contains("corrupt"), "{log}");
    // Ignore regular log lines, which start with a timestamp and level.
    ensure!(
        log.lines().filter(|line| !line.contains("Z [")).count() == 1,
        "{log}"
    );
    ensure!(
        read_files(&data)? == before,
        "the server modified the rejected data directory"
    );
    Ok(())
}

#[test]
fn unrelated_files_are_accepted_and_left_unchanged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path();
    fs::create_dir(data.join("tls"))?;
    let files = [".gitkeep", "tls/ca.pem", "statements.txt"];
    for name in files {
        fs::write(data.join(name), "unrelated")?;
    }
    let shared = [".", "tls", "tls/ca.pem", "statements.txt"].map(|name| data.join(name));
    for path in &shared {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }

    let mut server = Server::start_with(ServerOptions {
        data_dir: Some(data.to_owned()),
        args: vec![format!("-log-file={}/agent.log", data.display())],
        ..ServerOptions::default()
    })?;
    server.put("/v1/kv/k", "v")?;
    server.kill()?;
    fs::set_permissions(data.join("raft"), fs::Permissions::from_mode(0o755))?;
    server.relaunch()?;
    server.await_ready()?;

    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    for name in files {
        assert_eq!(fs::read(data.join(name))?, b"unrelated");
    }
    for path in &shared {
        assert_eq!(
            fs::metadata(path)?.permissions().mode() & 0o777,
            0o755,
            "{}",
            path.display()
        );
    }
    if !lictor_tests::is_consul()? {
        assert_eq!(
            fs::metadata(data.join("raft"))?.permissions().mode() & 0o777,
            0o700
        );
        server.kill()?;
        fs::remove_file(data.join("FORMAT"))?;
        assert!(startup_error(data)?.contains("the FORMAT file is missing"));
    }
    Ok(())
}

/// Garbage after the last synced record is a torn write, not corruption. A power loss must never prevent a
/// restart.
#[test]
fn torn_write_at_end_of_log_is_truncated() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul stores its Raft log in a different format");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    let mut logs: Vec<PathBuf> = read_files(&data.join("raft"))?.into_keys().collect();
    logs.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.sort();
    let newest = logs.last().context("the Raft log directory has no .log file")?;
    let mut bytes = fs::read(newest)?;
    bytes.extend((0..777_u16).map(|n| n.wrapping_mul(37).to_le_bytes()[0]));
    fs::write(newest, bytes)?;

    let server = Server::start_with(ServerOptions {
        data_dir: Some(data),
        ..ServerOptions::default()
    })?;

    for n in 0..200 {
        assert_eq!(
            server.get(&format!("/v1/kv/k/{n}?raw"))?.body.len(),
            1000,
            "key {n} has a wrong value"
        );
    }
    assert!(server.put("/v1/kv/after", "x")?.is_true());
    Ok(())
}

/// Checks that the server returns all 200 keys with their original values.
fn ensure_all_keys(server: &Server) -> Result<()> {
    for n in 0..200 {
        let value = server.get(&format!("/v1/kv/k/{n}?raw"))?.body;
        ensure!(
            value == vec![b'x'; 1000],
            "key {n} is missing or has a wrong value"
        );
    }
    Ok(())
}

/// Corrupts one file, starts a server, and returns whether it refused to start.
///
/// A server that does not need the corrupt bytes must serve all keys. Otherwise it must exit with an error
/// and leave the file unchanged, so that restoring the original bytes recovers all keys.
fn corrupt_and_start(data: &Path, path: &Path, bytes: &[u8]) -> Result<bool> {
    let options = ServerOptions {
        data_dir: Some(data.to_owned()),
        ..ServerOptions::default()
    };
    let mut corrupted = bytes.to_vec();
    let middle = corrupted.len() / 3;
    corrupted[middle..middle + 32]
        .iter_mut()
        .for_each(|byte| *byte ^= 0x5a);
    fs::write(path, &corrupted)?;
    let mut server = Server::launch(options.clone())?;
    if server.await_ready().is_ok() {
        ensure_all_keys(&server)?;
        return Ok(false);
    }
    let status = server.await_exit()?;
    let log = server.log();
    ensure!(
        status.code() == Some(1) && !log.contains("panicked"),
        "the server exited with {status}: {log}"
    );
    ensure!(
        log.contains(data.to_str().context("the path is not valid UTF-8")?),
        "the error does not name the data directory: {log}"
    );
    let after = fs::read(path).with_context(|| format!("the server removed the corrupt file: {log}"))?;
    ensure!(after == corrupted, "the server modified the corrupt file: {log}");
    fs::write(path, bytes)?;
    ensure_all_keys(&Server::start_with(options)?)?;
    Ok(true)
}

#[test]
fn corruption_is_reported_and_never_served() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul handles corrupt files differently");
    }
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    let original = read_files(&data)?;
    let mut detections = 0;
    let mut failures = Vec::new();
    for (path, bytes) in original.iter().filter(|(_, bytes)| bytes.len() > 64) {
        match corrupt_and_start(&data, path, bytes) {
            Ok(rejected) => detections += usize::from(rejected),
            Err(error) => failures.push(format!("{}: {error:#}", path.display())),
        }
        restore(&data, &original)?;
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(detections > 0, "the server detected no corruption in any file");
    Ok(())
}

fn restore(dir: &Path, original: &BTreeMap<PathBuf, Vec<u8>>) -> Result<()> {
    for path in read_files(dir)?
        .into_keys()
        .filter(|path| !original.contains_key(path))
    {
        fs::remove_file(path)?;
    }
    for (path, bytes) in original {
        fs::write(path, bytes)?;
    }
    Ok(())
}

#[test]
fn data_dir_is_usable_immediately_after_sigkill() -> Result<()> {
    let mut server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    server.kill()?;

    let options = ServerOptions {
        data_dir: Some(server.data_dir().to_owned()),
        ..ServerOptions::default()
    };
    let next = Server::start_with(options)?;

    wait_until(
        "the value to be readable after the restart",
        Duration::from_secs(10),
        || Ok((next.get("/v1/kv/k?raw")?.text() == "v").then_some(())),
    )
}

/// The server must reject a data directory whose write-ahead log files are missing. A log cleanup job might
/// delete them, because they end in `.log`.
#[test]
fn data_dir_with_deleted_wal_files_is_rejected() -> Result<()> {
    let dir = populated_data_dir()?;
    let data = dir.path().join("data");
    for path in read_files(&data)?
        .keys()
        .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
    {
        fs::remove_file(path)?;
    }

    let log = startup_error(&data)?;

    assert!(
        log.contains("are missing. They hold the newest Raft log entries"),
        "{log}"
    );
    Ok(())
}
