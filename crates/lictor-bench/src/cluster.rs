//! Runs a three-server cluster and measures how leader failures and leadership transfers affect writes.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;

use crate::http_client::{BlockingConnection, request};
use crate::load_generator::Endpoints;
use crate::server_process::{Binary, Ports, Server, ServerMode};

/// Maximum time to wait for a leader, or for a successful write after a fault.
const DEADLINE: Duration = Duration::from_secs(300);
/// Interval at which the servers are polled for the current leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of a single request after a fault. The client retries on a new connection when it expires.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to let the cluster recover after a leader failure, so that the next failure is injected into a
/// healthy cluster.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Time for which the client writes before and after a leadership transfer.
const TRANSFER_MARGIN: Duration = Duration::from_secs(1);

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
            .map(|own| Server::launch_at(binary, ServerMode::InitialMember, parent, *own, &ports));
        let mut cluster = Self {
            servers: servers.collect::<Result<_>>()?,
        };
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    pub(crate) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Waits for a leader and returns its index in `servers`.
    pub(crate) fn leader(&self) -> Result<usize> {
        let started = Instant::now();
        loop {
            let leader_port = self
                .servers
                .iter()
                .find_map(|server| reported_leader_port(server).ok());
            let leader = |port| {
                self.servers
                    .iter()
                    .position(|server| server.ports().server == port)
            };
            if let Some(leader) = leader_port.and_then(leader) {
                return Ok(leader);
            }
            ensure!(
                started.elapsed() < DEADLINE,
                "timed out waiting for the cluster to elect a leader"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn followers(&self) -> Result<Vec<&Server>> {
        let leader = self.leader()?;
        let others = self.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        Ok(others.map(|(_, server)| server).collect())
    }

    /// Returns endpoints that send requests to `servers` but count the resource usage of the whole cluster.
    pub(crate) fn endpoints<'a>(&'a self, servers: &[&Server]) -> Endpoints<'a> {
        Endpoints {
            addrs: servers.iter().map(|server| server.http()).collect(),
            servers: self.servers.iter().collect(),
        }
    }

    /// Injects `fault` into the leader and returns the time until another server acknowledges a write.
    pub(crate) fn fail_leader(&mut self, fault: Fault) -> Result<Duration> {
        let leader = self.leader()?;
        let started = Instant::now();
        match fault {
            Fault::Kill => self.servers[leader].kill()?,
            Fault::Pause => self.servers[leader].signal(Signal::STOP)?,
        }
        let survivors = self.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        let survivors: Vec<&Server> = survivors.map(|(_, server)| server).collect();
        let elapsed = first_write(&survivors, started);
        match fault {
            Fault::Kill => self.servers[leader].relaunch()?,
            Fault::Pause => self.servers[leader].signal(Signal::CONT)?,
        }
        self.wait_until_healthy()?;
        std::thread::sleep(SETTLE_TIME);
        elapsed
    }

    /// Restarts one server after the other, as for an upgrade.
    pub(crate) fn restart_in_turn(&mut self) -> Result<()> {
        for at in 0..self.servers.len() {
            self.servers[at].restart()?;
            self.wait_until_healthy()?;
            std::thread::sleep(SETTLE_TIME);
        }
        Ok(())
    }

    /// Transfers leadership while a client writes through a follower. Returns the longest gap between two
    /// responses and the number of failed requests.
    pub(crate) fn measure_leadership_transfer(&self) -> Result<(Duration, usize)> {
        let leader = &self.servers[self.leader()?];
        let writer = self.followers()?[0].http();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| -> Result<(Duration, usize)> {
                let mut connection = BlockingConnection::open(writer)?;
                let (mut longest, mut failed, mut last) = (Duration::ZERO, 0, Instant::now());
                while !stop.load(Ordering::Relaxed) {
                    let response = connection.round_trip(&request("PUT", "/v1/kv/bench-ready", b"x"))?;
                    failed += usize::from(response.status != 200);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                Ok((longest, failed))
            });
            std::thread::sleep(TRANSFER_MARGIN);
            let transfer_result = transfer_leadership(leader);
            std::thread::sleep(TRANSFER_MARGIN);
            stop.store(true, Ordering::Relaxed);
            let outcome = writing.join().map_err(|_| anyhow!("writer thread panicked"))?;
            transfer_result?;
            outcome
        })
    }

    /// Starts an empty fourth server. Returns the time until it can serve the URL path `target` from its
    /// local state and has caught up with all later writes.
    pub(crate) fn add_server(&mut self, binary: &Binary, parent: &Path, target: &str) -> Result<Duration> {
        let known: Vec<Ports> = self.servers.iter().map(Server::ports).collect();
        let mut new_server = Server::launch_at(binary, ServerMode::Joining, parent, Ports::free()?, &known)?;
        let elapsed = new_server.wait_for_success("GET", target, b"").and_then(|_| {
            let mut leader = BlockingConnection::open(self.servers[self.leader()?].http())?;
            leader.round_trip(&request("PUT", "/v1/kv/bench-latest", b"x"))?;
            new_server.wait_for_success("GET", "/v1/kv/bench-latest?stale", b"")
        });
        self.servers.push(new_server);
        elapsed
    }

    /// Waits until every server has acknowledged a write.
    fn wait_until_healthy(&mut self) -> Result<()> {
        for server in &mut self.servers {
            server.wait_for_first_write()?;
        }
        Ok(())
    }
}

/// Requests a leadership transfer from `leader`.
fn transfer_leadership(leader: &Server) -> Result<()> {
    let mut connection = BlockingConnection::open(leader.http())?;
    let response = connection.round_trip(&request("POST", "/v1/operator/raft/transfer-leader", b""))?;
    ensure!(
        response.status == 200,
        "failed to transfer leadership: {}",
        response.excerpt()
    );
    Ok(())
}

/// Returns the server RPC port of the leader that `server` reports.
fn reported_leader_port(server: &Server) -> Result<u16> {
    let mut connection = BlockingConnection::open_with_timeout(server.http(), REQUEST_TIMEOUT)?;
    let response = connection.round_trip(&request("GET", "/v1/status/leader", b""))?;
    let text = std::str::from_utf8(response.body)?.trim().trim_matches('"');
    Ok(text
        .rsplit_once(':')
        .context("server reports no leader")?
        .1
        .parse()?)
}

fn first_write(survivors: &[&Server], started: Instant) -> Result<Duration> {
    let done = AtomicBool::new(false);
    let attempts = |server: &Server| {
        while !done.load(Ordering::Relaxed) && started.elapsed() < DEADLINE {
            let written = BlockingConnection::open_with_timeout(server.http(), REQUEST_TIMEOUT)
                .and_then(|mut connection| {
                    let write = request("PUT", "/v1/kv/bench-ready", b"x");
                    Ok(connection.round_trip(&write)?.status == 200)
                })
                .unwrap_or(false);
            if written {
                done.store(true, Ordering::Relaxed);
                return Some(started.elapsed());
            }
        }
        None
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = survivors
            .iter()
            .map(|server| scope.spawn(|| attempts(server)))
            .collect();
        let elapsed = threads
            .into_iter()
            .filter_map(|thread| thread.join().ok().flatten())
            .min();
        elapsed.context("no remaining server accepted a write after the leader failed")
    })
}
