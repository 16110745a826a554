//! The metrics of connections.

use lictor_telemetry::{Counter, MetricsEncoder, shard};

/// Number of shards per counter of bytes.
const SHARDS: usize = 8;

/// The metrics of one server's connections, updated by all of its threads.
#[derive(Debug, Default)]
pub struct ConnectionMetrics {
    received: [CounterShard; SHARDS],
    sent: [CounterShard; SHARDS],
    pub(crate) opened: Counter,
    pub(crate) closed: Counter,
    pub(crate) refused: Counter,
    /// HTTP/2 connections closed because the client stopped reading.
    pub(crate) stalled: Counter,
}

/// A counter aligned to its own cache line, to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
struct CounterShard(Counter);

impl ConnectionMetrics {
    /// Returns the number of open connections.
    pub(crate) fn connections(&self) -> u64 {
        // Read `closed` before `opened`, so that a connection that opens and closes between the two reads
        // cannot make the difference negative.
        let closed = self.closed.get();
        self.opened.get().saturating_sub(closed)
    }

    /// Records bytes received from a client.
    pub(crate) fn record_received(&self, bytes: usize) {
        self.received[shard(SHARDS)].0.add(bytes as u64);
    }

    /// Records bytes sent to a client.
    pub(crate) fn record_sent(&self, bytes: usize) {
        self.sent[shard(SHARDS)].0.add(bytes as u64);
    }

    /// Adds the metrics to `encoder`.
    pub fn export(&self, encoder: &mut MetricsEncoder) {
        let total = |shards: &[CounterShard]| shards.iter().map(|slot| slot.0.get()).sum();
        encoder.counter(
            "lictor.http.received_bytes_total",
            "Total bytes received on HTTP connections.",
            total(&self.received),
        );
        encoder.counter(
            "lictor.http.sent_bytes_total",
            "Total bytes sent on HTTP connections.",
            total(&self.sent),
        );
        encoder.counter(
            "lictor.http.connections_opened_total",
            "Total number of accepted HTTP connections.",
            self.opened.get(),
        );
        encoder.gauge(
            "lictor.http.connections",
            "Number of open HTTP client connections.",
            self.connections(),
        );
        encoder.counter(
            "lictor.http.connections_refused_total",
            "Total number of HTTP connections rejected by the per-client or server-wide connection limit.",
            self.refused.get(),
        );
        encoder.counter(
            "lictor.http.connections_stalled_total",
            "Total number of HTTP/2 connections closed because the client stopped reading responses.",
            self.stalled.get(),
        );
    }
}
