//! Isolation between clients: large responses and stalled readers must not delay small requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::Server;

const KEYS: usize = 60_000;
const READERS: usize = 12;
const HOLDERS: usize = 4;
/// Number of times that each client renews its session, with a pause after each renewal.
const RENEWALS: usize = 60;
/// Maximum allowed latency of a session renewal. A debug build on a loaded machine can approach it, whereas
/// renewals that queue behind large list responses take many seconds.
const MAX_RENEWAL_LATENCY: Duration = Duration::from_millis(1500);

fn fill(server: &Server) -> Result<()> {
    server.put_all((0..KEYS).map(|at| (format!("many/{at:06}"), "value of a key that is listed by many")))
}

/// Renews a new session repeatedly, and returns the highest latency.
fn renew(server: &Server) -> Result<Duration> {
    let session = server.create_session(r#"{"TTL": "10s"}"#)?;
    let mut client = server.client();
    let mut longest = Duration::ZERO;
    for _ in 0..RENEWALS {
        let start = Instant::now();
        let renewed = client.put(&format!("/v1/session/renew/{session}"), "")?;
        longest = longest.max(start.elapsed());
        ensure!(renewed.status == 200, "{}", renewed.text());
        thread::sleep(Duration::from_millis(20));
    }
    Ok(longest)
}

#[test]
fn renewals_are_not_delayed_by_large_list_responses() -> Result<()> {
    let server = Server::start()?;
    fill(&server)?;
    let (is_done, lists) = (AtomicBool::new(false), AtomicUsize::new(0));
    let read = || -> Result<()> {
        let mut client = server.client().with_timeout(Duration::from_secs(120));
        while !is_done.load(Ordering::Relaxed) {
            let gzip_header = [("Accept-Encoding", "gzip")];
            let list = client.request("GET", "/v1/kv/many/?recurse", &gzip_header, b"")?;
            ensure!(list.status == 200 && list.header("Content-Encoding") == Some("gzip"));
            lists.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };

    let longest = thread::scope(|scope| -> Result<Duration> {
        let readers: Vec<_> = (0..READERS).map(|_| scope.spawn(read)).collect();
        let holders: Vec<_> = (0..HOLDERS).map(|_| scope.spawn(|| renew(&server))).collect();
        let latencies = holders
            .into_iter()
            .map(|holder| holder.join().unwrap_or_else(|_| Ok(Duration::MAX)));
        let longest = latencies.collect::<Result<Vec<_>>>();
        is_done.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().unwrap_or(Ok(()))?;
        }
        Ok(longest?.into_iter().max().unwrap_or_default())
    })?;

    assert!(
        longest < MAX_RENEWAL_LATENCY,
        "a renewal took {longest:?} while {} lists were served",
        lists.into_inner()
    );
    Ok(())
}

#[test]
fn stalled_readers_use_little_memory_and_block_no_requests() -> Result<()> {
    const STALLED: usize = 100;
    let server = Server::start()?;
    // Write 24 MB of incompressible values.
    let mut seed = 7_u64;
    let mut byte = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        seed.to_be_bytes()[0]
    };
    let mut client = server.client().with_timeout(Duration::from_secs(120));
    client
        .put_all((0..1200).map(|at| (format!("v/{at}"), (0..20_000).map(|_| byte()).collect::<Vec<_>>())))?;
    let list = client.get("/v1/kv/v/?recurse")?;
    ensure!(list.status == 200 && list.body.len() > 24_000_000);
    let before = server.anonymous_kib()?;

    let lists = (0..STALLED).map(|_| server.send_get("/v1/kv/v/?recurse"));
    let lists = lists.collect::<Result<Vec<_>>>()?;
    ensure!(client.get("/v1/kv/v/?recurse")?.status == 200);
    let after = server.anonymous_kib()?;
    assert!(
        after < before + 60 * 1024,
        "stalled readers increased memory from {before} KiB to {after} KiB"
    );

    let stalled_snapshots = (0..20).map(|_| server.send_get("/v1/snapshot"));
    let stalled_snapshots = stalled_snapshots.collect::<Result<Vec<_>>>()?;
    let snapshot = client.get("/v1/snapshot")?;
    ensure!(snapshot.status == 200, "{}", snapshot.text());
    let restored = client.put("/v1/snapshot", snapshot.body)?;
    ensure!(restored.status == 200, "{}", restored.text());
    drop((lists, stalled_snapshots));
    Ok(())
}

/// A session renewal must succeed if its body arrives after its headers, as with Python's standard HTTP
/// client.
#[test]
fn renewal_body_may_arrive_in_a_separate_packet() -> Result<()> {
    let server = Server::start()?;
    let session = server.create_session("{}")?;
    let mut stream = TcpStream::connect(server.http_addr())?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    for at in 0..2000 {
        write!(
            stream,
            "PUT /v1/session/renew/{session} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
        )?;
        stream.write_all(b"{}")?;
        let (mut line, mut len) = (String::new(), 0);
        reader.read_line(&mut line)?;
        ensure!(line.starts_with("HTTP/1.1 200"), "renewal {at} failed: {line:?}");
        while line.trim() != "" {
            line.clear();
            reader.read_line(&mut line)?;
            if let Some(value) = line.strip_prefix("Content-Length: ") {
                len = value.trim().parse()?;
            }
        }
        reader.read_exact(&mut vec![0; len])?;
    }
    Ok(())
}
