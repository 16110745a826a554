//! ACL enforcement on client agents, which resolve tokens through the servers and cache the results.

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Response, Server, until};
use serde_json::{Value, json};

use crate::{LONG, QUICK, skip};

pub(crate) const MANAGEMENT: &str = "c0ffee00-1111-4222-8333-444444444444";

pub(crate) fn call(at: &Server, token: &str, method: &str, target: &str, body: &Value) -> Result<Response> {
    let headers = [("X-Consul-Token", token)];
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let headers = &headers[..usize::from(!token.is_empty())];
    at.client().call(method, target, headers, body.as_bytes())
}

/// Runs a test on one server with ACLs enabled and the default policy `deny`.
fn guarded(more: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor client agents");
    }
    let hcl = format!(
        r#"{QUICK} acl {{ enabled = true default_policy = "deny" token_ttl = "1s" {more}
        tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
    );
    let cluster = Cluster::plan(1, 1)?.with_hcl(&hcl).with_token(MANAGEMENT);
    cluster.trial(|cluster| {
        cluster.start()?;
        test(cluster)
    })
}

/// Creates a token with the given policy rules. Returns its secret ID and accessor ID.
pub(crate) fn token(server: &Server, name: &str, rules: &str) -> Result<(String, String)> {
    let manage = |target: &str, body: Value| -> Result<Value> {
        let answer = call(server, MANAGEMENT, "PUT", target, &body)?;
        ensure!(answer.status == 200, "{target}: {}", answer.text());
        answer.json()
    };
    manage("/v1/acl/policy", json!({"Name": name, "Rules": rules}))?;
    let token = manage("/v1/acl/token", json!({"Policies": [{"Name": name}]}))?;
    let text = |field: &str| token[field].as_str().unwrap_or_default().to_owned();
    Ok((text("SecretID"), text("AccessorID")))
}

#[test]
fn a_token_may_do_the_same_at_a_client_agent() -> Result<()> {
    guarded("", |cluster| {
        let agent = cluster.client_agent("web-1")?;
        let server = cluster.server(0);
        let rules = r#"service "web" { policy = "write" } key "a" { policy = "write" } node "web-1" { policy = "read" }"#;
        let (web, accessor) = token(server, "web", rules)?;
        let register = |token: &str, name: &str| {
            let status = call(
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
        ensure!(call(&agent, &web, "PUT", "/v1/kv/a", &json!(1))?.is_true());
        ensure!(call(&agent, "", "GET", "/v1/kv/a", &Value::Null)?.status == 403);
        until("the service to appear in the catalog", LONG, || {
            let found = call(server, &web, "GET", "/v1/health/service/web", &Value::Null)?;
            Ok(found.text().contains("web-1").then_some(()))
        })?;
        let members = call(&agent, "", "GET", "/v1/agent/services", &Value::Null)?;
        ensure!(members.text().trim() == "{}", "{}", members.text());

        call(
            server,
            MANAGEMENT,
            "DELETE",
            &format!("/v1/acl/token/{accessor}"),
            &Value::Null,
        )?;
        until("the client agent to reject the deleted token", LONG, || {
            Ok((register(&web, "web")? == 403).then_some(()))
        })
    })
}

#[test]
fn a_client_agent_goes_by_what_it_knows_while_no_server_answers() -> Result<()> {
    guarded("enable_token_persistence = true", |cluster| {
        let mut agent = cluster.client_agent("web-1")?;
        let (reader, _) = token(
            cluster.server(0),
            "agents",
            r#"agent "web-1" { policy = "read" }"#,
        )?;
        let about = |agent: &Server, token: &str| {
            Ok::<_, anyhow::Error>(call(agent, token, "GET", "/v1/agent/self", &Value::Null)?.status)
        };
        ensure!(about(&agent, &reader)? == 200 && about(&agent, "")? == 403);
        for (purpose, secret) in [("default", &*reader), ("agent_recovery", "once-in-need")] {
            let target = format!("/v1/agent/token/{purpose}");
            ensure!(call(&agent, &reader, "PUT", &target, &json!({"Token": secret}))?.status == 403);
            let set = call(&agent, MANAGEMENT, "PUT", &target, &json!({"Token": secret}))?;
            ensure!(set.status == 200, "{}", set.text());
        }
        ensure!(
            about(&agent, "")? == 200,
            "a request without a token should use the default token"
        );

        cluster.server_mut(0).kill()?;
        // Wait for the 1 s `token_ttl` of the cached tokens to expire.
        std::thread::sleep(Duration::from_millis(1100));

        ensure!(
            about(&agent, &reader)? == 200,
            "the cached reader token should still be accepted"
        );
        ensure!(
            about(&agent, MANAGEMENT)? == 200,
            "the cached management token should still be accepted"
        );
        ensure!(
            about(&agent, "c0ffee00-0000-4222-8333-444444444444")? == 403,
            "an uncached token should be rejected"
        );
        agent.kill()?;
        agent.relaunch()?;
        until(
            "the client agent to accept the recovery token without a server",
            LONG,
            || {
                let target = "/v1/agent/token/agent";
                let set = call(&agent, "once-in-need", "PUT", target, &json!({"Token": reader}));
                Ok(set.is_ok_and(|answer| answer.status == 200).then_some(()))
            },
        )?;
        ensure!(
            about(&agent, &reader)? == 403,
            "the token cache should be empty after a restart"
        );
        Ok(())
    })
}

#[test]
fn a_client_agent_does_not_take_the_node_of_another() -> Result<()> {
    guarded("", |cluster| {
        let server = cluster.server(0);
        let about = |node: &str| -> Result<Value> {
            let found = call(
                server,
                MANAGEMENT,
                "GET",
                &format!("/v1/catalog/node/{node}"),
                &Value::Null,
            )?;
            found.json()
        };
        let id = about(server.node())?["Node"]["ID"].clone();
        let id = id.as_str().unwrap_or_default();

        let agent = cluster.launch_client_agent("other", &format!("node_id = \"{id}\""))?;

        until("the client agent's registration to be rejected", LONG, || {
            Ok(agent
                .log_tail()
                .contains("by a name and an ID that no other has")
                .then_some(()))
        })?;
        ensure!(
            about(server.node())?["Node"]["ID"] == id,
            "the server's node was replaced in the catalog"
        );
        Ok(())
    })
}

/// A lagging follower may not have applied a token deletion when a request arrives. It must authorize reads
/// and writes against the current state.
#[test]
fn a_server_that_lags_does_not_go_by_the_rights_of_before() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    let hcl = format!(
        r#"{QUICK} acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
    );
    let cluster = Cluster::plan(3, 3)?.with_hcl(&hcl).with_token(MANAGEMENT);
    cluster.trial(|cluster| {
        cluster.start()?;
        let all = cluster.all();
        let leader = cluster.leader(&all)?;
        let (lags, leads) = (cluster.server(cluster.others(leader)[0]), cluster.server(leader));
        for round in 0..5 {
            let (reader, accessor) = token(
                leads,
                &format!("reader-{round}"),
                r#"key "a" { policy = "write" }"#,
            )?;
            ensure!(
                call(lags, &reader, "PUT", "/v1/kv/a", &json!("known"))?.is_true(),
                "a new token should be valid on every server immediately"
            );

            lags.pause()?;
            let asked: Vec<_> = ["GET", "PUT"]
                .map(|method| {
                    let (mut client, reader) = (lags.client(), reader.clone());
                    std::thread::spawn(move || {
                        client.call(method, "/v1/kv/a", &[("X-Consul-Token", &reader)], b"late")
                    })
                })
                .into();
            let gone = format!("/v1/acl/token/{accessor}");
            let done = call(leads, MANAGEMENT, "DELETE", &gone, &Value::Null)
                .and_then(|_| call(leads, MANAGEMENT, "PUT", "/v1/kv/a", &json!("secret")));
            lags.signal(rustix::process::Signal::CONT)?;
            ensure!(done?.is_true());

            for answer in asked {
                let answer = answer
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client thread panicked"))??;
                ensure!(answer.status == 403, "{}: {}", answer.status, answer.text());
            }
        }
        Ok(())
    })
}
