//! Several clusters under test, each of which is a datacenter.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::{Cluster, join_address, node_config, wan_address};
use crate::network::Network;
use crate::server::{NodeConfig, Server, ServerOptions};
use crate::wait::wait_until;

/// Timeout for all servers to reach all datacenters.
const FEDERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Datacenters named `dc1`, `dc2` and so on. Methods identify one by its number, counted from 1 like its name.
///
/// In network namespaces, each server has its own host, and each datacenter has one more for a client agent. A firewall
/// passes only the server RPC port and the WAN port between datacenters, and only between servers.
#[derive(Debug)]
pub struct Federation {
    /// Dropped before the network, so that no process keeps a namespace alive.
    datacenters: Vec<Datacenter>,
    network: Option<Network>,
}

#[derive(Debug)]
struct Datacenter {
    cluster: Cluster,
    servers: Vec<NodeConfig>,
    /// The template for client agents.
    agent: NodeConfig,
    hcl: String,
    token: String,
}

impl Federation {
    /// Allocates loopback ports for datacenters with these numbers of servers. Starts no process.
    pub fn on_loopback(sizes: &[usize]) -> Result<Self> {
        Self::new(sizes, None)
    }

    /// Like [`Self::on_loopback`], but in network namespaces. Returns `None` if those are not permitted.
    pub fn in_namespaces(sizes: &[usize]) -> Result<Option<Self>> {
        let Some(network) = Network::new(u8::try_from(sizes.iter().sum::<usize>() + sizes.len())?)? else {
            return Ok(None);
        };
        let federation = Self::new(sizes, Some(network))?;
        federation.add_firewall()?;
        Ok(Some(federation))
    }

    fn new(sizes: &[usize], network: Option<Network>) -> Result<Self> {
        let mut hosts = 0..;
        let mut next = |number, expect| match (&network, hosts.next()) {
            (Some(network), Some(host)) => network.node_config(host, number, expect),
            _ => node_config(number, Ipv4Addr::LOCALHOST, expect),
        };
        let mut datacenters = Vec::new();
        for (at, &size) in sizes.iter().enumerate() {
            let servers = (0..size)
                .map(|number| next(number, size))
                .collect::<Result<Vec<_>>>()?;
            datacenters.push(Datacenter {
                cluster: Cluster::from_configs(servers.clone()),
                servers,
                agent: next(size, 0)?,
                hcl: format!("datacenter = \"dc{}\"\n", at + 1),
                token: String::new(),
            });
        }
        Ok(Self { datacenters, network })
    }

    fn add_firewall(&self) -> Result<()> {
        let mut rules = Vec::new();
        for (at, from) in self.datacenters.iter().enumerate() {
            let others = (self.datacenters.iter().enumerate()).filter(|(other, _)| *other != at);
            for (_, to) in others {
                for (a, b) in pairs(from.hosts(), to.hosts()) {
                    rules.push(format!("rule add pref 300 from {a} to {b} blackhole\n"));
                }
                for (a, b) in from
                    .servers
                    .iter()
                    .flat_map(|a| to.servers.iter().map(move |b| (a.address, b)))
                {
                    for port in [b.server_port, b.serf_wan_port] {
                        let b = b.address;
                        rules.push(format!(
                            "rule add pref 200 from {a} to {b} ipproto tcp dport {port} lookup main\n"
                        ));
                        rules.push(format!(
                            "rule add pref 200 from {b} to {a} ipproto tcp sport {port} lookup main\n"
                        ));
                    }
                }
            }
        }
        self.network()?.run_on_router(rules)
    }

    fn network(&self) -> Result<&Network> {
        self.network
            .as_ref()
            .context("the datacenters are not in network namespaces")
    }

    /// Adds HCL configuration for the servers and client agents of a datacenter that are launched later.
    pub fn add_hcl(&mut self, datacenter: usize, hcl: &str) {
        self.datacenters[datacenter - 1].hcl.extend([hcl, "\n"]);
    }

    /// Sets the ACL token used for the readiness checks of a datacenter.
    pub fn set_token(&mut self, datacenter: usize, token: &str) {
        token.clone_into(&mut self.datacenters[datacenter - 1].token);
    }

    /// Starts all servers, and waits until each reaches all other datacenters. Every datacenter but the first has one server of
    /// the first in `retry_join_wan`.
    pub fn start(&mut self) -> Result<()> {
        let join = format!("retry_join_wan = [\"{}\"]", self.wan_address(1, 0));
        for datacenter in 1..=self.datacenters.len() {
            self.launch(datacenter, if datacenter == 1 { "" } else { &join })?;
        }
        for datacenter in &mut self.datacenters {
            datacenter.cluster.await_ready()?;
        }
        self.await_federated()
    }

    /// Launches the servers of one datacenter with further HCL configuration, without waiting for them.
    pub fn launch(&mut self, datacenter: usize, server_hcl: &str) -> Result<()> {
        let Datacenter {
            cluster,
            servers,
            hcl,
            token,
            ..
        } = &mut self.datacenters[datacenter - 1];
        for number in 0..servers.len() {
            cluster.launch_with(number, |options| {
                (options.hcl, options.token) = (format!("{hcl}{server_hcl}"), token.clone());
            })?;
        }
        Ok(())
    }

    /// Waits until every server lists all other datacenters, and gets their leaders' addresses from them.
    pub fn await_federated(&self) -> Result<()> {
        let servers = || {
            self.datacenters.iter().flat_map(|dc| {
                dc.cluster
                    .all()
                    .into_iter()
                    .map(|number| dc.cluster.server(number))
            })
        };
        wait_until("all servers to reach all datacenters", FEDERATION_TIMEOUT, || {
            for (server, datacenter) in
                servers().flat_map(|server| (1..=self.datacenters.len()).map(move |dc| (server, dc)))
            {
                let response = server.get(&format!("/v1/status/leader?dc=dc{datacenter}"))?;
                let has_leader = response.status == 200 && response.text().contains(':');
                ensure!(
                    has_leader,
                    "{} to dc{datacenter}: {}",
                    server.http_addr(),
                    response.text()
                );
            }
            Ok(Some(()))
        })
    }

    /// Starts a client agent in a datacenter, and waits until it is ready. The caller owns the agent.
    pub fn start_client_agent(&self, datacenter: usize, name: &str, hcl: &str) -> Result<Server> {
        let datacenter = &self.datacenters[datacenter - 1];
        Server::start_with(ServerOptions {
            node_config: Some(NodeConfig {
                name: name.to_owned(),
                namespace: datacenter.agent.namespace.clone(),
                retry_join: datacenter.servers.iter().map(join_address).collect(),
                ..node_config(0, datacenter.agent.address, 0)?
            }),
            hcl: format!("{}{hcl}", datacenter.hcl),
            token: datacenter.token.clone(),
            client: true,
            ..ServerOptions::default()
        })
    }

    /// Returns the cluster of a datacenter.
    pub fn cluster(&self, datacenter: usize) -> &Cluster {
        &self.datacenters[datacenter - 1].cluster
    }

    /// Returns the cluster of a datacenter, mutably.
    pub fn cluster_mut(&mut self, datacenter: usize) -> &mut Cluster {
        &mut self.datacenters[datacenter - 1].cluster
    }

    /// Returns a server that has been launched. `number` counts from 0 in each datacenter.
    pub fn server(&self, datacenter: usize, number: usize) -> &Server {
        self.cluster(datacenter).server(number)
    }

    /// Returns a server that has been launched, mutably.
    pub fn server_mut(&mut self, datacenter: usize, number: usize) -> &mut Server {
        self.cluster_mut(datacenter).server_mut(number)
    }

    /// Returns the address that other datacenters use to join a server, as `host:port`.
    pub fn wan_address(&self, datacenter: usize, number: usize) -> String {
        wan_address(&self.datacenters[datacenter - 1].servers[number])
    }

    /// Drops all packets between two datacenters, or passes them again if `is_cut` is false.
    ///
    /// # Errors
    ///
    /// Returns an error if the datacenters are not in network namespaces, or if the `ip` command fails.
    pub fn set_cut(&self, one: usize, other: usize, is_cut: bool) -> Result<()> {
        let (one, other) = (&self.datacenters[one - 1], &self.datacenters[other - 1]);
        self.set_dropped(pairs(one.hosts(), other.hosts()), is_cut)
    }

    /// Drops all packets between one server and all other datacenters, or passes them again if `is_cut` is false.
    pub fn set_server_cut(&self, datacenter: usize, number: usize, is_cut: bool) -> Result<()> {
        let others = (self.datacenters.iter().enumerate()).filter(|(at, _)| *at != datacenter - 1);
        let own = vec![self.datacenters[datacenter - 1].servers[number].address];
        self.set_dropped(
            pairs(own, others.flat_map(|(_, other)| other.hosts()).collect()),
            is_cut,
        )
    }

    /// Drops all packets between one server and the other servers of its own datacenter.
    pub fn cut_from_peers(&self, datacenter: usize, number: usize) -> Result<()> {
        let servers = &self.datacenters[datacenter - 1].servers;
        let own = servers[number].address;
        let others = servers
            .iter()
            .map(|server| server.address)
            .filter(|address| *address != own);
        self.set_dropped(pairs(vec![own], others.collect()), true)
    }

    fn set_dropped(&self, pairs: Vec<(Ipv4Addr, Ipv4Addr)>, is_dropped: bool) -> Result<()> {
        let verb = if is_dropped { "add" } else { "del" };
        let directions = pairs.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]);
        (self.network()?).run_on_router(
            directions.map(|(a, b)| format!("rule {verb} pref 150 from {a} to {b} blackhole\n")),
        )
    }

    /// Runs a test on these datacenters. On failure, prints the end of each server's log.
    pub fn run_test(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let result = test(&mut self);
        if let Err(error) = &result {
            for (at, datacenter) in self.datacenters.iter().enumerate() {
                writeln!(
                    std::io::stderr(),
                    "==== dc{}\n{}",
                    at + 1,
                    datacenter.cluster.log_tails()
                )?;
            }
            // Rust's test harness prints the error only after all tests, far from these logs.
            writeln!(std::io::stderr(), "the test failed: {error:#}")?;
        }
        result
    }
}

impl Datacenter {
    fn hosts(&self) -> Vec<Ipv4Addr> {
        self.servers
            .iter()
            .chain([&self.agent])
            .map(|node| node.address)
            .collect()
    }
}

fn pairs(from: Vec<Ipv4Addr>, to: Vec<Ipv4Addr>) -> Vec<(Ipv4Addr, Ipv4Addr)> {
    let to = to.into_boxed_slice();
    from.into_iter()
        .flat_map(|a| to.iter().map(move |b| (a, *b)))
        .collect()
}
