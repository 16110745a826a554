//! Starts and signals the child processes of `lock` and `watch`, formats their exit status, and handles
//! shutdown signals.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind, signal};

use crate::client::os_error;

/// Time that a child process has to exit after it is signalled, before it is killed.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Builds a command from `argv`. With `shell`, the arguments are joined and passed to the user's shell.
/// Otherwise the first one is the program.
pub(crate) fn command(argv: &[String], shell: bool, env: &dyn Fn(&str) -> Option<OsString>) -> Command {
    if shell {
        let program = env("SHELL").filter(|shell| !shell.is_empty());
        let mut command = Command::new(program.unwrap_or_else(|| OsString::from("/bin/sh")));
        command.arg("-c").arg(argv.join(" "));
        return command;
    }
    let mut argv = argv.iter();
    let mut command = Command::new(argv.next().map_or("", String::as_str));
    command.args(argv);
    command
}

/// Formats a failure to start a program as Go's `os/exec` does.
pub(crate) fn start_error(program: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound && !program.contains('/') {
        format!("exec: {program:?}: executable file not found in $PATH")
    } else {
        format!("fork/exec {program}: {}", os_error(error))
    }
}

/// Formats an unsuccessful exit status as Go's `os/exec` does. Returns `None` for success.
pub(crate) fn exit_error(status: ExitStatus) -> Option<String> {
    if let Some(number) = status.signal() {
        let name = match number {
            1 => "hangup",
            2 => "interrupt",
            3 => "quit",
            6 => "aborted",
            9 => "killed",
            11 => "segmentation fault",
            13 => "broken pipe",
            15 => "terminated",
            _ => return Some(format!("signal: signal {number}")),
        };
        return Some(format!("signal: {name}"));
    }
    match status.code() {
        Some(0) => None,
        code => Some(format!("exit status {}", code.unwrap_or(-1))),
    }
}

/// Sends a signal to a child process that has not been reaped yet.
pub(crate) fn send_signal(child: &Child, signal: Signal) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // Ignore errors: the child may have just exited.
        let _ = kill_process(pid, signal);
    }
}

/// Listens for SIGINT, SIGTERM and SIGHUP. Once this is created, those signals no longer terminate the
/// process.
#[derive(Debug)]
pub(crate) struct ShutdownSignals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: unix::Signal,
}

impl ShutdownSignals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    ///
    /// Returns an error if the operating system fails to register a handler.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_messages_match_go() {
        let describe = |raw| exit_error(ExitStatus::from_raw(raw));

        assert_eq!(describe(0), None);
        assert_eq!(describe(3 << 8).as_deref(), Some("exit status 3"));
        assert_eq!(describe(9).as_deref(), Some("signal: killed"));
        assert_eq!(describe(15).as_deref(), Some("signal: terminated"));
    }

    #[test]
    fn missing_program_error_names_the_program() {
        let missing = io::Error::from(io::ErrorKind::NotFound);

        let message = start_error("nope", &missing);
        assert_eq!(message, "exec: \"nope\": executable file not found in $PATH");
    }
}
