//! Fault injection, and a simulated operator that replaces and upgrades servers.

use lictor_node::ClusterMembership;
use lictor_proto::{CLUSTER_VERSION_MAX, RaftId};

use super::{Event, SECOND, World, random_clock_rate};
use crate::invariants::CheckResult;
use crate::server::{Process, SimServer, member};

/// The state of the simulated operator.
#[derive(Debug, Default)]
pub(super) struct Operator {
    /// The ID of a server that was destroyed with its disk. It is cleared once the replacement has become a
    /// voter and the destroyed server has been removed from the cluster.
    pub(super) lost: Option<u64>,
    /// Whether a server was restored from a stale disk image or was corrupted. If so, no other server loses data
    /// in this run.
    pub(super) has_restored: bool,
    /// Whether this run corrupts a server's files. Chosen at the first fault.
    pub(super) allows_corruption: Option<bool>,
    /// Whether servers leave the cluster before they restart. One server may then have the only copy of a write,
    /// so no server loses data in such a run.
    pub(super) has_leaves: bool,
}

impl World {
    pub(super) fn pick(&mut self) -> u64 {
        let at = self.random.below(self.servers.len() as u64);
        let id = self.servers.keys().nth(usize::try_from(at).unwrap_or(0));
        id.copied().unwrap_or(0)
    }

    pub(super) fn fault(&mut self) -> CheckResult {
        if self.healed {
            return Ok(());
        }
        let next = 100_000 + self.random.below(1_400_000);
        self.schedule(next, Event::Fault);
        let id = self.pick();
        if !self.operator.has_leaves {
            self.restore(id)?;
            self.corrupt_storage(id)?;
        } else if self.random.below(3) > 0 {
            // A leave needs a working cluster, so it takes the place of most other faults.
            return self.leave_and_restart(id);
        }
        self.toggle_long_delays();
        match self.random.below(100) {
            0..12 => self.isolate(id),
            12..24 => self.partition_one_way(),
            24..40 => {
                self.trace(|| "removing all network partitions".to_owned());
                self.network.reconnect();
            }
            40..52 => {
                let power_loss = self.random.below(2) == 0;
                self.crash(id, power_loss)?;
            }
            52..54 => {
                for id in self.servers.keys().copied().collect::<Vec<_>>() {
                    self.crash(id, true)?;
                }
            }
            54..64 => self.pause(id),
            64..74 => self.slow_disk(id),
            74..84 => self.degrade_network(),
            84..92 => {
                let (leader, to) = (self.leader(), RaftId(self.pick()));
                if let Some(leader) = leader {
                    self.trace(|| format!("transferring leadership from server {leader} to server {to}"));
                    self.with_server(leader, |server, context| {
                        if let Some(process) = &server.process {
                            process.node().transfer_leadership(Some(to));
                        }
                        server.after_step(context)
                    })?;
                }
            }
            92..96 if !self.operator.has_leaves => self.replace(id)?,
            _ => self.provoke_election(),
        }
        Ok(())
    }

    /// Makes server `id`, or occasionally all servers at once, leave the cluster. Each restarts soon after,
    /// whether or not it has finished leaving.
    fn leave_and_restart(&mut self, id: u64) -> CheckResult {
        let mut leaving: Vec<u64> = self.servers.keys().copied().collect();
        if self.random.below(3) > 0 {
            leaving = vec![id];
        }
        for id in leaving {
            self.trace(|| format!("server {id} is leaving"));
            self.with_process(id, Process::leave)?;
            let after = self.random.below(SECOND);
            self.schedule(after, Event::Restart(id));
        }
        Ok(())
    }

    pub(super) fn restart(&mut self, id: u64) -> CheckResult {
        self.trace(|| format!("restarting server {id}"));
        self.kill(id, false)?;
        let after = 20_000 + self.random.below(SECOND / 2);
        self.schedule(after, Event::Start(id));
        Ok(())
    }

    fn isolate(&mut self, id: u64) {
        self.trace(|| format!("isolating server {id}"));
        for other in self.servers.keys().copied().filter(|&other| other != id) {
            self.network.block(id, other);
            self.network.block(other, id);
        }
    }

    fn partition_one_way(&mut self) {
        for _ in 0..=self.random.below(3) {
            let (from, to) = (self.pick(), self.pick());
            self.trace(|| format!("dropping all packets from server {from} to server {to}"));
            self.network.block(from, to);
        }
    }

    pub(super) fn crash(&mut self, id: u64, power_loss: bool) -> CheckResult {
        self.trace(|| format!("crashing server {id}; power loss: {power_loss}"));
        self.kill(id, power_loss)?;
        let after = 20_000 + self.random.below(3 * SECOND);
        self.schedule(after, Event::Start(id));
        Ok(())
    }

    /// Tries to elect a second leader while the first still holds its leader lease. A follower is partitioned
    /// from the leader and campaigns. A voter that rejects it because of recent contact with the leader is
    /// then restarted, so that it forgets that contact. Clients stay idle, so that the campaigning follower's
    /// log remains up to date.
    fn provoke_election(&mut self) {
        let (challenger, voter) = (self.pick(), self.pick());
        let Some(leader) = self.leader() else { return };
        if challenger == leader || voter == leader || voter == challenger {
            return;
        }
        self.trace(|| format!("provoking server {challenger} to campaign against leader {leader}"));
        let after = 500_000 + self.random.below(600_000);
        self.quiet_until = self.now + 2 * after;
        // Delay the partition, so that in-flight client requests can finish first.
        self.schedule(100_000, Event::PartitionFollower { leader, challenger });
        self.schedule(after, Event::RestartPartitioned { leader, voter });
    }

    pub(super) fn restart_partitioned(&mut self, leader: u64, voter: u64) -> CheckResult {
        if self.healed || !self.servers.contains_key(&voter) {
            return Ok(());
        }
        self.trace(|| format!("restarting server {voter}, partitioned from leader {leader}"));
        self.network.block(leader, voter);
        self.network.block(voter, leader);
        self.kill(voter, false)?;
        let after = 500 + self.random.below(10_000);
        self.schedule(after, Event::Start(voter));
        Ok(())
    }

    fn pause(&mut self, id: u64) {
        let after = 20_000 + self.random.below(2 * SECOND);
        let Some(server) = self.servers.get_mut(&id) else {
            return;
        };
        if server.paused || server.process.is_none() {
            return;
        }
        server.paused = true;
        let incarnation = server.incarnation;
        self.trace(|| format!("pausing server {id}"));
        self.schedule(after, Event::Resume { id, incarnation });
    }

    fn slow_disk(&mut self, id: u64) {
        let (duration, sync) = (self.random.below(4 * SECOND), 5_000 + self.random.below(SECOND));
        self.trace(|| format!("slowing the disk of server {id} to {} ms per sync", sync / 1000));
        let now = self.now;
        if let Some(server) = self.servers.get_mut(&id) {
            (server.slow_until, server.slow_sync) = (now + duration, sync);
        }
    }

    fn degrade_network(&mut self) {
        self.network.dropped_permille = [0, 10, 100, 300][usize::try_from(self.random.below(4)).unwrap_or(0)];
        self.network.duplicated_permille = self.random.below(100);
        self.network.delayed_permille = self.random.below(200);
        self.network.max_delay = self.random.below(SECOND / 2);
        let network = &self.network;
        self.trace(|| format!("degrading the network: {network:?}"));
    }

    /// Simulates restoring a server from a stale backup. Saves a copy of the server's disk, and occasionally
    /// restores it once all other servers know that the server acknowledged later Raft log entries, so that
    /// they can detect the loss.
    fn restore(&mut self, id: u64) -> CheckResult {
        let Some(last) = self.servers.get_mut(&id).and_then(SimServer::back_up) else {
            return Ok(());
        };
        let knows = |other: &SimServer| other.id == id || other.has_seen_ack_beyond(id, last);
        let has_no_data_loss = self.operator.lost.is_none() && !self.operator.has_restored;
        if !has_no_data_loss || !self.servers.values().all(knows) || self.random.below(6) > 0 {
            return Ok(());
        }
        self.crash(id, true)?;
        self.trace(|| format!("restoring server {id} from a stale disk image that ends at {last}"));
        self.servers.entry(id).and_modify(SimServer::restore);
        self.operator.has_restored = true;
        self.stats.restored += 1;
        Ok(())
    }

    /// Destroys a server with its disk and starts a replacement.
    fn replace(&mut self, old: u64) -> CheckResult {
        if self.operator.lost.is_some() || self.operator.has_restored {
            return Ok(());
        }
        self.kill(old, true)?;
        let Some(lost) = self.servers.remove(&old) else {
            return Ok(());
        };
        let new = 1 + self.histories.last_value.max(100) * 10 + old;
        let members = self
            .servers
            .values()
            .map(|server| member(server.id, server.max_version));
        let server = SimServer::new(
            new,
            random_clock_rate(&mut self.random),
            lost.max_version,
            members.collect(),
            false,
        );
        self.trace(|| format!("replacing lost server {old} with server {new}"));
        self.servers.insert(new, server);
        self.operator.lost = Some(old);
        self.schedule(0, Event::Start(new));
        Ok(())
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let leaders = self.servers.values().filter_map(|server| {
            let status = server.status().filter(|status| status.is_leader)?;
            (!server.paused).then_some((status.term, server.id))
        });
        leaders.max().map(|(_, id)| id)
    }

    /// Returns whether the voters in `membership` are exactly the existing servers.
    pub(super) fn all_servers_are_voters(&self, membership: &ClusterMembership) -> bool {
        let voters = membership.members().voters().map(|voter| voter.0);
        !membership.members().is_joint() && voters.eq(self.servers.keys().copied())
    }

    /// Runs one step of the simulated operator, which adds running non-members to the cluster, removes a
    /// destroyed server and upgrades servers. The leader's autopilot decides on promotions.
    pub(super) fn operate(&mut self) -> CheckResult {
        self.schedule(SECOND / 5, Event::Operate);
        if self.random.below(10) == 0 {
            let id = self.pick();
            self.with_process(id, Process::register_negative_port)?;
        }
        let Some((leader, membership)) = self.leader().and_then(|id| {
            let process = self.servers.get(&id)?.process.as_ref()?;
            Some((id, process.node().membership()))
        }) else {
            return Ok(());
        };
        let is_outside = |server: &&SimServer| {
            server.process.is_some() && !server.paused && !membership.members().contains(RaftId(server.id))
        };
        if let Some(server) = self.servers.values().find(is_outside) {
            let server = member(server.id, server.max_version);
            self.stats.rejoins += u64::from(membership.may_rejoin(RaftId(server.raft_id)).is_some());
            return self.with_process(leader, |process| process.add_member(server));
        }
        if !self.all_servers_are_voters(&membership) {
            // If the replacement became a voter before the lost server was declared dead, remove the lost
            // server manually.
            let votes = |id: &u64| membership.members().voters().any(|voter| voter.0 == *id);
            return match self.operator.lost.filter(|_| self.servers.keys().all(votes)) {
                Some(old) => self.with_process(leader, |process| process.remove_member(old)),
                None => Ok(()),
            };
        }
        if let Some(old) = self.operator.lost.take() {
            self.trace(|| format!("finished replacing server {old}"));
            self.stats.replaced += 1;
        }
        self.upgrade(&membership)
    }

    /// Restarts one server with a newer build, or occasionally with an older one. Does nothing until the
    /// cluster membership records the version that each server currently runs.
    fn upgrade(&mut self, membership: &ClusterMembership) -> CheckResult {
        let is_known = |server: &SimServer| {
            let listed = membership.get(RaftId(server.id));
            server.process.is_some()
                && listed.is_some_and(|listed| listed.max_cluster_version == server.max_version)
        };
        let servers_at = |version: u32| {
            let servers = self
                .servers
                .values()
                .filter(move |server| server.max_version == version);
            servers.map(|server| server.id).collect::<Vec<_>>()
        };
        let (old, new) = (servers_at(0), servers_at(CLUSTER_VERSION_MAX));
        if old.is_empty() || !self.servers.values().all(is_known) {
            return Ok(());
        }
        let step = if self.healed { 0 } else { self.random.below(16) };
        let (candidates, max_version) = match step {
            0..3 => (old, CLUSTER_VERSION_MAX),
            3 => (new, 0),
            _ => return Ok(()),
        };
        let at = self.random.below(candidates.len().max(1) as u64);
        let Some(&id) = candidates.get(usize::try_from(at).unwrap_or(0)) else {
            return Ok(());
        };
        self.trace(|| {
            format!("restarting server {id} with a build that supports cluster version {max_version}")
        });
        self.kill(id, false)?;
        self.stats.version_changes += 1;
        if let Some(server) = self.servers.get_mut(&id) {
            server.max_version = max_version;
        }
        let after = 20_000 + self.random.below(SECOND);
        self.schedule(after, Event::Start(id));
        Ok(())
    }

    pub(super) fn with_process(&mut self, id: u64, action: impl FnOnce(&mut Process)) -> CheckResult {
        self.with_server(id, |server, context| {
            if let Some(process) = server.process.as_mut().filter(|_| !server.paused) {
                action(process);
            }
            server.after_step(context)
        })
    }
}
