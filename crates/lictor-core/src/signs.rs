//! Signs of life: what consensus, the transport and the catalog say of servers and client agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::v1::{CheckRow, NodeRow, ServerRow};
use lictor_proto::{MonoTime, RaftId};
use lictor_raft::{PeerProgress, Status};
use lictor_state::State;

use crate::keeper::AGENT_ALIVE_WITHIN;
use crate::{Autopilot, Roster};

/// A server is taken for dead after so long a silence. Far above an election timeout: its sessions end with it, and a
/// server that is only half reachable for a moment is to be left alone.
pub const DEAD_AFTER: Duration = Duration::from_secs(5);
/// A server that was heard of within this time is alive.
pub const ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// The check that tells whether a node is alive (Consul: its gossip's).
pub const HEALTH_CHECK: &str = "serfHealth";

/// How long ago the transport heard of each server that it has heard of at all.
pub type Heard = BTreeMap<RaftId, Duration>;

/// What a server knows of the other members, at one moment.
#[derive(Debug, Clone)]
pub struct Survey {
    /// Consensus.
    pub status: Status,
    /// The moment, on the clock of `peers`.
    pub now: MonoTime,
    /// All members but this one, if this one leads; else empty.
    pub peers: Vec<PeerProgress>,
    /// For how long those that are healthy have been so without a break, this one among them.
    pub stable: BTreeMap<RaftId, Duration>,
}

impl Survey {
    /// One of the other members.
    pub fn peer(&self, id: RaftId) -> Option<&PeerProgress> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// For how long raft has heard nothing of a server; `None` if it never has since this one leads.
    pub fn silence(&self, peer: &PeerProgress) -> Option<Duration> {
        Some(Duration::from_millis(self.now.ms_since(peer.last_contact?)))
    }

    /// For how long nothing at all came from a server: the transport hears of one, too, whose raft thread or disk is busy.
    pub fn quiet(&self, peer: &PeerProgress, heard: &Heard) -> Option<Duration> {
        self.silence(peer)
            .into_iter()
            .chain(heard.get(&peer.id).copied())
            .min()
    }

    /// Whether a server is in touch and keeps up.
    pub fn is_healthy(&self, peer: &PeerProgress, autopilot: &Autopilot) -> bool {
        self.silence(peer)
            .is_some_and(|silence| silence <= autopilot.last_contact_threshold)
            && self.status.commit.0.saturating_sub(peer.matched.0) <= autopilot.max_trailing_logs
    }
}

/// What a leader needs, beside a [`Survey`], to look after the members.
#[derive(Debug)]
pub struct Signs {
    /// The members that all this is about. Nothing follows from it once they have changed.
    pub roster: Arc<Roster>,
    /// The settings in force.
    pub autopilot: Arc<Autopilot>,
    /// See [`Heard`].
    pub heard: Heard,
    /// Members as they should stand in the roster after what they have said of themselves, where that is news.
    pub said: Vec<ServerRow>,
    /// See [`Nodes`].
    pub nodes: Nodes,
}

/// The nodes of the catalog whose health the leader judges, each with its [`HEALTH_CHECK`].
#[derive(Debug, Default)]
pub struct Nodes(pub(crate) Vec<(Whose, Arc<NodeRow>, Option<Arc<CheckRow>>)>);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Whose {
    Member(RaftId),
    /// A server's that is no member. Nobody else would say that it is dead, and its sessions would hold locks for ever.
    Former,
    /// A client agent's, which was heard of so long ago, if this leader has heard of it.
    Agent(Option<Duration>),
}

impl Nodes {
    /// Goes through the whole catalog. `silence` says how long ago this leader heard of the client agent of a name.
    pub fn of(state: &State, roster: &Roster, silence: impl Fn(&str) -> Option<Duration>) -> Self {
        let members = roster.servers();
        let members = members
            .filter_map(|server| Some((Whose::Member(RaftId(server.raft_id)), state.node(&server.name)?)));
        // One with a session that is still renewed has clients that moved here, and is left alone.
        let former = former_servers(state, roster)
            .filter(|node| {
                !state
                    .sessions_of_node(&node.node)
                    .any(|session| session.ttl_ms > 0)
            })
            .map(|node| (Whose::Former, node));
        let agents = client_agents(state, roster).map(|node| (Whose::Agent(silence(&node.node)), node));
        let judged = members.chain(former).chain(agents).filter_map(|(whose, node)| {
            let check = state.check(&node.node, HEALTH_CHECK);
            // As most of them are, and there may be thousands.
            let is_well = matches!(whose, Whose::Agent(Some(quiet)) if quiet < AGENT_ALIVE_WITHIN)
                && check.is_some_and(|check| check.status == "passing");
            (!is_well).then(|| (whose, Arc::clone(node), check.cloned()))
        });
        Self(judged.collect())
    }
}

/// The servers in the catalog that are no members: they were replaced, or came with a snapshot.
pub fn former_servers<'a>(state: &'a State, roster: &Roster) -> impl Iterator<Item = &'a Arc<NodeRow>> {
    let nodes = state
        .services_named("consul")
        .filter_map(|service| state.node(&service.node));
    nodes.filter(|node| {
        node.client.is_none()
            && state.check(&node.node, HEALTH_CHECK).is_some()
            && !roster.has_name(&node.node)
    })
}

/// The client agents in the catalog.
pub fn client_agents<'a>(state: &'a State, roster: &Roster) -> impl Iterator<Item = &'a Arc<NodeRow>> {
    state
        .nodes()
        .filter(|node| node.client.is_some() && !roster.has_name(&node.node))
}
