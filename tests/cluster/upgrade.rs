//! Mixed clusters of this build and the upgrade baseline, an older build whose commit is named in
//! `tests/upgrade-baseline-commit`. The baseline may support the same cluster version as this build, or a lower
//! one. The simulator checks that commands wait for the cluster version that they require.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cluster, Load, Server, ServerOptions, skip, wait_until};
use rustix::process::Signal;

use crate::server_maintenance::{await_healthy, await_log_text};
use crate::stored_settings::set_coordinate;
use crate::{FAST_PROMOTION_HCL, TIMEOUT, ensure_no_failed_writes, verify_histories, with_cluster};

/// Returns the binary of the older build to upgrade from (the upgrade baseline), if `$LICTOR_BASELINE` names
/// one.
pub(crate) fn baseline_binary() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("LICTOR_BASELINE")?);
    path.exists().then_some(path)
}

/// Stops a server and restarts it with another executable and the same data directory.
pub(crate) fn restart_with_binary(
    cluster: &mut Cluster,
    number: usize,
    program: Option<&PathBuf>,
) -> Result<()> {
    cluster.server(number).signal(Signal::TERM)?;
    cluster.server_mut(number).await_exit()?;
    cluster.server_mut(number).relaunch_as(program.cloned())?;
    cluster.await_ready()?;
    await_healthy(cluster, number)
}

pub(crate) fn cluster_version(server: &Server) -> Result<u64> {
    let versions = server.get("/v1/operator/version")?.json()?;
    versions["Level"]
        .as_u64()
        .context("the response has no Level field")
}

/// Checks that a server of this build rejects the writes that a server of cluster version 1 could not apply.
fn ensure_version_2_waits(server: &Server) -> Result<()> {
    let autopilot = server.put(
        "/v1/operator/autopilot/configuration",
        r#"{"RedundancyZoneTag": "zone"}"#,
    )?;
    for response in [set_coordinate(server, server.node(), 1.0)?, autopilot] {
        ensure!(
            response.status != 200 && response.text().contains("version 2"),
            "{}",
            response.text()
        );
    }
    Ok(())
}

/// Kills the leader of an upgraded cluster under load through `agents`, of which the second runs the baseline.
fn ensure_only_old_agent_fails_writes(cluster: &mut Cluster, agents: &[SocketAddr]) -> Result<()> {
    let load = Load::start("agents", agents);
    // Give the new cluster version time to spread. The agent learns it from a heartbeat, and the other servers from the log.
    cluster.await_ready()?;
    std::thread::sleep(Duration::from_secs(2));
    restart_with_binary(cluster, cluster.await_leader(&[0, 1, 2])?, None)?;
    load.await_more(100)?;
    let histories = load.stop(cluster)?;
    verify_histories(cluster, &[0, 1, 2], &histories)?;
    ensure_no_failed_writes(&histories[..1], "at the upgraded agent")
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn rolling_upgrade_allows_rollback_until_the_cluster_version_rises() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    // A server that has only ever run this build reports the version that the upgrade must reach.
    let target = cluster_version(&Server::start()?)?;
    Cluster::new(3, 3)?
        .with_hcl(FAST_PROMOTION_HCL)
        .run_test(|cluster| {
            for number in 0..3 {
                cluster.launch_with(number, |options| options.program = Some(baseline.clone()))?;
            }
            cluster.await_ready()?;
            let initial = cluster_version(cluster.server(0))?;
            let mut agents = [
                cluster.start_client_agent("new")?,
                cluster.start_client_agent("old")?,
            ];
            agents[1].kill()?;
            agents[1].relaunch_as(Some(baseline.clone()))?;
            agents[1].await_ready()?;
            let of_agents = agents.each_ref().map(Server::http_addr).to_vec();
            let load = Load::start(
                "load",
                &[cluster.http_addrs(&[0, 1, 2]), of_agents.clone()].concat(),
            );
            for program in [None, Some(&baseline)] {
                for number in [0, 1] {
                    restart_with_binary(cluster, number, program)?;
                    load.await_more(100)?;
                }
                ensure!(
                    cluster_version(cluster.server(0))? == initial,
                    "the cluster version should not change while the upgrade baseline is a member"
                );
                if program.is_none() && initial < 2 {
                    ensure_version_2_waits(cluster.server(0))?;
                }
            }
            for number in [0, 1, 2] {
                restart_with_binary(cluster, number, None)?;
            }
            wait_until("the cluster to reach this build's version", TIMEOUT, || {
                Ok((cluster_version(cluster.server(0))? == target).then_some(()))
            })?;
            load.await_more(100)?;
            verify_histories(cluster, &[0, 1, 2], &load.stop(cluster)?)?;
            ensure_only_old_agent_fails_writes(cluster, &of_agents)?;

            if target == initial {
                restart_with_binary(cluster, 0, Some(&baseline))?;
                return cluster.await_convergence(&[0, 1, 2]).map(drop);
            }
            // Once the cluster version has increased, rollback is no longer possible. The other servers
            // reject a server that runs the older build, and it logs their reason.
            cluster.server_mut(0).kill()?;
            cluster.server_mut(0).relaunch_as(Some(baseline))?;
            await_log_text(cluster, 0, "upgrade that server")
        })
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn client_agent_works_with_servers_of_the_other_build() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    for (server_program, agent_program) in [(None, Some(&baseline)), (Some(&baseline), None)] {
        Cluster::new(1, 1)?.run_test(|cluster| {
            cluster.launch_with(0, |options| options.program = server_program.cloned())?;
            cluster.await_ready()?;
            let mut agent = cluster.start_client_agent("web-1")?;
            agent.kill()?;
            agent.relaunch_as(agent_program.cloned())?;
            agent.await_ready()?;

            let session = wait_until("the agent to create a session", TIMEOUT, || {
                Ok(agent.create_session("{}").ok())
            })?;
            ensure!(agent.put(&format!("/v1/kv/k?acquire={session}"), "v")?.is_true());

            assert_eq!(agent.get("/v1/kv/k")?.entry()?["Session"], session);
            assert_eq!(
                agent.put(&format!("/v1/session/renew/{session}"), "")?.status,
                200
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the upgrade baseline; run `make upgrade-baseline`"]
fn snapshot_of_the_baseline_can_be_restored() -> Result<()> {
    let Some(baseline) = baseline_binary() else {
        return skip("needs the upgrade baseline; run `make upgrade-baseline`");
    };
    let old = Server::start_with(ServerOptions {
        program: Some(baseline),
        ..ServerOptions::default()
    })?;
    let session = old.create_session("{}")?;
    ensure!(old.put(&format!("/v1/kv/k?acquire={session}"), "v")?.is_true());
    let new = Server::start()?;

    let restored = new.put("/v1/snapshot", old.get("/v1/snapshot")?.body)?;

    ensure!(restored.status == 200, "{}", restored.text());
    assert_eq!(new.get("/v1/kv/k")?.json()?, old.get("/v1/kv/k")?.json()?);
    Ok(())
}

/// Performs the peer handshake with server 0 as the member with `raft_id`, claiming to support cluster
/// versions up to `max_version`. Returns the encoded response as text.
fn handshake(cluster: &Cluster, raft_id: u64, max_version: u64) -> Result<String> {
    // Protocol versions 1 to 1, a connection for a single RPC, and no TLS.
    const PREAMBLE: &[u8] = b"\x01\x01\x05\x00";
    // A `PeerHello` with the node ID (2), name (4), datacenter (6) and preamble (8), followed by the Raft ID
    // (3) and the maximum cluster version (9) as varints.
    let mut hello = [
        &b"\x12\x100123456789abcdef\x22\x03old\x32\x03dc1\x42\x04"[..],
        PREAMBLE,
    ]
    .concat();
    for (tag, mut number) in [(0x18, raft_id), (0x48, max_version)] {
        hello.push(tag);
        while number >= 0x80 {
            hello.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        hello.push(number.to_le_bytes()[0]);
    }
    let target = cluster.server(0).node_config();
    let mut stream = TcpStream::connect((target.address, target.server_port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(
        &[
            &b"LCTR"[..],
            PREAMBLE,
            &u32::try_from(hello.len())?.to_le_bytes(),
            &hello,
        ]
        .concat(),
    )?;
    let (mut preamble, mut len) = ([0; 8], [0; 4]);
    stream.read_exact(&mut preamble)?;
    ensure!(
        preamble.starts_with(b"LCTR\0"),
        "the preamble was rejected: {preamble:?}"
    );
    stream.read_exact(&mut len)?;
    let mut response = vec![0; usize::try_from(u32::from_le_bytes(len))?];
    stream.read_exact(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[test]
fn member_that_does_not_support_the_cluster_version_is_rejected() -> Result<()> {
    with_cluster(3, |cluster| {
        let version = cluster_version(cluster.server(0))?;
        let format = std::fs::read_to_string(cluster.server(1).data_dir().join("FORMAT"))?;
        let raft_id = format.lines().find_map(|line| line.strip_prefix("raft_id="));
        let raft_id = raft_id.context("the FORMAT file has no raft_id")?.parse()?;
        cluster.server_mut(1).kill()?;

        let rejected = handshake(cluster, raft_id, version - 1)?;
        let accepted = handshake(cluster, raft_id, version)?;

        let reason = format!("the cluster is at version {version}; upgrade that server");
        ensure!(rejected.contains(&reason), "{rejected}");
        ensure!(accepted.contains(cluster.server(0).node()), "{accepted}");
        Ok(())
    })
}
