//! Describes a run as JSON, from which `scripts/performance-page` generates the performance page.
//!
//! The file is published, so it has no host names or paths. Error messages can contain both, so it only counts failures.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use crate::acl_replication::REPLICATED_TOKENS;
use crate::bench::Bench;
use crate::cluster::{ATTEMPT_INTERVAL, ATTEMPT_TIMEOUT};
use crate::etcd;
use crate::metrics::Sample;
use crate::scenarios::{SCENARIOS, Scenario};
use crate::server_process::{Binary, Product, TUNED_CONFIG};

impl Bench {
    /// Describes the date, the machine, the binaries and the settings of the run.
    pub(crate) fn describe_environment(&self) -> Result<Value> {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let field = |path: &str, name: &str| {
            let text = read(path);
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.split_once(':'));
            value.map_or("unknown", |(_, value)| value.trim()).to_owned()
        };
        // A kernel's release can end with the name of the host that built it.
        let kernel = read("/proc/sys/kernel/osrelease");
        let kernel = kernel.trim().split(['-', '+']).next();
        let memory_kib = field("/proc/meminfo", "MemTotal")
            .trim_end_matches(" kB")
            .parse::<u64>();
        let file_system = output(Command::new("df").arg("--output=fstype").arg(&self.dir));
        let describe = |binary: &Binary| Ok((binary.product.name().to_owned(), describe_binary(binary)?));
        let mut environment = json!({
            "date": time::OffsetDateTime::now_utc().date().to_string(),
            "machine": {
                "cpu": field("/proc/cpuinfo", "model name"),
                "cores": std::thread::available_parallelism()?.get(),
                "memory_kib": memory_kib.ok(),
                "kernel": kernel,
                "file_system": file_system.lines().nth(1).map(str::trim),
            },
            "products": self.binaries.iter().map(describe).collect::<Result<Map<_, _>>>()?,
            "settings": {
                "load_threads": self.load_options.threads,
                "optimized_load_generator": !cfg!(debug_assertions),
                "locks": self.locks,
                "agents": self.agents,
                "values_mib": self.values.values_mib,
                "failover_trials": self.trials,
                "failover_attempt_interval_seconds": ATTEMPT_INTERVAL.as_secs_f64(),
                "failover_attempt_timeout_seconds": ATTEMPT_TIMEOUT.as_secs_f64(),
            },
        });
        // Record a token count other than the default. The scenarios' titles state the default, so
        // `scripts/performance-page` refuses to publish such a run.
        if self.tokens != REPLICATED_TOKENS {
            environment["settings"]["tokens"] = self.tokens.into();
        }
        Ok(environment)
    }

    /// Writes `environment` and the results so far to `path`. `is_finished` is false until the run has reached its end.
    pub(crate) fn write_results(&self, path: &Path, environment: &Value, is_finished: bool) -> Result<()> {
        let mut run = environment.clone();
        run["finished"] = is_finished.into();
        run["scenarios"] = SCENARIOS
            .iter()
            .map(|scenario| self.describe_scenario(scenario))
            .collect();
        fs::write(path, format!("{run:#}\n")).with_context(|| format!("failed to write {}", path.display()))
    }

    /// Lists every product that the scenario includes, so that a reader can tell a missing result from an intended gap.
    fn describe_scenario(&self, scenario: &'static Scenario) -> Value {
        let describe = |product: Product| {
            let key = (scenario.id, product);
            let mut samples: BTreeMap<String, Vec<f64>> = BTreeMap::new();
            for (metric, value) in self
                .results
                .get(&key)
                .into_iter()
                .flatten()
                .flat_map(Sample::metrics)
            {
                samples.entry(format!("{metric:?}")).or_default().push(value);
            }
            let failures = self.failures.get(&key).unwrap_or(&0);
            (
                product.name().to_owned(),
                json!({ "failures": failures, "samples": samples }),
            )
        };
        let targets = scenario.targets.iter().map(|&(metric, target)| {
            let value = |product| self.sample(scenario.id, product)?.get(metric);
            let verdict =
                value(Product::Lictor).and_then(|own| target.evaluate(own, value(scenario.reference())));
            let (goal, floor) = target.format(metric);
            json!({
                "metric": format!("{metric:?}"),
                "reference": scenario.reference().name(),
                "goal": goal,
                "floor": floor,
                "verdict": verdict.map(|verdict| format!("{verdict:?}")),
            })
        });
        let products = Product::ALL
            .into_iter()
            .filter(|&product| scenario.includes(product));
        let (rounds, window) = self.schedule(scenario.phase);
        json!({
            "id": scenario.id,
            "title": scenario.title,
            "phase": format!("{:?}", scenario.phase),
            "rounds": rounds,
            "seconds": window.as_secs_f64(),
            "skipped": self.skipped.get(scenario.id),
            "targets": targets.collect::<Value>(),
            "results": products.map(describe).collect::<Map<_, _>>(),
        })
    }
}

fn describe_binary(binary: &Binary) -> Result<Value> {
    let (argument, tuning) = match binary.product {
        Product::Etcd => ("--version", etcd::TUNED_FLAGS.join(" ")),
        _ => ("version", TUNED_CONFIG.to_owned()),
    };
    let version = output(Command::new(&binary.path).arg(argument));
    let version = version
        .lines()
        .next()
        .and_then(|line| line.split(' ').next_back());
    let mut sha256 = String::new();
    for byte in ring::digest::digest(&ring::digest::SHA256, &fs::read(&binary.path)?).as_ref() {
        write!(sha256, "{byte:02x}")?;
    }
    Ok(json!({
        "version": version.unwrap_or("unknown").trim_start_matches('v'),
        "sha256": sha256,
        "failover_tuning": tuning,
    }))
}

/// Returns the standard output of `command`, or an empty string if it cannot be run.
fn output(command: &mut Command) -> String {
    let stdout = command.output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&stdout).into_owned()
}
