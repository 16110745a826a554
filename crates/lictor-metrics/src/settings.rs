//! The settings for exporting metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::go_compat;
use lictor_telemetry::MetricNames;
use serde_json::{Value, json};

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
    pub fn debug_config(&self) -> Value {
        let retention_ns = i64::try_from(self.prometheus_retention.as_nanos()).unwrap_or(i64::MAX);
        json!({
            "DisableHostname": self.names.hostname.is_none(),
            "MetricsPrefix": self.names.prefix,
            "PrometheusOpts": {"Expiration": go_compat::format_duration(retention_ns)},
        })
    }
}
