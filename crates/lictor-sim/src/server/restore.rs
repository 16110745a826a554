//! A server's part in a snapshot restore. The transfer of the snapshot file is not simulated: every server
//! has the file from the time at which it was saved.

use lictor_proto::Command;
use lictor_proto::v1::Restore;
use lictor_state::State;

use super::Process;
use crate::invariants::ReferenceModel;

/// The checksum of the only snapshot file in a run.
const DIGEST: [u8; 32] = [1; 32];

/// Returns the checksum and the contents of the saved snapshot, if there is one.
pub(super) fn staged(model: &ReferenceModel) -> Option<([u8; 32], State)> {
    Some((DIGEST, model.saved_snapshot.clone()?))
}

impl Process {
    pub(crate) fn stage_snapshot(&self, snapshot: &State) {
        self.sim_node.stage_snapshot(DIGEST, snapshot.clone());
    }

    /// Proposes the restore of the staged snapshot.
    pub(crate) fn restore_snapshot(&mut self) {
        let node = self.node().clone();
        let sha256 = DIGEST.to_vec().into();
        self.tasks.add(Box::pin(async move {
            // If the proposal fails, the run has no restore.
            let _ = node.propose(Command::Restore(Restore { sha256 })).await;
        }));
    }
}
