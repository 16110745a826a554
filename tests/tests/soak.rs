//! Soak test with concurrent list readers, stalled readers, watchers and lock holders. No session may expire,
//! renewals must stay fast, and memory usage must not keep growing.
//!
//! `SOAK_SECONDS` sets the duration (default 60; `make soak` runs for ten minutes).

use std::io::{Write as _, stderr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Options, Server, until};
use serde_json::json;

/// Number of rounds. After each round, all clients except the lock holders stop and memory usage is measured.
const ROUNDS: u32 = 4;
const KEYS: usize = 20_000;
const HOLDERS: usize = 8;
const READERS: usize = 6;
const STALLED: usize = 20;
const WATCHERS: usize = 8;
/// Number of blocking queries on keys that never change.
const WAITING: usize = 200;
/// Session TTL. Sessions are renewed after a third of it, as lock libraries do.
const TTL: Duration = Duration::from_secs(10);
/// Allowed memory growth after the first round, for storage buffers that fill up and for fragmentation.
const GROWTH_KIB: u64 = 48 * 1024;

fn length() -> Result<Duration> {
    let seconds = std::env::var("SOAK_SECONDS").map_or(Ok(60), |text| text.parse());
    Ok(Duration::from_secs(
        seconds.context("SOAK_SECONDS must be a whole number")?,
    ))
}

fn fill(server: &Server) -> Result<()> {
    let row = |at| json!({"key": format!("{at:06}"), "flags": at, "value": "dmFsdWVz".repeat(20)});
    let rows: Vec<_> = (0..KEYS).map(row).collect();
    let mut client = server.client().with_timeout(Duration::from_secs(120));
    let imported = client.put("/v1/kv/many/?import", json!(rows).to_string())?;
    ensure!(imported.status == 200, "{}", imported.text());
    Ok(())
}

/// Statistics and the stop flag, shared by all clients.
#[derive(Default)]
struct Course {
    is_over: AtomicBool,
    lists: AtomicU64,
    wakes: AtomicU64,
    longest_renewal: Mutex<Duration>,
}

impl Course {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }
}

/// Acquires a lock and renews its session until the test ends, then checks that the lock was never lost.
fn hold(server: &Server, number: usize, course: &Course) -> Result<()> {
    let session = server.session(&format!(r#"{{"TTL": "{}s"}}"#, TTL.as_secs()))?;
    let mut client = server.client();
    let lock = format!("/v1/kv/locks/{number}");
    ensure!(client.put(&format!("{lock}?acquire={session}"), "")?.is_true());
    while course.goes_on() {
        let began = Instant::now();
        let renewed = client.put(&format!("/v1/session/renew/{session}"), "")?;
        ensure!(
            renewed.status == 200,
            "lock holder {number} failed to renew its session: {}",
            renewed.text()
        );
        let mut longest = course
            .longest_renewal
            .lock()
            .map_err(|_| anyhow!("a holder thread panicked"))?;
        *longest = (*longest).max(began.elapsed());
        drop(longest);
        while course.goes_on() && began.elapsed() < TTL / 3 {
            thread::sleep(Duration::from_millis(50));
        }
    }
    let held = client.get(&lock)?.entry()?;
    ensure!(
        held["Session"] == json!(session) && held["LockIndex"] == 1,
        "{held}"
    );
    Ok(())
}

fn read(client: &mut Client, number: usize, course: &Course) -> Result<()> {
    let packed = [("Accept-Encoding", "gzip")];
    let headers = if number.is_multiple_of(2) {
        &packed[..]
    } else {
        &[]
    };
    let list = client.call("GET", "/v1/kv/many/?recurse", headers, b"")?;
    ensure!(list.status == 200, "{}", list.text());
    course.lists.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Changes a watched key and checks that the blocking query returns the new value.
fn watch(client: &mut Client, number: usize, server: &Server, course: &Course) -> Result<()> {
    let key = format!("/v1/kv/watched/{number}");
    ensure!(client.put(&key, "")?.is_true());
    let index = client.get(&key)?.index()?;
    let told = server.watch(format!("{key}?index={index}&wait=60s"));
    ensure!(client.put(&key, "new")?.is_true());
    let told = told.join().map_err(|_| anyhow!("a watcher thread panicked"))??;
    ensure!(told.value()? == b"new", "{}", told.text());
    course.wakes.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Runs `step` repeatedly for `length`.
fn again(server: &Server, length: Duration, mut step: impl FnMut(&mut Client) -> Result<()>) -> Result<()> {
    let began = Instant::now();
    let mut client = server.client().with_timeout(Duration::from_secs(60));
    while began.elapsed() < length {
        step(&mut client)?;
    }
    Ok(())
}

/// Runs all clients except the lock holders for `length`.
fn round(server: &Server, length: Duration, course: &Course) -> Result<()> {
    let index = server.get("/v1/kv/many/000000")?.index()?;
    let stalled = (0..STALLED).map(|_| server.ask("/v1/kv/many/?recurse"));
    let waiting = (0..WAITING).map(|at| server.ask(&format!("/v1/kv/never/{at}?index={index}&wait=9m")));
    let idle = stalled.chain(waiting).collect::<Result<Vec<_>>>()?;
    thread::scope(|scope| {
        let mut clients = Vec::new();
        for at in 0..READERS {
            clients.push(scope.spawn(move || again(server, length, |client| read(client, at, course))));
        }
        for at in 0..WATCHERS {
            clients
                .push(scope.spawn(move || again(server, length, |client| watch(client, at, server, course))));
        }
        for client in clients {
            client.join().map_err(|_| anyhow!("a client thread panicked"))??;
        }
        anyhow::Ok(())
    })?;
    drop(idle);
    Ok(())
}

/// Returns the server's anonymous memory in KiB, after it has closed the round's connections.
fn memory_at_rest(server: &Server, bound_kib: u64) -> Result<u64> {
    until(
        "the round's connections to close",
        Duration::from_secs(60),
        || Ok((server.open_connections()? <= HOLDERS).then_some(())),
    )?;
    // If memory stays above the bound, return the actual value, so that the caller's assertion reports it.
    let low = until(
        "memory usage to drop below the bound",
        Duration::from_secs(30),
        || Ok(Some(server.anonymous_kib()?).filter(|&kib| kib <= bound_kib)),
    );
    low.or_else(|_| server.anonymous_kib())
}

#[test]
fn nobody_loses_a_lock_and_memory_ends_where_it_began() -> Result<()> {
    let server = Server::with(Options {
        hcl: "limits { http_max_conns_per_client = 1000 }".to_owned(),
        ..Options::default()
    })?;
    fill(&server)?;
    let length = length()? / ROUNDS;
    let course = Course::default();

    let memory = thread::scope(|scope| {
        let holders: Vec<_> = (0..HOLDERS)
            .map(|number| {
                let (server, course) = (&server, &course);
                scope.spawn(move || hold(server, number, course))
            })
            .collect();
        let mut memory = Vec::new();
        let rounds = (0..ROUNDS).try_for_each(|_| {
            round(&server, length, &course)?;
            let bound = memory.first().map_or(u64::MAX, |first| first + GROWTH_KIB);
            memory.push(memory_at_rest(&server, bound)?);
            anyhow::Ok(())
        });
        course.is_over.store(true, Ordering::Relaxed);
        for holder in holders {
            holder.join().map_err(|_| anyhow!("a holder thread panicked"))??;
        }
        rounds.map(|()| memory)
    })?;

    let longest = *course
        .longest_renewal
        .lock()
        .map_err(|_| anyhow!("a holder thread panicked"))?;
    writeln!(
        stderr(),
        "{} lists, {} query wake-ups; slowest renewal {longest:?}; memory in KiB after each round: \
         {memory:?}",
        course.lists.load(Ordering::Relaxed),
        course.wakes.load(Ordering::Relaxed),
    )?;
    ensure!(course.lists.into_inner() > 0 && course.wakes.into_inner() > 0);
    ensure!(longest < TTL / 4, "the slowest session renewal took {longest:?}");
    let (first, last) = (memory[0], memory[memory.len() - 1]);
    ensure!(
        last <= first + GROWTH_KIB,
        "memory usage keeps growing: {memory:?}"
    );
    Ok(())
}
