//! Script checks. The exit code determines the status, and the tail of stdout and stderr becomes the output.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use lictor_proto::go_compat;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use super::CheckResult;
use crate::service_definition::Health;
use crate::umask;

/// Runs a program with its arguments, and kills it after `timeout`.
pub(super) async fn run(args: &[String], timeout: Duration, max_bytes: usize) -> CheckResult {
    let (mut child, mut output) = match start(args) {
        Ok(started) => started,
        Err(reason) => return CheckResult::new(Health::Critical, reason),
    };
    // The guard kills the whole process group on timeout or cancellation.
    let group = ProcessGroupGuard::of(&child);
    let mut tail = OutputTail::new(max_bytes);
    let ran = async {
        tail.read(&mut output).await?;
        child.wait().await
    };
    match tokio::time::timeout(timeout, ran).await {
        Ok(Ok(status)) => {
            group.disarm();
            CheckResult::new(health(status), tail.text())
        }
        Ok(Err(error)) => CheckResult::new(Health::Critical, error.to_string()),
        Err(_) => {
            let nanos = i64::try_from(timeout.as_nanos()).unwrap_or(i64::MAX);
            let timeout_message = format!("Timed out ({}) running check", go_compat::format_duration(nanos));
            CheckResult::new(
                Health::Critical,
                match tail.text() {
                    text if text.is_empty() => timeout_message,
                    text => format!("{timeout_message}\n\n{text}"),
                },
            )
        }
    }
}

/// Spawns a program in its own process group, with stdout and stderr redirected to one pipe.
fn start(args: &[String]) -> Result<(Child, pipe::Receiver), String> {
    let Some((program, args)) = args.split_first() else {
        return Err("need an executable to run".to_owned());
    };
    let text = |error: io::Error| error.to_string();
    let (reader, writer) = io::pipe().map_err(text)?;
    let output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader)).map_err(text)?;
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(writer.try_clone().map_err(text)?)
        .stderr(writer)
        .process_group(0);
    let spawned = umask::with_mode(None, || command.spawn());
    let child = spawned.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound if !program.contains('/') => {
            format!("exec: {program:?}: executable file not found in $PATH")
        }
        io::ErrorKind::NotFound => format!("fork/exec {program}: no such file or directory"),
        io::ErrorKind::PermissionDenied => format!("fork/exec {program}: permission denied"),
        _ => format!("fork/exec {program}: {error}"),
    })?;
    Ok((child, output))
}

/// Maps an exit status to a check status: 0 is passing, 1 is warning, and anything else is critical.
fn health(status: ExitStatus) -> Health {
    match status.code() {
        Some(0) => Health::Passing,
        Some(1) => Health::Warning,
        _ => Health::Critical,
    }
}

/// Guard that kills the process group of a script run when dropped.
struct ProcessGroupGuard(Option<Pid>);

impl ProcessGroupGuard {
    fn of(child: &Child) -> Self {
        let id = child.id().and_then(|id| i32::try_from(id).ok());
        Self(id.and_then(Pid::from_raw))
    }

    /// Disarms the guard after the program has exited, so that its background processes keep running.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore the error: the process group may have exited already.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// A buffer that retains the last bytes of a program's output.
struct OutputTail {
    max_bytes: usize,
    bytes: Vec<u8>,
    total: usize,
}

impl OutputTail {
    fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            bytes: Vec::new(),
            total: 0,
        }
    }

    async fn read(&mut self, output: &mut pipe::Receiver) -> io::Result<()> {
        let mut chunk = [0; 4096];
        loop {
            let len = output.read(&mut chunk).await?;
            if len == 0 {
                return Ok(());
            }
            self.total = self.total.saturating_add(len);
            self.bytes.extend_from_slice(&chunk[..len]);
            let excess = self.bytes.len().saturating_sub(self.max_bytes);
            self.bytes.drain(..excess);
        }
    }

    fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        if self.total > self.bytes.len() {
            format!(
                "Captured {} of {} bytes\n...\n{text}",
                self.bytes.len(),
                self.total
            )
        } else {
            text.into_owned()
        }
    }
}
