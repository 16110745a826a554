//! Measures what a large number of nodes, connections and client agents costs the servers.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;

use crate::bench::Bench;
use crate::cluster::{Cluster, Fault};
use crate::http_client::{BlockingConnection, Connection, request};
use crate::light_agents::LightAgents;
use crate::list_watchers::idle_cpu;
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenario_runner::{CLIENTS, SETTLE_TIME, percentiles};
use crate::server_process::{Binary, Ports, Server, ServerMode};

const HEALTHY_NODES: usize = 20_000;
const IDLE_AGENTS: usize = 100;
/// Time over which idle servers are measured. Consul's agents synchronize about once a minute.
const IDLE_WINDOW: Duration = Duration::from_secs(60);
/// Time after the last restart in which the leader would declare a lost agent failed.
const FAILURE_WINDOW: Duration = Duration::from_secs(20);

impl Bench {
    pub(crate) fn measure_fleet(&self, id: &str, binary: &Binary) -> Result<Sample> {
        match id {
            "fleet-flap-tokens" => self.watchers_with_tokens(binary),
            "fleet-critical" => self.critical_checks(binary),
            "fleet-connect" => self.new_connections(binary),
            "fleet-idle" => self.idle_agents(binary),
            "fleet-sessions" => self.sessions_through_restarts(binary),
            other => bail!("no measurement defined for scenario {other}"),
        }
    }

    /// Lists the critical checks of a healthy catalog. A check changes before each request, so no cache helps.
    fn critical_checks(&self, binary: &Binary) -> Result<Sample> {
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        self.register_healthy_nodes(&server, HEALTHY_NODES)?;
        std::thread::sleep(SETTLE_TIME);
        let mut connection = BlockingConnection::open(server.http())?;
        let list = request("GET", "/v1/health/state/critical", b"");
        let (started, mut latencies) = (Instant::now(), Vec::new());
        while started.elapsed() < self.load_options.window.unwrap_or_default() {
            let check = format!(
                r#"{{"CheckID":"disk","Status":"passing","Output":"{}"}}"#,
                latencies.len()
            );
            let update = format!(
                r#"{{"Node":"host-00000","Address":"10.0.0.1","SkipNodeUpdate":true,"Check":{check}}}"#
            );
            ensure!(
                connection
                    .round_trip(&request("PUT", "/v1/catalog/register", update.as_bytes()))?
                    .status
                    == 200
            );
            let sent = Instant::now();
            let response = connection.round_trip(&list)?;
            latencies.push(sent.elapsed());
            ensure!(
                response.status == 200 && response.body == b"[]",
                "unexpected list: {}",
                response.excerpt()
            );
        }
        Ok(percentiles(latencies))
    }

    /// Reads a key over a new connection each time.
    fn new_connections(&self, binary: &Binary) -> Result<Sample> {
        const GET: &[u8] =
            b"GET /v1/kv/bench-ready?raw HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let (address, window) = (server.http(), self.load_options.window.unwrap_or_default());
        let (started, cpu_before) = (Instant::now(), server.precise_cpu_seconds()?);
        let client = async move || {
            let mut latencies = Vec::new();
            while started.elapsed() < window {
                let sent = Instant::now();
                let mut connection = Connection::open(address).await?;
                let response = connection.round_trip(GET).await?;
                ensure!(
                    response.status == 200 && response.body == b"x",
                    "unexpected value: {}",
                    response.excerpt()
                );
                latencies.push(sent.elapsed());
            }
            Ok(latencies)
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let results = runtime.block_on(async {
            (0..CLIENTS)
                .map(|_| async move { client().await })
                .collect::<JoinSet<_>>()
                .join_all()
                .await
        });
        let latencies = results.into_iter().collect::<Result<Vec<_>>>()?.concat();
        let count = count_to_f64(latencies.len());
        let mut sample = percentiles(latencies);
        sample.set(Metric::Rate, count / started.elapsed().as_secs_f64());
        sample.set(Metric::Cpu, (server.precise_cpu_seconds()? - cpu_before) / count);
        Ok(sample)
    }

    /// Measures the CPU time of three servers per idle agent and second. The control is the same cluster without agents.
    fn idle_agents(&self, binary: &Binary) -> Result<Sample> {
        let cluster = Cluster::start(binary, &self.dir)?;
        std::thread::sleep(SETTLE_TIME);
        let alone = idle_cpu(cluster.servers(), IDLE_WINDOW / 2)?;
        let ports: Vec<_> = cluster.servers().iter().map(Server::ports).collect();
        let launch = |_| {
            Server::launch_at(binary, ServerMode::ClientAgent, &self.dir, Ports::free()?, &ports)?.ready()
        };
        let agents = (0..IDLE_AGENTS).map(launch).collect::<Result<Vec<_>>>()?;
        // The sessions with which the agents proved their readiness expire first.
        std::thread::sleep(FAILURE_WINDOW + SETTLE_TIME);
        let with_agents = idle_cpu(cluster.servers(), IDLE_WINDOW)?;
        let alive = count(
            &cluster.servers()[0],
            "/v1/health/state/passing",
            "\"serfHealth\"",
        )?;
        ensure!(
            alive == agents.len() + ports.len(),
            "only {alive} members are alive"
        );
        let mut sample = Sample::of(Metric::Cpu, with_agents / count_to_f64(IDLE_AGENTS));
        sample.set(Metric::ControlCpu, alone / count_to_f64(IDLE_AGENTS));
        sample.set(Metric::IdleCpu, with_agents);
        Ok(sample)
    }

    /// Counts the agents that keep their sessions while the leader is killed and then every server restarts.
    fn sessions_through_restarts(&self, binary: &Binary) -> Result<Sample> {
        let mut cluster = Cluster::start(binary, &self.dir)?;
        let agents = LightAgents::start(cluster.servers(), self.agents)?;
        std::thread::sleep(SETTLE_TIME);
        let idle = idle_cpu(cluster.servers(), FAILURE_WINDOW)?;
        let memory = cluster
            .servers()
            .iter()
            .map(Server::resident_bytes)
            .collect::<Result<Vec<_>>>()?;
        cluster.fail_leader(Fault::Kill)?;
        cluster.restart_in_turn()?;
        std::thread::sleep(FAILURE_WINDOW);
        let kept = count(&cluster.servers()[0], "/v1/session/list", "\"light-")?;
        drop(agents);
        let mut sample = Sample::of(Metric::Sessions, count_to_f64(kept));
        sample.set(Metric::IdleCpu, idle);
        sample.set(Metric::Memory, memory.into_iter().fold(0.0, f64::max));
        Ok(sample)
    }
}

/// Returns how often `text` occurs in the response to `target`.
fn count(server: &Server, target: &str, text: &str) -> Result<usize> {
    let mut connection = BlockingConnection::open(server.http())?;
    let response = connection.round_trip(&request("GET", target, b""))?;
    ensure!(response.status == 200, "{target}: {}", response.excerpt());
    Ok(memchr::memmem::find_iter(response.body, text).count())
}
