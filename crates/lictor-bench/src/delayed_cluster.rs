//! Measures requests through a client agent on a network with delay, where round trips and fsyncs determine the latency.
//!
//! Every packet between the three servers and the agent is delayed. The client's are not, as if it ran on the agent's host. The
//! agent uses a follower, as two agents in three do.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use crate::bench::Bench;
use crate::client_scripts::{Rng, VALUE_BYTES};
use crate::cluster::Cluster;
use crate::datacenters::{Placement, place};
use crate::go_lock;
use crate::http_client::request;
use crate::metrics::{Metric, Sample};
use crate::phase::Phase;
use crate::scenario_runner::{SETTLE_TIME, percentiles};
use crate::server_process::{Binary, Ports, Product, Server, ServerMode};
use crate::wan_link::{Host, ROUND_TRIP, WanLink};
use crate::workloads::create_sessions;

const LAN_ROUND_TRIP: Duration = Duration::from_millis(1);
const FSYNC_DELAY: Duration = Duration::from_millis(2);
const KEY: &str = "/v1/kv/bench-ready";
/// Maximum number of agents that are started in order to find one that uses a follower.
const AGENT_ATTEMPTS_MAX: usize = 20;

/// Three servers and a client agent, each on its own host.
struct DelayedCluster {
    agent: Server,
    _cluster: Cluster,
    link: WanLink,
}

impl DelayedCluster {
    /// Starts the servers with `server_binary`, and the agent with `binary`.
    fn start(binary: &Binary, server_binary: &Binary, parent: &Path, round_trip: Duration) -> Result<Self> {
        let link = WanLink::between_all(3, round_trip)?;
        let placements = link.remote.iter().map(|host| Ok((Some(host), Ports::free()?)));
        let placements: Vec<Placement<'_>> = placements.collect::<Result<_>>()?;
        let servers = placements.iter().map(|(host, ports)| {
            Server::launch_with(
                server_binary,
                ServerMode::InitialMember,
                parent,
                *ports,
                &[],
                |options| {
                    place(options, *host, &placements);
                },
            )
        });
        let cluster = Cluster::of(servers.collect::<Result<_>>()?)?;
        std::thread::sleep(SETTLE_TIME);
        for _ in 0..AGENT_ATTEMPTS_MAX {
            let leader = cluster.leader()?;
            let follower = placements[(leader + 1) % placements.len()];
            let agent = Server::launch_with(
                binary,
                ServerMode::ClientAgent,
                parent,
                Ports::free()?,
                &[],
                |options| {
                    place(options, Some(&link.origin), &[follower]);
                    options
                        .node_config
                        .iter_mut()
                        .for_each(|node| node.bootstrap_expect = 0);
                },
            );
            let agent = agent?.ready()?;
            // The agent must use a follower. Lictor's agent uses the follower that it has joined. Consul's agent
            // chooses any server, so it is replaced if it has chosen the leader.
            if binary.product != Product::Consul || !sends_to(&agent, &link, &link.remote[leader])? {
                return Ok(Self {
                    agent,
                    _cluster: cluster,
                    link,
                });
            }
        }
        bail!("every client agent has chosen the leader as its server")
    }

    /// Sends requests one at a time, and measures their latency for `window`, after a warm-up of the same length. A PUT
    /// of the key gets a random value.
    fn latencies(&self, method: &str, target: &str, window: Duration) -> Result<Sample> {
        let (mut connection, mut rng) = (self.agent.connect()?, Rng::unique());
        let mut value = vec![
            0;
            if (method, target) == ("PUT", KEY) {
                VALUE_BYTES
            } else {
                0
            }
        ];
        let (measured_from, mut latencies) = (Instant::now() + window, Vec::new());
        while latencies.is_empty() || Instant::now() < measured_from + window {
            rng.fill(&mut value);
            let (request, sent) = (request(method, target, &value), Instant::now());
            let response = connection.round_trip(&request)?;
            ensure!(
                response.status == 200,
                "{method} {target}: {}",
                response.excerpt()
            );
            latencies.extend((sent >= measured_from).then(|| sent.elapsed()));
        }
        Ok(percentiles(latencies))
    }

    fn round_trips(&self, id: &str, window: Duration) -> Result<Sample> {
        let mut sample = match id {
            "trips-put" => self.latencies("PUT", KEY, window),
            "trips-get" => self.latencies("GET", KEY, window),
            "trips-consistent" => self.latencies("GET", &format!("{KEY}?consistent"), window),
            _ => {
                let session = create_sessions(&self.agent, 1)?.remove(0);
                self.latencies("PUT", &format!("/v1/session/renew/{session}"), window)
            }
        }?;
        let round_trips = sample.get(Metric::P50).unwrap_or_default() / ROUND_TRIP.as_secs_f64();
        ensure!(round_trips >= 1.0, "the requests were not delayed");
        sample.set(Metric::RoundTrips, (round_trips * 10.0).round() / 10.0);
        Ok(sample)
    }
}

impl Bench {
    pub(crate) fn run_round_trips_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut cluster = DelayedCluster::start(binary, binary, &self.dir, ROUND_TRIP)?;
        self.measure_each(Phase::RoundTrips, binary.product, |bench, id| {
            cluster.round_trips(id, bench.load_options.window.unwrap_or_default())
        });
        cluster.link.verify()
    }

    pub(crate) fn run_lan_phase(&mut self, binary: &Binary) -> Result<()> {
        let scripts = tempfile::tempdir_in(&self.dir)?;
        let slow = with_slow_fsync(binary, scripts.path())?;
        let mut cluster = DelayedCluster::start(binary, &slow, &self.dir, LAN_ROUND_TRIP)?;
        self.measure_each(Phase::Lan, binary.product, |bench, id| match id {
            "lan-put" => cluster.latencies("PUT", KEY, bench.load_options.window.unwrap_or_default()),
            "lan-handoff-100" => bench.handoff(&cluster.agent, 100, false),
            _ => go_lock::measure(&cluster.agent),
        });
        cluster.link.verify()
    }
}

/// Returns whether `agent` forwards its requests to `host`. Consul's agent also keeps idle connections to other servers.
fn sends_to(agent: &Server, link: &WanLink, host: &Host) -> Result<bool> {
    const REQUESTS: u64 = 20;
    let (before, mut connection) = (link.packets_sent(host)?, agent.connect()?);
    for _ in 0..REQUESTS {
        connection.round_trip(&request("GET", KEY, b""))?;
    }
    Ok(link.packets_sent(host)? >= before + REQUESTS)
}

/// Returns a script in `dir` that runs `binary` with fsyncs that take [`FSYNC_DELAY`] longer.
///
/// A preloaded library could not delay them, because Go bypasses the C library. With `--seccomp-bpf`, `strace` stops the server
/// at no other system call. With `-D`, the server keeps the ID of the launched process.
fn with_slow_fsync(binary: &Binary, dir: &Path) -> Result<Binary> {
    let (path, calls) = (std::path::absolute(dir)?.join("slow-fsync"), "fsync,fdatasync");
    let inject = format!(
        "-e trace={calls} -e inject={calls}:delay_enter={}",
        FSYNC_DELAY.as_micros()
    );
    std::os::unix::fs::symlink(&binary.path, dir.join("server"))?;
    fs::write(
        &path,
        format!(
            "#!/bin/sh\nexec strace -D -f -qq --seccomp-bpf -o /dev/null {inject} \"${{0%/*}}/server\" \"$@\"\n"
        ),
    )?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(Binary {
        product: binary.product,
        path,
    })
}
