//! ACL enforcement on client agents, which resolve tokens through the servers and cache the results.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lictor_tests::{Cluster, Response, Server, skip, wait_until};
use serde_json::{Value, json};

use crate::direct_path::SLOW_DISK_SHIM;
use crate::fault_injection_shim::with_shim;
use crate::moved_requests::{agent_at_follower, with_acls};
use crate::single_faults::SERVERS;
use crate::{FAST_PROMOTION_HCL, TIMEOUT};

pub(crate) const MANAGEMENT_TOKEN: &str = "c0ffee00-1111-4222-8333-444444444444";

pub(crate) fn request_with_token(
    server: &Server,
    token: &str,
    method: &str,
    target: &str,
    body: &Value,
) -> Result<Response> {
    let headers = [("X-Consul-Token", token)];
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let headers = &headers[..usize::from(!token.is_empty())];
    server.client().request(method, target, headers, body.as_bytes())
}

/// Runs a test on one server with ACLs enabled and the default policy `deny`.
fn with_acl_cluster(extra_acl_hcl: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor client agents");
    }
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} acl {{ enabled = true default_policy = "deny" token_ttl = "1s" {extra_acl_hcl}
        tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

/// Creates a token with the given policy rules. Returns its secret ID and accessor ID.
pub(crate) fn create_token(server: &Server, name: &str, rules: &str) -> Result<(String, String)> {
    let manage = |target: &str, body: Value| -> Result<Value> {
        let response = request_with_token(server, MANAGEMENT_TOKEN, "PUT", target, &body)?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        response.json()
    };
    manage("/v1/acl/policy", json!({"Name": name, "Rules": rules}))?;
    let token = manage("/v1/acl/token", json!({"Policies": [{"Name": name}]}))?;
    let text = |field: &str| token[field].as_str().unwrap_or_default().to_owned();
    Ok((text("SecretID"), text("AccessorID")))
}

#[test]
fn client_agent_enforces_token_permissions() -> Result<()> {
    with_acl_cluster("", |cluster| {
        let agent = cluster.start_client_agent("web-1")?;
        let server = cluster.server(0);
        let rules = r#"service "web" { policy = "write" } key "a" { policy = "write" } node "web-1" { policy = "read" }"#;
        let (web, accessor) = create_token(server, "web", rules)?;
        let register = |token: &str, name: &str| {
            let status = request_with_token(
                &agent,
                token,
                "PUT",
                "/v1/agent/service/register",
                &json!({"Name": name}),
            );
            Ok::<_, anyhow::Error>(status?.status)
        };

        ensure!(register(&web, "web")? == 200);
        ensure!(
            register(&web, "db")? == 403 && register("", "web")? == 403 && register("unknown", "web")? == 403
        );
        ensure!(request_with_token(&agent, &web, "PUT", "/v1/kv/a", &json!(1))?.is_true());
        ensure!(request_with_token(&agent, "", "GET", "/v1/kv/a", &Value::Null)?.status == 403);
        wait_until("the service to appear in the catalog", TIMEOUT, || {
            let found = request_with_token(server, &web, "GET", "/v1/health/service/web", &Value::Null)?;
            Ok(found.text().contains("web-1").then_some(()))
        })?;
        let services = request_with_token(&agent, "", "GET", "/v1/agent/services", &Value::Null)?;
        ensure!(services.text().trim() == "{}", "{}", services.text());

        request_with_token(
            server,
            MANAGEMENT_TOKEN,
            "DELETE",
            &format!("/v1/acl/token/{accessor}"),
            &Value::Null,
        )?;
        wait_until("the client agent to reject the deleted token", TIMEOUT, || {
            Ok((register(&web, "web")? == 403).then_some(()))
        })
    })
}

#[test]
fn client_agent_accepts_a_token_that_its_server_has_not_applied_yet() -> Result<()> {
    with_shim(SLOW_DISK_SHIM, with_acls()?, |shim, cluster| {
        for number in SERVERS {
            let flag = ("SLOW_FLAG".to_owned(), number.to_string());
            cluster.launch_with(number, |options| options.env = [shim.env(), vec![flag]].concat())?;
        }
        cluster.await_ready()?;
        let (agent, follower, leader) = agent_at_follower(cluster)?;
        shim.set(&follower.to_string(), true)?;

        for round in 0..10 {
            let rules = r#"agent "web-1" { policy = "read" }"#;
            let (token, _) = create_token(cluster.server(leader), &format!("reader-{round}"), rules)?;
            let response = request_with_token(&agent, &token, "GET", "/v1/agent/self", &Value::Null)?;
            ensure!(response.status == 200, "round {round}: {}", response.text());
        }
        Ok(())
    })
}

#[test]
fn client_agent_uses_cached_tokens_while_servers_are_down() -> Result<()> {
    with_acl_cluster("enable_token_persistence = true", |cluster| {
        let mut agent = cluster.start_client_agent("web-1")?;
        let (reader, _) = create_token(
            cluster.server(0),
            "agents",
            r#"agent "web-1" { policy = "read" }"#,
        )?;
        let self_status = |agent: &Server, token: &str| {
            Ok::<_, anyhow::Error>(
                request_with_token(agent, token, "GET", "/v1/agent/self", &Value::Null)?.status,
            )
        };
        ensure!(self_status(&agent, &reader)? == 200 && self_status(&agent, "")? == 403);
        for (token_kind, secret) in [("default", &*reader), ("agent_recovery", "once-in-need")] {
            let target = format!("/v1/agent/token/{token_kind}");
            ensure!(
                request_with_token(&agent, &reader, "PUT", &target, &json!({"Token": secret}))?.status == 403
            );
            let set = request_with_token(
                &agent,
                MANAGEMENT_TOKEN,
                "PUT",
                &target,
                &json!({"Token": secret}),
            )?;
            ensure!(set.status == 200, "{}", set.text());
        }
        ensure!(
            self_status(&agent, "")? == 200,
            "a request without a token should use the default token"
        );

        cluster.server_mut(0).kill()?;
        // Wait for the 1 s `token_ttl` of the cached tokens to expire.
        std::thread::sleep(Duration::from_millis(1100));

        ensure!(
            self_status(&agent, &reader)? == 200,
            "the cached reader token should still be accepted"
        );
        ensure!(
            self_status(&agent, MANAGEMENT_TOKEN)? == 200,
            "the cached management token should still be accepted"
        );
        ensure!(
            self_status(&agent, "c0ffee00-0000-4222-8333-444444444444")? == 403,
            "an uncached token should be rejected"
        );
        agent.kill()?;
        agent.relaunch()?;
        wait_until(
            "the client agent to accept the recovery token without a server",
            TIMEOUT,
            || {
                let target = "/v1/agent/token/agent";
                let set =
                    request_with_token(&agent, "once-in-need", "PUT", target, &json!({"Token": reader}));
                Ok(set.is_ok_and(|response| response.status == 200).then_some(()))
            },
        )?;
        ensure!(
            self_status(&agent, &reader)? == 403,
            "the token cache should be empty after a restart"
        );
        Ok(())
    })
}

#[test]
fn client_agent_cannot_take_over_another_node_id() -> Result<()> {
    with_acl_cluster("", |cluster| {
        let server = cluster.server(0);
        let catalog_node = |node: &str| -> Result<Value> {
            let found = request_with_token(
                server,
                MANAGEMENT_TOKEN,
                "GET",
                &format!("/v1/catalog/node/{node}"),
                &Value::Null,
            )?;
            found.json()
        };
        let id = catalog_node(server.node())?["Node"]["ID"].clone();
        let id = id.as_str().unwrap_or_default();

        let agent = cluster.launch_client_agent("other", &format!("node_id = \"{id}\""))?;

        wait_until("the client agent's registration to be rejected", TIMEOUT, || {
            Ok(agent.log_tail().contains("node ID conflict").then_some(()))
        })?;
        ensure!(
            catalog_node(server.node())?["Node"]["ID"] == id,
            "the server's node was replaced in the catalog"
        );
        Ok(())
    })
}

/// A lagging follower may not have applied a token deletion when a request arrives. It must authorize reads
/// and writes against the current state.
#[test]
fn lagging_follower_does_not_use_stale_permissions() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!(
        r#"{FAST_PROMOTION_HCL} acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let cluster = Cluster::new(3, 3)?.with_hcl(&hcl).with_token(MANAGEMENT_TOKEN);
    cluster.run_test(|cluster| {
        cluster.start()?;
        let all = cluster.all();
        let leader = cluster.await_leader(&all)?;
        let (follower, leader_server) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        for round in 0..5 {
            let (reader, accessor) = create_token(
                leader_server,
                &format!("reader-{round}"),
                r#"key "a" { policy = "write" }"#,
            )?;
            ensure!(
                request_with_token(follower, &reader, "PUT", "/v1/kv/a", &json!("known"))?.is_true(),
                "a new token should be valid on every server immediately"
            );

            follower.pause()?;
            let requests: Vec<_> = ["GET", "PUT"]
                .map(|method| {
                    let (mut client, reader) = (follower.client(), reader.clone());
                    std::thread::spawn(move || {
                        client.request(method, "/v1/kv/a", &[("X-Consul-Token", &reader)], b"late")
                    })
                })
                .into();
            let token_path = format!("/v1/acl/token/{accessor}");
            let result = request_with_token(
                leader_server,
                MANAGEMENT_TOKEN,
                "DELETE",
                &token_path,
                &Value::Null,
            )
            .and_then(|_| {
                request_with_token(
                    leader_server,
                    MANAGEMENT_TOKEN,
                    "PUT",
                    "/v1/kv/a",
                    &json!("secret"),
                )
            });
            follower.signal(rustix::process::Signal::CONT)?;
            ensure!(result?.is_true());

            for response in requests {
                let response = response
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
                ensure!(response.status == 403, "{}: {}", response.status, response.text());
            }
        }
        Ok(())
    })
}

/// Starts large uploads without finishing them, until the agent responds with 429. Returns the accepted ones.
fn exhaust_uploads(agent: &Server, token: impl Fn(usize) -> String) -> Result<Vec<TcpStream>> {
    let start = |number| -> Result<TcpStream> {
        let mut stream = agent.client().connect()?;
        let head = format!(
            "PUT /v1/txn HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {}\r\n\
             Expect: 100-continue\r\nContent-Length: 100000\r\n\r\n",
            token(number)
        );
        stream.write_all(head.as_bytes())?;
        Ok(stream)
    };
    let mut held = Vec::new();
    for first in (0..1500).step_by(50) {
        let mut is_full = false;
        for mut stream in (first..first + 50).map(start).collect::<Result<Vec<_>>>()? {
            let mut status = [0; 12];
            stream.read_exact(&mut status)?;
            match &status {
                b"HTTP/1.1 100" => held.push(stream),
                b"HTTP/1.1 429" => is_full = true,
                _ => bail!("{}", String::from_utf8_lossy(&status)),
            }
        }
        if is_full {
            return Ok(held);
        }
    }
    bail!("the agent accepted {} uploads", held.len())
}

#[test]
fn callers_without_a_valid_token_leave_forwarding_capacity_for_backups() -> Result<()> {
    if !lictor_tests::has_open_files(4096) {
        return skip("the test needs a limit of at least 4,096 open files");
    }
    with_acl_cluster("", |cluster| {
        cluster.set_hcl(
            r#"acl { enabled = true default_policy = "deny" } limits { http_max_conns_per_client = 4000 }"#,
        );
        let anonymous: fn(usize) -> String = |_| String::new();
        let made_up: fn(usize) -> String = |number| format!("made-up-{number}");
        for (name, token) in [("anonymous", anonymous), ("made-up", made_up)] {
            let agent = cluster.start_client_agent(name)?;

            let held = exhaust_uploads(&agent, token)?;

            let backup = request_with_token(&agent, MANAGEMENT_TOKEN, "GET", "/v1/snapshot", &Value::Null)?;
            ensure!(backup.status == 200, "{name}: {}", backup.text());
            drop(held);
            wait_until("the anonymous share to be free again", TIMEOUT, || {
                let list = request_with_token(&agent, "", "GET", "/v1/catalog/nodes", &Value::Null)?;
                Ok((list.status == 200).then_some(()))
            })?;
        }
        Ok(())
    })
}

#[test]
fn refused_agent_gives_the_reason_when_it_cannot_resolve_a_token() -> Result<()> {
    with_acl_cluster("", |cluster| {
        let agent = cluster.launch_client_agent(cluster.server(0).node(), "")?;

        wait_until("an error that names the refusal", TIMEOUT, || {
            let response =
                request_with_token(&agent, MANAGEMENT_TOKEN, "GET", "/v1/agent/members", &Value::Null)?;
            let text = response.text();
            ensure!(
                response.status == 403 && text.contains("no server accepts this agent: 127.0.0.1:"),
                "{text}"
            );
            Ok(Some(()))
        })
    })
}

#[test]
fn default_token_is_used_by_an_agent_without_acl_enabled() -> Result<()> {
    with_acl_cluster("", |cluster| {
        let rules = r#"key_prefix "app/" { policy = "write" } node_prefix "" { policy = "write" }"#;
        let (token, _) = create_token(cluster.server(0), "default", rules)?;
        let hcl = format!(r#"acl {{ enabled = false tokens {{ default = "{token}" }} }}"#);
        let mut agent = cluster.launch_client_agent("web-1", &hcl)?;
        agent.await_ready()?;
        let put = |key: &str| request_with_token(&agent, "", "PUT", &format!("/v1/kv/{key}"), &json!(1));

        ensure!(put("app/a")?.is_true());
        ensure!(put("other")?.status == 403);
        for path in [
            "/v1/acl/token/self",
            "/v1/%61cl/token/self",
            "/v1/acl%2Ftoken/self",
        ] {
            let response = request_with_token(&agent, "", "GET", path, &Value::Null)?;
            ensure!(!response.text().contains(&token), "{path}");
        }
        Ok(())
    })
}
