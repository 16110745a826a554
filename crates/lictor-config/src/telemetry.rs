//! Defines and resolves the `telemetry` settings.

use lictor_proto::settings::{MetricNames, TelemetrySettings};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::Result;
use crate::schema::ValueKind::{self, Bool, Text, Texts};
use crate::schema::{Key, ignored, key, silent};

#[rustfmt::skip]
pub(crate) const KEYS: &[Key] = &[
    key("disable_hostname", Bool, "omit the host name from the [names of gauges](../operations/monitoring.md#metric-names)")
        .default("false").reloadable(),
    key("dogstatsd_addr", Text, "`HOST:PORT` or `unix://PATH` of a DogStatsD server to send metrics to").reloadable(),
    key("dogstatsd_tags", Texts, "tags, as `NAME:VALUE`, to add to every metric that is sent to DogStatsD").reloadable(),
    key("filter_default", Bool, "export the metrics that match no rule of `telemetry.prefix_filter`").default("true").reloadable(),
    key("metrics_prefix", Text, "replaces `consul` at the start of metric names").default_description("`consul`").reloadable(),
    key("prefix_filter", Texts, "prefixes of metric names to export (`+consul.raft`) or to omit (`-consul.api`); the longest \
     match decides").reloadable(),
    key("prometheus_retention_time", ValueKind::Duration, "if positive, the Prometheus format also has the names of gauges \
     with the host name, as in Consul; that format is always available, and metrics never expire").default("0s").reloadable(),
    key("statsd_address", Text, "`HOST:PORT` of a statsd server to send metrics to over UDP").reloadable(),
    key("statsite_address", Text, "`HOST:PORT` of a statsite server to send metrics to over TCP").reloadable(),
    ignored("certificate"),
    ignored("circonus_api_app"),
    ignored("circonus_api_token"),
    ignored("circonus_api_url"),
    ignored("circonus_broker_id"),
    ignored("circonus_broker_select_tag"),
    ignored("circonus_check_display_name"),
    ignored("circonus_check_force_metric_activation"),
    ignored("circonus_check_id"),
    ignored("circonus_check_instance_id"),
    ignored("circonus_check_search_tag"),
    ignored("circonus_check_tags"),
    ignored("circonus_submission_interval"),
    ignored("circonus_submission_url"),
    // Other versions of Consul have the following four keys.
    ignored("disable_compat_1.9"),
    ignored("disable_per_tenancy_usage_metrics"),
    ignored("enable_deprecated_names"),
    ignored("enable_host_metrics"),
    // An unreachable server is always retried.
    silent("retry_failed_connection"),
];

/// As in Consul, a malformed filter rule or address does not prevent the agent from starting.
pub(crate) fn resolve(merged: &MergedConfig, warnings: &mut Vec<String>) -> Result<TelemetrySettings> {
    let mut prefix_filter = Vec::new();
    for rule in merged.texts("telemetry.prefix_filter") {
        match rule.split_at_checked(1) {
            Some((sign @ ("+" | "-"), prefix)) => prefix_filter.push((prefix.to_owned(), sign == "+")),
            _ => warnings.push(format!(
                "ignoring the rule {rule:?} of telemetry.prefix_filter; it must start with + or -"
            )),
        }
    }
    let addresses = [
        "telemetry.statsd_address",
        "telemetry.statsite_address",
        "telemetry.dogstatsd_addr",
    ]
    .map(|name| merged.text(name).map(str::to_owned));
    let prometheus_retention = merged.duration("telemetry.prometheus_retention_time")?;
    let hostname =
        (!merged.is_enabled("telemetry.disable_hostname")).then(crate::resolve_settings::host_name);
    let [statsd_address, statsite_address, dogstatsd_address] = addresses;
    let metrics_prefix = merged
        .value("telemetry.metrics_prefix")
        .and_then(|prefix| prefix.as_str());
    Ok(TelemetrySettings {
        names: MetricNames {
            prefix: metrics_prefix.unwrap_or("consul").to_owned(),
            hostname,
            filter: prefix_filter,
            filter_default: merged.is_enabled("telemetry.filter_default"),
        },
        prometheus_retention,
        statsd_address,
        statsite_address,
        dogstatsd_address,
        dogstatsd_tags: merged.texts("telemetry.dogstatsd_tags"),
    })
}
