//! Test cluster for the Raft-KV-Demo compatibility mode. Its nodes run Lictor under the program name
//! `raft-kv-demo`, with only that program's flags, in one working directory.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lictor_tests::{Client, Response, Server, ServerOptions, binary, free_port, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for conditions that may be slow on a loaded machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of redirects that a client follows.
const MAX_REDIRECTS: usize = 5;

/// Nodes named `node1`, `node2` and so on, numbered from 1. Running nodes are killed on drop.
#[derive(Debug)]
pub(super) struct DemoCluster {
    nodes: Vec<DemoNode>,
    /// Declared last, so that it is deleted after the nodes are killed.
    dir: TempDir,
}

#[derive(Debug)]
struct DemoNode {
    raddr: u16,
    haddr: u16,
    process: Option<Server>,
}

impl DemoNode {
    fn new() -> Result<Self> {
        Ok(Self {
            raddr: free_port()?,
            haddr: free_port()?,
            process: None,
        })
    }
}

impl DemoCluster {
    /// Allocates ports for `count` nodes, without starting them.
    pub(super) fn new(count: usize) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("lictor-demo-").tempdir()?;
        symlink(binary()?, dir.path().join("raft-kv-demo"))?;
        let nodes = (0..count).map(|_| DemoNode::new()).collect::<Result<_>>()?;
        Ok(Self { nodes, dir })
    }

    /// Allocates ports for one more node.
    pub(super) fn add(&mut self) -> Result<()> {
        self.nodes.push(DemoNode::new()?);
        Ok(())
    }

    /// Starts a cluster. The first node bootstraps, and each other node joins through its predecessor.
    pub(super) fn bootstrap(count: usize) -> Result<Self> {
        let mut nodes = Self::new(count)?;
        nodes.start(1, &["-bootstrap"])?;
        nodes.await_leader(&[1])?;
        for number in 2..=count {
            let member = nodes.haddr(number - 1);
            nodes.start(number, &["-join", &member])?;
            nodes.await_voter(number)?;
        }
        Ok(nodes)
    }

    fn node(&self, number: usize) -> &DemoNode {
        &self.nodes[number - 1]
    }

    pub(super) fn name(number: usize) -> String {
        format!("node{number}")
    }

    pub(super) fn raddr(&self, number: usize) -> String {
        format!("localhost:{}", self.node(number).raddr)
    }

    pub(super) fn haddr(&self, number: usize) -> String {
        format!("localhost:{}", self.node(number).haddr)
    }

    /// Assigns a new HTTP port to a stopped node.
    pub(super) fn change_http_port(&mut self, number: usize) -> Result<()> {
        self.nodes[number - 1].haddr = free_port()?;
        Ok(())
    }

    /// Starts a node and waits until it serves HTTP.
    pub(super) fn start(&mut self, number: usize, flags: &[&str]) -> Result<()> {
        self.launch(number, flags)?;
        wait_until("the node to serve HTTP", TIMEOUT, || {
            if let Some(status) = self.process(number)?.exit_status()? {
                bail!("the node exited with {status}");
            }
            self.get(number, "none", "stale").map(Some)
        })
        .with_context(|| self.log_tail(number))
        .map(drop)
    }

    /// Spawns a node without waiting for it.
    pub(super) fn launch(&mut self, number: usize, flags: &[&str]) -> Result<()> {
        let (name, raddr, haddr) = (Self::name(number), self.raddr(number), self.haddr(number));
        let addresses = ["-id", &name, "-raddr", &raddr, "-haddr", &haddr];
        self.nodes[number - 1].process = Some(Server::launch(ServerOptions {
            program: Some(self.dir.path().join("raft-kv-demo")),
            command_line: Some(addresses.iter().chain(flags).map(ToString::to_string).collect()),
            working_dir: Some(self.dir.path().to_owned()),
            ..ServerOptions::default()
        })?);
        Ok(())
    }

    fn process(&mut self, number: usize) -> Result<&mut Server> {
        let process = self.nodes[number - 1].process.as_mut();
        process.context("the node has not been started")
    }

    /// Waits for a node to exit.
    pub(super) fn await_exit(&mut self, number: usize) -> Result<ExitStatus> {
        wait_until("the node to exit", TIMEOUT, || {
            self.process(number)?.exit_status()
        })
    }

    pub(super) fn signal(&self, number: usize, signal: Signal) -> Result<()> {
        let process = self.node(number).process.as_ref();
        process.context("the node has not been started")?.signal(signal)
    }

    /// Shuts a node down gracefully.
    pub(super) fn stop(&mut self, number: usize) -> Result<()> {
        self.signal(number, Signal::TERM)?;
        let status = self.await_exit(number)?;
        ensure!(status.success(), "{status}: {}", self.log_tail(number));
        Ok(())
    }

    /// Kills a node with `SIGKILL`.
    pub(super) fn kill(&mut self, number: usize) -> Result<()> {
        self.process(number)?.kill()
    }

    /// Deletes the data directory of a stopped node.
    pub(super) fn wipe(&self, number: usize) -> Result<()> {
        let data = self
            .dir
            .path()
            .join(format!("raft-kv-demo-{}", Self::name(number)));
        std::fs::remove_dir_all(&data).with_context(|| data.display().to_string())
    }

    /// Returns the last lines that a node has logged since it was started.
    pub(super) fn log_tail(&self, number: usize) -> String {
        let tail = self.node(number).process.as_ref().map(Server::log_tail);
        format!("node{number}: {}", tail.unwrap_or_default())
    }

    /// Sends a request to a node without following redirects.
    pub(super) fn request(&self, number: usize, method: &str, target: &str, body: &str) -> Result<Response> {
        request(self.node(number).haddr, method, target, body)
    }

    pub(super) fn get(&self, number: usize, key: &str, level: &str) -> Result<Response> {
        self.request(number, "GET", &format!("/key?key={key}&level={level}"), "")
    }

    /// Writes a key with `POST /key` of the Raft-KV-Demo compatibility API.
    pub(super) fn post(&self, number: usize, key: &str, value: &str) -> Result<Response> {
        let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
        self.request(number, "POST", "/key", &body)
    }

    /// Sends a request and follows 307 redirects, keeping the method and body.
    pub(super) fn request_following_redirects(
        &self,
        number: usize,
        method: &str,
        target: &str,
        body: &str,
    ) -> Result<Response> {
        let (mut port, mut target) = (self.node(number).haddr, target.to_owned());
        for _ in 0..MAX_REDIRECTS {
            let response = request(port, method, &target, body)?;
            if response.status != 307 {
                return Ok(response);
            }
            let location = response
                .header("Location")
                .context("the redirect has no Location header")?;
            let rest = location
                .strip_prefix("http://localhost:")
                .context("the redirect points to a host other than localhost")?;
            let (to, path) = rest.split_once('/').context("the redirect URL has no path")?;
            ensure!(to.parse() != Ok(port), "the node redirected to itself");
            port = to.parse()?;
            target = format!("/{path}");
        }
        bail!("more than {MAX_REDIRECTS} redirects")
    }

    /// Waits until one of the nodes serves a consistent read without redirecting, and returns its number.
    pub(super) fn await_leader(&self, among: &[usize]) -> Result<usize> {
        wait_until("a leader to be elected", TIMEOUT, || {
            let is_leader = |number: &usize| {
                let response = self.get(*number, "none", "consistent");
                response.is_ok_and(|response| response.status == 404)
            };
            Ok(among.iter().copied().find(is_leader))
        })
    }

    /// Waits until a node is a voter.
    pub(super) fn await_voter(&self, number: usize) -> Result<()> {
        wait_until("the node to become a voter", TIMEOUT, || {
            let name = Self::name(number);
            let servers = self.servers(number)?;
            let is_this_voter = |server: &Value| server["Node"] == name.as_str() && server["Voter"] == true;
            Ok(servers.iter().any(is_this_voter).then_some(()))
        })
        .with_context(|| self.log_tail(number))
    }

    /// Waits until a stale read on each of the nodes returns `value`.
    pub(super) fn await_value(&self, at: &[usize], key: &str, value: &str) -> Result<()> {
        wait_until("the value to be replicated", TIMEOUT, || {
            for &number in at {
                let response = self.get(number, key, "stale")?;
                ensure!(
                    response.text() == value,
                    "node{number}: {} {}",
                    response.status,
                    response.text()
                );
            }
            Ok(Some(()))
        })
    }

    /// Returns the servers in the leader's Raft configuration.
    fn servers(&self, at: usize) -> Result<Vec<Value>> {
        let config = self
            .request(at, "GET", "/v1/operator/raft/configuration", "")?
            .json()?;
        Ok(config["Servers"]
            .as_array()
            .context("the response has no Servers field")?
            .clone())
    }

    /// Returns the sorted names of all members.
    pub(super) fn members(&self, at: usize) -> Result<Vec<String>> {
        let servers = self.servers(at)?;
        let names = servers
            .iter()
            .map(|server| server["Node"].as_str().unwrap_or_default().to_owned());
        let mut names: Vec<_> = names.collect();
        names.sort();
        Ok(names)
    }

    /// Transfers leadership from one node to another.
    pub(super) fn transfer_leadership(&self, from: usize, to: usize) -> Result<()> {
        let name = Self::name(to);
        let servers = self.servers(from)?;
        let server = servers.iter().find(|server| server["Node"] == name.as_str());
        let id = server
            .and_then(|server| server["ID"].as_str())
            .context("the target node is not a member")?;
        self.request(
            from,
            "POST",
            &format!("/v1/operator/raft/transfer-leader?id={id}"),
            "",
        )
        .map(drop)
    }
}

fn request(port: u16, method: &str, target: &str, body: &str) -> Result<Response> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    Client::new(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).request(method, target, &form, body.as_bytes())
}
