//! Receives shutdown signals, and sends signals to the child processes of `lock` and `watch`.

use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind, signal};

/// Time that a child process has to exit after it is signalled, before it is killed.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(5);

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
