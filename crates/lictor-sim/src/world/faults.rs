//! Fault injection, and a simulated operator that replaces and upgrades servers.

use lictor_node::Roster;
use lictor_proto::{LEVEL_MAX, RaftId};

use super::{Event, SECOND, World, clock};
use crate::check::Checked;
use crate::server::{Process, Server, member};

/// The state of the simulated operator.
#[derive(Debug, Default)]
pub(super) struct Operator {
    /// A lost server, until its replacement is complete and the voters match the existing servers.
    lost: Option<u64>,
    /// Whether a server was restored from a stale disk image. If so, no other server loses data in this run.
    has_restored: bool,
}

impl World {
    fn pick(&mut self) -> u64 {
        let at = self.random.below(self.servers.len() as u64);
        let id = self.servers.keys().nth(usize::try_from(at).unwrap_or(0));
        id.copied().unwrap_or(0)
    }

    pub(super) fn fault(&mut self) -> Checked {
        if self.healed {
            return Ok(());
        }
        let next = 100_000 + self.random.below(1_400_000);
        self.schedule(next, Event::Fault);
        let id = self.pick();
        self.restore(id)?;
        match self.random.below(100) {
            0..12 => self.isolate(id),
            12..24 => self.cut_one_way(),
            24..40 => {
                self.say(|| "removing all network partitions".to_owned());
                self.network.reconnect();
            }
            40..52 => {
                let power = self.random.below(2) == 0;
                self.crash(id, power)?;
            }
            52..54 => {
                for id in self.servers.keys().copied().collect::<Vec<_>>() {
                    self.crash(id, true)?;
                }
            }
            54..64 => self.pause(id),
            64..74 => self.slow_disk(id),
            74..84 => self.bad_network(),
            84..92 => {
                let (leader, to) = (self.leader(), RaftId(self.pick()));
                if let Some(leader) = leader {
                    self.say(|| format!("transferring leadership from server {leader} to server {to}"));
                    self.with(leader, |server, context| {
                        if let Some(process) = &server.process {
                            process.node().transfer_leadership(Some(to));
                        }
                        server.settle(context)
                    })?;
                }
            }
            92..96 => self.replace(id)?,
            _ => self.tempt(),
        }
        Ok(())
    }

    fn isolate(&mut self, id: u64) {
        self.say(|| format!("isolating server {id}"));
        for other in self.servers.keys().copied().filter(|&other| other != id) {
            self.network.cut(id, other);
            self.network.cut(other, id);
        }
    }

    fn cut_one_way(&mut self) {
        for _ in 0..=self.random.below(3) {
            let (from, to) = (self.pick(), self.pick());
            self.say(|| format!("dropping all packets from server {from} to server {to}"));
            self.network.cut(from, to);
        }
    }

    fn crash(&mut self, id: u64, power: bool) -> Checked {
        self.say(|| format!("crashing server {id}; power loss: {power}"));
        self.kill(id, power)?;
        let after = 20_000 + self.random.below(3 * SECOND);
        self.schedule(after, Event::Start(id));
        Ok(())
    }

    /// Tries to elect a second leader during the first one's lease. A follower is partitioned from the leader
    /// and campaigns. A voter that rejects it because of recent contact with the leader is then restarted,
    /// which erases that knowledge. Clients stay idle, so that the challenger's log remains up to date.
    fn tempt(&mut self) {
        let (tempted, voter) = (self.pick(), self.pick());
        let Some(leader) = self.leader() else { return };
        if tempted == leader || voter == leader || voter == tempted {
            return;
        }
        self.say(|| format!("provoking server {tempted} to campaign against leader {leader}"));
        let after = 500_000 + self.random.below(600_000);
        self.quiet_until = self.now + 2 * after;
        // Let in-flight requests finish first.
        self.schedule(100_000, Event::CutOff { leader, tempted });
        self.schedule(after, Event::RestartApart { leader, voter });
    }

    pub(super) fn restart_apart(&mut self, leader: u64, voter: u64) -> Checked {
        if self.healed || !self.servers.contains_key(&voter) {
            return Ok(());
        }
        self.say(|| format!("restarting server {voter}, partitioned from leader {leader}"));
        self.network.cut(leader, voter);
        self.network.cut(voter, leader);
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
        let life = server.life;
        self.say(|| format!("pausing server {id}"));
        self.schedule(after, Event::Resume { id, life });
    }

    fn slow_disk(&mut self, id: u64) {
        let (long, sync) = (self.random.below(4 * SECOND), 5_000 + self.random.below(SECOND));
        self.say(|| format!("slowing the disk of server {id} to {} ms per sync", sync / 1000));
        let now = self.now;
        if let Some(server) = self.servers.get_mut(&id) {
            (server.slow_until, server.slow_sync) = (now + long, sync);
        }
    }

    fn bad_network(&mut self) {
        self.network.lost = [0, 10, 100, 300][usize::try_from(self.random.below(4)).unwrap_or(0)];
        self.network.doubled = self.random.below(100);
        self.network.late = self.random.below(200);
        self.network.late_by = self.random.below(SECOND / 2);
        let network = &self.network;
        self.say(|| format!("degrading the network: {network:?}"));
    }

    /// Takes a disk image of a server, and occasionally restores it once all other servers know that the
    /// server acknowledged later entries.
    fn restore(&mut self, id: u64) -> Checked {
        let Some(last) = self.servers.get_mut(&id).and_then(Server::back_up) else {
            return Ok(());
        };
        let knows = |other: &Server| other.id == id || other.knows_of_more(id, last);
        let is_sound = self.operator.lost.is_none() && !self.operator.has_restored;
        if !is_sound || !self.servers.values().all(knows) || self.random.below(6) > 0 {
            return Ok(());
        }
        self.crash(id, true)?;
        self.say(|| format!("restoring server {id} from a stale disk image that ends at {last}"));
        self.servers.entry(id).and_modify(Server::restore);
        self.operator.has_restored = true;
        self.counts.restored += 1;
        Ok(())
    }

    /// Destroys a server with its disk and starts a replacement.
    fn replace(&mut self, old: u64) -> Checked {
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
            .map(|server| member(server.id, server.reads));
        let server = Server::new(new, clock(&mut self.random), lost.reads, members.collect(), false);
        self.say(|| format!("replacing lost server {old} with server {new}"));
        self.servers.insert(new, server);
        self.operator.lost = Some(old);
        self.schedule(0, Event::Start(new));
        Ok(())
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let leads = self.servers.values().filter_map(|server| {
            let status = server.status().filter(|status| status.is_leader)?;
            (!server.paused).then_some((status.term, server.id))
        });
        leads.max().map(|(_, id)| id)
    }

    /// Returns whether the voters in `membership` are exactly the existing servers.
    pub(super) fn is_whole(&self, roster: &Roster) -> bool {
        let voters = roster.members().voters().map(|voter| voter.0);
        !roster.members().is_joint() && voters.eq(self.servers.keys().copied())
    }

    /// Runs one step of the operator. A running server that is not a member requests to join; the leader
    /// decides on promotions and replacements.
    pub(super) fn operate(&mut self) -> Checked {
        self.schedule(SECOND / 5, Event::Operate);
        if self.random.below(10) == 0 {
            let id = self.pick();
            self.at_process(id, Process::register_below_0)?;
        }
        let Some((leader, roster)) = self.leader().and_then(|id| {
            let process = self.servers.get(&id)?.process.as_ref()?;
            Some((id, process.node().roster()))
        }) else {
            return Ok(());
        };
        let is_outside = |server: &&Server| {
            server.process.is_some() && !server.paused && !roster.members().names(RaftId(server.id))
        };
        if let Some(server) = self.servers.values().find(is_outside) {
            let server = member(server.id, server.reads);
            return self.at_process(leader, |process| process.take_in(server));
        }
        if !self.is_whole(&roster) {
            // If the replacement became a voter before the lost server was declared dead, remove the lost
            // server manually.
            let votes = |id: &u64| roster.members().voters().any(|voter| voter.0 == *id);
            return match self.operator.lost.filter(|_| self.servers.keys().all(votes)) {
                Some(old) => self.at_process(leader, |process| process.take_out(old)),
                None => Ok(()),
            };
        }
        if let Some(old) = self.operator.lost.take() {
            self.say(|| format!("finished replacing server {old}"));
            self.counts.replaced += 1;
        }
        self.upgrade(&roster)
    }

    /// Upgrades one server, or occasionally downgrades one. Waits until the membership records the current
    /// version of every server before each change.
    fn upgrade(&mut self, roster: &Roster) -> Checked {
        let is_known = |server: &Server| {
            let listed = roster.get(RaftId(server.id));
            server.process.is_some() && listed.is_some_and(|listed| listed.level == server.reads)
        };
        let reading = |level: u32| {
            let servers = self.servers.values().filter(move |server| server.reads == level);
            servers.map(|server| server.id).collect::<Vec<_>>()
        };
        let (old, new) = (reading(0), reading(LEVEL_MAX));
        if old.is_empty() || !self.servers.values().all(is_known) {
            return Ok(());
        }
        let step = if self.healed { 0 } else { self.random.below(16) };
        let (among, reads) = match step {
            0..3 => (old, LEVEL_MAX),
            3 => (new, 0),
            _ => return Ok(()),
        };
        let at = self.random.below(among.len().max(1) as u64);
        let Some(&id) = among.get(usize::try_from(at).unwrap_or(0)) else {
            return Ok(());
        };
        self.say(|| format!("restarting server {id} with a build that supports cluster version {reads}"));
        self.kill(id, false)?;
        self.counts.releases += 1;
        if let Some(server) = self.servers.get_mut(&id) {
            server.reads = reads;
        }
        let after = 20_000 + self.random.below(SECOND);
        self.schedule(after, Event::Start(id));
        Ok(())
    }

    fn at_process(&mut self, id: u64, act: impl FnOnce(&mut Process)) -> Checked {
        self.with(id, |server, context| {
            if let Some(process) = server.process.as_mut().filter(|_| !server.paused) {
                act(process);
            }
            server.settle(context)
        })
    }
}
