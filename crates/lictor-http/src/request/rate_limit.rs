//! Server-wide request rate limits (Consul's `limits.request_limits`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use lictor_telemetry::Counter;

use super::context::Verb;
use crate::response::error::ApiError;

/// Burst capacity, expressed as time at the configured rate. As in Consul, the burst is ten times the
/// per-second rate.
const BURST_WINDOW: Duration = Duration::from_secs(10);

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
pub(crate) struct RateLimiter {
    mode: RequestMode,
    reads: Option<TokenBucket>,
    writes: Option<TokenBucket>,
}

#[derive(Debug)]
struct TokenBucket {
    started: Instant,
    /// Time that the token bucket needs to refill one request's token, in nanoseconds.
    cost_ns: u64,
    /// Time at which the bucket will be full again, in nanoseconds since `started`.
    full_at_ns: AtomicU64,
    exceeded: Counter,
}

impl TokenBucket {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast saturates, so a rate of zero gives an infinite cost per request"
    )]
    fn new(per_second: f64) -> Self {
        Self {
            started: Instant::now(),
            cost_ns: (1e9 / per_second.max(0.0)) as u64,
            full_at_ns: AtomicU64::new(0),
            exceeded: Counter::new(),
        }
    }

    fn try_acquire(&self) -> bool {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = ns(self.started.elapsed());
        let acquired = self
            .full_at_ns
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |full| {
                let full = full.max(now).saturating_add(self.cost_ns);
                (full <= now.saturating_add(ns(BURST_WINDOW))).then_some(full)
            });
        if acquired.is_err() {
            self.exceeded.inc();
        }
        acquired.is_ok()
    }
}

impl RateLimiter {
    pub(crate) fn new(limits: RequestLimits) -> Self {
        let rate = |rate: Option<f64>| {
            let rate = rate.filter(|_| limits.mode != RequestMode::Disabled);
            rate.map(TokenBucket::new)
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
        is_leader: impl FnOnce() -> bool,
    ) -> Result<(), ApiError> {
        let is_read = verb == Verb::Get;
        let rate = if is_read { &self.reads } else { &self.writes };
        let Some(rate) = rate else { return Ok(()) };
        // Agent-local endpoints are exempt, as in Consul, where they need no server RPC.
        let is_local = ["/v1/agent/", "/v1/status/"]
            .iter()
            .any(|prefix| route.starts_with(prefix));
        if is_local || rate.try_acquire() {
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
        } else if !is_read && is_leader() {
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
        let counted = |rate: &Option<TokenBucket>| rate.as_ref().map_or(0, |rate| rate.exceeded.get());
        rates.into_iter().map(move |(name, rate)| (name, counted(rate)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(mode: RequestMode) -> RateLimiter {
        RateLimiter::new(RequestLimits {
            mode,
            read_rate: Some(0.5),
            write_rate: Some(0.0),
        })
    }

    #[test]
    fn burst_is_allowed_then_rejected_with_consul_errors() {
        let rates = rates(RequestMode::Enforcing);
        let read = || rates.admit("/v1/kv/", Verb::Get, || true);

        assert!((0..5).all(|_| read().is_ok()));
        assert!(read().unwrap_err().text().ends_with("against a different server"));
        let write = |is_leader| rates.admit("/v1/kv/", Verb::Put, move || is_leader).unwrap_err();
        assert!(write(true).text().contains("only be performed by the leader"));
        assert!(write(false).text().ends_with("against a different server"));
        assert!(rates.admit("/v1/agent/self", Verb::Put, || true).is_ok());
        assert_eq!(
            rates.exceeded().collect::<Vec<_>>(),
            [("global/read", 1), ("global/write", 2)]
        );
    }

    #[test]
    fn permissive_mode_counts_and_disabled_mode_does_not() {
        let permissive = rates(RequestMode::Permissive);
        assert!((0..9).all(|_| permissive.admit("/v1/kv/", Verb::Get, || true).is_ok()));
        assert_eq!(permissive.exceeded().next(), Some(("global/read", 4)));

        let disabled = rates(RequestMode::Disabled);
        assert!((0..9).all(|_| disabled.admit("/v1/kv/", Verb::Put, || true).is_ok()));
        assert!(disabled.exceeded().all(|(_, count)| count == 0));
    }
}
