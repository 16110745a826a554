//! Stalls of a single server thread, or of the monotonic clock, while the rest of the cluster keeps running.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lictor_tests::{Cluster, Server, exchange, until};
use rustix::process::Signal;

use crate::faults::lead;
use crate::shim::Shim;
use crate::upkeep::{await_words, voters};
use crate::{LONG, skip};

/// C source of the stall shim. A thread blocks at its next clock read while a flag with its name is set.
/// While the `suspended` flag is set, the monotonic clock excludes process pauses, as on a suspended machine.
const STALLS: &str = r#"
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

/// A request with no response after this time is treated as blocked. If it was only slow, the test checks
/// less but still passes.
const WAITS: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 500_000;

fn with_stalls(plan: Cluster, test: impl FnOnce(&Shim, &mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let Some(shim) = Shim::compile(STALLS)? else {
        return skip("the thread stall shim requires a C compiler");
    };
    plan.trial(|cluster| test(&shim, cluster))
}

/// Returns a cluster in which server 0 is the only voter, and therefore always the leader. Server 1 stays a
/// learner.
pub(crate) fn voter_and_learner() -> Result<Cluster> {
    let mut plan = Cluster::plan(2, 0)?.with_hcl("autopilot { server_stabilization_time = \"1h\" }");
    plan.seat_mut(0).expect = 1;
    Ok(plan)
}

fn large(number: usize) -> String {
    format!("{number:<4}").repeat(VALUE_BYTES / 4)
}

/// Returns whether a stale read of the key on `server` returns `value`.
fn shows(server: &Server, value: &str) -> Result<bool> {
    Ok(server.get("/v1/kv/k?raw&stale")?.body == value.as_bytes())
}

fn await_value(server: &Server, value: &str) -> Result<()> {
    until("the write to be visible on the server", LONG, || {
        Ok(shows(server, value)?.then_some(()))
    })
}

/// Writes the key, retrying across elections.
fn write(server: &Server, value: &str) -> Result<()> {
    until("a write to succeed", LONG, || {
        Ok(server.put("/v1/kv/k", value)?.is_true().then_some(()))
    })
}

/// Reads the key on a stalled server. The read may block or fail, but must not return anything other than
/// `value`.
fn answers_nothing_but(server: &Server, value: &str) -> Result<()> {
    for mode in ["default", "consistent"] {
        if let Ok(answer) = server
            .client()
            .with_timeout(WAITS)
            .get(&format!("/v1/kv/k?raw&{mode}"))
        {
            let (status, text) = (answer.status, answer.text());
            ensure!(
                status >= 500 || text == value,
                "{mode} read returned {status} {text:.3}, expected {value:.3}"
            );
        }
    }
    Ok(())
}

/// Retries a read until it succeeds, and checks that it returns `value`.
fn answers_in_the_end(server: &Server, value: &str) -> Result<()> {
    let answer = until("a read to succeed", LONG, || {
        Ok(Some(server.get("/v1/kv/k?raw")?).filter(|answer| answer.status < 500))
    })?;
    ensure!(
        answer.text() == value,
        "the read returned {:.3}, expected {value:.3}",
        answer.text()
    );
    Ok(())
}

/// Writes until the learner has applied a value that the leader has not, and returns that value.
fn outrun(leader: &Server, learner: &Server) -> Result<String> {
    // Write far more than the checkpoint queue can hold.
    for n in 0..400 {
        let value = large(n);
        let request =
            format!("PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: {VALUE_BYTES}\r\n\r\n{value}");
        // Keep the connection open, so that the write is not cancelled.
        let mut stream = leader.client().connect()?;
        stream.set_read_timeout(Some(WAITS))?;
        if exchange(&mut stream, request.as_bytes()).is_err() {
            await_value(learner, &value)?;
            if !shows(leader, &value)? {
                return Ok(value);
            }
        }
    }
    bail!("the leader's apply stage never fell behind the learner")
}

/// The apply stage blocks when too many rows are waiting to be checkpointed.
#[test]
fn a_read_at_a_leader_that_is_behind_its_learner_answers_nothing_old() -> Result<()> {
    with_stalls(voter_and_learner()?, |shim, cluster| {
        shim.set("checkpoint", true)?;
        cluster.launch_with(0, |options| options.env = shim.env())?;
        cluster.start()?;
        ensure!(voters(cluster, 1)? == [0]);
        let (leader, learner) = (cluster.server(0), cluster.server(1));

        let new = outrun(leader, learner)?;

        answers_nothing_but(leader, &new)?;
        shim.set("checkpoint", false)?;
        answers_in_the_end(leader, &new)
    })
}

/// The snapshot installation is stalled, as it would be with a large state, while more than 1 GiB is written.
#[test]
fn a_server_that_is_added_under_heavy_writes_catches_up_with_one_snapshot() -> Result<()> {
    const FETCHED: &str = "fetched a snapshot";
    with_stalls(voter_and_learner()?, |shim, cluster| {
        shim.set("checkpoint", true)?;
        cluster.launch(0)?;
        cluster.await_ready()?;
        cluster.launch_with(1, |options| options.env = shim.env())?;
        await_words(cluster, 1, FETCHED)?;
        let (leader, new) = (cluster.server(0), cluster.server(1));

        // Rewriting the same value grows only the log. The last values differ, so that the checkpoint is
        // flushed and the log can be compacted.
        for n in 0..2250 {
            write(leader, &large(n.max(2150)))?;
        }
        write(leader, "last")?;
        shim.set("checkpoint", false)?;

        until("the new server to catch up", 5 * LONG, || {
            Ok(shows(new, "last")?.then_some(()))
        })?;
        let fetched = new.log().matches(FETCHED).count();
        ensure!(
            fetched == 1,
            "the new server fetched {fetched} Raft snapshots, expected 1"
        );
        Ok(())
    })
}

#[test]
fn a_leader_whose_machine_was_suspended_answers_nothing_old() -> Result<()> {
    with_stalls(Cluster::plan(3, 3)?, |shim, cluster| {
        cluster.launch_with(0, |options| options.env = shim.env())?;
        cluster.start()?;
        lead(cluster, true)?;
        let sleeper = cluster.server(0);
        write(sleeper, "old")?;
        answers_in_the_end(sleeper, "old")?;

        sleeper.pause()?;
        shim.set("suspended", true)?;
        write(cluster.server(cluster.leader(&[1, 2])?), "new")?;
        // Stall the Raft thread, so that reads arrive before the server learns of the election. Only its
        // clock can show that the lease has expired.
        shim.set("raft", true)?;
        sleeper.signal(Signal::CONT)?;

        answers_nothing_but(sleeper, "new")?;
        shim.set("suspended", false)?;
        shim.set("raft", false)?;
        answers_in_the_end(sleeper, "new")
    })
}
