//! Cluster bootstrap, joining, restarts at new addresses, and rejected joins.

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cluster, Load, Server, free_port, join_address, run_binary, skip, wait_until};
use rustix::process::Signal;

use crate::{FAST_PROMOTION_HCL, TIMEOUT, ensure_no_failed_writes, verify_histories, with_cluster};

/// Waits until `server` reports `count` Raft peers.
pub(crate) fn await_peers(server: &Server, count: usize) -> Result<()> {
    wait_until("the expected number of Raft peers", TIMEOUT, || {
        let peers = server.get("/v1/status/peers")?.json()?;
        let found = peers.as_array().map_or(0, Vec::len);
        ensure!(found == count, "{peers}");
        Ok(Some(()))
    })
}

/// Waits until `server` lists the current address of `other` among its peers.
fn await_address(server: &Server, other: &Server) -> Result<()> {
    let address = format!(
        "{}:{}",
        other.node_config().address,
        other.node_config().server_port
    );
    wait_until("the new address to appear in the peer list", TIMEOUT, || {
        let peers = server.get("/v1/status/peers?stale")?.text();
        ensure!(peers.contains(&address), "{peers}");
        Ok(Some(()))
    })
}

/// Waits until one line of the server's log contains all of `fragments`, and returns that line.
pub(crate) fn await_log_line(server: &Server, fragments: &[&str]) -> Result<String> {
    wait_until(&format!("a log line containing {fragments:?}"), TIMEOUT, || {
        let log = server.log();
        let line = log
            .lines()
            .find(|line| fragments.iter().all(|fragment| line.contains(fragment)));
        Ok(line.map(str::to_owned))
    })
}

/// Waits until the server responds to HTTP, which it does before it has joined a cluster.
pub(crate) fn await_http(server: &Server) -> Result<()> {
    wait_until("the HTTP API to respond", TIMEOUT, || {
        Ok(Some(server.get("/v1/status/leader")?))
    })
    .map(|_| ())
}

#[test]
fn three_servers_bootstrap_in_any_start_order() -> Result<()> {
    for order in [[2, 0, 1], [1, 2, 0]] {
        Cluster::new(3, 3)?.run_test(|cluster| {
            for number in order {
                cluster.launch(number)?;
                await_http(cluster.server(number))?;
            }
            cluster.await_ready()?;

            cluster.await_leader(&[0, 1, 2])?;
            for number in order {
                await_peers(cluster.server(number), 3)?;
                ensure!(
                    cluster
                        .server(number)
                        .put(&format!("/v1/kv/{number}"), "v")?
                        .is_true()
                );
            }
            ensure!(cluster.await_convergence(&[0, 1, 2])?.len() == 3);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn more_servers_than_bootstrap_expect_form_one_cluster() -> Result<()> {
    Cluster::new(5, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.start()?;

            cluster.await_leader(&[0, 1, 2, 3, 4])?;
            for number in 0..5 {
                await_peers(cluster.server(number), 5)?;
            }
            ensure!(cluster.server(4).put("/v1/kv/k", "v")?.is_true());
            ensure!(cluster.await_convergence(&[0, 1, 2, 3, 4])?.len() == 1);
            Ok(())
        })
}

/// The new server joins as a learner and is then promoted to voter, which makes the quorum three of four.
#[test]
fn fourth_server_joins_under_load_and_becomes_voter() -> Result<()> {
    with_cluster(3, |cluster| {
        let load = Load::start("load", &cluster.http_addrs(&[0, 1, 2]));
        load.await_more(50)?;

        let fourth = cluster.add_server()?;
        cluster.launch(fourth)?;
        cluster.await_ready()?;
        await_peers(cluster.server(fourth), 4)?;
        load.await_more(50)?;

        let histories = load.stop(cluster)?;
        verify_histories(cluster, &[0, 1, 2, fourth], &histories)?;
        ensure_no_failed_writes(&histories, "while a server joined")?;
        wait_until("the fourth server to be promoted to voter", TIMEOUT, || {
            Ok((0..3)
                .any(|number| cluster.server(number).log().contains("learner has caught up"))
                .then_some(()))
        })?;
        // The quorum is now three of four, so with one server down the remaining three must all take part.
        let crashed = cluster.await_leader(&[0, 1, 2, fourth])?;
        cluster.server_mut(crashed).kill()?;
        cluster.await_leader(&cluster.others(crashed))?;
        let one = cluster.others(crashed)[0];
        ensure!(cluster.server(one).put("/v1/kv/after", "v")?.is_true());
        cluster.await_convergence(&cluster.others(crashed)).map(|_| ())
    })
}

#[test]
fn cluster_restarts_on_same_and_on_new_ports() -> Result<()> {
    with_cluster(3, |cluster| {
        ensure!(cluster.server(1).put("/v1/kv/k", "before")?.is_true());
        // Restart all servers at once, first on the same ports and then on new ones.
        for generation in 0..2 {
            for number in 0..3 {
                cluster.server(number).signal(Signal::INT)?;
            }
            for number in 0..3 {
                let status = cluster.server_mut(number).await_exit()?;
                ensure!(status.success(), "server {number} exited with {status}");
            }
            let mut node_configs: Vec<_> = (0..3).map(|n| cluster.server(n).node_config().clone()).collect();
            if generation == 1 {
                for node_config in &mut node_configs {
                    (
                        node_config.http_port,
                        node_config.server_port,
                        node_config.serf_lan_port,
                    ) = (free_port()?, free_port()?, free_port()?);
                }
                let join: Vec<String> = node_configs.iter().map(join_address).collect();
                for node_config in &mut node_configs {
                    node_config.retry_join.clone_from(&join);
                }
            }
            for (number, node_config) in node_configs.into_iter().enumerate() {
                cluster.server_mut(number).relaunch_with_config(node_config)?;
            }
            cluster.await_ready()?;
            // Every server must report the leader's current address.
            cluster.await_leader(&[0, 1, 2])?;
            let key = format!("/v1/kv/life/{generation}");
            ensure!(cluster.server(2).put(&key, "v")?.is_true());
        }

        ensure!(cluster.await_convergence(&[0, 1, 2])?.len() == 3);
        Ok(())
    })
}

/// The leader and one follower restart on new ports, while the third server keeps running with their old
/// addresses.
#[test]
fn running_server_finds_leader_at_new_address() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let unmoved = cluster.others(leader)[0];
        let moving = cluster.others(unmoved);
        for &number in &moving {
            cluster.server_mut(number).kill()?;
        }
        for &number in &moving {
            let mut node_config = cluster.server(number).node_config().clone();
            (
                node_config.http_port,
                node_config.server_port,
                node_config.serf_lan_port,
            ) = (free_port()?, free_port()?, free_port()?);
            cluster.server_mut(number).relaunch_with_config(node_config)?;
        }

        cluster.await_ready()?;
        cluster.await_leader(&[0, 1, 2])?;
        ensure!(cluster.server(unmoved).put("/v1/kv/k", "v")?.is_true());
        cluster.await_convergence(&[0, 1, 2]).map(|_| ())
    })
}

#[test]
fn server_exits_after_retry_max_join_attempts() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul waits 30 s between join attempts");
    }
    let hcl = "retry_interval = \"100ms\"\nretry_max = 3";
    Cluster::new(2, 2)?.with_hcl(hcl).run_test(|cluster| {
        cluster.launch(0)?;

        let status = cluster.server_mut(0).await_exit()?;

        ensure!(status.code() == Some(1), "{status}");
        let log = cluster.server(0).log();
        ensure!(log.contains("no other server responded in 3 attempts"), "{log}");
        Ok(())
    })
}

#[test]
fn servers_move_to_new_ports_one_at_a_time() -> Result<()> {
    with_cluster(3, |cluster| {
        for moved in cluster.all() {
            let mut node_config = cluster.server(moved).node_config().clone();
            (
                node_config.http_port,
                node_config.server_port,
                node_config.serf_lan_port,
            ) = (free_port()?, free_port()?, free_port()?);
            cluster.server_mut(moved).kill()?;
            cluster.server_mut(moved).relaunch_with_config(node_config)?;
            cluster.await_ready()?;
            cluster.await_leader(&[0, 1, 2])?;
            // Wait until every server knows the moved server's new address. At first only the servers that it
            // contacted directly know it, and one of those may be the next to restart.
            for number in cluster.all() {
                await_address(cluster.server(number), cluster.server(moved))?;
            }
            ensure!(
                cluster
                    .server(moved)
                    .put(&format!("/v1/kv/{moved}"), "v")?
                    .is_true()
            );
        }

        let stored = cluster.await_convergence(&[0, 1, 2])?;
        ensure!(stored.len() == 3, "{stored:?}");
        Ok(())
    })
}

#[test]
fn server_from_another_cluster_is_rejected_with_warning() -> Result<()> {
    with_cluster(2, |cluster| {
        let join_addr = join_address(cluster.server(0).node_config());
        Cluster::new(1, 1)?.run_test(|other| {
            other.start()?;
            other.server_mut(0).kill()?;
            let mut node_config = other.server(0).node_config().clone();
            node_config.retry_join = vec![join_addr];
            other.server_mut(0).relaunch_with_config(node_config)?;
            other.await_ready()?;

            // The server stays in its own cluster, and the two clusters do not merge.
            await_peers(other.server(0), 1)?;
            await_peers(cluster.server(0), 2)?;
            await_log_line(other.server(0), &["WARN", "cluster"]).map(|_| ())
        })
    })
}

#[test]
fn server_with_duplicate_name_is_rejected_with_warning() -> Result<()> {
    with_cluster(2, |cluster| {
        let number = cluster.add_server()?;
        cluster.node_config_mut(number).name = "server-0".to_owned();
        cluster.launch(number)?;

        let line = await_log_line(cluster.server(number), &["WARN", "no cluster yet", "name"])?;

        ensure!(line.contains("server-0"), "{line}");
        await_peers(cluster.server(0), 2)
    })
}

#[test]
fn server_without_cluster_key_is_rejected_with_warning() -> Result<()> {
    let key = |byte: u8| format!("encrypt = \"{}\"", STANDARD.encode([byte; 32]));
    for other in [key(2), String::new()] {
        Cluster::new(3, 2)?
            .with_hcl(&format!("{}\n{FAST_PROMOTION_HCL}", key(1)))
            .run_test(|cluster| {
                cluster.launch(0)?;
                cluster.launch(1)?;
                cluster.await_ready()?;
                ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());

                let outsider =
                    Cluster::from_configs(vec![cluster.node_config_mut(2).clone()]).with_hcl(&other);
                outsider.run_test(|outsider| {
                    outsider.node_config_mut(0).retry_join =
                        vec![join_address(cluster.server(0).node_config())];
                    outsider.launch(0)?;
                    await_log_line(outsider.server(0), &["WARN", "no cluster yet", "key"]).map(|_| ())
                })?;

                await_peers(cluster.server(0), 2)
            })?;
    }
    Ok(())
}

#[test]
fn server_without_join_addresses_reports_no_leader() -> Result<()> {
    Cluster::new(1, 3)?.run_test(|cluster| {
        cluster.launch(0)?;
        await_http(cluster.server(0))?;

        let response = cluster.server(0).put("/v1/kv/k", "v")?;

        ensure!(
            response.status == 500 && response.text() == "No cluster leader",
            "{} {}",
            response.status,
            response.text()
        );
        Ok(())
    })
}

#[test]
fn servers_that_ran_alone_report_that_they_are_separate_clusters() -> Result<()> {
    Cluster::new(2, 2)?.run_test(|cluster| {
        let configs = [0, 1].map(|number| cluster.node_config_mut(number).clone());
        for (number, config) in configs.into_iter().enumerate() {
            let alone = cluster.node_config_mut(number);
            (alone.bootstrap_expect, alone.retry_join) = (1, Vec::new());
            cluster.launch(number)?;
            let server = cluster.server_mut(number);
            server.await_ready()?;
            server.signal(Signal::TERM)?;
            server.await_exit()?;

            server.relaunch_with_config(config)?;
            server.await_ready()?;
        }

        let server = cluster.server(0);
        await_log_line(server, &["WARN", "holds a cluster of this server alone"])?;
        await_log_line(server, &["different clusters", "move its data directory aside"])?;
        let doctor = run_binary(&["doctor", &format!("-http-addr={}", server.http_addr())])?;
        let report = String::from_utf8(doctor.stdout)?;
        ensure!(
            !doctor.status.success() && report.contains("expects 2 servers"),
            "{report}"
        );
        Ok(())
    })
}
