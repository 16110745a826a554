//! Data directory checks. An unusable directory is left unmodified, and the server exits with code 1 and a
//! one-line error.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Options, Server, until};

/// Returns all files under `dir` with their contents, excluding `LOG*` and `LOCK*` files.
pub(crate) fn files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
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
fn refused(data_dir: &Path) -> Result<String> {
    let mut server = Server::launch(Options {
        data_dir: Some(data_dir.to_owned()),
        ..Options::default()
    })?;
    let status = server.await_exit()?;
    let said = server.log();
    assert_eq!(status.code(), Some(1), "{said}");
    assert!(!said.contains("panicked"), "{said}");
    Ok(said)
}

/// Returns a temporary directory whose `data` subdirectory holds 200 keys and is not in use.
pub(crate) fn filled() -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    let options = Options {
        data_dir: Some(dir.path().join("data")),
        ..Options::default()
    };
    let mut server = Server::with(options)?;
    for n in 0..200 {
        server.put(&format!("/v1/kv/k/{n}"), "x".repeat(1000))?;
    }
    server.kill()?;
    Ok(dir)
}

/// Returns the paths under `dir`, including `dir`, that have group or other permission bits set.
fn open_to_others(dir: &Path) -> Result<Vec<PathBuf>> {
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
fn what_is_stored_is_the_owners_alone() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul makes most of its files world-readable");
    }
    let mut server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    let service = r#"{"Name": "web", "Check": {"TTL": "60s"}}"#;
    server.put("/v1/agent/service/register", service)?;
    let open = open_to_others(server.data_dir())?;
    assert!(open.is_empty(), "{open:?}");

    // Simulate the permissions that an older build left.
    server.kill()?;
    let data = server.data_dir().to_owned();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(data.join("raft"), fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(data.join("FORMAT"), fs::Permissions::from_mode(0o644))?;
    server.relaunch()?;
    server.await_ready()?;

    let open = open_to_others(&data)?;
    assert!(open.is_empty(), "{open:?}");
    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    Ok(())
}

#[test]
fn sockets_and_files_of_checks_have_the_rights_that_they_are_given() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (socket, made) = (dir.path().join("s"), dir.path().join("made"));
    let hcl = format!(
        "addresses {{ http = \"127.0.0.1 unix://{}\" }}\nunix_sockets {{ mode = \"0620\" }}\nenable_script_checks = true\n\
         check {{ id = \"c\" name = \"c\" interval = \"1s\" args = [\"/bin/sh\", \"-c\", \"umask > {}\"] }}",
        socket.display(),
        made.display(),
    );
    let _server = Server::with(Options {
        hcl,
        ..Options::default()
    })?;

    assert_eq!(fs::symlink_metadata(&socket)?.permissions().mode() & 0o777, 0o620);
    let mask = until("the script check to run", Duration::from_secs(20), || {
        Ok(fs::read_to_string(&made).ok().filter(|text| !text.is_empty()))
    })?;
    let own = std::process::Command::new("/bin/sh")
        .args(["-c", "umask"])
        .output()?;
    assert_eq!(mask.as_bytes(), own.stdout);
    Ok(())
}

#[test]
fn a_directory_in_use_is_refused_and_its_owner_serves_on() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul blocks on the data directory lock instead of exiting");
    }
    let server = Server::start()?;
    server.put("/v1/kv/k", "v")?;

    let said = refused(server.data_dir())?;

    assert!(
        said.contains("in use")
            && said.contains(
                server
                    .data_dir()
                    .to_str()
                    .context("the path is not valid UTF-8")?
            ),
        "{said}"
    );
    assert_eq!(server.get("/v1/kv/k?raw")?.text(), "v");
    assert!(server.put("/v1/kv/k", "w")?.is_true());
    Ok(())
}

#[test]
fn a_file_in_the_directorys_place_is_refused() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("data");
    fs::write(&file, "not a directory")?;

    let said = refused(&file)?;

    assert!(
        said.contains(file.to_str().context("the path is not valid UTF-8")?),
        "{said}"
    );
    assert_eq!(fs::read(&file)?, b"not a directory");
    Ok(())
}

#[test]
fn a_directory_that_may_not_be_written_is_refused() -> Result<()> {
    if rustix::process::geteuid().is_root() {
        return crate::skip("file permissions do not apply to root");
    }
    let dir = filled()?;
    let data = dir.path().join("data");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o000))?;

    let said = refused(&data);

    fs::set_permissions(&data, fs::Permissions::from_mode(0o700))?;
    assert!(said?.contains(data.to_str().context("the path is not valid UTF-8")?));
    Ok(())
}

#[test]
fn a_directory_of_another_version_is_refused_and_left_alone() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul's data directory has no format version");
    }
    let dir = filled()?;
    let data = dir.path().join("data");
    let format = data.join("FORMAT");
    let text = fs::read_to_string(&format)?;
    assert!(text.contains("format=1\n"), "{text}");
    fs::write(&format, text.replace("format=1\n", "format=99\n"))?;
    let before = files(&data)?;

    let said = refused(&data)?;

    assert!(
        said.contains("99") && said.contains(data.to_str().context("the path is not valid UTF-8")?),
        "{said}"
    );
    assert_eq!(files(&data)?, before);
    fs::write(&format, text)?;
    let server = Server::with(Options {
        data_dir: Some(data),
        ..Options::default()
    })?;
    assert_eq!(
        server.get("/v1/kv/k/0?raw")?.body.len(),
        1000,
        "the data should be readable once the format version is restored"
    );
    Ok(())
}

/// Adds a column family to the checkpoint, as a newer release might, by appending a record to RocksDB's
/// manifest.
fn add_table(state: &Path) -> Result<()> {
    // A full record (type 1), with tags for the comparator (1), log number (2), column family ID (200) and
    // column family name (201).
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
fn an_older_release_on_a_newer_directory_names_the_release_to_use_and_touches_nothing() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul's data directory has no format version");
    }
    let dir = filled()?;
    let data = dir.path().join("data");
    add_table(&data.join("state"))?;
    fs::write(data.join("RELEASE"), "99.1.0\n")?;
    let before = files(&data)?;

    let said = refused(&data)?;

    let ours = env!("CARGO_PKG_VERSION");
    let advice =
        format!("written by release 99.1.0; this is release {ours}: use that release or a newer one");
    ensure!(said.contains(&advice) && !said.contains("damaged"), "{said}");
    // Ignore regular log lines, which start with a timestamp and level.
    ensure!(
        said.lines().filter(|line| !line.contains("Z [")).count() == 1,
        "{said}"
    );
    ensure!(
        files(&data)? == before,
        "the server modified the rejected data directory"
    );
    Ok(())
}

#[test]
fn a_directory_with_something_else_in_it_is_refused_and_left_alone() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul accepts a data directory that contains other files");
    }
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("thesis.tex"), "years of work")?;

    let said = refused(dir.path())?;

    assert!(said.contains("thesis.tex"), "{said}");
    assert_eq!(fs::read_dir(dir.path())?.count(), 1);
    Ok(())
}

/// Garbage after the last synced record is a torn write, not corruption. A power loss must never prevent a
/// restart.
#[test]
fn r7_a_torn_write_at_the_end_of_the_log_is_cut_off() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul stores its Raft log in a different format");
    }
    let dir = filled()?;
    let data = dir.path().join("data");
    let mut logs: Vec<PathBuf> = files(&data.join("raft"))?.into_keys().collect();
    logs.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.sort();
    let newest = logs.last().context("the Raft log directory has no .log file")?;
    let mut bytes = fs::read(newest)?;
    bytes.extend((0..777_u16).map(|n| n.wrapping_mul(37).to_le_bytes()[0]));
    fs::write(newest, bytes)?;

    let server = Server::with(Options {
        data_dir: Some(data),
        ..Options::default()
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
fn serves_all(server: &Server) -> Result<()> {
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
fn damage(data: &Path, path: &Path, bytes: &[u8]) -> Result<bool> {
    let options = Options {
        data_dir: Some(data.to_owned()),
        ..Options::default()
    };
    let mut damaged = bytes.to_vec();
    let middle = damaged.len() / 3;
    damaged[middle..middle + 32]
        .iter_mut()
        .for_each(|byte| *byte ^= 0x5a);
    fs::write(path, &damaged)?;
    let mut server = Server::launch(options.clone())?;
    if server.await_ready().is_ok() {
        serves_all(&server)?;
        return Ok(false);
    }
    let status = server.await_exit()?;
    let said = server.log();
    ensure!(
        status.code() == Some(1) && !said.contains("panicked"),
        "the server exited with {status}: {said}"
    );
    ensure!(
        said.contains(data.to_str().context("the path is not valid UTF-8")?),
        "the error does not name the data directory: {said}"
    );
    let left = fs::read(path).with_context(|| format!("the server removed the corrupt file: {said}"))?;
    ensure!(left == damaged, "the server modified the corrupt file: {said}");
    fs::write(path, bytes)?;
    serves_all(&Server::with(options)?)?;
    Ok(true)
}

#[test]
fn damage_is_reported_and_never_served() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("Consul handles corrupt files differently");
    }
    let dir = filled()?;
    let data = dir.path().join("data");
    let original = files(&data)?;
    let mut refusals = 0;
    let mut complaints = Vec::new();
    for (path, bytes) in original.iter().filter(|(_, bytes)| bytes.len() > 64) {
        match damage(&data, path, bytes) {
            Ok(refused) => refusals += usize::from(refused),
            Err(error) => complaints.push(format!("{}: {error:#}", path.display())),
        }
        restore(&data, &original)?;
    }
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
    assert!(refusals > 0, "the server detected no corruption in any file");
    Ok(())
}

fn restore(dir: &Path, original: &BTreeMap<PathBuf, Vec<u8>>) -> Result<()> {
    for path in files(dir)?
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
fn a_directory_freed_by_a_kill_is_taken_at_once() -> Result<()> {
    let mut server = Server::start()?;
    server.put("/v1/kv/k", "v")?;
    server.kill()?;

    let options = Options {
        data_dir: Some(server.data_dir().to_owned()),
        ..Options::default()
    };
    let next = Server::with(options)?;

    until(
        "the value to be readable after the restart",
        Duration::from_secs(10),
        || Ok((next.get("/v1/kv/k?raw")?.text() == "v").then_some(())),
    )
}

/// A log cleanup job might delete the write-ahead log files, because they end in `.log`.
#[test]
fn a_directory_whose_log_files_were_removed_is_refused() -> Result<()> {
    let dir = filled()?;
    let data = dir.path().join("data");
    for path in files(&data)?
        .keys()
        .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
    {
        fs::remove_file(path)?;
    }

    let said = refused(&data)?;

    assert!(said.contains("are gone, and the newest entries"), "{said}");
    Ok(())
}
