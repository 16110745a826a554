//! Faults that slow down the write pipeline for seconds, while Raft keeps running.

use super::SECOND;
use super::faults::FaultKind;

/// Stalls one apply thread, usually the leader's.
pub(super) const APPLY_STALL: FaultKind = FaultKind::new("apply stall", |world, random| {
    let until = world.heals_at.min(world.now + random.below(4 * SECOND));
    let id = world.pick_mostly_leader(random);
    world.trace(|| {
        format!(
            "stalling the apply thread of server {id} until {} ms",
            until / 1000
        )
    });
    world.stats.apply_stalls += 1;
    if let Some(server) = world.servers.get_mut(&id) {
        server.apply_stalled_until = until;
    }
    Ok(())
});

/// Slows the syncs of one disk.
pub(super) const SLOW_DISK: FaultKind = FaultKind::new("slow disk", |world, random| {
    let (until, sync) = (world.now + random.below(4 * SECOND), 5_000 + random.below(SECOND));
    let id = world.pick(random);
    world.trace(|| format!("slowing the disk of server {id} to {} ms per sync", sync / 1000));
    if let Some(server) = world.servers.get_mut(&id) {
        (server.slow_until, server.slow_sync) = (until, sync);
    }
    Ok(())
});

/// Slows the syncs of all disks.
pub(super) const SLOW_DISKS: FaultKind = FaultKind::new("slow disks", |world, random| {
    let until = world.heals_at.min(world.now + random.below(4 * SECOND));
    let sync = 20_000 + random.below(SECOND / 2);
    world.trace(|| {
        format!(
            "slowing all disks to {} ms per sync until {} ms",
            sync / 1000,
            until / 1000
        )
    });
    world.stats.slow_disk_periods += 1;
    for server in world.servers.values_mut() {
        (server.slow_until, server.slow_sync) = (until, sync);
    }
    Ok(())
});
