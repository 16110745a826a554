//! Faults in which a server loses data: corrupt files, a stale disk image and a lost machine.
//!
//! The faults stay within the assumptions of the durability guarantee: one server at a time loses data, and its
//! watermark file is current unless that is the corrupt file. Corruption that a running server finds ends the
//! process, so it is the same as a crash followed by corruption at startup.

use super::faults::FaultKind;
use super::{Event, World};
use crate::invariants::CheckResult;
use crate::server::SimServer;
use crate::server::corruption::REPAIR_ID_STEP;

/// May kill a server and corrupt one of its files, possibly during an outage of the other servers.
pub(super) const CORRUPTION: FaultKind = FaultKind::new("corruption", |world, random| {
    let id = world.pick(random);
    let is_running = world
        .servers
        .get(&id)
        .is_some_and(|server| server.process.is_some());
    if !is_running || !world.operator.may_lose_data() {
        return Ok(());
    }
    // Prefer moments at which some entries have few replicas.
    let last = |server: &SimServer| server.status().map_or(0, |status| status.last.0);
    let newest = world.servers.values().map(last).max().unwrap_or(0);
    let has_laggard = world.servers.values().any(|server| last(server) + 10 < newest);
    if random.below(if has_laggard { 2 } else { 8 }) > 0 {
        return Ok(());
    }
    world.crash(id, false, random)?;
    if let Some(server) = world.servers.get_mut(&id) {
        let corruption = server.corrupt(random);
        world.trace(|| format!("corrupting server {id}: {corruption:?}"));
    }
    world.operator.has_reverted = true;
    world.stats.corruptions += 1;
    if random.below(3) > 0 {
        world.network.reconnect();
        for other in world.server_ids().into_iter().filter(|other| *other != id) {
            world.crash(other, random.below(2) == 0, random)?;
        }
    }
    Ok(())
});

/// Saves a copy of a server's disk. May restore it once all other servers know that the server acknowledged later
/// Raft log entries, so that they can detect the loss.
pub(super) const STALE_DISK: FaultKind = FaultKind::new("stale disk", |world, random| {
    let id = world.pick(random);
    let Some(last) = world.servers.get_mut(&id).and_then(SimServer::back_up) else {
        return Ok(());
    };
    let knows = |other: &SimServer| other.id == id || other.has_seen_ack_beyond(id, last);
    if !world.operator.may_lose_data() || !world.servers.values().all(knows) || random.below(6) > 0 {
        return Ok(());
    }
    world.crash(id, true, random)?;
    world.trace(|| format!("restoring server {id} from a stale disk image that ends at {last}"));
    world.servers.entry(id).and_modify(SimServer::restore);
    world.operator.has_reverted = true;
    world.stats.restored += 1;
    Ok(())
});

/// Destroys a server with its disk and starts a replacement.
pub(super) const LOST_MACHINE: FaultKind = FaultKind::new("lost machine", |world, random| {
    if !world.operator.may_lose_data() || !world.servers.values().all(SimServer::has_cluster) {
        return Ok(());
    }
    let old = world.pick(random);
    let mut new = 1 + world.histories.last_value.max(100) * 10 + old;
    while !world.replacement_ids.insert(new % REPAIR_ID_STEP) {
        new += 1;
    }
    world.trace(|| format!("replacing lost server {old} with server {new}"));
    world.kill(old, true, random)?;
    world.replace(old, new, (random.below(2) == 0).then_some(new));
    Ok(())
});

impl World {
    /// Starts a corrupt server. If it refuses, it continues with an empty disk under a new Raft ID and its old
    /// name. Its join request makes the leader remove the old ID.
    pub(super) fn start_corrupt(&mut self, old: u64) -> CheckResult {
        if !self.with_server(old, SimServer::start_corrupt)? {
            let new = old + REPAIR_ID_STEP;
            self.trace(|| format!("server {old} refused to start; repairing it as server {new}"));
            self.stats.self_repairs += 1;
            self.replace(old, new, None);
        }
        Ok(())
    }

    /// Replaces a stopped server with one that has an empty disk, on `host` or else at the same address. Returns the old
    /// machine.
    pub(super) fn replace(&mut self, old: u64, new: u64, host: Option<u64>) -> Option<SimServer> {
        let lost = self.servers.remove(&old)?;
        let mut server = SimServer::new(new, host.unwrap_or(lost.host), lost.max_version);
        server.clock_percent = lost.clock_percent;
        self.servers.insert(new, server);
        self.operator.lost = Some(old);
        self.schedule(0, Event::Start(new));
        Some(lost)
    }
}
