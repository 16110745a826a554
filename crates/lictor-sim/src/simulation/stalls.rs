//! Faults that slow down the write pipeline for seconds, while Raft keeps running.

use super::{Event, SECOND, World};

impl World {
    /// Stalls an apply thread or slows all disks, and schedules the next such fault.
    pub(super) fn stall(&mut self) {
        if self.healed {
            return;
        }
        let next = 3 * SECOND + self.random.below(6 * SECOND);
        self.schedule(next, Event::Stall);
        let until = self.heals_at.min(self.now + self.random.below(4 * SECOND));
        if self.random.below(3) == 0 {
            let sync = 20_000 + self.random.below(SECOND / 2);
            self.trace(|| {
                format!(
                    "slowing all disks to {} ms per sync until {} ms",
                    sync / 1000,
                    until / 1000
                )
            });
            self.stats.slow_disk_periods += 1;
            for server in self.servers.values_mut() {
                (server.slow_until, server.slow_sync) = (until, sync);
            }
            return;
        }
        let id = self.pick_mostly_leader();
        self.trace(|| {
            format!(
                "stalling the apply thread of server {id} until {} ms",
                until / 1000
            )
        });
        self.stats.apply_stalls += 1;
        if let Some(server) = self.servers.get_mut(&id) {
            server.apply_stalled_until = until;
        }
    }

    /// Returns the leader two times out of three, and otherwise a random server.
    pub(super) fn pick_mostly_leader(&mut self) -> u64 {
        let leader = self.leader().filter(|_| self.random.below(3) > 0);
        leader.unwrap_or_else(|| self.pick())
    }
}
