//! The apply stage: applies committed entries to the state, publishes the state and completes proposals. It
//! owns the working copy of the state.
//!
//! For each batch, in order, it applies the entries, updates the timers (so that the next lock request sees
//! new lock-delays), publishes the state, wakes watchers, completes proposals and passes the changed rows to
//! the checkpoint thread.

mod rebuild;

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_core::{Event, Reign};
use lictor_proto::{Command, LogIndex, RaftId, Term};
use lictor_raft::{Committed, ConfEcho, Input, LogPosition, Membership, ProposalId};
use lictor_session::{Armed, SessionManager};
use lictor_state::{Dirty, Effects, Outcome, State};
use tokio::sync::oneshot;

use super::checkpoint::{CheckpointWork, Install, Installation, weight};
use super::stage::Worker;
use super::{Shared, fatal};
use crate::cluster::Digests;
use crate::cluster::archives::{self, Fetched};
use crate::mailbox::Mailbox;
use crate::pending::{Answer, Telling};
use crate::restore::Digest;
use crate::{Roster, WriteSet};
use rebuild::Rebuild;

/// Maximum number of entries applied between publications, so that a huge batch does not delay the results of
/// its first entries.
const PUBLISH_AFTER: usize = 512;

/// If the old state has this many more keys than the new one, the checkpoint thread frees it. After a
/// recursive delete of a million keys, freeing takes longer than the rest of the batch and would delay all
/// clients.
const GARBAGE_ROWS: usize = 10_000;

/// A work item for the apply stage.
#[derive(Debug)]
pub(crate) enum ApplyWork {
    /// Committed entries to apply.
    Entries(Vec<Committed>),
    /// A committed membership change. The apply stage pauses at it and notifies Raft.
    ConfChange(Committed),
    /// The Raft configuration that results from the pending membership change. The apply stage resumes.
    Members {
        /// Index of the entry at which the apply stage paused.
        index: LogIndex,
        /// The Raft configuration from that entry on.
        members: Membership,
    },
    /// Pin the current state as a Raft snapshot with this ID for this follower.
    Pin(u64, RaftId),
    /// Arm the timers, because this server is about to serve as leader.
    Arm(Reign),
    /// Replace the whole state with a Raft snapshot.
    Install {
        /// The snapshot's state.
        state: Box<State>,
        /// The snapshot's membership.
        roster: Box<Roster>,
        /// Log position of the snapshot's last entry.
        position: LogPosition,
    },
    /// The state failed the consistency check: pause, and send back the applied index.
    Hold(oneshot::Sender<LogIndex>),
    /// The state fetched from another server for a resync, as of the paused index or later.
    Rebuilt(Box<State>),
}

/// The data with which a snapshot restore replaces the state.
enum Replacement {
    /// The contents of the snapshot file.
    Archive(Box<State>),
    /// The state of a server that has applied the restore and possibly later entries. Used if no server has
    /// the snapshot file.
    Ahead(Box<State>),
}

/// The worker of the apply stage.
#[derive(Debug)]
pub(crate) struct ApplyWorker {
    shared: Shared,
    checkpoint: Arc<Mailbox<CheckpointWork>>,
    state: State,
    /// Membership as of the last entry applied to `state`.
    roster: Arc<Roster>,
    effects: Effects,
    answers: Vec<(ProposalId, LogIndex, Answer)>,
    /// Start time and first index of the batch that is not yet published.
    began: Option<(Instant, LogIndex)>,
    /// Index of the last entry taken from the queue. During a resync, the state may be ahead of it.
    consumed: LogIndex,
    /// The highest index that Raft knows to be applied.
    reported: LogIndex,
    rebuild: Rebuild,
    /// The membership change entry at which the apply stage is paused.
    stopped_at: Option<Committed>,
    /// Set if shutdown interrupted the apply of an entry. No later entry may be applied, and the next start
    /// resumes at that entry.
    gave_up: bool,
}

impl Worker<ApplyWork> for ApplyWorker {
    fn work(&mut self, items: &mut Vec<ApplyWork>) {
        self.work_through(items.drain(..));
    }
}

impl ApplyWorker {
    pub(crate) fn new(
        shared: Shared,
        checkpoint: Arc<Mailbox<CheckpointWork>>,
        state: State,
        roster: Arc<Roster>,
    ) -> Self {
        let (effects, answers) = (Effects::default(), Vec::new());
        let consumed = state.applied().0;
        Self {
            shared,
            checkpoint,
            state,
            roster,
            effects,
            answers,
            began: None,
            consumed,
            reported: consumed,
            rebuild: Rebuild::None,
            stopped_at: None,
            gave_up: false,
        }
    }

    fn work_through(&mut self, items: impl IntoIterator<Item = ApplyWork>) {
        let mut unpublished = 0;
        for item in items {
            if self.gave_up {
                continue;
            }
            let Some(item) = self.put_aside(item) else {
                continue;
            };
            match item {
                ApplyWork::Entries(entries) => {
                    for entry in entries {
                        self.apply(entry);
                        if self.gave_up {
                            break;
                        }
                        unpublished += 1;
                        if unpublished == PUBLISH_AFTER {
                            self.publish();
                            unpublished = 0;
                        }
                    }
                }
                ApplyWork::ConfChange(entry) => self.stop_at(entry),
                ApplyWork::Members { index, members } => self.go_on(index, members),
                ApplyWork::Pin(view, to) => self.pin(view, to),
                ApplyWork::Arm(reign) => self.arm(reign),
                ApplyWork::Install {
                    state,
                    roster,
                    position,
                } => {
                    self.end_rebuild();
                    self.publish();
                    unpublished = 0;
                    self.roster = Arc::new(*roster);
                    // Raft is notified only once the checkpoint has persisted the snapshot.
                    (self.consumed, self.reported) = (position.index, position.index);
                    self.install(*state, Installation::Snapshot(position));
                    self.mended();
                }
                ApplyWork::Hold(held) => {
                    self.hold(held);
                    unpublished = 0;
                }
                ApplyWork::Rebuilt(state) => self.take_rebuilt(*state),
            }
            self.finish_rebuild();
        }
        if unpublished > 0 {
            self.publish();
        }
    }

    fn apply(&mut self, committed: Committed) {
        let Committed {
            index,
            term,
            data,
            proposal,
        } = committed;
        if self.skips(index, proposal) {
            return;
        }
        self.finish_rebuild();
        self.begin(index, proposal.is_some());
        let telling = proposal.map_or(Telling::Whether, |id| self.shared.pending.telling(id));
        let outcome = self.outcome(index, term, data, telling);
        // If the snapshot file of a restore was unavailable, a fetched state may now be ahead of this entry.
        if self.gave_up || self.skips(index, proposal) {
            return;
        }
        self.consumed = index;
        if let Some(id) = proposal {
            self.answers.push((id, index, Ok(outcome)));
        }
    }

    /// Records the start of a batch. If its first entry was proposed locally, also records that entry's
    /// commit latency.
    fn begin(&mut self, index: LogIndex, is_own: bool) {
        if self.began.is_some() {
            return;
        }
        let (now, metrics) = (Instant::now(), &self.shared.metrics);
        self.began = Some((now, index));
        if is_own && let Some(passage) = metrics.passages.of(index.0, now) {
            metrics.commit.take(passage.since_taken);
        }
    }

    /// Records the metrics of a published batch.
    fn end(&mut self, applied: LogIndex) {
        let Some((from, first)) = self.began.take() else {
            return;
        };
        let (to, metrics) = (Instant::now(), &self.shared.metrics);
        let took = to - from;
        metrics.apply.take(took);
        metrics.passages.applied(first.0, applied.0, from, to);
        tracing::trace!(first = first.0, last = applied.0, ?took, "applied and published");
        metrics.slow.applied(took, to, first.0, applied.0);
    }

    fn outcome(&mut self, index: LogIndex, term: Term, data: Bytes, telling: Telling) -> Outcome {
        if data.is_empty() {
            self.state.apply_empty(index, term);
            return Outcome::Bool(true);
        }
        match Command::from_entry_bytes(data) {
            Ok(Some(Command::Restore(restore))) => self.restore(index, term, &restore.sha256),
            Ok(Some(Command::CompareStates(_))) => {
                self.state.apply_empty(index, term);
                if self.shared.has_others() {
                    Digests::take(&self.shared, self.state.clone());
                }
                Outcome::Bool(true)
            }
            Ok(Some(command)) => {
                self.shared.metrics.applied(&command);
                let outcome = self.state.apply(index, term, &command, &mut self.effects);
                match telling {
                    Telling::Whether => outcome,
                    Telling::Why => self.state.explained(&command, outcome),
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
            Err(error) => fatal("failed to decode committed Raft log entry", &error),
        }
    }

    fn publish(&mut self) {
        self.publish_with(None);
    }

    /// Publishes the state. `members` is the encoded membership if it has changed.
    fn publish_with(&mut self, members: Option<Vec<u8>>) {
        let applied = self.state.applied();
        let shared = &self.shared;
        shared.metrics.took_effect(&self.effects.events);
        let through = self.state.visible(applied.0);
        shared
            .timers
            .with(|timers| timers.take_in(&self.effects.events, through, shared.clock.now()));
        shared.callers.note(&self.effects.events);
        self.effects.events.clear();
        shared.note_shown(applied);
        let old = shared.view.swap(Arc::new(self.state.clone()));
        if old.kv_len() > self.state.kv_len() + GARBAGE_ROWS {
            self.checkpoint_takes(CheckpointWork::Drop(old), 1);
        }
        shared.progress.set_applied(applied.0);
        self.end(applied.0);
        let shared = &self.shared;
        // A few watchers are woken here, before the proposers, because they have waited longer. Large numbers
        // are left to the watch thread.
        shared.watches.wake(&self.effects.dirty);
        self.effects.dirty.clear();
        shared.pending.answer_all(self.answers.drain(..));
        if self.consumed > self.reported {
            self.reported = self.consumed;
            shared.tell(Input::Applied {
                index: self.consumed,
                conf: None,
            });
        }
        let writes = std::mem::take(&mut self.effects.writes);
        // Skip the checkpoint write during a resync, which replaces the whole checkpoint.
        if writes.is_empty() && members.is_none() || matches!(self.rebuild, Rebuild::Skipping(_)) {
            return;
        }
        let weight = writes.iter().map(weight).sum();
        let set = WriteSet {
            meta: self.state.meta(),
            members,
            writes,
        };
        self.checkpoint_takes(CheckpointWork::Write(set), weight);
    }

    fn checkpoint_takes(&self, work: CheckpointWork, weight: usize) {
        if self.checkpoint.push_weighing(work, weight).is_err() {
            fatal(
                "failed to pass work to the checkpoint thread",
                &"the thread has already stopped",
            );
        }
    }

    /// Applies a restore entry: replaces the state with a staged snapshot file.
    fn restore(&mut self, index: LogIndex, term: Term, sha256: &[u8]) -> Outcome {
        // Publish first, so that earlier entries complete against the state to which they were applied.
        self.publish();
        let Ok(digest) = sha256.try_into() else {
            fatal("invalid snapshot checksum in restore entry at Raft index", &index)
        };
        let archive = match self.archive(index, digest) {
            Some(Replacement::Archive(archive)) => *archive,
            Some(Replacement::Ahead(state)) => {
                self.go_ahead(*state);
                return Outcome::Bool(true);
            }
            None => {
                self.gave_up = true;
                return Outcome::Bool(false);
            }
        };
        let state = self.state.restored(archive, index, term);
        tracing::info!(index = index.0, keys = state.kv_len(), "restored snapshot");
        self.install(state, Installation::Archive(Some(digest)));
        Outcome::Bool(true)
    }

    /// Returns the contents of a staged snapshot file. If the file is missing, blocks while a task fetches
    /// it, or a replacement state, from another server. Returns `None` if the server shuts down first.
    fn archive(&self, index: LogIndex, digest: Digest) -> Option<Replacement> {
        loop {
            let error = match self.shared.staging.take(&digest) {
                Ok(archive) => return Some(Replacement::Archive(Box::new(archive))),
                Err(error) => error,
            };
            let net = self.shared.net.get().filter(|_| self.shared.has_others());
            let Some(net) = net else {
                fatal(
                    "failed to read the staged snapshot file for a committed restore",
                    &error,
                )
            };
            tracing::warn!(
                index = index.0,
                archive = hex::encode(digest),
                %error,
                "failed to read snapshot file for restore; fetching it from another server"
            );
            let (done, fetched) = mpsc::channel();
            let shared = Arc::clone(&self.shared);
            net.runtime.spawn(async move {
                if let Some(what) = archives::fetch(shared, digest, index).await {
                    // Sending fails only if the apply thread has stopped waiting.
                    let _ = done.send(what);
                }
            });
            if let Fetched::State(state) = self.wait_for(&fetched)? {
                return Some(Replacement::Ahead(state));
            }
        }
    }

    /// Blocks until a task delivers its result. Returns `None` if the server shuts down first.
    fn wait_for<T>(&self, fetched: &mpsc::Receiver<T>) -> Option<T> {
        const LOOK_EVERY: Duration = Duration::from_millis(50);
        loop {
            match fetched.recv_timeout(LOOK_EVERY) {
                Err(RecvTimeoutError::Timeout) if !self.shared.progress.is_stopping() => {}
                Ok(what) if !self.shared.progress.is_stopping() => return Some(what),
                // The sender is dropped only when the runtime shuts down at process exit.
                _ => return None,
            }
        }
    }

    /// Replaces the whole state with a restored snapshot or a Raft snapshot. Restarts all timers, wakes all
    /// watchers and replaces the checkpoint.
    fn install(&mut self, state: State, from: Installation) {
        self.state = state;
        self.effects.clear();
        self.effects.dirty.push(Dirty::All);
        // Rearm before publishing, so that the next lock request sees the new state's lock-delays.
        self.arm_anew();
        let is_snapshot = matches!(from, Installation::Snapshot(_));
        let install = Install {
            state: self.state.clone(),
            members: is_snapshot.then(|| self.roster.encode()),
            from,
        };
        self.checkpoint_takes(CheckpointWork::Install(Box::new(install)), 1);
        if is_snapshot {
            self.shared.set_roster(Arc::clone(&self.roster));
        }
        self.publish();
    }

    fn stop_at(&mut self, entry: Committed) {
        self.publish();
        let index = entry.index;
        self.stopped_at = Some(entry);
        self.shared.tell(Input::Applied {
            index,
            conf: Some(ConfEcho::Accept),
        });
    }

    fn go_on(&mut self, index: LogIndex, members: Membership) {
        let Some(entry) = self.stopped_at.take_if(|entry| entry.index == index) else {
            fatal(
                "apply stage is not paused at the membership change that Raft reported at index",
                &index,
            );
        };
        if !self.skips(entry.index, None) {
            self.finish_rebuild();
            self.state.apply_empty(entry.index, entry.term);
            self.consumed = entry.index;
        }
        let (roster, took) = self.roster.changed(members, entry.index, &entry.data);
        self.roster = Arc::new(roster);
        if let Some(id) = entry.proposal {
            self.answers.push((id, entry.index, Ok(Outcome::Bool(took))));
        }
        self.shared.set_roster(Arc::clone(&self.roster));
        self.publish_with(Some(self.roster.encode()));
    }

    /// Pins the current state as a Raft snapshot for a follower.
    fn pin(&mut self, view: u64, to: RaftId) {
        self.publish();
        let (index, term) = self.state.applied();
        let pinned = (to, self.state.clone(), self.roster.encode());
        self.shared.pinned.lock().insert(view, pinned);
        let members = self.roster.members().clone();
        self.shared
            .tell(Event::Pinned(view, LogPosition { index, term }, members));
    }

    fn arm(&mut self, reign: Reign) {
        self.publish();
        self.shared
            .timers
            .arm(reign, &self.state, self.shared.clock.now());
        self.shared.tell(Event::Armed(reign));
    }

    /// Rebuilds the leader's timers from the current state, after the state was replaced.
    fn arm_anew(&self) {
        let anew = || SessionManager::new(self.shared.clock.now(), Armed::of(&self.state));
        self.shared.timers.with(|timers| *timers = anew());
    }

    /// Ends the quarantine. The core is notified first, because a new mismatch can be reported as soon as the
    /// quarantine is lifted.
    fn mended(&self) {
        self.shared.tell(Event::Mended);
        self.shared.progress.unbar();
    }
}
