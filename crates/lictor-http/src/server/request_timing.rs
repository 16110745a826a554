//! Timing of asynchronously handled requests: records their latency, and logs slow and failed ones.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::{Response, StatusCode};
use lictor_http_transport::X_EXPECTED;
use lictor_metrics::{RequestLabels, RouteLabel};
use lictor_node::EntryTimings;
use lictor_proto::LogIndex;
use lictor_telemetry::RequestTrace;
use lictor_telemetry::request_trace::{self, Stage};
use tracing::Span;

use crate::request::api_state::ApiState;
use crate::request::route::Redaction;
use crate::response::body::Body;
use crate::response::reply::Reply;
use crate::routes::route_table;

/// Maximum number of key bytes included in a log line.
const KEY_LOGGED_BYTES: usize = 64;

/// The modify index that a write produced. Passed to the audit log as a response extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteIndex(pub(crate) u64);

/// Timing state of one request, from its headers to its response.
pub(crate) struct Trace {
    api: Arc<ApiState>,
    labels: RequestLabels,
    started: Instant,
    /// The request's path parameter followed by its query string, and the length of the parameter. Used in
    /// log lines.
    target: Option<(Arc<[u8]>, u32)>,
    timings: RequestTrace,
    /// The request's tracing span. Set only if trace-level logging is enabled.
    span: Option<Box<Span>>,
    /// Whether the duration reflects this server's latency. `false` for a forwarded request that may block.
    records_latency: bool,
}

impl Trace {
    /// Starts tracing a locally handled request. `target` holds the path parameter and query, and the length
    /// of the parameter.
    pub(crate) fn local(
        api: &Arc<ApiState>,
        labels: RequestLabels,
        started: Option<Instant>,
        target: (Arc<[u8]>, u32),
    ) -> Self {
        let span = tracing::enabled!(tracing::Level::TRACE).then(|| {
            let (route, key) = (route_label(labels), loggable_param(labels, &target));
            Box::new(tracing::trace_span!("request", method = labels.method(), route, %key))
        });
        Self {
            api: Arc::clone(api),
            labels,
            started: started.unwrap_or_else(Instant::now),
            target: Some(target),
            timings: RequestTrace::default(),
            span,
            records_latency: true,
        }
    }

    /// Starts tracing a request that is forwarded to a server, where it may block.
    pub(crate) fn forwarded(
        api: &Arc<ApiState>,
        labels: RequestLabels,
        started: Option<Instant>,
        may_block: bool,
    ) -> Self {
        Self {
            api: Arc::clone(api),
            labels,
            started: started.unwrap_or_else(Instant::now),
            target: None,
            timings: RequestTrace::default(),
            span: None,
            records_latency: !may_block,
        }
    }

    /// Excludes the request from the latency metrics. It may now block on another server, and this server cannot tell
    /// the time spent blocking from the time spent working.
    pub(crate) fn ignore_latency(&mut self) {
        self.records_latency = false;
    }

    pub(crate) fn api(&self) -> &ApiState {
        &self.api
    }

    /// Runs one poll of the handler within the request's span and timing context.
    pub(crate) fn enter<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        let _entered = self.span.as_ref().map(|span| span.enter());
        request_trace::enter(&mut self.timings, poll)
    }

    /// Returns the modify index for the audit log, if auditing is enabled and the request changed the state.
    pub(crate) fn write_index(&self, reply: &Reply) -> Option<WriteIndex> {
        self.api.audit.as_ref()?;
        let has_changed = self.timings.index != 0 && reply.status().is_success() && !reply.is_false();
        let index = LogIndex(self.timings.index);
        has_changed.then(|| WriteIndex(self.api.node.view().consul_index(index).0))
    }

    /// Records the completed request in the metrics, and logs it if it failed or was slow.
    pub(crate) fn end(&self, response: &Response<Body>) {
        let status = response.status();
        let metrics = &self.api.metrics;
        let is_expected = !status.is_success() && response.headers().contains_key(X_EXPECTED);
        let counted = Some(status).filter(|_| !is_expected);
        if !self.records_latency {
            metrics.record_request(self.labels, counted, None);
            return;
        }
        let now = Instant::now();
        let took = (now - self.started).saturating_sub(self.timings.waited(Stage::BlockingQuery));
        metrics.record_request(self.labels, counted, Some(took));
        if let Some(span) = &self.span {
            let _entered = span.enter();
            let (index, spent) = (self.timings.index, self.breakdown(took, now));
            tracing::trace!(status = status.as_u16(), ?took, index, %spent, "request completed");
        }
        if status.is_server_error()
            && !is_expected
            && let Some(suppressed) = metrics.error_log_limiter.try_acquire(now)
        {
            let (method, route) = (self.labels.method(), route_label(self.labels));
            let key = self.key();
            tracing::error!(
                method,
                route,
                key,
                status = status.as_u16(),
                error = loggable_error(self.labels, response.body()),
                suppressed,
                "Request error"
            );
        }
        // Time spent receiving the body is the client's delay, so it does not make a request slow.
        if self
            .api
            .node
            .is_slow(took.saturating_sub(self.timings.waited(Stage::Body)))
        {
            self.log_slow(status, took, now);
        }
    }

    /// Returns the path parameter, truncated and escaped for logging.
    fn key(&self) -> String {
        let target = self.target.as_ref();
        target
            .map(|target| loggable_param(self.labels, target))
            .unwrap_or_default()
    }

    #[cold]
    fn log_slow(&self, status: StatusCode, took: Duration, now: Instant) {
        let key = self.key();
        log_slow_request(
            &self.api,
            self.labels,
            &key,
            status,
            took,
            now,
            &self.breakdown(took, now),
        );
    }

    fn breakdown(&self, took: Duration, now: Instant) -> LatencyBreakdown {
        LatencyBreakdown {
            took,
            timings: self.timings,
            entry_timings: self.api.node.entry_timings(self.timings.index, now),
        }
    }
}

/// Logs a slow request that was handled synchronously.
#[cold]
pub(crate) fn log_slow_read(
    api: &ApiState,
    labels: RequestLabels,
    key: &[u8],
    status: StatusCode,
    took: Duration,
) {
    let spent = LatencyBreakdown {
        took,
        timings: RequestTrace::default(),
        entry_timings: None,
    };
    let key = escape_key(key);
    log_slow_request(api, labels, &key, status, took, Instant::now(), &spent);
}

fn log_slow_request(
    api: &ApiState,
    labels: RequestLabels,
    key: &str,
    status: StatusCode,
    took: Duration,
    now: Instant,
    spent: &LatencyBreakdown,
) {
    api.metrics.slow.inc();
    if let Some(suppressed) = api.metrics.slow_log_limiter.try_acquire(now) {
        tracing::warn!(
            method = labels.method(),
            route = route_label(labels),
            key,
            status = status.as_u16(),
            duration_ms = took.as_secs_f64() * 1000.0,
            %spent,
            suppressed,
            "slow HTTP request"
        );
    }
}

fn route_label(labels: RequestLabels) -> &'static str {
    route_table::by_number(labels.route).map_or(RouteLabel::UNMATCHED.path, |route| route.path)
}

fn is_redacted(labels: RequestLabels) -> bool {
    route_table::by_number(labels.route).is_some_and(|route| route.policy.redaction != Redaction::Plain)
}

fn loggable_param(labels: RequestLabels, (target, len): &(Arc<[u8]>, u32)) -> String {
    if is_redacted(labels) {
        return String::new();
    }
    let key = target.get(..*len as usize).unwrap_or_default();
    escape_key(key)
}

/// Returns the message of an error response that this agent produced. A server logs the errors of forwarded requests.
fn loggable_error(labels: RequestLabels, body: &Body) -> Option<String> {
    // The errors of ACL endpoints may quote an ID from the request, which may be a secret.
    if is_redacted(labels) {
        return None;
    }
    let Body::Buffered(body) = body else { return None };
    let bytes = body.clone().frame().now_or_never()??.ok()?.into_data().ok()?;
    Some(
        String::from_utf8_lossy(&bytes)
            .trim_end()
            .replace(char::is_control, " "),
    )
}

/// Truncates a key and escapes it so that it is safe to log.
fn escape_key(key: &[u8]) -> String {
    let ellipsis = if key.len() > KEY_LOGGED_BYTES { "..." } else { "" };
    let prefix = key.get(..KEY_LOGGED_BYTES).unwrap_or(key);
    format!("{}{ellipsis}", prefix.escape_ascii())
}

/// A request's latency by stage. Displays the nonzero stages in order.
#[derive(Debug)]
struct LatencyBreakdown {
    took: Duration,
    timings: RequestTrace,
    entry_timings: Option<EntryTimings>,
}

impl fmt::Display for LatencyBreakdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waited = |stage| self.timings.waited(stage);
        let before = [
            ("body", waited(Stage::Body)),
            ("leader", waited(Stage::Leader)),
            ("capacity", waited(Stage::Capacity)),
            ("forward", waited(Stage::Forward)),
            ("read_index", waited(Stage::ReadIndex)),
        ];
        let accounted: Duration = before.iter().map(|(_, took)| *took).sum();
        let (queue, after) = match self.entry_timings {
            None => (self.took.saturating_sub(accounted), EntryTimings::default()),
            Some(entry_timings) => (
                self.took.saturating_sub(accounted + entry_timings.since_append),
                entry_timings,
            ),
        };
        let stages = after.log_wait + after.log + after.commit + after.apply;
        let rest = [
            (
                if self.entry_timings.is_some() {
                    "queue"
                } else {
                    "work"
                },
                queue,
            ),
            ("log_wait", after.log_wait),
            ("log_sync", after.log),
            ("commit", after.commit),
            ("apply", after.apply),
            ("response", after.since_append.saturating_sub(stages)),
        ];
        let mut separator = "";
        for (name, took) in before.iter().chain(&rest).filter(|(_, took)| !took.is_zero()) {
            write!(f, "{separator}{name}={:.3}ms", took.as_secs_f64() * 1000.0)?;
            separator = " ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_key_is_truncated_and_escaped() {
        assert_eq!(escape_key(b"a/b"), "a/b");
        assert_eq!(escape_key(b"a\n\xff\x1b[0m\""), "a\\n\\xff\\x1b[0m\\\"");
        let long = escape_key(&[b'k'; 65]);
        assert_eq!((long.len(), long.ends_with("k...")), (67, true));
    }

    #[test]
    fn write_stages_add_up_to_total_latency() {
        let ms = Duration::from_millis;
        let spent = LatencyBreakdown {
            took: ms(30),
            timings: RequestTrace::default(),
            entry_timings: Some(EntryTimings {
                since_append: ms(28),
                log_wait: ms(1),
                log: ms(20),
                commit: ms(2),
                apply: ms(4),
            }),
        };

        assert_eq!(
            spent.to_string(),
            "queue=2.000ms log_wait=1.000ms log_sync=20.000ms commit=2.000ms apply=4.000ms \
             response=1.000ms"
        );
    }
}
