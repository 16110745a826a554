//! Formats the benchmark results as Markdown.

use std::fmt::Write as _;

use crate::bench::Bench;
use crate::metrics::{Metric, Sample, Verdict};
use crate::scenarios::SCENARIOS;
use crate::server_process::Product;

impl Bench {
    pub(crate) fn sample(&self, id: &'static str, product: Product) -> Option<Sample> {
        self.results
            .get(&(id, product))
            .map(|samples| Sample::median(samples))
    }

    /// Returns two Markdown tables: one that compares metrics with their performance targets, and one that
    /// lists all measured metrics. The notes follow.
    pub(crate) fn report(&self) -> String {
        let mut out = String::new();
        // Writing to a String cannot fail.
        let _ = self.write_goals(&mut out);
        let _ = self.write_metrics(&mut out);
        for note in &self.notes {
            let _ = write!(out, "\n* {note}");
        }
        out
    }

    fn write_goals(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "| scenario | metric | Lictor | reference | ratio | goal | floor | result |"
        )?;
        writeln!(out, "|---|---|---|---|---|---|---|---|")?;
        for scenario in SCENARIOS {
            let Some(lictor) = self.sample(scenario.id, Product::Lictor) else {
                continue;
            };
            let peer = scenario.reference();
            let against_peer = scenario.targets.iter().map(|target| (peer, target));
            let against_baseline = scenario
                .baseline_targets
                .iter()
                .map(|target| (Product::Baseline, target));
            for (product, &(metric, target)) in against_peer.chain(against_baseline) {
                let Some(value) = lictor.get(metric) else { continue };
                let reference = self
                    .sample(scenario.id, product)
                    .and_then(|sample| sample.get(metric));
                let (goal, floor) = target.format(metric);
                writeln!(
                    out,
                    "| {} | {} | {} | {} | {} | {goal} | {floor} | {} |",
                    scenario.title,
                    metric.name(),
                    metric.format(value),
                    reference.map_or_else(
                        || "-".to_owned(),
                        |value| format!("{}: {}", product.name(), metric.format(value))
                    ),
                    target.format_ratio(value, reference),
                    target.evaluate(value, reference).map_or("-", Verdict::name),
                )?;
            }
        }
        Ok(())
    }

    fn write_metrics(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "\n| scenario | server | runs | metrics (medians) |\n|---|---|---|---|"
        )?;
        for scenario in SCENARIOS {
            for product in Product::ALL {
                let Some(sample) = self.sample(scenario.id, product) else {
                    continue;
                };
                let samples = self
                    .results
                    .get(&(scenario.id, product))
                    .map_or(&[][..], Vec::as_slice);
                let runs = samples.len();
                let metrics: Vec<String> = sample
                    .metrics()
                    .map(|(metric, value)| {
                        format!(
                            "{} {}{}",
                            metric.name(),
                            metric.format(value),
                            spread(metric, samples)
                        )
                    })
                    .collect();
                writeln!(
                    out,
                    "| {} | {} | {runs} | {} |",
                    scenario.title,
                    product.name(),
                    metrics.join(", ")
                )?;
            }
        }
        Ok(())
    }
}

/// Formats the range of a ratio to the control across runs. Returns an empty string for other metrics.
fn spread(metric: Metric, samples: &[Sample]) -> String {
    let all = || samples.iter().filter_map(|sample| sample.get(metric));
    match (all().min_by(f64::total_cmp), all().max_by(f64::total_cmp)) {
        (Some(min), Some(max)) if matches!(metric, Metric::ControlRatio | Metric::CpuRatio) && min < max => {
            format!(" ({} to {})", metric.format(min), metric.format(max))
        }
        _ => String::new(),
    }
}
