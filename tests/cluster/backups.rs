//! Continuous backups under faults: a restore has what it promises, the log resumes, and histories stay apart.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, RunningCommand, Server, ServerOptions, format_time, wait_until};
use rustix::process::Signal;

use crate::{TIMEOUT, with_cluster};

/// Starts a snapshot agent, and waits until it has saved a snapshot.
fn start_agent(address: SocketAddr, dir: &Path, flags: &[&str]) -> Result<RunningCommand> {
    let cli = Cli {
        path: lictor_tests::binary()?,
        address: address.to_string(),
    };
    let (before, path) = (snapshots(dir)?, format!("-local-path={}", dir.display()));
    let agent = cli.start(&[&["snapshot", "agent", "-log", &path], flags].concat())?;
    await_snapshot_after(dir, &before)?;
    Ok(agent)
}

fn stop(agent: RunningCommand) -> Result<String> {
    agent.signal(Signal::TERM)?;
    let (code, output, errors) = agent.wait()?;
    ensure!(code == Some(0), "{errors}");
    Ok(output)
}

/// Returns the paths of the snapshots, oldest first.
fn snapshots(dir: &Path) -> Result<Vec<String>> {
    let mut paths: Vec<_> = fs::read_dir(dir)?.flatten().map(|file| file.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|kind| kind == "snap"));
    paths.sort();
    Ok(paths.iter().map(|path| path.display().to_string()).collect())
}

fn await_snapshot_after(dir: &Path, before: &[String]) -> Result<String> {
    wait_until("a new snapshot", TIMEOUT, || {
        Ok(snapshots(dir)?.pop().filter(|last| !before.contains(last)))
    })
}

/// Sets the key `color`, and returns its index.
fn write(server: &Server, value: &str) -> Result<u64> {
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(server.put("/v1/kv/color", value)?.is_true().then_some(()))
    })?;
    server.get("/v1/kv/color")?.index()
}

fn await_logged(dir: &Path, value: &str) -> Result<()> {
    wait_until(&format!("{value} to be in a backup log"), TIMEOUT, || {
        let logs = fs::read_dir(dir)?.flatten().map(|file| file.path());
        let mut logs = logs
            .filter(|path| path.extension().is_some_and(|kind| kind == "log"))
            .flat_map(fs::read);
        Ok(logs
            .any(|log| log.windows(value.len()).any(|part| part == value.as_bytes()))
            .then_some(()))
    })
}

/// Restores into a new server. Returns its `color`, or the command's error.
fn restore(at: &impl ToString, location: impl AsRef<Path>) -> Result<Result<String, String>> {
    let server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;
    let location = location.as_ref().display().to_string();
    let output = Cli::lictor(&server)?.run(&["snapshot", "restore", "-at", &at.to_string(), &location])?;
    if !output.status.success() {
        return Ok(Err(String::from_utf8(output.stderr)?));
    }
    Ok(Ok(server.get("/v1/kv/color?raw")?.text()))
}

fn ensure_restores(at: u64, location: impl AsRef<Path>, expected: &str) -> Result<()> {
    let restored = restore(&at, location)?;
    ensure!(restored.as_deref() == Ok(expected), "-at={at}: {restored:?}");
    Ok(())
}

/// A TCP proxy that can hold back the requests for snapshots, as if their downloads were slow.
struct Proxy {
    address: SocketAddr,
    is_holding: AtomicBool,
    held: AtomicUsize,
}

impl Proxy {
    fn start(upstream: SocketAddr) -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy = Arc::new(Self {
            address: listener.local_addr()?,
            is_holding: false.into(),
            held: 0.into(),
        });
        let shared = Arc::clone(&proxy);
        thread::spawn(move || -> Result<()> {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(upstream) else {
                    continue;
                };
                for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
                    let proxy = Arc::clone(&shared);
                    thread::spawn(move || proxy.copy(from, to));
                }
            }
            Ok(())
        });
        Ok(proxy)
    }

    fn copy(&self, mut from: TcpStream, mut to: TcpStream) -> Result<()> {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if buffer[..len].starts_with(b"GET /v1/snapshot ") && self.is_holding.load(Ordering::Relaxed) {
                self.held.fetch_add(1, Ordering::Relaxed);
                wait_until("the release", TIMEOUT, || {
                    Ok((!self.is_holding.load(Ordering::Relaxed)).then_some(()))
                })?;
            }
            to.write_all(&buffer[..len])?;
        }
        Ok(to.shutdown(Shutdown::Both)?)
    }
}

#[test]
fn restore_to_a_time_at_which_the_agents_server_was_paused_names_the_interval() -> Result<()> {
    with_cluster(3, |cluster| {
        let (dir, leader) = (tempfile::tempdir()?, cluster.await_leader(&cluster.all())?);
        let (server, paused) = (cluster.server(leader), cluster.server(cluster.others(leader)[0]));
        let _agent = start_agent(paused.http_addr(), dir.path(), &[])?;
        write(server, "before the pause")?;
        await_logged(dir.path(), "before the pause")?;

        paused.pause()?;
        let index = write(server, "during the pause")?;
        let at = format_time(SystemTime::now() + Duration::from_secs(2))?;
        // The length of the pause is the input of this test.
        thread::sleep(Duration::from_secs(3));
        paused.signal(Signal::CONT)?;
        await_logged(dir.path(), "during the pause")?;

        let restored = restore(&at, &dir)?;
        let names_interval = |error: &String| {
            error.contains("is uncertain") && error.contains(&format!("and index {index} at 20"))
        };
        ensure!(restored.as_ref().is_err_and(names_interval), "{restored:?}");
        ensure_restores(index, &dir, "during the pause")
    })
}

#[test]
fn log_resumes_if_the_server_crashes_during_a_download() -> Result<()> {
    with_cluster(1, |cluster| {
        let (dir, server) = (tempfile::tempdir()?, cluster.server_mut(0));
        let proxy = Proxy::start(server.http_addr())?;
        let _agent = start_agent(proxy.address, dir.path(), &[])?;
        let first = snapshots(dir.path())?;
        // A restore ends the log, and makes the agent download a new snapshot.
        proxy.is_holding.store(true, Ordering::Relaxed);
        Cli::lictor(server)?.output(&["snapshot", "restore", &first[0]])?;
        wait_until("the download", TIMEOUT, || {
            Ok((proxy.held.load(Ordering::Relaxed) > 0).then_some(()))
        })?;

        server.crash_and_restart()?;
        proxy.is_holding.store(false, Ordering::Relaxed);

        await_snapshot_after(dir.path(), &first)?;
        let index = write(server, "after the crash")?;
        await_logged(dir.path(), "after the crash")?;
        ensure_restores(index, &dir, "after the crash")?;
        let logs = fs::read_dir(&dir)?.count() - 2;
        ensure!(logs == 2, "{logs} logs belong to two snapshots");
        Ok(())
    })
}

#[test]
fn log_has_no_gap_if_the_agent_loses_its_lock_while_its_server_is_down() -> Result<()> {
    with_cluster(3, |cluster| {
        let (dir, leader) = (tempfile::tempdir()?, cluster.await_leader(&cluster.all())?);
        let crashed = cluster.others(leader)[0];
        let agent = start_agent(cluster.server(crashed).http_addr(), dir.path(), &[])?;
        let first = snapshots(dir.path())?;
        let age = |number| cluster.server(number).metric("lictor_backup_log_age_seconds");
        wait_until("the leader to export the age", TIMEOUT, || age(leader).map(Some))?;

        cluster.server_mut(crashed).kill()?;
        let index = write(cluster.server(leader), "during the outage")?;
        // The agent gives up its lock after 15 s without a renewal. Its last report may be 10 s older.
        cluster
            .server(leader)
            .await_gauge("lictor_backup_log_age_seconds", |age| age > 28)?;
        write(cluster.server(leader), "later in the outage")?;
        cluster.server_mut(crashed).relaunch()?;

        wait_until("the agent to save a snapshot", 2 * TIMEOUT, || {
            Ok((snapshots(dir.path())? != first).then_some(()))
        })?;
        cluster
            .server(leader)
            .await_gauge("lictor_backup_log_age_seconds", |age| age < 10)?;
        ensure!(stop(agent)?.contains("Lost the snapshot agent lock"));
        ensure_restores(index, &dir, "during the outage")
    })
}

/// Writes `count` values, and returns their indexes.
fn write_values(server: &Server, dir: &Path, name: &str, count: usize) -> Result<Vec<u64>> {
    let indexes = (0..count)
        .map(|number| write(server, &format!("{name} {number}")))
        .collect();
    await_logged(dir, &format!("{name} {}", count - 1))?;
    indexes
}

/// Checks that the restore to `index` fails, and that the choices in the error restore the `expected` values.
fn ensure_ambiguous(index: u64, dir: &Path, expected: [String; 2]) -> Result<()> {
    let error = restore(&index, dir)?
        .err()
        .context("the restore chose a history")?;
    let choices: Vec<_> = error
        .lines()
        .map(str::trim)
        .filter(|line| Path::new(line).is_file())
        .collect();
    ensure!(error.contains("is ambiguous") && choices.len() == 2, "{error}");
    choices
        .iter()
        .zip(expected)
        .try_for_each(|(choice, value)| ensure_restores(index, choice, &value))
}

#[test]
fn backups_of_a_lost_cluster_stay_apart_from_those_of_its_successor() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("this test is specific to Lictor servers");
    }
    let (dir, lost, successor) = (tempfile::tempdir()?, Server::start()?, Server::start()?);
    let agent = start_agent(lost.http_addr(), dir.path(), &[])?;
    let old = write_values(&lost, dir.path(), "old", 60)?;
    stop(agent)?;

    let agent = start_agent(successor.http_addr(), dir.path(), &["-retain=1"])?;
    let new = write_values(&successor, dir.path(), "new", 20)?;
    stop(agent)?;

    ensure_restores(old[59], &dir, "old 59")?;
    let number = old
        .iter()
        .position(|index| *index == new[10])
        .context("the indexes do not overlap")?;
    ensure_ambiguous(
        new[10],
        dir.path(),
        [format!("old {number}"), "new 10".to_owned()],
    )?;
    let error = restore(&1000, &dir)?.err().unwrap_or_default();
    ensure!(error.matches("for cluster ").count() == 2, "{error}");
    Ok(())
}

#[test]
fn indexes_that_a_clone_of_the_data_directory_uses_again_are_ambiguous() -> Result<()> {
    with_cluster(1, |cluster| {
        let (dir, server) = (tempfile::tempdir()?, cluster.server_mut(0));
        let clone = server.temp_dir().join("clone");
        server.kill()?;
        ensure!(
            std::process::Command::new("cp")
                .arg("-a")
                .arg(server.data_dir())
                .arg(&clone)
                .status()?
                .success()
        );
        let mut indexes = Vec::new();
        for name in ["old", "new"] {
            server.relaunch()?;
            server.await_ready()?;
            let agent = start_agent(server.http_addr(), dir.path(), &[])?;
            indexes.push(write_values(server, dir.path(), name, 20)?);
            // The histories then have equal entries at equal indexes.
            for _ in 0..20 {
                ensure!(server.put("/v1/kv/other", "equal")?.is_true());
            }
            write_values(server, dir.path(), &format!("last {name}"), 1)?;
            stop(agent)?;
            server.kill()?;
            if clone.exists() {
                fs::remove_dir_all(server.data_dir())?;
                fs::rename(&clone, server.data_dir())?;
            }
        }

        ensure_ambiguous(
            indexes[1][19] + 10,
            dir.path(),
            ["old 19", "new 19"].map(str::to_owned),
        )
    })
}

#[test]
fn retention_keeps_the_backups_from_before_a_recovery() -> Result<()> {
    with_cluster(1, |cluster| {
        let (dir, server) = (tempfile::tempdir()?, cluster.server_mut(0));
        let (cli, path) = (Cli::lictor(server)?, dir.path().display().to_string());
        let save = || {
            cli.output(&[
                "snapshot",
                "agent",
                "-interval=0",
                "-retain=1",
                "-local-path",
                &path,
            ])
        };
        save()?;
        let before = snapshots(dir.path())?;
        server.kill()?;
        cli.output(&["recover", &server.data_dir().display().to_string()])?;
        server.relaunch()?;
        server.await_ready()?;

        save()?;
        save()?;

        let after = snapshots(dir.path())?;
        ensure!(after.len() == 2 && after[0] == before[0], "{after:?}");
        Ok(())
    })
}

#[test]
fn agent_starts_a_new_backup_if_its_directory_is_deleted() -> Result<()> {
    with_cluster(1, |cluster| {
        let (dir, server) = (tempfile::tempdir()?, cluster.server(0));
        let _agent = start_agent(server.http_addr(), dir.path(), &[])?;

        fs::remove_dir_all(&dir)?;

        await_snapshot_after(dir.path(), &[])?;
        let index = write(server, "after the deletion")?;
        await_logged(dir.path(), "after the deletion")?;
        ensure_restores(index, &dir, "after the deletion")
    })
}

#[test]
fn local_log_is_restored_across_its_segments() -> Result<()> {
    with_cluster(1, |cluster| {
        let (dir, server) = (tempfile::tempdir()?, cluster.server(0));
        let agent = start_agent(server.http_addr(), dir.path(), &[])?;
        let first = write(server, "first segment")?;
        for number in 0..40 {
            ensure!(server.put("/v1/kv/large", vec![number; 500_000])?.is_true());
        }
        let last = write(server, "last segment")?;
        await_logged(dir.path(), "last segment")?;
        stop(agent)?;

        ensure!(fs::read_dir(&dir)?.count() > 2, "the log has one segment");
        ensure_restores(first, &dir, "first segment")?;
        ensure_restores(last, &dir, "last segment")?;
        let segment = snapshots(dir.path())?[0].replace(".snap", ".1.log");
        fs::File::options().write(true).open(segment)?.set_len(1 << 20)?;
        let error = restore(&last, &dir)?.err().unwrap_or_default();
        ensure!(
            error.contains("is corrupt or lacks a segment after index "),
            "{error}"
        );
        ensure_restores(first, &dir, "first segment")
    })
}
