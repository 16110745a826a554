//! Passes the heartbeats of client agents to the leader, which alone decides whether an agent is alive.
//!
//! A follower relays an agent's first heartbeat at once, and responds with the leader's decision. It responds to later ones by
//! itself, and sends them to the leader in one batch per second, each with its age. It returns to single relays for an agent if
//! a batch fails or if the leader has a remark, for example about a clone of the agent.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lictor_core::{
    AgentHeartbeats, ClusterMembership, MonitoredNodes, ProposeError, UNREGISTERED_AGENTS_MAX,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{AgentAlive, AgentAliveBatch, AgentAliveBatchReply, AgentAliveReply};
use lictor_state::State;
use lictor_telemetry::Counter;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use crate::client_agent::server_connection::spread;
use crate::published_state::Replica;
use crate::transport::leader_forwarding::RetryPolicy;
use crate::transport::{Transport, rpc_kind};

/// Timeout for relaying heartbeats to the leader. A large cluster adds the time for which its leader can be slow.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between a follower's batches.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of heartbeats in one RPC. With the longest names and addresses, they fill half of it.
const BATCH_MAX: usize = 8192;

/// Relays heartbeats on a follower, and records them on the leader.
#[derive(Debug)]
pub(crate) struct HeartbeatRelay {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    /// Used only on the leader.
    heartbeats: Mutex<AgentHeartbeats>,
    refused: Counter,
}

impl HeartbeatRelay {
    pub(crate) fn new(replica: &Arc<Replica>, transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            transport: Arc::clone(transport),
            heartbeats: Mutex::default(),
            refused: Counter::default(),
        })
    }

    /// Removes and returns all heartbeat times. Called when this server gains or loses leadership.
    pub(crate) fn take(&self) -> AgentHeartbeats {
        std::mem::take(&mut self.heartbeats.lock())
    }

    /// Makes the next autopilot run examine the agents from which the previous leader had stopped receiving heartbeats.
    pub(crate) fn suspect<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let mut heartbeats = self.heartbeats.lock();
        names.for_each(|name| heartbeats.suspect(name));
    }

    /// Returns the nodes whose health the leader must examine in this autopilot run.
    pub(crate) fn monitored_nodes(&self, state: &State, membership: &ClusterMembership) -> MonitoredNodes {
        let mut heartbeats = self.heartbeats.lock();
        MonitoredNodes::collect(state, membership, &mut heartbeats, self.replica.clock.elapsed())
    }

    /// Returns how many more agents the leader tracks than the catalog has, the limit of that number, and the number
    /// of heartbeats that the leader has refused.
    pub(crate) fn unregistered(&self) -> (usize, usize, u64) {
        let count = self.heartbeats.lock().unregistered(&self.replica.view());
        (count, UNREGISTERED_AGENTS_MAX, self.refused.get())
    }

    /// Locks the heartbeat times, or fails if this server is not the leader. The role is checked under the lock. Otherwise a
    /// heartbeat could be acknowledged just after the times were taken for the next leader, which would count the agent as
    /// silent.
    fn lock_if_serving(&self) -> Result<MutexGuard<'_, AgentHeartbeats>, ProposeError> {
        let heartbeats = self.heartbeats.lock();
        let is_serving = self.replica.raft_status.is_serving();
        is_serving.then_some(heartbeats).ok_or(ProposeError::NoLeader)
    }

    /// Handles [`rpc_kind::AGENT_ALIVE`]: records, on the leader, a client agent's heartbeat or disconnect.
    pub(crate) fn handle_alive(&self, alive: AgentAlive) -> Result<AgentAliveReply, ProposeError> {
        let (view, mut heartbeats) = (self.replica.view(), self.lock_if_serving()?);
        let reply = heartbeats.record(alive, &view, self.replica.clock.elapsed());
        reply
            .ok_or(ProposeError::Overloaded)
            .inspect_err(|_| self.refused.inc())
    }

    /// Handles [`rpc_kind::AGENT_ALIVE_BATCH`].
    pub(crate) fn handle_batch(&self, batch: AgentAliveBatch) -> Result<AgentAliveBatchReply, ProposeError> {
        let (view, mut heartbeats) = (self.replica.view(), self.lock_if_serving()?);
        let now = self.replica.clock.elapsed();
        let unconfirmed = (0..).zip(batch.heartbeats).filter_map(|(position, alive)| {
            (heartbeats.record(alive, &view, now) != Some(AgentAliveReply::default())).then_some(position)
        });
        Ok(AgentAliveBatchReply {
            unconfirmed: unconfirmed.collect(),
        })
    }

    /// Passes a report about a client agent to the leader, at once or with the next batch. Returns the leader's decision,
    /// or `None` if the leader did not record the report.
    pub(crate) async fn relay(&self, alive: AgentAlive) -> Option<AgentAliveReply> {
        if self.is_leader() {
            return self.handle_alive(alive).ok();
        }
        let connected = &self.replica.connected_agents;
        if self.leader().is_none() {
            connected.unconfirm([&*alive.node]);
        }
        match connected.defer(alive) {
            Some(alive) => self.call_leader(rpc_kind::AGENT_ALIVE, &alive).await,
            None => Some(AgentAliveReply::default()),
        }
    }

    /// Returns the leader. If this server lags, that is the sender of the latest probe, because a stalled Raft thread may have
    /// missed an election.
    pub(super) fn leader(&self) -> Option<RaftId> {
        self.replica.lags_behind().or_else(|| self.replica.leader())
    }

    fn is_leader(&self) -> bool {
        self.leader() == Some(self.replica.me)
    }

    async fn send_batch(&self, heartbeats: &[AgentAlive]) {
        let batch = AgentAliveBatch {
            heartbeats: heartbeats.to_vec(),
        };
        let reply = if self.is_leader() {
            self.handle_batch(batch).ok()
        } else {
            self.call_leader(rpc_kind::AGENT_ALIVE_BATCH, &batch).await
        };
        let connected = &self.replica.connected_agents;
        match reply {
            Some(AgentAliveBatchReply { unconfirmed }) => {
                let unconfirmed = unconfirmed.iter().filter_map(|at| heartbeats.get(*at as usize));
                connected.unconfirm(unconfirmed.map(|alive| &*alive.node));
            }
            None => connected.unconfirm(heartbeats.iter().map(|alive| &*alive.node)),
        }
    }

    async fn call_leader<R: Message + Default>(&self, kind: u16, request: &impl Message) -> Option<R> {
        let agents = u32::try_from(self.replica.connections.agents()).unwrap_or(u32::MAX);
        let (leader, deadline) = (self.leader()?, Instant::now() + RELAY_TIMEOUT + spread(agents));
        let response = self.transport.call_leader(
            leader,
            kind,
            request.encode_to_vec().into(),
            RetryPolicy::Idempotent,
            deadline,
        );
        response.await.ok()
    }

    /// Reserves connections for the cluster's live agents. Returns their number if the open file limit is too low.
    fn reserve_connections(&self) -> Option<usize> {
        let counts = self.replica.view().row_counts();
        let agents = counts.agents.saturating_sub(counts.failed_nodes);
        (!self.replica.connections.reserve_for_agents(agents)).then_some(agents)
    }
}

/// Sends a follower's batches, and adapts the reserved connections to the number of agents. Returns when the node is
/// dropped.
pub(crate) async fn run_heartbeat_batches(relay: Weak<HeartbeatRelay>) {
    let mut ticker = tokio::time::interval(BATCH_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut has_warned = false;
    loop {
        ticker.tick().await;
        let Some(relay) = relay.upgrade() else { return };
        let too_many = relay.reserve_connections();
        if let Some(agents) = too_many.filter(|_| !has_warned) {
            tracing::warn!(
                agents,
                "the open file limit is too low to reserve connections for all client agents, so some may be refused when \
                 another server fails; raise it to at least four files per agent"
            );
        }
        has_warned = too_many.is_some();
        for batch in relay.replica.connected_agents.take_deferred().chunks(BATCH_MAX) {
            relay.send_batch(batch).await;
        }
    }
}
