//! Rules that a server must enforce itself, whatever its client agents and their clients send.

use std::fs;
use std::io::Write as _;

use anyhow::{Result, ensure};
use lictor_peer::Security;
use lictor_proto::Command;
use lictor_proto::v1::{NodeRow, Register};
use lictor_tests::{Cluster, Response, Server, exchange, wait_until};
use serde_json::{Value, json};

use crate::TIMEOUT;
use crate::client_agent_acl::{MANAGEMENT_TOKEN, create_token, request_with_token};
use crate::node_ownership::with_acl_server;
use crate::peer_credentials::{credentials, with_certificates};
use crate::test_peer::TestPeer;
use crate::tls_settings::run;

/// Sends a GET with the management token.
fn get(agent: &Server, target: &str) -> Result<Value> {
    request_with_token(agent, MANAGEMENT_TOKEN, "GET", target, &Value::Null)?.json()
}

/// Sends a PUT with the management token.
fn put(agent: &Server, target: &str, body: impl AsRef<[u8]>) -> Result<Response> {
    let response = agent.client().request(
        "PUT",
        target,
        &[("X-Consul-Token", MANAGEMENT_TOKEN)],
        body.as_ref(),
    )?;
    ensure!(response.status == 200, "{target}: {}", response.text());
    Ok(response)
}

/// Keeps the history of `prefix`, and gives `key` an old version.
fn write_history(server: &Server, prefix: &str, key: &str) -> Result<()> {
    let rule = r#"{"MaxAge": "1h", "MaxBytes": 2000}"#;
    put(server, &format!("/v1/kv-retention/{prefix}"), rule)?;
    for value in ["old", "new"] {
        put(server, &format!("/v1/kv/{key}"), value)?;
    }
    ensure!(has_history(server, key)?);
    Ok(())
}

fn has_history(server: &Server, key: &str) -> Result<bool> {
    Ok(!get(server, &format!("/v1/kv/{key}?history"))?[1].is_null())
}

#[test]
fn tunnel_does_not_reach_the_agent_endpoints_of_the_server() -> Result<()> {
    with_certificates(1, |cluster, ca| {
        let server = cluster.server(0);
        let agent = TestPeer::connect(server, "web-1", credentials(ca, ca, "client")?)?;
        ensure!(agent.forward("PUT", "/v1/kv/a", "1")? == 200);

        for (method, path, body) in [
            ("PUT", "/v1/agent/check/register", r#"{"Name": "c", "TTL": "1h"}"#),
            (
                "PUT",
                "/v1/%61gent/check/register",
                r#"{"Name": "c", "TTL": "1h"}"#,
            ),
            ("PUT", "/v1/agent/maintenance?enable=true", ""),
            ("GET", "/v1/agent/self", ""),
            ("PUT", "/v1/agent/leave", ""),
        ] {
            let status = agent.forward(method, path, body)?;
            ensure!(status == 403, "{path}: {status}");
        }

        ensure!(get(server, "/v1/agent/checks")? == json!({}));
        Ok(())
    })
}

#[test]
fn blocked_keys_keep_their_history() -> Result<()> {
    run(Cluster::new(1, 1)?, |cluster| {
        cluster.start()?;
        let server = cluster.server(0);
        write_history(server, "app/", "app/secret/a")?;
        ensure!(server.put("/v1/kv/app/public/large", [0; 3000])?.is_true());
        cluster.set_hcl(r#"http_config { block_endpoints = ["/v1/kv/app/secret/"] }"#);
        let (server, agent) = (cluster.server(0), cluster.start_client_agent("web-1")?);

        for (method, target) in [
            ("PUT", "/v1/kv-retention/app/?purge"),
            ("PUT", "/v1/kv-retention/app/secret/?purge"),
            ("DELETE", "/v1/kv-retention/app/"),
            ("DELETE", "/v1/kv/app/public/?recurse&nohistory"),
        ] {
            let status = agent.client().request(method, target, &[], b"")?.status;
            ensure!(status == 403, "{target}: {status}");
        }

        ensure!(has_history(server, "app/secret/a")?);
        put(&agent, "/v1/kv-retention/other/", r#"{"MaxAge": "1h"}"#)?;
        Ok(())
    })
}

#[test]
fn agent_needs_node_write_to_store_more_than_its_identity() -> Result<()> {
    with_acl_server(|cluster| {
        cluster.set_hcl(r#"node_meta { rack = "r1" } acl { enabled = true default_policy = "deny" }"#);
        let (server, agent) = (cluster.server(0), cluster.launch_client_agent("web-1", "")?);
        let await_node = |has_details: bool| {
            wait_until("the node to be registered", TIMEOUT, || {
                let node = get(server, "/v1/catalog/node/web-1")?["Node"].take();
                Ok((node.is_object() && (!has_details || node["Meta"].is_object())).then_some(node))
            })
        };

        let node = await_node(false)?;

        ensure!(node["Address"] == "127.0.0.1" && node["ID"] != "", "{node}");
        ensure!(
            node["Meta"].is_null() && node["TaggedAddresses"].is_null(),
            "{node}"
        );
        let set_token = |token: &str| {
            put(
                &agent,
                "/v1/agent/token/agent",
                json!({"Token": token}).to_string(),
            )
        };
        let (token, _) = create_token(server, "web-1", r#"node "web-1" { policy = "write" }"#)?;
        // Setting a token starts a sync. The agent is told of the denial once it has nothing else to register.
        wait_until("the agent to report the denial", TIMEOUT, || {
            set_token("")?;
            Ok(agent
                .log()
                .lines()
                .any(|line| line.contains("WARN") && line.contains("node:write"))
                .then_some(()))
        })?;
        set_token(&token)?;
        ensure!(await_node(true)?["Meta"]["rack"] == "r1");
        Ok(())
    })
}

#[test]
fn oversized_node_is_refused_with_any_token() -> Result<()> {
    with_acl_server(|cluster| {
        let server = cluster.server(0);
        let agent = TestPeer::connect(server, "web-1", Security::plaintext())?;

        for (token, len, is_stored) in [
            ("", 1 << 20, false),
            (MANAGEMENT_TOKEN, 513, false),
            (MANAGEMENT_TOKEN, 512, true),
        ] {
            let node = NodeRow {
                meta: [("a".to_owned(), "v".repeat(len))].into(),
                ..agent.own_node()
            };
            agent.propose_with_token(
                token,
                Command::Register(Box::new(Register {
                    node: Some(node),
                    ..Register::default()
                })),
            )?;

            ensure!(
                get(server, "/v1/catalog/node/web-1")?.is_object() == is_stored,
                "{len} bytes"
            );
        }
        Ok(())
    })
}

#[test]
fn nohistory_needs_the_permission_to_purge() -> Result<()> {
    with_acl_server(|cluster| {
        let server = cluster.server(0);
        write_history(server, "app/", "app/b/key")?;
        put(server, "/v1/kv/app/a/large", [0; 3000])?;
        let rules = r#"key_prefix "app/a/" { policy = "write" }"#;
        let (tenant, _) = create_token(server, "tenant", rules)?;
        let (operator, _) = create_token(server, "operator", &format!(r#"{rules} operator = "write""#))?;
        let delete = ("DELETE", "/v1/kv/app/a/?recurse&nohistory", Value::Null);
        let txn = (
            "PUT",
            "/v1/txn?nohistory",
            json!([{"KV": {"Verb": "delete-tree", "Key": "app/a/"}}]),
        );

        for (method, target, body) in [&delete, &txn] {
            let response = request_with_token(server, &tenant, method, target, body)?;
            ensure!(
                response.status == 403 && response.text().contains("operator:write"),
                "{}",
                response.text()
            );
        }

        ensure!(has_history(server, "app/b/key")?);
        ensure!(request_with_token(server, &operator, delete.0, delete.1, &delete.2)?.is_true());
        ensure!(!has_history(server, "app/b/key")?);
        Ok(())
    })
}

#[test]
fn audit_record_names_a_token_that_was_created_during_the_upload() -> Result<()> {
    const SECRET: &str = "5ec2e700-0000-4000-8000-000000000000";
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("audit.json");
    // The server and the client agent append to the same file.
    let hcl = format!(
        r#"audit {{ enabled = true sink "all" {{ path = "{}" delivery_guarantee = "enforced" }} }}
        acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#,
        log.display()
    );
    let await_records = |stage: &str| {
        wait_until(stage, TIMEOUT, || {
            let text = fs::read_to_string(&log)?;
            let lines = text
                .lines()
                .filter(|line| line.contains("/v1/txn") && line.contains(stage));
            Ok(Some(lines.map(str::to_owned).collect::<Vec<_>>()).filter(|lines| lines.len() == 2))
        })
    };
    run(
        Cluster::new(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN),
        |cluster| {
            cluster.start()?;
            let agent = cluster.start_client_agent("web-1")?;
            let body = r#"[{"KV": {"Verb": "set", "Key": "a"}}]"#;
            let mut stream = agent.client().connect()?;
            let headers = format!(
                "Host: localhost\r\nX-Consul-Token: {SECRET}\r\nContent-Length: {}",
                body.len()
            );
            write!(stream, "PUT /v1/txn HTTP/1.1\r\n{headers}\r\n\r\n")?;
            await_records("OperationStart")?;
            let token = json!({"SecretID": SECRET, "Policies": [{"Name": "global-management"}]});
            let token = put(cluster.server(0), "/v1/acl/token", token.to_string())?.json()?;

            ensure!(exchange(&mut stream, body.as_bytes())?.status == 200);

            for record in await_records("OperationComplete")? {
                let record: Value = serde_json::from_str(&record)?;
                ensure!(
                    record["payload"]["auth"]["accessor_id"] == token["AccessorID"],
                    "{record}"
                );
            }
            Ok(())
        },
    )
}
