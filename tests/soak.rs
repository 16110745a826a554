//! Soak test with concurrent list readers, stalled readers, watchers and lock holders. No session may expire,
//! renewals must stay fast, and memory usage must not keep growing.
//!
//! `SOAK_SECONDS` sets the duration (default 60; `make mixed-load` runs for ten minutes).

use std::io::{Write as _, stderr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Client, Server, ServerOptions, wait_until};
use serde_json::json;

/// Number of rounds. After each round, all clients except the lock holders stop and memory usage is measured.
const ROUNDS: u32 = 4;
const KEYS: usize = 20_000;
const HOLDERS: usize = 8;
const READERS: usize = 6;
const STALLED: usize = 20;
const WATCHERS: usize = 8;
/// Number of blocking queries on keys that never change.
const IDLE_QUERIES: usize = 200;
/// Session TTL. Sessions are renewed after a third of it, as lock libraries do.
const TTL: Duration = Duration::from_secs(10);
/// Allowed memory growth after the first round, for storage buffers that fill up and for fragmentation.
const GROWTH_KIB: u64 = 48 * 1024;

fn soak_duration() -> Result<Duration> {
    let seconds = std::env::var("SOAK_SECONDS").map_or(Ok(60), |text| text.parse());
    Ok(Duration::from_secs(
        seconds.context("SOAK_SECONDS must be a whole number")?,
    ))
}

fn fill(server: &Server) -> Result<()> {
    server.put_all((0..KEYS).map(|at| (format!("many/{at:06}"), "values".repeat(20))))
}

/// Statistics and the stop flag, shared by all clients.
#[derive(Default)]
struct SoakState {
    is_done: AtomicBool,
    lists: AtomicU64,
    wakes: AtomicU64,
    longest_renewal: Mutex<Duration>,
}

impl SoakState {
    fn is_running(&self) -> bool {
        !self.is_done.load(Ordering::Relaxed)
    }
}

/// Acquires a lock and renews its session until the test ends, then checks that the lock was never lost.
fn hold_lock(server: &Server, number: usize, state: &SoakState) -> Result<()> {
    let session = server.create_session(&format!(r#"{{"TTL": "{}s"}}"#, TTL.as_secs()))?;
    let mut client = server.client();
    let lock = format!("/v1/kv/locks/{number}");
    ensure!(client.put(&format!("{lock}?acquire={session}"), "")?.is_true());
    while state.is_running() {
        let start = Instant::now();
        let renewed = client.put(&format!("/v1/session/renew/{session}"), "")?;
        ensure!(
            renewed.status == 200,
            "lock holder {number} failed to renew its session: {}",
            renewed.text()
        );
        let mut longest = state
            .longest_renewal
            .lock()
            .map_err(|_| anyhow!("a holder thread panicked"))?;
        *longest = (*longest).max(start.elapsed());
        drop(longest);
        while state.is_running() && start.elapsed() < TTL / 3 {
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

fn read_list(client: &mut Client, number: usize, state: &SoakState) -> Result<()> {
    let gzip_header = [("Accept-Encoding", "gzip")];
    let headers = if number.is_multiple_of(2) {
        &gzip_header[..]
    } else {
        &[]
    };
    let list = client.request("GET", "/v1/kv/many/?recurse", headers, b"")?;
    ensure!(list.status == 200, "{}", list.text());
    state.lists.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Changes a watched key and checks that the blocking query returns the new value.
fn watch(client: &mut Client, number: usize, server: &Server, state: &SoakState) -> Result<()> {
    let key = format!("/v1/kv/watched/{number}");
    ensure!(client.put(&key, "")?.is_true());
    let index = client.get(&key)?.index()?;
    let query = server.spawn_get(format!("{key}?index={index}&wait=60s"));
    ensure!(client.put(&key, "new")?.is_true());
    let query = query.join().map_err(|_| anyhow!("a watcher thread panicked"))??;
    ensure!(query.value()? == b"new", "{}", query.text());
    state.wakes.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Runs `step` repeatedly for `length`.
fn repeat_for(
    server: &Server,
    length: Duration,
    mut step: impl FnMut(&mut Client) -> Result<()>,
) -> Result<()> {
    let start = Instant::now();
    let mut client = server.client().with_timeout(Duration::from_secs(60));
    while start.elapsed() < length {
        step(&mut client)?;
    }
    Ok(())
}

/// Runs all clients except the lock holders for `length`.
fn run_round(server: &Server, length: Duration, state: &SoakState) -> Result<()> {
    let index = server.get("/v1/kv/many/000000")?.index()?;
    let stalled = (0..STALLED).map(|_| server.send_get("/v1/kv/many/?recurse"));
    let waiting =
        (0..IDLE_QUERIES).map(|at| server.send_get(&format!("/v1/kv/never/{at}?index={index}&wait=9m")));
    let idle = stalled.chain(waiting).collect::<Result<Vec<_>>>()?;
    thread::scope(|scope| {
        let mut clients = Vec::new();
        for at in 0..READERS {
            clients
                .push(scope.spawn(move || repeat_for(server, length, |client| read_list(client, at, state))));
        }
        for at in 0..WATCHERS {
            clients.push(
                scope.spawn(move || repeat_for(server, length, |client| watch(client, at, server, state))),
            );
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
fn idle_memory_kib(server: &Server, bound_kib: u64) -> Result<u64> {
    // The request for the metrics has a connection too.
    server.await_gauge("lictor_http_connections", |open| open <= HOLDERS + 1)?;
    // Wait for memory usage to drop below `bound_kib`. On timeout, return the actual usage, so that the
    // caller's assertion reports it.
    let low = wait_until(
        "memory usage to drop below the bound",
        Duration::from_secs(30),
        || Ok(Some(server.anonymous_kib()?).filter(|&kib| kib <= bound_kib)),
    );
    low.or_else(|_| server.anonymous_kib())
}

#[test]
fn locks_are_kept_and_memory_is_stable_under_sustained_load() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "limits { http_max_conns_per_client = 1000 }".to_owned(),
        ..ServerOptions::default()
    })?;
    fill(&server)?;
    let length = soak_duration()? / ROUNDS;
    let state = SoakState::default();

    let memory = thread::scope(|scope| {
        let holders: Vec<_> = (0..HOLDERS)
            .map(|number| {
                let (server, state) = (&server, &state);
                scope.spawn(move || hold_lock(server, number, state))
            })
            .collect();
        let mut memory = Vec::new();
        let rounds = (0..ROUNDS).try_for_each(|_| {
            run_round(&server, length, &state)?;
            let bound = memory.first().map_or(u64::MAX, |first| first + GROWTH_KIB);
            memory.push(idle_memory_kib(&server, bound)?);
            anyhow::Ok(())
        });
        state.is_done.store(true, Ordering::Relaxed);
        for holder in holders {
            holder.join().map_err(|_| anyhow!("a holder thread panicked"))??;
        }
        rounds.map(|()| memory)
    })?;

    let longest = *state
        .longest_renewal
        .lock()
        .map_err(|_| anyhow!("a holder thread panicked"))?;
    writeln!(
        stderr(),
        "{} lists, {} query wake-ups; slowest renewal {longest:?}; memory in KiB after each round: \
         {memory:?}",
        state.lists.load(Ordering::Relaxed),
        state.wakes.load(Ordering::Relaxed),
    )?;
    ensure!(state.lists.into_inner() > 0 && state.wakes.into_inner() > 0);
    ensure!(longest < TTL / 4, "the slowest session renewal took {longest:?}");
    let (first, last) = (memory[0], memory[memory.len() - 1]);
    ensure!(
        last <= first + GROWTH_KIB,
        "memory usage keeps growing: {memory:?}"
    );
    Ok(())
}
