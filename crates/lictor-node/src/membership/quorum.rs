//! Explains why a server has no leader, from what the server itself can observe.

use std::sync::Weak;
use std::time::{Duration, Instant};

use lictor_core::{CLONE_REMEDY, JoinObstacle, UNREACHABLE_AFTER, address};
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;

use crate::membership::Members;

/// Interval at which a server checks whether it has a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an unchanged diagnosis is logged again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the cluster as seen by an agent that knows no leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderlessDiagnosis {
    /// The situation and the next step, as one line of ASCII. It names no node, so it needs no ACL filtering.
    pub advice: String,
    /// The servers from which this agent has not heard recently.
    pub unreachable: Vec<ServerRow>,
}

impl Members {
    /// Diagnoses why this server has no leader. Returns `None` if it has one, or has left and is not refused.
    pub(crate) fn diagnose_leaderless(&self) -> Option<LeaderlessDiagnosis> {
        let replica = &self.replica;
        if replica.leader().is_some() || replica.raft_status.is_stopping() {
            return None;
        }
        let (original, obstacle, mut strangers) = self.discovery.step(|member, context| {
            (
                member.original().map(str::to_owned),
                member.obstacle(context.now),
                member.seen_servers().cloned().collect::<Vec<_>>(),
            )
        });
        if let Some(original) = original {
            let own = address(&replica.identity.to_member(replica.me));
            return Some(LeaderlessDiagnosis {
                advice: format!(
                    "this server at {own} is a duplicate of the running server at {original}, and serves no requests; \
                     {CLONE_REMEDY}"
                ),
                unreachable: Vec::new(),
            });
        }
        if let Some(obstacle) = obstacle {
            return Some(LeaderlessDiagnosis {
                advice: describe_obstacle(obstacle).to_owned(),
                unreachable: Vec::new(),
            });
        }
        if replica.was_removed() {
            return None;
        }
        let membership = replica.membership();
        let is_unreachable = |server: &&ServerRow| !self.is_reachable(RaftId(server.raft_id));
        let unreachable: Vec<_> = membership.servers().filter(is_unreachable).cloned().collect();
        let voters: Vec<_> = membership.members().voters().map(|voter| voter.0).collect();
        let missing = unreachable
            .iter()
            .filter(|server| voters.contains(&server.raft_id));
        // A server that has lost its data directory keeps its name or address, but has a new Raft ID.
        strangers.retain(|peer| membership.get(RaftId(peer.raft_id)).is_none());
        let has_lost_data = |voter: &&ServerRow| {
            let is_successor = |peer: &ServerRow| peer.name == voter.name || address(peer) == address(voter);
            strangers.iter().any(is_successor)
        };
        let emptied = missing.clone().filter(has_lost_data).count();
        Some(LeaderlessDiagnosis {
            advice: advice(voters.len(), missing.count(), emptied),
            unreachable,
        })
    }
}

fn describe_obstacle(obstacle: JoinObstacle) -> &'static str {
    match obstacle {
        JoinObstacle::Conflict => {
            "no cluster forms, because new servers share a name or a node ID, or have different values of \
             bootstrap_expect; this server's log names them"
        }
        JoinObstacle::Refused => {
            "the cluster has a leader, but it refuses to add this server; this server's log gives the reason; a \
             removed server needs `lictor join`, and a replaced server or a copy needs an empty data directory"
        }
    }
}

/// Describes a cluster of `voters`, of which `missing` are unreachable. `emptied` of those are running without their
/// data.
fn advice(voters: usize, missing: usize, emptied: usize) -> String {
    let (quorum, reachable) = (voters / 2 + 1, voters - missing);
    if voters == 0 {
        return "this server has not joined a cluster yet; for a new cluster, start as many servers as \
                bootstrap_expect specifies; an existing cluster must have a leader to add this server, so run \
                `lictor doctor` at a server that has the data"
            .to_owned();
    }
    if reachable >= quorum {
        return format!(
            "no leader is known, although this server reaches {reachable} of {voters} voters; if no election \
             completes soon, check the servers' logs for full disks, corrupt data and one-way network failures"
        );
    }
    let next_step = if voters - emptied < quorum {
        "such a server cannot vote, and only a leader can add it again; put back the original data directories, or \
         else stop the servers and run `lictor recover` on one that has the data"
    } else {
        "start the stopped servers with their data directories, or repair the network; if they are permanently \
         lost, stop the servers and run `lictor recover` on one that has the data"
    };
    let emptied = match emptied {
        0 => String::new(),
        count => format!("{count} of the others came back without their data; "),
    };
    format!(
        "quorum is lost: this server reaches {reachable} of {voters} voters, and a leader needs {quorum}; \
         {emptied}{next_step}"
    )
}

/// Logs the diagnosis at intervals while a member has had no leader for far longer than an election takes. Returns
/// when the node is dropped.
pub(crate) async fn run_quorum_checks(members: Weak<Members>) {
    let (mut had_leader_at, mut logged) = (Instant::now(), None::<(Instant, LeaderlessDiagnosis)>);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(members) = members.upgrade() else {
            return;
        };
        // Until the server has joined, discovery logs the reason.
        let diagnosis = members.diagnose_leaderless();
        let Some(diagnosis) = diagnosis.filter(|_| members.replica.has_peers()) else {
            (had_leader_at, logged) = (Instant::now(), None);
            continue;
        };
        let is_repeated = logged
            .as_ref()
            .is_some_and(|(at, last)| *last == diagnosis && at.elapsed() < LOG_REPEAT_INTERVAL);
        // Wait one more interval, so that servers that failed together with the leader count as unreachable.
        if had_leader_at.elapsed() > UNREACHABLE_AFTER + CHECK_INTERVAL && !is_repeated {
            let names: Vec<_> = diagnosis.unreachable.iter().map(|server| &*server.name).collect();
            let unreachable = (!names.is_empty()).then(|| names.join(","));
            tracing::error!(unreachable, "{}", diagnosis.advice);
            logged = Some((Instant::now(), diagnosis));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_distinguishes_elections_outages_and_lost_data() {
        for (voters, missing, emptied, expected) in [
            (0, 0, 0, "has not joined a cluster"),
            (
                3,
                1,
                1,
                "no leader is known, although this server reaches 2 of 3 voters",
            ),
            (
                3,
                2,
                0,
                "reaches 1 of 3 voters, and a leader needs 2; start the stopped servers",
            ),
            (
                3,
                2,
                1,
                "1 of the others came back without their data; start the stopped servers",
            ),
            (
                3,
                2,
                2,
                "2 of the others came back without their data; such a server cannot vote",
            ),
            (4, 2, 2, "put back the original data directories"),
        ] {
            let advice = advice(voters, missing, emptied);

            assert!(advice.contains(expected), "{advice}");
        }
    }
}
