//! The server state machine: drives Raft and performs the leader's background work. The Raft thread owns it.
//!
//! ```text
//! elected ── no-op applied ── ArmTimers ── TimersArmed ── serving ── deposed, quarantined or stopping: timers cleared
//!                                                           └─ timer due ── lease or ReadIndex ── expiry proposed
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lictor_proto::v1::SnapshotDescriptor;
use lictor_proto::{Command, LogIndex, MonoTime, RaftId};
use lictor_raft::{Core, Input, LogReader, Output, Proposal, ProposalId, ReadId, RoleChange, Why};
use prost::Message as _;

use crate::convoy::{Ahead, Convoy};
use crate::gate::Gate;
use crate::keeper::{self, Keeper, Plan};
use crate::pins::Pins;
use crate::{Action, Event, Joiner, Moment, Proof, ProposeError, Reign, Role, Roster, Signs, Survey, Timers};

/// Delay before the leader sends followers a new commit index in a message of its own. It is longer than a
/// client typically takes to send its next write, which carries the commit index for free.
const LULL: Duration = Duration::from_micros(500);
/// Size at which a batch of client proposals is full. A larger fsync could take long enough for the disk to
/// appear stalled.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum time that a shutdown waits for in-flight proposals.
const STOP_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that a leader waits for a leadership transfer during shutdown.
const HAND_OVER_WAIT: Duration = Duration::from_secs(3);
/// Interval between autopilot runs.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Delay before retrying work that is due but blocked, unless an event arrives first.
const PAUSE: Duration = Duration::from_millis(50);
/// Time after which a leader with a full disk transfers leadership, since another server may have free space.
/// If all disks are full, leadership rotates at this interval.
const FULL_LEADS_FOR: Duration = Duration::from_secs(5);
/// Maximum size of the leader's own unapplied proposals, such as expiries. At the limit, further expiries
/// wait. This budget is separate from that of clients, so that heavy write load cannot delay the release of
/// locks.
const OWN_BYTES: usize = 4 << 20;
/// Minimum size that each internal proposal counts against `INTERNAL_BYTES_MAX`.
const OWN_ENTRY_BYTES: usize = 4 << 10;
/// ID shared by all internal proposals. No caller waits for their results.
const UNHEARD: ProposalId = ProposalId(u64::MAX);

/// The I/O-free state machine of one server in a cluster.
pub struct Server<R: LogReader> {
    raft: Core<R>,
    timers: Arc<Timers>,
    /// Membership as of the last applied membership change.
    roster: Arc<Roster>,
    now: Duration,
    is_disk_full: bool,
    tick: Duration,
    next_tick: Duration,
    /// Time at which to send followers the latest commit index, unless another message carries it first.
    lull: Option<Duration>,
    /// End of the leader lease, before which no other server can become leader.
    lease: Option<MonoTime>,
    role: Role,
    /// Index of the first entry of this server's term, while it is the leader.
    no_op: Option<LogIndex>,
    reign: Reign,
    duties: Duties,
    /// Whether the local state failed the consistency check and is being fetched from another server.
    is_wrong: bool,
    stops_since: Option<Duration>,
    convoy: Convoy,
    gate: Gate,
    pins: Pins,
    outputs: Vec<Output>,
    actions: Vec<Action>,
}

/// Leader-only state, reset at each new leadership epoch.
#[derive(Debug, Default)]
struct Duties {
    /// Whether [`Action::ArmTimers`] has been emitted.
    has_begun: bool,
    /// The in-flight ReadIndex request that verifies leadership. `is_confirmed` is set when it succeeds.
    round: Option<ReadId>,
    is_confirmed: bool,
    /// Last index and size in bytes of each unapplied batch of internal proposals.
    own: VecDeque<(LogIndex, usize)>,
    keeper: Keeper,
    /// Time of the next autopilot run, and the index that must be applied before it. `None` while a run is in
    /// progress.
    look: Option<(Duration, LogIndex)>,
    wakes_at: Option<Duration>,
}

impl<R: LogReader> Server<R> {
    /// Creates a server around the Raft core returned by [`lictor_raft::open`]. `tick` is the Raft tick
    /// interval, and `membership` must match the applied state. The first event must be [`Input::Start`].
    pub fn new(
        raft: Core<R>,
        tick: Duration,
        roster: Arc<Roster>,
        timers: Arc<Timers>,
        now: Duration,
    ) -> Self {
        Self {
            raft,
            timers,
            roster,
            now,
            is_disk_full: false,
            tick,
            next_tick: now + tick,
            lull: None,
            lease: None,
            role: Role::NoLeader,
            no_op: None,
            reign: Reign::default(),
            duties: Duties::default(),
            is_wrong: false,
            stops_since: None,
            convoy: Convoy::default(),
            gate: Gate::default(),
            pins: Pins::default(),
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

    /// Processes `events`, performs any work that is due, and appends the resulting actions to `actions`.
    ///
    /// # Panics
    ///
    /// Panics if the Raft [`Core`] panics while handling an input.
    pub fn turn(
        &mut self,
        events: impl IntoIterator<Item = Event>,
        moment: Moment<'_>,
        actions: &mut Vec<Action>,
    ) {
        std::mem::swap(&mut self.actions, actions);
        (self.now, self.is_disk_full) = (moment.now, moment.is_disk_full);
        self.raft.set_no_room(moment.is_disk_full);
        if self.now >= self.next_tick {
            self.tick();
        }
        for event in events {
            self.take(event);
        }
        self.lead(moment);
        for proof in [Proof::Lease, Proof::Quorum] {
            if let Some(id) = self.gate.begin(proof) {
                self.actions.push(Action::Round(id, proof));
                let leased = proof == Proof::Lease;
                self.step(Input::ReadIndex { id, leased });
            }
        }
        self.propose();
        // Send the commit index separately only if no proposal has carried it.
        if self.lull.is_some_and(|lull| self.now >= lull) && self.raft.owes_commit() {
            self.step(Input::Lull);
        }
        self.lull = self
            .raft
            .owes_commit()
            .then(|| self.lull.unwrap_or(self.now + LULL));
        std::mem::swap(&mut self.actions, actions);
    }

    /// Returns the time, on the clock of [`StepContext::now`], at which to call [`Self::step`] again if no
    /// event arrives first.
    pub fn wakes_at(&self) -> Option<Duration> {
        // A server without peers needs no ticks.
        let tick = (!self.raft.is_alone()).then_some(self.next_tick);
        let stop = self.stops_since.map(|since| since + STOP_WAIT);
        let all = [
            tick,
            stop,
            self.lull,
            self.convoy.leaves_at(),
            self.duties.wakes_at,
        ];
        all.into_iter().flatten().min()
    }

    /// Returns whether shutdown is complete: leadership has been transferred and every local proposal has a
    /// result, or the shutdown has timed out.
    pub fn is_over(&self) -> bool {
        let Some(since) = self.stops_since else {
            return false;
        };
        let status = self.raft.status();
        let hands_over = status.is_leader && !self.raft.is_sole_voter() && self.now < since + HAND_OVER_WAIT;
        // Unapplied entries are applied after the restart, so stopping early affects only clients that are
        // waiting for a result.
        let has_pending = self.raft.pending() > 0 || self.convoy.leaves_at().is_some();
        let is_done = !has_pending && (status.applied >= status.last || !status.is_leader);
        self.now >= since + STOP_WAIT || !hands_over && is_done
    }

    fn millis(&self) -> MonoTime {
        MonoTime::of(self.now)
    }

    fn tick(&mut self) {
        self.step(Input::Tick);
        // Missed ticks are not replayed: a stalled leader must not mistake its own stall for unresponsive
        // followers.
        self.next_tick = self.now + self.tick;
        if let Some(view) = self.pins.late(self.now) {
            self.take(Event::Fetched(view, false));
        }
        // Retry the leadership transfer in case the previous attempt failed.
        let hands_over = self
            .stops_since
            .is_some_and(|since| self.now < since + HAND_OVER_WAIT);
        if hands_over && !self.raft.is_handing_over() {
            self.transfer(None);
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Raft(input) => self.step(input),
            Event::Propose(proposal) | Event::ProposeIn(_, proposal) if self.role == Role::Stopping => {
                self.refuse(proposal.id, ProposeError::Stopping);
            }
            Event::Propose(proposal) => self.convoy.join((None, proposal), self.now),
            Event::ProposeIn(term, proposal) => self.convoy.join((Some(term), proposal), self.now),
            Event::TakeIn(id, joiner) => self.take_in(id, *joiner),
            Event::Read(proof) => self.gate.want(proof),
            Event::Roster(roster) => self.roster = roster,
            Event::Armed(reign) if reign == self.reign => {
                self.duties.look = Some((self.now, LogIndex(0)));
                self.serve(Role::Leads);
            }
            Event::Seen(reign, signs) if reign == self.reign => self.keep(&signs),
            // Nothing to do: every step checks the timers, and results from an earlier epoch are ignored.
            Event::Due | Event::Armed(_) | Event::Seen(..) => {}
            Event::Pinned(id, position, members) => match self.pins.follower(id) {
                Some(to) => {
                    let descriptor = SnapshotDescriptor { id }.encode_to_vec();
                    self.step(Input::SnapshotReady {
                        to,
                        position,
                        members,
                        descriptor,
                    });
                }
                None => self.actions.push(Action::Unpin(id)),
            },
            Event::Fetching(view) => self.pins.fetching(view),
            Event::Fetched(view, ok) => {
                if let Some(to) = self.pins.unpin(view, &mut self.actions) {
                    self.step(Input::SnapshotSent { to, ok });
                }
            }
            Event::Wrong => {
                self.is_wrong = true;
                if self.no_op.is_some() {
                    self.resign(Role::NoLeader);
                }
                self.actions.push(Action::Rebuild);
                self.transfer(None);
            }
            Event::Mended => self.is_wrong = false,
            Event::Transfer(to) => self.transfer(to),
            Event::Survey(asker) => self.actions.push(Action::Tell(asker, Box::new(self.survey()))),
            Event::Stop => {
                self.stops_since = Some(self.now);
                self.resign(Role::Stopping);
                if !self.raft.is_handing_over() {
                    self.transfer(None);
                }
            }
        }
    }

    /// Passes an input to Raft and handles the resulting outputs.
    fn step(&mut self, input: Input) {
        let mut outputs = std::mem::take(&mut self.outputs);
        self.raft.handle(input, self.millis(), &mut outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Role(role) => self.take_role(role),
                Output::Lease { until } => {
                    self.lease = until;
                    self.actions.push(Action::Raft(output));
                }
                Output::ReadReady { id, index } => self.end_round(id, Some(index)),
                Output::ReadFailed(id) => self.end_round(id, None),
                Output::Rejected(id, why) => self.refuse(id, refusal(why)),
                Output::WantSnapshot { to } => self.pins.pin(to, self.now, &mut self.actions),
                other => self.actions.push(Action::Raft(other)),
            }
        }
        self.outputs = outputs;
    }

    fn take_role(&mut self, role: RoleChange) {
        let leader = role.leader.map(|leader| leader.0);
        tracing::info!(
            term = role.term.0,
            leads = role.is_leader,
            leader,
            "the raft role changed"
        );
        self.actions.push(Action::Raft(Output::Role(role)));
        self.no_op = role.is_leader.then_some(role.no_op);
        let other = role.leader.filter(|_| !role.is_leader);
        self.resign(other.map_or(Role::NoLeader, Role::Follows));
        self.pins.clear(&mut self.actions);
    }

    /// Starts a new leadership epoch, which clears the timers and all leader state, and publishes `role`.
    fn resign(&mut self, role: Role) {
        self.reign.0 += 1;
        let timers = self.timers.clear_for(self.reign);
        self.actions.extend(timers.map(Arc::new).map(Action::Free));
        self.duties = Duties::default();
        self.serve(role);
    }

    fn serve(&mut self, role: Role) {
        if self.role != role && self.role != Role::Stopping {
            self.role = role;
            self.actions.push(Action::Serve(role));
        }
    }

    fn transfer(&mut self, to: Option<RaftId>) {
        if let Some(to) = to.or_else(|| self.raft.best_successor()) {
            self.step(Input::Transfer(to));
        }
    }

    fn end_round(&mut self, id: ReadId, index: Option<LogIndex>) {
        if self.duties.round.take_if(|round| *round == id).is_some() {
            self.duties.is_confirmed = index.is_some();
        } else {
            self.gate.end(id);
            self.actions.push(Action::RoundOver(id, index));
        }
    }

    fn refuse(&mut self, id: ProposalId, why: ProposeError) {
        if id != UNHEARD {
            self.actions.push(Action::Answer(id, Err(why)));
        }
    }

    /// Performs the leader's background work: arming timers, scheduling autopilot and proposing expiries.
    fn lead(&mut self, moment: Moment<'_>) {
        let Some(no_op) = self.no_op else { return };
        let (applied, millis) = (self.raft.status().applied, self.millis());
        let duties = &mut self.duties;
        if self.role == Role::NoLeader && applied >= no_op && !self.is_wrong && !duties.has_begun {
            duties.has_begun = true;
            self.actions.push(Action::Arm(self.reign));
        }
        if self.role != Role::Leads {
            return;
        }
        // A leader that was paused may have been deposed and would consider all peers and sessions dead. So
        // it acts only under a valid lease or after a ReadIndex request has confirmed its leadership.
        let is_sure =
            std::mem::take(&mut duties.is_confirmed) || self.lease.is_some_and(|until| millis < until);
        let is_to_look = duties
            .look
            .is_some_and(|(at, after)| at <= self.now && after <= applied);
        if is_to_look && is_sure {
            duties.look = None;
            duties.keeper.awake(self.now);
            self.actions.push(Action::Look(self.reign));
        }
        duties.own.retain(|(last, _)| *last > applied);
        let has_room = duties.own.iter().map(|(_, bytes)| bytes).sum::<usize>() < OWN_BYTES;
        let (due, next) = self.timers.due(millis, is_sure && has_room, moment);
        let next = next.map(|next| Duration::from_millis(next.0));
        let is_due = next.is_some_and(|next| next <= self.now);
        // Work that is blocked on ReadIndex or on the apply stage resumes when their events arrive, so do not
        // spin.
        let later = |at: Duration| if at <= self.now { self.now + PAUSE } else { at };
        let next = if is_sure && has_room {
            next
        } else {
            next.map(later)
        };
        duties.wakes_at = next.into_iter().chain(duties.look.map(|(at, _)| later(at))).min();
        if !is_sure && duties.round.is_none() && (is_to_look || is_due && has_room) {
            let id = *duties.round.insert(self.gate.next_id());
            self.step(Input::ReadIndex { id, leased: false });
        }
        self.propose_own(due);
    }

    fn survey(&self) -> Survey {
        Survey {
            status: self.raft.status(),
            now: self.millis(),
            peers: self.raft.peers(),
            stable: self.duties.keeper.stable(self.now),
        }
    }

    /// Runs autopilot and proposes its changes. Transfers leadership instead if the disk is full.
    fn keep(&mut self, signs: &Signs) {
        let survey = self.survey();
        if self.is_disk_full && self.duties.keeper.listened > FULL_LEADS_FOR {
            tracing::warn!("disk is nearly full; transferring leadership");
            self.transfer(None);
        } else if Arc::ptr_eq(&signs.roster, &self.roster) {
            let plan = self.duties.keeper.look(&survey, signs, self.now);
            self.follow(plan, UNHEARD);
        }
        // The next run must see the effect of this run's proposals.
        let proposed = Some(self.raft.status().last).filter(|last| *last > survey.status.last);
        self.duties.look = Some((self.now + LOOK_EVERY, proposed.unwrap_or_default()));
    }

    fn take_in(&mut self, id: ProposalId, joiner: Joiner) {
        if self.role != Role::Leads {
            return self.refuse(id, ProposeError::NoLeader);
        }
        match keeper::take_in(joiner, &self.roster, &self.survey()) {
            Err(why) => self.refuse(id, ProposeError::Refused(why)),
            Ok(plan) if plan.changes.is_empty() => self.actions.push(Action::Answer(id, Ok(()))),
            Ok(plan) => self.follow(plan, id),
        }
    }

    /// Proposes an autopilot plan. The membership change is skipped if the commands that precede it cannot be
    /// proposed.
    fn follow(&mut self, plan: Plan, id: ProposalId) {
        if self.is_disk_full && !plan.commands.is_empty() {
            return self.refuse(id, ProposeError::disk_full());
        }
        let checks = plan.commands.iter().filter_map(|command| match command {
            Command::Register(register) => register.checks.first(),
            _ => None,
        });
        let judged: Vec<_> = checks
            .map(|check| (check.node.clone(), check.status.clone()))
            .collect();
        if !judged.is_empty() {
            self.actions.push(Action::Judged(judged));
        }
        self.propose_own(plan.commands);
        if !plan.changes.is_empty() {
            let (changes, context) = (plan.changes, plan.context.encode_to_vec());
            self.step(Input::ChangeMembers { id, changes, context });
        }
    }

    fn propose_own(&mut self, commands: Vec<Command>) {
        if commands.is_empty() || self.is_disk_full {
            return;
        }
        let ends = commands
            .iter()
            .filter(|command| matches!(command, Command::SessionDestroy(_)));
        self.actions.push(Action::Expired(ends.count()));
        let entries = commands.into_iter().map(Command::to_entry_bytes);
        let proposals: Vec<_> = entries.map(|data| Proposal { id: UNHEARD, data }).collect();
        let bytes = proposals
            .iter()
            .map(|own| own.data.len().max(OWN_ENTRY_BYTES))
            .sum();
        self.hand_in(proposals, Input::ProposeOwn);
        self.duties.own.push_back((self.raft.status().last, bytes));
    }

    /// Passes the batched proposals to Raft if the batch is due.
    fn propose(&mut self) {
        if self.convoy.leaves_at().is_none() {
            return;
        }
        let status = self.raft.status();
        let ahead = Ahead {
            under_way: self.raft.pending(),
            // A server without peers waits only for its own disk, and its fsyncs already batch all queued
            // entries.
            is_committed: status.commit >= status.last || self.raft.is_alone(),
        };
        let leaving = self.convoy.leave(ahead, self.now);
        let (mut clients, mut own) = (Vec::with_capacity(leaving.len()), Vec::new());
        for (term, proposal) in leaving {
            match term {
                None => clients.push(proposal),
                Some(term) if term == status.term => own.push(proposal),
                Some(_) => self.refuse(proposal.id, ProposeError::NoLeader),
            }
        }
        self.hand_in(own, Input::ProposeOwn);
        while !clients.is_empty() {
            let mut bytes = 0;
            let fit = clients.iter().take_while(|proposal| {
                let fits = bytes < BATCH_BYTES;
                bytes += proposal.data.len();
                fits
            });
            let rest = clients.split_off(fit.count());
            self.hand_in(std::mem::replace(&mut clients, rest), Input::Propose);
        }
    }

    /// Passes `proposals` to Raft as a single message.
    fn hand_in(&mut self, proposals: Vec<Proposal>, input: fn(Vec<Proposal>) -> Input) {
        if !proposals.is_empty() {
            self.actions.push(Action::Proposed(proposals.len()));
            self.step(input(proposals));
        }
    }
}

fn refusal(why: Why) -> ProposeError {
    match why {
        Why::Overloaded => ProposeError::Overloaded,
        Why::NotLeader { .. } | Why::Transferring | Why::Replaced => ProposeError::NoLeader,
        Why::ChangePending => ProposeError::ChangePending,
        _ => ProposeError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests;
