use lictor_proto::{RaftId, Term};

use crate::core::test_cluster::TestCluster;
use crate::log::SplitMix;
use crate::{Config, Input, SimDisk};

const SEEDS: u64 = 40;
const STEP_MS: u64 = 10;

/// Starts a cluster whose links each have a one-way delay of `delay_ms` plus up to a fifth. The election timeouts
/// are random but fixed, so members with equal ones never drift apart by chance.
fn slow_cluster(count: u64, delay_ms: u64, seed: u64) -> TestCluster {
    let mut random = SplitMix(seed);
    let mut cluster = TestCluster::new(count);
    for from in 1..=count {
        let config = Config {
            election_ticks_fixed: Some(15 + usize::try_from(random.below(15)).unwrap()),
            ..Config::new(RaftId(from), 1)
        };
        cluster.start(config, SimDisk::default());
        for to in 1..=count {
            let jitter_ms = random.below(delay_ms / 5 + 1);
            cluster.delays_ms.insert((from, to), delay_ms + jitter_ms);
        }
    }
    cluster
}

fn run(cluster: &mut TestCluster, duration_ms: u64) {
    for _ in 0..duration_ms / STEP_MS {
        cluster.advance(STEP_MS);
        cluster.settle();
    }
}

/// Runs until a leader has committed an entry of its term. Returns that leader and the elapsed milliseconds.
fn elect(cluster: &mut TestCluster) -> Option<(u64, u64)> {
    (1..3000).find_map(|steps| {
        run(cluster, STEP_MS);
        let leader = cluster.leader()?;
        let has_committed = cluster.node(leader).core.has_committed_in_term;
        has_committed.then_some((leader, steps * STEP_MS))
    })
}

fn terms(cluster: &TestCluster) -> Vec<Term> {
    let nodes = cluster.nodes.values();
    nodes.map(|node| node.core.status().term).collect()
}

/// Bootstraps clusters and stops leaders for as long as a quorum remains. Checks that each leader is stable, and
/// returns the duration of the slowest election in milliseconds.
fn slowest_election_ms(delay_ms: u64) -> u64 {
    let mut slowest_ms = 0;
    for (count, seed) in (0..SEEDS).flat_map(|seed| [(3, seed), (5, seed)]) {
        let mut cluster = slow_cluster(count, delay_ms, seed);
        for stopped in 0..=count / 2 {
            let case = format!("seed {seed}, {stopped} of {count} members stopped");
            let (leader, elapsed_ms) = elect(&mut cluster).unwrap_or_else(|| panic!("{case}: no leader"));
            slowest_ms = slowest_ms.max(elapsed_ms);
            let before = terms(&cluster);
            run(&mut cluster, 8 * delay_ms + 10 * seed);
            assert_eq!(
                (cluster.leader(), terms(&cluster)),
                (Some(leader), before),
                "{case}"
            );
            cluster.nodes.remove(&leader);
        }
    }
    slowest_ms
}

#[test]
fn election_with_a_delay_of_150_ms_takes_less_than_5_s() {
    let slowest_ms = slowest_election_ms(150);

    assert!(slowest_ms < 5000, "{slowest_ms} ms");
}

#[test]
fn election_with_a_delay_of_300_ms_takes_less_than_10_s() {
    let slowest_ms = slowest_election_ms(300);

    assert!(slowest_ms < 10_000, "{slowest_ms} ms");
}

#[test]
fn election_on_a_lan_takes_one_timeout() {
    let slowest_ms = slowest_election_ms(0);

    assert!(slowest_ms <= 600, "{slowest_ms} ms");
}

#[test]
fn long_quorum_loss_does_not_delay_the_next_election() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.isolated.extend([1, 2, 3]);
    run(&mut cluster, 20_000);

    cluster.isolated.clear();
    let (leader, elapsed_ms) = elect(&mut cluster).unwrap();

    assert!(elapsed_ms <= 600, "{elapsed_ms} ms");
    assert_eq!(cluster.node(leader).core.backoff.factor(), 1);
}

#[test]
fn leadership_transfer_on_a_slow_link_takes_one_term() {
    let mut cluster = slow_cluster(3, 300, 1);
    let (leader, _) = elect(&mut cluster).unwrap();
    run(&mut cluster, 1000);
    let (target, term) = (leader % 3 + 1, terms(&cluster)[0]);

    cluster.input(leader, Input::TransferLeadership(RaftId(target)));
    run(&mut cluster, 5000);

    assert_eq!(cluster.leader(), Some(target));
    assert_eq!(terms(&cluster), [Term(term.0 + 1); 3]);
}

#[test]
fn rival_that_cannot_win_does_not_prevent_an_election() {
    for seed in 0..SEEDS {
        let mut cluster = slow_cluster(3, 300, seed);
        // Member 1 ranks highest and keeps requesting pre-votes, but receives no response.
        cluster.blocked_links.extend([(2, 1), (3, 1)]);

        assert!(elect(&mut cluster).is_some(), "seed {seed}");
    }
}

/// The delays change, so that members have different factors, and leaders that have backed off hold leases.
#[test]
fn backoff_never_breaks_a_lease() {
    let mut backed_off_leases = 0;
    for seed in 0..SEEDS {
        let mut random = SplitMix(seed);
        let mut cluster = slow_cluster(3, 100, seed);
        for id in 1..=3 {
            cluster.node(id).clock_rate = 95 + random.below(11);
        }
        for _ in 0..2000 {
            if random.below(150) == 0 {
                cluster.blocked_links.clear();
                let id = 1 + random.below(3);
                if random.below(2) == 0 {
                    cluster.blocked_links.extend((1..=3).map(|to| (id, to)));
                }
                for delay_ms in cluster.delays_ms.values_mut() {
                    *delay_ms = [0, 0, 100, 100, 300][usize::try_from(random.below(5)).unwrap()];
                }
            }
            run(&mut cluster, STEP_MS);
            let checked = cluster.check_leases();
            checked.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            let has_backed_off = |id: &u64| cluster.nodes[id].core.backoff.factor() > 1;
            backed_off_leases += (1..=3)
                .filter(has_backed_off)
                .filter(|id| cluster.has_lease(*id))
                .count();
        }
    }
    assert!(backed_off_leases > 500, "{backed_off_leases}");
}
