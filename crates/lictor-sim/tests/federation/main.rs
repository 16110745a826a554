//! Simulates the discovery of datacenters, with network partitions, restarts, and replaced servers and clusters.
//!
//! `LICTOR_FEDERATION_SEEDS` sets the number of random runs.

#![expect(clippy::panic, reason = "the helpers of a test report a violated invariant")]

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_core::{DatacenterLink, LinkStatus, present_servers};
use lictor_proto::is_recovered_cluster;
use lictor_proto::v1::federation_change::Change;
use lictor_proto::v1::{FederationChange, MembersContext, WanRemoval};

use crate::model::{Traffic, World};

/// The time within which all tables and links are right after the last fault has ended.
const CONVERGES_WITHIN: Duration = Duration::from_secs(30);

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Creates the datacenters. All but the first are configured to join one server of the first.
fn federation(seed: u64, datacenters: usize, servers: usize) -> World {
    let mut world = World::new(seed);
    for datacenter in 0..datacenters {
        let addresses = (0..servers).map(|server| format!("10.{datacenter}.0.{server}:8302"));
        let seeds = Vec::from_iter((datacenter > 0).then(|| "10.0.0.0:8302".to_owned()));
        world.add_cluster(&format!("dc{datacenter}"), addresses.collect(), &seeds);
    }
    world
}

fn link<'a>(world: &'a World, server: usize, datacenter: &str) -> Option<&'a DatacenterLink> {
    let mut links = world.servers[server].discovery.as_ref()?.links();
    links.find(|(name, _)| *name == datacenter).map(|(_, link)| link)
}

/// Checks that the server chosen for each datacenter belongs to the cluster that is recorded under that datacenter's name.
fn check_choice(world: &World, at: usize) {
    let Some(discovery) = &world.servers[at].discovery else {
        return;
    };
    for (name, link) in discovery.links() {
        let Some(chosen) = link.chosen() else { continue };
        let server = usize::try_from(chosen.raft_id.0 - 1).unwrap_or(usize::MAX);
        let cluster = &world.clusters[world.servers[server].cluster];
        let recorded = world
            .membership_of(at)
            .federation()
            .get(name)
            .map(|row| &row.cluster_id[..]);
        assert!(
            cluster.name == name
                && recorded.is_some_and(|id| id == cluster.id || is_recovered_cluster(&cluster.id, id)),
            "server {at} has chosen server {server} of another cluster for {name}"
        );
    }
}

/// Checks every change of each cluster's table of datacenters. A cluster may be added only after a handshake with it, and may
/// replace another only after `force-leave -wan` or `lictor recover`.
fn check_history(world: &World) {
    for cluster in &world.clusters {
        for pair in cluster.log.windows(2) {
            for row in pair[1].federation().all() {
                let old = pair[0].federation().all().find(|old| old.name == row.name);
                if old.is_some_and(|old| old.cluster_id == row.cluster_id) {
                    continue;
                }
                let has_met = |(own, other): &([u8; 16], [u8; 16])| {
                    own[..10] == cluster.id[..10] && row.cluster_id == other[..]
                };
                assert!(
                    world.handshakes.iter().any(has_met),
                    "{} has recorded {} from hearsay",
                    cluster.name,
                    row.name
                );
                assert!(
                    old.is_none_or(
                        |old| old.is_released || is_recovered_cluster(&row.cluster_id, &old.cluster_id)
                    ),
                    "{} has replaced the cluster of {}",
                    cluster.name,
                    row.name
                );
            }
        }
    }
}

/// Checks that each server of these clusters lists exactly the members of the others, and has chosen one that is running.
fn check_converged(world: &World, current: &[usize]) {
    let address = |id: u64| {
        world.servers[usize::try_from(id - 1).unwrap_or(usize::MAX)]
            .address
            .clone()
    };
    for &own in current {
        let others = current
            .iter()
            .filter(|other| **other != own)
            .map(|other| &world.clusters[*other]);
        let expected: BTreeMap<_, BTreeSet<_>> = others
            .map(|other| {
                (
                    other.name.clone(),
                    other.members().into_iter().map(|id| (id, address(id))).collect(),
                )
            })
            .collect();
        for id in world.clusters[own].members() {
            let at = usize::try_from(id - 1).unwrap_or(usize::MAX);
            let listed: BTreeMap<_, BTreeSet<_>> = (world.membership_of(at).federation().listed())
                .map(|row| {
                    (
                        row.name.clone(),
                        present_servers(row)
                            .map(|server| (server.raft_id, server.address.clone()))
                            .collect(),
                    )
                })
                .collect();
            assert_eq!(listed, expected, "the table of server {at}");
            for (name, servers) in &expected {
                let chosen = link(world, at, name).and_then(DatacenterLink::chosen);
                let chosen = chosen.unwrap_or_else(|| panic!("server {at} has no server in {name}"));
                assert!(
                    servers.contains(&(chosen.raft_id.0, chosen.address.clone())),
                    "server {at} uses {chosen:?}"
                );
            }
        }
    }
}

/// A random run. `current` has the position of each datacenter's cluster.
struct Run {
    world: World,
    current: Vec<usize>,
    moves: usize,
}

impl Run {
    fn member(&mut self, cluster: usize) -> usize {
        let members = self.world.clusters[cluster].members();
        usize::try_from(members[self.world.pick(members.len())] - 1).unwrap_or(0)
    }

    fn new_address(&mut self, cluster: usize) -> String {
        self.moves += 1;
        format!("10.{cluster}.1.{}:8302", self.moves)
    }

    fn inject_fault(&mut self) {
        let (one, other) = (
            self.world.pick(self.current.len()),
            self.world.pick(self.current.len()),
        );
        let (cluster, name) = (self.current[one], |at: usize| format!("dc{at}"));
        let server = self.member(cluster);
        match self.world.pick(12) {
            0 | 1 if one != other => self
                .world
                .cuts
                .extend([(name(one), name(other)), (name(other), name(one))]),
            0..=2 => self
                .world
                .cuts
                .retain(|(a, b)| *a != name(one) && *b != name(one)),
            3 => self.world.stop(server, other % 2 == 0),
            4 | 5 => self.world.start(server),
            6 => self.world.servers[server].is_lagging ^= true,
            7 => self.world.clusters[cluster].has_leader ^= true,
            8 | 9 => self.replace_server(cluster, server),
            10 => self.force_leave(self.current[other], &name(one), |_, number| number == 0),
            _ => self.recover(one, server),
        }
    }

    /// Replaces a member with a new server. It may get the name or the address of the old one, which may keep running.
    fn replace_server(&mut self, cluster: usize, old: usize) {
        let mut members = self.world.clusters[cluster].members();
        members.retain(|id| *id != old as u64 + 1);
        // Never replace the first server. The others are configured with its address, and could otherwise lose contact with the
        // datacenter permanently.
        if !self.world.clusters[cluster].has_leader || old == 0 {
            return;
        }
        let old_row = self.world.clusters[cluster]
            .membership()
            .get(lictor_proto::RaftId(old as u64 + 1));
        let old_name = old_row.map(|row| row.name.clone()).unwrap_or_default();
        let (mut address, keeps_address) = (self.new_address(cluster), self.world.pick(2) == 0);
        if keeps_address {
            address.clone_from(&self.world.servers[old].address);
        }
        if keeps_address || self.world.pick(2) == 0 {
            self.world.stop(old, true);
        }
        let name = if self.world.pick(2) == 0 {
            old_name
        } else {
            format!("new-{}", self.moves)
        };
        let row = self
            .world
            .add_server(cluster, &name, address, &["10.0.0.0:8302".to_owned()]);
        members.push(row.raft_id);
        let context = MembersContext {
            servers: vec![row],
            ..MembersContext::default()
        };
        self.world.clusters[cluster].change(members, &context);
        self.world.start(self.world.servers.len() - 1);
    }

    /// Runs `force-leave -wan` in a cluster for the selected servers of another datacenter.
    fn force_leave(&mut self, cluster: usize, datacenter: &str, is_selected: impl Fn(&str, usize) -> bool) {
        let (prune, cluster) = (self.world.pick(2) == 0, &mut self.world.clusters[cluster]);
        let row = cluster
            .membership()
            .federation()
            .all()
            .find(|row| row.name == datacenter);
        let servers = row.into_iter().flat_map(|row| row.servers.iter().enumerate());
        let changes = servers
            .filter(|(at, server)| is_selected(&server.name, *at))
            .map(|(_, server)| FederationChange {
                change: Some(Change::Removed(WanRemoval {
                    datacenter: datacenter.to_owned(),
                    name: server.name.clone(),
                    prune,
                })),
            });
        let changes = changes.collect();
        cluster.federate(changes);
    }

    /// Runs `lictor recover` on one server. The others are lost.
    fn recover(&mut self, datacenter: usize, survivor: usize) {
        let old = self.current[datacenter];
        if datacenter == 0 {
            return;
        }
        for id in self.world.clusters[old].members() {
            self.world.stop(usize::try_from(id - 1).unwrap_or(0), true);
        }
        let address = self.world.servers[survivor].address.clone();
        let row = self.world.add_server(
            self.world.clusters.len(),
            "survivor",
            address,
            &["10.0.0.0:8302".to_owned()],
        );
        let (mut id, membership) = (
            self.world.clusters[old].id,
            self.world.membership_of(survivor).with_sole_member(row),
        );
        id[11] += 1;
        self.world.clusters.push(model::Cluster {
            name: format!("dc{datacenter}"),
            id,
            log: vec![membership],
            has_leader: true,
        });
        self.current[datacenter] = self.world.clusters.len() - 1;
        self.world.start(self.world.servers.len() - 1);
    }

    /// Ends all faults, and stops the servers that are no longer members.
    fn heal(&mut self) {
        self.world.cuts.clear();
        let members: Vec<_> = self
            .current
            .iter()
            .flat_map(|at| self.world.clusters[*at].members())
            .collect();
        self.world
            .clusters
            .iter_mut()
            .for_each(|cluster| cluster.has_leader = true);
        for at in 0..self.world.servers.len() {
            self.world.servers[at].is_lagging = false;
            match (
                members.contains(&(at as u64 + 1)),
                self.world.servers[at].discovery.is_some(),
            ) {
                (true, false) => self.world.start(at),
                (false, true) => self.world.stop(at, true),
                _ => {}
            }
        }
    }
}

#[test]
fn tables_converge_after_random_faults_and_never_mix_clusters() {
    let seeds = std::env::var("LICTOR_FEDERATION_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(100) {
        let mut run = Run {
            world: federation(seed, 4, 3),
            current: (0..4).collect(),
            moves: 0,
        };
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for _ in 0..40 {
                let pause = Duration::from_millis(run.world.random.below(4000));
                run.world.run(pause, check_choice);
                run.inject_fault();
            }
            run.heal();
            run.world.run(CONVERGES_WITHIN, check_choice);
            check_history(&run.world);
            check_converged(&run.world, &run.current);
            let before = run.world.traffic.log_entries;
            run.world.run(seconds(10), check_choice);
            assert_eq!(run.world.traffic.log_entries, before, "the tables keep changing");
        }));
        assert!(outcome.is_ok(), "seed {seed}");
    }
}

#[test]
fn rebuilt_cluster_is_refused_by_each_datacenter_until_its_force_leave() {
    let mut run = Run {
        world: federation(1, 3, 3),
        current: vec![0, 1, 3],
        moves: 0,
    };
    run.world.run(seconds(5), check_choice);
    let addresses: Vec<_> = (6..9).map(|at| run.world.servers[at].address.clone()).collect();
    (6..9).for_each(|at| run.world.stop(at, false));
    run.world
        .add_cluster("dc2", addresses, &["10.0.0.0:8302".to_owned()]);
    let status = |run: &Run, server| link(&run.world, server, "dc2").map(|link| link.status.clone());

    run.world.run(seconds(60), check_choice);
    assert_eq!(
        [status(&run, 0), status(&run, 3)],
        [Some(LinkStatus::Down), Some(LinkStatus::Down)]
    );

    run.force_leave(0, "dc2", |_, _| true);
    run.world.run(seconds(15), check_choice);
    assert!(matches!(status(&run, 0), Some(LinkStatus::Up(_))));
    assert_eq!(status(&run, 3), Some(LinkStatus::Down));

    run.force_leave(1, "dc2", |_, _| true);
    run.world.run(seconds(15), check_choice);
    check_history(&run.world);
    check_converged(&run.world, &run.current);
}

#[test]
fn datacenter_that_cannot_be_reached_is_not_recorded_from_hearsay() {
    let mut world = federation(2, 3, 3);
    world
        .cuts
        .extend([("dc1", "dc2"), ("dc2", "dc1")].map(|(a, b)| (a.to_owned(), b.to_owned())));

    world.run(seconds(60), check_choice);
    assert!(link(&world, 3, "dc0").is_some() && link(&world, 3, "dc2").is_none());

    world.cuts.clear();
    world.run(seconds(10), check_choice);
    check_converged(&world, &[0, 1, 2]);
}

#[test]
fn silent_server_is_avoided_within_three_seconds() {
    for seed in 0..50 {
        let mut world = federation(seed, 2, 3);
        world.run(seconds(5) + Duration::from_millis(seed * 20), check_choice);
        let chosen = |world: &World| {
            link(world, 0, "dc1")
                .and_then(DatacenterLink::chosen)
                .map(|chosen| chosen.raft_id.0)
        };
        let before = chosen(&world).unwrap();

        world.stop(usize::try_from(before - 1).unwrap(), true);

        world.run(seconds(3), |world, _| {
            assert!(chosen(world).is_some(), "seed {seed}: requests have failed");
        });
        assert_ne!(chosen(&world), Some(before), "seed {seed}");
    }
}

#[test]
fn cut_fails_requests_within_five_seconds_and_is_forgotten_within_ten() {
    for (seed, cut_seconds) in (0..50).zip([8, 20, 600].into_iter().cycle()) {
        let mut world = federation(seed, 2, 3);
        world.run(seconds(5) + Duration::from_millis(seed * 20), check_choice);
        let status = |world: &World| link(world, 0, "dc1").unwrap().status.clone();
        world
            .cuts
            .extend([("dc0", "dc1"), ("dc1", "dc0")].map(|(a, b)| (a.to_owned(), b.to_owned())));

        world.run(seconds(5), check_choice);
        assert_eq!(status(&world), LinkStatus::Silent, "seed {seed}");
        world.run(seconds(cut_seconds - 5), check_choice);
        assert_eq!(status(&world), LinkStatus::Down, "seed {seed}");

        world.cuts.clear();
        world.run(seconds(10), check_choice);
        check_converged(&world, &[0, 1]);
    }
}

#[test]
fn thirty_datacenters_of_five_servers_cost_one_small_greeting_per_datacenter_and_second() {
    let mut world = federation(3, 30, 5);
    world.run(seconds(10), |_, _| ());
    check_converged(&world, &(0..30).collect::<Vec<_>>());
    assert!(world.traffic.log_entries <= 30 * 100, "{:?}", world.traffic);

    world.traffic = Traffic::default();
    world.run(seconds(5), |_, _| ());

    let Traffic {
        greetings,
        bytes,
        handshakes,
        log_entries,
    } = world.traffic;
    assert!(
        greetings <= 150 * 29 * 6 && bytes <= greetings * 32,
        "{:?}",
        world.traffic
    );
    assert_eq!((handshakes, log_entries), (0, 0));
    assert!((0..150).all(|server| world.connections(server) == 29));
}

#[test]
#[should_panic(expected = "from hearsay")]
fn checker_detects_a_datacenter_without_a_handshake() {
    let mut world = federation(4, 2, 1);
    world.run(seconds(5), check_choice);
    world.handshakes.clear();
    check_history(&world);
}

#[test]
#[should_panic(expected = "of another cluster")]
fn checker_detects_a_chosen_server_of_another_cluster() {
    let mut world = federation(5, 2, 1);
    world.run(seconds(5), check_choice);
    world.clusters[1].id = [0xff; 16];
    check_choice(&world, 0);
}
