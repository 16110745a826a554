//! Signals that must not end the agent, and logging to syslog.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use lictor_tests::{Server, ServerOptions, binary, skip, wait_until};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration file is a pipe, so the agent stays at the beginning of its startup until the test writes to it.
#[test]
fn signals_that_consul_survives_do_not_end_the_agent_even_during_startup() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("SIGHUP ends Consul during startup");
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("a.hcl");
    rustix::fs::mkfifoat(CWD, &file, Mode::RWXU)?;
    let mut server = Server::launch(ServerOptions {
        args: vec![format!("-config-file={}", file.display())],
        ..ServerOptions::default()
    })?;
    let pipe = wait_until("the agent to open its configuration", TIMEOUT, || {
        Ok(Some(rustix::fs::open(
            &file,
            OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?))
    })?;
    let send_all = |server: &Server| -> Result<()> {
        let script = "for name in HUP USR1 USR2 PIPE ALRM VTALRM PROF XCPU XFSZ IO PWR 35 64; do kill -$name $0 || exit; done";
        assert!(
            Command::new("sh")
                .args(["-c", script, &server.pid().to_string()])
                .status()?
                .success()
        );
        Ok(())
    };

    send_all(&server)?;
    fs::remove_file(&file)?;
    fs::write(&file, "service { name = \"reloaded\" }")?;
    fs::File::from(pipe).write_all(b"\n")?;
    server.await_ready()?;

    wait_until("the early SIGHUP to reload the configuration", TIMEOUT, || {
        Ok(server
            .get("/v1/agent/services")?
            .json()?
            .get("reloaded")
            .map(drop))
    })?;
    send_all(&server)?;
    server.signal(Signal::TERM)?;
    assert_eq!(server.await_exit()?.code(), Some(0));
    Ok(())
}

#[test]
#[ignore = "needs permission to create a mount namespace"]
fn log_is_sent_to_syslog_across_restarts_of_the_daemon() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not start without a syslog daemon");
    }
    if !Command::new("unshare")
        .args(["--mount", "true"])
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return skip("needs permission to create a mount namespace");
    }
    // The agent sees the temporary directory as `/dev`.
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    symlink(binary()?, path("consul"))?;
    let mount = format!(
        "mount --bind {} /dev && exec /dev/consul \"$@\"",
        dir.path().display()
    );
    // A child process writes the script, because a file that this process has open for writing cannot be executed.
    let script = format!("#!/bin/sh\nexec unshare --mount sh -c '{mount}' - \"$@\"\n");
    Command::new("sh")
        .args(["-c", r#"printf %s "$0" > "$1""#, &script])
        .arg(path("run"))
        .status()?;
    fs::set_permissions(path("run"), fs::Permissions::from_mode(0o755))?;
    let server = Server::start_with(ServerOptions {
        program: Some(path("run")),
        dev: true,
        hcl: "enable_syslog = true syslog_facility = \"local3\"".to_owned(),
        ..ServerOptions::default()
    })?;

    for _ in 0..2 {
        let daemon = UnixDatagram::bind(path("log"))?;
        daemon.set_read_timeout(Some(TIMEOUT))?;
        server.signal(Signal::HUP)?;

        let expected = format!(
            "<{}>consul[{}]: agent: configuration reloaded\n",
            19 * 8 + 5,
            server.pid()
        );
        wait_until("the reload to be logged", TIMEOUT, || {
            let mut message = [0; 8192];
            let length = daemon.recv(&mut message)?;
            Ok((message[..length] == *expected.as_bytes()).then_some(()))
        })?;
        fs::remove_file(path("log"))?;
    }
    Ok(())
}
