//! Stalls of a single server thread, or of the monotonic clock, while the rest of the cluster keeps running.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lictor_tests::{Cluster, Server, exchange, wait_until};
use rustix::process::Signal;

use crate::TIMEOUT;
use crate::crash_and_disk_faults::set_first_server_leadership;
use crate::fault_injection_shim::with_shim;
use crate::server_maintenance::{await_log_text, voters};

/// C source of an `LD_PRELOAD` library that stalls threads. A thread blocks at its next clock read while a
/// flag file with the thread's name is set. While the `suspended` flag is set, the monotonic clock excludes
/// process pauses, as on a suspended machine.
///
/// `parking_lot` reads the clock while it holds a lock that unrelated threads share. A test that sets the flag
/// of a running thread must therefore not expect the other threads to make progress.
const STALL_SHIM: &str = r#"
#include <pthread.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND 1000000000LL

int clock_gettime(clockid_t clock, struct timespec *time) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static long long last, lost;
    if (clock != CLOCK_MONOTONIC) return syscall(SYS_clock_gettime, clock, time);
    char thread[16];
    prctl(PR_GET_NAME, thread);
    while (is_on(thread)) usleep(5 * 1000);

    pthread_mutex_lock(&lock);
    syscall(SYS_clock_gettime, clock, time);
    long long now = time->tv_sec * SECOND + time->tv_nsec;
    if (now - last > SECOND / 10 && is_on("suspended")) lost += now - last;
    last = now;
    *time = (struct timespec){(now - lost) / SECOND, (now - lost) % SECOND};
    pthread_mutex_unlock(&lock);
    return 0;
}
"#;

/// Time without a response after which a request is treated as blocked by the stall. Mistaking a slow request
/// for a blocked one weakens the test but does not fail it.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 500_000;

/// Returns a cluster in which server 0 is the only voter, and therefore always the leader. Server 1 stays a
/// learner.
pub(crate) fn voter_and_learner() -> Result<Cluster> {
    let mut cluster = Cluster::new(2, 0)?.with_hcl("autopilot { server_stabilization_time = \"1h\" }");
    cluster.node_config_mut(0).bootstrap_expect = 1;
    Ok(cluster)
}

fn large_value(number: usize) -> String {
    format!("{number:<4}").repeat(VALUE_BYTES / 4)
}

/// Returns whether a stale read of the key on `server` returns `value`.
fn has_value(server: &Server, value: &str) -> Result<bool> {
    Ok(server.get("/v1/kv/k?raw&stale")?.body == value.as_bytes())
}

fn await_value(server: &Server, value: &str) -> Result<()> {
    wait_until("the write to be visible on the server", TIMEOUT, || {
        Ok(has_value(server, value)?.then_some(()))
    })
}

/// Writes the key, retrying across elections.
fn write(server: &Server, value: &str) -> Result<()> {
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(server.put("/v1/kv/k", value)?.is_true().then_some(()))
    })
}

/// Reads the key on a stalled server. The read may block or fail, but must not return anything other than
/// `value`.
fn ensure_no_stale_read(server: &Server, value: &str) -> Result<()> {
    for mode in ["default", "consistent"] {
        if let Ok(response) = server
            .client()
            .with_timeout(BLOCKED_TIMEOUT)
            .get(&format!("/v1/kv/k?raw&{mode}"))
        {
            let (status, text) = (response.status, response.text());
            ensure!(
                status >= 500 || text == value,
                "{mode} read returned {status} {text:.3}, expected {value:.3}"
            );
        }
    }
    Ok(())
}

/// Retries a read until it succeeds, and checks that it returns `value`.
fn await_read(server: &Server, value: &str) -> Result<()> {
    let response = wait_until("a read to succeed", TIMEOUT, || {
        Ok(Some(server.get("/v1/kv/k?raw")?).filter(|response| response.status < 500))
    })?;
    ensure!(
        response.text() == value,
        "the read returned {:.3}, expected {value:.3}",
        response.text()
    );
    Ok(())
}

/// Writes until the learner has applied a value that the leader has not, and returns that value.
fn write_until_leader_lags(leader: &Server, learner: &Server) -> Result<String> {
    // Write far more than the queue to the stalled checkpoint thread can hold, so that the leader stops
    // applying Raft log entries.
    for n in 0..400 {
        let value = large_value(n);
        let request =
            format!("PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: {VALUE_BYTES}\r\n\r\n{value}");
        // Keep the connection open, so that the write is not cancelled.
        let mut stream = leader.client().connect()?;
        stream.set_read_timeout(Some(BLOCKED_TIMEOUT))?;
        if exchange(&mut stream, request.as_bytes()).is_err() {
            await_value(learner, &value)?;
            if !has_value(leader, &value)? {
                return Ok(value);
            }
        }
    }
    bail!("the leader's apply stage never fell behind the learner")
}

/// A leader that has applied fewer Raft log entries than its learner must not serve stale reads. The test
/// stalls the leader's checkpoint thread, which blocks applying once too many rows wait to be written.
#[test]
fn leader_that_lags_behind_its_learner_serves_no_stale_reads() -> Result<()> {
    with_shim(STALL_SHIM, voter_and_learner()?, |shim, cluster| {
        shim.set("checkpoint", true)?;
        cluster.launch_with(0, |options| options.env = shim.env())?;
        cluster.start()?;
        ensure!(voters(cluster, 1)? == [0]);
        let (leader, learner) = (cluster.server(0), cluster.server(1));

        let new = write_until_leader_lags(leader, learner)?;

        ensure_no_stale_read(leader, &new)?;
        shim.set("checkpoint", false)?;
        await_read(leader, &new)
    })
}

/// A new server must catch up with one Raft snapshot, even if three times the size of the state is written
/// while it installs that snapshot. The test stalls the installation to simulate a much larger state.
#[test]
fn server_added_under_heavy_writes_needs_only_one_snapshot() -> Result<()> {
    const SNAPSHOT_FETCHED_LOG: &str = "received Raft snapshot";
    const STATE_VALUES: usize = 64;
    with_shim(STALL_SHIM, voter_and_learner()?, |shim, cluster| {
        shim.set("checkpoint", true)?;
        cluster.launch(0)?;
        cluster.await_ready()?;
        for n in 0..STATE_VALUES {
            let response = cluster
                .server(0)
                .put(&format!("/v1/kv/state/{n}"), large_value(n))?;
            ensure!(response.is_true(), "{}", response.text());
        }
        cluster.launch_with(1, |options| options.env = shim.env())?;
        await_log_text(cluster, 1, SNAPSHOT_FETCHED_LOG)?;
        let (leader, new) = (cluster.server(0), cluster.server(1));

        for n in 0..3 * STATE_VALUES {
            write(leader, &large_value(n))?;
        }
        write(leader, "last")?;
        shim.set("checkpoint", false)?;

        wait_until("the new server to catch up", 5 * TIMEOUT, || {
            Ok(has_value(new, "last")?.then_some(()))
        })?;
        let fetched = new.log().matches(SNAPSHOT_FETCHED_LOG).count();
        ensure!(
            fetched == 1,
            "the new server fetched {fetched} Raft snapshots, expected 1"
        );
        Ok(())
    })
}

#[test]
fn leader_serves_no_stale_reads_after_machine_suspend() -> Result<()> {
    with_shim(STALL_SHIM, Cluster::new(3, 3)?, |shim, cluster| {
        cluster.launch_with(0, |options| options.env = shim.env())?;
        cluster.start()?;
        set_first_server_leadership(cluster, true)?;
        let suspended = cluster.server(0);
        write(suspended, "old")?;
        await_read(suspended, "old")?;

        suspended.pause()?;
        shim.set("suspended", true)?;
        write(cluster.server(cluster.await_leader(&[1, 2])?), "new")?;
        // Stall the old leader's Raft thread, so that reads arrive before it learns of the election. Only its
        // clock can then show that its leader lease has expired.
        shim.set("raft", true)?;
        suspended.signal(Signal::CONT)?;

        ensure_no_stale_read(suspended, "new")?;
        shim.set("suspended", false)?;
        shim.set("raft", false)?;
        await_read(suspended, "new")
    })
}
