//! Benchmarks Lictor's throughput, latency and use of CPU, disk and memory, optionally alternating with
//! Consul and etcd on the same machine.
//!
//! The tool starts each server with an empty data directory on loopback ports, sends load over plain
//! HTTP/1.1, gRPC or DNS, reads the kernel's counters for the server processes, and prints Markdown tables. It
//! validates responses only as far as correct results require: every write must be acknowledged, every list must be
//! complete, and every large value must be the one that was written.
//!
//! ```text
//! scenarios (workloads and targets) ──> phases (start servers, load data, run rounds)
//!                                            │
//! client_scripts (requests, no I/O) ──> load_generator (connections, timing) ──> metrics ──> report, results_file
//! blocking_queries, lock_handoff, cluster, fleet and others (own timing) ───────────┘
//! ```

mod acl;
mod acl_replication;
mod bench;
mod blocking_queries;
mod child_process;
mod client_scripts;
mod cluster;
mod datacenters;
mod delayed_cluster;
mod disk_use;
mod dns;
mod etcd;
mod fleet;
mod go_lock;
mod grpc_codec;
mod history;
mod http_client;
mod large_values;
mod light_agents;
mod list_watchers;
mod load_generator;
mod lock_handoff;
mod metrics;
mod phase;
mod report;
mod results_file;
mod scenario_runner;
mod scenarios;
mod server_process;
mod session_destroy;
mod single_faults;
mod value_client;
mod wan_link;
mod workloads;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::bench::Bench;
use crate::large_values::ValueOptions;
use crate::load_generator::LoadOptions;
use crate::server_process::{Binary, Product};

/// Number of file descriptors that the load generator and each server need for 10,000 watchers.
const REQUIRED_DESCRIPTORS: u64 = 16_000;

/// Benchmark a Lictor binary and optionally compare it with Consul and etcd.
#[derive(Debug, Parser)]
struct Options {
    /// Path of the Lictor binary to benchmark
    #[arg(long, env = "LICTOR_BIN")]
    lictor: Option<PathBuf>,
    /// Path of an earlier Lictor binary, the reference for the targets that compare two builds
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Path of a Consul binary to benchmark for comparison
    #[arg(long, env = "CONSUL_BIN")]
    consul: Option<PathBuf>,
    /// Path of an etcd binary to benchmark for comparison
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Directory on the disk to measure, in which temporary data directories are created and removed
    #[arg(long, default_value = "bench-data")]
    dir: PathBuf,
    /// File to which the results are written as JSON, for scripts/performance-page
    #[arg(long)]
    results: Option<PathBuf>,
    /// Number of times each scenario is measured; the report shows medians [default: 3, or 1 for slow scenarios]
    #[arg(long)]
    rounds: Option<usize>,
    /// Duration of one measurement in seconds [default: 2, or 8 for the fleet-* scenarios]
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of leader failures in each failover scenario
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    trials: u16,
    /// Number of load generator threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Number of locks held by the session that the destroy-* scenarios destroy
    #[arg(long, default_value_t = 500_000)]
    locks: usize,
    /// Number of lightweight client agents in the fleet-sessions scenario
    #[arg(long, default_value_t = 10_000)]
    agents: usize,
    /// Number of global ACL tokens in the wan-acl-* scenarios; their titles and targets assume the default
    #[arg(long, default_value_t = acl_replication::REPLICATED_TOKENS)]
    tokens: usize,
    #[command(flatten)]
    values: ValueOptions,
    /// Run only the scenarios whose ID starts with this prefix; may be repeated
    #[arg(long)]
    only: Vec<String>,
    /// List all scenarios with their IDs and exit
    #[arg(long)]
    list: bool,
}

impl Options {
    fn into_bench(self) -> Result<Bench> {
        let window = self.seconds.map(Duration::try_from_secs_f64).transpose();
        let window = window.context("invalid value for --seconds")?;
        ensure!(
            window != Some(Duration::ZERO) && self.rounds != Some(0),
            "--seconds and --rounds must be greater than 0"
        );
        Ok(Bench {
            binaries: Vec::new(),
            dir: self.dir,
            chosen_rounds: self.rounds,
            chosen_window: window,
            rounds: 0,
            load_options: LoadOptions {
                threads: self.threads,
                window,
            },
            trials: self.trials,
            locks: self.locks,
            agents: self.agents,
            tokens: self.tokens,
            values: self.values,
            only: self.only,
            results: BTreeMap::new(),
            failures: BTreeMap::new(),
            skipped: BTreeMap::new(),
            notes: Vec::new(),
        })
    }
}

fn main() -> ExitCode {
    match run(Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The error cannot be reported if stderr is closed.
            let _ = writeln!(std::io::stderr(), "lictor-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: Options) -> Result<()> {
    let mut out = std::io::stdout().lock();
    if options.list {
        for scenario in scenarios::SCENARIOS {
            writeln!(out, "{:24} {}", scenario.id, scenario.title)?;
        }
        return Ok(());
    }
    ensure!(
        options.lictor.is_some() || options.consul.is_some() || options.etcd.is_some(),
        "no binary to benchmark: specify --lictor PATH, --consul PATH or --etcd PATH"
    );
    raise_descriptor_limit();
    child_process::kill_all_on_signal()?;
    let paths = [
        (Product::Lictor, options.lictor.clone()),
        (Product::Baseline, options.baseline.clone()),
        (Product::Consul, options.consul.clone()),
        (Product::Etcd, options.etcd.clone()),
    ];
    let results_path = options.results.clone();
    let mut bench = options.into_bench()?;
    for (product, path) in paths {
        if let Some(path) = path {
            bench.binaries.push(Binary::copy(product, &path, &bench.dir)?);
        }
    }
    let environment = bench.describe_environment()?;
    let save = |bench: &Bench, is_finished| match &results_path {
        Some(path) => bench.write_results(path, &environment, is_finished),
        None => Ok(()),
    };
    let outcome = bench.run(|bench| save(bench, false));
    // Keep the partial results even if the run failed.
    let saved = save(&bench, outcome.is_ok());
    let printed = writeln!(out, "```json\n{environment:#}\n```\n\n{}", bench.report());
    for binary in &bench.binaries {
        // Ignore a failure to delete the temporary copy of the binary: it then remains in the directory that
        // the user chose with `--dir`.
        let _ = fs::remove_file(&binary.path);
    }
    outcome.and(saved)?;
    printed?;
    ensure!(
        bench.failures.is_empty(),
        "some measurements failed; the end of the report lists them"
    );
    Ok(())
}

/// Raises the file descriptor limit, which the servers inherit. A failure is ignored here; the blocking-query
/// scenarios then fail when they run out of descriptors.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit
        .current
        .is_some_and(|current| current < REQUIRED_DESCRIPTORS)
    {
        let _ = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: limit.maximum,
                maximum: limit.maximum,
            },
        );
    }
}
