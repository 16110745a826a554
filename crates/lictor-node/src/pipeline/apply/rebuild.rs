//! Resync: replaces a state that failed the consistency check with another server's state, while the Raft log
//! keeps growing.
//!
//! ```text
//! Pause ── apply stops at index a and buffers new work ── ResyncedState(at index p >= a) ── entries up to p are skipped,
//!          later ones are applied ── the checkpoint is replaced, and the server serves reads again
//! ```
//! As usual, an entry is reported to Raft as applied when it is taken from the queue, so the applied index
//! never exceeds the entries that Raft delivered. The checkpoint is unchanged until the apply stage reaches
//! `p`, so a crash cannot leave it with rows from two states.
//!
//! A restore whose snapshot file no server has any more uses the same mechanism, without the pause. Reads
//! continue in that case, because the published state is stale but not corrupt.

use std::sync::Arc;

use lictor_proto::LogIndex;
use lictor_raft::ProposalId;
use lictor_state::{Dirty, State};
use tokio::sync::oneshot;

use super::{ApplyWork, ApplyWorker, CheckpointWork, Event, Install, Installation};
use crate::ProposeError;

/// The phase of a resync.
#[derive(Debug, Default)]
pub(super) enum Rebuild {
    /// No resync is in progress.
    #[default]
    None,
    /// The state is being fetched. Holds the work that arrived in the meantime.
    Held(Vec<ApplyWork>),
    /// The fetched state includes all entries up to this index, so they are skipped.
    Skipping(LogIndex),
}

impl ApplyWorker {
    /// Pauses the apply stage and sends back its applied index.
    pub(super) fn hold(&mut self, held: oneshot::Sender<LogIndex>) {
        self.publish();
        self.rebuild = Rebuild::Held(Vec::new());
        // Sending fails only if the runtime has shut down.
        let _ = held.send(self.state.applied().0);
    }

    /// Buffers `work` while a state is being fetched. Returns the work if it must be processed now.
    pub(super) fn put_aside(&mut self, work: ApplyWork) -> Option<ApplyWork> {
        match (&mut self.rebuild, work) {
            (Rebuild::Held(_) | Rebuild::Skipping(_), ApplyWork::Pin(view, _)) => {
                self.shared.tell(Event::Fetched(view, false));
                None
            }
            (Rebuild::Held(_), work @ (ApplyWork::Rebuilt(_) | ApplyWork::Install { .. })) => Some(work),
            (Rebuild::Held(waiting), work) => {
                waiting.push(work);
                None
            }
            (_, work) => Some(work),
        }
    }

    /// Installs the fetched state and processes the buffered work.
    pub(super) fn take_rebuilt(&mut self, state: State) {
        if state.applied().0 < self.consumed {
            // The state was requested by an earlier resync, which a Raft snapshot has superseded.
            return;
        }
        let Rebuild::Held(waiting) = &mut self.rebuild else {
            // A Raft snapshot from the leader has already ended the resync.
            return;
        };
        let waiting = std::mem::take(waiting);
        self.go_ahead(state);
        self.finish_rebuild();
        self.work_through(waiting);
    }

    /// Adopts the state of another server and starts to skip the entries that it includes.
    pub(super) fn go_ahead(&mut self, state: State) {
        let at = state.applied().0;
        tracing::info!(
            index = at.0,
            keys = state.kv_len(),
            "replaced local state with the state fetched from another server"
        );
        self.state = state.installed(at);
        self.effects.clear();
        self.arm_anew();
        self.rebuild = Rebuild::Skipping(at);
    }

    /// Skips the entry and returns `true` if the state already includes it. Its local proposal, if any,
    /// completes with an unknown outcome.
    pub(super) fn skips(&mut self, index: LogIndex, proposal: Option<ProposalId>) -> bool {
        let skips = matches!(self.rebuild, Rebuild::Skipping(through) if index <= through);
        if skips {
            self.consumed = index;
            if let Some(id) = proposal {
                self.answers.push((id, index, Err(ProposeError::OutcomeUnknown)));
            }
        }
        skips
    }

    /// Ends the resync once all entries included in the fetched state have been skipped.
    pub(super) fn finish_rebuild(&mut self) {
        if !matches!(self.rebuild, Rebuild::Skipping(through) if self.consumed >= through) {
            return;
        }
        self.rebuild = Rebuild::None;
        self.effects.clear();
        self.effects.dirty.push(Dirty::All);
        let install = Install {
            state: self.state.clone(),
            members: Some(self.roster.encode()),
            from: Installation::Copy,
        };
        self.checkpoint_takes(CheckpointWork::Install(Box::new(install)), 1);
        // Publish the new state before lifting the quarantine, so that no read sees the corrupt one.
        self.shared.view.store(Arc::new(self.state.clone()));
        self.mended();
        self.publish();
        tracing::info!(
            index = self.consumed.0,
            "state resync complete; serving reads again"
        );
    }

    /// Cancels the resync, because a Raft snapshot replaces the state. The quarantine ends once that snapshot
    /// is installed.
    pub(super) fn end_rebuild(&mut self) {
        if let Rebuild::Held(waiting) = std::mem::take(&mut self.rebuild) {
            let entries = waiting.into_iter().filter_map(|work| match work {
                ApplyWork::Entries(entries) => Some(entries),
                _ => None,
            });
            let lost = entries
                .flatten()
                .filter_map(|entry| Some((entry.proposal?, entry.index)));
            self.answers
                .extend(lost.map(|(id, index)| (id, index, Err(ProposeError::OutcomeUnknown))));
        }
    }
}
