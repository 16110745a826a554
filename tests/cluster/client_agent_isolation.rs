//! Isolation between the clients of one client agent. Stalled readers, thousands of blocking queries and
//! disconnects must not delay other requests.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, skip, wait_until};
use rustix::process::Signal;

use crate::{TIMEOUT, with_cluster};

/// Timeout for a small request, generous enough for a loaded machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The gauge of the requests that a client agent is forwarding.
const FORWARDED_REQUESTS: &str = "lictor_queue_depth{queue=\"forwarded\"}";

/// Sends one small request of each kind that a client agent forwards. Returns the highest latency.
fn send_small_requests(agent: &Server) -> Result<Duration> {
    let mut client = agent.client().with_timeout(REQUEST_TIMEOUT);
    let mut slowest = Duration::ZERO;
    for (method, target, body) in [
        ("PUT", "/v1/kv/small", "1"),
        ("GET", "/v1/kv/small", ""),
        ("GET", "/v1/health/service/none", ""),
        ("GET", "/v1/kv/none/?recurse", ""),
        ("GET", "/v1/kv/small?index=1", ""),
    ] {
        let start = Instant::now();
        let response = client.request(method, target, &[], body.as_bytes());
        let response = response.with_context(|| format!("{method} {target}"))?;
        ensure!(
            matches!(response.status, 200 | 404),
            "{method} {target}: {} {}",
            response.status,
            response.text()
        );
        slowest = slowest.max(start.elapsed());
    }
    Ok(slowest)
}

/// Returns the total number of bytes that a server has sent to its HTTP clients.
fn sent_bytes(server: &Server) -> Result<u64> {
    let page = server.get("/v1/agent/metrics?format=prometheus")?.text();
    let mut lines = page.lines();
    let sent = lines.find_map(|line| line.strip_prefix("lictor_http_sent_bytes_total "));
    Ok(sent
        .context("the metric lictor_http_sent_bytes_total is missing")?
        .parse()?)
}

/// Writes enough keys to make a recursive read return about 30 MB.
fn write_large_keys(cluster: &Cluster) -> Result<()> {
    let mut client = cluster.server(0).client();
    let value = vec![b'x'; 400_000];
    for number in 0..56 {
        ensure!(client.put(&format!("/v1/kv/big/{number}"), &value)?.is_true());
    }
    Ok(())
}

#[test]
fn stalled_readers_do_not_block_other_clients() -> Result<()> {
    with_cluster(1, |cluster| {
        write_large_keys(cluster)?;
        let agent = cluster.start_client_agent("web-1")?;

        let stalled = (0..12).map(|number| {
            let mut stream = agent.send_get(&format!("/v1/kv/big/?recurse&reader={number}"))?;
            stream.read_exact(&mut [0])?;
            Ok(stream)
        });
        let mut stalled = stalled.collect::<Result<Vec<_>>>()?;
        let mut before = 0;
        wait_until("the readers to stall", TIMEOUT, || {
            // Treat slight growth as stalled, because the metrics response itself adds to the sent-bytes
            // counter.
            let now = sent_bytes(&agent)?;
            let is_stalled = now - before < 1_000_000;
            before = now;
            sleep(Duration::from_millis(300));
            Ok(is_stalled.then_some(()))
        })?;

        for _ in 0..20 {
            send_small_requests(&agent)?;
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

#[test]
fn client_agent_forwards_thousands_of_blocking_queries() -> Result<()> {
    // Number of blocking queries to open: more than one connection from the client agent to a server can
    // multiplex.
    const QUERIES: usize = 4500;
    if !lictor_tests::has_open_files(2 * QUERIES as u64) {
        return skip("needs a higher open file limit; raise `ulimit -Hn`");
    }
    with_cluster(1, |cluster| {
        cluster.set_hcl("limits { http_max_conns_per_client = 10000 }");
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "0")?.is_true());
        let index = agent.get("/v1/kv/k")?.index()?;
        let server = cluster.server(0);

        let queries =
            (0..QUERIES).map(|number| agent.send_get(&format!("/v1/kv/w/{number}?index={index}&wait=9m")));
        let mut queries = queries.collect::<Result<Vec<_>>>()?;
        server.await_waiting_requests(QUERIES)?;

        for _ in 0..20 {
            send_small_requests(&agent)?;
        }
        ensure!(agent.put(&format!("/v1/kv/w/{}", QUERIES - 1), "1")?.is_true());
        let mut status_line = [0; 15];
        queries
            .last_mut()
            .context("there is no blocking query")?
            .read_exact(&mut status_line)?;
        ensure!(
            &status_line == b"HTTP/1.1 200 OK",
            "{}",
            status_line.escape_ascii()
        );

        // The server must cancel the queries of disconnected clients.
        drop(queries);
        wait_until(
            "the server to cancel the abandoned blocking queries",
            TIMEOUT,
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
fn client_agent_at_capacity_rejects_large_requests_and_serves_small_ones() -> Result<()> {
    /// Maximum number of streamed request and response bodies that a client agent forwards concurrently.
    const MAX_STREAMED_BODIES: usize = 1024;
    if !lictor_tests::has_open_files(4 * MAX_STREAMED_BODIES as u64) {
        return skip("needs a higher open file limit; raise `ulimit -Hn`");
    }
    with_cluster(1, |cluster| {
        cluster.set_hcl("limits { http_max_conns_per_client = 10000 }");
        // A large request that fails for lack of a server must not divert later ones to the connection for small requests.
        cluster.server(0).pause()?;
        let mut agent = cluster.launch_client_agent("web-1", "")?;
        wait_until("a list to fail", REQUEST_TIMEOUT, || {
            Ok((agent.get("/v1/catalog/nodes")?.status == 500).then_some(()))
        })?;
        cluster.server(0).signal(Signal::CONT)?;
        agent.await_ready()?;
        let body = vec![b'x'; 100_000];
        let start_upload = |number| {
            let mut stream = agent.client().connect()?;
            write!(
                stream,
                "PUT /v1/kv/{number} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\nx",
                body.len()
            )?;
            Ok(stream)
        };

        // The uploads hold their slots for 30 s, until their stalled request bodies time out.
        let uploads = (0..MAX_STREAMED_BODIES)
            .map(start_upload)
            .collect::<Result<Vec<_>>>()?;
        // An earlier request could take the last slot from an upload, which would leave that slot free.
        agent.await_gauge(FORWARDED_REQUESTS, |forwarded| forwarded == MAX_STREAMED_BODIES)?;

        let rejected = agent.put("/v1/kv/more", &body)?;

        ensure!(
            rejected.status == 429 && rejected.text().contains("client agent"),
            "{} {}",
            rejected.status,
            rejected.text()
        );
        ensure!(agent.put("/v1/kv/small", "1")?.is_true());
        ensure!(agent.get("/v1/kv/small")?.value()? == b"1");

        drop(uploads);
        wait_until(
            "the client agent to accept large requests again",
            REQUEST_TIMEOUT,
            || Ok(agent.put("/v1/kv/more", &body)?.is_true().then_some(())),
        )
    })
}

/// A write that a client agent forwards to a paused server, as on an overloaded machine, must not be applied
/// if the API client times out before the server resumes.
#[test]
fn write_abandoned_by_client_is_not_applied_later() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/before", "1")?.is_true());

        cluster.server(0).pause()?;
        let mut open_request = agent.client().connect()?;
        write!(
            open_request,
            "PUT /v1/kv/kept HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n1"
        )?;
        let timed_out = agent
            .client()
            .with_timeout(Duration::from_secs(2))
            .put("/v1/kv/given-up", "1");
        ensure!(timed_out.is_err(), "{timed_out:?}");
        agent.await_gauge(FORWARDED_REQUESTS, |forwarded| forwarded == 0)?;
        cluster.server(0).signal(Signal::CONT)?;

        wait_until("a write through the client agent to succeed", TIMEOUT, || {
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
        let mut chunk = [0; 4096];
        let count = stream.read(&mut chunk)?;
        ensure!(
            count > 0,
            "the event stream closed after: {}",
            seen.escape_ascii()
        );
        seen.extend_from_slice(&chunk[..count]);
    }
    Ok(())
}

#[test]
fn mass_disconnects_do_not_interrupt_other_clients() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "first")?.is_true());
        let index = agent.get("/v1/kv/k")?.index()?;
        let mut events = agent.client().connect()?;
        write!(
            events,
            "GET /v1/kv/k HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n"
        )?;
        read_until(&mut events, "\n\n")?;

        for round in 0..30 {
            let clients =
                (0..100).map(|number| agent.send_get(&format!("/v1/kv/{round}/{number}?index={index}")));
            // Disconnect immediately after sending the requests.
            drop(clients.collect::<Result<Vec<_>>>()?);
            send_small_requests(&agent)?;
        }

        ensure!(agent.put("/v1/kv/k", "last")?.is_true());
        read_until(&mut events, "bGFzdA==")
    })
}

#[test]
fn query_survives_disconnect_of_a_client_with_the_same_query() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "0")?.is_true());
        let target = format!("/v1/kv/k?index={}&wait=60s", agent.get("/v1/kv/k")?.index()?);
        let server = cluster.server(0);

        let first = agent.send_get(&target)?;
        server.await_waiting_requests(1)?;
        let second = agent.spawn_get(target);
        server.await_waiting_requests(2)?;
        drop(first);
        agent.await_gauge(FORWARDED_REQUESTS, |forwarded| forwarded == 1)?;

        ensure!(agent.put("/v1/kv/k", "1")?.is_true());
        let response = second
            .join()
            .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
        ensure!(
            response.status == 200 && response.value()? == b"1",
            "{}",
            response.text()
        );
        Ok(())
    })
}

#[test]
fn client_agent_forwards_large_and_slow_uploads() -> Result<()> {
    with_cluster(1, |cluster| {
        write_large_keys(cluster)?;
        let agent = cluster.start_client_agent("web-1")?;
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
        send_small_requests(&agent)?;
        drop(slow);

        ensure!(agent.put("/v1/kv/later", "1")?.is_true());
        wait_until("the snapshot restore to succeed", TIMEOUT, || {
            let restored = agent.put("/v1/snapshot", &saved.body)?;
            ensure!(restored.status == 200, "{} {}", restored.status, restored.text());
            Ok(Some(()))
        })?;
        ensure!(agent.get("/v1/kv/later")?.status == 404);
        ensure!(agent.get("/v1/kv/big/55?raw")?.body.len() == 400_000);
        Ok(())
    })
}
