//! The handle of a running server: proposals, renewals.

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

/// How long a proposal waits for room in the queue before it is refused.
pub(crate) const OVERLOAD_WAIT: Duration = Duration::from_millis(50);
/// How long reads and writes wait for a leader (Consul: `rpc_hold_timeout`).
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(7);
/// How long a server that could not reach the leader waits before it tries again, if it hears of no other before.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Broadcasts that a slow listener may be behind.
const HEARD_MAX: usize = 256;

/// A running server. Cloning shares it.
#[derive(Clone, Debug)]
pub struct Node(Arc<Shared>);

/// What the handle and the pipeline threads share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) identity: Identity,
    /// The state after the last applied batch. Written by the apply thread only.
    pub(crate) view: ArcSwap<State>,
    pub(crate) watches: Registry,
    pub(crate) pending: Pending,
    /// The raft thread's mailbox.
    pub(crate) raft: Mailbox<Event>,
    /// Who goes on in its place while it is at the disk.
    pub(crate) relief: Relief,
    pub(crate) progress: Progress,
    /// Up to where the state was shown; once the pipeline has begun.
    pub(crate) shown: OnceLock<Shown>,
    pub(crate) metrics: Metrics,
    /// The stages of the pipeline, once it has begun.
    pub(crate) stages: OnceLock<Stages>,
    pub(crate) timers: Arc<Timers>,
    pub(crate) callers: Callers,
    /// The log, for those who keep it elsewhere.
    pub(crate) followed: Followed,
    pub(crate) staging: Staging,
    pub(crate) clock: Clock,
    /// This server among the members.
    pub(crate) me: RaftId,
    /// The members as of the last applied change of them.
    pub(crate) roster: ArcSwap<Roster>,
    pub(crate) gate: Gate,
    /// Views that followers may fetch.
    pub(crate) pinned: Pinned,
    pub(crate) digests: Digests,
    /// The way to other servers, where there is one.
    pub(crate) link: OnceLock<Arc<dyn Link>>,
    /// The same, for whoever needs more of the network.
    pub(crate) net: OnceLock<Arc<Net>>,
    /// What is known of client agents.
    pub(crate) agents: Agents,
    /// The servers of other datacenters.
    pub(crate) wan: Wan,
    /// The way to the servers, of a client agent.
    pub(crate) upstream: OnceLock<Arc<Upstream>>,
    /// As configured here; what was set for all servers goes before it.
    pub(crate) autopilot: ArcSwap<Autopilot>,
    /// The shortest TTL of a session as configured here; all servers go by that of the leader, which is in the state.
    session_ttl_min: Mutex<Duration>,
    /// What other servers have broadcast.
    pub(crate) heard: broadcast::Sender<Bytes>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Shared {
    /// Tells the server what happened, unless it has ended.
    pub(crate) fn tell(&self, event: impl Into<Event>) {
        let _ = self.raft.push(event.into());
    }

    /// Sends a raft message; one that cannot be sent is reported to raft.
    pub(crate) fn send(&self, message: PeerMessage) {
        let to = message.to;
        let sent = self
            .link
            .get()
            .map(|link| link.send_raft(to, message.urgent, message.bytes.into()));
        if let Some(Err(Dropped::TooLarge)) = sent {
            // raft would try it for ever.
            tracing::error!(
                to = to.0,
                "a raft message is larger than any may be, and was not sent"
            );
        }
        if !matches!(sent, Some(Ok(()))) {
            self.tell(Input::Unreachable(to));
        }
    }

    /// Carries out what goes on beside requests. Where there are no others these alone have such tasks.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self.link.get() {
            Some(link) => link.spawn(Box::pin(task)),
            None => drop(tokio::spawn(task)),
        }
    }

    /// The state up to here is about to be shown, if it is shown at all yet.
    pub(crate) fn note_shown(&self, (index, term): (LogIndex, Term)) {
        let shows = self.progress.shows_from().is_some_and(|from| from <= index);
        if let (true, Some(shown)) = (shows, self.shown.get()) {
            shown.note(LogPosition { index, term });
        }
    }

    /// Publishes the members, and keeps connections to them.
    pub(crate) fn set_roster(&self, roster: Arc<Roster>) {
        if let Some(net) = self.net.get() {
            net.follow(self, &roster);
        }
        self.roster.store(Arc::clone(&roster));
        self.tell(Event::Roster(roster));
    }

    /// Whether there are other servers in the cluster.
    pub(crate) fn has_others(&self) -> bool {
        self.roster
            .load()
            .servers()
            .any(|server| server.raft_id != self.me.0)
    }
}

/// The stages of a pipeline.
pub(crate) struct Pipeline<S: LogStore, C> {
    pub(crate) raft: RaftThread<S::Reader, S::Writer>,
    pub(crate) log: Arc<Stage<LogWork, LogWorker<S::Writer>>>,
    pub(crate) apply: Arc<Stage<ApplyWork, ApplyWorker>>,
    pub(crate) copy: CheckpointThread<C>,
}

/// What a node is made of.
#[derive(Debug)]
pub struct Options {
    /// Who this server is.
    pub identity: Identity,
    /// Its id among the members; not 0.
    pub raft_id: RaftId,
    /// Blocking queries that may wait at a time.
    pub limit_watches: usize,
    /// The folder for archives that are saved or restored.
    pub staging: PathBuf,
}

/// Where a node begins.
#[derive(Debug)]
pub struct Begin {
    /// Settings of consensus.
    pub raft: lictor_raft::Config,
    /// The state, of which the checkpoint is the durable copy.
    pub state: State,
    /// The members as of the state.
    pub roster: Roster,
    /// Whether the state was installed whole (see [`StateMark::installed`]).
    pub installed: bool,
    /// Up to where the state was shown in an earlier life.
    pub shown: Shown,
}

impl Begin {
    /// The first moment of a cluster of these servers.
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

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Log and state do not fit together, or the log cannot be used.
    #[error(transparent)]
    Log(#[from] lictor_raft::OpenError),
    /// The operating system refused a thread.
    #[error("failed to spawn thread: {0}")]
    Thread(#[source] io::Error),
}

impl Node {
    /// A server that belongs to no cluster yet: it knows no leader, and all that needs one waits. See
    /// [`Self::begin`].
    ///
    /// # Errors
    /// See [`StartError`].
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

    /// Sets the shortest TTL that a session may have. While this server leads it becomes that of all servers, before the
    /// next session is made.
    pub fn set_session_ttl_min(&self, least: Duration) {
        *self.0.session_ttl_min.lock() = least;
    }

    /// Connects the node with other servers, before [`Self::begin`]: `peers` makes the transport with what is to be done
    /// with what they send. From now on this server looks after the members while it leads.
    pub fn connect(&self, forming: Arc<Forming>, peers: impl FnOnce(Arc<PeerHandler>) -> Peers) -> Peers {
        let handler = PeerHandler {
            shared: Arc::downgrade(&self.0),
            forming,
        };
        let peers = peers(Arc::new(handler));
        let net = Arc::new(Net::new(peers.clone(), runtime::Handle::current()));
        // A second transport is never used.
        let _ = self.0.link.set(Arc::<Net>::clone(&net));
        let _ = self.0.net.set(net);
        tokio::spawn(watch_over(Arc::downgrade(&self.0)));
        tokio::spawn(report(Arc::downgrade(&self.0)));
        tokio::spawn(look_abroad(Arc::downgrade(&self.0)));
        peers
    }

    /// Tells all other servers and the client agents something, whoever listens there by [`Self::heard`]. Does not wait
    /// for them.
    pub fn broadcast(&self, body: &Bytes) {
        self.0.agents.note_event(body.clone());
        self.tell_all(kind::BROADCAST, body);
    }

    /// What other servers, or to a client agent any server, broadcast from now on.
    pub fn heard(&self) -> broadcast::Receiver<Bytes> {
        self.0.heard.subscribe()
    }

    /// Starts the pipeline over an opened log and an opened state. A sole voter leads at once, without an
    /// election timeout; [`Self::read`] tells when.
    ///
    /// # Errors
    /// See [`StartError`].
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

    /// The stages of the pipeline. Nobody works in them yet.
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
        // The pipeline begins once.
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
        // The pipeline begins once.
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

    /// The state as last published by apply: a consistent snapshot that later writes do not touch.
    pub fn view(&self) -> arc_swap::Guard<Arc<State>> {
        self.0.view.load()
    }

    /// Proposes a command and waits until it is committed, durable and applied here, whoever leads. Leader-only checks
    /// (lock-delays) happen on the way. The command stands even if the caller stops waiting.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_telling(command, Telling::Whether).await
    }

    /// As [`Self::propose`], by the right of the token with this secret, which servers ask of client agents alone.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_as(&self, token: &str, command: Command) -> Result<Outcome, ProposeError> {
        match self.0.upstream.get() {
            Some(upstream) => upstream.propose(self, &command, token).await,
            None => self.propose(command).await,
        }
    }

    /// As [`Self::propose`]. Of a command on keys the outcome says what it did or why it did not
    /// ([`Outcome::Explained`]), a lock-delay included.
    ///
    /// # Errors
    /// See [`ProposeError`].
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

    /// Proposes a command at one server, `None` for this one, as [`Self::at_leader`] names it.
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

    /// Whether this server was a member and is none any more, as far as it knows. It hears of no leader then.
    pub fn was_removed(&self) -> bool {
        let roster = self.0.roster.load();
        let members = roster.members();
        // One that is only about to get the state knows no members yet.
        members.voters().next().is_some() && !members.names(self.0.me)
    }

    /// Proposes a command if this server leads.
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

    /// Notes in a command up to where lock-delays were known (rule R15), or answers it if one of them refuses it.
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

    /// Refuses what some members could not read.
    pub(crate) fn check_level(&self, needed: u32) -> Result<(), ProposeError> {
        if needed == 0 || needed <= self.0.roster.load().level() {
            return Ok(());
        }
        Err(ProposeError::Refused(format!(
            "this operation requires cluster version {needed}, which not all servers support yet; \
             run `lictor operator version` to find the servers to upgrade"
        )))
    }

    /// Sees to it that the limit that this leader was configured with is the one in the state.
    async fn share_session_ttl_min(&self) -> Result<(), ProposeError> {
        let mine = *self.0.session_ttl_min.lock();
        if self.view().session_ttl_min() == mine {
            return Ok(());
        }
        let ms = u64::try_from(mine.as_millis()).unwrap_or(u64::MAX);
        let set = Command::SessionTtlMinSet(SessionTtlMinSet { ms });
        self.propose_in(self.0.progress.term(), set).await.map(|_| ())
    }

    /// Proposes a command that follows from what this server knew as the leader of this term; in another it must not.
    pub(crate) async fn propose_in(&self, term: Term, command: Command) -> Result<Outcome, ProposeError> {
        let shared = &self.0;
        shared.progress.check_disk()?;
        let data = command.to_entry_bytes();
        self.ask(Room::Leader, data.len(), Telling::Whether, |id| {
            Event::ProposeIn(term, Proposal { id, data })
        })
        .await
    }

    /// Waits for room for so many bytes, tells the server, and waits for what becomes of it.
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

    /// Whether applying this lock now would refuse it. Asked only where the published view is linearizable: of a
    /// hundred contenders for a lock that has just been taken, ninety-nine then cost no log entry and no sync.
    fn is_held_by_another(&self, lock: &KvLock) -> bool {
        let view = self.view();
        let holder = view.kv_get(&lock.key).and_then(KvRow::session);
        let lives = || SessionId::parse(&lock.session).is_some_and(|id| view.session(id).is_some());
        // An unknown session is an error and not a refusal: apply says so.
        holder.is_some_and(|holder| holder != lock.session) && lives()
    }

    /// Where blocking queries wait.
    pub fn watches(&self) -> &Registry {
        &self.0.watches
    }

    /// Renews a session, whoever leads; `None` for an unknown one. Not logged.
    ///
    /// # Errors
    /// [`ProposeError::NoLeader`] when no leader can vouch for it; for a session whose end is under way
    /// [`ProposeError::Storage`] when the disk is full, [`ProposeError::OutcomeUnknown`] when that takes too long.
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

    /// Renews a session if this server leads and nobody else can (rule R16): under a lease, or after a round with the
    /// voters. `false` for an unknown one.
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
                // On a full disk the end cannot be recorded, and nobody knows how long that lasts.
                self.0.progress.check_disk()?;
                match tokio::time::timeout(LEADER_WAIT, self.wait_for_end(id)).await {
                    Ok(ended) => ended.map(|()| false),
                    Err(_) => Err(ProposeError::OutcomeUnknown),
                }
            }
        }
    }

    /// Waits until a session whose end is under way is gone.
    async fn wait_for_end(&self, id: SessionId) -> Result<(), ProposeError> {
        let topics = [Topic::Row(Area::Session, &id.0)];
        let registered = self.watches().register(&topics);
        let mut waiter = registered.map_err(|_| ProposeError::Overloaded)?;
        while self.view().session(id).is_some() {
            waiter.changed().await;
        }
        Ok(())
    }

    /// Changes the members, if this server leads, and waits until the change is applied here. `servers` says who is
    /// new.
    ///
    /// # Errors
    /// [`ProposeError::ChangePending`] while another change is under way; else as [`Self::propose`], but
    /// [`ProposeError::NoLeader`] whenever this server does not lead.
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

    /// See [`Self::change_members`]. The outcome is whether all of the context took effect.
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

    /// Hands the leadership over, if this server leads: to `to`, or to the most caught-up voter. Does not wait.
    pub fn transfer_leadership(&self, to: Option<RaftId>) {
        self.0.tell(Event::Transfer(to));
    }

    /// What this server knows of the other members now; `None` while it belongs to no cluster.
    pub async fn survey(&self) -> Option<Survey> {
        self.0.stages.get()?;
        let (asked, answer) = oneshot::channel();
        // Whoever asked may have gone.
        self.0
            .tell(Event::Survey(Asker(Box::new(|survey| drop(asked.send(survey))))));
        answer.await.ok()
    }

    /// The members as of the last change that was applied here; empty while this server belongs to no cluster.
    pub fn roster(&self) -> Arc<Roster> {
        self.0.roster.load_full()
    }

    /// The leader, as far as this server knows.
    pub fn leader(&self) -> Option<RaftId> {
        match self.0.progress.role() {
            Role::Leads => Some(self.0.me),
            Role::Follows(leader) => Some(leader),
            Role::NoLeader | Role::Stopping => None,
        }
    }

    /// Resolves when the leader or the role of this server may have changed.
    pub async fn leader_changed(&self, known: Option<RaftId>) {
        let mut roles = self.0.progress.roles();
        // Ends with an error only when the node is dropped.
        let _ = roles.wait_for(|_| self.leader() != known).await;
    }

    /// This server's id among the members.
    pub fn raft_id(&self) -> RaftId {
        self.0.me
    }

    /// The way to the other servers, if there is one.
    pub fn peers(&self) -> Option<&Peers> {
        self.0.net.get().map(|net| &net.peers)
    }

    /// Who this server is.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// Where consensus stands.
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

    /// Ends the pipeline: a leader hands over to another voter, what was proposed is carried through, the state is
    /// flushed, all threads are joined. Blocks; proposals made from now on are refused.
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
