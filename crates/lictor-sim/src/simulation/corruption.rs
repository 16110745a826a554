//! Storage corruption faults, and the repair of a server that refuses to start after one.
//!
//! The faults stay within the assumptions of the durability guarantee: one server loses data in a run, and its
//! watermark file is current unless that is the corrupt file. Corruption that a running server finds ends the
//! process, so it is the same as a crash followed by corruption at startup.

use super::{Event, World, random_clock_rate};
use crate::invariants::CheckResult;
use crate::server::corruption::REPAIR_ID_STEP;
use crate::server::{SimServer, member};

impl World {
    /// Occasionally kills server `id` and corrupts one of its files, possibly during an outage of other servers.
    pub(super) fn corrupt_storage(&mut self, id: u64) -> CheckResult {
        let (operator, random) = (&mut self.operator, &mut self.random);
        let is_allowed = *operator
            .allows_corruption
            .get_or_insert_with(|| random.below(2) == 0);
        let is_running = self
            .servers
            .get(&id)
            .is_some_and(|server| server.process.is_some());
        if !is_allowed || !is_running || operator.lost.is_some() || operator.has_restored {
            return Ok(());
        }
        // Prefer moments at which some entries have few copies.
        let last = |server: &SimServer| server.status().map_or(0, |status| status.last.0);
        let newest = self.servers.values().map(last).max().unwrap_or(0);
        let has_laggard = self.servers.values().any(|server| last(server) + 10 < newest);
        if self.random.below(if has_laggard { 2 } else { 8 }) > 0 {
            return Ok(());
        }
        self.crash(id, false)?;
        if let Some(server) = self.servers.get_mut(&id) {
            let corruption = server.corrupt(&mut self.random);
            self.trace(|| format!("corrupting server {id}: {corruption:?}"));
        }
        self.operator.has_restored = true;
        self.stats.corruptions += 1;
        if self.random.below(3) > 0 {
            self.network.reconnect();
            for other in self
                .servers
                .keys()
                .copied()
                .filter(|other| *other != id)
                .collect::<Vec<_>>()
            {
                let power_loss = self.random.below(2) == 0;
                self.crash(other, power_loss)?;
            }
        }
        Ok(())
    }

    /// Starts a corrupt server. If it refuses, it continues with an empty disk under a new Raft ID and its old
    /// name. The simulated operator then submits its join request, which makes the leader remove the old ID.
    pub(super) fn start_corrupt(&mut self, old: u64) -> CheckResult {
        if self.with_server(old, SimServer::start_corrupt)? {
            return Ok(());
        }
        let Some(corrupt) = self.servers.remove(&old) else {
            return Ok(());
        };
        let new = old + REPAIR_ID_STEP;
        self.trace(|| format!("server {old} refused to start; repairing it as server {new}"));
        let peers = self
            .servers
            .values()
            .map(|server| member(server.id, server.max_version));
        let clock_rate = random_clock_rate(&mut self.random);
        let server = SimServer::new(new, clock_rate, corrupt.max_version, peers.collect(), false);
        self.servers.insert(new, server);
        self.operator.lost = Some(old);
        self.stats.self_repairs += 1;
        self.schedule(0, Event::Start(new));
        Ok(())
    }
}
