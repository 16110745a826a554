//! Faults of the membership: scaling, moves, wipes, clones, servers of other clusters and single broken links.
//!
//! They take longer than other faults, because autopilot's timeouts have their real lengths. The scenarios that lose a
//! server or start an outsider do not overlap.

use lictor_proto::CLUSTER_VERSION_MAX;
use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::client::Client;
use crate::invariants::{CheckResult, ensure};
use crate::random::{choose, fork};
use crate::server::corruption::REPAIR_ID_STEP;
use crate::server::{Micros, SimServer, host_address};

/// Maximum number of servers.
const SERVERS_MAX: usize = 6;

/// Prepares a long run: it has few clients, and the servers have health checks and a dead join address. In half of the runs,
/// no learner ever trails by too many entries, as in a cluster whose state was restored.
pub(super) const LONG_RUN: FaultKind = FaultKind::new("long run", |world, random| {
    world.clients = vec![Client::new(0), Client::new(2), Client::Tokens];
    world.membership.has_health_checks = true;
    world.operator.max_trailing_logs = (random.below(2) == 0).then_some(u64::MAX);
    world.operator.dead_host = (world.servers.len() > 1).then(|| world.new_number());
    Ok(())
});

/// Starts the cluster with one server, which invites its join addresses.
pub(super) const SINGLE_FOUNDER: FaultKind = FaultKind::new("single founder", |world, _| {
    world.servers.retain(|id, _| *id == 1);
    world.servers.values_mut().for_each(|server| server.expect = 1);
    Ok(())
});

/// Adds a server, at a new address or at that of a terminated server.
pub(super) const SCALE_UP: FaultKind = FaultKind::new("scale up", |world, _| {
    if world.servers.len() < SERVERS_MAX && world.servers.values().all(SimServer::has_cluster) {
        let id = world.new_number();
        let host = (1..=5).find(|host| world.machines().all(|machine| machine.host != *host));
        world.trace(|| format!("adding server {id} on host {}", host.unwrap_or(id)));
        world
            .servers
            .insert(id, SimServer::new(id, host.unwrap_or(id), CLUSTER_VERSION_MAX));
        world.stats.scale_ups += 1;
        world.schedule(0, Event::Start(id));
    }
    Ok(())
});

/// Terminates a server without notice, as an autoscaling group does. Half of the time, the cluster then has no other fault
/// but leadership transfers.
pub(super) const SCALE_DOWN: FaultKind = FaultKind::new("scale down", |world, random| {
    if world.servers.len() < 4 || !world.start_scenario(0) {
        return Ok(());
    }
    let id = world.pick(random);
    world.trace(|| format!("terminating server {id}"));
    world.kill(id, random.below(2) == 0, random)?;
    world.servers.remove(&id);
    (world.operator.lost, world.operator.relies_on_autopilot) = (Some(id), true);
    if random.below(2) == 0 {
        world.calm_down(16 * SECOND);
    }
    Ok(())
});

/// Empties a server's disk, as a repair does. Half of the time, another server fails about when it asks to join.
pub(super) const WIPE: FaultKind = FaultKind::new("wipe", |world, random| {
    if !world.start_scenario(2 * SECOND) {
        return Ok(());
    }
    let old = world.pick(random);
    world.trace(|| format!("wiping server {old}"));
    world.kill(old, false, random)?;
    let new = old + REPAIR_ID_STEP;
    world.replace(old, new, None);
    world.stats.wipes += 1;
    // The leader replaces the old server after a second of silence.
    world.later(random.below(SECOND + SECOND / 2), random, move |world, random| {
        let mut followers = world.server_ids();
        followers.retain(|id| *id != new && Some(*id) != world.leader());
        let other = choose(followers.into_iter(), random).filter(|_| random.below(2) == 0);
        other.map_or(Ok(()), |other| world.crash(other, true, random))
    });
    Ok(())
});

/// Replaces a server with one of the same name at a new address. The old one later returns while the new one is down.
pub(super) const REPLACE: FaultKind = FaultKind::new("replace", |world, random| {
    // Each phase outlasts the failure timeout.
    let (replacing, returning) = (14 * SECOND, 12 * SECOND);
    if !world.start_scenario(replacing + returning + SECOND) {
        return Ok(());
    }
    let (old, host) = (world.pick(random), world.new_number());
    let new = old + REPAIR_ID_STEP;
    world.trace(|| format!("replacing server {old} with server {new} on host {host}"));
    world.kill(old, true, random)?;
    let replaced = world.replace(old, new, Some(host));
    world.outsiders.extend(replaced.map(|replaced| (old, replaced)));
    world.stats.wipes += 1;
    world.later(replacing, random, move |world, random| {
        if world.healed || world.operator.lost.is_some() {
            world.outsiders.remove(&old);
            return Ok(());
        }
        world.kill(new, true, random)?;
        world.schedule(returning, Event::Start(new));
        world.stats.returns += 1;
        world.later(returning, random, move |world, random| {
            world.destroy_outsider(old, random)
        });
        world.start_outsider(old)
    });
    Ok(())
});

/// Starts a clone of a running server at another address. Half of the time, the two cannot reach each other at first. The
/// cluster has no other fault meanwhile, because Raft is not safe if a clone is accepted beyond a partition.
pub(super) const CLONE: FaultKind = FaultKind::new("copy", |world, random| {
    if !world.start_scenario(9 * SECOND) {
        return Ok(());
    }
    world.calm_down(9 * SECOND);
    world.later(4 * SECOND, random, |world, random| {
        let (original, id) = (world.pick(random), world.new_number());
        let is_heard = |server: &SimServer| server.id == original || server.link(original).is_alive();
        let clone = world
            .servers
            .get(&original)
            .map(|server| server.clone_on_host(id, id));
        let Some(clone) = clone.filter(|_| !world.healed && world.servers.values().all(is_heard)) else {
            return Ok(());
        };
        world.outsiders.insert(id, clone);
        if random.below(2) == 0 {
            world.partition(original, id);
        }
        world.later(2 * SECOND, random, |world, _| {
            world.network.reconnect();
            Ok(())
        });
        world.later(4 * SECOND, random, move |world, random| {
            let is_refused = |id| world.machine(id).is_some_and(SimServer::is_clone);
            ensure(is_refused(id), || {
                format!("the clone of server {original} was not refused")
            })?;
            world.stats.clones += 1;
            world.destroy_outsider(id, random)
        });
        world.start_outsider(id)
    });
    Ok(())
});

/// Starts two servers of another cluster, the first at the dead join address. They wait for a third, which never comes.
pub(super) const STRANGER: FaultKind = FaultKind::new("stranger", |world, _| {
    let Some(host) = world
        .operator
        .dead_host
        .filter(|host| !world.outsiders.contains_key(host))
    else {
        return Ok(());
    };
    // Servers without a cluster would count it towards their own.
    if !world.servers.values().all(SimServer::has_cluster) {
        return Ok(());
    }
    world.stats.strangers += 1;
    [host, world.new_number()].into_iter().try_for_each(|id| {
        let mut stranger = SimServer::new(id, id, CLUSTER_VERSION_MAX);
        (stranger.expect, stranger.join_addresses) = (3, vec![host_address(host)]);
        world.outsiders.insert(id, stranger);
        world.with_server(id, SimServer::start)
    })
});

/// Restarts a server at a new address.
pub(super) const MOVE: FaultKind = FaultKind::new("move", |world, random| {
    let (id, host) = (world.pick(random), world.new_number());
    if world.servers.values().all(SimServer::has_cluster) {
        world.trace(|| format!("moving server {id} to host {host}"));
        world.crash(id, random.below(2) == 0, random)?;
        world.servers.entry(id).and_modify(|server| server.host = host);
        world.stats.moves += 1;
    }
    Ok(())
});

/// Cuts only the link between the leader and one follower, for longer than the failure timeout.
pub(super) const BROKEN_LINK: FaultKind = FaultKind::new("broken link", |world, random| {
    let Some([leader, follower, _]) = world.leader_and_two_followers(random) else {
        return Ok(());
    };
    let duration = 11 * SECOND + random.below(3 * SECOND);
    if world.start_scenario(duration) {
        world.trace(|| format!("cutting the link between servers {leader} and {follower}"));
        world.calm_down(duration);
        world.partition(leader, follower);
        world.stats.broken_links += 1;
    }
    Ok(())
});

/// For up to eight seconds, Raft snapshots are slow, and most of them fail.
pub(super) const BAD_SNAPSHOTS: FaultKind = FaultKind::new("bad snapshots", |world, random| {
    world.trace(|| "delaying Raft snapshots".to_owned());
    world.network.bad_snapshots = Some(fork(random));
    world.later(random.below(8 * SECOND), random, |world, _| {
        world.network.bad_snapshots = None;
        Ok(())
    });
    Ok(())
});

impl World {
    /// Returns a number that no machine or host has had.
    fn new_number(&mut self) -> u64 {
        self.operator.created += 1;
        100 + self.operator.created
    }

    /// Returns whether the cluster could lose a server now. If so, keeps other scenarios from starting for `duration`.
    fn start_scenario(&mut self, duration: Micros) -> bool {
        let knows_all_voters = |server: &SimServer| {
            let process = server.process.as_ref();
            process.is_some_and(|process| self.all_servers_are_voters(&process.node().membership()))
        };
        let is_free = self.now >= self.operator.busy_until && self.operator.may_lose_data();
        let can_start = is_free && self.servers.len() >= 3 && self.servers.values().all(knows_all_voters);
        if can_start {
            self.operator.busy_until = self.now + duration;
        }
        can_start
    }

    /// Ends the network faults, and allows only harmless faults for `duration`.
    fn calm_down(&mut self, duration: Micros) {
        self.calm_until = self.now + duration;
        self.network.reconnect();
        self.network.bad_snapshots = None;
    }

    fn start_outsider(&mut self, id: u64) -> CheckResult {
        self.trace(|| format!("starting outsider {id}"));
        let addresses = self.join_addresses(id);
        self.outsiders
            .entry(id)
            .and_modify(|outsider| outsider.join_addresses = addresses);
        self.with_server(id, SimServer::start)
    }

    fn destroy_outsider(&mut self, id: u64, random: &mut SplitMix) -> CheckResult {
        self.kill(id, false, random)?;
        self.outsiders.remove(&id);
        Ok(())
    }
}
