//! Detects stalls of the process or machine, and delays expiries afterwards so that clients can renew first.

use lictor_proto::MonoTime;

/// A poll that is later than this indicates that the process stalled.
const LATE_MS: u64 = 500;
/// How long expiries are suspended after a stall, so that renewals waiting in socket buffers are processed
/// first.
const GRACE_MS: u64 = 500;
/// Maximum number of consecutive grace periods, except for a stall more than twice as long as the earlier
/// ones. Without this limit, a server that is always slow would never expire anything.
const GRACES_MAX: u32 = 2;

/// Detects stalls from how late the caller polls for expiries.
#[derive(Debug)]
pub(crate) struct Stall {
    /// When the caller last polled.
    asked: MonoTime,
    held_until: MonoTime,
    /// The number of consecutive grace periods. `longest_ms` is the longest stall among them.
    graces: u32,
    longest_ms: u64,
}

impl Stall {
    pub(crate) fn new(now: MonoTime) -> Self {
        Self {
            asked: now,
            held_until: now,
            graces: 0,
            longest_ms: 0,
        }
    }

    /// Records a poll, and starts a grace period if it is late.
    ///
    /// The caller polls when a deadline is due, or immediately if the previous poll left items. A longer
    /// delay means that clients could not reach the server either.
    pub(crate) fn notice(&mut self, first_due: Option<MonoTime>, now: MonoTime) {
        let late_ms = first_due.map_or(0, |due| now.ms_since(self.asked.max(due)));
        if late_ms > LATE_MS && (self.graces < GRACES_MAX || late_ms > 2 * self.longest_ms) {
            self.held_until = now.plus_ms(GRACE_MS);
            self.graces += 1;
            self.longest_ms = self.longest_ms.max(late_ms);
        } else if now >= self.held_until {
            (self.graces, self.longest_ms) = (0, 0);
        }
        self.asked = now;
    }

    /// Returns the end of the grace period. No item may expire before then.
    pub(crate) fn held_until(&self) -> MonoTime {
        self.held_until
    }
}
