//! The Raft thread: feeds events to the server core and executes its actions. It owns the core, but lets the
//! standby thread take over if a disk write stalls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::{Action, Event, Moment, Role, Server};
use lictor_proto::{Command, MonoTime};
use lictor_raft::{Committed, Input, LogReader, LogWriter, Output, Proposal};
use lictor_state::Outcome;
use tokio::sync::oneshot;

use super::stage::Worker as _;
use super::{ApplyWork, ApplyWorker, CheckpointWork, Desk, LogWork, LogWorker, Shared, Stage, fatal};
use crate::cluster::{compare, look, snapshots};
use crate::mailbox::Mailbox;
use crate::{Linger, ProposeError};

/// After a batch of at most this many events, the thread busy-polls for the next one before it sleeps. Larger
/// batches indicate enough load to make polling unnecessary.
const FEW_EVENTS: usize = 2;

/// A follower appends to its log directly on the Raft thread as long as each write takes at most this long.
const QUICK_SYNC: Duration = Duration::from_millis(5);
/// After a slow write, a follower uses the log thread for this long.
const SLOW_DISK: Duration = Duration::from_secs(10);
/// Interval for recording the members' acknowledged log positions.
const NOTE_EVERY: Duration = Duration::from_millis(20);

/// Maximum number of entries that a server without peers applies on the Raft thread. Larger batches go to the
/// apply thread, so that the Raft thread can prepare the next batch in parallel.
const APPLY_HERE_MAX: usize = 16;
/// Maximum number of single-key entries that a server with peers applies on the Raft thread. Each takes a few
/// microseconds, so this many do not delay Raft messages.
const APPLY_HERE_QUICK_MAX: usize = 64;

pub(crate) struct RaftThread<R: LogReader, W: LogWriter> {
    pub(crate) shared: Shared,
    pub(crate) server: Server<R>,
    pub(crate) log: Arc<Stage<LogWork, LogWorker<W>>>,
    pub(crate) apply: Arc<Stage<ApplyWork, ApplyWorker>>,
    /// Mailbox of the checkpoint thread. The apply stage blocks while it is full.
    pub(crate) checkpoint: Arc<Mailbox<CheckpointWork>>,
    /// Earliest time at which a follower may again write its log on this thread.
    pub(crate) sync_here_from: Instant,
    /// Next time to record the members' acknowledged log positions.
    pub(crate) note_at: Instant,
    pub(crate) actions: Vec<Action>,
}

impl<R: LogReader, W: LogWriter> RaftThread<R, W> {
    /// Runs the first step. Returns the main functions of the active and the standby Raft thread.
    pub(crate) fn begin(mut self) -> [impl FnOnce() + Send + 'static; 2] {
        self.start();
        let (shared, desk) = (Arc::clone(&self.shared), Arc::new(Desk::default()));
        [Some(Box::new(self)), None].map(|first| {
            let (shared, desk) = (Arc::clone(&shared), Arc::clone(&desk));
            move || Self::serve(&shared, &desk, first)
        })
    }

    pub(crate) fn start(&mut self) {
        let held = self.turn(&mut vec![Event::Raft(Input::Start)]);
        self.leave_to_log(held);
    }

    fn serve(shared: &Shared, desk: &Desk<Box<Self>>, first: Option<Box<Self>>) {
        desk.serve(&shared.relief, first, |mut raft, relieves| {
            if relieves {
                tracing::debug!("Raft thread stalled on a log write; standby thread is taking over");
                raft.sync_here_from = Instant::now() + SLOW_DISK;
            }
            raft.run(desk)
        });
    }

    /// Runs the event loop. Returns `true` after shutdown, or `false` if the other Raft thread has taken over
    /// the core.
    fn run(mut self: Box<Self>, desk: &Desk<Box<Self>>) -> bool {
        let mut events = Vec::new();
        let mut linger = Linger::default();
        let mut had_few = false;
        loop {
            let until = self.wakes_at();
            if self.server.raft().is_alone() && had_few {
                self.poll(&mut linger);
            }
            self.shared.raft.drain(&mut events, until);
            had_few = (1..=FEW_EVENTS).contains(&events.len());
            let held = self.turn(&mut events);
            if !held.is_empty() {
                match self.write_here(held, desk) {
                    Some(back) => self = back,
                    None => return false,
                }
            }
            if self.server.is_over() {
                break;
            }
        }
        self.shared.raft.close();
        self.refuse_rest(&mut events);
        self.log.close();
        self.apply.close();
        self.shared.gate.close();
        true
    }

    /// Returns the time of the next step if no event arrives first.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.shared.clock.instant(self.server.wakes_at()?)
    }

    /// Steps the server core and executes its actions. Returns the log work that this thread should write
    /// itself.
    pub(crate) fn turn(&mut self, events: &mut Vec<Event>) -> Vec<LogWork> {
        let (shared, began) = (&self.shared, super::now());
        let moment = Moment {
            now: shared.clock.elapsed(),
            is_disk_full: shared.progress.is_disk_full(),
            is_waited_for: &|index| shared.callers.is_waited_for(index),
        };
        let mut actions = std::mem::take(&mut self.actions);
        self.server.turn(events.drain(..), moment, &mut actions);
        let raft = self.server.raft();
        let status = raft.status();
        shared.metrics.stands_for_election(status.is_candidate);
        // Publish the commit index before sending messages. Otherwise a follower could serve a value that a
        // later lease read on the leader does not see.
        shared
            .progress
            .set_raft(&status, raft.is_alone(), MonoTime::of(moment.now));
        if let Some(shown) = shared.shown.get().filter(|_| began >= self.note_at) {
            self.note_at = began + NOTE_EVERY;
            if shown.note_acknowledged(raft.acknowledged(), shared.me) {
                // The push fails only if the checkpoint thread has work queued and will wake anyway.
                let _ = self.checkpoint.push_if_below(1, CheckpointWork::Wake);
            }
        }
        let mut held = Vec::new();
        for action in actions.drain(..) {
            self.carry_out(action, began, &mut held);
        }
        self.actions = actions;
        held
    }

    /// Rejects the proposals that arrived after shutdown. They were never proposed, so clients can retry them
    /// on another server.
    fn refuse_rest(&self, events: &mut Vec<Event>) {
        self.shared.raft.drain(events, Some(Instant::now()));
        for event in events.drain(..) {
            if let Event::Propose(Proposal { id, .. })
            | Event::ProposeIn(_, Proposal { id, .. })
            | Event::TakeIn(id, ..)
            | Event::Raft(Input::ChangeMembers { id, .. }) = event
            {
                self.shared.pending.answer(id, Err(ProposeError::Stopping));
            }
        }
    }

    fn poll(&self, linger: &mut Linger) {
        let Some(until) = linger.until(Instant::now()) else {
            return;
        };
        if self.shared.raft.poll_until(until) {
            linger.paid();
        } else {
            linger.was_in_vain();
        }
    }

    fn carry_out(&self, action: Action, began: Instant, held: &mut Vec<LogWork>) {
        let shared = &self.shared;
        match action {
            Action::Raft(output) => self.pass_on(output, began, held),
            Action::Serve(role) => {
                shared.progress.set_role(role);
                if role != Role::Leads {
                    shared.agents.clear();
                }
            }
            Action::Answer(id, answer) => shared.pending.answer(id, answer.map(|()| Outcome::Bool(true))),
            Action::Round(id, proof) => {
                shared.metrics.read_rounds.one();
                shared.gate.begin(id, proof);
            }
            Action::RoundOver(id, index) => shared.gate.end(id, index),
            Action::Arm(reign) => taken(self.apply.send(ApplyWork::Arm(reign))),
            Action::Look(reign) => look(shared, reign),
            Action::Pin(view, to) => taken(self.apply.send(ApplyWork::Pin(view, to))),
            Action::Unpin(view) => self.free(Arc::new(shared.pinned.lock().remove(&view))),
            Action::Free(timers) => self.free(timers),
            Action::Judged(nodes) => shared.spawn(async move {
                for (node, status) in nodes {
                    tracing::warn!(node, status, "serfHealth status of node is changing");
                }
            }),
            Action::Rebuild => {
                let (hold, held) = oneshot::channel();
                taken(self.apply.send(ApplyWork::Hold(hold)));
                shared.spawn(compare::rebuild(Arc::clone(shared), held, self.to_apply()));
            }
            Action::Tell(asker, survey) => asker.0(*survey),
            Action::Proposed(count) => {
                shared.metrics.proposals.add(count as u64);
                shared.metrics.proposal_batch.take(count);
            }
            Action::Expired(count) => shared.metrics.sessions_expired.add(count as u64),
        }
    }

    fn pass_on(&self, output: Output, began: Instant, held: &mut Vec<LogWork>) {
        let (shared, raft) = (&self.shared, self.server.raft());
        match output {
            Output::Send(message) => shared.send(message),
            Output::Role(role) => shared.metrics.took_role(&role),
            Output::Lease { until } => shared.progress.set_lease(until),
            Output::Append(task) => {
                if let (Some(first), Some(last)) = (task.entries.first(), task.entries.last()) {
                    let (first, last) = (first.index.0, last.index.0);
                    tracing::trace!(first, last, "appending entries to the Raft log");
                    shared.metrics.passages.taken(first, last, began);
                }
                let work = LogWork::Append(task);
                if raft.is_alone() {
                    // With no peers waiting for heartbeats, this thread may block on the disk.
                    taken(self.log.do_here_or_send(work));
                } else if !raft.status().is_leader && began >= self.sync_here_from {
                    // The leader is waiting only for this write, so a follower does it inline. A leader must
                    // keep sending heartbeats, and writes its log in parallel with the followers.
                    held.push(work);
                } else {
                    taken(self.log.send(work));
                }
            }
            Output::Compact(to) => self.leave_to_log(held.drain(..).chain([LogWork::Compact(to)])),
            Output::ResetLog(to) => self.leave_to_log(held.drain(..).chain([LogWork::Reset(to)])),
            Output::Apply(entries) if self.applies_here(&entries) => {
                taken(self.apply.do_here_or_send(ApplyWork::Entries(entries)));
            }
            Output::Apply(entries) => taken(self.apply.send(ApplyWork::Entries(entries))),
            Output::ApplyConf(entry) => taken(self.apply.send(ApplyWork::ConfChange(entry))),
            Output::Members { index, members } => {
                taken(self.apply.send(ApplyWork::Members { index, members }));
            }
            Output::Install {
                from,
                position,
                descriptor,
                ..
            } => {
                let install =
                    snapshots::install(Arc::clone(shared), from, position, descriptor, self.to_apply());
                shared.spawn(install);
            }
            other => fatal(
                "unsupported Raft output; this is a bug",
                &format_args!("{other:?}"),
            ),
        }
    }

    /// Passes a potentially large value to the checkpoint thread to be dropped there.
    fn free(&self, garbage: Arc<dyn std::fmt::Debug + Send + Sync>) {
        taken(self.checkpoint.push(CheckpointWork::Drop(garbage)));
    }

    /// Returns a callback with which a task sends work to the apply stage. The callback returns `false` if
    /// the stage has stopped.
    fn to_apply(&self) -> impl FnOnce(ApplyWork) -> bool + Send + use<R, W> {
        let apply = Arc::clone(&self.apply);
        move |work| apply.send(work).is_ok()
    }

    /// Writes to the log on this thread while the core is parked. Returns `None` if the standby thread took
    /// over the core in the meantime.
    fn write_here(self: Box<Self>, mut work: Vec<LogWork>, desk: &Desk<Box<Self>>) -> Option<Box<Self>> {
        let (log, shared) = (Arc::clone(&self.log), Arc::clone(&self.shared));
        let Some(mut writer) = log.idle() else {
            self.leave_to_log(work);
            return Some(self);
        };
        let began = Instant::now();
        let left = shared.clock.now();
        // Lock the writer before parking the core, so that the standby's log work is ordered after this
        // write.
        let mut back = desk.leave_for(self, &shared.relief, left, || {
            writer.work(&mut work);
            drop(writer);
        })?;
        if began.elapsed() > QUICK_SYNC {
            back.sync_here_from = began + SLOW_DISK;
        }
        Some(back)
    }

    /// Queues `work` for the log thread.
    pub(crate) fn leave_to_log(&self, work: impl IntoIterator<Item = LogWork>) {
        for work in work {
            taken(self.log.send(work));
        }
    }

    /// Returns whether to apply `entries` on this thread: either no peer is waiting for it, or the entries
    /// are too cheap to delay Raft messages.
    fn applies_here(&self, entries: &[Committed]) -> bool {
        if self.server.raft().is_alone() {
            return entries.len() <= APPLY_HERE_MAX;
        }
        entries.len() <= APPLY_HERE_QUICK_MAX
            && entries.iter().all(|entry| Command::is_of_one_key(&entry.data))
            && self.checkpoint.has_room()
    }
}

/// Aborts if a send to another stage failed. That cannot normally happen, because those threads stop only
/// after the Raft thread.
fn taken<T>(sent: Result<(), T>) {
    sent.unwrap_or_else(|_| {
        fatal(
            "failed to pass work from the Raft thread to another pipeline thread",
            &"the receiving thread has already stopped",
        )
    });
}
