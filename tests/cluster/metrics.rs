//! Raft and peer transport metrics in a cluster.

use anyhow::Result;
use lictor_tests::{Cluster, Server, skip, wait_until};

use super::{FAST_PROMOTION_HCL, TIMEOUT};

const SLOW_LOG_HCL: &str = "slow_operation_threshold = \"1us\"";

/// Returns the values of all series of a metric on one server.
fn metric_values(cluster: &Cluster, number: usize, metric: &str) -> Result<Vec<f64>> {
    let response = cluster
        .server(number)
        .get("/v1/agent/metrics?format=prometheus")?;
    let text = response.text();
    let lines = text.lines().filter(|line| {
        line.strip_prefix(metric)
            .is_some_and(|rest| rest.starts_with(['{', ' ']))
    });
    let values = lines.filter_map(|line| line.rsplit_once(' ')?.1.parse().ok());
    Ok(values.collect())
}

#[test]
fn leader_and_followers_export_replication_metrics() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!("{FAST_PROMOTION_HCL}\n{SLOW_LOG_HCL}");
    Cluster::new(3, 3)?.with_hcl(&hcl).run_test(|cluster| {
        cluster.start()?;
        let leader = cluster.await_leader(&cluster.all())?;
        let follower = cluster.others(leader)[0];
        // The slow request log is rate-limited, so keep writing until a line appears.
        wait_until("a forwarded write to be logged as slow", TIMEOUT, || {
            cluster.server(follower).put("/v1/kv/through-a-follower", "v")?;
            let log = cluster.server(follower).log();
            let mut lines = log.lines();
            let is_logged =
                lines.any(|line| line.contains("through-a-follower") && line.contains("forward="));
            Ok(is_logged.then_some(()))
        })?;

        wait_until("both followers to report no replication lag", TIMEOUT, || {
            let lags = metric_values(cluster, leader, "lictor_raft_follower_lag_entries")?;
            let caught_up = lags.len() == 2 && lags.iter().all(|lag| *lag < 0.5);
            Ok(caught_up.then_some(()))
        })?;
        for (metric, server) in [
            ("lictor_raft_messages_sent_total", leader),
            ("lictor_raft_messages_received_total", follower),
            ("lictor_raft_commit_duration_seconds_count", leader),
            ("lictor_raft_leader_changes_total", follower),
            ("consul_raft_state_leader", leader),
        ] {
            let values = metric_values(cluster, server, metric)?;
            assert!(
                !values.is_empty() && values.iter().all(|value| *value > 0.5),
                "{metric}: {values:?}"
            );
        }
        assert!(metric_values(cluster, follower, "lictor_raft_follower_lag_entries")?.is_empty());
        assert_eq!(
            metric_values(cluster, follower, "lictor_peer_queue_capacity")?.len(),
            6
        );
        Ok(())
    })
}

/// Waits until each metric has exactly one series, with the given value.
fn await_gauges(cluster: &Cluster, number: usize, expected: &[(&str, f64)]) -> Result<()> {
    wait_until(
        &format!("server {number} to report {expected:?}"),
        TIMEOUT,
        || {
            for (metric, value) in expected {
                if metric_values(cluster, number, metric)? != [*value] {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        },
    )
}

/// Writes through `agent` until the leader and a follower report quantiles of their timers.
fn await_raft_timers(cluster: &Cluster, agent: &Server) -> Result<()> {
    wait_until(
        "the leader and a follower to report their timers",
        TIMEOUT,
        || {
            let leader = cluster.await_leader(&cluster.all())?;
            agent.put("/v1/kv/a", "v")?;
            cluster.server(leader).get("/v1/kv/a?consistent")?;
            let mut are_reported = true;
            for (metric, server, series) in [
                ("consul_raft_leader_lastContact", leader, 3),
                ("consul_raft_commitTime", leader, 3),
                ("consul_raft_leader_dispatchLog", leader, 3),
                ("consul_raft_replication_heartbeat", leader, 6),
                ("consul_rpc_consistentRead", leader, 3),
                (
                    "consul_raft_rpc_appendEntries_storeLogs",
                    cluster.others(leader)[0],
                    3,
                ),
            ] {
                let quantiles = metric_values(cluster, server, metric)?;
                are_reported &= quantiles.len() == series && quantiles.iter().all(|value| *value > 0.0);
            }
            Ok(are_reported.then_some(()))
        },
    )
}

#[test]
fn consul_key_metrics_follow_the_failure_of_servers() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(3, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;
            let agent = cluster.start_client_agent("agent")?;
            let health = |healthy, tolerance, servers| {
                [
                    ("consul_autopilot_healthy", healthy),
                    ("consul_autopilot_failure_tolerance", tolerance),
                    ("consul_members_servers", servers),
                    ("consul_members_clients", 1.0),
                ]
            };
            for number in cluster.all() {
                await_gauges(cluster, number, &health(1.0, 1.0, 3.0))?;
            }
            await_raft_timers(cluster, &agent)?;
            let page = agent.get("/v1/agent/metrics?format=prometheus")?.text();
            assert!(
                page.contains("\nconsul_client_rpc ") && !page.contains("\nconsul_client_rpc 0\n"),
                "{page}"
            );
            assert!(
                !page.contains("\nconsul_autopilot_") && !page.contains("\nlictor_raft_has_leader"),
                "{page}"
            );

            cluster.server_mut(2).kill()?;
            for number in [0, 1] {
                await_gauges(cluster, number, &health(0.0, 0.0, 2.0))?;
            }
            wait_until("the leader to name the dead server", TIMEOUT, || {
                let leader = cluster.await_leader(&[0, 1])?;
                let series = format!(
                    "lictor_autopilot_server_healthy{{peer=\"{}\"}}",
                    cluster.server(2).node()
                );
                Ok((metric_values(cluster, leader, &series)? == [0.0]).then_some(()))
            })?;

            cluster.server_mut(1).kill()?;
            await_gauges(
                cluster,
                0,
                &[("lictor_raft_has_leader", 0.0), ("consul_autopilot_healthy", 0.0)],
            )
        })
}
