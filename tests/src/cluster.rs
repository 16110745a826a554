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

use crate::server::{Options, Seat, Server, free_port};
use crate::wait::until;

/// Timeout for the servers to agree on a leader or on their state.
const AGREE_LIMIT: Duration = Duration::from_secs(60);

/// Servers that are configured to join each other, addressed by number.
#[derive(Debug)]
pub struct Cluster {
    seats: Vec<Seat>,
    hcl: String,
    token: String,
    servers: Vec<Option<Server>>,
}

impl Cluster {
    /// Allocates loopback ports for `count` servers with `bootstrap_expect` set to `expect`. Starts no
    /// process.
    ///
    /// # Errors
    ///
    /// Returns an error if no port is free.
    pub fn plan(count: usize, expect: usize) -> Result<Self> {
        let seats = (0..count)
            .map(|number| seat(number, Ipv4Addr::LOCALHOST, expect))
            .collect::<Result<_>>()?;
        Ok(Self::of(seats))
    }

    /// Creates a cluster from node configurations, and sets each node's `retry_join` to all of the nodes.
    pub fn of(mut seats: Vec<Seat>) -> Self {
        let join: Vec<String> = seats.iter().map(join_address).collect();
        for seat in &mut seats {
            seat.join.clone_from(&join);
        }
        let servers = seats.iter().map(|_| None).collect();
        Self {
            seats,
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
    ///
    /// # Errors
    ///
    /// Returns an error if a server exits or does not become ready.
    pub fn start(&mut self) -> Result<()> {
        for number in 0..self.seats.len() {
            if self.servers[number].is_none() {
                self.launch(number)?;
            }
        }
        self.await_ready()
    }

    /// Launches a server for the first time, without waiting for it.
    ///
    /// # Errors
    ///
    /// Returns an error if the process cannot be spawned.
    pub fn launch(&mut self, number: usize) -> Result<()> {
        self.launch_with(number, |_| {})
    }

    /// Like [`Self::launch`], but lets `customize` change the server's options first.
    ///
    /// # Errors
    ///
    /// See [`Self::launch`].
    pub fn launch_with(&mut self, number: usize, change: impl FnOnce(&mut Options)) -> Result<()> {
        let mut options = Options {
            seat: Some(self.seats[number].clone()),
            hcl: self.hcl.clone(),
            token: self.token.clone(),
            ..Options::default()
        };
        change(&mut options);
        self.servers[number] = Some(Server::launch(options)?);
        Ok(())
    }

    /// Starts a client agent that joins this cluster, and waits until it is ready. The caller owns the agent;
    /// the cluster does not track it.
    ///
    /// # Errors
    ///
    /// Returns an error if the agent exits or does not become ready.
    pub fn client_agent(&self, name: &str) -> Result<Server> {
        let mut agent = self.launch_client_agent(name, "")?;
        agent.await_ready()?;
        Ok(agent)
    }

    /// Launches a client agent with extra HCL configuration, without waiting for it.
    ///
    /// # Errors
    ///
    /// Returns an error if the process cannot be spawned.
    pub fn launch_client_agent(&self, name: &str, hcl: &str) -> Result<Server> {
        let mut seat = seat(0, Ipv4Addr::LOCALHOST, 0)?;
        name.clone_into(&mut seat.name);
        seat.join = self.seats.iter().map(join_address).collect();
        Server::launch(Options {
            seat: Some(seat),
            hcl: format!("{} {hcl}", self.hcl),
            token: self.token.clone(),
            client: true,
            ..Options::default()
        })
    }

    /// Allocates ports for one more server that will join the others, and returns its number. Does not launch
    /// it.
    ///
    /// # Errors
    ///
    /// Returns an error if no port is free.
    pub fn add(&mut self) -> Result<usize> {
        let mut seat = seat(self.seats.len(), Ipv4Addr::LOCALHOST, self.seats[0].expect)?;
        seat.join = self.seats.iter().map(join_address).collect();
        self.seats.push(seat);
        self.servers.push(None);
        Ok(self.seats.len() - 1)
    }

    /// Returns a server's node configuration, so that a test can change it before launch.
    pub fn seat_mut(&mut self, number: usize) -> &mut Seat {
        &mut self.seats[number]
    }

    /// Waits until all launched servers are ready.
    ///
    /// # Errors
    ///
    /// Returns an error if a server exits or does not become ready.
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
    pub fn others(&self, than: usize) -> Vec<usize> {
        self.all().into_iter().filter(|&number| number != than).collect()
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
    pub fn http(&self, of: &[usize]) -> Vec<SocketAddr> {
        of.iter().map(|&number| self.server(number).http()).collect()
    }

    /// Waits until the servers in `among` agree on a leader that is one of them, and returns its number.
    ///
    /// # Errors
    ///
    /// Returns an error on timeout.
    pub fn leader(&self, among: &[usize]) -> Result<usize> {
        until("the servers to agree on a leader", AGREE_LIMIT, || {
            let mut found = None;
            for &number in among {
                let answer = self.server(number).get("/v1/status/leader")?.json()?;
                let named = among.iter().copied().find(|&other| {
                    let seat = self.server(other).seat();
                    answer == json!(format!("{}:{}", seat.address, seat.server))
                });
                if named.is_none() || found.is_some() && found != named {
                    bail!("server {number} reports the leader as {answer}");
                }
                found = named;
            }
            Ok(found)
        })
        .with_context(|| self.words())
    }

    /// Waits until stale reads on all servers in `among` return the same keys and sessions. Returns the keys
    /// with their values.
    ///
    /// # Errors
    ///
    /// Returns an error if the servers still differ at the timeout.
    pub fn same(&self, among: &[usize]) -> Result<BTreeMap<String, String>> {
        let dump = until("the servers to converge", AGREE_LIMIT, || {
            let mut first: Option<(usize, Value)> = None;
            for &number in among {
                let dump = dump(self.server(number))?;
                match &first {
                    Some((other, expected)) if *expected != dump => {
                        bail!(
                            "state of server {number} differs from server {other}: {}",
                            difference(expected, &dump)
                        )
                    }
                    Some(_) => {}
                    None => first = Some((number, dump)),
                }
            }
            Ok(first.map(|(_, dump)| dump))
        })
        .with_context(|| self.words())?;
        rows(&dump[0])
    }

    /// Returns the last log lines of every server.
    pub fn words(&self) -> String {
        let words = self.servers.iter().flatten().map(|server| {
            format!(
                "---- {} (HTTP {}): {}",
                server.node(),
                server.http(),
                server.log_tail()
            )
        });
        words.collect::<Vec<_>>().join("\n")
    }

    /// Runs a test on this cluster. On failure, keeps each server's log and data directory and prints their
    /// paths.
    ///
    /// # Errors
    ///
    /// Returns the test's error.
    pub fn trial(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let result = test(&mut self);
        if result.is_err() {
            let words = self.words();
            writeln!(std::io::stderr(), "{words}")?;
            for server in self.servers.iter_mut().flatten() {
                let name = server.node().to_owned();
                writeln!(std::io::stderr(), "{name}: {}", server.keep_files().display())?;
            }
        }
        result
    }
}

/// Creates a node configuration with free ports.
///
/// # Errors
///
/// Returns an error if no port is free.
pub fn seat(number: usize, address: Ipv4Addr, expect: usize) -> Result<Seat> {
    Ok(Seat {
        name: format!("server-{number}"),
        address,
        http: free_port()?,
        server: free_port()?,
        serf_lan: free_port()?,
        expect,
        join: Vec::new(),
        namespace: None,
    })
}

/// Returns the address that other agents use to join this node.
pub fn join_address(seat: &Seat) -> String {
    format!("{}:{}", seat.address, seat.serf_lan)
}

/// Reads a server's keys, KV index and sessions from its local state, using stale reads.
fn dump(server: &Server) -> Result<Value> {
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

fn rows(list: &Value) -> Result<BTreeMap<String, String>> {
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

/// Describes the first difference between two dumps.
fn difference(expected: &Value, found: &Value) -> String {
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
///
/// # Errors
///
/// Returns an error if the directory cannot be removed.
pub fn wipe(server: &Server) -> Result<()> {
    fs::remove_dir_all(server.data_dir()).context("failed to delete the server's data directory")
}
