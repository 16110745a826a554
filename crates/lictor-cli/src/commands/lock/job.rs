//! The processes that run under a lock: the child, and all of its descendants.
//!
//! The child stays in this process's group. A group of its own would be easier to signal, but could not read
//! from the terminal, and would keep running without renewals when Ctrl-Z or a supervisor stops this group.
//! Instead, this process becomes a child subreaper, so that orphaned descendants remain its children, and finds
//! them in `/proc`. A daemon, which starts its own Unix session with `setsid`, is not part of the job.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::commands::signals::send_signal;

/// Time that descendants get to exit or detach after the child has exited. A daemon calls `setsid` only after
/// its parent has forked it, and the parent may exit first.
const DETACH_PERIOD: Duration = Duration::from_secs(1);
/// Interval at which [`Job::wait_for_all`] looks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running child process and its descendants. Dropping the job kills them.
#[derive(Debug)]
pub(super) struct Job {
    child: Child,
    /// The children that this process had before the job started, such as those of a shell that it replaced.
    unrelated: BTreeSet<i32>,
    child_exits: unix::Signal,
}

impl Job {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        // A sandbox may deny this. The job then loses only the descendants whose parent has exited.
        let _ = set_child_subreaper(Some(getpid()));
        let own_pid = getpid().as_raw_pid();
        let children = all_processes()
            .into_iter()
            .filter(|process| process.parent == own_pid);
        Ok(Self {
            unrelated: children.map(|process| process.pid).collect(),
            child_exits: unix::signal(SignalKind::child())?,
            child: command.spawn()?,
        })
    }

    /// Returns the child's process ID, or `None` once it has been reaped.
    pub(super) fn child_id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits until the child exits, and then briefly for its descendants. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.wait_for_child().await;
        // The caller terminates the descendants that remain after the timeout.
        let _ = tokio::time::timeout(DETACH_PERIOD, self.wait_for_all(false)).await;
        status
    }

    /// Waits until the child exits, and reaps orphaned descendants meanwhile.
    async fn wait_for_child(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                status = self.child.wait() => return status,
                _ = self.child_exits.recv() => drop(self.descendants()),
            }
        }
    }

    /// Returns whether any descendant other than the child is running.
    pub(super) fn has_descendants(&self) -> bool {
        !self.descendants().is_empty()
    }

    /// Sends `signal` to every process of the job, and waits until all have exited. Returns the child's status.
    /// Cancel safe.
    pub(super) async fn signal_and_wait(&mut self, signal: Signal) -> io::Result<ExitStatus> {
        self.signal(signal);
        // A stopped process handles a signal only after it continues.
        self.signal(Signal::CONT);
        let status = self.wait_for_child().await;
        // The background commands of a shell script ignore SIGINT.
        if signal == Signal::INT {
            self.signal(Signal::TERM);
        }
        self.wait_for_all(signal == Signal::KILL).await;
        status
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
        let descendants = self.descendants();
        // Signal parents first, so that a script does not start its next command when the current one ends.
        send_signal(&self.child, signal);
        for pid in descendants {
            // Ignore errors: the process may have just exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns the running processes of the job except the child, parents first. Reaps the orphans that have
    /// exited.
    fn descendants(&self) -> Vec<Pid> {
        let (own_pid, all) = (getpid().as_raw_pid(), all_processes());
        let child = self.child.id().and_then(|id| i32::try_from(id).ok());
        let session = all
            .iter()
            .find(|process| process.pid == own_pid)
            .map(|process| process.session);
        let (mut parents, mut found) = (vec![own_pid], Vec::new());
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

/// The IDs of a process, its parent and its Unix session.
#[derive(Debug, PartialEq, Eq)]
struct Process {
    pid: i32,
    parent: i32,
    session: i32,
}

fn all_processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        parse_stat(pid, &String::from_utf8_lossy(&stat))
    };
    entries.filter_map(read).collect()
}

/// Parses `/proc/PID/stat`, which starts with `pid (name) state parent group session`.
fn parse_stat(pid: i32, stat: &str) -> Option<Process> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some(Process {
        pid,
        parent: fields.nth(1)?.parse().ok()?,
        session: fields.nth(1)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_may_contain_spaces_and_parentheses() {
        let process = parse_stat(9, "9 (my (job) 2) S 7 8 5 0 -1 4194304");

        assert_eq!(
            process,
            Some(Process {
                pid: 9,
                parent: 7,
                session: 5
            })
        );
    }
}
