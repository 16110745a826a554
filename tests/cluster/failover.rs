//! Failover when servers crash, shut down or pause. No acknowledged write may be lost, and no stale value may
//! be served.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cluster, Load, Response, exchange, wait_until};
use rustix::process::Signal;

use crate::{TIMEOUT, ensure_no_failed_writes, verify_histories, with_cluster};

#[test]
fn acknowledged_writes_survive_successive_leader_crashes() -> Result<()> {
    with_cluster(3, |cluster| {
        let first = cluster.await_leader(&[0, 1, 2])?;
        let load = Load::start_batching("load", &cluster.http_addrs(&cluster.others(first)));
        load.await_more(200)?;

        for _ in 0..2 {
            let leader = cluster.await_leader(&[0, 1, 2])?;
            cluster.server_mut(leader).kill()?;
            cluster.await_leader(&cluster.others(leader))?;
            load.await_more(200)?;
            cluster.server_mut(leader).relaunch()?;
            cluster.await_ready()?;
        }

        load.await_more(400)?;
        verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)
    })
}

#[test]
fn acknowledged_writes_survive_crash_of_all_servers() -> Result<()> {
    with_cluster(3, |cluster| {
        for generation in 0..3 {
            let load = Load::start_batching(&format!("life/{generation}"), &cluster.http_addrs(&[0, 1, 2]));
            load.await_more(500)?;
            for number in 0..3 {
                cluster.server(number).signal(Signal::KILL)?;
            }
            for number in 0..3 {
                cluster.server_mut(number).await_exit()?;
                cluster.server_mut(number).relaunch()?;
            }
            cluster.await_ready()?;
            load.await_more(200)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
        }
        Ok(())
    })
}

/// After a crash, stale reads must not return an older state while the server replays its Raft log. A client
/// would mistake the missing keys for deletions.
#[test]
fn stale_reads_do_not_go_backwards_after_crash_without_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        for value in ["first", "second", "last"] {
            ensure!(cluster.server(0).put("/v1/kv/shown", value)?.is_true());
        }
        let stale_read = |cluster: &Cluster, number| -> Result<Response> {
            cluster.server(number).get("/v1/kv/shown?stale")
        };
        let mut indexes = Vec::new();
        for number in 0..3 {
            let response = wait_until("the last value to be visible", TIMEOUT, || {
                let response = stale_read(cluster, number)?;
                Ok((response.value()? == b"last").then_some(response))
            })?;
            indexes.push(response.index()?);
        }

        for number in 0..3 {
            cluster.server(number).signal(Signal::KILL)?;
        }
        for number in 0..3 {
            cluster.server_mut(number).await_exit()?;
        }

        for (number, index) in indexes.into_iter().enumerate() {
            cluster.server_mut(number).relaunch()?;
            // The HTTP listener opens shortly after the process starts.
            let response = wait_until("the restarted server to respond", TIMEOUT, || {
                Ok(stale_read(cluster, number).ok())
            })?;
            ensure!(
                response.status == 200 && response.value()? == b"last" && response.index()? >= index,
                "{} {}: {}",
                response.status,
                response.text(),
                response.index()?
            );
            cluster.server_mut(number).kill()?;
        }
        Ok(())
    })
}

#[test]
fn server_without_state_fails_stale_reads_instead_of_returning_404() -> Result<()> {
    const NO_LEADER: (u16, &str) = (500, "No cluster leader");
    with_cluster(3, |cluster| {
        ensure!(cluster.server(0).put("/v1/kv/there", "v")?.is_true());
        let new_server = cluster.add_server()?;
        cluster.launch(new_server)?;
        wait_until("the new server to receive the state", TIMEOUT, || {
            let Ok(response) = cluster.server(new_server).get("/v1/kv/there?stale") else {
                return Ok(None);
            };
            let exists = response.status == 200;
            ensure!(
                exists || (response.status, &*response.text()) == NO_LEADER,
                "{} {}",
                response.status,
                response.text()
            );
            Ok(exists.then_some(()))
        })?;
        Ok(())
    })?;
    let mut alone = Cluster::new(3, 3)?;
    alone.launch(0)?;
    let response = wait_until("the server to respond", TIMEOUT, || {
        Ok(alone.server(0).get("/v1/catalog/nodes?stale").ok())
    })?;
    ensure!(
        (response.status, &*response.text()) == NO_LEADER,
        "{}",
        response.text()
    );
    Ok(())
}

#[test]
fn follower_crash_fails_no_requests() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let follower = cluster.others(leader)[0];
        let load = Load::start_batching("load", &cluster.http_addrs(&cluster.others(follower)));
        load.await_more(400)?;

        cluster.server_mut(follower).kill()?;
        load.await_more(200)?;
        cluster.server_mut(follower).relaunch()?;
        cluster.await_ready()?;
        load.await_more(400)?;

        let histories = load.stop(cluster)?;
        verify_histories(cluster, &[0, 1, 2], &histories)?;
        ensure_no_failed_writes(&histories, "while a follower was down")
    })
}

/// On graceful shutdown a leader transfers leadership first, and returns a definite result for every request
/// that it accepted.
#[test]
fn rolling_restart_under_load_fails_no_requests() -> Result<()> {
    with_cluster(3, |cluster| {
        let mut unplanned = 0;
        for round in 0..6 {
            // Stop the leader, or a follower in every third round.
            let leader = cluster.await_leader(&[0, 1, 2])?;
            let stopped = if round % 3 == 2 {
                cluster.others(leader)[0]
            } else {
                leader
            };
            let term = super::term(cluster, leader)? + u64::from(stopped == leader);
            let load = Load::start_batching(
                &format!("round/{round}"),
                &cluster.http_addrs(&cluster.others(stopped)),
            );
            load.await_more(200)?;

            cluster.server(stopped).signal(Signal::INT)?;
            let status = cluster.server_mut(stopped).await_exit()?;
            ensure!(status.success(), "server {stopped} exited with {status}");
            load.await_more(200)?;
            cluster.server_mut(stopped).relaunch()?;
            cluster.await_ready()?;
            load.await_more(100)?;

            let histories = load.stop(cluster)?;
            verify_histories(cluster, &[0, 1, 2], &histories)?;
            // A leader that is starved of CPU or disk is replaced. Tolerate one such unplanned election.
            if super::term(cluster, stopped)? == term {
                ensure_no_failed_writes(&histories, "while a server restarted")?;
            } else {
                unplanned += 1;
                writeln!(std::io::stderr(), "round {round}: unplanned election")?;
            }
        }
        ensure!(
            unplanned <= 1,
            "{unplanned} unplanned elections, expected at most 1"
        );
        Ok(())
    })
}

#[test]
fn leadership_transfer_under_load_fails_no_requests() -> Result<()> {
    with_cluster(3, |cluster| {
        // Write through the leader too. Those writes must also succeed, because the old leader responds to
        // them once its successor commits them.
        let load = Load::start_batching("load", &cluster.http_addrs(&[0, 1, 2]));
        let mut timeouts = 0;
        for _ in 0..5 {
            let leader = cluster.await_leader(&[0, 1, 2])?;
            load.await_more(200)?;
            let response = cluster.server(leader).client().request(
                "POST",
                "/v1/operator/raft/transfer-leader",
                &[],
                b"",
            )?;
            // The target server of a leadership transfer may not take over before the timeout if it is
            // starved of CPU. Tolerate one timeout.
            let timed_out = response.text() == "leadership transfer timeout";
            timeouts += usize::from(timed_out);
            ensure!(
                response.status == 200 || timed_out && timeouts == 1,
                "{} {}",
                response.status,
                response.text()
            );
            load.await_more(200)?;
        }

        let histories = load.stop(cluster)?;
        verify_histories(cluster, &[0, 1, 2], &histories)?;
        ensure_no_failed_writes(&histories, "during leadership transfer")
    })
}

/// A connection whose request was sent to a paused server. The server receives the request when it resumes,
/// and the test reads the response later.
struct PendingRequest(TcpStream);

impl PendingRequest {
    fn send(cluster: &lictor_tests::Cluster, number: usize, method: &str, target: &str) -> Result<Self> {
        let mut stream = cluster.server(number).client().connect()?;
        let mut request = String::new();
        write!(
            request,
            "{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n"
        )?;
        stream.write_all(request.as_bytes())?;
        Ok(Self(stream))
    }

    fn into_response(mut self) -> Result<Response> {
        exchange(&mut self.0, b"").context("failed to read the response from the resumed server")
    }
}

/// A leader that was paused during an election must not serve stale reads or grant locks on resuming. It may
/// still consider itself the leader, but its leader lease has expired.
#[test]
fn resumed_old_leader_serves_no_stale_reads_and_grants_no_locks() -> Result<()> {
    with_cluster(3, |cluster| {
        for round in 0..3 {
            let old = cluster.await_leader(&[0, 1, 2])?;
            let running = cluster.others(old);
            let server = cluster.server(running[0]);
            ensure!(server.put("/v1/kv/k", format!("old {round}"))?.is_true());
            let index = server.get("/v1/kv/k")?.entry()?["ModifyIndex"].clone();
            let [first, second] = [
                server.create_session(r#"{"LockDelay":"0s"}"#)?,
                server.create_session(r#"{"LockDelay":"0s"}"#)?,
            ];
            let lock = format!("lock/{round}");

            cluster.server(old).pause()?;
            cluster.await_leader(&running)?;
            let server = cluster.server(running[0]);
            let new = format!("new {round}");
            ensure!(server.put("/v1/kv/k", &new)?.is_true());
            ensure!(
                server
                    .put(&format!("/v1/kv/{lock}?acquire={second}"), "")?
                    .is_true()
            );
            // These requests start after the new leader acknowledged the writes above.
            let reads = (0..20)
                .map(|n| {
                    let mode = if n % 2 == 0 { "default" } else { "consistent" };
                    PendingRequest::send(cluster, old, "GET", &format!("/v1/kv/k?{mode}"))
                })
                .collect::<Result<Vec<_>>>()?;
            let acquire =
                PendingRequest::send(cluster, old, "PUT", &format!("/v1/kv/{lock}?acquire={first}"))?;
            let cas = PendingRequest::send(cluster, old, "PUT", &format!("/v1/kv/k?cas={index}"))?;
            cluster.server(old).signal(Signal::CONT)?;

            for read in reads {
                let response = read.into_response()?;
                ensure!(
                    response.status == 500 || response.value()? == new.as_bytes(),
                    "{} {}",
                    response.status,
                    response.text()
                );
            }
            for request in [acquire, cas] {
                let response = request.into_response()?;
                ensure!(
                    !response.is_true(),
                    "the old leader applied a write based on stale state"
                );
            }
            let holder = cluster
                .server(old)
                .get(&format!("/v1/kv/{lock}?consistent"))?
                .entry()?;
            ensure!(holder["Session"] == second.as_str(), "{holder}");
            cluster.await_leader(&[0, 1, 2])?;
            cluster.await_convergence(&[0, 1, 2])?;
        }
        Ok(())
    })
}
