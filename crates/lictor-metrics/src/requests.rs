//! The metrics of HTTP requests.
//!
//! Each combination of route and method has its own lazily allocated counters. They are sharded by thread, so
//! that recording a request rarely touches memory that another thread uses.

use std::cell::Cell as ThreadCell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http::{Method, StatusCode};
use lictor_telemetry::request_trace::{self, Stage, WaitGuard};
use lictor_telemetry::{
    Counter, DurationHistogram, HistogramSnapshot, LogLimiter, MetricKind, MetricsEncoder, shard,
};

/// Route number for requests that match no route.
pub const UNMATCHED_ROUTE: u16 = 0;
/// Number of shards per counter.
const SHARDS: usize = 8;
/// Label values for the status classes. The first is for an error status that is the endpoint's normal response.
const CLASSES: [&str; 6] = ["expected", "1xx", "2xx", "3xx", "4xx", "5xx"];
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "other"];
/// One in this many requests without a query string is timed. Such requests take a few microseconds, so two
/// clock reads would be a large overhead. The others are recorded with the last duration measured on their
/// thread.
const SAMPLE_INTERVAL: u32 = 16;
/// Maximum number of slow-request, and separately of failed-request, log lines per [`LOG_RATE_WINDOW`].
const LOG_RATE_MAX_LINES: u32 = 10;
const LOG_RATE_WINDOW: Duration = Duration::from_secs(10);

/// Metrics of the HTTP server, updated by all of its threads.
#[derive(Debug)]
pub struct RequestMetrics {
    /// Route labels, indexed by route number.
    routes: Vec<RouteLabel>,
    /// Request metrics, indexed by route and method.
    endpoints: Box<[OnceLock<Box<EndpointMetrics>>]>,
    /// Streamed responses rejected because a limit was reached.
    pub responses_refused: Counter,
    /// Number of requests that are waiting for a change or a lock.
    waiting: AtomicUsize,
    /// Requests that took longer than the threshold for slow operations.
    pub slow: Counter,
    /// Rate limiter for log lines about slow requests.
    pub slow_log_limiter: LogLimiter,
    /// Rate limiter for log lines about failed requests.
    pub error_log_limiter: LogLimiter,
}

/// The properties of a route that its metrics depend on.
#[derive(Debug, Clone)]
pub struct RouteLabel {
    /// The value of the `route` label.
    pub path: &'static str,
    /// The name of Consul's summary that includes the route's writes, or empty.
    pub write_summary: &'static str,
    /// The supported methods other than GET.
    pub write_methods: Vec<&'static str>,
    /// Whether Consul would make an RPC for a request.
    pub is_rpc: bool,
}

impl RouteLabel {
    /// The label of requests that match no route.
    pub const UNMATCHED: Self = Self {
        path: "other",
        write_summary: "",
        write_methods: Vec::new(),
        is_rpc: false,
    };
}

/// Counts a request as waiting until it is dropped; see [`RequestMetrics::start_waiting`].
#[must_use = "keep this guard in a variable until the wait ends"]
pub struct WaitingRequest<'a> {
    waiting: &'a AtomicUsize,
    _timer: WaitGuard,
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Sharded request metrics for one route and method.
#[derive(Debug, Default)]
struct EndpointMetrics([EndpointShard; SHARDS]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct EndpointShard {
    by_class: [Counter; CLASSES.len()],
    durations: DurationHistogram,
}

/// The metric labels of a request: route and method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLabels {
    /// The route's number.
    pub route: u16,
    method: u8,
}

impl RequestLabels {
    /// Creates labels for a request whose route has not been looked up yet.
    pub fn for_method(method: &Method) -> Self {
        let method = match *method {
            Method::GET => 0,
            Method::PUT => 1,
            Method::POST => 2,
            Method::DELETE => 3,
            _ => 4,
        };
        Self {
            route: UNMATCHED_ROUTE,
            method,
        }
    }

    /// Returns the value of the `method` label.
    pub fn method(self) -> &'static str {
        METHODS[usize::from(self.method)]
    }
}

thread_local! {
    /// Number of requests until the next timed sample, and the last sampled duration.
    static SAMPLER: ThreadCell<(u32, Duration)> = const { ThreadCell::new((0, Duration::ZERO)) };
}

/// Returns the start time if this request is to be timed. If `is_sampled` is set, only one in 16 requests
/// is timed.
pub fn start_timer(is_sampled: bool) -> Option<Instant> {
    if !is_sampled {
        return Some(Instant::now());
    }
    let (left, last) = SAMPLER.get();
    SAMPLER.set((left.checked_sub(1).unwrap_or(SAMPLE_INTERVAL - 1), last));
    (left == 0).then(Instant::now)
}

impl RequestMetrics {
    /// Creates the metrics. `routes` holds the route labels, indexed by route number.
    pub fn new(routes: Vec<RouteLabel>) -> Self {
        Self {
            endpoints: (0..routes.len() * METHODS.len())
                .map(|_| OnceLock::new())
                .collect(),
            routes,
            responses_refused: Counter::new(),
            waiting: AtomicUsize::new(0),
            slow: Counter::new(),
            slow_log_limiter: LogLimiter::new(LOG_RATE_MAX_LINES, LOG_RATE_WINDOW),
            error_log_limiter: LogLimiter::new(LOG_RATE_MAX_LINES, LOG_RATE_WINDOW),
        }
    }

    /// Counts the current request as waiting for a change or a lock. The time until the guard is dropped is excluded
    /// from the request's latency.
    pub fn start_waiting(&self) -> WaitingRequest<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingRequest {
            waiting: &self.waiting,
            _timer: request_trace::start_wait(Stage::BlockingQuery),
        }
    }

    /// Records a completed request. `status` is `None` for an error status that is the endpoint's normal response.
    /// `duration` is `None` if it would not reflect this server's latency, as for a forwarded blocking query.
    pub fn record_request(
        &self,
        request: RequestLabels,
        status: Option<StatusCode>,
        duration: Option<Duration>,
    ) {
        let at = usize::from(request.route) * METHODS.len() + usize::from(request.method);
        let endpoint = self.endpoints[at].get_or_init(Box::default);
        let slot = &endpoint.0[shard(SHARDS)];
        let class = status.map_or(0, |status| {
            usize::from(status.as_u16() / 100).min(CLASSES.len() - 1)
        });
        slot.by_class[class].inc();
        if let Some(duration) = duration {
            slot.durations.observe(duration);
        }
    }

    /// Records a request that completed synchronously. `timed` is its duration, if it was timed.
    pub fn record_sync_request(
        &self,
        request: RequestLabels,
        status: StatusCode,
        is_sampled: bool,
        timed: Option<Duration>,
    ) {
        let (left, last) = SAMPLER.get();
        if let Some(duration) = timed.filter(|_| is_sampled) {
            SAMPLER.set((left, duration));
        }
        self.record_request(request, Some(status), Some(timed.unwrap_or(last)));
    }

    /// Exports all HTTP metrics.
    pub fn export(&self, encoder: &mut MetricsEncoder) {
        let help = "Total number of completed HTTP requests, by method, route and status class. The class \
             `expected` is an error status that is the endpoint's normal response.";
        let requests = encoder.family(MetricKind::Counter, "lictor.http.requests_total", help);
        for (labels, _, endpoint) in self.endpoints() {
            for (class, name) in CLASSES.iter().enumerate() {
                let count = endpoint
                    .0
                    .iter()
                    .map(|slot| slot.by_class[class].get())
                    .sum::<u64>();
                if count > 0 {
                    requests.count(&[labels[0], labels[1], ("status", name)], count);
                }
            }
        }
        let help = "HTTP request latency in seconds, from receiving the headers until the response is \
             ready. Excludes the time that blocking queries wait for a change.";
        let durations = encoder.family(
            MetricKind::Histogram,
            "lictor.http.request_duration_seconds",
            help,
        );
        for (labels, _, endpoint) in self.endpoints() {
            durations.distribution(&labels, endpoint.durations());
        }
        let help = "HTTP request latency in milliseconds, excluding the time that blocking queries wait for a \
         change.";
        let consul = encoder.family(MetricKind::Summary, "consul.api.http", help);
        for ([(_, method), (_, route)], _, endpoint) in self.endpoints() {
            let path = route.trim_start_matches('/').replace('/', "_");
            consul.distribution(&[("method", method), ("path", &path)], endpoint.durations());
        }
        self.export_write_summaries(encoder);
        encoder.gauge(
            "lictor.http.requests_waiting",
            "Number of HTTP requests that are waiting for a change or a lock. Requests through a client agent wait at a server.",
            self.waiting.load(Ordering::Relaxed) as u64,
        );
    }

    /// Exports Consul's latency summaries for write endpoints.
    fn export_write_summaries(&self, encoder: &mut MetricsEncoder) {
        let summaries = [
            (
                "consul.kvs.apply",
                "Latency of KV write and delete requests, in milliseconds.",
            ),
            (
                "consul.txn.apply",
                "Latency of transaction requests, in milliseconds.",
            ),
            (
                "consul.session.apply",
                "Latency of session create and destroy requests, in milliseconds.",
            ),
            (
                "consul.session.renew",
                "Latency of session renewal requests, in milliseconds.",
            ),
            (
                "consul.catalog.register",
                "Latency of catalog register requests, in milliseconds.",
            ),
            (
                "consul.catalog.deregister",
                "Latency of catalog deregister requests, in milliseconds.",
            ),
            (
                "consul.prepared-query.apply",
                "Latency of requests that create, update or delete a prepared query, in milliseconds.",
            ),
        ];
        for (name, help) in summaries {
            let mut values = DurationHistogram::default().snapshot();
            for ([(_, method), _], route, endpoint) in self.endpoints() {
                if route.write_summary == name && route.write_methods.contains(&method) {
                    values.merge(&endpoint.durations());
                }
            }
            encoder
                .family(MetricKind::Summary, name, help)
                .distribution(&[], values);
        }
    }

    /// Exports Consul's RPC counters. The equivalent of an RPC is a request for cluster state, which is any request
    /// except those that the agent handles alone.
    pub fn export_rpcs(&self, encoder: &mut MetricsEncoder, is_server: bool, refused: u64) {
        let (mut requests, mut reads, mut failed) = (0, 0, 0);
        for ([(_, method), _], _, endpoint) in self.endpoints().filter(|(_, route, _)| route.is_rpc) {
            for [other_classes @ .., server_errors] in endpoint.0.iter().map(|slot| &slot.by_class) {
                let count = other_classes.iter().map(Counter::get).sum::<u64>() + server_errors.get();
                requests += count;
                reads += if method == "GET" { count } else { 0 };
                failed += server_errors.get();
            }
        }
        let on_server = |count| if is_server { count } else { 0 };
        for (name, help, count) in [
            (
                "consul.client.rpc",
                "Total number of requests for cluster state that this agent served or forwarded.",
                requests,
            ),
            (
                "consul.client.rpc.exceeded",
                "Total number of requests that exceeded a rate limit or the limit on forwarded requests.",
                refused,
            ),
            (
                "consul.client.rpc.failed",
                "Total number of requests for cluster state that failed with status 5xx.",
                failed,
            ),
            (
                "consul.rpc.request",
                "Total number of requests for cluster state that this server served.",
                on_server(requests),
            ),
            (
                "consul.rpc.query",
                "Total number of reads of cluster state that this server served.",
                on_server(reads),
            ),
            (
                "consul.rpc.request_error",
                "Total number of requests for cluster state that failed with status 5xx on this server.",
                on_server(failed),
            ),
        ] {
            encoder.counter(name, help, count);
        }
    }

    /// Returns the metrics of each route and method that has received a request, with its labels.
    fn endpoints(
        &self,
    ) -> impl Iterator<Item = ([(&'static str, &'static str); 2], &RouteLabel, &EndpointMetrics)> {
        self.endpoints.iter().enumerate().filter_map(|(at, endpoint)| {
            let (route, method) = (at / METHODS.len(), at % METHODS.len());
            let labels = [("method", METHODS[method]), ("route", self.routes[route].path)];
            Some((labels, &self.routes[route], &**endpoint.get()?))
        })
    }
}

impl EndpointMetrics {
    fn durations(&self) -> HistogramSnapshot {
        let mut all = self.0[0].durations.snapshot();
        for slot in &self.0[1..] {
            all.merge(&slot.durations.snapshot());
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_requests_are_all_counted_but_not_all_timed() {
        let metrics = RequestMetrics::new(vec![
            RouteLabel::UNMATCHED,
            RouteLabel {
                path: "/v1/kv/",
                ..RouteLabel::UNMATCHED
            },
        ]);
        let mut request = RequestLabels::for_method(&Method::GET);
        request.route = 1;

        let timed = (0..64).filter(|_| {
            let started = start_timer(true);
            metrics.record_sync_request(
                request,
                StatusCode::OK,
                true,
                started.map(|started| started.elapsed()),
            );
            started.is_some()
        });

        assert_eq!(timed.count(), 4);
        let mut encoder = MetricsEncoder::default();
        metrics.export(&mut encoder);
        let text = encoder.prometheus();
        let labels = "method=\"GET\",route=\"/v1/kv/\"";
        assert!(
            text.contains(&format!(
                "lictor_http_requests_total{{{labels},status=\"2xx\"}} 64\n"
            )),
            "{text}"
        );
        assert!(
            text.contains(&format!(
                "lictor_http_request_duration_seconds_count{{{labels}}} 64\n"
            )),
            "{text}"
        );
        assert!(
            text.contains("consul_api_http_count{method=\"GET\",path=\"v1_kv_\"} 64\n"),
            "{text}"
        );
    }

    #[test]
    fn unsampled_requests_are_always_timed() {
        assert!((0..20).all(|_| start_timer(false).is_some()));
    }
}
