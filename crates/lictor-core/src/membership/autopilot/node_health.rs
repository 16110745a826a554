//! Maintains the `serfHealth` check of the servers and client agents, and deregisters agents that stay away.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{CheckRow, NodeRow, Register};
use lictor_proto::{Command, LogIndex};

use super::{Run, deregister_command, track_since};
use crate::membership::ALIVE_WITHIN;
use crate::membership::agent_heartbeats::AGENT_ALIVE_WITHIN;
use crate::membership::health::NodeKind;

/// Minimum of a client agent's failure timeout. It is longer than a server's, because an agent needs a few seconds to
/// fail over to another server, and its sessions must survive that.
const AGENT_FAILURE_TIMEOUT_MIN: Duration = Duration::from_secs(10);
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
}

impl NodeHealth {
    /// Returns the due catalog updates. `observed_for` is the time for which this leader has run without a stall.
    pub(super) fn updates(&mut self, run: &Run<'_>, observed_for: Duration) -> Vec<Command> {
        let (input, now) = (run.input, run.now);
        if self
            .replaced_at
            .replace(input.replaced_at)
            .is_some_and(|before| before != input.replaced_at)
        {
            self.grace_until = now + RESTORE_GRACE;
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
        let updates = input.nodes.0.iter().filter_map(|(kind, node, check)| {
            let (is_alive, silence, timeout) = match *kind {
                NodeKind::Member(id) => (
                    input
                        .survey
                        .since_contact(id)
                        .is_some_and(|ago| ago < ALIVE_WITHIN),
                    input.survey.silence(id, run.membership),
                    input.failure_timeout,
                ),
                NodeKind::FormerServer => (
                    false,
                    now.saturating_sub(*self.former_since.get(&node.node)?),
                    input.failure_timeout.max(FORMER_SERVER_TIMEOUT_MIN),
                ),
                NodeKind::Agent(since_heartbeat) => (
                    since_heartbeat.is_some_and(|ago| ago < AGENT_ALIVE_WITHIN),
                    observed_for.min(since_heartbeat.unwrap_or(now.saturating_sub(self.grace_until))),
                    input.failure_timeout.max(AGENT_FAILURE_TIMEOUT_MIN),
                ),
            };
            if matches!(kind, NodeKind::Agent(_))
                && silence.saturating_sub(timeout) > reconnect_timeout(node, input.reconnect_timeout)
            {
                return Some(deregister_command(&node.node));
            }
            let check = check.as_deref()?;
            match check.status.as_str() {
                "passing" if silence > timeout => Some(set_health(
                    node,
                    check,
                    "critical",
                    "Agent not live or unreachable",
                )),
                "critical" if is_alive => {
                    Some(set_health(node, check, "passing", "Agent alive and reachable"))
                }
                _ => None,
            }
        });
        updates.take(HEALTH_UPDATES_MAX).collect()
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
    Command::Register(Register {
        node: Some(node.clone()),
        checks: vec![check],
        skip_node_update: true,
        ..Register::default()
    })
}
