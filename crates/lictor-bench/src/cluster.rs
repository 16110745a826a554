//! Runs a three-server cluster and measures how leader failures and leadership transfers affect writes.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::child_process::is_interrupted;
use crate::client_scripts::{Rng, VALUE_BYTES};
use crate::etcd;
use crate::http_client::{BlockingConnection, Connection, Protocol, request};
use crate::load_generator::Endpoints;
use crate::server_process::{Binary, Ports, Server, ServerMode};
use crate::workloads::{read_request, write_request};

/// Maximum time to wait for a leader, or for a successful write after a fault.
const DEADLINE: Duration = Duration::from_secs(120);
/// Interval at which the servers are polled for the current leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of a request for the current leader.
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which the client starts writes after a fault. It bounds the error of the failover time.
pub(crate) const ATTEMPT_INTERVAL: Duration = Duration::from_millis(5);
/// Time after which the client abandons one of those writes. It bounds the number of open connections.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to let the cluster recover before the next fault or restart.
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
        Self::start_in(ServerMode::InitialMember, binary, parent)
    }

    /// Like [`Self::start`], for servers in `mode`.
    pub(crate) fn start_in(mode: ServerMode, binary: &Binary, parent: &Path) -> Result<Self> {
        let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
        let servers = ports
            .iter()
            .map(|own| Server::launch_at(binary, mode, parent, *own, &ports));
        Self::of(servers.collect::<Result<_>>()?)
    }

    /// Waits until each of the launched `servers` accepts writes.
    pub(crate) fn of(servers: Vec<Server>) -> Result<Self> {
        let mut cluster = Self { servers };
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    pub(crate) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Waits for a leader and returns its index in `servers`.
    pub(crate) fn leader(&self) -> Result<usize> {
        let is_leader = |server| is_leader(server).unwrap_or(false);
        wait_for("a leader", || self.servers.iter().position(is_leader))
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
        self.wait_for_all_voters()?;
        let elapsed = self.interrupt_leader(fault, Duration::ZERO);
        self.wait_until_healthy()?;
        std::thread::sleep(SETTLE_TIME);
        elapsed
    }

    /// Like [`Self::fail_leader`], but the fault lasts for at least `duration`, and the server may still be recovering.
    pub(crate) fn interrupt_leader(&mut self, fault: Fault, duration: Duration) -> Result<Duration> {
        let leader = self.leader()?;
        let started = Instant::now();
        match fault {
            Fault::Kill => self.servers[leader].kill()?,
            Fault::Pause => self.servers[leader].pause()?,
        }
        let survivors = self.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        let survivors: Vec<&Server> = survivors.map(|(_, server)| server).collect();
        let elapsed = first_write(&survivors, started);
        std::thread::sleep(duration.saturating_sub(started.elapsed()));
        match fault {
            Fault::Kill => self.servers[leader].relaunch()?,
            Fault::Pause => self.servers[leader].signal(Signal::CONT)?,
        }
        elapsed
    }

    /// Waits until the cluster can survive another fault.
    pub(crate) fn await_recovery(&mut self) -> Result<()> {
        self.wait_until_healthy()?;
        self.wait_for_all_voters()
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

    /// Starts an empty fourth server. Returns the time until it can serve `key` from its
    /// local state and has caught up with all later writes.
    pub(crate) fn add_server(&mut self, binary: &Binary, parent: &Path, key: &str) -> Result<Duration> {
        let known: Vec<Ports> = self.servers.iter().map(Server::ports).collect();
        let mut new_server = Server::launch_at(binary, ServerMode::Joining, parent, Ports::free()?, &known)?;
        let stale_read = |key| read_request(Protocol::Http, key, "?stale");
        let elapsed = new_server.wait_for_success(&stale_read(key)).and_then(|_| {
            let mut leader = BlockingConnection::open(self.servers[self.leader()?].http())?;
            leader.round_trip(&request("PUT", "/v1/kv/bench-latest", b"x"))?;
            new_server.wait_for_success(&stale_read("bench-latest"))
        });
        self.servers.push(new_server);
        elapsed
    }

    /// Waits until every server is a voter. Autopilot can remove a failed server, and promotes it only some time after
    /// its return. Until then, the cluster would not survive another fault. etcd never removes a member by itself.
    fn wait_for_all_voters(&self) -> Result<()> {
        let server = &self.servers[0];
        if server.protocol() == Protocol::Grpc {
            return Ok(());
        }
        let configuration = request("GET", "/v1/operator/raft/configuration", b"");
        wait_for("all servers to become voters", || {
            let mut connection = server.connect().ok()?;
            let response = connection.round_trip(&configuration).ok()?;
            let voters = memchr::memmem::find_iter(response.body, b"\"Voter\":true").count();
            (voters == self.servers.len()).then_some(())
        })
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

fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return Ok(found);
        }
        ensure!(
            started.elapsed() < DEADLINE && !is_interrupted(),
            "timed out waiting for {what}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns whether `server` reports itself as the leader.
fn is_leader(server: &Server) -> Result<bool> {
    let connection = BlockingConnection::open_with_timeout(server.http(), STATUS_TIMEOUT)?;
    let mut connection = connection.with_protocol(server.protocol());
    if server.protocol() == Protocol::Grpc {
        return etcd::is_leader(connection.round_trip(&etcd::status())?.body);
    }
    let response = connection.round_trip(&request("GET", "/v1/status/leader", b""))?;
    let own_port = format!(":{}\"", server.ports().server);
    Ok(response.body.trim_ascii().ends_with(own_port.as_bytes()))
}

/// Returns the time from `started` until one of `survivors` acknowledges a write.
///
/// The client starts writes at a fixed rate, each on a new connection, without waiting for the earlier ones. A client
/// that waited would measure its own timeout on etcd, which drops a write that it has forwarded to the failed leader.
/// On Consul, it would measure the server's retry interval.
fn first_write(survivors: &[&Server], started: Instant) -> Result<Duration> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (mut attempts, mut ticks) = (JoinSet::new(), tokio::time::interval(ATTEMPT_INTERVAL));
        let (mut servers, mut rng, mut value) = (survivors.iter().cycle(), Rng::unique(), [0; VALUE_BYTES]);
        while started.elapsed() < DEADLINE && !is_interrupted() {
            tokio::select! {
                Some(outcome) = attempts.join_next() => {
                    if matches!(outcome?, Ok(Ok(200))) {
                        return Ok(started.elapsed());
                    }
                }
                _ = ticks.tick() => {
                    let server = servers.next().context("no server remains")?;
                    let (addr, protocol) = (server.http(), server.protocol());
                    rng.fill(&mut value);
                    let write = write_request(protocol, "bench-failover", &value);
                    attempts.spawn(tokio::time::timeout(ATTEMPT_TIMEOUT, async move {
                        let mut connection = Connection::open(addr).await?.with_protocol(protocol);
                        connection.round_trip(&write).await.map(|response| response.status)
                    }));
                }
            }
        }
        Err(anyhow!(
            "no remaining server accepted a write after the leader failed"
        ))
    })
}
