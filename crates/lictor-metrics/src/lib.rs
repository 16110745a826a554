//! Collects an agent's metrics, in Consul's format and for Prometheus, and sends them to statsd servers.
//!
//! Recorded values are cumulative. The figures for an interval are differences between the collections that
//! [`Collector::run`] makes. The HTTP API adds its own metrics through a [`Source`].

mod node_gauges;
mod process;
mod requests;
mod sampler;
mod statsd_sinks;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use lictor_node::{NodeReader, QueueStats};
use lictor_proto::settings::TelemetrySettings;
use lictor_telemetry::{HostnameUse, MetricKind, MetricsEncoder};

use self::process::ProcessStats;
pub use self::process::parse_kib;
pub use self::requests::{
    RequestLabels, RequestMetrics, RouteLabel, UNMATCHED_ROUTE, WaitingRequest, start_timer,
};

/// The interval over which Consul aggregates its metrics.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// The agent whose metrics are collected.
pub trait Source: Sync {
    /// Returns the node.
    fn node(&self) -> &NodeReader;

    /// Returns the current settings, which a reload can change.
    fn settings(&self) -> TelemetrySettings;

    /// Returns the expiry of the HTTPS certificate (`https`) and of its CAs (`https_ca`), in Unix seconds.
    fn https_expiries(&self) -> BTreeMap<&'static str, i64>;

    /// Adds the counters, histograms and cheap gauges that the node does not have.
    fn add_activity(&self, encoder: &mut MetricsEncoder);

    /// Adds the gauges that take time to read.
    fn add_status(&self, encoder: &mut MetricsEncoder) -> impl Future<Output = ()> + Send;

    /// Returns the queues that the node does not have.
    fn queues(&self) -> Vec<QueueStats>;
}

/// Collects the metrics of one agent, and remembers those of the last [`INTERVAL`].
#[derive(Debug, Default)]
pub struct Collector {
    /// `None` during the first interval after startup.
    last_interval: ArcSwapOption<CompletedInterval>,
}

/// The metrics of one completed [`INTERVAL`].
#[derive(Debug)]
struct CompletedInterval {
    started: SystemTime,
    /// The cumulative values at the start of the interval.
    baseline: MetricsEncoder,
    /// The values that were recorded during the interval.
    events: MetricsEncoder,
}

impl Collector {
    /// Completes each interval, and sends the metrics to the configured servers. Runs until it is cancelled.
    pub async fn run(&self, source: &impl Source) {
        sampler::run(self, source).await;
    }

    /// Returns all metrics in the Prometheus text format.
    pub async fn prometheus(&self, source: &impl Source) -> String {
        // Load the baseline first, so that it is older than the collection.
        let last_interval = self.last_interval.load_full();
        let mut encoder = collect_activity(source).await;
        let process = add_status(&mut encoder, source).await;
        if let Some(interval) = last_interval {
            encoder = encoder.with_quantiles_since(&interval.baseline);
        }
        let mut settings = source.settings();
        // Consul has this format only with a retention time. Without one, no dashboard expects the host name.
        if settings.prometheus_retention.is_zero() {
            settings.names.hostname = None;
        }
        let mut encoder = encoder.renamed(&settings.names, HostnameUse::Both);
        // As in Consul, the `telemetry` settings do not apply to these metrics, and no other format has them.
        process.add_to(&mut encoder);
        encoder.prometheus()
    }

    /// Returns the start of the last completed interval, and its events together with the current gauges. Until an
    /// interval has completed, returns the current time and the events so far.
    pub async fn last_interval(&self, source: &impl Source) -> (SystemTime, MetricsEncoder) {
        let (mut started, mut encoder) = (SystemTime::now(), collect_activity(source).await);
        add_status(&mut encoder, source).await;
        if let Some(interval) = self.last_interval.load_full() {
            (started, encoder) = (interval.started, encoder.with_events_of(&interval.events));
        }
        (
            started,
            encoder.renamed(&source.settings().names, HostnameUse::Included),
        )
    }
}

/// Collects all counters, histograms and summaries, and the gauges that are cheap to read.
async fn collect_activity(source: &impl Source) -> MetricsEncoder {
    let (node, mut encoder) = (source.node(), MetricsEncoder::default());
    node_gauges::add_watches(&mut encoder, node);
    node.encode_metrics(&mut encoder).await;
    source.add_activity(&mut encoder);
    let queues: Vec<_> = node.queues().into_iter().chain(source.queues()).collect();
    node_gauges::add_queues(&mut encoder, &queues);
    encoder
}

/// Adds the gauges that need a pass over a table, a request to the leader or file I/O. Returns the statistics of
/// the process.
async fn add_status(encoder: &mut MetricsEncoder, source: &impl Source) -> ProcessStats {
    let process = tokio::task::spawn_blocking(ProcessStats::read)
        .await
        .unwrap_or_default();
    node_gauges::add_state(encoder, source.node());
    node_gauges::add_usage(encoder, source.node());
    node_gauges::add_certificates(encoder, source);
    source.add_status(encoder).await;
    encoder.gauge(
        "consul.runtime.alloc_bytes",
        "Resident memory of the process, in bytes.",
        process.resident_bytes,
    );
    let help = "Always 1. The version label gives the Lictor version.";
    let build = encoder.family(MetricKind::Gauge, "lictor.build_info", help);
    build.count(&[("version", env!("CARGO_PKG_VERSION"))], 1);
    process
}
