//! One thread of a server stands still, or its clock does, while all else goes on.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lictor_tests::{Cluster, Server, exchange, until};
use rustix::process::Signal;

use crate::faults::lead;
use crate::shim::Shim;
use crate::upkeep::{await_words, voters};
use crate::{LONG, skip};

/// Threads stand still at their next look at the clock while their name is on. The monotonic clock leaves out the pauses of
/// the process while `suspended` is on, as that of a suspended machine does.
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

/// A request without an answer after this time counts as one that waits. Where it was only slow, a test proves less, and passes.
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

/// The first server votes alone, so nobody else is ever elected.
pub(crate) fn voter_and_learner() -> Result<Cluster> {
    let mut plan = Cluster::plan(2, 0)?.with_hcl("autopilot { server_stabilization_time = \"1h\" }");
    plan.seat_mut(0).expect = 1;
    Ok(plan)
}

fn large(number: usize) -> String {
    format!("{number:<4}").repeat(VALUE_BYTES / 4)
}

/// Whether the key has this value at a server, which asks no other.
fn shows(server: &Server, value: &str) -> Result<bool> {
    Ok(server.get("/v1/kv/k?raw&stale")?.body == value.as_bytes())
}

fn await_value(server: &Server, value: &str) -> Result<()> {
    until("the write to be visible on the server", LONG, || {
        Ok(shows(server, value)?.then_some(()))
    })
}

/// Writes the key, whoever is elected meanwhile.
fn write(server: &Server, value: &str) -> Result<()> {
    until("a write to succeed", LONG, || {
        Ok(server.put("/v1/kv/k", value)?.is_true().then_some(()))
    })
}

/// Reads the key at a server that is held up: it may wait or refuse, but answers no other value.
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

/// Waits until a read is served; it has to answer this value.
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

/// Writes until the learner shows a value that the leader has not applied, and answers it.
fn outrun(leader: &Server, learner: &Server) -> Result<String> {
    // Far more than may wait for the durable state.
    for n in 0..400 {
        let value = large(n);
        let request =
            format!("PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: {VALUE_BYTES}\r\n\r\n{value}");
        // Stays open, so that the write is not given up.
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

/// Apply stops once too many rows wait for the durable state.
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

/// Its install is held up, as that of a large state takes long, while more than a GiB is written.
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

        // The same value again fills the log alone. The last ones differ, so that the state is flushed and the log may be cut.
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
        // Clients come before it hears of the election: only its clock can tell it that the lease is over.
        shim.set("raft", true)?;
        sleeper.signal(Signal::CONT)?;

        answers_nothing_but(sleeper, "new")?;
        shim.set("suspended", false)?;
        shim.set("raft", false)?;
        answers_in_the_end(sleeper, "new")
    })
}
