//! Network partitions. Each server runs in its own network namespace, and a router namespace between them
//! drops selected traffic.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lictor_tests::{Client, Cluster, Load, node_config, skip};

use crate::{FAST_PROMOTION_HCL, ensure_no_failed_writes, verify_histories, without_election};

/// Number of addresses per test network. The first four belong to the link between the test and the router.
const SUBNET_SIZE: u8 = 64;

/// A router namespace with a link to each server and one to the test. Deleted on drop.
struct Network {
    tag: String,
    /// The test network's base IPv4 address: its second, third and fourth octets.
    base: (u8, u8, u8),
    servers: u8,
}

fn ip(arguments: &str) -> Result<()> {
    let output = Command::new("ip").args(arguments.split(' ')).output()?;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

impl Network {
    /// Creates the network. Returns `None` if network namespaces are not permitted.
    fn new(servers: u8) -> Result<Option<Self>> {
        static COUNT: AtomicU8 = AtomicU8::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let [.., high, low] = std::process::id().to_be_bytes();
        let network = Self {
            tag: format!("lt{:x}{count}", std::process::id()),
            base: (64 + high % 128, low, (count % 4) * SUBNET_SIZE),
            servers,
        };
        if ip(&format!("netns add {}", network.router())).is_err() {
            return Ok(None);
        }
        network.build()?;
        Ok(Some(network))
    }

    fn build(&self) -> Result<()> {
        let router = self.router();
        ip(&format!("netns exec {router} sysctl -qw net.ipv4.ip_forward=1"))?;
        ip(&format!(
            "link add {} type veth peer name test netns {router}",
            self.tag
        ))?;
        ip(&format!("addr add {}/30 dev {}", self.address(1), self.tag))?;
        ip(&format!("link set {} up", self.tag))?;
        ip(&format!("-n {router} addr add {}/30 dev test", self.address(2)))?;
        ip(&format!("-n {router} link set test up"))?;
        ip(&format!(
            "route add {}/26 via {}",
            self.address(0),
            self.address(2)
        ))?;
        for server in 0..self.servers {
            let (namespace, gateway) = (self.namespace(server), self.address(4 * server + 5));
            ip(&format!("netns add {namespace}"))?;
            ip(&format!(
                "-n {router} link add s{server} type veth peer name eth0 netns {namespace}"
            ))?;
            ip(&format!("-n {router} addr add {gateway}/30 dev s{server}"))?;
            ip(&format!("-n {router} link set s{server} up"))?;
            ip(&format!(
                "-n {namespace} addr add {}/30 dev eth0",
                self.server(server)
            ))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
            ip(&format!("-n {namespace} route add default via {gateway}"))?;
        }
        Ok(())
    }

    fn router(&self) -> String {
        format!("{}hub", self.tag)
    }

    fn namespace(&self, server: u8) -> String {
        format!("{}s{server}", self.tag)
    }

    fn address(&self, offset: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, self.base.0, self.base.1, self.base.2 + offset)
    }

    fn server(&self, number: u8) -> Ipv4Addr {
        self.address(4 * number + 6)
    }

    /// Adds or deletes (`verb` is `add` or `del`) a rule that drops packets from one server to another.
    fn drop_rule(&self, verb: &str, from: usize, to: usize) -> Result<()> {
        let to = self.server(u8::try_from(to)?);
        ip(&format!(
            "-n {} rule {verb} iif s{from} to {to} blackhole",
            self.router()
        ))
    }

    fn cluster(&self) -> Result<Cluster> {
        let node_configs = (0..self.servers)
            .map(|number| {
                let mut node_config = node_config(number.into(), self.server(number), self.servers.into())?;
                node_config.namespace = Some(self.namespace(number));
                Ok(node_config)
            })
            .collect::<Result<Vec<_>>>()?;
        Ok(Cluster::from_configs(node_configs).with_hcl(FAST_PROMOTION_HCL))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Deleting a namespace deletes its links. Ignore errors for namespaces that were never created.
        for server in 0..self.servers {
            let _ = ip(&format!("netns del {}", self.namespace(server)));
        }
        let _ = ip(&format!("netns del {}", self.router()));
    }
}

fn with_network(test: impl FnOnce(&Network, &mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(network) = Network::new(3)? else {
        return skip("needs root to create network namespaces");
    };
    network.cluster()?.run_test(|cluster| {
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
        verify_histories(cluster, &[0, 1, 2], &load.stop()?)
    })
}

#[test]
fn fully_partitioned_leader_is_replaced() -> Result<()> {
    partition_leader(Direction::Both)
}

#[test]
fn leader_that_cannot_send_is_replaced() -> Result<()> {
    partition_leader(Direction::Outgoing)
}

#[test]
fn leader_that_cannot_receive_is_replaced() -> Result<()> {
    partition_leader(Direction::Incoming)
}

/// The follower must not force an election during a one-way partition or when the partition heals.
#[test]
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

    let histories = load.stop()?;
    verify_histories(cluster, &[0, 1, 2], &histories)?;
    let term_unchanged = crate::term(cluster, cluster.await_leader(&[0, 1, 2])?)? == term;
    if term_unchanged {
        ensure_no_failed_writes(&histories, "while a follower was partitioned")?;
    }
    Ok(term_unchanged)
}
