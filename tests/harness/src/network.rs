//! A virtual network for partitions. Each node runs in its own network namespace, and a router namespace between
//! them drops selected traffic.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::{Cluster, node_config};
use crate::ports::free_port;
use crate::server::NodeConfig;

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

/// An established TCP connection, as seen from one server's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The address in that namespace.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
    /// The number of packets that the socket has sent, including keepalive probes and acknowledgements.
    pub packets_sent: u64,
}

fn ip(arguments: &str) -> Result<()> {
    ip_output(arguments).map(drop)
}

fn ip_output(arguments: &str) -> Result<String> {
    let output = Command::new("ip").args(arguments.split(' ')).output()?;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

impl Network {
    /// Creates the network. Returns `None` if network namespaces are not permitted.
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

    /// Returns the name of the router's namespace.
    pub fn router(&self) -> String {
        format!("{}hub", self.tag)
    }

    /// Returns the name of a server's namespace.
    pub fn namespace(&self, server: u8) -> String {
        format!("{}s{server}", self.tag)
    }

    fn address(&self, offset: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, self.base.0, self.base.1, self.base.2 + offset)
    }

    fn server(&self, number: u8) -> Ipv4Addr {
        self.address(4 * number + 6)
    }

    /// Adds or deletes (`verb` is `add` or `del`) a rule that drops packets from one server to another.
    pub fn drop_rule(&self, verb: &str, from: usize, to: usize) -> Result<()> {
        let to = self.server(u8::try_from(to)?);
        ip(&format!(
            "-n {} rule {verb} iif s{from} to {to} blackhole",
            self.router()
        ))
    }

    /// Returns the address of a server's namespace.
    pub fn host_address(&self, host: usize) -> Result<Ipv4Addr> {
        Ok(self.server(u8::try_from(host)?))
    }

    /// Returns a command with the program, arguments and environment of `command` that runs in a server's namespace. It also
    /// gets a mount namespace of its own.
    pub fn on_host(&self, host: usize, command: &Command) -> Result<Command> {
        let mut wrapped = Command::new("ip");
        wrapped.args(["netns", "exec", &self.namespace(u8::try_from(host)?)]);
        wrapped.arg(command.get_program()).args(command.get_args());
        wrapped.envs(
            command
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        Ok(wrapped)
    }

    /// Returns the established connections between a server's namespace and other namespaces, including the test's.
    pub fn flows(&self, host: usize) -> Result<Vec<Flow>> {
        let namespace = self.namespace(u8::try_from(host)?);
        let sockets = ip_output(&format!("netns exec {namespace} ss -4HOtni state established"))?;
        let parse = |line: &str| {
            let mut fields = line.split_whitespace().skip(2);
            Some(Flow {
                local: fields.next()?.parse().ok()?,
                peer: fields.next()?.parse().ok()?,
                packets_sent: (fields.find_map(|field| field.strip_prefix("segs_out:")))
                    .map_or(Ok(0), str::parse)
                    .ok()?,
            })
        };
        let flows = (sockets.lines())
            .map(|line| parse(line).with_context(|| format!("unexpected output of ss: {line}")));
        let mut flows = flows.collect::<Result<Vec<_>>>()?;
        flows.retain(|flow| flow.local.ip() != flow.peer.ip());
        Ok(flows)
    }

    /// Adds or deletes (`verb` is `add` or `del`) rules that drop all packets of these connections, as a firewall does after
    /// it has forgotten them. New connections are not affected.
    pub fn flow_rules(&self, verb: &str, flows: &[Flow]) -> Result<()> {
        let directions = flows
            .iter()
            .flat_map(|flow| [(flow.local, flow.peer), (flow.peer, flow.local)]);
        let rule = |(from, to): (SocketAddr, SocketAddr)| {
            let ports = format!("sport {} dport {}", from.port(), to.port());
            format!(
                "rule {verb} pref 100 from {} to {} ipproto tcp {ports} blackhole\n",
                from.ip(),
                to.ip()
            )
        };
        // The set removes duplicate rules, which arise if `flows` lists both ends of a connection.
        self.run_on_router(directions.map(rule).collect::<BTreeSet<_>>())
    }

    /// Runs `ip` commands in the router's namespace. Each ends with a line feed.
    pub(crate) fn run_on_router(&self, commands: impl IntoIterator<Item = String>) -> Result<()> {
        let batch = tempfile::NamedTempFile::new()?;
        std::fs::write(&batch, String::from_iter(commands))?;
        ip(&format!("-n {} -batch {}", self.router(), batch.path().display()))
    }

    /// Limits the traffic to a server to `kbits` kilobits per second.
    pub fn limit_rate(&self, to: usize, kbits: u32) -> Result<()> {
        ip(&format!(
            "netns exec {} tc qdisc replace dev s{to} root tbf rate {kbits}kbit burst 128kb latency 20ms",
            self.router()
        ))
    }

    /// Returns a cluster with one node in each namespace and `bootstrap_expect` set to `expect`.
    pub fn cluster(&self, expect: usize) -> Result<Cluster> {
        let node_configs =
            (0..usize::from(self.servers)).map(|number| self.node_config(number, number, expect));
        Ok(Cluster::from_configs(node_configs.collect::<Result<_>>()?))
    }

    /// Creates the configuration of the node with this number in the namespace `host`.
    pub(crate) fn node_config(&self, host: usize, number: usize, expect: usize) -> Result<NodeConfig> {
        let mut node_config = node_config(number, self.host_address(host)?, expect)?;
        node_config.namespace = Some(self.namespace(u8::try_from(host)?));
        Ok(node_config)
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
