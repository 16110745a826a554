//! Bootstraps a new cluster or joins an existing one.
//!
//! ```text
//! new server ──hello to all known addresses──┬─ enough new servers, and this one has the lowest Raft ID: coordinator
//!                                            │     persists a bootstrap record of n servers ──prepare──> they persist it
//!                                            │     all n have accepted ──> committed ──> start as one of n voters
//!                                            ├─ holds a record whose cluster exists ──> committed ──> start
//!                                            └─ a cluster already exists ──join──> its leader adds a learner ──> start
//! ```
//!
//! # Why bootstrap cannot create two clusters
//!
//! A cluster starts only when all of its initial members have accepted the same bootstrap record, and each
//! server durably holds at most one record at a time. Only the coordinator commits a record, so it can safely
//! abort before that. Each attempt has a unique cluster ID, and an aborted attempt is never resumed. A member
//! discards an accepted record only after querying the coordinator itself and finding that the coordinator no
//! longer holds the record. If two coordinators conflict, the one with the higher Raft ID aborts.
//!
//! That separates only groups that overlap. So that servers which can find each other do not form disjoint
//! groups, a coordinator proposes and commits a record only after a round in which no new server appeared.
//!
//! # Different values of `bootstrap_expect`
//!
//! A server with 0 never coordinates, but can be an initial member. A server with 1 bootstraps alone, and the others
//! join it. Different values above 1 are a configuration error, and no cluster forms.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lictor_core::{BootstrapStore, address};
use lictor_peer::{NotSentReason, Peers, RpcError};
use lictor_proto::HostPort;
use lictor_proto::v1::{
    BootstrapRecord, BootstrapReply, BootstrapRequest, DiscoveredServer, DiscoveryReply, DiscoveryRequest,
    Join, JoinReply, Refusal, RefusalKind, ServerRow,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;

use crate::clock::now;
use crate::membership::join_addresses::JoinAddresses;
use crate::transport::{leader_reply, rpc_kind};

/// Timeout for one discovery RPC.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Default interval between discovery rounds.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between log lines about the same problem.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of peers that discovery remembers.
const DISCOVERED_MAX: usize = 256;

/// Sends RPCs to servers that are known only by address, before this server is part of a cluster. The
/// simulator provides its own implementation.
pub trait DiscoveryTransport: Sync {
    /// Sends an RPC of the given `kind` to the server at `address` (`host:port`) and returns the response
    /// body.
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, RpcError>>;
}

impl DiscoveryTransport for Peers {
    fn call<'a>(
        &'a self,
        address: &'a str,
        kind: u16,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, RpcError>> {
        Box::pin(async move { Ok(self.call_address(address, kind, body, deadline).await?.1) })
    }
}

/// Forms a new cluster or joins an existing one. Holds this server's bootstrap record (the cluster ID and
/// initial members that it agreed to) and the peers discovered so far.
pub struct Bootstrapper {
    me: ServerRow,
    expect: u32,
    store: Box<dyn BootstrapStore>,
    state: Mutex<BootstrapState>,
    /// Wakes the discovery loop when another server's discovery request arrives, so that the next round
    /// starts without waiting for the retry interval.
    hello_received: Notify,
}

/// Retry settings for joining while no other server responds.
#[derive(Debug, Clone, Copy, Default)]
pub struct JoinRetry {
    /// Interval after an attempt in which no server responded. Default: 200 ms.
    pub interval: Option<Duration>,
    /// Number of consecutive attempts without any response after which joining fails. `None` means unlimited.
    pub attempts_max: Option<u32>,
}

/// The reason why a server could neither bootstrap nor join a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The bootstrap record could not be persisted.
    #[error("failed to write bootstrap record (file CLUSTER in the data directory): {0}")]
    Io(#[from] io::Error),
    /// No server responded in [`JoinRetry::attempts_max`] consecutive attempts.
    #[error("failed to join a cluster: no other server responded in {0} attempts (retry_max)")]
    NoResponse(u32),
}

#[derive(Debug, Default)]
struct BootstrapState {
    record: Option<BootstrapRecord>,
    /// Discovered peers, by Raft ID.
    known: BTreeMap<u64, DiscoveredPeer>,
    /// Addresses of other servers that client agents reported.
    introduced: BTreeSet<String>,
}

/// One round of discovery requests.
struct Round {
    /// The bootstrap record that this server held before it sent the requests. A response from before this
    /// server accepted a record could wrongly suggest that the coordinator has aborted it.
    record: Option<BootstrapRecord>,
    /// The number of peers that this server knew before it sent the requests.
    known: usize,
    replies: Vec<DiscoveryReply>,
}

/// The last known name and address of a discovered server.
#[derive(Debug)]
struct DiscoveredPeer {
    server: ServerRow,
    /// When the peer last reported its own name and address; `None` if unknown, which counts as older than
    /// any time.
    last_seen: Option<Instant>,
}

impl fmt::Debug for Bootstrapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bootstrapper")
            .field("me", &self.me)
            .field("expect", &self.expect)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

/// How a server became a member of its cluster.
#[derive(Debug, Clone)]
pub enum BootstrapOutcome {
    /// The server is one of the initial members, which all start as voters.
    InitialMember {
        /// Cluster ID, a UUID in text form.
        cluster_id: String,
        /// All initial members.
        servers: Vec<ServerRow>,
    },
    /// The server joined an existing cluster and receives the state from the leader.
    Joined {
        /// Cluster ID, a UUID in text form.
        cluster_id: String,
        /// The members at the time of the join.
        servers: Vec<ServerRow>,
    },
}

impl BootstrapOutcome {
    fn from_record(record: &BootstrapRecord) -> Option<Self> {
        let (cluster_id, servers) = (record.cluster_id.clone(), record.servers.clone());
        Some(match record.coordinator {
            _ if !record.is_complete => return None,
            0 => Self::Joined { cluster_id, servers },
            _ => Self::InitialMember { cluster_id, servers },
        })
    }

    /// Returns the cluster ID, a UUID in text form.
    pub fn cluster_id(&self) -> &str {
        match self {
            Self::InitialMember { cluster_id, .. } | Self::Joined { cluster_id, .. } => cluster_id,
        }
    }
}

impl Bootstrapper {
    /// Creates a bootstrapper and loads the saved record. `expect` is the number of initial members
    /// (`bootstrap_expect`); with 0, this server leaves it to another to start the cluster.
    ///
    /// # Errors
    ///
    /// Returns an error if the saved record cannot be read.
    pub fn new(me: ServerRow, expect: u32, store: impl BootstrapStore) -> io::Result<Self> {
        let record = store.load()?;
        let state = Mutex::new(BootstrapState {
            record,
            ..BootstrapState::default()
        });
        Ok(Self {
            me,
            expect,
            store: Box::new(store),
            state,
            hello_received: Notify::new(),
        })
    }

    /// Returns how this server became a member, or `None` if it is not one yet.
    pub fn outcome(&self) -> Option<BootstrapOutcome> {
        self.state
            .lock()
            .record
            .as_ref()
            .and_then(BootstrapOutcome::from_record)
    }

    /// Persists a committed bootstrap record with this server as the only member. Used when the cluster ID is
    /// already known from the server's state.
    ///
    /// # Errors
    ///
    /// Returns an error if the record cannot be persisted.
    pub fn record_sole_member(&self, cluster_id: &str) -> io::Result<()> {
        let record = BootstrapRecord {
            cluster_id: cluster_id.to_owned(),
            coordinator: self.me.raft_id,
            servers: vec![self.me.clone()],
            is_complete: true,
        };
        self.persist(&mut self.state.lock(), Some(record))
    }

    fn persist(&self, state: &mut BootstrapState, record: Option<BootstrapRecord>) -> io::Result<()> {
        self.store.save(record.as_ref())?;
        if record.as_ref().is_some_and(|record| record.is_complete) {
            state.introduced.clear();
        }
        state.record = record;
        Ok(())
    }

    /// Handles an RPC from another server's [`run`](Self::run), during or after bootstrap. Returns an empty
    /// body if the request is malformed or of another kind.
    pub fn handle_rpc(&self, kind: u16, body: Bytes) -> Bytes {
        let response = match kind {
            rpc_kind::HELLO => {
                DiscoveryRequest::decode(body).map(|hello| self.handle_hello(hello).encode_to_vec())
            }
            rpc_kind::BOOTSTRAP_PREPARE => {
                BootstrapRequest::decode(body).map(|request| self.handle_prepare(request).encode_to_vec())
            }
            _ => return Bytes::new(),
        };
        response.map(Bytes::from).unwrap_or_default()
    }

    /// Handles another server's discovery request: records its address, and responds with the known peers and
    /// this server's bootstrap status.
    fn handle_hello(&self, hello: DiscoveryRequest) -> DiscoveryReply {
        let mut state = self.state.lock();
        if let Some(server) = hello.server {
            self.record_peer(&mut state, server);
            self.hello_received.notify_one();
        }
        let to_message = |peer: &DiscoveredPeer| {
            let age = peer
                .last_seen
                .map(|last_seen| now().duration_since(last_seen).as_millis());
            DiscoveredServer {
                server: Some(peer.server.clone()),
                age_ms: age.and_then(|ms| u64::try_from(ms).ok()),
            }
        };
        DiscoveryReply {
            server: Some(self.me.clone()),
            expect: self.expect,
            bootstrap_record: state.record.clone(),
            discovered: state.known.values().map(to_message).collect(),
        }
    }

    /// Returns the servers that have sent or responded to a discovery request within `period`.
    pub(crate) fn peers_seen_within(&self, period: Duration) -> Vec<ServerRow> {
        let is_recent =
            |peer: &&DiscoveredPeer| peer.last_seen.is_some_and(|at| now().duration_since(at) < period);
        let state = self.state.lock();
        state
            .known
            .values()
            .filter(is_recent)
            .map(|peer| peer.server.clone())
            .collect()
    }

    /// Records a peer's own report of its address.
    fn record_peer(&self, state: &mut BootstrapState, server: ServerRow) {
        let last_seen = Some(now());
        self.insert_peer(state, DiscoveredPeer { server, last_seen });
    }

    fn insert_peer(&self, state: &mut BootstrapState, peer: DiscoveredPeer) {
        let id = peer.server.raft_id;
        let has_capacity = state.known.len() < DISCOVERED_MAX || state.known.contains_key(&id);
        if id != self.me.raft_id && has_capacity {
            state.known.insert(id, peer);
        }
    }

    /// Merges the peers listed in the response to a discovery request sent at `sent_at`. The address of a
    /// third server is used only if it is newer than the known one, because the responder may not know that
    /// the server has moved.
    fn merge_reply(&self, state: &mut BootstrapState, reply: &DiscoveryReply, sent_at: Instant) {
        if let Some(server) = &reply.server {
            self.record_peer(state, server.clone());
        }
        for discovered in &reply.discovered {
            let Some(server) = &discovered.server else {
                continue;
            };
            let age = discovered.age_ms.map(Duration::from_millis);
            let last_seen = age.and_then(|age| sent_at.checked_sub(age));
            let known = state.known.get(&server.raft_id);
            if known.is_none_or(|known| known.server != *server && known.last_seen < last_seen) {
                let server = server.clone();
                self.insert_peer(state, DiscoveredPeer { server, last_seen });
            }
        }
    }

    /// Handles a request from the bootstrap coordinator to accept its proposed cluster ID and initial
    /// members.
    fn handle_prepare(&self, request: BootstrapRequest) -> BootstrapReply {
        let mut state = self.state.lock();
        let proposed = request.record.unwrap_or_default();
        let includes_me = proposed
            .servers
            .iter()
            .any(|server| server.raft_id == self.me.raft_id);
        let has_expected_size = self.expect == 0 || proposed.servers.len() == self.expect as usize;
        let is_acceptable = has_expected_size && includes_me && !proposed.is_complete;
        if state.record.is_none()
            && is_acceptable
            && let Err(error) = self.persist(&mut state, Some(proposed.clone()))
        {
            tracing::error!(%error, "failed to persist bootstrap record");
        }
        BootstrapReply {
            accepted: state
                .record
                .as_ref()
                .is_some_and(|record| record.cluster_id == proposed.cluster_id),
            record: state.record.clone(),
        }
    }

    /// Runs discovery until this server is a member of a cluster. `contacts` are resolved in each round.
    ///
    /// # Errors
    ///
    /// Returns [`BootstrapError::Io`] if the bootstrap record cannot be persisted, and
    /// [`BootstrapError::NoResponse`] if the retry limit is reached.
    pub async fn run(
        &self,
        peers: &dyn DiscoveryTransport,
        contacts: &dyn JoinAddresses,
        retry: JoinRetry,
    ) -> Result<BootstrapOutcome, BootstrapError> {
        let mut problems = RateLimitedLog::default();
        let mut failed_attempts = 0;
        loop {
            if let Some(outcome) = self.outcome() {
                return Ok(outcome);
            }
            let addresses = contacts.resolve().await;
            let (record, known) = {
                let state = self.state.lock();
                (state.record.clone(), state.known.len())
            };
            let replies = self.discover(peers, &addresses, &mut problems).await;
            let round = Round {
                record,
                known,
                replies,
            };
            self.advance(peers, &round, &mut problems).await?;
            if self.outcome().is_some() {
                continue;
            }
            let replies = round.replies;
            failed_attempts = if replies.is_empty() && !contacts.is_empty() {
                failed_attempts + 1
            } else {
                0
            };
            if retry.attempts_max.is_some_and(|max| failed_attempts >= max) {
                return Err(BootstrapError::NoResponse(failed_attempts));
            }
            let interval = retry
                .interval
                .filter(|_| replies.is_empty())
                .unwrap_or(DISCOVERY_INTERVAL);
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = self.hello_received.notified(), if interval > DISCOVERY_INTERVAL => {}
            }
        }
    }

    /// Exchanges addresses with the servers at `contacts` and all other known peers.
    pub async fn announce(&self, peers: &dyn DiscoveryTransport, contacts: &[String]) {
        let mut debug_log = RateLimitedLog {
            is_debug_only: true,
            ..RateLimitedLog::default()
        };
        self.discover(peers, contacts, &mut debug_log).await;
    }

    /// Exchanges addresses and known peers with the server at `address`, and returns its response. Returns `None`
    /// if the address is this server's own.
    pub(crate) async fn greet(
        &self,
        peers: &dyn DiscoveryTransport,
        address: &str,
    ) -> Result<Option<DiscoveryReply>, RpcError> {
        let hello = DiscoveryRequest {
            server: Some(self.me.clone()),
            expect: self.expect,
        };
        let sent_at = now();
        match call_address(peers, address, rpc_kind::HELLO, &hello).await {
            Ok(reply) => {
                self.merge_reply(&mut self.state.lock(), &reply, sent_at);
                Ok(Some(reply))
            }
            Err(RpcError::NotSent(NotSentReason::SelfConnection)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Records the addresses of other servers that a client agent knows, for the next discovery round.
    pub(crate) fn introduce(&self, addresses: Vec<String>) {
        let mut state = self.state.lock();
        let capacity = DISCOVERED_MAX.saturating_sub(state.introduced.len());
        let addresses = addresses
            .into_iter()
            .filter_map(|address| Some(address.parse::<HostPort>().ok()?.to_string()));
        state.introduced.extend(addresses.take(capacity));
    }

    /// Returns the addresses of the other servers that this one has heard of.
    pub(crate) fn known_addresses(&self) -> Vec<String> {
        let state = self.state.lock();
        // A discovered address is newer than the one in the record.
        let recorded = state.record.iter().flat_map(|record| &record.servers);
        let recorded = recorded.filter(|server| !state.known.contains_key(&server.raft_id));
        let servers = state.known.values().map(|peer| &peer.server).chain(recorded);
        let others = servers.filter(|server| server.raft_id != self.me.raft_id);
        others
            .map(address)
            .chain(state.introduced.iter().cloned())
            .collect()
    }

    /// Sends a discovery request to every known address and returns one response per server.
    async fn discover(
        &self,
        peers: &dyn DiscoveryTransport,
        contacts: &[String],
        problems: &mut RateLimitedLog,
    ) -> Vec<DiscoveryReply> {
        let mut addresses = contacts.to_vec();
        addresses.extend(self.known_addresses());
        addresses.sort_unstable();
        addresses.dedup();
        let requests = addresses.iter().map(|to| self.greet(peers, to));
        let mut replies: BTreeMap<u64, DiscoveryReply> = BTreeMap::new();
        for (address, response) in addresses
            .iter()
            .zip(futures_util::future::join_all(requests).await)
        {
            match response {
                Ok(reply) => {
                    replies.extend(reply.and_then(|reply| Some((reply.server.as_ref()?.raft_id, reply))));
                }
                Err(error) => problems.log(&format!("{address}: {error}")),
            }
        }
        replies.into_values().collect()
    }

    /// Acts on the responses of one discovery round.
    async fn advance(
        &self,
        peers: &dyn DiscoveryTransport,
        round: &Round,
        problems: &mut RateLimitedLog,
    ) -> io::Result<()> {
        let replies = &round.replies;
        match round.record.clone() {
            Some(record) if Self::cluster_exists(&record, replies) => self.persist(
                &mut self.state.lock(),
                Some(BootstrapRecord {
                    is_complete: true,
                    ..record
                }),
            ),
            Some(record) if record.coordinator == self.me.raft_id => {
                self.coordinate(peers, record, round).await
            }
            Some(record) => self.check_coordinator(&record, replies, problems),
            None => {
                let is_member = |reply: &&DiscoveryReply| {
                    let record = reply.bootstrap_record.as_ref();
                    record.is_some_and(|record| record.is_complete)
                };
                if replies.iter().any(|reply| is_member(&reply)) {
                    // A former member may know no leader, so do not stop at the first response.
                    for member in replies.iter().filter(is_member) {
                        if self.outcome().is_none() {
                            self.join(peers, member, problems).await?;
                        }
                    }
                    return Ok(());
                }
                if let Some(other) = self.conflicting_server(replies) {
                    let name = other.server.as_ref().map_or("", |server| &server.name);
                    problems.log(&format!(
                        "server {name} has bootstrap_expect = {}, but this server has {}; use one value",
                        other.expect, self.expect
                    ));
                    return Ok(());
                }
                self.try_coordinate(round)
            }
        }
    }

    /// Returns the response of a server that could start another cluster, because it expects another number of
    /// initial members.
    fn conflicting_server<'a>(&self, replies: &'a [DiscoveryReply]) -> Option<&'a DiscoveryReply> {
        let differs = |reply: &&DiscoveryReply| self.expect > 1 && ![0, self.expect].contains(&reply.expect);
        replies.iter().find(differs)
    }

    fn cluster_exists(record: &BootstrapRecord, replies: &[DiscoveryReply]) -> bool {
        let is_same_cluster =
            |other: &BootstrapRecord| other.is_complete && other.cluster_id == record.cluster_id;
        replies
            .iter()
            .any(|reply| reply.bootstrap_record.as_ref().is_some_and(is_same_cluster))
    }

    /// Starts to coordinate the bootstrap of a new cluster if enough new servers are available, and this one has
    /// the lowest Raft ID of those with its `bootstrap_expect`.
    fn try_coordinate(&self, round: &Round) -> io::Result<()> {
        let mut servers = vec![self.me.clone()];
        for reply in &round.replies {
            let Some(server) = &reply.server else { continue };
            let has_precedence = reply.expect == self.expect && server.raft_id < self.me.raft_id;
            // Another bootstrap is in progress, or about to start.
            if reply.bootstrap_record.is_some() || has_precedence {
                return Ok(());
            }
            servers.push(server.clone());
        }
        let mut state = self.state.lock();
        // This server may have accepted another coordinator's record, or found another server, in the meantime.
        let is_current = state.record.is_none() && state.known.len() == round.known;
        if self.expect == 0 || servers.len() < self.expect as usize || !is_current {
            return Ok(());
        }
        servers.truncate(self.expect as usize);
        servers.sort_unstable_by_key(|server| server.raft_id);
        let record = BootstrapRecord {
            cluster_id: uuid::Uuid::new_v4().to_string(),
            coordinator: self.me.raft_id,
            servers,
            // A single server needs no agreement from others.
            is_complete: self.expect == 1,
        };
        tracing::info!(
            servers = names(&record.servers).join(","),
            "starting cluster bootstrap as coordinator"
        );
        self.persist(&mut state, Some(record))
    }

    /// As bootstrap coordinator, asks the other initial members to accept the bootstrap record, and commits
    /// it once all have.
    async fn coordinate(
        &self,
        peers: &dyn DiscoveryTransport,
        record: BootstrapRecord,
        round: &Round,
    ) -> io::Result<()> {
        let mut records = round
            .replies
            .iter()
            .filter_map(|reply| reply.bootstrap_record.as_ref());
        let has_precedence =
            |other: &BootstrapRecord| other.is_complete || other.coordinator < self.me.raft_id;
        if records.any(has_precedence) || self.conflicting_server(&round.replies).is_some() {
            tracing::info!(
                "aborting bootstrap: another server is bootstrapping or has bootstrapped a cluster"
            );
            return self.persist(&mut self.state.lock(), None);
        }
        let request = BootstrapRequest {
            record: Some(record.clone()),
        };
        let others = record
            .servers
            .iter()
            .filter(|server| server.raft_id != self.me.raft_id);
        let requests = others.map(|server| {
            let request = &request;
            async move {
                call_address::<BootstrapReply>(peers, &address(server), rpc_kind::BOOTSTRAP_PREPARE, request)
                    .await
            }
        });
        let mut all_accepted = true;
        for response in futures_util::future::join_all(requests).await {
            let Ok(reply) = response else {
                all_accepted = false;
                continue;
            };
            all_accepted &= reply.accepted;
            let other = reply.record.filter(|other| other.cluster_id != record.cluster_id);
            // Abort if the peer already belongs to a cluster or has accepted a coordinator with a lower Raft
            // ID.
            if other.as_ref().is_some_and(has_precedence) {
                tracing::info!(
                    "aborting bootstrap: another server is bootstrapping or has bootstrapped a cluster"
                );
                return self.persist(&mut self.state.lock(), None);
            }
        }
        let mut state = self.state.lock();
        if all_accepted && state.known.len() == round.known {
            tracing::info!(
                servers = names(&record.servers).join(","),
                "cluster bootstrap complete"
            );
            return self.persist(
                &mut state,
                Some(BootstrapRecord {
                    is_complete: true,
                    ..record
                }),
            );
        }
        Ok(())
    }

    /// Discards the bootstrap record that this server accepted if the coordinator that proposed it has
    /// aborted the bootstrap.
    fn check_coordinator(
        &self,
        record: &BootstrapRecord,
        replies: &[DiscoveryReply],
        problems: &mut RateLimitedLog,
    ) -> io::Result<()> {
        let is_coordinator = |reply: &&DiscoveryReply| {
            reply
                .server
                .as_ref()
                .is_some_and(|server| server.raft_id == record.coordinator)
        };
        let Some(reply) = replies.iter().find(is_coordinator) else {
            problems.log(&format!(
                "bootstrap with initial members {:?} is waiting for an unreachable coordinator; if \
                 that server is permanently lost, stop this server and empty its data directory, \
                 which holds no user data yet",
                names(&record.servers)
            ));
            return Ok(());
        };
        let is_same_cluster = |other: &BootstrapRecord| other.cluster_id == record.cluster_id;
        if reply.bootstrap_record.as_ref().is_some_and(is_same_cluster) {
            return Ok(());
        }
        tracing::info!("discarding bootstrap record: the coordinator aborted the bootstrap");
        self.persist(&mut self.state.lock(), None)
    }

    /// Sends a join request to an existing cluster.
    async fn join(
        &self,
        peers: &dyn DiscoveryTransport,
        member: &DiscoveryReply,
        problems: &mut RateLimitedLog,
    ) -> io::Result<()> {
        let Some(mut peer) = member.server.clone() else {
            return Ok(());
        };
        let join = Join {
            server: Some(self.me.clone()),
            is_operator_request: false,
        };
        // Try the discovered member first, then the leader to which it redirects.
        for _ in 0..2 {
            let (name, to) = (&peer.name, address(&peer));
            let reply = match call_join(peers, &to, &join).await {
                Ok(reply) => reply,
                Err(error) => {
                    problems.log(&format!(
                        "failed to send the join request to server {name} at {to}: {error}"
                    ));
                    return Ok(());
                }
            };
            match reply {
                Ok(reply) => {
                    tracing::info!(servers = names(&reply.servers).join(","), "joined the cluster");
                    let record = BootstrapRecord {
                        cluster_id: reply.cluster_id,
                        coordinator: 0,
                        servers: reply.servers,
                        is_complete: true,
                    };
                    let mut state = self.state.lock();
                    return if state.record.is_none() {
                        self.persist(&mut state, Some(record))
                    } else {
                        Ok(())
                    };
                }
                Err(refusal) if refusal.kind() == RefusalKind::NotLeader => {
                    let Some(leader) = refusal.leader else {
                        problems.log(&format!(
                            "the cluster of server {name} at {to} has no leader, which is needed to add this \
                             server; if this persists, run `lictor doctor` at {name}"
                        ));
                        return Ok(());
                    };
                    peer = leader;
                }
                Err(refusal) => {
                    problems.log(&format!(
                        "server {name} at {to} rejected the join request: {}",
                        refusal.text
                    ));
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Sends a join request to the server at `to` (`host:port`), and returns its response or refusal.
pub(crate) async fn call_join(
    peers: &dyn DiscoveryTransport,
    to: &str,
    join: &Join,
) -> Result<Result<JoinReply, Refusal>, RpcError> {
    call_address(peers, to, rpc_kind::JOIN, join)
        .await
        .map(leader_reply::open)
}

/// Sends an RPC to the server at `to` (`host:port`) and decodes the response.
pub(crate) async fn call_address<R: Message + Default>(
    peers: &dyn DiscoveryTransport,
    to: &str,
    kind: u16,
    request: &impl Message,
) -> Result<R, RpcError> {
    let body = Bytes::from(request.encode_to_vec());
    let deadline = now() + RPC_TIMEOUT;
    let response = peers.call(to, kind, body, deadline).await?;
    let malformed = |_| {
        NotSentReason::Unreachable(
            "failed to decode the response; the peer may run an incompatible version".to_owned(),
        )
    };
    Ok(R::decode(response).map_err(malformed)?)
}

fn names(servers: &[ServerRow]) -> Vec<&str> {
    servers.iter().map(|server| server.name.as_str()).collect()
}

/// Logs each distinct problem at most once per `LOG_REPEAT_INTERVAL`.
#[derive(Default)]
struct RateLimitedLog {
    last_logged: BTreeMap<String, Instant>,
    /// Whether to log at debug level. Set when this server is already a member, so the problems do not
    /// prevent it from joining.
    is_debug_only: bool,
}

impl RateLimitedLog {
    fn log(&mut self, problem: &str) {
        if self.is_debug_only {
            tracing::debug!("failed to contact server while searching for the leader: {problem}");
            return;
        }
        let now = now();
        self.last_logged
            .retain(|_, last_logged| now.duration_since(*last_logged) < LOG_REPEAT_INTERVAL);
        if !self.last_logged.contains_key(problem) {
            tracing::warn!("no cluster yet; will retry bootstrap or join: {problem}");
            self.last_logged.insert(problem.to_owned(), now);
        }
    }
}

#[cfg(test)]
mod tests;
