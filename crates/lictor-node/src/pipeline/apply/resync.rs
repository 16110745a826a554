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

use lictor_core::{Event, ProposeError};
use lictor_proto::LogIndex;
use lictor_raft::ProposalId;
use lictor_state::{Dirty, State};
use tokio::sync::oneshot;

use crate::pipeline::apply::{ApplyWork, ApplyWorker};
use crate::pipeline::checkpoint::{CheckpointWork, InstallRequest, InstallSource};

/// The phase of a resync, which replaces the local state with that of another server.
#[derive(Debug, Default)]
pub(super) enum ResyncPhase {
    /// No resync is in progress.
    #[default]
    None,
    /// Another server's state is being fetched. Holds the apply work that arrived in the meantime.
    Paused(Vec<ApplyWork>),
    /// The fetched state includes all entries up to this index, so they are skipped.
    Skipping(LogIndex),
}

impl ApplyWorker {
    /// Pauses the apply stage and sends back its applied index.
    pub(super) fn pause(&mut self, sender: oneshot::Sender<LogIndex>) {
        self.publish();
        self.resync = ResyncPhase::Paused(Vec::new());
        // Sending fails only if the runtime has shut down.
        let _ = sender.send(self.state.applied().0);
    }

    /// Buffers `work` while a state is being fetched. Returns the work if it must be processed now.
    pub(super) fn defer_if_paused(&mut self, work: ApplyWork) -> Option<ApplyWork> {
        match (&mut self.resync, work) {
            (ResyncPhase::Paused(_) | ResyncPhase::Skipping(_), ApplyWork::PinSnapshot(snapshot_id, _)) => {
                self.replica
                    .notify(Event::SnapshotFetchFinished(snapshot_id, false));
                None
            }
            (
                ResyncPhase::Paused(_),
                work @ (ApplyWork::ResyncedState(_) | ApplyWork::InstallSnapshot { .. }),
            ) => Some(work),
            (ResyncPhase::Paused(buffered), work) => {
                buffered.push(work);
                None
            }
            (_, work) => Some(work),
        }
    }

    /// Installs the fetched state and processes the buffered work.
    pub(super) fn handle_resynced_state(&mut self, state: State) {
        if state.applied().0 < self.consumed {
            // Ignore an outdated state: it was requested by an earlier resync, which a Raft snapshot has
            // superseded.
            return;
        }
        let ResyncPhase::Paused(buffered) = &mut self.resync else {
            // A Raft snapshot from the leader has already ended the resync.
            return;
        };
        let buffered = std::mem::take(buffered);
        self.adopt_state(state);
        self.finish_resync();
        self.process(buffered);
    }

    /// Adopts the state of another server and starts to skip the entries that it includes.
    pub(super) fn adopt_state(&mut self, state: State) {
        let at = state.applied().0;
        tracing::info!(
            index = at.0,
            keys = state.kv_len(),
            "replaced local state with the state fetched from another server"
        );
        self.state = state.installed(at);
        self.effects.clear();
        self.rearm_timers();
        self.resync = ResyncPhase::Skipping(at);
    }

    /// Skips the entry and returns `true` if the state already includes it. Its local proposal, if any,
    /// completes with an unknown outcome.
    pub(super) fn skip_if_included(&mut self, index: LogIndex, proposal: Option<ProposalId>) -> bool {
        let is_included = matches!(self.resync, ResyncPhase::Skipping(through) if index <= through);
        if is_included {
            self.consumed = index;
            if let Some(id) = proposal {
                self.results.push((id, index, Err(ProposeError::OutcomeUnknown)));
            }
        }
        is_included
    }

    /// Ends the resync once all entries included in the fetched state have been skipped.
    pub(super) fn finish_resync(&mut self) {
        if !matches!(self.resync, ResyncPhase::Skipping(through) if self.consumed >= through) {
            return;
        }
        self.resync = ResyncPhase::None;
        self.effects.clear();
        self.effects.dirty.push(Dirty::All);
        let install = InstallRequest {
            state: self.state.clone(),
            members: Some(self.membership.encode()),
            source: InstallSource::Resync,
        };
        self.send_to_checkpoint(CheckpointWork::Install(Box::new(install)), 1);
        // Make the new state visible before allowing reads again, so that no read sees the corrupt one.
        self.replica.view.store(Arc::new(self.state.clone()));
        self.end_quarantine();
        self.publish();
        tracing::info!(
            index = self.consumed.0,
            "state resync complete; serving reads again"
        );
    }

    /// Cancels the resync, because a Raft snapshot replaces the state. Reads are allowed again once that
    /// snapshot is installed.
    pub(super) fn cancel_resync(&mut self) {
        if let ResyncPhase::Paused(buffered) = std::mem::take(&mut self.resync) {
            let entries = buffered.into_iter().filter_map(|work| match work {
                ApplyWork::Entries(entries) => Some(entries),
                _ => None,
            });
            let lost = entries
                .flatten()
                .filter_map(|entry| Some((entry.proposal?, entry.index)));
            self.results
                .extend(lost.map(|(id, index)| (id, index, Err(ProposeError::OutcomeUnknown))));
        }
    }
}
