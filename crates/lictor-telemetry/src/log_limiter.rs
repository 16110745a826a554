//! Rate limiting for log messages.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows a fixed number of log messages per time window, and counts the suppressed ones.
#[derive(Debug)]
pub struct LogLimiter {
    limit: u32,
    period: Duration,
    window: Mutex<Window>,
}

#[derive(Debug, Default)]
struct Window {
    since: Option<Instant>,
    passed: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that allows at most `limit` messages per `period`.
    pub const fn new(limit: u32, period: Duration) -> Self {
        let window = Window {
            since: None,
            passed: 0,
            suppressed: 0,
        };
        Self {
            limit,
            period,
            window: Mutex::new(window),
        }
    }

    /// Returns `None` if the message should be suppressed. Otherwise returns the number of messages
    /// suppressed since the last allowed one.
    pub fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock();
        let is_expired = |since: Instant| now.saturating_duration_since(since) >= self.period;
        if window.since.is_none_or(is_expired) {
            window.since = Some(now);
            window.passed = 0;
        }
        if window.passed >= self.limit {
            window.suppressed += 1;
            return None;
        }
        window.passed += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_messages_are_suppressed_and_counted() {
        let (limiter, start) = (LogLimiter::new(2, Duration::from_secs(10)), Instant::now());
        let passed = |seconds| limiter.try_acquire(start + Duration::from_secs(seconds));

        assert_eq!(
            [passed(0), passed(1), passed(2), passed(9)],
            [Some(0), Some(0), None, None]
        );
        assert_eq!([passed(10), passed(11), passed(12)], [Some(2), Some(0), None]);
    }
}
