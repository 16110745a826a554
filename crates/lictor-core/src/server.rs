//! The server: consensus, and all that follows from who leads.
//!
//! ```text
//! elected ── its no-op is applied ── Arm ── Armed ── serves ── deposed, wrong or stopping: the timers are void at once
//!                                                      └─ something is due ── lease, or a round with the voters ── proposed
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

/// A leader tells the others of a commit after this time. Above that in which a client that has its answer sends the next
/// write, which the word can go with.
const LULL: Duration = Duration::from_micros(500);
/// Clients' proposals are written in batches that are full with this: a sync of more may take so long that the disk looks
/// stuck.
const BATCH_BYTES: usize = 4 << 20;
/// How long a stop waits for what was proposed before.
const STOP_WAIT: Duration = Duration::from_secs(5);
/// How long a leader that stops waits for another to take over.
const HAND_OVER_WAIT: Duration = Duration::from_secs(3);
/// The pause between two looks at the members.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The pause when something is due and cannot be done yet, unless something happens before.
const PAUSE: Duration = Duration::from_millis(50);
/// A leader that refuses writes for want of room hands over after so long: others may have room. Should none have, the
/// leadership goes round at this pace.
const FULL_LEADS_FOR: Duration = Duration::from_secs(5);
/// What the leader proposes itself has room of its own, however busy the clients are: others wait for the locks. While so
/// much of it is not applied, what else is due waits.
const OWN_BYTES: usize = 4 << 20;
/// What each of those commands counts at least.
const OWN_ENTRY_BYTES: usize = 4 << 10;
/// Of those proposals. Nobody waits for them.
const UNHEARD: ProposalId = ProposalId(u64::MAX);

/// One server of a cluster.
pub struct Server<R: LogReader> {
    raft: Core<R>,
    timers: Arc<Timers>,
    /// The members as of the last applied change.
    roster: Arc<Roster>,
    now: Duration,
    is_disk_full: bool,
    tick: Duration,
    next_tick: Duration,
    /// When the others are told of a commit that they do not know, if nothing comes before.
    lull: Option<Duration>,
    /// Until when nobody else can lead.
    lease: Option<MonoTime>,
    role: Role,
    /// The first entry of this server's term, while it is the leader.
    no_op: Option<LogIndex>,
    reign: Reign,
    duties: Duties,
    /// Whether the state is being fetched anew.
    is_wrong: bool,
    stops_since: Option<Duration>,
    convoy: Convoy,
    gate: Gate,
    pins: Pins,
    outputs: Vec<Output>,
    actions: Vec<Action>,
}

/// What a leader keeps in mind for one reign.
#[derive(Debug, Default)]
struct Duties {
    /// Whether [`Action::Arm`] was asked for.
    has_begun: bool,
    /// The round that asks the voters whether this server leads, and whether they have just said so.
    round: Option<ReadId>,
    is_confirmed: bool,
    /// Batches of its own that are not applied: the last index and the bytes of each.
    own: VecDeque<(LogIndex, usize)>,
    keeper: Keeper,
    /// When the members are looked at next, and what must be applied before. `None` while a look is under way.
    look: Option<(Duration, LogIndex)>,
    wakes_at: Option<Duration>,
}

impl<R: LogReader> Server<R> {
    /// A server around consensus as [`lictor_raft::open`] made it, which ticks at this interval. `roster` is that of the
    /// state. The first event is [`Input::Start`].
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

    /// Consensus, to look at. Its commit index is to be published after each turn, before the actions are carried out (rule R1).
    pub fn raft(&self) -> &Core<R> {
        &self.raft
    }

    /// Takes in what happened, does what is due, and adds to `actions` what is to be done.
    ///
    /// # Panics
    /// See [`Core::handle`].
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
        // Unless it has gone with a proposal.
        if self.lull.is_some_and(|lull| self.now >= lull) && self.raft.owes_commit() {
            self.step(Input::Lull);
        }
        self.lull = self
            .raft
            .owes_commit()
            .then(|| self.lull.unwrap_or(self.now + LULL));
        std::mem::swap(&mut self.actions, actions);
    }

    /// When the next turn is to be, on the clock of [`Moment::now`], if nothing happens before.
    pub fn wakes_at(&self) -> Option<Duration> {
        // Who has nobody to hear from need not tick.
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

    /// Whether everything is done that a stop waits for: another leads, and whoever proposed something here knows what
    /// became of it.
    pub fn is_over(&self) -> bool {
        let Some(since) = self.stops_since else {
            return false;
        };
        let status = self.raft.status();
        let hands_over = status.is_leader && !self.raft.is_sole_voter() && self.now < since + HAND_OVER_WAIT;
        // What is not applied here is applied after the restart; only those who wait for an answer lose by it.
        let has_pending = self.raft.pending() > 0 || self.convoy.leaves_at().is_some();
        let is_done = !has_pending && (status.applied >= status.last || !status.is_leader);
        self.now >= since + STOP_WAIT || !hands_over && is_done
    }

    fn millis(&self) -> MonoTime {
        MonoTime::of(self.now)
    }

    fn tick(&mut self) {
        self.step(Input::Tick);
        // Missed ticks are not made up for (rule R3): a stalled leader must not count them as silence.
        self.next_tick = self.now + self.tick;
        if let Some(view) = self.pins.late(self.now) {
            self.take(Event::Fetched(view, false));
        }
        // Again, should it have come to nothing.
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
            // Each turn looks at the timers.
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

    /// Tells consensus something, and sees to what comes of it.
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

    /// Ends a reign, if there is one.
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

    /// What a leader does by itself.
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
        // It may have slept and been replaced, and believe all others dead: it judges only while nobody else can lead (rule R16).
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
        // What waits for a round or for apply is woken by those.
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

    /// Looks after the members.
    fn keep(&mut self, signs: &Signs) {
        let survey = self.survey();
        if self.is_disk_full && self.duties.keeper.listened > FULL_LEADS_FOR {
            tracing::warn!("disk is nearly full; transferring leadership");
            self.transfer(None);
        } else if Arc::ptr_eq(&signs.roster, &self.roster) {
            let plan = self.duties.keeper.look(&survey, signs, self.now);
            self.follow(plan, UNHEARD);
        }
        // The next look is to see what this one did.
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

    /// The members are not changed without the commands before it.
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

    /// Proposes what has come for it and is to go now.
    fn propose(&mut self) {
        if self.convoy.leaves_at().is_none() {
            return;
        }
        let status = self.raft.status();
        let ahead = Ahead {
            under_way: self.raft.pending(),
            // A server alone waits for its own disk, whose syncs take in all that is there by themselves.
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

    /// Has consensus make one raft message of proposals.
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
