//! The node's part of the direct path, on which a client agent sends requests to the leader instead of its upstream server.
//! `lictor-proxy` owns the connection.
//!
//! The upstream server names the leader in each heartbeat response. Writes on the direct path bypass the upstream server, which
//! may apply one only after the client has received its response. A stale read there would then miss the client's own write.
//! Each stale read therefore carries the index of the agent's last write, and the server waits briefly until it has applied
//! that.

use std::time::{Duration, Instant};

use lictor_proto::LogIndex;

use crate::client_agent::server_connection::{random_up_to, spread};
use crate::published_state::Replica;

/// The header of a tunnel on the direct path. Other tunnels have an empty one.
pub(crate) const DIRECT_TUNNEL: &[u8] = b"direct";
/// The longest time that a stale read waits for its agent's last write.
const LAST_WRITE_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long after a write the agent's stale reads wait for it. A server that has not applied the write by then lags or is
/// partitioned, and waiting any longer would delay every stale read.
const LAST_WRITE_KEPT_FOR: Duration = Duration::from_secs(2);

/// The highest log index among an agent's recent writes on the direct path.
#[derive(Debug, Default)]
pub(super) struct LastWrite(Option<(LogIndex, Instant)>);

impl LastWrite {
    /// Records a write that the leader has applied at or below `index`.
    pub(super) fn record(&mut self, index: LogIndex, now: Instant) {
        // Keep the highest index, because responses can arrive out of order. If `lictor recover` has lowered the indexes, the
        // old one expires after `LAST_WRITE_KEPT_FOR`.
        if self.get(now) <= Some(index) {
            self.0 = Some((index, now));
        }
    }

    pub(super) fn get(&self, now: Instant) -> Option<LogIndex> {
        let (index, at) = self.0?;
        (now.duration_since(at) < LAST_WRITE_KEPT_FOR).then_some(index)
    }
}

/// Returns the random time that one of `agents` waits before it dials the leader.
///
/// After a leader has failed, its own agents must reconnect to other servers before their failure timeout. The delay lets them
/// go first. With 10,000 agents, they have 5 seconds for that, and all agents then dial the new leader during the next 20
/// seconds.
pub(super) fn dial_delay(agents: u32) -> Duration {
    2 * spread(agents) + random_up_to(8 * spread(agents))
}

impl Replica {
    /// Waits until this server has applied a client agent's write at `index`, for at most half a second and at most `limit`.
    /// Returns at once if the server is known to lag.
    pub async fn wait_for_last_write(&self, index: LogIndex, limit: Option<Duration>) {
        let timeout = limit.map_or(LAST_WRITE_WAIT_MAX, |limit| limit.min(LAST_WRITE_WAIT_MAX));
        if self.raft_status.applied_index() < index && self.lags_behind().is_none() {
            // After the timeout, the stale read proceeds with the state that this server has.
            let _ = tokio::time::timeout(timeout, self.raft_status.wait_applied(index)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_write_is_the_highest_recent_index() {
        let (mut last, start) = (LastWrite::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);

        last.record(LogIndex(9), at(0));
        last.record(LogIndex(8), at(1));
        assert_eq!([last.get(at(1)), last.get(at(2))], [Some(LogIndex(9)), None]);

        last.record(LogIndex(3), at(2));
        assert_eq!(last.get(at(2)), Some(LogIndex(3)));
    }

    #[test]
    fn large_fleet_dials_a_new_leader_late_and_slowly() {
        let mut dials_by_second = [0; 25];

        for _ in 0..10_000 {
            dials_by_second[usize::try_from(dial_delay(10_000).as_secs()).unwrap()] += 1;
        }

        assert_eq!(dials_by_second[..5], [0; 5]);
        assert!(
            dials_by_second.iter().all(|dials| *dials < 700),
            "{dials_by_second:?}"
        );
        assert!(dial_delay(10) <= Duration::from_millis(25));
    }
}
