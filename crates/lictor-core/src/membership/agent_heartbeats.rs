//! The leader's record of the client agents' heartbeats. It accepts one process per node at a time.
//!
//! A copy of an agent's data directory has the same name and node ID as the original, and so does a restarted agent.
//! The two differ only in whether the previous process is still running.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{AgentAlive, AgentAliveReply};
use lictor_state::fold_name;
use prost::bytes::Bytes;

/// A client agent is considered alive if its last heartbeat is more recent than this.
pub const AGENT_ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of client agents that the leader tracks. Heartbeats from further agents are ignored.
const AGENTS_MAX: usize = 16 * 1024;
/// Silence after which an agent is forgotten, if another needs its place.
const FORGET_AFTER: Duration = Duration::from_secs(10 * 60);
/// Maximum length of an agent's address. Heartbeats with a longer one are ignored.
const ADDRESS_MAX_BYTES: usize = 512;
/// How long a node is reserved against a known copy after the original's last heartbeat. An agent leaves when it restarts.
const RESERVED_FOR: Duration = Duration::from_secs(10);

/// The process that holds each client agent's node.
#[derive(Debug, Default)]
pub struct AgentHeartbeats {
    /// By lowercase node name.
    holders: BTreeMap<Bytes, Holder>,
    /// The time of the first report to this leader. A node without a holder has been silent since then.
    first_report: Option<Duration>,
}

#[derive(Debug)]
struct Holder {
    process_id: u64,
    address: String,
    /// How long the process had held the node at `last_heartbeat`, under any leader.
    held_for: Duration,
    last_heartbeat: Duration,
    /// The time of the heartbeat before the last.
    previous_heartbeat: Option<Duration>,
    has_disconnected: bool,
    /// The address of one running copy, and the time of its last heartbeat.
    duplicate: Option<(String, Duration)>,
}

impl AgentHeartbeats {
    /// Returns the time since the last accepted heartbeat for the node `name`.
    pub fn since_heartbeat(&self, name: &str, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.holders.get(&fold_name(name))?.last_heartbeat))
    }

    /// Records a heartbeat or a disconnect, and decides whether its process holds the node. Returns `None` if the
    /// leader cannot track another agent.
    pub fn record(&mut self, alive: AgentAlive, now: Duration) -> Option<AgentAliveReply> {
        let (name, held_for) = (fold_name(&alive.node), Duration::from_millis(alive.held_for_ms));
        if alive.address.len() > ADDRESS_MAX_BYTES {
            return None;
        }
        if self.holders.len() >= AGENTS_MAX && !self.holders.contains_key(&name) {
            self.holders
                .retain(|_, holder| now < holder.last_heartbeat + FORGET_AFTER);
        }
        let is_full = self.holders.len() >= AGENTS_MAX;
        let observed_for = now.saturating_sub(*self.first_report.get_or_insert(now));
        match self.holders.get_mut(&name) {
            Some(holder) if holder.process_id == alive.process_id => {
                holder.has_disconnected = alive.has_disconnected;
                if !alive.has_disconnected {
                    return Some(holder.renew(held_for, now));
                }
            }
            _ if alive.has_disconnected || name.is_empty() => {}
            Some(holder) if holder.prevails(&alive, now) => {
                return Some(holder.refuse(alive, now));
            }
            None if alive.is_duplicate && is_reserved(&alive, observed_for) => {
                return Some(AgentAliveReply {
                    is_refused: true,
                    ..AgentAliveReply::default()
                });
            }
            None if is_full => return None,
            _ => {
                let holder = Holder {
                    process_id: alive.process_id,
                    address: alive.address,
                    held_for,
                    last_heartbeat: now,
                    previous_heartbeat: None,
                    has_disconnected: false,
                    duplicate: None,
                };
                self.holders.insert(name, holder);
            }
        }
        Some(AgentAliveReply::default())
    }
}

/// Returns whether a known copy must stay out of a node whose original has been silent for `silence`.
fn is_reserved(copy: &AgentAlive, silence: Duration) -> bool {
    !copy.is_node_vacant || silence < RESERVED_FOR
}

impl Holder {
    /// Returns whether this process keeps the node against `other`. A copy can be the first to reach a new leader, so the
    /// process that was accepted first wins.
    fn prevails(&self, other: &AgentAlive, now: Duration) -> bool {
        let silence = now.saturating_sub(self.last_heartbeat);
        if other.is_duplicate {
            return is_reserved(other, silence);
        }
        let was_first = self.held_for + silence >= Duration::from_millis(other.held_for_ms);
        !self.has_disconnected && silence < AGENT_ALIVE_WITHIN && was_first
    }

    fn renew(&mut self, held_for: Duration, now: Duration) -> AgentAliveReply {
        self.previous_heartbeat = Some(std::mem::replace(&mut self.last_heartbeat, now));
        self.held_for = held_for;
        self.duplicate.take_if(|(_, at)| now > *at + AGENT_ALIVE_WITHIN);
        AgentAliveReply {
            is_refused: false,
            has_duplicate: self.duplicate.is_some(),
            other_address: self.duplicate.clone().unwrap_or_default().0,
        }
    }

    /// Refuses `other`. Two heartbeats of the holder since the first refusal prove that both processes run. One would not,
    /// because it may have been in flight when the holder stopped.
    fn refuse(&mut self, other: AgentAlive, now: Duration) -> AgentAliveReply {
        let refused_for = Duration::from_millis(other.refused_for_ms);
        let has_duplicate = self
            .previous_heartbeat
            .is_some_and(|at| now.saturating_sub(at) < refused_for);
        // Keep naming the same copy, so that the original does not log each of several in turn.
        if has_duplicate
            && self
                .duplicate
                .as_ref()
                .is_none_or(|(address, _)| *address == other.address)
        {
            self.duplicate = Some((other.address, now));
        }
        AgentAliveReply {
            is_refused: true,
            has_duplicate,
            other_address: self.address.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a heartbeat at the second `now` from a process that was first accepted at the second `started`, which is
    /// its ID.
    fn heartbeat(started: u64, now: u64) -> AgentAlive {
        AgentAlive {
            node: "web".to_owned(),
            process_id: started,
            address: format!("host-{started}"),
            held_for_ms: (now - started) * 1000,
            ..AgentAlive::default()
        }
    }

    /// Returns a heartbeat from a process that was never accepted, and was first refused at the second 10.
    fn refused(id: u64, now: u64) -> AgentAlive {
        AgentAlive {
            held_for_ms: 0,
            refused_for_ms: (now - 10) * 1000,
            ..heartbeat(id, now)
        }
    }

    /// Returns whether the heartbeat is refused, and the address of a proven duplicate.
    fn send(leader: &mut AgentHeartbeats, alive: AgentAlive, now: u64) -> (bool, Option<String>) {
        let reply = leader.record(alive, Duration::from_secs(now)).unwrap();
        (
            reply.is_refused,
            reply.has_duplicate.then_some(reply.other_address),
        )
    }

    #[test]
    fn copies_are_refused_and_found_out_after_two_heartbeats_of_the_original() {
        let mut leader = AgentHeartbeats::default();

        for now in 10..=13 {
            let copy = (now == 13).then(|| "host-1".to_owned());
            assert_eq!(send(&mut leader, heartbeat(0, now), now), (false, copy));
            for id in 1..10 {
                let original = (now >= 12).then(|| "host-0".to_owned());
                assert_eq!(send(&mut leader, refused(id, now), now), (true, original));
            }
        }

        assert_eq!(
            leader.since_heartbeat("WEB", Duration::from_secs(15)),
            Some(Duration::from_secs(2))
        );
        assert_eq!(send(&mut leader, heartbeat(0, 17), 17), (false, None));
    }

    #[test]
    fn restarted_agent_is_accepted_once_its_predecessor_has_disconnected_or_is_silent() {
        for (has_disconnected, now, is_refused) in [(false, 12, true), (false, 13, false), (true, 10, false)]
        {
            let mut leader = AgentHeartbeats::default();
            send(&mut leader, heartbeat(0, 10), 10);
            send(
                &mut leader,
                AgentAlive {
                    has_disconnected,
                    ..heartbeat(0, 10)
                },
                10,
            );

            assert_eq!(send(&mut leader, heartbeat(10, now), now), (is_refused, None));
        }
    }

    #[test]
    fn known_copy_takes_a_vacant_node_only_after_the_time_for_a_restart() {
        let known_copy = |now| AgentAlive {
            is_duplicate: true,
            is_node_vacant: true,
            ..heartbeat(5, now)
        };
        // A leader that was elected during the restart has not heard from the original.
        for first in [heartbeat(0, 10), known_copy(10)] {
            let mut leader = AgentHeartbeats::default();
            send(&mut leader, first, 10);

            assert_eq!(
                [19, 20].map(|now| send(&mut leader, known_copy(now), now).0),
                [true, false]
            );
        }
    }

    #[test]
    fn memory_is_bounded_and_long_silent_agents_make_way() {
        let mut leader = AgentHeartbeats::default();
        let mut is_tracked = |node: usize, address_len, now| {
            let alive = AgentAlive {
                node: node.to_string(),
                address: "a".repeat(address_len),
                ..heartbeat(0, now)
            };
            leader.record(alive, Duration::from_secs(now)).is_some()
        };

        assert!(!is_tracked(0, ADDRESS_MAX_BYTES + 1, 0));
        assert!((0..AGENTS_MAX).all(|node| is_tracked(node, ADDRESS_MAX_BYTES, 0)));
        assert_eq!(
            [599, 600].map(|now| is_tracked(AGENTS_MAX, 1, now)),
            [false, true]
        );
    }

    #[test]
    fn known_copy_never_takes_a_live_node_and_an_unknown_one_yields_to_the_original() {
        let mut leader = AgentHeartbeats::default();
        let known_copy = |now| AgentAlive {
            is_duplicate: true,
            ..heartbeat(5, now)
        };

        assert!(send(&mut leader, known_copy(10), 10).0);
        assert!(!send(&mut leader, heartbeat(9, 10), 10).0);
        assert!(!send(&mut leader, heartbeat(0, 10), 10).0);
        assert!(send(&mut leader, heartbeat(9, 11), 11).0);
        assert!(send(&mut leader, known_copy(19), 19).0);
    }
}
