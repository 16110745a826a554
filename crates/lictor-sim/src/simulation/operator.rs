//! The simulated operator, which transfers leadership, and restarts, upgrades, adds and removes servers.

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_node::ClusterMembership;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};
use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::recovery::RECOVERY_TIMEOUT;
use super::{Event, SECOND, World};
use crate::invariants::CheckResult;
use crate::random::{choose, fork};
use crate::server::{Micros, Process, SimServer};

/// The state of the simulated operator.
#[derive(Debug, Default)]
pub(super) struct Operator {
    /// The ID of a server that was destroyed with its disk. It is cleared once the replacement has become a
    /// voter and the destroyed server has been removed from the cluster.
    pub(super) lost: Option<u64>,
    /// Whether a server was restored from a stale disk image or was corrupted. If so, no other server loses data
    /// in this run.
    pub(super) has_reverted: bool,
    /// Whether a server has left the cluster. One server may then have the only replica of a write, so no server loses data in
    /// the rest of the run.
    has_left: bool,
    /// Whether the operator leaves the removal of the lost server to autopilot.
    pub(super) relies_on_autopilot: bool,
    /// The servers that were asked to leave, or that the operator has removed.
    pub(super) dismissed: BTreeSet<u64>,
    /// The servers that the leader has listed as former members.
    absent: BTreeSet<u64>,
    /// A host without a server that the initial members have among their join addresses.
    pub(super) dead_host: Option<u64>,
    /// Autopilot's `max_trailing_logs`, if it is not the default.
    pub(super) max_trailing_logs: Option<u64>,
    /// The number of machines and hosts that faults have created.
    pub(super) created: u64,
    /// No further membership scenario starts before this time.
    pub(super) busy_until: Micros,
}

/// Transfers leadership to a random server.
pub(super) const TRANSFER: FaultKind = FaultKind::new("transfer", |world, random| {
    let Some(leader) = world.leader() else {
        return Ok(());
    };
    let to = RaftId(world.pick(random));
    world.trace(|| format!("transferring leadership from server {leader} to server {to}"));
    world.with_process(leader, |process| {
        process.node().members().transfer_leadership(Some(to));
    })
})
.harmless();

/// Makes one server, or occasionally all servers at once, leave the cluster. Each restarts soon after, whether
/// or not it has finished leaving.
pub(super) const LEAVE: FaultKind = FaultKind::new("leave", |world, random| {
    if world.operator.has_lost_data() {
        return Ok(());
    }
    world.operator.has_left = true;
    let leaving = match random.below(3) {
        0 => world.server_ids(),
        _ => vec![world.pick(random)],
    };
    for id in leaving {
        world.trace(|| format!("server {id} is leaving"));
        world.operator.dismissed.insert(id);
        world.with_process(id, Process::leave)?;
        world.later(random.below(SECOND), random, move |world, random| {
            world.trace(|| format!("restarting server {id}"));
            world.kill(id, false, random)?;
            world.schedule(20_000 + random.below(SECOND / 2), Event::Start(id));
            Ok(())
        });
    }
    Ok(())
});

/// Starts the cluster with builds that are limited to cluster version 0, so that it needs a rolling upgrade.
pub(super) const OLD_BUILDS: FaultKind = FaultKind::new("old builds", |world, _| {
    world.trace(|| "starting with builds that support cluster version 0".to_owned());
    for server in world.servers.values_mut() {
        server.max_version = 0;
    }
    Ok(())
});

/// Restarts a server with the newer build, during a rolling upgrade.
pub(super) const UPGRADE: FaultKind = FaultKind::new("upgrade", |world, random| {
    world.change_build(CLUSTER_VERSION_MAX, random)
});

/// Restarts a server with the older build, during a rolling upgrade.
pub(super) const DOWNGRADE: FaultKind =
    FaultKind::new("downgrade", |world, random| world.change_build(0, random));

impl Operator {
    /// Returns whether the durability guarantee would still hold if one server lost data now.
    pub(super) fn may_lose_data(&self) -> bool {
        !self.has_left && !self.has_lost_data()
    }

    fn has_lost_data(&self) -> bool {
        self.lost.is_some() || self.has_reverted
    }
}

impl World {
    /// Returns whether the voters in `membership` are exactly the existing servers.
    pub(super) fn all_servers_are_voters(&self, membership: &ClusterMembership) -> bool {
        let voters = membership.members().voters().map(|voter| voter.0);
        !membership.members().is_joint() && voters.eq(self.servers.keys().copied())
    }

    /// Runs one step of the simulated operator, which removes a destroyed server and finishes an upgrade after the
    /// faults. The servers join and rejoin by themselves.
    pub(super) fn operate(&mut self) -> CheckResult {
        self.schedule(SECOND / 5, Event::Operate);
        let random = &mut fork(&mut self.random);
        // From the recovery timeout on, every server must have applied the whole log at every check.
        if random.below(10) == 0 && self.now + SECOND < self.heals_at + RECOVERY_TIMEOUT {
            self.with_process(self.pick(random), Process::register_negative_port)?;
        }
        let Some((leader, membership)) = self.leader_and_membership() else {
            return Ok(());
        };
        self.watch_membership(leader, &membership)?;
        for id in self.servers.keys().copied() {
            if membership.may_rejoin(RaftId(id)).is_some() {
                self.operator.absent.insert(id);
            } else if membership.members().contains(RaftId(id)) {
                self.stats.rejoins += u64::from(self.operator.absent.remove(&id));
            }
        }
        // The cluster version rose while this server was not a member. The leader refuses its build.
        let is_refused = |server: &&SimServer| {
            server.sender().is_some()
                && !server.paused
                && !membership.members().contains(RaftId(server.id))
                && server.max_version < membership.cluster_version()
        };
        if let Some(server) = self.servers.values().find(is_refused) {
            return self.restart_with_build(server.id, CLUSTER_VERSION_MAX, random);
        }
        if !self.all_servers_are_voters(&membership) {
            // If the replacement became a voter before the lost server was declared dead, remove the lost
            // server manually.
            let is_due = !self.operator.relies_on_autopilot
                && self.servers.keys().all(|id| membership.is_voter(RaftId(*id)));
            return match self.operator.lost.filter(|_| is_due) {
                Some(old) => {
                    self.operator.dismissed.insert(old);
                    self.with_process(leader, |process| process.remove_member(old))
                }
                None => Ok(()),
            };
        }
        if let Some(old) = self.operator.lost.take() {
            self.trace(|| format!("finished replacing server {old}"));
            if std::mem::take(&mut self.operator.relies_on_autopilot) {
                self.stats.dead_removals += 1;
            } else {
                self.stats.replaced += 1;
            }
        }
        if self.healed {
            self.change_build(CLUSTER_VERSION_MAX, random)?;
        }
        Ok(())
    }

    pub(super) fn leader_and_membership(&self) -> Option<(u64, Arc<ClusterMembership>)> {
        let leader = self.leader()?;
        let process = self.servers.get(&leader)?.process.as_ref()?;
        Some((leader, process.node().membership()))
    }

    /// Restarts one server with the build that supports `max_version`, unless all servers are upgraded. Does
    /// nothing until the cluster membership records the version that each server currently runs.
    fn change_build(&mut self, max_version: u32, random: &mut SplitMix) -> CheckResult {
        let Some((_, membership)) = self.leader_and_membership() else {
            return Ok(());
        };
        let is_known = |server: &SimServer| {
            let listed = membership.get(RaftId(server.id));
            server.process.is_some()
                && listed.is_some_and(|listed| listed.max_cluster_version == server.max_version)
        };
        let is_ready = self.servers.values().any(|server| server.max_version == 0)
            && self.all_servers_are_voters(&membership)
            && self.servers.values().all(is_known);
        let candidates = self
            .servers
            .values()
            .filter(|server| server.max_version != max_version);
        let candidates: Vec<_> = candidates.map(|server| server.id).collect();
        let Some(id) = choose(candidates.into_iter(), random).filter(|_| is_ready) else {
            return Ok(());
        };
        self.restart_with_build(id, max_version, random)
    }

    fn restart_with_build(&mut self, id: u64, max_version: u32, random: &mut SplitMix) -> CheckResult {
        self.trace(|| {
            format!("restarting server {id} with a build that supports cluster version {max_version}")
        });
        self.kill(id, false, random)?;
        self.stats.version_changes += 1;
        if let Some(server) = self.servers.get_mut(&id) {
            server.max_version = max_version;
        }
        self.schedule(20_000 + random.below(SECOND), Event::Start(id));
        Ok(())
    }
}
