//! A client agent behaves like the server behind it: its responses are as fresh and as punctual, and its
//! requests survive the same faults.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Cluster, Response, Server, join_address, run_binary, wait_until, wipe_data_dir};
use rustix::process::Signal;

use crate::client_agent_acl::MANAGEMENT_TOKEN;
use crate::{TIMEOUT, with_cluster};

/// A request that runs in the background. It yields the response and the time that the response took.
pub(crate) struct Pending(JoinHandle<Result<(Response, Duration)>>);

impl Pending {
    pub(crate) fn send(server: &Server, method: &'static str, target: &str) -> Self {
        let mut client = server.client().with_timeout(Duration::from_secs(40));
        let target = target.to_owned();
        Self(std::thread::spawn(move || {
            let sent = Instant::now();
            let response = client.request(method, &target, &[], b"").context(target)?;
            Ok((response, sent.elapsed()))
        }))
    }

    pub(crate) fn join(self) -> Result<(Response, Duration)> {
        self.0.join().map_err(|_| anyhow!("a client thread panicked"))?
    }

    /// Checks the status of the response, and that it took between `from` and `to` seconds.
    pub(crate) fn expect_within(self, status: u16, from: f64, to: f64) -> Result<Response> {
        let (response, took) = self.join()?;
        ensure!(
            response.status == status && (from..to).contains(&took.as_secs_f64()),
            "expected {status} after {from} to {to} s, got {} after {took:?}: {:.200}",
            response.status,
            response.text()
        );
        Ok(response)
    }
}

/// Returns the number of the agent's upstream server. That server produces the member list, and lists itself
/// first.
pub(crate) fn upstream(cluster: &Cluster, agent: &Server) -> Result<usize> {
    let members = agent
        .get(&format!("/v1/agent/members?token={MANAGEMENT_TOKEN}"))?
        .json()?;
    let mut numbers = cluster.all().into_iter();
    numbers
        .find(|&number| members[0]["Name"] == cluster.server(number).node())
        .with_context(|| format!("the first member is not a server: {members}"))
}

/// Writes the key `k`, and returns the target of a blocking query that waits for its next change.
fn watch_target(agent: &Server) -> Result<String> {
    ensure!(agent.put("/v1/kv/k", "0")?.is_true());
    Ok(format!("/v1/kv/k?index={}", agent.get("/v1/kv/k")?.index()?))
}

/// Writes `count` values of 400 kB under the prefix `app/`.
fn write_large_prefix(server: &Server, count: usize) -> Result<()> {
    for number in 0..count {
        let target = format!("/v1/kv/app/big/{number}");
        ensure!(server.put(&target, vec![b'x'; 400_000])?.is_true());
    }
    Ok(())
}

#[test]
fn identical_queries_each_see_their_callers_write() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        write_large_prefix(&agent, 3)?;

        let callers: Vec<_> = (0..8)
            .map(|caller| {
                let mut client = agent.client().with_timeout(TIMEOUT);
                std::thread::spawn(move || {
                    for round in 0..10 {
                        let key = format!("app/z/{caller}-{round}");
                        ensure!(client.put(&format!("/v1/kv/{key}"), "")?.is_true());
                        let listed = client.get(&format!("/v1/kv/app/?recurse&index={}", round % 2))?;
                        ensure!(listed.text().contains(&key), "the read missed the write of {key}");
                    }
                    Ok(())
                })
            })
            .collect();

        for caller in callers {
            caller.join().map_err(|_| anyhow!("a client thread panicked"))??;
        }
        Ok(())
    })
}

/// Makes the upstream server fail in the middle of blocking queries. They must end when they would have ended
/// without the failure, whether their wait is explicit, the servers' default or the servers' maximum.
fn check_wait_across_failover(fail: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    let limits = r#"default_query_time = "12s" max_query_time = "12s""#;
    Cluster::new(3, 3)?.with_hcl(limits).run_test(|cluster| {
        cluster.start()?;
        cluster.set_hcl("");
        let agent = cluster.start_client_agent("web-1")?;
        let target = watch_target(&agent)?;
        let queries = ["&wait=0m12.0s", "&wait=12s&stale", "", "&wait=0", "&wait=1h"]
            .map(|wait| Pending::send(&agent, "GET", &format!("{target}{wait}")));

        sleep(Duration::from_secs(6));
        let server = upstream(cluster, &agent)?;
        fail(cluster.server_mut(server))?;

        for query in queries {
            query.expect_within(200, 11.9, 16.0)?;
        }
        Ok(())
    })
}

#[test]
fn blocking_query_keeps_its_deadline_when_its_server_is_killed() -> Result<()> {
    check_wait_across_failover(Server::kill)
}

#[test]
fn blocking_query_keeps_its_deadline_when_its_server_is_paused() -> Result<()> {
    check_wait_across_failover(|server| server.pause())
}

/// The agent cannot yet know that the server has failed when the deadline passes.
#[test]
fn blocking_query_keeps_its_deadline_when_its_server_falls_silent_at_the_last_moment() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let target = watch_target(&agent)?;
        let sent = Instant::now();
        let queries = ["&wait=8s", "&wait=8s&stale"]
            .map(|wait| Pending::send(&agent, "GET", &format!("{target}{wait}")));
        cluster.server(0).await_waiting_requests(2)?;

        sleep(Duration::from_millis(7700).saturating_sub(sent.elapsed()));
        cluster.server(0).pause()?;

        for query in queries {
            // On a loaded machine, the server can respond before it is paused.
            let (response, took) = query.join()?;
            ensure!(
                matches!(response.status, 200 | 500) && (7.9..10.5).contains(&took.as_secs_f64()),
                "{} after {took:?}",
                response.status
            );
        }
        Ok(())
    })
}

/// A query that waits in the socket of a paused server arrives as late as one whose packets were lost.
#[test]
fn blocking_query_keeps_its_deadline_when_it_reaches_the_server_late() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let target = watch_target(&agent)?;
        // This opens the connection for blocking queries.
        ensure!(agent.get(&format!("{target}&wait=1ms"))?.status == 200);

        cluster.server(0).pause()?;
        let query = Pending::send(&agent, "GET", &format!("{target}&wait=4s"));
        sleep(Duration::from_secs(2));
        cluster.server(0).signal(Signal::CONT)?;

        query.expect_within(200, 3.9, 5.9).map(drop)
    })
}

#[test]
fn identical_queries_with_a_large_response_wait_only_once() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        write_large_prefix(&agent, 18)?;
        let index = agent.get("/v1/kv/app/?keys")?.index()?;

        let target = format!("/v1/kv/app/?recurse&index={index}&wait=8s");
        let sent = Instant::now();
        let mut queries = [agent.send_get(&target)?, agent.send_get(&target)?];

        // Time only the beginning of each response, because the transfer is slow on a loaded machine.
        for query in &mut queries {
            let mut status_line = [0; 15];
            query.read_exact(&mut status_line)?;
            let took = sent.elapsed();
            ensure!(
                &status_line == b"HTTP/1.1 200 OK" && (7.9..15.0).contains(&took.as_secs_f64()),
                "{} after {took:?}",
                status_line.escape_ascii()
            );
        }
        Ok(())
    })
}

#[test]
fn client_agent_without_a_quorum_responds_like_a_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let target = watch_target(&agent)?;
        cluster.await_convergence(&[0, 1, 2])?;
        let survivor = cluster.others(upstream(cluster, &agent)?)[0];
        for number in cluster.others(survivor) {
            cluster.server_mut(number).kill()?;
        }
        wait_until("the survivor to have no leader", TIMEOUT, || {
            Ok((agent.get("/v1/status/leader")?.json()? == "").then_some(()))
        })?;

        let stale = Pending::send(&agent, "GET", &format!("{target}&stale&wait=10s"));
        let failing = [("GET", "/v1/kv/k"), ("GET", &target), ("PUT", "/v1/kv/other")]
            .map(|(method, target)| Pending::send(&agent, method, target));

        // The agent sends this header with a query that has already waited at another server.
        let (retried, sent) = ([("X-Lictor-Waited-Ms", "9000")], Instant::now());
        let mut client = cluster.server(survivor).client().with_timeout(TIMEOUT);
        let response = client.request("GET", &format!("{target}&wait=10s"), &retried, b"")?;
        let took = sent.elapsed();
        ensure!(
            response.status == 500 && took.as_secs() < 6,
            "{} after {took:?}",
            response.status
        );
        for request in failing {
            let text = request.expect_within(500, 6.9, 11.0)?.text();
            ensure!(text.contains("No cluster leader"), "{text}");
        }
        ensure!(stale.expect_within(200, 9.9, 14.0)?.value()? == b"0");
        Ok(())
    })
}

/// A paused server closes no connection, so the agent sees the same silence as in a network partition.
#[test]
fn client_agent_that_is_cut_off_ends_its_watches() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let target = watch_target(&agent)?;
        let mut events = agent.client().connect()?;
        write!(
            events,
            "GET /v1/kv/k HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\nConnection: close\r\n\r\n"
        )?;
        let query = Pending::send(&agent, "GET", &target);
        cluster.server(0).await_waiting_requests(2)?;

        cluster.server(0).pause()?;
        let paused = Instant::now();

        let mut received = String::new();
        events.read_to_string(&mut received)?;
        let (response, _) = query.join()?;
        let took = paused.elapsed();
        ensure!(response.status == 500, "{} {}", response.status, response.text());
        ensure!(
            took < Duration::from_millis(9900),
            "the watches ended after {took:?}"
        );
        ensure!(received.contains("event: error"), "{received}");
        Ok(())
    })
}

/// Waits until a list of locks shows `waiter`.
pub(crate) fn await_waiter(server: &Server, list: &str, waiter: &str) -> Result<()> {
    wait_until("the request to join the lock queue", TIMEOUT, || {
        Ok(server.get(list)?.text().contains(waiter).then_some(()))
    })
}

#[test]
fn waiters_and_writes_survive_an_election() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let number = upstream(cluster, &agent)?;
        let server = cluster.server(number);
        let session = || agent.create_session(r#"{"LockDelay":"0s"}"#);
        let (holder, first, second) = (session()?, session()?, session()?);
        ensure!(agent.put(&format!("/v1/kv/lock?acquire={holder}"), "")?.is_true());
        let fair =
            |value: &str| Pending::send(&agent, "POST", &format!("/mod/v2/lock/l?ttl=600&value={value}"));
        ensure!(fair("holder").join()?.0.status == 200);
        let enqueue = |via: &Server, session: &str| {
            let waiter = Pending::send(
                via,
                "PUT",
                &format!("/v1/kv/lock?acquire={session}&queue&wait=35s"),
            );
            await_waiter(server, "/v1/locks", session).map(|()| waiter)
        };
        let first_waiter = enqueue(&agent, &first)?;
        let _second_waiter = enqueue(server, &second)?;
        let fair_waiter = fair("patient");
        await_waiter(server, "/v1/fair-locks", "patient")?;

        let others = cluster.others(number);
        others
            .iter()
            .try_for_each(|&other| cluster.server(other).pause())?;
        let paused = Instant::now();
        wait_until("the server to have no leader", TIMEOUT, || {
            Ok((server.get("/v1/status/leader")?.json()? == "").then_some(()))
        })?;
        sleep(Duration::from_secs(2).saturating_sub(paused.elapsed()));
        let write = Pending::send(&agent, "PUT", "/v1/kv/during-election");
        sleep(Duration::from_secs(4).saturating_sub(paused.elapsed()));
        for other in others {
            cluster.server(other).signal(Signal::CONT)?;
        }

        let (written, _) = write.join()?;
        cluster.await_leader(&[0, 1, 2])?;
        ensure!(agent.put(&format!("/v1/kv/lock?release={holder}"), "")?.is_true());
        ensure!(agent.delete("/mod/v2/lock/l?value=holder")?.status == 200);
        let (granted, _) = first_waiter.join()?;
        ensure!(granted.is_true(), "{} {}", granted.status, granted.text());
        ensure!(agent.get("/v1/kv/lock")?.entry()?["Session"] == first.as_str());
        let (granted, _) = fair_waiter.join()?;
        ensure!(granted.status == 200, "{} {}", granted.status, granted.text());
        ensure!(written.is_true(), "{} {}", written.status, written.text());
        Ok(())
    })
}

fn recover(server: &mut Server) -> Result<()> {
    server.kill()?;
    let output = run_binary(&["recover", &server.data_dir().display().to_string()])?;
    ensure!(output.status.success(), "{output:?}");
    server.relaunch()?;
    server.await_ready()
}

#[test]
fn client_agent_follows_a_recovery_and_keeps_its_sessions() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let session = agent.create_session("{}")?;
        ensure!(
            agent
                .put(&format!("/v1/kv/lock?acquire={session}"), "")?
                .is_true()
        );
        cluster.await_convergence(&[0, 1, 2])?;
        let survivor = cluster.others(upstream(cluster, &agent)?)[0];
        // The lost servers are silent, like hosts without power.
        for number in cluster.others(survivor) {
            cluster.server(number).pause()?;
        }

        recover(cluster.server_mut(survivor))?;

        // Outlast the ten seconds after which the leader declares a silent agent dead.
        sleep(Duration::from_secs(13));
        let lock = agent.get("/v1/kv/lock")?;
        ensure!(lock.status == 200, "{} {}", lock.status, lock.text());
        ensure!(lock.entry()?["Session"] == session.as_str(), "{}", lock.text());
        ensure!(
            agent
                .put("/v1/agent/service/register", r#"{"Name":"web"}"#)?
                .status
                == 200
        );
        let services = cluster.server(survivor).get("/v1/catalog/service/web")?;
        ensure!(services.text().contains("web-1"), "{}", services.text());
        Ok(())
    })
}

#[test]
fn blocking_query_does_not_wait_for_an_index_that_a_recovery_lost() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let server = upstream(cluster, &agent)?;
        let survivor = cluster.others(server)[0];
        cluster.await_convergence(&[0, 1, 2])?;
        cluster.server_mut(survivor).kill()?;
        cluster.await_leader(&cluster.others(survivor))?;
        for _ in 0..20 {
            ensure!(agent.put("/v1/kv/other", "")?.is_true());
        }
        let query = Pending::send(
            &agent,
            "GET",
            &format!("{}&stale&wait=35s", watch_target(&agent)?),
        );
        cluster.server(server).await_waiting_requests(1)?;

        for number in cluster.others(survivor) {
            cluster.server_mut(number).kill()?;
        }
        recover(cluster.server_mut(survivor))?;

        query.expect_within(500, 0.0, 34.0)?;
        Ok(())
    })
}

#[test]
fn client_agent_prefers_its_cluster_to_a_recovered_clone() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let clone = upstream(cluster, &agent)?;
        let others = cluster.others(clone);
        cluster.await_convergence(&[0, 1, 2])?;

        // The agent looks for another server only once the clone is running.
        agent.pause()?;
        recover(cluster.server_mut(clone))?;
        cluster.await_leader(&others)?;
        ensure!(cluster.server(others[0]).put("/v1/kv/original", "v")?.is_true());
        agent.signal(Signal::CONT)?;

        wait_until("the agent to read from its cluster", TIMEOUT, || {
            Ok((agent.get("/v1/kv/original")?.status == 200).then_some(()))
        })
    })
}

#[test]
fn client_agent_refuses_a_different_cluster_at_the_same_address() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let server = cluster.server_mut(0);
        server.kill()?;
        wipe_data_dir(server)?;
        server.relaunch()?;
        server.await_ready()?;
        // A recovery does not make the different cluster acceptable either.
        recover(server)?;

        wait_until("the agent to log the rejection", TIMEOUT, || {
            Ok(agent.log().contains("different clusters").then_some(()))
        })?;
        ensure!(agent.put("/v1/kv/k", "v")?.status == 500);
        ensure!(server.get("/v1/catalog/node/web-1")?.json()?.is_null());
        Ok(())
    })
}

/// Relays connections to `server`, and returns its port. Once `is_faulty` is set, it drops requests and delays responses.
fn start_faulty_link(server: String, is_faulty: Arc<AtomicBool>) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let relay = move |mut from: TcpStream, mut to: TcpStream, delay: Option<Duration>| {
        let is_faulty = Arc::clone(&is_faulty);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let len @ 1.. = from.read(&mut buffer)? {
                if is_faulty.load(Ordering::Relaxed) {
                    let Some(delay) = delay else { continue };
                    sleep(delay);
                }
                to.write_all(&buffer[..len])?;
            }
            to.shutdown(Shutdown::Write)
        })
    };
    std::thread::spawn(move || -> Result<()> {
        for agent in listener.incoming().take(32) {
            let (agent, server) = (agent?, TcpStream::connect(&server)?);
            relay(agent.try_clone()?, server.try_clone()?, None);
            relay(server, agent, Some(Duration::from_millis(400)));
        }
        Ok(())
    });
    Ok(port)
}

#[test]
fn late_response_is_used_although_the_agent_has_repeated_the_query() -> Result<()> {
    with_cluster(1, |cluster| {
        let (server, is_faulty) = (cluster.node_config_mut(0), Arc::new(AtomicBool::new(false)));
        server.serf_lan_port = start_faulty_link(join_address(server), Arc::clone(&is_faulty))?;
        let agent = cluster.start_client_agent("web-1")?;
        let query = Pending::send(&agent, "GET", &format!("{}&wait=1s", watch_target(&agent)?));
        cluster.server(0).await_waiting_requests(1)?;

        is_faulty.store(true, Ordering::Relaxed);

        query.expect_within(200, 0.9, 7.0).map(drop)
    })
}
