//! Receives the signals of a command that runs a job, so that none of them ends the command before the job.
//!
//! The signals are blocked, and read from a `signalfd` on Linux or with `sigwait` elsewhere. Handlers would not do:
//! tokio refuses to install them for SIGILL, SIGFPE and SIGSEGV, and they do not report whether the terminal sent a
//! signal. A real fault still kills the process, because the kernel unblocks the signal that reports it.

#[cfg_attr(target_os = "linux", path = "signals/signalfd.rs")]
#[cfg_attr(not(target_os = "linux"), path = "signals/sigwait.rs")]
mod source;

use std::io;

use nix::sys::signal::{SigSet, Signal as Name};
use rustix::process::Signal;

use self::source::SignalSource;

/// The signals that ask for a shutdown, and that the job receives unchanged.
const FORWARDED: [Name; 3] = [Name::SIGHUP, Name::SIGINT, Name::SIGTERM];
/// The signals for which the job receives SIGTERM instead. Most report a fault of this process. Bash ignores
/// SIGQUIT, so a script would lose its current command and go on with the next.
///
/// Any other signal that ends a process by default, such as SIGUSR1, stays blocked and has no effect, as in Consul.
const TERMINATING: &[Name] = &[
    Name::SIGQUIT,
    Name::SIGABRT,
    Name::SIGBUS,
    Name::SIGFPE,
    Name::SIGILL,
    Name::SIGSEGV,
    #[cfg(target_os = "linux")]
    Name::SIGSTKFLT,
    Name::SIGSYS,
    Name::SIGTRAP,
    Name::SIGXCPU,
];
/// The catchable signals that stop a process by default.
const SUSPENDING: [Name; 3] = [Name::SIGTSTP, Name::SIGTTIN, Name::SIGTTOU];

/// A signal that a command received.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Received {
    Shutdown(Shutdown),
    /// SIGTSTP, SIGTTIN or SIGTTOU. The terminal sends these to the job as well.
    Suspend(Signal),
}

/// A request to end a job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shutdown {
    /// The signal for the job's processes.
    pub(super) signal: Signal,
    /// Whether the terminal has already sent the signal to this process group, because the user pressed Ctrl-C.
    /// Many programs skip their cleanup on a second signal.
    pub(super) is_from_keyboard: bool,
}

impl Shutdown {
    pub(crate) const TERMINATE: Self = Self::by(Signal::TERM);
    pub(crate) const KILL: Self = Self::by(Signal::KILL);

    const fn by(signal: Signal) -> Self {
        Self {
            signal,
            is_from_keyboard: false,
        }
    }
}

/// Blocks all signals in the calling thread. Every thread of the runtime must call this, because the kernel
/// delivers a signal to any thread that does not block it.
pub(crate) fn block_all_signals() {
    // `pthread_sigmask` fails only for an invalid argument.
    let _ = SigSet::all().thread_block();
}

/// The signals of this process. Create it on the main thread. The signals stay blocked after it is dropped.
#[derive(Debug)]
pub(crate) struct JobSignals(SignalSource);

impl JobSignals {
    /// Receives the signals that would end the process. It can still be suspended.
    pub(crate) fn suspendable() -> io::Result<Self> {
        Self::block_except(&SUSPENDING)
    }

    /// Receives the signals that would end or suspend the process.
    pub(crate) fn unsuspendable() -> io::Result<Self> {
        Self::block_except(&[])
    }

    fn block_except(unblocked: &[Name]) -> io::Result<Self> {
        let mut blocked = SigSet::all();
        // Tokio's handler reports SIGCHLD.
        for signal in unblocked.iter().chain(&[Name::SIGCHLD]) {
            blocked.remove(*signal);
        }
        blocked.thread_block()?;
        let handled = FORWARDED
            .into_iter()
            .chain(TERMINATING.iter().copied())
            .chain(SUSPENDING);
        let handled = handled.filter(|signal| blocked.contains(*signal));
        SignalSource::new(handled.collect()).map(Self)
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&self) -> Received {
        match self.0.read().await {
            Ok((number, is_from_kernel)) => classify(number, is_from_kernel),
            // Without its signals, the command could be ended only with SIGKILL.
            Err(_) => Received::Shutdown(Shutdown::TERMINATE),
        }
    }
}

fn classify(number: i32, is_from_kernel: bool) -> Received {
    let is_in = |names: &[Name]| Name::try_from(number).is_ok_and(|name| names.contains(&name));
    match Signal::from_named_raw(number) {
        Some(signal) if is_in(&SUSPENDING) => Received::Suspend(signal),
        Some(signal) if is_in(&FORWARDED) => Received::Shutdown(Shutdown {
            signal,
            // When a terminal closes, the kernel may send SIGHUP only to the leader of its session.
            is_from_keyboard: is_from_kernel && signal != Signal::HUP,
        }),
        _ => Received::Shutdown(Shutdown::TERMINATE),
    }
}
