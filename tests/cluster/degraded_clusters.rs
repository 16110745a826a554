//! Clusters on slow links, with a throttled server, or without a quorum.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, run_binary, skip, wait_until, wipe_data_dir};
use rustix::process::Signal;

use crate::bootstrap::await_log_line;
use crate::{TIMEOUT, with_cluster};

/// The address that the servers advertise. Proxies listen there and relay to the same port of 127.0.0.1.
pub(crate) const PROXY_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// A TCP proxy that delays both directions. It stops accepting connections when it is dropped.
pub(crate) struct DelayingProxy {
    port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl DelayingProxy {
    pub(crate) fn start(port: u16, delay: Duration) -> Result<Self> {
        let listener = TcpListener::bind((PROXY_ADDRESS, port))?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stopped);
        thread::spawn(move || {
            let clients = listener.incoming().flatten();
            for client in clients.take_while(|_| !flag.load(Ordering::SeqCst)) {
                // Dropping the client's connection reports a stopped server.
                let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).and_then(|server| {
                    relay(client.try_clone()?, server.try_clone()?, delay)?;
                    relay(server, client, delay)
                });
            }
        });
        Ok(Self { port, is_stopped })
    }
}

impl Drop for DelayingProxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wake the accepting thread.
        let _ = TcpStream::connect((PROXY_ADDRESS, self.port));
    }
}

fn relay(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = [0; 16 * 1024];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..len].to_vec()));
        }
    });
    thread::spawn(move || {
        let _ = receiver.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

fn await_write(server: &Server) -> Result<()> {
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(server.put("/v1/kv/k", "v")?.is_true().then_some(()))
    })
}

/// Runs a command of the binary against `server`, and returns its standard output and standard error.
fn command(server: &Server, words: &[&str]) -> Result<String> {
    let address = server.http_addr();
    let output = run_binary(&[words, &[&format!("-http-addr={address}")]].concat())?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Waits until the output of a command contains all of `fragments`.
fn await_output(server: &Server, words: &[&str], fragments: &[&str]) -> Result<()> {
    wait_until(&format!("{words:?} to print {fragments:?}"), TIMEOUT, || {
        let output = command(server, words)?;
        ensure!(
            fragments.iter().all(|fragment| output.contains(fragment)),
            "{output}"
        );
        Ok(Some(()))
    })
}

/// Waits until `agent` lists exactly the `expected` members as failed.
pub(crate) fn await_failed(agent: &Server, expected: &[&str]) -> Result<()> {
    wait_until("the failed members", TIMEOUT, || {
        let members = agent.get("/v1/agent/members")?.json()?;
        let all = members.as_array().context("the response is not a list")?;
        let failed = all.iter().filter(|member| member["Status"] == 4);
        let mut failed: Vec<_> = failed.filter_map(|member| member["Name"].as_str()).collect();
        failed.sort_unstable();
        ensure!(failed == expected, "{members}");
        Ok(Some(()))
    })
}

/// With encryption, a new connection needs more round trips than the timeouts of discovery allow for.
#[test]
fn cluster_forms_and_fails_over_with_a_delay_of_300_ms() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let key = "A".repeat(43);
    let hcl = format!("advertise_addr = \"{PROXY_ADDRESS}\" encrypt = \"{key}=\"");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        let ports = [0, 1, 2].map(|number| cluster.node_config_mut(number).server_port);
        let addresses = ports.map(|port| format!("{PROXY_ADDRESS}:{port}"));
        let mut proxies = Vec::new();
        for (number, port) in ports.into_iter().enumerate() {
            proxies.push(DelayingProxy::start(port, Duration::from_millis(300))?);
            cluster.node_config_mut(number).retry_join = addresses.to_vec();
            cluster.launch(number)?;
        }
        for number in 0..3 {
            await_write(cluster.server(number))?;
        }
        let leader = wait_until("a leader", TIMEOUT, || {
            let leader = cluster.server(0).get("/v1/status/leader")?.json()?;
            Ok(addresses.iter().position(|address| leader == **address))
        })?;

        cluster.server_mut(leader).kill()?;

        await_write(cluster.server(cluster.others(leader)[0]))
    })
}

/// Launches another server, and waits until it is a member.
fn add_learner(cluster: &mut Cluster) -> Result<usize> {
    let learner = cluster.add_server()?;
    cluster.node_config_mut(learner).bootstrap_expect = 0;
    cluster.launch(learner)?;
    await_log_line(cluster.server(learner), &["joined the cluster"])?;
    Ok(learner)
}

#[test]
fn server_that_is_frozen_for_400_ms_each_second_is_promoted() -> Result<()> {
    with_cluster(1, |cluster| {
        let set_config = [
            "operator",
            "autopilot",
            "set-config",
            "-server-stabilization-time=4s",
        ];
        await_output(cluster.server(0), &set_config, &["updated"])?;
        let learner = add_learner(cluster)?;
        let learner = cluster.server(learner);

        wait_until("the promotion", TIMEOUT, || {
            learner.pause()?;
            thread::sleep(Duration::from_millis(400));
            learner.signal(Signal::CONT)?;
            thread::sleep(Duration::from_millis(550));
            Ok(cluster
                .server(0)
                .log()
                .contains("learner has caught up")
                .then_some(()))
        })
    })
}

#[test]
fn autopilot_says_why_a_server_is_not_promoted() -> Result<()> {
    with_cluster(1, |cluster| {
        let set_config = [
            "operator",
            "autopilot",
            "set-config",
            "-server-stabilization-time=1h",
            "-cleanup-dead-servers=false",
        ];
        await_output(cluster.server(0), &set_config, &["updated"])?;
        let learner = add_learner(cluster)?;
        let state = ["operator", "autopilot", "state"];
        await_output(
            cluster.server(0),
            &state,
            &["Not Promoted:", "server_stabilization_time"],
        )?;

        cluster.server_mut(learner).kill()?;

        let (leader, reason) = (cluster.server(0), "within autopilot.last_contact_threshold");
        await_log_line(leader, &["WARN", "not promoting", "server-1", reason])?;
        await_output(leader, &state, &[reason])?;
        await_output(leader, &["doctor"], &["server-1 is not a voter", reason])?;
        let health = leader.get("/v1/operator/autopilot/health")?.text();
        ensure!(health.matches("NotPromotedReason").count() == 1, "{health}");
        Ok(())
    })
}

#[test]
fn logs_members_and_doctor_explain_a_lost_quorum() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        ensure!(!command(&agent, &["members"])?.contains("quorum"));

        cluster.server_mut(1).kill()?;
        cluster.server_mut(2).kill()?;

        let stopped = ["quorum is lost", "1 of 3 voters", "start the stopped servers"];
        await_log_line(
            cluster.server(0),
            &[&stopped[..], &["ERROR", "server-1", "server-2"]].concat(),
        )?;
        await_log_line(&agent, &["WARN", "have not reached a leader"])?;
        for observer in [cluster.server(0), &agent] {
            await_failed(observer, &["server-1", "server-2"])?;
            await_output(observer, &["members"], &stopped)?;
            await_output(
                observer,
                &["doctor"],
                &[&stopped[..], &["server-1, server-2"]].concat(),
            )?;
        }

        for number in [1, 2] {
            wipe_data_dir(cluster.server(number))?;
            cluster.server_mut(number).relaunch()?;
        }

        let emptied = ["2 of the others came back without their data", "lictor recover"];
        await_log_line(cluster.server(0), &emptied)?;
        await_output(&agent, &["doctor"], &emptied)?;
        await_failed(cluster.server(0), &["server-1", "server-2"])?;
        await_log_line(cluster.server(1), &["WARN", "server-0", "has no leader"])?;
        await_output(cluster.server(1), &["doctor"], &["has not joined a cluster"])?;
        let log = cluster.server(0).log();
        ensure!(!log.contains("failed to rejoin"), "{log}");

        cluster.server_mut(0).kill()?;

        await_failed(&agent, &["server-0", "server-1", "server-2"])?;
        await_output(&agent, &["doctor"], &["cannot reach any server"])
    })
}
