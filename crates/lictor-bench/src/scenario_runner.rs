//! Runs the benchmark phases: starts servers, loads data into them and measures each scenario.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::bench::{Bench, in_round_order};
use crate::blocking_queries::Watchers;
use crate::client_scripts::{KeyRange, List, Put, Register, Rng, Script, TXN_OPS};
use crate::cluster::{Cluster, Fault};
use crate::etcd::EtcdLock;
use crate::go_lock;
use crate::http_client::{BlockingConnection, request};
use crate::load_generator::{Endpoints, LoadOptions, run_load};
use crate::lock_handoff::{self, KvQueuedLock};
use crate::metrics::{Metric, Sample, count_to_f64};
use crate::phase::Phase;
use crate::server_process::{Binary, Product, Server, ServerMode};
use crate::wan_link::WanLink;
use crate::workloads::{Workload, create_sessions};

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

pub(crate) type Scripts = Vec<Box<dyn Script>>;

impl Bench {
    pub(crate) fn run_phase(&mut self, phase: Phase) {
        let measure: fn(&mut Self, &Binary) -> Result<()> = match phase {
            Phase::Small | Phase::Tree | Phase::ClientAgent => return self.run_alternating(phase),
            Phase::Acl => return self.run_acl_phase(),
            Phase::Dns => return self.run_dns_phase(),
            Phase::Datacenters => return self.run_datacenters_phase(),
            Phase::WanLink => match WanLink::obstacle() {
                Some(reason) => return self.skip(phase, reason),
                None => |bench, binary| {
                    bench.measure_each(Phase::WanLink, binary.product, |bench, id| {
                        bench.measure_over_link(id, binary)
                    });
                    Ok(())
                },
            },
            Phase::AclReplication => match WanLink::obstacle() {
                Some(reason) => return self.skip(phase, reason),
                None => Self::run_acl_replication_phase,
            },
            Phase::RoundTrips | Phase::Lan => match WanLink::obstacle() {
                Some(reason) => return self.skip(phase, reason),
                None if phase == Phase::Lan => Self::run_lan_phase,
                None => Self::run_round_trips_phase,
            },
            Phase::History => Self::run_history_phase,
            Phase::Values => Self::run_values_phase,
            Phase::Watch => Self::run_watch_phase,
            Phase::Million => Self::run_million_phase,
            Phase::SessionDestroy => Self::run_session_destroy_phase,
            Phase::Startup => Self::run_startup_phase,
            Phase::Services => Self::run_services_phase,
            Phase::ListWatchers => Self::run_list_watchers_phase,
            Phase::Fleet => |bench, binary| {
                bench.measure_each(Phase::Fleet, binary.product, |bench, id| {
                    bench.measure_fleet(id, binary)
                });
                Ok(())
            },
            Phase::Cluster => Self::run_cluster_phase,
            Phase::Failover => |bench, binary| {
                bench.measure_each(Phase::Failover, binary.product, |bench, id| {
                    bench.failover(id, binary)
                });
                Ok(())
            },
            Phase::SingleFaults => |bench, binary| {
                bench.measure_each(Phase::SingleFaults, binary.product, |bench, id| {
                    bench.measure_single_faults(id, binary)
                });
                Ok(())
            },
            Phase::Disk => Self::run_disk_phase,
            Phase::ClusterMillion => Self::run_cluster_million_phase,
            Phase::Large => Self::run_large_phase,
            Phase::ClusterLarge => Self::run_cluster_large_phase,
        };
        let scenarios = self.selected(phase);
        let binaries = self.participants(&scenarios);
        // These phases run all their rounds on the same servers.
        let starts = if matches!(phase, Phase::History | Phase::Values) {
            1
        } else {
            self.rounds
        };
        for round in 0..starts {
            for binary in in_round_order(&binaries, round) {
                self.attempt(&scenarios, binary.product, |bench| measure(bench, binary));
            }
        }
    }

    /// Starts one server per binary and measures each scenario of `phase` on the servers alternately.
    fn run_alternating(&mut self, phase: Phase) {
        let start = |bench: &Self, binary: &Binary| {
            let server = Server::start(binary, ServerMode::Durable, &bench.dir)?;
            let ranges: &[KeyRange] = if phase == Phase::Tree {
                &[TREE]
            } else {
                &[SMALL, LIST]
            };
            for keys in ranges {
                bench.load(&server, *keys)?;
            }
            let agent = (phase == Phase::ClientAgent).then(|| server.start_client_agent(&bench.dir));
            Ok((server, agent.transpose()?))
        };
        self.alternate(&self.selected(phase), start, |bench, id, (server, agent), _| {
            bench.measure(id, server, agent.as_ref())
        });
    }

    /// Measures a scenario on `server`, or through its `agent`. The resource usage covers both processes.
    fn measure(&self, id: &str, server: &Server, agent: Option<&Server>) -> Result<Sample> {
        let servers = agent.into_iter().chain([server]).collect();
        let (id, server) = (id.trim_start_matches("agent-"), agent.unwrap_or(server));
        match id {
            "handoff-2" => self.handoff(server, 2, false),
            "handoff-100" | "handoff-plain" => self.handoff(server, 100, false),
            "go-lock" => go_lock::measure(server),
            "handoff-queue" => self.handoff(server, 100, true),
            "renew-beside-plain" => self.renew_during_lists(server, 6, ""),
            "renew-beside-6" => self.renew_during_lists(server, 6, GZIP),
            "renew-beside-30" => self.renew_during_lists(server, 30, GZIP),
            _ => {
                let units = count_to_f64(if id == "txn-64" { TXN_OPS } else { 1 });
                let addrs = vec![server.http()];
                run_load(
                    Endpoints { addrs, servers },
                    scripts(id, server)?,
                    self.load_options,
                    units,
                )
            }
        }
    }

    /// Measures the handoff of a contended lock. etcd's lock service always queues its waiters.
    pub(crate) fn handoff(&self, server: &Server, contenders: usize, is_queued: bool) -> Result<Sample> {
        let (addr, sessions) = (server.http(), create_sessions(server, contenders)?);
        let window = self.load_options.window.unwrap_or_default();
        let latencies = if server.product() == Product::Etcd {
            lock_handoff::measure_queued(contenders, window, |n, key| {
                EtcdLock::connect(addr, key, sessions[n].clone())
            })
        } else if is_queued {
            lock_handoff::measure_queued(contenders, window, |n, key| {
                let session = sessions[n].clone();
                async move { KvQueuedLock::connect(addr, &key, &session).await }
            })
        } else {
            lock_handoff::measure(addr, &sessions, window)
        };
        Ok(percentiles(latencies?))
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
        let endpoints = endpoints.into();
        let scripts = Workload::Load(keys).scripts(CLIENTS, endpoints.servers[0])?;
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
            Workload::Put(SMALL).scripts(CLIENTS, server)?,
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

        let mut watchers = Watchers::open(std::slice::from_ref(&server), WATCHED, false)?;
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
        let mut watchers = Watchers::open(std::slice::from_ref(&server), WATCHED, true)?;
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

    fn run_million_phase(&mut self, binary: &Binary) -> Result<()> {
        let mut server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let sample = self.load(&server, MILLION)?;
        self.record("million-load", binary.product, sample);
        std::thread::sleep(SETTLE_TIME);
        let mut memory = Sample::of(Metric::Memory, server.resident_bytes()?);
        memory.set(Metric::AnonymousMemory, server.anonymous_bytes()?);
        self.record("million-memory", binary.product, memory);
        let gets = Workload::Get(MILLION, "").scripts(CLIENTS, &server)?;
        let sample = run_load(&server, gets, self.load_options, 1.0)?;
        self.record("million-get", binary.product, sample);
        self.record("million-restart", binary.product, restart(&mut server, MILLION)?);
        Ok(())
    }

    /// Runs the phase with ten million keys. Consul would need about 20 GB of memory for them.
    fn run_large_phase(&mut self, binary: &Binary) -> Result<()> {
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
        let cluster = Cluster::start(binary, &self.dir)?;
        let leader = cluster.leader()?;
        self.load(cluster.endpoints(&[&cluster.servers()[leader]]), SMALL)?;
        self.measure_each(Phase::Cluster, binary.product, |bench, id| {
            bench.measure_cluster(id, &cluster)
        });
        Ok(())
    }

    /// Injects the fault of scenario `id` into the leader of a new cluster, once per trial.
    fn failover(&self, id: &str, binary: &Binary) -> Result<Sample> {
        let fault = if id.contains("kill") {
            Fault::Kill
        } else {
            Fault::Pause
        };
        let mode = if id.ends_with("tuned") {
            ServerMode::TunedMember
        } else {
            ServerMode::InitialMember
        };
        let mut cluster = Cluster::start_in(mode, binary, &self.dir)?;
        std::thread::sleep(SETTLE_TIME);
        let trials =
            (0..self.trials).map(|_| Ok(Sample::of(Metric::P50, cluster.fail_leader(fault)?.as_secs_f64())));
        let trials: Vec<Sample> = trials.collect::<Result<_>>()?;
        let times = trials.iter().filter_map(|trial| trial.get(Metric::P50));
        let mut sample = Sample::median(&trials);
        sample.set(Metric::Worst, times.fold(0.0, f64::max));
        Ok(sample)
    }

    fn measure_cluster(&self, id: &str, cluster: &Cluster) -> Result<Sample> {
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
        let (servers, count, workload) = match id {
            "cluster-put-64" => (vec![leader], 64, Workload::Put(SMALL)),
            "cluster-put-1" => (vec![leader], 1, Workload::Put(SMALL)),
            "cluster-put-followers" => (followers, 64, Workload::Put(SMALL)),
            "cluster-get-default" => (vec![followers[0]], 64, Workload::Get(SMALL, "")),
            "cluster-get-stale" => (vec![followers[0]], 64, Workload::Get(SMALL, "?stale")),
            "cluster-get-consistent" => (vec![followers[0]], 64, Workload::Get(SMALL, "?consistent")),
            other => bail!("no client scripts defined for scenario {other}"),
        };
        let scripts = workload.scripts(count, leader)?;
        run_load(cluster.endpoints(&servers), scripts, self.load_options, 1.0)
    }

    fn watch_cluster(&self, cluster: &Cluster) -> Result<Sample> {
        let leader = cluster.leader()?;
        self.load(cluster.endpoints(&[&cluster.servers()[leader]]), WATCHED)?;
        std::thread::sleep(SETTLE_TIME);
        let resident = || -> Result<f64> { cluster.servers().iter().map(Server::resident_bytes).sum() };
        let before = resident()?;
        let watchers = Watchers::open(cluster.servers(), WATCHED, false)?;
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
        let caught_up = self.catch_up(binary, &mut self.cluster_with(binary, LARGE)?, LARGE)?;
        self.record("large-catch-up", binary.product, caught_up);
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
        let last = keys.name(keys.count - 1);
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
        // etcd has no mode without persistence.
        if binary.product != Product::Etcd {
            let elapsed = Server::launch(binary, ServerMode::Dev, &self.dir)?.wait_for_first_write()?;
            self.record(
                "start-dev",
                binary.product,
                Sample::of(Metric::Time, elapsed.as_secs_f64()),
            );
        }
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

/// Kills the server with SIGKILL, restarts it, and measures the time until it serves a consistent read of the
/// last of `keys`.
fn restart(server: &mut Server, keys: KeyRange) -> Result<Sample> {
    let elapsed = server.crash_and_read(&keys.name(keys.count - 1))?;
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
    let (count, workload) = match id {
        "put-1" => (1, Workload::Put(SMALL)),
        "put-8" => (8, Workload::Put(SMALL)),
        "put-64" => (64, Workload::Put(SMALL)),
        "put-256" => (256, Workload::Put(SMALL)),
        "get-1" => (1, Workload::Get(SMALL, "")),
        "get-64" => (64, Workload::Get(SMALL, "")),
        "get-consistent" => (64, Workload::Get(SMALL, "?consistent")),
        "recurse" => (8, Workload::List(LIST)),
        "keys-separator" => {
            let target = "/v1/kv/bench/tree/?keys&separator=/";
            return Ok(clients(1, |_| List::new(target, TREE.count / 100)));
        }
        "session-cycle" => (64, Workload::SessionCycle),
        "lock-cycle" => (64, Workload::LockCycle),
        "txn-64" => (64, Workload::Txn(SMALL)),
        "mixed" => (64, Workload::Mixed(SMALL)),
        other => bail!("no client scripts defined for scenario {other}"),
    };
    workload.scripts(count, server)
}
