//! Collects the facts for the membership checkers, and gives the servers their health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_core::HEALTH_CHECK;
use lictor_node::ClusterMembership;
use lictor_proto::v1::{CheckRow, NodeRow, Register};
use lictor_proto::{Command, LogIndex, RaftId};
use lictor_raft::{EntryKind, LogEntry};

use super::{SECOND, World};
use crate::invariants::{CheckResult, ensure, membership};
use crate::server::{Micros, SimServer, Takeover};

/// A server is caught up if it has applied what the cluster had applied this long before the leader's probes.
const RECENT: Micros = 8 * SECOND;
/// A server hears from another if its last contact is more recent than this.
const HEARD_WITHIN: Duration = Duration::from_secs(2);

/// The history that the checkers need.
#[derive(Debug, Default)]
pub(super) struct MembershipWatch {
    /// Whether the servers register their `serfHealth` checks in this run.
    pub(super) has_health_checks: bool,
    /// For each machine, the time at which its last process ended, and the highest index that an ended process had applied.
    failures: BTreeMap<u64, (Micros, LogIndex)>,
    /// The highest applied index of any server, by time.
    applied: BTreeMap<Micros, LogIndex>,
    probes: BTreeMap<u64, Probes>,
    /// The time since which a dead voter has been the only fault, and the voters at that time.
    dead_voter_since: Option<(Micros, BTreeSet<u64>)>,
}

/// The moment at which a leader last probed the members.
#[derive(Debug, Default)]
struct Probes {
    at: Micros,
    /// The pairs (listener, speaker) of servers that were in contact.
    contacts: Vec<(u64, u64)>,
}

fn voters(membership: &ClusterMembership) -> BTreeSet<u64> {
    membership.members().voters().map(|voter| voter.0).collect()
}

fn applied(server: &SimServer) -> Option<LogIndex> {
    server.state().map(|state| state.applied().0)
}

impl World {
    /// Records that the process of `id` is about to end.
    pub(super) fn record_failure(&mut self, id: u64) {
        if let Some(applied) = self.machine(id).and_then(applied) {
            let failure = self.membership.failures.entry(id).or_default();
            *failure = (self.now, applied.max(failure.1));
        }
        self.membership.dead_voter_since = None;
    }

    /// Records that a packet of `sender` has arrived. A slow transfer can outlive its sender, whose silence begins only then.
    pub(super) fn record_delivery(&mut self, sender: u64) {
        if self.operator.lost == Some(sender) {
            self.membership.dead_voter_since = None;
        }
    }

    pub(super) fn record_probe(&mut self, leader: u64) {
        let pairs = self
            .servers
            .values()
            .flat_map(|listener| self.servers.keys().map(move |speaker| (listener, *speaker)));
        let pairs = pairs.filter(|(listener, speaker)| {
            listener
                .link(*speaker)
                .since_contact
                .is_some_and(|ago| ago < HEARD_WITHIN)
        });
        let contacts = pairs.map(|(listener, speaker)| (listener.id, speaker)).collect();
        self.membership.probes.insert(
            leader,
            Probes {
                at: self.now,
                contacts,
            },
        );
    }

    pub(super) fn check_takeover(&self, server: u64, takeover: &Takeover) -> CheckResult {
        // A replaced server is out of touch with the cluster, and may judge as it likes.
        let is_running = self.servers.contains_key(&server) && self.is_running(takeover.previous);
        membership::check_takeover(server, is_running, takeover.silence)
    }

    /// Checks an entry that `leader` has appended, if it changes the members or fails a health check.
    pub(super) fn check_proposal(&mut self, leader: u64, entry: &LogEntry) -> CheckResult {
        if entry.kind == EntryKind::Normal && !self.membership.has_health_checks {
            return Ok(());
        }
        let Some(before) = self
            .machine(leader)
            .and_then(|leader| Some(leader.process.as_ref()?.node().membership()))
        else {
            return Ok(());
        };
        let Some(after) = before.after_entry(entry) else {
            let Ok(Some(Command::Register(register))) = Command::from_entry_bytes(entry.data.clone()) else {
                return Ok(());
            };
            let failed = register.checks.iter().find(|check| check.status == "critical");
            let failed = failed.and_then(|check| before.by_name(&check.node));
            return failed.map_or(Ok(()), |failed| {
                self.check_failure_verdict(leader, failed.raft_id, &before)
            });
        };
        // A joint configuration still lists the removed servers in its second entry.
        for removed in before
            .servers()
            .filter(|server| !before.members().is_joint() && !after.has_name(&server.name))
        {
            if !self.operator.dismissed.contains(&removed.raft_id) {
                self.check_failure_verdict(leader, removed.raft_id, &before)?;
            }
        }
        let (before, after) = (voters(&before), voters(&after));
        if before == after {
            return Ok(());
        }
        self.trace(|| format!("server {leader} proposes to change the voters from {before:?} to {after:?}"));
        self.stats.voter_changes += 1;
        let watch = &self.membership;
        let probed_at = watch.probes.get(&leader).map_or(0, |probes| probes.at);
        let recent = watch
            .applied
            .range(..probed_at.saturating_sub(RECENT))
            .next_back();
        // Index 1 is the initial state, which a server that joins does not have.
        let required = recent.map_or(LogIndex(1), |(_, index)| LogIndex(1).max(*index));
        let is_ready = |id: &u64| {
            let (running, failure) = (self.servers.get(id).and_then(applied), watch.failures.get(id));
            let was_running = running.is_some() || failure.is_some_and(|(at, _)| *at >= probed_at);
            was_running && running.max(failure.map(|(_, index)| *index)) >= Some(required)
        };
        membership::check_voter_change(&before, &after, &after.iter().copied().filter(is_ready).collect())
    }

    fn check_failure_verdict(&self, leader: u64, member: u64, membership: &ClusterMembership) -> CheckResult {
        // A leader without running peers sends no probes, so its last ones may be old.
        let probes = self
            .membership
            .probes
            .get(&leader)
            .filter(|probes| self.now < probes.at + 2 * SECOND);
        let contacts = probes.iter().flat_map(|probes| &probes.contacts);
        let hearers = contacts
            .filter(|(_, speaker)| *speaker == member)
            .map(|(listener, _)| *listener);
        membership::check_failure_verdict(member, &hearers.collect(), &voters(membership))
    }

    /// Runs the periodic checks on the leader's `members`, and registers a missing health check.
    pub(super) fn watch_membership(&mut self, leader: u64, members: &ClusterMembership) -> CheckResult {
        self.membership.applied.extend(
            self.servers
                .values()
                .filter_map(applied)
                .max()
                .map(|index| (self.now, index)),
        );
        // A replaced server is still a member until its successor has joined.
        let outsiders = self
            .outsiders
            .keys()
            .copied()
            .filter(|id| self.operator.lost != Some(*id));
        membership::check_outsiders(
            &members.servers().map(|server| server.raft_id).collect(),
            &outsiders.collect(),
        )?;
        let halted = self.servers.values().find(|server| server.is_clone());
        ensure(halted.is_none(), || {
            "an original server was refused as a clone".to_owned()
        })?;
        self.watch_dead_voter(members)?;
        let state = self
            .servers
            .get(&leader)
            .and_then(SimServer::state)
            .filter(|_| self.membership.has_health_checks);
        let unregistered = members.servers().find(|server| {
            state
                .as_ref()
                .is_some_and(|state| state.node(&server.name).is_none())
        });
        let Some(server) = unregistered.filter(|server| self.servers.contains_key(&server.raft_id)) else {
            return Ok(());
        };
        let register = registration(&server.name);
        self.with_process(server.raft_id, |process| {
            let node = process.node().clone();
            // A later step tries again.
            process.spawn(Box::pin(async move { drop(node.propose(register).await) }));
        })
    }

    fn watch_dead_voter(&mut self, members: &ClusterMembership) -> CheckResult {
        let (voters, since) = (voters(members), self.membership.dead_voter_since.take());
        let is_healthy = |server: &SimServer| server.process.is_some() && !server.paused;
        let Some(dead) = self
            .operator
            .lost
            .filter(|dead| self.operator.relies_on_autopilot && members.is_voter(RaftId(*dead)))
        else {
            return Ok(());
        };
        if !self.servers.values().all(is_healthy)
            || self.network.has_partition()
            || self.network.bad_snapshots.is_some()
        {
            return Ok(());
        }
        let since = since
            .filter(|(_, then)| *then == voters)
            .map_or(self.now, |(since, _)| since);
        self.membership.dead_voter_since = Some((since, voters));
        membership::check_dead_voter(dead, Duration::from_micros(self.now - since))
    }
}

/// Returns the command with which a server registers itself.
fn registration(name: &str) -> Command {
    Command::Register(Box::new(Register {
        node: Some(NodeRow {
            node: name.to_owned(),
            address: "127.0.0.1".to_owned(),
            ..NodeRow::default()
        }),
        checks: vec![CheckRow {
            node: name.to_owned(),
            check_id: HEALTH_CHECK.to_owned(),
            status: "passing".to_owned(),
            ..CheckRow::default()
        }],
        ..Register::default()
    }))
}
