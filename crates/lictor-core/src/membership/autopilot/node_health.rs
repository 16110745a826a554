//! Maintains the `serfHealth` check of the servers and client agents, and deregisters agents that stay away.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{CheckRow, NodeRow, Register, SilentNode};
use lictor_proto::{Command, LogIndex};
use lictor_state::age_ms;

use super::{AutopilotPlan, deregister_command, track_since};
use crate::AutopilotInput;
use crate::membership::ALIVE_WITHIN;
use crate::membership::agent_heartbeats::AGENT_ALIVE_WITHIN;
use crate::membership::health::NodeKind;

/// For this long, a new leader does not declare a node failed because of the silence that the previous leader observed. An
/// agent may have come back during the election, and needs this time to send its next heartbeat.
const INHERITANCE_GRACE: Duration = Duration::from_millis(1500);

/// The shortest and the longest interval between ticks of the cluster clock while an agent is failed. Within these bounds, the
/// interval is 1/16 of the time after which the agent is deregistered.
const CLOCK_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Minimum time before the catalog node of a server that is not a Raft member is marked as failed. The server may be
/// about to join.
const FORMER_SERVER_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Time after a restore during which the restored client agents do not count as silent. They may belong to a cluster
/// that was lost, which they give up only after ten seconds.
const RESTORE_GRACE: Duration = Duration::from_secs(10);
/// Time after its failure at which a client agent's node is deregistered, unless the agent or the leader sets another.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 60 * 60);
/// Maximum number of health updates that one autopilot run proposes. Later runs propose the rest.
const HEALTH_UPDATES_MAX: usize = 1024;

/// The times from which the silence of nodes without any contact is counted.
#[derive(Debug, Default)]
pub(super) struct NodeHealth {
    /// For each server that is in the catalog but is not a Raft member, the time since which that has been so.
    former_since: BTreeMap<String, Duration>,
    /// The log index at which the state was last replaced, as of the previous run.
    replaced_at: Option<LogIndex>,
    /// The end of the grace period after the latest restore.
    grace_until: Duration,
    /// For how long earlier leaders had not heard from each node, by node name.
    inherited: BTreeMap<String, Duration>,
    /// The client agents and former servers that the last run found silent, but did not declare failed.
    silent: Vec<(String, Duration)>,
}

impl NodeHealth {
    pub(super) fn inherit(&mut self, nodes: Vec<SilentNode>) {
        let silences = nodes
            .into_iter()
            .map(|node| (node.node, Duration::from_millis(node.silence_ms)));
        self.inherited.extend(silences);
    }

    pub(super) fn into_silent_nodes(self) -> Vec<(String, Duration)> {
        self.silent
    }

    /// Adds the due catalog updates to `plan`. `observed_for` is the time for which this leader has run without a stall.
    pub(super) fn update(
        &mut self,
        input: &AutopilotInput,
        observed_for: Duration,
        now: Duration,
        plan: &mut AutopilotPlan,
    ) {
        if self
            .replaced_at
            .replace(input.replaced_at)
            .is_some_and(|before| before != input.replaced_at)
        {
            self.grace_until = now + RESTORE_GRACE;
            self.inherited.clear();
        }
        let former = input
            .nodes
            .0
            .iter()
            .filter(|(kind, ..)| matches!(kind, NodeKind::FormerServer));
        self.former_since = track_since(
            &self.former_since,
            former.map(|(_, node, _)| node.node.clone()),
            now,
        );
        self.silent.clear();
        for (kind, node, check) in &input.nodes.0 {
            if plan.commands.len() == HEALTH_UPDATES_MAX {
                break;
            }
            let (is_alive, observed, timeout) = self.observe(*kind, node, input, observed_for, now);
            let inherited = match kind {
                NodeKind::FormerServer | NodeKind::Agent(None) => self.inherited.get(&node.node).copied(),
                _ => None,
            };
            let silence = observed + inherited.unwrap_or_default();
            let failure = check.as_deref().filter(|check| check.status == "critical");
            if matches!(kind, NodeKind::Agent(_)) && !is_alive {
                let recorded_ms = failure.map(|check| age_ms(input.clock_ms, check.failed_at_ms));
                let failed_for = observed
                    .saturating_sub(timeout)
                    .max(Duration::from_millis(recorded_ms.unwrap_or(0)));
                let limit = reconnect_timeout(node, input.reconnect_timeout);
                // `failed_for` can include time without a leader, or a stall of this one, during which the agent may have come
                // back unnoticed. Deregister it only after this leader has itself waited for a heartbeat.
                if failed_for > limit && observed >= AGENT_ALIVE_WITHIN {
                    plan.commands.push(deregister_command(&node.node));
                    continue;
                }
                let interval = failure.map(|_| (limit / 16).clamp(CLOCK_INTERVALS.0, CLOCK_INTERVALS.1));
                plan.clock_interval = plan.clock_interval.into_iter().chain(interval).min();
            }
            let Some(check) = check.as_deref() else { continue };
            match check.status.as_str() {
                "passing" if silence > timeout && (inherited.is_none() || observed >= INHERITANCE_GRACE) => {
                    plan.commands.push(set_health(
                        node,
                        check,
                        "critical",
                        "Agent not live or unreachable",
                    ));
                }
                // Remember silent nodes for the next leader. Raft members are left out, because every server tracks their
                // silence itself.
                "passing" if silence >= AGENT_ALIVE_WITHIN && !matches!(kind, NodeKind::Member(_)) => {
                    self.silent.push((node.node.clone(), silence));
                }
                "critical" if is_alive => {
                    plan.commands
                        .push(set_health(node, check, "passing", "Agent alive and reachable"));
                }
                _ => {}
            }
        }
    }

    /// Returns whether a node is alive, for how long this leader has not heard from it, and the timeout after which it is
    /// declared failed.
    fn observe(
        &self,
        kind: NodeKind,
        node: &NodeRow,
        input: &AutopilotInput,
        observed_for: Duration,
        now: Duration,
    ) -> (bool, Duration, Duration) {
        match kind {
            NodeKind::Member(id) => (
                input
                    .survey
                    .since_contact(id)
                    .is_some_and(|ago| ago < ALIVE_WITHIN),
                input.survey.silence(id, &input.membership),
                input.failure_timeout,
            ),
            NodeKind::FormerServer => (
                false,
                now.saturating_sub(self.former_since.get(&node.node).copied().unwrap_or(now)),
                input.failure_timeout.max(FORMER_SERVER_TIMEOUT_MIN),
            ),
            NodeKind::Agent(since_heartbeat) => (
                since_heartbeat.is_some_and(|ago| ago < AGENT_ALIVE_WITHIN),
                observed_for.min(since_heartbeat.unwrap_or(now.saturating_sub(self.grace_until))),
                input.failure_timeout,
            ),
        }
    }
}

fn reconnect_timeout(agent: &NodeRow, of_leader: Duration) -> Duration {
    let advertised = agent
        .client
        .as_ref()
        .map_or(0, |client| client.reconnect_timeout_ms);
    let mut timeouts = [Duration::from_millis(advertised), of_leader].into_iter();
    timeouts
        .find(|timeout| !timeout.is_zero())
        .unwrap_or(RECONNECT_TIMEOUT)
}

fn set_health(node: &NodeRow, check: &CheckRow, status: &str, output: &str) -> Command {
    let check = CheckRow {
        status: status.to_owned(),
        output: output.to_owned(),
        ..check.clone()
    };
    Command::Register(Box::new(Register {
        node: Some(node.clone()),
        checks: vec![check],
        skip_node_update: true,
        ..Register::default()
    }))
}
