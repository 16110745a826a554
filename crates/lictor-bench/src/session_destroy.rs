//! Measures how long unrelated renewals and writes are delayed while a session with many locks is destroyed,
//! and while its lock-delays expire.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::bench::Bench;
use crate::client_scripts::{TXN_OPS, session_id};
use crate::http_client::{BlockingConnection, request};
use crate::metrics::{Metric, Sample};
use crate::scenario_runner::{SETTLE_TIME, percentiles};
use crate::server_process::{Binary, Server, ServerMode};

/// Lock-delay of the destroyed session. The measurement continues for [`SETTLE_TIME`] after the destruction,
/// which includes the expiry of the lock-delays.
const LOCK_DELAY: &str = "2s";
/// Pause between two unrelated requests of the same kind.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// Number of connections that acquire the locks.
const LOADERS: usize = 8;

impl Bench {
    pub(crate) fn run_session_destroy_phase(&mut self, binary: &Binary) -> Result<()> {
        let server = Server::start(binary, ServerMode::Durable, &self.dir)?;
        let addr = server.http();
        let holder = create_session(addr, &format!(r#"{{"LockDelay":"{LOCK_DELAY}"}}"#))?;
        acquire_locks(addr, &holder, self.locks)?;
        std::thread::sleep(SETTLE_TIME);
        let unrelated = create_session(addr, r#"{"TTL":"60s"}"#)?;
        let renew = request("PUT", &format!("/v1/session/renew/{unrelated}"), b"");
        let write = |number: usize| request("PUT", "/v1/kv/bench/unrelated", number.to_string().as_bytes());
        let stop = AtomicBool::new(false);
        let (destroyed, renewals, writes) = std::thread::scope(|scope| {
            let renewals = scope.spawn(|| probe(addr, &stop, |_| renew.clone()));
            let writes = scope.spawn(|| probe(addr, &stop, write));
            let destroyed = destroy_session(addr, &holder);
            std::thread::sleep(SETTLE_TIME);
            stop.store(true, Ordering::Relaxed);
            (destroyed, renewals.join(), writes.join())
        });
        destroyed?;
        for (id, sample) in [("destroy-renew", renewals), ("destroy-write", writes)] {
            let sample = sample.map_err(|_| anyhow!("measuring thread panicked"))??;
            self.record(id, binary.product, sample);
        }
        Ok(())
    }
}

/// Sends a request and returns the body of its response, which must have status 200.
fn send(connection: &mut BlockingConnection, request: &[u8]) -> Result<Vec<u8>> {
    let response = connection.round_trip(request)?;
    ensure!(
        response.status == 200,
        "request failed with HTTP status {}: {}",
        response.status,
        response.excerpt()
    );
    Ok(response.body.to_vec())
}

fn create_session(addr: SocketAddr, body: &str) -> Result<String> {
    let create = request("PUT", "/v1/session/create", body.as_bytes());
    session_id(&send(&mut BlockingConnection::open(addr)?, &create)?)
}

/// Destroys the session, and checks that its last lock is released by the time of the response.
fn destroy_session(addr: SocketAddr, session: &str) -> Result<()> {
    let mut connection = BlockingConnection::open(addr)?;
    send(
        &mut connection,
        &request("PUT", &format!("/v1/session/destroy/{session}"), b""),
    )?;
    let last = send(
        &mut connection,
        &request("GET", &format!("/v1/kv/{}", lock_key(0)), b""),
    )?;
    ensure!(
        memchr::memmem::find(&last, session.as_bytes()).is_none(),
        "a key is still locked after its session was destroyed"
    );
    Ok(())
}

/// Returns the name of a locked key. Key 0 sorts last.
fn lock_key(number: usize) -> String {
    format!("bench/locks/{:010}", 9_999_999_999 - number)
}

fn acquire_locks(addr: SocketAddr, session: &str, count: usize) -> Result<()> {
    let load = |loader: usize| -> Result<()> {
        let mut connection = BlockingConnection::open(addr)?;
        for first in (loader * TXN_OPS..count).step_by(LOADERS * TXN_OPS) {
            let ops: Vec<String> = (first..count.min(first + TXN_OPS))
                .map(lock_key)
                .map(|key| format!(r#"{{"KV":{{"Verb":"lock","Key":"{key}","Session":"{session}"}}}}"#))
                .collect();
            let body = format!("[{}]", ops.join(","));
            send(&mut connection, &request("PUT", "/v1/txn", body.as_bytes()))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let loaders: Vec<_> = (0..LOADERS)
            .map(|loader| scope.spawn(move || load(loader)))
            .collect();
        loaders
            .into_iter()
            .try_for_each(|loader| loader.join().map_err(|_| anyhow!("loader thread panicked"))?)
    })
}

/// Sends requests one after another until `stop` is set. In the sample, `Time` is the longest latency.
fn probe(addr: SocketAddr, stop: &AtomicBool, request: impl Fn(usize) -> Vec<u8>) -> Result<Sample> {
    let mut connection = BlockingConnection::open(addr)?;
    let mut latencies = Vec::new();
    while latencies.is_empty() || !stop.load(Ordering::Relaxed) {
        let (request, started) = (request(latencies.len()), Instant::now());
        send(&mut connection, &request)?;
        latencies.push(started.elapsed());
        std::thread::sleep(PROBE_INTERVAL);
    }
    let longest = latencies.iter().max().copied().unwrap_or_default();
    let mut sample = percentiles(latencies);
    sample.set(Metric::Time, longest.as_secs_f64());
    Ok(sample)
}
