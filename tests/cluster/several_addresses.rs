//! Clients that have the addresses of several servers, and no client agent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lictor_client::{Client, Endpoint, EndpointOptions, Lock};
use lictor_tests::{Cli, Cluster, RunningCommand, Server, wait_until};
use rustix::process::Signal;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::{TIMEOUT, with_cluster};

/// Longer than the TTL of a lock's session, and than the time after which a server is declared failed.
const OUTAGE: Duration = Duration::from_secs(17);

fn list(addresses: &[SocketAddr]) -> String {
    addresses
        .iter()
        .map(SocketAddr::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

fn client(addresses: &[SocketAddr]) -> Result<Client> {
    let options = EndpointOptions {
        http_addr: Some(list(addresses)),
        ..EndpointOptions::default()
    };
    Ok(Client::new(Endpoint::resolve(&options, &|_| None)?)?)
}

fn cli(addresses: &[SocketAddr]) -> Result<Cli> {
    Ok(Cli {
        path: lictor_tests::binary()?,
        address: list(addresses),
    })
}

/// Starts `lictor lock`, and waits until its job runs.
fn start_job(cli: &Cli) -> Result<RunningCommand> {
    let job = cli.start(&["lock", "job", "echo held; exec sleep 120"])?;
    wait_until("the job to start", TIMEOUT, || {
        Ok(job.has_printed()?.then_some(()))
    })?;
    Ok(job)
}

/// Applies `fault` to the leader, which all clients are using.
fn locks_and_watches_survive(fault: fn(&mut Server) -> Result<()>) -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let others = cluster.others(leader);
        let addresses = cluster.http_addrs(&[leader, others[0], others[1]]);
        let (client, runtime) = (client(&addresses)?, Runtime::new()?);
        let guard = runtime.block_on(Lock::new(&client, "lock").acquire())?;
        let mut watch = client.watch_key("key");
        ensure!(runtime.block_on(watch.changed())?.is_none());
        let change = runtime.spawn(async move { watch.changed().await });
        let _job = start_job(&cli(&addresses)?)?;
        let holders = |cluster: &Cluster| {
            let holder = |key| anyhow::Ok(cluster.server(others[0]).get(key)?.entry()?["Session"].clone());
            anyhow::Ok([holder("/v1/kv/lock")?, holder("/v1/kv/job/.lock")?])
        };
        let before = holders(cluster)?;

        fault(cluster.server_mut(leader))?;

        let loss = runtime.block_on(async { timeout(OUTAGE, guard.lost()).await });
        ensure!(loss.is_err(), "{loss:?}");
        // Deregister the failed server's node, as autopilot does once the server is replaced. The sessions must survive that.
        let node = json!({"Node": cluster.server(leader).node()}).to_string();
        ensure!(
            cluster
                .server(others[0])
                .put("/v1/catalog/deregister", node)?
                .is_true()
        );
        ensure!(holders(cluster)? == before && before[0] == guard.session_id());
        runtime.block_on(async {
            client.put("key", "after").await?;
            let entry = timeout(TIMEOUT, change).await???;
            ensure!(entry.is_some_and(|entry| entry.value == "after"));
            Ok(guard.release().await?)
        })
    })
}

#[test]
fn locks_and_watches_survive_a_killed_server() -> Result<()> {
    locks_and_watches_survive(Server::kill)
}

#[test]
fn locks_and_watches_survive_a_paused_server() -> Result<()> {
    locks_and_watches_survive(|server| server.pause())
}

#[test]
fn write_is_repeated_elsewhere_only_if_it_was_never_sent() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&cluster.all())?;
        let first = cluster.others(leader)[0];
        let (client, runtime) = (client(&cluster.http_addrs(&[first, leader]))?, Runtime::new()?);
        let unsent = self::client(&cluster.http_addrs(&[first, leader]))?;
        runtime.block_on(async { tokio::try_join!(client.get("a"), unsent.get("a")) })?;

        cluster.server(first).pause()?;
        let error = runtime
            .block_on(client.put("sent", ""))
            .err()
            .context("the write succeeded")?;
        ensure!(error.is_outcome_unknown(), "{error}");
        ensure!(runtime.block_on(client.get("sent"))?.is_none());

        cluster.server_mut(first).kill()?;
        // The write normally fails over. It may also go to the idle connection before the client has noticed that it is
        // closed, and then its outcome is unknown.
        if let Err(error) = runtime.block_on(unsent.put("unsent", "")) {
            ensure!(error.is_outcome_unknown(), "{error}");
        }
        ensure!(
            unsent
                .address()
                .to_string()
                .ends_with(&cluster.server(leader).http_addr().to_string())
        );
        Ok(())
    })
}

#[test]
fn another_cluster_is_refused_at_the_start_and_at_a_failover() -> Result<()> {
    with_cluster(1, |cluster| {
        let other = Server::start()?;
        let addresses = [cluster.server(0).http_addr(), other.http_addr()];
        let (code, _, errors) = cli(&addresses)?.start(&["kv", "put", "a"])?.wait()?;
        ensure!(
            code == Some(1) && errors.contains("belong to different clusters"),
            "{errors}"
        );

        let (client, runtime) = (client(&addresses)?, Runtime::new()?);
        other.pause()?;
        runtime.block_on(client.put("a", ""))?;
        other.signal(Signal::CONT)?;
        cluster.server_mut(0).kill()?;

        ensure!(runtime.block_on(client.get("a")).is_err() && runtime.block_on(client.put("a", "")).is_err());
        ensure!(other.get("/v1/kv/a")?.status == 404);
        Ok(())
    })
}

#[test]
fn new_client_does_not_trust_a_lone_server_while_the_others_are_silent() -> Result<()> {
    with_cluster(3, |cluster| {
        let wiped = Server::start()?;
        let addresses = [
            wiped.http_addr(),
            cluster.server(1).http_addr(),
            cluster.server(2).http_addr(),
        ];
        for number in [1, 2] {
            cluster.server(number).pause()?;
        }

        let (_, errors) = cli(&addresses)?.failure(&["lock", "job", "true"])?;

        ensure!(errors.contains("is in a cluster of one server"), "{errors}");
        Ok(())
    })
}

#[test]
fn address_without_a_scheme_is_refused_beside_an_https_address() -> Result<()> {
    let cli = Cli {
        path: lictor_tests::binary()?,
        address: "https://127.0.0.1:1,127.0.0.1:2".to_owned(),
    };

    let (_, errors) = cli.failure(&["kv", "get", "a"])?;

    ensure!(errors.contains(r#""127.0.0.1:2" needs a scheme"#), "{errors}");
    Ok(())
}

#[test]
fn address_that_has_come_back_as_another_cluster_is_not_used() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("agent")?;
        let (client, runtime) = (
            client(&[cluster.server(0).http_addr(), agent.http_addr()])?,
            Runtime::new()?,
        );
        runtime.block_on(client.put("a", "old"))?;
        agent.pause()?;

        let server = cluster.server_mut(0);
        server.kill()?;
        lictor_tests::wipe_data_dir(server)?;
        server.relaunch()?;
        server.await_ready()?;

        for _ in 0..2 {
            let error = runtime
                .block_on(client.put("a", "new"))
                .err()
                .context("the write succeeded")?;
            ensure!(error.to_string().contains("different clusters"), "{error}");
        }
        ensure!(server.get("/v1/kv/a")?.status == 404);
        Ok(())
    })
}

#[test]
fn watch_that_is_not_polled_blocks_no_other_request() -> Result<()> {
    with_cluster(1, |cluster| {
        let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
        let client = client(&[silent.local_addr()?, cluster.server(0).http_addr()])?;
        Runtime::new()?.block_on(async {
            let mut watch = client.watch_key("a");
            ensure!(timeout(Duration::from_millis(1), watch.changed()).await.is_err());

            timeout(TIMEOUT, client.put("a", "1")).await??;
            ensure!(watch.changed().await?.is_some());
            Ok(())
        })
    })
}

#[test]
fn child_gets_one_address_and_commands_for_one_agent_refuse_a_list() -> Result<()> {
    with_cluster(3, |cluster| {
        let addresses = cluster.http_addrs(&cluster.all());
        let cli = cli(&addresses)?;
        let (code, _, errors) = cli.start(&["leave"])?.wait()?;
        ensure!(
            code == Some(1) && errors.contains("acts on one agent"),
            "{errors}"
        );

        cluster.server_mut(0).kill()?;
        cluster.await_leader(&[1, 2])?;
        let (_, output, errors) = cli.start(&["lock", "job", "echo $CONSUL_HTTP_ADDR"])?.wait()?;

        let is_live = |address: &SocketAddr| output.trim() == format!("http://{address}");
        ensure!(addresses[1..].iter().any(is_live), "{output} {errors}");
        Ok(())
    })
}

#[test]
fn lock_command_tells_a_lost_quorum_from_a_dead_agent() -> Result<()> {
    for (killed, expected) in [
        (&[1, 2][..], "has no cluster leader"),
        (&[0], "the agent is unreachable"),
    ] {
        with_cluster(3, |cluster| {
            let job = start_job(&cli(&cluster.http_addrs(&[0]))?)?;
            killed
                .iter()
                .try_for_each(|number| cluster.server_mut(*number).kill())?;

            let (_, _, errors) = job.wait()?;
            let line = errors.lines().next().unwrap_or_default();
            ensure!(
                line.starts_with("Lost the lock: ") && line.contains(expected),
                "{errors}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn nodeless_session_needs_a_ttl_and_cannot_have_a_node_or_checks() -> Result<()> {
    with_cluster(1, |cluster| {
        for (fields, expected) in [
            (r#""Name":"""#, "must have a TTL"),
            (r#""TTL":"10s","Node":"a""#, "cannot have a Node"),
            (r#""TTL":"10s","NodeChecks":["serfHealth"]"#, "cannot have checks"),
        ] {
            let response = cluster
                .server(0)
                .put("/v1/session/create", format!(r#"{{"Nodeless":true,{fields}}}"#))?;
            assert_eq!(
                (response.status, response.text()),
                (400, format!("A nodeless session {expected}"))
            );
        }
        Ok(())
    })
}
