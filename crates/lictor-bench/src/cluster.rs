//! Runs a three-server cluster and measures how leader failures and leadership transfers affect writes.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;

use crate::drive::Aim;
use crate::server::{Binary, Mode, Ports, Server};
use crate::wire::{Blocking, request};

/// Maximum time to wait for a leader, or for a successful write after a fault.
const DEADLINE: Duration = Duration::from_secs(300);
/// Interval at which the servers are polled for the current leader.
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// Timeout of a single request after a fault. The client retries on a new connection when it expires.
const PATIENCE: Duration = Duration::from_millis(250);
/// Recovery time after a fault, so that the next fault is injected into a healthy cluster.
const SETTLE: Duration = Duration::from_secs(5);
/// Time for which the client writes before and after a leadership transfer.
const AROUND: Duration = Duration::from_secs(1);

/// A fault that is injected into the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Sends SIGKILL. The server is restarted afterwards.
    Kill,
    /// Sends SIGSTOP. The server is resumed afterwards.
    Pause,
}

/// A running cluster. Dropping it kills the servers and removes their data.
pub(crate) struct Cluster {
    servers: Vec<Server>,
}

impl Cluster {
    /// Starts three servers and waits until each accepts writes.
    pub(crate) fn start(binary: &Binary, parent: &Path) -> Result<Self> {
        let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
        let servers = ports
            .iter()
            .map(|own| Server::launch_at(binary, Mode::Founder, parent, *own, &ports));
        let mut cluster = Self {
            servers: servers.collect::<Result<_>>()?,
        };
        cluster.await_whole()?;
        Ok(cluster)
    }

    pub(crate) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Waits for a leader and returns its index in `servers`.
    pub(crate) fn leader(&self) -> Result<usize> {
        let begun = Instant::now();
        loop {
            let named = self.servers.iter().find_map(|server| named_leader(server).ok());
            let leader = |port| {
                self.servers
                    .iter()
                    .position(|server| server.ports().server == port)
            };
            if let Some(leader) = named.and_then(leader) {
                return Ok(leader);
            }
            ensure!(
                begun.elapsed() < DEADLINE,
                "timed out waiting for the cluster to elect a leader"
            );
            std::thread::sleep(POLL_PAUSE);
        }
    }

    pub(crate) fn followers(&self) -> Result<Vec<&Server>> {
        let leader = self.leader()?;
        let others = self.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        Ok(others.map(|(_, server)| server).collect())
    }

    /// Returns endpoints that send requests to `servers` but count the resource usage of the whole cluster.
    pub(crate) fn aim_at<'a>(&'a self, servers: &[&Server]) -> Aim<'a> {
        Aim {
            addrs: servers.iter().map(|server| server.http()).collect(),
            servers: self.servers.iter().collect(),
        }
    }

    /// Injects `fault` into the leader and returns the time until another server acknowledges a write.
    pub(crate) fn lose_leader(&mut self, fault: Fault) -> Result<Duration> {
        let leader = self.leader()?;
        let begun = Instant::now();
        match fault {
            Fault::Kill => self.servers[leader].kill()?,
            Fault::Pause => self.servers[leader].signal(Signal::STOP)?,
        }
        let survivors = self.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        let survivors: Vec<&Server> = survivors.map(|(_, server)| server).collect();
        let took = first_write(&survivors, begun);
        match fault {
            Fault::Kill => self.servers[leader].relaunch()?,
            Fault::Pause => self.servers[leader].signal(Signal::CONT)?,
        }
        self.await_whole()?;
        std::thread::sleep(SETTLE);
        took
    }

    /// Transfers leadership while a client writes through a follower. Returns the longest gap between two
    /// responses and the number of failed requests.
    pub(crate) fn hand_over(&self) -> Result<(Duration, usize)> {
        let leader = &self.servers[self.leader()?];
        let writer = self.followers()?[0].http();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| -> Result<(Duration, usize)> {
                let mut connection = Blocking::open(writer)?;
                let (mut longest, mut failed, mut last) = (Duration::ZERO, 0, Instant::now());
                while !stop.load(Ordering::Relaxed) {
                    let answer = connection.call(&request("PUT", "/v1/kv/bench-ready", b"x"))?;
                    failed += usize::from(answer.status != 200);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                Ok((longest, failed))
            });
            std::thread::sleep(AROUND);
            let asked = hand_over(leader);
            std::thread::sleep(AROUND);
            stop.store(true, Ordering::Relaxed);
            let outcome = writing.join().map_err(|_| anyhow!("writer thread panicked"))?;
            asked?;
            outcome
        })
    }

    /// Starts an empty fourth server. Returns the time until it can serve `target` from its local state and
    /// has caught up with all later writes.
    pub(crate) fn add_server(&mut self, binary: &Binary, parent: &Path, target: &str) -> Result<Duration> {
        let known: Vec<Ports> = self.servers.iter().map(Server::ports).collect();
        let mut newcomer = Server::launch_at(binary, Mode::Newcomer, parent, Ports::free()?, &known)?;
        let took = newcomer.await_first("GET", target, b"").and_then(|_| {
            let mut leader = Blocking::open(self.servers[self.leader()?].http())?;
            leader.call(&request("PUT", "/v1/kv/bench-latest", b"x"))?;
            newcomer.await_first("GET", "/v1/kv/bench-latest?stale", b"")
        });
        self.servers.push(newcomer);
        took
    }

    /// Waits until every server has acknowledged a write.
    fn await_whole(&mut self) -> Result<()> {
        for server in &mut self.servers {
            server.await_first_write()?;
        }
        Ok(())
    }
}

/// Requests a leadership transfer from `leader`.
fn hand_over(leader: &Server) -> Result<()> {
    let mut connection = Blocking::open(leader.http())?;
    let answer = connection.call(&request("POST", "/v1/operator/raft/transfer-leader", b""))?;
    ensure!(
        answer.status == 200,
        "failed to transfer leadership: {}",
        answer.excerpt()
    );
    Ok(())
}

/// Returns the server RPC port of the leader that `server` reports.
fn named_leader(server: &Server) -> Result<u16> {
    let mut connection = Blocking::open_within(server.http(), PATIENCE)?;
    let answer = connection.call(&request("GET", "/v1/status/leader", b""))?;
    let text = std::str::from_utf8(answer.body)?.trim().trim_matches('"');
    Ok(text
        .rsplit_once(':')
        .context("server reports no leader")?
        .1
        .parse()?)
}

fn first_write(survivors: &[&Server], begun: Instant) -> Result<Duration> {
    let done = AtomicBool::new(false);
    let attempts = |server: &Server| {
        while !done.load(Ordering::Relaxed) && begun.elapsed() < DEADLINE {
            let written = Blocking::open_within(server.http(), PATIENCE)
                .and_then(|mut connection| {
                    let write = request("PUT", "/v1/kv/bench-ready", b"x");
                    Ok(connection.call(&write)?.status == 200)
                })
                .unwrap_or(false);
            if written {
                done.store(true, Ordering::Relaxed);
                return Some(begun.elapsed());
            }
        }
        None
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = survivors
            .iter()
            .map(|server| scope.spawn(|| attempts(server)))
            .collect();
        let took = threads
            .into_iter()
            .filter_map(|thread| thread.join().ok().flatten())
            .min();
        took.context("no remaining server accepted a write after the leader failed")
    })
}
