//! A cluster of server processes under test.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::ports::free_port;
use crate::server::{NodeConfig, Server, ServerOptions};
use crate::wait::wait_until;

/// Timeout for the servers to agree on a leader or on their state.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A test cluster of servers that are configured to join each other. Methods identify a server by its number,
/// counted from 0.
#[derive(Debug)]
pub struct Cluster {
    node_configs: Vec<NodeConfig>,
    hcl: String,
    token: String,
    servers: Vec<Option<Server>>,
}

impl Cluster {
    /// Allocates loopback ports for `count` servers with `bootstrap_expect` set to `expect`. Starts no
    /// process.
    pub fn new(count: usize, expect: usize) -> Result<Self> {
        let node_configs = (0..count)
            .map(|number| node_config(number, Ipv4Addr::LOCALHOST, expect))
            .collect::<Result<_>>()?;
        Ok(Self::from_configs(node_configs))
    }

    /// Creates a cluster from node configurations, and sets each node's `retry_join` to all of the nodes.
    pub fn from_configs(mut node_configs: Vec<NodeConfig>) -> Self {
        let join: Vec<String> = node_configs.iter().map(join_address).collect();
        for node_config in &mut node_configs {
            node_config.retry_join.clone_from(&join);
        }
        let servers = node_configs.iter().map(|_| None).collect();
        Self {
            node_configs,
            hcl: String::new(),
            token: String::new(),
            servers,
        }
    }

    /// Sets extra HCL configuration for all servers launched later.
    #[must_use]
    pub fn with_hcl(mut self, hcl: &str) -> Self {
        hcl.clone_into(&mut self.hcl);
        self
    }

    /// Sets the ACL token used for readiness checks.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        token.clone_into(&mut self.token);
        self
    }

    /// Replaces the extra HCL configuration for all servers launched later.
    pub fn set_hcl(&mut self, hcl: &str) {
        hcl.clone_into(&mut self.hcl);
    }

    /// Launches the servers that have not been launched yet, and waits until all are ready.
    pub fn start(&mut self) -> Result<()> {
        for number in 0..self.node_configs.len() {
            if self.servers[number].is_none() {
                self.launch(number)?;
            }
        }
        self.await_ready()
    }

    /// Launches a server for the first time, without waiting for it.
    pub fn launch(&mut self, number: usize) -> Result<()> {
        self.launch_with(number, |_| {})
    }

    /// Like [`Self::launch`], but lets `customize` change the server's options first.
    pub fn launch_with(&mut self, number: usize, customize: impl FnOnce(&mut ServerOptions)) -> Result<()> {
        let mut options = ServerOptions {
            node_config: Some(self.node_configs[number].clone()),
            hcl: self.hcl.clone(),
            token: self.token.clone(),
            ..ServerOptions::default()
        };
        customize(&mut options);
        self.servers[number] = Some(Server::launch(options)?);
        Ok(())
    }

    /// Returns the log of the server with this HTTP address. For a client agent's address, returns the logs of all servers.
    pub(crate) fn log_behind(&self, address: SocketAddr) -> String {
        let servers = || self.servers.iter().flatten();
        match servers().find(|server| server.http_addr() == address) {
            Some(server) => server.log(),
            None => servers().map(Server::log).collect(),
        }
    }

    /// Starts a client agent that joins this cluster, and waits until it is ready. The caller owns the agent;
    /// the cluster does not track it.
    pub fn start_client_agent(&self, name: &str) -> Result<Server> {
        let mut agent = self.launch_client_agent(name, "")?;
        agent.await_ready()?;
        Ok(agent)
    }

    /// Launches a client agent with extra HCL configuration, without waiting for it.
    pub fn launch_client_agent(&self, name: &str, hcl: &str) -> Result<Server> {
        let mut node_config = node_config(0, Ipv4Addr::LOCALHOST, 0)?;
        name.clone_into(&mut node_config.name);
        node_config.retry_join = self.node_configs.iter().map(join_address).collect();
        Server::launch(ServerOptions {
            node_config: Some(node_config),
            hcl: format!("{} {hcl}", self.hcl),
            token: self.token.clone(),
            client: true,
            ..ServerOptions::default()
        })
    }

    /// Allocates ports for one more server that will join the others, and returns its number. Does not launch
    /// it.
    pub fn add_server(&mut self) -> Result<usize> {
        let mut node_config = node_config(
            self.node_configs.len(),
            Ipv4Addr::LOCALHOST,
            self.node_configs[0].bootstrap_expect,
        )?;
        node_config.retry_join = self.node_configs.iter().map(join_address).collect();
        self.node_configs.push(node_config);
        self.servers.push(None);
        Ok(self.node_configs.len() - 1)
    }

    /// Returns a server's node configuration, so that a test can change it before launch.
    pub fn node_config_mut(&mut self, number: usize) -> &mut NodeConfig {
        &mut self.node_configs[number]
    }

    /// Waits until all launched servers are ready.
    pub fn await_ready(&mut self) -> Result<()> {
        for server in self.servers.iter_mut().flatten() {
            server.await_ready()?;
        }
        Ok(())
    }

    /// Returns the numbers of all launched servers.
    pub fn all(&self) -> Vec<usize> {
        (0..self.servers.len())
            .filter(|&number| self.servers[number].is_some())
            .collect()
    }

    /// Returns the numbers of all launched servers except `excluded`.
    pub fn others(&self, excluded: usize) -> Vec<usize> {
        self.all()
            .into_iter()
            .filter(|&number| number != excluded)
            .collect()
    }

    /// Returns the server with this number.
    ///
    /// # Panics
    ///
    /// Panics if the server has not been launched.
    #[expect(
        clippy::expect_used,
        reason = "using a server before launch is a bug in the test"
    )]
    pub fn server(&self, number: usize) -> &Server {
        self.servers[number]
            .as_ref()
            .expect("the server must be launched before it is used")
    }

    /// Returns the server with this number, mutably.
    ///
    /// # Panics
    ///
    /// Panics if the server has not been launched.
    #[expect(
        clippy::expect_used,
        reason = "using a server before launch is a bug in the test"
    )]
    pub fn server_mut(&mut self, number: usize) -> &mut Server {
        self.servers[number]
            .as_mut()
            .expect("the server must be launched before it is used")
    }

    /// Returns the HTTP addresses of the given servers.
    pub fn http_addrs(&self, numbers: &[usize]) -> Vec<SocketAddr> {
        numbers
            .iter()
            .map(|&number| self.server(number).http_addr())
            .collect()
    }

    /// Waits until the servers in `among` agree on a leader that is one of them, and returns its number.
    pub fn await_leader(&self, among: &[usize]) -> Result<usize> {
        wait_until("the servers to agree on a leader", CONVERGENCE_TIMEOUT, || {
            let mut found = None;
            for &number in among {
                let response = self.server(number).get("/v1/status/leader")?.json()?;
                let reported = among.iter().copied().find(|&other| {
                    let node_config = self.server(other).node_config();
                    response == json!(format!("{}:{}", node_config.address, node_config.server_port))
                });
                if reported.is_none() || found.is_some() && found != reported {
                    bail!("server {number} reports the leader as {response}");
                }
                found = reported;
            }
            Ok(found)
        })
        .with_context(|| self.log_tails())
    }

    /// Waits until stale reads on all servers in `among` return the same keys and sessions. Returns the keys
    /// with their values.
    pub fn await_convergence(&self, among: &[usize]) -> Result<BTreeMap<String, String>> {
        let dump = wait_until("the servers to converge", CONVERGENCE_TIMEOUT, || {
            let mut first: Option<(usize, Value)> = None;
            for &number in among {
                let dump = dump_state(self.server(number))?;
                match &first {
                    Some((other, expected)) if *expected != dump => {
                        bail!(
                            "state of server {number} differs from server {other}: {}",
                            describe_difference(expected, &dump)
                        )
                    }
                    Some(_) => {}
                    None => first = Some((number, dump)),
                }
            }
            Ok(first.map(|(_, dump)| dump))
        })
        .with_context(|| self.log_tails())?;
        decode_keys(&dump[0])
    }

    /// Returns the last log lines of every server.
    pub fn log_tails(&self) -> String {
        let tails = self.servers.iter().flatten().map(|server| {
            format!(
                "---- {} (HTTP {}): {}",
                server.node(),
                server.http_addr(),
                server.log_tail()
            )
        });
        tails.collect::<Vec<_>>().join("\n")
    }

    /// Runs a test on this cluster. On failure, keeps each server's log and data directory and prints their
    /// paths.
    pub fn run_test(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let result = test(&mut self);
        if let Err(error) = &result {
            let tails = self.log_tails();
            writeln!(std::io::stderr(), "{tails}")?;
            for server in self.servers.iter_mut().flatten() {
                let name = server.node().to_owned();
                writeln!(std::io::stderr(), "{name}: {}", server.keep_files().display())?;
            }
            // Rust's test harness prints the error only after all tests, far from these logs.
            writeln!(std::io::stderr(), "the test failed: {error:#}")?;
        }
        result
    }
}

/// Creates a node configuration with free ports.
pub fn node_config(number: usize, address: Ipv4Addr, expect: usize) -> Result<NodeConfig> {
    Ok(NodeConfig {
        name: format!("server-{number}"),
        address,
        http_port: free_port()?,
        server_port: free_port()?,
        serf_lan_port: free_port()?,
        serf_wan_port: free_port()?,
        bootstrap_expect: expect,
        retry_join: Vec::new(),
        namespace: None,
    })
}

/// Returns the address that other agents use to join this node.
pub fn join_address(node_config: &NodeConfig) -> String {
    format!("{}:{}", node_config.address, node_config.serf_lan_port)
}

/// Returns the address that other datacenters use to join this server.
pub fn wan_address(node_config: &NodeConfig) -> String {
    format!("{}:{}", node_config.address, node_config.serf_wan_port)
}

/// Reads a server's keys, KV index and sessions from its local state, using stale reads.
fn dump_state(server: &Server) -> Result<Value> {
    let keys = server.get("/v1/kv/?recurse&stale")?;
    ensure!(
        keys.status == 200 || keys.status == 404,
        "{} {}",
        keys.status,
        keys.text()
    );
    let rows = if keys.status == 404 {
        json!([])
    } else {
        keys.json()?
    };
    let mut sessions = server.get("/v1/session/list?stale")?.json()?;
    if let Some(list) = sessions.as_array_mut() {
        list.sort_by_key(|session| session["ID"].to_string());
    }
    Ok(json!([rows, keys.index()?, sessions]))
}

fn decode_keys(list: &Value) -> Result<BTreeMap<String, String>> {
    let rows = list
        .as_array()
        .context("the response has no JSON array of keys")?
        .iter()
        .map(|row| {
            let key = row["Key"]
                .as_str()
                .context("the response has no Key field")?
                .to_owned();
            let value = STANDARD.decode(row["Value"].as_str().unwrap_or_default())?;
            Ok((key, String::from_utf8_lossy(&value).into_owned()))
        });
    rows.collect()
}

/// Describes the first difference between two servers' states, as returned by `dump_state`.
fn describe_difference(expected: &Value, found: &Value) -> String {
    let list = |dump: &Value| dump[0].as_array().cloned().unwrap_or_default();
    let (a, b) = (list(expected), list(found));
    let at = a.iter().zip(&b).position(|(a, b)| a != b);
    let rows = match at {
        Some(at) => format!("row {at}: {} and {}", a[at], b[at]),
        None => format!("{} and {} rows", a.len(), b.len()),
    };
    format!(
        "{rows}; indexes {} and {}; sessions {} and {}",
        expected[1], found[1], expected[2], found[2]
    )
}

/// Deletes the data directory of a stopped server, so that it restarts as a new server.
pub fn wipe_data_dir(server: &Server) -> Result<()> {
    fs::remove_dir_all(server.data_dir()).context("failed to delete the server's data directory")
}
