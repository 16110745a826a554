//! A client agent changes only its own node, and keeps working however large that node is.

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::bootstrap::await_log_line;
use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::{TIMEOUT, with_cluster};

const NODE_ID: &str = "11111111-1111-4111-8111-111111111111";

fn put_ok(server: &Server, target: &str, body: &Value) -> Result<()> {
    let response = server.put(target, body.to_string())?;
    ensure!(response.status == 200, "{target}: {}", response.text());
    Ok(())
}

/// Check IDs that are reserved for the node or for another service than `web`.
pub(crate) const FOREIGN_CHECK_IDS: [&str; 4] = [
    "serfHealth",
    "SERFHEALTH",
    "_node_maintenance",
    "_service_maintenance:db",
];

/// Returns the node's catalog entry, with its services, and its sessions.
pub(crate) fn node_state(server: &Server, node: &str) -> Result<[Value; 2]> {
    let get = |path: &str| server.get(&format!("/v1/{path}/{node}?consistent"))?.json();
    Ok([get("catalog/node")?, get("session/node")?])
}

/// Waits until the agent has a server or was refused by all of them, and then makes it leave.
fn leave_after_first_contact(agent: &Server) -> Result<()> {
    wait_until("the client agent to contact the servers", TIMEOUT, || {
        agent.get("/v1/agent/services")?;
        let log = agent.log();
        Ok((log.contains(" conflict: ") || log.contains("connected to upstream server")).then_some(()))
    })?;
    agent.signal(Signal::TERM)
}

#[test]
fn agent_with_the_name_or_id_of_another_node_changes_nothing() -> Result<()> {
    with_cluster(2, |cluster| {
        let (server, live) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        for agent in [server, &live] {
            put_ok(agent, "/v1/agent/service/register", &json!({"Name": "web"}))?;
        }
        for mut node in [
            json!({"Node": "db"}),
            json!({"Node": "kafka", "ID": NODE_ID}),
            json!({"Node": "queue", "ID": NODE_ID.replace('1', "3")}),
            json!({"Node": "restored", "ID": NODE_ID.replace('1', "2"), "Check": {"CheckID": "serfHealth", "Status": "passing"}}),
        ] {
            (node["Address"], node["Service"]) = (json!("192.0.2.1"), json!({"Service": "external"}));
            put_ok(server, "/v1/catalog/register", &node)?;
        }
        let same_id = format!("node_id = \"{NODE_ID}\"");
        let queue_id = same_id.replace('1', "3");

        let cases = [
            ("queue", "queue", &*queue_id, "without an agent"),
            ("server-0", "SERVER-0", "", "is the name of a server"),
            // The catalog folds the Kelvin sign to `k`.
            ("kafka", "\u{212a}afka", "", "without an agent"),
            ("web-1", "WEB-1", "", "is the name of a live client agent"),
            ("db", "db", "", "without an agent"),
            ("kafka", "other", &*same_id, "node ID conflict"),
            ("restored", "restored", "", "-node-id"),
        ];
        for (victim, ..) in cases {
            server.create_session(&json!({"Node": victim, "Checks": [], "NodeChecks": []}).to_string())?;
        }
        let states = || {
            cases
                .iter()
                .map(|case| node_state(server, case.0))
                .collect::<Result<Vec<_>>>()
        };
        let before = states()?;

        let mut agents = Vec::new();
        for (_, name, hcl, _) in cases {
            let agent = cluster.launch_client_agent(name, hcl)?;
            leave_after_first_contact(&agent)?;
            agents.push(agent);
        }
        for agent in &mut agents {
            agent.await_exit()?;
        }

        for (before, after) in before.iter().zip(&states()?) {
            ensure!(after == before, "an agent changed {before:?} to {after:?}");
        }
        for (agent, (.., error)) in agents.iter().zip(cases) {
            ensure!(agent.log().contains(error), "{}", agent.log_tail());
        }
        Ok(())
    })
}

/// The new agent's heartbeats must not keep the old node alive, or the name would never become free.
#[test]
fn reinstalled_host_takes_its_name_over_once_the_old_agent_has_failed() -> Result<()> {
    with_cluster(1, |cluster| {
        let (server, mut old) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        let session = old.create_session("{}")?;
        let mut new = cluster.launch_client_agent("web-1", &format!("node_id = \"{NODE_ID}\""))?;
        await_log_line(&new, &["WARN", "web-1"])?;

        old.kill()?;

        wait_until("the new agent to own the node", TIMEOUT, || {
            Ok((node_state(server, "web-1")?[0]["Node"]["ID"] == NODE_ID).then_some(()))
        })?;
        ensure!(server.get(&format!("/v1/session/info/{session}"))?.json()? == json!([]));
        new.await_ready()?;
        wait_until("a session of the new agent", TIMEOUT, || {
            new.create_session("{}").map(Some)
        })?;
        Ok(())
    })
}

/// `lictor mirror` copies the node of a Consul agent without its ID. A snapshot keeps the ID.
#[test]
fn agent_adopts_a_migrated_node_with_its_sessions() -> Result<()> {
    with_cluster(1, |cluster| {
        let server = cluster.server(0);
        let same_id = format!("node_id = \"{NODE_ID}\"");
        for (name, id, hcl) in [("mirrored", "", ""), ("restored", NODE_ID, &*same_id)] {
            let check = json!({"CheckID": "serfHealth", "Status": "passing"});
            let node = json!({"Node": name, "ID": id, "Address": "192.0.2.1", "Check": check});
            put_ok(server, "/v1/catalog/register", &node)?;
            let session = server.create_session(&json!({"Node": name}).to_string())?;

            let _agent = cluster.launch_client_agent(name, hcl)?;

            let sessions = wait_until("the agent to register the node", TIMEOUT, || {
                let [node, sessions] = node_state(server, name)?;
                Ok((node["Node"]["Address"] == "127.0.0.1").then_some(sessions))
            })?;
            ensure!(sessions[0]["ID"] == session, "{sessions}");
        }
        Ok(())
    })
}

#[test]
fn reserved_check_ids_cannot_be_registered() -> Result<()> {
    with_cluster(1, |cluster| {
        let (server, agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        for agent in [server, &agent] {
            let session = agent.create_session("{}")?;
            for id in [
                "serfHealth",
                "SERFHEALTH",
                "_node_maintenance",
                "_service_maintenance:web",
            ] {
                for (target, body) in [
                    ("check", json!({"ID": id, "Name": "x", "TTL": "60s"})),
                    ("check", json!({"Name": id, "TTL": "60s"})),
                    (
                        "service",
                        json!({"Name": "web", "Check": {"CheckID": id, "TTL": "60s"}}),
                    ),
                ] {
                    let response = agent.put(&format!("/v1/agent/{target}/register"), body.to_string())?;
                    let (status, text) = (response.status, response.text());
                    ensure!(
                        status == 400 && text.contains("is reserved"),
                        "{body}: {status} {text}"
                    );
                }
            }
            ensure!(agent.get("/v1/agent/services")?.json()? == json!({}));
            ensure!(node_state(server, agent.node())?[1][0]["ID"] == session);
            put_ok(agent, "/v1/agent/maintenance?enable=true", &Value::Null)?;
            ensure!(agent.get("/v1/agent/checks")?.json()?["_node_maintenance"]["Status"] == "critical");
        }
        Ok(())
    })
}

#[test]
fn agent_serves_and_syncs_a_node_that_exceeds_the_rpc_size_limit() -> Result<()> {
    with_cluster(1, |cluster| {
        let (server, mut agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        agent.kill()?;
        let notes = "n".repeat(450_000);
        for number in 0..40 {
            let check = json!({"CheckID": format!("stray-{number}"), "Notes": notes, "Status": "passing"});
            let body = json!({"Node": "web-1", "SkipNodeUpdate": true, "Check": check});
            put_ok(server, "/v1/catalog/register", &body)?;
        }

        agent.relaunch()?;

        wait_until("a write through the client agent", TIMEOUT, || {
            Ok(agent.put("/v1/kv/a", "1")?.is_true().then_some(()))
        })?;
        // The agent removes the checks that it does not know. To find them, it must have fetched all of its node's catalog rows.
        wait_until("the agent to remove the stray checks", TIMEOUT, || {
            let nodes = server.get("/v1/health/node/web-1?filter=CheckID%3D%3D%22stray-39%22")?;
            Ok((nodes.json()? == json!([])).then_some(()))
        })
    })
}

/// Runs a test on one server with ACLs enabled. Client agents get only the configuration that the test passes.
pub(crate) fn with_acl_server(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor client agents");
    }
    let hcl = format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        cluster.set_hcl("");
        test(cluster)
    })
}

#[test]
fn reserved_check_ids_need_node_permission_in_the_catalog() -> Result<()> {
    with_acl_server(|cluster| {
        let server = cluster.server(0);
        let rules = r#"service "web" { policy = "write" }"#;
        let (service_token, _) = create_token(server, "service", rules)?;
        let (node_token, _) = create_token(
            server,
            "node",
            &format!(r#"{rules} node "x" {{ policy = "write" }}"#),
        )?;
        let put =
            |token: &str, target: &str, body: &Value| request_with_token(server, token, "PUT", target, body);
        let node = json!({"Node": "x", "Address": "192.0.2.1", "Service": {"Service": "web"}});
        ensure!(put(&node_token, "/v1/catalog/register", &node)?.is_true());
        let assert_statuses = |token: &str, id: &str, service: &str, expected: [u16; 2]| {
            let check = json!({"Node": "x", "CheckID": id, "Name": "c", "ServiceID": service});
            let register = json!({"Node": "x", "SkipNodeUpdate": true, "Check": check});
            let txn = json!([{"Check": {"Verb": "set", "Check": check}}]);
            let responses = [
                put(token, "/v1/catalog/register", &register)?,
                put(token, "/v1/txn", &txn)?,
            ];
            let statuses = responses.each_ref().map(|response| response.status);
            ensure!(statuses == expected, "{id}: {responses:?}");
            Ok(())
        };

        for id in FOREIGN_CHECK_IDS {
            assert_statuses(&service_token, id, "web", [403, 409])?;
        }
        assert_statuses(&service_token, "_service_maintenance:web", "web", [200; 2])?;
        for id in FOREIGN_CHECK_IDS {
            assert_statuses(&node_token, id, "", [200; 2])?;
        }
        Ok(())
    })
}

#[test]
fn service_registration_cannot_replace_an_unsynced_check_of_another_service() -> Result<()> {
    with_acl_server(|cluster| {
        let hcl = r#"acl { enabled = true default_policy = "deny" token_ttl = "10m" }"#;
        let (server, mut agent) = (cluster.server(0), cluster.launch_client_agent("web-1", hcl)?);
        agent.await_ready()?;
        let (web, _) = create_token(server, "web", r#"service "web" { policy = "write" }"#)?;
        let (db, accessor) = create_token(server, "db", r#"service "db" { policy = "write" }"#)?;
        let register = |token: &str, body: &Value| {
            request_with_token(&agent, token, "PUT", "/v1/agent/service/register", body)
        };
        let manage = |agent: &Server, method: &str, target: &str| {
            request_with_token(agent, MANAGEMENT_TOKEN, method, target, &Value::Null)?.json()
        };
        let with_check = |name: &str| json!({"Name": name, "Check": {"CheckID": "c", "TTL": "10m"}});
        wait_until("the agent to cache the token", TIMEOUT, || {
            Ok((register(&db, &json!({"Name": "db"}))?.status == 200).then_some(()))
        })?;
        // The agent still accepts the deleted token, but the server refuses to sync the check.
        manage(server, "DELETE", &format!("/v1/acl/token/{accessor}"))?;
        ensure!(register(&db, &with_check("db"))?.status == 200);
        ensure!(manage(server, "GET", "/v1/health/checks/db")? == json!([]));

        let response = register(&web, &with_check("web"))?;

        ensure!(
            response.status == 403 && response.text().contains(r#"on "db""#),
            "{response:?}"
        );
        ensure!(manage(&agent, "GET", "/v1/agent/checks")?["c"]["ServiceID"] == "db");
        Ok(())
    })
}

/// A token that cannot be resolved must not make the agent apply its down policy.
#[test]
fn agent_resolves_a_token_whose_policies_exceed_the_rpc_size_limit() -> Result<()> {
    with_acl_server(|cluster| {
        let manage = |target: &str, body: Value| {
            let response = request_with_token(cluster.server(0), MANAGEMENT_TOKEN, "PUT", target, &body)?;
            ensure!(response.status == 200, "{target}: {}", response.text());
            response.json()
        };
        let mut policies = Vec::new();
        for number in 0..35 {
            let rules = format!(
                "service \"s{number}\" {{ policy = \"write\" }}\n# {}\n",
                "x".repeat(500_000)
            );
            let policy = manage(
                "/v1/acl/policy",
                json!({"Name": format!("p{number}"), "Rules": rules}),
            )?;
            policies.push(json!({"ID": policy["ID"]}));
        }
        let token = manage("/v1/acl/token", json!({"Policies": policies}))?;
        let hcl = r#"acl { enabled = true default_policy = "deny" down_policy = "allow" token_ttl = "10m" }"#;
        let mut agent = cluster.launch_client_agent("web-1", hcl)?;
        agent.await_ready()?;
        let status = |name: &str| {
            let (secret, body) = (
                token["SecretID"].as_str().unwrap_or_default(),
                json!({"Name": name}),
            );
            let response = request_with_token(&agent, secret, "PUT", "/v1/agent/service/register", &body);
            response.map(|response| response.status)
        };

        wait_until(
            "the agent to deny a service outside the policies",
            TIMEOUT,
            || Ok((status("other")? == 403).then_some(())),
        )?;
        ensure!(status("s0")? == 200 && status("s34")? == 200);
        Ok(())
    })
}

#[test]
fn agent_without_acls_syncs_with_the_token_of_the_registration() -> Result<()> {
    with_acl_server(|cluster| {
        let (server, mut agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);
        let rules = r#"service "web" { policy = "write" } node "web-1" { policy = "write" }"#;
        let (token, _) = create_token(server, "web", rules)?;
        let put = |agent: &Server, token: &str, path: &str, body: Value| {
            let response = request_with_token(agent, token, "PUT", &format!("/v1/agent/{path}"), &body)?;
            ensure!(response.status == 200, "{path}: {}", response.text());
            Ok(())
        };
        let read =
            |path: &str| request_with_token(server, MANAGEMENT_TOKEN, "GET", path, &Value::Null)?.json();
        let await_check = |id: &str, status: Option<&str>| {
            wait_until(&format!("check {id} to be {status:?}"), TIMEOUT, || {
                let checks = read("/v1/health/node/web-1")?;
                let check = checks
                    .as_array()
                    .into_iter()
                    .flatten()
                    .find(|check| check["CheckID"] == id);
                Ok((check.and_then(|check| check["Status"].as_str()) == status).then_some(()))
            })
        };

        put(&agent, "", "service/register", json!({"Name": "anonymous"}))?;
        put(&agent, &token, "service/register", json!({"Name": "db"}))?;
        put(
            &agent,
            &token,
            "service/register",
            json!({"Name": "web", "Check": {"TTL": "10m"}}),
        )?;
        await_check("service:web", Some("critical"))?;
        let services = read("/v1/catalog/services")?;
        ensure!(services == json!({"consul": [], "web": []}), "{services}");
        put(
            &agent,
            &token,
            "check/register",
            json!({"Name": "disk", "TTL": "10m"}),
        )?;
        await_check("disk", Some("critical"))?;
        put(&agent, &token, "maintenance?enable=true", Value::Null)?;
        await_check("_node_maintenance", Some("critical"))?;

        agent.crash_and_restart()?;
        for id in ["service:web", "disk"] {
            put(&agent, &token, &format!("check/pass/{id}"), Value::Null)?;
            await_check(id, Some("passing"))?;
        }
        put(&agent, &token, "service/deregister/web", Value::Null)?;
        await_check("service:web", None)
    })
}

#[test]
fn taking_a_node_over_requires_write_permission_on_it() -> Result<()> {
    with_acl_server(|cluster| {
        let server = cluster.server(0);
        let manage = |method: &str, target: &str, body: &Value| {
            request_with_token(server, MANAGEMENT_TOKEN, method, target, body)?.json()
        };
        for (name, id, status) in [("failed", NODE_ID, "critical"), ("mirrored", "", "passing")] {
            let check = json!({"CheckID": "serfHealth", "Status": status});
            let node = json!({"Node": name, "ID": id, "Address": "192.0.2.1", "Check": check});
            manage("PUT", "/v1/catalog/register", &node)?;
            let read = || manage("GET", &format!("/v1/catalog/node/{name}"), &Value::Null);
            let before = read()?;
            let (token, _) = create_token(server, name, &format!(r#"node "{name}" {{ policy = "write" }}"#))?;

            let mut stranger = cluster.launch_client_agent(name, "")?;
            wait_until("the registration to be decided", TIMEOUT, || {
                let is_denied = stranger.log().contains("lacks permission 'node:write'");
                Ok((is_denied || read()? != before).then_some(()))
            })?;
            stranger.signal(Signal::TERM)?;
            stranger.await_exit()?;
            ensure!(read()? == before, "an agent without a token changed node {name}");

            let hcl = format!(r#"acl {{ enabled = true tokens {{ agent = "{token}" }} }}"#);
            let _successor = cluster.launch_client_agent(name, &hcl)?;
            wait_until("the agent with a token to own the node", TIMEOUT, || {
                Ok((read()?["Node"]["Address"] == "127.0.0.1").then_some(()))
            })?;
        }
        Ok(())
    })
}
