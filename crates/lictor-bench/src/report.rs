//! Formats the benchmark results as Markdown.

use std::fmt::Write as _;

use crate::bench::Bench;
use crate::figures::{Figure, Sample, Verdict};
use crate::rows::ROWS;
use crate::server::Product;

impl Bench {
    fn sample(&self, id: &'static str, product: Product) -> Option<Sample> {
        self.results
            .get(&(id, product))
            .map(|samples| Sample::median(samples))
    }

    /// Returns two tables: the metrics that have a target, and all metrics.
    pub(crate) fn report(&self) -> String {
        let mut out = String::new();
        // Writing to a String cannot fail.
        let _ = self.write_goals(&mut out);
        let _ = self.write_figures(&mut out);
        out
    }

    fn write_goals(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "| scenario | metric | Lictor | Consul | ratio | goal | floor | result |"
        )?;
        writeln!(out, "|---|---|---|---|---|---|---|---|")?;
        for row in ROWS {
            let Some(own) = self.sample(row.id, Product::Lictor) else {
                continue;
            };
            let peer = self.sample(row.id, Product::Consul);
            for &(figure, target) in row.targets {
                let Some(value) = own.get(figure) else { continue };
                let peer = peer.as_ref().and_then(|sample| sample.get(figure));
                let (goal, floor) = target.show(figure);
                writeln!(
                    out,
                    "| {} | {} | {} | {} | {} | {goal} | {floor} | {} |",
                    row.title,
                    figure.name(),
                    figure.show(value),
                    peer.map_or_else(|| "-".to_owned(), |value| figure.show(value)),
                    target.relation(value, peer),
                    target.judge(value, peer).map_or("-", Verdict::name),
                )?;
            }
        }
        Ok(())
    }

    fn write_figures(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "\n| scenario | server | runs | metrics (medians) |\n|---|---|---|---|"
        )?;
        for row in ROWS {
            for product in [Product::Lictor, Product::Consul] {
                let Some(sample) = self.sample(row.id, product) else {
                    continue;
                };
                let samples = self
                    .results
                    .get(&(row.id, product))
                    .map_or(&[][..], Vec::as_slice);
                let runs = samples.len();
                let figures: Vec<String> = sample
                    .figures()
                    .map(|(figure, value)| {
                        format!(
                            "{} {}{}",
                            figure.name(),
                            figure.show(value),
                            spread(figure, samples)
                        )
                    })
                    .collect();
                writeln!(
                    out,
                    "| {} | {} | {runs} | {} |",
                    row.title,
                    product.name(),
                    figures.join(", ")
                )?;
            }
        }
        Ok(())
    }
}

/// Formats the range of the `BaselineRatio` values across runs. Returns an empty string for other metrics.
fn spread(figure: Figure, samples: &[Sample]) -> String {
    let all = || samples.iter().filter_map(|sample| sample.get(figure));
    match (all().min_by(f64::total_cmp), all().max_by(f64::total_cmp)) {
        (Some(least), Some(most)) if figure == Figure::Kept && least < most => {
            format!(" ({} to {})", figure.show(least), figure.show(most))
        }
        _ => String::new(),
    }
}
