//! What the leader does for the members: takes servers in, lets them vote once they are caught up, removes those that
//! are replaced, and says of each server and client agent whether it is alive.
//!
//! All of it goes through the log; a leader that is none any more achieves nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::{AutopilotRow, CheckRow, Deregister, MembersContext, NodeRow, Register, ServerRow};
use lictor_proto::{Command, RaftId};
use lictor_raft::{MemberChange, PeerProgress};

use crate::signs::Whose;
use crate::{ALIVE_WITHIN, DEAD_AFTER, Heard, Roster, Signs, Survey};

/// A leader that has not looked at the members for so long stood still. What it did not hear meanwhile says nothing.
const STALL: Duration = Duration::from_secs(2);
/// For so long the node of a server that is no member may stay healthy: it may be about to join.
const FORMER_DEAD_AFTER: Duration = Duration::from_secs(30);
/// An agent is taken for dead after so long a silence. Longer than for servers: an agent whose server is gone needs some
/// seconds to find another, and its sessions are not to end for that.
const AGENT_DEAD_AFTER: Duration = Duration::from_secs(10);
/// An agent that was heard of within this time is alive.
pub(crate) const AGENT_ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// The node of an agent that is gone for so long is removed (Consul: `reconnect_timeout`).
const AGENT_FORGOTTEN_AFTER: Duration = Duration::from_secs(72 * 60 * 60);
/// What a server hears that asks to be taken in again.
pub const TAKEN_OUT: &str = "this server was taken out of its cluster (leave, force-leave, remove-peer, or a new server of its \
                         name) and stays out; to bring it back, stop it, empty its data directory and start it again";
/// Changes of health that one look proposes; the next ones see to the rest.
const VERDICTS_MAX: usize = 1024;

/// How the group of servers looks after itself (Consul: autopilot).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autopilot {
    /// Whether dead servers are removed once others have taken their place.
    pub cleanup_dead_servers: bool,
    /// The longest silence of a healthy server.
    pub last_contact_threshold: Duration,
    /// The most entries that a healthy server lags.
    pub max_trailing_logs: u64,
    /// The fewest voters that are left by removals; 0 for no such bound.
    pub min_quorum: u32,
    /// How long a new server must be healthy before it votes.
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

/// A server that is to become a learner, or a member that says where it is.
#[derive(Debug)]
pub struct Joiner {
    /// What it says of itself.
    pub server: ServerRow,
    /// Whether a person asks for it. Else one that a person took out stays out.
    pub is_invited: bool,
    /// By this a member of the same name is found to live.
    pub heard: Heard,
}

/// What is to be proposed: commands, and behind them one change of the members at most.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) commands: Vec<Command>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) context: MembersContext,
}

/// What is known of somebody's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Alive,
    /// Silent, but not for long enough.
    Unsure,
    Dead,
}

/// What a leader remembers between two looks.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    /// Since when each server is healthy without a break.
    healthy_since: BTreeMap<RaftId, Duration>,
    /// Since when nothing speaks for the life of each server of the catalog that is no member.
    former_since: BTreeMap<String, Duration>,
    /// For how long this server has looked after the members without a break.
    pub(crate) listened: Duration,
    looked: Option<Duration>,
}

impl Keeper {
    /// See [`Survey::stable`].
    pub(crate) fn stable(&self, now: Duration) -> BTreeMap<RaftId, Duration> {
        let healthy = self.healthy_since.iter();
        healthy
            .map(|(id, since)| (*id, now.saturating_sub(*since)))
            .collect()
    }

    /// Told at the begin and the end of each look.
    pub(crate) fn awake(&mut self, now: Duration) {
        match self.looked.map(|looked| now.saturating_sub(looked)) {
            Some(pause) if pause <= STALL => self.listened += pause,
            _ => *self = Self::default(),
        }
        self.looked = Some(now);
    }

    /// What follows from what a leader sees now.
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

    /// Who did not listen did not hear silence.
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

    /// The next change that the members need; the next look sees what it made of them.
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
        // Who is silent may run another release meanwhile, and have said so to others.
        let is_there = |id| {
            survey.status.leader == Some(id) || signs.heard.get(&id).is_some_and(|ago| *ago < ALIVE_WITHIN)
        };
        let mut said = signs.said.iter();
        if let Some(new) = said.find(|new| is_there(RaftId(new.raft_id)) && !takes_a_name(roster, new)) {
            let stays = vec![staying(roster, RaftId(new.raft_id))];
            let mut plan = plan(stays, "member changed its address, name or version");
            // All others are told again: one that ran an earlier release for a while has forgotten their levels.
            let others = roster.servers().filter(|other| other.raft_id != new.raft_id);
            plan.context.servers = others.chain([new]).cloned().collect();
            return Some(plan);
        }
        let voters: Vec<RaftId> = roster.members().voters().collect();
        if let Some(old) = survey.peers.iter().find(|peer| peer.is_old_copy) {
            let others = voters.iter().filter(|voter| **voter != old.id);
            let healthy = others.clone().filter(|id| self.healthy_since.contains_key(id));
            // Without its vote the others have to do, and not one of them alone.
            if healthy.count() > (others.count() / 2).max(1) {
                let why = "member has a stale data directory; demoting it to learner until it has caught up";
                return Some(plan(vec![MemberChange::AddLearner(old.id)], why));
            }
        }
        let is_stable = |since: &Duration| now.saturating_sub(*since) >= autopilot.server_stabilization_time;
        let mut learners = survey.peers.iter().filter(|peer| peer.is_learner);
        let new = learners.find(|peer| self.healthy_since.get(&peer.id).is_some_and(is_stable))?;
        let new = MemberChange::AddVoter(new.id);
        // A dead voter is removed by nothing but the vote of another in its place: one that is only stopped for a while, as for
        // an upgrade, finds its own when it is back.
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
                // That shows in a moment.
                return None;
            }
        }
        Some(plan(vec![new], "learner has caught up"))
    }
}

/// Since when each of `those` is among them without a break.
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

/// What makes a server a learner. Of one that is a member already, takes over where it says it is. The error is why not.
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
            // Should it still run, it is not to take its place back when the new one restarts.
            plan.context.taken_out.push(old.raft_id);
            // Its node would keep the name from the new one, and its sessions would live by the new one's health.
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

/// The member whose place a new server takes: one of the same name or node id that is silent (rule R18). One that lives
/// makes the join refused.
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
    // One at another address may only be restarting.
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

/// Whether a member has come back under the name of another, whose health would then go by its own.
fn takes_a_name(roster: &Roster, new: &ServerRow) -> bool {
    let old = roster.get(RaftId(new.raft_id));
    old.is_some_and(|old| !old.name.eq_ignore_ascii_case(&new.name)) && roster.has_name(&new.name)
}

/// The change that leaves a member what it is.
fn staying(roster: &Roster, id: RaftId) -> MemberChange {
    if roster.members().voters().any(|voter| voter == id) {
        MemberChange::AddVoter(id)
    } else {
        MemberChange::AddLearner(id)
    }
}

/// A member as it should stand in the roster after it has said who it is, if that is news.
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

/// What must be written of the health of a node.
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

/// The command that takes a node out of the catalog, and with it its sessions.
pub fn deregistration(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        ..Deregister::default()
    })
}

#[cfg(test)]
mod tests;
