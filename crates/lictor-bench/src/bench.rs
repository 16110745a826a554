//! The state of a run. It selects the scenarios, orders the measurements, and records their samples and failures.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::child_process::is_interrupted;
use crate::large_values::ValueOptions;
use crate::load_generator::LoadOptions;
use crate::metrics::Sample;
use crate::phase::Phase;
use crate::scenario_runner::PAUSE;
use crate::scenarios::{SCENARIOS, Scenario};
use crate::server_process::{Binary, Product};

/// The settings and results of a benchmark run.
pub(crate) struct Bench {
    pub(crate) binaries: Vec<Binary>,
    /// Parent of the servers' data directories. It determines which disk is measured.
    pub(crate) dir: PathBuf,
    /// The values of `--rounds` and `--seconds`, which replace the defaults of all phases.
    pub(crate) chosen_rounds: Option<usize>,
    pub(crate) chosen_window: Option<Duration>,
    /// The number of rounds of the current phase.
    pub(crate) rounds: usize,
    /// The load generator's settings, with the window of the current phase.
    pub(crate) load_options: LoadOptions,
    /// Number of faults in each scenario of [`Phase::Failover`].
    pub(crate) trials: u16,
    /// Number of locks held by the session that [`Phase::SessionDestroy`] destroys.
    pub(crate) locks: usize,
    /// Number of lightweight client agents in [`Phase::Fleet`].
    pub(crate) agents: usize,
    /// Number of global ACL tokens in [`Phase::AclReplication`].
    pub(crate) tokens: usize,
    pub(crate) values: ValueOptions,
    /// ID prefixes of the scenarios to measure. If empty, all scenarios are measured.
    pub(crate) only: Vec<String>,
    pub(crate) results: BTreeMap<(&'static str, Product), Vec<Sample>>,
    /// The number of measurements that failed.
    pub(crate) failures: BTreeMap<(&'static str, Product), usize>,
    /// The reason why this machine cannot run a scenario, by its ID.
    pub(crate) skipped: BTreeMap<&'static str, &'static str>,
    /// Remarks for the report, such as the reason why a measurement failed.
    pub(crate) notes: Vec<String>,
}

impl Bench {
    /// Measures all selected scenarios, and calls `save` before each phase. A failed measurement does not end the run.
    pub(crate) fn run(&mut self, save: impl Fn(&Self) -> Result<()>) -> Result<()> {
        let mut phases = Vec::new();
        for scenario in SCENARIOS {
            if self.is_selected(scenario) && !phases.contains(&scenario.phase) {
                phases.push(scenario.phase);
            }
        }
        ensure!(
            !phases.is_empty(),
            "--only matches no scenario; use --list to print the scenario IDs"
        );
        for phase in phases {
            save(self)?;
            let (rounds, window) = self.schedule(phase);
            (self.rounds, self.load_options.window) = (rounds, Some(window));
            self.run_phase(phase);
            ensure!(!is_interrupted(), "interrupted by a signal");
        }
        Ok(())
    }

    /// Returns the number of rounds of `phase`, and the duration of its measurements.
    pub(crate) fn schedule(&self, phase: Phase) -> (usize, Duration) {
        (
            self.chosen_rounds.unwrap_or(phase.rounds()),
            self.chosen_window.unwrap_or(phase.window()),
        )
    }

    /// Runs `work`. If it fails, each of `scenarios` that it has not measured on `product` counts as failed.
    pub(crate) fn attempt<T>(
        &mut self,
        scenarios: &[&Scenario],
        product: Product,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Option<T> {
        if is_interrupted() {
            return None;
        }
        let samples = |bench: &Self, id| bench.results.get(&(id, product)).map_or(0, Vec::len);
        let included = scenarios.iter().filter(|scenario| scenario.includes(product));
        let before: Vec<_> = included
            .map(|scenario| (scenario.id, samples(self, scenario.id)))
            .collect();
        let error = match work(self) {
            Ok(value) => return Some(value),
            Err(_) if is_interrupted() => return None,
            Err(error) => error,
        };
        let unmeasured = before.iter().filter(|&&(id, count)| samples(self, id) == count);
        let mut failed: Vec<_> = unmeasured.map(|&(id, _)| id).collect();
        // An error after the last sample, such as a failed verification, casts doubt on all samples.
        if failed.is_empty() {
            failed.extend(before.iter().map(|&(id, _)| id));
        }
        self.note(format!(
            "failed to measure {} on {}: {error:#}",
            failed.join(", "),
            product.name()
        ));
        for id in failed {
            *self.failures.entry((id, product)).or_default() += 1;
        }
        None
    }

    /// Measures `scenario` once, if it includes `product`, and records the sample or the failure.
    fn measure_once(
        &mut self,
        scenario: &Scenario,
        product: Product,
        measure: impl FnOnce(&Self) -> Result<Sample>,
    ) {
        if scenario.includes(product) {
            self.attempt(&[scenario], product, |bench| {
                std::thread::sleep(PAUSE);
                bench.record(scenario.id, product, measure(bench)?);
                Ok(())
            });
        }
    }

    /// Measures each selected scenario of `phase` once. `measure` receives the scenario's ID.
    pub(crate) fn measure_each(
        &mut self,
        phase: Phase,
        product: Product,
        mut measure: impl FnMut(&Self, &str) -> Result<Sample>,
    ) {
        for scenario in self.selected(phase) {
            self.measure_once(scenario, product, |bench| measure(bench, scenario.id));
        }
    }

    /// Starts the servers of each product, measures `scenarios` on them alternately, and returns the servers. `measure`
    /// receives the scenario's ID and the number of the round.
    pub(crate) fn alternate<T>(
        &mut self,
        scenarios: &[&Scenario],
        start: impl Fn(&Self, &Binary) -> Result<T>,
        measure: impl Fn(&Self, &str, &T, usize) -> Result<Sample>,
    ) -> BTreeMap<Product, T> {
        let mut running = Vec::new();
        for binary in self.participants(scenarios) {
            let servers = self.attempt(scenarios, binary.product, |bench| start(bench, &binary));
            running.extend(servers.map(|servers| (binary.product, servers)));
        }
        for round in 0..self.rounds {
            for scenario in scenarios {
                for (product, servers) in in_round_order(&running, round) {
                    self.measure_once(scenario, *product, |bench| {
                        measure(bench, scenario.id, servers, round)
                    });
                }
            }
        }
        running.into_iter().collect()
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

    /// Returns the binaries on which at least one of `scenarios` is measured.
    pub(crate) fn participants(&self, scenarios: &[&Scenario]) -> Vec<Binary> {
        let takes_part =
            |binary: &&Binary| scenarios.iter().any(|scenario| scenario.includes(binary.product));
        self.binaries.iter().filter(takes_part).cloned().collect()
    }

    /// Reports that this machine cannot run the selected scenarios of `phase`. That is not a failure.
    pub(crate) fn skip(&mut self, phase: Phase, reason: &'static str) {
        for scenario in self.selected(phase) {
            self.skipped.insert(scenario.id, reason);
            self.note(format!("skipped {}: {reason}", scenario.id));
        }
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

#[cfg(test)]
mod tests {
    use anyhow::bail;
    use clap::Parser as _;

    use super::*;
    use crate::Options;
    use crate::metrics::Metric;

    #[test]
    fn failure_counts_only_for_the_scenarios_that_were_not_measured() {
        let mut bench = Options::parse_from(["lictor-bench"]).into_bench().unwrap();

        let outcome: Option<()> = bench.attempt(&bench.selected(Phase::Startup), Product::Etcd, |bench| {
            bench.record("start-durable", Product::Etcd, Sample::of(Metric::Time, 1.0));
            bail!("the server exited")
        });

        assert_eq!(outcome, None);
        assert_eq!(
            bench.failures,
            BTreeMap::from([(("empty-memory", Product::Etcd), 1)])
        );
    }

    #[test]
    fn skipped_scenario_is_reported_with_its_reason_and_is_no_failure() {
        let options = Options::parse_from(["lictor-bench", "--only", "wan-link-cut"]);
        let mut bench = options.into_bench().unwrap();

        bench.skip(Phase::WanLink, "no root");

        assert_eq!(bench.skipped, BTreeMap::from([("wan-link-cut", "no root")]));
        assert!(bench.report().ends_with("* skipped wan-link-cut: no root"));
        assert!(bench.failures.is_empty());
    }
}
