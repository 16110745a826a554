//! The agent API responds to a change of a check only after the change is in the catalog, where sessions
//! depend on it. Without a leader, it responds with 200 and syncs the change later, as Consul does.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use lictor_tests::{Client, Server, wait_until};
use serde_json::{Value, json};

use crate::{TIMEOUT, with_cluster};

const NODE_CHECK: &str = r#"{"Name": "c", "TTL": "1h", "Status": "passing"}"#;
const SERVICE: &str =
    r#"{"Name": "web", "Check": {"CheckID": "c", "Name": "c", "TTL": "1h", "Status": "passing"}}"#;

fn change(client: &mut Client, target: &str, body: &str) -> Result<()> {
    let response = client.put(&format!("/v1/agent/{target}"), body)?;
    ensure!(
        response.status == 200,
        "{target}: {} {}",
        response.status,
        response.text()
    );
    Ok(())
}

/// Returns the catalog's status of a check on `node`, or an empty string if the check does not exist.
fn catalog_status(client: &mut Client, node: &str, id: &str) -> Result<String> {
    let checks = client.get(&format!("/v1/health/node/{node}"))?.json()?;
    let check = checks
        .as_array()
        .into_iter()
        .flatten()
        .find(|check| check["CheckID"] == id);
    Ok(check
        .and_then(|check| check["Status"].as_str())
        .unwrap_or_default()
        .to_owned())
}

/// Creates a session that depends on the check `c`, and returns the path of its `info` endpoint.
fn create_session(client: &mut Client) -> Result<String> {
    let response = client.put(
        "/v1/session/create",
        r#"{"NodeChecks": ["c"], "LockDelay": "0s"}"#,
    )?;
    ensure!(
        response.status == 200,
        "failed to create session: {}",
        response.text()
    );
    Ok(format!(
        "/v1/session/info/{}",
        response.json()?["ID"].as_str().unwrap_or_default()
    ))
}

fn ensure_changes_are_synced(agent: &Server) -> Result<()> {
    let mut client = agent.client();
    for (target, body, id, status) in [
        ("check/register", NODE_CHECK, "c", "passing"),
        ("check/warn/c", "", "c", "warning"),
        ("check/fail/c", "", "c", "critical"),
        ("check/pass/c", "", "c", "passing"),
        ("check/update/c", r#"{"Status": "critical"}"#, "c", "critical"),
        ("check/deregister/c", "", "c", ""),
        ("maintenance?enable=true", "", "_node_maintenance", "critical"),
        ("maintenance?enable=false", "", "_node_maintenance", ""),
        ("service/register", SERVICE, "c", "passing"),
        (
            "service/maintenance/web?enable=true",
            "",
            "_service_maintenance:web",
            "critical",
        ),
        (
            "service/maintenance/web?enable=false",
            "",
            "_service_maintenance:web",
            "",
        ),
        (
            "service/register?replace-existing-checks",
            r#"{"Name": "web"}"#,
            "c",
            "",
        ),
        ("service/register", SERVICE, "c", "passing"),
        ("service/deregister/web", "", "c", ""),
    ] {
        change(&mut client, target, body)?;
        let found = catalog_status(&mut client, agent.node(), id)?;
        ensure!(
            found == status,
            "after {target} on {}, the catalog has {found:?}, not {status:?}",
            agent.node()
        );
    }
    Ok(())
}

#[test]
fn check_changes_are_in_the_catalog_before_the_response() -> Result<()> {
    with_cluster(3, |cluster| {
        let client_agent = cluster.start_client_agent("web-1")?;
        for agent in [
            cluster.server(0),
            cluster.server(1),
            cluster.server(2),
            &client_agent,
        ] {
            for _ in 0..3 {
                ensure_changes_are_synced(agent)?;
            }
            let mut client = agent.client();
            change(&mut client, "check/register", NODE_CHECK)?;
            for _ in 0..10 {
                let session = create_session(&mut client)?;
                change(&mut client, "check/fail/c", "")?;
                change(&mut client, "check/pass/c", "")?;
                ensure!(
                    client.get(&session)?.json()? == json!([]),
                    "a session survived a failed check"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn concurrent_pass_does_not_hide_a_failure() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        let mut client = server.client();
        change(&mut client, "check/register", NODE_CHECK)?;
        change(&mut client, "check/register", r#"{"Name": "busy", "TTL": "1h"}"#)?;
        wait_until("the check to reach the catalog", TIMEOUT, || {
            Ok((catalog_status(&mut client, server.node(), "c")? == "passing").then_some(()))
        })?;
        let is_done = AtomicBool::new(false);
        let repeat = |targets: &[&str]| {
            let mut client = server.client();
            while !is_done.load(Ordering::Relaxed) {
                targets
                    .iter()
                    .try_for_each(|target| change(&mut client, target, ""))?;
            }
            Ok::<_, anyhow::Error>(())
        };
        std::thread::scope(|scope| {
            // The check `busy` keeps a sync in flight, so that changes of `c` accumulate behind it.
            let threads = [
                scope.spawn(|| repeat(&["check/pass/c"])),
                scope.spawn(|| repeat(&["check/pass/busy", "check/warn/busy"])),
            ];
            let result = (0..50).try_for_each(|_| {
                let session = create_session(&mut client)?;
                change(&mut client, "check/fail/c", "")?;
                ensure!(
                    client.get(&session)?.json()? == json!([]),
                    "a session survived a failed check"
                );
                change(&mut client, "check/pass/c", "")
            });
            is_done.store(true, Ordering::Relaxed);
            for thread in threads {
                thread.join().map_err(|_| anyhow!("a client thread panicked"))??;
            }
            result
        })
    })
}

/// Sends a change, and returns how long the response took.
fn timed_change(agent: &Server, target: &str) -> Result<Duration> {
    let started = Instant::now();
    change(&mut agent.client().with_timeout(TIMEOUT), target, "")?;
    Ok(started.elapsed())
}

fn local_status(agent: &Server) -> Result<Value> {
    Ok(agent.get("/v1/agent/checks")?.json()?["c"]["Status"].take())
}

#[test]
fn change_without_a_leader_succeeds_and_is_synced_later() -> Result<()> {
    with_cluster(2, |cluster| {
        let client_agent = cluster.start_client_agent("web-1")?;
        let leader = cluster.await_leader(&[0, 1])?;
        let follower = 1 - leader;
        for agent in [cluster.server(follower), &client_agent] {
            change(&mut agent.client(), "check/register", NODE_CHECK)?;
        }
        cluster.server_mut(leader).kill()?;

        // Consul 1.14 waits seven seconds for a leader.
        let waited = timed_change(cluster.server(follower), "check/fail/c")?;
        ensure!(
            waited >= Duration::from_secs(6),
            "the server waited only {waited:?} for a leader"
        );
        ensure!(local_status(cluster.server(follower))? == "critical");
        cluster.server_mut(follower).kill()?;

        // A Consul client agent does not wait if it cannot reach any server.
        wait_until("the client agent to respond without waiting", TIMEOUT, || {
            Ok((timed_change(&client_agent, "check/fail/c")? < Duration::from_secs(3)).then_some(()))
        })?;
        ensure!(local_status(&client_agent)? == "critical");

        for number in [0, 1] {
            cluster.server_mut(number).relaunch()?;
        }
        cluster.await_ready()?;
        wait_until("the change to reach the catalog", TIMEOUT, || {
            let status = catalog_status(&mut cluster.server(0).client(), "web-1", "c");
            Ok(status.is_ok_and(|status| status == "critical").then_some(()))
        })
    })
}
