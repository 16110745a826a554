//! Decides when a learner is stable enough to become a voter, and otherwise knows the reason.
//!
//! A server under a CPU quota is frozen for a part of each period, so it is never healthy for long without a
//! break. It is still a useful voter. A short lapse therefore does not restart the stabilization time.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;
use lictor_proto::v1::PromotionBlocker;
use lictor_raft::{DiskStatus, PeerProgress, ReplicationState};

use crate::{AutopilotConfig, AutopilotInput, ClusterHealth};

/// The longest time for which a learner may be unhealthy without restarting its stabilization time.
const LAPSE_MAX: Duration = Duration::from_secs(2);
/// Minimum interval between log lines that give the same reason for the same learner.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The leader's record of each learner's progress towards promotion.
#[derive(Debug, Default)]
pub(super) struct Promotions(BTreeMap<RaftId, Learner>);

#[derive(Debug, Default)]
struct Learner {
    /// When the learner was last healthy, or else first observed.
    last_healthy: Duration,
    /// The start of the current stabilization time.
    stable_since: Option<Duration>,
    /// Whether a lapse has restarted the stabilization time.
    was_interrupted: bool,
    is_ready: bool,
    blocker: PromotionBlocker,
    logged_at: BTreeMap<PromotionBlocker, Duration>,
}

impl Promotions {
    /// Records the current health of the learners, and logs what keeps them from being promoted.
    pub(super) fn observe(&mut self, health: &ClusterHealth, input: &AutopilotInput, now: Duration) {
        let mut before = std::mem::take(&mut self.0);
        for peer in health.peers.iter().filter(|peer| peer.is_learner) {
            let mut learner = before.remove(&peer.id).unwrap_or_else(|| Learner {
                last_healthy: now,
                ..Learner::default()
            });
            let config = &input.autopilot;
            learner.observe(health_problem(peer, health, config), config, now);
            if learner.should_log(now) {
                tracing::warn!(
                    server = input.membership.name(peer.id),
                    server_id = peer.id.0,
                    reason = describe_promotion_blocker(learner.blocker),
                    "autopilot is not promoting server to voter"
                );
            }
            self.0.insert(peer.id, learner);
        }
    }

    /// Returns whether a learner is healthy now and has completed its stabilization time.
    pub(super) fn is_ready(&self, id: RaftId) -> bool {
        self.0.get(&id).is_some_and(|learner| learner.is_ready)
    }

    /// Returns why each learner has not been promoted yet.
    pub(super) fn blockers(&self) -> BTreeMap<RaftId, PromotionBlocker> {
        let learners = self.0.iter();
        learners.map(|(id, learner)| (*id, learner.blocker)).collect()
    }
}

impl Learner {
    fn observe(&mut self, problem: Option<PromotionBlocker>, config: &AutopilotConfig, now: Duration) {
        if problem.is_none() {
            self.last_healthy = now;
            self.stable_since.get_or_insert(now);
        }
        let lasting_problem = problem.filter(|_| now.saturating_sub(self.last_healthy) > LAPSE_MAX);
        if lasting_problem.is_some() {
            self.was_interrupted |= self.stable_since.take().is_some();
        }
        let stable_for = self.stable_since.map(|since| now.saturating_sub(since));
        self.is_ready =
            problem.is_none() && stable_for.is_some_and(|time| time >= config.server_stabilization_time);
        self.blocker = match lasting_problem {
            Some(problem) => problem,
            None if self.was_interrupted => PromotionBlocker::Unstable,
            None => PromotionBlocker::Stabilizing,
        };
    }

    fn should_log(&mut self, now: Duration) -> bool {
        let last = self.logged_at.get(&self.blocker);
        let is_due = self.blocker != PromotionBlocker::Stabilizing
            && last.is_none_or(|last| now.saturating_sub(*last) >= LOG_REPEAT_INTERVAL);
        if is_due {
            self.logged_at.insert(self.blocker, now);
        }
        is_due
    }
}

/// Returns why `peer` is unhealthy, or `None` if it is healthy.
fn health_problem(
    peer: &PeerProgress,
    health: &ClusterHealth,
    config: &AutopilotConfig,
) -> Option<PromotionBlocker> {
    let since_contact = health.since_raft_contact(peer);
    Some(if health.is_healthy(peer, config) {
        return None;
    } else if since_contact.is_none_or(|elapsed| elapsed > config.last_contact_threshold) {
        PromotionBlocker::Unresponsive
    } else if peer.disk != DiskStatus::Ok {
        PromotionBlocker::DiskSpace
    } else if peer.state == ReplicationState::Snapshotting {
        PromotionBlocker::ReceivingSnapshot
    } else {
        PromotionBlocker::Lagging
    })
}

/// Returns the reason why a learner is not a voter yet, and the remedy, for operators. Returns `None` for
/// [`PromotionBlocker::Unspecified`].
pub fn describe_promotion_blocker(blocker: PromotionBlocker) -> Option<&'static str> {
    Some(match blocker {
        PromotionBlocker::Unspecified => return None,
        PromotionBlocker::Stabilizing => {
            "the server has not yet been healthy for autopilot.server_stabilization_time"
        }
        PromotionBlocker::Unstable => {
            "the server was unhealthy for more than 2 s, which restarted autopilot.server_stabilization_time; check \
             its CPU, disk and network"
        }
        PromotionBlocker::Unresponsive => {
            "the server has not responded to the leader within autopilot.last_contact_threshold; check that it is \
             running, and that it and the leader can connect to each other"
        }
        PromotionBlocker::DiskSpace => "the server's disk is full or nearly full; free space on it",
        PromotionBlocker::ReceivingSnapshot => "the server is still receiving a Raft snapshot",
        PromotionBlocker::Lagging => {
            "the server trails the leader by more than autopilot.max_trailing_logs entries; if it does not catch up, \
             check its disk and network, or raise that setting"
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a learner every 250 ms until `until_ms`. `problem` returns its problem at a time in milliseconds.
    fn observed(until_ms: u64, problem: impl Fn(u64) -> Option<PromotionBlocker>) -> Learner {
        let (mut learner, config) = (Learner::default(), AutopilotConfig::default());
        for ms in (0..=until_ms).step_by(250) {
            learner.observe(problem(ms), &config, Duration::from_millis(ms));
        }
        learner
    }

    #[test]
    fn short_lapses_do_not_restart_the_stabilization_time() {
        let throttled = |ms| (ms % 1000 >= 500).then_some(PromotionBlocker::Unresponsive);

        assert!(!observed(9000, throttled).is_ready);
        assert_eq!(observed(9500, throttled).blocker, PromotionBlocker::Stabilizing);
        assert!(observed(10_000, throttled).is_ready);
        assert!(
            !observed(10_500, throttled).is_ready,
            "the learner must be healthy now"
        );
    }

    #[test]
    fn long_lapse_restarts_the_stabilization_time_and_is_reported() {
        let stalled = |ms| (5000..8000).contains(&ms).then_some(PromotionBlocker::Lagging);

        assert_eq!(observed(7750, stalled).blocker, PromotionBlocker::Lagging);
        assert_eq!(observed(17_750, stalled).blocker, PromotionBlocker::Unstable);
        assert!(!observed(17_750, stalled).is_ready);
        assert!(observed(18_000, stalled).is_ready);
    }

    #[test]
    fn lasting_problem_is_logged_once_a_minute() {
        assert!(!observed(10_000, |_| None).should_log(Duration::from_secs(10)));
        let mut learner = observed(13_000, |_| Some(PromotionBlocker::DiskSpace));

        let logged = [13, 72, 73].map(|seconds| learner.should_log(Duration::from_secs(seconds)));

        assert_eq!(learner.blocker, PromotionBlocker::DiskSpace);
        assert_eq!(logged, [true, false, true]);
    }
}
