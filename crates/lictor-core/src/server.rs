//! The server state machine: drives Raft and performs the leader's background work. The Raft thread owns it.
//!
//! ```text
//! elected ── no-op applied ── ArmTimers ── TimersArmed ── serving ── deposed, corrupt or stopping: no timers
//!                                                           └─ timer due ── lease or ReadIndex ── expiry proposed
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::limits::CLEANUP_ROWS_MAX;
use lictor_proto::v1::{Cleanup, SnapshotDescriptor};
use lictor_proto::{Command, LogIndex, MonoTime, RaftId};
use lictor_raft::{
    Core, Input, LogReader, Output, Proposal, ProposalId, ReadId, RejectReason, RoleChange, Status,
};
use prost::Message as _;

use crate::acl::AclTasks;
use crate::apply_horizon::ApplyHorizon;
use crate::expiry_timers::Poll;
use crate::membership::autopilot::{Autopilot, AutopilotPlan, Requests};
use crate::proposal_batcher::{InflightStatus, Origin, ProposalBatcher};
use crate::proposal_window::ProposalWindow;
use crate::read_index::ReadIndexQueue;
use crate::snapshot_pins::SnapshotPins;
use crate::timer_handover::Reign;
use crate::{
    Action, AutopilotInput, ClusterHealth, ClusterMembership, DueAclCommand, Event, LeadershipEpoch,
    MemberRequest, ProposeError, ReadPolicy, RetiredTimers, Role, StepContext, Survey, Timers,
};

/// Delay before the leader sends followers a new commit index in a message of its own. It is longer than a
/// client typically takes to send its next write, which carries the commit index for free.
const COMMIT_NOTIFY_DELAY: Duration = Duration::from_micros(500);
/// Size at which a batch of client proposals is full. The fsync of a larger batch could take long enough for
/// the disk to appear stalled.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum time that a shutdown waits for in-flight proposals.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a leader waits for a leadership transfer during shutdown.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// A period without a leader counts as an outage if it lasts this long. Outages do not count towards the time after which a
/// failed agent is deregistered.
const OUTAGE_MIN: Duration = Duration::from_secs(3);

/// Interval between autopilot runs.
const AUTOPILOT_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before the leader retries a due expiry or autopilot run that is blocked, unless an event arrives
/// first.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum time as leader before leadership is transferred to a voter with more disk space. It limits the rate
/// of transfers if the disks' statuses keep changing.
const DISK_FULL_TRANSFER_AFTER: Duration = Duration::from_secs(5);
/// Maximum size of the leader's own unapplied proposals, such as expiries. At the limit, further expiries
/// wait. This budget is separate from that of clients, so that heavy write load cannot delay the release of
/// locks.
const INTERNAL_BYTES_MAX: usize = 4 << 20;
/// Minimum size that each internal proposal counts against `INTERNAL_BYTES_MAX`.
const INTERNAL_ENTRY_BYTES_MIN: usize = 4 << 10;
/// ID shared by all of the leader's own proposals, such as expiries. No caller waits for their results.
const INTERNAL_PROPOSAL_ID: ProposalId = ProposalId(u64::MAX);

/// The I/O-free state machine of one server in a cluster.
pub struct Server<R: LogReader> {
    raft: Core<R>,
    timers: Arc<Timers>,
    /// Membership as of the last applied membership change.
    membership: Arc<ClusterMembership>,
    now: Duration,
    is_disk_full: bool,
    tick: Duration,
    next_tick: Duration,
    /// Time at which to send followers the latest commit index, unless another message carries it first.
    commit_notify_at: Option<Duration>,
    /// End of the leader lease, before which no other server can become leader.
    lease: Option<MonoTime>,
    role: Role,
    role_since: Duration,
    /// Index of the first entry of this server's term, while it is the leader.
    no_op: Option<LogIndex>,
    epoch: LeadershipEpoch,
    leader_state: LeaderState,
    acl: AclTasks,
    stopping_since: Option<Duration>,
    batcher: ProposalBatcher,
    window: ProposalWindow,
    read_index: ReadIndexQueue,
    pins: SnapshotPins,
    outputs: Vec<Output>,
    actions: Vec<Action>,
}

/// State that only a leader needs, reset whenever this server gains or loses leadership.
#[derive(Debug, Default)]
struct LeaderState {
    /// Whether [`Action::ArmTimers`] has been emitted to start the expiry timers.
    is_arm_requested: bool,
    /// The in-flight ReadIndex request that verifies leadership, and its start. The start time becomes `confirmed_at` when the
    /// request succeeds.
    verify_request: Option<(ReadId, MonoTime)>,
    confirmed_at: Option<MonoTime>,
    /// Last log index and size in bytes of each unapplied batch of the leader's own proposals, such as
    /// expiries.
    internal_batches: VecDeque<(LogIndex, usize)>,
    /// Last log index and estimated number of affected rows of each unapplied batch of expiries or cleanup.
    /// No further batch is proposed while they add up to [`CLEANUP_ROWS_MAX`], because client writes wait
    /// behind them.
    cleanup_batches: VecDeque<(LogIndex, usize)>,
    apply_horizon: ApplyHorizon,
    reign: Option<Reign>,
    autopilot: Autopilot,
    member_requests: Requests,
    /// Time of the next autopilot run, and the log index that must be applied before it. `None` while a run
    /// is in progress.
    next_autopilot_run: Option<(Duration, LogIndex)>,
    /// Time of the last tick that aged the history of keys, or else of the first check for one.
    history_aged_at: Option<Duration>,
    next_deadline: Option<Duration>,
}

impl LeaderState {
    /// Returns whether the next autopilot run may start. While a due run only waits for the apply stage, autopilot is marked as
    /// running, so that it does not take the wait for a stall of this server.
    fn is_autopilot_due(&mut self, applied: LogIndex, now: Duration) -> bool {
        let Some((at, after)) = self.next_autopilot_run else {
            return false;
        };
        if at <= now && after > applied {
            self.autopilot.record_run(now);
        }
        (at <= now || self.member_requests.needs_survey()) && after <= applied
    }

    /// Returns the command that ages the history of keys, if one is due.
    fn history_tick(&mut self, context: StepContext<'_>) -> Option<Command> {
        let aged_at = self.history_aged_at.get_or_insert(context.now);
        let tick = (context.history_tick)(context.now.saturating_sub(*aged_at))?;
        *aged_at = context.now;
        Some(tick)
    }

    /// Forgets the batches up to the `applied` index, and returns whether the leader may propose another.
    fn has_capacity(&mut self, applied: LogIndex) -> bool {
        let unapplied = |batches: &mut VecDeque<(LogIndex, usize)>| {
            batches.retain(|(last, _)| *last > applied);
            batches.iter().map(|(_, size)| size).sum::<usize>()
        };
        unapplied(&mut self.internal_batches) < INTERNAL_BYTES_MAX
            && unapplied(&mut self.cleanup_batches) < CLEANUP_ROWS_MAX
    }
}

impl<R: LogReader> Server<R> {
    /// Creates a server around the Raft core returned by [`lictor_raft::open`]. `tick` is the Raft tick
    /// interval, and `membership` must match the applied state. The first event must be [`Input::Start`].
    pub fn new(
        raft: Core<R>,
        tick: Duration,
        membership: Arc<ClusterMembership>,
        timers: Arc<Timers>,
        now: Duration,
    ) -> Self {
        Self {
            raft,
            timers,
            membership,
            now,
            is_disk_full: false,
            tick,
            next_tick: now + tick,
            commit_notify_at: None,
            lease: None,
            role: Role::NoLeader,
            role_since: now,
            no_op: None,
            epoch: LeadershipEpoch::default(),
            leader_state: LeaderState::default(),
            acl: AclTasks::default(),
            stopping_since: None,
            batcher: ProposalBatcher::default(),
            window: ProposalWindow::default(),
            read_index: ReadIndexQueue::default(),
            pins: SnapshotPins::default(),
            outputs: Vec::new(),
            actions: Vec::new(),
        }
    }

    /// Returns the Raft core for inspection.
    ///
    /// The caller must publish its commit index after each step, before executing the actions. Otherwise a
    /// follower could serve a value that a later lease read on the leader does not see.
    pub fn raft(&self) -> &Core<R> {
        &self.raft
    }

    /// Returns how long the latest client write took to become durable, or zero if this server is not the
    /// leader.
    pub fn write_latency(&self) -> Duration {
        self.window.latency()
    }

    /// Processes `events`, performs any work that is due, and appends the resulting actions to `actions`.
    ///
    /// # Panics
    ///
    /// Panics if the Raft [`Core`] panics while handling an input.
    pub fn step(
        &mut self,
        events: impl IntoIterator<Item = Event>,
        context: StepContext<'_>,
        actions: &mut Vec<Action>,
    ) {
        std::mem::swap(&mut self.actions, actions);
        (self.now, self.is_disk_full) = (context.now, context.is_disk_full);
        if self.now >= self.next_tick {
            self.tick();
        }
        for event in events {
            self.handle_event(event);
        }
        self.run_leader_tasks(context);
        for policy in [ReadPolicy::LeaseRead, ReadPolicy::ReadIndex] {
            if let Some(id) = self.read_index.start(policy) {
                self.actions.push(Action::ReadIndexStarted(id, policy));
                let leased = policy == ReadPolicy::LeaseRead;
                self.step_raft(Input::ReadIndex {
                    id,
                    allow_lease: leased,
                });
            }
        }
        self.flush_proposals();
        // Send the commit index to followers in a separate message only if no appended entry has carried it.
        if self
            .commit_notify_at
            .is_some_and(|commit_notify_at| self.now >= commit_notify_at)
            && self.raft.has_unsent_commit()
        {
            self.step_raft(Input::Idle);
        }
        self.commit_notify_at = self
            .raft
            .has_unsent_commit()
            .then(|| self.commit_notify_at.unwrap_or(self.now + COMMIT_NOTIFY_DELAY));
        std::mem::swap(&mut self.actions, actions);
    }

    /// Returns the time, on the clock of [`StepContext::now`], at which to call [`Self::step`] again if no
    /// event arrives first.
    pub fn next_deadline(&self) -> Option<Duration> {
        // A server without peers needs no ticks.
        let idle_ticks = u32::try_from(self.raft.ticks_until_due() - 1).unwrap_or(0);
        let tick = (!self.raft.is_only_member()).then_some(self.next_tick + self.tick * idle_ticks);
        let stop = self.stopping_since.map(|since| since + SHUTDOWN_TIMEOUT);
        let all = [
            tick,
            stop,
            self.commit_notify_at,
            self.batcher.flush_deadline(),
            self.window.next_deadline(),
            self.leader_state.next_deadline,
        ];
        all.into_iter().flatten().min()
    }

    /// Returns whether shutdown is complete: leadership has been transferred and every local proposal has a
    /// result, or the shutdown has timed out.
    pub fn is_stopped(&self) -> bool {
        let Some(since) = self.stopping_since else {
            return false;
        };
        let status = self.raft.status();
        let should_transfer =
            status.is_leader && !self.raft.is_sole_voter() && self.now < since + SHUTDOWN_TRANSFER_TIMEOUT;
        // Unapplied entries are applied after the restart, so stopping early affects only clients that are
        // waiting for a result.
        let has_pending = self.raft.pending_proposals() > 0
            || self.batcher.flush_deadline().is_some()
            || self.window.waiting_since().is_some();
        let is_done = !has_pending && (status.applied >= status.last || !status.is_leader);
        self.now >= since + SHUTDOWN_TIMEOUT || !should_transfer && is_done
    }

    fn millis(&self) -> MonoTime {
        MonoTime::from_elapsed(self.now)
    }

    /// Delivers the ticks that have elapsed since the last step.
    fn tick(&mut self) {
        for _ in 0..self.raft.ticks_until_due() {
            if self.now >= self.next_tick {
                self.step_raft(Input::Tick);
                self.next_tick += self.tick;
            }
        }
        // If still more ticks have elapsed, this server was stalled. Drop them: a leader that counted them would conclude that
        // its followers had stopped responding, and would step down.
        if self.now >= self.next_tick {
            self.next_tick = self.now + self.tick;
        }
        if let Some(snapshot_id) = self.pins.find_expired(self.now) {
            self.handle_event(Event::SnapshotFetchFinished(snapshot_id, false));
        }
        // Retry the leadership transfer in case the previous attempt failed.
        let should_transfer = self
            .stopping_since
            .is_some_and(|since| self.now < since + SHUTDOWN_TRANSFER_TIMEOUT);
        if should_transfer && !self.raft.is_transferring_leadership() {
            self.transfer(None);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Raft(input) => self.step_raft(input),
            Event::Propose(_, proposal) | Event::ProposeInTerm(_, proposal)
                if self.role == Role::Stopping =>
            {
                self.reject(proposal.id, ProposeError::Stopping);
            }
            Event::Propose(term, proposal) => self.batcher.push((term, Origin::Client, proposal), self.now),
            Event::ProposeInTerm(term, proposal) => {
                self.batcher.push((term, Origin::Leader, proposal), self.now);
            }
            Event::ChangeMembers(id, request) => self.queue_member_request(id, *request),
            Event::Read(policy) => self.read_index.request(policy),
            Event::MembershipChanged(membership) => self.membership = membership,
            Event::TimersArmed(epoch) if epoch == self.epoch => {
                self.leader_state.next_autopilot_run = Some((self.now, LogIndex(0)));
                self.acl.restart();
                self.set_role(Role::Leader);
            }
            Event::HealthCollected(epoch, autopilot_input) if epoch == self.epoch => {
                self.run_autopilot(&autopilot_input);
            }
            Event::HealthPending(epoch) if epoch == self.epoch => {
                self.leader_state.autopilot.record_run(self.now);
            }
            Event::TimersInherited(epoch, silent_nodes) if epoch == self.epoch => {
                self.leader_state.autopilot.inherit(silent_nodes);
            }
            Event::EnableAcls(config) => self.acl.enable(config),
            Event::AclsChecked(epoch, due) if epoch == self.epoch => self.finish_acl_check(due.as_deref()),
            // Nothing to do: every step checks the timers, and results from an earlier epoch are ignored.
            Event::TimerDue
            | Event::TimersArmed(_)
            | Event::TimersInherited(..)
            | Event::HealthPending(_)
            | Event::HealthCollected(..)
            | Event::AclsChecked(..) => {}
            Event::SnapshotPinned(id, position, members) => match self.pins.follower(id) {
                Some(to) => {
                    let descriptor = SnapshotDescriptor { id }.encode_to_vec();
                    self.step_raft(Input::SnapshotReady {
                        to,
                        position,
                        members,
                        descriptor,
                    });
                }
                None => self.actions.push(Action::UnpinSnapshot(id)),
            },
            Event::SnapshotFetchStarted(snapshot_id) => self.pins.mark_fetching(snapshot_id),
            Event::SnapshotFetchFinished(snapshot_id, ok) => {
                if let Some(to) = self.pins.unpin(snapshot_id, &mut self.actions) {
                    self.step_raft(Input::SnapshotSent { to, ok });
                }
            }
            Event::TransferLeadership(to) => self.transfer(to),
            Event::QueryHealth(callback) => self
                .actions
                .push(Action::ReportHealth(callback, Box::new(self.cluster_health()))),
            Event::Stop => {
                self.stopping_since = Some(self.now);
                self.start_new_epoch(Role::Stopping);
                if !self.raft.is_transferring_leadership() {
                    self.transfer(None);
                }
            }
        }
    }

    /// Passes an input to Raft and handles the resulting outputs.
    fn step_raft(&mut self, input: Input) {
        let mut outputs = std::mem::take(&mut self.outputs);
        self.raft.handle(input, self.millis(), &mut outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Role(role) => self.handle_role_change(role),
                Output::Lease { until } => {
                    self.lease = until;
                    self.actions.push(Action::Raft(output));
                }
                Output::ReadReady { id, index } => self.finish_read_index(id, Some(index)),
                Output::ReadFailed(id) => self.finish_read_index(id, None),
                Output::Rejected(id, reason) => self.reject(id, to_propose_error(reason)),
                Output::WantSnapshot { to } => self.pins.pin(to, self.now, &mut self.actions),
                other => self.actions.push(Action::Raft(other)),
            }
        }
        self.outputs = outputs;
    }

    fn handle_role_change(&mut self, role: RoleChange) {
        tracing::info!(
            term = role.term.0,
            is_leader = role.is_leader,
            leader = role.leader.and_then(|leader| self.membership.name(leader)),
            leader_id = role.leader.map(|leader| leader.0),
            "Raft term or leader changed"
        );
        self.actions.push(Action::Raft(Output::Role(role)));
        self.no_op = role.is_leader.then_some(role.no_op);
        let other = role.leader.filter(|_| !role.is_leader);
        self.start_new_epoch(other.map_or(Role::NoLeader, Role::Follower));
        self.pins.clear(&mut self.actions);
        for proposal in std::mem::take(&mut self.window).into_waiting() {
            self.reject(proposal.id, ProposeError::NoLeader);
        }
    }

    /// Starts a new leadership epoch (one period as leader or non-leader): clears the expiry timers and all
    /// leader state, and publishes `role`.
    fn start_new_epoch(&mut self, role: Role) {
        self.epoch.0 += 1;
        let manager = self.timers.clear_for(self.epoch);
        let old = std::mem::take(&mut self.leader_state);
        let retired = manager.map(|manager| RetiredTimers {
            manager,
            // A server that is shutting down hands over no timers, because it exits before it could send them to the next
            // leader.
            reign: old.reign.filter(|_| role != Role::Stopping),
            silent_nodes: old.autopilot.into_silent_nodes(),
        });
        for id in old.member_requests.into_ids() {
            self.reject(id, ProposeError::NoLeader);
        }
        self.set_role(role);
        // Hand the timers over only after the role has changed. Otherwise this server could still acknowledge an agent's
        // heartbeat that the next leader would never learn of.
        self.actions
            .extend(retired.map(Box::new).map(Action::RetireTimers));
    }

    fn set_role(&mut self, role: Role) {
        if self.role != role && self.role != Role::Stopping {
            let lasted = self
                .now
                .saturating_sub(std::mem::replace(&mut self.role_since, self.now));
            if self.role == Role::NoLeader && lasted > OUTAGE_MIN {
                let lasted_ms = MonoTime::from_elapsed(lasted).0;
                self.timers.with_keys(|keys| keys.record_outage(lasted_ms));
                self.timers.with(|sessions| sessions.record_outage(lasted_ms));
            }
            self.role = role;
            self.actions.push(Action::SetRole(role));
        }
    }

    fn transfer(&mut self, to: Option<RaftId>) {
        if let Some(to) = to.or_else(|| self.raft.best_successor()) {
            self.step_raft(Input::TransferLeadership(to));
        }
    }

    fn finish_read_index(&mut self, id: ReadId, index: Option<LogIndex>) {
        let own = &mut self.leader_state.verify_request;
        if let Some((_, started_at)) = own.take_if(|(request, _)| *request == id) {
            self.leader_state.confirmed_at = index.map(|_| started_at);
        } else {
            self.read_index.finish(id);
            self.actions.push(Action::ReadIndexFinished(id, index));
        }
    }

    fn reject(&mut self, id: ProposalId, reason: ProposeError) {
        if id != INTERNAL_PROPOSAL_ID {
            self.actions.push(Action::CompleteProposal(id, Err(reason)));
        }
    }

    /// Performs the leader's background work: arming timers, scheduling autopilot and ACL checks, and
    /// proposing expiries.
    fn run_leader_tasks(&mut self, context: StepContext<'_>) {
        let Some(no_op) = self.no_op else { return };
        let (
            Status {
                term,
                commit,
                applied,
                ..
            },
            millis,
        ) = (self.raft.status(), self.millis());
        let leader_state = &mut self.leader_state;
        if self.role == Role::NoLeader && applied >= no_op && !leader_state.is_arm_requested {
            leader_state.is_arm_requested = true;
            self.actions.push(Action::ArmTimers(self.epoch));
        }
        if self.role != Role::Leader {
            return;
        }
        let acl_check = self.acl.start_check(self.epoch, term, applied, self.now);
        self.actions.extend(acl_check.map(Action::CheckAcls));
        // A leader that was paused may have been deposed and would consider all peers and sessions dead. So
        // it acts only under a valid lease or after a ReadIndex request has confirmed its leadership.
        let leased_at = self.lease.filter(|until| millis < *until).map(|_| millis);
        let verified_at = leased_at.or(leader_state.confirmed_at.take());
        let is_verified = verified_at.is_some();
        let is_autopilot_due = leader_state.is_autopilot_due(applied, self.now);
        if is_autopilot_due && is_verified {
            leader_state.next_autopilot_run = None;
            leader_state.autopilot.record_run(self.now);
            leader_state.member_requests.start_survey();
            self.actions.push(Action::CollectHealth(self.epoch));
        }
        let has_capacity = leader_state.has_capacity(applied);
        // An eviction must not overtake a fair lock's renewal that waits for the apply stage or for the disk.
        let horizon = leader_state.apply_horizon.update(commit, applied, millis);
        let waiting_since = self.window.waiting_since().map(MonoTime::from_elapsed);
        let poll = Poll {
            now: millis,
            evict_by: waiting_since.map_or(horizon, |since| since.min(horizon)),
            may_propose: is_verified && has_capacity,
            has_clock: self.membership.cluster_version() >= 2,
        };
        if let Some(verified_at) = verified_at.filter(|_| poll.has_clock) {
            leader_state.reign = Some(Reign {
                term,
                applied,
                verified_at,
                evict_by: poll.evict_by.min(verified_at),
            });
        }
        let (mut due, next) = self.timers.due(poll, context);
        if is_autopilot_due && is_verified {
            due.extend(leader_state.history_tick(context));
        }
        let needs_cleanup = has_capacity && (context.needs_cleanup)();
        due.extend((needs_cleanup && is_verified).then_some(Command::Cleanup(Cleanup {})));
        let next = next.map(|next| Duration::from_millis(next.0));
        let is_due = needs_cleanup || next.is_some_and(|next| next <= self.now);
        self.schedule_leader_tasks(next, poll.may_propose);
        if !is_verified && (is_autopilot_due || is_due && has_capacity) {
            self.verify_leadership();
        }
        let rows = due.iter().map(context.estimate_cleanup_rows).sum();
        self.propose_internal(due);
        if rows > 0 {
            self.leader_state
                .cleanup_batches
                .push_back((self.raft.status().last, rows));
        }
    }

    /// Starts a ReadIndex request for the leader's background work, unless one is in flight.
    fn verify_leadership(&mut self) {
        if self.leader_state.verify_request.is_none() {
            let id = self.read_index.next_id();
            self.leader_state.verify_request = Some((id, self.millis()));
            self.step_raft(Input::ReadIndex {
                id,
                allow_lease: false,
            });
        }
    }

    /// Sets the time at which the leader's background work runs again. `next` is the earliest expiry.
    fn schedule_leader_tasks(&mut self, next: Option<Duration>, can_propose: bool) {
        // Do not spin on a deadline that has already passed: work that is blocked on ReadIndex or on the
        // apply stage resumes when their events arrive.
        let later = |at: Duration| {
            if at <= self.now {
                self.now + RETRY_DELAY
            } else {
                at
            }
        };
        let next = if can_propose { next } else { next.map(later) };
        let leader_state = &mut self.leader_state;
        leader_state.next_deadline = next
            .into_iter()
            .chain(leader_state.next_autopilot_run.map(|(at, _)| later(at)))
            .chain(self.acl.next_deadline().map(later))
            .min();
    }

    /// Proposes the command that an ACL check found to be due, if it can succeed.
    fn finish_acl_check(&mut self, due: Option<&DueAclCommand>) {
        let before = self.raft.status();
        let command = self.acl.finish_check(due, before.term, self.now);
        self.propose_internal(command.into_iter().collect());
        let last = self.raft.status().last;
        if let Some(due) = due.filter(|_| last > before.last) {
            self.acl.record_proposed(due, last);
        }
    }

    fn cluster_health(&self) -> ClusterHealth {
        let mut health = ClusterHealth {
            status: self.raft.status(),
            now: self.millis(),
            peers: self.raft.peers(),
            disk: self.raft.disk_status(),
            healthy_for: BTreeMap::new(),
            promotion_blockers: BTreeMap::new(),
            survey: Survey::default(),
            caught_up: BTreeSet::new(),
        };
        self.leader_state.autopilot.annotate(&mut health, self.now);
        health
    }

    /// Runs autopilot and proposes its changes. Transfers leadership instead if another voter's disk has a
    /// better status.
    fn run_autopilot(&mut self, input: &AutopilotInput) {
        let health = self.cluster_health();
        let (before, leader_state) = (health.status.last, &mut self.leader_state);
        let successor = self.raft.best_successor().and_then(|id| health.peer(id));
        if successor.is_some_and(|peer| peer.disk < health.disk)
            && leader_state.autopilot.observed_for > DISK_FULL_TRANSFER_AFTER
        {
            tracing::warn!("disk is nearly full; transferring leadership to a server with more space");
            self.transfer(None);
        } else if Arc::ptr_eq(&input.membership, &self.membership) {
            let requests = &mut leader_state.member_requests;
            let mut plan = leader_state.autopilot.run(health, input, requests, self.now);
            if let Some(interval) = plan
                .clock_interval
                .filter(|_| self.membership.cluster_version() >= 2)
            {
                plan.commands
                    .extend(self.timers.clock_tick(interval, self.millis()));
            }
            self.carry_out(plan);
        }
        // Delay the next autopilot run until this run's proposals are applied, so that it sees their effect.
        let proposed = Some(self.raft.status().last).filter(|last| *last > before);
        self.leader_state.next_autopilot_run =
            Some((self.now + AUTOPILOT_INTERVAL, proposed.unwrap_or_default()));
    }

    fn queue_member_request(&mut self, id: ProposalId, request: MemberRequest) {
        let requests = &mut self.leader_state.member_requests;
        let result = match self.role {
            Role::Leader => requests.push(id, request, &self.membership, self.now),
            _ => Some(Err(ProposeError::NoLeader)),
        };
        self.actions
            .extend(result.map(|result| Action::CompleteProposal(id, result)));
    }

    /// Carries out an autopilot plan. The membership change is skipped if the commands that precede it cannot be
    /// proposed.
    fn carry_out(&mut self, plan: AutopilotPlan) {
        let results = plan.results.into_iter();
        self.actions
            .extend(results.map(|(id, result)| Action::CompleteProposal(id, result)));
        if plan.should_transfer && !self.raft.is_transferring_leadership() {
            self.transfer(None);
        }
        let id = plan.requested_by.unwrap_or(INTERNAL_PROPOSAL_ID);
        if self.is_disk_full && !plan.commands.is_empty() {
            return self.reject(id, ProposeError::disk_full());
        }
        let checks = plan.commands.iter().filter_map(|command| match command {
            Command::Register(register) => register.checks.first(),
            _ => None,
        });
        let health_changes: Vec<_> = checks
            .map(|check| (check.node.clone(), check.status.clone()))
            .collect();
        if !health_changes.is_empty() {
            self.actions.push(Action::LogHealthChanges(health_changes));
        }
        self.propose_internal(plan.commands);
        if let Some(change) = plan.change {
            let (changes, context) = change.into_parts();
            let context = context.encode_to_vec();
            self.step_raft(Input::ChangeMembers { id, changes, context });
        }
    }

    fn propose_internal(&mut self, commands: Vec<Command>) {
        if commands.is_empty() || self.is_disk_full {
            return;
        }
        let expiries = commands
            .iter()
            .filter(|command| matches!(command, Command::SessionDestroy(_)));
        self.actions.push(Action::SessionsExpired(expiries.count()));
        let entries = commands.into_iter().map(Command::to_entry_bytes);
        let proposals: Vec<_> = entries
            .map(|data| Proposal {
                id: INTERNAL_PROPOSAL_ID,
                data,
            })
            .collect();
        let bytes = proposals
            .iter()
            .map(|internal| internal.data.len().max(INTERNAL_ENTRY_BYTES_MIN))
            .sum();
        self.submit(proposals, Input::ProposeInternal);
        self.leader_state
            .internal_batches
            .push_back((self.raft.status().last, bytes));
    }

    /// Passes the batched proposals to Raft if the batch is due, as far as the proposal window admits them.
    fn flush_proposals(&mut self) {
        let status = self.raft.status();
        self.window
            .record_durable(status.commit.min(status.persisted), self.now);
        if self.batcher.flush_deadline().is_none() && self.window.waiting_since().is_none() {
            return;
        }
        let inflight = InflightStatus {
            in_flight: self.raft.pending_proposals(),
            // Do not hold proposals for batching on a server without peers: it waits only for its own disk,
            // and its fsyncs already batch all queued entries.
            is_committed: status.commit >= status.last || self.raft.is_only_member(),
        };
        let batch = self.batcher.take_due(inflight, self.now);
        let (mut clients, mut internal) = (Vec::with_capacity(batch.len()), Vec::new());
        for (term, origin, proposal) in batch {
            match origin {
                _ if term != status.term => self.reject(proposal.id, ProposeError::NoLeader),
                Origin::Client => clients.push(proposal),
                Origin::Leader => internal.push(proposal),
            }
        }
        self.submit(internal, Input::ProposeInternal);
        if !status.is_leader {
            // Raft rejects these proposals.
            return self.submit(clients, Input::Propose);
        }
        let (mut clients, before) = (self.window.admit(clients, self.now), self.raft.status().last);
        while !clients.is_empty() {
            let mut bytes = 0;
            let fit = clients.iter().take_while(|proposal| {
                let fits = bytes < BATCH_BYTES;
                bytes += proposal.data.len();
                fits
            });
            let rest = clients.split_off(fit.count());
            self.submit(std::mem::replace(&mut clients, rest), Input::Propose);
        }
        let last = self.raft.status().last;
        if last > before {
            self.window.record_appended(last, self.now);
        }
        while let Some(proposal) = self.window.pop_timed_out(self.now) {
            self.reject(proposal.id, ProposeError::Overloaded);
        }
    }

    /// Passes `proposals` to Raft as a single message.
    fn submit(&mut self, proposals: Vec<Proposal>, input: fn(Vec<Proposal>) -> Input) {
        if !proposals.is_empty() {
            self.actions.push(Action::Proposed(proposals.len()));
            self.step_raft(input(proposals));
        }
    }
}

fn to_propose_error(reason: RejectReason) -> ProposeError {
    match reason {
        RejectReason::Overloaded => ProposeError::Overloaded,
        RejectReason::NotLeader { .. } | RejectReason::Transferring | RejectReason::Replaced => {
            ProposeError::NoLeader
        }
        RejectReason::DiskFull => ProposeError::disk_full(),
        RejectReason::ChangePending => ProposeError::ChangePending,
        _ => ProposeError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests;
