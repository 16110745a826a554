//! Snapshot restores. In some runs, the operator saves a snapshot and later restores it.
//!
//! A restore undoes acknowledged writes, which no register history can explain. These runs therefore have
//! only the workloads whose checks survive a restore.

use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::{SECOND, World};
use crate::client::Client;
use crate::invariants::CheckResult;
use crate::server::Process;

/// Saves a snapshot during the run, and later restores it.
pub(super) const SNAPSHOT_RESTORE: FaultKind = FaultKind::new("snapshot restore", |world, random| {
    if !world
        .clients
        .iter()
        .any(|client| matches!(client, Client::Contender(_)))
    {
        world.clients.extend(Client::contenders());
    }
    world.clients.retain(tolerates_restore);
    world.later(
        SECOND + random.below(3 * SECOND),
        random,
        World::save_or_restore_snapshot,
    );
    Ok(())
});

/// Returns whether the checks of a client's workload remain valid if a snapshot is restored.
fn tolerates_restore(client: &Client) -> bool {
    matches!(
        client,
        Client::Bank(_) | Client::Locks(_) | Client::Contender(_) | Client::Queues(_) | Client::Watcher(_)
    )
}

impl World {
    /// Saves a snapshot on the leader, and restores it at the next call. Repeats a step that is not possible
    /// yet.
    fn save_or_restore_snapshot(&mut self, random: &mut SplitMix) -> CheckResult {
        if self.healed {
            return Ok(());
        }
        let leader = self.leader();
        if let Some(leader) = leader.filter(|_| self.model.saved_snapshot.is_some()) {
            self.trace(|| format!("restoring the snapshot through server {leader}"));
            // The leader appends further entries behind the restore before it applies it.
            if let Some(server) = self.servers.get_mut(&leader).filter(|_| random.below(2) == 0) {
                server.apply_stalled_until = self.heals_at.min(self.now + random.below(2 * SECOND));
            }
            return self.with_process(leader, Process::restore_snapshot);
        }
        let process = leader.and_then(|id| self.servers.get(&id)?.process.as_ref());
        let state = process.map(Process::copy_state).transpose()?;
        // A snapshot without the built-in ACL objects would make the leader create them a second time.
        let Some(state) = state.filter(|state| self.model.acl.check_settled(state).is_ok()) else {
            self.later(SECOND / 5, random, Self::save_or_restore_snapshot);
            return Ok(());
        };
        self.trace(|| format!("saving a snapshot at index {}", state.applied().0));
        for process in self.servers.values().filter_map(|server| server.process.as_ref()) {
            process.stage_snapshot(&state)?;
        }
        self.model.saved_snapshot = Some(state);
        self.later(random.below(3 * SECOND), random, Self::save_or_restore_snapshot);
        Ok(())
    }
}
