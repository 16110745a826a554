//! The leader's record of the client agents' heartbeats. It accepts one process per node at a time.
//!
//! A clone, which runs on a copy of an agent's data directory, has the same name and node ID as the original, and so does a
//! restarted agent. The two differ only in whether the previous process is still running.
//!
//! Every agent in the catalog is tracked, so the state quota bounds the record. An entry leaves with its node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::LogIndex;
use lictor_proto::v1::{AgentAlive, AgentAliveReply, CheckRow, NodeRow};
use lictor_state::{State, WatchScope, fold_name};
use prost::bytes::Bytes;

use super::health::HEALTH_CHECK;

/// A client agent is considered alive if its last heartbeat is more recent than this.
pub const AGENT_ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// The number of agents that the leader tracks in addition to those in the catalog. Further ones are ignored until they
/// have registered.
pub const UNREGISTERED_AGENTS_MAX: usize = 16 * 1024;
/// The number of autopilot runs over which one review of all agents is spread. They take 8 s, so a new leader finds an
/// agent that never reports before its failure timeout ends.
const REVIEW_RUNS: usize = 32;
/// Minimum number of agents that one run reviews.
const REVIEWED_MIN: usize = 16;
/// Maximum length of an agent's address. Heartbeats with a longer one are ignored.
const ADDRESS_MAX_BYTES: usize = 512;
/// How long a node is reserved against a known clone after the original's last heartbeat. An agent leaves when it restarts.
const RESERVED_FOR: Duration = Duration::from_secs(10);

/// The process that holds each client agent's node.
#[derive(Debug, Default)]
pub struct AgentHeartbeats {
    /// By lowercase node name.
    holders: BTreeMap<Bytes, Holder>,
    /// The time of the first report to this leader. A node without a holder has been silent since then.
    first_report: Option<Duration>,
    /// The silent agents that have not been declared failed, by lowercase node name. Each run examines them.
    suspects: BTreeSet<Bytes>,
    /// The name at which the review of all agents continues.
    review_from: String,
    /// The state's `replaced_at`, and the index of the nodes at the first run that saw it. A node with a higher create
    /// index has registered while this leader was running.
    first_seen: Option<(LogIndex, u64)>,
}

/// A client agent's node, its [`HEALTH_CHECK`], and the time since its last heartbeat if this leader has received one.
pub(super) type MonitoredAgent = (Arc<NodeRow>, Option<Arc<CheckRow>>, Option<Duration>);

#[derive(Debug, Default)]
struct Holder {
    /// `None` if the node has registered, but no heartbeat has been recorded. Any process may then take it.
    process_id: Option<u64>,
    address: String,
    /// How long the process had held the node at `last_heartbeat`, under any leader.
    held_for: Duration,
    last_heartbeat: Duration,
    /// The time of the heartbeat before the last.
    previous_heartbeat: Option<Duration>,
    has_disconnected: bool,
    /// Whether the node had failed or was missing at the last heartbeat.
    is_node_vacant: bool,
    /// Whether a run has noticed the silence since the last heartbeat.
    is_silence_noticed: bool,
    /// The address of one running clone, and the time of its last heartbeat.
    known_clone: Option<(String, Duration)>,
}

impl AgentHeartbeats {
    /// Returns the time since the last accepted heartbeat for the node `name`.
    fn since_heartbeat(&self, name: &str, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.holders.get(&fold_name(name))?.last_heartbeat))
    }

    /// Returns whether a heartbeat has arrived since an autopilot run found the agent silent.
    pub(crate) fn has_returned(&self, name: &str) -> bool {
        self.holders
            .get(&fold_name(name))
            .is_some_and(|holder| !holder.is_silence_noticed)
    }

    /// Makes the next autopilot run examine an agent from which the previous leader had stopped receiving heartbeats.
    pub fn suspect(&mut self, name: &str) {
        self.suspects.insert(fold_name(name));
    }

    /// Returns how many more agents are tracked than the catalog has.
    pub fn unregistered(&self, state: &State) -> usize {
        self.holders.len().saturating_sub(state.row_counts().agents)
    }

    /// Returns the agents whose health may need an update. Call it once per autopilot run.
    ///
    /// These are the agents that have fallen silent or returned, and the unhealthy ones among a part of the catalog. That
    /// review finds the agents that have never reported to this leader, and the failed ones that are due for removal.
    pub(super) fn unhealthy(&mut self, state: &State, now: Duration) -> Vec<MonitoredAgent> {
        let mut names = std::mem::take(&mut self.suspects);
        for (name, holder) in &mut self.holders {
            let is_due = if now.saturating_sub(holder.last_heartbeat) < AGENT_ALIVE_WITHIN {
                holder.is_node_vacant
            } else {
                !std::mem::replace(&mut holder.is_silence_noticed, true)
            };
            if is_due {
                names.insert(name.clone());
            }
        }
        names.extend(self.review(state, now));
        self.first_seen.take_if(|(at, _)| *at != state.replaced_at());
        let first_seen = (state.replaced_at(), state.scope_index(WatchScope::Nodes).0);
        let old_nodes_until = self.first_seen.get_or_insert(first_seen).1;
        let unhealthy = names.into_iter().filter_map(|name| {
            let node = node_named(state, &name).filter(|node| node.client.is_some())?;
            let check = state.check(&node.node, HEALTH_CHECK);
            let is_passing = check.is_some_and(|check| check.status == "passing");
            if is_passing && node.create_index > old_nodes_until {
                // The registration counts as a heartbeat, because the leader may have ignored those before it.
                self.holders.entry(name.clone()).or_insert_with(|| Holder {
                    last_heartbeat: now,
                    has_disconnected: true,
                    ..Holder::default()
                });
            }
            let silence = self.since_heartbeat(&node.node, now);
            if is_passing {
                if silence.is_some_and(|silence| silence < AGENT_ALIVE_WITHIN) {
                    return None;
                }
                self.suspects.insert(name);
            }
            Some((Arc::clone(node), check.cloned(), silence))
        });
        unhealthy.collect()
    }

    /// Returns the next names of the review. At its end, forgets the agents that are silent and have no node.
    fn review(&mut self, state: &State, now: Duration) -> Vec<Bytes> {
        let count = state.row_counts().agents.div_ceil(REVIEW_RUNS).max(REVIEWED_MIN);
        let mut agents = state.agent_nodes(&self.review_from);
        let names = agents.by_ref().take(count).map(|node| fold_name(&node.node));
        let names = names.collect();
        self.review_from = agents.next().map(|node| node.node.clone()).unwrap_or_default();
        if self.review_from.is_empty() {
            self.holders.retain(|name, holder| {
                now < holder.last_heartbeat + RESERVED_FOR || node_named(state, name).is_some()
            });
        }
        names
    }

    /// Records a heartbeat or a disconnect, and decides whether its process holds the node. Returns `None` if the
    /// agent is not in the catalog of `state` and the leader cannot track another such agent.
    pub fn record(&mut self, alive: AgentAlive, state: &State, now: Duration) -> Option<AgentAliveReply> {
        let (name, held_for) = (fold_name(&alive.node), Duration::from_millis(alive.held_for_ms));
        if alive.address.len() > ADDRESS_MAX_BYTES {
            return None;
        }
        let is_full =
            self.unregistered(state) >= UNREGISTERED_AGENTS_MAX && state.node(&alive.node).is_none();
        let observed_for = now.saturating_sub(*self.first_report.get_or_insert(now));
        let sent = now.saturating_sub(Duration::from_millis(alive.age_ms));
        match self.holders.get_mut(&name) {
            Some(holder) if holder.process_id == Some(alive.process_id) => {
                holder.has_disconnected = alive.has_disconnected;
                if !alive.has_disconnected {
                    holder.is_node_vacant = alive.is_node_vacant;
                    return Some(holder.renew(held_for, sent));
                }
            }
            _ if alive.has_disconnected || name.is_empty() => {}
            Some(holder) if holder.prevails(&alive, now) => {
                return Some(holder.refuse(alive, now));
            }
            None if alive.is_clone && is_reserved(&alive, observed_for) => {
                return Some(AgentAliveReply {
                    is_refused: true,
                    ..AgentAliveReply::default()
                });
            }
            None if is_full => return None,
            _ => {
                let holder = Holder {
                    process_id: Some(alive.process_id),
                    address: alive.address,
                    held_for,
                    last_heartbeat: sent,
                    previous_heartbeat: None,
                    has_disconnected: false,
                    is_node_vacant: alive.is_node_vacant,
                    is_silence_noticed: false,
                    known_clone: None,
                };
                self.holders.insert(name, holder);
            }
        }
        Some(AgentAliveReply::default())
    }
}

fn node_named<'a>(state: &'a State, name: &[u8]) -> Option<&'a Arc<NodeRow>> {
    state.node(std::str::from_utf8(name).ok()?)
}

/// Returns whether a known clone must stay out of a node whose original has been silent for `silence`.
fn is_reserved(clone: &AgentAlive, silence: Duration) -> bool {
    !clone.is_node_vacant || silence < RESERVED_FOR
}

impl Holder {
    /// Returns whether this process keeps the node against `other`. A clone can be the first to reach a new leader, so the
    /// process that was accepted first wins.
    fn prevails(&self, other: &AgentAlive, now: Duration) -> bool {
        let silence = now.saturating_sub(self.last_heartbeat);
        if other.is_clone {
            return is_reserved(other, silence);
        }
        let was_first = self.held_for + silence >= Duration::from_millis(other.held_for_ms);
        !self.has_disconnected && silence < AGENT_ALIVE_WITHIN && was_first
    }

    fn renew(&mut self, held_for: Duration, now: Duration) -> AgentAliveReply {
        // A batch from the agent's former server can arrive after a newer heartbeat.
        if now >= self.last_heartbeat {
            self.previous_heartbeat = Some(std::mem::replace(&mut self.last_heartbeat, now));
            (self.held_for, self.is_silence_noticed) = (held_for, false);
        }
        self.known_clone.take_if(|(_, at)| now > *at + AGENT_ALIVE_WITHIN);
        AgentAliveReply {
            is_refused: false,
            has_clone: self.known_clone.is_some(),
            other_address: self.known_clone.clone().unwrap_or_default().0,
        }
    }

    /// Refuses `other`. Two heartbeats of the holder since the first refusal prove that both processes run. One would not,
    /// because it may have been in flight when the holder stopped.
    fn refuse(&mut self, other: AgentAlive, now: Duration) -> AgentAliveReply {
        let refused_for = Duration::from_millis(other.refused_for_ms);
        let has_clone = self
            .previous_heartbeat
            .is_some_and(|at| now.saturating_sub(at) < refused_for);
        // Keep naming the same clone, so that the original does not log each of several in turn.
        if has_clone
            && self
                .known_clone
                .as_ref()
                .is_none_or(|(address, _)| *address == other.address)
        {
            self.known_clone = Some((other.address, now));
        }
        AgentAliveReply {
            is_refused: true,
            has_clone,
            other_address: self.address.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{ClientAgent, Register};
    use lictor_proto::{Command, LogIndex, Term};
    use lictor_state::Effects;

    use super::*;
    use crate::deregister_command;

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

    /// Returns whether the heartbeat is refused, and the address of a proven clone.
    fn send(leader: &mut AgentHeartbeats, alive: AgentAlive, now: u64) -> (bool, Option<String>) {
        let reply = leader
            .record(alive, &State::default(), Duration::from_secs(now))
            .unwrap();
        (reply.is_refused, reply.has_clone.then_some(reply.other_address))
    }

    #[test]
    fn clones_are_refused_and_found_out_after_two_heartbeats_of_the_original() {
        let mut leader = AgentHeartbeats::default();

        for now in 10..=13 {
            let clone = (now == 13).then(|| "host-1".to_owned());
            assert_eq!(send(&mut leader, heartbeat(0, now), now), (false, clone));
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
    fn known_clone_takes_a_vacant_node_only_after_the_time_for_a_restart() {
        let known_clone = |now| AgentAlive {
            is_clone: true,
            is_node_vacant: true,
            ..heartbeat(5, now)
        };
        // A leader that was elected during the restart has not heard from the original.
        for first in [heartbeat(0, 10), known_clone(10)] {
            let mut leader = AgentHeartbeats::default();
            send(&mut leader, first, 10);

            assert_eq!(
                [19, 20].map(|now| send(&mut leader, known_clone(now), now).0),
                [true, false]
            );
        }
    }

    fn apply(state: &mut State, command: &Command) {
        let index = LogIndex(state.applied().0.0 + 1);
        state.apply(index, Term(1), command, &mut Effects::default());
    }

    fn register(state: &mut State, node: usize, status: &str) {
        let node = node.to_string();
        let registration = Register {
            checks: vec![CheckRow {
                node: node.clone(),
                check_id: HEALTH_CHECK.to_owned(),
                status: status.to_owned(),
                ..CheckRow::default()
            }],
            node: Some(NodeRow {
                node,
                client: Some(ClientAgent::default()),
                ..NodeRow::default()
            }),
            ..Register::default()
        };
        apply(state, &Command::Register(Box::new(registration)));
    }

    fn is_tracked(leader: &mut AgentHeartbeats, state: &State, node: usize, now: u64) -> bool {
        let alive = AgentAlive {
            node: node.to_string(),
            is_node_vacant: state
                .check(&node.to_string(), HEALTH_CHECK)
                .is_none_or(|check| check.status == "critical"),
            ..heartbeat(0, now)
        };
        leader.record(alive, state, Duration::from_secs(now)).is_some()
    }

    fn unhealthy(leader: &mut AgentHeartbeats, state: &State, now: u64) -> Vec<String> {
        let agents = leader.unhealthy(state, Duration::from_secs(now));
        agents.iter().map(|(node, ..)| node.node.clone()).collect()
    }

    #[test]
    fn limit_applies_only_to_agents_outside_the_catalog() {
        let (mut leader, mut state) = (AgentHeartbeats::default(), State::default());
        let long = AgentAlive {
            address: "a".repeat(ADDRESS_MAX_BYTES + 1),
            ..heartbeat(0, 0)
        };
        assert!(leader.record(long, &state, Duration::ZERO).is_none());
        assert!((0..UNREGISTERED_AGENTS_MAX).all(|node| is_tracked(&mut leader, &state, node, 0)));
        assert!(!is_tracked(&mut leader, &state, UNREGISTERED_AGENTS_MAX, 0));

        register(&mut state, UNREGISTERED_AGENTS_MAX, "passing");

        assert!(is_tracked(&mut leader, &state, UNREGISTERED_AGENTS_MAX, 0));
    }

    #[test]
    fn silence_of_a_new_node_without_a_recorded_heartbeat_counts_from_its_registration() {
        let (mut leader, mut state) = (AgentHeartbeats::default(), State::default());
        let mut silences = |state: &State, now| -> Vec<_> {
            let agents = leader.unhealthy(state, Duration::from_secs(now)).into_iter();
            agents
                .map(|(.., silence)| silence.map(|silence| silence.as_secs()))
                .collect()
        };
        register(&mut state, 0, "passing");
        assert_eq!(silences(&state, 0), [None]);

        register(&mut state, 1, "passing");

        assert_eq!(silences(&state, 60), [None]);
        assert_eq!(silences(&state, 71), [None, Some(11)]);
        assert!(is_tracked(&mut leader, &state, 1, 72));
        assert_eq!(unhealthy(&mut leader, &state, 72), ["0"]);
    }

    #[test]
    fn entries_leave_with_their_nodes() {
        let (mut leader, mut state) = (AgentHeartbeats::default(), State::default());
        for node in 0..2 {
            register(&mut state, node, "critical");
            assert!(is_tracked(&mut leader, &state, node, 0));
        }

        apply(&mut state, &deregister_command("0"));

        let tracked_after = |now| {
            unhealthy(&mut leader, &state, now);
            leader.holders.len()
        };
        assert_eq!([9, 10, 100_000].map(tracked_after), [2, 1, 1]);
    }

    #[test]
    fn each_run_examines_the_agents_that_fell_silent_or_returned_but_few_others() {
        let (mut leader, mut state) = (AgentHeartbeats::default(), State::default());
        // The first 500 agents failed long ago. Agent 998 never reports to this leader.
        for node in 0..1000 {
            register(&mut state, node, if node < 500 { "critical" } else { "passing" });
        }
        let mut run = |now, also_alive: &[usize]| {
            for node in (500..998).chain(also_alive.iter().copied()) {
                is_tracked(&mut leader, &state, node, now);
            }
            unhealthy(&mut leader, &state, now)
        };

        let review: Vec<_> = (0..REVIEW_RUNS).map(|_| run(0, &[999])).collect();

        assert!(review.iter().all(|names| names.len() <= 32));
        assert_eq!(review.concat().into_iter().collect::<BTreeSet<_>>().len(), 501);
        let has = |names: &[String]| ["499", "998", "999"].map(|name| names.iter().any(|own| own == name));
        assert_eq!(has(&run(2, &[])), [false, true, false]);
        assert_eq!(has(&run(3, &[499])), [true, true, true]);
        assert_eq!(has(&run(4, &[998])), [true, false, true]);
    }

    #[test]
    fn batched_heartbeat_counts_from_its_arrival_at_the_follower() {
        let mut leader = AgentHeartbeats::default();
        let mut silence_after = |age_ms, now| {
            send(
                &mut leader,
                AgentAlive {
                    age_ms,
                    ..heartbeat(0, now)
                },
                now,
            );
            leader
                .since_heartbeat("web", Duration::from_secs(now))
                .unwrap()
                .as_millis()
        };

        assert_eq!(
            [
                silence_after(900, 10),
                silence_after(0, 11),
                silence_after(900, 11)
            ],
            [900, 0, 0]
        );
    }

    #[test]
    fn known_clone_never_takes_a_live_node_and_an_unknown_one_yields_to_the_original() {
        let mut leader = AgentHeartbeats::default();
        let known_clone = |now| AgentAlive {
            is_clone: true,
            ..heartbeat(5, now)
        };

        assert!(send(&mut leader, known_clone(10), 10).0);
        assert!(!send(&mut leader, heartbeat(9, 10), 10).0);
        assert!(!send(&mut leader, heartbeat(0, 10), 10).0);
        assert!(send(&mut leader, heartbeat(9, 11), 11).0);
        assert!(send(&mut leader, known_clone(19), 19).0);
    }
}
