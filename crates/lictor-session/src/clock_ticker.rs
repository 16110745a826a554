//! Decides when the leader advances the cluster clock of `lictor-state`, and by how much.

use lictor_proto::MonoTime;
use lictor_proto::v1::ClockTick;
use lictor_state::CLOCK_LEAD_MAX_MS;

/// Tracks how much time has passed on this server's clock since the last tick of the cluster clock. Followers track it too, so
/// that a new leader's first tick includes the time of the election.
#[derive(Debug)]
pub(crate) struct ClockTicker {
    clock_ms: u64,
    /// The time on this server's clock at which the cluster clock was at `clock_ms`.
    read_at: MonoTime,
    /// The time of this server's last proposal.
    proposed_at: MonoTime,
    /// By how much the cluster clock has outrun this server's clock, as it does while the server replays its log.
    gained_ms: u64,
    /// The time without a leader since the last tick.
    pub(crate) leaderless_ms: u64,
}

impl ClockTicker {
    pub(crate) fn new(clock_ms: u64, now: MonoTime) -> Self {
        Self {
            clock_ms,
            read_at: now,
            proposed_at: now,
            gained_ms: 0,
            leaderless_ms: 0,
        }
    }

    /// Records that this server has applied a tick.
    pub(crate) fn on_advanced(&mut self, clock_ms: u64, now: MonoTime) {
        let expected_at = self.read_at.plus_ms(clock_ms.saturating_sub(self.clock_ms));
        self.gained_ms = self.gained_ms.saturating_add(expected_at.ms_since(now));
        let earliest = MonoTime(now.0.saturating_sub(CLOCK_LEAD_MAX_MS));
        (self.clock_ms, self.read_at) = (clock_ms, expected_at.clamp(earliest, now));
        self.leaderless_ms = 0;
    }

    /// Returns by how much the cluster clock has outrun this server's clock since the previous call.
    pub(crate) fn take_gained_ms(&mut self) -> u64 {
        std::mem::take(&mut self.gained_ms)
    }

    /// Returns the time of the next tick, if the clock must advance every `interval_ms`.
    pub(crate) fn due_at(&self, interval_ms: u64) -> MonoTime {
        self.read_at.max(self.proposed_at).plus_ms(interval_ms)
    }

    /// Returns the tick to propose, if one is due.
    pub(crate) fn take_due(&mut self, interval_ms: u64, now: MonoTime) -> Option<ClockTick> {
        (self.due_at(interval_ms) <= now).then(|| {
            self.proposed_at = now;
            ClockTick {
                from_ms: self.clock_ms,
                elapsed_ms: now.ms_since(self.read_at),
                leaderless_ms: self.leaderless_ms,
            }
        })
    }
}
