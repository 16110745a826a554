//! Request rate limits: Consul's `limits.rpc_rate` for each agent, and `limits.request_limits` for each server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use hyper::header::HeaderName;
use lictor_proto::settings::{RateLimitMode, RequestLimits};
use lictor_telemetry::Counter;

use crate::response::error::ApiError;

/// Marks a forwarded request that exceeds its client agent's `rpc_rate`. The agent cannot tell whether the request
/// renews or releases a lock, so it leaves the rejection to the server.
pub(crate) const X_ABOVE_RPC_RATE: HeaderName = HeaderName::from_static("x-lictor-above-rpc-rate");
/// Burst capacity of `request_limits`, in seconds at the configured rate, as in Consul.
const BURST_SECONDS: f64 = 10.0;

/// The limit of `request_limits` that a request counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RateClass {
    Read,
    Write,
}

/// The state of the rate limits. Their values are passed to each call, because a reload can change them.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    rpcs: TokenBucket,
    reads: TokenBucket,
    writes: TokenBucket,
}

#[derive(Debug)]
struct TokenBucket {
    started: Instant,
    /// Time at which the bucket will be full again, in nanoseconds since `started`.
    full_at_ns: AtomicU64,
    exceeded: Counter,
}

/// Returns the error for a request above `rpc_rate`: 429 without a body, as in Consul.
pub(crate) fn rpc_rate_exceeded() -> ApiError {
    ApiError::too_many("limits.rpc_rate", "")
}

impl RateLimiter {
    /// Applies `rpc_rate` to a request from one of this agent's API clients.
    pub(crate) fn admit_rpc(&self, limits: &RequestLimits) -> Result<(), ApiError> {
        let burst = limits.rpc_max_burst.into();
        if limits
            .rpc_rate
            .is_none_or(|rate| self.rpcs.try_acquire(rate, burst))
        {
            return Ok(());
        }
        Err(rpc_rate_exceeded())
    }

    /// Applies `request_limits` to a request that this server executes.
    ///
    /// # Errors
    ///
    /// Returns Consul's 429 error if an enforced limit is exceeded. A write on the leader gets 503 instead,
    /// because no other server could handle it.
    pub(crate) fn admit(
        &self,
        limits: &RequestLimits,
        class: RateClass,
        is_leader: impl FnOnce() -> bool,
    ) -> Result<(), ApiError> {
        let (bucket, rate, limit) = match class {
            RateClass::Read => (&self.reads, limits.read_rate, "limits.request_limits.read_rate"),
            RateClass::Write => (
                &self.writes,
                limits.write_rate,
                "limits.request_limits.write_rate",
            ),
        };
        let rate = rate.filter(|_| limits.mode != RateLimitMode::Disabled);
        if rate.is_none_or(|rate| bucket.try_acquire(rate, rate * BURST_SECONDS)) {
            return Ok(());
        }
        let is_enforced = limits.mode == RateLimitMode::Enforcing;
        tracing::debug!(?class, is_enforced, "request rate exceeds limits.request_limits");
        if !is_enforced {
            Ok(())
        } else if class == RateClass::Write && is_leader() {
            let text =
                "rate limit exceeded for operation that can only be performed by the leader, try again later";
            Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text).at_limit(limit))
        } else {
            let text = "rate limit exceeded, try again later or against a different server";
            Err(ApiError::too_many(limit, text))
        }
    }

    /// Fills the buckets. Call it when the limits change, because the debt at a low rate would outlast a higher one.
    pub(crate) fn reset(&self) {
        for bucket in [&self.rpcs, &self.reads, &self.writes] {
            bucket.full_at_ns.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the number of requests that exceeded each of `request_limits`, with Consul's `limit_type` label.
    pub(crate) fn exceeded(&self) -> [(&'static str, u64); 2] {
        [
            ("global/read", self.reads.exceeded.get()),
            ("global/write", self.writes.exceeded.get()),
        ]
    }

    /// Returns the number of requests that exceeded any limit.
    pub(crate) fn exceeded_total(&self) -> u64 {
        self.rpcs.exceeded.get() + self.reads.exceeded.get() + self.writes.exceeded.get()
    }
}

impl Default for TokenBucket {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            full_at_ns: AtomicU64::new(0),
            exceeded: Counter::new(),
        }
    }
}

impl TokenBucket {
    /// Takes a token from a bucket that holds `burst` tokens and gains `per_second`.
    fn try_acquire(&self, per_second: f64, burst: f64) -> bool {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let refill_ns = |tokens: f64| Duration::try_from_secs_f64(tokens / per_second).map_or(u64::MAX, ns);
        // The cost of a token is rounded to nanoseconds, so leave a margin for a burst of exactly `burst`.
        let (cost_ns, capacity_ns) = (refill_ns(1.0), refill_ns(burst + 0.01));
        let now = ns(self.started.elapsed());
        let take = |full: u64| {
            let full = full.max(now).checked_add(cost_ns)?;
            (full - now <= capacity_ns).then_some(full)
        };
        let is_acquired = per_second > 0.0
            && (self.full_at_ns)
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)
                .is_ok();
        if !is_acquired {
            self.exceeded.inc();
        }
        is_acquired
    }
}

#[cfg(test)]
mod tests {
    use super::RateClass::{Read, Write};
    use super::*;

    fn limits(mode: RateLimitMode) -> RequestLimits {
        RequestLimits {
            mode,
            read_rate: Some(0.5),
            write_rate: Some(0.0),
            ..RequestLimits::default()
        }
    }

    #[test]
    fn burst_is_allowed_then_rejected_with_consul_errors() {
        let (limiter, limits) = (RateLimiter::default(), limits(RateLimitMode::Enforcing));
        let read = || limiter.admit(&limits, Read, || true);

        assert!((0..5).all(|_| read().is_ok()));
        assert!(read().unwrap_err().text().ends_with("against a different server"));
        let write = |is_leader| limiter.admit(&limits, Write, move || is_leader).unwrap_err();
        assert!(write(true).text().contains("only be performed by the leader"));
        assert!(write(false).text().ends_with("against a different server"));
        assert_eq!(limiter.exceeded(), [("global/read", 1), ("global/write", 2)]);
    }

    #[test]
    fn permissive_mode_counts_and_disabled_mode_does_not() {
        for (mode, expected) in [(RateLimitMode::Permissive, 4), (RateLimitMode::Disabled, 0)] {
            let limiter = RateLimiter::default();

            assert!((0..9).all(|_| limiter.admit(&limits(mode), Read, || true).is_ok()));
            assert_eq!(limiter.exceeded_total(), expected);
        }
    }

    #[test]
    fn rpc_rate_allows_exactly_its_burst_until_it_is_reset() {
        let limiter = RateLimiter::default();
        let limits = RequestLimits {
            rpc_rate: Some(0.003),
            rpc_max_burst: 7,
            ..RequestLimits::default()
        };

        for _ in 0..2 {
            assert_eq!((0..20).filter(|_| limiter.admit_rpc(&limits).is_ok()).count(), 7);
            limiter.reset();
        }
    }
}
