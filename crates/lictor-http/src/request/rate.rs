//! Server-wide request rate limits (Consul's `limits.request_limits`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use lictor_telemetry::Counter;

use super::ctx::Verb;
use crate::answer::error::ApiError;

/// Burst capacity, expressed as time at the configured rate. As in Consul, the burst is ten times the
/// per-second rate.
const SAVED_MAX: Duration = Duration::from_secs(10);

/// Request rate limits for this server.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RequestLimits {
    /// How requests above the limits are treated.
    pub mode: RequestMode,
    /// Maximum reads per second. `None` means unlimited.
    pub read_rate: Option<f64>,
    /// Maximum writes per second. `None` means unlimited.
    pub write_rate: Option<f64>,
}

/// How requests above a rate limit are treated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RequestMode {
    /// The limits are ignored.
    #[default]
    Disabled,
    /// Excess requests are counted but still served.
    Permissive,
    /// Excess requests are counted and rejected.
    Enforcing,
}

/// The rate limiter for reads and writes.
#[derive(Debug)]
pub(crate) struct Rates {
    mode: RequestMode,
    reads: Option<Rate>,
    writes: Option<Rate>,
}

#[derive(Debug)]
struct Rate {
    since: Instant,
    /// Cost of one request, in nanoseconds of refill time.
    each_ns: u64,
    /// Time at which the bucket will be full again, in nanoseconds since `started`.
    full_ns: AtomicU64,
    exceeded: Counter,
}

impl Rate {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast saturates, so a rate of zero gives an infinite cost per request"
    )]
    fn new(per_second: f64) -> Self {
        Self {
            since: Instant::now(),
            each_ns: (1e9 / per_second.max(0.0)) as u64,
            full_ns: AtomicU64::new(0),
            exceeded: Counter::new(),
        }
    }

    fn admits(&self) -> bool {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = ns(self.since.elapsed());
        let took = self
            .full_ns
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |full| {
                let full = full.max(now).saturating_add(self.each_ns);
                (full <= now.saturating_add(ns(SAVED_MAX))).then_some(full)
            });
        if took.is_err() {
            self.exceeded.one();
        }
        took.is_ok()
    }
}

impl Rates {
    pub(crate) fn new(limits: RequestLimits) -> Self {
        let rate = |rate: Option<f64>| {
            let rate = rate.filter(|_| limits.mode != RequestMode::Disabled);
            rate.map(Rate::new)
        };
        Self {
            mode: limits.mode,
            reads: rate(limits.read_rate),
            writes: rate(limits.write_rate),
        }
    }

    /// Applies the rate limit to a request.
    ///
    /// # Errors
    ///
    /// Returns Consul's 429 error if an enforced limit is exceeded. A write on the leader gets 503 instead,
    /// because no other server could handle it.
    pub(crate) fn admit(
        &self,
        route: &str,
        verb: Verb,
        leads: impl FnOnce() -> bool,
    ) -> Result<(), ApiError> {
        let is_read = verb == Verb::Get;
        let rate = if is_read { &self.reads } else { &self.writes };
        let Some(rate) = rate else { return Ok(()) };
        // Agent-local endpoints are exempt, as in Consul, where they need no server RPC.
        let is_own = ["/v1/agent/", "/v1/status/"]
            .iter()
            .any(|own| route.starts_with(own));
        if is_own || rate.admits() {
            return Ok(());
        }
        let is_enforced = self.mode == RequestMode::Enforcing;
        tracing::debug!(
            route,
            is_read,
            is_enforced,
            "request rate exceeds limits.request_limits"
        );
        if !is_enforced {
            Ok(())
        } else if !is_read && leads() {
            let text =
                "rate limit exceeded for operation that can only be performed by the leader, try again later";
            Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text))
        } else {
            let text = "rate limit exceeded, try again later or against a different server";
            Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, text))
        }
    }

    /// Returns the number of requests that exceeded each limit, with Consul's `limit_type` label.
    pub(crate) fn exceeded(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let rates = [("global/read", &self.reads), ("global/write", &self.writes)];
        let counted = |rate: &Option<Rate>| rate.as_ref().map_or(0, |rate| rate.exceeded.get());
        rates.into_iter().map(move |(name, rate)| (name, counted(rate)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(mode: RequestMode) -> Rates {
        Rates::new(RequestLimits {
            mode,
            read_rate: Some(0.5),
            write_rate: Some(0.0),
        })
    }

    #[test]
    fn requests_are_saved_up_and_then_refused_in_consul_s_words() {
        let rates = rates(RequestMode::Enforcing);
        let read = || rates.admit("/v1/kv/", Verb::Get, || true);

        assert!((0..5).all(|_| read().is_ok()));
        assert!(read().unwrap_err().text().ends_with("against a different server"));
        let write = |leads| rates.admit("/v1/kv/", Verb::Put, move || leads).unwrap_err();
        assert!(write(true).text().contains("only be performed by the leader"));
        assert!(write(false).text().ends_with("against a different server"));
        assert!(rates.admit("/v1/agent/self", Verb::Put, || true).is_ok());
        assert_eq!(
            rates.exceeded().collect::<Vec<_>>(),
            [("global/read", 1), ("global/write", 2)]
        );
    }

    #[test]
    fn a_permissive_limit_counts_and_one_that_is_off_does_not() {
        let permissive = rates(RequestMode::Permissive);
        assert!((0..9).all(|_| permissive.admit("/v1/kv/", Verb::Get, || true).is_ok()));
        assert_eq!(permissive.exceeded().next(), Some(("global/read", 4)));

        let disabled = rates(RequestMode::Disabled);
        assert!((0..9).all(|_| disabled.admit("/v1/kv/", Verb::Put, || true).is_ok()));
        assert!(disabled.exceeded().all(|(_, count)| count == 0));
    }
}
