//! The DNS metrics.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_telemetry::{Counter, DurationHistogram, MetricKind, MetricsEncoder, SubjectLogLimiter};

/// Time without contact with the leader above which a result counts as stale, as in Consul.
pub(crate) const STALE_AFTER_MS: u64 = 5000;

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) domain_query: DurationHistogram,
    pub(crate) ptr_query: DurationHistogram,
    pub(crate) stale_queries: Counter,
    pub(crate) refused: Arc<Refusals>,
}

/// Counts and logs the queries that a limit has refused, and the TCP connections that it has closed.
#[derive(Debug)]
pub(crate) struct Refusals {
    total: Counter,
    /// Allows one line per client and limit.
    log: SubjectLogLimiter,
}

impl Default for Refusals {
    fn default() -> Self {
        Self {
            total: Counter::new(),
            log: SubjectLogLimiter::new(32, Duration::from_secs(10)),
        }
    }
}

impl Refusals {
    /// Records that a query or connection of `client` has exceeded `limit`.
    pub(crate) fn record(&self, client: IpAddr, limit: &'static str) {
        self.total.inc();
        if let Some(suppressed) = self.log.try_acquire((client, limit), Instant::now()) {
            tracing::warn!(
                client = %client.to_canonical(),
                limit,
                suppressed,
                "DNS limit reached; refusing queries or closing connections"
            );
        }
    }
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
        encoder.counter(
            "lictor.dns.refused_total",
            "Total number of DNS queries that failed, and of TCP connections that were closed, because a limit was reached.",
            self.refused.total.get(),
        );
    }
}
