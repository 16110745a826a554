//! Autopilot: the leader's automatic management of members. It adds learners, promotes them once they have
//! caught up, removes replaced servers, and maintains the `serfHealth` check of every server and client
//! agent.
//!
//! All changes go through the Raft log, so a deposed leader cannot make any.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{AutopilotRow, CheckRow, Deregister, MembersContext, NodeRow, Register, ServerRow};
use lictor_proto::{Command, RaftId};
use lictor_raft::{MemberChange, PeerProgress};

use crate::signs::Whose;
use crate::{ALIVE_WITHIN, DEAD_AFTER, Heard, Roster, Signs, Survey};

/// A gap this long between autopilot runs means that the leader stalled. Heartbeats missed during a stall are
/// not evidence that a peer has failed.
const STALL: Duration = Duration::from_secs(2);
/// Grace period before the catalog node of a non-member server is marked as failed. The server may be about
/// to join.
const FORMER_DEAD_AFTER: Duration = Duration::from_secs(30);
/// Time without a heartbeat after which a client agent is considered dead. It is longer than for servers,
/// because an agent needs a few seconds to find a new upstream server, and its sessions must survive that.
const AGENT_DEAD_AFTER: Duration = Duration::from_secs(10);
/// A client agent is considered alive if its last heartbeat is more recent than this.
pub(crate) const AGENT_ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// Time without a heartbeat after which a client agent's node is deregistered (Consul: `reconnect_timeout`).
const AGENT_FORGOTTEN_AFTER: Duration = Duration::from_secs(72 * 60 * 60);
/// Rejection sent to a server that tries to rejoin after an operator removed it. The receiver compares this
/// text, so it is part of the wire protocol.
pub const TAKEN_OUT: &str = "this server was taken out of its cluster (leave, force-leave, remove-peer, or a new server of its \
                         name) and stays out; to bring it back, stop it, empty its data directory and start it again";
/// Maximum number of health updates that one autopilot run proposes. Later runs propose the rest.
const VERDICTS_MAX: usize = 1024;

/// Autopilot settings, as in Consul.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autopilot {
    /// Whether a dead voter is removed when a new server is promoted to replace it.
    pub cleanup_dead_servers: bool,
    /// Maximum time since the last contact with the leader for a server to count as healthy.
    pub last_contact_threshold: Duration,
    /// Maximum number of entries by which a healthy server may trail the commit index.
    pub max_trailing_logs: u64,
    /// Minimum number of voters that must remain after a dead server is removed; 0 means no minimum.
    pub min_quorum: u32,
    /// Time that a learner must stay healthy before it is promoted to voter.
    pub server_stabilization_time: Duration,
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::from_secs(10),
        }
    }
}

impl From<&AutopilotRow> for Autopilot {
    fn from(row: &AutopilotRow) -> Self {
        Self {
            cleanup_dead_servers: row.cleanup_dead_servers,
            last_contact_threshold: Duration::from_nanos(row.last_contact_threshold_nanos),
            max_trailing_logs: row.max_trailing_logs,
            min_quorum: row.min_quorum,
            server_stabilization_time: Duration::from_nanos(row.server_stabilization_time_nanos),
        }
    }
}

impl From<&Autopilot> for AutopilotRow {
    fn from(autopilot: &Autopilot) -> Self {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Self {
            cleanup_dead_servers: autopilot.cleanup_dead_servers,
            last_contact_threshold_nanos: nanos(autopilot.last_contact_threshold),
            max_trailing_logs: autopilot.max_trailing_logs,
            min_quorum: autopilot.min_quorum,
            server_stabilization_time_nanos: nanos(autopilot.server_stabilization_time),
            create_index: 0,
            modify_index: 0,
        }
    }
}

/// A request to add a server as a learner, or to update the address of an existing member.
#[derive(Debug)]
pub struct Joiner {
    /// The name, address and version that the server advertises.
    pub server: ServerRow,
    /// Whether an operator made the request. Only such a request can readmit a server that an operator
    /// removed.
    pub is_invited: bool,
    /// Last contact times, used to check whether a member with the same name is still alive.
    pub heard: Heard,
}

/// Changes that autopilot proposes: commands, followed by at most one membership change.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) commands: Vec<Command>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) context: MembersContext,
}

/// The failure detector's verdict on a server or client agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Alive,
    /// Not heard from recently, but not yet for long enough to be considered dead.
    Unsure,
    Dead,
}

/// State that the leader keeps between autopilot runs.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    /// For each healthy server, the time since which it has been continuously healthy.
    healthy_since: BTreeMap<RaftId, Duration>,
    /// For each non-member server in the catalog, the time since which it has shown no activity.
    former_since: BTreeMap<String, Duration>,
    /// How long this server has been running autopilot without a stall.
    pub(crate) listened: Duration,
    looked: Option<Duration>,
}

impl Keeper {
    /// See [`ClusterHealth::healthy_for`].
    pub(crate) fn stable(&self, now: Duration) -> BTreeMap<RaftId, Duration> {
        let healthy = self.healthy_since.iter();
        healthy
            .map(|(id, since)| (*id, now.saturating_sub(*since)))
            .collect()
    }

    /// Records that autopilot is running, and resets its state after a stall. Called at the start and end of
    /// each run.
    pub(crate) fn awake(&mut self, now: Duration) {
        match self.looked.map(|looked| now.saturating_sub(looked)) {
            Some(pause) if pause <= STALL => self.listened += pause,
            _ => *self = Self::default(),
        }
        self.looked = Some(now);
    }

    /// Runs autopilot once and returns the changes to propose.
    pub(crate) fn look(&mut self, survey: &Survey, signs: &Signs, now: Duration) -> Plan {
        self.awake(now);
        let healthy = survey
            .peers
            .iter()
            .filter(|peer| survey.is_healthy(peer, &signs.autopilot));
        let healthy = healthy.map(|peer| peer.id).chain(survey.status.leader);
        self.healthy_since = since(&self.healthy_since, healthy, now);
        let former = signs
            .nodes
            .0
            .iter()
            .filter(|(whose, ..)| matches!(whose, Whose::Former));
        self.former_since = since(
            &self.former_since,
            former.map(|(_, node, _)| node.node.clone()),
            now,
        );
        let verdicts = signs.nodes.0.iter().filter_map(|(whose, node, check)| {
            let life = match *whose {
                Whose::Member(id) => self.life_of(survey.peer(id)?, survey, signs),
                Whose::Former if now > *self.former_since.get(&node.node)? + FORMER_DEAD_AFTER => Life::Dead,
                Whose::Former => Life::Unsure,
                Whose::Agent(quiet) if self.silence(quiet) > AGENT_FORGOTTEN_AFTER => {
                    return Some(deregistration(&node.node));
                }
                Whose::Agent(quiet) => self.life(quiet, AGENT_ALIVE_WITHIN, AGENT_DEAD_AFTER),
            };
            health_change(node, check.as_deref()?, life)
        });
        Plan {
            commands: verdicts.take(VERDICTS_MAX).collect(),
            ..self.change(survey, signs, now).unwrap_or_default()
        }
    }

    /// Returns the time since the last contact, capped at the time for which this leader has been observing.
    fn silence(&self, quiet: Option<Duration>) -> Duration {
        quiet.map_or(self.listened, |quiet| quiet.min(self.listened))
    }

    fn life(&self, quiet: Option<Duration>, alive_within: Duration, dead_after: Duration) -> Life {
        match quiet {
            Some(quiet) if quiet < alive_within => Life::Alive,
            _ if self.silence(quiet) > dead_after => Life::Dead,
            _ => Life::Unsure,
        }
    }

    fn life_of(&self, peer: &PeerProgress, survey: &Survey, signs: &Signs) -> Life {
        self.life(survey.quiet(peer, &signs.heard), ALIVE_WITHIN, DEAD_AFTER)
    }

    /// Returns the next membership change, if one is needed. The following run sees its result.
    fn change(&self, survey: &Survey, signs: &Signs, now: Duration) -> Option<Plan> {
        let Signs {
            roster, autopilot, ..
        } = signs;
        let plan = |changes, why: &str| {
            tracing::info!(change = ?changes, why, "changing the members");
            Plan {
                changes,
                ..Plan::default()
            }
        };
        // Ignore reports from unreachable servers: they may since have restarted with another version and
        // reported that to other members.
        let is_there = |id| {
            survey.status.leader == Some(id) || signs.heard.get(&id).is_some_and(|ago| *ago < ALIVE_WITHIN)
        };
        let mut said = signs.said.iter();
        if let Some(new) = said.find(|new| is_there(RaftId(new.raft_id)) && !takes_a_name(roster, new)) {
            let stays = vec![staying(roster, RaftId(new.raft_id))];
            let mut plan = plan(stays, "member changed its address, name or version");
            // Include all other members again: a server that ran an older build for a while has lost their
            // cluster versions.
            let others = roster.servers().filter(|other| other.raft_id != new.raft_id);
            plan.context.servers = others.chain([new]).cloned().collect();
            return Some(plan);
        }
        let voters: Vec<RaftId> = roster.members().voters().collect();
        if let Some(old) = survey.peers.iter().find(|peer| peer.is_old_copy) {
            let others = voters.iter().filter(|voter| **voter != old.id);
            let healthy = others.clone().filter(|id| self.healthy_since.contains_key(id));
            // Demote it only if the remaining voters have a healthy majority of at least two servers.
            if healthy.count() > (others.count() / 2).max(1) {
                let why = "member has a stale data directory; demoting it to learner until it has caught up";
                return Some(plan(vec![MemberChange::AddLearner(old.id)], why));
            }
        }
        let is_stable = |since: &Duration| now.saturating_sub(*since) >= autopilot.server_stabilization_time;
        let mut learners = survey.peers.iter().filter(|peer| peer.is_learner);
        let new = learners.find(|peer| self.healthy_since.get(&peer.id).is_some_and(is_stable))?;
        let new = MemberChange::AddVoter(new.id);
        // A dead voter is removed only when a learner is promoted in its place. A voter that is stopped
        // temporarily, for example for an upgrade, therefore keeps its seat.
        if autopilot.cleanup_dead_servers && voters.len() >= autopilot.min_quorum as usize {
            let voter = |life| {
                let mut peers = survey.peers.iter();
                peers.find(|peer| !peer.is_learner && self.life_of(peer, survey, signs) == life)
            };
            if let Some(dead) = voter(Life::Dead) {
                let why = "learner has caught up and replaces a dead voter";
                return Some(plan(vec![new, MemberChange::Remove(dead.id)], why));
            }
            if voter(Life::Unsure).is_some() {
                // Wait: a later run will find that voter either alive or dead.
                return None;
            }
        }
        Some(plan(vec![new], "learner has caught up"))
    }
}

/// Returns the time since which each key in `current` has been continuously present.
fn since<K: Ord>(
    before: &BTreeMap<K, Duration>,
    those: impl Iterator<Item = K>,
    now: Duration,
) -> BTreeMap<K, Duration> {
    let with_time = |key| {
        let since = before.get(&key).copied();
        (key, since.unwrap_or(now))
    };
    those.map(with_time).collect()
}

/// Plans the addition of a server as a learner, or updates the address of an existing member. Returns the
/// reason for a rejection as the error.
pub(crate) fn take_in(joiner: Joiner, roster: &Roster, survey: &Survey) -> Result<Plan, String> {
    let Joiner { server, heard, .. } = joiner;
    if !joiner.is_invited && roster.was_taken_out(RaftId(server.raft_id)) {
        return Err(TAKEN_OUT.to_owned());
    }
    roster.check_level(&server.name, server.level)?;
    let (id, mut plan) = (RaftId(server.raft_id), Plan::default());
    let server = if roster.members().names(id) {
        let new = roster.get(id).and_then(|listed| renewed(listed, &server));
        let Some(new) = new.filter(|new| !takes_a_name(roster, new)) else {
            return Ok(plan);
        };
        plan.changes.push(staying(roster, id));
        new
    } else {
        if let Some(old) = predecessor(&server, roster, survey, &heard)? {
            plan.changes.push(MemberChange::Remove(RaftId(old.raft_id)));
            // If the old server is still running, it must not rejoin while the new one restarts.
            plan.context.taken_out.push(old.raft_id);
            // Otherwise the old catalog node would block the name, and the new server's health would keep the
            // old sessions alive.
            if old.node_id != server.node_id {
                plan.commands.push(deregistration(&old.name));
            }
        }
        plan.changes.push(MemberChange::AddLearner(id));
        server
    };
    tracing::info!(server = server.name, changes = ?plan.changes, "a server joins, or has moved");
    plan.context.servers.push(server);
    Ok(plan)
}

/// Returns the member that a new server replaces: an unreachable one with the same name or node ID, as after
/// a wiped data directory. Rejects the join if that member is still alive.
fn predecessor<'a>(
    new: &ServerRow,
    roster: &'a Roster,
    survey: &Survey,
    heard: &Heard,
) -> Result<Option<&'a ServerRow>, String> {
    let same = |old: &&ServerRow| old.name == new.name || old.node_id == new.node_id;
    let Some(old) = roster.servers().find(same) else {
        return Ok(None);
    };
    let id = RaftId(old.raft_id);
    // A member at a different address may only be restarting, so wait longer for it.
    let is_in_its_place = (&old.address, old.port) == (&new.address, new.port);
    let dead_after = if is_in_its_place { ALIVE_WITHIN } else { DEAD_AFTER };
    let quiet = survey.peer(id).and_then(|peer| survey.quiet(peer, heard));
    if survey.status.leader == Some(id) || quiet.is_some_and(|quiet| quiet < dead_after) {
        let what = if old.name == new.name { "name" } else { "node ID" };
        return Err(format!(
            "a live member ({}) already has this {what}; choose a different one for this server, or \
             stop that member",
            old.name
        ));
    }
    Ok(Some(old))
}

/// Returns whether a member has restarted under another member's name. The two would then share one health
/// check.
fn takes_a_name(roster: &Roster, new: &ServerRow) -> bool {
    let old = roster.get(RaftId(new.raft_id));
    old.is_some_and(|old| !old.name.eq_ignore_ascii_case(&new.name)) && roster.has_name(&new.name)
}

/// Returns the no-op membership change that keeps a member's current voter or learner status.
fn staying(roster: &Roster, id: RaftId) -> MemberChange {
    if roster.members().voters().any(|voter| voter == id) {
        MemberChange::AddVoter(id)
    } else {
        MemberChange::AddLearner(id)
    }
}

/// Returns the membership record `current` updated with the server's own report, or `None` if nothing
/// changed.
pub fn renewed(listed: &ServerRow, said: &ServerRow) -> Option<ServerRow> {
    let mut new = ServerRow {
        name: said.name.clone(),
        address: said.address.clone(),
        port: said.port,
        version: said.version.clone(),
        level: said.level,
        ..listed.clone()
    };
    if said.http_address_given || !listed.http_address_given {
        new.http_address.clone_from(&said.http_address);
        new.http_address_given = said.http_address_given;
    }
    (new != *listed).then_some(new)
}

/// Returns the command that updates a node's health check, or `None` if no update is needed.
fn health_change(node: &NodeRow, check: &CheckRow, life: Life) -> Option<Command> {
    let (status, output) = match (check.status.as_str(), life) {
        ("passing", Life::Dead) => ("critical", "Agent not live or unreachable"),
        ("critical", Life::Alive) => ("passing", "Agent alive and reachable"),
        _ => return None,
    };
    let check = CheckRow {
        status: status.to_owned(),
        output: output.to_owned(),
        ..check.clone()
    };
    Some(Command::Register(Register {
        node: Some(node.clone()),
        checks: vec![check],
        skip_node_update: true,
        ..Register::default()
    }))
}

/// Returns the command that removes a node from the catalog, which also invalidates its sessions.
pub fn deregistration(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        ..Deregister::default()
    })
}

#[cfg(test)]
mod tests;
