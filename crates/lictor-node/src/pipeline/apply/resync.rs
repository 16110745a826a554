//! Resync: replaces a state machine that failed the consistency check with a copy from another server. The
//! Raft log keeps growing in the meantime.
//!
//! ```text
//! Pause ── apply stops at index a and buffers new work ── ResyncedState(at index p >= a) ── entries up to p are skipped,
//!          later ones are applied ── the checkpoint is replaced, and the server serves reads again
//! ``` As usual, an entry is reported to Raft as applied when it is taken from the queue, so the applied
//! index never exceeds the entries that Raft delivered. The checkpoint is unchanged until the apply stage
//! reaches `p`, so a crash cannot leave it with a mix of rows from the old and the new state machine.
//!
//! The same mechanism, without the pause, completes a restore whose snapshot file is gone from all servers.
//! Reads continue in that case, because the local data is stale but not corrupt.

use std::sync::Arc;

use lictor_core::{Event, ProposeError};
use lictor_proto::LogIndex;
use lictor_raft::ProposalId;
use lictor_state::{Dirty, State};
use tokio::sync::oneshot;

use crate::pipeline::apply::{ApplyWork, ApplyWorker};
use crate::pipeline::checkpoint::{CheckpointWork, InstallRequest, InstallSource};

/// The phase of a resync, which replaces this server's state machine with a copy from another server.
#[derive(Debug, Default)]
pub(super) enum ResyncPhase {
    /// The state machine is not being replaced.
    #[default]
    None,
    /// A copy of another server's state machine is being fetched. Holds the apply work that arrived in the
    /// meantime. Raft bounds it, because it stops dispatching entries while too many are unapplied.
    Paused(Vec<ApplyWork>),
    /// The fetched copy of the state machine includes all entries up to this index, so the apply stage skips
    /// them.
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

    /// Buffers a work item while a copy of the state machine is being fetched from another server. Returns
    /// the item if it must be processed now.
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
            // Ignore this copy of the state machine. Since it was requested, a Raft snapshot from the leader
            // has replaced the local state machine.
            return;
        }
        let ResyncPhase::Paused(buffered) = &mut self.resync else {
            // A Raft snapshot from the leader has already replaced the corrupt state machine.
            return;
        };
        let buffered = std::mem::take(buffered);
        self.adopt_state(state);
        self.finish_resync();
        self.process(buffered);
    }

    /// Replaces the local state machine with a copy from another server. The apply stage then skips the log
    /// entries that the copy already includes.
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

    /// Skips a log entry and returns `true` if the state machine fetched from another server already includes
    /// the entry. A local proposal for a skipped entry completes with an unknown outcome.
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

    /// Completes the switch to a state machine fetched from another server, once the apply stage has skipped
    /// all log entries that the fetched copy includes.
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
        // Publish the new state machine before allowing reads again, so that no read sees corrupt data.
        self.replica.view.store(Arc::new(self.state.clone()));
        self.end_quarantine();
        self.publish();
        tracing::info!(
            index = self.consumed.0,
            "state resync complete; serving reads again"
        );
    }

    /// Stops waiting for a copy of another server's state machine, because a Raft snapshot replaces the local
    /// one instead. Reads are allowed again once that snapshot is installed.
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
