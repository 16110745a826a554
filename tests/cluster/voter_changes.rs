//! Changes of the voters that must not cost the quorum, and the detection of failed members.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Network, Rng, Server, ServerOptions, run_binary, skip, wait_until};
use rustix::process::Signal;

use crate::bootstrap::{await_http, await_log_line, await_peers};
use crate::identity::await_doctor;
use crate::partitions::with_network;
use crate::server_maintenance::{await_voters, voters};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, with_cluster};

/// Acquires the lock `key` with a session that depends only on the health of `holder`'s node.
pub(crate) fn acquire(holder: &Server, key: &str) -> Result<String> {
    let session = holder.create_session(r#"{"LockDelay": "1ms"}"#)?;
    ensure!(
        holder
            .put(&format!("/v1/kv/{key}?acquire={session}"), "")?
            .is_true()
    );
    Ok(session)
}

/// Watches the keys under `prefix` for `duration`, and fails if a lock among them is or becomes free.
pub(crate) fn ensure_locks_stay_held(server: &Server, prefix: &str, duration: Duration) -> Result<()> {
    let index = server.get(&format!("/v1/kv/{prefix}?recurse"))?.index()?;
    let target = format!(
        "/v1/kv/{prefix}?recurse&index={index}&wait={}ms",
        duration.as_millis()
    );
    let locks = server.client().with_timeout(TIMEOUT).get(&target)?.json()?;
    let is_held = |lock: &serde_json::Value| lock["Session"].is_string();
    ensure!(
        locks.as_array().is_some_and(|locks| locks.iter().all(is_held)),
        "{locks}"
    );
    Ok(())
}

pub(crate) fn await_release(server: &Server, key: &str) -> Result<()> {
    wait_until("the lock to be released", TIMEOUT, || {
        Ok(server.get(&format!("/v1/kv/{key}"))?.entry()?["Session"]
            .is_null()
            .then_some(()))
    })
}

/// The whole state is one log entry, so the learner trails by few entries while it has nothing.
#[test]
#[ignore = "needs root to create network namespaces"]
fn learner_is_promoted_only_after_a_slow_transfer_of_the_state() -> Result<()> {
    let Some(network) = Network::new(2)? else {
        return skip("needs root to create network namespaces");
    };
    let (source, mut rng) = (Server::start()?, Rng::new(1));
    for key in 0..24 {
        let value: Vec<u8> = (0..32 << 10)
            .flat_map(|_| rng.below(u64::MAX).to_le_bytes())
            .collect();
        ensure!(source.put(&format!("/v1/kv/large/{key}"), value)?.is_true());
    }
    let snapshot = source.get("/v1/snapshot")?.body;
    network
        .cluster(1)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            cluster.launch(0)?;
            cluster.await_ready()?;
            ensure!(cluster.server(0).put("/v1/snapshot", &snapshot)?.status == 200);
            // The transfer would take 50 seconds.
            network.limit_rate(1, 1000)?;
            cluster.node_config_mut(1).bootstrap_expect = 0;
            cluster.launch(1)?;

            wait_until("autopilot to decide on the learner", TIMEOUT, || {
                let is_decided =
                    cluster.server(0).log().contains("is not promoting") || voters(cluster, 0)?.len() > 1;
                Ok(is_decided.then_some(()))
            })?;

            ensure!(
                voters(cluster, 0)? == [0],
                "a learner without the state was promoted"
            );
            ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
            network.limit_rate(1, 1_000_000)?;
            await_voters(cluster, &[0, 1])
        })
}

/// An autoscaling group terminates a server every 21 seconds. Meanwhile the leader changes every three seconds.
#[test]
fn cluster_that_is_halved_keeps_its_quorum() -> Result<()> {
    with_cluster(6, |cluster| {
        for terminated in [5, 4, 3] {
            cluster.server_mut(terminated).kill()?;
            let mut transferred_at = Instant::now();

            wait_until("the dead voter to be removed", Duration::from_secs(21), || {
                if transferred_at.elapsed() > Duration::from_secs(3) {
                    transferred_at = Instant::now();
                    cluster.server(0).client().request(
                        "POST",
                        "/v1/operator/raft/transfer-leader",
                        &[],
                        b"",
                    )?;
                }
                Ok((!voters(cluster, 0)?.contains(&terminated)).then_some(()))
            })?;
        }

        ensure!(cluster.server(0).put("/v1/kv/k", "v")?.is_true());
        cluster.server_mut(5).relaunch()?;
        await_voters(cluster, &[0, 1, 2, 5])
    })
}

/// A repair asks to replace its server with an empty one, and starts with the old files if that fails. Long election
/// timeouts keep the leader in office until the request arrives.
#[test]
fn replacement_is_refused_just_after_another_voter_has_failed() -> Result<()> {
    Cluster::new(3, 3)?
        .with_hcl("performance { raft_multiplier = 10 }")
        .run_test(|cluster| {
            cluster.start()?;
            let leader = cluster.await_leader(&[0, 1, 2])?;
            let [failed, repaired] = [cluster.others(leader)[0], cluster.others(leader)[1]];

            cluster.server_mut(repaired).kill()?;
            cluster.server_mut(failed).kill()?;
            let repair = Server::launch(ServerOptions {
                node_config: Some(cluster.server(repaired).node_config().clone()),
                ..ServerOptions::default()
            })?;
            wait_until("the leader to step down", TIMEOUT, || {
                Ok((cluster.server(leader).get("/v1/status/leader")?.text() == "\"\"").then_some(()))
            })?;
            drop(repair);
            cluster.server_mut(repaired).relaunch()?;

            wait_until("the two running servers to accept a write", TIMEOUT, || {
                Ok(cluster
                    .server(leader)
                    .put("/v1/kv/k", "v")?
                    .is_true()
                    .then_some(()))
            })?;
            ensure!(voters(cluster, leader)? == [0, 1, 2]);
            Ok(())
        })
}

#[test]
fn replaced_voter_stays_out_while_its_successor_is_down() -> Result<()> {
    with_cluster(3, |cluster| {
        cluster.server_mut(0).kill()?;
        let new = cluster.add_server()?;
        cluster.node_config_mut(new).name = "server-0".to_owned();
        cluster.launch(new)?;
        await_peers(cluster.server(new), 3)?;
        acquire_when_registered(cluster.server_mut(new))?;
        cluster.server_mut(new).kill()?;
        await_release(cluster.server(1), "lock")?;

        cluster.server_mut(0).relaunch()?;

        let line = await_log_line(cluster.server(0), &["rejoin"])?;
        ensure!(line.contains("does not rejoin by itself"), "{line}");
        await_doctor(cluster.server(0), &["refuses to add this server", "lictor join"])?;
        cluster.server_mut(new).relaunch()?;
        cluster.server_mut(new).await_ready()
    })
}

fn acquire_when_registered(server: &mut Server) -> Result<String> {
    server.await_ready()?;
    wait_until("the lock to be acquired", TIMEOUT, || {
        acquire(server, "lock").map(Some)
    })
}

#[test]
#[ignore = "needs root to create network namespaces"]
fn follower_that_only_the_leader_cannot_reach_keeps_its_locks() -> Result<()> {
    with_network(|network, cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let [cut_off, witness] = [cluster.others(leader)[0], cluster.others(leader)[1]];
        acquire(cluster.server(cut_off), "lock")?;
        let cut = |other| {
            network
                .drop_rule("add", cut_off, other)
                .and_then(|()| network.drop_rule("add", other, cut_off))
        };

        cut(leader)?;
        ensure_locks_stay_held(cluster.server(leader), "lock", Duration::from_secs(11))?;
        let force_leave = format!("/v1/agent/force-leave/{}", cluster.server(cut_off).node());
        ensure!(cluster.server(witness).put(&force_leave, "")?.status == 200);
        ensure_locks_stay_held(cluster.server(leader), "lock", Duration::from_secs(6))?;

        cut(witness)?;
        await_release(cluster.server(leader), "lock")
    })
}

#[test]
fn gossip_lan_lengthens_the_failure_timeout_of_servers_and_agents() -> Result<()> {
    let hcl = r#"gossip_lan { probe_interval = "4s" suspicion_mult = 5 }"#;
    Cluster::new(4, 4)?.with_hcl(hcl).run_test(|cluster| {
        cluster.start()?;
        let agent = cluster.start_client_agent("web-1")?;
        let leader = cluster.await_leader(&cluster.all())?;
        let (server, leader) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        acquire(server, "lock/server")?;
        acquire(&agent, "lock/agent")?;

        server.signal(Signal::STOP)?;
        agent.signal(Signal::STOP)?;

        // The failure timeout is 24 seconds. The removal of the server would also release its lock.
        ensure_locks_stay_held(leader, "lock/", Duration::from_secs(20))?;
        await_release(leader, "lock/server")?;
        await_release(leader, "lock/agent")
    })
}

#[test]
fn failed_agent_is_deregistered_after_its_advertised_reconnect_timeout() -> Result<()> {
    const SETTING: &str = r#"advertise_reconnect_timeout = "3s""#;
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        let (mut spot, lasting) = (
            cluster.launch_client_agent("spot", SETTING)?,
            cluster.start_client_agent("lasting")?,
        );
        spot.await_ready()?;
        acquire(&spot, "lock")?;
        let is_registered =
            |name: &str| Ok(!server.get(&format!("/v1/catalog/node/{name}"))?.json()?.is_null());

        drop((lasting, spot));

        await_release(server, "lock")?;
        wait_until("the node to be deregistered", TIMEOUT, || {
            is_registered("spot").map(|is: bool| (!is).then_some(()))
        })?;
        ensure!(is_registered("lasting")?);
        let file = server.temp_dir().join("server.hcl");
        std::fs::write(&file, format!(r#"server = true data_dir = "data" {SETTING}"#))?;
        let output = run_binary(&["validate", &file.display().to_string()])?;
        ensure!(
            String::from_utf8_lossy(&output.stderr).contains("can only be used on a client"),
            "{output:?}"
        );
        Ok(())
    })
}

/// The periodic full sync would take a minute.
#[test]
fn agent_that_returns_after_its_deregistration_registers_again_at_once() -> Result<()> {
    with_cluster(1, |cluster| {
        let mut agent = cluster.launch_client_agent("spot", r#"advertise_reconnect_timeout = "1s""#)?;
        agent.await_ready()?;
        ensure!(
            agent
                .put("/v1/agent/service/register", r#"{"Name": "web"}"#)?
                .status
                == 200
        );
        let await_instances = |count: usize, timeout| {
            wait_until(&format!("{count} instances"), timeout, || {
                let instances = cluster.server(0).get("/v1/catalog/service/web")?.json()?;
                Ok((instances.as_array().map(Vec::len) == Some(count)).then_some(()))
            })
        };
        agent.pause()?;
        await_instances(0, TIMEOUT)?;

        agent.signal(Signal::CONT)?;

        await_instances(1, Duration::from_secs(20))
    })
}

/// A proposal without a leader would take seven seconds to fail.
#[test]
fn agents_without_a_cluster_stop_without_waiting_for_a_leader() -> Result<()> {
    Cluster::new(3, 3)?.run_test(|cluster| {
        cluster.launch(0)?;
        let mut agent = cluster.launch_client_agent("web-1", "")?;
        for process in [&mut agent, cluster.server_mut(0)] {
            await_http(process)?;
            await_log_line(process, &["WARN", "will retry"])?;
        }
        for process in [&mut agent, cluster.server_mut(0)] {
            let started = Instant::now();

            process.signal(Signal::TERM)?;
            process.await_exit()?;

            ensure!(
                started.elapsed() < Duration::from_secs(4),
                "{:?}",
                started.elapsed()
            );
        }
        Ok(())
    })
}
