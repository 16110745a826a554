//! Membership changes: servers that leave, are removed, or rejoin with an empty data directory.

use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use lictor_tests::{
    Cluster, Load, NodeConfig, Server, ServerOptions, binary, skip, wait_until, wipe_data_dir,
};

use crate::{FAST_PROMOTION_HCL, TIMEOUT, verify_histories, with_cluster};

fn await_peer_count(cluster: &Cluster, at: usize, count: usize) -> Result<()> {
    wait_until("the expected number of Raft peers", TIMEOUT, || {
        let peers = cluster.server(at).get("/v1/status/peers")?.json()?;
        ensure!(peers.as_array().map(Vec::len) == Some(count), "{peers}");
        Ok(Some(()))
    })
}

/// A server whose data directory was wiped rejoins with a new Raft ID. It replaces the old member of the same
/// name once the leader considers that member dead.
#[test]
fn wiped_server_rejoins_under_same_name() -> Result<()> {
    with_cluster(3, |cluster| {
        for round in 0..2 {
            let leader = cluster.await_leader(&[0, 1, 2])?;
            let wiped = cluster.others(leader)[0];
            let load = Load::start(
                &format!("round/{round}"),
                &cluster.http_addrs(&cluster.others(wiped)),
            );
            load.await_more(100)?;

            cluster.server_mut(wiped).kill()?;
            wipe_data_dir(cluster.server(wiped))?;
            cluster.server_mut(wiped).relaunch()?;
            cluster.await_ready()?;
            load.await_more(100)?;

            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
            await_peer_count(cluster, leader, 3)?;
            wait_until("the wiped server to be promoted to voter", TIMEOUT, || {
                let caught_up = (0..3).any(|n| {
                    let log = cluster.server(n).log();
                    log.matches("learner has caught up").count() > round
                });
                Ok(caught_up.then_some(()))
            })?;
        }
        Ok(())
    })
}

#[test]
fn leave_removes_server_from_raft_and_catalog() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(4, 4)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;
            let leader = cluster.await_leader(&[0, 1, 2, 3])?;
            let leaving = cluster.others(leader)[0];
            let http = cluster.server(leaving).http_addr();
            let output = Command::new(binary()?)
                .args(["leave", &format!("-http-addr={http}")])
                .output()?;
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            ensure!(output.status.success(), "{stderr}");

            cluster.server_mut(leaving).await_exit()?;
            await_peer_count(cluster, leader, 3)?;
            let health = cluster
                .server(leader)
                .get(&format!("/v1/catalog/node/server-{leaving}"))?;
            ensure!(health.text().trim() == "null", "{}", health.text());
            ensure!(cluster.server(leader).put("/v1/kv/k", "v")?.is_true());
            Ok(())
        })
}

#[test]
fn force_leave_removes_dead_server() -> Result<()> {
    with_cluster(4, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2, 3])?;
        let [dead, via] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        cluster.server_mut(dead).kill()?;
        let response = cluster
            .server(via)
            .put(&format!("/v1/agent/force-leave/server-{dead}?prune"), "")?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());

        await_peer_count(cluster, leader, 3)?;
        ensure!(cluster.server(via).put("/v1/kv/k", "v")?.is_true());
        Ok(())
    })
}

const AUTOPILOT_CONFIGURATION: &str = "/v1/operator/autopilot/configuration";

/// The settings are replicated in membership changes, of which Raft admits one at a time.
#[test]
fn dead_voter_is_removed_while_clients_keep_setting_the_autopilot_configuration() -> Result<()> {
    with_cluster(4, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2, 3])?;
        let dead = cluster.others(leader)[0];
        let settings = cluster.server(leader).get(AUTOPILOT_CONFIGURATION)?.body;
        cluster.server_mut(dead).kill()?;
        let is_done = AtomicBool::new(false);
        let keep_setting = || {
            let (mut client, mut stored) = (cluster.server(leader).client(), 0);
            while !is_done.load(Ordering::Relaxed) {
                let response = client.put(AUTOPILOT_CONFIGURATION, &settings);
                stored += usize::from(response.is_ok_and(|response| response.status == 200));
            }
            stored
        };

        let (removal, stored) = std::thread::scope(|scope| {
            let clients = [(); 4].map(|()| scope.spawn(keep_setting));
            let removal = await_peer_count(cluster, leader, 3);
            is_done.store(true, Ordering::Relaxed);
            (removal, clients.map(|client| client.join().unwrap_or(0)))
        });

        removal?;
        ensure!(!stored.contains(&0), "{stored:?}");
        let attempts = cluster.server(leader).log().matches("server is dead").count();
        ensure!(attempts <= 1, "the removal was proposed {attempts} times");
        Ok(())
    })
}

#[test]
fn development_server_without_peer_ports_stores_the_autopilot_configuration() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not start if its ports are in use");
    }
    let mut node = NodeConfig::standalone()?;
    let taken = TcpListener::bind((node.address, 0))?;
    node.server_port = taken.local_addr()?.port();
    let server = Server::start_with(ServerOptions {
        node_config: Some(node),
        dev: true,
        ..ServerOptions::default()
    })?;
    ensure!(server.log().contains("standalone development server"));

    ensure!(server.put(AUTOPILOT_CONFIGURATION, r#"{"MinQuorum": 5}"#)?.status == 200);

    ensure!(server.get(AUTOPILOT_CONFIGURATION)?.json()?["MinQuorum"] == 5);
    Ok(())
}
