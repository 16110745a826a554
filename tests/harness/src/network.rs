//! A virtual network for partitions. Each node runs in its own network namespace, and a router namespace between
//! them drops selected traffic.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, node_config};
use crate::ports::free_port;

/// Number of addresses per test network. The first four belong to the link between the test and the router.
const SUBNET_SIZE: u8 = 64;

/// A router namespace with a link to each server and one to the test. Deleted on drop.
#[derive(Debug)]
pub struct Network {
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
    ///
    /// # Errors
    ///
    /// Returns an error if an `ip` command fails.
    pub fn new(servers: u8) -> Result<Option<Self>> {
        static COUNT: AtomicU8 = AtomicU8::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        // A reserved port is a number that no concurrent test has. It selects one of the subnets in 10.64.0.0/10.
        let [_, second, third, fourth] = (u32::from(free_port()?) * u32::from(SUBNET_SIZE)).to_be_bytes();
        let network = Self {
            tag: format!("lt{:x}n{count}", std::process::id()),
            base: (64 + second, third, fourth),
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
    ///
    /// # Errors
    ///
    /// Returns an error if the `ip` command fails.
    pub fn drop_rule(&self, verb: &str, from: usize, to: usize) -> Result<()> {
        let to = self.server(u8::try_from(to)?);
        ip(&format!(
            "-n {} rule {verb} iif s{from} to {to} blackhole",
            self.router()
        ))
    }

    /// Limits the traffic to a server to `kbits` kilobits per second.
    ///
    /// # Errors
    ///
    /// Returns an error if the `tc` command fails.
    pub fn limit_rate(&self, to: usize, kbits: u32) -> Result<()> {
        ip(&format!(
            "netns exec {} tc qdisc replace dev s{to} root tbf rate {kbits}kbit burst 128kb latency 20ms",
            self.router()
        ))
    }

    /// Returns a cluster with one node in each namespace and `bootstrap_expect` set to `expect`.
    ///
    /// # Errors
    ///
    /// Returns an error if no port is free.
    pub fn cluster(&self, expect: usize) -> Result<Cluster> {
        let node_configs = (0..self.servers)
            .map(|number| {
                let mut node_config = node_config(number.into(), self.server(number), expect)?;
                node_config.namespace = Some(self.namespace(number));
                Ok(node_config)
            })
            .collect::<Result<Vec<_>>>()?;
        Ok(Cluster::from_configs(node_configs))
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
