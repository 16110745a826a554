//! Encodes metrics in the line protocol of statsd, statsite and `DogStatsD`.
//!
//! Consul sends a line for each event. Here, the lines are derived from counters and histograms, so their number
//! does not grow with the request rate.

use std::fmt::Write as _;

use super::{Labels, MetricKind, MetricsEncoder, SeriesValue, flat_name, without_delimiters};

/// Maximum number of values that are sent for one timer. A sample rate accounts for the others.
const TIMER_VALUES_MAX: u64 = 64;

/// How the receiver expects labels.
#[derive(Debug, Clone, Copy)]
pub enum StatsdDialect<'a> {
    /// Label values are appended to the name.
    Plain,
    /// Labels are `DogStatsD` tags, and follow the given tags.
    Tagged(&'a [String]),
}

impl StatsdDialect<'_> {
    /// Returns the text before the value of a line, and the text at its end.
    fn affixes(self, name: &str, labels: &Labels) -> (String, String) {
        let Self::Tagged(common) = self else {
            return (flat_name(name, labels), String::new());
        };
        let common = common.iter().map(|tag| tag.replace(['\n', '|'], "_"));
        let own = labels.iter().map(|(label, value)| match value.as_str() {
            "" => (*label).to_owned(),
            value => format!("{label}:{}", without_delimiters(value)),
        });
        let tags = common.chain(own).collect::<Vec<_>>().join(",");
        let suffix = if tags.is_empty() {
            tags
        } else {
            format!("|#{tags}")
        };
        (without_delimiters(name), suffix)
    }
}

impl MetricsEncoder {
    /// Encodes the result of [`Self::since`] as lines that each end with a newline. Histograms are omitted,
    /// because their unit is not the millisecond of a statsd timer.
    #[expect(clippy::cast_precision_loss, reason = "a power of two is exact")]
    pub fn statsd(&self, dialect: StatsdDialect<'_>) -> String {
        let mut text = String::new();
        for (family, labels, value) in self.series() {
            let (values, kind) = match value {
                SeriesValue::Number(value) if family.kind == MetricKind::Gauge => {
                    (vec![*value], "g".to_owned())
                }
                SeriesValue::Number(value) if *value > 0.0 => (vec![*value], "c".to_owned()),
                SeriesValue::Summary { values, .. } if values.count() > 0 => {
                    // Receivers invert the sample rate, and some truncate the result. A power of two survives that.
                    let weight = values.count().div_ceil(TIMER_VALUES_MAX).next_power_of_two();
                    let kind = match weight {
                        1 => "ms".to_owned(),
                        _ => format!("ms|@{}", 1.0 / weight as f64),
                    };
                    (
                        values.representatives((values.count() + weight / 2) / weight),
                        kind,
                    )
                }
                _ => continue,
            };
            let (name, tags) = dialect.affixes(&family.name, labels);
            for value in values {
                let value = format!("{value:.6}");
                let value = value.trim_end_matches('0').trim_end_matches('.');
                // Writing to a `String` cannot fail.
                let _ = writeln!(text, "{name}:{value}|{kind}{tags}");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::DurationHistogram;

    fn collect(requests: u64, durations: &DurationHistogram) -> MetricsEncoder {
        let mut encoder = MetricsEncoder::default();
        encoder.gauge("a.size", "", 10);
        encoder.counters("a.requests", "", "peer", [("b:1|c\n", requests), ("idle", 4)]);
        encoder.milliseconds("a.time", "", durations);
        encoder.durations("a.time_seconds", "", durations);
        encoder
    }

    #[test]
    fn lines_have_gauges_and_the_events_of_the_interval() {
        let durations = DurationHistogram::default();
        durations.observe(Duration::from_secs(1));
        let earlier = collect(5, &durations);
        durations.observe(Duration::from_micros(1300));

        let interval = collect(7, &durations).since(&earlier);

        assert_eq!(
            interval.statsd(StatsdDialect::Plain),
            "a.size:10|g\na.requests.b_1_c_:2|c\na.time:1.3|ms\n"
        );
        assert_eq!(
            interval.statsd(StatsdDialect::Tagged(&["env:test".to_owned()])),
            "a.size:10|g|#env:test\na.requests:2|c|#env:test,peer:b_1_c_\na.time:1.3|ms|#env:test\n"
        );
    }

    #[test]
    fn busy_timer_is_sampled() {
        let durations = DurationHistogram::default();
        (0..100_000).for_each(|_| durations.observe(Duration::from_millis(2)));

        let text = collect(0, &durations).statsd(StatsdDialect::Plain);

        // 49 values with a weight of 2,048 stand for 100,352.
        assert_eq!(text.matches("|ms|@0.00048828125\n").count(), 49, "{text}");
    }
}
