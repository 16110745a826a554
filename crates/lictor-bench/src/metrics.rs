//! Benchmark metrics, samples and performance targets.

use std::collections::BTreeMap;

/// A measured quantity. Values are stored in base units: seconds, bytes and operations per second. The results file
/// and `scripts/performance-page` use the names of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    /// Operations per second.
    Rate,
    /// Median latency in seconds.
    P50,
    /// 99th percentile latency in seconds.
    P99,
    /// Duration of the slowest trial in seconds.
    Worst,
    /// CPU seconds used by the server per operation.
    Cpu,
    /// CPU seconds used by the server per change that a watcher has received.
    CpuPerDelivery,
    /// CPU seconds per operation of the control: the same server without the feature under test.
    ControlCpu,
    /// [`Self::Cpu`] divided by [`Self::ControlCpu`].
    CpuRatio,
    /// CPU seconds used by the load generator per operation.
    LoadCpu,
    /// Bytes that the server process wrote to disk per operation.
    Written,
    /// Bytes written to the block device per operation, including the file system journal and other
    /// processes.
    Device,
    /// Cache flushes of the block device per second.
    Flushes,
    /// Resident memory in bytes.
    Memory,
    /// Resident memory in bytes, without mapped files.
    AnonymousMemory,
    /// Disk space of the data directory divided by the size of the current values.
    DiskPerByte,
    /// Peak disk space of the largest data directory, in bytes.
    Disk,
    /// Duration of a one-time event in seconds.
    Time,
    /// Performance with an additional load or feature, such as idle blocking queries or history, divided by the
    /// performance without it. 1.0 means no change.
    ControlRatio,
    /// Number of requests whose response status was not 200.
    Failed,
    /// Fraction of one CPU core that an idle server uses.
    IdleCpu,
    /// Bytes that the server sent per response to a watcher.
    Sent,
    /// Responses per watcher and change. Below 1, a response has covered several changes.
    Delivered,
    /// Number of sessions that still exist.
    Sessions,
    /// Median latency in round trips. It is rounded to a tenth, and between datacenters to a whole number.
    RoundTrips,
    /// Bytes of the IP packets between two datacenters per change, in both directions.
    LinkBytes,
    /// 99th percentile latency of the control in seconds.
    ControlP99,
    /// [`Self::P99`] divided by [`Self::ControlP99`].
    P99Ratio,
    /// Number of requests that had no response yet at the end of the measurement.
    Waiting,
}

impl Metric {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rate => "rate",
            Self::P50 => "p50",
            Self::P99 => "p99",
            Self::Worst => "worst",
            Self::Cpu => "server CPU",
            Self::CpuPerDelivery => "server CPU per delivered change",
            Self::ControlCpu => "server CPU of control",
            Self::CpuRatio => "server CPU relative to control",
            Self::AnonymousMemory => "anonymous memory",
            Self::DiskPerByte => "disk per live byte",
            Self::LoadCpu => "load CPU",
            Self::Written => "written",
            Self::Device => "device writes",
            Self::Flushes => "flushes",
            Self::Memory => "memory",
            Self::Disk => "peak disk use",
            Self::Time => "time",
            Self::ControlRatio => "relative to control",
            Self::Failed => "failed",
            Self::IdleCpu => "idle CPU",
            Self::Sent => "sent",
            Self::Delivered => "changes delivered",
            Self::Sessions => "sessions kept",
            Self::RoundTrips => "round trips",
            Self::LinkBytes => "bytes on the link",
            Self::ControlP99 => "p99 of control",
            Self::P99Ratio => "p99 relative to control",
            Self::Waiting => "requests still waiting",
        }
    }

    /// Formats the value with its unit, to three significant digits.
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::Rate | Self::Flushes => format!("{}/s", with_separators(value)),
            Self::P50
            | Self::P99
            | Self::ControlP99
            | Self::Worst
            | Self::Cpu
            | Self::CpuPerDelivery
            | Self::ControlCpu
            | Self::LoadCpu
            | Self::Time => format_seconds(value),
            Self::Written
            | Self::Device
            | Self::Memory
            | Self::AnonymousMemory
            | Self::Disk
            | Self::Sent
            | Self::LinkBytes => format_bytes(value),
            Self::ControlRatio | Self::CpuRatio | Self::P99Ratio | Self::IdleCpu | Self::Delivered => {
                format!("{:.1} %", value * 100.0)
            }
            Self::DiskPerByte => format!("{value:.2}"),
            Self::RoundTrips => format!("{value:.1}"),
            Self::Failed | Self::Sessions | Self::Waiting => format!("{value:.0}"),
        }
    }
}

fn format_seconds(seconds: f64) -> String {
    match seconds {
        s if s >= 1.0 => format!("{} s", significant_digits(s)),
        s if s >= 1e-3 => format!("{} ms", significant_digits(s * 1e3)),
        s => format!("{} us", significant_digits(s * 1e6)),
    }
}

fn format_bytes(bytes: f64) -> String {
    match bytes {
        b if b >= 1e6 => format!("{} MB", significant_digits(b / 1e6)),
        b if b >= 1e3 => format!("{} KB", significant_digits(b / 1e3)),
        b => format!("{b:.0} B"),
    }
}

fn significant_digits(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

/// Formats a number with thousands separators, as in 72,700. Values below 100 keep three significant digits.
fn with_separators(value: f64) -> String {
    if value < 100.0 {
        return significant_digits(value);
    }
    let plain = format!("{value:.0}");
    let mut out = String::new();
    for (n, digit) in plain.chars().enumerate() {
        if n > 0 && (plain.len() - n).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Converts a count to `f64`. The conversion is exact because counts stay far below 2^52.
pub(crate) fn count_to_f64(count: usize) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^52")]
    let value = count as f64;
    value
}

/// The metric values from one measurement.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sample(BTreeMap<Metric, f64>);

impl Sample {
    pub(crate) fn of(metric: Metric, value: f64) -> Self {
        Self(BTreeMap::from([(metric, value)]))
    }

    pub(crate) fn set(&mut self, metric: Metric, value: f64) {
        self.0.insert(metric, value);
    }

    pub(crate) fn get(&self, metric: Metric) -> Option<f64> {
        self.0.get(&metric).copied()
    }

    pub(crate) fn metrics(&self) -> impl Iterator<Item = (Metric, f64)> {
        self.0.iter().map(|(&metric, &value)| (metric, value))
    }

    /// Returns the median of each metric over `samples`.
    pub(crate) fn median(samples: &[Self]) -> Self {
        let mut values: BTreeMap<Metric, Vec<f64>> = BTreeMap::new();
        for (metric, value) in samples.iter().flat_map(Self::metrics) {
            values.entry(metric).or_default().push(value);
        }
        Self(
            values
                .into_iter()
                .map(|(metric, mut all)| (metric, median(&mut all)))
                .collect(),
        )
    }
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 {
        values[middle]
    } else {
        f64::midpoint(values[middle - 1], values[middle])
    }
}

/// A performance target for a metric. `goal` is the desired value and `floor` is the worst acceptable one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Target {
    /// Lictor's value must be at least the reference's multiplied by the bound.
    Multiple { goal: f64, floor: f64 },
    /// Lictor's value must be at most the reference's multiplied by the bound.
    AtMostMultiple { goal: f64, floor: f64 },
    /// Lictor's value must be at most the reference's divided by the bound. A `floor` of 0 accepts any value.
    Fraction { goal: f64, floor: f64 },
    /// Lictor's value must be at most the bound, independent of the reference's.
    AtMost { goal: f64, floor: f64 },
    /// The goal is absolute, as in [`Self::AtMost`]. The floor is relative, as in [`Self::AtMostMultiple`].
    AtMostOrMultiple { goal: f64, floor: f64 },
    /// Lictor's value must be at least the bound, independent of the reference's.
    AtLeast { goal: f64, floor: f64 },
    /// Lictor's ratio to its own control must differ from 1.0 by at most the bound.
    Unchanged { goal: f64, floor: f64 },
}

/// The result of comparing a metric with its target: the desired value (goal) and the worst acceptable one
/// (floor).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    BelowFloor,
    AboveFloor,
    Goal,
}

impl Verdict {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::BelowFloor => "BELOW FLOOR",
            Self::AboveFloor => "above floor",
            Self::Goal => "goal",
        }
    }

    fn from(goal: bool, floor: bool) -> Self {
        match (goal, floor) {
            (true, _) => Self::Goal,
            (false, true) => Self::AboveFloor,
            (false, false) => Self::BelowFloor,
        }
    }
}

impl Target {
    /// Compares a value with the target. Returns `None` if the target is relative to a reference that
    /// was not measured.
    pub(crate) fn evaluate(self, lictor: f64, reference: Option<f64>) -> Option<Verdict> {
        Some(match self {
            Self::Multiple { goal, floor } => {
                let ratio = lictor / reference?;
                Verdict::from(ratio >= goal, ratio >= floor)
            }
            Self::AtMostMultiple { goal, floor } => {
                let ratio = lictor / reference?;
                Verdict::from(ratio <= goal, ratio <= floor)
            }
            Self::Fraction { goal, floor } => {
                let part = reference? / lictor;
                Verdict::from(part >= goal, part >= floor)
            }
            Self::AtMost { goal, floor } => Verdict::from(lictor <= goal, lictor <= floor),
            Self::AtMostOrMultiple { goal, floor } => {
                let meets_floor = lictor / reference? <= floor;
                Verdict::from(meets_floor && lictor <= goal, meets_floor)
            }
            Self::AtLeast { goal, floor } => Verdict::from(lictor >= goal, lictor >= floor),
            Self::Unchanged { goal, floor } => {
                let deviation = (lictor - 1.0).abs();
                Verdict::from(deviation <= goal, deviation <= floor)
            }
        })
    }

    /// Formats the target's desired value (`goal`) and its worst acceptable value (`floor`) for the report.
    pub(crate) fn format(self, metric: Metric) -> (String, String) {
        let text = |bound: f64| match self {
            Self::Multiple { .. } | Self::Fraction { .. } if bound <= 0.0 => "-".to_owned(),
            Self::Multiple { .. } => format!("{bound}x"),
            Self::Fraction { .. } => format!("1/{bound}"),
            Self::AtMost { .. } | Self::AtMostOrMultiple { .. } => format!("<= {}", metric.format(bound)),
            Self::AtMostMultiple { .. } => format!("<= {bound}x"),
            Self::AtLeast { .. } => format!(">= {}", metric.format(bound)),
            Self::Unchanged { .. } => format!("+-{:.0} %", bound * 100.0),
        };
        let (Self::Multiple { goal, floor }
        | Self::Fraction { goal, floor }
        | Self::AtMost { goal, floor }
        | Self::AtMostMultiple { goal, floor }
        | Self::AtMostOrMultiple { goal, floor }
        | Self::AtLeast { goal, floor }
        | Self::Unchanged { goal, floor }) = self;
        match self {
            Self::AtMostOrMultiple { .. } => (text(goal), format!("<= {floor}x")),
            _ => (text(goal), text(floor)),
        }
    }

    /// Formats the ratio of Lictor's value to the reference's in the notation of this target, such as `3.00x` or
    /// `1/8.00`.
    pub(crate) fn format_ratio(self, lictor: f64, reference: Option<f64>) -> String {
        match (self, reference) {
            (_, None) => "-".to_owned(),
            // There is no ratio if either value is 0, as a count of failures can be.
            (_, Some(reference)) if lictor == 0.0 || reference == 0.0 => "-".to_owned(),
            (
                Self::Fraction { .. } | Self::AtMost { .. } | Self::AtMostOrMultiple { .. },
                Some(reference),
            ) => {
                format!("1/{}", significant_digits(reference / lictor))
            }
            (_, Some(reference)) => format!("{}x", significant_digits(lictor / reference)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_format_with_three_digits_and_unit() {
        assert_eq!(Metric::Rate.format(72_712.4), "72,712/s");
        assert_eq!(Metric::Rate.format(1_234_567.0), "1,234,567/s");
        assert_eq!(Metric::Rate.format(31.25), "31.2/s");
        assert_eq!(Metric::P50.format(0.000_28), "280 us");
        assert_eq!(Metric::Time.format(17.32), "17.3 s");
        assert_eq!(Metric::Memory.format(1_885e6), "1885 MB");
        assert_eq!(Metric::Written.format(420.4), "420 B");
    }

    #[test]
    fn median_is_per_metric_and_ignores_outliers() {
        let sample = |rate: f64, p50: f64| {
            let mut sample = Sample::of(Metric::Rate, rate);
            sample.set(Metric::P50, p50);
            sample
        };

        let median = Sample::median(&[sample(1.0, 9.0), sample(900.0, 2.0), sample(3.0, 1.0)]);

        assert_eq!(median, sample(3.0, 2.0));
        assert_eq!(
            Sample::median(&[sample(1.0, 1.0), sample(2.0, 1.0)]).get(Metric::Rate),
            Some(1.5)
        );
    }

    #[test]
    fn absolute_goal_can_have_a_relative_floor() {
        let target = Target::AtMostOrMultiple {
            goal: 0.08,
            floor: 1.0,
        };

        assert_eq!(target.evaluate(0.05, Some(2.0)), Some(Verdict::Goal));
        assert_eq!(target.evaluate(1.5, Some(2.0)), Some(Verdict::AboveFloor));
        assert_eq!(target.evaluate(0.05, Some(0.04)), Some(Verdict::BelowFloor));
        assert_eq!(
            target.format(Metric::P50),
            ("<= 80.0 ms".to_owned(), "<= 1x".to_owned())
        );
    }

    #[test]
    fn verdicts_follow_goal_and_floor() {
        let times = Target::Multiple {
            goal: 6.0,
            floor: 3.6,
        };
        assert_eq!(times.evaluate(60.0, Some(10.0)), Some(Verdict::Goal));
        assert_eq!(times.evaluate(59.0, Some(10.0)), Some(Verdict::AboveFloor));
        assert_eq!(times.evaluate(35.0, Some(10.0)), Some(Verdict::BelowFloor));
        assert_eq!(times.evaluate(35.0, None), None);

        let part = Target::Fraction {
            goal: 8.0,
            floor: 5.0,
        };
        assert_eq!(part.evaluate(1.0, Some(8.0)), Some(Verdict::Goal));
        assert_eq!(part.evaluate(1.0, Some(5.0)), Some(Verdict::AboveFloor));
        assert_eq!(part.evaluate(1.0, Some(4.9)), Some(Verdict::BelowFloor));
        let no_floor = Target::Fraction {
            goal: 8.0,
            floor: 0.0,
        };
        assert_eq!(no_floor.evaluate(1.0, Some(0.1)), Some(Verdict::AboveFloor));
        assert_eq!(no_floor.format(Metric::Cpu), ("1/8".to_owned(), "-".to_owned()));

        let most = Target::AtMost {
            goal: 10.0,
            floor: 16.0,
        };
        assert_eq!(most.evaluate(17.0, None), Some(Verdict::BelowFloor));

        let scaled = Target::AtMostMultiple {
            goal: 1.3,
            floor: 1.6,
        };
        assert_eq!(scaled.evaluate(5.0, Some(10.0)), Some(Verdict::Goal));
        assert_eq!(scaled.evaluate(15.0, Some(10.0)), Some(Verdict::AboveFloor));
        assert_eq!(scaled.evaluate(17.0, Some(10.0)), Some(Verdict::BelowFloor));
        assert_eq!(scaled.evaluate(17.0, None), None);

        let least = Target::AtLeast {
            goal: 0.85,
            floor: 0.7,
        };
        assert_eq!(least.evaluate(0.9, None), Some(Verdict::Goal));
        assert_eq!(least.evaluate(0.8, None), Some(Verdict::AboveFloor));
        assert_eq!(least.evaluate(0.6, None), Some(Verdict::BelowFloor));

        let same = Target::Unchanged {
            goal: 0.05,
            floor: 0.15,
        };
        assert_eq!(same.evaluate(0.96, None), Some(Verdict::Goal));
        assert_eq!(same.evaluate(1.1, None), Some(Verdict::AboveFloor));
        assert_eq!(same.evaluate(0.8, None), Some(Verdict::BelowFloor));
    }
}
