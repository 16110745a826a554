//! The server to which this process forwards HTTP requests: a client agent's upstream server, the leader of a server
//! that lags, or a server of another datacenter.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_peer::{NotSentReason, Peers, RawStream};
use lictor_proto::v1::WritesSinceReply;
use lictor_proto::{LogIndex, RaftId};
use prost::Message as _;
use uuid::Uuid;

use crate::client_agent::direct_path::{DIRECT_TUNNEL, dial_delay};
use crate::client_agent::server_connection::{RETRY_PAUSE, Upstream};
use crate::federation::remote_datacenter::RemoteDatacenter;
use crate::published_state::{RPC_HOLD_TIMEOUT, Replica};
use crate::transport::{Transport, rpc_kind};

/// How long a server may take to send its first bytes on a new tunnel.
const GREETING_TIMEOUT: Duration = Duration::from_millis(1500);

/// The server to which this process forwards HTTP requests. Clones follow the same server.
#[derive(Debug, Clone)]
pub struct Destination(Target);

#[derive(Debug, Clone)]
enum Target {
    Upstream(Arc<Upstream>),
    Leader(Arc<Leader>),
    Datacenter(Arc<RemoteDatacenter>),
}

#[derive(Debug)]
struct Leader {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
}

impl Destination {
    pub(crate) fn upstream(upstream: &Arc<Upstream>) -> Self {
        Self(Target::Upstream(Arc::clone(upstream)))
    }

    pub(crate) fn leader(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Self {
        let (replica, transport) = (Arc::clone(replica), Arc::clone(transport));
        Self(Target::Leader(Arc::new(Leader { replica, transport })))
    }

    /// Returns the destination of the requests for another datacenter.
    pub fn datacenter(datacenter: Arc<RemoteDatacenter>) -> Self {
        Self(Target::Datacenter(datacenter))
    }

    /// Returns whether the server is in another datacenter, so that a round trip may take long.
    pub fn is_distant(&self) -> bool {
        matches!(self.0, Target::Datacenter(_))
    }

    /// Returns whether this process is a server that forwards to its leader.
    pub fn is_own_leader(&self) -> bool {
        matches!(self.0, Target::Leader(_))
    }

    /// Waits until it is known whether another datacenter is reachable, and returns the error for the client if it is not. A
    /// blocking query (`is_blocking`) keeps waiting through a short network partition. Returns `None` within this datacenter.
    pub async fn outage(&self, is_blocking: bool) -> Option<String> {
        match &self.0 {
            Target::Datacenter(datacenter) => Box::pin(datacenter.wait_for_server(is_blocking)).await.err(),
            Target::Upstream(_) | Target::Leader(_) => None,
        }
    }

    /// Returns the current server, if there is one.
    pub fn server(&self) -> Option<RaftId> {
        match &self.0 {
            Target::Upstream(upstream) => upstream.current_server(),
            Target::Leader(leader) => leader.server(),
            Target::Datacenter(datacenter) => datacenter.server(),
        }
    }

    /// Waits until [`Self::server`] differs from `known`.
    pub async fn changed(&self, known: RaftId) {
        match &self.0 {
            Target::Upstream(upstream) => upstream.server_changed(known).await,
            // Box this rare future, so that it does not enlarge that of an agent's blocking query.
            Target::Leader(leader) => Box::pin(leader.changed(known)).await,
            Target::Datacenter(datacenter) => Box::pin(datacenter.changed(known)).await,
        }
    }

    /// Waits until another server has taken the place of `known`, or this server has become the leader itself. Unlike
    /// [`Self::changed`], it keeps waiting while this datacenter has no server.
    pub async fn replaced(&self, known: RaftId) {
        match &self.0 {
            Target::Upstream(upstream) => upstream.server_replaced(known).await,
            Target::Leader(leader) => leader.replaced(known).await,
            Target::Datacenter(datacenter) => datacenter.changed(known).await,
        }
    }

    /// Waits until the destination has had no leader for about seven seconds. Returns immediately while that is so.
    pub async fn leader_contact_lost(&self) {
        match &self.0 {
            Target::Upstream(upstream) => upstream.leader_contact_lost().await,
            Target::Leader(leader) => Box::pin(leader.contact_lost()).await,
            Target::Datacenter(datacenter) => Box::pin(datacenter.leader_contact_lost()).await,
        }
    }

    /// Opens a tunnel to the HTTP API of the current server, and returns it with that server's Raft ID. A client agent waits
    /// for a server, unless it has never known one.
    pub async fn open_tunnel(&self) -> Result<(RaftId, RawStream), NotSentReason> {
        let (server, address, stream) = match &self.0 {
            Target::Upstream(upstream) => {
                self.open_stream(upstream.wait_for_server().await, Some(&upstream.peers))
                    .await?
            }
            Target::Leader(leader) => {
                self.open_stream(leader.server(), leader.transport.peers())
                    .await?
            }
            Target::Datacenter(datacenter) => {
                let (server, stream) = datacenter.open_stream().await?;
                (server.raft_id, server.address.into(), stream)
            }
        };
        Ok((server, self.await_greeting(server, &address, stream).await?))
    }

    /// Waits for a server's first bytes on a new tunnel. The server closes the stream instead if this process is over its
    /// stream limit.
    async fn await_greeting(
        &self,
        server: RaftId,
        address: &str,
        mut stream: RawStream,
    ) -> Result<RawStream, NotSentReason> {
        match tokio::time::timeout(GREETING_TIMEOUT, stream.wait_for_data()).await {
            Ok(Ok(())) => Ok(stream),
            Ok(Err(_)) if self.is_distant() => {
                self.report_failure(server);
                Err(NotSentReason::Unreachable(format!(
                    "the server at {address} closed the new connection"
                )))
            }
            Ok(Err(_)) => Err(NotSentReason::Unreachable(format!(
                "the server at {address} closed the new connection; if it is at its connection limit, raise its open \
                 file limit"
            ))),
            Err(_) => Err(NotSentReason::Timeout),
        }
    }

    /// Opens the stream of a tunnel within this datacenter, and returns it with the server's Raft ID and address.
    async fn open_stream(
        &self,
        server: Option<RaftId>,
        peers: Option<&Peers>,
    ) -> Result<(RaftId, Arc<str>, RawStream), NotSentReason> {
        let unknown = || NotSentReason::Unreachable(self.explain_missing_server());
        let (server, peers) = server.zip(peers).ok_or_else(unknown)?;
        let address = peers.address_of(server).unwrap_or_default();
        let opened = tokio::select! {
            opened = peers.open_bulk_stream(server, rpc_kind::AGENT_TUNNEL, &[]) => opened,
            () = self.changed(server) => return Err(NotSentReason::Timeout),
        };
        Ok((
            server,
            address,
            opened.inspect_err(|_| self.report_failure(server))?.into_raw(),
        ))
    }

    /// Reports a failure of `server`. If requests still go to that server, this process looks for another. A lagging server has
    /// no alternative to its leader, and ignores the report.
    pub fn report_failure(&self, server: RaftId) {
        match &self.0 {
            Target::Upstream(upstream) => upstream.report_server_failure(server),
            Target::Datacenter(datacenter) => datacenter.report_failure(server),
            Target::Leader(_) => {}
        }
    }

    /// Returns a recent committed index if `server` has confirmed that it deduplicates retried writes.
    pub fn writes_since(&self, server: RaftId) -> Option<LogIndex> {
        match &self.0 {
            Target::Upstream(upstream) => upstream.writes_since(server),
            Target::Leader(leader) => leader.replica.writes_since(),
            Target::Datacenter(datacenter) => datacenter.writes_since(),
        }
    }

    /// On a client agent, asks the upstream server for a recent committed index of another datacenter. Returns `None` if
    /// that server knows none, or does not respond before `deadline`.
    pub async fn writes_since_in(&self, datacenter: &str, deadline: Instant) -> Option<LogIndex> {
        let Target::Upstream(upstream) = &self.0 else {
            return None;
        };
        let name = Bytes::copy_from_slice(datacenter.as_bytes());
        let asking = async {
            loop {
                let server = upstream.wait_for_server().await?;
                tokio::select! {
                    response = upstream.peers.call(server, rpc_kind::WAN_WRITES_SINCE, name.clone(), deadline) => {
                        if let Ok(response) = response {
                            return WritesSinceReply::decode(response).ok()?.writes_since.map(LogIndex);
                        }
                    }
                    () = upstream.server_changed(server) => {}
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::time::timeout_at(deadline.into(), asking).await.ok()?
    }

    /// Returns a counter that increases whenever this process's primary key or certificate changes. A connection opened at an
    /// earlier value was authenticated with the old one. For another datacenter, the counter also increases after a network
    /// partition, which may have left the connections stalled.
    pub fn key_generation(&self) -> u64 {
        match &self.0 {
            Target::Upstream(upstream) => upstream.peers.key_epoch(),
            Target::Leader(leader) => leader.transport.peers().map_or(0, Peers::key_epoch),
            Target::Datacenter(datacenter) => datacenter.generation(),
        }
    }

    /// Returns the ID of the destination's cluster, or `None` if the destination is this server's own leader. It changes with a
    /// recovery from quorum loss.
    pub fn cluster(&self) -> Option<Uuid> {
        match &self.0 {
            Target::Upstream(upstream) => Some(upstream.cluster()?.0),
            Target::Leader(_) => None,
            Target::Datacenter(datacenter) => datacenter.cluster(),
        }
    }

    /// Returns whether this process knows any server, so that waiting for one can succeed.
    pub fn knows_servers(&self) -> bool {
        match &self.0 {
            Target::Upstream(upstream) => upstream.has_known_a_server(),
            Target::Leader(_) | Target::Datacenter(_) => true,
        }
    }

    /// Returns the error text for a request that cannot be forwarded for lack of a server.
    pub fn explain_missing_server(&self) -> String {
        match &self.0 {
            Target::Upstream(upstream) => upstream.explain_missing_server(),
            Target::Leader(_) => "No cluster leader".to_owned(),
            Target::Datacenter(datacenter) => datacenter.explain_outage(),
        }
    }
}

/// The direct path, on which a client agent sends requests straight to the leader instead of through its upstream server. These
/// methods do nothing for other destinations.
impl Destination {
    fn agent(&self) -> Option<&Upstream> {
        match &self.0 {
            Target::Upstream(upstream) => Some(upstream),
            Target::Leader(_) | Target::Datacenter(_) => None,
        }
    }

    /// Returns the leader, if this client agent should send requests to it directly. That requires an upstream server that is a
    /// follower in contact with the leader, and a cluster that deduplicates retried writes.
    pub fn direct_leader(&self) -> Option<RaftId> {
        let agent = self.agent()?;
        let leader = *agent.direct_leader.borrow();
        leader.filter(|leader| agent.current_server().is_some_and(|upstream| upstream != *leader))
    }

    /// Waits until the upstream server names another leader than `known`, or `known` has become the upstream server.
    ///
    /// It keeps waiting while the upstream server names no leader. That also happens when the leader is merely too overloaded
    /// to confirm heartbeats. If the agents then retried their requests in flight, that leader would receive them all a second
    /// time.
    pub async fn direct_leader_replaced(&self, known: RaftId) {
        let Some(agent) = self.agent() else { return };
        let (mut leaders, mut upstreams) = (agent.direct_leader.subscribe(), agent.current.subscribe());
        // Neither wait can fail, because `self` keeps the senders.
        tokio::select! {
            _ = leaders.wait_for(|leader| leader.is_some_and(|leader| leader != known)) => {}
            _ = upstreams.wait_for(|upstream| *upstream == Some(known)) => {}
        }
    }

    /// Returns the random time to wait before [`Self::open_direct_tunnel`], so that the agents do not all dial a new leader at
    /// once. It is at most 2.5 ms per agent in the cluster, and at most 25 s.
    pub fn direct_dial_delay(&self) -> Duration {
        dial_delay(self.agent().map_or(0, Upstream::agents))
    }

    /// Returns the address at which the direct path reaches `leader`, as `HOST:PORT`.
    pub fn direct_address(&self, leader: RaftId) -> Option<String> {
        self.agent()?.address_of(leader)
    }

    /// Opens a tunnel to the HTTP API of `leader`.
    ///
    /// # Errors
    ///
    /// Returns an error if the leader is unknown, unreachable or full.
    pub async fn open_direct_tunnel(&self, leader: RaftId) -> Result<RawStream, NotSentReason> {
        let agent = self.agent().ok_or(NotSentReason::UnknownPeer)?;
        let address = agent.address_of(leader).ok_or(NotSentReason::UnknownPeer)?;
        let opening =
            (agent.peers).open_bulk_stream_at(&address, leader, rpc_kind::AGENT_TUNNEL, DIRECT_TUNNEL);
        self.await_greeting(leader, &address, opening.await?.into_raw())
            .await
    }

    /// Records that the leader has applied a write from the direct path, at or below `index`.
    pub fn record_direct_write(&self, index: LogIndex) {
        if let Some(agent) = self.agent() {
            agent.last_write.lock().record(index, Instant::now());
        }
    }

    /// Returns the log index for which a stale read should wait, if this agent has just written on the direct path.
    pub fn last_direct_write(&self) -> Option<LogIndex> {
        self.agent()?.last_write.lock().get(Instant::now())
    }
}

impl Leader {
    /// Returns the server to forward to, which is the leader that sent the latest probe. If this server has become the leader
    /// since, the requests that it was already forwarding still need a destination. Any other running voter will do, because a
    /// follower can serve them too.
    fn server(&self) -> Option<RaftId> {
        if self.replica.time_since_probe().is_some() {
            return *self.replica.lag.prober.borrow();
        }
        let membership = self.replica.membership();
        let mut voters = membership.members().voters();
        voters.find(|id| *id != self.replica.me && self.transport.link_to(*id).is_alive())
    }

    async fn changed(&self, known: RaftId) {
        let mut probers = self.replica.lag.prober.subscribe();
        let mut roles = self.replica.raft_status.subscribe_role();
        while self.server() == Some(known) {
            // Neither wait can fail, because `self` keeps the senders.
            tokio::select! {
                _ = probers.changed() => {}
                _ = roles.changed() => {}
                // On a leader, `server` also depends on which voters are connected. No channel reports changes of that, so
                // poll.
                () = tokio::time::sleep(Duration::from_secs(1)), if self.replica.raft_status.is_serving() => {}
            }
        }
    }

    async fn replaced(&self, known: RaftId) {
        let mut probers = self.replica.lag.prober.subscribe();
        let mut roles = self.replica.raft_status.subscribe_role();
        while self.replica.time_since_probe().is_some() && self.server() == Some(known) {
            // Neither wait can fail, because `self` keeps the senders.
            tokio::select! {
                _ = probers.changed() => {}
                _ = roles.changed() => {}
            }
        }
    }

    async fn contact_lost(&self) {
        loop {
            let last_contact =
                Duration::from_millis(self.replica.raft_status.last_contact_ms(self.replica.clock.now()));
            let silence = self
                .replica
                .time_since_probe()
                .unwrap_or_default()
                .min(last_contact);
            match RPC_HOLD_TIMEOUT.saturating_sub(silence) {
                Duration::ZERO => return,
                left => tokio::time::sleep(left).await,
            }
        }
    }
}
