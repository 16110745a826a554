//! The record of why sessions ended, and the commands that explain locks, while servers fail.

use anyhow::{Result, ensure};
use lictor_tests::{Cli, Server, wait_until};
use serde_json::{Value, json};

use crate::{TIMEOUT, with_cluster};

fn hold(server: &Server, session: &str, key: &str) -> Result<String> {
    let id = server.create_session(session)?;
    ensure!(server.put(&format!("/v1/kv/{key}?acquire={id}"), "")?.is_true());
    Ok(id)
}

/// Waits until `server` knows the ending of a session, with its time.
fn await_ending(server: &Server, id: &str) -> Result<Value> {
    wait_until("the server to know the ending", TIMEOUT, || {
        let ending = server
            .get(&format!("/v1/session/ended?stale&session={id}"))?
            .entry()
            .ok();
        Ok(ending.filter(|ending| ending["EndTime"].is_string()))
    })
}

#[test]
fn endings_survive_a_failover_and_a_rolling_restart() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let followers = cluster.others(leader);
        let destroyed = hold(cluster.server(followers[0]), "{}", "a")?;
        let failed = hold(cluster.server(leader), "{}", "b")?;
        ensure!(
            cluster
                .server(followers[0])
                .put(&format!("/v1/session/destroy/{destroyed}"), "")?
                .is_true()
        );
        await_ending(cluster.server(followers[1]), &destroyed)?;

        cluster.server_mut(leader).kill()?;

        ensure!(await_ending(cluster.server(followers[0]), &failed)?["Reason"] == "node-failed");
        let logs = |number: usize| cluster.server(number).log().matches(&failed).count();
        wait_until("the new leader to log the ending", TIMEOUT, || {
            Ok((logs(followers[0]) + logs(followers[1]) == 1).then_some(()))
        })?;
        for number in [leader, followers[0], followers[1]] {
            if number != leader {
                cluster.server_mut(number).kill()?;
            }
            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;
            let ending = await_ending(cluster.server(number), &destroyed)?;
            ensure!(
                ending["DestroyedBy"]["Address"] == "127.0.0.1" && ending["Locks"] == json!(["a"]),
                "{ending}"
            );
            await_ending(cluster.server(number), &failed)?;
            wait_until(
                "the server to know the last holder, with its time",
                TIMEOUT,
                || {
                    let holders = cluster
                        .server(number)
                        .get("/v1/locks/ended?stale&key=a")?
                        .json()?;
                    Ok(
                        (holders[0]["Session"] == destroyed && holders[0]["EndTime"].is_string())
                            .then_some(()),
                    )
                },
            )?;
        }
        Ok(())
    })
}

#[test]
fn expiry_after_a_lost_quorum_names_the_outage() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let holder = Cli::lictor(cluster.server(leader))?;
        let id = hold(cluster.server(leader), r#"{"TTL": "10s", "NodeChecks": []}"#, "k")?;
        for follower in cluster.others(leader) {
            cluster.server_mut(follower).kill()?;
        }
        // This write gives the old leader the longest log, so that it is elected again. It fails after some seconds.
        ensure!(cluster.server(leader).put("/v1/kv/other", "")?.status >= 500);
        ensure!(
            cluster
                .server(leader)
                .put(&format!("/v1/session/renew/{id}"), "")?
                .status
                >= 500
        );

        let follower = cluster.others(leader)[0];
        cluster.server_mut(follower).relaunch()?;

        let ending = await_ending(cluster.server(leader), &id)?;
        let text = holder.output(&["locks", "k"])?;
        ensure!(ending["Reason"] == "expired", "{ending}");
        ensure!(
            text.contains("because the cluster had no leader for at least"),
            "{text}"
        );
        Ok(())
    })
}

#[test]
fn leaving_agent_ends_its_sessions() -> Result<()> {
    with_cluster(1, |cluster| {
        let (leaving, staying) = (
            cluster.start_client_agent("web-1")?,
            cluster.start_client_agent("web-2")?,
        );
        let id = hold(&leaving, "{}", "a")?;

        Cli::lictor(&leaving)?.output(&["leave"])?;

        let ending = await_ending(&staying, &id)?;
        ensure!(
            ending["Reason"] == "node-left" && ending["Node"] == "web-1",
            "{ending}"
        );
        Ok(())
    })
}

#[test]
fn commands_explain_locks_and_servers_without_a_leader() -> Result<()> {
    with_cluster(3, |cluster| {
        let leader = cluster.await_leader(&[0, 1, 2])?;
        let [survivor, other] = cluster.others(leader)[..] else {
            unreachable!("there are three servers")
        };
        let holder = hold(
            cluster.server(survivor),
            r#"{"TTL": "1h", "NodeChecks": []}"#,
            "db/leader",
        )?;
        let ended = hold(cluster.server(survivor), r#"{"LockDelay": "0s"}"#, "job")?;
        cluster
            .server(survivor)
            .put(&format!("/v1/session/destroy/{ended}"), "")?;
        await_ending(cluster.server(survivor), &ended)?;
        let cli = Cli::lictor(cluster.server(survivor))?;
        let await_unknown = |dead: &[usize]| {
            wait_until("list-peers to show the dead servers", TIMEOUT, || {
                let table = cli.output(&["operator", "raft", "list-peers", "-stale"])?;
                let is_unknown = |number| {
                    let name = format!("server-{number} ");
                    table
                        .lines()
                        .any(|line| line.starts_with(&name) && line.ends_with(" unknown"))
                };
                Ok((0..3)
                    .all(|number| is_unknown(number) == dead.contains(&number))
                    .then_some(()))
            })
        };

        cluster.server_mut(other).kill()?;
        await_unknown(&[other])?;
        cluster.server_mut(leader).kill()?;
        await_unknown(&[other, leader])?;

        wait_until("the survivor to know no leader", TIMEOUT, || {
            Ok((cluster.server(survivor).get("/v1/status/leader")?.json()? == "").then_some(()))
        })?;
        for (arguments, expected) in [
            (&["locks"][..], &*holder),
            (&["session", "list"], &holder),
            (&["session", "info", &ended], "a client destroyed the session"),
            (&["kv", "du"], "db/"),
        ] {
            let output = cli.run(arguments)?;
            let (text, errors) = (
                String::from_utf8(output.stdout)?,
                String::from_utf8(output.stderr)?,
            );
            ensure!(
                text.contains(expected) && errors.contains("no leader"),
                "{arguments:?}: {text} {errors}"
            );
        }
        Ok(())
    })
}

#[test]
fn client_agent_without_servers_lists_each_member_once() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let cli = Cli::lictor(&agent)?;

        cluster.server_mut(0).kill()?;

        let table = wait_until("the agent to report its server as failed", TIMEOUT, || {
            Ok(cli
                .output(&["members"])
                .ok()
                .filter(|table| table.contains("failed")))
        })?;
        ensure!(table.matches("web-1").count() == 1, "{table}");
        Ok(())
    })
}
