//! Injects faults. Each epoch has every kind of fault once, in random order and with random victims.

use std::collections::BTreeMap;
use std::io::{Write as _, stderr};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_sim::invariants::linearizability::Action;
use lictor_tests::{Client, Cluster, Network, Rng, Server, ServerOptions, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::counters::SingleFault;
use crate::epoch::{BALLAST, Epoch, empty_view, had_no_effect};
use crate::history::{
    AGENTS, BACKUP_RESTART_TIME, Cursor, CutOff, DELIVERY_TIME, ENDPOINTS, Group, MS, REMOTE, REMOTE_AGENT,
    REMOTE_SERVERS, Read, Restore, SECOND, SERVERS, Time, View, all_keys,
};
use crate::lock_commands;
use crate::remote::{self, in_dc1};

/// Timeout for the cluster to work again after a fault has ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The duration of a fault that must outlast the time for which requests wait for a leader, and the allowances.
const LONG_FAULT: Time = 10_500 * MS;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    KillServer,
    KillAgent,
    PauseServer,
    PauseAgent,
    /// Separates a server from the other servers, and sometimes from the client agents and `dc2`. A client that uses only
    /// that server holds the guard.
    IsolateServer,
    /// Separates a client agent from the leader, but not from the followers.
    CutAgentFromLeader,
    /// Drops the packets in some directions between any of the processes.
    DropLinks,
    /// Drops all packets of the connections that a lock command's host has, and sometimes of those that a server has. New
    /// connections work. The command's lock is then deleted.
    VanishConnections,
    LoseQuorum,
    /// Restores an earlier snapshot of this cluster, sometimes while a server is down.
    RestoreOwn,
    /// Restores the snapshot of another cluster that has the same keys and indexes, but other values.
    RestoreForeign,
    /// Restores such a snapshot while all watchers are between two requests.
    RestoreUnwatched,
    /// Restores a new snapshot of this cluster, and kills a server while its snapshot agent starts a new backup.
    InterruptBackup,
    /// Drops all packets between the datacenters, but ends before waiting queries fail.
    CutLinkBriefly,
    /// Drops all packets between the datacenters until every request has failed.
    CutLink,
    /// Separates `dc2` from a server of `dc1` to which it forwards requests.
    CutDestinationServer,
    /// Separates one server of `dc2` from `dc1`.
    CutOriginServer,
    /// Kills a server of `dc2`, which leaves that datacenter without a leader.
    KillOriginServer,
}

pub(crate) const FAULTS: [Fault; 18] = [
    Fault::KillServer,
    Fault::KillAgent,
    Fault::PauseServer,
    Fault::PauseAgent,
    Fault::IsolateServer,
    Fault::CutAgentFromLeader,
    Fault::DropLinks,
    Fault::VanishConnections,
    Fault::LoseQuorum,
    Fault::RestoreOwn,
    Fault::RestoreForeign,
    Fault::RestoreUnwatched,
    Fault::InterruptBackup,
    Fault::CutLinkBriefly,
    Fault::CutLink,
    Fault::CutDestinationServer,
    Fault::CutOriginServer,
    Fault::KillOriginServer,
];

struct Snapshot {
    file: Vec<u8>,
    view: View,
}

pub(crate) struct Injector<'a> {
    pub(crate) epoch: &'a Epoch,
    /// The servers and client agents, by endpoint number.
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) network: &'a Network,
    pub(crate) rng: Rng,
}

impl Injector<'_> {
    pub(crate) fn run(&mut self) -> Result<()> {
        retry("the first write", || Ok(self.epoch.write_all(0)))?;
        retry("the large values to be written", || {
            write_ballast(self.epoch, &mut self.epoch.client(0)).map(|()| true)
        })?;
        let mut snapshot = self.save()?;
        let mut faults = FAULTS.to_vec();
        while !faults.is_empty() {
            let fault = faults.swap_remove(self.rng.pick(0..faults.len()));
            self.inject(fault, &snapshot)
                .with_context(|| format!("failed to inject {fault:?}"))?;
            self.epoch.count(format!("{fault:?}"));
            self.epoch
                .is_quiet
                .fetch_or(self.rng.below(2) == 0, Ordering::Relaxed);
            self.await_recovery(fault)
                .with_context(|| format!("the cluster did not recover from {fault:?}"))?;
            self.epoch.pace(DELIVERY_TIME + 700 * MS);
            self.epoch.is_quiet.store(false, Ordering::Relaxed);
            self.count_tombstone_gc();
            if AGENTS
                .into_iter()
                .any(|agent| self.epoch.direct_requests(agent) > 0)
            {
                self.epoch.count("agent on the direct path");
            }
            if self.rng.below(5) == 0 {
                snapshot = self.save()?;
            }
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault, snapshot: &Snapshot) -> Result<()> {
        let leader = self.cluster.await_leader(&SERVERS.collect::<Vec<_>>())?;
        let server = if self.rng.below(3) == 0 {
            leader
        } else {
            self.rng.pick(SERVERS)
        };
        let others: Vec<_> = SERVERS.filter(|&other| other != server).collect();
        let (agent, short) = (self.rng.pick(AGENTS), self.rng.below(3 * SECOND));
        let epoch = self.epoch;
        self.log(&format!("{fault:?}, with leader {leader}"))?;
        let hold = |_: &mut Self| {
            epoch.pace(short);
            Ok(())
        };
        let start = epoch.now();
        let result = match fault {
            Fault::KillServer => self.while_killed(&[server], hold),
            Fault::KillAgent => self.while_killed(&[agent], hold),
            Fault::PauseServer => self.pause(server, SECOND + short),
            Fault::PauseAgent => self.pause(agent, short),
            Fault::IsolateServer => self.isolate(server),
            Fault::CutAgentFromLeader => self.cut_agent_from(leader, SECOND + short),
            Fault::DropLinks => {
                let all = ENDPOINTS.flat_map(|from| SERVERS.map(move |to| (from, to)));
                let is_dropped = |&(from, to): &_| from != to && (from == server || self.rng.below(4) == 0);
                let links: Vec<_> = all.filter(is_dropped).collect();
                self.while_dropping(&links, hold)
            }
            Fault::VanishConnections => self.vanish_connections(server),
            Fault::LoseQuorum => self.while_killed(&others, |this| {
                this.cut_off(AGENTS.chain(REMOTE).chain([server]).collect(), false)
            }),
            Fault::RestoreOwn => {
                let killed = &others[..self.rng.pick(0..2)];
                self.while_killed(killed, |this| this.restore(server, snapshot, false))
            }
            Fault::RestoreForeign => {
                epoch.is_quiet.store(true, Ordering::Relaxed);
                let foreign = self.foreign_snapshot()?;
                // The watchers begin to wait again after the last write.
                epoch.pace(SECOND + short / 2);
                self.restore(server, &foreign, true)
            }
            Fault::RestoreUnwatched => self.restore_unwatched(server),
            Fault::InterruptBackup => self.interrupt_backup(server, short),
            Fault::CutLinkBriefly
            | Fault::CutLink
            | Fault::CutDestinationServer
            | Fault::CutOriginServer
            | Fault::KillOriginServer => self.disturb_dc2(fault, short),
        };
        if matches!(fault, Fault::KillServer | Fault::PauseServer) {
            self.record_single_fault(vec![server], start);
        }
        result
    }

    fn isolate(&mut self, server: usize) -> Result<()> {
        let peers = if self.rng.below(2) == 0 {
            SERVERS
        } else {
            ENDPOINTS
        };
        let links = links_between(server..server + 1, &peers);
        let reservation = &self.epoch.guard_reservation;
        reservation.while_held_through(server, RECOVERY_TIMEOUT, || {
            let start = self.epoch.now();
            self.while_dropping(&links, |this| this.cut_off(vec![server], false))?;
            self.record_single_fault(vec![server], start);
            Ok(())
        })
    }

    /// Drops the packets between the leader and an agent, if possible one that is using the direct path. No request may fail.
    fn cut_agent_from(&mut self, leader: usize, duration: Time) -> Result<()> {
        let epoch = self.epoch;
        let before: Vec<_> = AGENTS.map(|agent| epoch.direct_requests(agent)).collect();
        epoch.pace(300 * MS);
        let is_direct = |(agent, before): &(usize, u64)| epoch.direct_requests(*agent) > *before;
        let direct = AGENTS.zip(before).find(is_direct).map(|(agent, _)| agent);
        if direct.is_some() {
            epoch.count("direct path cut");
        }
        let (agent, start) = (direct.unwrap_or(AGENTS.start), epoch.now());
        let both = [(agent, leader), (leader, agent)];
        let links = &both[self.rng.pick(0..2)..];
        self.while_dropping(links, |_| {
            epoch.pace(duration);
            Ok(())
        })?;
        self.record_single_fault(Vec::new(), start);
        Ok(())
    }

    /// Injects a fault that only the clients in `dc2` may notice.
    fn disturb_dc2(&mut self, fault: Fault, short: Time) -> Result<()> {
        let (epoch, start, origin) = (self.epoch, self.epoch.now(), self.rng.pick(REMOTE_SERVERS));
        // A short cut may or may not last for the 4 seconds after which new requests to the other datacenter fail.
        let hold = |_: &mut Self| {
            epoch.pace(500 * MS + 2 * short);
            Ok(())
        };
        let affected = match fault {
            Fault::CutLinkBriefly => {
                self.while_dropping(&links_between(SERVERS, &REMOTE_SERVERS), hold)?;
                REMOTE.collect()
            }
            Fault::CutLink => {
                let links = links_between(SERVERS, &REMOTE_SERVERS);
                self.while_dropping(&links, |this| this.cut_off(REMOTE.collect(), true))?;
                REMOTE.collect()
            }
            Fault::CutDestinationServer => {
                let server = self.destination_of(origin)?;
                self.while_dropping(&links_between(server..server + 1, &REMOTE_SERVERS), hold)?;
                Vec::new()
            }
            Fault::CutOriginServer => {
                self.while_dropping(&links_between(origin..origin + 1, &SERVERS), hold)?;
                // Requests may fail at the client agent too. It stays with a server that responds, even if all
                // responses are errors.
                vec![origin, REMOTE_AGENT]
            }
            _ => {
                self.while_killed(&[origin], hold)?;
                vec![origin]
            }
        };
        self.record_single_fault(affected, start);
        Ok(())
    }

    /// Returns the server of `dc1` to whose WAN port a server of `dc2` has the most connections.
    fn destination_of(&self, origin: usize) -> Result<usize> {
        let flows = self.network.flows(origin)?;
        let connections = |server: &usize| {
            let node = self.cluster.server(*server).node_config();
            let address = (node.address, node.serf_wan_port).into();
            flows.iter().filter(|flow| flow.peer == address).count()
        };
        SERVERS.max_by_key(connections).context("there is no server")
    }

    fn record_single_fault(&self, affected: Vec<usize>, start: Time) {
        // Include the time that the fault's effects need to arrive. The next fault starts only after that.
        let during = start..self.epoch.now() + DELIVERY_TIME;
        self.epoch
            .history()
            .single_faults
            .push(SingleFault { affected, during });
    }

    /// Keeps the current fault in place until the watchers at `endpoints` must have got an error, and records that period.
    fn cut_off(&self, endpoints: Vec<usize>, is_link_cut: bool) -> Result<()> {
        let start = self.epoch.now();
        self.epoch.pace(LONG_FAULT);
        let cut_off = CutOff {
            endpoints,
            is_link_cut,
            during: start..self.epoch.now(),
        };
        self.log(&format!("  {cut_off:?}"))?;
        self.epoch.history().cut_offs.push(cut_off);
        Ok(())
    }

    fn vanish_connections(&mut self, server: usize) -> Result<()> {
        let (epoch, locks) = (self.epoch, &self.epoch.locks);
        // Switch to a new lock. An earlier restore may have brought back a session that holds the previous lock for a long time.
        let lock = locks.current.fetch_add(1, Ordering::Relaxed) + 1;
        locks.is_pinned.store(true, Ordering::Relaxed);
        let result = wait_until("a job to start", RECOVERY_TIMEOUT, || {
            Ok(lock_commands::HOSTS
                .into_iter()
                .find(|host| locks.started[*host].load(Ordering::Relaxed) == lock))
        })
        .and_then(|host| {
            let hosts = &[host, server][..self.rng.pick(1..3)];
            let mut flows = Vec::new();
            for &host in hosts {
                flows.extend(self.network.flows(host)?);
            }
            // Spare the connections of the test's own clients. They have no TCP keepalive, so they would only time out,
            // and that would hide whether an agent has missed a deadline.
            flows.retain(|flow| {
                epoch
                    .endpoints
                    .iter()
                    .any(|endpoint| endpoint.ip() == flow.peer.ip())
            });
            epoch.set_delayed_until(AGENTS.start..REMOTE.end, Time::MAX);
            self.network.flow_rules("add", &flows)?;
            self.log(&format!("  dropping {} connections of {hosts:?}", flows.len()))?;
            let (target, sent) = (
                format!("/v1/kv/{}/.lock", lock_commands::prefix(epoch, lock)),
                epoch.now(),
            );
            retry("the lock to be deleted", || {
                Ok(epoch.client(server).delete(&target)?.is_true())
            })?;
            let during = sent..epoch.now();
            epoch.history().lock_deletions.push((lock, during));
            epoch.pace(LONG_FAULT + SECOND);
            epoch.set_delayed_until(AGENTS.start..REMOTE.end, epoch.now());
            self.network.flow_rules("del", &flows)
        });
        locks.is_pinned.store(false, Ordering::Relaxed);
        result
    }

    fn interrupt_backup(&mut self, server: usize, short: Time) -> Result<()> {
        let (epoch, snapshot) = (self.epoch, self.save()?);
        self.restore(server, &snapshot, false)?;
        epoch.pace(300 * MS + self.rng.below(800 * MS));
        self.while_killed(&[server], |_| {
            epoch.pace(SECOND + short / 3);
            Ok(())
        })?;
        epoch.pace(BACKUP_RESTART_TIME);
        Ok(())
    }

    /// Restores a foreign snapshot between two identical blocking queries. A server caches only its last few
    /// responses, so watchers that the restore woke would evict the first query's response before it is reused.
    fn restore_unwatched(&mut self, server: usize) -> Result<()> {
        let epoch = self.epoch;
        epoch.is_quiet.store(true, Ordering::Relaxed);
        epoch.suspend_watchers.store(true, Ordering::Relaxed);
        retry("a write that wakes every watcher", || Ok(epoch.write_all(0)))?;
        let foreign = self.foreign_snapshot()?;
        let (key, wait) = ((Group::Cold, self.rng.below(Group::KEYS)), 50 * MS);
        let index = foreign.view[&key].map_or(1, |row| row.index);
        let target = format!(
            "/v1/kv/{}?consistent&wait={wait}us&index={index}",
            epoch.name(key)
        );
        let poll = || {
            for endpoint in ENDPOINTS {
                let read = Read {
                    target: target.clone(),
                    endpoint,
                    cursor: Cursor::Index,
                    wait,
                    ..Read::default()
                };
                epoch.read(&mut epoch.client(endpoint), read, empty_view([key]));
            }
        };
        poll();
        self.restore(server, &foreign, true)?;
        poll();
        epoch.suspend_watchers.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn log(&self, text: &str) -> Result<()> {
        Ok(writeln!(stderr(), "{:>10} {text}", self.epoch.now())?)
    }

    fn while_killed(
        &mut self,
        victims: &[usize],
        during: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        for &server in victims.iter().filter(|victim| SERVERS.contains(victim)) {
            self.epoch.count_store_reads(server);
        }
        victims
            .iter()
            .try_for_each(|&victim| self.cluster.server_mut(victim).kill())?;
        self.log(&format!("  killed {victims:?}"))?;
        during(self)?;
        victims
            .iter()
            .try_for_each(|&victim| self.cluster.server_mut(victim).relaunch())
    }

    fn while_dropping(
        &mut self,
        links: &[(usize, usize)],
        during: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let (epoch, start) = (self.epoch, self.epoch.now());
        let delay = |until| {
            for endpoints in [AGENTS, REMOTE] {
                if links.iter().any(|(from, _)| endpoints.contains(from)) {
                    epoch.set_delayed_until(endpoints, until);
                }
            }
        };
        delay(Time::MAX);
        links
            .iter()
            .try_for_each(|&(from, to)| self.network.drop_rule("add", from, to))?;
        self.log(&format!("  dropping {links:?}"))?;
        during(self)?;
        links
            .iter()
            .try_for_each(|&(from, to)| self.network.drop_rule("del", from, to))?;
        // TCP doubles its retransmission timeout, so a connection can stay silent for as long again. After a long
        // fault, the agent has closed the connection.
        let end = epoch.now();
        delay(end + (end - start).min(LONG_FAULT / 2));
        Ok(())
    }

    fn pause(&self, victim: usize, duration: Time) -> Result<()> {
        self.cluster.server(victim).pause()?;
        self.log(&format!("  paused {victim}"))?;
        self.epoch.pace(duration);
        self.cluster.server(victim).signal(Signal::CONT)
    }

    /// Waits until every endpoint accepts a write. After a cut of the link, a client in `dc2` must also get the lock.
    fn await_recovery(&mut self, fault: Fault) -> Result<()> {
        let ended = self.epoch.now();
        self.log("  ended")?;
        for endpoint in ENDPOINTS {
            ensure!(
                !self.cluster.server_mut(endpoint).has_exited()?,
                "process {endpoint} exited"
            );
            let mut client = self.epoch.client(endpoint);
            retry(&format!("a write at endpoint {endpoint}"), || {
                Ok(client.put(&in_dc1(endpoint, "/v1/kv/recovered"), "")?.is_true())
            })?;
        }
        if matches!(fault, Fault::CutLink | Fault::CutLinkBriefly) {
            retry("a client in dc2 to acquire the lock", || {
                Ok(remote::has_acquired_since(&self.epoch.history(), ended))
            })?;
        }
        self.log("  recovered")
    }

    fn count_tombstone_gc(&self) {
        let page = self.epoch.client(0).get("/v1/agent/metrics?format=prometheus");
        let is_positive = |line: &str| line.contains("\"reap_tombstones\"") && !line.ends_with(" 0");
        if page.is_ok_and(|page| page.text().lines().any(is_positive)) {
            self.epoch.count("tombstone GC");
        }
    }

    /// Saves a snapshot, which counts as a read of every key. A scratch server reveals its contents.
    fn save(&mut self) -> Result<Snapshot> {
        let (endpoint, sent) = (self.rng.pick(ENDPOINTS), self.epoch.now());
        let file = wait_until("a snapshot to be saved", RECOVERY_TIMEOUT, || {
            let response = self
                .epoch
                .client(endpoint)
                .get(&in_dc1(endpoint, "/v1/snapshot"))?;
            Ok((response.status == 200).then_some(response.body))
        })?;
        let received = self.epoch.now();
        let scratch = scratch_server()?;
        let response = scratch.put("/v1/snapshot", &file)?;
        ensure!(
            response.status == 200,
            "failed to restore a saved snapshot: {}",
            response.text()
        );
        let view = contents(self.epoch, &scratch)?;
        let mut history = self.epoch.history();
        history.reads.push(Read {
            target: "/v1/snapshot".to_owned(),
            endpoint,
            // The download has no deadline.
            wait: received - sent,
            sent,
            waiting_since: sent,
            received,
            view: view.clone(),
            ..Read::default()
        });
        Ok(Snapshot { file, view })
    }

    /// Builds a cluster that writes other values at the indexes that this cluster's keys have now.
    fn foreign_snapshot(&self) -> Result<Snapshot> {
        let own = contents(self.epoch, self.cluster.server(0))?;
        let mut writes = BTreeMap::<u64, Vec<_>>::new();
        for (&key, row) in &own {
            if let Some(row) = row {
                writes
                    .entry(row.index)
                    .or_default()
                    .push((key, Action::Write(self.epoch.new_value())));
            }
        }
        let scratch = scratch_server()?;
        let (mut client, mut last_index) = (scratch.client(), 0);
        for (index, actions) in writes {
            if last_index + 10 < index {
                client.put("/v1/operator/adopt", json!({"IndexAbove": index - 5}).to_string())?;
            }
            while last_index + 1 < index {
                let response = client.put("/v1/kv/padding?explain", self.epoch.new_value().to_string())?;
                last_index = response
                    .header("X-Lictor-Modify-Index")
                    .context("a write has no index")?
                    .parse()?;
            }
            client.put("/v1/txn", self.epoch.transaction(&actions))?;
            last_index += 1;
        }
        write_ballast(self.epoch, &mut client)?;
        remote::write_permanent_data(&mut client)?;
        let view = contents(self.epoch, &scratch)?;
        for (own, foreign) in own
            .values()
            .zip(view.values())
            .filter_map(|(own, foreign)| own.zip(*foreign))
        {
            self.epoch.history().colliding_indexes.insert(foreign.index);
            if own.index == foreign.index {
                self.epoch.count("colliding index");
            }
        }
        let file = client.get("/v1/snapshot")?.body;
        Ok(Snapshot { file, view })
    }

    /// Restores a snapshot through `server` or a client agent, and records every attempt.
    fn restore(&mut self, server: usize, snapshot: &Snapshot, is_foreign: bool) -> Result<()> {
        let endpoint = if self.rng.below(3) == 0 {
            self.rng.pick(AGENTS)
        } else {
            server
        };
        retry("a snapshot to be restored", || {
            // A restore with an unknown outcome weakens the checks for the rest of the epoch, so wait for a leader.
            ensure!(self.epoch.client(endpoint).put("/v1/kv/recovered", "")?.is_true());
            let sent = self.epoch.now();
            let response = self.epoch.client(endpoint).put("/v1/snapshot", &snapshot.file);
            let acknowledged = response
                .as_ref()
                .is_ok_and(|it| it.status == 200)
                .then(|| self.epoch.now());
            if !had_no_effect(&response) {
                let mut history = self.epoch.history();
                let during = sent..acknowledged.unwrap_or(Time::MAX);
                history.restores.push(Restore { during, is_foreign });
                for (&key, row) in &snapshot.view {
                    let action = row.map_or(Action::Delete, |row| Action::Write(row.value));
                    history.write(key, action, sent, acknowledged);
                }
            }
            let outcome = response.map(|response| (response.status, response.text()));
            self.log(&format!(
                "  restore through {endpoint}, sent at {sent}: {outcome:?}"
            ))?;
            Ok(acknowledged.is_some())
        })
    }
}

/// Returns both directions of the links between two sets of hosts.
fn links_between(hosts: Range<usize>, peers: &Range<usize>) -> Vec<(usize, usize)> {
    let pairs = hosts.flat_map(|host| peers.clone().map(move |peer| (host, peer)));
    pairs
        .filter(|(a, b)| a != b)
        .flat_map(|(a, b)| [(a, b), (b, a)])
        .collect()
}

fn retry(description: &str, mut attempt: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_until(description, RECOVERY_TIMEOUT, || Ok(attempt()?.then_some(())))
}

/// Returns the epoch's keys as `server` has them.
pub(crate) fn contents(epoch: &Epoch, server: &Server) -> Result<View> {
    let response = server.get(&format!("/v1/kv/{}?recurse&stale", epoch.prefix))?;
    epoch.apply(empty_view(all_keys()), &response.body, false)
}

pub(crate) fn scratch_server() -> Result<Server> {
    Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })
}

fn write_ballast(epoch: &Epoch, client: &mut Client) -> Result<()> {
    for number in 0..2 {
        let response = client.put(
            &format!("/v1/kv/{}{BALLAST}-{number}", epoch.prefix),
            vec![b'x'; 400_000],
        )?;
        ensure!(response.is_true(), "{}", response.text());
    }
    Ok(())
}
