//! Benchmarks Lictor's throughput, latency and use of CPU, disk and memory, optionally alternating with
//! Consul on the same machine.
//!
//! The tool starts each server with an empty data directory on loopback ports, sends load over plain
//! HTTP/1.1 or DNS, reads the kernel's counters for the server processes, and prints Markdown tables. It validates
//! responses only as far as correct results require: every write must be acknowledged, every list must be
//! complete, and every large value must be the one that was written.
//!
//! ```text
//! scenarios (workloads and targets) ──> phases (start servers, load data, run rounds)
//!                                            │
//! client_scripts (requests, no I/O) ──> load_generator (connections, timing) ──> metrics ──> report
//! blocking_queries, lock_handoff, cluster, fleet and others (own timing) ───────────┘
//! ```

mod acl;
mod blocking_queries;
mod child_process;
mod client_scripts;
mod cluster;
mod disk_use;
mod dns;
mod etcd;
mod fleet;
mod history;
mod http_client;
mod large_values;
mod light_agents;
mod list_watchers;
mod load_generator;
mod lock_handoff;
mod metrics;
mod report;
mod scenario_runner;
mod scenarios;
mod server_process;
mod session_destroy;
mod value_client;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::large_values::ValueOptions;
use crate::load_generator::LoadOptions;
use crate::scenario_runner::Bench;
use crate::server_process::{Binary, Product};

/// Number of file descriptors that the load generator and each server need for 10,000 watchers.
const REQUIRED_DESCRIPTORS: u64 = 16_000;

/// Benchmark a Lictor binary and optionally compare it with Consul.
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
    /// Path of an etcd binary, which is measured in the handoff-queue and values-* scenarios
    #[arg(long, env = "ETCD_BIN")]
    etcd: Option<PathBuf>,
    /// Directory on the disk to measure, in which temporary data directories are created and removed
    #[arg(long, default_value = "bench-data")]
    dir: PathBuf,
    /// Number of times each scenario is measured; the report shows medians
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of one measurement in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of load generator threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Number of locks held by the session that the destroy-* scenarios destroy
    #[arg(long, default_value_t = 500_000)]
    locks: usize,
    /// Number of lightweight client agents in the fleet-sessions scenario
    #[arg(long, default_value_t = 10_000)]
    agents: usize,
    #[command(flatten)]
    values: ValueOptions,
    /// Run only the scenarios whose ID starts with this prefix; may be repeated
    #[arg(long)]
    only: Vec<String>,
    /// List all scenarios with their IDs and exit
    #[arg(long)]
    list: bool,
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
    let window = Duration::try_from_secs_f64(options.seconds).context("invalid value for --seconds")?;
    ensure!(
        !window.is_zero() && options.rounds > 0,
        "--seconds and --rounds must be greater than 0"
    );
    ensure!(
        options.lictor.is_some() || options.consul.is_some() || options.etcd.is_some(),
        "no binary to benchmark: specify --lictor PATH, --consul PATH or --etcd PATH"
    );
    raise_descriptor_limit();
    child_process::kill_all_on_signal()?;
    let paths = [
        (Product::Lictor, options.lictor),
        (Product::Baseline, options.baseline),
        (Product::Consul, options.consul),
        (Product::Etcd, options.etcd),
    ];
    let binaries: Vec<Binary> = paths
        .into_iter()
        .filter_map(|(product, path)| Some((product, path?)))
        .map(|(product, path)| Binary::copy(product, &path, &options.dir))
        .collect::<Result<_>>()?;
    let mut phases = Bench {
        binaries,
        dir: options.dir,
        rounds: options.rounds,
        load_options: LoadOptions {
            threads: options.threads,
            window: Some(window),
        },
        locks: options.locks,
        agents: options.agents,
        values: options.values,
        only: options.only,
        results: BTreeMap::new(),
        notes: Vec::new(),
    };
    let outcome = phases.run();
    // Print the partial results even if the run failed.
    let printed = writeln!(out, "{}\n{}", describe_environment(&phases), phases.report());
    for binary in &phases.binaries {
        // Ignore a failure to delete the temporary copy of the binary: it then remains in the directory that
        // the user chose with `--dir`.
        let _ = fs::remove_file(&binary.path);
    }
    ensure!(!child_process::is_interrupted(), "interrupted by a signal");
    printed?;
    outcome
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

/// Describes the machine, the binary versions and the benchmark settings.
fn describe_environment(phases: &Bench) -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (cpus, memory) = (read("/proc/cpuinfo"), read("/proc/meminfo"));
    let field = |text: &str, name: &str| -> String {
        let line = text
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap_or_default();
        line.split_once(':')
            .map_or("unknown", |(_, value)| value.trim())
            .to_owned()
    };
    let cores = cpus.lines().filter(|line| line.starts_with("processor")).count();
    let mut lines = format!(
        "Machine: {cores} x {}, {} memory, Linux {}\n",
        field(&cpus, "model name"),
        field(&memory, "MemTotal"),
        read("/proc/sys/kernel/osrelease").trim(),
    );
    for binary in &phases.binaries {
        // Writing to a String cannot fail.
        let _ = writeln!(lines, "{}: {}", binary.product.name(), version(binary));
    }
    let seconds = phases.load_options.window.unwrap_or_default().as_secs_f64();
    lines
        + &format!(
            "{} rounds of {seconds} s, {} load thread(s)\n",
            phases.rounds, phases.load_options.threads
        )
}

fn version(binary: &Binary) -> String {
    let argument = if binary.product == Product::Etcd {
        "--version"
    } else {
        "version"
    };
    let output = Command::new(&binary.path).arg(argument).output();
    let text = output
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    text.lines().next().unwrap_or("unknown version").to_owned()
}
