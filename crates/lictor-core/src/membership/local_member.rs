//! This server's half of the membership state machine.
//!
//! The machine has one message, [`Hello`], which describes its sender and is answered in kind. It greets other servers in
//! rounds, and only while something is missing: a cluster, a leader, or the connection to a member. A server that needs a
//! cluster or a leader sends a join request to the server that says that it leads.
//!
//! The caller owns the machine under a lock. After each call, it must carry out [`LocalMember::take_effects`] in order,
//! and before it sends a response.

mod bootstrap;
mod clones;
mod peer_processes;

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::RaftId;
use lictor_proto::v1::{BootstrapRecord, Hello, Join, JoinReply, ServerRow};

use super::millis;
use crate::{ClusterMembership, ProposeError, address};
pub use clones::CLONE_REMEDY;
use clones::KnownClone;
pub use peer_processes::{ClonedProcess, Link, PeerProcesses};

/// Interval between calls to [`LocalMember::tick`], and between the rounds of a server without a cluster.
pub const MEMBER_TICK: Duration = Duration::from_millis(200);
/// Interval between the rounds of a member without a leader.
const SEARCH_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between the rounds of any other member, and between a member's join requests.
const MEMBER_INTERVAL: Duration = Duration::from_secs(1);
/// How long the founder of a cluster keeps inviting its join addresses after the first has responded. It covers servers
/// that start together. A server that appears there later may belong to another cluster.
const INVITE_GRACE: Duration = Duration::from_secs(10);
/// How long a server is remembered after its last greeting or response.
const SEEN_FOR: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about the same problem.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of addresses to greet, and of servers to remember. Further ones are ignored.
const CONTACTS_MAX: usize = 256;

/// The settings with which a server looks for its cluster.
#[derive(Debug, Clone, Default)]
pub struct JoinSettings {
    /// The number of initial members (`bootstrap_expect`). With 0, this server leaves it to another to start the cluster.
    pub expect: u32,
    /// Whether join addresses are configured. They may still resolve to nothing.
    pub has_join_addresses: bool,
    /// Interval after a round in which no server responded. Default: [`MEMBER_TICK`].
    pub retry_interval: Option<Duration>,
    /// Number of consecutive rounds without any response after which joining fails. `None` means unlimited.
    pub attempts_max: Option<u32>,
}

/// The environment of one call to a [`LocalMember`].
#[derive(Clone, Copy)]
pub struct MemberContext<'a> {
    /// Time since this process started.
    pub now: Duration,
    /// The applied membership. It is empty until the server has started Raft.
    pub membership: &'a ClusterMembership,
    /// The current leader, if this server knows one.
    pub leader: Option<RaftId>,
    /// Returns the state of the connection to a server.
    pub link: &'a dyn Fn(RaftId) -> Link,
    /// Returns a random UUID in text form.
    pub new_cluster_id: &'a dyn Fn() -> String,
}

/// An output of a [`LocalMember`].
#[derive(Debug, Clone, PartialEq)]
pub enum MemberEffect {
    /// Durably replace the bootstrap record. If that fails, the server must send nothing more.
    Save(Option<BootstrapRecord>),
    /// Send the greeting to this address, and pass the result to [`LocalMember::handle_hello_result`].
    Greet(String, Box<Hello>),
    /// Send the request to this leader, and pass the result to [`LocalMember::handle_join_result`].
    Join(ServerRow, Box<Join>),
    /// Keep connections open to this server of the same cluster, at the address in its record.
    Connect(ServerRow),
    /// This process is a clone of a running server. Close all connections, and serve nothing.
    Halt,
    /// No server responded in this many rounds, which is the configured limit. Exit.
    GiveUp(u32),
}

/// A reason why a server stays without a leader until an operator acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinObstacle {
    /// New servers share a name or a node ID, or have different values of `bootstrap_expect`.
    Conflict,
    /// The leader refuses this server's join requests.
    Refused,
}

/// The state of this server's own membership.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct LocalMember {
    me: ServerRow,
    incarnation: u64,
    settings: JoinSettings,
    /// Absent while the server is new, incomplete while it takes part in a bootstrap, and complete once it has a cluster.
    record: Option<BootstrapRecord>,
    /// Whether this server is leaving the cluster, and so must not rejoin it.
    is_leaving: bool,
    has_had_leader: bool,
    /// The address of the original, if this process is a clone.
    original: Option<String>,
    known_clone: Option<KnownClone>,
    /// The address of a possible clone whose resolution was deferred after a stall, and the deadline for retries.
    undecided: Option<(String, Duration)>,
    /// The latest obstacle, and when this server last met it.
    obstacle: Option<(JoinObstacle, Duration)>,
    /// The processes of the other members, and their silences.
    pub peers: PeerProcesses,
    /// The latest resolved join addresses, or `None` before the first lookup has ended.
    join_addresses: Option<Vec<String>>,
    has_join_response: bool,
    invite_until: Option<Duration>,
    contacts: BTreeMap<String, Contact>,
    /// The servers that have recently sent or answered a greeting, by Raft ID, with the time.
    seen: BTreeMap<u64, (ServerRow, Duration)>,
    next_round: Duration,
    is_round_open: bool,
    silent_rounds: u32,
    /// The earliest time for the next join request, or `None` while one is in flight.
    next_join: Option<Duration>,
    logged_at: BTreeMap<String, Duration>,
    effects: Vec<MemberEffect>,
}

/// An address to greet.
#[derive(Debug, Default)]
struct Contact {
    is_due: bool,
    is_in_flight: bool,
    outcome: Outcome,
}

/// The result of the last greeting.
#[derive(Debug, Default, PartialEq)]
enum Outcome {
    /// No greeting has ended since this server's record or its knowledge of other servers changed.
    #[default]
    Pending,
    Failed,
    /// The address belongs to this process.
    Own,
    Response(Box<Hello>),
}

impl LocalMember {
    /// Creates the machine of the server `me`, with its saved `record`. `incarnation` must differ from that of any other
    /// process with the same Raft ID.
    pub fn new(
        me: ServerRow,
        incarnation: u64,
        settings: JoinSettings,
        record: Option<BootstrapRecord>,
    ) -> Self {
        Self {
            me,
            incarnation,
            join_addresses: (!settings.has_join_addresses).then(Vec::new),
            settings,
            record,
            next_join: Some(Duration::ZERO),
            ..Self::default()
        }
    }

    /// Returns the record of this server's cluster, or `None` if it has not bootstrapped or joined one.
    pub fn cluster(&self) -> Option<&BootstrapRecord> {
        self.record.as_ref().filter(|record| record.is_complete)
    }

    /// Returns the address of the running server of which this process is a clone.
    pub fn original(&self) -> Option<&str> {
        self.original.as_deref()
    }

    /// Returns the address of a running clone of this server.
    pub fn clone_address(&self, now: Duration) -> Option<&str> {
        self.running_clone(now).map(|clone| &*clone.address)
    }

    /// Returns the obstacle that has recently kept this server from bootstrapping or joining a cluster.
    pub fn obstacle(&self, now: Duration) -> Option<JoinObstacle> {
        let (obstacle, at) = self.obstacle?;
        (now < at + SEEN_FOR).then_some(obstacle)
    }

    /// Returns the servers that have recently sent or answered a greeting.
    pub fn seen_servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.seen.values().map(|(server, _)| server)
    }

    /// Returns the effects of the calls so far.
    pub fn take_effects(&mut self) -> Vec<MemberEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Keeps this server from rejoining until its next start.
    pub fn start_leaving(&mut self) {
        self.is_leaving = true;
    }

    /// Decides on a lasting connection to or from the process `process_id`, which presents itself as `server`. Only
    /// servers open a connection that `carries_raft`.
    ///
    /// # Errors
    ///
    /// Returns an error while another process with this Raft ID is running.
    pub fn admit(
        &mut self,
        process_id: u64,
        server: ServerRow,
        carries_raft: bool,
        context: MemberContext<'_>,
    ) -> Result<(), ClonedProcess> {
        if self.peers.admit(process_id, &server, carries_raft, context)? {
            self.effects.push(MemberEffect::Connect(server));
        }
        Ok(())
    }

    /// Returns whether the caller should resolve the join addresses again. A lookup may query a cloud provider.
    pub fn needs_join_addresses(&self, context: MemberContext<'_>) -> bool {
        self.settings.has_join_addresses && (Self::is_searching(context) || self.is_inviting(context))
    }

    /// Replaces the resolved join addresses.
    pub fn set_join_addresses(&mut self, addresses: Vec<String>, context: MemberContext<'_>) {
        let before = self.join_addresses.replace(addresses.clone()).unwrap_or_default();
        self.contacts.retain(|address, contact| {
            contact.is_in_flight || addresses.contains(address) || !before.contains(address)
        });
        self.add_contacts(addresses.into_iter().filter(|address| !before.contains(address)));
        self.advance(context);
    }

    /// Greets `addresses` at the next opportunity. A server without a cluster may then join the one that it finds there.
    pub fn add_contacts(&mut self, addresses: impl IntoIterator<Item = String>) {
        // Behind NAT, a new server cannot reach its own address, and would report that as a problem.
        let own = self.cluster().is_none().then(|| address(&self.me));
        for address in addresses
            .into_iter()
            .filter(|address| Some(address) != own.as_ref())
        {
            if self.contacts.len() >= CONTACTS_MAX {
                self.contacts
                    .retain(|_, contact| contact.is_in_flight || contact.outcome != Outcome::Failed);
            }
            if self.contacts.len() < CONTACTS_MAX && !self.contacts.contains_key(&address) {
                self.contacts.entry(address).or_default().is_due = true;
                self.forget_responses();
            }
        }
    }

    /// Observes the other members, and starts a round if one is due. Call it every [`MEMBER_TICK`].
    pub fn tick(&mut self, context: MemberContext<'_>) {
        self.peers.observe(context);
        self.has_had_leader |= context.leader.is_some();
        self.seen.retain(|_, (_, at)| context.now < *at + SEEN_FOR);
        // A silent address must not hold up the others, but a server that reaches nobody counts its attempts.
        let may_overlap = self.cluster().is_some() || self.responses().next().is_some();
        if context.now >= self.next_round && (may_overlap || !self.is_round_open) {
            self.start_round(context);
        }
        self.advance(context);
    }

    /// Returns this server's greeting, or its response to one.
    pub fn hello(&self, is_invitation: bool, context: MemberContext<'_>) -> Hello {
        let servers = match self.cluster() {
            Some(_) => context
                .membership
                .servers()
                .map(|member| self.peers.current_record(member))
                .collect(),
            None => self.seen_servers().cloned().collect(),
        };
        Hello {
            server: Some(self.me.clone()),
            expect: self.settings.expect,
            record: self.record.clone(),
            servers,
            leader: context.leader.map_or(0, |leader| leader.0),
            is_invitation,
            uptime_ms: millis(context.now),
            is_clone: self.original.is_some(),
            has_had_leader: self.has_had_leader || context.leader.is_some(),
            has_quorum: self.has_quorum(context),
            was_stalled: self.peers.was_stalled(context.now),
            has_had_peers: context.membership.has_had_several_members(),
            clone_incarnation: self.running_clone(context.now).map(|clone| clone.incarnation),
            incarnation: self.incarnation,
            is_founder_invitation: false,
        }
    }

    /// Handles another server's greeting, and returns the response.
    pub fn handle_hello(&mut self, hello: &Hello, context: MemberContext<'_>) -> Hello {
        if self.has_own_raft_id(hello) {
            self.resolve_clone(hello, false, context);
        } else {
            // A server with `bootstrap_expect` belongs to a group that forms its own cluster.
            let is_invited = hello.is_invitation || hello.is_founder_invitation && self.settings.expect == 0;
            self.learn(hello, is_invited, context);
        }
        self.advance(context);
        self.hello(false, context)
    }

    /// Handles the response to a greeting, which is `None` if `address` belongs to this process, or the reason why there
    /// is no response.
    pub fn handle_hello_result(
        &mut self,
        address: &str,
        result: Result<Option<Hello>, String>,
        context: MemberContext<'_>,
    ) {
        let is_join_address = self.join_addresses.iter().flatten().any(|known| known == address);
        self.has_join_response |= result.is_ok() && is_join_address;
        let outcome = match &result {
            Ok(Some(hello)) if self.has_own_raft_id(hello) => Outcome::Failed,
            Ok(Some(hello)) => Outcome::Response(Box::new(hello.clone())),
            Ok(None) => Outcome::Own,
            Err(_) => Outcome::Failed,
        };
        if let Some(contact) = self
            .contacts
            .get_mut(address)
            .filter(|contact| contact.is_in_flight)
        {
            contact.is_in_flight = false;
            // A response to a greeting from before the last change may contradict that change.
            if !contact.is_due || !matches!(outcome, Outcome::Response(_)) {
                (contact.outcome, contact.is_due) = (outcome, false);
            }
        }
        match result {
            Ok(Some(hello)) if self.has_own_raft_id(&hello) => self.resolve_clone(&hello, true, context),
            Ok(Some(hello)) => self.learn(&hello, true, context),
            Ok(None) => {}
            Err(error) => self.log_problem(&format!("{address}: {error}"), context),
        }
        self.advance(context);
    }

    /// Handles the result of a join request to `leader`.
    pub fn handle_join_result(
        &mut self,
        leader: &ServerRow,
        result: Result<JoinReply, ProposeError>,
        context: MemberContext<'_>,
    ) {
        let (peer, peer_id, address) = (leader.name.as_str(), leader.raft_id, address(leader));
        let is_member = self.cluster().is_some();
        let pause = if is_member && !matches!(result, Err(ProposeError::NoLeader)) {
            MEMBER_INTERVAL
        } else {
            MEMBER_TICK
        };
        self.next_join = Some(context.now + pause);
        self.obstacle =
            matches!(result, Err(ProposeError::Refused(_))).then_some((JoinObstacle::Refused, context.now));
        match result {
            Ok(reply) if !is_member => {
                tracing::info!(servers = bootstrap::names(&reply.servers), "joined the cluster");
                self.save(Some(BootstrapRecord {
                    cluster_id: reply.cluster_id,
                    coordinator: 0,
                    servers: reply.servers,
                    is_complete: true,
                }));
            }
            Ok(reply) if reply.is_new => tracing::info!(
                peer,
                peer_id,
                address,
                "this server had left the cluster or was removed as dead; rejoining as a learner until it has caught up"
            ),
            Ok(_) => {}
            Err(ProposeError::Refused(reply)) if is_member => {
                if self.is_log_due(&reply, context) {
                    tracing::warn!(
                        peer,
                        peer_id,
                        address,
                        reply,
                        "failed to rejoin the cluster: the peer refused the request"
                    );
                }
            }
            Err(error) => {
                self.log_problem(
                    &format!("server {peer} at {address} rejected the join request: {error}"),
                    context,
                );
            }
        }
        self.advance(context);
    }

    /// Returns whether this server lacks a leader. One that joined while this server was down is of no use until this
    /// server knows its address.
    fn is_searching(context: MemberContext<'_>) -> bool {
        context
            .leader
            .is_none_or(|leader| context.membership.get(leader).is_none())
    }

    fn is_inviting(&self, context: MemberContext<'_>) -> bool {
        self.invite_until.is_some_and(|until| context.now < until)
    }

    fn start_round(&mut self, context: MemberContext<'_>) {
        let (me, is_searching) = (RaftId(self.me.raft_id), Self::is_searching(context));
        if context.membership.has_only_had(me) && (self.invite_until.is_none() || !self.has_join_response) {
            self.invite_until = Some(context.now + INVITE_GRACE);
        }
        if self.cluster().is_some() {
            self.contacts.retain(|_, contact| {
                contact.is_due || contact.is_in_flight || contact.outcome == Outcome::Own
            });
        }
        for contact in self.contacts.values_mut() {
            // A load balancer may lead to this process once, and to another server the next time.
            contact.is_due |= !contact.is_in_flight && (is_searching || contact.outcome != Outcome::Own);
        }
        let is_missing = |member: &&ServerRow| {
            let id = RaftId(member.raft_id);
            is_searching || id != me && !(context.link)(id).is_connected
        };
        let members = context.membership.servers().filter(is_missing);
        let members =
            members.flat_map(|member| [address(member), address(&self.peers.current_record(member))]);
        let recorded = self
            .record
            .iter()
            .filter(|_| is_searching)
            .flat_map(|record| &record.servers);
        let mut addresses: Vec<_> = members.chain(recorded.map(address)).collect();
        addresses.extend(
            context
                .leader
                .and_then(|leader| self.peers.address(leader))
                .filter(|_| is_searching),
        );
        if is_searching || self.is_inviting(context) {
            addresses.extend(self.join_addresses.iter().flatten().cloned());
        }
        // The clone may not know the decision yet.
        addresses.extend(self.clone_address(context.now).map(str::to_owned));
        self.undecided.take_if(|(_, until)| context.now >= *until);
        addresses.extend(self.undecided.iter().map(|(address, _)| address.clone()));
        // A clone greets only the original, which reports it for as long as it runs.
        self.add_contacts(self.original.clone().map_or(addresses, |original| vec![original]));
        let interval = match self.cluster() {
            None => MEMBER_TICK,
            Some(_) if is_searching => SEARCH_INTERVAL,
            Some(_) => MEMBER_INTERVAL,
        };
        (self.next_round, self.is_round_open) = (context.now + interval, true);
    }

    /// Processes another server's greeting or response. `is_wanted` is whether this server or an operator asked for the
    /// contact. A server never enters a cluster because one of its members happened to greet it.
    fn learn(&mut self, hello: &Hello, is_wanted: bool, context: MemberContext<'_>) {
        let Some(server) = hello
            .server
            .as_ref()
            .filter(|_| self.original.is_none() && !hello.is_clone)
        else {
            return;
        };
        self.adopt_record(hello);
        let theirs = hello.record.as_ref().filter(|record| record.is_complete);
        let is_same_cluster = theirs
            .zip(self.cluster())
            .is_some_and(|(a, b)| a.cluster_id == b.cluster_id);
        if theirs.is_some() && !is_same_cluster && !is_wanted {
            // Do not add the sender to `seen`. This server's responses list those servers, and other new servers greet them.
            return;
        }
        if self.seen.len() < CONTACTS_MAX || self.seen.contains_key(&server.raft_id) {
            self.seen.insert(server.raft_id, (server.clone(), context.now));
        }
        if is_same_cluster {
            if !(context.link)(RaftId(server.raft_id)).is_connected {
                self.effects.push(MemberEffect::Connect(server.clone()));
            }
        } else if self.cluster().is_some() {
            return;
        } else {
            self.next_round = self.next_round.min(context.now + MEMBER_TICK);
            // The server was down at the last attempt. A bootstrap must not go ahead without asking it.
            self.contacts.retain(|known, contact| {
                *known != address(server)
                    || contact.is_in_flight
                    || contact.outcome != Outcome::Failed
                    || is_wanted
            });
            self.add_contacts([address(server)]);
        }
        // Another address for this server's own Raft ID may lead to a clone. A new server greets no member but the leader: a
        // stranger at a dead member's address would take it for a peer, and follow it into this cluster.
        let (me, is_searching) = (self.me.raft_id, Self::is_searching(context));
        let needs_all = is_same_cluster || theirs.is_none();
        let others = hello.servers.iter().filter(|other| {
            other.raft_id == me || is_searching && (needs_all || other.raft_id == hello.leader)
        });
        self.add_contacts(others.map(address));
        let is_preparing = self.record.is_some() && self.cluster().is_none();
        if theirs.is_none() || !is_searching || is_preparing || self.is_leaving {
            return;
        }
        if hello.leader == 0 {
            let name = &server.name;
            let problem = format!(
                "the cluster of server {name} at {} has no leader, which is needed to add this server; if this persists, \
                 run `lictor doctor` at {name}",
                address(server)
            );
            self.log_problem(&problem, context);
        } else if hello.leader == server.raft_id && self.next_join.take_if(|at| *at <= context.now).is_some()
        {
            let join = Join {
                server: Some(self.me.clone()),
                is_operator_request: false,
            };
            self.effects
                .push(MemberEffect::Join(server.clone(), Box::new(join)));
        }
    }

    /// Takes the next step of a bootstrap if all responses are in, and sends the greetings that are due.
    fn advance(&mut self, context: MemberContext<'_>) {
        let has_outcome = |contact: &Contact| contact.outcome != Outcome::Pending;
        if self.cluster().is_none() && self.original.is_none() && self.join_addresses.is_some() {
            if self.contacts.values().all(has_outcome) {
                self.bootstrap(context);
            }
            if self.is_round_open
                && !self
                    .contacts
                    .values()
                    .any(|contact| contact.is_due || contact.is_in_flight)
            {
                self.finish_round(context);
            }
        }
        let due = self
            .contacts
            .iter_mut()
            .filter(|(_, contact)| contact.is_due && !contact.is_in_flight);
        let start = |(address, contact): (&String, &mut Contact)| {
            (contact.is_due, contact.is_in_flight) = (false, true);
            address.clone()
        };
        for address in due.map(start).collect::<Vec<_>>() {
            let hello = Box::new(Hello {
                is_founder_invitation: self.is_inviting(context)
                    && self.join_addresses.iter().flatten().any(|to| *to == address),
                ..self.hello(false, context)
            });
            self.effects.push(MemberEffect::Greet(address, hello));
        }
    }

    fn finish_round(&mut self, context: MemberContext<'_>) {
        self.is_round_open = false;
        if !self.settings.has_join_addresses || self.responses().next().is_some() || self.cluster().is_some()
        {
            self.silent_rounds = 0;
            return;
        }
        self.silent_rounds = self.silent_rounds.saturating_add(1);
        self.next_round = self
            .settings
            .retry_interval
            .map_or(self.next_round, |interval| context.now + interval);
        if self
            .settings
            .attempts_max
            .is_some_and(|max| self.silent_rounds >= max)
        {
            self.effects.push(MemberEffect::GiveUp(self.silent_rounds));
        }
    }

    fn responses(&self) -> impl Iterator<Item = &Hello> {
        self.contacts
            .values()
            .filter_map(|contact| match &contact.outcome {
                Outcome::Response(hello) => Some(&**hello),
                _ => None,
            })
    }

    /// Makes a server without a cluster ask all responding servers again before its next step.
    fn forget_responses(&mut self) {
        if self.cluster().is_some() {
            return;
        }
        for contact in self.contacts.values_mut() {
            if matches!(contact.outcome, Outcome::Response(_)) {
                contact.outcome = Outcome::Pending;
            }
            contact.is_due |= contact.outcome == Outcome::Pending || contact.is_in_flight;
        }
    }

    fn save(&mut self, record: Option<BootstrapRecord>) {
        self.forget_responses();
        self.record.clone_from(&record);
        self.effects.push(MemberEffect::Save(record));
    }

    /// Logs why this server has no cluster yet. For a member, an unreachable address is nothing unusual.
    fn log_problem(&mut self, problem: &str, context: MemberContext<'_>) {
        if self.cluster().is_some() {
            tracing::debug!("failed to contact server while searching for the leader: {problem}");
        } else if self.is_log_due(problem, context) {
            tracing::warn!("no cluster yet; will retry bootstrap or join: {problem}");
        }
    }

    fn is_log_due(&mut self, problem: &str, context: MemberContext<'_>) -> bool {
        self.logged_at
            .retain(|_, at| context.now < *at + LOG_REPEAT_INTERVAL);
        !self.logged_at.contains_key(problem)
            && self.logged_at.insert(problem.to_owned(), context.now).is_none()
    }
}

#[cfg(test)]
mod tests;
