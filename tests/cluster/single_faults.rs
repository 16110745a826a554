//! While one server stalls, pauses, crashes or loses its leadership, no request fails at another server or at a client agent.
//!
//! `FAULT_ROUNDS` sets how often each fault occurs. `make single-faults` raises it.

use std::io::{Write as _, stderr};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Cluster, Flow, Network, Response, Server, join_address, skip, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::fault_injection_shim::{Shim, with_shim};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, with_cluster};

/// C source of an `LD_PRELOAD` library that blocks every fsync while the flag that `STALL_FLAG` names is set.
const DISK_STALL_SHIM: &str = r#"
static int stalled(const char *name, int fd) {
    while (is_on(getenv("STALL_FLAG"))) usleep(5 * 1000);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}
int fsync(int fd) { return stalled("fsync", fd); }
int fdatasync(int fd) { return stalled("fdatasync", fd); }
"#;

/// Longer than the 7 s for which a request waits for its server.
const LONG_STALL: Duration = Duration::from_secs(9);
pub(crate) const SERVERS: [usize; 3] = [0, 1, 2];

/// Returns the duration of the fault in each round, from 0.5 to 3 s.
fn rounds() -> Result<impl Iterator<Item = Duration>> {
    let count = std::env::var("FAULT_ROUNDS").map_or(Ok(2), |text| text.parse());
    let durations = [1000, 3000, 500, 2000]
        .map(Duration::from_millis)
        .into_iter()
        .cycle();
    Ok(durations.take(count.context("FAULT_ROUNDS must be a whole number")?))
}

/// A client that accepts no failure.
struct StrictClient {
    client: Client,
    longest: Duration,
}

impl StrictClient {
    fn send(&mut self, method: &str, target: &str, body: &str) -> Result<Response> {
        let from = Instant::now();
        let response = self.client.request(method, target, &[], body.as_bytes());
        self.longest = self.longest.max(from.elapsed());
        let response = response.with_context(|| format!("{method} {target}"))?;
        let (status, text) = (response.status, response.text());
        ensure!(
            status == 200 && !response.is_false(),
            "{method} {target}: {status} {text}"
        );
        Ok(response)
    }

    /// Makes one of each kind of request. A write that is applied twice fails its check-and-set, or leaves a second session.
    fn run_cycle(&mut self, name: &str) -> Result<()> {
        let key = format!("/v1/kv/{name}");
        self.send("PUT", &format!("{key}?cas=0"), "1")?;
        let index = self.send("GET", &key, "")?.entry()?["ModifyIndex"].clone();
        let body = json!({"Name": name, "TTL": "60s", "NodeChecks": []}).to_string();
        let created = self.send("PUT", "/v1/session/create", &body)?.json()?;
        let id = created["ID"].as_str().context("the response has no ID")?;
        self.send("PUT", &format!("/v1/session/renew/{id}"), "")?;
        let sessions = self.send("GET", "/v1/session/list?consistent", "")?.json()?;
        let own = sessions
            .as_array()
            .into_iter()
            .flatten()
            .filter(|session| session["Name"] == name);
        ensure!(
            own.map(|session| &session["ID"]).eq([id]),
            "expected only session {id}: {sessions}"
        );
        let lock = json!([
            {"KV": {"Verb": "check-index", "Key": name, "Index": index}},
            {"KV": {"Verb": "lock", "Key": name, "Session": id}},
        ]);
        self.send("PUT", "/v1/txn", &lock.to_string())?;
        self.send("PUT", &format!("{key}?release={id}"), "")?;
        self.send("PUT", &format!("/v1/session/destroy/{id}"), "")?;
        self.send("DELETE", &key, "").map(drop)
    }
}

/// Runs `fault` while two clients at each address send requests, none of which may fail. Returns the longest delay.
pub(crate) fn without_failures(
    addresses: &[SocketAddr],
    fault: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let (addresses, stop) = (addresses.repeat(2), &AtomicBool::new(false));
    let cycles: Vec<_> = addresses.iter().map(|_| AtomicU64::new(0)).collect();
    thread::scope(|scope| {
        let start = |(number, (address, cycles)): (usize, (&SocketAddr, &'_ AtomicU64))| {
            let mut client = StrictClient {
                client: Client::new(*address).with_timeout(TIMEOUT),
                longest: Duration::ZERO,
            };
            while !stop.load(Ordering::Relaxed) {
                let cycle = client.run_cycle(&format!("client-{number}"));
                cycle.with_context(|| format!("a request failed at {address}"))?;
                cycles.fetch_add(1, Ordering::Relaxed);
                // Leave CPU time to the other tests.
                thread::sleep(Duration::from_millis(20));
            }
            anyhow::Ok(client.longest)
        };
        let clients = addresses.iter().zip(&cycles).enumerate();
        let clients: Vec<_> = clients.map(|client| scope.spawn(move || start(client))).collect();
        let await_progress = || {
            let before: Vec<_> = cycles.iter().map(|count| count.load(Ordering::Relaxed)).collect();
            wait_until("every client to make progress", TIMEOUT, || {
                let mut counts = cycles.iter().zip(&before);
                let has_progressed = counts.all(|(count, before)| count.load(Ordering::Relaxed) > before + 1);
                Ok(
                    (has_progressed || clients.iter().any(thread::ScopedJoinHandle::is_finished))
                        .then_some(()),
                )
            })
        };
        let result = await_progress()
            .and_then(|()| fault())
            .and_then(|()| await_progress());
        stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for client in clients {
            longest = longest.max(client.join().map_err(|_| anyhow!("a client panicked"))??);
        }
        writeln!(stderr(), "longest delay: {longest:?}")?;
        result.map(|()| longest)
    })
}

fn start_agents(cluster: &Cluster) -> Result<Vec<Server>> {
    let agents = (0..3).map(|number| cluster.start_client_agent(&format!("agent-{number}")));
    agents.collect()
}

fn addresses(cluster: &Cluster, servers: &[usize], agents: &[Server]) -> Vec<SocketAddr> {
    let of_agents = agents.iter().map(Server::http_addr);
    cluster.http_addrs(servers).into_iter().chain(of_agents).collect()
}

/// Runs a test on three servers. Setting the flag that has a server's number stalls its disk.
pub(crate) fn with_stallable_disks(
    planned: Cluster,
    test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>,
) -> Result<()> {
    with_shim(DISK_STALL_SHIM, planned, |shim, cluster| {
        for number in SERVERS {
            let flag = ("STALL_FLAG".to_owned(), number.to_string());
            cluster.launch_with(number, |options| options.env = [shim.env(), vec![flag]].concat())?;
        }
        cluster.await_ready()?;
        test(shim, cluster)
    })
}

fn stall_disk(shim: &Shim, server: usize, duration: Duration) -> Result<()> {
    shim.set(&server.to_string(), true)?;
    thread::sleep(duration);
    shim.set(&server.to_string(), false)
}

#[test]
fn follower_with_a_stalled_disk_serves_all_requests() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let agents = start_agents(cluster)?;
        let follower = cluster.others(cluster.await_leader(&SERVERS)?)[0];
        let duration = rounds()?.sum::<Duration>().max(LONG_STALL);

        let longest = without_failures(&addresses(cluster, &SERVERS, &agents), || {
            stall_disk(shim, follower, duration)
        })?;

        ensure!(longest < Duration::from_secs(6), "a request took {longest:?}");
        Ok(())
    })
}

#[test]
fn fsync_spikes_on_the_leader_fail_no_request() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let agents = start_agents(cluster)?;
        for duration in rounds()? {
            let leader = cluster.await_leader(&SERVERS)?;
            without_failures(&addresses(cluster, &SERVERS, &agents), || {
                stall_disk(shim, leader, duration)
            })?;
        }
        Ok(())
    })
}

#[test]
fn pauses_of_the_leader_fail_no_request() -> Result<()> {
    with_cluster(3, |cluster| {
        let agents = start_agents(cluster)?;
        for duration in rounds()? {
            let leader = cluster.server(cluster.await_leader(&SERVERS)?);
            without_failures(&addresses(cluster, &SERVERS, &agents), || {
                leader.pause()?;
                thread::sleep(duration);
                leader.signal(Signal::CONT)
            })?;
        }
        Ok(())
    })
}

#[test]
fn crashes_and_restarts_of_the_leader_fail_no_request_elsewhere() -> Result<()> {
    with_cluster(3, |cluster| {
        let agents = start_agents(cluster)?;
        for (_, signal) in rounds()?.zip([Signal::KILL, Signal::TERM].into_iter().cycle()) {
            let leader = cluster.await_leader(&SERVERS)?;
            without_failures(&addresses(cluster, &cluster.others(leader), &agents), || {
                cluster.server(leader).signal(signal)?;
                cluster.server_mut(leader).await_exit()?;
                cluster.await_leader(&cluster.others(leader))?;
                cluster.server_mut(leader).relaunch()?;
                cluster.await_ready()
            })?;
        }
        Ok(())
    })
}

/// The number of the client agent in [`with_agent_on_network`].
pub(crate) const AGENT: usize = 3;

/// Runs a test on three servers and an agent of a follower, each on its own host.
pub(crate) fn with_agent_on_network(test: impl FnOnce(&Network, &Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(network) = Network::new(4)? else {
        return skip("needs root to create network namespaces");
    };
    network
        .cluster(3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            // Start the servers before the agent. The agent then learns from its first heartbeat that it may retry writes.
            (0..AGENT).try_for_each(|number| cluster.launch(number))?;
            cluster.await_ready()?;
            let follower = cluster.server((cluster.await_leader(&SERVERS)? + 1) % SERVERS.len());
            cluster.node_config_mut(AGENT).retry_join = vec![join_address(follower.node_config())];
            cluster.launch_with(AGENT, |options| options.client = true)?;
            cluster.await_ready()?;
            test(&network, cluster)
        })
}

/// Drops all packets between `host` and the other members.
fn cut_off(network: &Network, cluster: &Cluster, host: usize, duration: Duration) -> Result<()> {
    let set_rules = |verb| {
        cluster.others(host).into_iter().try_for_each(|other| {
            network.drop_rule(verb, host, other)?;
            network.drop_rule(verb, other, host)
        })
    };
    set_rules("add")?;
    thread::sleep(duration);
    set_rules("del")
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn network_blips_at_the_leader_fail_no_request() -> Result<()> {
    with_agent_on_network(|network, cluster| {
        for duration in rounds()? {
            let leader = cluster.await_leader(&SERVERS)?;
            without_failures(&cluster.http_addrs(&cluster.all()), || {
                cut_off(network, cluster, leader, duration * 2 / 3)
            })?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn requests_wait_while_their_agent_is_cut_off_for_four_seconds() -> Result<()> {
    with_agent_on_network(|network, cluster| {
        let fault = || cut_off(network, cluster, AGENT, Duration::from_secs(4));
        without_failures(&cluster.http_addrs(&[AGENT]), fault).map(drop)
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn sessions_of_a_server_survive_six_seconds_without_a_network() -> Result<()> {
    with_agent_on_network(|network, cluster| {
        let follower = (cluster.await_leader(&SERVERS)? + 1) % SERVERS.len();
        let session = cluster.server(follower).create_session("{}")?;

        cut_off(network, cluster, follower, Duration::from_secs(6))?;

        let info = wait_until("the server to serve reads again", TIMEOUT, || {
            let response = cluster
                .server(follower)
                .get(&format!("/v1/session/info/{session}"))?;
            Ok((response.status == 200).then(|| response.text()))
        })?;
        ensure!(info.contains(&session), "the session has ended");
        Ok(())
    })
}

/// With TCP's exponential backoff, an outage of 1.5 s would stall a connection for 3 s, and delay the election that follows.
#[test]
#[ignore = "needs root to create network namespaces"]
fn connections_between_servers_retransmit_at_a_steady_pace() -> Result<()> {
    /// More packets than TCP sends with exponential backoff before a ping times out: the ping, a loss probe and four
    /// retransmissions.
    const PACKETS_MIN: u64 = 8;
    with_agent_on_network(|network, cluster| {
        let leader = cluster.await_leader(&SERVERS)?;
        let [from, to] = [1, 2].map(|offset| (leader + offset) % SERVERS.len());
        let peer = network.host_address(to)?;
        // Select Reno. The host may use BBR, under which Linux keeps the exponential backoff until a connection has
        // left its slow start.
        let mut use_reno = Command::new("sh");
        use_reno.args(["-c", "echo reno > /proc/sys/net/ipv4/tcp_congestion_control"]);
        ensure!(network.on_host(from, &use_reno)?.status()?.success());

        // Two followers exchange only pings. Drop the packets of each connection between them, and count how many it
        // sends. When its ping times out, the server opens a new connection, which gets the same treatment.
        let mut dropped: Vec<Flow> = Vec::new();
        wait_until("a connection that retransmits often", TIMEOUT, || {
            let is_same = |a: &Flow, b: &Flow| (a.local, a.peer) == (b.local, b.peer);
            for flow in network.flows(from)?.iter().filter(|flow| flow.peer.ip() == peer) {
                match dropped.iter().find(|first| is_same(first, flow)) {
                    Some(first) if flow.packets_sent - first.packets_sent >= PACKETS_MIN => {
                        return Ok(Some(()));
                    }
                    Some(_) => {}
                    None => {
                        network.flow_rules("add", &[*flow])?;
                        dropped.extend(network.flows(from)?.into_iter().find(|now| is_same(now, flow)));
                    }
                }
            }
            Ok(None)
        })
    })
}
