//! CLI commands against a running server. Scenarios run with Lictor's CLI and, if available, with Consul's.
//! Both must produce the same output and exit codes.

mod consul_subcommands;
mod demo;
mod kv_history;
mod kv_rollback;
mod lock;
mod lock_descendants;
mod lock_signals;
mod mirror;
mod watch;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, binary, wait_until};
use rustix::process::{Pid, Signal, kill_process};

/// Timeout for a condition that takes a few round trips.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A CLI executable, and the address of the server that it connects to.
#[derive(Debug, Clone)]
struct Cli {
    path: PathBuf,
    address: String,
}

impl Cli {
    /// Returns the CLI of the binary under test.
    fn lictor(server: &Server) -> Result<Self> {
        Ok(Self {
            path: binary()?,
            address: server.http_addr().to_string(),
        })
    }

    /// Returns Consul's CLI, if a Consul binary is available.
    fn consul(server: &Server) -> Result<Option<Self>> {
        let address = server.http_addr().to_string();
        Ok(lictor_tests::consul_binary()?.map(|path| Self { path, address }))
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        command
            .args(args)
            .env("CONSUL_HTTP_ADDR", &self.address)
            .env("SHELL", "/bin/sh");
        command
    }

    fn run(&self, args: &[&str]) -> Result<Output> {
        Ok(self.command(args).stdin(Stdio::null()).output()?)
    }

    fn run_with_stdin(&self, args: &[&str], input: &str) -> Result<Output> {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .take()
            .context("the child process has no stdin pipe")?
            .write_all(input.as_bytes())?;
        Ok(child.wait_with_output()?)
    }

    /// Runs a command that must succeed, and returns its stdout.
    fn output(&self, args: &[&str]) -> Result<String> {
        let output = self.run(args)?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{args:?}: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a command that must fail, and returns its exit code and stderr.
    fn failure(&self, args: &[&str]) -> Result<(i32, String)> {
        let output = self.run(args)?;
        ensure!(!output.status.success(), "{args:?} should have failed");
        let code = output
            .status
            .code()
            .context("the command was terminated by a signal")?;
        Ok((code, String::from_utf8(output.stderr)?))
    }

    fn start(&self, args: &[&str]) -> Result<RunningCommand> {
        let child = self
            .command(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        Ok(RunningCommand(Some(child)))
    }
}

/// A command running in the background, killed on drop.
struct RunningCommand(Option<Child>);

impl RunningCommand {
    fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.0.as_ref().context("the command has already been reaped")?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Returns whether the command has written to standard output.
    fn has_printed(&self) -> Result<bool> {
        let stdout = self.0.as_ref().and_then(|child| child.stdout.as_ref());
        Ok(rustix::io::ioctl_fionread(stdout.context("the command has already been reaped")?)? > 0)
    }

    /// Waits for the command to exit. Returns its exit code, stdout and stderr.
    fn wait(mut self) -> Result<(Option<i32>, String, String)> {
        let output = self
            .0
            .take()
            .context("the command has already been reaped")?
            .wait_with_output()?;
        Ok((
            output.status.code(),
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        ))
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            // Ignore errors, because the process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs a scenario with Lictor's CLI and then with Consul's, each against a new server.
fn with_each_cli(scenario: impl Fn(&Server, &Cli) -> Result<()>) -> Result<()> {
    let server = Server::start()?;
    scenario(&server, &Cli::lictor(&server)?).context("failed with Lictor's CLI")?;
    let server = Server::start()?;
    match Cli::consul(&server)? {
        Some(consul) => scenario(&server, &consul).context("failed with Consul's CLI"),
        None => lictor_tests::skip_repetition_with_consul(),
    }
}

fn await_file(path: &Path, expected: &str) -> Result<()> {
    wait_until("the file to contain the expected text", TIMEOUT, || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        Ok(text.contains(expected).then_some(()))
    })
    .with_context(|| path.display().to_string())
}
