//! Crashes, pauses and clock drift.

use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::invariants::CheckResult;

/// Kills one server, or cuts its power.
pub(super) const CRASH: FaultKind = FaultKind::new("crash", |world, random| {
    let (id, power_loss) = (world.pick(random), random.below(2) == 0);
    world.crash(id, power_loss, random)
});

/// Cuts the power of all servers.
pub(super) const POWER_OUTAGE: FaultKind = FaultKind::new("power outage", |world, random| {
    let mut ids = world.server_ids().into_iter();
    ids.try_for_each(|id| world.crash(id, true, random))
});

/// Stops one process for up to two seconds, as SIGSTOP does.
pub(super) const PAUSE: FaultKind = FaultKind::new("pause", |world, random| {
    let (id, after) = (world.pick(random), 20_000 + random.below(2 * SECOND));
    let server = world.servers.get_mut(&id);
    let Some(server) = server.filter(|server| !server.paused && server.process.is_some()) else {
        return Ok(());
    };
    server.paused = true;
    let incarnation = server.incarnation;
    world.trace(|| format!("pausing server {id}"));
    world.schedule(after, Event::Resume { id, incarnation });
    Ok(())
});

/// Gives each machine a clock rate between 95 and 105 percent.
pub(super) const CLOCK_DRIFT: FaultKind = FaultKind::new("clock drift", |world, random| {
    for server in world.servers.values_mut() {
        server.clock_percent = 95 + u32::try_from(random.below(11)).unwrap_or(0);
    }
    Ok(())
});

impl World {
    /// Kills a process, and starts it again within three seconds.
    pub(super) fn crash(&mut self, id: u64, power_loss: bool, random: &mut SplitMix) -> CheckResult {
        self.trace(|| format!("crashing server {id}; power loss: {power_loss}"));
        self.kill(id, power_loss, random)?;
        self.schedule(20_000 + random.below(3 * SECOND), Event::Start(id));
        Ok(())
    }
}
