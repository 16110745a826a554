//! Runs jobs under `lictor lock`, and checks that they exclude each other and stop when their lock is lost.
//!
//! Each command runs on the host of a client agent and uses an endpoint on another host, so its connections can vanish.
//! The commands in `dc2` compete for the same lock, with `-datacenter`.

use std::ops::Range;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lictor_tests::{Cli, Network, Rng};

use crate::epoch::Epoch;
use crate::history::{
    AGENTS, ENDPOINTS, History, LOCAL, MS, REMOTE_AGENT, REMOTE_SERVERS, SECOND, SERVERS, Time,
};

/// The hosts on which commands run.
pub(crate) const HOSTS: [usize; 3] = [AGENTS.start, AGENTS.start + 1, REMOTE_AGENT];
/// The promised time from the loss of a lock to the SIGTERM of its job.
pub(crate) const STOP_TIME: Time = 9 * SECOND;
/// Prints one byte when it starts and one when it gets SIGTERM. It also ends when its input is closed.
const SCRIPT: &str = "trap 'echo; exit' TERM; echo; read line";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One job that `lictor lock` started.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The number of its lock.
    pub(crate) lock: u64,
    /// The time at which the command was spawned.
    pub(crate) spawned: Time,
    /// From the job's first output until it was asked to end, or until it reported SIGTERM.
    pub(crate) running: Range<Time>,
}

/// The state through which a fault directs the commands of an epoch.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    /// The number of the lock that new commands compete for.
    pub(crate) current: AtomicU64,
    /// Keeps the jobs of the current lock running until they are stopped.
    pub(crate) is_pinned: AtomicBool,
    /// For each host, the highest number of a lock under which it has started a job.
    pub(crate) started: [AtomicU64; ENDPOINTS.end],
}

/// Returns the prefix of a lock. It is not among the keys that the other clients read.
pub(crate) fn prefix(epoch: &Epoch, lock: u64) -> String {
    format!("job-{}{lock}", epoch.prefix)
}

/// Runs one command after another until the clients must stop.
pub(crate) fn run(epoch: &Epoch, network: &Network, host: usize, mut rng: Rng) {
    while epoch.pace(rng.below(500 * MS)) {
        if let Err(error) = run_command(epoch, network, host, &mut rng) {
            epoch
                .history()
                .malformed
                .push(format!("failed to run lictor lock: {error:#}"));
        }
    }
}

fn run_command(epoch: &Epoch, network: &Network, host: usize, rng: &mut Rng) -> Result<()> {
    let (endpoint, flags): (_, &[_]) = if host == REMOTE_AGENT {
        (rng.pick(REMOTE_SERVERS), &["-datacenter=dc1"])
    } else {
        ((host + rng.pick(1..LOCAL.end)) % LOCAL.end, &[])
    };
    let cli = Cli {
        path: lictor_tests::binary()?,
        address: epoch.endpoints[endpoint].to_string(),
    };
    let (lock, spawned) = (epoch.locks.current.load(Ordering::Relaxed), epoch.now());
    let command = cli.command(
        &[
            &["lock", "-timeout=3s", "-pass-stdin"],
            flags,
            &[&prefix(epoch, lock), SCRIPT],
        ]
        .concat(),
    );
    let mut command = network.on_host(host, &command)?;
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if await_output(&mut child, 1, || false)? {
        let (started, duration) = (epoch.now(), rng.below(2 * SECOND));
        epoch.locks.started[host].fetch_max(lock, Ordering::Relaxed);
        let is_pinned = || {
            epoch.locks.is_pinned.load(Ordering::Relaxed)
                && epoch.locks.current.load(Ordering::Relaxed) == lock
        };
        let was_stopped = await_output(&mut child, 2, || epoch.now() > started + duration && !is_pinned())?;
        let running = started..epoch.now();
        epoch.history().jobs.push(Job {
            lock,
            spawned,
            running,
        });
        epoch.count(if was_stopped {
            "job stopped"
        } else {
            "job finished"
        });
        if host == REMOTE_AGENT {
            epoch.count("remote job");
        }
    }
    // `wait` first closes the job's standard input, which makes the job exit.
    child.wait()?;
    Ok(())
}

/// Waits until the job has printed `len_bytes`, and returns `true`. Returns `false` if the command exits or `is_over` holds.
fn await_output(child: &mut Child, len_bytes: u64, is_over: impl Fn() -> bool) -> Result<bool> {
    // Unlike `wait`, `try_wait` does not close the job's standard input, so the job keeps running.
    while child.try_wait()?.is_none() && !is_over() {
        if printed_bytes(child)? >= len_bytes {
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(len_bytes > 1 && printed_bytes(child)? >= len_bytes)
}

fn printed_bytes(child: &Child) -> Result<u64> {
    Ok(rustix::io::ioctl_fionread(
        child.stdout.as_ref().context("the command has no output pipe")?,
    )?)
}

/// Returns evidence of jobs that overlap without a cause, or that outlive their lock for longer than [`STOP_TIME`] and `slack`.
///
/// A snapshot restore and the deletion of the lock's key free the lock without a lock-delay. Jobs may then overlap, but
/// only until the old job has had time to stop.
pub(crate) fn check(history: &History, slack: Time) -> Vec<String> {
    // If all servers seem to stall at once, the machine or this test process has stalled. Do not count that time against the job.
    let is_too_long = |during: Range<Time>| {
        let stalled = SERVERS
            .map(|endpoint| history.stalled(endpoint, &during))
            .min()
            .unwrap_or(0);
        during.end.saturating_sub(during.start) > STOP_TIME + stalled + slack
    };
    let mut evidence = Vec::new();
    for (number, job) in history.jobs.iter().enumerate() {
        let deletions = history
            .lock_deletions
            .iter()
            .filter(|(lock, _)| *lock == job.lock);
        let deletions = deletions.map(|(_, during)| during);
        for deletion in deletions.clone() {
            if job.running.start < deletion.start && is_too_long(deletion.end..job.running.end) {
                evidence.push(format!("the lock was deleted during {deletion:?}: {job:?}"));
            }
        }
        for other in history.jobs[..number]
            .iter()
            .filter(|other| other.lock == job.lock)
        {
            let both = job.running.start.max(other.running.start)..job.running.end.min(other.running.end);
            let mut causes = deletions
                .clone()
                .chain(history.restores.iter().map(|it| &it.during));
            let has_cause =
                causes.any(|cause| cause.start <= both.start && job.spawned.min(other.spawned) <= cause.end);
            if !both.is_empty() && (!has_cause || is_too_long(both)) {
                evidence.push(format!("two jobs ran at once: {other:?} and {job:?}"));
            }
        }
    }
    evidence
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Restore;

    fn violations(jobs: &[(u64, u64, u64)], change: impl FnOnce(&mut History)) -> usize {
        let job = |&(lock, start, end): &(u64, u64, u64)| Job {
            lock,
            spawned: start * SECOND,
            running: start * SECOND..end * SECOND,
        };
        let mut history = History {
            jobs: jobs.iter().map(job).collect(),
            ..History::default()
        };
        change(&mut history);
        check(&history, 0).len()
    }

    #[test]
    fn overlap_is_detected_unless_it_is_short_and_follows_a_restore() {
        let restore = |at: u64| {
            let during = at * SECOND..at * SECOND;
            move |history: &mut History| {
                history.restores.push(Restore {
                    during,
                    is_foreign: false,
                });
            }
        };
        assert_eq!(violations(&[(0, 1, 5), (0, 5, 9), (1, 2, 3)], |_| {}), 0);
        assert_eq!(violations(&[(0, 1, 6), (0, 5, 9)], |_| {}), 1);
        assert_eq!(violations(&[(0, 1, 6), (0, 5, 9)], restore(4)), 0);
        assert_eq!(violations(&[(0, 1, 6), (0, 5, 9)], restore(0)), 1);
        assert_eq!(violations(&[(0, 1, 16), (0, 5, 19)], restore(4)), 1);
    }

    #[test]
    fn job_that_outlives_its_deleted_lock_is_detected() {
        let delete = |history: &mut History| history.lock_deletions.push((0, 2 * SECOND..3 * SECOND));
        assert_eq!(violations(&[(0, 1, 12), (1, 1, 20)], delete), 0);
        assert_eq!(violations(&[(0, 1, 13)], delete), 1);
    }
}
