//! Passes the `telemetry` settings to the HTTP server, and prints its metrics on SIGUSR1.

use std::io::{self, Write as _};

use anyhow::Context as _;
use lictor_config::RuntimeConfig;
use lictor_http::{MetricNames, MetricsDumper, Telemetry};
use tokio::signal::unix::{SignalKind, signal};

pub(super) fn settings(config: &RuntimeConfig) -> Telemetry {
    let settings = config.telemetry.clone();
    Telemetry {
        names: MetricNames {
            prefix: settings.metrics_prefix,
            hostname: settings.hostname,
            filter: settings.prefix_filter,
            filter_default: settings.filter_default,
        },
        prometheus_retention: settings.prometheus_retention,
        statsd_address: settings.statsd_address,
        statsite_address: settings.statsite_address,
        dogstatsd_address: settings.dogstatsd_address,
        dogstatsd_tags: settings.dogstatsd_tags,
        https_expiries: super::member_settings::https_expiries(config),
    }
}

/// Spawns a task that writes the metrics to stderr at each SIGUSR1.
pub(super) fn dump_on_signal(dumper: MetricsDumper) -> anyhow::Result<()> {
    let mut requests = signal(SignalKind::user_defined1()).context("failed to handle SIGUSR1")?;
    tokio::spawn(async move {
        while requests.recv().await.is_some()
            && let Some(text) = dumper.dump().await
        {
            // Ignore the error: stderr may be closed.
            let _ = tokio::task::spawn_blocking(move || io::stderr().write_all(text.as_bytes())).await;
        }
    });
    Ok(())
}
