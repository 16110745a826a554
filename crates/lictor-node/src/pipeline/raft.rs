//! The Raft thread: feeds events to the consensus state machine ([`Server`]) and executes its actions. It
//! owns that state machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_core::{AclCheckInputs, Action, Event, ProposeError, Role, Server, StepContext};
use lictor_proto::{Command, MonoTime};
use lictor_raft::{CommittedEntry, DiskStatus, Input, LogReader, LogWriter, Output, Proposal};
use lictor_state::Outcome;

use crate::busy_poll::BusyPoll;
use crate::clock::{now, unix_time_ns};
use crate::mailbox::Mailbox;
use crate::pipeline::abort_on_failure::fatal;
use crate::pipeline::apply::{ApplyWork, ApplyWorker};
use crate::pipeline::checkpoint::CheckpointWork;
use crate::pipeline::log::{LogWork, LogWorker};
use crate::pipeline::stage::Stage;
use crate::subsystem_wiring::Subsystems;

/// After a batch of at most this many events, the thread busy-polls for the next one before it sleeps. Larger
/// batches indicate enough load to make polling unnecessary.
const POLL_BATCH_MAX: usize = 2;
/// A server without peers appends to its log on the Raft thread as long as writes take at most this long.
/// Longer writes would delay expiries, and would look like stalls of the process, which suspend them.
const INLINE_SYNC_MAX: Duration = Duration::from_millis(250);
/// Interval for recording the log positions that the members have acknowledged, which are used to detect a
/// stale data directory.
const ACK_RECORD_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of entries that a server without peers applies on the Raft thread. Larger batches go to the
/// apply thread, so that the Raft thread can prepare the next batch in parallel.
const INLINE_APPLY_MAX: usize = 16;
/// Maximum number of single-key entries that a server with peers applies on the Raft thread. Most take a few
/// microseconds, so this many rarely delay a Raft message.
const INLINE_APPLY_SINGLE_KEY_MAX: usize = 64;
/// Maximum total size of the entries that a server with peers applies on the Raft thread in one step. The state
/// machine copies and hashes large values, which would delay heartbeats.
const INLINE_APPLY_MAX_BYTES: usize = 1 << 20;
/// Size of the checkpoint thread's backlog at which the leader pauses `Cleanup` entries. They produce rows
/// faster than the checkpoint is written, and a full backlog would block the apply stage and with it all writes.
const CLEANUP_BACKLOG_BYTES_MAX: usize = super::checkpoint::BACKLOG_BYTES / 2;

pub(crate) struct RaftThread<R: LogReader, W: LogWriter> {
    pub(crate) subsystems: Arc<Subsystems>,
    pub(crate) server: Server<R>,
    pub(crate) log: Arc<Stage<LogWork, LogWorker<W>>>,
    pub(crate) apply: Arc<Stage<ApplyWork, ApplyWorker>>,
    /// Mailbox of the checkpoint thread. The apply stage blocks while it is full.
    pub(crate) checkpoint: Arc<Mailbox<CheckpointWork>>,
    /// Next time to record the members' acknowledged log positions.
    pub(crate) record_acks_at: Instant,
    /// Supplies the wall-clock time and a new ID for each ACL check. The simulator replaces it.
    pub(crate) acl_inputs: Box<dyn Fn() -> AclCheckInputs + Send>,
    pub(crate) actions: Vec<Action>,
}

impl<R: LogReader, W: LogWriter> RaftThread<R, W> {
    /// Runs the first step.
    pub(crate) fn start(&mut self) {
        self.step(&mut vec![Event::Raft(Input::Start)]);
    }

    /// Runs the event loop until shutdown.
    pub(crate) fn run(mut self) {
        let mut events = Vec::new();
        let mut busy_poll = BusyPoll::default();
        let mut was_small_batch = false;
        loop {
            let until = self.next_deadline();
            if self.server.raft().is_only_member() && was_small_batch {
                self.poll(&mut busy_poll);
            }
            self.subsystems.replica.inbox.drain(&mut events, until);
            was_small_batch = (1..=POLL_BATCH_MAX).contains(&events.len());
            self.step(&mut events);
            if self.server.is_stopped() {
                break;
            }
        }
        self.subsystems.replica.inbox.close();
        self.reject_remaining(&mut events);
        self.log.close();
        self.apply.close();
        self.subsystems.reads.waiters.close();
    }

    /// Returns the time of the next step if no event arrives first.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.subsystems
            .replica
            .clock
            .instant(self.server.next_deadline()?)
    }

    /// Passes `events` to the consensus state machine and executes the resulting actions.
    pub(crate) fn step(&mut self, events: &mut Vec<Event>) {
        let (subsystems, started) = (&self.subsystems, now());
        let context = StepContext {
            now: subsystems.replica.clock.elapsed(),
            is_disk_full: self.server.raft().quorum_disk_status() == DiskStatus::Full,
            has_local_waiter: &|index| subsystems.lock_queues.waiters.has_waiter(index),
            needs_cleanup: &|| {
                subsystems.replica.view().needs_cleanup()
                    && self.checkpoint.depth().1 < CLEANUP_BACKLOG_BYTES_MAX
            },
            estimate_cleanup_rows: &|command| subsystems.replica.view().estimate_cleanup_rows(command),
            history_tick: &|elapsed| subsystems.replica.view().history_tick(elapsed),
        };
        let mut actions = std::mem::take(&mut self.actions);
        self.server.step(events.drain(..), context, &mut actions);
        let raft = self.server.raft();
        let status = raft.status();
        subsystems.replica.metrics.record_raft_state(&status);
        subsystems
            .replica
            .raft_status
            .set_disk_status(raft.quorum_disk_status());
        subsystems
            .replica
            .disk
            .set_unflushed_bytes(raft.unflushed_bytes());
        // Publish the commit index before sending messages. Otherwise a follower could serve a value that a
        // later lease read on the leader does not see.
        subsystems.replica.raft_status.set_raft(
            &status,
            raft.is_only_member(),
            MonoTime::from_elapsed(context.now),
        );
        if raft.has_diverged() {
            subsystems.replica.raft_status.set_diverged();
        }
        if let Some(read_watermark) = subsystems
            .replica
            .read_watermark
            .get()
            .filter(|_| started >= self.record_acks_at)
        {
            self.record_acks_at = started + ACK_RECORD_INTERVAL;
            subsystems.proposer.recent.lock().trim(context.now);
            if read_watermark.update_acknowledged(raft.acked_positions(), subsystems.replica.me) {
                // Wake the checkpoint thread to persist the acknowledged positions. The push fails only if
                // that thread has work queued and will wake anyway.
                let _ = self.checkpoint.push_if_below(1, CheckpointWork::Wake);
            }
        }
        let is_small_step = commits_few_bytes(&actions);
        for action in actions.drain(..) {
            match action {
                Action::Raft(Output::Apply(entries)) if self.should_apply_inline(&entries, is_small_step) => {
                    expect_sent(self.apply.run_inline_or_send(ApplyWork::Entries(entries)));
                }
                action => self.execute(action, started),
            }
        }
        self.actions = actions;
    }

    /// Rejects the proposals that arrived after shutdown. They were never proposed, so clients can retry them
    /// on another server.
    fn reject_remaining(&self, events: &mut Vec<Event>) {
        self.subsystems.replica.inbox.drain(events, Some(Instant::now()));
        for event in events.drain(..) {
            if let Event::Propose(_, Proposal { id, .. })
            | Event::ProposeInTerm(_, Proposal { id, .. })
            | Event::ChangeMembers(id, ..)
            | Event::Raft(Input::ChangeMembers { id, .. }) = event
            {
                self.subsystems
                    .proposer
                    .pending
                    .complete(id, Err(ProposeError::Stopping));
            }
        }
    }

    fn poll(&self, busy_poll: &mut BusyPoll) {
        let Some(until) = busy_poll.deadline(Instant::now()) else {
            return;
        };
        if self.subsystems.replica.inbox.poll_until(until) {
            busy_poll.record_hit();
        } else {
            busy_poll.record_miss();
        }
    }

    fn execute(&self, action: Action, started: Instant) {
        let subsystems = &self.subsystems;
        match action {
            Action::Raft(output) => self.execute_raft_output(output, started),
            Action::SetRole(role) => {
                if role == Role::Leader {
                    drop(subsystems.agents.heartbeats.take());
                }
                subsystems.replica.raft_status.set_role(role);
            }
            Action::CompleteProposal(id, result) => subsystems
                .proposer
                .pending
                .complete(id, result.map(|()| Outcome::Bool(true))),
            Action::ReadIndexStarted(id, policy) => {
                subsystems.replica.metrics.read_index_requests.inc();
                subsystems.reads.waiters.start(id, policy);
            }
            Action::ReadIndexFinished(id, index) => subsystems.reads.waiters.finish(id, index),
            Action::ArmTimers(epoch) => expect_sent(self.apply.send(ApplyWork::ArmTimers(epoch))),
            Action::CollectHealth(epoch) => {
                let heartbeats = Arc::clone(&subsystems.agents.heartbeats);
                subsystems
                    .members
                    .collect_health(epoch, move |state, membership| {
                        heartbeats.monitored_nodes(state, membership)
                    });
            }
            Action::CheckAcls(check) => {
                let replica = &subsystems.replica;
                replica.notify(check.run(&replica.view(), (self.acl_inputs)()));
            }
            Action::PinSnapshot(snapshot_id, to) => {
                expect_sent(self.apply.send(ApplyWork::PinSnapshot(snapshot_id, to)));
            }
            Action::UnpinSnapshot(snapshot_id) => {
                self.drop_in_background(Arc::new(subsystems.raft_snapshots.unpin(snapshot_id)));
            }
            Action::RetireTimers(timers) if timers.measured_at().is_some() => {
                subsystems.handovers.send(timers);
            }
            Action::RetireTimers(timers) => {
                self.drop_in_background(Arc::new((timers, subsystems.agents.heartbeats.take())));
            }
            Action::LogHealthChanges(nodes) => subsystems.transport.spawn(async move {
                for (node, status) in nodes {
                    if status == "passing" {
                        tracing::info!(node, status, "updating the node's serfHealth check");
                    } else {
                        tracing::warn!(node, status, "updating the node's serfHealth check");
                    }
                }
            }),
            Action::ReportHealth(callback, health) => callback.0(*health),
            Action::Proposed(count) => {
                subsystems.replica.metrics.proposals.add(count as u64);
                subsystems.replica.metrics.proposal_batch.observe(count);
            }
            Action::SessionsExpired(count) => subsystems.replica.metrics.sessions_expired.add(count as u64),
        }
    }

    fn execute_raft_output(&self, output: Output, started: Instant) {
        let (subsystems, raft) = (&self.subsystems, self.server.raft());
        match output {
            Output::Send(message) => subsystems.transport.send(message),
            Output::Role(role) => subsystems.replica.metrics.record_role_change(&role),
            Output::Lease { until } => subsystems.replica.raft_status.set_lease(until),
            Output::Append(task) => {
                if let (Some(first), Some(last)) = (task.entries.first(), task.entries.last()) {
                    let (first, last) = (first.index.0, last.index.0);
                    tracing::trace!(first, last, "appending entries to the Raft log");
                    subsystems
                        .replica
                        .metrics
                        .entry_timings
                        .record_appended(first, last, started);
                }
                let work = LogWork::Append(task);
                if raft.is_only_member() && self.server.write_latency() <= INLINE_SYNC_MAX {
                    // With no peers waiting for heartbeats, this thread may block on the disk.
                    expect_sent(self.log.run_inline_or_send(work));
                } else {
                    expect_sent(self.log.send(work));
                }
            }
            Output::Compact(to) => expect_sent(self.log.send(LogWork::Compact(to))),
            Output::ResetLog(to) => expect_sent(self.log.send(LogWork::Reset(to))),
            Output::Apply(entries) => expect_sent(self.apply.send(ApplyWork::Entries(entries))),
            Output::ApplyConf(entry) => expect_sent(self.apply.send(ApplyWork::ConfChange(entry))),
            Output::Members { index, members } => {
                expect_sent(self.apply.send(ApplyWork::Members { index, members }));
            }
            Output::Install {
                from,
                position,
                descriptor,
                log_bytes,
                ..
            } => {
                let send = self.apply_sender();
                let deliver = move |state, membership| {
                    send(ApplyWork::InstallSnapshot {
                        state: Box::new(state),
                        membership: Box::new(membership),
                        position,
                    })
                };
                let install = Arc::clone(&subsystems.raft_snapshots)
                    .install(from, position, descriptor, log_bytes, deliver);
                subsystems.transport.spawn(install);
            }
            other => fatal(
                "the Raft thread cannot handle an output of the Raft core; this is a bug",
                &format_args!("{other:?}"),
            ),
        }
    }

    /// Passes a potentially large value to the checkpoint thread to be dropped there.
    fn drop_in_background(&self, garbage: Arc<dyn std::fmt::Debug + Send + Sync>) {
        expect_sent(self.checkpoint.push(CheckpointWork::Drop(garbage)));
    }

    /// Returns a callback with which a task sends work to the apply stage. The callback returns `false` if
    /// the stage has stopped.
    fn apply_sender(&self) -> impl FnOnce(ApplyWork) -> bool + Send + use<R, W> {
        let apply = Arc::clone(&self.apply);
        move |work| apply.send(work).is_ok()
    }

    /// Returns whether to apply `entries` on the Raft thread instead of the apply thread: either this server
    /// has no peers, or the entries are too cheap to delay Raft messages.
    fn should_apply_inline(&self, entries: &[CommittedEntry], is_small_step: bool) -> bool {
        if self.server.raft().is_only_member() {
            return entries.len() <= INLINE_APPLY_MAX;
        }
        is_small_step
            && entries.len() <= INLINE_APPLY_SINGLE_KEY_MAX
            && entries
                .iter()
                .all(|entry| Command::is_single_key_write(&entry.data))
            && self.checkpoint.has_capacity()
    }
}

/// Returns whether all entries that one step has committed fit in [`INLINE_APPLY_MAX_BYTES`].
fn commits_few_bytes(actions: &[Action]) -> bool {
    let entries = actions.iter().flat_map(|action| match action {
        Action::Raft(Output::Apply(entries)) => &entries[..],
        _ => &[],
    });
    entries.map(|entry| entry.data.len()).sum::<usize>() <= INLINE_APPLY_MAX_BYTES
}

/// Returns the system time and a random accessor ID.
pub(super) fn system_acl_inputs() -> AclCheckInputs {
    AclCheckInputs {
        now_ns: unix_time_ns(),
        accessor_id: uuid::Uuid::new_v4().into_bytes(),
    }
}

/// Aborts if a send to another stage failed. That cannot normally happen, because those threads stop only
/// after the Raft thread.
fn expect_sent<T>(sent: Result<(), T>) {
    sent.unwrap_or_else(|_| {
        fatal(
            "failed to pass work from the Raft thread to another pipeline thread",
            &"the pipeline thread that should receive the work has already stopped",
        )
    });
}

#[cfg(test)]
mod tests {
    use lictor_proto::{LogIndex, Term};

    use super::*;

    fn batch(count: usize, entry_bytes: usize) -> Action {
        let entry = CommittedEntry {
            index: LogIndex(1),
            term: Term(1),
            data: vec![0; entry_bytes].into(),
            proposal: None,
        };
        Action::Raft(Output::Apply(vec![entry; count]))
    }

    #[test]
    fn limit_on_inline_apply_covers_all_batches_of_a_step() {
        assert!(commits_few_bytes(&[batch(64, 1000), batch(1, 512 << 10)]));
        assert!(!commits_few_bytes(&[batch(3, 512 << 10)]));
        assert!(!commits_few_bytes(&[batch(1, 600 << 10), batch(1, 600 << 10)]));
    }
}
