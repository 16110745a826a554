//! Bootstrap checks and the join procedure of a Raft-KV-Demo node.

use std::time::Duration;

use anyhow::bail;
use lictor_cli::ask_to_join;
use lictor_cli::config::{Demo, RuntimeConfig};
use lictor_node::{Node, Roster};
use tokio::time::{Instant, sleep, timeout_at};

/// The initial and the maximum backoff between join attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Checks that the flags are consistent with the node's existing data. `members` is the stored membership, if
/// any.
pub(super) fn check(config: &RuntimeConfig, node: &Node, members: Option<&[u8]>) -> anyhow::Result<()> {
    let Some(demo) = &config.demo else { return Ok(()) };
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
    let roster = Roster::decode(members);
    let listed = roster.as_ref().and_then(|roster| roster.get(node.raft_id()));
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
pub(super) async fn join(demo: Option<Demo>, node: Node) -> anyhow::Result<()> {
    let Some(demo) = demo else { return Ok(()) };
    let Some(member) = &demo.join else { return Ok(()) };
    let deadline = Instant::now() + demo.join_timeout;
    let mut pause = PAUSE.0;
    loop {
        let asked = ask_to_join(member, &node.identity().node, &demo.raddr);
        let why = match timeout_at(deadline, asked).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(why)) => why,
            Err(_) => format!("join request to {member} timed out"),
        };
        if Instant::now() + pause < deadline {
            tracing::info!(why, "not joined yet; trying again");
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
            continue;
        }
        if node.roster().get(node.raft_id()).is_none() {
            bail!("failed to join the cluster through {member}: {why}");
        }
        tracing::warn!(
            why,
            "nobody was told that this node is there; it is a member all the same"
        );
        return Ok(());
    }
}
