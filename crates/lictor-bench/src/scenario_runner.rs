//! Runs the benchmark phases: starts servers, loads data into them and measures each scenario.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::blocking_queries::Watchers;
use crate::child_process::is_interrupted;
use crate::client_scripts::{
    Get, KeyRange, List, LockCycle, Mixed, Put, Register, Rng, Script, SessionCycle, TXN_OPS, Txn, session_id,
};
use crate::cluster::{Cluster, Fault};
use crate::etcd::EtcdLock;
use crate::http_client::{BlockingConnection, request};
use crate::large_values::ValueOptions;
use crate::load_generator::{Endpoints, LoadOptions, run_load};
use crate::lock_handoff::{self, KvQueuedLock};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::scenarios::{Phase, SCENARIOS, Scenario};
use crate::server_process::{Binary, Product, Server, ServerMode};

pub(crate) const SMALL: KeyRange = KeyRange::flat("bench/small/", 10_000);
pub(crate) const LIST: KeyRange = KeyRange::flat("bench/list/", 1_000);
const TREE: KeyRange = KeyRange::nested("bench/tree/", 100_000);
const WATCHED: KeyRange = KeyRange::flat("bench/watch/", 10_000);
const MILLION: KeyRange = KeyRange::flat("bench/million/", 1_000_000);
const LARGE: KeyRange = KeyRange::flat("bench/large/", 10_000_000);
const GZIP: &str = "Accept-Encoding: gzip\r\n";
/// Default number of concurrent clients, also used for loading data.
pub(crate) const CLIENTS: usize = 64;
/// Time for which a server is left idle before its memory usage is read.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Pause between measurements, so that background work from one does not affect the next.
pub(crate) const PAUSE: Duration = Duration::from_millis(300);
/// Number of service instances. Each service name has [`INSTANCES`] instances, and each instance has
/// [`CHECKS`] checks.
const SERVICES: usize = 10_000;
const INSTANCES: usize = 100;
const CHECKS: usize = 2;
/// Time over which the CPU usage of an idle server is measured.
const IDLE_WINDOW: Duration = Duration::from_secs(10);
const WAKE_ONE_TIMES: usize = 300;
const WAKE_ALL_TIMES: usize = 5;
/// Number of leader failures injected for each kind of fault.
const FAULTS: usize = 10;

pub(crate) type Scripts = Vec<Box<dyn Script>>;

/// The settings and results of a benchmark run.
pub(crate) struct Bench {
    pub(crate) binaries: Vec<Binary>,
    /// Parent of the servers' data directories. It determines which disk is measured.
    pub(crate) dir: PathBuf,
    pub(crate) rounds: usize,
    pub(crate) load_options: LoadOptions,
    /// Number of locks held by the session that [`Phase::SessionDestroy`] destroys.
    pub(crate) locks: usize,
    /// Number of lightweight client agents in [`Phase::Fleet`].
    pub(crate) agents: usize,
    pub(crate) values: ValueOptions,
    /// ID prefixes of the scenarios to measure. If empty, all scenarios are measured.
    pub(crate) only: Vec<String>,
    pub(crate) results: BTreeMap<(&'static str, Product), Vec<Sample>>,
    /// Remarks for the report, such as the reason why a scenario was skipped.
    pub(crate) notes: Vec<String>,
}

impl Bench {
    /// Measures all selected scenarios.
    pub(crate) fn run(&mut self) -> Result<()> {
        ensure!(
            SCENARIOS.iter().any(|scenario| self.is_selected(scenario)),
            "--only matches no scenario; use --list to print the scenario IDs"
        );
        for phase in [Phase::Small, Phase::Tree, Phase::ClientAgent] {
            self.run_alternating(phase)?;
        }
        for (phase, run) in [
            (
                Phase::History,
                Self::run_history_phase as fn(&mut Self) -> Result<()>,
            ),
            (Phase::Acl, Self::run_acl_phase),
            (Phase::Dns, Self::run_dns_phase),
            (Phase::Values, Self::run_values_phase),
        ] {
            if !self.selected(phase).is_empty() {
                run(self)?;
            }
        }
        for (phase, measure) in [
            (
                Phase::Watch,
                Self::run_watch_phase as fn(&mut Self, &Binary) -> Result<()>,
            ),
            (Phase::LockQueue, Self::run_lock_queue_phase),
            (Phase::Million, Self::run_million_phase),
            (Phase::SessionDestroy, Self::run_session_destroy_phase),
            (Phase::Startup, Self::run_startup_phase),
            (Phase::Services, Self::run_services_phase),
            (Phase::ListWatchers, Self::run_list_watchers_phase),
            (Phase::Fleet, Self::run_fleet_phase),
            (Phase::Cluster, Self::run_cluster_phase),
            (Phase::Disk, Self::run_disk_phase),
            (Phase::ClusterMillion, Self::run_cluster_million_phase),
            (Phase::Large, Self::run_large_phase),
            (Phase::ClusterLarge, Self::run_cluster_large_phase),
        ] {
            let binaries = self.participants(&self.selected(phase));
            for round in 0..self.rounds {
                for binary in in_round_order(&binaries, round) {
                    measure(self, binary)?;
                }
            }
        }
        Ok(())
    }

    fn is_selected(&self, scenario: &Scenario) -> bool {
        self.is_id_selected(scenario.id)
    }

    pub(crate) fn is_id_selected(&self, id: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|prefix| id.starts_with(prefix.as_str()))
    }

    pub(crate) fn selected(&self, phase: Phase) -> Vec<&'static Scenario> {
        SCENARIOS
            .iter()
            .filter(|scenario| scenario.phase == phase && self.is_selected(scenario))
            .collect()
    }

    pub(crate) fn binary(&self, product: Product) -> Option<Binary> {
        self.binaries
            .iter()
            .find(|binary| binary.product == product)
            .cloned()
    }

    /// Returns the binaries with Consul's API on which at least one of `scenarios` is measured.
    pub(crate) fn participants(&self, scenarios: &[&Scenario]) -> Vec<Binary> {
        let takes_part = |binary: &&Binary| {
            scenarios.iter().any(|scenario| match binary.product {
                Product::Lictor | Product::Consul => true,
                Product::Baseline => !scenario.baseline_targets.is_empty(),
                Product::Etcd => false,
            })
        };
        self.binaries.iter().filter(takes_part).cloned().collect()
    }

    /// Prints a remark at once, and keeps it for the report.
    pub(crate) fn note(&mut self, note: String) {
        // This is only progress output, so a closed stderr must not abort the run.
        let _ = writeln!(std::io::stderr(), "{note}");
        self.notes.push(note);
    }

    /// Prints a sample at once, and keeps it for the report.
    pub(crate) fn record(&mut self, id: &'static str, product: Product, sample: Sample) {
        // The server may have been killed during this measurement.
        if is_interrupted() {
            return;
        }
        let metrics: Vec<String> = sample
            .metrics()
            .map(|(metric, value)| format!("{} {}", metric.name(), metric.format(value)))
            .collect();
        // This is only progress output, so a closed stderr must not abort the run.
        let _ = writeln!(
            std::io::stderr(),
            "{id:19} {:8} {}",
            product.name(),
            metrics.join(", ")
        );
        self.results.entry((id, product)).or_default().push(sample);
    }

    /// Starts one server per binary and measures each scenario of `phase` on the servers alternately.
    fn run_alternating(&mut self, phase: Phase) -> Result<()> {
        let scenarios = self.selected(phase);
        let mut servers = BTreeMap::new();
        for binary in &self.participants(&scenarios) {
            let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
            for keys in if phase == Phase::Tree {
                &[TREE][..]
            } else {
                &[SMALL, LIST]
            } {
                self.load(&server, *keys)?;
            }
            let agent = (phase == Phase::ClientAgent).then(|| server.start_client_agent(&self.dir));
            servers.insert(binary.product, (server, agent.transpose()?));
        }
        for round in 0..self.rounds {
            for scenario in &scenarios {
                for binary in in_round_order(&self.participants(&[scenario]), round) {
                    std::thread::sleep(PAUSE);
                    let (server, agent) = &servers[&binary.product];
                    let sample = self
                        .measure(scenario.id, server, agent.as_ref())
                        .with_context(|| {
                            format!(
                                "failed to run scenario {} on {}",
                                scenario.id,
                                binary.product.name()
                            )
                        })?;
                    self.record(scenario.id, binary.product, sample);
                }
            }
        }
        Ok(())
    }

    /// Measures a scenario on `server`, or through its `agent`. The resource usage covers both processes.
    fn measure(&self, id: &str, server: &Server, agent: Option<&Server>) -> Result<Sample> {
        let servers = agent.into_iter().chain([server]).collect();
        let (id, server) = (id.trim_start_matches("agent-"), agent.unwrap_or(server));
        let contenders = match id {
            "handoff-2" => 2,
            "handoff-100" => 100,
            "renew-beside-plain" => return self.renew_during_lists(server, 6, ""),
            "renew-beside-6" => return self.renew_during_lists(server, 6, GZIP),
            "renew-beside-30" => return self.renew_during_lists(server, 30, GZIP),
            _ => {
                let units = if id == "txn-64" {
                    count_to_f64(TXN_OPS)
                } else {
                    1.0
                };
                let addrs = vec![server.http()];
                return run_load(
                    Endpoints { addrs, servers },
                    scripts(id, server)?,
                    self.load_options,
                    units,
                );
            }
        };
        let sessions = create_sessions(server, contenders)?;
        Ok(percentiles(lock_handoff::measure(
            server.http(),
            &sessions,
            self.load_options.window.unwrap_or_default(),
        )?))
    }

    /// Measures `scripts` on `server` and on its `control`, which lacks the feature under test, and adds the
    /// ratios between the two to the sample. `round` determines which of them runs first.
    pub(crate) fn measure_against_control(
        &self,
        server: &Server,
        control: Option<&Server>,
        round: usize,
        scripts: impl Fn() -> Scripts,
    ) -> Result<Sample> {
        let measure = |server: &Server| {
            std::thread::sleep(PAUSE);
            run_load(server, scripts(), self.load_options, 1.0)
        };
        let Some(control) = control else {
            return measure(server);
        };
        let (mut with, without) = if round.is_multiple_of(2) {
            (measure(server)?, measure(control)?)
        } else {
            let without = measure(control)?;
            (measure(server)?, without)
        };
        if let (Some(rate), Some(control_rate)) = (with.get(Metric::Rate), without.get(Metric::Rate)) {
            with.set(Metric::ControlRatio, rate / control_rate);
        }
        if let (Some(cpu), Some(control_cpu)) = (with.get(Metric::Cpu), without.get(Metric::Cpu)) {
            with.set(Metric::ControlCpu, control_cpu);
            with.set(Metric::CpuRatio, cpu / control_cpu);
        }
        Ok(with)
    }

    /// Renews a session repeatedly while `readers` clients list all keys. In the sample, `Time` is the
    /// latency of the slowest renewal and `Rate` is the number of lists per second.
    fn renew_during_lists(&self, server: &Server, readers: usize, headers: &str) -> Result<Sample> {
        let all = format!("GET /v1/kv/bench/tree/?recurse HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        let session = create_sessions(server, 1)?.remove(0);
        let renew = request("PUT", &format!("/v1/session/renew/{session}"), b"");
        let window = self.load_options.window.unwrap_or(IDLE_WINDOW);
        let stop = AtomicBool::new(false);
        let lists = AtomicU32::new(0);
        let read = || -> Result<()> {
            let mut connection = BlockingConnection::open(server.http())?;
            while !stop.load(Ordering::Relaxed) {
                connection.round_trip(all.as_bytes())?;
                lists.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        let started = Instant::now();
        let latencies = std::thread::scope(|scope| {
            let readers: Vec<_> = (0..readers).map(|_| scope.spawn(read)).collect();
            let latencies = renewals(server, &renew, window);
            stop.store(true, Ordering::Relaxed);
            for reader in readers {
                reader.join().map_err(|_| anyhow!("reader thread panicked"))??;
            }
            latencies
        })?;
        let longest = latencies.iter().max().copied().unwrap_or_default();
        let mut sample = percentiles(latencies);
        sample.set(Metric::Time, longest.as_secs_f64());
        sample.set(
            Metric::Rate,
            f64::from(lists.into_inner()) / started.elapsed().as_secs_f64(),
        );
        Ok(sample)
    }

    /// Populates the server by writing each of `keys` once, in transactions. The returned sample's rate is in
    /// keys per second.
    pub(crate) fn load<'a>(&self, endpoints: impl Into<Endpoints<'a>>, keys: KeyRange) -> Result<Sample> {
        let scripts = clients(CLIENTS, |n| Txn::load(keys, n, CLIENTS));
        let mut sample = run_load(
            endpoints,
            scripts,
            LoadOptions {
                window: None,
                ..self.load_options
            },
            count_to_f64(TXN_OPS),
        )?;
        if let Some(rate) = sample.get(Metric::Rate) {
            sample.set(Metric::Rate, rate * count_to_f64(TXN_OPS));
        }
        Ok(sample)
    }

    /// Measures PUT throughput after letting the server settle, because opening or closing 10,000
    /// blocking-query connections leaves it with background work.
    fn measure_puts(&self, server: &Server) -> Result<Sample> {
        std::thread::sleep(SETTLE_TIME);
        run_load(
            server,
            clients(CLIENTS, |_| Put::new(SMALL)),
            self.load_options,
            1.0,
        )
    }

    fn run_watch_phase(&mut self, binary: &Binary) -> Result<()> {
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        self.load(&server, SMALL)?;
        self.load(&server, WATCHED)?;
        std::thread::sleep(SETTLE_TIME);
        let resident = server.resident_bytes()?;

        let mut watchers = Watchers::open(&[server.http()], WATCHED, false)?;
        std::thread::sleep(SETTLE_TIME);
        let bytes_per_watcher = (server.resident_bytes()? - resident) / count_to_f64(watchers.count());
        self.record(
            "watch-memory",
            binary.product,
            Sample::of(Metric::Memory, bytes_per_watcher),
        );
        let mut with = self.measure_puts(&server)?;
        let mut latencies = Vec::with_capacity(WAKE_ONE_TIMES);
        let mut rng = Rng::new(7);
        for _ in 0..WAKE_ONE_TIMES {
            latencies.push(watchers.wake_one(rng.below(WATCHED.count))?);
        }
        self.record("watch-wake-one", binary.product, percentiles(latencies));
        // Consul keeps a blocking query running until it times out, even after the client disconnects. End
        // all queries by rewriting the watched keys before closing their connections.
        self.load(&server, WATCHED)?;
        drop(watchers);
        server.wait_for_descriptors_below(WATCHED.count / 2)?;
        let without = self.measure_puts(&server)?;
        let mut watchers = Watchers::open(&[server.http()], WATCHED, true)?;
        let again = self.measure_puts(&server)?;
        if let (Some(first), Some(without), Some(again)) = (
            with.get(Metric::Rate),
            without.get(Metric::Rate),
            again.get(Metric::Rate),
        ) {
            with.set(Metric::ControlRatio, f64::midpoint(first, again) / without);
        }
        self.record("watch-put", binary.product, with);
        for _ in 0..WAKE_ALL_TIMES {
            std::thread::sleep(Duration::from_secs(1));
            let elapsed = watchers.wake_all()?;
            self.record(
                "watch-wake-all",
                binary.product,
                Sample::of(Metric::Time, elapsed.as_secs_f64()),
            );
        }
        Ok(())
    }

    /// Measures Lictor and then etcd. Consul has no lock queue.
    fn run_lock_queue_phase(&mut self, binary: &Binary) -> Result<()> {
        const CONTENDERS: usize = 100;
        if binary.product != Product::Lictor {
            return Ok(());
        }
        let window = self.load_options.window.unwrap_or_default();
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let (addr, sessions) = (server.http(), create_sessions(&server, CONTENDERS)?);
        let latencies = lock_handoff::measure_queued(CONTENDERS, window, |n, key| {
            let session = sessions[n].clone();
            async move { KvQueuedLock::connect(addr, &key, &session).await }
        })?;
        self.record("handoff-queue", Product::Lictor, percentiles(latencies));
        drop(server);
        let Some(binary) = self.binary(Product::Etcd) else {
            return Ok(());
        };
        let etcd = Server::start(&binary, ServerMode::Durable, &self.dir)?;
        let addr = etcd.http();
        let connect = |_, name: String| async move { EtcdLock::connect(addr, &name).await };
        let latencies = lock_handoff::measure_queued(CONTENDERS, window, connect)?;
        self.record("handoff-queue", Product::Etcd, percentiles(latencies));
        Ok(())
    }

    fn run_million_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let sample = self.load(&server, MILLION)?;
        self.record("million-load", binary.product, sample);
        std::thread::sleep(SETTLE_TIME);
        let resident = server.resident_bytes()?;
        self.record(
            "million-memory",
            binary.product,
            Sample::of(Metric::Memory, resident),
        );
        let sample = run_load(
            &server,
            clients(CLIENTS, |n| Get::new(MILLION, "", n)),
            self.load_options,
            1.0,
        )?;
        self.record("million-get", binary.product, sample);
        self.record("million-restart", binary.product, restart(&mut server, MILLION)?);
        Ok(())
    }

    /// Runs the phase with ten million keys. Skips Consul, which needs about 20 GB of memory for them.
    fn run_large_phase(&mut self, binary: &Binary) -> Result<()> {
        if binary.product == Product::Consul {
            return Ok(());
        }
        let mut server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        self.load(&server, LARGE)?;
        std::thread::sleep(SETTLE_TIME);
        self.record("large-restart", binary.product, restart(&mut server, LARGE)?);
        std::thread::sleep(SETTLE_TIME);
        self.record(
            "large-memory",
            binary.product,
            Sample::of(Metric::Memory, server.resident_bytes()?),
        );
        self.record("large-save", binary.product, snapshot(&server, "save")?);
        Ok(())
    }

    fn run_services_phase(&mut self, binary: &Binary) -> Result<()> {
        let all = |register: fn(usize) -> Vec<u8>| {
            clients(CLIENTS, |n| Register::new(register, n, CLIENTS, SERVICES))
        };
        let once = LoadOptions {
            window: None,
            ..self.load_options
        };
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        run_load(&server, all(catalog_register_request), once, 1.0)?;
        std::thread::sleep(PAUSE);
        let name = service_name(0);
        let lists = clients(8, |_| {
            List::new(&format!("/v1/health/service/{name}"), INSTANCES * CHECKS)
        });
        let sample = run_load(&server, lists, self.load_options, 1.0)?;
        self.record("services-health", binary.product, sample);
        // Skip the idle CPU scenario for Consul: its agent takes minutes to register 10,000 services, because
        // each registration scans all existing ones.
        if binary.product == Product::Consul {
            return Ok(());
        }
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        run_load(&server, all(agent_register_request), once, 1.0)?;
        std::thread::sleep(SETTLE_TIME);
        let before = server.usage()?.cpu_seconds;
        std::thread::sleep(IDLE_WINDOW);
        let idle = (server.usage()?.cpu_seconds - before) / IDLE_WINDOW.as_secs_f64();
        self.record("services-idle", binary.product, Sample::of(Metric::IdleCpu, idle));
        Ok(())
    }

    fn run_cluster_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut cluster = Cluster::start(binary, &self.dir)?;
        let leader = cluster.leader()?;
        self.load(cluster.endpoints(&[&cluster.servers()[leader]]), SMALL)?;
        for scenario in self.selected(Phase::Cluster) {
            std::thread::sleep(PAUSE);
            let sample = self.measure_cluster(scenario.id, &mut cluster).with_context(|| {
                format!(
                    "failed to run scenario {} on {}",
                    scenario.id,
                    binary.product.name()
                )
            })?;
            self.record(scenario.id, binary.product, sample);
        }
        Ok(())
    }

    fn measure_cluster(&self, id: &str, cluster: &mut Cluster) -> Result<Sample> {
        let fault = match id {
            "cluster-kill" => Some(Fault::Kill),
            "cluster-pause" => Some(Fault::Pause),
            _ => None,
        };
        if let Some(fault) = fault {
            let elapsed = (0..FAULTS).map(|_| cluster.fail_leader(fault));
            return Ok(percentiles(elapsed.collect::<Result<_>>()?));
        }
        if id == "cluster-transfer" {
            let (longest, failed) = cluster.measure_leadership_transfer()?;
            let mut sample = Sample::of(Metric::Time, longest.as_secs_f64());
            sample.set(Metric::Failed, count_to_f64(failed));
            return Ok(sample);
        }
        if id == "cluster-watch-memory" {
            return self.watch_cluster(cluster);
        }
        let (leader, followers) = (&cluster.servers()[cluster.leader()?], cluster.followers()?);
        let (servers, scripts) = match id {
            "cluster-put-64" => (vec![leader], clients(64, |_| Put::new(SMALL))),
            "cluster-put-1" => (vec![leader], clients(1, |_| Put::new(SMALL))),
            "cluster-put-followers" => (followers, clients(64, |_| Put::new(SMALL))),
            "cluster-get-default" => (vec![followers[0]], clients(64, |n| Get::new(SMALL, "", n))),
            "cluster-get-stale" => (vec![followers[0]], clients(64, |n| Get::new(SMALL, "?stale", n))),
            "cluster-get-consistent" => (
                vec![followers[0]],
                clients(64, |n| Get::new(SMALL, "?consistent", n)),
            ),
            other => bail!("no client scripts defined for scenario {other}"),
        };
        run_load(cluster.endpoints(&servers), scripts, self.load_options, 1.0)
    }

    fn watch_cluster(&self, cluster: &Cluster) -> Result<Sample> {
        let leader = cluster.leader()?;
        self.load(cluster.endpoints(&[&cluster.servers()[leader]]), WATCHED)?;
        std::thread::sleep(SETTLE_TIME);
        let resident = || -> Result<f64> { cluster.servers().iter().map(Server::resident_bytes).sum() };
        let before = resident()?;
        let addrs: Vec<_> = cluster.servers().iter().map(Server::http).collect();
        let watchers = Watchers::open(&addrs, WATCHED, false)?;
        std::thread::sleep(SETTLE_TIME);
        let bytes_per_watcher = (resident()? - before) / count_to_f64(watchers.count());
        // Consul keeps a blocking query running until it times out, even after the client disconnects. End
        // all queries by rewriting the watched keys before closing their connections.
        self.load(cluster.endpoints(&[&cluster.servers()[leader]]), WATCHED)?;
        Ok(Sample::of(Metric::Memory, bytes_per_watcher))
    }

    fn cluster_with(&self, binary: &Binary, keys: KeyRange) -> Result<Cluster> {
        let cluster = Cluster::start(binary, &self.dir)?;
        self.load(cluster.endpoints(&[&cluster.servers()[cluster.leader()?]]), keys)?;
        std::thread::sleep(SETTLE_TIME);
        Ok(cluster)
    }

    fn run_cluster_million_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut cluster = self.cluster_with(binary, MILLION)?;
        let leader = cluster.leader()?;
        let saved = snapshot(&cluster.servers()[leader], "save")?;
        self.record("cluster-snapshot-save", binary.product, saved);
        let caught_up = self.catch_up(binary, &mut cluster, MILLION)?;
        self.record("cluster-catch-up", binary.product, caught_up);
        let restored = snapshot(&cluster.servers()[leader], "restore")?;
        self.record("cluster-snapshot-restore", binary.product, restored);
        Ok(())
    }

    fn run_cluster_large_phase(&mut self, binary: &Binary) -> Result<()> {
        if binary.product == Product::Lictor {
            let caught_up = self.catch_up(binary, &mut self.cluster_with(binary, LARGE)?, LARGE)?;
            self.record("large-catch-up", binary.product, caught_up);
        }
        Ok(())
    }

    /// Measures how long a new, empty server takes to catch up while clients write.
    fn catch_up(&self, binary: &Binary, cluster: &mut Cluster, keys: KeyRange) -> Result<Sample> {
        let leader = cluster.leader()?;
        let baseline = run_load(
            cluster.endpoints(&[&cluster.servers()[leader]]),
            clients(CLIENTS, |_| Put::new(SMALL)),
            self.load_options,
            1.0,
        )?;
        let last = format!("/v1/kv/{}?stale", keys.name(keys.count - 1));
        let addrs = vec![cluster.servers()[leader].http()];
        let (load_options, dir) = (self.load_options, self.dir.clone());
        let caught_up = AtomicBool::new(false);
        let (elapsed, during) = std::thread::scope(|scope| {
            // Keep writing, one measurement window after another, until the new server has caught up. Report
            // the window whose p99 latency is the median.
            let writing = scope.spawn(|| {
                let write = || {
                    let endpoints = Endpoints {
                        addrs: addrs.clone(),
                        servers: Vec::new(),
                    };
                    run_load(
                        endpoints,
                        clients(CLIENTS, |_| Put::new(SMALL)),
                        load_options,
                        1.0,
                    )
                };
                let mut windows = vec![write()?];
                while !caught_up.load(Ordering::Relaxed) {
                    windows.push(write()?);
                }
                let p99 = |window: &Sample| window.get(Metric::P99).unwrap_or_default();
                windows.sort_by(|one, other| p99(one).total_cmp(&p99(other)));
                Ok(windows.swap_remove(windows.len() / 2))
            });
            let elapsed = cluster.add_server(binary, &dir, &last);
            caught_up.store(true, Ordering::Relaxed);
            (elapsed, writing.join())
        });
        let during: Result<Sample> = during.map_err(|_| anyhow!("load generator thread panicked"))?;
        let mut sample = Sample::of(Metric::Time, elapsed?.as_secs_f64());
        if let (Some(baseline), Some(during)) = (baseline.get(Metric::P99), during?.get(Metric::P99)) {
            sample.set(Metric::P99, during);
            sample.set(Metric::ControlRatio, baseline / during);
        }
        Ok(sample)
    }

    fn run_startup_phase(&mut self, binary: &Binary) -> Result<()> {
        let elapsed = Server::launch(binary, ServerMode::Dev, &self.dir)?.wait_for_first_write()?;
        self.record(
            "start-dev",
            binary.product,
            Sample::of(Metric::Time, elapsed.as_secs_f64()),
        );
        let mut server = Server::launch(binary, ServerMode::Durable, &self.dir)?;
        let elapsed = server.wait_for_first_write()?;
        self.record(
            "start-durable",
            binary.product,
            Sample::of(Metric::Time, elapsed.as_secs_f64()),
        );
        std::thread::sleep(SETTLE_TIME);
        let resident = server.resident_bytes()?;
        self.record(
            "empty-memory",
            binary.product,
            Sample::of(Metric::Memory, resident),
        );
        Ok(())
    }
}

/// Returns `items` in the order in which a round measures them. Odd rounds reverse the order, so that no server
/// always runs first.
pub(crate) fn in_round_order<T>(items: &[T], round: usize) -> Vec<&T> {
    let mut order: Vec<&T> = items.iter().collect();
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

/// Kills the server with SIGKILL, restarts it, and measures the time until it serves a consistent read of the
/// last of `keys`.
fn restart(server: &mut Server, keys: KeyRange) -> Result<Sample> {
    server.kill_and_relaunch()?;
    let last = format!("/v1/kv/{}?consistent", keys.name(keys.count - 1));
    let elapsed = server.wait_for_success("GET", &last, b"")?;
    Ok(Sample::of(Metric::Time, elapsed.as_secs_f64()))
}

/// Measures the duration of `snapshot save` or `snapshot restore`.
fn snapshot(server: &Server, verb: &str) -> Result<Sample> {
    let file = server.dir().join("snapshot");
    let started = Instant::now();
    server.command(&[
        "snapshot",
        verb,
        file.to_str().context("snapshot path is not valid UTF-8")?,
    ])?;
    Ok(Sample::of(Metric::Time, started.elapsed().as_secs_f64()))
}

fn service_name(n: usize) -> String {
    format!("bench-{}", n / INSTANCES)
}

/// Returns a request that registers service `n` and its checks in the catalog, on one of 100 nodes.
fn catalog_register_request(n: usize) -> Vec<u8> {
    let (name, node) = (service_name(n), n % INSTANCES);
    let check = |check: usize| {
        format!(
            r#"{{"Node":"bench-{node}","CheckID":"{n}-{check}","Name":"check {check}","Status":"passing","ServiceID":"{n}"}}"#
        )
    };
    let body = format!(
        r#"{{"Node":"bench-{node}","Address":"127.0.0.1","SkipNodeUpdate":true,"Service":{{"ID":"{n}","Service":"{name}","Port":80,"Tags":["a","b"]}},"Checks":[{},{}]}}"#,
        check(1),
        check(2)
    );
    request("PUT", "/v1/catalog/register", body.as_bytes())
}

/// Returns a request that registers service `n` with the server's local agent, with two passing checks whose
/// TTL is one hour.
fn agent_register_request(n: usize) -> Vec<u8> {
    let name = service_name(n);
    let body = format!(
        r#"{{"ID":"{n}","Name":"{name}","Port":80,"Checks":[{{"TTL":"1h","Status":"passing"}},{{"TTL":"1h","Status":"passing"}}]}}"#
    );
    request("PUT", "/v1/agent/service/register", body.as_bytes())
}

/// Renews a session every 5 ms for the duration of `window` and returns the latency of each renewal.
fn renewals(server: &Server, renew: &[u8], window: Duration) -> Result<Vec<Duration>> {
    let mut connection = BlockingConnection::open(server.http())?;
    let end = Instant::now() + window;
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
        let started = Instant::now();
        let status = connection.round_trip(renew)?.status;
        ensure!(status == 200, "session renewal failed with HTTP status {status}");
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

pub(crate) fn percentiles(mut latencies: Vec<Duration>) -> Sample {
    latencies.sort_unstable();
    let at = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64();
    let mut sample = Sample::of(Metric::P50, at(50));
    sample.set(Metric::P99, at(99));
    sample
}

pub(crate) fn clients<S: Script + 'static>(count: usize, script: impl Fn(usize) -> S) -> Scripts {
    (0..count)
        .map(|n| Box::new(script(n)) as Box<dyn Script>)
        .collect()
}

/// Returns the client scripts (request loops) for a single-server scenario of [`Phase::Small`] or
/// [`Phase::Tree`].
fn scripts(id: &str, server: &Server) -> Result<Scripts> {
    Ok(match id {
        "put-1" => clients(1, |_| Put::new(SMALL)),
        "put-8" => clients(8, |_| Put::new(SMALL)),
        "put-64" => clients(64, |_| Put::new(SMALL)),
        "put-256" => clients(256, |_| Put::new(SMALL)),
        "get-1" => clients(1, |n| Get::new(SMALL, "", n)),
        "get-64" => clients(64, |n| Get::new(SMALL, "", n)),
        "get-consistent" => clients(64, |n| Get::new(SMALL, "?consistent", n)),
        "recurse" => clients(8, |_| List::new("/v1/kv/bench/list/?recurse", LIST.count)),
        "keys-separator" => clients(1, |_| {
            List::new("/v1/kv/bench/tree/?keys&separator=/", TREE.count / 100)
        }),
        "session-cycle" => clients(64, |_| SessionCycle::default()),
        "lock-cycle" => {
            let sessions = create_sessions(server, 64)?;
            clients(64, |n| LockCycle::new(&sessions[n]))
        }
        "txn-64" => clients(CLIENTS, |n| Txn::endless(SMALL, n, CLIENTS)),
        "mixed" => clients(64, |n| Mixed::new(SMALL, n)),
        other => bail!("no client scripts defined for scenario {other}"),
    })
}

fn create_sessions(server: &Server, count: usize) -> Result<Vec<String>> {
    let mut connection = BlockingConnection::open(server.http())?;
    let create = request("PUT", "/v1/session/create", b"{\"LockDelay\":\"0s\"}");
    (0..count)
        .map(|_| session_id(connection.round_trip(&create)?.body))
        .collect()
}
