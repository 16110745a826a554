//! `agent -dev` as a test fixture: free ports, the ports file, and the log on standard output.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Client, binary, free_port, is_consul, skip, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Map, Value};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// An agent that runs in a directory of its own, with its ports file and its two outputs.
struct Agent {
    child: Child,
    dir: TempDir,
}

impl Agent {
    fn start(args: &[&str]) -> Result<Self> {
        Self::start_in(tempfile::tempdir()?, args)
    }

    fn start_in(dir: TempDir, args: &[&str]) -> Result<Self> {
        let child = Command::new(binary()?)
            .args(["agent", "-ports-file=ports.json"])
            .args(args)
            .current_dir(&dir)
            .env("TMPDIR", dir.path())
            .stdout(File::create(dir.path().join("stdout"))?)
            .stderr(File::create(dir.path().join("stderr"))?)
            .spawn()?;
        Ok(Self { child, dir })
    }

    fn ports_file(&self) -> PathBuf {
        self.dir.path().join("ports.json")
    }

    fn output(&self, name: &str) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join(name))?)
    }

    /// Polls without a pause, to use the server as early as a fixture could.
    fn await_ports(&mut self) -> Result<Map<String, Value>> {
        let started = std::time::Instant::now();
        while !self.ports_file().exists() {
            ensure!(self.child.try_wait()?.is_none(), "{}", self.output("stderr")?);
            ensure!(started.elapsed() < TIMEOUT, "no ports file");
            std::thread::yield_now();
        }
        Ok(serde_json::from_slice(&fs::read(self.ports_file())?)?)
    }

    fn await_output(&self, name: &str, text: &str) -> Result<String> {
        wait_until(text, TIMEOUT, || {
            Ok(Some(self.output(name)?).filter(|output| output.contains(text)))
        })
    }

    fn await_exit(&mut self) -> Result<ExitStatus> {
        wait_until("the agent to exit", TIMEOUT, || Ok(self.child.try_wait()?))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn port(ports: &Map<String, Value>, key: &str) -> Result<u16> {
    Ok(ports
        .get(key)
        .and_then(Value::as_u64)
        .context("no such port")?
        .try_into()?)
}

fn client(ports: &Map<String, Value>) -> Result<Client> {
    Ok(Client::new((Ipv4Addr::LOCALHOST, port(ports, "http")?).into()))
}

#[test]
fn concurrent_servers_get_their_own_ports_and_accept_sessions_at_once() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let mut agents = (0..8)
        .map(|_| Agent::start(&["-dev"]))
        .collect::<Result<Vec<_>>>()?;

    let mut used = BTreeSet::new();
    for agent in &mut agents {
        let ports = agent.await_ports()?;
        assert_eq!(client(&ports)?.put("/v1/session/create", "")?.status, 200);
        assert!(client(&ports)?.put("/v1/kv/k?cas=0", "")?.is_true());
        for key in ["dns", "http", "serf_lan", "serf_wan", "server"] {
            assert!(used.insert(port(&ports, key)?), "{key} is shared");
            TcpStream::connect((Ipv4Addr::LOCALHOST, port(&ports, key)?))?;
        }
    }
    Ok(())
}

#[test]
fn configured_ports_are_kept_through_a_reload_and_the_file_is_removed_at_exit() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let http = free_port()?;
    let mut agent = Agent::start(&["-dev", "-dns-port=-1", &format!("-hcl=ports {{ http = {http} }}")])?;

    let ports = agent.await_ports()?;
    let reload = client(&ports)?.put("/v1/agent/reload", "")?;
    kill_process(Pid::from_child(&agent.child), Signal::TERM)?;

    assert_eq!((port(&ports, "http")?, ports.get("dns")), (http, None));
    assert_ne!(port(&ports, "server")?, 8300);
    assert_eq!(
        (reload.status, reload.header("X-Lictor-Needs-Restart")),
        (200, None)
    );
    assert!(agent.await_exit()?.success());
    assert!(!agent.ports_file().exists());
    Ok(())
}

#[test]
fn management_token_works_once_the_file_exists() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let mut agent = Agent::start(&["-dev", acl])?;

    let written = client(&agent.await_ports()?)?.put("/v1/kv/k?token=root", "")?;

    assert!(written.is_true(), "{}", written.text());
    Ok(())
}

#[test]
fn file_of_a_killed_server_is_removed_even_if_the_start_fails() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let (dir, taken) = (tempfile::tempdir()?, std::net::TcpListener::bind("127.0.0.1:0")?);
    fs::write(dir.path().join("ports.json"), r#"{"server":1}"#)?;

    let mut agent = Agent::start_in(
        dir,
        &["-dev", &format!("-http-port={}", taken.local_addr()?.port())],
    )?;

    assert_eq!(agent.await_exit()?.code(), Some(1));
    assert!(!agent.ports_file().exists());
    Ok(())
}

#[test]
fn ports_file_is_refused_without_dev_mode_and_never_replaces_a_link() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let dir = tempfile::tempdir()?;
    std::os::unix::fs::symlink("stdout", dir.path().join("ports.json"))?;
    let mut linked = Agent::start_in(dir, &["-dev"])?;
    let mut persistent = Agent::start(&["-server", "-bootstrap", "-data-dir=data", "-bind=127.0.0.1"])?;

    for (agent, error) in [
        (&mut linked, "is not a regular file"),
        (&mut persistent, "requires -dev"),
    ] {
        assert_eq!(agent.await_exit()?.code(), Some(1));
        agent.await_output("stderr", error)?;
    }
    assert!(linked.ports_file().is_symlink());
    Ok(())
}

#[test]
fn file_with_other_contents_is_kept() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let (dir, config) = (tempfile::tempdir()?, r#"{"server": true}"#);
    fs::write(dir.path().join("ports.json"), config)?;

    let mut agent = Agent::start_in(dir, &["-dev"])?;

    assert_eq!(agent.await_exit()?.code(), Some(1));
    assert_eq!(fs::read_to_string(agent.ports_file())?, config);
    Ok(())
}

#[test]
fn log_goes_to_stdout_unless_audit_records_do() -> Result<()> {
    if is_consul()? {
        return skip("Consul has no ports file");
    }
    let audit = r#"-hcl=audit { enabled = true sink "out" { type = "stdout" } }"#;
    let (plain, json) = (Agent::start(&["-dev"])?, Agent::start(&["-dev", "-log-json"])?);
    let mut audited = Agent::start(&["-dev", audit])?;
    client(&audited.await_ports()?)?.put("/v1/kv/audited", "")?;

    plain.await_output("stdout", "[INFO]  agent: Consul agent running!\n")?;
    audited.await_output("stderr", "Consul agent running!")?;
    let lines =
        json.await_output("stdout", "Consul agent running!")? + &audited.await_output("stdout", "audited")?;

    assert_eq!(plain.output("stderr")?, "");
    for line in lines.lines() {
        serde_json::from_str::<Value>(line).with_context(|| line.to_owned())?;
    }
    Ok(())
}
