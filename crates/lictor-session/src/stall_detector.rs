//! Detects stalls of the process or machine, and delays expiries afterwards so that clients can renew first.

use lictor_proto::MonoTime;

/// How late a poll for expiries must be to count as a stall of the process.
const STALL_THRESHOLD_MS: u64 = 500;
/// How long expiries are suspended after a stall, so that renewals waiting in socket buffers are processed
/// first.
const GRACE_MS: u64 = 500;
/// Maximum number of consecutive stalls after which expiries are suspended. Without this limit, a server that
/// is always slow would never expire anything. A stall more than twice as long as the earlier ones is exempt.
const GRACE_PERIODS_MAX: u32 = 2;

/// Detects stalls from how late the caller polls for expiries.
#[derive(Debug)]
pub(crate) struct StallDetector {
    /// When the caller last polled.
    last_poll: MonoTime,
    grace_until: MonoTime,
    /// The number of consecutive stalls after which expiries were suspended. `longest_ms` is the longest of
    /// those stalls.
    grace_periods: u32,
    longest_ms: u64,
    /// The end of the last stall, and a lower bound of its duration in milliseconds.
    last_stall: (MonoTime, u64),
}

impl StallDetector {
    pub(crate) fn new(now: MonoTime) -> Self {
        Self {
            last_poll: now,
            grace_until: now,
            grace_periods: 0,
            longest_ms: 0,
            last_stall: (now, 0),
        }
    }

    /// Records a poll, and starts a grace period if it is late.
    ///
    /// The caller polls when a deadline is due, or immediately if the previous poll left items. A longer
    /// delay means that clients could not reach the server either.
    pub(crate) fn record_poll(&mut self, first_due: Option<MonoTime>, now: MonoTime) {
        let late_ms = first_due.map_or(0, |due| now.ms_since(self.last_poll.max(due)));
        if late_ms > STALL_THRESHOLD_MS
            && (self.grace_periods < GRACE_PERIODS_MAX || late_ms > 2 * self.longest_ms)
        {
            self.grace_until = now.plus_ms(GRACE_MS);
            self.grace_periods += 1;
            self.last_stall = (now, late_ms);
            self.longest_ms = self.longest_ms.max(late_ms);
        } else if now >= self.grace_until {
            (self.grace_periods, self.longest_ms) = (0, 0);
        }
        self.last_poll = now;
    }

    /// Returns a lower bound of the duration of the last stall if that ended after `start`, and otherwise 0.
    pub(crate) fn stalled_ms_since(&self, start: MonoTime) -> u64 {
        let (ended_at, lasted_ms) = self.last_stall;
        if ended_at > start { lasted_ms } else { 0 }
    }

    /// Returns the time until which expiries are suspended after a stall.
    pub(crate) fn grace_until(&self) -> MonoTime {
        self.grace_until
    }
}
