//! Values on disk. In most runs, the servers have a threshold so low that nearly every value moves to their value
//! stores, and reads of those stores are slow or fail at random.

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{KvHistoryPurge, KvRetentionDelete, KvRetentionSet};
use lictor_raft::SplitMix;

use super::{Event, SECOND, World};
use crate::invariants::{CheckResult, InvariantViolation};
use crate::server::values::ReadFault;
use crate::server::{Micros, SimServer};

const TICK: Micros = 20_000;
/// Mean number of ticks between two changes of a server's read fault.
const FAULT_TICKS: u64 = 25;
/// Time after the faults within which all unused values must be deleted. A leader retains a Raft snapshot for a minute.
const AT_REST_TIMEOUT: Micros = 100 * SECOND;
/// Separates the choice in [`are_on_disk`] from the other uses of the seed. With this number, the regression seeds
/// that are older than the value store keep their values in memory, and so keep their schedules.
const SALT: u64 = 84;

/// Returns whether the run with this seed keeps its values on disk. Four of five runs do.
pub(super) fn are_on_disk(seed: u64) -> bool {
    SplitMix(seed ^ SALT).below(5) > 0
}

impl World {
    pub(super) fn tick_values(&mut self) -> CheckResult {
        self.schedule(TICK, Event::ValueTick);
        // With finite disks, their own tick runs the checkpoint threads.
        if self.disks.capacity == 0 {
            self.run_checkpoint_threads()?;
        }
        if self.healed || self.random.below(FAULT_TICKS) > 0 {
            return Ok(());
        }
        if self.now >= self.quiet_until && self.random.below(3) == 0 {
            self.change_retention()?;
        }
        let fault = match self.random.below(10) {
            0..3 => ReadFault::None,
            3..7 => ReadFault::Slow,
            _ => ReadFault::Failing,
        };
        let id = self.pick();
        self.trace(|| format!("setting the fault of value reads on server {id} to {fault:?}"));
        if let Some(server) = self.servers.get(&id) {
            server.set_read_fault(fault);
        }
        Ok(())
    }

    /// Creates, purges or deletes a retention rule, so that the history of keys holds values too.
    fn change_retention(&mut self) -> CheckResult {
        let prefixes = ["reg/", "bank/", "lock/"];
        let prefix = Bytes::from(prefixes[usize::try_from(self.random.below(3)).unwrap_or(0)]);
        let command = match self.random.below(6) {
            0 => Command::KvHistoryPurge(KvHistoryPurge { prefix }),
            1 => Command::KvRetentionDelete(KvRetentionDelete { prefix }),
            _ => Command::KvRetentionSet(KvRetentionSet {
                prefix,
                max_age_ms: 1000 + self.random.below(20_000),
                max_bytes: 1024 + self.random.below(4096),
            }),
        };
        let id = self.pick();
        self.with_process(id, |process| {
            let node = process.node().clone();
            process.spawn(Box::pin(async move {
                // The command may be lost, or rejected until all servers are upgraded.
                let _ = node.propose(command).await;
            }));
        })
    }

    /// Runs one iteration of about half of the checkpoint threads.
    pub(super) fn run_checkpoint_threads(&mut self) -> CheckResult {
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            if self.random.below(2) == 0 {
                self.with_server(id, SimServer::maintain_disk)?;
            }
        }
        Ok(())
    }

    /// Returns whether each value store holds exactly the large values of its server's state, or the violation if that
    /// is overdue. The cluster must have recovered.
    pub(super) fn are_values_at_rest(&self) -> Result<bool, InvariantViolation> {
        if let Some(snapshot) = &self.model.saved_snapshot {
            for process in self.servers.values().filter_map(|server| server.process.as_ref()) {
                process.stage_snapshot_in_memory(snapshot);
            }
        }
        match self
            .servers
            .values()
            .try_for_each(SimServer::check_values_at_rest)
        {
            Ok(()) => Ok(true),
            Err(violation) if self.now >= self.heals_at + AT_REST_TIMEOUT => Err(violation),
            Err(_) => Ok(false),
        }
    }
}
