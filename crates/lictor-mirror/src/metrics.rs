//! Prometheus metrics for the progress of `mirror`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use lictor_net::Connection;

/// An atomic counter or gauge.
#[derive(Debug, Default)]
pub(crate) struct Metric(AtomicU64);

impl Metric {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The mirror's metrics. [`Self::encode`] has the description of each.
#[derive(Debug, Default)]
pub(crate) struct MirrorMetrics {
    pub(crate) written: Metric,
    pub(crate) deleted: Metric,
    pub(crate) errors: Metric,
    pub(crate) index: Metric,
    pub(crate) following: Metric,
}

impl MirrorMetrics {
    /// Serves one connection, responding to every request with the metrics in Prometheus text format.
    pub(crate) async fn serve(self: Arc<Self>, stream: Connection) {
        let service = service_fn(|_| {
            let response = Response::builder().header(header::CONTENT_TYPE, "text/plain; version=0.0.4");
            std::future::ready(response.body(Full::<Bytes>::from(self.encode())))
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new());
        // A connection error usually means that the client disconnected, and needs no handling.
        let _ = server.serve_connection(TokioIo::new(stream), service).await;
    }

    fn encode(&self) -> String {
        let lines = |(name, metric, help): (&str, &Metric, &str)| {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            let name = format!("lictor_mirror_{name}");
            format!(
                "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {}\n",
                metric.get()
            )
        };
        [
            (
                "keys_written_total",
                &self.written,
                "Total number of keys that the mirror wrote to the target.",
            ),
            (
                "keys_deleted_total",
                &self.deleted,
                "Total number of keys that the mirror deleted from the target.",
            ),
            (
                "errors_total",
                &self.errors,
                "Total number of mirror sync steps that failed and were retried.",
            ),
            (
                "source_index",
                &self.index,
                "Source index up to which the mirror has copied all keys to the target.",
            ),
            (
                "following",
                &self.following,
                "1 if the mirror is replicating changes from the source, 0 otherwise.",
            ),
        ]
        .map(lines)
        .concat()
    }
}
