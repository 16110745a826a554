//! Values on disk. In most runs, the servers have a threshold so low that nearly every value moves to their value
//! stores, and reads of those stores are slow or fail at random.

use bytes::Bytes;
use lictor_proto::Command;
use lictor_proto::v1::{KvHistoryPurge, KvRetentionDelete, KvRetentionSet};
use lictor_state::KvRow;

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::invariants::{CheckResult, InvariantViolation};
use crate::random::{choose, fork};
use crate::server::values::ReadFault;
use crate::server::{Micros, SimServer};

const TICK: Micros = 20_000;
/// Time after the faults within which all unused values must be deleted. A leader retains a Raft snapshot for a minute.
const AT_REST_TIMEOUT: Micros = 100 * SECOND;

/// Lowers the servers' threshold for large values.
pub(super) const VALUES_ON_DISK: FaultKind = FaultKind::new("values on disk", |world, _| {
    world.disks.has_values = true;
    world.schedule(0, Event::ValueTick);
    Ok(())
});

/// Makes the reads of one value store slow, failing or healthy.
pub(super) const READ_FAULT: FaultKind = FaultKind::new("read fault", |world, random| {
    let fault = match random.below(10) {
        0..3 => ReadFault::None,
        3..7 => ReadFault::Slow,
        _ => ReadFault::Failing,
    };
    let id = world.pick(random);
    if let Some(server) = world.servers.get(&id).filter(|_| world.disks.has_values) {
        world.trace(|| format!("setting the fault of value reads on server {id} to {fault:?}"));
        server.set_read_fault(fault, fork(random));
    }
    Ok(())
});

/// Corrupts about a third of the stored values on each running server, but leaves an intact replica of each value on one of
/// them. No other fault of the run may lose data.
pub(super) const CORRUPT_VALUES: FaultKind = FaultKind::new("corrupt values", |world, random| {
    let mut ids = world.server_ids();
    let first = random.below(ids.len() as u64);
    ids.rotate_left(usize::try_from(first).unwrap_or(0));
    for id in ids {
        let others = world.servers.values().filter(|other| other.id != id);
        let replicas: Vec<_> = others.map(SimServer::rows_with_intact_values).collect();
        let Some(server) = world.servers.get(&id) else {
            continue;
        };
        // Several versions of a key can share one stored value. Each of them needs a replica.
        let rows = server.rows_with_intact_values();
        let same_version = |a: &KvRow, b: &KvRow| {
            (a.key(), a.modify_index(), a.value()) == (b.key(), b.modify_index(), b.value())
        };
        let has_replica = |row: &KvRow| {
            replicas
                .iter()
                .flatten()
                .any(|replica| same_version(replica, row))
        };
        for row in rows.iter().filter(|_| random.below(3) == 0) {
            if rows
                .iter()
                .filter(|other| other.value() == row.value())
                .all(has_replica)
            {
                world.trace(|| {
                    format!(
                        "corrupting the value of {} on server {id}",
                        row.key().escape_ascii()
                    )
                });
                server.corrupt_value(row);
                world.stats.corrupted_values += 1;
            }
        }
    }
    Ok(())
});

/// Creates, purges or deletes a retention rule, so that the history of keys holds values too.
pub(super) const RETENTION_CHANGE: FaultKind = FaultKind::new("retention change", |world, random| {
    if world.now < world.quiet_until {
        return Ok(());
    }
    let prefix = Bytes::from(choose(["reg/", "bank/", "lock/"].into_iter(), random).unwrap_or_default());
    let command = match random.below(6) {
        0 => Command::KvHistoryPurge(KvHistoryPurge { prefix }),
        1 => Command::KvRetentionDelete(KvRetentionDelete { prefix }),
        _ => Command::KvRetentionSet(KvRetentionSet {
            prefix,
            max_age_ms: 1000 + random.below(20_000),
            max_bytes: 1024 + random.below(4096),
        }),
    };
    world.with_process(world.pick(random), |process| {
        let node = process.node().clone();
        process.spawn(Box::pin(async move {
            // The command may be lost, or rejected until all servers are upgraded.
            let _ = node.propose(command).await;
        }));
    })
});

impl World {
    pub(super) fn tick_values(&mut self) -> CheckResult {
        self.schedule(TICK, Event::ValueTick);
        // With finite disks, their own tick runs the checkpoint threads.
        if self.disks.capacity == 0 {
            self.run_checkpoint_threads()?;
        }
        Ok(())
    }

    /// Runs one iteration of about half of the checkpoint threads.
    pub(super) fn run_checkpoint_threads(&mut self) -> CheckResult {
        for id in self.server_ids() {
            if self.random.below(2) == 0 {
                self.with_server(id, SimServer::maintain_disk)?;
            }
        }
        Ok(())
    }

    /// Returns whether each value store holds exactly the large values of its server's state, all intact, or the
    /// violation if that is overdue. The cluster must have recovered.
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
