//! Timing of asynchronously handled requests: records their latency, and logs slow and failed ones.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::StatusCode;
use lictor_node::Passage;
use lictor_proto::LogIndex;
use lictor_telemetry::Journey;
use lictor_telemetry::journey::{self, Stage};
use tracing::Span;

use crate::answer::reply::Reply;
use crate::request::metrics::Asked;
use crate::request::shared::Shared;
use crate::routes::table;

/// Maximum number of key bytes included in a log line.
const KEY_SHOWN_BYTES: usize = 64;

/// The modify index that a write produced. Passed to the audit log as a response extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wrote(pub(crate) u64);

/// Timing state of one request, from its headers to its response.
pub(crate) struct Trace {
    shared: Arc<Shared>,
    asked: Asked,
    began: Instant,
    /// The path parameter and query, and the length of the parameter.
    target: Option<(Arc<[u8]>, u32)>,
    journey: Journey,
    /// Set only if trace-level logging is enabled.
    span: Option<Box<Span>>,
    /// Whether the duration reflects this server's latency. `false` for a forwarded request that may block.
    is_own: bool,
}

impl Trace {
    /// Starts tracing a locally handled request. `target` holds the path parameter and query, and the length
    /// of the parameter.
    pub(crate) fn of(
        shared: &Arc<Shared>,
        asked: Asked,
        began: Option<Instant>,
        target: (Arc<[u8]>, u32),
    ) -> Self {
        let span = tracing::enabled!(tracing::Level::TRACE).then(|| {
            let (route, key) = (table::label(asked.route.into()), shown(asked, &target));
            Box::new(tracing::trace_span!("request", method = asked.method(), route, %key))
        });
        Self {
            shared: Arc::clone(shared),
            asked,
            began: began.unwrap_or_else(Instant::now),
            target: Some(target),
            journey: Journey::default(),
            span,
            is_own: true,
        }
    }

    /// Starts tracing a request that is forwarded to a server, where it may block.
    pub(crate) fn passed(shared: &Arc<Shared>, asked: Asked, began: Option<Instant>, waits: bool) -> Self {
        Self {
            shared: Arc::clone(shared),
            asked,
            began: began.unwrap_or_else(Instant::now),
            target: None,
            journey: Journey::default(),
            span: None,
            is_own: !waits,
        }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Runs one poll of the handler within the request's span and timing context.
    pub(crate) fn enter<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        let _in = self.span.as_ref().map(|span| span.enter());
        journey::enter(&mut self.journey, poll)
    }

    /// Returns the modify index for the audit log, if auditing is enabled and the request changed the state.
    pub(crate) fn wrote(&self, reply: &Reply) -> Option<Wrote> {
        self.shared.audit.as_ref()?;
        let has_changed = self.journey.index != 0 && reply.status().is_success() && !reply.is_false();
        let index = LogIndex(self.journey.index);
        has_changed.then(|| Wrote(self.shared.node.view().visible(index).0))
    }

    /// Records the completed request in the metrics, and logs it if it failed or was slow.
    pub(crate) fn end(&self, status: StatusCode) {
        let metrics = &self.shared.metrics;
        if !self.is_own {
            metrics.answered(self.asked, status, None);
            return;
        }
        let now = Instant::now();
        let took = (now - self.began).saturating_sub(self.journey.waited(Stage::Change));
        metrics.answered(self.asked, status, Some(took));
        if let Some(span) = &self.span {
            let _in = span.enter();
            let (index, spent) = (self.journey.index, self.spent(took, now));
            tracing::trace!(status = status.as_u16(), ?took, index, %spent, "request completed");
        }
        if status.is_server_error()
            && let Some(untold) = metrics.failed_lines.pass(now)
        {
            let (method, route) = (self.asked.method(), table::label(self.asked.route.into()));
            let key = self.key();
            tracing::error!(
                method,
                route,
                key,
                status = status.as_u16(),
                untold,
                "Request error"
            );
        }
        // Time spent receiving the body is the client's delay, so it does not make a request slow.
        if self
            .shared
            .node
            .is_slow(took.saturating_sub(self.journey.waited(Stage::Body)))
        {
            self.tell(status, took, now);
        }
    }

    /// Returns the path parameter, truncated and escaped for logging.
    fn key(&self) -> String {
        let target = self.target.as_ref();
        target.map(|target| shown(self.asked, target)).unwrap_or_default()
    }

    #[cold]
    fn tell(&self, status: StatusCode, took: Duration, now: Instant) {
        let key = self.key();
        tell(
            &self.shared,
            self.asked,
            &key,
            status,
            took,
            now,
            &self.spent(took, now),
        );
    }

    fn spent(&self, took: Duration, now: Instant) -> Spent {
        Spent {
            took,
            journey: self.journey,
            passage: self.shared.node.passage(self.journey.index, now),
        }
    }
}

/// Logs a slow request that was handled synchronously.
#[cold]
pub(crate) fn note_slow_read(shared: &Shared, asked: Asked, key: &[u8], status: StatusCode, took: Duration) {
    let spent = Spent {
        took,
        journey: Journey::default(),
        passage: None,
    };
    let key = escaped(key);
    tell(shared, asked, &key, status, took, Instant::now(), &spent);
}

fn tell(
    shared: &Shared,
    asked: Asked,
    key: &str,
    status: StatusCode,
    took: Duration,
    now: Instant,
    spent: &Spent,
) {
    shared.metrics.slow.one();
    if let Some(untold) = shared.metrics.slow_lines.pass(now) {
        tracing::warn!(
            method = asked.method(),
            route = table::label(asked.route.into()),
            key,
            status = status.as_u16(),
            duration_ms = took.as_secs_f64() * 1000.0,
            %spent,
            untold,
            "slow HTTP request"
        );
    }
}

fn shown(asked: Asked, (target, len): &(Arc<[u8]>, u32)) -> String {
    // Users sometimes pass a token's secret ID in place of its accessor ID, so ACL paths are never logged.
    if table::label(asked.route.into()).starts_with("/v1/acl/") {
        return String::new();
    }
    let key = target.get(..*len as usize).unwrap_or_default();
    escaped(key)
}

/// Truncates a key and escapes it so that it is safe to log.
fn escaped(key: &[u8]) -> String {
    let cut = if key.len() > KEY_SHOWN_BYTES { "..." } else { "" };
    let begin = key.get(..KEY_SHOWN_BYTES).unwrap_or(key);
    format!("{}{cut}", begin.escape_ascii())
}

/// A request's latency by stage. Displays the nonzero stages in order.
#[derive(Debug)]
struct Spent {
    took: Duration,
    journey: Journey,
    passage: Option<Passage>,
}

impl fmt::Display for Spent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waited = |stage| self.journey.waited(stage);
        let before = [
            ("body", waited(Stage::Body)),
            ("leader", waited(Stage::Leader)),
            ("capacity", waited(Stage::Room)),
            ("forward", waited(Stage::Forward)),
            ("read_index", waited(Stage::Gate)),
        ];
        let known: Duration = before.iter().map(|(_, took)| *took).sum();
        let (queue, after) = match self.passage {
            None => (self.took.saturating_sub(known), Passage::default()),
            Some(passage) => (self.took.saturating_sub(known + passage.since_taken), passage),
        };
        let stages = after.log_wait + after.log + after.commit + after.apply;
        let rest = [
            (if self.passage.is_some() { "queue" } else { "work" }, queue),
            ("log_wait", after.log_wait),
            ("log_sync", after.log),
            ("commit", after.commit),
            ("apply", after.apply),
            ("response", after.since_taken.saturating_sub(stages)),
        ];
        let mut between = "";
        for (name, took) in before.iter().chain(&rest).filter(|(_, took)| !took.is_zero()) {
            write!(f, "{between}{name}={:.3}ms", took.as_secs_f64() * 1000.0)?;
            between = " ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_cut_and_made_harmless() {
        assert_eq!(escaped(b"a/b"), "a/b");
        assert_eq!(escaped(b"a\n\xff\x1b[0m\""), "a\\n\\xff\\x1b[0m\\\"");
        let long = escaped(&[b'k'; 65]);
        assert_eq!((long.len(), long.ends_with("k...")), (67, true));
    }

    #[test]
    fn the_stages_of_a_write_add_up_to_the_whole() {
        let ms = Duration::from_millis;
        let spent = Spent {
            took: ms(30),
            journey: Journey::default(),
            passage: Some(Passage {
                since_taken: ms(28),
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
