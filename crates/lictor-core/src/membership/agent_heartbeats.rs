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
/// The number of heartbeats after a rival's first that prove that both processes run. One may have been in flight.
const PROOF_HEARTBEATS: u8 = 2;

/// The process that holds each client agent's node, by lowercase node name.
#[derive(Debug, Default)]
pub struct AgentHeartbeats(BTreeMap<Bytes, Holder>);

#[derive(Debug)]
struct Holder {
    process_id: u64,
    address: String,
    /// The process's uptime at `last_heartbeat`.
    uptime: Duration,
    last_heartbeat: Duration,
    has_disconnected: bool,
    rival: Option<Rival>,
}

/// Another process that asks for the node.
#[derive(Debug)]
struct Rival {
    process_id: u64,
    address: String,
    last_heartbeat: Duration,
    /// The number of heartbeats that the holder has sent since the rival's first.
    holder_heartbeats: u8,
}

impl AgentHeartbeats {
    /// Returns the time since the last accepted heartbeat for the node `name`.
    pub fn since_heartbeat(&self, name: &str, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.0.get(&fold_name(name))?.last_heartbeat))
    }

    /// Records a heartbeat or a disconnect, and decides whether its process holds the node. Returns `None` if the
    /// leader cannot track another agent.
    pub fn record(&mut self, alive: AgentAlive, now: Duration) -> Option<AgentAliveReply> {
        let (name, uptime) = (fold_name(&alive.node), Duration::from_millis(alive.uptime_ms));
        if alive.address.len() > ADDRESS_MAX_BYTES {
            return None;
        }
        if self.0.len() >= AGENTS_MAX && !self.0.contains_key(&name) {
            self.0
                .retain(|_, holder| now < holder.last_heartbeat + FORGET_AFTER);
        }
        let is_full = self.0.len() >= AGENTS_MAX;
        match self.0.get_mut(&name) {
            Some(holder) if holder.process_id == alive.process_id => {
                holder.has_disconnected = alive.has_disconnected;
                if !alive.has_disconnected {
                    return Some(holder.renew(uptime, now));
                }
            }
            _ if alive.has_disconnected || name.is_empty() => {}
            Some(holder) if holder.prevails(&alive, now) => {
                return Some(holder.refuse(alive, now));
            }
            None if alive.is_duplicate && !alive.is_node_vacant => {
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
                    uptime,
                    last_heartbeat: now,
                    has_disconnected: false,
                    rival: None,
                };
                self.0.insert(name, holder);
            }
        }
        Some(AgentAliveReply::default())
    }
}

impl Holder {
    /// Returns whether this process keeps the node against `other`. A copy can be the first to reach a new leader, so the
    /// older process wins.
    fn prevails(&self, other: &AgentAlive, now: Duration) -> bool {
        let silence = now.saturating_sub(self.last_heartbeat);
        if other.is_duplicate {
            return !other.is_node_vacant || silence < RESERVED_FOR;
        }
        let is_older = self.uptime + silence >= Duration::from_millis(other.uptime_ms);
        !self.has_disconnected && silence < AGENT_ALIVE_WITHIN && is_older
    }

    fn renew(&mut self, uptime: Duration, now: Duration) -> AgentAliveReply {
        (self.uptime, self.last_heartbeat) = (uptime, now);
        self.rival
            .take_if(|rival| now > rival.last_heartbeat + AGENT_ALIVE_WITHIN);
        let Some(rival) = &mut self.rival else {
            return AgentAliveReply::default();
        };
        rival.holder_heartbeats = rival.holder_heartbeats.saturating_add(1);
        AgentAliveReply {
            is_refused: false,
            has_duplicate: rival.holder_heartbeats >= PROOF_HEARTBEATS,
            other_address: rival.address.clone(),
        }
    }

    fn refuse(&mut self, alive: AgentAlive, now: Duration) -> AgentAliveReply {
        // A known copy needs no further proof, so it leaves the place to a rival that does.
        let is_replaceable =
            |rival: &mut Rival| rival.holder_heartbeats > PROOF_HEARTBEATS && !alive.is_duplicate;
        self.rival
            .take_if(|rival| rival.process_id != alive.process_id && is_replaceable(rival));
        let rival = self.rival.get_or_insert(Rival {
            process_id: alive.process_id,
            address: alive.address,
            last_heartbeat: now,
            holder_heartbeats: 0,
        });
        let is_tracked = rival.process_id == alive.process_id;
        if is_tracked {
            rival.last_heartbeat = now;
        }
        AgentAliveReply {
            is_refused: true,
            has_duplicate: is_tracked && rival.holder_heartbeats >= PROOF_HEARTBEATS,
            other_address: self.address.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a heartbeat at the second `now` from a process that started at the second `started`, which is its ID.
    fn heartbeat(started: u64, now: u64) -> AgentAlive {
        AgentAlive {
            node: "web".to_owned(),
            process_id: started,
            address: format!("host-{started}"),
            uptime_ms: (now - started) * 1000,
            ..AgentAlive::default()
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
    fn copy_is_refused_and_both_processes_learn_of_each_other() {
        let mut leader = AgentHeartbeats::default();
        let mut at = |started, now| send(&mut leader, heartbeat(started, now), now);

        assert_eq!(
            [at(0, 10), at(9, 10), at(0, 11), at(9, 11)],
            [false, true, false, true].map(|refused| (refused, None))
        );
        assert_eq!(at(0, 12), (false, Some("host-9".to_owned())));
        assert_eq!(at(9, 12), (true, Some("host-0".to_owned())));
        assert_eq!(
            leader.since_heartbeat("WEB", Duration::from_secs(14)),
            Some(Duration::from_secs(2))
        );
    }

    #[test]
    fn each_of_several_copies_is_found_out() {
        let (mut leader, mut proven) = (AgentHeartbeats::default(), [false; 3]);

        for now in 10..25 {
            send(&mut leader, heartbeat(0, now), now);
            for (started, is_duplicate) in (1..).zip(&mut proven) {
                let alive = AgentAlive {
                    is_duplicate: *is_duplicate,
                    ..heartbeat(started, now)
                };
                *is_duplicate |= send(&mut leader, alive, now).1.is_some();
            }
        }

        assert_eq!(proven, [true; 3]);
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
        let mut leader = AgentHeartbeats::default();
        let known_copy = |now| AgentAlive {
            is_duplicate: true,
            is_node_vacant: true,
            ..heartbeat(5, now)
        };
        send(&mut leader, heartbeat(0, 10), 10);

        assert_eq!(
            [19, 20].map(|now| send(&mut leader, known_copy(now), now).0),
            [true, false]
        );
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
