//! One identity is one process, and a server or client agent enters only the cluster that it was meant for.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{
    Cluster, Network, NodeConfig, Server, ServerOptions, join_address, run_binary, skip, wait_until,
    wipe_data_dir,
};
use rustix::process::Signal;

use crate::bootstrap::{await_http, await_log_line, await_peers};
use crate::degraded_clusters::await_failed;
use crate::server_maintenance::await_voters;
use crate::voter_changes::{acquire, await_release, ensure_locks_stay_held};
use crate::{TIMEOUT, with_cluster};

/// The address of a clone. The originals are at 127.0.0.1.
const CLONE_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    ensure!(Command::new("cp").arg("-a").arg(from).arg(to).status()?.success());
    Ok(())
}

/// Copies the data directory of a running agent, as a disk snapshot would.
pub(crate) fn clone_data_dir(original: &Server) -> Result<PathBuf> {
    let clone = original.temp_dir().join("clone");
    original.pause()?;
    let copied = copy_dir(original.data_dir(), &clone);
    original.signal(Signal::CONT)?;
    copied.map(|()| clone)
}

fn launch_clone(original: &Server, client: bool) -> Result<Server> {
    launch_at_clone_ip(original, clone_data_dir(original)?, client)
}

/// Starts a clone of `original` at [`CLONE_IP`]. It would leave the cluster on SIGTERM.
fn launch_at_clone_ip(original: &Server, data_dir: PathBuf, client: bool) -> Result<Server> {
    Server::launch(ServerOptions {
        node_config: Some(NodeConfig {
            address: CLONE_IP,
            ..original.node_config().clone()
        }),
        data_dir: Some(data_dir),
        hcl: "leave_on_terminate = true".to_owned(),
        client,
        ..ServerOptions::default()
    })
}

/// Starts the `number`th clone of a client agent, at an address of its own.
fn launch_agent_clone(original: &Server, number: u8, retry_join: &[String]) -> Result<Server> {
    let data_dir = original.temp_dir().join(format!("clone-{number}"));
    std::fs::rename(clone_data_dir(original)?, &data_dir)?;
    Server::launch(ServerOptions {
        node_config: Some(NodeConfig {
            address: Ipv4Addr::new(127, 0, 0, 2 + number),
            retry_join: retry_join.to_vec(),
            ..original.node_config().clone()
        }),
        data_dir: Some(data_dir),
        client: true,
        ..ServerOptions::default()
    })
}

/// Waits until the logs of both processes, and `doctor` at `server`, name both addresses.
fn await_duplicate_reports(original: &Server, clone: &Server, server: &Server) -> Result<()> {
    let fragments = ["duplicate", "127.0.0.1:", "127.0.0.2:"];
    await_log_line(clone, &fragments)?;
    await_log_line(original, &fragments)?;
    await_doctor(server, &fragments)
}

pub(crate) fn await_doctor(server: &Server, fragments: &[&str]) -> Result<()> {
    wait_until(&format!("doctor to report {fragments:?}"), TIMEOUT, || {
        let output = run_binary(&["doctor", &format!("-http-addr={}", server.http_addr())])?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(fragments.iter().all(|fragment| text.contains(fragment)), "{text}");
        Ok(Some(()))
    })
}

pub(crate) fn ensure_fails_with(agent: &Server, text: &str) -> Result<()> {
    wait_until(&format!("an error that contains {text:?}"), TIMEOUT, || {
        let response = agent.client().with_timeout(TIMEOUT).get("/v1/kv/k")?;
        ensure!(
            response.status == 500 && response.text().contains(text),
            "{} {}",
            response.status,
            response.text()
        );
        Ok(Some(()))
    })
}

#[test]
fn clone_of_a_server_is_refused_and_the_original_keeps_its_place() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        for number in [cluster.others(leader)[0], leader] {
            let mut clone = launch_clone(cluster.server(number), false)?;
            let other = cluster.others(number)[0];

            await_duplicate_reports(cluster.server(number), &clone, cluster.server(other))?;

            ensure_fails_with(&clone, "duplicate")?;
            // The clone is now the older process.
            cluster.server_mut(number).crash_and_restart()?;
            for round in 0..8 {
                ensure!(
                    cluster
                        .server(number)
                        .put(&format!("/v1/kv/{round}"), "v")?
                        .is_true()
                );
            }
            clone.signal(Signal::TERM)?;
            clone.await_exit()?;
            await_voters(cluster, &[0, 1, 2])?;
            let peers = cluster.server(other).get("/v1/status/peers")?.text();
            ensure!(!peers.contains("127.0.0.2"), "{peers}");
        }
        Ok(())
    })
}

#[test]
fn join_command_does_not_admit_a_refused_clone() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let original = cluster.others(leader)[0];
        let clone = launch_clone(cluster.server(original), false)?;
        ensure_fails_with(&clone, "duplicate")?;
        cluster.server_mut(original).kill()?;
        await_failed(
            cluster.server(leader),
            &[&cluster.server(original).node_config().name],
        )?;

        let member = join_address(cluster.server(leader).node_config());
        let response = clone.put(&format!("/v1/agent/join/{member}"), "")?;

        ensure!(response.text().contains("duplicate"), "{}", response.status);
        let peers = cluster.server(leader).get("/v1/status/peers")?.text();
        ensure!(!peers.contains("127.0.0.2"), "{peers}");
        Ok(())
    })
}

/// The cluster takes the clone for a server that has moved, and then depends on it.
#[test]
fn hung_server_that_resumes_does_not_displace_its_accepted_clone() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let [hung, down] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        cluster.server(hung).pause()?;
        let data_dir = cluster.server(hung).temp_dir().join("clone");
        copy_dir(cluster.server(hung).data_dir(), &data_dir)?;
        let mut clone = launch_at_clone_ip(cluster.server(hung), data_dir, false)?;
        clone.await_ready()?;
        cluster.server_mut(down).kill()?;
        ensure!(clone.put("/v1/kv/k", "before")?.is_true());

        cluster.server(hung).signal(Signal::CONT)?;

        ensure_fails_with(cluster.server(hung), "duplicate")?;
        ensure!(clone.put("/v1/kv/k", "after")?.is_true());
        Ok(())
    })
}

#[test]
fn clone_of_a_single_server_is_refused() -> Result<()> {
    let original = Server::start()?;

    let clone = launch_clone(&original, false)?;

    await_duplicate_reports(&original, &clone, &original)?;
    ensure_fails_with(&clone, "duplicate")
}

/// The old leader is cut off with a clone of a follower. Both sides elect a leader, usually in the same term.
#[test]
#[ignore = "needs root to create network namespaces"]
fn server_that_followed_a_clone_serves_nothing_after_the_partition_heals() -> Result<()> {
    for is_clone_stopped in [true, false] {
        let Some(network) = Network::new(4)? else {
            return skip("needs root to create network namespaces");
        };
        network
            .cluster(3)?
            .run_test(|cluster| split_and_heal(&network, cluster, is_clone_stopped))?;
    }
    Ok(())
}

fn split_and_heal(network: &Network, cluster: &mut Cluster, is_clone_stopped: bool) -> Result<()> {
    (0..3).try_for_each(|number| cluster.launch(number))?;
    cluster.await_ready()?;
    let minority = cluster.await_leader(&[0, 1, 2])?;
    let majority = cluster.others(minority);
    let partition = |verb| {
        let mut pairs = majority
            .iter()
            .flat_map(|&one| [(one, minority), (minority, one), (one, 3), (3, one)]);
        pairs.try_for_each(|(from, to)| network.drop_rule(verb, from, to))
    };
    let write = |server: &Server, value: &str| {
        wait_until("a write to succeed", TIMEOUT, || {
            Ok(server.put("/v1/kv/k", value)?.is_true().then_some(()))
        })
    };
    partition("add")?;
    let data_dir = clone_data_dir(cluster.server(majority[0]))?;
    // A write that is forwarded to the old leader would reach it when the partition heals.
    cluster.await_leader(&majority)?;
    write(cluster.server(majority[1]), "majority")?;
    wait_until("the old leader to step down", TIMEOUT, || {
        Ok((cluster.server(minority).get("/v1/status/leader")?.text() == "\"\"").then_some(()))
    })?;
    let name = cluster.server(majority[0]).node().to_owned();
    cluster.node_config_mut(3).name = name;
    cluster.launch_with(3, |options| options.data_dir = Some(data_dir))?;
    write(cluster.server(minority), "minority")?;
    if is_clone_stopped {
        cluster.server_mut(3).kill()?;
    }

    partition("del")?;

    let read = |number| cluster.server(number).get("/v1/kv/k?consistent&raw");
    wait_until(
        "the minority server to stop serving",
        Duration::from_secs(30),
        || {
            let response = read(minority)?;
            ensure!(
                response.text().contains("diverged"),
                "{} {}",
                response.status,
                response.text()
            );
            Ok(Some(()))
        },
    )?;
    for &number in &majority {
        write(cluster.server(number), "later")?;
        ensure!(read(number)?.text() == "later");
    }
    ensure!(cluster.server(minority).get("/v1/kv/k?stale")?.status == 500);
    // The operator can still get the other history from the files.
    let server = cluster.server_mut(minority);
    server.kill()?;
    let recovered = run_binary(&["recover", &server.data_dir().display().to_string()])?;
    ensure!(recovered.status.success(), "{recovered:?}");
    server.relaunch()?;
    server.await_ready()?;
    ensure!(server.get("/v1/kv/k?raw")?.text() == "minority");
    Ok(())
}

#[test]
fn clone_of_a_client_agent_is_refused_and_does_not_keep_its_locks_alive() -> Result<()> {
    with_cluster(3, |cluster| {
        let (server, mut original) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        let session = acquire(&original, "lock")?;
        let address = || {
            Ok::<_, anyhow::Error>(server.get("/v1/catalog/node/web-1")?.json()?["Node"]["Address"].clone())
        };

        let mut clone = launch_clone(&original, true)?;

        await_duplicate_reports(&original, &clone, server)?;
        ensure_fails_with(&clone, "duplicate")?;
        ensure!(
            server
                .client()
                .request("POST", "/v1/operator/raft/transfer-leader", &[], b"")?
                .status
                == 200
        );
        original.crash_and_restart()?;
        ensure!(original.get("/v1/kv/lock")?.entry()?["Session"] == *session);
        ensure!(address()? == "127.0.0.1");
        // The original leaves, so its node is vacant for a moment.
        original.signal(Signal::TERM)?;
        original.await_exit()?;
        ensure_fails_with(&clone, "duplicate")?;
        original.relaunch()?;
        original.await_ready()?;
        acquire(&original, "lock")?;
        ensure!(address()? == "127.0.0.1");

        original.kill()?;
        await_release(server, "lock")?;
        clone.await_ready()?;
        wait_until("the clone to take the failed node over", TIMEOUT, || {
            Ok((address()? == "127.0.0.2").then_some(()))
        })
    })
}

#[test]
fn none_of_many_clones_of_a_client_agent_keeps_its_locks_alive() -> Result<()> {
    with_cluster(1, |cluster| {
        let mut original = cluster.start_client_agent("web-1")?;
        acquire(&original, "lock")?;
        let launch = |number| launch_agent_clone(&original, number, &original.node_config().retry_join);
        let clones = (0..8).map(launch).collect::<Result<Vec<_>>>()?;
        for clone in &clones {
            await_log_line(clone, &["duplicate"])?;
        }
        // Two more heartbeats of the original prove that a refused process is not its restart.
        ensure_locks_stay_held(&original, "lock", Duration::from_secs(5))?;

        original.kill()?;

        await_release(cluster.server(0), "lock")
    })
}

#[test]
fn older_clone_of_a_client_agent_does_not_displace_the_original() -> Result<()> {
    with_cluster(1, |cluster| {
        let mut original = cluster.start_client_agent("web-1")?;
        let clone = launch_agent_clone(&original, 0, &[])?;
        await_http(&clone)?;
        original.crash_and_restart()?;
        acquire(&original, "lock")?;

        let server = join_address(cluster.server(0).node_config());
        let response = clone.put(&format!("/v1/agent/join/{server}"), "")?;

        ensure!(
            response.status == 500 && response.text().contains("duplicate"),
            "{}",
            response.text()
        );
        ensure_locks_stay_held(&original, "lock", Duration::from_secs(2))
    })
}

#[test]
fn clone_of_a_client_agent_does_not_keep_its_locks_alive_in_a_rebuilt_cluster() -> Result<()> {
    with_cluster(1, |cluster| {
        let mut original = cluster.start_client_agent("web-1")?;
        acquire(&original, "lock")?;
        let mut clone = launch_clone(&original, true)?;
        await_duplicate_reports(&original, &clone, cluster.server(0))?;
        let server = cluster.server_mut(0);
        let snapshot = server.get("/v1/snapshot")?.body;
        server.kill()?;
        original.kill()?;
        wipe_data_dir(server)?;
        server.relaunch()?;
        server.await_ready()?;
        ensure_fails_with(&clone, "does not have this agent's node name and ID")?;

        ensure!(server.put("/v1/snapshot", &snapshot)?.status == 200);

        await_release(server, "lock")?;
        clone.await_ready()
    })
}

#[test]
fn servers_with_the_same_node_id_or_name_form_no_cluster() -> Result<()> {
    const NODE_ID: &str = "11111111-2222-4333-8444-555555555555";
    for (attribute, value) in [("same node ID", NODE_ID), ("same name", "server-1")] {
        Cluster::new(3, 3)?.run_test(|cluster| {
            if value != NODE_ID {
                cluster.node_config_mut(2).name = value.to_owned();
            }
            for number in 0..3 {
                let node_id = (number > 0 && value == NODE_ID).then(|| format!("-node-id={NODE_ID}"));
                cluster.launch_with(number, |options| options.args.extend(node_id))?;
            }

            for number in 0..3 {
                await_log_line(cluster.server(number), &["WARN", attribute, value])?;
                await_peers(cluster.server(number), 0)?;
            }
            await_doctor(cluster.server(0), &["share a name or a node ID"])
        })?;
    }
    Ok(())
}

#[test]
fn new_cluster_at_a_dead_join_address_stays_apart() -> Result<()> {
    let mut other = Cluster::new(3, 3)?;
    other.node_config_mut(0).retry_join.clear();
    for number in 0..3 {
        other.node_config_mut(number).name = format!("other-{number}");
    }
    let mut own = Cluster::new(3, 3)?;
    for number in 0..3 {
        own.node_config_mut(number)
            .retry_join
            .push(join_address(other.node_config_mut(0)));
    }
    own.run_test(|own| {
        own.start()?;
        ensure!(own.server(0).put("/v1/kv/secret", "v")?.is_true());
        other.run_test(|other| {
            other.launch(0)?;
            await_http(other.server(0))?;
            // A server without a leader greets all its join addresses.
            (0..3).try_for_each(|number| own.server_mut(number).kill())?;
            (0..3).try_for_each(|number| own.server_mut(number).relaunch())?;
            own.await_ready()?;

            other.start()?;

            ensure!(
                other.server(0).get("/v1/kv/secret")?.status == 404,
                "the servers joined the wrong cluster"
            );
            await_voters(other, &[0, 1, 2])?;
            await_peers(own.server(0), 3)
        })
    })
}

#[test]
fn founder_does_not_absorb_a_new_cluster_at_its_join_address() -> Result<()> {
    let mut other = Cluster::new(3, 3)?;
    let mut own = Cluster::new(1, 1)?;
    own.node_config_mut(0).name = "founder".to_owned();
    own.node_config_mut(0).retry_join = vec![join_address(other.node_config_mut(0))];
    own.run_test(|own| {
        own.start()?;
        acquire(own.server(0), "lock")?;
        other.run_test(|other| {
            other.launch(0)?;
            await_http(other.server(0))?;
            // The founder greets its join addresses once a second.
            ensure_locks_stay_held(own.server(0), "lock", Duration::from_secs(2))?;

            other.start()?;

            ensure!(other.server(0).get("/v1/kv/lock")?.status == 404);
            await_peers(own.server(0), 1)
        })
    })
}

#[test]
fn founder_stops_inviting_its_join_addresses_once_it_has_had_a_peer() -> Result<()> {
    Cluster::new(3, 0)?.run_test(|cluster| {
        cluster.node_config_mut(0).bootstrap_expect = 1;
        cluster.node_config_mut(1).retry_join.clear();
        cluster.node_config_mut(2).retry_join.clear();
        (0..2).try_for_each(|number| cluster.launch(number))?;
        // The promotion takes ten seconds, as long as the founder keeps inviting.
        await_voters(cluster, &[0, 1])?;
        acquire(cluster.server(0), "lock")?;
        ensure_locks_stay_held(cluster.server(0), "lock", Duration::from_secs(1))?;

        cluster.launch(2)?;
        await_http(cluster.server(2))?;

        ensure_locks_stay_held(cluster.server(0), "lock", Duration::from_secs(3))?;
        ensure!(!cluster.server(2).log().contains("joined the cluster"));
        Ok(())
    })
}

#[test]
fn client_agent_joins_a_cluster_that_was_rebuilt_from_a_snapshot() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        acquire(&agent, "lock")?;
        let snapshot = cluster.server(0).get("/v1/snapshot")?.body;
        let unknown = cluster.start_client_agent("web-2")?;
        let index = agent.get("/v1/kv/lock")?.index()?;
        let waiting = agent.spawn_get(format!("/v1/kv/lock?index={index}&wait=50s"));
        let old_dir = |server: &Server| server.temp_dir().join("old");

        for number in 0..3 {
            let server = cluster.server_mut(number);
            server.kill()?;
            std::fs::rename(server.data_dir(), old_dir(server))?;
        }
        (0..3).try_for_each(|number| cluster.server_mut(number).relaunch())?;
        cluster.await_ready()?;
        ensure!(cluster.server(0).put("/v1/snapshot", &snapshot)?.status == 200);

        wait_until("a write through the agent", TIMEOUT, || {
            Ok(agent.put("/v1/kv/k", "v")?.is_true().then_some(()))
        })?;
        ensure!(
            waiting
                .join()
                .is_ok_and(|response| response.is_ok_and(|response| response.status == 500))
        );
        ensure_fails_with(&unknown, "does not have this agent's node name and ID")?;
        ensure_locks_stay_held(&agent, "lock", Duration::from_secs(5))?;

        for number in 0..3 {
            let server = cluster.server_mut(number);
            server.kill()?;
            wipe_data_dir(server)?;
            copy_dir(&old_dir(server), server.data_dir())?;
        }
        (0..3).try_for_each(|number| cluster.server_mut(number).relaunch())?;
        ensure_fails_with(&agent, "has succeeded it")
    })
}
