//! Reads blocked signals on a thread that calls `sigwait`, for systems without `signalfd`.
//!
//! `sigwait` does not report the sender, so after Ctrl-C the job receives SIGINT from the terminal and from this process.

use std::{io, thread};

use nix::sys::signal::{SigSet, Signal};
use tokio::sync::{Mutex, mpsc};

#[derive(Debug)]
pub(super) struct SignalSource(Mutex<mpsc::Receiver<Signal>>);

impl SignalSource {
    /// Receives `signals`, which every thread must have blocked.
    pub(super) fn new(signals: SigSet) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(1);
        let forward = move || {
            while signals
                .wait()
                .is_ok_and(|signal| sender.blocking_send(signal).is_ok())
            {}
        };
        thread::Builder::new().name("signals".to_owned()).spawn(forward)?;
        Ok(Self(Mutex::new(receiver)))
    }

    /// Waits for a signal. Returns its number, and `false` because the sender is unknown. Cancel safe.
    pub(super) async fn read(&self) -> io::Result<(i32, bool)> {
        let signal = self
            .0
            .lock()
            .await
            .recv()
            .await
            .ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((signal as i32, false))
    }
}
