//! A process or machine that stood still owes its clients a moment before it ends things of theirs.

use lictor_proto::MonoTime;

/// A question for what is due that comes this late means that the process stood still.
const LATE_MS: u64 = 500;
/// After a stall nothing is reported for this time, so that renewals that waited in sockets come first.
const GRACE_MS: u64 = 500;
/// So often in a row, and beyond that for a stall far longer than those. Whoever is late every time is slow, and would
/// never end anything.
const GRACES_MAX: u32 = 2;

/// Notices stalls by the times at which the caller asks.
#[derive(Debug)]
pub(crate) struct Stall {
    /// When the caller last asked what is due.
    asked: MonoTime,
    held_until: MonoTime,
    /// Those in a row, and the longest stall among them.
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

    /// The caller asks when something is due, or at once again when more is due than one turn reports. If it
    /// comes late by more than that explains, clients could not be heard for a while.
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

    /// Before this time nothing is to be reported.
    pub(crate) fn held_until(&self) -> MonoTime {
        self.held_until
    }
}
