//! The commands that inspect an agent or change a cluster.

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Cluster, Server, ServerOptions, join_address, wait_until};
use serde_json::Value;

use super::user::{TIMEOUT, User};

const CLUSTER_KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

pub(super) fn diagnostics(user: &mut User) -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: format!("encrypt = \"{CLUSTER_KEY}\""),
        ..ServerOptions::default()
    })?;
    user.connect_to(&server);
    user.run("info", "state = Leader")?;
    user.run("reload", "Configuration reload triggered")?;
    user.run("keyring -list", CLUSTER_KEY)?;
    user.start("doctor")?.finish(1, "ACLs")?;

    let monitor = user.start("monitor -log-level=debug")?;
    // The stream has only the lines that are logged after it has started.
    wait_until("the monitor to print a request", TIMEOUT, || {
        server.get("/v1/kv/monitored")?;
        Ok(monitor.has_printed("/v1/kv/monitored").then_some(()))
    })?;
    monitor.interrupt()?.finish(0, "[DEBUG]")?;

    let debug = user.start("debug -output=capture")?;
    debug.await_text("Starting debugger")?;
    debug
        .interrupt()?
        .finish(0, "Saved debug archive: capture.tar.gz")?;
    ensure!(user.path("capture.tar.gz").exists());
    Ok(())
}

pub(super) fn cluster(user: &mut User) -> Result<()> {
    let hcl = r#"autopilot { server_stabilization_time = "0s" }"#;
    Cluster::new(4, 0)?.with_hcl(hcl).run_test(|cluster| {
        for number in 0..4 {
            let config = cluster.node_config_mut(number);
            (config.bootstrap_expect, config.retry_join) = (usize::from(number == 0), Vec::new());
            cluster.launch(number)?;
        }
        cluster.server_mut(0).await_ready()?;
        let first = join_address(cluster.server(0).node_config());
        for number in cluster.others(0) {
            let server = cluster.server(number);
            wait_until("the server to serve HTTP", TIMEOUT, || {
                server.get("/v1/agent/self").map(Some)
            })?;
            user.connect_to(server);
            user.run(&format!("join {first}"), "Successfully joined cluster")?;
        }
        await_voters(cluster.server(0), 4)?;
        user.connect_to(cluster.server(0));
        inspect_cluster(user)?;
        shrink_cluster(user, cluster)
    })
}

fn inspect_cluster(user: &mut User) -> Result<()> {
    user.run("members", "server-3")?;
    user.run("operator raft list-peers", "leader")?;
    user.run(
        "operator autopilot set-config -max-trailing-logs=321",
        "Configuration updated!",
    )?;
    user.run("operator autopilot get-config", "MaxTrailingLogs = 321")?;
    user.run("operator autopilot state", "server-3")?;
    user.run("operator usage instances", "Nodes")?;
    user.run("operator version", "Cluster version ")?;
    user.run("operator raft transfer-leader", "Success").map(drop)
}

/// Removes the followers one by one, each with another command.
fn shrink_cluster(user: &mut User, cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.await_leader(&cluster.all())?;
    let followers = cluster.others(leader);
    user.connect_to(cluster.server(leader));

    cluster.server_mut(followers[0]).kill()?;
    let node = cluster.server(followers[0]).node();
    let peers = await_voters(cluster.server(leader), 4)?;
    let peer = peers.iter().find(|peer| peer["Node"] == node);
    let id = peer
        .and_then(|peer| peer["ID"].as_str())
        .context("the server is not a peer")?;
    user.run(
        &format!("operator raft remove-peer -id={id}"),
        "Removed peer with id",
    )?;
    await_voters(cluster.server(leader), 3)?;

    cluster.server_mut(followers[1]).kill()?;
    user.run(
        &format!("force-leave {}", cluster.server(followers[1]).node()),
        "",
    )?;
    await_voters(cluster.server(leader), 2)?;

    user.connect_to(cluster.server(followers[2]));
    user.run("leave", "Graceful leave complete")?;
    ensure!(cluster.server_mut(followers[2]).await_exit()?.success());
    await_voters(cluster.server(leader), 1).map(drop)
}

/// Waits until the Raft configuration consists of `count` voters, and returns them.
fn await_voters(server: &Server, count: usize) -> Result<Vec<Value>> {
    wait_until(&format!("{count} voters"), TIMEOUT, || {
        let configuration = server.get("/v1/operator/raft/configuration")?.json()?;
        let peers = configuration["Servers"].as_array().cloned();
        Ok(peers.filter(|peers| peers.len() == count && peers.iter().all(|peer| peer["Voter"] == true)))
    })
}
