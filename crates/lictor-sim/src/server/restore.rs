//! A server's part in a snapshot restore. The transfer of the snapshot file is not simulated: every server
//! has the file from the time at which it was saved.

use std::sync::Arc;

use lictor_proto::Command;
use lictor_proto::v1::Restore;
use lictor_state::snapshot::{self, SnapshotLoader};
use lictor_state::{State, ValueLoader};

use super::Process;
use super::transport::STATE_MAX_BYTES;
use super::values::{Reader, SimValueStore};
use crate::invariants::{CheckResult, InvariantViolation, ReferenceModel};

/// The checksum of the only snapshot file in a run.
const DIGEST: [u8; 32] = [1; 32];

/// Returns the checksum and the contents of the saved snapshot, if there is one. Its large values go to `values`.
pub(super) fn staged(
    model: &ReferenceModel,
    values: &Arc<SimValueStore>,
) -> Result<Option<([u8; 32], State)>, InvariantViolation> {
    let saved = model.saved_snapshot.as_ref();
    saved
        .map(|saved| Ok((DIGEST, copy(saved, values.loader())?)))
        .transpose()
}

/// Copies a state through a snapshot, because the values of one server's store mean nothing on another.
fn copy(state: &State, values: ValueLoader) -> Result<State, InvariantViolation> {
    let mut bytes = Vec::new();
    let loaded = snapshot::write(state, &state.meta(), &mut bytes).and_then(|_| {
        let loader = SnapshotLoader::new(STATE_MAX_BYTES).with_values(values);
        loader.read(&mut bytes.as_slice())
    });
    let loaded = loaded.map_err(|error| InvariantViolation(format!("failed to copy a state: {error}")))?;
    Ok(loaded.state)
}

impl Process {
    /// Returns a copy of the published state that has all of its values in memory.
    pub(crate) fn copy_state(&self) -> Result<State, InvariantViolation> {
        let view = self.node().view();
        self.values
            .read_as(Reader::Checker, || copy(&view, ValueLoader::default()))
    }

    /// Stages a snapshot for a restore, and writes its large values to the value store.
    pub(crate) fn stage_snapshot(&self, snapshot: &State) -> CheckResult {
        self.sim_node
            .stage_snapshot(DIGEST, copy(snapshot, self.values.loader())?);
        Ok(())
    }

    /// Stages a snapshot without using the value store, which releases the values of the one staged before.
    pub(crate) fn stage_snapshot_in_memory(&self, snapshot: &State) {
        self.sim_node.stage_snapshot(DIGEST, snapshot.clone());
    }

    /// Proposes the restore of the staged snapshot.
    pub(crate) fn restore_snapshot(&mut self) {
        let node = self.node().clone();
        let sha256 = DIGEST.to_vec().into();
        self.tasks.add(Box::pin(async move {
            // If the proposal fails, the run has no restore.
            let restore = Restore {
                sha256,
                keeps_replicated_acls: false,
            };
            let _ = node.propose(Command::Restore(restore)).await;
        }));
    }
}
