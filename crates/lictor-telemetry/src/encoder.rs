//! Collects metrics, and encodes them in the Prometheus text format. The submodules have the other formats.

mod interval_summary;
mod names;
mod statsd;

use std::borrow::Cow;
use std::fmt::Write as _;

pub use self::names::HostnameUse;
pub use self::statsd::StatsdDialect;
use crate::{DurationHistogram, HistogramSnapshot, SizeHistogram};

/// The quantiles of a summary, as in Consul.
const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];

/// The Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that can increase and decrease.
    Gauge,
    /// A value that only increases.
    Counter,
    /// Observations counted in buckets.
    Histogram,
    /// The count and sum of all observations, and quantiles of the recent ones.
    Summary,
}

impl MetricKind {
    fn name(self) -> &'static str {
        match self {
            Self::Gauge => "gauge",
            Self::Counter => "counter",
            Self::Histogram => "histogram",
            Self::Summary => "summary",
        }
    }
}

/// A metric with all of its labelled series.
#[derive(Debug, Clone)]
pub struct MetricFamily {
    name: Cow<'static, str>,
    help: &'static str,
    kind: MetricKind,
    series: Vec<(Labels, SeriesValue)>,
}

type Labels = Vec<(&'static str, String)>;

#[derive(Debug, Clone)]
enum SeriesValue {
    Number(f64),
    Distribution(HistogramSnapshot),
    Summary {
        values: HistogramSnapshot,
        quantiles: [f64; 3],
    },
}

impl MetricFamily {
    /// Adds a gauge or counter series with a floating-point value.
    pub fn number(&mut self, labels: &[(&'static str, &str)], value: f64) {
        self.add(labels, SeriesValue::Number(value));
    }

    /// Adds a gauge or counter series with an integer value.
    #[expect(
        clippy::cast_precision_loss,
        reason = "rounding a count above 2^53 is acceptable"
    )]
    pub fn count(&mut self, labels: &[(&'static str, &str)], value: u64) {
        self.number(labels, value as f64);
    }

    /// Adds a histogram or summary series. A summary is converted from seconds to milliseconds, the
    /// unit of Consul's timers.
    pub fn distribution(&mut self, labels: &[(&'static str, &str)], values: HistogramSnapshot) {
        let reading = match self.kind {
            MetricKind::Summary => {
                let values = values.in_milliseconds();
                let quantiles = QUANTILES.map(|fraction| values.quantile(fraction));
                SeriesValue::Summary { values, quantiles }
            }
            _ => SeriesValue::Distribution(values),
        };
        self.add(labels, reading);
    }

    fn add(&mut self, labels: &[(&'static str, &str)], reading: SeriesValue) {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned()));
        self.series.push((labels.collect(), reading));
    }
}

/// Collects the current values of all metrics and encodes them. Metric names are dot-separated, as in
/// Consul's telemetry; the Prometheus format uses underscores instead.
#[derive(Debug, Clone, Default)]
pub struct MetricsEncoder {
    families: Vec<MetricFamily>,
}

impl MetricsEncoder {
    /// Adds a metric that has no series yet, and returns it. Each name may be added only once.
    pub fn family(&mut self, kind: MetricKind, name: &'static str, help: &'static str) -> &mut MetricFamily {
        debug_assert!(
            self.families.iter().all(|family| family.name != name),
            "metric {name} was added twice"
        );
        self.families.push(MetricFamily {
            name: name.into(),
            help,
            kind,
            series: Vec::new(),
        });
        let last = self.families.len() - 1;
        &mut self.families[last]
    }

    /// Adds a gauge with a single unlabelled series.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.family(MetricKind::Gauge, name, help).count(&[], value);
    }

    /// Adds a counter with a single unlabelled series.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.family(MetricKind::Counter, name, help).count(&[], value);
    }

    /// Adds a counter with one series per value of `label`.
    pub fn counters<'a>(
        &mut self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        values: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        let family = self.family(MetricKind::Counter, name, help);
        for (label_value, value) in values {
            family.count(&[(label, label_value)], value);
        }
    }

    /// Adds a gauge with one series per value of `label`.
    pub fn gauges<'a>(
        &mut self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        values: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        let family = self.family(MetricKind::Gauge, name, help);
        for (label_value, value) in values {
            family.count(&[(label, label_value)], value);
        }
    }

    /// Adds a histogram of durations, in seconds.
    pub fn durations(&mut self, name: &'static str, help: &'static str, values: &DurationHistogram) {
        let family = self.family(MetricKind::Histogram, name, help);
        family.distribution(&[], values.snapshot());
    }

    /// Adds a histogram of sizes.
    pub fn sizes(&mut self, name: &'static str, help: &'static str, values: &SizeHistogram) {
        let family = self.family(MetricKind::Histogram, name, help);
        family.distribution(&[], values.snapshot());
    }

    /// Adds a summary of durations in milliseconds, like Consul's timers.
    pub fn milliseconds(&mut self, name: &'static str, help: &'static str, values: &DurationHistogram) {
        let family = self.family(MetricKind::Summary, name, help);
        family.distribution(&[], values.snapshot());
    }

    /// Reduces the counters, histograms and summaries to what was recorded after the `earlier` collection.
    #[must_use]
    pub fn since(mut self, earlier: &Self) -> Self {
        self.pair_with(earlier, |now, then| match (now, then) {
            (SeriesValue::Number(now), SeriesValue::Number(then)) => *now = (*now - then).max(0.0),
            (SeriesValue::Distribution(now), SeriesValue::Distribution(then))
            | (SeriesValue::Summary { values: now, .. }, SeriesValue::Summary { values: then, .. }) => {
                now.subtract(then);
            }
            _ => {}
        });
        self
    }

    /// Restricts the quantiles of summaries to what was recorded after the `earlier` collection.
    #[must_use]
    pub fn with_quantiles_since(mut self, earlier: &Self) -> Self {
        self.pair_with(earlier, |now, then| {
            if let (SeriesValue::Summary { values, quantiles }, SeriesValue::Summary { values: then, .. }) =
                (now, then)
            {
                let mut recent = values.clone();
                recent.subtract(then);
                *quantiles = QUANTILES.map(|fraction| recent.quantile(fraction));
            }
        });
        self
    }

    /// Combines the gauges of this collection with the counters, histograms and summaries of `other`.
    #[must_use]
    pub fn with_events_of(mut self, other: &Self) -> Self {
        self.families.retain(|family| family.kind == MetricKind::Gauge);
        let events = other
            .families
            .iter()
            .filter(|family| family.kind != MetricKind::Gauge);
        self.families.extend(events.cloned());
        self
    }

    /// Calls `update` for each series, except gauges, that `earlier` also has.
    fn pair_with(&mut self, earlier: &Self, update: impl Fn(&mut SeriesValue, &SeriesValue)) {
        for family in self
            .families
            .iter_mut()
            .filter(|family| family.kind != MetricKind::Gauge)
        {
            let Some(earlier) = earlier.families.iter().find(|other| other.name == family.name) else {
                continue;
            };
            for (labels, now) in &mut family.series {
                if let Some((_, then)) = earlier.series.iter().find(|(other, _)| other == labels) {
                    update(now, then);
                }
            }
        }
    }

    /// Returns every series with its family and labels.
    fn series(&self) -> impl Iterator<Item = (&MetricFamily, &Labels, &SeriesValue)> {
        self.families.iter().flat_map(|family| {
            let series = family.series.iter();
            series.map(move |(labels, value)| (family, labels, value))
        })
    }

    /// Encodes the metrics in the Prometheus text format. A metric without series still gets its `HELP` and
    /// `TYPE` lines.
    pub fn prometheus(&self) -> String {
        let mut text = String::with_capacity(64 * 1024);
        for family in &self.families {
            let name = prometheus_name(&family.name);
            // Writing to a `String` cannot fail.
            let _ = writeln!(
                text,
                "# HELP {name} {}\n# TYPE {name} {}",
                family.help,
                family.kind.name()
            );
            for (labels, reading) in &family.series {
                match reading {
                    SeriesValue::Number(value) => line(&mut text, &name, "", labels, None, *value),
                    SeriesValue::Summary { values, quantiles } => {
                        for (fraction, value) in QUANTILES.into_iter().zip(quantiles) {
                            line(&mut text, &name, "", labels, Some(("quantile", fraction)), value);
                        }
                        line(&mut text, &name, "_sum", labels, None, values.sum());
                        line(&mut text, &name, "_count", labels, None, values.count());
                    }
                    SeriesValue::Distribution(values) => {
                        for (bound, count) in values.cumulative() {
                            line(&mut text, &name, "_bucket", labels, Some(("le", bound)), count);
                        }
                        line(&mut text, &name, "_sum", labels, None, values.sum());
                        line(&mut text, &name, "_count", labels, None, values.count());
                    }
                }
            }
        }
        text
    }
}

/// Replaces the characters that Prometheus does not allow. A configured prefix or a host name can contain any.
fn prometheus_name(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        return format!("_{name}");
    }
    name
}

/// Appends the label values to a metric's name, for formats that have no labels.
fn flat_name(name: &str, labels: &Labels) -> String {
    let values = labels.iter().map(|(_, value)| value.as_str());
    let parts: Vec<_> = std::iter::once(name)
        .chain(values)
        .map(without_delimiters)
        .collect();
    parts.join(".")
}

/// Replaces the characters that delimit the fields of a statsd line.
fn without_delimiters(text: &str) -> String {
    text.replace(|c: char| c.is_whitespace() || ":|,".contains(c), "_")
}

/// Appends one sample line in the Prometheus text format.
fn line(
    text: &mut String,
    name: &str,
    suffix: &str,
    labels: &Labels,
    bound: Option<(&'static str, f64)>,
    value: impl std::fmt::Display,
) {
    text.push_str(name);
    text.push_str(suffix);
    let bound = bound.map(|(label, bound)| match bound {
        f64::INFINITY => (label, "+Inf".to_owned()),
        bound => (label, bound.to_string()),
    });
    let mut delimiter = '{';
    for (label, value) in labels.iter().chain(&bound) {
        text.push(delimiter);
        delimiter = ',';
        text.push_str(label);
        text.push_str("=\"");
        push_escaped(text, value);
        text.push('"');
    }
    if delimiter == ',' {
        text.push('}');
    }
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, " {value}");
}

/// Appends a label value, escaped for use within double quotes.
fn push_escaped(text: &mut String, value: &str) {
    for c in value.chars() {
        match c {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            c => text.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    pub(super) fn sample_metrics() -> MetricsEncoder {
        let (durations, sizes) = (DurationHistogram::default(), SizeHistogram::default());
        durations.observe(Duration::from_millis(2));
        durations.observe(Duration::from_secs(20));
        sizes.observe(3);
        let mut encoder = MetricsEncoder::default();
        encoder.gauge("consul.raft.term", "Term.", 7);
        encoder.counters("lictor.odd_total", "Odd names.", "name", [("a\"b\\c\nd", 1)]);
        encoder
            .family(MetricKind::Counter, "lictor.busy_seconds_total", "Time.")
            .number(&[], 2.75);
        encoder.durations("lictor.time_seconds", "Times.", &durations);
        encoder.sizes("lictor.size", "Sizes.", &sizes);
        encoder.milliseconds("consul.kvs.apply", "Writes.", &durations);
        encoder.family(
            MetricKind::Counter,
            "lictor.none_total",
            "A metric without series.",
        );
        encoder
    }

    #[test]
    fn prometheus_output_has_help_type_and_all_series() {
        let text = sample_metrics().prometheus();

        assert!(text.starts_with(
            "# HELP consul_raft_term Term.\n# TYPE consul_raft_term gauge\nconsul_raft_term 7\n"
        ));
        assert!(
            text.contains("lictor_odd_total{name=\"a\\\"b\\\\c\\nd\"} 1\n"),
            "{text}"
        );
        assert!(text.contains("lictor_time_seconds_bucket{le=\"0.001\"} 0\n"));
        assert!(text.contains("lictor_time_seconds_bucket{le=\"0.0025\"} 1\n"));
        assert!(text.contains("lictor_time_seconds_bucket{le=\"+Inf\"} 2\nlictor_time_seconds_sum 20.002\n"));
        assert!(text.contains("lictor_size_bucket{le=\"2\"} 0\nlictor_size_bucket{le=\"4\"} 1\n"));
        assert!(
            text.contains("consul_kvs_apply_sum 20002\nconsul_kvs_apply_count 2\n"),
            "{text}"
        );
        assert!(
            text.ends_with("# TYPE lictor_none_total counter\n"),
            "a metric without series should still be declared"
        );
    }

    #[test]
    fn quantiles_cover_only_recent_values_and_totals_cover_all() {
        let durations = DurationHistogram::default();
        let collect = || {
            let mut encoder = MetricsEncoder::default();
            encoder.milliseconds("time", "Times.", &durations);
            encoder
        };
        (0..100).for_each(|_| durations.observe(Duration::from_secs(1)));
        let earlier = collect();
        let idle = collect().with_quantiles_since(&earlier).prometheus();
        durations.observe(Duration::from_micros(4500));

        let text = collect().with_quantiles_since(&earlier).prometheus();

        assert!(idle.contains("time{quantile=\"0.5\"} NaN\n"), "{idle}");
        assert!(text.contains("time{quantile=\"0.5\"} 4.5\n"), "{text}");
        assert!(text.contains("time{quantile=\"0.99\"} 4.99\n"), "{text}");
        assert!(text.ends_with("time_sum 100004.5\ntime_count 101\n"), "{text}");
    }

    #[test]
    fn names_are_valid_for_prometheus() {
        assert_eq!(prometheus_name("1a.b-c d/é"), "_1a_b_c_d__");
    }
}
