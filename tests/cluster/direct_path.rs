//! The direct path: a client agent whose upstream server is a follower sends writes and non-stale reads straight to the leader.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{
    Client, Cluster, NodeConfig, Server, ServerOptions, free_port, join_address, skip, wait_until,
};
use rustix::process::Signal;
use serde_json::json;

use crate::client_agent_faults::{Pending, upstream};
use crate::dns::dig_at;
use crate::fault_injection_shim::with_shim;
use crate::fleet::TUNNEL_CONNECTIONS;
use crate::single_faults::{AGENT, SERVERS, with_agent_on_network, with_stallable_disks, without_failures};
use crate::{TIMEOUT, with_cluster};

const DIRECT: &str = "lictor_client_direct_requests_total";
const FALLBACKS: &str = "lictor_client_direct_fallbacks_total";

/// C source of an `LD_PRELOAD` library that delays every fsync by 80 ms while the flag that `SLOW_FLAG` names is set. That is
/// too little for the server to count as lagging.
pub(crate) const SLOW_DISK_SHIM: &str = r#"
static int delayed(const char *name, int fd) {
    if (is_on(getenv("SLOW_FLAG"))) usleep(80 * 1000);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
}
int fsync(int fd) { return delayed("fsync", fd); }
int fdatasync(int fd) { return delayed("fdatasync", fd); }
"#;

/// Starts an agent whose upstream server is `follower`.
fn launch_agent(cluster: &Cluster, follower: usize, hcl: &str) -> Result<Server> {
    let mut node_config = NodeConfig::standalone()?;
    "web-1".clone_into(&mut node_config.name);
    node_config.retry_join = vec![join_address(cluster.server(follower).node_config())];
    Server::start_with(ServerOptions {
        node_config: Some(node_config),
        hcl: hcl.to_owned(),
        client: true,
        ..ServerOptions::default()
    })
}

/// Like [`launch_agent`], but also waits until the agent has a direct path.
fn start_agent(cluster: &Cluster, follower: usize, hcl: &str) -> Result<Server> {
    let agent = launch_agent(cluster, follower, hcl)?;
    await_direct_path(&agent)?;
    Ok(agent)
}

fn leader_and_follower(cluster: &Cluster) -> Result<(usize, usize)> {
    let leader = cluster.await_leader(&SERVERS)?;
    Ok((leader, SERVERS[(leader + 1) % SERVERS.len()]))
}

/// Sends a request that must succeed, and returns whether the leader has served it on the direct path.
fn is_direct(agent: &Server, method: &str, target: &str, body: &str) -> Result<bool> {
    let served = || anyhow::Ok(agent.metric(DIRECT)? - agent.metric(FALLBACKS)?);
    let before = served()?;
    let response = agent.client().request(method, target, &[], body.as_bytes())?;
    ensure!(response.status == 200, "{method} {target}: {}", response.text());
    ensure!(
        response.header("X-Lictor-Applied").is_none(),
        "an internal header has reached the client"
    );
    Ok(served()? > before)
}

fn await_direct_path(agent: &Server) -> Result<()> {
    wait_until("the direct path to open", TIMEOUT, || {
        Ok(is_direct(agent, "PUT", "/v1/kv/k", "v")?.then_some(()))
    })
}

#[test]
fn only_small_requests_that_need_the_leader_take_the_direct_path() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = start_agent(cluster, leader_and_follower(cluster)?.1, "")?;
        let session = agent.create_session(r#"{"TTL":"60s"}"#)?;
        let (read, large) = (
            json!([{"KV": {"Verb": "get", "Key": "k"}}]).to_string(),
            "x".repeat(16 * 1024 + 1),
        );

        for (expected, method, target, body) in [
            (true, "PUT", format!("/v1/kv/k?acquire={session}"), ""),
            (true, "PUT", format!("/v1/session/renew/{session}"), ""),
            (true, "PUT", "/v1/txn".to_owned(), &*read),
            (true, "GET", "/v1/kv/k".to_owned(), ""),
            (true, "GET", "/v1/kv/k?consistent".to_owned(), ""),
            (true, "GET", format!("/v1/session/info/{session}"), ""),
            (true, "DELETE", "/v1/kv/other".to_owned(), ""),
            (false, "GET", "/v1/kv/k?stale".to_owned(), ""),
            (false, "PUT", "/v1/txn?stale".to_owned(), &*read),
            (false, "GET", "/v1/kv/k?index=1".to_owned(), ""),
            (false, "GET", "/v1/kv/?recurse".to_owned(), ""),
            (false, "GET", "/v1/kv/k?noforward".to_owned(), ""),
            (false, "GET", "/v1/status/leader".to_owned(), ""),
            (false, "PUT", "/v1/event/fire/sent-at-most-once".to_owned(), ""),
            (false, "PUT", "/v1/kv/large".to_owned(), &*large),
        ] {
            // Retry, because on a loaded machine a late ping can close the direct path for a moment.
            wait_until(
                &format!("{method} {target} to take the expected path"),
                TIMEOUT,
                || {
                    await_direct_path(&agent)?;
                    let was_direct = is_direct(&agent, method, &target, body)?;
                    ensure!(expected || !was_direct, "the request was sent to the leader");
                    Ok((was_direct == expected).then_some(()))
                },
            )?;
        }
        let node = &agent.get(&format!("/v1/session/info/{session}"))?.json()?[0]["Node"];
        ensure!(node == "web-1", "the session belongs to {node}");
        Ok(())
    })
}

#[test]
fn stale_reads_see_the_agents_write_before_its_slow_server_has_applied_it() -> Result<()> {
    with_shim(SLOW_DISK_SHIM, Cluster::new(3, 3)?, |shim, cluster| {
        for number in SERVERS {
            let flag = ("SLOW_FLAG".to_owned(), number.to_string());
            cluster.launch_with(number, |options| options.env = [shim.env(), vec![flag]].concat())?;
        }
        cluster.await_ready()?;
        let ((_, follower), dns_port) = (leader_and_follower(cluster)?, free_port()?);
        let agent = start_agent(cluster, follower, &format!("ports {{ dns = {dns_port} }}"))?;
        shim.set(&follower.to_string(), true)?;
        let (read, mut client) = (
            json!([{"KV": {"Verb": "get", "Key": "k"}}]).to_string(),
            agent.client(),
        );

        // The follower waits at most half a second for the agent's write, which a loaded machine can exceed. A read
        // that took that long may therefore miss the write.
        let mut check = |name: &str, sees_write: &mut dyn FnMut(&mut Client) -> Result<bool>| {
            let started = Instant::now();
            let is_seen = sees_write(&mut client)?;
            ensure!(
                is_seen || started.elapsed() >= Duration::from_millis(500),
                "{name} missed the write"
            );
            anyhow::Ok(())
        };
        for round in 1..=3 {
            check("a stale read", &mut |client| {
                client.put("/v1/kv/k", round.to_string())?;
                Ok(client.get("/v1/kv/k?stale&raw")?.text() == round.to_string())
            })?;
            check("a stale transaction", &mut |client| {
                client.put(&format!("/v1/kv/k?flags={round}"), "")?;
                Ok(client.put("/v1/txn?stale", &read)?.json()?["Results"][0]["KV"]["Flags"] == round)
            })?;
            check("a DNS query", &mut |client| {
                let address = format!("10.0.0.{round}");
                client.put(
                    "/v1/catalog/register",
                    json!({"Node": "db", "Address": address}).to_string(),
                )?;
                Ok(dig_at(Ipv4Addr::LOCALHOST, dns_port, "db.node.consul")?.ends_with(&address))
            })?;
        }
        Ok(())
    })
}

#[test]
fn stale_read_returns_old_data_while_its_servers_disk_is_stalled() -> Result<()> {
    with_stallable_disks(Cluster::new(3, 3)?, |shim, cluster| {
        let follower = leader_and_follower(cluster)?.1;
        let agent = start_agent(cluster, follower, "")?;
        ensure!(agent.get("/v1/kv/k?raw&index=1")?.text() == "v");

        shim.set(&follower.to_string(), true)?;
        ensure!(agent.put("/v1/kv/k", "new")?.is_true());
        let (response, took) = Pending::send(&agent, "GET", "/v1/kv/k?stale&raw").join()?;

        // The read may return the new value if the agent has switched servers. It leaves a lagging server after two heartbeats.
        let has_moved = || anyhow::Ok(upstream(cluster, &agent)? != follower);
        ensure!(response.text() == "v" || has_moved()?, "{}", response.text());
        ensure!(took < Duration::from_secs(5), "the read took {took:?}");
        shim.set(&follower.to_string(), false)
    })
}

#[test]
fn requests_on_the_direct_path_survive_a_pause_and_a_crash_of_the_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        for is_crash in [false, true] {
            let (leader, follower) = leader_and_follower(cluster)?;
            let mut agent = start_agent(cluster, follower, "")?;

            without_failures(&[agent.http_addr()], || {
                let server = cluster.server_mut(leader);
                if is_crash { server.kill() } else { server.pause() }
            })?;

            // The agent needs no direct path if its own server has won the election.
            if cluster.await_leader(&cluster.others(leader))? != upstream(cluster, &agent)? {
                await_direct_path(&agent)?;
            }
            if !is_crash {
                ensure!(agent.metric(FALLBACKS)? > 0, "no request was on the direct path");
                cluster.server(leader).signal(Signal::CONT)?;
            }
            agent.signal(Signal::TERM)?;
            agent.await_exit()?;
        }
        Ok(())
    })
}

#[test]
fn rate_limits_end_the_direct_path_without_failing_a_request() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let file = tempfile::Builder::new().suffix(".hcl").tempfile()?;
    Cluster::new(3, 3)?.run_test(|cluster| {
        for number in SERVERS {
            let flag = format!("-config-file={}", file.path().display());
            cluster.launch_with(number, |options| options.args.push(flag))?;
        }
        cluster.await_ready()?;
        let (leader, follower) = leader_and_follower(cluster)?;
        let agent = start_agent(cluster, follower, "")?;
        let reload = |number: usize, hcl: &str| {
            std::fs::write(file.path(), hcl)?;
            ensure!(cluster.server(number).put("/v1/agent/reload", "")?.status == 200);
            anyhow::Ok(())
        };
        // Each server allows a burst of ten seconds' worth of requests, so the loops below need about 100 to reach the limit.
        let limits = r#"limits { request_limits { mode = "enforcing" read_rate = 10 write_rate = 10 } }"#;

        reload(leader, limits)?;
        for method in ["PUT", "GET"] {
            let (fallbacks, mut client) = (agent.metric(FALLBACKS)?, agent.client());
            let deadline = Instant::now() + TIMEOUT;
            while agent.metric(FALLBACKS)? == fallbacks {
                let response = client.request(method, "/v1/kv/k", &[], b"")?;
                ensure!(response.status == 200, "{method}: {}", response.text());
                ensure!(Instant::now() < deadline, "the leader has refused no {method}");
            }
        }

        reload(follower, limits)?;
        wait_until(
            "the agent to leave the leader's limit to its own clients",
            TIMEOUT,
            || {
                let sent = agent.metric(DIRECT)?;
                agent.get("/v1/kv/k")?;
                Ok((agent.metric(DIRECT)? == sent).then_some(()))
            },
        )?;

        reload(leader, "")?;
        reload(follower, "")?;
        await_direct_path(&agent)
    })
}

#[test]
fn upstream_connection_stays_open_while_all_requests_take_the_direct_path() -> Result<()> {
    /// An unused connection is closed after at most a minute.
    const BEYOND_IDLE_TIMEOUT: Duration = Duration::from_secs(62);
    with_cluster(3, |cluster| {
        let follower = leader_and_follower(cluster)?.1;
        let (agent, started) = (start_agent(cluster, follower, "")?, Instant::now());

        // Allow a single check without a connection. The agent may switch to another server, and needs a moment to connect there.
        let mut checks_without_tunnel = 0;
        while started.elapsed() < BEYOND_IDLE_TIMEOUT || checks_without_tunnel > 0 {
            ensure!(agent.put("/v1/kv/k", "v")?.is_true());
            let server = cluster.server(upstream(cluster, &agent)?);
            let has_tunnel = server.metric(TUNNEL_CONNECTIONS)? > 0;
            checks_without_tunnel = if has_tunnel { 0 } else { checks_without_tunnel + 1 };
            ensure!(checks_without_tunnel < 2, "the upstream server has no tunnel");
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    })
}

#[test]
fn leader_with_too_few_files_for_all_agents_refuses_the_direct_path() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(3, 3)?.run_test(|cluster| {
        for number in SERVERS {
            // This limit lets a server reserve two connections each for 24 agents. The test starts more agents than that.
            cluster.launch_with(number, |options| options.open_files_max = Some(128))?;
        }
        cluster.await_ready()?;
        // Do not wait until these agents are ready. The readiness checks would open connections, and leave none for the
        // last agent.
        let others = (0..25).map(|number| cluster.launch_client_agent(&format!("other-{number}"), ""));
        let _others: Vec<_> = others.collect::<Result<_>>()?;
        let (leader, follower) = leader_and_follower(cluster)?;
        wait_until("the leader to count the agents", TIMEOUT, || {
            let log = cluster.server(leader).log();
            Ok(log.contains("too low to reserve connections").then_some(()))
        })?;

        let agent = launch_agent(cluster, follower, "")?;

        wait_until("the leader to refuse the agent", TIMEOUT, || {
            ensure!(!is_direct(&agent, "PUT", "/v1/kv/k", "v")?, "the path has opened");
            Ok(agent.log().contains("closed the new connection").then_some(()))
        })
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn agent_that_reaches_only_a_follower_fails_no_request_and_returns_to_the_direct_path() -> Result<()> {
    with_agent_on_network(|network, cluster| {
        let (agent, leader) = (cluster.server(AGENT), cluster.await_leader(&SERVERS)?);
        // Drop the packets in each direction in turn. If only the responses are dropped, the leader applies the writes,
        // and the agent's retries must not apply them again.
        for (from, to) in [(leader, AGENT), (AGENT, leader)] {
            await_direct_path(agent)?;
            let fallbacks = agent.metric(FALLBACKS)?;

            let longest = without_failures(&[agent.http_addr()], || network.drop_rule("add", from, to))?;

            ensure!(
                agent.metric(FALLBACKS)? > fallbacks,
                "no request was on the direct path"
            );
            ensure!(longest < Duration::from_secs(5), "a request took {longest:?}");
            network.drop_rule("del", from, to)?;
        }
        await_direct_path(agent)
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn write_is_not_repeated_at_the_upstream_server_after_its_client_has_disconnected() -> Result<()> {
    const WRITES: usize = 10;
    with_agent_on_network(|network, cluster| {
        let (agent, leader) = (cluster.server(AGENT), cluster.await_leader(&SERVERS)?);
        await_direct_path(agent)?;
        let (sent, fallbacks) = (agent.metric(DIRECT)?, agent.metric(FALLBACKS)?);
        network.drop_rule("add", AGENT, leader)?;

        let streams = (0..WRITES).map(|number| {
            let mut stream = agent.client().connect()?;
            write!(
                stream,
                "PUT /v1/kv/abandoned/{number} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
            )?;
            anyhow::Ok(stream)
        });
        let streams: Vec<_> = streams.collect::<Result<_>>()?;
        let has_fallen_back = || anyhow::Ok(agent.metric(FALLBACKS)? > fallbacks);
        wait_until("the writes to be sent", TIMEOUT, || {
            Ok((agent.metric(DIRECT)? >= sent + WRITES || has_fallen_back()?).then_some(()))
        })?;
        drop(streams);
        // On a loaded machine, the agent may have retried the writes before their clients disconnected. They are then
        // rightly applied.
        let was_too_late = has_fallen_back()?;

        agent.await_gauge(FALLBACKS, |count| count > fallbacks)?;
        for _ in 0..50 {
            ensure!(agent.put("/v1/kv/k", "later")?.is_true());
        }
        let keys = agent.get("/v1/kv/abandoned/?keys")?;
        ensure!(
            keys.status == 404 || was_too_late,
            "these were written: {}",
            keys.text()
        );
        Ok(())
    })
}
