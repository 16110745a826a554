//! Consul's DNS metrics.

use lictor_telemetry::{Counter, DurationHistogram, MetricKind, MetricsEncoder};

/// Time without contact with the leader above which a result counts as stale, as in Consul.
pub(crate) const STALE_AFTER_MS: u64 = 5000;

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) domain_query: DurationHistogram,
    pub(crate) ptr_query: DurationHistogram,
    pub(crate) stale_queries: Counter,
}

impl Metrics {
    /// Adds the metrics to `encoder`. As in Consul, the summaries have the agent's `node` name as a label.
    pub(crate) fn encode(&self, encoder: &mut MetricsEncoder, node: &str) {
        let mut summary = |name, help, values: &DurationHistogram| {
            let family = encoder.family(MetricKind::Summary, name, help);
            family.distribution(&[("node", node)], values.snapshot());
        };
        summary(
            "consul.dns.domain_query",
            "Time to respond to a DNS query in the cluster's domain, in milliseconds.",
            &self.domain_query,
        );
        summary(
            "consul.dns.ptr_query",
            "Time to respond to a reverse DNS query, in milliseconds.",
            &self.ptr_query,
        );
        encoder.counter(
            "consul.dns.stale_queries",
            "Total number of DNS lookups served by a server that had not heard from the leader for five seconds.",
            self.stale_queries.get(),
        );
    }
}
