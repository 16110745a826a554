//! Startup checks and the join procedure of `lictor raft-kv-demo`, which emulates the flags and HTTP API of
//! Raft-KV-Demo, a separate Raft-based KV server.

use std::time::Duration;

use anyhow::bail;
use lictor_config::{RaftKvDemoConfig, RuntimeConfig};
use lictor_node::{ClusterMembership, Node};
use tokio::time::{Instant, sleep, timeout_at};

use super::raft_kv_demo_join::request_join;

/// The initial and the maximum backoff between join attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Time that the first join request gets, even if `-join-timeout` is shorter.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks that the `-bootstrap`, `-join` and `-id` flags are consistent with each other and with the data
/// directory. `members` is the stored cluster membership, if any.
pub(super) fn check(config: &RuntimeConfig, node: &Node, members: Option<&[u8]>) -> anyhow::Result<()> {
    let Some(demo) = &config.raft_kv_demo else {
        return Ok(());
    };
    let Some(members) = members else {
        if config.bootstrap && demo.join.is_some() {
            bail!(
                "-bootstrap and -join are mutually exclusive: -bootstrap creates a new cluster, and \
             -join joins an existing one"
            );
        }
        return Ok(());
    };
    if config.bootstrap {
        tracing::info!("ignoring -bootstrap because this node already has data");
    }
    let membership = ClusterMembership::decode(members);
    let listed = membership
        .as_ref()
        .and_then(|membership| membership.get(node.raft_id()));
    match listed.filter(|listed| listed.name != config.node_name) {
        Some(listed) => bail!(
            "the data directory belongs to node {}; start it with -id {0}, or use another -data-dir",
            listed.name
        ),
        None => Ok(()),
    }
}

/// Joins the cluster through the `-join` address, if one is set, retrying until the join timeout. Returns an
/// error only if joining fails and the node is not already a member.
pub(super) async fn join(demo: Option<RaftKvDemoConfig>, node: Node) -> anyhow::Result<()> {
    let Some(demo) = demo else { return Ok(()) };
    let Some(member) = &demo.join else { return Ok(()) };
    let deadline = Instant::now() + demo.join_timeout;
    let mut attempt_deadline = deadline.max(Instant::now() + FIRST_ATTEMPT_TIMEOUT);
    let mut backoff = BACKOFF.0;
    loop {
        let request = request_join(member, &node.identity().node, &demo.raddr);
        let reason = match timeout_at(attempt_deadline, request).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("join request to {member} timed out"),
        };
        if Instant::now() + backoff < deadline {
            tracing::info!(error = reason, "failed to join the cluster; will retry");
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF.1);
            attempt_deadline = deadline;
            continue;
        }
        if node.membership().get(node.raft_id()).is_none() {
            bail!("failed to join the cluster through {member}: {reason}");
        }
        tracing::warn!(
            error = reason,
            "failed to send join request; continuing because this node is already a cluster member"
        );
        return Ok(());
    }
}
