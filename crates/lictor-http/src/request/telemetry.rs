//! The settings and the shared state for exporting metrics.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use hyper::header::{self, HeaderMap};
use lictor_proto::go_compat;
use lictor_telemetry::{MetricNames, MetricsEncoder};
use serde_json::{Value, json};

/// The interval over which Consul aggregates its metrics.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// The names of metrics, and the servers that they are sent to.
#[derive(Debug, Clone, Default)]
pub struct Telemetry {
    /// Decides which metrics are exported, and under which names.
    pub names: MetricNames,
    /// Consul's `prometheus_retention_time`. It is only reported.
    pub prometheus_retention: Duration,
    /// `host:port` of a statsd server.
    pub statsd_address: Option<String>,
    /// `host:port` of a statsite server.
    pub statsite_address: Option<String>,
    /// `host:port` or `unix://path` of a `DogStatsD` server.
    pub dogstatsd_address: Option<String>,
    /// Tags to add to every metric that is sent to `DogStatsD`.
    pub dogstatsd_tags: Vec<String>,
    /// The expiry of the HTTPS certificate (`https`) and of its CAs (`https_ca`), in Unix seconds.
    pub https_expiries: BTreeMap<&'static str, i64>,
}

impl Telemetry {
    /// Returns `DebugConfig.Telemetry` of `/v1/agent/self`, from which collectors derive the names of the metrics.
    pub(crate) fn debug_config(&self) -> Value {
        let retention_ns = i64::try_from(self.prometheus_retention.as_nanos()).unwrap_or(i64::MAX);
        json!({
            "DisableHostname": self.names.hostname.is_none(),
            "MetricsPrefix": self.names.prefix,
            "PrometheusOpts": {"Expiration": go_compat::format_duration(retention_ns)},
        })
    }
}

/// The metrics of one completed [`INTERVAL`].
#[derive(Debug)]
pub(crate) struct CompletedInterval {
    pub(crate) started: SystemTime,
    /// The cumulative values at the start of the interval.
    pub(crate) baseline: MetricsEncoder,
    /// The values that were recorded during the interval.
    pub(crate) events: MetricsEncoder,
}

/// Returns whether the `Accept` header selects the Prometheus format, by Consul's rule.
pub(crate) fn accepts_prometheus(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.unwrap_or_default().split(',').any(|media_range| {
        let mut parts = media_range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        media_type.eq_ignore_ascii_case("application/openmetrics-text")
            || media_type.eq_ignore_ascii_case("text/plain") && parts.next() == Some("version=0.4.0")
    })
}
