//! Tests with several real servers: bootstrap, replication, failover and membership changes.
//!
//! Every test starts its own servers and is repeatable. A failing test prints the end of each server's log,
//! and the paths of the retained logs and data directories.

mod agent_access;
mod agent_crowds;
mod agents;
mod audit;
mod catch_up;
mod certificates;
mod datacenters;
mod failover;
mod fair_locks;
mod faults;
mod forming;
mod keyring;
mod lines;
mod members;
mod metrics;
mod partitions;
mod peer_port;
mod readme;
mod recovery;
mod serving;
mod sessions;
mod shim;
mod stalls;
mod upgrade;
mod upkeep;
mod walk;

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Told};

/// Timeout for conditions that may be slow on a loaded machine.
const LONG: Duration = Duration::from_secs(60);

/// HCL that makes autopilot promote new servers after 1 s.
const QUICK: &str = "autopilot { server_stabilization_time = \"1s\" }";

/// Prints the reason why a test cannot run, and lets the test pass.
fn skip(why: &str) -> Result<()> {
    writeln!(std::io::stderr(), "skipped: {why}")?;
    Ok(())
}

/// Runs a test on a bootstrapped cluster of `count` servers.
fn trial(count: usize, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::plan(count, count)?.with_hcl(QUICK).trial(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

/// Waits for the servers to converge, checks each worker's history against the stored keys, and prints
/// statistics.
fn settle(cluster: &Cluster, among: &[usize], told: &[Told]) -> Result<()> {
    let stored = cluster.same(among)?;
    for worker in told {
        worker.check(&stored)?;
        writeln!(
            std::io::stderr(),
            "{}: {} keys, register at {}, {} writes with unknown outcome (last error: {}), longest \
             gap {:?}",
            worker.register,
            worker.once.len(),
            worker.acknowledged,
            worker.unclear,
            worker.last_unclear,
            worker.longest_pause
        )?;
    }
    Ok(())
}

/// Returns the current Raft term of a server.
fn term(cluster: &Cluster, number: usize) -> Result<u64> {
    let about = cluster.server(number).get("/v1/agent/self")?.json()?;
    let term = about["Stats"]["raft"]["term"]
        .as_str()
        .context("the response has no Raft term")?;
    Ok(term.parse()?)
}

/// Checks that no write of a load failed or had an unknown outcome.
fn none_unclear(told: &[Told], when: &str) -> Result<()> {
    let unclear: u64 = told.iter().map(|worker| worker.unclear).sum();
    let last = told.iter().map(|worker| worker.last_unclear.as_str());
    let last: Vec<_> = last.filter(|words| !words.is_empty()).collect();
    ensure!(unclear == 0, "{unclear} writes failed {when}: {last:?}");
    Ok(())
}

/// Runs a scenario that must not cause an election. `attempt` returns whether the term stayed the same.
///
/// The scenario is retried once, because a leader that is starved of CPU or disk is replaced regardless of
/// the scenario.
fn under_one_leader(mut attempt: impl FnMut(&str) -> Result<bool>) -> Result<()> {
    if !attempt("first")? {
        writeln!(
            std::io::stderr(),
            "retrying the scenario after an unexpected leader election"
        )?;
        ensure!(
            attempt("second")?,
            "an unexpected leader election occurred in both attempts"
        );
    }
    Ok(())
}
