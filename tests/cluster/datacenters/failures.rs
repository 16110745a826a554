//! Cut links, and servers of another datacenter that fail or fall silent.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cli, Federation, Server, has_open_files, skip, wait_until};
use rustix::process::Signal;
use serde_json::json;

use super::{
    AT_ONCE, NOTICED_WITHIN, Transport, UNREACHABLE, await_response, await_status, create_session, expect,
    federated, in_namespaces, put, with_and_without_tls,
};
use crate::TIMEOUT;
use crate::client_agent_faults::{Pending, upstream};

/// The series that counts the blocking queries of a server.
const WAITING: &str = "lictor_http_requests_waiting";

/// Checks that reads and writes for a datacenter fail without waiting.
fn expect_failures_at_once(origin: &Server, datacenter: &str) -> Result<()> {
    let started = Instant::now();
    for route in [
        "kv/?recurse&stale",
        "kv/missing?",
        "health/service/web?",
        "kv/a?index=1000000&wait=1m",
    ] {
        expect(
            &origin.get(&format!("/v1/{route}&dc={datacenter}"))?,
            500,
            UNREACHABLE,
        )?;
    }
    expect(
        &origin.put(&format!("/v1/kv/a?dc={datacenter}"), "")?,
        500,
        UNREACHABLE,
    )?;
    ensure!(
        started.elapsed() < AT_ONCE,
        "the failures took {:?}",
        started.elapsed()
    );
    Ok(())
}

/// Returns the number of the server in `dc2` to which `origin` forwards its requests.
fn chosen_server(federation: &Federation, origin: &Server) -> Result<usize> {
    let index = origin.get("/v1/kv/probe?dc=dc2")?.index()?;
    let _query = origin.send_get(&format!("/v1/kv/probe?dc=dc2&index={index}&wait=1m"))?;
    let is_waiting = |number: &usize| {
        federation
            .server(2, *number)
            .metric(WAITING)
            .is_ok_and(|count| count > 0)
    };
    wait_until("a server to hold the query", TIMEOUT, || {
        Ok(federation.cluster(2).all().into_iter().find(is_waiting))
    })
}

/// Runs `fault` while a client increments a counter in `dc2` with check-and-set through each origin. Every request must
/// succeed, so a write that is applied twice, or is lost, shows as a refused one.
fn without_failed_requests(
    origins: &[std::net::SocketAddr],
    fault: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let is_done = AtomicBool::new(false);
    let work = |at: usize| -> Result<Duration> {
        let (mut client, mut longest, mut after_fault) =
            (lictor_tests::Client::new(origins[at]), Duration::ZERO, 0);
        let target = format!("/v1/kv/counter/{at}?dc=dc2");
        let (mut index, mut count) = (0, 0_u64);
        while after_fault < 20 {
            let started = Instant::now();
            count += 1;
            let written = client.put(&format!("{target}&cas={index}"), count.to_string())?;
            ensure!(
                written.is_true(),
                "write {count}: {} {}",
                written.status,
                written.text()
            );
            let read = client.get(&target)?;
            ensure!(
                read.status == 200 && read.value()? == count.to_string().as_bytes(),
                "{} {}",
                read.status,
                read.text()
            );
            (index, longest) = (read.index()?, longest.max(started.elapsed()));
            after_fault += usize::from(is_done.load(Ordering::Relaxed));
        }
        Ok(longest)
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..origins.len())
            .map(|at| scope.spawn(move || work(at)))
            .collect();
        let started = wait_until("the clients to start", TIMEOUT, || {
            let keys = lictor_tests::Client::new(origins[0])
                .get("/v1/kv/counter/?keys&dc=dc2")?
                .json()?;
            Ok((keys.as_array().map(Vec::len) == Some(origins.len())).then_some(()))
        });
        let result = started.and_then(|()| fault());
        is_done.store(true, Ordering::Relaxed);
        let longest = workers
            .into_iter()
            .map(|worker| worker.join().ok().context("a client panicked")?);
        let longest = longest.collect::<Result<Vec<_>>>()?.into_iter().max();
        result.map(|()| longest.unwrap_or_default())
    })
}

with_and_without_tls!(cut_is_noticed_and_forgotten_within_ten_seconds);
fn cut_is_noticed_and_forgotten_within_ten_seconds(transport: Transport) -> Result<()> {
    in_namespaces(&[1, 3, 1], transport, "", |federation, agent| {
        let origins = [agent, federation.server(1, 0)];
        put(agent, "/v1/kv/a?dc=dc2", "1")?;
        let index = agent.get("/v1/kv/?recurse&dc=dc2")?.index()?;
        let watches = origins
            .map(|origin| origin.spawn_get(format!("/v1/kv/?recurse&stale&dc=dc2&index={index}&wait=5m")));

        federation.set_cut(1, 2, true)?;
        let cut = Instant::now();

        expect(&agent.put("/v1/kv/a?dc=dc2", "2")?, 500, "the outcome is unknown").or_else(|error| {
            // The other valid result is "unreachable". Before it sends a write, the agent may have to ask for a
            // committed index of `dc2`. If that request fails, the write is never sent.
            expect(&agent.put("/v1/kv/a?dc=dc2", "2")?, 500, UNREACHABLE).context(error)
        })?;
        for watch in watches {
            expect(
                &watch.join().ok().context("the thread panicked")??,
                500,
                UNREACHABLE,
            )?;
        }
        ensure!(
            cut.elapsed() < NOTICED_WITHIN,
            "the open requests failed after {:?}",
            cut.elapsed()
        );
        for origin in origins {
            expect_failures_at_once(origin, "dc2")?;
            put(origin, "/v1/kv/a", "local")?;
            put(origin, "/v1/kv/a?dc=dc3", "third")?;
        }
        // Only the link between dc1 and dc2 is cut. dc3 still reaches dc2, but dc1 must not route through dc3, nor
        // count the servers of dc2 as alive because dc3 does.
        put(federation.server(3, 0), "/v1/kv/b?dc=dc2", "third")?;
        await_status(origins[1], "server-1.dc2", 4)?;
        expect(&agent.get("/v1/catalog/datacenters")?, 200, "dc2")?;

        federation.set_cut(1, 2, false)?;

        let recovery = await_response(agent, "/v1/kv/b?raw&dc=dc2", 200, "third")?;
        ensure!(recovery < NOTICED_WITHIN, "the recovery took {recovery:?}");
        await_status(origins[1], "server-1.dc2", 1)
    })
}

#[test]
fn blocking_query_outlasts_a_short_cut() -> Result<()> {
    in_namespaces(&[1, 1], Transport::Plaintext, "", |federation, agent| {
        let two = federation.server(2, 0);
        put(two, "/v1/kv/a", "before")?;
        let watch = agent.spawn_get(format!(
            "/v1/kv/a?raw&dc=dc2&index={}&wait=5m",
            two.get("/v1/kv/a")?.index()?
        ));
        two.await_waiting_requests(1)?;
        federation.set_cut(1, 2, true)?;
        put(two, "/v1/kv/a", "during")?;

        // Keep the link cut until new requests fail. The blocking query that was already open must survive that.
        expect(&agent.get("/v1/kv/a?dc=dc2")?, 500, UNREACHABLE)?;
        federation.set_cut(1, 2, false)?;

        expect(&watch.join().ok().context("the thread panicked")??, 200, "during")
    })
}

#[test]
fn refused_connections_fail_open_and_new_requests_at_once() -> Result<()> {
    federated(&[1, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        let index = agent.get("/v1/kv/a?dc=dc2")?.index()?;
        let watch = agent.spawn_get(format!("/v1/kv/a?dc=dc2&index={index}&wait=5m"));
        federation.server(2, 0).await_waiting_requests(1)?;

        federation.server_mut(2, 0).kill()?;
        let killed = Instant::now();

        expect(
            &watch.join().ok().context("the thread panicked")??,
            500,
            UNREACHABLE,
        )?;
        ensure!(
            killed.elapsed() < AT_ONCE + Duration::from_secs(1),
            "the query failed after {:?}",
            killed.elapsed()
        );
        expect_failures_at_once(&agent, "dc2")
    })
}

with_and_without_tls!(no_request_fails_when_the_chosen_server_falls_silent);
fn no_request_fails_when_the_chosen_server_falls_silent(transport: Transport) -> Result<()> {
    in_namespaces(&[1, 3], transport, "", |federation, agent| {
        let one = federation.server(1, 0);
        let chosen = chosen_server(federation, one)?;

        let longest = without_failed_requests(&[agent.http_addr(), one.http_addr()], || {
            federation.set_server_cut(2, chosen, true)
        })?;

        ensure!(longest < NOTICED_WITHIN, "a request took {longest:?}");
        Ok(())
    })
}

#[test]
fn no_request_fails_when_the_servers_of_the_destination_are_killed_in_turn() -> Result<()> {
    federated(&[1, 3], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        let origins = [agent.http_addr(), federation.server(1, 0).http_addr()];
        without_failed_requests(&origins, || {
            for _ in 0..4 {
                let chosen = chosen_server(federation, &agent)?;
                federation.server_mut(2, chosen).crash_and_restart()?;
            }
            Ok(())
        })
        .map(drop)
    })
}

#[test]
fn client_agent_repeats_a_remote_write_at_another_server_of_the_origin() -> Result<()> {
    federated(&[3, 1], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        // Move the log index of dc1 far ahead of that of dc2. A write's idempotency key includes an index of dc2, and
        // an index of dc1 must not work by accident.
        (0..300).try_for_each(|_| put(federation.server(1, 0), "/v1/kv/local", "").map(drop))?;
        without_failed_requests(&[agent.http_addr(); 4], || {
            (0..6).try_for_each(|round| federation.server_mut(1, round % 3).crash_and_restart())
        })
        .map(drop)
    })
}

#[test]
fn destination_without_a_leader_serves_only_stale_reads() -> Result<()> {
    federated(&[1, 3], |federation| {
        put(federation.server(1, 0), "/v1/kv/a?dc=dc2", "1")?;
        federation.cluster(2).await_convergence(&[0, 1, 2])?;
        (0..2).try_for_each(|number| federation.server_mut(2, number).kill())?;
        let one = federation.server(1, 0);
        await_response(one, "/v1/status/leader?dc=dc2", 200, "\"\"")?;

        let stale = one.get("/v1/kv/a?raw&stale&dc=dc2")?;
        ensure!(stale.text() == "1" && stale.header("X-Consul-Knownleader") == Some("false"));
        let read = one.spawn_get("/v1/kv/?recurse&dc=dc2".to_owned());
        expect(&one.put("/v1/kv/a?dc=dc2", "2")?, 500, "No cluster leader")?;
        expect(
            &read.join().ok().context("the thread panicked")??,
            500,
            "No cluster leader",
        )
    })
}

#[test]
fn remote_read_waits_for_a_leader_only_once_although_its_agent_changes_servers() -> Result<()> {
    const HOLD: Duration = Duration::from_secs(7);
    const CHANGE_AFTER: Duration = Duration::from_secs(5);
    federated(&[3, 3], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        put(&agent, "/v1/kv/a?dc=dc2", "1")?;
        federation.cluster(2).await_convergence(&[0, 1, 2])?;
        (0..2).try_for_each(|number| federation.server_mut(2, number).kill())?;
        // Open a connection to dc2 from each server of dc1, so that the retried read does not spend time on connecting.
        for number in 0..3 {
            await_response(
                federation.server(1, number),
                "/v1/kv/a?raw&stale&dc=dc2",
                200,
                "1",
            )?;
        }
        let first = upstream(federation.cluster(1), &agent)?;

        let reads = ["", "&index=1000000&wait=10m"].map(|blocking| {
            let read = Pending::send(&agent, "GET", &format!("/v1/kv/a?consistent&dc=dc2{blocking}"));
            (blocking, read)
        });
        std::thread::sleep(CHANGE_AFTER);
        federation.server_mut(1, first).kill()?;

        for (blocking, read) in reads {
            let (response, took) = read.join()?;
            expect(&response, 500, "No cluster leader")?;
            ensure!(
                (HOLD..HOLD + CHANGE_AFTER * 4 / 5).contains(&took),
                "the read with {blocking:?} took {took:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn remote_query_waits_for_a_leader_only_once_although_it_moves_to_a_restarted_server() -> Result<()> {
    const MOVE_AFTER: Duration = Duration::from_secs(5);
    federated(&[1, 4], |federation| {
        let chosen = chosen_server(federation, federation.server(1, 0))?;
        let others = federation.cluster(2).others(chosen);
        for &number in &others {
            federation.server_mut(2, number).kill()?;
        }
        await_response(federation.server(1, 0), "/v1/status/leader?dc=dc2", 200, "\"\"")?;
        // Two of four servers cannot elect a leader, so the restarted one never has contact with one.
        federation.server_mut(2, others[0]).relaunch()?;
        await_response(federation.server(2, others[0]), "/v1/status/leader", 200, "\"\"")?;

        let target = "/v1/kv/a?consistent&dc=dc2&index=1000000&wait=10m";
        let query = Pending::send(federation.server(1, 0), "GET", target);
        std::thread::sleep(MOVE_AFTER);
        federation.server_mut(2, chosen).kill()?;

        expect(&query.expect_within(500, 7.0, 11.0)?, 500, "No cluster leader")
    })
}

#[test]
fn remote_query_that_moves_to_a_partitioned_server_keeps_waiting() -> Result<()> {
    in_namespaces(&[1, 3], Transport::Plaintext, "", |federation, _| {
        let one = federation.server(1, 0);
        let query = Pending::send(one, "GET", "/v1/kv/a?dc=dc2&index=1000000&wait=10m");
        let in_use = [
            federation.cluster(2).await_leader(&[0, 1, 2])?,
            chosen_server(federation, one)?,
        ];
        let cut_off = (0..3).find(|number| !in_use.contains(number));
        let cut_off = cut_off.context("no server is unused")?;
        federation.cut_from_peers(2, cut_off)?;
        // This read fails only when the server has been without a leader for as long as it holds a request.
        Pending::send(federation.server(2, cut_off), "GET", "/v1/kv/a?consistent")
            .expect_within(500, 6.9, 40.0)?;

        let moved = Instant::now();
        for number in federation.cluster(2).others(cut_off) {
            federation.set_server_cut(2, number, true)?;
        }

        let (response, _) = query.join()?;
        let took = moved.elapsed();
        ensure!(took > Duration::from_secs(4), "the query ended after {took:?}");
        expect(&response, 500, "No cluster leader")
    })
}

#[test]
fn requests_into_a_cut_are_bounded_and_leave_room_for_all_others() -> Result<()> {
    if !has_open_files(12_000) {
        return skip("needs a limit of 12,000 open files");
    }
    let hcl = "limits { http_max_conns_per_client = 0 }";
    in_namespaces(&[1, 1, 1], Transport::Plaintext, hcl, |federation, agent| {
        for origin in [agent, federation.server(1, 0)] {
            await_response(origin, "/v1/kv/a?dc=dc2", 404, "")?;
            let mut flood = (0..5000)
                .map(|_| origin.client().connect())
                .collect::<Result<Vec<TcpStream>>>()?;
            federation.set_cut(1, 2, true)?;

            for stream in &mut flood {
                std::io::Write::write_all(
                    stream,
                    b"GET /v1/kv/a?dc=dc2 HTTP/1.1\r\nHost: localhost\r\n\r\n",
                )?;
            }

            put(origin, "/v1/kv/a", "local")?;
            put(origin, "/v1/kv/a?dc=dc3", "third")?;
            let statuses = flood
                .iter_mut()
                .map(|stream| Ok(lictor_tests::exchange(stream, b"")?.status));
            let statuses = statuses.collect::<Result<Vec<_>>>()?;
            ensure!(statuses.iter().all(|status| matches!(status, 429 | 500)));
            ensure!(statuses.contains(&429), "no request exceeded the limit");
            federation.set_cut(1, 2, false)?;
        }
        Ok(())
    })
}

#[test]
fn holder_that_is_cut_off_stops_before_its_lock_passes_on() -> Result<()> {
    in_namespaces(&[1, 1], Transport::Plaintext, "", |federation, agent| {
        let two = federation.server(2, 0);
        let holder = Cli::lictor(agent)?.start(&["lock", "-datacenter=dc2", "job", "sleep 300"])?;
        await_response(two, "/v1/kv/job/.lock", 200, "Session")?;
        let without_ttl = create_session(agent, "dc2", &json!({"Node": "server-0"}))?;

        federation.set_cut(1, 2, true)?;

        let (code, _, errors) = holder.wait()?;
        ensure!(
            code != Some(0) && errors.to_lowercase().contains("lost"),
            "{code:?} {errors}"
        );
        expect(&two.get("/v1/kv/job/.lock")?, 200, "Session")?;
        await_response(two, "/v1/session/ended", 200, "agent.dc1")?;
        expect(&two.get("/v1/session/list")?, 200, &without_ttl)
    })
}

#[test]
fn write_through_a_client_agent_waits_out_a_restart_of_the_destination() -> Result<()> {
    federated(&[1, 3], |federation| {
        let agent = federation.start_client_agent(1, "agent", "")?;
        // Server 0 misses some writes, and later restarts first. It then reports an index from before the next leader's
        // start, which that leader declines. The agent must fetch a newer index and retry.
        federation.server_mut(2, 0).kill()?;
        for number in 0..20 {
            put(federation.server(2, 1), "/v1/kv/earlier", number.to_string())?;
        }
        for number in [1, 2] {
            federation.server(2, number).signal(Signal::TERM)?;
        }
        for number in [1, 2] {
            federation.server_mut(2, number).await_exit()?;
        }
        federation.server_mut(2, 0).relaunch()?;
        await_response(&agent, "/v1/status/peers?dc=dc2&stale", 200, ":")?;

        let mut client = agent.client();
        let write = std::thread::spawn(move || client.put("/v1/kv/later?dc=dc2&cas=0", "1"));
        let in_flight = "lictor_datacenter_requests_in_flight{destination=\"dc2\"}";
        federation
            .server(1, 0)
            .await_gauge(in_flight, |count| count == 1)?;
        for number in [1, 2] {
            federation.server_mut(2, number).relaunch()?;
        }

        expect(&write.join().ok().context("the client panicked")??, 200, "true")
    })
}
