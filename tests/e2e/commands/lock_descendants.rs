//! `lictor lock` stops every process that its command started, so that none runs without the lock.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use lictor_tests::{Server, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{Cli, TIMEOUT, await_file};

/// A script that records its process ID and then sleeps, for a bounded time in case the test fails.
pub(super) struct Worker {
    dir: TempDir,
}

impl Worker {
    /// Writes the script. It runs `setup` first.
    pub(super) fn new(setup: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let script = format!(
            "cd {}; exec >/dev/null 2>&1; {setup}\necho $$ >pid; for i in $(seq 600); do sleep 0.1; done",
            dir.path().display()
        );
        fs::write(dir.path().join("worker"), script)?;
        Ok(Self { dir })
    }

    pub(super) fn command(&self) -> String {
        format!("sh {}/worker", self.dir.path().display())
    }

    /// Returns a shell command that waits until the worker has started.
    fn await_start_command(&self) -> String {
        format!(
            "until [ -s {}/pid ]; do sleep 0.1; done",
            self.dir.path().display()
        )
    }

    pub(super) fn await_pid(&self) -> Result<i32> {
        let file = self.dir.path().join("pid");
        await_file(&file, "\n")?;
        Ok(fs::read_to_string(file)?.trim().parse()?)
    }
}

pub(super) fn is_running(pid: i32) -> bool {
    let stat = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

pub(super) fn holder(server: &Server) -> Result<Option<String>> {
    let response = server.get("/v1/kv/job/.lock")?;
    if response.status == 404 {
        return Ok(None);
    }
    Ok(response.entry()?["Session"].as_str().map(str::to_owned))
}

#[test]
fn losing_the_lock_terminates_all_descendants() -> Result<()> {
    let server = Server::start()?;
    let workers = [Worker::new("")?, Worker::new("")?, Worker::new("")?];
    let [orphan, own_group, foreground] = workers.each_ref().map(Worker::command);
    let script = format!("({orphan} &); timeout 60 {own_group} >/dev/null 2>&1 & {foreground}; true");
    let lock = Cli::lictor(&server)?.start(&["lock", "job", &script])?;
    let pids = workers
        .iter()
        .map(Worker::await_pid)
        .collect::<Result<Vec<_>>>()?;
    let session = holder(&server)?.context("no session holds the lock")?;

    server.put(&format!("/v1/session/destroy/{session}"), "")?;

    assert_eq!(lock.wait()?.0, Some(0));
    assert_eq!(pids.into_iter().filter(|pid| is_running(*pid)).count(), 0);
    Ok(())
}

#[test]
fn lock_is_held_until_a_descendant_that_ignores_the_signal_is_killed() -> Result<()> {
    let server = Server::start()?;
    let worker = Worker::new("trap '' TERM")?;
    let lock = Cli::lictor(&server)?.start(&["lock", "job", &format!("{}; true", worker.command())])?;
    let pid = worker.await_pid()?;

    lock.signal(Signal::TERM)?;

    wait_until("the lock to be released", TIMEOUT, || {
        Ok(holder(&server)?.is_none().then_some(()))
    })?;
    assert!(
        !is_running(pid),
        "the lock was released while the worker was running"
    );
    assert_eq!(lock.wait()?.0, Some(0));
    Ok(())
}

#[test]
fn background_process_ends_with_the_command_but_a_daemon_does_not() -> Result<()> {
    let server = Server::start()?;
    let (background, daemon) = (Worker::new("")?, Worker::new("")?);
    let script = format!(
        "{} & setsid {} & {}; {}; exit 3",
        background.command(),
        daemon.command(),
        background.await_start_command(),
        daemon.await_start_command()
    );

    let (code, errors) = Cli::lictor(&server)?.failure(&["lock", "-child-exit-code", "job", &script])?;

    let daemon = daemon.await_pid()?;
    assert!(is_running(daemon));
    kill_process(
        Pid::from_raw(daemon).context("the daemon has no process ID")?,
        Signal::KILL,
    )?;
    assert!(!is_running(background.await_pid()?));
    assert_eq!(
        (code, errors.as_str()),
        (2, "Error running handler: exit status 3\n")
    );
    Ok(())
}
