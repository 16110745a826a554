//! The snapshot agent: periodic backups to a directory or S3, and point-in-time restore from the backed-up
//! log.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, Store, binary, free_port, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::data_dir::files;
use crate::disk_full::{SmallDisk, fill};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns a `lictor snapshot` command that targets `server`.
fn snapshot(server: &Server, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.arg("snapshot").args(arguments);
    command.env("CONSUL_HTTP_ADDR", server.http().to_string());
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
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
struct Agent(Child);

impl Agent {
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

impl Drop for Agent {
    fn drop(&mut self) {
        // Ignore errors, because a passing test may have stopped the agent already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the names of the files in `dir` that end with `suffix`, oldest first.
fn names(folder: &Path, end: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        found.extend(
            entry?
                .file_name()
                .into_string()
                .ok()
                .filter(|name| name.ends_with(end)),
        );
    }
    found.sort();
    Ok(found)
}

/// Returns `Some` if a backed-up log file in `dir` contains `text`.
fn is_logged(folder: &Path, text: &str) -> Result<Option<()>> {
    for name in names(folder, ".log")? {
        let log = fs::read(folder.join(name))?;
        if log.windows(text.len()).any(|found| found == text.as_bytes()) {
            return Ok(Some(()));
        }
    }
    Ok(None)
}

/// Writes the test key, waits until the backed-up log contains the value, and returns the key's index.
fn write_logged(server: &Server, folder: &Path, value: &str) -> Result<u64> {
    let index = write(server, value)?;
    until("the write to appear in the backed-up log", LIMIT, || {
        is_logged(folder, value)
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

fn value(server: &Server) -> Result<String> {
    Ok(server.get("/v1/kv/app/color?raw")?.text())
}

fn now() -> Result<String> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let output = Command::new("date")
        .args(["-u", "+%Y-%m-%dT%H:%M:%S.%3NZ", "-d"])
        .arg(format!("@{}.{:03}", since.as_secs(), since.subsec_millis()))
        .output()?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[test]
fn an_agent_does_not_wait_behind_its_own_lock_after_an_outage() -> Result<()> {
    let (mut server, folder) = (Server::start()?, tempfile::tempdir()?);
    let (path, said) = (
        format!("-local-path={}", folder.path().display()),
        server.temp_dir().join("said"),
    );
    let file = fs::File::create(&said)?;
    let _agent = Agent(
        snapshot(&server, &["agent", &path])?
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?,
    );
    let has = |count| Ok((names(folder.path(), ".snap")?.len() >= count).then_some(()));
    until("the first snapshot to be saved", LIMIT, || has(1))?;
    server.kill()?;
    until("the snapshot agent to lose its lock", LIMIT, || {
        Ok(fs::read_to_string(&said)?.contains("is lost").then_some(()))
    })?;

    server.relaunch()?;
    server.await_ready()?;

    // The timeout is shorter than the 45 s that the old session and its lock-delay would last.
    until("the next snapshot to be saved", LIMIT / 2, || has(2))
}

/// The thread that saves snapshots also writes to stdout, so a full pipe stalls it like a slow disk.
#[test]
fn an_agent_that_stands_still_keeps_its_lock() -> Result<()> {
    let server = Server::start()?;
    let (_reader, mut writer) = std::io::pipe()?;
    // Fill the pipe buffer.
    writer.write_all(&vec![0; 64 * 1024])?;
    let path = format!("-local-path={}", server.temp_dir().display());
    let mut command = snapshot(&server, &["agent", &path])?;
    let _agent = Agent(command.stdout(writer).spawn()?);
    let session = until("the snapshot agent to create its session", LIMIT, || {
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

    let mut least_ms = left_ms()?;
    until("the snapshot agent to renew its session", LIMIT, || {
        let before_ms = std::mem::replace(&mut least_ms, left_ms()?);
        Ok((least_ms > before_ms).then_some(()))
    })
}

#[test]
fn snapshots_go_to_a_store_in_parts_and_come_back() -> Result<()> {
    let (server, store) = (Server::start()?, Store::start()?);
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
        let said = run(snapshot(&server, &save)?.envs(store.env()))?.map_err(anyhow::Error::msg)?;
        let place = said
            .strip_prefix("Saved and verified ")
            .and_then(|rest| rest.split(' ').next());
        saved.push(place.context(said.clone())?.to_owned());
    }

    assert!(store.parts_seen() >= 8, "{}", store.parts_seen());
    let left: Vec<_> = store
        .keys()
        .iter()
        .map(|key| format!("s3://backups/{key}"))
        .collect();
    assert_eq!(left, saved[2..]);
    assert!(left[0].starts_with("s3://backups/lictor/a/lictor-"), "{left:?}");
    write(&server, "red")?;
    server.delete("/v1/kv/large?recurse")?;
    let inspected = run(snapshot(&server, &["inspect", &left[1]])?.envs(store.env()))?;
    let inspected = inspected.map_err(anyhow::Error::msg)?;
    let keys = inspected.lines().find_map(|line| line.trim().strip_prefix("KVS"));
    assert!(
        keys.is_some_and(|keys| keys.trim().starts_with("41 ")),
        "{inspected}"
    );
    let restored = run(snapshot(&server, &["restore", &left[1]])?.envs(store.env()))?;
    assert_eq!(restored, Ok("Restored snapshot\n".to_owned()));
    assert_eq!(value(&server)?, "blue");
    assert_eq!(server.get("/v1/kv/app/color")?.index()?, index);
    assert_eq!(server.get("/v1/kv/large/39?raw")?.body.len(), 500_000);
    Ok(())
}

#[test]
fn a_store_that_does_not_take_it_is_told_in_one_line_that_helps() -> Result<()> {
    let (server, store) = (Server::start()?, Store::start()?);
    write(&server, "blue")?;
    let nobody = format!("-aws-s3-endpoint=http://127.0.0.1:{}", free_port()?);
    let bucket = "-aws-s3-bucket=backups";
    for (flags, expected) in [
        (
            vec![bucket, "-aws-secret-access-key=wrong"],
            "does not accept the credentials (SignatureDoesNotMatch): check AWS_",
        ),
        (
            vec![bucket, "-aws-access-key-id=wrong"],
            "does not accept the credentials (InvalidAccessKeyId): check AWS_",
        ),
        (
            vec!["-aws-s3-bucket=elsewhere"],
            "there is no bucket \"elsewhere\" at http://127.0.0.1:",
        ),
        (vec![bucket, &nobody], "connection refused"),
        (vec![bucket, "-aws-s3-endpoint=ftp://x"], "is not an address"),
        (
            vec![bucket, "-local-scratch-path=/no/such"],
            "Error writing to /no/such (-local-scratch-path): no such file",
        ),
    ] {
        let mut command = snapshot(&server, &["agent", "-interval=0"])?;
        let said = run(command.args(&flags).envs(store.env()))?.expect_err("the upload should fail");

        assert!(said.contains(expected), "{flags:?}: {said}");
        assert_eq!(said.lines().count(), 1, "{said}");
        assert!(!said.contains(Store::SECRET) && !said.contains("X-Amz"), "{said}");
    }
    let said = run(snapshot(&server, &["agent", "-interval=0", bucket])?.env("AWS_REGION", "r"))?;
    assert!(
        said.expect_err("the upload should fail without credentials")
            .starts_with("No credentials for the store: set AWS_ACCESS_KEY_ID")
    );
    assert_eq!(store.keys().len(), 0);
    Ok(())
}

#[test]
fn any_moment_between_two_archives_is_restored_by_index_and_by_time() -> Result<()> {
    let server = Server::start()?;
    let folder = server.temp_dir().join("backups");
    fs::create_dir(&folder)?;
    let place = folder.to_string_lossy().into_owned();
    let path = format!("-local-path={place}");
    let agent = Agent::start(snapshot(&server, &["agent", "-log", "-interval=2s", &path])?)?;
    until("the first snapshot to be saved", LIMIT, || {
        Ok(names(&folder, ".snap")?.pop())
    })?;

    let mut moments = Vec::new();
    for n in 0..8 {
        let color = format!("color-{n}");
        let index = write_logged(&server, &folder, &color)?;
        moments.push((index, now()?, color));
    }
    until("a third snapshot to be saved", LIMIT, || {
        Ok(names(&folder, ".snap")?.get(2).cloned())
    })?;
    write_logged(&server, &folder, "later")?;
    agent.stop()?;

    for (index, time, color) in &moments {
        for at in [&index.to_string(), time] {
            let restored = run(&mut snapshot(&server, &["restore", "-at", at, &place])?)?;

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
    let (first, last) = (&moments[0].2, value(&server)?);
    for (at, expected) in [
        ("1", "1 is not held: what is held begins with index "),
        ("9999999", "9999999 is not held: what is held ends with index "),
        (
            "2001-02-03T04:05:06Z",
            "is not held: what is held begins with index ",
        ),
        (
            "2999-02-03T04:05:06Z",
            "is not held: what is held ends with index ",
        ),
        ("yesterday", "-at=yesterday is neither an index nor a time"),
    ] {
        let refused = run(&mut snapshot(&server, &["restore", "-at", at, &place])?)?
            .expect_err("a restore point outside the backups should be rejected");
        assert!(
            refused.contains(expected) && refused.lines().count() == 1,
            "{refused}"
        );
        assert_eq!(value(&server)?, last);
    }
    assert_ne!(first, &last);
    Ok(())
}

#[test]
fn the_log_goes_on_when_the_server_was_killed_and_begins_anew_after_a_restore() -> Result<()> {
    let mut server = Server::start()?;
    let folder = server.temp_dir().join("backups");
    fs::create_dir(&folder)?;
    let place = folder.to_string_lossy().into_owned();
    let path = format!("-local-path={place}");
    let agent = Agent::start(snapshot(&server, &["agent", "-log", "-interval=1h", &path])?)?;
    let archive = until("the first snapshot to be saved", LIMIT, || {
        Ok(names(&folder, ".snap")?.pop())
    })?;
    write(&server, "before")?;
    until("the write to appear in the backed-up log", LIMIT, || {
        is_logged(&folder, "before")
    })?;

    server.crash_and_restart()?;
    let after = write(&server, "after")?;
    until(
        "the write after the crash to appear in the backed-up log",
        LIMIT,
        || is_logged(&folder, "after"),
    )?;
    assert_eq!(names(&folder, ".snap")?.len(), 1);

    let archive = folder.join(archive).to_string_lossy().into_owned();
    assert!(run(&mut snapshot(&server, &["restore", &archive])?)?.is_ok());
    until("a new snapshot to be saved after the restore", LIMIT, || {
        Ok(names(&folder, ".snap")?.get(1).cloned())
    })?;
    write(&server, "anew")?;
    until("the write to appear in the backed-up log", LIMIT, || {
        is_logged(&folder, "anew")
    })?;
    agent.stop()?;
    let restored = run(&mut snapshot(
        &server,
        &["restore", "-at", &after.to_string(), &place],
    )?)?;
    assert!(restored.is_ok(), "{restored:?}");
    assert_eq!(value(&server)?, "after");
    Ok(())
}

#[test]
fn a_store_keeps_the_log_too() -> Result<()> {
    let (server, store) = (Server::start()?, Store::start()?);
    let mut command = snapshot(&server, &["agent", "-log", "-aws-s3-bucket=backups"])?;
    command.envs(store.env());
    let agent = Agent::start(command)?;
    until("the first snapshot to be saved", LIMIT, || Ok(store.keys().pop()))?;
    let blue = write(&server, "blue")?;
    write(&server, "red")?;
    until("a log file to be uploaded", LIMIT, || {
        Ok(store.keys().into_iter().find(|key| key.contains(".log")))
    })?;
    write(&server, "green")?;
    agent.stop()?;

    let at = blue.to_string();
    let restored =
        run(snapshot(&server, &["restore", "-at", &at, "s3://backups/lictor-snapshot"])?.envs(store.env()))?;

    assert!(restored.is_ok(), "{restored:?}");
    assert_eq!(value(&server)?, "blue");
    Ok(())
}

#[test]
fn an_agent_whose_first_archive_fails_ends_at_once() -> Result<()> {
    let server = Server::start()?;
    let folder = format!("-local-path={}", server.temp_dir().join("missing").display());

    let ran = snapshot(&server, &["agent", "-interval=2s", &folder])?.output()?;

    let said = String::from_utf8(ran.stderr)?;
    assert_eq!((ran.status.code(), said.lines().count()), (Some(1), 1), "{said}");
    Ok(())
}

#[test]
fn a_full_backup_folder_is_told_in_one_line_and_keeps_what_it_has() -> Result<()> {
    let Some(disk) = SmallDisk::mount(1 << 20)? else {
        return crate::skip("mounting a tmpfs requires root");
    };
    let (server, folder) = (Server::start()?, disk.path("backups"));
    fs::create_dir(&folder)?;
    let place = folder.display().to_string();
    let mut save = snapshot(
        &server,
        &["agent", "-interval=0", "-retain=1", "-local-path", &place],
    )?;
    run(&mut save)?.map_err(anyhow::Error::msg)?;
    write(&server, "blue")?;
    fill(&disk.path("ballast"), 0)?;
    let before = files(&folder)?;

    let said = run(&mut save)?.expect_err("saving to a full disk should fail");

    assert!(said.contains(&place) && said.contains("no space left"), "{said}");
    assert_eq!(said.lines().count(), 1, "{said}");
    assert_eq!(files(&folder)?, before);
    Ok(())
}

#[test]
fn an_archive_of_a_clock_that_was_ahead_does_not_push_out_the_new_one() -> Result<()> {
    let (server, folder) = (Server::start()?, tempfile::tempdir()?);
    std::fs::write(folder.path().join(format!("lictor-{}.snap", u64::MAX)), "")?;
    let path = format!("-local-path={}", folder.path().display());

    snapshot(&server, &["agent", "-interval=0", "-retain=1", &path])?.output()?;

    assert_eq!(names(folder.path(), ".snap")?.len(), 2);
    Ok(())
}
