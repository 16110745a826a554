//! Raft and peer transport metrics in a cluster.

use anyhow::Result;
use lictor_tests::{Cluster, skip, wait_until};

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
