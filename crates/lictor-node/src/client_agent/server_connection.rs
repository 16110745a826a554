//! A client agent's connection to the servers. The agent sends heartbeats and catalog updates to one upstream
//! server, and fails over to another if that server becomes unreachable. See `server_side` for the other end.
//!
//! Each agent ranks the servers at random. It fails over in that order, and returns to its first choice after a minute or
//! two. The agents thus spread evenly over the servers, also after one has restarted.
//!
//! A new connection costs a server several times as much as a heartbeat. If agents left every slow server, their
//! reconnections alone would keep a large cluster overloaded. An agent therefore has one heartbeat in flight and accepts a
//! late response. It leaves a slow server for one that responds sooner, or after a timeout that grows with the cluster.
//!
//! A client agent has no Raft log and no replicated state. Its local state contains only its own node, as of
//! the last heartbeat response, so that anti-entropy can determine which registrations are missing.

mod proposals;
mod server_search;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use lictor_core::{AGENT_ALIVE_WITHIN, address};
use lictor_peer::{AdmitError, BulkStream, ClusterId, Handler, Peers, RemotePeer, RpcError, SecurityError};
use lictor_proto::v1::{AgentHeartbeat, AgentHeartbeatReply, NodeRow, ResolveTokenReply, ServerRow};
use lictor_proto::{LogIndex, RaftId};
use lictor_state::{Dirty, State};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::client_agent::direct_path::LastWrite;
use crate::client_agent::enrollment::Enrollment;
use crate::client_agent::event_deduplicator::EventDeduplicator;
use crate::client_agent::large_reply;
use crate::client_agent::local_node::{LocalNode, state_from_rows};
use crate::client_agent::server_side::member_address;
use crate::event_broadcast::Broadcasts;
use crate::membership::join_addresses::JoinAddresses;
use crate::membership::join_command::join_each_address;
use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::transport::{leader_reply, rpc_kind};
use server_search::{Candidate, Previous, SearchState, heartbeat_pause, search_while_suspect};
pub(super) use server_search::{random_up_to, spread};

/// Interval between heartbeats to the upstream server.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the response to a heartbeat is overdue. Large clusters add to it; see [`SearchState::overdue_after`].
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of consecutive heartbeats that fail without a timeout, after which the agent switches to another server.
const MISSED_HEARTBEATS_MAX: u32 = 2;
/// Number of consecutive heartbeats that the upstream server fails to relay to the leader, after which the
/// agent looks for a server that has a leader.
const UNRELAYED_HEARTBEATS_MAX: u32 = 3;
/// Number of consecutive heartbeats at which the upstream server lags, after which the agent looks for one that does not.
/// Until then, the server forwards the agent's requests to the leader.
const LAGGING_HEARTBEATS_MAX: u32 = 2;
/// How long after the last heartbeat that reached the leader the agent considers the leader lost. The actual
/// loss follows that heartbeat by half an interval on average.
const LEADER_CONTACT_TIMEOUT: Duration = RPC_HOLD_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Delay after all known servers have been tried without success.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Minimum time that an agent stays with a server before it returns to its first choice. Each agent adds up to the same
/// time at random.
const REBALANCE_DELAY: Duration = Duration::from_secs(60);
/// Minimum interval between warnings that no server was found.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before retrying a failed RPC.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for a join or a graceful leave.
const JOIN_LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses from join requests.
const CONTACTS_MAX: usize = 256;

/// The reason why a client agent failed to join or leave the cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpstreamError {
    /// This node is a server.
    #[error("this agent is a server, not a client agent")]
    NotClientAgent,
    /// The address is malformed, or its host name does not resolve.
    #[error("failed to resolve the address: {0}")]
    Resolve(#[from] std::io::Error),
    /// The server is unreachable or did not respond.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// The server's response is malformed.
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// The server rejected the request with this message.
    #[error("{0}")]
    Refused(String),
    /// The list of join addresses is full.
    #[error("failed to add join address: too many addresses are already known")]
    TooManyAddresses,
    /// The agent found no upstream server before the timeout.
    #[error("timed out waiting for a connection to a server")]
    Timeout,
}

/// A client agent's state about the servers and its current upstream server.
#[derive(Debug)]
pub(crate) struct Upstream {
    replica: Arc<Replica>,
    broadcasts: Arc<Broadcasts>,
    pub(crate) peers: Peers,
    pub(crate) enrollment: Enrollment,
    /// The catalog record of this agent's node.
    me: Mutex<NodeRow>,
    /// Server addresses from the configuration.
    configured: Box<dyn JoinAddresses>,
    /// Server addresses from join requests.
    contacts: Mutex<Vec<String>>,
    search: Mutex<SearchState>,
    /// The server list from the latest heartbeat response.
    servers: Mutex<BTreeMap<u64, ServerRow>>,
    /// Hashes a server's Raft ID to its rank.
    ranking: RandomState,
    /// The current upstream server.
    pub(super) current: watch::Sender<Option<RaftId>>,
    /// The leader to which this agent may send requests directly, according to the latest heartbeat response.
    pub(super) direct_leader: watch::Sender<Option<RaftId>>,
    pub(super) last_write: Mutex<LastWrite>,
    /// Whether the last attempt to connect to each known server failed.
    is_isolated: watch::Sender<bool>,
    /// The time at which the last heartbeat that reached the leader was sent.
    leader_contact: watch::Sender<Instant>,
    /// Whether `leader_contact` is older than [`LEADER_CONTACT_TIMEOUT`]. Thousands of requests wait on this
    /// channel, so it is notified only when its value changes.
    is_leader_lost: watch::Sender<bool>,
    /// Signal that makes this client agent fail over to another upstream server.
    failover: Notify,
    local_node: Mutex<LocalNode>,
    /// Signal that the node's rows must be fetched, because they were too large for a heartbeat response.
    rows_omitted: Notify,
    /// Held while a large token is fetched, so that such fetches cannot use up this agent's streams.
    token_fetch: tokio::sync::Mutex<()>,
    events: Mutex<EventDeduplicator>,
    has_left: watch::Sender<bool>,
    /// Each proposal in flight holds a read lock. Leaving the cluster takes the write lock, and so waits for them.
    proposals: tokio::sync::RwLock<()>,
}

/// The reason why an agent leaves its upstream server.
enum Departure {
    /// The server has failed, for this reason. The agent may already have found a replacement.
    Failure(&'static str, Option<Candidate>),
    /// The agent's first choice is available again.
    Rebalance(Candidate),
}

/// Rejects all incoming connections, because a client agent serves no RPCs.
pub(crate) struct RejectAllHandler;

impl Handler for RejectAllHandler {
    fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
        Err(AdmitError::NotAServer)
    }

    fn on_raft_message(&self, _: RaftId, _: Bytes) {}

    fn on_rpc(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(std::future::ready(Bytes::new()))
    }

    fn on_bulk_stream(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes, _: BulkStream) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn on_connected(&self, _: RaftId) {}

    fn on_unreachable(&self, _: RaftId) {}
}

impl Upstream {
    /// Creates a client agent's connection to the cluster. `me` is the agent's own catalog registration, and
    /// `configured` has the addresses of the servers to try.
    pub(crate) fn new(
        replica: &Arc<Replica>,
        broadcasts: &Arc<Broadcasts>,
        peers: Peers,
        me: NodeRow,
        configured: Box<dyn JoinAddresses>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            broadcasts: Arc::clone(broadcasts),
            enrollment: Enrollment::new(peers.clone()),
            peers,
            me: Mutex::new(me),
            configured,
            contacts: Mutex::default(),
            search: Mutex::default(),
            servers: Mutex::default(),
            ranking: RandomState::new(),
            current: watch::Sender::new(None),
            direct_leader: watch::Sender::new(None),
            last_write: Mutex::default(),
            is_isolated: watch::Sender::new(false),
            leader_contact: watch::Sender::new(Instant::now()),
            is_leader_lost: watch::Sender::new(false),
            failover: Notify::new(),
            local_node: Mutex::default(),
            rows_omitted: Notify::new(),
            token_fetch: tokio::sync::Mutex::default(),
            events: Mutex::default(),
            has_left: watch::Sender::new(false),
            proposals: tokio::sync::RwLock::default(),
        })
    }

    /// Stays connected to a server until the agent leaves or the node stops.
    pub(crate) async fn run_until_left(self: Arc<Self>) {
        let mut has_left = self.has_left.subscribe();
        tokio::select! {
            () = self.run() => {}
            () = self.track_leader_contact() => {}
            () = self.fetch_omitted_rows() => {}
            () = self.enrollment.renew(|| self.peers.address_of(self.current_server()?)) => {}
            // The wait fails only if the sender was dropped together with the `Node`.
            _ = has_left.wait_for(|has_left| *has_left) => {}
        }
    }

    /// Returns this client agent's upstream server, or `None` while it has none.
    pub(crate) fn current_server(&self) -> Option<RaftId> {
        *self.current.borrow()
    }

    /// Returns the ID of this client agent's cluster, or `None` until it has connected to a server.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.peers.cluster()
    }

    /// Implements `NodeReader::upstream_refusal`.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.search.lock().refusal.clone()
    }

    /// Returns the error for a request that finds no upstream server, with [`Self::refusal`] if there is one.
    pub(crate) fn explain_missing_server(&self) -> String {
        let error = "No known Consul servers";
        self.refusal()
            .map_or_else(|| error.to_owned(), |refusal| format!("{error}: {refusal}"))
    }

    /// Returns the servers that this client agent knows.
    pub(crate) fn known_servers(&self) -> Vec<ServerRow> {
        self.servers.lock().values().cloned().collect()
    }

    /// Returns the address of a server in [`Self::known_servers`].
    pub(super) fn address_of(&self, server: RaftId) -> Option<String> {
        self.servers.lock().get(&server.0).map(address)
    }

    /// Returns the number of live agents in the cluster, as last reported.
    pub(super) fn agents(&self) -> u32 {
        self.search.lock().agents
    }

    /// Returns whether this agent knows a server or has ever been connected to one. The list alone does not tell, because a
    /// server that has just bootstrapped sends an empty list.
    pub(crate) fn has_known_a_server(&self) -> bool {
        !self.servers.lock().is_empty() || self.search.lock().has_had_upstream
    }

    /// Returns a recent committed index if `server` is the upstream server, and deduplicates retried writes.
    pub(crate) fn writes_since(&self, server: RaftId) -> Option<LogIndex> {
        let since = self.search.lock().writes_since;
        since.filter(|_| self.current_server() == Some(server))
    }

    /// Waits until this client agent disconnects from the server whose Raft ID is passed as `known`. Returns
    /// immediately if that server is not the current upstream server.
    pub(crate) async fn server_changed(&self, known: RaftId) {
        let mut current = self.current.subscribe();
        // The wait fails only if the sender was dropped together with the `Node`.
        let _ = current.wait_for(|current| *current != Some(known)).await;
    }

    /// Waits until this client agent has an upstream server other than `known`.
    pub(crate) async fn server_replaced(&self, known: RaftId) {
        let mut current = self.current.subscribe();
        let is_another = |current: &Option<RaftId>| current.is_some_and(|server| server != known);
        // The wait fails only if the sender was dropped together with the `Node`.
        let _ = current.wait_for(is_another).await;
    }

    /// Returns a number that rises whenever this client agent learns that the servers' state may have been replaced.
    pub(crate) fn state_generation(&self) -> u64 {
        self.local_node.lock().generation
    }

    /// Waits until this client agent has tried all known servers without success.
    pub(crate) async fn isolated(&self) {
        // The wait fails only if the sender was dropped together with the `Node`.
        let _ = self
            .is_isolated
            .subscribe()
            .wait_for(|is_isolated| *is_isolated)
            .await;
    }

    /// Waits until none of this client agent's heartbeats has reached the leader for
    /// [`LEADER_CONTACT_TIMEOUT`].
    pub(crate) async fn leader_contact_lost(&self) {
        // The wait fails only if the sender was dropped together with the `Node`.
        let _ = self.is_leader_lost.subscribe().wait_for(|is_lost| *is_lost).await;
    }

    /// Keeps `is_leader_lost` up to date. Never returns.
    async fn track_leader_contact(&self) {
        let mut contacts = self.leader_contact.subscribe();
        loop {
            let expiry = *contacts.borrow_and_update() + LEADER_CONTACT_TIMEOUT;
            self.is_leader_lost.send_if_modified(std::mem::take);
            if tokio::time::timeout_at(expiry.into(), contacts.changed())
                .await
                .is_err()
            {
                self.is_leader_lost.send_replace(true);
                if !self.servers.lock().is_empty() {
                    tracing::warn!(
                        "this agent's heartbeats have not reached a leader, so writes fail; run `lictor doctor` for \
                         the cause"
                    );
                }
                // The wait cannot fail, because `self` owns the sender.
                let _ = contacts.changed().await;
            }
        }
    }

    /// Returns the upstream server. Waits if there is none at present, unless the agent has never known a server.
    pub(crate) async fn wait_for_server(&self) -> Option<RaftId> {
        let wait = if self.has_known_a_server() {
            RPC_HOLD_TIMEOUT
        } else {
            Duration::ZERO
        };
        let mut current = self.current.subscribe();
        let found = tokio::time::timeout(wait, current.wait_for(Option::is_some)).await;
        *found.ok()?.ok()?
    }

    /// Reports a failure of `server`. If it is still the upstream server, the agent looks for another one.
    pub(crate) fn report_server_failure(&self, server: RaftId) {
        if *self.current.borrow() == Some(server) {
            self.failover.notify_one();
        }
    }

    /// Implements `Node::join_at`.
    pub(crate) async fn join_at(&self, contact: &str) -> Result<(), UpstreamError> {
        join_each_address(
            contact,
            |address| async move { self.join_address(&address).await },
        )
        .await
    }

    async fn join_address(&self, contact: &str) -> Result<(), UpstreamError> {
        // The server list alone is not enough: a server that has just bootstrapped reports an empty one.
        let mut known = self.configured.resolve().await;
        known.extend(self.contacts.lock().iter().cloned());
        known.extend(self.servers.lock().values().map(address));
        let request = self.enrollment.probe(
            &self.peers,
            contact,
            AgentHeartbeat {
                server_addresses: known,
                ..self.heartbeat()
            }
            .encode_to_vec()
            .into(),
            HEARTBEAT_TIMEOUT,
        );
        let reply = AgentHeartbeatReply::decode(request.await?.1)?;
        if !reply.refusal.is_empty() {
            return Err(UpstreamError::Refused(reply.refusal));
        }
        {
            let mut contacts = self.contacts.lock();
            if !contacts.iter().any(|known| known == contact) {
                if contacts.len() >= CONTACTS_MAX {
                    return Err(UpstreamError::TooManyAddresses);
                }
                contacts.push(contact.to_owned());
            }
        }
        if self.current.borrow().is_none() {
            self.failover.notify_one();
        }
        if reply.cluster_id.is_empty() {
            return Ok(());
        }
        let mut current = self.current.subscribe();
        let found = tokio::time::timeout(JOIN_LEAVE_TIMEOUT, current.wait_for(Option::is_some)).await;
        match found {
            Ok(Ok(_)) => Ok(()),
            _ => Err(UpstreamError::Timeout),
        }
    }

    /// Implements `NodeReader::resolve_token`.
    pub(crate) async fn resolve_token(&self, secret: &str) -> Option<ResolveTokenReply> {
        let deadline = Instant::now() + HEARTBEAT_TIMEOUT;
        let body = Bytes::copy_from_slice(secret.as_bytes());
        loop {
            let mut current = self.current.subscribe();
            let server = tokio::time::timeout_at(deadline.into(), current.wait_for(Option::is_some));
            let server = (*server.await.ok()?.ok()?)?;
            let response = self
                .peers
                .call(server, rpc_kind::RESOLVE_TOKEN, body.clone(), deadline);
            match response.await {
                Ok(response) => {
                    let reply = ResolveTokenReply::decode(response).ok()?;
                    if !reply.token_omitted {
                        return Some(reply);
                    }
                    let _guard = self.token_fetch.lock().await;
                    let fetched =
                        large_reply::fetch(&self.peers, server, rpc_kind::RESOLVE_LARGE_TOKEN, &body);
                    return fetched.await.ok();
                }
                // The lookup is idempotent, so retry it, possibly on another server.
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                Err(_) => return None,
            }
        }
    }

    /// Implements `Node::leave_as_client_agent`.
    pub(crate) async fn leave(&self) -> Result<(), UpstreamError> {
        let server = *self.current.borrow();
        if self.has_left.send_replace(true) {
            return Ok(());
        }
        let Some(server) = server else { return Ok(()) };
        // Wait for the proposals in flight. A registration that was applied after the leave would put the node back into the
        // catalog. If a proposal is stuck, leave anyway after the timeout.
        drop(tokio::time::timeout(JOIN_LEAVE_TIMEOUT, self.proposals.write()).await);
        let body = self.me.lock().encode_to_vec().into();
        let deadline = Instant::now() + JOIN_LEAVE_TIMEOUT;
        let response = self
            .peers
            .call(server, rpc_kind::AGENT_LEAVE, body, deadline)
            .await?;
        leader_reply::decode(response).map_err(|error| UpstreamError::Refused(error.to_string()))
    }

    /// Sends heartbeats to an upstream server and fails over when necessary. Runs until the node stops.
    async fn run(&self) {
        let mut last_warning = None;
        let (mut previous, mut replacement) = (None, None);
        while !self.replica.raft_status.is_stopping() {
            let found = match replacement.take() {
                Some(candidate) => Ok(candidate),
                None => self.find_server(previous, None).await,
            };
            match found {
                Ok(candidate) => {
                    let (probed, server) = (candidate.sent, self.connect(candidate).await);
                    tracing::info!(
                        server = self.servers.lock().get(&server.0).map(|row| row.name.clone()),
                        server_id = %server,
                        "connected to upstream server"
                    );
                    last_warning = None;
                    let responses = self.search.lock().responses;
                    replacement = match Box::pin(self.send_heartbeats(server)).await {
                        Departure::Rebalance(candidate) => Some(candidate),
                        Departure::Failure(reason, candidate) => {
                            tracing::warn!(
                                server = self.servers.lock().get(&server.0).map(|row| row.name.clone()),
                                server_id = %server,
                                reason,
                                "upstream server is unreachable, lags or has no leader; looking for another server"
                            );
                            candidate
                        }
                    };
                    previous = Some(if self.search.lock().responses > responses {
                        Previous::Failed(server)
                    } else {
                        Previous::Unusable(server)
                    });
                    self.current.send_replace(None);
                    self.peers.remove(server);
                    if replacement.is_none() {
                        // A server that is full responds to the search, but closes the connection that follows.
                        let earliest = Instant::now().max(probed + RECONNECT_DELAY);
                        tokio::time::sleep_until((earliest + self.search_jitter()).into()).await;
                    }
                }
                Err(reason) => {
                    self.is_isolated.send_replace(true);
                    if last_warning.is_none_or(|at: Instant| at.elapsed() > LOG_REPEAT_INTERVAL) {
                        tracing::warn!(error = reason, "failed to connect to any server; will retry");
                        last_warning = Some(Instant::now());
                    }
                    // Pause before trying all server addresses again. A failover request ends the pause
                    // early.
                    let _ = tokio::time::timeout(
                        RECONNECT_DELAY + self.search_jitter(),
                        self.failover.notified(),
                    )
                    .await;
                }
            }
        }
    }

    /// Makes `candidate` the upstream server.
    async fn connect(&self, candidate: Candidate) -> RaftId {
        self.enter_cluster(candidate.cluster);
        self.peers
            .set_rpc_only_address(candidate.server, &candidate.address);
        self.handle_heartbeat_reply(candidate.reply, candidate.sent).await;
        // Discard a pending failover request, which concerns the previous server.
        let _ = self.failover.notified().now_or_never();
        self.search.lock().finish();
        self.is_isolated.send_replace(false);
        self.current.send_replace(Some(candidate.server));
        candidate.server
    }

    /// Sends heartbeats to `server` until it fails, a failover is requested, or a better server is found.
    ///
    /// A server that has no leader is kept until another one has: it still serves stale reads, and during an
    /// election no server is better.
    async fn send_heartbeats(&self, server: RaftId) -> Departure {
        let (mut misses, mut unrelayed) = (0, 0);
        let (suspect, lagging) = (Notify::new(), watch::Sender::new(0));
        let heartbeats = async {
            while misses < MISSED_HEARTBEATS_MAX {
                let sent = Instant::now();
                let reply = match self.send_heartbeat(server, &suspect).await {
                    Ok(reply) => reply,
                    Err(reason) => return reason,
                };
                let pause = if let Some(reply) = reply {
                    if !reply.refusal.is_empty() {
                        return "the server reported a conflict of node names or IDs";
                    }
                    misses = 0;
                    unrelayed = if reply.leader_notified { 0 } else { unrelayed + 1 };
                    lagging.send_modify(|count| *count = if reply.is_lagging { *count + 1 } else { 0 });
                    self.handle_heartbeat_reply(reply, sent).await;
                    heartbeat_pause(self.agents(), UNIX_EPOCH.elapsed().unwrap_or_default())
                } else {
                    misses += 1;
                    RETRY_PAUSE
                };
                if unrelayed >= UNRELAYED_HEARTBEATS_MAX {
                    unrelayed = 0;
                    suspect.notify_one();
                }
                let is_only_server = self.servers.lock().len() <= 1;
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    () = self.failover.notified() => {
                        if !is_only_server || misses > 0 {
                            return "a request to the upstream server failed";
                        }
                    }
                }
            }
            "the server did not respond to heartbeats"
        };
        let search = search_while_suspect(&suspect, &self.leader_contact, || async {
            tokio::time::sleep(self.search_jitter()).await;
            self.find_server(Some(Previous::Unusable(server)), Some(server))
                .await
                .ok()
        });
        tokio::select! {
            reason = heartbeats => Departure::Failure(reason, None),
            candidate = search => {
                Departure::Failure("heartbeats reach the leader only through another server", Some(candidate))
            }
            candidate = self.find_current_server(server, &lagging) => {
                Departure::Failure("the server lags behind the leader", Some(candidate))
            }
            candidate = self.find_better_server(server) => Departure::Rebalance(candidate),
        }
    }

    /// Sends one heartbeat, and notifies `suspect` if the response is overdue. Returns `None` if the heartbeat failed
    /// before that, and the reason to leave the server if it failed later.
    async fn send_heartbeat(
        &self,
        server: RaftId,
        suspect: &Notify,
    ) -> Result<Option<AgentHeartbeatReply>, &'static str> {
        let (overdue_after, timeout) = {
            let search = self.search.lock();
            (
                search.overdue_after(),
                HEARTBEAT_TIMEOUT + search.response_timeout(),
            )
        };
        let (body, deadline) = (self.heartbeat().encode_to_vec().into(), Instant::now() + timeout);
        let response = self.peers.call(server, rpc_kind::AGENT_HEARTBEAT, body, deadline);
        let mut reply = pin!(response.map(|body| AgentHeartbeatReply::decode(body.ok()?).ok()));
        if let Ok(reply) = tokio::time::timeout(overdue_after, &mut reply).await {
            return Ok(reply);
        }
        suspect.notify_one();
        tokio::select! {
            biased;
            reply = reply => reply.map(Some).ok_or("the server did not respond to heartbeats"),
            () = self.failover.notified() => Err("a request to the upstream server failed"),
        }
    }

    /// Returns the known servers, starting with this agent's first choice.
    fn ranked_servers(&self) -> Vec<ServerRow> {
        let mut servers = self.known_servers();
        servers.sort_by_key(|server| self.ranking.hash_one(server.raft_id));
        servers
    }

    /// Waits until a server that this agent ranks above `current` has a leader and has caught up.
    async fn find_better_server(&self, current: RaftId) -> Candidate {
        loop {
            tokio::time::sleep(REBALANCE_DELAY + random_up_to(REBALANCE_DELAY)).await;
            let servers = self.ranked_servers();
            for server in servers.iter().take_while(|server| server.raft_id != current.0) {
                if let Some(candidate) = self.probe_caught_up(&address(server)).await {
                    return candidate;
                }
            }
        }
    }

    /// Waits until the upstream server has lagged for a while, and another server does not. `lagging` counts the consecutive
    /// heartbeats at which it lagged.
    async fn find_current_server(&self, upstream: RaftId, lagging: &watch::Sender<u32>) -> Candidate {
        let mut lagging = lagging.subscribe();
        loop {
            // The waits cannot fail, because the caller keeps the sender.
            let _ = lagging.wait_for(|count| *count >= LAGGING_HEARTBEATS_MAX).await;
            let spread = self.search.lock().spread();
            tokio::time::sleep(random_up_to(2 * spread)).await;
            for server in self
                .ranked_servers()
                .iter()
                .filter(|server| server.raft_id != upstream.0)
            {
                let is_lagging = *lagging.borrow() > 0;
                if is_lagging && let Some(candidate) = self.probe_caught_up(&address(server)).await {
                    return candidate;
                }
            }
            let _ = lagging.changed().await;
        }
    }

    fn heartbeat(&self) -> AgentHeartbeat {
        let node = Some(self.me.lock().clone());
        let node_index = self.local_node.lock().node_index;
        let claim = self.search.lock().claim();
        AgentHeartbeat {
            node,
            node_index,
            keys_digest: self.peers.keyring_hash().into(),
            events_within_ms: self.events.lock().window_ms(Instant::now()),
            settings: self.replica.settings.get(),
            ..claim
        }
    }

    /// Reports a running clone of this agent in the log and to `lictor doctor`. An empty address means that there is none.
    fn report_clone(&self, clone: &str) {
        let addresses = (!clone.is_empty()).then(|| (member_address(&self.me.lock()), clone.to_owned()));
        if self.replica.settings.set_clone(addresses.clone())
            && let Some((original, clone)) = addresses
        {
            tracing::error!(
                original,
                duplicate = clone,
                "the cluster refuses a duplicate of this agent, which has the same node name and ID; stop the duplicate"
            );
        }
    }

    /// Replaces the local keyring with the server's keys, which this agent needs to stay connected.
    async fn update_keys(&self, keys: Vec<Bytes>) {
        if keys.is_empty() || !self.peers.authenticates_servers() {
            return;
        }
        let peers = self.peers.clone();
        let changed = tokio::task::spawn_blocking(move || {
            peers.update_keys::<SecurityError>(|known| {
                *known = keys.into_iter().map(Vec::from).collect();
                Ok(())
            })
        });
        match changed.await {
            Ok(Ok(())) => tracing::info!("updated keyring from upstream server"),
            Ok(Err(error)) => tracing::warn!(%error, "failed to update keyring from upstream server"),
            // The blocking task was cancelled because the runtime is shutting down.
            Err(_) => {}
        }
    }

    /// Processes the response to the heartbeat that was sent at `sent`.
    async fn handle_heartbeat_reply(&self, mut reply: AgentHeartbeatReply, sent: Instant) {
        if Uuid::parse_str(&reply.cluster_id).ok().map(ClusterId) != self.peers.cluster() {
            // The server is stopping, and has sent an empty response.
            return;
        }
        self.search.lock().record_response(&reply, sent.elapsed());
        if reply.leader_notified {
            self.search.lock().record_acceptance();
            self.report_clone(&reply.clone_address);
            if sent.duration_since(self.leader_contact.send_replace(sent)) >= AGENT_ALIVE_WITHIN {
                // Meanwhile, the leader may have deregistered the node, or given it to a clone of this agent.
                self.local_node.lock().invalidate();
            }
        }
        self.update_keys(std::mem::take(&mut reply.keys)).await;
        let received = std::mem::take(&mut reply.events);
        for event in self.events.lock().filter_unseen(received, Instant::now()) {
            self.broadcasts.deliver(event);
        }
        if !reply.servers.is_empty() {
            let servers = std::mem::take(&mut reply.servers).into_iter();
            *self.servers.lock() = servers.map(|server| (server.raft_id, server)).collect();
        }
        let leader = (reply.direct_leader_id != 0).then_some(RaftId(reply.direct_leader_id));
        self.direct_leader
            .send_if_modified(|known| std::mem::replace(known, leader) != leader);
        let rows = reply.rows.take();
        self.update_local_node(
            &reply,
            rows.map(|rows| state_from_rows(rows, LogIndex(reply.applied))),
        );
    }

    /// Fetches the node's rows whenever a heartbeat response omits them, while heartbeats continue. After a
    /// failure, the next response triggers another attempt. Never returns.
    async fn fetch_omitted_rows(&self) {
        loop {
            self.rows_omitted.notified().await;
            let (Some(server), cluster) = (self.current_server(), self.cluster()) else {
                continue;
            };
            let fetched = async {
                let fetched = large_reply::fetch(&self.peers, server, rpc_kind::AGENT_ROWS, &[]);
                let mut reply: AgentHeartbeatReply = fetched.await?;
                let (rows, applied) = (reply.rows.take().unwrap_or_default(), LogIndex(reply.applied));
                let state = tokio::task::spawn_blocking(move || state_from_rows(rows, applied)).await?;
                Ok::<_, std::io::Error>((reply, state))
            };
            match fetched.await {
                Ok((reply, state)) if self.cluster() == cluster => {
                    self.update_local_node(&reply, Some(state));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to fetch this node's catalog entries; will retry");
                }
            }
            // Discard the requests of the heartbeats that were sent during the fetch.
            let _ = self.rows_omitted.notified().now_or_never();
        }
    }

    /// Updates the cached rows of the node from `reply`. `rows` is the state built from its rows, if it had any.
    fn update_local_node(&self, reply: &AgentHeartbeatReply, rows: Option<State>) {
        let mut local_node = self.local_node.lock();
        let was_replaced = local_node
            .replaced_at
            .replace(reply.replaced_at)
            .is_some_and(|before| before < reply.replaced_at);
        local_node.generation += u64::from(was_replaced);
        if reply.rows_omitted {
            // Anti-entropy does not wait for the first fetch, so it must run again once the rows have arrived.
            local_node.is_obsolete |= was_replaced || local_node.node_index == 0;
            self.rows_omitted.notify_one();
            return;
        }
        let was_obsolete = rows.is_some() && std::mem::take(&mut local_node.is_obsolete);
        let was_replaced = was_replaced || was_obsolete;
        // Ignore catalog rows that are older than the cached ones: they come from a lagging server and would hide recent
        // registrations.
        if let Some(state) = rows
            && (LogIndex(reply.applied) >= local_node.state.applied().0 || was_replaced)
        {
            local_node.state = state;
            local_node.node_index = reply.node_index;
            self.replica.view.store(Arc::new(local_node.state.clone()));
        }
        drop(local_node);
        if was_replaced {
            // This agent's registrations may be missing, for example after a snapshot restore. Wake anti-entropy to
            // register them again.
            self.replica.watches.wake(&[Dirty::All]);
        }
    }
}
