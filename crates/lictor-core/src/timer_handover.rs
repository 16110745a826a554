//! The timers of a leader that has been deposed, on their way to its successor.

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

/// The last moment at which a leader was verified.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reign {
    pub(crate) term: Term,
    pub(crate) applied: LogIndex,
    pub(crate) verified_at: MonoTime,
    /// The time before which no fair lock's renewal was still waiting for this leader's disk or apply stage.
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
        // An agent may have returned since the last autopilot run.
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
