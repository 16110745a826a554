//! The [`Node`] handle: starts and stops the pipeline, proposes commands and renews sessions.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use lictor_core::{Asker, Autopilot, Event, Role, Roster, Server, Survey, Timers};
use lictor_peer::{Dropped, Peers};
use lictor_proto::limits::SESSION_TTL_MIN;
use lictor_proto::v1::{KvLock, MembersContext, ServerRow, SessionCreate, SessionRow, SessionTtlMinSet};
use lictor_proto::{Command, LogIndex, RaftId, SessionId, Term};
use lictor_raft::{Input, LogPosition, LogStore, MemberChange, PeerMessage, Proposal, ProposalId, StateMark};
use lictor_session::Renewal;
use lictor_state::{Area, Explained, KvRow, Outcome, Refused, State};
use lictor_telemetry::journey;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::runtime;
use tokio::sync::{broadcast, oneshot};

use crate::cluster::snapshots::Pinned;
use crate::cluster::{
    Agents, Digests, Forming, Gate, Link, Net, PeerHandler, Upstream, Wan, kind, look_abroad, report,
    watch_over,
};
use crate::follow::Followed;
use crate::mailbox::Mailbox;
use crate::metrics::{Metrics, Stages};
use crate::pending::{Answer, Pending, Room, Telling};
use crate::pipeline::{
    ApplyWork, ApplyWorker, BACKLOG_BYTES, CheckpointThread, Clock, LogWork, LogWorker, RaftThread, Relief,
    Stage, now,
};
use crate::progress::Progress;
use crate::queues::Callers;
use crate::restore::Staging;
use crate::session_ttl;
use crate::shown::Shown;
use crate::{Checkpoint, Consistency, Identity, ProposeError, Registry, Status, Topic};

/// How long a proposal waits for capacity in the proposal queue before it is rejected.
pub(crate) const OVERLOAD_WAIT: Duration = Duration::from_millis(50);
/// How long reads and writes wait for a leader (Consul: `rpc_hold_timeout`).
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(7);
/// Delay before retrying a request that did not reach the leader, unless the leader changes first.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Number of broadcasts by which a slow subscriber may lag before it loses some.
const HEARD_MAX: usize = 256;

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
    pub(crate) pending: Pending,
    /// Mailbox of the Raft thread.
    pub(crate) raft: Mailbox<Event>,
    /// Wakes the standby Raft thread when the active one stalls on a disk write.
    pub(crate) relief: Relief,
    pub(crate) progress: Progress,
    /// The highest log position served to readers. Set when the pipeline starts.
    pub(crate) shown: OnceLock<Shown>,
    pub(crate) metrics: Metrics,
    /// Backlogs of the pipeline stages. Set when the pipeline starts.
    pub(crate) stages: OnceLock<Stages>,
    pub(crate) timers: Arc<Timers>,
    pub(crate) callers: Callers,
    /// Access to the Raft log for backup streams.
    pub(crate) followed: Followed,
    pub(crate) staging: Staging,
    pub(crate) clock: Clock,
    /// Raft ID of this server.
    pub(crate) me: RaftId,
    /// Membership as of the last applied membership change.
    pub(crate) roster: ArcSwap<Roster>,
    pub(crate) gate: Gate,
    /// Raft snapshots that followers may fetch.
    pub(crate) pinned: Pinned,
    pub(crate) digests: Digests,
    /// Transport to other servers. Unset if the node has no server RPC port.
    pub(crate) link: OnceLock<Arc<dyn Link>>,
    /// The concrete network behind `transport`, for code that needs more than the trait offers. Unset in the
    /// simulator.
    pub(crate) net: OnceLock<Arc<Net>>,
    /// Server-side state about client agents.
    pub(crate) agents: Agents,
    /// Known servers of other datacenters.
    pub(crate) wan: Wan,
    /// Connection to the servers. Set only on a client agent.
    pub(crate) upstream: OnceLock<Arc<Upstream>>,
    /// Locally configured autopilot settings. Replicated settings take precedence.
    pub(crate) autopilot: ArcSwap<Autopilot>,
    /// Locally configured minimum session TTL. The effective value is the leader's, which is replicated in
    /// the state.
    session_ttl_min: Mutex<Duration>,
    /// Delivers broadcasts from other servers to local subscribers.
    pub(crate) heard: broadcast::Sender<Bytes>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Shared {
    /// Sends an event to the Raft thread. The event is dropped if that thread has stopped.
    pub(crate) fn tell(&self, event: impl Into<Event>) {
        let _ = self.raft.push(event.into());
    }

    /// Sends a Raft message. If it cannot be sent, reports the peer to Raft as unreachable.
    pub(crate) fn send(&self, message: PeerMessage) {
        let to = message.to;
        let sent = self
            .link
            .get()
            .map(|link| link.send_raft(to, message.urgent, message.bytes.into()));
        if let Some(Err(Dropped::TooLarge)) = sent {
            // Log an error, because Raft will retry this message forever.
            tracing::error!(
                to = to.0,
                "a raft message is larger than any may be, and was not sent"
            );
        }
        if !matches!(sent, Some(Ok(()))) {
            self.tell(Input::Unreachable(to));
        }
    }

    /// Spawns a background task on the transport's runtime. Without a transport, only request handlers spawn
    /// tasks, so the current runtime is used.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self.link.get() {
            Some(link) => link.spawn(Box::pin(task)),
            None => drop(tokio::spawn(task)),
        }
    }

    /// Advances the read watermark before the state at this position is published. Does nothing while stale
    /// reads are not yet allowed.
    pub(crate) fn note_shown(&self, (index, term): (LogIndex, Term)) {
        let shows = self.progress.shows_from().is_some_and(|from| from <= index);
        if let (true, Some(shown)) = (shows, self.shown.get()) {
            shown.note(LogPosition { index, term });
        }
    }

    /// Publishes a new membership and updates the peer connections to match it.
    pub(crate) fn set_roster(&self, roster: Arc<Roster>) {
        if let Some(net) = self.net.get() {
            net.follow(self, &roster);
        }
        self.roster.store(Arc::clone(&roster));
        self.tell(Event::Roster(roster));
    }

    /// Returns whether the cluster has any other server.
    pub(crate) fn has_others(&self) -> bool {
        self.roster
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
    pub(crate) copy: CheckpointThread<C>,
}

/// Settings for creating a [`Node`].
#[derive(Debug)]
pub struct Options {
    /// Name, node ID and addresses of this server.
    pub identity: Identity,
    /// Raft ID of this server. Must not be 0.
    pub raft_id: RaftId,
    /// Maximum number of concurrent blocking queries.
    pub limit_watches: usize,
    /// Directory in which snapshot files are staged for a restore.
    pub staging: PathBuf,
}

/// The state from which a node starts.
#[derive(Debug)]
pub struct Begin {
    /// Raft settings.
    pub raft: lictor_raft::Config,
    /// The state machine, as loaded from the checkpoint.
    pub state: State,
    /// Membership as of the last entry applied to `state`.
    pub roster: Roster,
    /// Whether `state` was installed as a whole, as from a snapshot, instead of being built from this
    /// server's log.
    pub installed: bool,
    /// The highest log position served to readers before the restart.
    pub shown: Shown,
}

impl Begin {
    /// Returns the initial state of a new cluster with `servers` as its voters.
    pub fn founding(raft: lictor_raft::Config, servers: impl IntoIterator<Item = ServerRow>) -> Self {
        let mut state = State::default();
        state.apply_empty(LogPosition::FOUNDING.index, LogPosition::FOUNDING.term);
        Self {
            raft,
            state,
            roster: Roster::founding(servers),
            installed: true,
            shown: Shown::default(),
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
    pub fn new(options: Options) -> Result<Self, StartError> {
        Self::with_clock(options, Clock::start())
    }

    pub(crate) fn with_clock(options: Options, clock: Clock) -> Result<Self, StartError> {
        Ok(Self(Arc::new(Shared {
            identity: options.identity,
            view: ArcSwap::default(),
            watches: Registry::new(options.limit_watches).map_err(StartError::Thread)?,
            pending: Pending::new(),
            raft: Mailbox::new(usize::MAX),
            relief: Relief::default(),
            progress: Progress::new(),
            shown: OnceLock::new(),
            metrics: Metrics::new(Instant::now()),
            stages: OnceLock::new(),
            timers: Arc::default(),
            callers: Callers::default(),
            followed: Followed::default(),
            staging: Staging::new(options.staging),
            clock,
            me: options.raft_id,
            roster: ArcSwap::default(),
            gate: Gate::default(),
            pinned: Pinned::default(),
            digests: Digests::default(),
            link: OnceLock::new(),
            net: OnceLock::new(),
            agents: Agents::default(),
            wan: Wan::default(),
            upstream: OnceLock::new(),
            autopilot: ArcSwap::default(),
            session_ttl_min: Mutex::new(SESSION_TTL_MIN),
            heard: broadcast::Sender::new(HEARD_MAX),
            threads: Mutex::default(),
        })))
    }

    /// Sets the minimum session TTL. While this server is the leader, it replicates the value to all servers
    /// before it creates the next session.
    pub fn set_session_ttl_min(&self, least: Duration) {
        *self.0.session_ttl_min.lock() = least;
    }

    /// Attaches the peer transport, which `peers` builds from the handler for incoming messages. Call it
    /// before [`Self::start`]. Also enables autopilot, consistency checks, lock waiter reports and WAN
    /// probes.
    pub fn connect(&self, forming: Arc<Forming>, peers: impl FnOnce(Arc<PeerHandler>) -> Peers) -> Peers {
        let handler = PeerHandler {
            shared: Arc::downgrade(&self.0),
            forming,
        };
        let peers = peers(Arc::new(handler));
        let net = Arc::new(Net::new(peers.clone(), runtime::Handle::current()));
        // Only the first transport is stored; a second call has no effect on it.
        let _ = self.0.link.set(Arc::<Net>::clone(&net));
        let _ = self.0.net.set(net);
        tokio::spawn(watch_over(Arc::downgrade(&self.0)));
        tokio::spawn(report(Arc::downgrade(&self.0)));
        tokio::spawn(look_abroad(Arc::downgrade(&self.0)));
        peers
    }

    /// Sends `body` to all other servers and client agents, which receive it through
    /// [`Self::subscribe_broadcasts`]. Delivery is best effort, and the call does not wait.
    pub fn broadcast(&self, body: &Bytes) {
        self.0.agents.note_event(body.clone());
        self.tell_all(kind::BROADCAST, body);
    }

    /// Subscribes to future broadcasts from other servers. A client agent receives the broadcasts of all
    /// servers.
    pub fn heard(&self) -> broadcast::Receiver<Bytes> {
        self.0.heard.subscribe()
    }

    /// Starts the pipeline threads on an open log and checkpoint. A sole voter becomes leader immediately,
    /// without an election timeout; use [`Self::read`] to wait for that.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Log`] if the log is unusable or inconsistent with the state, and
    /// [`StartError::Thread`] if a thread cannot be spawned.
    pub fn begin<S: LogStore, C: Checkpoint>(
        &self,
        begin: Begin,
        log: S,
        checkpoint: C,
    ) -> Result<(), StartError> {
        let Pipeline {
            raft,
            log,
            apply,
            copy,
        } = self.pipeline(begin, log, checkpoint)?;
        let [raft, relief] = raft.begin();
        let inbox = copy.inbox();
        let threads = [
            spawn("checkpoint", move || copy.run())?,
            spawn("apply", move || {
                apply.run();
                inbox.close();
            })?,
            spawn("log", move || log.run())?,
            spawn("raft", raft)?,
            spawn("raft", relief)?,
        ];
        self.0.threads.lock().extend(threads);
        Ok(())
    }

    /// Builds the pipeline stages without spawning their threads.
    pub(crate) fn pipeline<S: LogStore, C: Checkpoint>(
        &self,
        begin: Begin,
        log: S,
        checkpoint: C,
    ) -> Result<Pipeline<S, C>, StartError> {
        let Begin {
            mut raft,
            state,
            roster,
            installed,
            shown,
        } = begin;
        let (index, term) = state.applied();
        let mark = StateMark {
            applied: LogPosition { index, term },
            installed,
            members: roster.members().clone(),
        };
        let (tick, shared) = (Duration::from_millis(raft.tick_ms), &self.0);
        raft.acknowledged = shown.acknowledged();
        if let Some(was_applied) = shown.before() {
            shared.progress.show_from(was_applied.index);
            raft.was_applied = was_applied;
        }
        let (core, writer) = lictor_raft::open(log, raft, &mark)?;
        shared.followed.set(core.log_reader());
        // The pipeline starts only once, so this cannot fail.
        let _ = shared.shown.set(shown);
        let roster = Arc::new(roster);
        shared.set_roster(Arc::clone(&roster));
        shared.view.store(Arc::new(state.clone()));
        shared.progress.set_applied(index);
        let checkpoint_inbox = Arc::new(Mailbox::new(BACKLOG_BYTES));
        let copy = CheckpointThread::new(Arc::clone(shared), Arc::clone(&checkpoint_inbox), checkpoint);
        let apply = ApplyWorker::new(
            Arc::clone(shared),
            Arc::clone(&checkpoint_inbox),
            state,
            Arc::clone(&roster),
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
                roster,
                Arc::clone(&shared.timers),
                shared.clock.elapsed(),
            ),
            log: Arc::clone(&log),
            apply: Arc::clone(&apply),
            checkpoint: Arc::clone(&checkpoint_inbox),
            sync_here_from: now(),
            note_at: now(),
            actions: Vec::new(),
        };
        // The pipeline starts only once, so this cannot fail.
        let _ = shared.stages.set(Stages {
            log: log.backlog(),
            apply: apply.backlog(),
            checkpoint: checkpoint_inbox,
        });
        Ok(Pipeline {
            raft,
            log,
            apply,
            copy,
        })
    }

    pub(crate) fn of(shared: Arc<Shared>) -> Self {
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
        self.propose_telling(command, Telling::Whether).await
    }

    /// Proposes a command like [`Self::propose`], authorized by the ACL token with this secret. The token is
    /// used only on a client agent, whose upstream server checks it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::propose`].
    pub async fn propose_as(&self, token: &str, command: Command) -> Result<Outcome, ProposeError> {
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
        self.propose_telling(command, Telling::Why).await
    }

    async fn propose_telling(&self, command: Command, telling: Telling) -> Result<Outcome, ProposeError> {
        let progress = &self.0.progress;
        if progress.is_serving() && progress.votes_alone() {
            return self.propose_here(command, telling).await;
        }
        if let Some(upstream) = self.0.upstream.get() {
            return upstream.propose(self, &command, "").await;
        }
        self.at_leader(|leader, deadline| self.propose_at(leader, &command, telling, deadline))
            .await
    }

    /// Proposes a command on `leader`, or on this server if `None`, as passed by [`Self::retry_on_leader`].
    pub(crate) async fn propose_at(
        &self,
        leader: Option<RaftId>,
        command: &Command,
        telling: Telling,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let Some(leader) = leader else {
            return self.propose_here(command.clone(), telling).await;
        };
        self.check_level(command.level())?;
        let entry = command.clone().to_entry_bytes();
        if !Command::fits(entry.len()) {
            return Err(ProposeError::TooLarge(entry.len()));
        }
        self.forward(leader, entry.into(), telling, deadline).await
    }

    /// Returns whether this server has applied its own removal from the cluster. A removed server receives no
    /// more messages from the leader.
    pub fn was_removed(&self) -> bool {
        let roster = self.0.roster.load();
        let members = roster.members();
        // A joining server that has not received the state yet has no voters, and does not count as removed.
        members.voters().next().is_some() && !members.names(self.0.me)
    }

    /// Proposes a command if this server is the leader. Never forwards.
    pub(crate) async fn propose_here(
        &self,
        mut command: Command,
        telling: Telling,
    ) -> Result<Outcome, ProposeError> {
        let shared = &self.0;
        if !shared.progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        self.check_level(command.level())?;
        if let Command::KvLock(lock) = &command
            && self.is_fresh()
            && self.is_held_by_another(lock)
        {
            return Ok(match telling {
                Telling::Whether => Outcome::Bool(false),
                Telling::Why => Outcome::Explained(Explained::refused(self.view().why_refused(&command))),
            });
        }
        if let Command::SessionCreate(SessionCreate { session: Some(row) }) = &command {
            self.share_session_ttl_min().await?;
            session_ttl::check(row, self.view().session_ttl_min())?;
        }
        shared.progress.check_disk()?;
        if matches!(
            command,
            Command::KvLock(_) | Command::KvLockEnter(_) | Command::Txn(_)
        ) && let Some(refused) = self.check_delays(&mut command, telling)
        {
            return refused;
        }
        let data = command.to_entry_bytes();
        if !Command::fits(data.len()) {
            return Err(ProposeError::TooLarge(data.len()));
        }
        self.ask(Room::Clients, data.len(), telling, |id| {
            Event::Propose(Proposal { id, data })
        })
        .await
    }

    /// Checks a command against the active lock-delays, and returns the rejection if one applies. Otherwise
    /// stamps the command with the index up to which lock-delays were checked, so that apply can detect newer
    /// ones.
    fn check_delays(&self, command: &mut Command, telling: Telling) -> Option<Answer> {
        let checked = self.0.timers.with(|timers| {
            let now = self.0.clock.now();
            let refused = timers.check_command(command, now).err()?;
            let (Command::KvLock(lock), Telling::Why) = (command, telling) else {
                return Some(Err(ProposeError::LockDelay(refused)));
            };
            let remaining_ms = timers.lock_delay_left_ms(&lock.key, now);
            let why = Some(Refused::LockDelay { remaining_ms });
            Some(Ok(Outcome::Explained(Explained::refused(why))))
        });
        checked.unwrap_or(Some(Err(ProposeError::NoLeader)))
    }

    /// Rejects an operation that needs a cluster version which some members do not support.
    pub(crate) fn check_level(&self, needed: u32) -> Result<(), ProposeError> {
        if needed == 0 || needed <= self.0.roster.load().level() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "this operation requires cluster version {needed}, which not all servers support yet; \
             run `lictor operator version` to find the servers to upgrade"
        )))
    }

    /// Replicates this leader's configured minimum session TTL if the state has a different one.
    async fn share_session_ttl_min(&self) -> Result<(), ProposeError> {
        let mine = *self.0.session_ttl_min.lock();
        if self.view().session_ttl_min() == mine {
            return Ok(());
        }
        let ms = u64::try_from(mine.as_millis()).unwrap_or(u64::MAX);
        let set = Command::SessionTtlMinSet(SessionTtlMinSet { ms });
        self.propose_in(self.0.progress.term(), set).await.map(|_| ())
    }

    /// Proposes a command that this server derived as the leader of `term`. The command is rejected in any
    /// other term.
    pub(crate) async fn propose_in(&self, term: Term, command: Command) -> Result<Outcome, ProposeError> {
        let shared = &self.0;
        shared.progress.check_disk()?;
        let data = command.to_entry_bytes();
        self.ask(Room::Leader, data.len(), Telling::Whether, |id| {
            Event::ProposeIn(term, Proposal { id, data })
        })
        .await
    }

    /// Reserves queue capacity for `bytes`, sends the event to the Raft thread and waits for the result.
    pub(crate) async fn ask(
        &self,
        room: Room,
        bytes: usize,
        telling: Telling,
        event: impl FnOnce(ProposalId) -> Event,
    ) -> Answer {
        let shared = &self.0;
        let permit = shared.pending.reserve(room, bytes).await?;
        let (id, answer) = shared.pending.enter(permit, telling);
        if shared.raft.push(event(id)).is_err() {
            shared.pending.answer(id, Err(ProposeError::Stopping));
        }
        let (index, answer) = answer.await.map_err(|_| ProposeError::OutcomeUnknown)?;
        journey::wrote(index.0);
        answer
    }

    /// Returns whether a different session holds the lock, so that applying `lock` would fail. Call it only
    /// when the published state is linearizable. Under contention, this rejects the losing requests without a
    /// log entry or an fsync.
    fn is_held_by_another(&self, lock: &KvLock) -> bool {
        let view = self.view();
        let holder = view.kv_get(&lock.key).and_then(KvRow::session);
        let lives = || SessionId::parse(&lock.session).is_some_and(|id| view.session(id).is_some());
        // An unknown session must produce an error instead of a plain failure, so leave that case to the
        // apply stage.
        holder.is_some_and(|holder| holder != lock.session) && lives()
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
        let renewed = self.at_leader(|leader, deadline| async move {
            match leader {
                None => self.renew_here(id).await,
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
    pub(crate) async fn renew_here(&self, id: SessionId) -> Result<bool, ProposeError> {
        if !self.0.progress.is_serving() {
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
            Renewal::Renewed | Renewal::Untimed => {
                self.0.metrics.sessions_renewed.one();
                Ok(true)
            }
            Renewal::Ending => {
                // The expiry cannot be logged while the disk is full, which may last indefinitely, so fail
                // now.
                self.0.progress.check_disk()?;
                match tokio::time::timeout(LEADER_WAIT, self.wait_for_end(id)).await {
                    Ok(ended) => ended.map(|()| false),
                    Err(_) => Err(ProposeError::OutcomeUnknown),
                }
            }
        }
    }

    /// Waits until an expiring session has been removed from the state.
    async fn wait_for_end(&self, id: SessionId) -> Result<(), ProposeError> {
        let topics = [Topic::Row(Area::Session, &id.0)];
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
        if !self.0.progress.is_serving() {
            return Err(ProposeError::NoLeader);
        }
        let context = context.encode_to_vec();
        self.ask(Room::Leader, context.len(), Telling::Whether, |id| {
            Input::ChangeMembers { id, changes, context }.into()
        })
        .await
    }

    /// Starts a leadership transfer to `to`, or to the most up-to-date voter if `None`, without waiting for
    /// it. Does nothing if this server is not the leader.
    pub fn transfer_leadership(&self, to: Option<RaftId>) {
        self.0.tell(Event::Transfer(to));
    }

    /// Returns this server's current view of the other members, or `None` if the pipeline is not running.
    pub async fn survey(&self) -> Option<Survey> {
        self.0.stages.get()?;
        let (asked, answer) = oneshot::channel();
        // Sending fails only if the caller was cancelled.
        self.0
            .tell(Event::Survey(Asker(Box::new(|survey| drop(asked.send(survey))))));
        answer.await.ok()
    }

    /// Returns the membership as of the last applied change. It is empty until this server is part of a
    /// cluster.
    pub fn roster(&self) -> Arc<Roster> {
        self.0.roster.load_full()
    }

    /// Returns the current leader, if this server knows one.
    pub fn leader(&self) -> Option<RaftId> {
        match self.0.progress.role() {
            Role::Leads => Some(self.0.me),
            Role::Follows(leader) => Some(leader),
            Role::NoLeader | Role::Stopping => None,
        }
    }

    /// Waits until [`Self::leader`] differs from `known`.
    pub async fn leader_changed(&self, known: Option<RaftId>) {
        let mut roles = self.0.progress.roles();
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
        let roster = shared.roster.load();
        let address = |id: RaftId| roster.address(id);
        Status {
            leader: self.leader().and_then(address).unwrap_or_default(),
            is_leader: shared.progress.is_serving(),
            peers: roster.members().voters().filter_map(address).collect(),
            term: shared.progress.term(),
            commit: shared.progress.commit_index(),
            applied: shared.progress.applied_index(),
            last: shared.progress.last_index(),
        }
    }

    /// Shuts the node down gracefully: transfers leadership, finishes in-flight proposals, flushes the
    /// checkpoint and joins all pipeline threads. Blocks until done. New proposals are rejected.
    pub fn stop(&self) {
        let shared = &self.0;
        shared.progress.set_role(Role::Stopping);
        shared.tell(Event::Stop);
        let threads = std::mem::take(&mut *shared.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a pipeline thread panicked; this is a bug");
            }
        }
        shared.progress.end_waits();
        shared.pending.answer_rest(&ProposeError::OutcomeUnknown);
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(StartError::Thread)
}
