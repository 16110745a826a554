//! Servers that leave, or that autopilot or an operator removes, and how they come back.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Load, Server, free_port, join_address, run_binary, skip, wait_until};
use rustix::process::Signal;

use crate::bootstrap::{await_http, await_log_line, await_peers};
use crate::join_command::join;
use crate::server_maintenance::{await_log_text, await_voters, voters};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, term, verify_histories, with_cluster};

/// Time without contact after which autopilot removes a server.
const CLEANUP_AFTER: Duration = Duration::from_secs(10);

/// Runs a test on three servers that leave the cluster on SIGTERM and SIGINT.
fn with_leaving_cluster(hcl: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(3, 3)?
        .with_hcl(&format!(
            "leave_on_terminate = true skip_leave_on_interrupt = false {hcl}"
        ))
        .run_test(|cluster| {
            cluster.start()?;
            test(cluster)
        })
}

fn stop(cluster: &mut Cluster, number: usize, signal: Signal) -> Result<()> {
    cluster.server(number).signal(signal)?;
    let status = cluster.server_mut(number).await_exit()?;
    ensure!(status.success(), "server {number} exited with {status}");
    Ok(())
}

fn write(server: &Server, key: &str) -> Result<()> {
    wait_until("a write to succeed", TIMEOUT, || {
        Ok(server.put(&format!("/v1/kv/{key}"), "v")?.is_true().then_some(()))
    })
}

/// Restarts a server with a new RPC address, like a rescheduled pod. Its join address stays, like a DNS name.
fn relaunch_at_new_address(cluster: &mut Cluster, number: usize) -> Result<()> {
    let mut node_config = cluster.server(number).node_config().clone();
    node_config.server_port = free_port()?;
    cluster.server_mut(number).relaunch_with_config(node_config)
}

/// Waits until the server has applied a write of its own, which a former member cannot.
fn await_rejoin(cluster: &Cluster, number: usize) -> Result<()> {
    write(cluster.server(number), &format!("rejoined/{number}"))
}

fn force_leave(cluster: &Cluster, at: usize, number: usize) -> Result<()> {
    wait_until("force-leave to succeed", TIMEOUT, || {
        let response = cluster
            .server(at)
            .put(&format!("/v1/agent/force-leave/server-{number}"), "")?;
        ensure!(response.status == 200, "{}", response.text());
        Ok((!voters(cluster, at)?.contains(&number)).then_some(()))
    })
}

#[test]
fn server_that_left_rejoins_at_a_new_address() -> Result<()> {
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        for (number, signal) in [(0, Some(Signal::TERM)), (1, Some(Signal::INT)), (2, None)] {
            let others = cluster.others(number);
            let load = Load::start(&format!("leave/{number}"), &cluster.http_addrs(&others));
            if let Some(signal) = signal {
                stop(cluster, number, signal)?;
            } else {
                let address = format!("-http-addr={}", cluster.server(number).http_addr());
                ensure!(run_binary(&["leave", &address])?.status.success());
                cluster.server_mut(number).await_exit()?;
            }
            await_voters(cluster, &others)?;
            load.await_more(20)?;
            let histories = load.stop(cluster)?;

            relaunch_at_new_address(cluster, number)?;

            await_log_text(cluster, number, "rejoining as a learner")?;
            await_voters(cluster, &[0, 1, 2])?;
            cluster.await_ready()?;
            verify_histories(cluster, &[0, 1, 2], &histories)?;
        }
        Ok(())
    })
}

/// Kubernetes and systemd send a signal as soon as their stop command has returned.
#[test]
fn server_has_left_when_leave_returns_and_tolerates_a_signal() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let others = cluster.others(leader);
        ensure!(cluster.server(leader).put("/v1/agent/leave", "")?.status == 200);
        cluster.server_mut(leader).kill()?;
        await_voters(cluster, &others)?;

        ensure!(cluster.server(others[0]).put("/v1/agent/leave", "")?.status == 200);
        cluster.server(others[0]).signal(Signal::TERM)?;

        cluster.server_mut(others[0]).await_exit()?;
        let log = cluster.server(others[0]).log();
        ensure!(!log.contains("second shutdown signal"), "{log}");
        await_voters(cluster, &others[1..])
    })
}

/// No learner reaches its stabilization time here, so only the promotion of a successor keeps two voters. Under
/// load, the successor usually trails the leader when the next server leaves.
#[test]
fn rolling_restart_that_does_not_wait_for_promotion_keeps_the_cluster_available() -> Result<()> {
    with_leaving_cluster(r#"autopilot { server_stabilization_time = "1h" }"#, |cluster| {
        let load = Load::start("rolling", &cluster.http_addrs(&[0, 1, 2]));
        for number in [2, 1, 0, 2, 1] {
            stop(cluster, number, Signal::TERM)?;
            await_voters(cluster, &cluster.others(number))?;
            write(cluster.server(cluster.others(number)[0]), "k")?;

            cluster.server_mut(number).relaunch()?;
            await_rejoin(cluster, number)?;
        }
        verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)
    })
}

#[test]
fn cluster_returns_with_its_data_after_all_servers_left() -> Result<()> {
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        // One by one. Only the last server has the last write, and it starts last.
        for number in 0..3 {
            write(cluster.server(number), &format!("before/{number}"))?;
            stop(cluster, number, Signal::TERM)?;
        }
        for number in 0..2 {
            relaunch_at_new_address(cluster, number)?;
            await_http(cluster.server(number))?;
        }
        relaunch_at_new_address(cluster, 2)?;
        await_voters(cluster, &[0, 1, 2])?;
        ensure!(cluster.await_convergence(&[0, 1, 2])?.len() == 3);

        // All at once.
        write(cluster.server(0), "between")?;
        let first_term = term(cluster, 0)?;
        for number in 0..3 {
            cluster.server(number).signal(Signal::TERM)?;
        }
        for number in 0..3 {
            cluster.server_mut(number).await_exit()?;
        }
        for number in 0..3 {
            relaunch_at_new_address(cluster, number)?;
        }
        cluster.await_ready()?;
        write(cluster.server(1), "after")?;
        await_voters(cluster, &[0, 1, 2])?;
        cluster.await_leader(&[0, 1, 2])?;
        ensure!(cluster.await_convergence(&[0, 1, 2])?.len() == 5);
        let elections = term(cluster, 0)? - first_term;
        ensure!(
            elections < 50,
            "the leaving servers passed leadership around {elections} times"
        );
        Ok(())
    })
}

#[test]
fn server_that_left_can_be_recovered_if_the_last_voter_is_lost() -> Result<()> {
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        write(cluster.server(1), "k")?;
        for number in 0..3 {
            stop(cluster, number, Signal::TERM)?;
        }

        let dir = cluster.server(1).data_dir().display().to_string();
        let output = run_binary(&["recover", &dir])?;

        ensure!(output.status.success(), "{output:?}");
        cluster.server_mut(1).relaunch()?;
        cluster.server_mut(1).await_ready()?;
        ensure!(cluster.server(1).get("/v1/kv/k")?.status == 200);
        Ok(())
    })
}

#[test]
fn server_removed_by_an_operator_rejoins_only_after_join() -> Result<()> {
    const REFUSAL: &str = "does not rejoin by itself";
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        // `force-leave` of a dead server, and then `join` on that server.
        cluster.server_mut(0).kill()?;
        force_leave(cluster, 1, 0)?;
        cluster.server_mut(0).relaunch()?;
        await_log_text(cluster, 0, REFUSAL)?;
        await_voters(cluster, &[1, 2])?;
        join(cluster.server(0), cluster.server(1))?;
        await_voters(cluster, &[0, 1, 2])?;

        // `force-leave` of a server that has left, and then `join` on a member.
        stop(cluster, 1, Signal::TERM)?;
        await_voters(cluster, &[0, 2])?;
        force_leave(cluster, 0, 1)?;
        cluster.server_mut(1).relaunch()?;
        await_log_text(cluster, 1, REFUSAL)?;
        join(cluster.server(2), cluster.server(1))?;
        await_voters(cluster, &[0, 1, 2])?;

        // `remove-peer` of a running server.
        let port = cluster.server(2).node_config().server_port;
        let removed = cluster
            .server(0)
            .delete(&format!("/v1/operator/raft/peer?address=127.0.0.1:{port}"))?;
        ensure!(removed.status == 200, "{}", removed.text());
        await_log_text(cluster, 2, REFUSAL)?;
        join(cluster.server(2), cluster.server(0))?;
        await_voters(cluster, &[0, 1, 2])?;
        cluster.await_ready()
    })
}

/// Server 1 leaves while server 0 is barred, and so misses that server 0 is readmitted and becomes the last voter.
#[test]
fn last_voter_starts_although_a_former_member_remembers_its_removal() -> Result<()> {
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        cluster.server_mut(0).kill()?;
        force_leave(cluster, 1, 0)?;
        stop(cluster, 1, Signal::TERM)?;
        await_voters(cluster, &[2])?;
        cluster.server_mut(0).relaunch()?;
        await_log_text(cluster, 0, "does not rejoin by itself")?;
        join(cluster.server(0), cluster.server(2))?;
        await_voters(cluster, &[0, 2])?;
        stop(cluster, 2, Signal::TERM)?;
        await_voters(cluster, &[0])?;
        stop(cluster, 0, Signal::TERM)?;
        cluster.server_mut(1).relaunch()?;
        await_http(cluster.server(1))?;

        cluster.server_mut(0).relaunch()?;

        await_voters(cluster, &[0, 1])
    })
}

#[test]
fn server_that_left_is_refused_once_a_live_server_has_its_name() -> Result<()> {
    with_leaving_cluster(FAST_PROMOTION_HCL, |cluster| {
        stop(cluster, 0, Signal::TERM)?;
        let new = cluster.add_server()?;
        cluster.node_config_mut(new).name = "server-0".to_owned();
        cluster.launch(new)?;
        await_peers(cluster.server(new), 3)?;

        cluster.server_mut(0).relaunch()?;

        await_log_line(cluster.server(0), &["failed to rejoin", "name"])?;
        let response = cluster.server(0).put(
            &format!("/v1/agent/join/{}", join_address(cluster.server(1).node_config())),
            "",
        )?;
        ensure!(
            response.text().contains("already has this name"),
            "{}",
            response.text()
        );
        await_rejoin(cluster, new)
    })
}

/// One of the two silent servers is killed. The other is paused, so it comes back without a restart.
#[test]
fn dead_servers_are_removed_and_rejoin_by_themselves() -> Result<()> {
    with_cluster(5, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let [killed, paused] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        let mut remaining = cluster.others(killed);
        remaining.retain(|number| *number != paused);
        let registered = cluster
            .server(paused)
            .put("/v1/agent/service/register", r#"{"Name": "web"}"#)?;
        ensure!(registered.status == 200, "{}", registered.text());
        let instances = |cluster: &Cluster, service: &str, count: usize| {
            wait_until("the expected service instances", TIMEOUT, || {
                let list = cluster
                    .server(leader)
                    .get(&format!("/v1/catalog/service/{service}"))?
                    .json()?;
                Ok((list.as_array().map(Vec::len) == Some(count)).then_some(()))
            })
        };
        let since = Instant::now();

        cluster.server_mut(killed).kill()?;
        cluster.server(paused).signal(Signal::STOP)?;

        wait_until("the first removal", TIMEOUT, || {
            Ok((voters(cluster, leader)?.len() < 5).then_some(()))
        })?;
        ensure!(
            since.elapsed() > CLEANUP_AFTER.saturating_sub(Duration::from_secs(1)),
            "{:?}",
            since.elapsed()
        );
        await_voters(cluster, &remaining)?;
        instances(cluster, "consul", 3)?;
        instances(cluster, "web", 0)?;

        cluster.server_mut(killed).relaunch()?;
        cluster.server(paused).signal(Signal::CONT)?;

        await_voters(cluster, &[0, 1, 2, 3, 4])?;
        instances(cluster, "consul", 5)?;
        instances(cluster, "web", 1)
    })
}
