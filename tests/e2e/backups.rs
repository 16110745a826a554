//! The snapshot agent: periodic backups to a directory or S3, and point-in-time restore from the backed-up
//! log.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use lictor_tests::{FakeS3, Server, SmallDisk, binary, format_time, free_port, skip, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use crate::data_dir::read_files;
use crate::disk_full::fill_disk;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a `lictor snapshot` command that targets `server`.
fn snapshot_command(server: &Server, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.arg("snapshot").args(arguments);
    command.env("CONSUL_HTTP_ADDR", server.http_addr().to_string());
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    // No lookup of credentials may leave this machine, or find those of its user.
    command.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1");
    command.env(
        "AWS_SHARED_CREDENTIALS_FILE",
        server.temp_dir().join("credentials"),
    );
    Ok(command)
}

/// Runs the command to completion. Returns its stdout on success, or its stderr on exit code 1.
fn run(command: &mut Command) -> Result<Result<String, String>> {
    let output = command.output()?;
    let (out, err) = (
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    );
    match output.status.code() {
        Some(0) => Ok(Ok(out)),
        code => {
            ensure!(code == Some(1), "{code:?}: {err}");
            Ok(Err(err))
        }
    }
}

/// A snapshot agent process, killed on drop.
struct SnapshotAgent(Child);

impl SnapshotAgent {
    fn start(mut command: Command) -> Result<Self> {
        Ok(Self(command.stdout(Stdio::null()).spawn()?))
    }

    /// Shuts the agent down gracefully and checks its exit status.
    fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.0), Signal::TERM)?;
        ensure!(self.0.wait()?.success());
        Ok(())
    }
}

impl Drop for SnapshotAgent {
    fn drop(&mut self) {
        // Ignore errors, because a passing test may have stopped the agent already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the names of the files in `dir` that end with `suffix`, oldest first.
fn file_names(dir: &Path, suffix: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        found.extend(
            entry?
                .file_name()
                .into_string()
                .ok()
                .filter(|name| name.ends_with(suffix)),
        );
    }
    found.sort();
    Ok(found)
}

/// Returns `Some` if a Raft log file that the snapshot agent backed up to `dir` contains `text`.
fn is_logged(dir: &Path, text: &str) -> Result<Option<()>> {
    for name in file_names(dir, ".log")? {
        let log = fs::read(dir.join(name))?;
        if log.windows(text.len()).any(|found| found == text.as_bytes()) {
            return Ok(Some(()));
        }
    }
    Ok(None)
}

/// Writes the test key, waits until the snapshot agent's backup of the Raft log contains the value, and
/// returns the key's `ModifyIndex`.
fn write_logged(server: &Server, dir: &Path, value: &str) -> Result<u64> {
    let index = write(server, value)?;
    wait_until("the write to appear in the backed-up log", TIMEOUT, || {
        is_logged(dir, value)
    })?;
    Ok(index)
}

/// Writes the test key and returns its `ModifyIndex`.
fn write(server: &Server, value: &str) -> Result<u64> {
    ensure!(server.put("/v1/kv/app/color", value)?.is_true());
    let entry = server.get("/v1/kv/app/color")?.entry()?;
    entry["ModifyIndex"]
        .as_u64()
        .context("the response has no ModifyIndex field")
}

fn unix_time_ms() -> Result<u128> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_millis())
}

fn value(server: &Server) -> Result<String> {
    Ok(server.get("/v1/kv/app/color?raw")?.text())
}

#[test]
fn snapshot_agent_does_not_wait_for_its_own_lock_after_outage() -> Result<()> {
    let (mut server, dir) = (Server::start()?, tempfile::tempdir()?);
    let (path, output_path) = (
        format!("-local-path={}", dir.path().display()),
        server.temp_dir().join("said"),
    );
    let file = fs::File::create(&output_path)?;
    let _agent = SnapshotAgent(
        snapshot_command(&server, &["agent", &path])?
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?,
    );
    let has_snapshots = |count| Ok((file_names(dir.path(), ".snap")?.len() >= count).then_some(()));
    wait_until("the first snapshot to be saved", TIMEOUT, || has_snapshots(1))?;
    server.kill()?;
    wait_until("the snapshot agent to lose its lock", TIMEOUT, || {
        Ok(fs::read_to_string(&output_path)?
            .contains("Lost the snapshot agent lock")
            .then_some(()))
    })?;

    server.relaunch()?;
    server.await_ready()?;

    // The snapshot agent must regain its lock without waiting for its old session and lock-delay to expire.
    // That would take 45 s, longer than this timeout.
    wait_until("the next snapshot to be saved", TIMEOUT / 2, || has_snapshots(2))
}

/// The snapshot agent must keep its lock while saving a snapshot stalls. The test simulates a slow disk with
/// a full stdout pipe, which blocks the thread that saves snapshots.
#[test]
fn stalled_snapshot_agent_keeps_its_lock() -> Result<()> {
    let server = Server::start()?;
    let (_reader, mut writer) = std::io::pipe()?;
    // Fill the pipe buffer.
    writer.write_all(&vec![0; 64 * 1024])?;
    let path = format!("-local-path={}", server.temp_dir().display());
    let mut command = snapshot_command(&server, &["agent", &path])?;
    let _agent = SnapshotAgent(command.stdout(writer).spawn()?);
    let session = wait_until("the snapshot agent to create its session", TIMEOUT, || {
        let sessions = server.get("/v1/session/list")?.json()?;
        Ok(sessions[0]["ID"].as_str().map(str::to_owned))
    })?;
    let left_ms = || -> Result<u64> {
        let times = server
            .get(&format!("/v1/locks/times?session={session}"))?
            .json()?;
        times["Sessions"][&session]
            .as_u64()
            .context("the snapshot agent's session has expired")
    };

    let mut last_ms = left_ms()?;
    wait_until("the snapshot agent to renew its session", TIMEOUT, || {
        let before_ms = std::mem::replace(&mut last_ms, left_ms()?);
        Ok((last_ms > before_ms).then_some(()))
    })
}

#[test]
fn snapshot_is_saved_to_s3_in_parts_and_restored() -> Result<()> {
    let (server, store) = (Server::start()?, FakeS3::start()?);
    // Write more than one upload part of incompressible data.
    let mut seed = 1_u64;
    for n in 0..40 {
        let random = std::iter::repeat_with(|| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            seed.to_le_bytes()[7]
        });
        server.put(
            &format!("/v1/kv/large/{n}"),
            random.take(500_000).collect::<Vec<_>>(),
        )?;
    }
    let index = write(&server, "blue")?;
    let save = [
        "agent",
        "-interval=0",
        "-retain=2",
        "-aws-s3-bucket=backups",
        "-aws-s3-key-prefix=lictor/a",
    ];

    let mut saved = Vec::new();
    for _ in 0..4 {
        let output = run(snapshot_command(&server, &save)?.envs(store.env()))?.map_err(anyhow::Error::msg)?;
        let location = output
            .strip_prefix("Saved and verified ")
            .and_then(|rest| rest.split(' ').next());
        saved.push(location.context(output.clone())?.to_owned());
    }

    assert!(store.parts_seen() >= 8, "{}", store.parts_seen());
    let retained: Vec<_> = store
        .keys()
        .iter()
        .map(|key| format!("s3://backups/{key}"))
        .collect();
    assert_eq!(retained, saved[2..]);
    assert!(
        retained[0].starts_with("s3://backups/lictor/a/lictor-"),
        "{retained:?}"
    );
    write(&server, "red")?;
    server.delete("/v1/kv/large?recurse")?;
    let inspected = run(snapshot_command(&server, &["inspect", &retained[1]])?.envs(store.env()))?;
    let inspected = inspected.map_err(anyhow::Error::msg)?;
    let keys = inspected.lines().find_map(|line| line.trim().strip_prefix("KVS"));
    assert!(
        keys.is_some_and(|keys| keys.trim().starts_with("41 ")),
        "{inspected}"
    );
    let restored = run(snapshot_command(&server, &["restore", &retained[1]])?.envs(store.env()))?;
    assert_eq!(restored, Ok("Restored snapshot\n".to_owned()));
    assert_eq!(value(&server)?, "blue");
    assert_eq!(server.get("/v1/kv/app/color")?.index()?, index);
    assert_eq!(server.get("/v1/kv/large/39?raw")?.body.len(), 500_000);
    Ok(())
}

#[test]
fn s3_errors_are_reported_in_one_actionable_line() -> Result<()> {
    let (server, store) = (Server::start()?, FakeS3::start()?);
    write(&server, "blue")?;
    let unreachable = format!("-aws-s3-endpoint=http://127.0.0.1:{}", free_port()?);
    let bucket = "-aws-s3-bucket=backups";
    for (flags, expected) in [
        (
            vec![bucket, "-aws-secret-access-key=wrong"],
            "rejected the credentials (SignatureDoesNotMatch): check AWS_",
        ),
        (
            vec![bucket, "-aws-access-key-id=wrong"],
            "rejected the credentials (InvalidAccessKeyId): check AWS_",
        ),
        (
            vec!["-aws-s3-bucket=elsewhere"],
            "bucket \"elsewhere\" does not exist at http://127.0.0.1:",
        ),
        (vec![bucket, &unreachable], "connection refused"),
        (vec![bucket, "-aws-s3-endpoint=ftp://x"], "invalid address"),
        (
            vec![bucket, "-local-scratch-path=/no/such"],
            "Error writing to /no/such (-local-scratch-path): no such file",
        ),
    ] {
        let mut command = snapshot_command(&server, &["agent", "-interval=0"])?;
        let output = run(command.args(&flags).envs(store.env()))?.expect_err("the upload should fail");

        assert!(output.contains(expected), "{flags:?}: {output}");
        assert_eq!(output.lines().count(), 1, "{output}");
        assert!(
            !output.contains(FakeS3::SECRET) && !output.contains("X-Amz"),
            "{output}"
        );
    }
    let output = run(snapshot_command(&server, &["agent", "-interval=0", bucket])?.env("AWS_REGION", "r"))?;
    assert!(
        output
            .expect_err("the upload should fail without credentials")
            .starts_with("Error storing snapshot: no S3 credentials (failed to find AWS credentials in")
    );
    assert_eq!(store.keys().len(), 0);
    Ok(())
}

#[test]
fn s3_credentials_come_from_an_instance_role_or_the_shared_file() -> Result<()> {
    let (server, store) = (Server::start()?, FakeS3::start()?);
    let save = ["agent", "-interval=0", "-aws-s3-bucket=backups"];

    run(snapshot_command(&server, &save)?.envs(store.instance_role_env()))?.map_err(anyhow::Error::msg)?;
    let file = format!(
        "[default]\naws_access_key_id = {}\naws_secret_access_key = {}\n",
        FakeS3::KEY_ID,
        FakeS3::SECRET
    );
    fs::write(server.temp_dir().join("credentials"), file)?;
    run(snapshot_command(&server, &save)?.envs(store.env().into_iter().skip(2)))?
        .map_err(anyhow::Error::msg)?;

    assert_eq!(store.keys().len(), 2);
    Ok(())
}

#[test]
fn point_in_time_restore_works_by_index_and_by_time() -> Result<()> {
    let server = Server::start()?;
    let dir = server.temp_dir().join("backups");
    fs::create_dir(&dir)?;
    let location = dir.to_string_lossy().into_owned();
    let path = format!("-local-path={location}");
    let agent = SnapshotAgent::start(snapshot_command(
        &server,
        &["agent", "-log", "-interval=2s", &path],
    )?)?;
    wait_until("the first snapshot to be saved", TIMEOUT, || {
        Ok(file_names(&dir, ".snap")?.pop())
    })?;

    let mut restore_points = Vec::new();
    for n in 0..8 {
        let color = format!("color-{n}");
        let index = write_logged(&server, &dir, &color)?;
        // The server rounds an entry's time up to the next millisecond. Wait for that millisecond, or a restore to the
        // current time could exclude the entry that was just logged.
        let logged_ms = unix_time_ms()?;
        wait_until("the next millisecond to begin", TIMEOUT, || {
            Ok((unix_time_ms()? > logged_ms).then_some(()))
        })?;
        restore_points.push((index, format_time(SystemTime::now())?, color));
    }
    wait_until("a third snapshot to be saved", TIMEOUT, || {
        Ok(file_names(&dir, ".snap")?.get(2).cloned())
    })?;
    write_logged(&server, &dir, "later")?;
    agent.stop()?;

    for (index, time, color) in &restore_points {
        for at in [&index.to_string(), time] {
            let restored = run(&mut snapshot_command(
                &server,
                &["restore", "-at", at, &location],
            )?)?;

            assert!(
                restored
                    .as_ref()
                    .is_ok_and(|text| text.ends_with("Restored snapshot\n")),
                "{at}: {restored:?}"
            );
            assert_eq!(&value(&server)?, color, "{at}");
            assert_eq!(server.get("/v1/kv/app/color")?.index()?, *index);
        }
    }
    let (first, last) = (&restore_points[0].2, value(&server)?);
    for (at, expected) in [
        ("1", "no backup covers 1: the earliest restore point is index "),
        (
            "9999999",
            "no backup covers 9999999: the latest restore point is index ",
        ),
        ("2001-02-03T04:05:06Z", ": the earliest restore point is index "),
        ("2999-02-03T04:05:06Z", ": the latest restore point is index "),
        (
            "yesterday",
            "Invalid -at=yesterday: expected an index or an RFC 3339 time",
        ),
    ] {
        let rejected = run(&mut snapshot_command(
            &server,
            &["restore", "-at", at, &location],
        )?)?
        .expect_err("a restore point outside the backups should be rejected");
        assert!(
            rejected.contains(expected) && rejected.lines().count() == 1,
            "{rejected}"
        );
        assert_eq!(value(&server)?, last);
    }
    assert_ne!(first, &last);
    Ok(())
}

#[test]
fn log_backup_resumes_after_crash_and_restarts_after_restore() -> Result<()> {
    let mut server = Server::start()?;
    let dir = server.temp_dir().join("backups");
    fs::create_dir(&dir)?;
    let location = dir.to_string_lossy().into_owned();
    let path = format!("-local-path={location}");
    let agent = SnapshotAgent::start(snapshot_command(
        &server,
        &["agent", "-log", "-interval=1h", &path],
    )?)?;
    let snapshot_file = wait_until("the first snapshot to be saved", TIMEOUT, || {
        Ok(file_names(&dir, ".snap")?.pop())
    })?;
    write(&server, "before")?;
    wait_until("the write to appear in the backed-up log", TIMEOUT, || {
        is_logged(&dir, "before")
    })?;

    server.crash_and_restart()?;
    let after = write(&server, "after")?;
    wait_until(
        "the write after the crash to appear in the backed-up log",
        TIMEOUT,
        || is_logged(&dir, "after"),
    )?;
    assert_eq!(file_names(&dir, ".snap")?.len(), 1);

    let snapshot_file = dir.join(snapshot_file).to_string_lossy().into_owned();
    assert!(run(&mut snapshot_command(&server, &["restore", &snapshot_file])?)?.is_ok());
    wait_until("a new snapshot to be saved after the restore", TIMEOUT, || {
        Ok(file_names(&dir, ".snap")?.get(1).cloned())
    })?;
    write(&server, "restored")?;
    wait_until("the write to appear in the backed-up log", TIMEOUT, || {
        is_logged(&dir, "restored")
    })?;
    agent.stop()?;
    let restored = run(&mut snapshot_command(
        &server,
        &["restore", "-at", &after.to_string(), &location],
    )?)?;
    assert!(restored.is_ok(), "{restored:?}");
    assert_eq!(value(&server)?, "after");
    Ok(())
}

#[test]
fn point_in_time_restore_works_from_s3() -> Result<()> {
    let (server, store) = (Server::start()?, FakeS3::start()?);
    let mut command = snapshot_command(&server, &["agent", "-log", "-aws-s3-bucket=backups"])?;
    command.envs(store.env());
    let agent = SnapshotAgent::start(command)?;
    wait_until("the first snapshot to be saved", TIMEOUT, || {
        Ok(store.keys().pop())
    })?;
    let blue = write(&server, "blue")?;
    write(&server, "red")?;
    wait_until("a log file to be uploaded", TIMEOUT, || {
        Ok(store.keys().into_iter().find(|key| key.contains(".log")))
    })?;
    write(&server, "green")?;
    agent.stop()?;

    let at = blue.to_string();
    let restored = run(
        snapshot_command(&server, &["restore", "-at", &at, "s3://backups/lictor-snapshot"])?
            .envs(store.env()),
    )?;

    assert!(restored.is_ok(), "{restored:?}");
    assert_eq!(value(&server)?, "blue");
    Ok(())
}

#[test]
fn snapshot_agent_creates_a_private_directory() -> Result<()> {
    let server = Server::start()?;
    let save = |path: &str| {
        let mut command = snapshot_command(&server, &["agent", "-interval=0", "-local-path", path])?;
        run(command.current_dir(server.temp_dir()))
    };

    let saved = save("new/backups")?;

    assert!(saved.is_ok(), "{saved:?}");
    let dir = server.temp_dir().join("new/backups");
    assert_eq!(fs::read_dir(&dir)?.count(), 1);
    assert_eq!(fs::metadata(&dir)?.permissions().mode() & 0o777, 0o700);
    let expected = "Error creating directory log/backups: not a directory\n";
    assert_eq!(save("log/backups")?, Err(expected.to_owned()));
    Ok(())
}

#[test]
fn snapshot_agent_exits_if_first_snapshot_fails() -> Result<()> {
    let server = Server::start()?;

    // The directory exists, but not even root can create a file in it.
    let result = snapshot_command(&server, &["agent", "-interval=2s", "-local-path=/proc"])?.output()?;

    let output = String::from_utf8(result.stderr)?;
    assert_eq!(
        (result.status.code(), output.lines().count()),
        (Some(1), 1),
        "{output}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_backup_directory_is_reported_and_keeps_existing_snapshots() -> Result<()> {
    let Some(disk) = SmallDisk::mount(1 << 20)? else {
        return skip("needs root to mount a file system");
    };
    let (server, dir) = (Server::start()?, disk.path("backups"));
    fs::create_dir(&dir)?;
    let location = dir.display().to_string();
    let mut save = snapshot_command(
        &server,
        &["agent", "-interval=0", "-retain=1", "-local-path", &location],
    )?;
    run(&mut save)?.map_err(anyhow::Error::msg)?;
    write(&server, "blue")?;
    fill_disk(&disk.path("ballast"), 0)?;
    let before = read_files(&dir)?;

    let output = run(&mut save)?.expect_err("saving to a full disk should fail");

    assert!(
        output.contains(&location) && output.contains("no space left"),
        "{output}"
    );
    assert_eq!(output.lines().count(), 1, "{output}");
    assert_eq!(read_files(&dir)?, before);
    Ok(())
}

#[test]
fn future_dated_snapshot_does_not_evict_the_new_one() -> Result<()> {
    let (server, dir) = (Server::start()?, tempfile::tempdir()?);
    let cluster = server.get("/v1/operator/backup")?.json()?["ClusterID"].to_string();
    let name = format!("lictor-{}-{}.snap", u64::MAX, &cluster.trim_matches('"')[28..]);
    std::fs::write(dir.path().join(name), "")?;
    let path = format!("-local-path={}", dir.path().display());

    snapshot_command(&server, &["agent", "-interval=0", "-retain=1", &path])?.output()?;

    assert_eq!(file_names(dir.path(), ".snap")?.len(), 2);
    Ok(())
}
