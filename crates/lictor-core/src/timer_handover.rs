//! Builds the messages in which a deposed leader sends the remaining TTLs of sessions and leases to the next leader.

use std::time::Duration;

use lictor_proto::v1::{SilentNode, TimerHandover};
use lictor_proto::{LogIndex, MonoTime, Term};
use lictor_session::{HANDOVER_TIMERS_MAX, SessionManager};
use lictor_state::State;

use crate::AgentHeartbeats;

/// The timers of a leader that has stopped serving.
#[derive(Debug)]
pub struct RetiredTimers {
    pub(crate) manager: SessionManager,
    /// `None` if there is nothing to hand over, because the leader never served or the cluster version is too low.
    pub(crate) reign: Option<Reign>,
    /// The nodes that the last autopilot run found silent.
    pub(crate) silent_nodes: Vec<(String, Duration)>,
}

/// A leader's position at the last moment at which a quorum confirmed its leadership.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reign {
    pub(crate) term: Term,
    pub(crate) applied: LogIndex,
    pub(crate) verified_at: MonoTime,
    /// The time at which the leases of fair locks are measured. Later renewals may still have been waiting for this leader's
    /// disk or apply stage, and that wait must not count against the leases.
    pub(crate) evict_by: MonoTime,
}

impl RetiredTimers {
    /// Returns the time at which the durations in [`Self::parts`] were measured, or `None` if there are no parts.
    pub fn measured_at(&self) -> Option<MonoTime> {
        Some(self.reign?.verified_at)
    }

    /// Returns the messages for the successor. The sender must set `age_ms` when it sends each.
    ///
    /// `heartbeats` are those that this leader has acknowledged, and `state` is the state when it stopped serving.
    pub fn parts(&self, heartbeats: &AgentHeartbeats, state: &State) -> Vec<TimerHandover> {
        let Some(reign) = self.reign else {
            return Vec::new();
        };
        // Leave out the agents that have sent a heartbeat since the last autopilot run found them silent.
        let silent = self
            .silent_nodes
            .iter()
            .filter(|(node, _)| !heartbeats.has_returned(node));
        let silent: Vec<_> = silent
            .map(|(node, silence)| SilentNode {
                node: node.clone(),
                silence_ms: MonoTime::from_elapsed(*silence).0,
            })
            .collect();
        let of_nodes = silent.chunks(HANDOVER_TIMERS_MAX).map(|nodes| TimerHandover {
            silent_nodes: nodes.to_vec(),
            ..TimerHandover::default()
        });
        let parts = of_nodes.chain(self.manager.hand_over(reign.verified_at, reign.evict_by));
        let identified = parts.map(|part| TimerHandover {
            term: reign.term.0,
            applied_index: state.consul_index(reign.applied).0,
            restored_index: self.manager.restored_index(),
            ..part
        });
        identified.collect()
    }
}
