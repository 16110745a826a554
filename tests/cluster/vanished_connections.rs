//! Connections that end without a packet, because a host loses power or a firewall forgets a flow.
//!
//! One server runs in a network namespace, and the commands run in another. The router between them drops packets.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Cluster, Flow, Network, RunningCommand, Server, skip, wait_until};
use serde_json::json;

use crate::TIMEOUT;
use crate::client_agent_faults::Pending;

const SERVER: usize = 0;
const CLIENT: usize = 1;
/// A host that runs nothing.
const SPARE: usize = 2;

/// The promised time from the loss of a lock to the SIGTERM of its command.
const HOLDER_STOPS: Duration = Duration::from_secs(9);
/// The promised time after which waiters and watches work again.
const WAITER_RESUMES: Duration = Duration::from_secs(30);
/// The promised time after which a server has closed a dead connection.
const SERVER_CLOSES: Duration = Duration::from_secs(45);

struct Fixture<'a> {
    network: &'a Network,
    cluster: &'a mut Cluster,
}

fn with_fixture(test: impl FnOnce(&mut Fixture<'_>) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor");
    }
    let Some(network) = Network::new(3)? else {
        return skip("needs root to create network namespaces");
    };
    network.cluster(1)?.run_test(|cluster| {
        cluster.launch(SERVER)?;
        cluster.server_mut(SERVER).await_ready()?;
        let network = &network;
        test(&mut Fixture { network, cluster })
    })
}

impl Fixture<'_> {
    fn server(&self) -> &Server {
        self.cluster.server(SERVER)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.server().temp_dir().join(name)
    }

    /// Starts a command on the client's host. Its working directory is that of [`Self::file`].
    fn start(&self, args: &[&str]) -> Result<RunningCommand> {
        let mut command = (self.network).on_host(CLIENT, &Cli::lictor(self.server())?.command(args))?;
        command.current_dir(self.server().temp_dir()).stdin(Stdio::null());
        Ok(command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?
            .into())
    }

    /// Starts `lictor lock` with a job that creates the files `NAME.started` and, after SIGTERM, `NAME.stopped`. The job ends
    /// by itself when the file `NAME.started` is deleted.
    fn start_job(&self, name: &str) -> Result<RunningCommand> {
        let script = format!(
            "trap ': >{name}.stopped; exit' TERM; : >{name}.started; while [ -e {name}.started ]; do sleep 0.1; done"
        );
        self.start(&["lock", "job", &script])
    }

    fn await_file(&self, name: &str, deadline: Instant) -> Result<()> {
        let left = deadline.saturating_duration_since(Instant::now());
        wait_until(name, left, || Ok(self.file(name).exists().then_some(())))
    }

    /// Makes all current connections of the client's host vanish.
    fn forget_client_flows(&self) -> Result<()> {
        let flows = self.network.flows(CLIENT)?;
        ensure!(!flows.is_empty(), "the client has no connection");
        self.network.flow_rules("add", &flows)
    }

    /// Returns the server's ends of the connections that the test has opened.
    fn flows_of(&self, streams: &[TcpStream]) -> Result<Vec<Flow>> {
        let addresses = streams
            .iter()
            .map(TcpStream::local_addr)
            .collect::<Result<Vec<_>, _>>()?;
        let mut flows = self.network.flows(SERVER)?;
        flows.retain(|flow| addresses.contains(&flow.peer));
        Ok(flows)
    }
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn holder_stops_and_waiter_and_watch_resume_after_the_servers_host_is_reset() -> Result<()> {
    with_fixture(|fixture| {
        let holder = fixture.start_job("holder")?;
        fixture.await_file("holder.started", Instant::now() + TIMEOUT)?;
        let _waiter = fixture.start_job("waiter")?;
        let handler = "if grep -q bmV3; then : >changed; else : >watching; fi";
        ensure!(fixture.server().put("/v1/kv/watched", "old")?.is_true());
        let _watch = fixture.start(&["watch", "-type=key", "-key=watched", handler])?;
        fixture.await_file("watching", Instant::now() + TIMEOUT)?;
        fixture.server().await_waiting_requests(3)?;

        fixture.forget_client_flows()?;
        fixture.cluster.server_mut(SERVER).crash_and_restart()?;
        let lost_at = Instant::now();
        ensure!(fixture.server().delete("/v1/kv/job/.lock")?.is_true());
        ensure!(fixture.server().put("/v1/kv/watched", "new")?.is_true());

        fixture.await_file("holder.stopped", lost_at + HOLDER_STOPS)?;
        fixture.await_file("waiter.started", lost_at + WAITER_RESUMES)?;
        fixture.await_file("changed", lost_at + WAITER_RESUMES)?;
        let (_, _, errors) = holder.wait()?;
        ensure!(errors.contains("Lost the lock"), "{errors}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn holder_keeps_its_lock_over_new_connections_and_stops_when_the_server_is_silent() -> Result<()> {
    with_fixture(|fixture| {
        let _holder = fixture.start_job("holder")?;
        fixture.await_file("holder.started", Instant::now() + TIMEOUT)?;
        fixture.server().await_waiting_requests(1)?;

        fixture.forget_client_flows()?;
        let stopped = fixture.await_file(
            "holder.stopped",
            Instant::now() + HOLDER_STOPS + Duration::from_secs(2),
        );
        ensure!(
            stopped.is_err(),
            "the holder gave up a lock that it could have confirmed"
        );

        fixture.network.drop_rule("add", SERVER, CLIENT)?;
        fixture.await_file("holder.stopped", Instant::now() + HOLDER_STOPS)
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn log_stream_ends_and_mirror_resumes_after_their_connections_vanish() -> Result<()> {
    with_fixture(|fixture| {
        fixture.cluster.launch_with(SPARE, |options| {
            options
                .node_config
                .iter_mut()
                .for_each(|config| config.retry_join.clear());
        })?;
        fixture.cluster.server_mut(SPARE).await_ready()?;
        let (source, target) = (fixture.server(), fixture.cluster.server(SPARE));
        let copy = |value: &str, timeout| {
            ensure!(source.put("/v1/kv/k", value)?.is_true());
            wait_until("the mirror to copy the key", timeout, || {
                Ok((target.get("/v1/kv/k?raw")?.text() == value).then_some(()))
            })
        };
        let (from, to) = (
            format!("-from=http://{}", source.http_addr()),
            format!("-http-addr={}", target.http_addr()),
        );
        let _mirror = fixture.start(&["mirror", &from, &to])?;
        let monitor = fixture.start(&["monitor", "-log-level=debug"])?;
        copy("1", TIMEOUT)?;
        wait_until("the log stream to begin", TIMEOUT, || {
            source.get("/v1/kv/k")?;
            Ok(monitor.has_printed()?.then_some(()))
        })?;

        fixture.forget_client_flows()?;
        let monitor = std::thread::spawn(|| monitor.wait());

        // Allow twice the time. The mirror has two dead connections, and detects each only when it uses that connection.
        copy("2", 2 * WAITER_RESUMES)?;
        wait_until("monitor to exit", WAITER_RESUMES, || {
            Ok(monitor.is_finished().then_some(()))
        })?;
        let (code, _, errors) = monitor.join().ok().context("the thread panicked")??;
        ensure!(code == Some(1), "{code:?} {errors}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn server_closes_dead_connections_and_keeps_a_reader_that_pauses() -> Result<()> {
    const CONNECTIONS_MAX: usize = 200;
    const VALUES: usize = 24;
    with_fixture(|fixture| {
        let server = fixture.server();
        for number in 0..VALUES {
            ensure!(
                server
                    .put(&format!("/v1/kv/large/{number}"), vec![b'x'; 500_000])?
                    .is_true()
            );
        }
        let [holder, vanished, live] = [(); 3].map(|()| server.create_session("{}"));
        let (holder, vanished, live) = (holder?, vanished?, live?);
        ensure!(
            server
                .put(&format!("/v1/kv/lock?acquire={holder}"), "")?
                .is_true()
        );
        let index = server.get("/v1/kv/watched")?.index()?;
        let mut dead = vec![
            server.send_get(&format!("/v1/kv/watched?index={index}"))?,
            server.client().connect()?,
        ];
        let acquire = format!("/v1/kv/lock?acquire={vanished}&queue&wait=5m");
        write!(
            dead[1],
            "PUT {acquire} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        )?;
        server.await_waiting_requests(2)?;
        let (mut paused, mut client) = (server.client().connect()?, server.client());
        write!(paused, "GET /v1/kv/large/?recurse HTTP/1.0\r\n\r\n")?;
        let paused_at = Instant::now();
        client.get("/v1/status/leader")?;
        // The server may need a moment to notice that the earlier connections of this test have closed.
        while dead.len() < CONNECTIONS_MAX - 2 {
            dead.push(wait_until("a connection to be accepted", TIMEOUT, || {
                let mut stream = server.client().connect()?;
                let response = lictor_tests::exchange(
                    &mut stream,
                    b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n",
                )?;
                Ok((response.status == 200).then_some(stream))
            })?);
        }

        fixture.network.flow_rules("add", &fixture.flows_of(&dead)?)?;
        // Wake a blocking query on a dead connection. Its response is never acknowledged, and the kernel sends no
        // keepalive probes while data is in flight, so the server must detect this dead connection by itself.
        ensure!(client.put("/v1/kv/watched", "")?.is_true());
        ensure!(server.get("/v1/status/leader")?.status == 429);

        wait_until("the server to close the dead connections", SERVER_CLOSES, || {
            Ok(fixture.flows_of(&dead)?.is_empty().then_some(()))
        })?;
        wait_until("the address to be served again", TIMEOUT, || {
            Ok((server.put(&format!("/v1/session/renew/{holder}"), "")?.status == 200).then_some(()))
        })?;
        ensure!(
            client
                .put(&format!("/v1/kv/lock?release={holder}"), "")?
                .is_true()
        );
        ensure!(
            client
                .put(&format!("/v1/kv/lock?acquire={live}&queue&wait=20s"), "")?
                .is_true()
        );
        // Keep the live client from reading for longer than the server needs to close a dead connection, but for less
        // than the write timeout. Its connection must survive.
        std::thread::sleep(SERVER_CLOSES.saturating_sub(paused_at.elapsed()));
        let mut list = String::new();
        paused.read_to_string(&mut list)?;
        assert_eq!(list.matches("\"Key\"").count(), VALUES);
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn quiet_blocking_query_outlives_the_idle_timeout_of_a_nat() -> Result<()> {
    const NAT_TIMEOUT: Duration = Duration::from_secs(36);
    with_fixture(|fixture| {
        let server = fixture.server();
        let index = server.get("/v1/kv/quiet")?.index()?;
        let mut streams = [server.send_get(&format!("/v1/kv/quiet?index={index}"))?];
        server.await_waiting_requests(1)?;

        // This loop simulates a NAT's idle timer. The client sends no keepalive probes, so only the server's packets
        // reset the timer.
        let (started, mut refreshed_at, mut last) =
            (Instant::now(), Instant::now(), fixture.flows_of(&streams)?);
        while started.elapsed() < NAT_TIMEOUT + Duration::from_secs(2) {
            std::thread::sleep(Duration::from_millis(500));
            let flows = fixture.flows_of(&streams)?;
            if flows != last {
                (refreshed_at, last) = (Instant::now(), flows);
            } else if refreshed_at.elapsed() > NAT_TIMEOUT {
                fixture.network.flow_rules("add", &flows)?;
                break;
            }
        }
        ensure!(server.put("/v1/kv/quiet", "new")?.is_true());

        assert_eq!(lictor_tests::exchange(&mut streams[0], b"")?.value()?, b"new");
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn commands_and_checks_reach_a_name_whose_first_address_is_silent() -> Result<()> {
    with_fixture(|fixture| {
        let network = fixture.network;
        network.drop_rule("add", SPARE, CLIENT)?;
        let (silent, live) = (network.host_address(SPARE)?, network.host_address(SERVER)?);
        let (hosts, wrapper) = (fixture.file("hosts"), fixture.file("with-hosts"));
        fs::write(&hosts, format!("{silent} twice.test\n{live} twice.test\n"))?;
        let script = format!(
            "#!/bin/sh\nmount --bind '{}' /etc/hosts && RESOLV_MULTI=on exec '{}' \"$@\"\n",
            hosts.display(),
            lictor_tests::binary()?.display()
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        let address = format!("twice.test:{}", fixture.server().http_addr().port());

        let cli = Cli {
            path: wrapper.clone(),
            address: address.clone(),
        };
        let output = network
            .on_host(CLIENT, &cli.command(&["kv", "put", "k", "v"]))?
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );

        fixture.cluster.launch_with(CLIENT, |options| {
            (options.client, options.program) = (true, Some(wrapper));
        })?;
        fixture.cluster.server_mut(CLIENT).await_ready()?;
        let agent = fixture.cluster.server(CLIENT);
        for (kind, target) in [
            ("TCP", address.clone()),
            ("HTTP", format!("http://{address}/v1/status/leader")),
        ] {
            let check = json!({"Name": kind, kind: target, "Interval": "1s", "Timeout": "5s"});
            ensure!(agent.put("/v1/agent/check/register", check.to_string())?.status == 200);
            wait_until(&format!("the {kind} check to pass"), TIMEOUT, || {
                let checks = agent.get("/v1/agent/checks")?.json()?;
                ensure!(checks[kind]["Status"] == "passing", "{checks}");
                Ok(Some(()))
            })?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn blocking_query_on_a_silent_connection_keeps_its_deadline_while_other_connections_work() -> Result<()> {
    with_fixture(|fixture| {
        fixture
            .cluster
            .launch_with(CLIENT, |options| options.client = true)?;
        fixture.cluster.server_mut(CLIENT).await_ready()?;
        let (network, agent) = (fixture.network, fixture.cluster.server(CLIENT));
        let index = agent.get("/v1/kv/quiet")?.index()?;
        let earlier = network.flows(SERVER)?;
        let query = Pending::send(agent, "GET", &format!("/v1/kv/quiet?index={index}&wait=8s"));
        let sent = Instant::now();
        fixture.server().await_waiting_requests(1)?;
        let (mut flows, host) = (network.flows(SERVER)?, network.host_address(CLIENT)?);
        flows.retain(|flow| flow.peer.ip() == host && earlier.iter().all(|other| other.peer != flow.peer));
        ensure!(!flows.is_empty(), "the query has no connection of its own");

        // Drop the packets just before the response is due. The agent's pings need at least 5 s to detect the dead
        // connection, so the query's own deadline must end it first.
        std::thread::sleep(Duration::from_secs(7).saturating_sub(sent.elapsed()));
        network.flow_rules("add", &flows)?;
        let (response, took) = std::thread::scope(|scope| {
            let query = scope.spawn(|| query.join());
            while !query.is_finished() {
                ensure!(agent.get("/v1/kv/quiet")?.status == 404);
                std::thread::sleep(Duration::from_millis(20));
            }
            query.join().ok().context("the thread panicked")?
        })?;

        // A 404 is valid too: on a loaded machine, the server can respond before the packets are dropped.
        ensure!(
            matches!(response.status, 404 | 500) && took < Duration::from_millis(11_500),
            "{} after {took:?}",
            response.status
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn overdue_query_waits_behind_large_responses_on_a_slow_link() -> Result<()> {
    const WATCHERS: usize = 26;
    with_fixture(|fixture| {
        // A small receive window keeps the slow link from losing packets, which would silence the connection for a while.
        let mut limit = Command::new("sh");
        limit.args(["-c", "echo 4096 32768 32768 >/proc/sys/net/ipv4/tcp_rmem"]);
        ensure!(fixture.network.on_host(CLIENT, &limit)?.status()?.success());
        fixture
            .cluster
            .launch_with(CLIENT, |options| options.client = true)?;
        fixture.cluster.server_mut(CLIENT).await_ready()?;
        let (server, agent) = (fixture.server(), fixture.cluster.server(CLIENT));
        let index = agent.get("/v1/kv/quiet")?.index()?;
        let watch =
            |key, wait| Pending::send(agent, "GET", &format!("/v1/kv/{key}?index={index}&wait={wait}"));
        let (quiet, sent) = (watch("quiet", "8s"), Instant::now());
        let _watchers = [(); WATCHERS].map(|()| watch("large", "1m"));
        server.await_waiting_requests(WATCHERS + 1)?;

        // Slow the link down, so that it needs 3 s for the first flow-control window of all the large responses. The
        // response to the quiet query is queued behind them, and arrives after its deadline.
        fixture.network.limit_rate(CLIENT, 4000)?;
        std::thread::sleep(Duration::from_secs(7).saturating_sub(sent.elapsed()));
        ensure!(server.put("/v1/kv/large", vec![b'x'; 60_000])?.is_true());

        let (response, took) = quiet.join()?;
        ensure!(response.status == 404, "{} after {took:?}", response.text());
        Ok(())
    })
}
