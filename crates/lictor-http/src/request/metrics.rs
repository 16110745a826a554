//! HTTP server metrics.
//!
//! Each combination of route and method has its own lazily allocated counters. They are sharded by thread, so
//! that recording a request rarely touches memory that another thread uses.

use std::cell::Cell as ThreadCell;
use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use lictor_telemetry::{Counter, Distribution, Durations, Kind, Limiter, Page, shard};

/// Route number for requests that match no route.
pub(crate) const OTHER: u16 = 0;
/// Number of shards per counter.
const SHARDS: usize = 8;
/// Label values for the status classes.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "other"];
/// Sampling interval for timing requests that have no query string. These take a few microseconds, so two
/// clock reads would be a large overhead. Untimed requests are recorded with the last duration sampled on
/// their thread.
const TIMED_EACH: u32 = 16;
/// Maximum number of slow-request, and separately of failed-request, log lines per [`LOG_RATE_WINDOW`].
const LINES_MAX: u32 = 10;
const LINES_PER: Duration = Duration::from_secs(10);

/// Metrics of the HTTP server, updated by all of its threads.
#[derive(Debug)]
pub(crate) struct Metrics {
    /// Route labels, indexed by route number.
    routes: Vec<&'static str>,
    /// Request metrics, indexed by route and method.
    cells: Box<[OnceLock<Box<Cell>>]>,
    received: [Share; SHARDS],
    sent: [Share; SHARDS],
    pub(crate) opened: Counter,
    pub(crate) closed: Counter,
    pub(crate) refused: Counter,
    /// HTTP/2 connections closed because the client stopped reading.
    pub(crate) stalled: Counter,
    /// Streamed responses rejected because a limit was reached.
    pub(crate) answers_refused: Counter,
    pub(crate) streams_refused: Counter,
    /// Requests that this client agent is currently forwarding to a server. The next field counts those
    /// rejected because the connection pool was full.
    pub(crate) passed_on: AtomicUsize,
    pub(crate) not_passed_on: Counter,
    pub(crate) slow: Counter,
    pub(crate) slow_lines: Limiter,
    /// Rate limiter for log lines about failed requests.
    pub(crate) failed_lines: Limiter,
    started: Instant,
}

/// A counter aligned to its own cache line, to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Share(Counter);

/// Sharded request metrics for one route and method.
#[derive(Debug, Default)]
struct Cell([CellShare; SHARDS]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct CellShare {
    by_class: [Counter; CLASSES.len()],
    durations: Durations,
}

/// The metric labels of a request: route and method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asked {
    pub(crate) route: u16,
    method: u8,
}

impl Asked {
    /// Creates labels for a request whose route has not been looked up yet.
    pub(crate) fn by(method: &Method) -> Self {
        let method = match *method {
            Method::GET => 0,
            Method::PUT => 1,
            Method::POST => 2,
            Method::DELETE => 3,
            _ => 4,
        };
        Self { route: OTHER, method }
    }

    /// Returns the value of the `method` label.
    pub(crate) fn method(self) -> &'static str {
        METHODS[usize::from(self.method)]
    }
}

thread_local! {
    /// Number of requests until the next timed sample, and the last sampled duration.
    static PLAIN: ThreadCell<(u32, Duration)> = const { ThreadCell::new((0, Duration::ZERO)) };
}

/// Returns the start time if this request is to be timed. Requests with `is_sampled` set are timed only once
/// per sampling interval.
pub(crate) fn begin(is_plain: bool) -> Option<Instant> {
    if !is_plain {
        return Some(Instant::now());
    }
    let (left, last) = PLAIN.get();
    PLAIN.set((left.checked_sub(1).unwrap_or(TIMED_EACH - 1), last));
    (left == 0).then(Instant::now)
}

impl Metrics {
    /// Creates the metrics. `routes` holds the route labels, indexed by route number.
    pub(crate) fn new(routes: Vec<&'static str>) -> Self {
        Self {
            cells: (0..routes.len() * METHODS.len())
                .map(|_| OnceLock::new())
                .collect(),
            routes,
            received: Default::default(),
            sent: Default::default(),
            opened: Counter::new(),
            closed: Counter::new(),
            refused: Counter::new(),
            stalled: Counter::new(),
            answers_refused: Counter::new(),
            streams_refused: Counter::new(),
            passed_on: AtomicUsize::new(0),
            not_passed_on: Counter::new(),
            slow: Counter::new(),
            slow_lines: Limiter::new(LINES_MAX, LINES_PER),
            failed_lines: Limiter::new(LINES_MAX, LINES_PER),
            started: Instant::now(),
        }
    }

    /// Returns the time since the HTTP server started.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the number of open connections.
    pub(crate) fn connections(&self) -> u64 {
        // Read `closed` first, so that the difference is never negative.
        let closed = self.closed.get();
        self.opened.get().saturating_sub(closed)
    }

    /// Records bytes received from a client.
    pub(crate) fn received(&self, bytes: usize) {
        self.received[shard(SHARDS)].0.add(bytes as u64);
    }

    /// Records bytes sent to a client.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent[shard(SHARDS)].0.add(bytes as u64);
    }

    /// Records a completed request. `duration` is `None` if it would not reflect this server's latency.
    pub(crate) fn answered(&self, asked: Asked, status: StatusCode, took: Option<Duration>) {
        let at = usize::from(asked.route) * METHODS.len() + usize::from(asked.method);
        let cell = self.cells[at].get_or_init(Box::default);
        let share = &cell.0[shard(SHARDS)];
        let class = usize::from(status.as_u16() / 100).clamp(1, CLASSES.len());
        share.by_class[class - 1].one();
        if let Some(took) = took {
            share.durations.take(took);
        }
    }

    /// Records a request that completed synchronously. `timed` is its duration, if it was timed.
    pub(crate) fn answered_now(
        &self,
        asked: Asked,
        status: StatusCode,
        is_plain: bool,
        timed: Option<Duration>,
    ) {
        let (left, last) = PLAIN.get();
        if let Some(took) = timed.filter(|_| is_plain) {
            PLAIN.set((left, took));
        }
        self.answered(asked, status, Some(timed.unwrap_or(last)));
    }

    /// Exports all HTTP metrics.
    pub(crate) fn add_to(&self, page: &mut Page) {
        let help = "Total number of completed HTTP requests, by method, route and status class.";
        let requests = page.family(Kind::Counter, "lictor.http.requests_total", help);
        for (labels, cell) in self.cells() {
            for (class, name) in CLASSES.iter().enumerate() {
                let count = cell
                    .0
                    .iter()
                    .map(|share| share.by_class[class].get())
                    .sum::<u64>();
                if count > 0 {
                    requests.count(&[labels[0], labels[1], ("status", name)], count);
                }
            }
        }
        let help = "HTTP request latency in seconds, from receiving the headers until the response is \
             ready. Excludes the time that blocking queries wait for a change.";
        let durations = page.family(Kind::Histogram, "lictor.http.request_duration_seconds", help);
        for (labels, cell) in self.cells() {
            durations.distribution(&labels, cell.durations());
        }
        let help = "HTTP request latency in milliseconds, excluding the time that blocking queries wait for a \
         change.";
        let consul = page.family(Kind::Summary, "consul.api.http", help);
        for ([(_, method), (_, route)], cell) in self.cells() {
            let path = route.trim_start_matches('/').replace('/', "_");
            consul.distribution(&[("method", method), ("path", &path)], cell.durations());
        }
        self.add_writes(page);
        let total = |shares: &[Share]| shares.iter().map(|share| share.0.get()).sum();
        page.counter(
            "lictor.http.received_bytes_total",
            "Total bytes received on HTTP connections.",
            total(&self.received),
        );
        page.counter(
            "lictor.http.sent_bytes_total",
            "Total bytes sent on HTTP connections.",
            total(&self.sent),
        );
        page.counter(
            "lictor.http.connections_opened_total",
            "Total number of accepted HTTP connections.",
            self.opened.get(),
        );
        page.gauge(
            "lictor.http.connections",
            "Number of open HTTP client connections.",
            self.connections(),
        );
        page.counter(
            "lictor.http.connections_refused_total",
            "Total number of HTTP connections rejected by the per-client or server-wide connection limit.",
            self.refused.get(),
        );
        page.counter(
            "lictor.http.connections_stalled_total",
            "Total number of HTTP/2 connections closed because the client stopped reading responses.",
            self.stalled.get(),
        );
    }

    /// Exports Consul's latency summaries for write endpoints.
    fn add_writes(&self, page: &mut Page) {
        let of = |routes: &[&str], methods: &[&str]| {
            let mut all = Durations::default().read();
            for ([(_, method), (_, route)], cell) in self.cells() {
                if routes.contains(&route) && methods.contains(&method) {
                    all.merge(&cell.durations());
                }
            }
            all
        };
        let summaries = [
            (
                "consul.kvs.apply",
                "Latency of KV write and delete requests, in milliseconds.",
                of(&["/v1/kv/"], &["PUT", "DELETE"]),
            ),
            (
                "consul.txn.apply",
                "Latency of transaction requests, in milliseconds.",
                of(&["/v1/txn"], &["PUT"]),
            ),
            (
                "consul.session.apply",
                "Latency of session create and destroy requests, in milliseconds.",
                of(&["/v1/session/create", "/v1/session/destroy/"], &["PUT"]),
            ),
            (
                "consul.session.renew",
                "Latency of session renewal requests, in milliseconds.",
                of(&["/v1/session/renew/"], &["PUT"]),
            ),
            (
                "consul.catalog.register",
                "Latency of catalog register requests, in milliseconds.",
                of(&["/v1/catalog/register"], &["PUT"]),
            ),
            (
                "consul.catalog.deregister",
                "Latency of catalog deregister requests, in milliseconds.",
                of(&["/v1/catalog/deregister"], &["PUT"]),
            ),
        ];
        for (name, help, values) in summaries {
            page.family(Kind::Summary, name, help).distribution(&[], values);
        }
    }

    /// Returns the metrics of each route and method that has received a request, with its labels.
    fn cells(&self) -> impl Iterator<Item = ([(&'static str, &'static str); 2], &Cell)> {
        self.cells.iter().enumerate().filter_map(|(at, cell)| {
            let (route, method) = (at / METHODS.len(), at % METHODS.len());
            let labels = [("method", METHODS[method]), ("route", self.routes[route])];
            Some((labels, &**cell.get()?))
        })
    }
}

impl Cell {
    fn durations(&self) -> Distribution {
        let mut all = self.0[0].durations.read();
        for share in &self.0[1..] {
            all.merge(&share.durations.read());
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_many_plain_reads_is_timed_and_all_are_counted() {
        let metrics = Metrics::new(vec!["other", "/v1/kv/"]);
        let mut asked = Asked::by(&Method::GET);
        asked.route = 1;

        let timed = (0..64).filter(|_| {
            let began = begin(true);
            metrics.answered_now(asked, StatusCode::OK, true, began.map(|began| began.elapsed()));
            began.is_some()
        });

        assert_eq!(timed.count(), 4);
        let mut page = Page::default();
        metrics.add_to(&mut page);
        let text = page.prometheus();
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
    fn whatever_has_a_query_is_timed() {
        assert!((0..20).all(|_| begin(false).is_some()));
    }
}
