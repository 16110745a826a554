//! Snapshot restores. In some runs, the operator saves a snapshot and later restores it.
//!
//! A restore undoes acknowledged writes, which no register history can explain. These runs therefore have
//! only the workloads whose checks survive a restore.

use super::{Event, SECOND, World};
use crate::client::Client;
use crate::invariants::CheckResult;
use crate::server::Process;

/// One run in this many restores a snapshot.
pub(super) const RESTORE_ONE_IN: u64 = 6;

/// Returns whether the checks of a client's workload remain valid if a snapshot is restored.
pub(super) fn tolerates_restore(client: &Client) -> bool {
    matches!(
        client,
        Client::Bank(_) | Client::Locks(_) | Client::Contender(_) | Client::Queues(_) | Client::Watcher(_)
    )
}

impl World {
    /// Saves a snapshot on the leader, and restores it at the next call. Repeats a step that is not possible
    /// yet.
    pub(super) fn save_or_restore_snapshot(&mut self) -> CheckResult {
        if self.healed {
            return Ok(());
        }
        let leader = self.leader();
        if let Some(leader) = leader.filter(|_| self.model.saved_snapshot.is_some()) {
            self.trace(|| format!("restoring the snapshot through server {leader}"));
            return self.with_process(leader, Process::restore_snapshot);
        }
        let process = leader.and_then(|id| self.servers.get(&id)?.process.as_ref());
        let state = process.map(Process::copy_state).transpose()?;
        // A snapshot without the built-in ACL objects would make the leader create them a second time.
        let Some(state) = state.filter(|state| self.model.acl.check_settled(state).is_ok()) else {
            self.schedule(SECOND / 5, Event::SnapshotRestore);
            return Ok(());
        };
        self.trace(|| format!("saving a snapshot at index {}", state.applied().0));
        for process in self.servers.values().filter_map(|server| server.process.as_ref()) {
            process.stage_snapshot(&state)?;
        }
        self.model.saved_snapshot = Some(state);
        let after = self.random.below(3 * SECOND);
        self.schedule(after, Event::SnapshotRestore);
        Ok(())
    }
}
