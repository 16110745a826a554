//! Tests with several real servers: bootstrap, replication, failover and membership changes.
//!
//! Every test starts its own servers and is repeatable. A failing test prints the end of each server's log,
//! and the paths of the retained logs and data directories.

mod audit;
mod audit_records;
mod backups;
mod bootstrap;
mod catch_up;
mod certificate_mistakes;
mod check_sync;
mod client_agent_acl;
mod client_agent_faults;
mod client_agent_isolation;
mod client_agents;
mod clock_skew;
mod corruption;
mod crash_and_disk_faults;
mod datacenters;
mod degraded_clusters;
mod direct_path;
mod discovery;
mod discovery_outages;
mod disk_space;
mod dns;
mod elapsed_time;
mod expiry_timing;
mod failover;
mod fair_locks;
mod fault_injection_shim;
mod fencing;
mod fleet;
mod history;
mod identity;
mod initial_management;
mod join_command;
mod keyring;
mod kubernetes_probes;
mod large_sessions;
mod list_deltas;
mod lock_queues;
mod lock_retries;
mod member_settings;
mod membership;
mod metrics;
mod mirror;
mod moved_requests;
mod mutual_tls;
mod node_ownership;
mod outage_settings;
mod partitions;
mod peer_credentials;
mod peer_requests;
mod raft_kv_demo_compat;
mod rate_limits;
mod recovery;
mod rejoin;
mod request_forwarding;
mod rpc_port;
mod server_maintenance;
mod server_rules;
mod session_endings;
mod sessions;
mod several_addresses;
mod single_faults;
mod state_quota;
mod stored_settings;
mod stored_values;
mod test_peer;
mod thread_and_clock_stalls;
mod tls_settings;
mod upgrade;
mod value_reads;
mod vanished_connections;
mod voter_changes;
mod watches;
mod write_permits;

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, WriteHistory, skip};

/// Timeout for conditions that may be slow on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// HCL that makes autopilot promote new servers after 1 s.
const FAST_PROMOTION_HCL: &str = "autopilot { server_stabilization_time = \"1s\" }";

/// Runs a test on a bootstrapped cluster of `count` servers.
fn with_cluster(count: usize, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(count, count)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;
            test(cluster)
        })
}

/// Waits for the servers to converge, checks each write worker's recorded writes against the stored keys, and
/// prints statistics.
fn verify_histories(cluster: &Cluster, among: &[usize], histories: &[WriteHistory]) -> Result<()> {
    let stored = cluster.await_convergence(among)?;
    for history in histories {
        history.check(&stored)?;
        writeln!(
            std::io::stderr(),
            "{}: {} keys, register at {}, {} writes with unknown outcome (last error: {}), longest \
             gap {:?}",
            history.register,
            history.write_once.len(),
            history.acknowledged,
            history.indeterminate,
            history.last_error,
            history.longest_gap
        )?;
    }
    Ok(())
}

/// Returns the current Raft term of a server.
fn term(cluster: &Cluster, number: usize) -> Result<u64> {
    let info = cluster.server(number).get("/v1/agent/self")?.json()?;
    let term = info["Stats"]["raft"]["term"]
        .as_str()
        .context("the response has no Raft term")?;
    Ok(term.parse()?)
}

/// Checks that no write recorded in `histories` failed or had an unknown outcome.
fn ensure_no_failed_writes(histories: &[WriteHistory], when: &str) -> Result<()> {
    let failed: u64 = histories.iter().map(|history| history.indeterminate).sum();
    let last = histories.iter().map(|history| history.last_error.as_str());
    let last: Vec<_> = last.filter(|message| !message.is_empty()).collect();
    ensure!(failed == 0, "{failed} writes failed {when}: {last:?}");
    Ok(())
}

/// Runs a scenario that must not cause an election. `attempt` returns whether the term stayed the same.
///
/// The scenario is retried once, because a leader that is starved of CPU or disk is replaced regardless of
/// the scenario.
fn without_election(mut attempt: impl FnMut(&str) -> Result<bool>) -> Result<()> {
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
