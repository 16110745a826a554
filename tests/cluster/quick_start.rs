//! Runs the three-server commands of `docs/getting-started/quick-start.md` verbatim.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use lictor_tests::{binary, skip, wait_until};
use tempfile::TempDir;

use crate::TIMEOUT;

/// A network namespace, in which the ports used by the manuals are free. Deleted on drop.
struct Network(String);

impl Network {
    /// Creates the namespace. Returns `None` if network namespaces are not permitted.
    fn new() -> Option<Self> {
        // Counter that gives each network namespace a unique name, because tests in one process run
        // concurrently.
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let network = Self(format!("ltdocs{:x}-{number}", std::process::id()));
        let added = ip(&["netns", "add", &network.0]) && ip(&["-n", &network.0, "link", "set", "lo", "up"]);
        added.then_some(network)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        ip(&["netns", "del", &self.0]);
    }
}

fn ip(arguments: &[&str]) -> bool {
    let output = Command::new("ip").args(arguments).output();
    output.is_ok_and(|output| output.status.success())
}

/// A shell in its own network namespace, in which `lictor` is the binary under test.
pub(crate) struct Shell {
    network: Network,
    pub(crate) dir: TempDir,
}

impl Shell {
    /// Creates the shell. Returns `None` if network namespaces are not permitted.
    pub(crate) fn open() -> Result<Option<Self>> {
        let Some(network) = Network::new() else {
            return Ok(None);
        };
        let dir = tempfile::tempdir()?;
        symlink(binary()?, dir.path().join("lictor"))?;
        Ok(Some(Self { network, dir }))
    }

    pub(crate) fn command(&self, line: &str) -> Result<Command> {
        let path = std::env::var("PATH")?;
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.network.0, "sh", "-c"])
            .arg(format!("exec {line}"))
            .env("PATH", format!("{}:{path}", self.dir.path().display()))
            .stdin(Stdio::null());
        Ok(command)
    }

    fn run(&self, line: &str) -> Result<Output> {
        Ok(self.command(line)?.output()?)
    }

    fn log(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("log-{number}"))
    }
}

/// Returns the quick start's three `lictor agent` commands, with the data directories under `dir` instead of
/// `/tmp`.
fn documented_commands(dir: &Path) -> Result<Vec<String>> {
    let page = fs::read_to_string(lictor_tests::repository_path(
        "docs/getting-started/quick-start.md",
    ))?;
    let lines = page
        .lines()
        .filter(|line| line.starts_with("lictor agent") && line.contains("-bootstrap-expect=3"));
    let data_dir_flag = format!("-data-dir={}/", dir.display());
    let lines: Vec<_> = lines
        .map(|line| line.replace("-data-dir=/tmp/", &data_dir_flag))
        .collect();
    ensure!(
        lines.len() == 3,
        "expected 3 server commands in the quick start, found {}",
        lines.len()
    );
    Ok(lines)
}

/// A server started by a command of the quick start, killed on drop.
struct DocumentedServer {
    line: String,
    port: String,
    child: Child,
}

impl DocumentedServer {
    fn start(shell: &Shell, number: usize, line: &str) -> Result<Self> {
        let port = line
            .split_whitespace()
            .find_map(|word| word.strip_prefix("-http-port="))
            .context("the documented command has no -http-port flag")?;
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(shell.log(number))?;
        let child = shell
            .command(line)?
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self {
            line: line.to_owned(),
            port: port.to_owned(),
            child,
        })
    }

    fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    fn kv(&self, shell: &Shell, args: &str) -> Result<Option<String>> {
        let (verb, rest) = args
            .split_once(' ')
            .context("expected a kv subcommand followed by its arguments")?;
        let output = shell.run(&format!(
            "lictor kv {verb} -http-addr=127.0.0.1:{} {rest}",
            self.port
        ))?;
        let text = String::from_utf8(output.stdout)?;
        Ok(output.status.success().then(|| text.trim_end().to_owned()))
    }

    fn await_put(&self, shell: &Shell, key: &str) -> Result<()> {
        wait_until(
            &format!("a write of {key} to succeed on port {}", self.port),
            TIMEOUT,
            || Ok(self.kv(shell, &format!("put {key} {key}"))?.map(drop)),
        )
    }

    fn await_get(&self, shell: &Shell, key: &str, flags: &str) -> Result<()> {
        wait_until(
            &format!("a read of {key} to succeed on port {}", self.port),
            TIMEOUT,
            || {
                let value = self.kv(shell, &format!("get {flags} {key}"))?;
                Ok(value.filter(|value| value == key).map(drop))
            },
        )
    }
}

impl Drop for DocumentedServer {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn kill_each_server(shell: &Shell) -> Result<()> {
    let mut servers = documented_commands(shell.dir.path())?
        .iter()
        .enumerate()
        .map(|(number, line)| DocumentedServer::start(shell, number, line))
        .collect::<Result<Vec<_>>>()?;
    for (number, server) in servers.iter().enumerate() {
        server.await_put(shell, &format!("at-{number}"))?;
    }
    for victim in 0..servers.len() {
        let (before, after) = (format!("before-{victim}"), format!("after-{victim}"));
        servers[victim].await_put(shell, &before)?;
        servers[victim].kill()?;
        let survivors = servers.iter().enumerate().filter(|(number, _)| *number != victim);
        for (number, survivor) in survivors {
            survivor.await_get(shell, &before, "")?;
            survivor.await_put(shell, &format!("{after}-{number}"))?;
        }
        servers[victim] = DocumentedServer::start(shell, victim, &servers[victim].line.clone())?;
        // A stale read shows that the restarted server has the data locally.
        servers[victim].await_get(shell, &before, "-stale")?;
        for number in (0..servers.len()).filter(|number| *number != victim) {
            servers[victim].await_get(shell, &format!("{after}-{number}"), "-stale")?;
        }
    }
    Ok(())
}

#[test]
fn quick_start_cluster_survives_crash_of_any_server() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the quick start describes Lictor, not Consul");
    }
    let Some(shell) = Shell::open()? else {
        return skip("needs root to create network namespaces");
    };
    kill_each_server(&shell).inspect_err(|_| {
        for number in 0..3 {
            let log = fs::read_to_string(shell.log(number)).unwrap_or_default();
            // Print the server's log for diagnosis. Ignore write errors, because the test is already failing.
            let _ = writeln!(std::io::stderr(), "server {number}:\n{log}");
        }
    })
}
