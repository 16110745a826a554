//! Routine maintenance: rolling restarts, and replacing, renaming and removing servers.

use std::io::{Write as _, stderr};
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, Server, wait_until, wipe_data_dir};
use rustix::process::Signal;

use crate::{FAST_PROMOTION_HCL, TIMEOUT, ensure_no_failed_writes, term, with_cluster};

/// Downtime that exceeds the time after which a silent server is marked as failed.
const DOWNTIME: Duration = Duration::from_secs(13);

/// Returns the numbers of the voters, according to one server's Raft configuration.
pub(crate) fn voters(cluster: &Cluster, at: usize) -> Result<Vec<usize>> {
    let response = cluster
        .server(at)
        .get("/v1/operator/raft/configuration?stale")?
        .json()?;
    let servers = response["Servers"].as_array().cloned().unwrap_or_default();
    let is_voter = |number: &usize| {
        let name = cluster.server(*number).node();
        servers
            .iter()
            .any(|server| server["Node"] == name && server["Voter"] == true)
    };
    Ok(cluster.all().into_iter().filter(is_voter).collect())
}

pub(crate) fn await_voters(cluster: &Cluster, expected: &[usize]) -> Result<()> {
    wait_until("the expected set of voters", TIMEOUT, || {
        for &at in expected {
            let found = voters(cluster, at)?;
            ensure!(found == expected, "server {at} reports the voters {found:?}");
        }
        Ok(Some(()))
    })
}

pub(crate) fn await_healthy(cluster: &Cluster, at: usize) -> Result<()> {
    wait_until("autopilot to report a healthy cluster", TIMEOUT, || {
        let health = cluster.server(at).get("/v1/operator/autopilot/health")?;
        ensure!(health.status == 200, "{}", health.text());
        Ok((health.json()?["Healthy"] == true).then_some(()))
    })
}

pub(crate) fn await_log_text(cluster: &Cluster, at: usize, text: &str) -> Result<()> {
    wait_until(text, TIMEOUT, || {
        Ok(cluster.server(at).log().contains(text).then_some(()))
    })
}

/// Follows `docs/operations/upgrades.md` for slow restarts: one server at a time, the leader last. `UPGRADES` sets the number
/// of rounds (default 1). From the second round on, servers stay down for up to 40 seconds.
#[test]
fn an_upgrade_of_five_servers_keeps_all_voters_and_locks() -> Result<()> {
    let upgrades = std::env::var("UPGRADES").map_or(Ok(1), |text| text.parse::<u64>())?;
    with_cluster(5, |cluster| {
        let all = cluster.all();
        let http = format!("-http-addr={}", cluster.server(0).http_addr());
        let args = [
            "operator",
            "autopilot",
            "set-config",
            &http,
            "-cleanup-dead-servers=false",
        ];
        ensure!(lictor_tests::run_binary(&args)?.status.success());
        let locks = all.iter().map(|&number| acquire_lock(cluster, number));
        let locks = locks.collect::<Result<Vec<_>>>()?;
        let mut unplanned = 0;
        for upgrade in 0..upgrades {
            let leader = cluster.await_leader(&all)?;
            for number in cluster.others(leader).into_iter().chain([leader]) {
                let extra_secs = upgrade * (7 * number as u64 + 11 * upgrade) % 33;
                unplanned += restart(cluster, number, DOWNTIME + Duration::from_secs(extra_secs))?;
            }
            await_voters(cluster, &all)?;
            for (number, session) in locks.iter().enumerate() {
                let held = cluster
                    .server(number)
                    .get(&format!("/v1/kv/lock/{number}"))?
                    .entry()?;
                ensure!(held["Session"] == **session && held["LockIndex"] == 1, "{held}");
            }
            writeln!(
                stderr(),
                "upgrade {upgrade}: {unplanned} unplanned elections so far"
            )?;
        }
        ensure!(unplanned <= upgrades, "too many unplanned elections: {unplanned}");
        cluster.await_leader(&all).map(|_| ())
    })
}

/// Acquires a lock through this server, with a session that has no node checks. Returns the session ID.
fn acquire_lock(cluster: &Cluster, number: usize) -> Result<String> {
    let server = cluster.server(number);
    let session = server.create_session(r#"{"NodeChecks": []}"#)?;
    let acquired = server.put(&format!("/v1/kv/lock/{number}?acquire={session}"), "")?;
    ensure!(acquired.is_true(), "{}", acquired.text());
    Ok(session)
}

/// Stops a server and restarts it after `downtime`. Returns the number of unplanned elections, which CPU
/// starvation can cause. If there was none, every write through the other servers must succeed.
fn restart(cluster: &mut Cluster, number: usize, downtime: Duration) -> Result<u64> {
    let others = cluster.others(number);
    let was_leader = cluster.await_leader(&cluster.all())? == number;
    let before = term(cluster, others[0])?;
    let load = Load::start(&format!("stop/{number}/{before}"), &cluster.http_addrs(&others));
    load.await_more(200)?;
    cluster.server(number).signal(Signal::TERM)?;
    cluster.server_mut(number).await_exit()?;
    load.await_more(200)?;
    let mut histories = load.stop(cluster)?;
    std::thread::sleep(downtime);
    let health = cluster.server(others[0]).get("/v1/operator/autopilot/health")?;
    ensure!(
        health.json()?["Healthy"] == false,
        "autopilot should report an unhealthy cluster while a server is down: {}",
        health.text()
    );
    let load = Load::start(&format!("start/{number}/{before}"), &cluster.http_addrs(&others));
    load.await_more(200)?;
    cluster.server_mut(number).relaunch()?;
    cluster.await_ready()?;
    load.await_more(200)?;
    histories.extend(load.stop(cluster)?);
    await_healthy(cluster, number)?;
    let unplanned = term(cluster, others[0])? - before - u64::from(was_leader);
    if unplanned == 0 {
        ensure_no_failed_writes(&histories, "while a server was down")?;
    }
    Ok(unplanned)
}

/// Acquires a lock with a session that depends on this server's health check.
pub(crate) fn acquire_health_checked_lock(server: &Server) -> Result<()> {
    let session = server.create_session("{}")?;
    ensure!(
        server
            .put(&format!("/v1/kv/lock?acquire={session}"), "")?
            .is_true()
    );
    Ok(())
}

pub(crate) fn await_release(server: &Server, timeout: Duration) -> Result<()> {
    wait_until("the lock to be released", timeout, || {
        Ok(server
            .get("/v1/kv/lock")?
            .entry()?
            .get("Session")
            .is_none()
            .then_some(()))
    })
}

#[test]
fn removing_leader_through_follower_releases_its_locks() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let (follower, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        acquire_health_checked_lock(leader)?;

        let removed = follower.delete(&format!(
            "/v1/operator/raft/peer?address=127.0.0.1:{}",
            leader.node_config().server_port
        ))?;

        ensure!(removed.status == 200, "{}", removed.text());
        await_release(follower, TIMEOUT / 3)
    })
}

#[test]
fn leave_is_rejected_if_it_would_lose_quorum() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let [dead, leaving] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        await_healthy(cluster, leader)?;
        cluster.server_mut(dead).kill()?;
        wait_until(
            "autopilot to report the killed server as unhealthy",
            TIMEOUT,
            || {
                Ok((cluster
                    .server(leader)
                    .get("/v1/operator/autopilot/health")?
                    .json()?["Healthy"]
                    == false)
                    .then_some(()))
            },
        )?;

        let rejected = cluster.server(leaving).put("/v1/agent/leave", "")?.text();

        ensure!(
            rejected.contains(&format!("force-leave server-{dead}")),
            "{rejected}"
        );
        ensure!(cluster.server(leaving).put("/v1/kv/k", "v")?.is_true());
        // The last running server still reports the Raft configuration, including the missing servers.
        cluster.server_mut(leader).kill()?;
        ensure!(
            wait_until("the Raft configuration to be readable", TIMEOUT, || voters(
                cluster, leaving
            )
            .map(Some))?
                == [0, 1, 2]
        );
        Ok(())
    })
}

#[test]
fn failure_of_renamed_server_is_detected() -> Result<()> {
    with_cluster(3, |cluster| {
        let mut node_config = cluster.server(2).node_config().clone();
        node_config.name = "renamed".to_owned();
        cluster.server_mut(2).kill()?;
        cluster.server_mut(2).relaunch_with_config(node_config)?;
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        acquire_health_checked_lock(cluster.server(2))?;

        cluster.server_mut(2).kill()?;

        await_release(cluster.server(0), TIMEOUT)
    })
}

/// The server that bootstrapped the cluster must rejoin it after losing its data directory, although its
/// flags still request a single-node bootstrap.
#[test]
fn wiped_first_server_rejoins_and_its_old_sessions_are_invalidated() -> Result<()> {
    with_expanded_cluster(|cluster| {
        acquire_health_checked_lock(cluster.server(0))?;
        cluster.server_mut(0).kill()?;
        wipe_data_dir(cluster.server(0))?;

        cluster.server_mut(0).relaunch()?;

        await_voters(cluster, &[0, 1, 2])?;
        await_release(cluster.server(0), TIMEOUT)
    })
}

/// Runs a test on three servers, of which the first bootstrapped alone and the others joined.
pub(crate) fn with_expanded_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    Cluster::new(3, 0)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.node_config_mut(0).bootstrap_expect = 1;
            cluster.start()?;
            await_voters(cluster, &[0, 1, 2])?;
            test(cluster)
        })
}

#[test]
fn locks_of_server_from_restored_snapshot_are_released() -> Result<()> {
    with_cluster(1, |cluster| {
        let (old, new) = (Server::start()?, cluster.server(0));
        acquire_health_checked_lock(&old)?;

        ensure!(new.put("/v1/snapshot", old.get("/v1/snapshot")?.body)?.status == 200);

        await_release(new, 2 * TIMEOUT)?;
        new.put(&format!("/v1/agent/force-leave/{}", old.node()), "")?;
        ensure!(!new.get("/v1/catalog/nodes")?.text().contains(old.node()));
        Ok(())
    })
}

#[test]
fn server_rejoins_under_leader_added_while_it_was_offline() -> Result<()> {
    with_cluster(3, |cluster| {
        let settings =
            r#"{"CleanupDeadServers": false, "LastContactThreshold": "1s", "MaxTrailingLogs": 250}"#;
        wait_until("the autopilot configuration to be updated", TIMEOUT, || {
            Ok((cluster
                .server(1)
                .put("/v1/operator/autopilot/configuration", settings)?
                .status
                == 200)
                .then_some(()))
        })?;
        cluster.server_mut(0).kill()?;
        let new = cluster.add_server()?;
        cluster.launch(new)?;
        wait_until("the new server to become the leader", TIMEOUT, || {
            let id = cluster.server(new).get("/v1/agent/self")?.json()?["Config"]["NodeID"].take();
            cluster.server(1).client().request(
                "POST",
                &format!(
                    "/v1/operator/raft/transfer-leader?id={}",
                    id.as_str().unwrap_or_default()
                ),
                &[],
                b"",
            )?;
            Ok((cluster.await_leader(&[1, 2, new])? == new).then_some(()))
        })?;

        cluster.server_mut(0).relaunch()?;

        await_voters(cluster, &[0, 1, 2, new])
    })
}
