//! Discovers the servers of other datacenters, and monitors them with heartbeats, which are called *greetings*.
//!
//! A greeting and its reply can each carry a *description*: the list of servers in the sender's datacenter. This module turns
//! descriptions into proposed changes of the replicated [`FederationTable`]. A reply can also carry *hints*: addresses of third
//! datacenters.
//!
//! In a healthy federation, a server greets one server of each datacenter once a second, and both messages have a few bytes. It
//! greets that datacenter's other servers only while it looks for a better one. It also greets the addresses from
//! `retry_join_wan` and from hints, until their datacenters respond at the addresses in the table.
//!
//! The caller passes in the time and the results, and carries out the effects of [`WanDiscovery::step`].

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proto::v1::federation_change::Change;
use lictor_proto::v1::{
    DatacenterDescription, DatacenterRow, FederationChange, WanAddress, WanGreeting, WanGreetingReply,
    WanHint, WanServer,
};
use lictor_proto::{LogIndex, RaftId, Sha256};
use prost::Message as _;

use crate::federation::link::{DatacenterLink, LinkStatus};
use crate::federation::table::{
    DATACENTERS_MAX, FederationTable, SERVERS_MAX, is_within_size_limit, present_servers,
};
use crate::membership::cluster_membership::ClusterMembership;

/// The longest time between two calls of [`WanDiscovery::step`], unless [`WanDiscovery::is_idle`].
pub const WAN_TICK: Duration = Duration::from_millis(250);
/// The interval between greetings, which is one second in effect. It is half a [`WAN_TICK`] shorter, so that a tick that comes
/// slightly early does not postpone the greeting to the next tick.
const GREETING_INTERVAL: Duration = Duration::from_millis(875);
/// The interval between greetings once a datacenter has been silent for [`LONG_OUTAGE`].
const OUTAGE_INTERVAL: Duration = Duration::from_secs(3);
const LONG_OUTAGE: Duration = Duration::from_secs(30);
/// The longest backoff between greetings to an address from `retry_join_wan` or from a hint.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A gap this long between two steps means that this process was paused. Replies may then be waiting unread in its sockets, so
/// the gap does not count as silence of the other datacenters.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// How long another datacenter's list of servers may wait for the leader to store it. It is then dropped, because storing an
/// outdated list could bring back a server that an operator has removed meanwhile.
const PENDING_FOR: Duration = Duration::from_secs(5);
/// Maximum number of received server lists that wait for the leader to store them. Further ones are dropped, and their senders
/// send them again.
const PENDING_MAX: usize = 256;
/// Maximum number of datacenter descriptions in one proposal, which must fit in a log entry.
const PROPOSED_MAX: usize = 32;
/// Maximum number of servers that are read from another datacenter's list of its servers.
const DESCRIBED_MAX: usize = 4 * SERVERS_MAX;
/// Maximum number of addresses in the hint about one datacenter.
const HINT_ADDRESSES_MAX: usize = 3;
/// Maximum length of an address in a hint.
const ADDRESS_MAX_BYTES: usize = 260;
/// Maximum number of configured addresses. Further ones are not greeted.
const SEEDS_MAX: usize = 1024;

/// The settings of a server that takes part in a federation.
#[derive(Debug, Clone, Default)]
pub struct WanSettings {
    /// The name of this server's datacenter.
    pub datacenter: String,
    /// This server's Raft ID.
    pub raft_id: RaftId,
    /// The address that other datacenters dial, as `host:port`.
    pub address: String,
    /// The interval between attempts at a configured address (`retry_interval_wan`). `None` backs off from 1 to 5 seconds.
    pub retry_interval: Option<Duration>,
    /// The number of failed attempts after which a configured address is given up (`retry_max_wan`). `None` means never.
    pub attempts_max: Option<u32>,
}

/// The inputs that every call of [`WanDiscovery`] needs.
#[derive(Debug, Clone, Copy)]
pub struct WanContext<'a> {
    /// The time on a monotonic clock.
    pub now: Duration,
    /// This server's membership.
    pub membership: &'a ClusterMembership,
    /// An index that this server had applied before `membership` was read.
    pub applied: LogIndex,
    /// Whether this server can serve requests that need a leader.
    pub has_leader: bool,
    /// The time since this server last had contact with a leader, in milliseconds. `None` if it has had none since its start.
    pub leader_silence_ms: Option<u64>,
    /// A recent committed index, if the cluster deduplicates writes.
    pub writes_since: Option<LogIndex>,
    /// The Raft IDs of the members with which this server has lost contact.
    pub unreachable: &'a [u64],
}

/// A server of another datacenter, as its handshake has identified it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WanPeer {
    /// The name of its datacenter.
    pub datacenter: String,
    /// The ID of its cluster.
    pub cluster_id: [u8; 16],
    /// Its Raft ID in that cluster.
    pub raft_id: RaftId,
}

/// The way in which a greeting has ended.
#[derive(Debug, Clone)]
pub enum GreetingResult {
    /// The server has replied. The duration is the round-trip time, without the connection's handshake.
    Reply(WanPeer, Box<WanGreetingReply>, Duration),
    /// The address belongs to this server's own cluster.
    OwnCluster,
    /// The connection or the handshake has failed, for this reason.
    Refused(String),
    /// Nothing has arrived in time.
    Timeout,
}

/// An action that the caller of [`WanDiscovery::step`] must carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum WanEffect {
    /// Send the greeting over the connection to this address, opening it if necessary. Then call
    /// [`WanDiscovery::finish_greeting`].
    Greet(String, WanGreeting),
    /// Close the connection to this address.
    Close(String),
    /// Ask the leader to apply the changes. Then call [`WanDiscovery::finish_proposal`].
    Propose(Vec<FederationChange>),
}

/// The state with which one server discovers and monitors the other datacenters.
#[derive(Debug, Default)]
pub struct WanDiscovery {
    settings: WanSettings,
    /// The connection state of each datacenter that still has servers, by name.
    links: BTreeMap<String, DatacenterLink>,
    /// The addresses that are being greeted.
    contacts: BTreeMap<String, Contact>,
    /// The configured addresses, each with the datacenter that has last responded there.
    seeds: BTreeMap<String, Option<String>>,
    /// The server lists that other datacenters have sent and that the leader has not stored yet, by datacenter and sender, with
    /// their time of arrival.
    pending: BTreeMap<(String, u64), (Duration, DatacenterDescription)>,
    /// The earliest time for the next proposal, or `None` while one is in flight.
    next_proposal: Option<Duration>,
    last_step: Option<Duration>,
    is_leaving: bool,
}

/// The state of the greetings to one address.
#[derive(Debug, Default)]
struct Contact {
    sent_at: Option<Duration>,
    is_in_flight: bool,
    /// The number of failures since the last reply.
    failures: u32,
    /// The error of the latest attempt, unless that was a timeout.
    refusal: Option<String>,
    known_digest: u64,
    /// Whether the server at this address has stored this datacenter's list of servers, so that greetings can omit it.
    is_introduced: bool,
}

impl WanDiscovery {
    /// Creates the state of a server that has just started.
    pub fn new(settings: WanSettings) -> Self {
        Self {
            settings,
            next_proposal: Some(Duration::ZERO),
            ..Self::default()
        }
    }

    /// Returns the connection state of each datacenter that still has servers, ordered by name.
    pub fn links(&self) -> impl Iterator<Item = (&str, &DatacenterLink)> {
        self.links.iter().map(|(name, link)| (name.as_str(), link))
    }

    /// Returns whether [`Self::step`] has nothing to do until the membership changes or another method is called.
    pub fn is_idle(&self) -> bool {
        self.contacts.is_empty() && self.pending.is_empty()
    }

    /// Replaces the configured addresses, which have the form `host:port`.
    pub fn set_seeds(&mut self, addresses: impl IntoIterator<Item = String>) {
        let mut old = std::mem::take(&mut self.seeds);
        for address in addresses.into_iter().take(SEEDS_MAX) {
            let datacenter = old.remove(&address).flatten();
            self.seeds.entry(address).or_insert(datacenter);
        }
    }

    /// Returns whether all configured addresses lead to datacenters that respond. The names in `retry_join_wan` then need not
    /// be resolved again.
    pub fn has_joined_all(&self) -> bool {
        !self.links.is_empty()
            && self
                .seeds
                .values()
                .all(|datacenter| self.is_joined(datacenter.as_deref()))
    }

    /// Returns the configured addresses at which no known datacenter responds, each with the error of its latest attempt.
    pub fn failed_seeds<'a>(
        &'a self,
        table: &'a FederationTable,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.seeds.iter().filter_map(|(address, datacenter)| {
            let contact = self
                .contacts
                .get(address)
                .filter(|contact| contact.failures > 0)?;
            let is_known = |name: &String| *name == self.settings.datacenter || self.links.contains_key(name);
            let is_listed = datacenter.as_ref().is_some_and(is_known)
                || table.listed().any(|row| has_address(row, address));
            (!is_listed).then(|| (address.as_str(), contact.refusal.as_deref().unwrap_or("timeout")))
        })
    }

    /// Makes all further greetings and replies announce that this server has left its cluster.
    pub fn leave(&mut self) {
        self.is_leaving = true;
    }

    /// Records that a request to this server of `datacenter` has failed, although it may still reply to greetings.
    pub fn report_failure(&mut self, datacenter: &str, server: RaftId, now: Duration) {
        if let Some(link) = self.links.get_mut(datacenter)
            && link.chosen().is_some_and(|chosen| chosen.raft_id == server)
        {
            link.avoid_chosen(now);
        }
    }

    /// Advances the time, and returns the actions that are due. Call it after every other method that changes this state.
    pub fn step(&mut self, context: &WanContext<'_>) -> Vec<WanEffect> {
        let (now, table) = (context.now, context.membership.federation());
        self.discount_pause(now);
        self.update_links(table, now);
        let wanted = self.wanted_addresses(table, now);
        let mut effects = Vec::new();
        self.contacts.retain(|address, contact| {
            let is_kept = contact.is_in_flight || wanted.contains_key(address);
            effects.extend((!is_kept).then(|| WanEffect::Close(address.clone())));
            is_kept
        });
        for (address, interval) in wanted {
            let contact = self.contacts.entry(address.clone()).or_default();
            if contact.is_in_flight
                || contact
                    .sent_at
                    .is_some_and(|sent_at| now < sent_at.saturating_add(interval))
            {
                continue;
            }
            (contact.sent_at, contact.is_in_flight) = (Some(now), true);
            let (known_digest, is_introduced) = (contact.known_digest, contact.is_introduced);
            let greeting = WanGreeting {
                known_digest,
                description: (!is_introduced).then(|| self.describe(context)),
                awaits_record: false,
            };
            effects.push(WanEffect::Greet(address, greeting));
        }
        effects.extend(self.propose(context));
        effects
    }

    /// Returns the greeting for `join -wan` or for leaving. It lists this datacenter's servers, and the receiver replies only
    /// after it has stored that list.
    pub fn introduction(&self, context: &WanContext<'_>) -> WanGreeting {
        WanGreeting {
            known_digest: 0,
            description: Some(self.describe(context)),
            awaits_record: true,
        }
    }

    /// Replies to a greeting from `peer`.
    pub fn handle_greeting(
        &mut self,
        peer: &WanPeer,
        greeting: WanGreeting,
        context: &WanContext<'_>,
    ) -> WanGreetingReply {
        let table = context.membership.federation();
        let wants_description = match greeting.description {
            Some(description) => self.observe(peer, description, context),
            None => !lists(table, peer),
        };
        let mut description = self.describe(context);
        let index = std::mem::take(&mut description.index);
        let hints = self.hints(table);
        let mut hash = Sha256::default();
        hash.update(description.encode_to_vec());
        for hint in &hints {
            hash.update(hint.encode_length_delimited_to_vec());
        }
        let digest = hash
            .finalize()
            .first_chunk()
            .map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let is_known = digest == greeting.known_digest;
        WanGreetingReply {
            digest,
            description: (!is_known).then_some(DatacenterDescription { index, ..description }),
            hints: if is_known { Vec::new() } else { hints },
            has_leader: context.has_leader && !self.is_leaving,
            leader_silence_ms: context.leader_silence_ms,
            writes_since: context.writes_since.map(|index| index.0),
            wants_description,
        }
    }

    /// Records the list of servers that `peer` has sent for its datacenter. Returns `true` if the list changes the replicated
    /// table, and so still has to be proposed.
    pub fn observe(
        &mut self,
        peer: &WanPeer,
        mut description: DatacenterDescription,
        context: &WanContext<'_>,
    ) -> bool {
        description.name.clone_from(&peer.datacenter);
        (description.cluster_id, description.sender) = (peer.cluster_id.to_vec().into(), peer.raft_id.0);
        description.servers.retain(is_within_size_limit);
        description.servers.truncate(DESCRIBED_MAX);
        description.unreachable.truncate(DESCRIBED_MAX);
        let key = (peer.datacenter.clone(), peer.raft_id.0);
        let is_own = peer.datacenter == self.settings.datacenter;
        if is_own || context.membership.federation().observed(&description).is_none() {
            self.pending.remove(&key);
            return false;
        }
        if self.pending.len() < PENDING_MAX || self.pending.contains_key(&key) {
            self.pending.insert(key, (context.now, description));
        }
        true
    }

    /// Returns whether the list of servers that `peer` has sent is still waiting for the leader to store it.
    pub fn is_pending(&self, peer: &WanPeer) -> bool {
        self.pending
            .contains_key(&(peer.datacenter.clone(), peer.raft_id.0))
    }

    /// Ends the proposal of a [`WanEffect::Propose`]. Changes that are still missing are proposed again.
    pub fn finish_proposal(&mut self, is_applied: bool, now: Duration) {
        self.next_proposal = Some(if is_applied { now } else { now + WAN_TICK });
    }

    /// Records the result of a [`WanEffect::Greet`]: the reply of the remote server at `address`, or the failure to reach it.
    pub fn finish_greeting(&mut self, address: &str, result: GreetingResult, context: &WanContext<'_>) {
        let (datacenter, refusal) = match result {
            GreetingResult::Reply(peer, reply, round_trip) => {
                match context
                    .membership
                    .federation()
                    .admits(&peer.datacenter, &peer.cluster_id)
                {
                    Ok(()) => return self.record_reply(address, &peer, *reply, round_trip, context),
                    Err(refusal) => (None, Some(refusal.to_string())),
                }
            }
            GreetingResult::OwnCluster => (
                Some(self.settings.datacenter.clone()),
                Some("the address belongs to this datacenter".to_owned()),
            ),
            GreetingResult::Refused(reason) => (None, Some(reason)),
            GreetingResult::Timeout => (None, None),
        };
        if let Some(seed) = self.seeds.get_mut(address).filter(|_| datacenter.is_some()) {
            *seed = datacenter;
        }
        self.record_failure(address, refusal, context.membership.federation());
    }

    fn record_failure(&mut self, address: &str, refusal: Option<String>, table: &FederationTable) {
        let Some(contact) = self.contacts.get_mut(address) else {
            return;
        };
        let is_new = contact.failures == 0 || contact.refusal != refusal;
        *contact = Contact {
            sent_at: contact.sent_at,
            failures: contact.failures.saturating_add(1),
            refusal,
            ..Contact::default()
        };
        let mut is_in_table = false;
        for row in table.listed().filter(|row| has_address(row, address)) {
            is_in_table = true;
            let Some(link) = self.links.get_mut(&row.name) else {
                continue;
            };
            if link.chosen().is_some_and(|chosen| chosen.address == address) {
                link.status = LinkStatus::Searching;
            }
            if link.chosen().is_none() && contact.refusal.is_some() {
                link.last_refusal = contact
                    .refusal
                    .as_ref()
                    .map(|reason| format!("{address}: {reason}"));
            }
        }
        let seed = self.seeds.get(address);
        if is_in_table
            || seed.is_some_and(|datacenter| datacenter.as_ref() == Some(&self.settings.datacenter))
        {
            return;
        }
        let error = contact.refusal.as_deref().unwrap_or("timeout");
        if seed.is_some() && self.settings.attempts_max == Some(contact.failures) {
            tracing::error!(
                address,
                error,
                "failed to join another datacenter; retry_max_wan is reached, so run `lictor join -wan`"
            );
        } else if is_new {
            tracing::warn!(address, error, "failed to join another datacenter; will retry");
        }
    }

    fn record_reply(
        &mut self,
        address: &str,
        peer: &WanPeer,
        mut reply: WanGreetingReply,
        round_trip: Duration,
        context: &WanContext<'_>,
    ) {
        let (table, now) = (context.membership.federation(), context.now);
        bound_reply(&mut reply);
        if let Some(seed) = self.seeds.get_mut(address) {
            *seed = Some(peer.datacenter.clone());
        }
        let is_pending =
            (reply.description.clone()).is_some_and(|description| self.observe(peer, description, context));
        // The table has this address for one datacenter, but a server of another datacenter has replied, for example because
        // the IP address was reassigned. Count that as a failure to reach the expected server.
        let is_at_address = |row: &&DatacenterRow| has_address(row, address);
        if table
            .listed()
            .filter(is_at_address)
            .any(|row| row.name != peer.datacenter)
            && !lists(table, peer)
        {
            let reason = format!("the address belongs to datacenter {}", peer.datacenter);
            return self.record_failure(address, Some(reason), table);
        }
        let row = table.get(&peer.datacenter).filter(is_at_address);
        let is_listed = row.is_some_and(|row| row.cluster_id == peer.cluster_id[..]);
        let link = (self.links.get_mut(&peer.datacenter))
            .filter(|link| is_listed && link.cluster_id == peer.cluster_id);
        let mut is_chosen = false;
        if let Some(link) = link {
            if let Some(silence_ms) = reply.leader_silence_ms {
                link.record_leader_silence(Duration::from_millis(silence_ms), now);
            }
            let is_better = link.chosen().is_none_or(|chosen| {
                if chosen.address == address {
                    return chosen.raft_id != peer.raft_id;
                }
                is_late(&self.contacts, link, now) || reply.has_leader && link.prefers_another()
            });
            if is_better {
                link.choose(peer.raft_id, address);
            }
            is_chosen = link.chosen().is_some_and(|chosen| chosen.address == address);
            if is_chosen {
                link.record_reply(&reply, round_trip, now);
            }
        }
        if let Some(contact) = self.contacts.get_mut(address) {
            let is_current =
                !is_pending && (reply.description.is_some() || contact.known_digest == reply.digest);
            *contact = Contact {
                sent_at: contact.sent_at,
                // A server omits its description and hints if the greeting has their digest. Only those of the chosen server
                // are kept, so any other server must send them in full again, in case it is chosen next.
                known_digest: if is_chosen && is_current { reply.digest } else { 0 },
                is_introduced: !reply.wants_description,
                ..Contact::default()
            };
        }
    }

    /// Moves the times of last contact forward after a pause of this process. Otherwise the process would resume, find no
    /// recent reply from any datacenter, and fail all requests to them.
    fn discount_pause(&mut self, now: Duration) {
        let gap = self
            .last_step
            .replace(now)
            .map_or(Duration::ZERO, |last| now.saturating_sub(last));
        if gap < PAUSE_THRESHOLD {
            return;
        }
        for link in self.links.values_mut() {
            link.discount_pause(gap, now);
        }
    }

    fn update_links(&mut self, table: &FederationTable, now: Duration) {
        self.links.retain(|name, _| table.get(name).is_some());
        for row in table.listed() {
            let old = self.links.get(&row.name);
            if old.is_none_or(|link| link.cluster_id != row.cluster_id) {
                let link = DatacenterLink::new(row, old.map_or(0, DatacenterLink::generation), now);
                self.links.insert(row.name.clone(), link);
                // The datacenter is new or has a new cluster, and requests wait until one of its servers replies. Clear the
                // backoff from earlier failures, so that its servers are greeted at once.
                for server in present_servers(row) {
                    if let Some(contact) = self
                        .contacts
                        .get_mut(&server.address)
                        .filter(|contact| !contact.is_in_flight)
                    {
                        *contact = Contact::default();
                    }
                }
            }
            let refuses = |server: &WanServer| {
                (self.contacts.get(&server.address)).is_some_and(|contact| contact.refusal.is_some())
            };
            let do_all_refuse = present_servers(row).all(refuses);
            let Some(link) = self.links.get_mut(&row.name) else {
                continue;
            };
            link.update_status(row, do_all_refuse, now);
            // The datacenter's servers have changed in the table, possibly because a lagging server sent an outdated list.
            // Forget the digest, so that the chosen server sends its current list again and corrects the table.
            if link.servers != row.servers {
                link.servers.clone_from(&row.servers);
                let contact = link
                    .chosen()
                    .and_then(|chosen| self.contacts.get_mut(&chosen.address));
                if let Some(contact) = contact {
                    contact.known_digest = 0;
                }
            }
        }
    }

    /// Returns the addresses to greet, each with the interval between its greetings.
    fn wanted_addresses(&self, table: &FederationTable, now: Duration) -> BTreeMap<String, Duration> {
        let mut wanted = BTreeMap::new();
        if self.is_leaving {
            return wanted;
        }
        let failures = |address: &str| self.contacts.get(address).map_or(0, |contact| contact.failures);
        let backoff =
            |address: &str| (GREETING_INTERVAL * failures(address).clamp(1, 8)).min(RETRY_INTERVAL_MAX);
        // If two datacenters both move to new addresses, neither can reach the other at the stored ones. Greet the addresses
        // that a third datacenter has reported (its hints), so that they find each other again.
        let hints = self.links.values().flat_map(|link| &link.hints);
        let missing = hints.filter(|hint| !self.is_joined(Some(&hint.datacenter)));
        for address in missing.flat_map(|hint| &hint.addresses) {
            if wanted.len() < DATACENTERS_MAX * HINT_ADDRESSES_MAX {
                wanted.insert(address.clone(), backoff(address));
            }
        }
        for (address, _) in self
            .seeds
            .iter()
            .filter(|(_, datacenter)| !self.is_joined(datacenter.as_deref()))
        {
            let interval = match self.settings.attempts_max {
                Some(max) if failures(address) >= max => Duration::MAX,
                _ => self.settings.retry_interval.unwrap_or_else(|| backoff(address)),
            };
            wanted.entry(address.clone()).or_insert(interval);
        }
        for (row, link) in table
            .listed()
            .filter_map(|row| Some((row, self.links.get(&row.name)?)))
        {
            let is_content = !is_late(&self.contacts, link, now) && !link.prefers_another();
            let only = link.chosen().filter(|_| is_content).map(|chosen| &chosen.address);
            let is_long_outage = now.saturating_sub(link.last_contact) >= LONG_OUTAGE;
            let interval = if is_long_outage {
                OUTAGE_INTERVAL
            } else {
                GREETING_INTERVAL
            };
            for server in
                present_servers(row).filter(|server| only.is_none_or(|only| *only == server.address))
            {
                wanted.insert(server.address.clone(), interval);
            }
        }
        wanted
    }

    /// Returns whether `datacenter` is this server's own, or one that is not down. A configured or hinted address of such a
    /// datacenter need not be greeted.
    fn is_joined(&self, datacenter: Option<&str>) -> bool {
        datacenter.is_some_and(|name| {
            name == self.settings.datacenter
                || self
                    .links
                    .get(name)
                    .is_some_and(|link| link.status != LinkStatus::Down)
        })
    }

    fn propose(&mut self, context: &WanContext<'_>) -> Option<WanEffect> {
        let (table, now, me) = (
            context.membership.federation(),
            context.now,
            self.settings.raft_id,
        );
        (self.pending).retain(|_, (arrived, description)| {
            now < *arrived + PENDING_FOR && table.observed(description).is_some()
        });
        self.next_proposal
            .filter(|next| now >= *next && context.has_leader)?;
        let is_federated = !self.links.is_empty() || !self.pending.is_empty();
        let is_announced =
            context.membership.get(me).is_none() || table.wan_address(me) == Some(&self.settings.address);
        let announcement = (is_federated && !is_announced).then(|| {
            Change::Announced(WanAddress {
                raft_id: me.0,
                address: self.settings.address.clone(),
            })
        });
        let observed = (self.pending.values().take(PROPOSED_MAX))
            .map(|(_, description)| Change::Observed(description.clone()));
        let changes = announcement.into_iter().chain(observed);
        let changes: Vec<_> = changes
            .map(|change| FederationChange { change: Some(change) })
            .collect();
        if changes.is_empty() {
            return None;
        }
        self.next_proposal = None;
        Some(WanEffect::Propose(changes))
    }

    fn describe(&self, context: &WanContext<'_>) -> DatacenterDescription {
        let (table, me) = (context.membership.federation(), self.settings.raft_id);
        let servers = context.membership.servers().map(|server| WanServer {
            raft_id: server.raft_id,
            name: server.name.clone(),
            node_id: server.node_id.clone(),
            address: match RaftId(server.raft_id) {
                id if id == me => self.settings.address.clone(),
                id => table.wan_address(id).unwrap_or_default().to_owned(),
            },
            server_port: server.port,
            has_left: false,
        });
        DatacenterDescription {
            index: context.applied.0,
            servers: servers.collect(),
            unreachable: context.unreachable.to_vec(),
            is_leaving: self.is_leaving,
            ..DatacenterDescription::default()
        }
    }

    /// Returns the addresses of third datacenters to include in a reply. Only datacenters that respond are included, so that
    /// the addresses of a retired one do not keep spreading.
    fn hints(&self, table: &FederationTable) -> Vec<WanHint> {
        let hint = |row: &DatacenterRow| {
            let link = self.links.get(&row.name).filter(|link| link.chosen().is_some())?;
            let alive = present_servers(row).filter(|server| link.is_alive(server.raft_id));
            Some(WanHint {
                datacenter: row.name.clone(),
                addresses: alive
                    .take(HINT_ADDRESSES_MAX)
                    .map(|server| server.address.clone())
                    .collect(),
            })
        };
        table.listed().filter_map(hint).collect()
    }
}

fn has_address(row: &DatacenterRow, address: &str) -> bool {
    present_servers(row).any(|server| server.address == address)
}

/// Returns whether the table has `peer` as a server that has not left.
fn lists(table: &FederationTable, peer: &WanPeer) -> bool {
    table.get(&peer.datacenter).is_some_and(|row| {
        row.cluster_id == peer.cluster_id[..]
            && present_servers(row).any(|server| server.raft_id == peer.raft_id.0)
    })
}

/// Returns whether the server that receives a datacenter's forwarded requests is overdue with its reply to a greeting.
fn is_late(contacts: &BTreeMap<String, Contact>, link: &DatacenterLink, now: Duration) -> bool {
    let contact = link.chosen().and_then(|chosen| contacts.get(&chosen.address));
    let sent_at = contact
        .filter(|contact| contact.is_in_flight)
        .and_then(|contact| contact.sent_at);
    sent_at.is_some_and(|sent_at| link.is_late(sent_at, now))
}

/// Truncates a reply to the sizes that a correct server sends. Parts of it are kept in memory, which a faulty peer could
/// otherwise exhaust.
fn bound_reply(reply: &mut WanGreetingReply) {
    reply.hints.truncate(DATACENTERS_MAX);
    for hint in &mut reply.hints {
        hint.addresses
            .retain(|address| address.len() <= ADDRESS_MAX_BYTES);
        hint.addresses.truncate(HINT_ADDRESSES_MAX);
    }
    if let Some(description) = &mut reply.description {
        description.unreachable.truncate(DESCRIBED_MAX);
    }
}
