//! Network partitions. Each server runs in its own network namespace, and a router namespace between them
//! drops selected traffic.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::{Client, Cluster, Load, Network, skip};

use crate::client_agent_faults::{Pending, upstream};
use crate::{FAST_PROMOTION_HCL, ensure_no_failed_writes, verify_histories, without_election};

pub(crate) fn with_network(test: impl FnOnce(&Network, &mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(network) = Network::new(3)? else {
        return skip("needs root to create network namespaces");
    };
    network
        .cluster(3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;
            test(&network, cluster)
        })
}

/// Direction of the traffic that is dropped between one server and all others.
#[derive(Debug, Clone, Copy)]
enum Direction {
    Both,
    /// The server's outgoing packets are dropped.
    Outgoing,
    /// The server's incoming packets are dropped.
    Incoming,
}

fn partition(
    network: &Network,
    verb: &str,
    direction: Direction,
    server: usize,
    others: &[usize],
) -> Result<()> {
    for &other in others {
        if matches!(direction, Direction::Both | Direction::Outgoing) {
            network.drop_rule(verb, server, other)?;
        }
        if matches!(direction, Direction::Both | Direction::Incoming) {
            network.drop_rule(verb, other, server)?;
        }
    }
    Ok(())
}

/// Partitions the leader. Checks that a new leader takes over, that no acknowledged write is lost, and that
/// the old leader serves no stale reads.
fn partition_leader(direction: Direction) -> Result<()> {
    with_network(|network, cluster| {
        let old = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(old);
        ensure!(cluster.server(old).put("/v1/kv/k", "old")?.is_true());
        let load = Load::start("load", &cluster.http_addrs(&others));
        load.await_more(50)?;

        partition(network, "add", direction, old, &others)?;
        // A server that still hears from the old leader may keep reporting it, so wait for writes instead of
        // for a new leader.
        load.await_more(150)?;
        ensure!(cluster.server(others[0]).put("/v1/kv/k", "new")?.is_true());
        let mut old_leader: Client = cluster.server(old).client().with_timeout(Duration::from_secs(30));
        for mode in ["default", "consistent"] {
            let response = old_leader.get(&format!("/v1/kv/k?{mode}"))?;
            if response.status == 200 && response.value()? != b"new" {
                bail!(
                    "the partitioned leader served a stale {mode} read: {}",
                    response.text()
                );
            }
        }
        partition(network, "del", direction, old, &others)?;

        load.await_more(50)?;
        cluster.await_leader(&[0, 1, 2])?;
        verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn fully_partitioned_leader_is_replaced() -> Result<()> {
    partition_leader(Direction::Both)
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn leader_that_cannot_send_is_replaced() -> Result<()> {
    partition_leader(Direction::Outgoing)
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn leader_that_cannot_receive_is_replaced() -> Result<()> {
    partition_leader(Direction::Incoming)
}

/// The follower must not force an election during a one-way partition or when the partition heals.
#[test]
#[ignore = "needs root to create network namespaces"]
fn partitioned_follower_does_not_disrupt_the_leader() -> Result<()> {
    with_network(|network, cluster| without_election(|load| partition_follower(network, cluster, load)))
}

/// Partitions a follower under write load. Returns whether the Raft term stayed the same, in which case it
/// also checks that no write failed.
fn partition_follower(network: &Network, cluster: &Cluster, load: &str) -> Result<bool> {
    let leader = cluster.await_leader(&[0, 1, 2])?;
    let term = crate::term(cluster, leader)?;
    let follower = cluster.others(leader)[0];
    let others = cluster.others(follower);
    let load = Load::start(load, &cluster.http_addrs(&others));
    for direction in [Direction::Both, Direction::Incoming, Direction::Outgoing] {
        partition(network, "add", direction, follower, &others)?;
        load.await_more(200)?;
        partition(network, "del", direction, follower, &others)?;
        load.await_more(50)?;
        cluster.await_leader(&[0, 1, 2])?;
    }

    let histories = load.stop(cluster)?;
    verify_histories(cluster, &[0, 1, 2], &histories)?;
    let term_unchanged = crate::term(cluster, cluster.await_leader(&[0, 1, 2])?)? == term;
    if term_unchanged {
        ensure_no_failed_writes(&histories, "while a follower was partitioned")?;
    }
    Ok(term_unchanged)
}

/// An agent whose server fails may first choose one that has long been cut off. That server must not end the agent's watches,
/// because the agent can still find a leader in time.
#[test]
#[ignore = "needs root to create network namespaces"]
fn blocking_query_that_moves_to_a_partitioned_server_keeps_waiting() -> Result<()> {
    with_network(|network, cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let query = Pending::send(&agent, "GET", "/v1/kv/k?index=1000000&wait=10m");
        let in_use = [cluster.await_leader(&[0, 1, 2])?, upstream(cluster, &agent)?];
        let cut_off = (0..3).find(|number| !in_use.contains(number));
        let cut_off = cut_off.context("no server is unused")?;
        let others = cluster.others(cut_off);
        partition(network, "add", Direction::Both, cut_off, &others)?;
        // This read fails only when the server has been without a leader for as long as it holds a request.
        Pending::send(cluster.server(cut_off), "GET", "/v1/kv/k?consistent").expect_within(500, 6.9, 40.0)?;

        let first = upstream(cluster, &agent)?;
        for &number in others.iter().filter(|&&number| number != first) {
            cluster.server(number).pause()?;
        }
        let failed = Instant::now();
        cluster.server_mut(first).kill()?;

        let (response, _) = query.join()?;
        let took = failed.elapsed();
        ensure!(
            response.status == 500 && took > Duration::from_secs(4),
            "status {} after {took:?}",
            response.status
        );
        Ok(())
    })
}
