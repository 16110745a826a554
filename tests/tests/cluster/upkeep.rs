//! Routine maintenance: rolling restarts, and replacing, renaming and removing servers.

use std::io::{Write as _, stderr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, Server, binary, until, wipe};
use rustix::process::Signal;

use crate::{LONG, QUICK, none_unclear, term, trial};

/// Downtime that exceeds the time after which a silent server is marked as failed.
const AWAY: Duration = Duration::from_secs(8);

/// Returns the numbers of the voters, according to one server's Raft configuration.
pub(crate) fn voters(cluster: &Cluster, at: usize) -> Result<Vec<usize>> {
    let answer = cluster
        .server(at)
        .get("/v1/operator/raft/configuration?stale")?
        .json()?;
    let servers = answer["Servers"].as_array().cloned().unwrap_or_default();
    let votes = |number: &usize| {
        let name = cluster.server(*number).node();
        servers
            .iter()
            .any(|server| server["Node"] == name && server["Voter"] == true)
    };
    Ok(cluster.all().into_iter().filter(votes).collect())
}

pub(crate) fn await_voters(cluster: &Cluster, wanted: &[usize]) -> Result<()> {
    until("the expected set of voters", LONG, || {
        for &at in wanted {
            let found = voters(cluster, at)?;
            ensure!(found == wanted, "server {at} reports the voters {found:?}");
        }
        Ok(Some(()))
    })
}

pub(crate) fn await_healthy(cluster: &Cluster, at: usize) -> Result<()> {
    until("autopilot to report a healthy cluster", LONG, || {
        let health = cluster.server(at).get("/v1/operator/autopilot/health")?;
        ensure!(health.status == 200, "{}", health.text());
        Ok((health.json()?["Healthy"] == true).then_some(()))
    })
}

pub(crate) fn await_words(cluster: &Cluster, at: usize, words: &str) -> Result<()> {
    until(words, LONG, || {
        Ok(cluster.server(at).log().contains(words).then_some(()))
    })
}

/// Follows `docs/operations.md`: restart one server at a time, the leader last. `UPGRADES` sets the number of
/// rounds (default 1). From the second round on, servers stay down for up to a minute.
#[test]
fn an_upgrade_of_five_servers_loses_none() -> Result<()> {
    let upgrades = std::env::var("UPGRADES").map_or(Ok(1), |text| text.parse::<u64>())?;
    trial(5, |cluster| {
        let all = cluster.all();
        let locks = all.iter().map(|&number| hold(cluster, number));
        let locks = locks.collect::<Result<Vec<_>>>()?;
        let mut unplanned = 0;
        for upgrade in 0..upgrades {
            let leader = cluster.leader(&all)?;
            for number in cluster.others(leader).into_iter().chain([leader]) {
                let longer = upgrade * (7 * number as u64 + 11 * upgrade) % 53;
                unplanned += restart(cluster, number, AWAY + Duration::from_secs(longer))?;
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
        cluster.leader(&all).map(|_| ())
    })
}

/// Acquires a lock through this server, with a session that has no node checks. Returns the session ID.
fn hold(cluster: &Cluster, number: usize) -> Result<String> {
    let server = cluster.server(number);
    let session = server.session(r#"{"NodeChecks": []}"#)?;
    let taken = server.put(&format!("/v1/kv/lock/{number}?acquire={session}"), "")?;
    ensure!(taken.is_true(), "{}", taken.text());
    Ok(session)
}

/// Stops a server and restarts it after `downtime`. Returns the number of unplanned elections, which CPU
/// starvation can cause. If there was none, every write through the other servers must succeed.
fn restart(cluster: &mut Cluster, number: usize, away: Duration) -> Result<u64> {
    let others = cluster.others(number);
    let leads = cluster.leader(&cluster.all())? == number;
    let before = term(cluster, others[0])?;
    let load = Load::start(&format!("stop/{number}/{before}"), &cluster.http(&others));
    load.await_more(200)?;
    cluster.server(number).signal(Signal::TERM)?;
    cluster.server_mut(number).await_exit()?;
    load.await_more(200)?;
    let mut told = load.stop()?;
    std::thread::sleep(away);
    let health = cluster.server(others[0]).get("/v1/operator/autopilot/health")?;
    ensure!(
        health.json()?["Healthy"] == false,
        "autopilot should report an unhealthy cluster while a server is down: {}",
        health.text()
    );
    let load = Load::start(&format!("start/{number}/{before}"), &cluster.http(&others));
    load.await_more(200)?;
    cluster.server_mut(number).relaunch()?;
    cluster.await_ready()?;
    load.await_more(200)?;
    told.extend(load.stop()?);
    await_healthy(cluster, number)?;
    let unplanned = term(cluster, others[0])? - before - u64::from(leads);
    if unplanned == 0 {
        none_unclear(&told, "while a server was down")?;
    }
    Ok(unplanned)
}

/// Autopilot replaces a server that it considers dead, but that was only offline.
#[test]
fn a_server_that_was_replaced_while_it_was_away_comes_back_by_itself() -> Result<()> {
    trial(3, |cluster| {
        let away = cluster.others(cluster.leader(&[0, 1, 2])?)[0];
        cluster.server_mut(away).kill()?;
        std::thread::sleep(AWAY);
        let stay = cluster.others(away);
        ensure!(
            voters(cluster, stay[0])? == [0, 1, 2],
            "a failed server should remain a voter until it is replaced"
        );
        let new = cluster.add()?;
        cluster.launch(new)?;
        let with_new: Vec<_> = stay.iter().copied().chain([new]).collect();
        await_voters(cluster, &with_new)?;

        cluster.server_mut(away).relaunch()?;

        cluster.await_ready()?;
        await_words(cluster, away, "joins it again")?;
        await_voters(cluster, &[0, 1, 2, 3])?;
        ensure!(cluster.server(away).put("/v1/kv/k", "v")?.is_true());
        cluster.same(&[0, 1, 2, 3]).map(|_| ())
    })
}

/// Covers both `force-leave` and `leave`.
#[test]
fn a_server_that_was_taken_out_by_hand_stays_out_and_says_so() -> Result<()> {
    if lictor_tests::is_consul()? {
        return crate::skip("this test is specific to Lictor servers");
    }
    Cluster::plan(5, 5)?.with_hcl(QUICK).trial(|cluster| {
        cluster.start()?;
        let leader = cluster.leader(&cluster.all())?;
        let [forced, leaves] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        cluster.server_mut(forced).kill()?;
        let target = format!("/v1/agent/force-leave/server-{forced}");
        let answer = cluster.server(leader).put(&target, "")?;
        ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        let http = format!("-http-addr={}", cluster.server(leaves).http());
        ensure!(Command::new(binary()?).args(["leave", &http]).status()?.success());
        cluster.server_mut(leaves).await_exit()?;
        let stay: Vec<_> = cluster
            .all()
            .into_iter()
            .filter(|number| ![forced, leaves].contains(number))
            .collect();
        await_voters(cluster, &stay)?;

        for number in [forced, leaves] {
            cluster.server_mut(number).relaunch()?;
            await_words(cluster, number, "was taken out of its cluster")?;
            await_voters(cluster, &stay)?;
        }
        Ok(())
    })
}

/// Acquires a lock with a session that depends on this server's health check.
pub(crate) fn hold_by_health(server: &Server) -> Result<()> {
    let session = server.session("{}")?;
    ensure!(
        server
            .put(&format!("/v1/kv/lock?acquire={session}"), "")?
            .is_true()
    );
    Ok(())
}

pub(crate) fn await_release(server: &Server, within: Duration) -> Result<()> {
    until("the lock to be released", within, || {
        Ok(server
            .get("/v1/kv/lock")?
            .entry()?
            .get("Session")
            .is_none()
            .then_some(()))
    })
}

#[test]
fn a_leader_that_is_removed_through_a_follower_takes_its_locks_along() -> Result<()> {
    trial(3, |cluster| {
        let leader = cluster.leader(&[0, 1, 2])?;
        let (follower, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        hold_by_health(leader)?;

        let removed = follower.delete(&format!(
            "/v1/operator/raft/peer?address=127.0.0.1:{}",
            leader.seat().server
        ))?;

        ensure!(removed.status == 200, "{}", removed.text());
        await_release(follower, LONG / 3)
    })
}

#[test]
fn a_server_does_not_leave_a_cluster_that_would_have_no_quorum_without_it() -> Result<()> {
    trial(3, |cluster| {
        let leader = cluster.leader(&[0, 1, 2])?;
        let [dead, leaves] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        await_healthy(cluster, leader)?;
        cluster.server_mut(dead).kill()?;
        until("autopilot to report the killed server as unhealthy", LONG, || {
            Ok((cluster
                .server(leader)
                .get("/v1/operator/autopilot/health")?
                .json()?["Healthy"]
                == false)
                .then_some(()))
        })?;

        let refused = cluster.server(leaves).put("/v1/agent/leave", "")?.text();

        ensure!(
            refused.contains(&format!("force-leave server-{dead}")),
            "{refused}"
        );
        ensure!(cluster.server(leaves).put("/v1/kv/k", "v")?.is_true());
        // The last running server still reports the Raft configuration, including the missing servers.
        cluster.server_mut(leader).kill()?;
        ensure!(
            until("the Raft configuration to be readable", LONG, || voters(
                cluster, leaves
            )
            .map(Some))?
                == [0, 1, 2]
        );
        Ok(())
    })
}

#[test]
fn a_server_that_got_another_name_is_still_found_dead() -> Result<()> {
    trial(3, |cluster| {
        let mut seat = cluster.server(2).seat().clone();
        seat.name = "renamed".to_owned();
        cluster.server_mut(2).kill()?;
        cluster.server_mut(2).relaunch_at(seat)?;
        cluster.await_ready()?;
        await_voters(cluster, &[0, 1, 2])?;
        hold_by_health(cluster.server(2))?;

        cluster.server_mut(2).kill()?;

        await_release(cluster.server(0), LONG)
    })
}

/// The wiped server's flags still tell it to bootstrap a single-node cluster.
#[test]
fn the_first_server_joins_its_own_cluster_after_a_wipe_and_its_old_sessions_end() -> Result<()> {
    grown(|cluster| {
        hold_by_health(cluster.server(0))?;
        cluster.server_mut(0).kill()?;
        wipe(cluster.server(0))?;

        cluster.server_mut(0).relaunch()?;

        await_voters(cluster, &[0, 1, 2])?;
        await_release(cluster.server(0), LONG)
    })
}

/// Runs a test on three servers, of which the first bootstrapped alone and the others joined.
pub(crate) fn grown(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    Cluster::plan(3, 0)?.with_hcl(QUICK).trial(|cluster| {
        cluster.seat_mut(0).expect = 1;
        cluster.start()?;
        await_voters(cluster, &[0, 1, 2])?;
        test(cluster)
    })
}

#[test]
fn locks_of_a_server_that_came_with_a_snapshot_are_not_held_for_ever() -> Result<()> {
    trial(1, |cluster| {
        let (old, new) = (Server::start()?, cluster.server(0));
        hold_by_health(&old)?;

        ensure!(new.put("/v1/snapshot", old.get("/v1/snapshot")?.body)?.status == 200);

        await_release(new, 2 * LONG)?;
        new.put(&format!("/v1/agent/force-leave/{}", old.node()), "")?;
        ensure!(!new.get("/v1/catalog/nodes")?.text().contains(old.node()));
        Ok(())
    })
}

#[test]
fn a_server_comes_back_under_a_leader_that_joined_while_it_was_away() -> Result<()> {
    trial(3, |cluster| {
        let settings =
            r#"{"CleanupDeadServers": false, "LastContactThreshold": "1s", "MaxTrailingLogs": 250}"#;
        until("the autopilot configuration to be updated", LONG, || {
            Ok((cluster
                .server(1)
                .put("/v1/operator/autopilot/configuration", settings)?
                .status
                == 200)
                .then_some(()))
        })?;
        cluster.server_mut(0).kill()?;
        let new = cluster.add()?;
        cluster.launch(new)?;
        until("the new server to become the leader", LONG, || {
            let id = cluster.server(new).get("/v1/agent/self")?.json()?["Config"]["NodeID"].take();
            cluster.server(1).client().call(
                "POST",
                &format!(
                    "/v1/operator/raft/transfer-leader?id={}",
                    id.as_str().unwrap_or_default()
                ),
                &[],
                b"",
            )?;
            Ok((cluster.leader(&[1, 2, new])? == new).then_some(()))
        })?;

        cluster.server_mut(0).relaunch()?;

        await_voters(cluster, &[0, 1, 2, new])
    })
}
