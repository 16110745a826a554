//! Injects faults into one server at a time. Requests at the other servers must then succeed, and no TTL may start again.

use lictor_proto::{CLUSTER_VERSION_MAX, LogIndex, RaftId, Term};
use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::lifetimes::timers;
use super::{Event, SECOND, World};
use crate::invariants::{AvailabilityChecker, CheckResult, ElapsedChecker, FAULT_MAX_MS, TimerKind};
use crate::server::{Micros, ServerEvent, SimServer};

/// Time for which a server still counts as faulty after it has caught up. It covers the grace period that timers get after a
/// change of leader.
const SETTLING_TIME: Micros = SECOND;
/// The downtime of a server that a supervisor restarts at once.
const QUICK_RESTART: Micros = 100_000;

/// Enables the checks of availability and of timers. The profile must have no other faults than those of this module and lost
/// responses.
pub(super) const ONE_AT_A_TIME: FaultKind = FaultKind::new("one at a time", |world, _| {
    world.single_faults = Some(SingleFaults::default());
    Ok(())
});

/// Crashes, pauses, stalls, isolates or deposes one server, if all are healthy.
pub(super) const SINGLE_FAULT: FaultKind = FaultKind::new("single fault", |world, random| {
    let (id, duration) = (
        world.pick_mostly_leader(random),
        300_000 + random.below((FAULT_MAX_MS - 300) * 1000),
    );
    let Some(faults) = world.single_faults.as_mut().filter(|faults| faults.is_healthy()) else {
        return Ok(());
    };
    faults.availability.on_faulty(id, world.now / 1000);
    faults.victim = Some(Victim {
        id,
        until: world.now + duration,
        catch_up_to: None,
    });
    world.stats.single_faults += 1;
    world.inject_single_fault(id, duration, random)
});

/// The state of a run with one fault at a time.
#[derive(Debug, Default)]
pub(super) struct SingleFaults {
    availability: AvailabilityChecker,
    elapsed: ElapsedChecker,
    /// The time at which all servers had become voters and deduplicated writes. Earlier requests may fail.
    formed_at: Option<Micros>,
    victim: Option<Victim>,
    /// The latest leader that has served, and its term.
    leader: (u64, Term),
    has_leader_crashed: bool,
}

#[derive(Debug)]
struct Victim {
    id: u64,
    until: Micros,
    /// The index that the server must apply after its fault has ended, before it counts as healthy again.
    catch_up_to: Option<LogIndex>,
}

impl SingleFaults {
    fn is_healthy(&self) -> bool {
        self.formed_at.is_some() && self.victim.is_none()
    }
}

impl World {
    fn inject_single_fault(&mut self, id: u64, duration: Micros, random: &mut SplitMix) -> CheckResult {
        let (until, kind) = (self.now + duration, random.below(8));
        self.trace(|| format!("server {id} gets single fault {kind} until {} ms", until / 1000));
        let (Some(server), Some(faults)) = (self.servers.get_mut(&id), &mut self.single_faults) else {
            return Ok(());
        };
        match kind {
            0 | 1 if random.below(2) == 0 => {
                faults.has_leader_crashed |= faults.leader.0 == id;
                faults.elapsed.on_restart(id, QUICK_RESTART / 1000);
                return self.restart_and_lead(id, kind == 0, random);
            }
            0 | 1 => {
                faults.has_leader_crashed |= faults.leader.0 == id;
                faults.elapsed.on_restart(id, duration / 1000);
                self.schedule(duration, Event::Start(id));
                return self.kill(id, kind == 0, random);
            }
            2 => {
                server.paused = true;
                let incarnation = server.incarnation;
                self.schedule(duration, Event::Resume { id, incarnation });
            }
            3 | 4 => (server.slow_until, server.slow_sync) = (self.now + 100_000, duration),
            5 => {
                server.apply_stalled_until = until;
                faults.elapsed.on_apply_stall(duration / 1000);
            }
            6 => {
                for other in self.server_ids().into_iter().filter(|other| *other != id) {
                    self.partition(id, other);
                }
                self.later(duration, random, |world, _| {
                    world.network.reconnect();
                    Ok(())
                });
            }
            _ => return self.with_process(id, |process| process.node().members().transfer_leadership(None)),
        }
        Ok(())
    }

    /// Crashes a server just after a checkpoint, restarts it at once, and makes it the leader. It then gets the retries of
    /// writes from before its crash, which it no longer remembers.
    fn restart_and_lead(&mut self, id: u64, power_loss: bool, random: &mut SplitMix) -> CheckResult {
        self.with_server(id, |server, context| {
            server.handle(ServerEvent::Checkpoint, context)
        })?;
        self.schedule(QUICK_RESTART, Event::Start(id));
        self.later(SECOND, random, move |world, _| match world.leader() {
            Some(leader) if leader != id => world.with_process(leader, |process| {
                process.node().members().transfer_leadership(Some(RaftId(id)));
            }),
            _ => Ok(()),
        });
        self.kill(id, power_loss, random)
    }

    /// Follows the victim's recovery, and checks the timers. `step` is the time since the previous call.
    pub(super) fn watch_single_fault(&mut self, step: Micros) -> CheckResult {
        let Some(mut faults) = self.single_faults.take() else {
            return Ok(());
        };
        let leader = self.leader().and_then(|id| self.servers.get(&id));
        let leader = leader.filter(|server| server.has_lease());
        let leader = leader.and_then(|server| Some((server.id, server.process.as_ref()?.node().status())));
        let leader = leader
            .filter(|(_, status)| status.is_leader)
            .map(|(id, status)| (id, status.term));
        if let Some(leader) = leader.filter(|leader| *leader != faults.leader) {
            faults.leader = leader;
            faults
                .elapsed
                .on_election(std::mem::take(&mut faults.has_leader_crashed));
        }
        // Skip lock-delays. If a second one starts on the same key, the deadline of the first can still apply, and the
        // replicated row does not show that deadline.
        let timers = timers(self.model.state()).filter(|timer| timer.kind != TimerKind::LockDelay);
        let faulty = faults
            .victim
            .as_ref()
            .map(|victim| (victim.id, victim.id == faults.leader.0));
        faults
            .elapsed
            .observe(timers, step / 1000, leader.is_some(), faulty);
        if faults.formed_at.is_none() && leader.is_some() && self.has_formed() {
            faults.formed_at = Some(self.now);
        }
        if let Some(victim) = &mut faults.victim {
            faults.availability.on_faulty(victim.id, self.now / 1000);
            if self.has_recovered_from(victim) && leader.is_some() {
                faults.victim = None;
            }
        }
        let leader = leader.filter(|_| faults.is_healthy());
        let result = leader.map_or(Ok(()), |(id, _)| faults.elapsed.check(id));
        self.single_faults = Some(faults);
        result
    }

    /// Returns whether every server knows that all are voters, and that writes are deduplicated.
    fn has_formed(&self) -> bool {
        self.servers.values().all(|server| {
            let membership = server.process.as_ref().map(|process| process.node().membership());
            membership.is_some_and(|membership| {
                self.all_servers_are_voters(&membership)
                    && membership.cluster_version() == CLUSTER_VERSION_MAX
            })
        })
    }

    fn has_recovered_from(&self, victim: &mut Victim) -> bool {
        if self.now < victim.until {
            return false;
        }
        let target = *victim.catch_up_to.get_or_insert(self.model.state().applied().0);
        let state = self.servers.get(&victim.id).and_then(SimServer::state);
        if state.is_none_or(|state| state.applied().0 <= target) {
            victim.until = self.now;
        }
        self.now >= victim.until + SETTLING_TIME
    }

    /// Checks a request that has failed at `server`, or at the client agent if that is `None`.
    pub(super) fn check_failure(&self, server: Option<u64>, sent: Micros, error: &str) -> CheckResult {
        let faults = self.single_faults.as_ref();
        let faults = faults.filter(|faults| faults.formed_at.is_some_and(|at| at <= sent));
        faults.map_or(Ok(()), |faults| {
            faults.availability.on_failure(server, sent / 1000, error)
        })
    }
}
