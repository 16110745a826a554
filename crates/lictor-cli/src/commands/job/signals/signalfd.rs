//! Reads blocked signals from a `signalfd`, which only Linux has.

use std::io;
use std::os::fd::AsFd as _;

use nix::libc::SI_KERNEL;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tokio::net::unix::pipe;

#[derive(Debug)]
pub(super) struct SignalSource {
    source: SignalFd,
    /// A copy of `source` that reports when it is readable. Tokio's `AsyncFd` would need unsafe code.
    readiness: pipe::Receiver,
}

impl SignalSource {
    /// Receives `signals`, which every thread must have blocked.
    pub(super) fn new(mut signals: SigSet) -> io::Result<Self> {
        if is_hangup_ignored() {
            signals.remove(Signal::SIGHUP);
        }
        let source = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let readiness = pipe::Receiver::from_owned_fd_unchecked(source.as_fd().try_clone_to_owned()?)?;
        Ok(Self { source, readiness })
    }

    /// Waits for a signal. Returns its number, and whether the kernel sent it. Cancel safe.
    pub(super) async fn read(&self) -> io::Result<(i32, bool)> {
        loop {
            // Read before waiting, so that Ctrl-C is noticed before the exit of the job that it has ended.
            if let Some(info) = self.source.read_signal()? {
                return Ok((info.ssi_signo.cast_signed(), info.ssi_code == SI_KERNEL));
            }
            self.readiness.readable().await?;
            // `WouldBlock` resets the readiness. The next read finds any signal that has arrived by then.
            let _ = self
                .readiness
                .try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
}

/// Returns whether this process inherited the setting of `nohup`. `sigaction` would need unsafe code.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (Signal::SIGHUP as i32 - 1)) != 0)
}
