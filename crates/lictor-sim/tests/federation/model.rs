//! Datacenters in virtual time. Each server runs the real [`WanDiscovery`]. A cluster is modelled as the sequence of its
//! memberships, of which each server has applied a prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_core::{
    ClusterMembership, GreetingResult, WAN_TICK, WanContext, WanDiscovery, WanEffect, WanPeer, WanSettings,
};
use lictor_proto::v1::{FederationChange, MembersContext, ServerRow, WanGreeting};
use lictor_proto::{CLUSTER_VERSION_MAX, LogIndex, RaftId};
use lictor_raft::{Membership, SplitMix};
use prost::Message as _;

/// The time after which the node gives up a greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// The round trips of a new connection, before its first greeting.
const HANDSHAKE_ROUND_TRIPS: u32 = 4;

pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) id: [u8; 16],
    /// The membership after each change. A position in this list serves as the log index.
    pub(crate) log: Vec<ClusterMembership>,
    pub(crate) has_leader: bool,
}

pub(crate) struct Server {
    /// A position in [`World::clusters`].
    pub(crate) cluster: usize,
    pub(crate) address: String,
    /// `None` while the server is down.
    pub(crate) discovery: Option<WanDiscovery>,
    /// Whether the server is down and drops packets, so that connections time out instead of being refused.
    pub(crate) is_silent: bool,
    /// Whether the server has stopped applying its cluster's log.
    pub(crate) is_lagging: bool,
    pub(crate) applied: usize,
    seeds: Vec<String>,
    /// Counts the starts, so that the events of an earlier process are dropped.
    incarnation: u32,
    connections: BTreeSet<String>,
}

enum Event {
    Tick,
    /// A greeting arrives at an address, or its connection attempt does.
    Greeting(String, Box<WanGreeting>, Duration),
    Result(String, GreetingResult),
    Commit(Vec<FederationChange>),
}

/// The traffic of all servers.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) greetings: usize,
    pub(crate) bytes: usize,
    pub(crate) handshakes: usize,
    pub(crate) log_entries: usize,
}

pub(crate) struct World {
    pub(crate) now: Duration,
    pub(crate) random: SplitMix,
    pub(crate) clusters: Vec<Cluster>,
    /// The Raft ID of a server is its position plus one.
    pub(crate) servers: Vec<Server>,
    /// The pairs of datacenters between which no packet passes, each in both orders.
    pub(crate) cuts: BTreeSet<(String, String)>,
    /// The pairs of clusters that have completed a handshake, each in both orders.
    pub(crate) handshakes: BTreeSet<([u8; 16], [u8; 16])>,
    pub(crate) traffic: Traffic,
    /// By time and sequence number: the server, its incarnation and the event.
    events: BTreeMap<(Duration, u64), (usize, u32, Event)>,
    sequence: u64,
}

impl Cluster {
    pub(crate) fn membership(&self) -> &ClusterMembership {
        &self.log[self.log.len() - 1]
    }

    /// Appends a membership change that results in these members.
    pub(crate) fn change(&mut self, members: impl IntoIterator<Item = u64>, context: &MembersContext) {
        let members = Membership::from_voters(members.into_iter().map(RaftId));
        let index = LogIndex(self.log.len() as u64);
        self.log.push(
            self.membership()
                .apply_change(members, index, &context.encode_to_vec())
                .0,
        );
    }

    pub(crate) fn members(&self) -> Vec<u64> {
        self.membership().servers().map(|server| server.raft_id).collect()
    }

    /// Applies the changes as the leader does. Returns whether they needed a log entry.
    pub(crate) fn federate(&mut self, federation: Vec<FederationChange>) -> bool {
        let has_effect = federation
            .iter()
            .any(|change| self.membership().federation().is_changed_by(change));
        if has_effect {
            self.change(
                self.members(),
                &MembersContext {
                    federation,
                    ..MembersContext::default()
                },
            );
        }
        has_effect
    }
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            random: SplitMix(seed),
            clusters: Vec::new(),
            servers: Vec::new(),
            cuts: BTreeSet::new(),
            handshakes: BTreeSet::new(),
            traffic: Traffic::default(),
            events: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub(crate) fn pick(&mut self, bound: usize) -> usize {
        usize::try_from(self.random.below(bound as u64)).unwrap_or(0)
    }

    /// Creates and starts a cluster with servers at these addresses, and returns its position.
    pub(crate) fn add_cluster(&mut self, name: &str, addresses: Vec<String>, seeds: &[String]) -> usize {
        let (at, mut id) = (self.clusters.len(), [0; 16]);
        id[..8].copy_from_slice(&self.random.next_u64().to_le_bytes());
        let rows: Vec<_> = (addresses.into_iter().enumerate())
            .map(|(number, address)| self.add_server(at, &format!("server-{number}"), address, seeds))
            .collect();
        self.clusters.push(Cluster {
            name: name.to_owned(),
            id,
            log: vec![ClusterMembership::initial(rows)],
            has_leader: true,
        });
        (self.servers.len() - self.clusters[at].members().len()..self.servers.len())
            .for_each(|server| self.start(server));
        at
    }

    /// Creates a server without starting it, and returns its record for the membership.
    pub(crate) fn add_server(
        &mut self,
        cluster: usize,
        name: &str,
        address: String,
        seeds: &[String],
    ) -> ServerRow {
        self.servers.push(Server {
            cluster,
            address,
            discovery: None,
            is_silent: false,
            is_lagging: false,
            applied: 0,
            seeds: seeds.to_vec(),
            incarnation: 0,
            connections: BTreeSet::new(),
        });
        ServerRow {
            raft_id: self.servers.len() as u64,
            name: name.to_owned(),
            node_id: format!("{:036}", self.servers.len()),
            max_cluster_version: CLUSTER_VERSION_MAX,
            ..ServerRow::default()
        }
    }

    /// Starts or restarts a server. It keeps only its applied membership.
    pub(crate) fn start(&mut self, at: usize) {
        self.stop(at, false);
        let server = &mut self.servers[at];
        let mut discovery = WanDiscovery::new(WanSettings {
            datacenter: self.clusters[server.cluster].name.clone(),
            raft_id: RaftId(at as u64 + 1),
            address: server.address.clone(),
            ..WanSettings::default()
        });
        discovery.set_seeds(server.seeds.clone());
        server.discovery = Some(discovery);
        let delay = Duration::from_millis(self.random.below(250));
        self.schedule(at, delay, Event::Tick);
    }

    pub(crate) fn stop(&mut self, at: usize, is_silent: bool) {
        let server = &mut self.servers[at];
        (server.discovery, server.is_silent, server.incarnation) = (None, is_silent, server.incarnation + 1);
        server.connections.clear();
    }

    pub(crate) fn connections(&self, at: usize) -> usize {
        self.servers[at].connections.len()
    }

    pub(crate) fn membership_of(&self, at: usize) -> &ClusterMembership {
        &self.clusters[self.servers[at].cluster].log[self.servers[at].applied]
    }

    /// Processes all events within `duration`, and calls `check` with each server that has taken a step.
    pub(crate) fn run(&mut self, duration: Duration, mut check: impl FnMut(&Self, usize)) {
        let end = self.now + duration;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((now, _), (at, incarnation, event)) = entry.remove_entry();
            self.now = now;
            if self.servers[at].incarnation == incarnation {
                self.process(at, event);
                check(self, at);
            }
        }
        self.now = end;
    }

    fn schedule(&mut self, at: usize, delay: Duration, event: Event) {
        self.sequence += 1;
        (self.events).insert(
            (self.now + delay, self.sequence),
            (at, self.servers[at].incarnation, event),
        );
    }

    fn process(&mut self, at: usize, event: Event) {
        match event {
            Event::Tick => {
                self.schedule(at, WAN_TICK, Event::Tick);
                self.step(at, |_, _| ());
            }
            Event::Greeting(address, greeting, sent_at) => {
                let result = self.deliver(at, &address, *greeting, sent_at);
                let delay = match result {
                    GreetingResult::Timeout => {
                        GREETING_TIMEOUT.saturating_sub(self.now.saturating_sub(sent_at))
                    }
                    _ => self.latency(),
                };
                self.schedule(at, delay, Event::Result(address, result));
            }
            Event::Result(address, result) => {
                if !matches!(result, GreetingResult::Reply(..)) {
                    self.servers[at].connections.remove(&address);
                }
                self.step(at, |discovery, context| {
                    discovery.finish_greeting(&address, result, context);
                });
            }
            Event::Commit(changes) => {
                let cluster = &mut self.clusters[self.servers[at].cluster];
                let is_applied = cluster.has_leader;
                self.traffic.log_entries += usize::from(is_applied && cluster.federate(changes));
                self.step(at, |discovery, context| {
                    discovery.finish_proposal(is_applied, context.now);
                });
            }
        }
    }

    /// Returns a one-way delay. Replies can overtake each other.
    fn latency(&mut self) -> Duration {
        Duration::from_millis(30 + self.random.below(20))
    }

    fn peer(&self, at: usize) -> WanPeer {
        let cluster = &self.clusters[self.servers[at].cluster];
        WanPeer {
            datacenter: cluster.name.clone(),
            cluster_id: cluster.id,
            raft_id: RaftId(at as u64 + 1),
        }
    }

    /// Runs the handshake as the node does, and lets the server at `address` reply.
    fn deliver(
        &mut self,
        from: usize,
        address: &str,
        greeting: WanGreeting,
        sent_at: Duration,
    ) -> GreetingResult {
        // If several servers have had this address, the newest one receives the greeting.
        let Some(to) = self.servers.iter().rposition(|server| server.address == address) else {
            return GreetingResult::Timeout;
        };
        let (sender, receiver) = (self.peer(from), self.peer(to));
        if self.servers[to].is_silent
            || self
                .cuts
                .contains(&(sender.datacenter.clone(), receiver.datacenter.clone()))
        {
            return GreetingResult::Timeout;
        }
        if self.servers[to].discovery.is_none() {
            return GreetingResult::Refused("connection refused".to_owned());
        }
        if sender.cluster_id == receiver.cluster_id {
            return GreetingResult::OwnCluster;
        }
        if sender.datacenter == receiver.datacenter {
            return GreetingResult::Refused("two clusters have one name".to_owned());
        }
        for (own, other) in [(to, &sender), (from, &receiver)] {
            if let Err(refusal) = self
                .membership_of(own)
                .federation()
                .admits(&other.datacenter, &other.cluster_id)
            {
                return GreetingResult::Refused(refusal.to_string());
            }
        }
        (self.handshakes).extend([
            (sender.cluster_id, receiver.cluster_id),
            (receiver.cluster_id, sender.cluster_id),
        ]);
        self.traffic.bytes += greeting.encoded_len();
        let reply = self.step(to, |discovery, context| {
            discovery.handle_greeting(&sender, greeting, context)
        });
        let reply = reply.unwrap_or_default();
        self.traffic.bytes += reply.encoded_len();
        let round_trip = (self.now.saturating_sub(sent_at)).min(Duration::from_millis(50)) * 2;
        GreetingResult::Reply(receiver, Box::new(reply), round_trip)
    }

    fn step<T>(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut WanDiscovery, &WanContext<'_>) -> T,
    ) -> Option<T> {
        let cluster = &self.clusters[self.servers[at].cluster];
        let is_member = cluster.members().contains(&(at as u64 + 1));
        // A server that has been removed receives no more entries.
        let follows = is_member && !self.servers[at].is_lagging;
        if follows {
            self.servers[at].applied = cluster.log.len() - 1;
        }
        let membership = &cluster.log[self.servers[at].applied];
        let is_down =
            |id: &u64| usize::try_from(*id).is_ok_and(|id| self.servers[id - 1].discovery.is_none());
        let unreachable: Vec<_> = membership
            .servers()
            .map(|server| server.raft_id)
            .filter(is_down)
            .collect();
        let server = &mut self.servers[at];
        let context = WanContext {
            now: self.now,
            membership,
            applied: LogIndex(server.applied as u64),
            has_leader: cluster.has_leader && follows,
            leader_silence_ms: (cluster.has_leader && follows).then_some(0),
            writes_since: Some(LogIndex(server.applied as u64)),
            unreachable: &unreachable,
        };
        let discovery = server.discovery.as_mut()?;
        let result = change(discovery, &context);
        for effect in discovery.step(&context) {
            self.execute(at, effect);
        }
        Some(result)
    }

    fn execute(&mut self, at: usize, effect: WanEffect) {
        match effect {
            WanEffect::Close(address) => drop(self.servers[at].connections.remove(&address)),
            WanEffect::Propose(changes) => {
                let delay = Duration::from_millis(1 + self.random.below(30));
                self.schedule(at, delay, Event::Commit(changes));
            }
            WanEffect::Greet(address, greeting) => {
                let is_new = self.servers[at].connections.insert(address.clone());
                self.traffic.handshakes += usize::from(is_new);
                self.traffic.greetings += 1;
                let delay = self.latency() * (1 + 2 * HANDSHAKE_ROUND_TRIPS * u32::from(is_new));
                self.schedule(at, delay, Event::Greeting(address, Box::new(greeting), self.now));
            }
        }
    }
}
