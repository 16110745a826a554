//! Encodes the metrics of one interval as Consul does: as JSON, and as the text that it prints on `SIGUSR1`.
//!
//! Counters and samples without events are omitted. The minimum and maximum of a sample are bucket bounds.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::{MetricKind, MetricsEncoder, SeriesValue, flat_name};

/// A series in the terms of Consul's telemetry.
enum Reading {
    Gauge(f64),
    Counter(Aggregate),
    Sample(Aggregate),
}

/// The events of one counter or timer, like Consul's `SampledValue`.
struct Aggregate {
    count: f64,
    sum: f64,
    extent: (f64, f64),
    mean: f64,
    deviation: f64,
}

impl Reading {
    #[expect(
        clippy::cast_precision_loss,
        reason = "rounding a count above 2^53 is acceptable"
    )]
    fn of(kind: MetricKind, value: &SeriesValue) -> Option<Self> {
        match value {
            SeriesValue::Number(value) if kind == MetricKind::Gauge => Some(Self::Gauge(*value)),
            SeriesValue::Number(value) => (*value > 0.0).then_some(Self::Counter(Aggregate {
                // API clients decode `Count` as an integer, even if the counter measures fractional seconds.
                count: value.trunc(),
                sum: *value,
                extent: (1.0, 1.0),
                mean: 1.0,
                deviation: 0.0,
            })),
            SeriesValue::Distribution(values) | SeriesValue::Summary { values, .. } => (values.count() > 0)
                .then(|| {
                    Self::Sample(Aggregate {
                        count: values.count() as f64,
                        sum: values.sum(),
                        extent: values.extent(),
                        mean: values.mean(),
                        deviation: values.deviation(),
                    })
                }),
        }
    }
}

impl MetricsEncoder {
    /// Encodes the metrics of an interval that began at `timestamp` in the format of `/v1/agent/metrics`.
    pub fn json(&self, timestamp: &str, interval: Duration) -> Value {
        let (mut gauges, mut counters, mut samples) = (Vec::new(), Vec::new(), Vec::new());
        for (family, labels, value) in self.series() {
            let labels = labels
                .iter()
                .map(|(name, value)| ((*name).to_owned(), json!(value)));
            let labels: Map<String, Value> = labels.collect();
            let (list, events) = match Reading::of(family.kind, value) {
                Some(Reading::Gauge(value)) => {
                    gauges.push(json!({"Name": family.name, "Value": number(value), "Labels": labels}));
                    continue;
                }
                Some(Reading::Counter(events)) => (&mut counters, events),
                Some(Reading::Sample(events)) => (&mut samples, events),
                None => continue,
            };
            list.push(json!({
                "Name": family.name, "Count": number(events.count), "Rate": events.sum / interval.as_secs_f64(),
                "Sum": number(events.sum), "Min": number(events.extent.0), "Max": number(events.extent.1),
                "Mean": number(events.mean), "Stddev": number(events.deviation), "Labels": labels,
            }));
        }
        json!({
            "Timestamp": timestamp, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": samples,
        })
    }

    /// Encodes the metrics of an interval that began at `timestamp` as text, with one line per series.
    pub fn dump(&self, timestamp: &str) -> String {
        let describe = |events: Aggregate| {
            format!(
                "Count: {} Min: {:.3} Mean: {:.3} Max: {:.3} Stddev: {:.3} Sum: {:.3}",
                events.count, events.extent.0, events.mean, events.extent.1, events.deviation, events.sum
            )
        };
        let mut text = String::new();
        for (family, labels, value) in self.series() {
            let (kind, value) = match Reading::of(family.kind, value) {
                Some(Reading::Gauge(value)) => ('G', format!("{value:.3}")),
                Some(Reading::Counter(events)) => ('C', describe(events)),
                Some(Reading::Sample(events)) => ('S', describe(events)),
                None => continue,
            };
            // Writing to a `String` cannot fail.
            let _ = writeln!(
                text,
                "[{timestamp}][{kind}] '{}': {value}",
                flat_name(&family.name, labels)
            );
        }
        text
    }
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

#[cfg(test)]
mod tests {
    use super::super::tests::sample_metrics;
    use super::*;

    #[test]
    fn json_output_has_gauges_counters_and_samples() {
        let json = sample_metrics().json("now", Duration::from_secs(10));

        assert_eq!(
            json["Gauges"],
            json!([{"Name": "consul.raft.term", "Value": 7, "Labels": {}}])
        );
        assert_eq!(json["Counters"][0]["Count"], 1);
        assert_eq!(json["Counters"][0]["Rate"], 0.1);
        assert_eq!(json["Counters"][0]["Labels"]["name"], "a\"b\\c\nd");
        let busy = &json["Counters"][1];
        assert_eq!((&busy["Count"], &busy["Sum"]), (&json!(2), &json!(2.75)));
        let time = &json["Samples"][2];
        assert_eq!(
            (&time["Name"], &time["Count"]),
            (&json!("consul.kvs.apply"), &json!(2))
        );
        assert_eq!((&time["Min"], &time["Max"]), (&json!(1.75), &json!(10_000)));
        assert_eq!(json["Points"], json!([]));
        assert_eq!(json["Timestamp"], "now");
    }

    #[test]
    fn interval_without_events_has_only_gauges() {
        let idle = sample_metrics().since(&sample_metrics());

        assert_eq!(idle.dump("now"), "[now][G] 'consul.raft.term': 7.000\n");
    }
}
