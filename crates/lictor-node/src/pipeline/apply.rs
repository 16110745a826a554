//! The apply stage: applies committed entries to its working copy of the state, publishes that state (makes
//! it visible to readers) and delivers the results of proposals.
//!
//! For each batch, in order, it applies the entries, updates the expiry timers (so that the next lock request
//! sees new lock-delays), publishes the state, wakes watchers, delivers the results and passes the changed
//! rows to the checkpoint thread.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{ClusterMembership, Event, LeadershipEpoch, WriteSet};
use lictor_proto::v1::{Entry, Restore};
use lictor_proto::{Command, DecodeError, LogIndex, RaftId, Term, WriteId};
use lictor_raft::{CommittedEntry, ConfChangeAck, Input, LogPosition, Membership, ProposalId};
use lictor_state::{ApplyError, Dirty, Effect, Effects, Outcome, State};
use prost::Message as _;

use crate::lock_queue::LockQueues;
use crate::mailbox::Mailbox;
use crate::pipeline::abort_on_failure::fatal;
use crate::pipeline::checkpoint::{CheckpointWork, InstallRequest, InstallSource, weight};
use crate::pipeline::stage::Worker;
use crate::published_state::Replica;
use crate::published_state::value_loading::LOAD_RETRY_DELAY;
use crate::session::endings::SessionEndings;
use crate::snapshot::raft_snapshot::RaftSnapshots;
use crate::snapshot::restore::Restorer;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::staging_dir::SnapshotChecksum;
use crate::state_hash_check::ConsistencyChecker;
use crate::subsystem_wiring::Subsystems;
use crate::transport::Transport;
use crate::write::Proposer;
use crate::write::pending_proposals::ProposalResult;

/// Maximum number of log entries applied before the new state is made visible to readers, so that a huge
/// batch does not delay the results of its first entries.
const PUBLISH_AFTER: usize = 512;
/// If the previous version of the state has this many more keys than the new one, it is freed on the
/// checkpoint thread. After a recursive delete of a million keys, freeing takes longer than the rest of the
/// batch and would delay all clients.
const GARBAGE_ROWS: usize = 10_000;
/// Approximate size of a stored log entry without its payload.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// Interval at which a blocked restore checks whether the server is shutting down.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

const DECODE_FAILED: &str = "failed to decode committed Raft log entry";

/// A work item for the apply stage.
#[derive(Debug)]
pub(crate) enum ApplyWork {
    /// Committed entries to apply.
    Entries(Vec<CommittedEntry>),
    /// A committed membership change. The apply stage pauses at it and notifies Raft.
    ConfChange(CommittedEntry),
    /// The Raft configuration that results from the pending membership change. The apply stage resumes.
    Members {
        /// Log index of the membership change entry at which the apply stage paused.
        index: LogIndex,
        /// The Raft configuration that takes effect with that membership change.
        members: Membership,
    },
    /// Retain a copy-on-write clone of the state machine in memory, until this lagging follower has fetched
    /// it as the Raft snapshot with this ID.
    PinSnapshot(u64, RaftId),
    /// Start the leader's timers from the current state, because this server is about to serve as leader.
    ArmTimers(LeadershipEpoch),
    /// Replace the whole state with a Raft snapshot.
    InstallSnapshot {
        /// The snapshot's state.
        state: Box<State>,
        /// The snapshot's membership.
        membership: Box<ClusterMembership>,
        /// Log position of the snapshot's last entry.
        position: LogPosition,
    },
}

/// The worker of the apply stage.
#[derive(Debug)]
pub(crate) struct ApplyWorker {
    replica: Arc<Replica>,
    transport: Arc<Transport>,
    proposer: Arc<Proposer>,
    endings: Arc<SessionEndings>,
    lock_queues: Arc<LockQueues>,
    consistency: Arc<ConsistencyChecker>,
    raft_snapshots: Arc<RaftSnapshots>,
    restorer: Arc<Restorer>,

    checkpoint: Arc<Mailbox<CheckpointWork>>,
    state: State,
    /// Membership as of the last entry applied to `state`.
    membership: Arc<ClusterMembership>,
    effects: Effects,
    results: Vec<(ProposalId, LogIndex, ProposalResult)>,
    /// The outcomes of the writes with an ID that are applied but not yet visible to readers. They are then recorded for
    /// deduplication.
    identified: Vec<(WriteId, LogIndex, Outcome)>,
    /// The last entry whose outcome has been added to `identified`. It can trail the applied index, because a restore publishes
    /// the new state before its own outcome is added.
    identified_through: LogIndex,
    /// Start time and first log index of the batch that is being applied and is not yet visible to readers.
    batch_start: Option<(Instant, LogIndex)>,
    /// Size of the log entries applied since the last write to the checkpoint.
    log_bytes: usize,
    /// The highest index that Raft knows to be applied.
    reported: LogIndex,
    /// The term of the entries before those of the current term, if this process has applied that transition. A new leader
    /// accepts timers only from the leader of this term.
    previous_term: Option<Term>,
    /// The membership change entry at which the apply stage is paused.
    pending_conf_change: Option<CommittedEntry>,
    /// Set if shutdown interrupted the apply of an entry. No later entry may be applied, and the next start
    /// resumes at that entry.
    is_aborted: bool,
}

impl Worker<ApplyWork> for ApplyWorker {
    fn work(&mut self, items: &mut Vec<ApplyWork>) {
        self.process(items.drain(..));
    }
}

impl ApplyWorker {
    pub(crate) fn new(
        subsystems: &Subsystems,
        checkpoint: Arc<Mailbox<CheckpointWork>>,
        state: State,
        membership: Arc<ClusterMembership>,
    ) -> Self {
        let (effects, results) = (Effects::default(), Vec::new());
        let reported = state.applied().0;
        Self {
            replica: Arc::clone(&subsystems.replica),
            transport: Arc::clone(&subsystems.transport),
            proposer: Arc::clone(&subsystems.proposer),
            endings: Arc::clone(&subsystems.endings),
            lock_queues: Arc::clone(&subsystems.lock_queues),
            consistency: Arc::clone(&subsystems.consistency),
            raft_snapshots: Arc::clone(&subsystems.raft_snapshots),
            restorer: Arc::clone(&subsystems.restorer),

            checkpoint,
            state,
            membership,
            effects,
            results,
            identified: Vec::new(),
            identified_through: LogIndex(0),
            batch_start: None,
            log_bytes: 0,
            reported,
            previous_term: None,
            pending_conf_change: None,
            is_aborted: false,
        }
    }

    fn process(&mut self, items: impl IntoIterator<Item = ApplyWork>) {
        let mut unpublished = 0;
        for item in items {
            if self.is_aborted {
                continue;
            }
            match item {
                ApplyWork::Entries(entries) => {
                    for entry in entries {
                        self.apply(entry);
                        if self.is_aborted {
                            break;
                        }
                        unpublished += 1;
                        if unpublished == PUBLISH_AFTER {
                            self.publish();
                            unpublished = 0;
                        }
                    }
                }
                ApplyWork::ConfChange(entry) => self.pause_at_conf_change(entry),
                ApplyWork::Members { index, members } => self.finish_conf_change(index, members),
                ApplyWork::PinSnapshot(snapshot_id, to) => self.pin_snapshot(snapshot_id, to),
                ApplyWork::ArmTimers(epoch) => self.arm_timers(epoch),
                ApplyWork::InstallSnapshot {
                    state,
                    membership,
                    position,
                } => {
                    self.publish();
                    unpublished = 0;
                    self.membership = Arc::new(*membership);
                    // Raft is notified only once the checkpoint has persisted the snapshot.
                    (self.reported, self.previous_term) = (position.index, None);
                    self.proposer.recent.lock().skip_to(position.index);
                    self.install(
                        state.installed(position.index),
                        InstallSource::RaftSnapshot(position),
                    );
                }
            }
        }
        if unpublished > 0 {
            self.publish();
        }
    }

    fn apply(&mut self, committed: CommittedEntry) {
        let CommittedEntry {
            index,
            term,
            data,
            proposal,
        } = committed;
        self.start_batch(index, proposal.is_some());
        if term != self.state.applied().1 {
            self.previous_term = Some(self.state.applied().1);
        }
        self.log_bytes += ENTRY_OVERHEAD_BYTES + data.len();
        let outcome = self.apply_entry(index, term, data);
        if self.is_aborted {
            return;
        }
        self.identified_through = index;
        if let Some(id) = proposal {
            self.results.push((id, index, Ok(outcome)));
        }
    }

    /// Records the start of a batch. If its first entry was proposed locally, also records that entry's
    /// commit latency.
    fn start_batch(&mut self, index: LogIndex, is_local: bool) {
        if self.batch_start.is_some() {
            return;
        }
        let (now, metrics) = (Instant::now(), &self.replica.metrics);
        self.batch_start = Some((now, index));
        if is_local && let Some(timings) = metrics.entry_timings.get(index.0, now) {
            metrics.commit.observe(timings.since_append);
        }
    }

    /// Records the metrics of a batch of log entries that has been applied and is visible to readers.
    fn finish_batch(&mut self, applied: LogIndex) {
        let Some((from, first)) = self.batch_start.take() else {
            return;
        };
        let (to, metrics) = (Instant::now(), &self.replica.metrics);
        let duration = to - from;
        metrics.apply.observe(duration);
        metrics.entry_timings.record_applied(first.0, applied.0, from, to);
        tracing::trace!(first = first.0, last = applied.0, duration = ?duration, "applied entries and published the state");
        metrics.slow.record_apply(duration, to, first.0, applied.0);
    }

    fn apply_entry(&mut self, index: LogIndex, term: Term, data: Bytes) -> Outcome {
        if data.is_empty() {
            self.state.apply_empty(index, term);
            return Outcome::Bool(true);
        }
        let entry =
            Entry::decode(data).unwrap_or_else(|error| fatal(DECODE_FAILED, &DecodeError::from(error)));
        let write_id = WriteId::from_slice(&entry.write_id);
        let outcome = self.apply_command(index, term, entry);
        if let Some(id) = write_id.filter(|_| !self.is_aborted) {
            self.identified.push((id, index, outcome.clone()));
        }
        outcome
    }

    /// Records outcomes for the queued lock requests that `command` has superseded or granted, so that their retries are
    /// deduplicated. The command's effects start at `first_effect`.
    fn remember_queued_writes(&mut self, index: LogIndex, command: &Command, first_effect: usize) {
        // An earlier attempt of this request may still be on its way to the leader. Record it as failed, so that it does not
        // join the queue again when it arrives.
        let superseded = command.earlier_request_ids().iter().map(|id| {
            let error = ApplyError::Other("a later attempt has superseded this one".to_owned());
            (id, Outcome::Failed(error))
        });
        // A waiting request may get the lock while its server is paused. The client agent then retries through another server.
        // Record the grant, so that the retry returns it instead of writing the key again.
        let granted = self.effects.events[first_effect..]
            .iter()
            .filter_map(|effect| match effect {
                Effect::LockGranted {
                    request_id,
                    waiter_index: Some(_),
                    details,
                } => Some((request_id, Outcome::Explained(details.clone()))),
                _ => None,
            });
        let outcomes = superseded.chain(granted);
        self.identified
            .extend(outcomes.filter_map(|(id, outcome)| Some((WriteId::from_slice(id)?, index, outcome))));
    }

    fn apply_command(&mut self, index: LogIndex, term: Term, entry: Entry) -> Outcome {
        let is_explained = entry.is_explained;
        match Command::from_entry(entry) {
            Ok(Some(Command::Restore(restore))) => self.restore(index, term, &restore),
            Ok(Some(Command::ComputeStateHash(_))) => {
                self.state.apply_empty(index, term);
                if self.replica.has_peers() {
                    self.consistency.start_hash(self.state.clone());
                }
                Outcome::Bool(true)
            }
            Ok(Some(command)) => {
                self.replica.metrics.record_command(&command);
                let known_effects = self.effects.events.len();
                let outcome = self.state.apply(index, term, &command, &mut self.effects);
                self.remember_queued_writes(index, &command, known_effects);
                if is_explained {
                    self.state.explain(&command, outcome)
                } else {
                    outcome
                }
            }
            Ok(None) => {
                tracing::warn!(
                    index = index.0,
                    "skipping Raft log entry with an unknown command from a newer version"
                );
                self.state.apply_empty(index, term);
                Outcome::Bool(true)
            }
            Err(error) => fatal(DECODE_FAILED, &error),
        }
    }

    fn publish(&mut self) {
        self.publish_with(None);
    }

    /// Makes the applied state visible to readers, wakes watchers and delivers the results of proposals.
    /// `members` is the encoded membership if it has changed.
    fn publish_with(&mut self, members: Option<Vec<u8>>) {
        let applied = self.state.applied();
        self.replica.metrics.record_effects(&self.effects.events);
        let through = self.state.consul_index(applied.0);
        self.replica
            .timers
            .apply_effects(&self.effects.events, through, self.replica.clock.now());
        self.lock_queues.waiters.record_grants(&self.effects.events);
        self.effects.events.clear();
        self.endings.record_locks(&mut self.effects.lock_endings);
        self.endings.record(self.effects.endings.drain(..));
        self.replica.advance_read_watermark(applied);
        let old = self.replica.view.swap(Arc::new(self.state.clone()));
        if old.kv_len() > self.state.kv_len() + GARBAGE_ROWS {
            self.send_to_checkpoint(CheckpointWork::Drop(old), 1);
        }
        // Record the outcomes after the state is published, so that a retry never gets its result before readers can see the
        // write. Do so before the proposals complete, or a retry would find the write neither recorded nor in flight, and
        // propose it again.
        self.proposer.recent.record(
            &mut self.identified,
            self.identified_through,
            self.replica.clock.elapsed(),
        );
        self.replica.raft_status.set_applied(applied.0);
        self.finish_batch(applied.0);
        // Wake blocking queries before delivering the results of writes, because the queries have waited
        // longer. If there are many, the watch thread wakes them instead.
        self.replica.watches.wake(&self.effects.dirty);
        self.effects.dirty.clear();
        self.proposer.pending.complete_all(self.results.drain(..));
        if applied.0 > self.reported {
            self.reported = applied.0;
            self.replica.notify(Input::Applied {
                index: applied.0,
                conf: None,
            });
        }
        let writes = std::mem::take(&mut self.effects.writes);
        let log_bytes = std::mem::take(&mut self.log_bytes);
        // Entries that changed no row must reach the checkpoint too, because the log is compacted only up to its
        // applied index.
        if log_bytes == 0 && writes.is_empty() && members.is_none() {
            return;
        }
        let weight = log_bytes.max(writes.iter().map(weight).sum());
        let set = WriteSet {
            meta: self.state.meta(),
            members,
            writes,
        };
        self.send_to_checkpoint(CheckpointWork::Write(set, weight), weight);
    }

    fn send_to_checkpoint(&self, work: CheckpointWork, weight: usize) {
        if self.checkpoint.push_weighted(work, weight).is_err() {
            fatal(
                "failed to pass work to the checkpoint thread",
                &"the checkpoint thread has already stopped",
            );
        }
    }

    /// Applies a restore entry: replaces the state with a staged snapshot file.
    fn restore(&mut self, index: LogIndex, term: Term, restore: &Restore) -> Outcome {
        // Make earlier entries visible and deliver their results first, before the restore replaces the state
        // to which they were applied.
        self.publish();
        let Ok(digest) = restore.sha256[..].try_into() else {
            fatal("invalid snapshot checksum in restore entry at Raft index", &index)
        };
        let net = self.transport.net.get().filter(|_| self.replica.has_peers());
        let replica = Arc::clone(&self.replica);
        let avoiding = net.map(|net| net.runtime.spawn(async move { replica.avoid_leadership().await }));
        let snapshot = self.load_snapshot(index, digest);
        if let Some(task) = avoiding {
            task.abort();
        }
        let Some(snapshot) = snapshot else {
            self.is_aborted = true;
            return Outcome::Bool(false);
        };
        let mut state = self.state.restored(snapshot, index, term);
        if restore.keeps_replicated_acls {
            state = state.with_replicated_acls_of(&self.state);
        }
        tracing::info!(index = index.0, keys = state.kv_len(), "restored snapshot");
        self.endings.record(self.state.sessions_ended_by_restore(&state));
        self.install(state, InstallSource::Restore(digest));
        Outcome::Bool(true)
    }

    /// Returns the contents of a staged snapshot file. If the file is missing, blocks while a task fetches
    /// the file from another server. Returns `None` if the server shuts down first.
    fn load_snapshot(&self, index: LogIndex, digest: SnapshotChecksum) -> Option<State> {
        loop {
            let error = match self.restorer.staging.take(&digest, &self.replica.value_loader()) {
                Ok(snapshot) => return Some(snapshot),
                Err(RestoreError::Value(error)) => {
                    tracing::error!(
                        index = index.0,
                        %error,
                        retry_in = ?LOAD_RETRY_DELAY,
                        "failed to store the values of a committed restore; applying no entries until the disk \
                         accepts them"
                    );
                    self.sleep(LOAD_RETRY_DELAY)?;
                    continue;
                }
                Err(error) => error,
            };
            let net = self.transport.net.get().filter(|_| self.replica.has_peers());
            let Some(net) = net else {
                fatal(
                    "failed to read the staged snapshot file for a committed restore",
                    &error,
                )
            };
            tracing::warn!(
                index = index.0,
                sha256 = hex::encode(digest),
                %error,
                "failed to read snapshot file for restore; fetching it from another server"
            );
            let (done, fetched) = mpsc::channel();
            let restorer = Arc::clone(&self.restorer);
            net.runtime.spawn(async move {
                if restorer.fetch(digest, index).await {
                    // Sending fails only if the apply thread has stopped waiting.
                    let _ = done.send(());
                }
            });
            self.wait_for(&fetched)?;
        }
    }

    /// Blocks for `duration`. Returns `None` if the server shuts down first.
    fn sleep(&self, duration: Duration) -> Option<()> {
        let until = Instant::now() + duration;
        while !self.replica.raft_status.is_stopping() {
            if Instant::now() >= until {
                return Some(());
            }
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        None
    }

    /// Blocks until a task delivers its result. Returns `None` if the server shuts down first.
    fn wait_for<T>(&self, fetched: &mpsc::Receiver<T>) -> Option<T> {
        loop {
            match fetched.recv_timeout(STOP_POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if !self.replica.raft_status.is_stopping() => {}
                Ok(value) if !self.replica.raft_status.is_stopping() => return Some(value),
                // The sender is dropped only when the runtime shuts down at process exit.
                _ => return None,
            }
        }
    }

    /// Replaces the whole state with a restored snapshot or a Raft snapshot. Restarts all timers, wakes all
    /// watchers and replaces the checkpoint.
    fn install(&mut self, state: State, from: InstallSource) {
        self.state = state;
        self.effects.clear();
        self.effects.dirty.push(Dirty::All);
        // Rebuild the expiry timers before the new state becomes visible, so that the next lock request sees
        // its lock-delays.
        self.rearm_timers();
        let is_snapshot = matches!(from, InstallSource::RaftSnapshot(_));
        let install = InstallRequest {
            state: self.state.clone(),
            members: is_snapshot.then(|| self.membership.encode()),
            source: from,
        };
        self.send_to_checkpoint(CheckpointWork::Install(Box::new(install)), 1);
        if is_snapshot {
            self.transport.set_membership(Arc::clone(&self.membership));
        }
        self.publish();
    }

    fn pause_at_conf_change(&mut self, entry: CommittedEntry) {
        self.publish();
        let index = entry.index;
        self.pending_conf_change = Some(entry);
        self.replica.notify(Input::Applied {
            index,
            conf: Some(ConfChangeAck::Accept),
        });
    }

    fn finish_conf_change(&mut self, index: LogIndex, members: Membership) {
        let Some(entry) = self.pending_conf_change.take_if(|entry| entry.index == index) else {
            fatal(
                "the apply thread received the result of a Raft membership change that it was not \
                 waiting for; this is a bug; log index",
                &index,
            );
        };
        self.state.apply_empty(entry.index, entry.term);
        let (membership, is_applied) = self.membership.apply_change(members, entry.index, &entry.data);
        self.membership = Arc::new(membership);
        if let Some(id) = entry.proposal {
            self.results
                .push((id, entry.index, Ok(Outcome::Bool(is_applied))));
        }
        self.transport.set_membership(Arc::clone(&self.membership));
        self.publish_with(Some(self.membership.encode()));
    }

    /// Retains a copy-on-write clone of the current state as a Raft snapshot for a follower.
    fn pin_snapshot(&mut self, snapshot_id: u64, to: RaftId) {
        self.publish();
        let (index, term) = self.state.applied();
        self.raft_snapshots
            .pin(snapshot_id, to, self.state.clone(), self.membership.encode());
        let members = self.membership.members().clone();
        self.replica.notify(Event::SnapshotPinned(
            snapshot_id,
            LogPosition { index, term },
            members,
        ));
    }

    fn arm_timers(&mut self, epoch: LeadershipEpoch) {
        self.publish();
        self.replica
            .timers
            .arm(epoch, &self.state, self.previous_term, || {
                self.replica.clock.now()
            });
        self.replica.notify(Event::TimersArmed(epoch));
    }

    /// Rebuilds the timers from the current state, after the state was replaced.
    fn rearm_timers(&self) {
        let replica = &self.replica;
        replica.timers.restart(&self.state, || replica.clock.now());
    }
}
