//! What the leader does for the members: takes servers in, lets them vote once they are caught up, removes those that
//! leave or are replaced, and says of each whether it is alive.
//!
//! All of it goes through the log; a leader that is none any more achieves nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_proto::v1::{
    AutopilotRow, CheckRow, Deregister, Join, JoinReply, Leave, LeaveReply, MembersContext, Register,
    ServerRow, join_reply::Outcome as Joining,
};
use lictor_proto::{Command, RaftId};
use lictor_raft::{MemberChange, PeerProgress};
use lictor_state::State;
use prost::Message as _;

use super::{Forming, Roster, agents, check_level, kind};
use crate::node::Shared;
use crate::pipeline::now;
use crate::{Consistency, Node, ProposeError, Survey};

/// How often the leader looks at the members.
const EVERY: Duration = Duration::from_millis(250);
/// A leader that refuses writes for want of room hands over after so long: others may have room. Should none have, the
/// leadership goes round at this pace.
const FULL_LEADS_FOR: Duration = Duration::from_secs(5);
/// A server is taken for dead after so long a silence. Far above an election timeout: its sessions end with it, and a
/// server that is only half reachable for a moment is to be left alone.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(5);
/// A leader that has not looked at the members for so long stood still. What it did not hear meanwhile says nothing.
const STALL: Duration = Duration::from_secs(2);
/// A server that was heard of within this time is alive.
pub(super) const ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// For so long the node of a server that is no member may stay healthy: it may be about to join.
const FORMER_DEAD_AFTER: Duration = Duration::from_secs(30);
/// What a server hears that asks to be taken in again.
pub(super) const TAKEN_OUT: &str = "this server was taken out of its cluster (leave, force-leave, remove-peer, or a new server of its \
                         name) and stays out; to bring it back, stop it, empty its data directory and start it again";
/// The check that tells whether a node is alive (Consul: its gossip's).
pub(super) const HEALTH_CHECK: &str = "serfHealth";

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

/// What a leader remembers between two looks.
#[derive(Debug, Default)]
struct Watched {
    /// Since when each server is healthy without a break.
    healthy_since: BTreeMap<RaftId, Instant>,
    /// Since when nothing speaks for the life of each server of the catalog that is no member.
    former_since: BTreeMap<String, Instant>,
    /// Since when this server leads and looks after the members without a break.
    leads_since: Option<Instant>,
    /// When it looked last.
    looked: Option<Instant>,
}

/// Looks after the members while this server leads; ends with the node.
pub(crate) async fn keep(shared: Weak<Shared>) {
    let mut watched = Watched::default();
    loop {
        tokio::time::sleep(EVERY).await;
        let Some(node) = shared.upgrade().map(Node::of) else {
            return;
        };
        if node.shared().progress.is_stopping() {
            return;
        }
        if !node.shared().progress.is_serving() {
            watched = Watched::default();
            node.shared().healthy_since.lock().clear();
            node.shared().agents.clear();
            continue;
        }
        // It may have slept and been replaced, and believe all others dead: what it knows counts once a majority has
        // answered it.
        if node.read(Consistency::Default).await.is_err() {
            continue;
        }
        let Some(survey) = node.survey().await else {
            continue;
        };
        if let Err(error) = look(&node, &survey, &mut watched).await {
            tracing::debug!(%error, "the members could not be looked after");
        }
    }
}

async fn look(node: &Node, survey: &Survey, watched: &mut Watched) -> Result<(), ProposeError> {
    let now = now();
    if watched
        .looked
        .is_some_and(|looked| now.duration_since(looked) > STALL)
    {
        *watched = Watched::default();
    }
    watched.looked = Some(now);
    let leads_since = *watched.leads_since.get_or_insert(now);
    let term = survey.status.term;
    if node.shared().progress.is_disk_full() && now.duration_since(leads_since) > FULL_LEADS_FOR {
        tracing::warn!("the disk is nearly full: handing over the leadership");
        node.transfer_leadership(None);
        return Ok(());
    }
    let roster = node.roster();
    let autopilot = node.autopilot();
    let is_peer = |id: &RaftId| *id == node.raft_id() || survey.peers.iter().any(|peer| peer.id == *id);
    watched.healthy_since.retain(|id, _| is_peer(id));
    for peer in &survey.peers {
        if is_healthy(peer, survey, &autopilot) {
            watched.healthy_since.entry(peer.id).or_insert(now);
        } else {
            watched.healthy_since.remove(&peer.id);
        }
    }
    watched.healthy_since.entry(node.raft_id()).or_insert(leads_since);
    node.shared()
        .healthy_since
        .lock()
        .clone_from(&watched.healthy_since);
    let mut changes = health_changes(node, survey, &roster, leads_since, now);
    changes.extend(former_changes(node, &mut watched.former_since, now));
    for register in changes {
        node.propose_in(term, Command::Register(register)).await?;
    }
    for change in agents::health_changes(node, &roster, leads_since, now) {
        node.propose_in(term, change).await?;
    }
    // One change at a time; the next look sees what it made of the members.
    if let Some(change) = due(node, survey, &roster, watched, &autopilot, now) {
        tracing::info!(change = ?change.changes, why = change.why, "changing the members");
        let context = MembersContext {
            servers: change.servers,
            ..MembersContext::default()
        };
        node.change_members_with(Some(term), change.changes, &context)
            .await?;
    }
    Ok(())
}

/// For how long raft has heard nothing of a server; `None` if it never has since this one leads.
pub(super) fn silence(peer: &PeerProgress, survey: &Survey) -> Option<Duration> {
    let contact = peer.last_contact?;
    Some(Duration::from_millis(survey.now.0.saturating_sub(contact.0)))
}

pub(super) fn is_healthy(peer: &PeerProgress, survey: &Survey, autopilot: &Autopilot) -> bool {
    let in_touch = silence(peer, survey).is_some_and(|silence| silence <= autopilot.last_contact_threshold);
    in_touch && survey.status.commit.0.saturating_sub(peer.matched.0) <= autopilot.max_trailing_logs
}

/// For how long nothing at all came from a server: the transport hears of one, too, whose raft thread or disk is busy.
pub(super) fn quiet(node: &Node, peer: &PeerProgress, survey: &Survey) -> Option<Duration> {
    let link = node.shared().link.get();
    let heard = link.and_then(|link| link.silence(peer.id));
    silence(peer, survey).into_iter().chain(heard).min()
}

fn is_alive(node: &Node, peer: &PeerProgress, survey: &Survey) -> bool {
    quiet(node, peer, survey).is_some_and(|quiet| quiet < ALIVE_WITHIN)
}

fn is_dead(node: &Node, peer: &PeerProgress, survey: &Survey, leads_since: Instant, now: Instant) -> bool {
    let listened = now.duration_since(leads_since);
    quiet(node, peer, survey).map_or(listened, |quiet| quiet.min(listened)) > DEAD_AFTER
}

struct Change {
    changes: Vec<MemberChange>,
    servers: Vec<ServerRow>,
    why: &'static str,
}

/// The next change that the members need.
fn due(
    node: &Node,
    survey: &Survey,
    roster: &Roster,
    watched: &Watched,
    autopilot: &Autopilot,
    now: Instant,
) -> Option<Change> {
    let is_stable = |peer: &&PeerProgress| {
        let since = watched.healthy_since.get(&peer.id);
        since.is_some_and(|since| now.duration_since(*since) >= autopilot.server_stabilization_time)
    };
    let voters: Vec<RaftId> = roster.members().voters().collect();
    let mut renewals = roster.servers().filter_map(|server| renewal(node, server));
    if let Some(server) = renewals.find(|new| !takes_a_name(roster, new)) {
        // All others are told again, as this server knows them: one that ran an earlier release for a while has forgotten their
        // levels.
        let others = roster.servers().filter(|other| other.raft_id != server.raft_id);
        return Some(Change {
            changes: vec![staying(roster, RaftId(server.raft_id))],
            servers: others.cloned().chain([server.clone()]).collect(),
            why: "it has another address, name or release",
        });
    }
    let keeps_up = |id: &&RaftId| {
        let peer = survey.peers.iter().find(|peer| peer.id == **id);
        peer.is_none_or(|peer| is_healthy(peer, survey, autopilot))
    };
    if let Some(old) = survey.peers.iter().find(|peer| peer.is_old_copy) {
        let others = voters.iter().filter(|voter| **voter != old.id);
        // Without its vote the others have to do, and not one of them alone.
        if others.clone().filter(keeps_up).count() > (others.count() / 2).max(1) {
            return Some(Change {
                changes: vec![MemberChange::AddLearner(old.id)],
                servers: Vec::new(),
                why: "its data directory is an old copy: it votes again once it has caught up",
            });
        }
    }
    let mut learners = survey.peers.iter().filter(|peer| peer.is_learner);
    let new = MemberChange::AddVoter(learners.find(is_stable)?.id);
    let leads_since = watched.leads_since.unwrap_or(now);
    let missing = missing(&survey.peers, |peer| {
        if is_dead(node, peer, survey, leads_since, now) {
            Life::Dead
        } else if is_alive(node, peer, survey) {
            Life::Alive
        } else {
            Life::Unsure
        }
    });
    let may_remove = autopilot.cleanup_dead_servers && voters.len() >= autopilot.min_quorum as usize;
    let (changes, why) = match missing {
        Missing::Dead(dead) if may_remove => (
            vec![new, MemberChange::Remove(dead)],
            "it is caught up, and takes the place of a dead server",
        ),
        Missing::Unsure if may_remove => return None,
        _ => (vec![new], "it is caught up"),
    };
    Some(Change {
        changes,
        servers: Vec::new(),
        why,
    })
}

/// What is known of a server's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Alive,
    /// Silent, but not for long enough.
    Unsure,
    Dead,
}

/// Whether a voter is missing whose place a new one takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missing {
    None,
    /// That shows in a moment: the new one waits for it.
    Unsure,
    Dead(RaftId),
}

/// A dead voter is removed by nothing but the vote of another in its place: one that is only stopped for a while, as for an
/// upgrade, finds its own when it is back.
fn missing(peers: &[PeerProgress], life: impl Fn(&PeerProgress) -> Life) -> Missing {
    let voters = peers.iter().filter(|peer| !peer.is_learner);
    voters.fold(Missing::None, |found, peer| match (found, life(peer)) {
        (Missing::Dead(_), _) | (_, Life::Alive) => found,
        (_, Life::Dead) => Missing::Dead(peer.id),
        (_, Life::Unsure) => Missing::Unsure,
    })
}

/// A member as it should stand in the roster, if that has something old.
fn renewal(node: &Node, server: &ServerRow) -> Option<ServerRow> {
    let (id, link) = (RaftId(server.raft_id), node.shared().link.get()?);
    if id != node.raft_id() {
        // Who is silent may run another release meanwhile, and have said so to others.
        link.silence(id).filter(|silence| *silence < ALIVE_WITHIN)?;
        return link.as_it_said(server);
    }
    let said = ServerRow {
        level: link.level(),
        ..node.identity().server(id)
    };
    renewed(server, &said)
}

/// Whether a member has come back under the name of another, whose health would then go by its own.
fn takes_a_name(roster: &Roster, new: &ServerRow) -> bool {
    let is_renamed = roster
        .get(RaftId(new.raft_id))
        .is_some_and(|old| !old.name.eq_ignore_ascii_case(&new.name));
    is_renamed
        && roster
            .servers()
            .any(|other| other.name.eq_ignore_ascii_case(&new.name))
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
pub(super) fn renewed(listed: &ServerRow, said: &ServerRow) -> Option<ServerRow> {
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

/// What must be written of the servers' health.
fn health_changes(
    node: &Node,
    survey: &Survey,
    roster: &Roster,
    leads_since: Instant,
    now: Instant,
) -> Vec<Register> {
    let state = node.view();
    let change = |peer: &PeerProgress| {
        let dead = is_dead(node, peer, survey, leads_since, now);
        let alive = is_alive(node, peer, survey);
        health_change(&state, &roster.get(peer.id)?.name, dead, alive)
    };
    survey.peers.iter().filter_map(change).collect()
}

/// What must be written of the servers of the catalog that are no members. Nobody else would say that they are dead, and their
/// sessions would hold locks for ever. One with a session that is still renewed has clients that moved here, and is left alone.
fn former_changes(node: &Node, since: &mut BTreeMap<String, Instant>, now: Instant) -> Vec<Register> {
    let state = node.view();
    let mut former = node.former_servers();
    former.retain(|name| !state.sessions_of_node(name).any(|session| session.ttl_ms > 0));
    since.retain(|name, _| former.contains(name));
    let change = |name: &String| {
        let silence = now.duration_since(*since.entry(name.clone()).or_insert(now));
        health_change(&state, name, silence > FORMER_DEAD_AFTER, false)
    };
    former.iter().filter_map(change).collect()
}

/// What must be written of the health of a node whose agent is dead, or alive, or neither for sure.
pub(super) fn health_change(state: &State, node: &str, dead: bool, alive: bool) -> Option<Register> {
    let check = state.check(node, HEALTH_CHECK)?;
    let (status, output) = match check.status.as_str() {
        "passing" if dead => ("critical", "Agent not live or unreachable"),
        "critical" if alive => ("passing", "Agent alive and reachable"),
        _ => return None,
    };
    tracing::warn!(node, status, "the health of a node changed");
    let check = CheckRow {
        status: status.to_owned(),
        output: output.to_owned(),
        ..(**check).clone()
    };
    Some(Register {
        node: Some((**state.node(node)?).clone()),
        checks: vec![check],
        ..Register::default()
    })
}

/// Answers a server that wants to join.
pub(super) async fn join(node: &Node, forming: &Forming, body: Bytes) -> Bytes {
    let reply = match Join::decode(body).ok().and_then(|join| join.server) {
        Some(server) => take_in(node, forming, server).await,
        None => refused("the request cannot be read".to_owned()),
    };
    reply.encode_to_vec().into()
}

fn refused(text: String) -> JoinReply {
    JoinReply {
        outcome: Joining::Refused.into(),
        text,
        ..JoinReply::default()
    }
}

async fn take_in(node: &Node, forming: &Forming, server: ServerRow) -> JoinReply {
    let Some(formed) = forming.formed() else {
        return refused("this server belongs to no cluster itself".to_owned());
    };
    if server.raft_id == 0 || server.name.is_empty() {
        return refused("it says nothing of itself".to_owned());
    }
    let (roster, id) = (node.roster(), RaftId(server.raft_id));
    if roster.was_taken_out(id) {
        return refused(TAKEN_OUT.to_owned());
    }
    match take_in_here(node, server).await {
        Ok(()) => JoinReply {
            is_new: !roster.members().names(id),
            outcome: Joining::Joined.into(),
            cluster_id: formed.cluster_id().to_owned(),
            servers: node.roster().servers().cloned().collect(),
            ..JoinReply::default()
        },
        Err(NotTakenIn::Refused(text)) => refused(text),
        Err(NotTakenIn::Later(ProposeError::NoLeader)) => JoinReply {
            outcome: Joining::NotLeader.into(),
            leader: node
                .leader()
                .and_then(|leader| node.roster().get(leader).cloned()),
            ..JoinReply::default()
        },
        Err(NotTakenIn::Later(error)) => JoinReply {
            outcome: Joining::Later.into(),
            text: error.to_string(),
            ..JoinReply::default()
        },
    }
}

/// Why a server was not made a member.
#[derive(Debug)]
pub(crate) enum NotTakenIn {
    /// Not now: the change was not made, or this server does not lead.
    Later(ProposeError),
    /// Somebody else is in its place.
    Refused(String),
}

/// Makes a server a learner, if this one leads. Of one that is a member already, takes over where it says it is.
pub(crate) async fn take_in_here(node: &Node, server: ServerRow) -> Result<(), NotTakenIn> {
    if !node.shared().progress.is_serving() {
        return Err(NotTakenIn::Later(ProposeError::NoLeader));
    }
    let roster = node.roster();
    check_level(&roster, &server.name, server.level).map_err(NotTakenIn::Refused)?;
    let id = RaftId(server.raft_id);
    let mut context = MembersContext::default();
    let (changes, server) = if roster.members().names(id) {
        let new = roster.get(id).and_then(|listed| renewed(listed, &server));
        let Some(new) = new.filter(|new| !takes_a_name(&roster, new)) else {
            return Ok(());
        };
        (vec![staying(&roster, id)], new)
    } else {
        let term = node.shared().progress.term();
        let gone = predecessor(node, &roster, &server).await;
        let gone = gone.map_err(NotTakenIn::Refused)?;
        if let Some(old) = gone.and_then(|gone| roster.get(gone)) {
            // Should it still run, it is not to take its place back when the new one restarts.
            context.taken_out.push(old.raft_id);
            // Its node would keep the name from the new one, and its sessions would live by the new one's health.
            if old.node_id != server.node_id {
                // In this term alone: who leads no more takes the living for dead.
                let ended = node.propose_in(term, deregistration(&old.name)).await;
                ended.map_err(NotTakenIn::Later)?;
            }
        }
        let changes = gone
            .into_iter()
            .map(MemberChange::Remove)
            .chain([MemberChange::AddLearner(id)]);
        (changes.collect(), server)
    };
    tracing::info!(server = server.name, ?changes, "a server joins, or has moved");
    context.servers.push(server);
    let changed = node.change_members_with(None, changes, &context).await;
    changed.map(drop).map_err(NotTakenIn::Later)
}

fn deregistration(node: &str) -> Command {
    Command::Deregister(Deregister {
        node: node.to_owned(),
        ..Deregister::default()
    })
}

/// The member whose place a new server takes: one of the same name or node id that is silent (rule R18). One that lives
/// makes the join refused.
async fn predecessor(node: &Node, roster: &Roster, server: &ServerRow) -> Result<Option<RaftId>, String> {
    let same = |other: &&ServerRow| other.name == server.name || other.node_id == server.node_id;
    let Some(other) = roster.servers().find(same) else {
        return Ok(None);
    };
    let id = RaftId(other.raft_id);
    // One at another address may only be restarting.
    let is_in_its_place = (&other.address, other.port) == (&server.address, server.port);
    let dead_after = if is_in_its_place { ALIVE_WITHIN } else { DEAD_AFTER };
    let lives = id == node.raft_id()
        || node.survey().await.is_none_or(|survey| {
            let peer = survey.peers.iter().find(|peer| peer.id == id);
            peer.and_then(|peer| quiet(node, peer, &survey))
                .is_some_and(|quiet| quiet < dead_after)
        });
    if lives {
        let what = if other.name == server.name {
            "name"
        } else {
            "node id"
        };
        return Err(format!(
            "a living member has the same {what} ({}); give this server another, or stop that one",
            other.name
        ));
    }
    Ok(Some(id))
}

/// Answers a request to remove a member.
pub(super) async fn leave(node: &Node, body: Bytes) -> Bytes {
    let reply = match Leave::decode(body) {
        Ok(leave) => match node.remove_here(RaftId(leave.raft_id)).await {
            Ok(()) => LeaveReply {
                left: true,
                ..LeaveReply::default()
            },
            Err(error) => LeaveReply {
                not_leader: matches!(error, ProposeError::NoLeader),
                text: error.to_string(),
                ..LeaveReply::default()
            },
        },
        Err(_) => LeaveReply {
            text: "the request cannot be read".to_owned(),
            ..LeaveReply::default()
        },
    };
    reply.encode_to_vec().into()
}

impl Node {
    /// Removes a member, whoever leads, and its node from the catalog. Nothing to do for one that is none.
    ///
    /// # Errors
    /// As for [`Node::change_members`] and [`Node::check_removal`]; [`ProposeError::NoLeader`] when it could not be done in time.
    pub async fn remove_member(&self, id: RaftId) -> Result<(), ProposeError> {
        if id == self.raft_id() && self.was_removed() {
            return Ok(());
        }
        self.check_removal(id).await?;
        self.at_leader(|leader, deadline| async move {
            match leader {
                None => match self.remove_here(id).await {
                    Err(ProposeError::ChangePending) => Err(ProposeError::NoLeader),
                    done => done,
                },
                Some(leader) => {
                    let body = Leave { raft_id: id.0 }.encode_to_vec().into();
                    let answer = self.call_leader(leader, kind::LEAVE, body, deadline).await;
                    match answer.ok().and_then(|answer| LeaveReply::decode(answer).ok()) {
                        Some(reply) if reply.left => Ok(()),
                        Some(reply) if !reply.not_leader => Err(ProposeError::Storage(reply.text)),
                        _ => Err(ProposeError::NoLeader),
                    }
                }
            }
        })
        .await
    }

    /// Whether most of the other voters live. Else the cluster could never decide anything again without this one.
    ///
    /// # Errors
    /// [`ProposeError::Refused`] with what to do first; [`ProposeError::NoLeader`].
    pub async fn check_removal(&self, id: RaftId) -> Result<(), ProposeError> {
        let roster = self.roster();
        let (it, others): (Vec<_>, Vec<_>) = roster.members().voters().partition(|voter| *voter == id);
        if it.is_empty() || others.is_empty() {
            return Ok(());
        }
        let mut dead = Vec::new();
        for other in &others {
            if !self.lives(*other).await? {
                dead.extend(roster.get(*other).map(|server| &*server.name));
            }
        }
        if dead.len() * 2 < others.len() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "without this server the cluster would have no quorum: first start {0} again, or force-leave {0}",
            dead.join(", ")
        )))
    }

    /// The names of the servers in the catalog that are no members: they were replaced, or came with a snapshot.
    pub fn former_servers(&self) -> Vec<String> {
        let (state, roster) = (self.view(), self.roster());
        let is_former = |name: &String| {
            state.node(name).is_some_and(|node| node.client.is_none())
                && state.check(name, HEALTH_CHECK).is_some()
                && !roster
                    .servers()
                    .any(|server| server.name.eq_ignore_ascii_case(name))
        };
        state
            .services_named("consul")
            .map(|service| service.node.clone())
            .filter(is_former)
            .collect()
    }

    /// Takes a node out of the catalog, and with it its sessions.
    ///
    /// # Errors
    /// As for [`Node::propose`].
    pub async fn deregister(&self, node: &str) -> Result<(), ProposeError> {
        self.propose(deregistration(node)).await.map(drop)
    }

    /// Removes a member, if this server leads.
    async fn remove_here(&self, id: RaftId) -> Result<(), ProposeError> {
        let roster = self.roster();
        if !self.shared().progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let Some(server) = roster.get(id) else {
            return Ok(());
        };
        if id == self.raft_id() {
            if self.shared().progress.votes_alone() {
                let text = "the last server of a cluster cannot leave it".to_owned();
                return Err(ProposeError::Storage(text));
            }
            // Whoever leads next removes this one. If nobody takes over it is tried again.
            let _ = self.transfer(RaftId(0)).await;
            return Err(ProposeError::NoLeader);
        }
        let context = MembersContext {
            taken_out: vec![id.0],
            ..MembersContext::default()
        };
        self.change_members_with(None, vec![MemberChange::Remove(id)], &context)
            .await?;
        self.deregister(&server.name).await
    }

    /// How the group of servers looks after itself.
    pub fn autopilot(&self) -> Arc<Autopilot> {
        match self.roster().autopilot() {
            Some(row) => Arc::new(row.into()),
            None => self.shared().autopilot.load_full(),
        }
    }

    /// How the group of servers is to look after itself until that is set for all of them, by
    /// [`Self::set_autopilot`]: this server's configuration.
    pub fn configure_autopilot(&self, autopilot: Autopilot) {
        self.shared().autopilot.store(Arc::new(autopilot));
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::LogIndex;
    use lictor_raft::PeerStage;

    use super::*;

    #[test]
    fn only_a_dead_voter_gives_up_its_place() {
        use Life::{Alive, Dead, Unsure};

        let peer = |id: u64, is_learner: bool| PeerProgress {
            id: RaftId(id),
            is_learner,
            matched: LogIndex(0),
            next: LogIndex(1),
            stage: PeerStage::Probing,
            recent_active: false,
            lag_entries: 0,
            last_contact: None,
            is_old_copy: false,
        };
        let peers = [peer(2, false), peer(3, false), peer(4, true)];
        let missing = |lives: [Life; 3]| {
            let life = |peer: &PeerProgress| lives[usize::try_from(peer.id.0).unwrap() - 2];
            missing(&peers, life)
        };

        assert_eq!(missing([Alive, Alive, Dead]), Missing::None);
        assert_eq!(missing([Unsure, Alive, Alive]), Missing::Unsure);
        assert_eq!(missing([Unsure, Dead, Alive]), Missing::Dead(RaftId(3)));
        assert_eq!(missing([Dead, Unsure, Alive]), Missing::Dead(RaftId(2)));
    }
}
