//! The processes that `lock` or `watch` runs: the child, and all of its descendants.
//!
//! The child stays in this process's group. A group of its own would be easier to signal, but could not read
//! from the terminal, and would keep running when a supervisor stops or kills this group. Instead, this process
//! finds the descendants in the process table. A daemon, which starts its own Unix session with `setsid`, is not part of
//! the job.

mod process_table;
mod signals;
mod spawn;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use crate::subprocess;
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, getpid, kill_process, waitpid};
use tokio::signal::unix::{self, SignalKind};

use self::process_table::all_processes;
use super::CommandError;
pub(crate) use signals::{JobSignals, Received, Shutdown, block_all_signals};

/// Time that descendants get to exit or detach after the child has exited. A daemon calls `setsid` only after
/// its parent has forked it, and the parent may exit first.
const DETACH_PERIOD: Duration = Duration::from_secs(1);
/// Interval at which [`Job::wait_for_all`] looks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The treatment of a descendant whose parent has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Orphans {
    /// It remains part of the job, because this process becomes a child subreaper. Only Linux supports that.
    /// Elsewhere, this is the same as [`Self::Release`].
    Adopt,
    /// It is no longer part of the job.
    Release,
}

/// A running child process and its descendants. Dropping the job kills them.
#[derive(Debug)]
pub(super) struct Job {
    child: Pid,
    /// The child's exit status, once it has been reaped.
    status: Option<ExitStatus>,
    orphans: Orphans,
    /// The children that this process had before the job started, such as those of a shell that it replaced.
    unrelated: BTreeSet<i32>,
    child_exits: unix::Signal,
}

impl Job {
    /// Starts `command`. It reads `stdin`, or else this process's standard input.
    pub(super) fn spawn(
        command: &Command,
        stdin: Option<&OwnedFd>,
        orphans: Orphans,
    ) -> Result<Self, CommandError> {
        let failed = |error| {
            let reason = subprocess::start_error(&command.get_program().to_string_lossy(), &error);
            CommandError(format!("Error starting handler: {reason}"))
        };
        let orphans = if cfg!(target_os = "linux") {
            orphans
        } else {
            Orphans::Release
        };
        let mut unrelated = BTreeSet::new();
        if orphans == Orphans::Adopt {
            // A sandbox may deny this. The job then loses only the descendants whose parent has exited.
            #[cfg(target_os = "linux")]
            let _ = rustix::process::set_child_subreaper(Some(getpid()));
            let (own_pid, all) = (getpid().as_raw_pid(), all_processes());
            let children = all.iter().filter(|process| process.parent == own_pid);
            unrelated.extend(children.map(|process| process.pid));
        }
        Ok(Self {
            child_exits: unix::signal(SignalKind::child()).map_err(failed)?,
            child: spawn::spawn(command, stdin).map_err(failed)?,
            status: None,
            orphans,
            unrelated,
        })
    }

    /// Returns the child's process ID, or `None` once it has been reaped.
    pub(super) fn child_id(&self) -> Option<Pid> {
        self.status.is_none().then_some(self.child)
    }

    /// Waits until the child exits, and then briefly for its descendants. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.wait_for_child().await;
        // The caller terminates the descendants that remain after the timeout.
        let _ = tokio::time::timeout(DETACH_PERIOD, self.wait_for_all(false)).await;
        status
    }

    /// Waits until the child exits, and reaps orphaned descendants meanwhile. Cancel safe.
    pub(super) async fn wait_for_child(&mut self) -> io::Result<ExitStatus> {
        loop {
            if self.status.is_none() {
                let reaped = waitpid(Some(self.child), WaitOptions::NOHANG)?;
                self.status = reaped.map(|(_, status)| ExitStatus::from_raw(status.as_raw()));
            }
            if let Some(status) = self.status {
                return Ok(status);
            }
            self.child_exits.recv().await;
            if self.orphans == Orphans::Adopt {
                drop(self.descendants());
            }
        }
    }

    /// Returns whether any descendant other than the child is running.
    pub(super) fn has_descendants(&self) -> bool {
        !self.descendants().is_empty()
    }

    /// Signals every process of the job, and waits until all have exited. Returns the child's status. Cancel safe.
    pub(super) async fn signal_and_wait(&mut self, shutdown: Shutdown) -> io::Result<ExitStatus> {
        self.forward(shutdown);
        let status = self.wait_for_child().await;
        // The background commands of a shell script ignore SIGINT.
        if shutdown.signal == Signal::INT {
            self.signal(Signal::TERM);
        }
        self.wait_for_all(shutdown.signal == Signal::KILL).await;
        status
    }

    /// Sends the signal of `shutdown` to every process of the job that has not received it yet.
    pub(super) fn forward(&self, shutdown: Shutdown) {
        for pid in self.processes() {
            if !(shutdown.is_from_keyboard && getpgid(Some(pid)) == Ok(getpgrp())) {
                // Ignore errors: the process may have just exited.
                let _ = kill_process(pid, shutdown.signal);
            }
        }
        // A stopped process handles a signal only after it continues.
        self.signal(Signal::CONT);
    }

    /// Waits until no descendant is left. With `kill`, also kills those that were started after the last signal.
    async fn wait_for_all(&self, kill: bool) {
        // A scan misses a process that is forked during it by a parent that then exits, so require two scans.
        while self.has_descendants() || self.has_descendants() {
            if kill {
                self.signal(Signal::KILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn signal(&self, signal: Signal) {
        for pid in self.processes() {
            // Ignore errors: the process may have just exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns the processes of the job. Parents come first, so that a script is signalled before it can react
    /// to the end of its current command.
    fn processes(&self) -> impl Iterator<Item = Pid> {
        self.child_id().into_iter().chain(self.descendants())
    }

    /// Returns the running processes of the job except the child, parents first. Reaps the orphans that have
    /// exited.
    fn descendants(&self) -> Vec<Pid> {
        let (own_pid, child) = (getpid().as_raw_pid(), self.child_id().map(Pid::as_raw_pid));
        let root = match (self.orphans, child) {
            (Orphans::Adopt, _) => own_pid,
            (Orphans::Release, Some(child)) => child,
            (Orphans::Release, None) => return Vec::new(),
        };
        let all = all_processes();
        let session = all
            .iter()
            .find(|process| process.pid == own_pid)
            .map(|process| process.session);
        let (mut parents, mut found) = (vec![root], Vec::new());
        while let Some(parent) = parents.pop() {
            for process in all.iter().filter(|process| process.parent == parent) {
                let Some(pid) = Pid::from_raw(process.pid).filter(|_| !self.unrelated.contains(&process.pid))
                else {
                    continue;
                };
                if Some(process.pid) == child {
                    parents.push(process.pid);
                    continue;
                }
                let is_reaped =
                    parent == own_pid && matches!(waitpid(Some(pid), WaitOptions::NOHANG), Ok(Some(_)));
                if !is_reaped && Some(process.session) == session {
                    parents.push(process.pid);
                    found.push(pid);
                }
            }
        }
        found
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Continues the processes that the terminal stopped with this one: the job, and the rest of a pipeline, which the job
/// may write to. A script that runs this command stays stopped, because the shell knows that and can continue it.
pub(super) fn resume_process_group() {
    let all = all_processes();
    let parent_of = |pid: &i32| {
        all.iter()
            .find(|process| process.pid == *pid)
            .map(|process| process.parent)
    };
    // A scan is not atomic, so reused IDs could form a cycle.
    let ancestors = std::iter::successors(Some(getpid().as_raw_pid()), parent_of).take(all.len());
    let (ancestors, group): (BTreeSet<_>, _) = (ancestors.collect(), getpgrp().as_raw_pid());
    let others = all
        .iter()
        .filter(|process| process.group == group && !ancestors.contains(&process.pid));
    for pid in others.filter_map(|process| Pid::from_raw(process.pid)) {
        // Ignore errors: the process may have just exited.
        let _ = kill_process(pid, Signal::CONT);
    }
}
