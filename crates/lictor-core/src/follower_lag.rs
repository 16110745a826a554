//! Decides whether a follower trails its leader by too much to serve requests from its own state.
//!
//! The leader's probes carry its applied index, which the follower compares with its own. The commit index would not do: an
//! entry that is slow to apply on every server would then make all followers count as lagging.

use std::collections::VecDeque;
use std::time::Duration;

use lictor_proto::LogIndex;

/// The time by which a follower may trail. It is just under two intervals between probes.
const LAG_MAX: Duration = Duration::from_millis(450);
/// Maximum number of the leader's indexes that are tracked. At the limit, a new index overwrites the newest one and keeps its
/// time.
const TARGETS_MAX: usize = 16;

/// The leader's applied indexes that this server has not reached, each with the time at which it learned of it.
#[derive(Debug, Default)]
pub struct FollowerLag(VecDeque<(LogIndex, Duration)>);

impl FollowerLag {
    /// Counts this server as trailing since the time `since`, until it has applied `leader_applied`.
    ///
    /// Call it for the first probe of a term if a write to the log has been in progress since `since`. For example, a leader's
    /// disk stalls, and another server is elected. The old leader received no probes while it led, so its lag would otherwise
    /// count only from the new leader's first probe.
    pub fn backdate(&mut self, leader_applied: LogIndex, since: Duration) {
        self.0.retain(|(_, learned_at)| *learned_at < since);
        self.0.truncate(TARGETS_MAX - 1);
        self.0.push_back((leader_applied, since));
    }

    /// Records a probe, and returns whether this server lags.
    pub fn observe(&mut self, leader_applied: LogIndex, applied: LogIndex, now: Duration) -> bool {
        if self.0.len() == TARGETS_MAX {
            if let Some((newest, _)) = self.0.back_mut() {
                *newest = leader_applied.max(*newest);
            }
        } else {
            self.0.push_back((leader_applied, now));
        }
        self.0.retain(|(target, _)| *target > applied);
        self.0.front().is_some_and(|(_, since)| now >= *since + LAG_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(lag: &mut FollowerLag, leader_applied: u64, applied: u64, probe: u64) -> bool {
        lag.observe(
            LogIndex(leader_applied),
            LogIndex(applied),
            Duration::from_millis(250 * probe),
        )
    }

    #[test]
    fn follower_that_trails_by_one_probe_never_lags() {
        let mut lag = FollowerLag::default();
        assert!((1..100).all(|probe| !observe(&mut lag, 1000 * probe, 1000 * (probe - 1), probe)));
    }

    #[test]
    fn stall_before_the_first_probe_counts() {
        let mut lag = FollowerLag::default();
        lag.backdate(LogIndex(10), Duration::ZERO);
        assert!(!observe(&mut lag, 10, 9, 1));
        assert!(observe(&mut lag, 11, 9, 2));
        assert!(!observe(&mut lag, 12, 11, 3));
    }

    #[test]
    fn stalled_follower_lags_from_the_third_probe_until_it_has_caught_up() {
        let mut lag = FollowerLag::default();
        let verdicts: Vec<_> = (0..100)
            .map(|probe| observe(&mut lag, 10 + probe, 9, probe))
            .collect();
        assert_eq!(verdicts.iter().position(|is_lagging| *is_lagging), Some(2));
        assert!(verdicts[2..].iter().all(|is_lagging| *is_lagging));
        assert_eq!(lag.0.len(), TARGETS_MAX);

        assert!(observe(&mut lag, 110, 90, 100));
        assert!(!observe(&mut lag, 111, 110, 101));
    }
}
