//! The local replica: the state and the Raft status that the pipeline publishes, and the inbox through which
//! other threads reach the pipeline. Every subsystem builds on it.

pub(crate) mod disk_monitor;
pub(crate) mod lag;
pub(crate) mod raft_status;
pub(crate) mod rebuild_request;
pub(crate) mod value_loading;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use lictor_core::{ClusterMembership, Event, ProposeError, ReadWatermark, Role, Timers};
use lictor_peer::ConnectionBudget;
use lictor_proto::v1::MemberSettings;
use lictor_proto::{LogIndex, RaftId, Term};
use lictor_raft::{Input, LogPosition};
use lictor_state::{State, ValueStore};
use lictor_watch::Registry;

use crate::clock::Clock;
use crate::connected_agents::ConnectedAgents;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::node_identity::Identity;
use crate::published_state::disk_monitor::DiskMonitor;
use crate::published_state::lag::Lag;
use crate::published_state::raft_status::RaftStatus;
use crate::published_state::rebuild_request::RebuildRequest;

/// How long reads and writes wait for a leader, unless they run within [`with_hold_timeout`].
pub const RPC_HOLD_TIMEOUT: Duration = Duration::from_secs(7);
/// Delay before retrying a request that did not reach the leader, unless the leader changes first.
pub(crate) const LEADER_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Interval at which a server with a blocked apply stage gives up any leadership that it has won.
const AVOID_LEADERSHIP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of events queued for the Raft thread. Further Raft messages and commit hints are
/// dropped, and Raft retransmits what it needs.
pub(crate) const INBOX_MAX: usize = 16 * 1024;

tokio::task_local! {
    static HOLD_TIMEOUT: Duration;
}

/// Runs `request`, whose reads, writes and renewals then wait for a leader for `timeout` (Consul: `rpc_hold_timeout`).
///
/// The timeout is set per request and not per node, because a blocking query on a lock needs a short one. Its client must learn
/// that there is no leader before the lock-delay ends, even if the operator lets other requests wait longer.
pub fn with_hold_timeout<F: Future>(timeout: Duration, request: F) -> impl Future<Output = F::Output> {
    HOLD_TIMEOUT.scope(timeout, request)
}

/// Returns how long the current request waits for a leader.
pub fn hold_timeout() -> Duration {
    HOLD_TIMEOUT
        .try_with(|timeout| *timeout)
        .unwrap_or(RPC_HOLD_TIMEOUT)
}

/// A summary of this server's Raft status.
#[derive(Debug, Clone)]
pub struct Status {
    /// `address:port` of the leader, or an empty string if none is known.
    pub leader: String,
    /// Whether this server is the leader and is serving requests.
    pub is_leader: bool,
    /// `address:port` of all voters.
    pub peers: Vec<String>,
    /// The current term.
    pub term: Term,
    /// Commit index.
    pub commit: LogIndex,
    /// Applied index.
    pub applied: LogIndex,
    /// Last index of the log.
    pub last: LogIndex,
}

/// This node's replica of the state machine, with its Raft status. Any thread may read it.
///
/// HTTP handlers reach this type without a permit, so its public methods must have no effects.
#[derive(Debug)]
pub struct Replica {
    pub(crate) identity: Identity,
    /// Raft ID of this server.
    pub(crate) me: RaftId,
    pub(crate) clock: Clock,
    /// The latest applied state, which readers see. On a server, only the apply stage writes it.
    pub(crate) view: ArcSwap<State>,
    /// Membership as of the last applied membership change.
    pub(crate) membership: ArcSwap<ClusterMembership>,
    /// Wakes the discovery of other datacenters, for example because the membership has changed.
    pub(crate) wake_federation: tokio::sync::Notify,
    /// The name of the primary datacenter, if ACLs are enabled and this datacenter is a secondary.
    pub(crate) acl_primary: OnceLock<String>,
    pub(crate) raft_status: RaftStatus,
    pub(crate) lag: Lag,
    pub(crate) disk: DiskMonitor,
    pub(crate) rebuild: RebuildRequest,
    /// Holds the large values. Set when the pipeline starts, unless they stay in memory.
    pub(crate) value_store: OnceLock<Arc<dyn ValueStore>>,
    /// The highest log position served to readers. Set when the pipeline starts.
    pub(crate) read_watermark: OnceLock<ReadWatermark>,
    /// Blocking queries that wait for a change of `view`.
    pub(crate) watches: Registry,
    /// The expiry timers.
    pub(crate) timers: Arc<Timers>,
    /// Mailbox of the Raft thread.
    pub(crate) inbox: Mailbox<Event>,
    pub(crate) metrics: Metrics,
    pub(crate) settings: SettingsSource,
    pub(crate) connected_agents: ConnectedAgents,
    /// The limit on the inbound connections of the peer transport and the HTTP server.
    pub(crate) connections: ConnectionBudget,
}

/// Provides this member's current security settings, some of which change at run time.
#[derive(Default)]
pub(crate) struct SettingsSource {
    source: parking_lot::Mutex<Option<Box<dyn Fn() -> MemberSettings + Send>>>,
    /// This member's address and that of a running clone of it.
    clone_addresses: parking_lot::Mutex<Option<(String, String)>>,
}

impl SettingsSource {
    pub(crate) fn set(&self, source: Box<dyn Fn() -> MemberSettings + Send>) {
        *self.source.lock() = Some(source);
    }

    /// Returns whether the addresses have changed.
    pub(crate) fn set_clone(&self, addresses: Option<(String, String)>) -> bool {
        let mut current = self.clone_addresses.lock();
        std::mem::replace(&mut *current, addresses) != *current
    }

    /// Returns `None` until the source has been set.
    pub(crate) fn get(&self) -> Option<MemberSettings> {
        let mut settings = self.source.lock().as_ref().map(|source| source())?;
        (settings.address, settings.clone_address) = self.clone_addresses.lock().clone().unwrap_or_default();
        Some(settings)
    }
}

impl std::fmt::Debug for SettingsSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SettingsSource").finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates an empty replica without a leader.
    pub(crate) fn new(identity: Identity, me: RaftId, clock: Clock, watches: Registry) -> Self {
        Self {
            identity,
            me,
            clock,
            settings: SettingsSource::default(),
            connected_agents: ConnectedAgents::default(),
            connections: ConnectionBudget::default(),
            view: ArcSwap::default(),
            membership: ArcSwap::default(),
            wake_federation: tokio::sync::Notify::new(),
            acl_primary: OnceLock::new(),
            raft_status: RaftStatus::new(),
            lag: Lag::default(),
            disk: DiskMonitor::default(),
            rebuild: RebuildRequest::default(),
            value_store: OnceLock::new(),
            read_watermark: OnceLock::new(),
            watches,
            timers: Arc::default(),
            inbox: Mailbox::new(usize::MAX),
            metrics: Metrics::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Arc<Self> {
        Arc::new(Self::new(
            Identity::for_test(),
            RaftId(1),
            Clock::start(),
            Registry::new(10).unwrap(),
        ))
    }

    /// Sends an event to the Raft thread. The event is dropped if that thread has stopped.
    pub(crate) fn notify(&self, event: impl Into<Event>) {
        let _ = self.inbox.push(event.into());
    }

    /// Returns the latest applied state: a consistent, immutable view that later writes do not affect.
    pub fn view(&self) -> arc_swap::Guard<Arc<State>> {
        self.view.load()
    }

    /// Returns the index of the last log entry that is visible to readers on this server.
    pub fn applied_index(&self) -> LogIndex {
        self.raft_status.applied_index()
    }

    /// On a server, returns the name of the primary datacenter if its ACLs have not been replicated into `state` yet. All
    /// requests must then be denied, even those without a token: the default policy might allow what the primary's anonymous
    /// token denies.
    pub(crate) fn unreplicated_primary(&self, state: &State) -> Option<&str> {
        let primary = self.acl_primary.get()?;
        state.has_no_acl_data().then_some(primary)
    }

    /// Returns whether this is a server of a secondary datacenter into which the primary's ACLs have been replicated.
    pub(crate) fn has_replicated_acls(&self) -> bool {
        self.acl_primary.get().is_some() && self.view().acl_source().is_some()
    }

    /// Records this log position as served to readers, before the state at that position becomes visible.
    /// Does nothing while stale reads are not yet allowed.
    pub(crate) fn advance_read_watermark(&self, (index, term): (LogIndex, Term)) {
        let is_readable = self
            .raft_status
            .stale_reads_from()
            .is_some_and(|from| from <= index);
        if let (true, Some(read_watermark)) = (is_readable, self.read_watermark.get()) {
            read_watermark.advance(LogPosition { index, term });
        }
    }

    /// Waits until this server has applied `index`. Returns `false` at the deadline, which is needed because
    /// a removed server would wait forever.
    pub(crate) async fn catch_up(&self, index: LogIndex, deadline: Instant) -> bool {
        let applied = self.raft_status.wait_applied(index);
        matches!(
            tokio::time::timeout_at(deadline.into(), applied).await,
            Ok(Ok(()))
        )
    }

    /// Waits like [`Self::catch_up`] for an entry that the leader has applied. The entry is known to be
    /// committed, so this reports the commit to Raft instead of waiting for the leader's next message.
    pub(crate) async fn catch_up_to_committed(&self, entry: LogPosition, deadline: Instant) -> bool {
        if self.raft_status.commit_index() < entry.index {
            // A stalled Raft thread would otherwise get one more event for each forwarded write.
            let _ = self
                .inbox
                .push_if_below(INBOX_MAX, Input::Committed(entry).into());
        }
        self.catch_up(entry.index, deadline).await
    }

    /// Returns the membership as of the last applied change. It is empty until this server is part of a
    /// cluster.
    pub fn membership(&self) -> Arc<ClusterMembership> {
        self.membership.load_full()
    }

    /// Returns whether the cluster has any other server.
    pub(crate) fn has_peers(&self) -> bool {
        self.membership
            .load()
            .servers()
            .any(|server| server.raft_id != self.me.0)
    }

    /// Returns whether this server has applied its own removal from the cluster. A removed server receives no
    /// more messages from the leader.
    pub fn was_removed(&self) -> bool {
        let membership = self.membership.load();
        let members = membership.members();
        // A joining server that has not received the state yet has no voters, and does not count as removed.
        members.voters().next().is_some() && !members.contains(self.me)
    }

    /// Rejects an operation that needs a cluster version which some members do not support.
    pub(crate) fn check_cluster_version(&self, needed: u32) -> Result<(), ProposeError> {
        if needed == 0 || needed <= self.membership.load().cluster_version() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "this operation requires cluster version {needed}, which not all servers support yet; \
             run `lictor operator version` to find the servers to upgrade"
        )))
    }

    /// Returns the current leader, if this server knows one.
    pub fn leader(&self) -> Option<RaftId> {
        match self.raft_status.role() {
            Role::Leader => Some(self.me),
            Role::Follower(leader) => Some(leader),
            Role::NoLeader | Role::Stopping => None,
        }
    }

    /// Waits until [`Self::leader`] differs from `known`.
    pub async fn leader_changed(&self, known: Option<RaftId>) {
        let mut roles = self.raft_status.subscribe_role();
        // `wait_for` would hold the role's read lock while `leader` takes it again. If the Raft thread began to set the role
        // in between, both would wait forever. The wait fails only if the sender was dropped together with the `Node`.
        while self.leader() == known && roles.changed().await.is_ok() {}
    }

    /// Transfers leadership away whenever this server has it. Runs while the apply stage is blocked on a load,
    /// because the log stays current, so the server can win an election and would then serve nothing.
    pub(crate) async fn avoid_leadership(&self) -> Infallible {
        loop {
            tokio::time::sleep(AVOID_LEADERSHIP_INTERVAL).await;
            self.notify(Event::TransferLeadership(None));
        }
    }

    /// Returns the current Raft status of this server.
    pub fn status(&self) -> Status {
        let membership = self.membership.load();
        let address = |id: RaftId| membership.address(id);
        Status {
            leader: self.leader().and_then(address).unwrap_or_default(),
            is_leader: self.raft_status.is_serving(),
            peers: membership.members().voters().filter_map(address).collect(),
            term: self.raft_status.term(),
            commit: self.raft_status.commit_index(),
            applied: self.raft_status.applied_index(),
            last: self.raft_status.last_index(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn commit_hints_do_not_accumulate_while_the_raft_thread_is_stalled() {
        let replica = Replica::for_test();
        let entry = LogPosition {
            index: LogIndex(1),
            ..LogPosition::ZERO
        };
        let deadline = Instant::now() + RPC_HOLD_TIMEOUT;

        for _ in 0..2 * INBOX_MAX {
            let waiting = replica.catch_up_to_committed(entry, deadline);
            assert_eq!(waiting.now_or_never(), None);
        }

        assert_eq!(replica.inbox.depth().0, INBOX_MAX);
    }

    #[test]
    fn waiting_for_another_leader_does_not_deadlock_with_a_change_of_role() {
        const WAITS: usize = 200_000;
        let replica = Replica::for_test();
        let is_done = Arc::new(AtomicBool::new(false));
        let (done, finished) = mpsc::channel();
        // The threads are not joined, so that a deadlock fails the test instead of hanging it.
        std::thread::spawn({
            let (replica, is_done) = (Arc::clone(&replica), Arc::clone(&is_done));
            move || {
                while !is_done.load(Ordering::Relaxed) {
                    replica.raft_status.set_role(Role::Follower(RaftId(2)));
                    replica.raft_status.set_role(Role::NoLeader);
                }
            }
        });

        std::thread::spawn(move || {
            for _ in 0..WAITS {
                let _ = replica.leader_changed(None).now_or_never();
            }
            let _ = done.send(());
        });

        let outcome = finished.recv_timeout(Duration::from_secs(60));
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(outcome, Ok(()), "the waiter and the Raft thread block each other");
    }
}
