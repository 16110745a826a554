//! Runs client commands against a server, with pipes.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::server::{Server, binary, consul_binary};

/// A CLI executable, and the address of the server that it connects to.
#[derive(Debug, Clone)]
pub struct Cli {
    /// The path of the executable.
    pub path: PathBuf,
    /// The value of `CONSUL_HTTP_ADDR`.
    pub address: String,
}

impl Cli {
    /// Returns the CLI of the binary under test.
    pub fn lictor(server: &Server) -> Result<Self> {
        Ok(Self {
            path: binary()?,
            address: server.http_addr().to_string(),
        })
    }

    /// Returns Consul's CLI, if a Consul binary is available.
    pub fn consul(server: &Server) -> Result<Option<Self>> {
        let address = server.http_addr().to_string();
        Ok(consul_binary()?.map(|path| Self { path, address }))
    }

    /// Returns a command with these arguments that connects to the server.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        command
            .args(args)
            .env("CONSUL_HTTP_ADDR", &self.address)
            .env("SHELL", "/bin/sh");
        command
    }

    /// Runs a command without input, and returns its output.
    pub fn run(&self, args: &[&str]) -> Result<Output> {
        Ok(self.command(args).stdin(Stdio::null()).output()?)
    }

    /// Runs a command with `input` on stdin, and returns its output.
    pub fn run_with_stdin(&self, args: &[&str], input: &str) -> Result<Output> {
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
    ///
    /// # Errors
    ///
    /// Returns an error if the command fails. The error contains its stderr.
    pub fn output(&self, args: &[&str]) -> Result<String> {
        let output = self.run(args)?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{args:?}: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a command that must fail, and returns its exit code and stderr.
    ///
    /// # Errors
    ///
    /// Returns an error if the command succeeds, or a signal ends it.
    pub fn failure(&self, args: &[&str]) -> Result<(i32, String)> {
        let output = self.run(args)?;
        ensure!(!output.status.success(), "{args:?} should have failed");
        let code = output
            .status
            .code()
            .context("the command was terminated by a signal")?;
        Ok((code, String::from_utf8(output.stderr)?))
    }

    /// Starts a command in the background.
    pub fn start(&self, args: &[&str]) -> Result<RunningCommand> {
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
#[derive(Debug)]
pub struct RunningCommand(Option<Child>);

impl RunningCommand {
    /// Sends a signal to the command.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.0.as_ref().context("the command has already been reaped")?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Returns whether the command has written to standard output.
    pub fn has_printed(&self) -> Result<bool> {
        let stdout = self.0.as_ref().and_then(|child| child.stdout.as_ref());
        Ok(rustix::io::ioctl_fionread(stdout.context("the command has already been reaped")?)? > 0)
    }

    /// Waits for the command to exit. Returns its exit code, stdout and stderr.
    pub fn wait(mut self) -> Result<(Option<i32>, String, String)> {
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

impl From<Child> for RunningCommand {
    fn from(child: Child) -> Self {
        Self(Some(child))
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

/// Formats a time for `snapshot restore -at`.
pub fn format_time(time: std::time::SystemTime) -> Result<String> {
    Ok(time::OffsetDateTime::from(time).format(&time::format_description::well_known::Rfc3339)?)
}
