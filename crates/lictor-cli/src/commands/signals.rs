//! Receives the shutdown signals of the long-running commands that start no child process.

use std::io;

use tokio::signal::unix::{self, SignalKind, signal};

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
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. This method is cancel safe.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}
