//! Makes the expiry of lock queue entries wait for the apply stage as long as their renewals do.
//!
//! A fair lock is renewed by a write. While apply lags, that write may wait for the state before it is
//! authorized, or be rejected by backpressure, but an eviction would be proposed at once. The leader therefore
//! evicts an entry only once it has applied everything that was committed at the entry's deadline.

use lictor_proto::{LogIndex, MonoTime};

/// Maximum time that requests get to reach the log after the apply stage has caught up.
const GRACE_MAX_MS: u64 = 500;

/// Tracks the latest time before which every request has stopped waiting for the apply stage.
#[derive(Debug, Default)]
pub(crate) struct ApplyHorizon {
    horizon: MonoTime,
    probe: Option<Probe>,
}

/// A commit index that was not yet applied at `started_at`.
#[derive(Debug)]
struct Probe {
    commit: LogIndex,
    started_at: MonoTime,
    /// The end of the grace period, once `commit` is applied.
    ends_at: Option<MonoTime>,
}

impl ApplyHorizon {
    /// Returns the horizon, which is `now` unless the apply stage lags. It advances even under constant lag.
    pub(crate) fn update(&mut self, commit: LogIndex, applied: LogIndex, now: MonoTime) -> MonoTime {
        if let Some(probe) = &mut self.probe {
            let grace_ms = now.ms_since(probe.started_at).min(GRACE_MAX_MS);
            if applied < probe.commit || now < *probe.ends_at.get_or_insert(now.plus_ms(grace_ms)) {
                return self.horizon;
            }
            self.horizon = probe.started_at;
        }
        self.probe = (applied < commit).then_some(Probe {
            commit,
            started_at: now,
            ends_at: None,
        });
        if self.probe.is_none() {
            self.horizon = now;
        }
        self.horizon
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the horizon after each `(commit, applied, now)`.
    fn horizons<const N: usize>(steps: [(u64, u64, u64); N]) -> [u64; N] {
        let mut horizon = ApplyHorizon::default();
        steps.map(|(commit, applied, now)| {
            horizon
                .update(LogIndex(commit), LogIndex(applied), MonoTime(now))
                .0
        })
    }

    #[test]
    fn horizon_stops_during_a_stall_and_its_grace_period() {
        let steps = [
            (1, 1, 100),
            (2, 1, 200),
            (2, 1, 5_000),
            (2, 2, 6_000),
            (2, 2, 6_499),
            (2, 2, 6_500),
        ];

        assert_eq!(horizons(steps), [100, 100, 100, 100, 100, 6_500]);
    }

    #[test]
    fn horizon_advances_under_constant_lag() {
        let steps = [
            (2, 1, 1_000),
            (3, 2, 2_000),
            (4, 3, 3_000),
            (5, 4, 4_000),
            (6, 5, 5_000),
        ];

        assert_eq!(horizons(steps), [0, 0, 1_000, 1_000, 3_000]);
    }
}
