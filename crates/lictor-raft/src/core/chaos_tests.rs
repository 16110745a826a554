//! Randomized fault test of three members under message loss, reordering and duplication, slow disks, a slow
//! apply thread and power loss.
//!
//! Checks that the members agree on every applied entry, that no acknowledged command is lost, and that the
//! cluster makes progress once the faults stop.

use std::collections::{BTreeMap, BTreeSet};

use lictor_proto::{LogIndex, RaftId, Term};

use super::test_cluster::{self, TestCluster};
use crate::log::SplitMix;
use crate::{Config, Input, ProposalId, ReadId, RejectReason};

const MEMBERS: u64 = 3;
const STEPS: u64 = 1000;

/// Returns a configuration that retains almost no log, so that snapshots are needed often. The appends of
/// member 1 hold one entry each, so it often defers them to its next step.
fn config(id: u64, incarnation: u64) -> Config {
    let default = test_cluster::config(id, incarnation);
    Config {
        max_append_bytes: if id == 1 { 32 } else { default.max_append_bytes },
        trailing_entries: 0,
        max_retained_entries: 3,
        follower_timeout_ms: 60,
        ..default
    }
}

#[derive(Default)]
struct History {
    /// The entry at each index, as applied by the first member to reach that index.
    applied: BTreeMap<LogIndex, (Term, bytes::Bytes)>,
    leaders: BTreeMap<Term, u64>,
    acknowledged: BTreeSet<bytes::Bytes>,
    /// Commands that were reported as overwritten by another leader's entry, and so must never be applied.
    replaced: BTreeSet<bytes::Bytes>,
    /// For each read, the highest index that any member had applied when the read started.
    reads: BTreeMap<(u64, ReadId), LogIndex>,
}

impl History {
    fn check(&mut self, cluster: &mut TestCluster) -> Result<(), String> {
        for (&id, node) in &cluster.nodes {
            let status = node.core.status();
            if status.is_leader && *self.leaders.entry(status.term).or_insert(id) != id {
                return Err(format!("two leaders were elected in term {}", status.term));
            }
            let mut previous = LogIndex(1);
            for entry in &node.applied {
                if entry.index.0 != previous.0 + 1 {
                    return Err(format!(
                        "member {id} applied index {} directly after index {previous}",
                        entry.index
                    ));
                }
                previous = entry.index;
                let current = (entry.term, entry.data.clone());
                let first = self.applied.entry(entry.index).or_insert_with(|| current.clone());
                if *first != current {
                    return Err(format!(
                        "member {id} applied a conflicting entry at index {}",
                        entry.index
                    ));
                }
                if entry.proposal.is_some() {
                    self.acknowledged.insert(entry.data.clone());
                }
            }
            for (ProposalId(id), reason) in &node.rejected {
                if *reason == RejectReason::Replaced {
                    self.replaced.insert(format!("command {id}").into());
                }
            }
            for (read, index) in &node.reads {
                if self.reads.get(&(id, *read)).is_some_and(|floor| index < floor) {
                    return Err(format!(
                        "stale read: member {id} got read index {index}, which precedes an \
                         acknowledged write"
                    ));
                }
            }
            if cluster.has_lease(id) && status.commit < self.last_applied() {
                return Err(format!(
                    "stale lease read: member {id} has commit index {}, which precedes an \
                     acknowledged write",
                    status.commit
                ));
            }
        }
        cluster.check_leases()
    }

    fn last_applied(&self) -> LogIndex {
        self.applied.keys().next_back().copied().unwrap_or_default()
    }
}

fn step(cluster: &mut TestCluster, random: &mut SplitMix, history: &mut History, number: u64) {
    let id = 1 + random.below(MEMBERS);
    match random.below(100) {
        0..30 => cluster.tick(),
        30..50 => cluster.propose(id, number * 10..number * 10 + 1 + random.below(4)),
        50..58 => {
            let read = ReadId(number);
            history.reads.insert((id, read), history.last_applied());
            let leased = random.below(2) == 0;
            cluster.input(
                id,
                Input::ReadIndex {
                    id: read,
                    allow_lease: leased,
                },
            );
        }
        58..70 => cluster.node(id).stall_disk = random.below(3) == 0,
        70..80 => cluster.node(id).stall_apply = random.below(3) == 0,
        80..82 => {
            cluster.isolated.clear();
            if random.below(2) == 0 {
                cluster.isolated.insert(id);
            }
        }
        82..84 => {
            cluster.blocked_links.clear();
            if random.below(2) == 0 {
                cluster.blocked_links.insert((id, 1 + random.below(MEMBERS)));
            }
        }
        84..86 => cluster.input(id, Input::TransferLeadership(RaftId(1 + random.below(MEMBERS)))),
        86..88 => cluster.node(id).paused = random.below(3) == 0,
        88..90 => cluster.node(id).stall_install = random.below(2) == 0,
        90..93 => {
            let rate = cluster.node(id).clock_rate;
            let (disk, _) = cluster.crash(id, random.next_u64());
            cluster.start(config(id, number), disk);
            cluster.node(id).clock_rate = rate;
        }
        93 => {
            // Isolate the leader long enough for another member to be elected.
            let id = cluster.leader().unwrap_or(id);
            cluster.isolated = BTreeSet::from([id]);
            cluster.propose(id, number * 10..number * 10 + 2);
            for _ in 0..20 {
                cluster.tick();
                while cluster.step() {}
            }
            cluster.isolated.clear();
        }
        _ => cluster.flush(id),
    }
    // The network drops, duplicates and reorders messages.
    for _ in 0..random.below(3) {
        let count = cluster.network.len() as u64;
        if count > 1 {
            let (one, two) = (random.below(count), random.below(count));
            let (one, two) = (usize::try_from(one).unwrap(), usize::try_from(two).unwrap());
            match random.below(8) {
                0 => drop(cluster.network.remove(one)),
                1 => cluster.network.push_back(cluster.network[one].clone()),
                _ => cluster.network.swap(one, two),
            }
        }
    }
    for _ in 0..random.below(12) {
        cluster.step();
    }
}

#[test]
fn random_faults_preserve_agreement_and_acknowledged_writes() {
    let (mut acknowledged, mut replaced, mut reads, mut installs, mut leases) = (0, 0, 0, 0, 0);
    for seed in 0..60 {
        let mut random = SplitMix(seed);
        let mut history = History::default();
        let mut cluster = TestCluster::with_settings(MEMBERS, config);
        for (id, rate) in [(1, 95), (2, 100), (3, 105)] {
            // Vary with the seed which member has the slow clock.
            cluster.node(1 + (id + seed) % MEMBERS).clock_rate = rate;
        }
        for number in 1..STEPS {
            leases += cluster.nodes.keys().filter(|&&id| cluster.has_lease(id)).count();
            step(&mut cluster, &mut random, &mut history, number);
            history
                .check(&mut cluster)
                .unwrap_or_else(|error| panic!("seed {seed}, step {number}: {error}"));
        }

        cluster.isolated.clear();
        cluster.blocked_links.clear();
        for node in cluster.nodes.values_mut() {
            (node.stall_disk, node.stall_apply) = (false, false);
            (node.stall_install, node.paused) = (false, false);
        }
        cluster.settle();
        cluster.tick_until(|cluster| cluster.leader().is_some());
        cluster.ticks(80);
        let leader = cluster.leader().unwrap();
        cluster.propose(leader, 1_000_000..1_000_001);
        cluster.ticks(10);

        history
            .check(&mut cluster)
            .unwrap_or_else(|error| panic!("seed {seed}, after the faults stopped: {error}"));
        for (&id, node) in &cluster.nodes {
            let data: BTreeSet<_> = node.applied.iter().map(|entry| entry.data.clone()).collect();
            assert!(
                data.contains("command 1000000".as_bytes()),
                "seed {seed}: member {id} did not catch up"
            );
            assert!(
                history.acknowledged.is_subset(&data),
                "seed {seed}: member {id} lost an acknowledged command"
            );
            assert!(
                history.replaced.is_disjoint(&data),
                "seed {seed}: member {id} applied a command that was reported as replaced"
            );
        }
        replaced += history.replaced.len();
        acknowledged += history.acknowledged.len();
        installs += cluster.installed;
        reads += cluster.nodes.values().map(|node| node.reads.len()).sum::<usize>();
    }
    assert!(
        acknowledged > 600 && replaced > 15 && reads > 150 && installs > 20 && leases > 500,
        "the runs covered too few events: {acknowledged} writes, {replaced} replaced proposals, \
         {reads} reads, {installs} snapshots, {leases} leases"
    );
}

#[test]
fn checker_detects_conflicting_entries() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..2);
    cluster.settle();
    let mut history = History::default();
    assert_eq!(history.check(&mut cluster), Ok(()));

    cluster.node(2).applied[1].term = Term(77);

    assert!(
        history
            .check(&mut cluster)
            .unwrap_err()
            .starts_with("member 2 applied a conflicting entry")
    );
}

#[test]
fn checker_detects_a_stale_read() {
    let mut cluster = TestCluster::with_leader(3);
    let mut history = History::default();
    history.reads.insert((1, ReadId(1)), LogIndex(9));

    cluster.node(1).reads.push((ReadId(1), LogIndex(8)));

    assert!(history.check(&mut cluster).is_err());
}
