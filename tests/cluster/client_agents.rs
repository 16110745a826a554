//! Client agents: they respond like servers, fail over between servers, and lose their sessions when they
//! die.

use std::io::Write as _;
use std::net::Shutdown;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{NodeConfig, Response, Server, ServerOptions, exchange, join_address, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{TIMEOUT, with_cluster};

/// Returns the status of a node's `serfHealth` check, as seen by `server`.
fn serf_health(server: &Server, node: &str) -> Result<Option<String>> {
    let checks = server.get(&format!("/v1/health/node/{node}?stale"))?.json()?;
    let checks = checks
        .as_array()
        .context("the response has no JSON array of checks")?;
    let check = checks.iter().find(|check| check["CheckID"] == "serfHealth");
    Ok(check.and_then(|check| check["Status"].as_str().map(str::to_owned)))
}

/// Returns the entry for `name` in the server's member list.
fn member(server: &Server, name: &str) -> Result<Option<Value>> {
    let members = server.get("/v1/agent/members")?.json()?;
    let members = members
        .as_array()
        .context("the response has no JSON array of members")?;
    Ok(members.iter().find(|member| member["Name"] == name).cloned())
}

fn has_status(server: &Server, name: &str, status: u8) -> Result<Option<()>> {
    Ok(member(server, name)?.and_then(|member| (member["Status"] == status).then_some(())))
}

#[test]
fn agent_that_leaves_right_after_joining_is_not_registered_again() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        for round in 0..10 {
            let name = format!("brief-{round}");
            let mut agent = Server::launch(ServerOptions {
                node_config: Some(NodeConfig {
                    name: name.clone(),
                    ..NodeConfig::standalone()?
                }),
                client: true,
                ..ServerOptions::default()
            })?;
            crate::bootstrap::await_http(&agent)?;
            let (mut client, address) = (agent.client(), join_address(server.node_config()));

            ensure!(client.put(&format!("/v1/agent/join/{address}"), "")?.status == 200);
            ensure!(client.put("/v1/agent/leave", "")?.status == 200);

            agent.await_exit()?;
            ensure!(
                server.get(&format!("/v1/catalog/node/{name}"))?.json()?.is_null(),
                "round {round}"
            );
        }
        Ok(())
    })
}

#[test]
fn client_agent_responds_like_a_server() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/a?flags=7", "one")?.is_true());
        let (via_agent, server) = (agent.get("/v1/kv/a")?, cluster.server(0).get("/v1/kv/a")?);
        ensure!(
            via_agent.json()? == server.json()?,
            "{} {}",
            via_agent.text(),
            server.text()
        );
        for header in ["X-Consul-Index", "Content-Type", "X-Consul-Knownleader"] {
            ensure!(
                via_agent.header(header).is_some() && via_agent.header(header) == server.header(header),
                "{header}: {:?}",
                via_agent.header(header)
            );
        }
        ensure!(agent.get("/v1/kv/none")?.status == 404);
        ensure!(agent.get("/v1/nothing")?.status == 404);
        let txn = r#"[{"KV":{"Verb":"set","Key":"b","Value":"MQ=="}},{"KV":{"Verb":"get","Key":"a"}}]"#;
        ensure!(agent.put("/v1/txn", txn)?.status == 200);
        let big = vec![b'x'; 400_000];
        ensure!(agent.put("/v1/kv/big", &big)?.is_true());
        ensure!(agent.get("/v1/kv/big?raw")?.body == big);
        ensure!(agent.put("/v1/kv/big", vec![b'x'; 600_000])?.status == 413);

        let info = agent.get("/v1/agent/self")?.json()?;
        ensure!(info["Config"]["Server"] == json!(false), "{info}");
        ensure!(info["Stats"]["consul"]["known_servers"] == "3", "{info}");
        let listed =
            member(cluster.server(1), "web-1")?.context("the client agent is not in the member list")?;
        ensure!(
            listed["Tags"]["role"] == "node" && listed["Status"] == 1,
            "{listed}"
        );
        ensure!(agent.get("/v1/agent/members")?.json()?.as_array().map(Vec::len) == Some(4));
        Ok(())
    })
}

/// Sends a body that is shorter than its `Content-Length`, then closes the write side.
fn send_truncated_body(server: &Server, target: &str) -> Result<Response> {
    let mut stream = server.client().connect()?;
    write!(
        stream,
        "PUT {target} HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n["
    )?;
    stream.shutdown(Shutdown::Write)?;
    exchange(&mut stream, b"")
}

#[test]
fn truncated_body_gets_same_error_from_client_agent_and_server() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        for (target, status, text) in [
            ("/v1/kv/a", 500, "unexpected EOF"),
            ("/v1/txn", 400, "Failed to parse body: unexpected EOF"),
            ("/v1/session/create", 400, "Request decode failed: unexpected EOF"),
            (
                "/v1/agent/service/register",
                400,
                "Request decode failed: unexpected EOF",
            ),
        ] {
            for node in [cluster.server(0), &agent] {
                let response = send_truncated_body(node, target)?;
                ensure!(
                    response.status == status && response.text() == text,
                    "unexpected response to {target} from {}: {} {}",
                    node.node(),
                    response.status,
                    response.text()
                );
            }
        }
        ensure!(agent.get("/v1/kv/a")?.status == 404);
        Ok(())
    })
}

/// A client agent must fail over when the server that it forwards requests to dies. The test kills each
/// server once, so that it is sure to hit that server.
#[test]
fn client_agent_fails_over_when_upstream_server_dies() -> Result<()> {
    with_cluster(3, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/turn", "0")?.is_true());
        for number in cluster.all() {
            let index = agent.get("/v1/kv/turn")?.index()?;
            let query = agent.spawn_get(format!("/v1/kv/turn?index={index}&wait=60s"));

            cluster.server_mut(number).kill()?;
            wait_until("a read through the client agent to succeed", TIMEOUT, || {
                let response = agent.get("/v1/kv/turn?consistent")?;
                Ok((response.status == 200).then_some(()))
            })?;
            let value = format!("after {number}");
            wait_until("a write through the client agent to succeed", TIMEOUT, || {
                Ok(agent.put("/v1/kv/turn", &value)?.is_true().then_some(()))
            })?;

            let query_response = query
                .join()
                .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
            ensure!(
                query_response.status == 200,
                "{} {}",
                query_response.status,
                query_response.text()
            );
            ensure!(
                query_response.index()? > index,
                "the blocking query returned without a newer index"
            );
            cluster.server_mut(number).relaunch()?;
            cluster.await_ready()?;
        }
        ensure!(
            serf_health(cluster.server(0), "web-1")?.as_deref() == Some("passing"),
            "the client agent should have stayed healthy"
        );
        Ok(())
    })
}

#[test]
fn sessions_are_invalidated_when_client_agent_dies() -> Result<()> {
    with_cluster(3, |cluster| {
        let mut agent = cluster.start_client_agent("web-1")?;
        let session = agent.create_session(r#"{"LockDelay":"0s"}"#)?;
        ensure!(
            agent
                .put(&format!("/v1/kv/lock?acquire={session}"), "")?
                .is_true()
        );
        let server = cluster.server(0);
        let info = server.get(&format!("/v1/session/info/{session}"))?.json()?;
        ensure!(info[0]["Node"] == "web-1", "{info}");

        agent.kill()?;

        wait_until(
            "the client agent's serfHealth check to become critical",
            TIMEOUT,
            || Ok((serf_health(server, "web-1")?.as_deref() == Some("critical")).then_some(())),
        )?;
        let lock = server.get("/v1/kv/lock?consistent")?.entry()?;
        ensure!(lock.get("Session").is_none(), "{lock}");
        wait_until("the client agent to be marked as failed", TIMEOUT, || {
            has_status(server, "web-1", 4)
        })?;

        agent.relaunch()?;
        wait_until(
            "the client agent's serfHealth check to pass again",
            TIMEOUT,
            || Ok((serf_health(server, "web-1")?.as_deref() == Some("passing")).then_some(())),
        )?;
        wait_until("the client agent to be marked as alive", TIMEOUT, || {
            has_status(server, "web-1", 1)
        })
    })
}

#[test]
fn client_agent_services_stay_in_catalog_until_it_leaves() -> Result<()> {
    with_cluster(3, |cluster| {
        let mut agent = cluster.start_client_agent("web-1")?;
        let server = cluster.server(2);
        let service = r#"{"Name":"web","Port":80,"Check":{"TTL":"60s"}}"#;
        ensure!(agent.put("/v1/agent/service/register", service)?.status == 200);
        ensure!(agent.put("/v1/agent/check/pass/service:web", "")?.status == 200);
        let healthy = |server: &Server| -> Result<Option<Value>> {
            let found = server.get("/v1/health/service/web?passing")?.json()?;
            Ok(found.get(0).cloned())
        };
        let found = wait_until("the service to be healthy", TIMEOUT, || healthy(server))?;
        ensure!(found["Node"]["Node"] == "web-1", "{found}");
        ensure!(
            healthy(&agent)?.is_some_and(|via_agent| via_agent == found),
            "the client agent should return the same service entry as the server"
        );

        agent.signal(Signal::TERM)?;
        ensure!(agent.await_exit()?.success());

        ensure!(server.get("/v1/catalog/node/web-1")?.json()?.is_null());
        wait_until("the client agent to be marked as left", TIMEOUT, || {
            has_status(server, "web-1", 3)
        })?;
        agent.relaunch()?;
        wait_until("the service to reappear in the catalog", TIMEOUT, || {
            healthy(server)
        })?;
        wait_until("the client agent to be marked as alive", TIMEOUT, || {
            has_status(server, "web-1", 1)
        })
    })
}

#[test]
fn one_write_wakes_all_identical_blocking_queries() -> Result<()> {
    with_cluster(1, |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        ensure!(agent.put("/v1/kv/k", "0")?.is_true());
        let index = agent.get("/v1/kv/k")?.index()?;

        let queries: Vec<_> = (0..30)
            .map(|_| agent.spawn_get(format!("/v1/kv/k?index={index}&wait=60s")))
            .collect();
        cluster.server(0).await_waiting_requests(30)?;

        ensure!(agent.put("/v1/kv/k", "1")?.is_true());
        for watcher in queries {
            let response = watcher
                .join()
                .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
            ensure!(
                response.status == 200 && response.index()? > index,
                "{}",
                response.text()
            );
        }
        Ok(())
    })
}

/// Returns the names of the user events that an agent has received.
fn event_names(server: &Server) -> Result<Vec<String>> {
    let events = server.get("/v1/event/list")?.json()?;
    let events = events
        .as_array()
        .context("the response has no JSON array of events")?;
    Ok(events
        .iter()
        .filter_map(|event| event["Name"].as_str().map(str::to_owned))
        .collect())
}

/// A client agent delivers each user event once, wherever it was fired, and only if the event's filters match
/// its node.
#[test]
fn user_events_reach_client_agents() -> Result<()> {
    with_cluster(3, |cluster| {
        let agents = [
            cluster.start_client_agent("web-1")?,
            cluster.start_client_agent("web-2")?,
        ];
        let service = r#"{"Name":"web","Tags":["v2"]}"#;
        ensure!(agents[1].put("/v1/agent/service/register", service)?.status == 200);
        for server in [cluster.server(0), &agents[0]] {
            ensure!(event_names(server)?.is_empty());
        }
        let index = agents[0].get("/v1/event/list")?.index()?;
        let query = agents[0].spawn_get(format!("/v1/event/list?index={index}&wait=60s"));

        let fire = |server: &Server, event: &str| {
            let fired = server.put(&format!("/v1/event/fire/{event}"), "x")?;
            ensure!(fired.status == 200, "{} {}", fired.status, fired.text());
            Ok(())
        };

        // Wait for the query's response before firing the other events. Delivery is asynchronous, so a later event
        // could overtake this one and end the query first.
        fire(cluster.server(0), "for-all")?;
        let response = query
            .join()
            .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
        ensure!(
            response.status == 200 && response.text().contains("for-all"),
            "{}",
            response.text()
        );

        fire(&agents[1], "for-web-1?node=web-1")?;
        fire(cluster.server(2), "for-v2?service=web&tag=v2")?;
        fire(&agents[0], "last")?;
        let expected: [&[&str]; 3] = [
            &["for-all", "for-web-1", "last"],
            &["for-all", "for-v2", "last"],
            &["for-all", "last"],
        ];
        for (server, expected) in [&agents[0], &agents[1], cluster.server(1)]
            .into_iter()
            .zip(expected)
        {
            wait_until("the user events to be delivered", TIMEOUT, || {
                let mut event_names = event_names(server)?;
                // Events fired on different servers have no defined order.
                event_names.sort();
                ensure!(event_names == expected, "{event_names:?}");
                Ok(Some(()))
            })?;
        }
        // A repeatedly sent event is delivered only once, and a client agent that joins later receives no
        // earlier events.
        let late = cluster.start_client_agent("web-3")?;
        ensure!(late.put("/v1/event/fire/new", "")?.status == 200);
        wait_until("the new user event to be delivered", TIMEOUT, || {
            let event_names = event_names(&late)?;
            ensure!(event_names == ["new"], "{event_names:?}");
            Ok(Some(()))
        })?;
        ensure!(
            event_names(&agents[0])?
                .iter()
                .filter(|name| *name == "for-all")
                .count()
                == 1
        );
        Ok(())
    })
}

#[test]
fn agent_information_has_the_fields_that_clients_read() -> Result<()> {
    let hcl = r#"encrypt = "MDEyMzQ1Njc4OWFiY2RlZg==""#;
    lictor_tests::Cluster::new(1, 1)?
        .with_hcl(hcl)
        .run_test(|cluster| {
            cluster.start()?;
            let agent = cluster.start_client_agent("web-1")?;

            for (node, is_server) in [(cluster.server(0), true), (&agent, false)] {
                let info = node.get("/v1/agent/self")?.json()?;

                let (stats, config) = (&info["Stats"], &info["DebugConfig"]);
                assert_eq!(stats.get("raft").is_some(), is_server, "{stats}");
                assert_eq!(stats["serf_lan"]["encrypted"], "true");
                let fields =
                    ["ConnectEnabled", "GRPCPort", "GRPCTLSPort", "HTTPPort"].map(|name| &config[name]);
                assert_eq!(
                    serde_json::json!(fields),
                    serde_json::json!([false, -1, -1, node.http_addr().port()])
                );
            }
            Ok(())
        })
}
