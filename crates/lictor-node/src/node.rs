//! The [`Node`] handle: starts and stops the pipeline, proposes commands and renews sessions.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use lictor_core::{
    AutopilotConfig, ClusterHealth, ClusterMembership, Event, HealthCallback, Role, Server, Timers,
};
use lictor_peer::{Peers, RaftSendError};
use lictor_proto::limits::SESSION_TTL_MIN;
use lictor_proto::v1::{KvLock, MembersContext, ServerRow, SessionCreate, SessionRow, SessionTtlMinSet};
use lictor_proto::{Command, LogIndex, RaftId, SessionId, Term};
use lictor_raft::{
    Input, LogPosition, LogStore, MemberChange, PeerMessage, Proposal, ProposalId, StateMetadata,
};
use lictor_session::RenewOutcome;
use lictor_state::{KvRow, KvWriteDetails, Outcome, RefusalReason, State, WatchScope};
use lictor_telemetry::request_trace;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::runtime;
use tokio::sync::{broadcast, oneshot};

use crate::ReadWatermark;
use crate::cluster::raft_snapshot::PinnedSnapshots;
use crate::cluster::{
    Bootstrapper, ClientAgents, Network, PeerHandler, PeerTransport, ReadIndexWaiters, StateHasher, Upstream,
    WanMembers, rpc_kind, run_consistency_checks, run_waiter_reporter, run_wan_probes,
};
use crate::lock_waiters::LocalWaiters;
use crate::log_tail::LogTailSource;
use crate::mailbox::Mailbox;
use crate::metrics::{Metrics, StageBacklogs};
use crate::pending_proposals::{PendingProposals, ProposalClass, ProposalResult, ResultDetail};
use crate::pipeline::{
    ApplyWork, ApplyWorker, BACKLOG_BYTES, CheckpointThread, Clock, LogWork, LogWorker, RaftThread, Stage,
    Standby, now,
};
use crate::raft_status::RaftStatus;
use crate::restore::StagingDir;
use crate::session_ttl;
use crate::{Checkpoint, Consistency, Identity, ProposeError, Registry, Status, Topic};

/// How long a proposal waits for capacity in the proposal queue before it is rejected.
pub(crate) const BACKPRESSURE_TIMEOUT: Duration = Duration::from_millis(50);
/// How long reads and writes wait for a leader (Consul: `rpc_hold_timeout`).
pub(crate) const RPC_HOLD_TIMEOUT: Duration = Duration::from_secs(7);
/// Delay before retrying a request that did not reach the leader, unless the leader changes first.
pub(crate) const LEADER_RETRY_DELAY: Duration = Duration::from_millis(25);

/// Number of broadcasts by which a slow subscriber may lag before it loses some.
const BROADCAST_BUFFER: usize = 256;

/// A handle to a running server or client agent. Clones refer to the same node.
#[derive(Clone, Debug)]
pub struct Node(Arc<Shared>);

/// State shared between the [`Node`] handle and the pipeline threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) identity: Identity,
    /// The published state, as of the last applied batch. On a server, only the apply stage writes it.
    pub(crate) view: ArcSwap<State>,
    pub(crate) watches: Registry,
    pub(crate) pending: PendingProposals,
    /// Mailbox of the Raft thread.
    pub(crate) raft: Mailbox<Event>,
    /// Wakes the standby Raft thread when the active one stalls on a disk write.
    pub(crate) standby: Standby,
    pub(crate) raft_status: RaftStatus,
    /// The highest log position served to readers. Set when the pipeline starts.
    pub(crate) read_watermark: OnceLock<ReadWatermark>,
    pub(crate) metrics: Metrics,
    /// Backlogs of the pipeline stages. Set when the pipeline starts.
    pub(crate) stages: OnceLock<StageBacklogs>,
    pub(crate) timers: Arc<Timers>,
    pub(crate) lock_waiters: LocalWaiters,
    /// Access to the Raft log for backup streams.
    pub(crate) log_tail: LogTailSource,
    pub(crate) staging: StagingDir,
    pub(crate) clock: Clock,
    /// Raft ID of this server.
    pub(crate) me: RaftId,
    /// Membership as of the last applied membership change.
    pub(crate) membership: ArcSwap<ClusterMembership>,
    pub(crate) read_index: ReadIndexWaiters,
    /// Raft snapshots that followers may fetch.
    pub(crate) pinned: PinnedSnapshots,
    pub(crate) state_hasher: StateHasher,
    /// Transport to other servers. Unset if the node has no server RPC port.
    pub(crate) transport: OnceLock<Arc<dyn PeerTransport>>,
    /// The concrete network behind `transport`, for code that needs more than the trait offers. Unset in the
    /// simulator.
    pub(crate) net: OnceLock<Arc<Network>>,
    /// Server-side state about client agents.
    pub(crate) agents: ClientAgents,
    /// Known servers of other datacenters.
    pub(crate) wan: WanMembers,
    /// Connection to the servers. Set only on a client agent.
    pub(crate) upstream: OnceLock<Arc<Upstream>>,
    /// Locally configured autopilot settings. Replicated settings take precedence.
    pub(crate) autopilot: ArcSwap<AutopilotConfig>,
    /// Locally configured minimum session TTL. The effective value is the leader's, which is replicated in
    /// the state.
    session_ttl_min: Mutex<Duration>,
    /// Delivers broadcasts from other servers to local subscribers.
    pub(crate) broadcasts: broadcast::Sender<Bytes>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Shared {
    /// Sends an event to the Raft thread. The event is dropped if that thread has stopped.
    pub(crate) fn notify(&self, event: impl Into<Event>) {
        let _ = self.raft.push(event.into());
    }

    /// Sends a Raft message. If it cannot be sent, reports the peer to Raft as unreachable.
    pub(crate) fn send(&self, message: PeerMessage) {
        let to = message.to;
        let sent = self
            .transport
            .get()
            .map(|transport| transport.send_raft(to, message.urgent, message.bytes.into()));
        if let Some(Err(RaftSendError::TooLarge)) = sent {
            // Log an error, because Raft will retry this message forever.
            tracing::error!(
                peer = self.membership.load().name(to),
                peer_id = to.0,
                "failed to send Raft message: it exceeds the transport's size limit"
            );
        }
        if !matches!(sent, Some(Ok(()))) {
            self.notify(Input::Unreachable(to));
        }
    }

    /// Spawns a background task on the transport's runtime. Without a transport, only request handlers spawn
    /// tasks, so the current runtime is used.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self.transport.get() {
            Some(transport) => transport.spawn(Box::pin(task)),
            None => drop(tokio::spawn(task)),
        }
    }

    /// Advances the read watermark before the state at this position is published. Does nothing while stale
    /// reads are not yet allowed.
    pub(crate) fn advance_read_watermark(&self, (index, term): (LogIndex, Term)) {
        let is_readable = self
            .raft_status
            .stale_reads_from()
            .is_some_and(|from| from <= index);
        if let (true, Some(read_watermark)) = (is_readable, self.read_watermark.get()) {
            read_watermark.advance(LogPosition { index, term });
        }
    }

    /// Publishes a new membership and updates the peer connections to match it.
    pub(crate) fn set_membership(&self, membership: Arc<ClusterMembership>) {
        if let Some(net) = self.net.get() {
            net.sync_peers(self, &membership);
        }
        self.membership.store(Arc::clone(&membership));
        self.notify(Event::MembershipChanged(membership));
    }

    /// Returns whether the cluster has any other server.
    pub(crate) fn has_peers(&self) -> bool {
        self.membership
            .load()
            .servers()
            .any(|server| server.raft_id != self.me.0)
    }
}

/// The stages of the write pipeline, before they are assigned to threads.
pub(crate) struct Pipeline<S: LogStore, C> {
    pub(crate) raft: RaftThread<S::Reader, S::Writer>,
    pub(crate) log: Arc<Stage<LogWork, LogWorker<S::Writer>>>,
    pub(crate) apply: Arc<Stage<ApplyWork, ApplyWorker>>,
    pub(crate) checkpoint_thread: CheckpointThread<C>,
}

/// Settings for creating a [`Node`].
#[derive(Debug)]
pub struct NodeOptions {
    /// Name, node ID and addresses of this server.
    pub identity: Identity,
    /// Raft ID of this server. Must not be 0.
    pub raft_id: RaftId,
    /// Maximum number of concurrent blocking queries.
    pub limit_watches: usize,
    /// Directory in which snapshot files are staged for a restore.
    pub staging_dir: PathBuf,
}

/// The state from which a node starts.
#[derive(Debug)]
pub struct InitialState {
    /// Raft settings.
    pub raft: lictor_raft::Config,
    /// The state machine, as loaded from the checkpoint.
    pub state: State,
    /// Membership as of the last entry applied to `state`.
    pub membership: ClusterMembership,
    /// Whether `state` was installed as a whole, as from a snapshot, instead of being built from this
    /// server's log.
    pub installed: bool,
    /// The highest log position served to readers before the restart.
    pub read_watermark: ReadWatermark,
}

impl InitialState {
    /// Returns the initial state of a new cluster with `servers` as its voters.
    pub fn bootstrap(raft: lictor_raft::Config, servers: impl IntoIterator<Item = ServerRow>) -> Self {
        let mut state = State::default();
        state.apply_empty(LogPosition::BOOTSTRAP.index, LogPosition::BOOTSTRAP.term);
        Self {
            raft,
            state,
            membership: ClusterMembership::initial(servers),
            installed: true,
            read_watermark: ReadWatermark::default(),
        }
    }
}

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The Raft log cannot be opened or is inconsistent with the state.
    #[error(transparent)]
    Log(#[from] lictor_raft::OpenError),
    /// The operating system failed to spawn a thread.
    #[error("failed to spawn thread: {0}")]
    Thread(#[source] io::Error),
}

impl Node {
    /// Creates a node that is not part of a cluster yet. Requests that need a leader wait until
    /// [`Self::start`] has been called and a leader is known.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Thread`] if the watch thread cannot be spawned.
    pub fn new(options: NodeOptions) -> Result<Self, StartError> {
        Self::with_clock(options, Clock::start())
    }

    pub(crate) fn with_clock(options: NodeOptions, clock: Clock) -> Result<Self, StartError> {
        Ok(Self(Arc::new(Shared {
            identity: options.identity,
            view: ArcSwap::default(),
            watches: Registry::new(options.limit_watches).map_err(StartError::Thread)?,
            pending: PendingProposals::new(),
            raft: Mailbox::new(usize::MAX),
            standby: Standby::default(),
            raft_status: RaftStatus::new(),
            read_watermark: OnceLock::new(),
            metrics: Metrics::new(Instant::now()),
            stages: OnceLock::new(),
            timers: Arc::default(),
            lock_waiters: LocalWaiters::default(),
            log_tail: LogTailSource::default(),
            staging: StagingDir::new(options.staging_dir),
            clock,
            me: options.raft_id,
            membership: ArcSwap::default(),
            read_index: ReadIndexWaiters::default(),
            pinned: PinnedSnapshots::default(),
            state_hasher: StateHasher::default(),
            transport: OnceLock::new(),
            net: OnceLock::new(),
            agents: ClientAgents::default(),
            wan: WanMembers::default(),
            upstream: OnceLock::new(),
            autopilot: ArcSwap::default(),
            session_ttl_min: Mutex::new(SESSION_TTL_MIN),
            broadcasts: broadcast::Sender::new(BROADCAST_BUFFER),
            threads: Mutex::default(),
        })))
    }

    /// Sets the minimum session TTL. While this server is the leader, it replicates the value to all servers
    /// before it creates the next session.
    pub fn set_session_ttl_min(&self, min_ttl: Duration) {
        *self.0.session_ttl_min.lock() = min_ttl;
    }

    /// Attaches the peer transport, which `peers` builds from the handler for incoming messages. Call it
    /// before [`Self::start`]. Also enables autopilot, consistency checks, lock waiter reports and WAN
    /// probes.
    pub fn connect(
        &self,
        bootstrapper: Arc<Bootstrapper>,
        peers: impl FnOnce(Arc<PeerHandler>) -> Peers,
    ) -> Peers {
        let handler = PeerHandler {
            shared: Arc::downgrade(&self.0),
            bootstrapper,
        };
        let peers = peers(Arc::new(handler));
        let net = Arc::new(Network::new(peers.clone(), runtime::Handle::current()));
        // Only the first transport is stored; a second call has no effect on it.
        let _ = self.0.transport.set(Arc::<Network>::clone(&net));
        let _ = self.0.net.set(net);
        tokio::spawn(run_consistency_checks(Arc::downgrade(&self.0)));
        tokio::spawn(run_waiter_reporter(Arc::downgrade(&self.0)));
        tokio::spawn(run_wan_probes(Arc::downgrade(&self.0)));
        peers
    }

    /// Sends `body` to all other servers and client agents, which receive it through
    /// [`Self::subscribe_broadcasts`]. Delivery is best effort, and the call does not wait.
    pub fn broadcast(&self, body: &Bytes) {
        self.0.agents.record_event(body.clone());
        self.send_to_all_servers(rpc_kind::BROADCAST, body);
    }

    /// Subscribes to future broadcasts from other servers. A client agent receives the broadcasts of all
    /// servers.
    pub fn subscribe_broadcasts(&self) -> broadcast::Receiver<Bytes> {
        self.0.broadcasts.subscribe()
    }

    /// Starts the pipeline threads on an open log and checkpoint. A sole voter becomes leader immediately,
    /// without an election timeout; use [`Self::read`] to wait for that.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Log`] if the log is unusable or inconsistent with the state, and
    /// [`StartError::Thread`] if a thread cannot be spawned.
    pub fn start<S: LogStore, C: Checkpoint>(
        &self,
        initial: InitialState,
        log: S,
        checkpoint: C,
    ) -> Result<(), StartError> {
        let Pipeline {
            raft,
            log,
            apply,
            checkpoint_thread,
        } = self.build_pipeline(initial, log, checkpoint)?;
        let [raft, standby] = raft.into_threads();
        let inbox = checkpoint_thread.inbox();
        let threads = [
            spawn("checkpoint", move || checkpoint_thread.run())?,
            spawn("apply", move || {
                apply.run();
                inbox.close();
            })?,
            spawn("log", move || log.run())?,
            spawn("raft", raft)?,
            spawn("raft", standby)?,
        ];
        self.0.threads.lock().extend(threads);
        Ok(())
    }

    /// Builds the pipeline stages without spawning their threads.
    pub(crate) fn build_pipeline<S: LogStore, C: Checkpoint>(
        &self,
        initial: InitialState,
        log: S,
        checkpoint: C,
    ) -> Result<Pipeline<S, C>, StartError> {
        let InitialState {
            mut raft,
            state,
            membership,
            installed,
            read_watermark,
        } = initial;
        let (index, term) = state.applied();
        let mark = StateMetadata {
            applied: LogPosition { index, term },
            installed,
            members: membership.members().clone(),
        };
        let (tick, shared) = (Duration::from_millis(raft.tick_ms), &self.0);
        raft.acked_positions = read_watermark.acknowledged();
        if let Some(was_applied) = read_watermark.at_startup() {
            shared.raft_status.allow_stale_reads_from(was_applied.index);
            raft.known_applied = was_applied;
        }
        let (core, writer) = lictor_raft::open(log, raft, &mark)?;
        shared.log_tail.set_reader(core.log_reader());
        // The pipeline starts only once, so this cannot fail.
        let _ = shared.read_watermark.set(read_watermark);
        let membership = Arc::new(membership);
        shared.set_membership(Arc::clone(&membership));
        shared.view.store(Arc::new(state.clone()));
        shared.raft_status.set_applied(index);
        let checkpoint_inbox = Arc::new(Mailbox::new(BACKLOG_BYTES));
        let checkpoint_thread =
            CheckpointThread::new(Arc::clone(shared), Arc::clone(&checkpoint_inbox), checkpoint);
        let apply = ApplyWorker::new(
            Arc::clone(shared),
            Arc::clone(&checkpoint_inbox),
            state,
            Arc::clone(&membership),
        );
        let apply = Arc::new(Stage::new(apply));
        let log = Arc::new(Stage::new(LogWorker {
            shared: Arc::clone(shared),
            writer,
        }));
        let raft = RaftThread {
            shared: Arc::clone(shared),
            server: Server::new(
                core,
                tick,
                membership,
                Arc::clone(&shared.timers),
                shared.clock.elapsed(),
            ),
            log: Arc::clone(&log),
            apply: Arc::clone(&apply),
            checkpoint: Arc::clone(&checkpoint_inbox),
            inline_sync_from: now(),
            record_acks_at: now(),
            actions: Vec::new(),
        };
        // The pipeline starts only once, so this cannot fail.
        let _ = shared.stages.set(StageBacklogs {
            log: log.backlog(),
            apply: apply.backlog(),
            checkpoint: checkpoint_inbox,
        });
        Ok(Pipeline {
            raft,
            log,
            apply,
            checkpoint_thread,
        })
    }

    pub(crate) fn from_shared(shared: Arc<Shared>) -> Self {
        Self(shared)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.0
    }

    /// Returns the latest published state: a consistent, immutable view that later writes do not affect.
    pub fn view(&self) -> arc_swap::Guard<Arc<State>> {
        self.0.view.load()
    }

    /// Proposes a command, forwarding it to the leader if necessary, and waits until it is committed and
    /// applied on this server. The leader first checks lock-delays. Cancelling the future does not cancel a
    /// command that was already submitted.
    ///
    /// # Errors
    ///
    /// Returns a [`ProposeError`] if the command was rejected or its outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_with_detail(command, ResultDetail::Plain).await
    }

    /// Proposes a command like [`Self::propose`], authorized by the ACL token with this secret. The token is
    /// used only on a client agent, whose upstream server checks it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::propose`].
    pub async fn propose_with_token(&self, token: &str, command: Command) -> Result<Outcome, ProposeError> {
        match self.0.upstream.get() {
            Some(upstream) => upstream.propose(self, &command, token).await,
            None => self.propose(command).await,
        }
    }

    /// Proposes a command like [`Self::propose`]. For a KV command, returns [`Outcome::Explained`] with the
    /// command's effect or the reason why it failed, including a lock-delay.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::propose`].
    pub async fn propose_explained(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_with_detail(command, ResultDetail::Explained).await
    }

    async fn propose_with_detail(
        &self,
        command: Command,
        detail: ResultDetail,
    ) -> Result<Outcome, ProposeError> {
        let raft_status = &self.0.raft_status;
        if raft_status.is_serving() && raft_status.is_sole_voter() {
            return self.propose_local(command, detail).await;
        }
        if let Some(upstream) = self.0.upstream.get() {
            return upstream.propose(self, &command, "").await;
        }
        self.retry_on_leader(|leader, deadline| self.propose_at(leader, &command, detail, deadline))
            .await
    }

    /// Proposes a command on `leader`, or on this server if `None`, as passed by [`Self::retry_on_leader`].
    pub(crate) async fn propose_at(
        &self,
        leader: Option<RaftId>,
        command: &Command,
        detail: ResultDetail,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let Some(leader) = leader else {
            return self.propose_local(command.clone(), detail).await;
        };
        self.check_cluster_version(command.min_cluster_version())?;
        let entry = command.clone().to_entry_bytes();
        if !Command::fits_in_entry(entry.len()) {
            return Err(ProposeError::TooLarge(entry.len()));
        }
        self.forward(leader, entry.into(), detail, deadline).await
    }

    /// Returns whether this server has applied its own removal from the cluster. A removed server receives no
    /// more messages from the leader.
    pub fn was_removed(&self) -> bool {
        let membership = self.0.membership.load();
        let members = membership.members();
        // A joining server that has not received the state yet has no voters, and does not count as removed.
        members.voters().next().is_some() && !members.contains(self.0.me)
    }

    /// Proposes a command if this server is the leader. Never forwards.
    pub(crate) async fn propose_local(
        &self,
        mut command: Command,
        detail: ResultDetail,
    ) -> Result<Outcome, ProposeError> {
        let shared = &self.0;
        if !shared.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        self.check_cluster_version(command.min_cluster_version())?;
        if let Command::KvLock(lock) = &command
            && self.can_serve_lease_read()
            && self.is_held_by_another(lock)
        {
            return Ok(match detail {
                ResultDetail::Plain => Outcome::Bool(false),
                ResultDetail::Explained => {
                    Outcome::Explained(KvWriteDetails::refused(self.view().refusal_reason(&command)))
                }
            });
        }
        if let Command::SessionCreate(SessionCreate { session: Some(row) }) = &command {
            self.replicate_session_ttl_min().await?;
            session_ttl::check(row, self.view().session_ttl_min())?;
        }
        shared.raft_status.check_disk()?;
        if matches!(
            command,
            Command::KvLock(_) | Command::KvLockEnqueue(_) | Command::Txn(_)
        ) && let Some(rejection) = self.check_lock_delays(&mut command, detail)
        {
            return rejection;
        }
        let data = command.to_entry_bytes();
        if !Command::fits_in_entry(data.len()) {
            return Err(ProposeError::TooLarge(data.len()));
        }
        self.submit(ProposalClass::Client, data.len(), detail, |id| {
            Event::Propose(Proposal { id, data })
        })
        .await
    }

    /// Checks a command against the active lock-delays, and returns the rejection if one applies. Otherwise
    /// stamps the command with the index up to which lock-delays were checked, so that apply can detect newer
    /// ones.
    fn check_lock_delays(&self, command: &mut Command, detail: ResultDetail) -> Option<ProposalResult> {
        let checked = self.0.timers.with(|timers| {
            let now = self.0.clock.now();
            let rejection = timers.check_command(command, now).err()?;
            let (Command::KvLock(lock), ResultDetail::Explained) = (command, detail) else {
                return Some(Err(ProposeError::LockDelay(rejection)));
            };
            let remaining_ms = timers.lock_delay_remaining_ms(&lock.key, now);
            let reason = Some(RefusalReason::LockDelay { remaining_ms });
            Some(Ok(Outcome::Explained(KvWriteDetails::refused(reason))))
        });
        checked.unwrap_or(Some(Err(ProposeError::NoLeader)))
    }

    /// Rejects an operation that needs a cluster version which some members do not support.
    pub(crate) fn check_cluster_version(&self, needed: u32) -> Result<(), ProposeError> {
        if needed == 0 || needed <= self.0.membership.load().cluster_version() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "this operation requires cluster version {needed}, which not all servers support yet; \
             run `lictor operator version` to find the servers to upgrade"
        )))
    }

    /// Replicates this leader's configured minimum session TTL if the state has a different one.
    async fn replicate_session_ttl_min(&self) -> Result<(), ProposeError> {
        let configured = *self.0.session_ttl_min.lock();
        if self.view().session_ttl_min() == configured {
            return Ok(());
        }
        let ms = u64::try_from(configured.as_millis()).unwrap_or(u64::MAX);
        let set = Command::SessionTtlMinSet(SessionTtlMinSet { ms });
        self.propose_in_term(self.0.raft_status.term(), set)
            .await
            .map(|_| ())
    }

    /// Proposes a command that this server derived as the leader of `term`. The command is rejected in any
    /// other term.
    pub(crate) async fn propose_in_term(
        &self,
        term: Term,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        let shared = &self.0;
        shared.raft_status.check_disk()?;
        let data = command.to_entry_bytes();
        self.submit(ProposalClass::Internal, data.len(), ResultDetail::Plain, |id| {
            Event::ProposeInTerm(term, Proposal { id, data })
        })
        .await
    }

    /// Reserves queue capacity for `bytes`, sends the event to the Raft thread and waits for the result.
    pub(crate) async fn submit(
        &self,
        class: ProposalClass,
        bytes: usize,
        detail: ResultDetail,
        event: impl FnOnce(ProposalId) -> Event,
    ) -> ProposalResult {
        let shared = &self.0;
        let permit = shared.pending.reserve(class, bytes).await?;
        let (id, receiver) = shared.pending.register(permit, detail);
        if shared.raft.push(event(id)).is_err() {
            shared.pending.complete(id, Err(ProposeError::Stopping));
        }
        let (index, result) = receiver.await.map_err(|_| ProposeError::OutcomeUnknown)?;
        request_trace::record_write(index.0);
        result
    }

    /// Returns whether a different session holds the lock, so that applying `lock` would fail. Call it only
    /// when the published state is linearizable. Under contention, this rejects the losing requests without a
    /// log entry or an fsync.
    fn is_held_by_another(&self, lock: &KvLock) -> bool {
        let view = self.view();
        let holder = view.kv_get(&lock.key).and_then(KvRow::session);
        let session_exists = || SessionId::parse(&lock.session).is_some_and(|id| view.session(id).is_some());
        // An unknown session must produce an error instead of a plain failure, so leave that case to the
        // apply stage.
        holder.is_some_and(|holder| holder != lock.session) && session_exists()
    }

    /// Returns the registry in which blocking queries wait.
    pub fn watches(&self) -> &Registry {
        &self.0.watches
    }

    /// Renews a session, forwarding to the leader if necessary. Returns `None` if the session does not exist.
    /// Renewals are not written to the Raft log.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NoLeader`] if no leader confirms the renewal. For a session that is already
    /// expiring, returns [`ProposeError::Storage`] if the disk is full, and [`ProposeError::OutcomeUnknown`]
    /// if the expiry is not applied before the timeout.
    pub async fn renew_session(&self, id: SessionId) -> Result<Option<Arc<SessionRow>>, ProposeError> {
        let renewed = self.retry_on_leader(|leader, deadline| async move {
            match leader {
                None => self.renew_local(id).await,
                Some(leader) => self.forward_renewal(leader, id, deadline).await,
            }
        });
        let renewed = renewed.await?;
        Ok(self.view().session(id).filter(|_| renewed).cloned())
    }

    /// Renews a session on the leader. Returns `false` if the session does not exist.
    ///
    /// Leadership is first verified by lease or ReadIndex, because a deposed leader must not acknowledge a
    /// renewal that the new leader never sees.
    pub(crate) async fn renew_local(&self, id: SessionId) -> Result<bool, ProposeError> {
        if !self.0.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        self.read(Consistency::Default)
            .await
            .map_err(|_| ProposeError::NoLeader)?;
        if self.view().session(id).is_none() {
            return Ok(false);
        }
        let renewal = self.0.timers.with(|timers| timers.renew(id, self.0.clock.now()));
        match renewal.ok_or(ProposeError::NoLeader)? {
            RenewOutcome::Renewed | RenewOutcome::NoTimer => {
                self.0.metrics.sessions_renewed.inc();
                Ok(true)
            }
            RenewOutcome::Expiring => {
                // The expiry cannot be logged while the disk is full, which may last indefinitely, so fail
                // now.
                self.0.raft_status.check_disk()?;
                match tokio::time::timeout(RPC_HOLD_TIMEOUT, self.wait_for_expiry(id)).await {
                    Ok(ended) => ended.map(|()| false),
                    Err(_) => Err(ProposeError::OutcomeUnknown),
                }
            }
        }
    }

    /// Waits until an expiring session has been removed from the state.
    async fn wait_for_expiry(&self, id: SessionId) -> Result<(), ProposeError> {
        let topics = [Topic::Row(WatchScope::Session, &id.0)];
        let registered = self.watches().register(&topics);
        let mut waiter = registered.map_err(|_| ProposeError::Overloaded)?;
        while self.view().session(id).is_some() {
            waiter.changed().await;
        }
        Ok(())
    }

    /// Proposes a membership change and waits until it is applied on this server, which must be the leader.
    /// `servers` holds the records of new members.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::ChangePending`] if another change is in progress, [`ProposeError::NoLeader`]
    /// if this server is not the leader, and otherwise the same errors as [`Self::propose`].
    pub async fn change_members(
        &self,
        changes: Vec<MemberChange>,
        servers: Vec<ServerRow>,
    ) -> Result<(), ProposeError> {
        let context = MembersContext {
            servers,
            ..MembersContext::default()
        };
        self.change_members_with(changes, &context).await.map(|_| ())
    }

    /// Proposes a membership change with an explicit context. The outcome is `false` if the check-and-set of
    /// the autopilot settings failed.
    pub(crate) async fn change_members_with(
        &self,
        changes: Vec<MemberChange>,
        context: &MembersContext,
    ) -> Result<Outcome, ProposeError> {
        if !self.0.raft_status.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let context = context.encode_to_vec();
        self.submit(
            ProposalClass::Internal,
            context.len(),
            ResultDetail::Plain,
            |id| Input::ChangeMembers { id, changes, context }.into(),
        )
        .await
    }

    /// Starts a leadership transfer to `to`, or to the most up-to-date voter if `None`, without waiting for
    /// it. Does nothing if this server is not the leader.
    pub fn transfer_leadership(&self, to: Option<RaftId>) {
        self.0.notify(Event::TransferLeadership(to));
    }

    /// Returns this server's current view of the other members, or `None` if the pipeline is not running.
    pub async fn cluster_health(&self) -> Option<ClusterHealth> {
        self.0.stages.get()?;
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if the caller was cancelled.
        self.0
            .notify(Event::QueryHealth(HealthCallback(Box::new(|health| {
                drop(sender.send(health))
            }))));
        receiver.await.ok()
    }

    /// Returns the membership as of the last applied change. It is empty until this server is part of a
    /// cluster.
    pub fn membership(&self) -> Arc<ClusterMembership> {
        self.0.membership.load_full()
    }

    /// Returns the current leader, if this server knows one.
    pub fn leader(&self) -> Option<RaftId> {
        match self.0.raft_status.role() {
            Role::Leader => Some(self.0.me),
            Role::Follower(leader) => Some(leader),
            Role::NoLeader | Role::Stopping => None,
        }
    }

    /// Waits until [`Self::leader`] differs from `known`.
    pub async fn leader_changed(&self, known: Option<RaftId>) {
        let mut roles = self.0.raft_status.subscribe_role();
        // Fails only if the node has been dropped.
        let _ = roles.wait_for(|_| self.leader() != known).await;
    }

    /// Returns the Raft ID of this server.
    pub fn raft_id(&self) -> RaftId {
        self.0.me
    }

    /// Returns the peer transport, if one is attached.
    pub fn peers(&self) -> Option<&Peers> {
        self.0.net.get().map(|net| &net.peers)
    }

    /// Returns the name, node ID and addresses of this server.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// Returns the current Raft status of this server.
    pub fn status(&self) -> Status {
        let shared = &self.0;
        let membership = shared.membership.load();
        let address = |id: RaftId| membership.address(id);
        Status {
            leader: self.leader().and_then(address).unwrap_or_default(),
            is_leader: shared.raft_status.is_serving(),
            peers: membership.members().voters().filter_map(address).collect(),
            term: shared.raft_status.term(),
            commit: shared.raft_status.commit_index(),
            applied: shared.raft_status.applied_index(),
            last: shared.raft_status.last_index(),
        }
    }

    /// Shuts the node down gracefully: transfers leadership, finishes in-flight proposals, flushes the
    /// checkpoint and joins all pipeline threads. Blocks until done. New proposals are rejected.
    pub fn stop(&self) {
        let shared = &self.0;
        shared.raft_status.set_role(Role::Stopping);
        shared.notify(Event::Stop);
        let threads = std::mem::take(&mut *shared.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a pipeline thread panicked; this is a bug");
            }
        }
        shared.raft_status.fail_waiters();
        shared.pending.fail_remaining(&ProposeError::OutcomeUnknown);
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(StartError::Thread)
}
