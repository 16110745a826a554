//! Encodes metrics in the Prometheus text format and in the JSON format of Consul's telemetry.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::{DurationHistogram, HistogramSnapshot, SizeHistogram};

/// The Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that can increase and decrease.
    Gauge,
    /// A value that only increases.
    Counter,
    /// Observations counted in buckets.
    Histogram,
    /// The count and sum of observations.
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
#[derive(Debug)]
pub struct MetricFamily {
    name: &'static str,
    help: &'static str,
    kind: MetricKind,
    series: Vec<(Labels, SeriesValue)>,
}

type Labels = Vec<(&'static str, String)>;

#[derive(Debug)]
enum SeriesValue {
    Number(f64),
    Distribution(HistogramSnapshot),
    Summary { count: u64, sum: f64 },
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

    /// Adds a histogram or summary series. A summary's sum is converted from seconds to milliseconds, the
    /// unit of Consul's timers.
    pub fn distribution(&mut self, labels: &[(&'static str, &str)], values: HistogramSnapshot) {
        let reading = match self.kind {
            MetricKind::Summary => SeriesValue::Summary {
                count: values.count(),
                sum: values.sum * 1000.0,
            },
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
#[derive(Debug, Default)]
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
            name,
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

    /// Encodes the metrics in the Prometheus text format. A metric without series still gets its `HELP` and
    /// `TYPE` lines.
    pub fn prometheus(&self) -> String {
        let mut text = String::with_capacity(64 * 1024);
        for family in &self.families {
            let name = underscored(family.name);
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
                    SeriesValue::Summary { count, sum } => {
                        line(&mut text, &name, "_sum", labels, None, *sum);
                        line(&mut text, &name, "_count", labels, None, *count);
                    }
                    SeriesValue::Distribution(values) => {
                        for (bound, count) in values.cumulative() {
                            line(&mut text, &name, "_bucket", labels, Some(bound), count);
                        }
                        line(&mut text, &name, "_sum", labels, None, values.sum);
                        line(&mut text, &name, "_count", labels, None, values.count());
                    }
                }
            }
        }
        text
    }

    /// Encodes the metrics in the JSON format of Consul's telemetry.
    ///
    /// Consul reports its last 10-second interval, whereas these values cover the whole `uptime`. Minimum and
    /// maximum are bucket bounds. As in Consul, the names of `consul.*` gauges include the hostname.
    pub fn json(&self, timestamp: &str, hostname: &str, uptime: Duration) -> Value {
        let (mut gauges, mut counters, mut samples) = (Vec::new(), Vec::new(), Vec::new());
        for family in &self.families {
            for (labels, reading) in &family.series {
                let pairs = labels
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), json!(value)));
                let labels: Map<String, Value> = pairs.collect();
                match reading {
                    SeriesValue::Number(value) if family.kind == MetricKind::Gauge => gauges.push(json!({
                        "Name": with_host(family.name, hostname), "Value": number(*value), "Labels": labels,
                    })),
                    SeriesValue::Number(value) => {
                        let each = i32::from(*value > 0.0);
                        let sample = Sample {
                            // Truncate `Count` even if the counter measures fractional seconds, because API
                            // clients decode it as an integer.
                            count: number(value.trunc()),
                            sum: *value,
                            extent: (each.into(), each.into()),
                            mean: each.into(),
                            deviation: 0.0,
                        };
                        counters.push(sample.into_json(family.name, &labels, uptime));
                    }
                    SeriesValue::Summary { count, sum } => {
                        let mean = mean(*sum, *count);
                        let sample = Sample {
                            count: json!(count),
                            sum: *sum,
                            extent: (mean, mean),
                            mean,
                            deviation: 0.0,
                        };
                        samples.push(sample.into_json(family.name, &labels, uptime));
                    }
                    SeriesValue::Distribution(values) => {
                        let sample = Sample {
                            count: json!(values.count()),
                            sum: values.sum,
                            extent: values.extent(),
                            mean: mean(values.sum, values.count()),
                            deviation: values.deviation(),
                        };
                        samples.push(sample.into_json(family.name, &labels, uptime));
                    }
                }
            }
        }
        json!({
            "Timestamp": timestamp, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": samples,
        })
    }
}

/// Aggregated values in the form of Consul's `SampledValue`.
struct Sample {
    count: Value,
    sum: f64,
    extent: (f64, f64),
    mean: f64,
    deviation: f64,
}

impl Sample {
    fn into_json(self, name: &str, labels: &Map<String, Value>, uptime: Duration) -> Value {
        let seconds = uptime.as_secs_f64().max(1.0);
        json!({
            "Name": name, "Count": self.count, "Rate": self.sum / seconds, "Sum": number(self.sum),
            "Min": number(self.extent.0), "Max": number(self.extent.1), "Mean": number(self.mean),
            "Stddev": number(self.deviation), "Labels": labels,
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "the mean does not need to be exact")]
fn mean(sum: f64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { sum / count as f64 }
}

/// Converts a value to JSON, as an integer if it is a non-negative integer that `f64` represents exactly.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value was checked to be an integer within range"
)]
fn number(value: f64) -> Value {
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    if (0.0..=EXACT_MAX).contains(&value) && value.fract() == 0.0 {
        json!(value as u64)
    } else {
        json!(value)
    }
}

fn underscored(name: &str) -> String {
    name.replace(['.', '-'], "_")
}

fn with_host(name: &str, hostname: &str) -> String {
    match name.strip_prefix("consul.") {
        Some(rest) => format!("consul.{hostname}.{rest}"),
        None => name.to_owned(),
    }
}

/// Appends one sample line in the Prometheus text format.
fn line(
    text: &mut String,
    name: &str,
    suffix: &str,
    labels: &Labels,
    bound: Option<f64>,
    value: impl std::fmt::Display,
) {
    text.push_str(name);
    text.push_str(suffix);
    let bound = bound.map(|bound| match bound {
        f64::INFINITY => ("le", "+Inf".to_owned()),
        bound => ("le", bound.to_string()),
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
    use super::*;

    fn sample_metrics() -> MetricsEncoder {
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
    fn json_output_has_gauges_counters_and_samples() {
        let json = sample_metrics().json("now", "host", Duration::from_secs(10));

        assert_eq!(json["Gauges"][0]["Name"], "consul.host.raft.term");
        assert_eq!(json["Gauges"][0]["Value"], 7);
        assert_eq!(json["Counters"][0]["Count"], 1);
        assert_eq!(json["Counters"][0]["Labels"]["name"], "a\"b\\c\nd");
        let busy = &json["Counters"][1];
        assert_eq!((&busy["Count"], &busy["Sum"]), (&json!(2), &json!(2.75)));
        let time = &json["Samples"][0];
        assert_eq!(
            (&time["Name"], &time["Count"]),
            (&json!("lictor.time_seconds"), &json!(2))
        );
        assert_eq!((&time["Min"], &time["Max"]), (&json!(0.001), &json!(10)));
        assert_eq!(json["Points"], json!([]));
        assert_eq!(json["Timestamp"], "now");
    }
}
