//! Isolation between the clients of one client agent. Stalled readers, thousands of blocking queries and
//! disconnects must not delay other requests.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, until};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::{LONG, skip, trial};

/// Timeout for a small request, generous enough for a loaded machine.
const SOON: Duration = Duration::from_secs(10);

/// Sends one small request of each kind that a client agent forwards. Returns the highest latency.
fn take_part(agent: &Server) -> Result<Duration> {
    let mut client = agent.client().with_timeout(SOON);
    let mut slowest = Duration::ZERO;
    for (method, target, body) in [
        ("PUT", "/v1/kv/small", "1"),
        ("GET", "/v1/kv/small", ""),
        ("GET", "/v1/health/service/none", ""),
        ("GET", "/v1/kv/none/?recurse", ""),
        ("GET", "/v1/kv/small?index=1", ""),
    ] {
        let began = Instant::now();
        let answer = client.call(method, target, &[], body.as_bytes());
        let answer = answer.with_context(|| format!("{method} {target}"))?;
        ensure!(
            matches!(answer.status, 200 | 404),
            "{method} {target}: {} {}",
            answer.status,
            answer.text()
        );
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}

/// Returns the total number of bytes that a server has sent to its HTTP clients.
fn sent(server: &Server) -> Result<u64> {
    let page = server.get("/v1/agent/metrics?format=prometheus")?.text();
    let mut lines = page.lines();
    let sent = lines.find_map(|line| line.strip_prefix("lictor_http_sent_bytes_total "));
    Ok(sent
        .context("the metric lictor_http_sent_bytes_total is missing")?
        .parse()?)
}

/// Writes enough keys to make a recursive read return about 30 MB.
fn fill(cluster: &Cluster) -> Result<()> {
    let mut client = cluster.server(0).client();
    let value = vec![b'x'; 400_000];
    for number in 0..56 {
        ensure!(client.put(&format!("/v1/kv/big/{number}"), &value)?.is_true());
    }
    Ok(())
}

#[test]
fn who_does_not_read_at_a_client_agent_holds_up_nobody_else() -> Result<()> {
    trial(1, |cluster| {
        fill(cluster)?;
        let agent = cluster.client_agent("web-1")?;

        let stalled = (0..12).map(|number| {
            let mut stream = agent.ask(&format!("/v1/kv/big/?recurse&reader={number}"))?;
            stream.read_exact(&mut [0])?;
            Ok(stream)
        });
        let mut stalled = stalled.collect::<Result<Vec<_>>>()?;
        let mut before = 0;
        until("the readers to stall", LONG, || {
            // The metrics response counts as sent bytes too, so allow some growth.
            let now = sent(&agent)?;
            let stands_still = now - before < 1_000_000;
            before = now;
            sleep(Duration::from_millis(300));
            Ok(stands_still.then_some(()))
        })?;

        for _ in 0..20 {
            take_part(&agent)?;
        }
        // A stalled reader that resumes receives the complete response.
        let mut all = Vec::new();
        let mut last = stalled.pop().context("there is no stalled reader")?;
        last.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
        last.read_to_end(&mut all)?;
        ensure!(
            all.len() > 56 * 400_000 * 4 / 3,
            "the response is truncated: {} bytes",
            all.len()
        );
        Ok(())
    })
}

/// Raises the open file limit of this process and its children if necessary. Returns whether the limit is at
/// least `count`.
fn want_files(count: u64) -> bool {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < count) {
        let wanted = Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        };
        // Ignore errors, because the limit is checked again below.
        let _ = setrlimit(Resource::Nofile, wanted);
    }
    getrlimit(Resource::Nofile)
        .current
        .is_none_or(|current| current >= count)
}

#[test]
fn as_many_queries_wait_at_a_client_agent_as_are_asked() -> Result<()> {
    // More than one connection to a server can carry.
    const WAITING: usize = 4500;
    if !want_files(2 * WAITING as u64) {
        return skip("the open file limit is too low");
    }
    trial(1, |cluster| {
        cluster.set_hcl("limits { http_max_conns_per_client = 10000 }");
        let agent = cluster.client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "0")?.is_true());
        let index = agent.get("/v1/kv/k")?.index()?;
        let server = cluster.server(0);

        let waiting =
            (0..WAITING).map(|number| agent.ask(&format!("/v1/kv/w/{number}?index={index}&wait=9m")));
        let mut waiting = waiting.collect::<Result<Vec<_>>>()?;
        server.await_waiting_queries(WAITING)?;

        for _ in 0..20 {
            take_part(&agent)?;
        }
        ensure!(agent.put(&format!("/v1/kv/w/{}", WAITING - 1), "1")?.is_true());
        let mut told = [0; 15];
        waiting
            .last_mut()
            .context("there is no blocking query")?
            .read_exact(&mut told)?;
        ensure!(&told == b"HTTP/1.1 200 OK", "{}", told.escape_ascii());

        // The server must cancel the queries of disconnected clients.
        drop(waiting);
        until(
            "the server to cancel the abandoned blocking queries",
            LONG,
            || {
                let page = server.get("/v1/agent/metrics?format=prometheus")?.text();
                let mut lines = page.lines();
                let depth =
                    lines.find_map(|line| line.strip_prefix("lictor_queue_depth{queue=\"watches\"} "));
                Ok(depth
                    .and_then(|depth| depth.parse::<usize>().ok())
                    .filter(|&depth| depth < 10))
            },
        )?;
        Ok(())
    })
}

#[test]
fn above_its_bound_an_agent_refuses_and_small_requests_go_on() -> Result<()> {
    /// Maximum number of streamed request and response bodies that a client agent forwards concurrently.
    const LONG_MAX: usize = 1024;
    if !want_files(4 * LONG_MAX as u64) {
        return skip("the open file limit is too low");
    }
    trial(1, |cluster| {
        cluster.set_hcl("limits { http_max_conns_per_client = 10000 }");
        let agent = cluster.client_agent("web-1")?;
        let body = vec![b'x'; 100_000];
        let begin = |number| {
            let mut stream = agent.client().connect()?;
            write!(
                stream,
                "PUT /v1/kv/{number} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\nx",
                body.len()
            )?;
            Ok(stream)
        };

        // Exceed the limit slightly, because a probe request may take a slot before all uploads have one.
        let begun = (0..LONG_MAX + 50).map(begin).collect::<Result<Vec<_>>>()?;
        // A request body may stall for 30 s before it times out.
        until(
            "the client agent to reject large requests with 429",
            Duration::from_secs(25),
            || {
                let refused = agent.put("/v1/kv/more", &body)?;
                Ok((refused.status == 429 && refused.text().contains("client agent")).then_some(()))
            },
        )?;
        ensure!(agent.put("/v1/kv/small", "1")?.is_true());
        ensure!(agent.get("/v1/kv/small")?.value()? == b"1");

        drop(begun);
        until("the client agent to accept large requests again", SOON, || {
            Ok(agent.put("/v1/kv/more", &body)?.is_true().then_some(()))
        })
    })
}

/// The server is paused, as on an overloaded machine, and resumes after the client has timed out.
#[test]
fn what_a_client_of_an_agent_has_given_up_is_not_carried_out_later() -> Result<()> {
    trial(1, |cluster| {
        let agent = cluster.client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/before", "1")?.is_true());

        cluster.server(0).pause()?;
        let mut patient = agent.client().connect()?;
        write!(
            patient,
            "PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n1"
        )?;
        let impatient = agent
            .client()
            .with_timeout(Duration::from_secs(2))
            .put("/v1/kv/given-up", "1");
        ensure!(impatient.is_err(), "{impatient:?}");
        until("the client agent to notice the disconnect", SOON, || {
            Ok((agent.open_connections()? <= 1).then_some(()))
        })?;
        cluster.server(0).signal(Signal::CONT)?;

        until("a write through the client agent to succeed", LONG, || {
            Ok(agent.put("/v1/kv/after", "1")?.is_true().then_some(()))
        })?;
        let late = cluster.server(0).get("/v1/kv/given-up?consistent")?;
        ensure!(late.status == 404, "{} {}", late.status, late.text());
        Ok(())
    })
}

/// Reads a server-sent event stream until it contains `text`.
fn read_until(stream: &mut TcpStream, text: &str) -> Result<()> {
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains(text) {
        let mut piece = [0; 4096];
        let count = stream.read(&mut piece)?;
        ensure!(
            count > 0,
            "the event stream closed after: {}",
            seen.escape_ascii()
        );
        seen.extend_from_slice(&piece[..count]);
    }
    Ok(())
}

#[test]
fn crowds_that_come_and_go_at_a_client_agent_cut_nobody_off() -> Result<()> {
    trial(1, |cluster| {
        let agent = cluster.client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "first")?.is_true());
        let index = agent.get("/v1/kv/k")?.index()?;
        let mut events = agent.client().connect()?;
        write!(
            events,
            "GET /v1/kv/k HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n"
        )?;
        read_until(&mut events, "\n\n")?;

        for round in 0..30 {
            let crowd = (0..100).map(|number| agent.ask(&format!("/v1/kv/{round}/{number}?index={index}")));
            // Disconnect immediately after sending the requests.
            drop(crowd.collect::<Result<Vec<_>>>()?);
            take_part(&agent)?;
        }

        ensure!(agent.put("/v1/kv/k", "last")?.is_true());
        read_until(&mut events, "bGFzdA==")
    })
}

#[test]
fn who_asked_first_may_leave_the_others_with_the_question() -> Result<()> {
    trial(1, |cluster| {
        let agent = cluster.client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "0")?.is_true());
        let target = format!("/v1/kv/k?index={}&wait=60s", agent.get("/v1/kv/k")?.index()?);
        let server = cluster.server(0);

        let first = agent.ask(&target)?;
        server.await_waiting_queries(1)?;
        let second = agent.watch(target);
        agent.await_open_connections(2)?;
        drop(first);
        until("the first client's connection to close", SOON, || {
            Ok((agent.open_connections()? <= 1).then_some(()))
        })?;

        ensure!(agent.put("/v1/kv/k", "1")?.is_true());
        let told = second
            .join()
            .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
        ensure!(told.status == 200 && told.value()? == b"1", "{}", told.text());
        Ok(())
    })
}

#[test]
fn uploads_through_a_client_agent_may_be_long_and_slow() -> Result<()> {
    trial(1, |cluster| {
        fill(cluster)?;
        let agent = cluster.client_agent("web-1")?;
        let saved = agent.get("/v1/snapshot")?;
        ensure!(saved.status == 200, "{}", saved.status);

        let slow = (0..4).map(|_| {
            let mut stream = agent.client().connect()?;
            write!(
                stream,
                "PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
                saved.body.len()
            )?;
            stream.write_all(&saved.body[..saved.body.len() / 2])?;
            Ok(stream)
        });
        let slow = slow.collect::<Result<Vec<_>>>()?;
        take_part(&agent)?;
        drop(slow);

        ensure!(agent.put("/v1/kv/later", "1")?.is_true());
        until("the snapshot restore to succeed", LONG, || {
            let restored = agent.put("/v1/snapshot", &saved.body)?;
            ensure!(restored.status == 200, "{} {}", restored.status, restored.text());
            Ok(Some(()))
        })?;
        ensure!(agent.get("/v1/kv/later")?.status == 404);
        ensure!(agent.get("/v1/kv/big/55?raw")?.body.len() == 400_000);
        Ok(())
    })
}
