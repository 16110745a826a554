//! The replication of ACLs from `dc1`, the primary, to the other datacenters.

mod migration;
mod randomized;
mod replicas;
mod safeguards;
mod scripted_primary;
mod writes;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{Federation, Response, Server, wait_until};
use serde_json::{Value, json};

use super::{expect, on_loopback};
use crate::TIMEOUT;

/// The secret of the primary's management token.
const MANAGEMENT: &str = "d1000000-1111-4222-8333-444444444444";
const NOT_REPLICATED: &str = "has not replicated the ACLs of its primary datacenter dc1";

/// Returns the configuration of a datacenter that has its own ACLs.
fn primary_hcl(management: &str) -> String {
    format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{management}" }} }}"#
    )
}

/// Returns the configuration of a secondary of `dc1`.
fn secondary_hcl(replication: &str) -> String {
    format!(
        r#"primary_datacenter = "dc1"
           acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ replication = "{replication}" }} }}"#
    )
}

/// Starts `dc1` as the primary, and the other datacenters as its secondaries.
fn start(federation: &mut Federation, datacenters: usize) -> Result<()> {
    for datacenter in 1..=datacenters {
        let hcl = if datacenter == 1 {
            primary_hcl
        } else {
            secondary_hcl
        };
        federation.add_hcl(datacenter, &hcl(MANAGEMENT));
        federation.set_token(datacenter, MANAGEMENT);
    }
    federation.start()
}

/// Runs a test on a primary and its secondaries, once the secondaries have completed their initial replication.
fn replicated(sizes: &[usize], test: impl FnOnce(&mut Federation) -> Result<()>) -> Result<()> {
    on_loopback(sizes, |federation| {
        start(federation, sizes.len())?;
        test(federation)
    })
}

/// Starts the primary, and launches `dc2` with this configuration without waiting for it.
fn launch_secondary(federation: &mut Federation, primary: &str, secondary: &str) -> Result<()> {
    federation.set_token(1, MANAGEMENT);
    federation.launch(1, &format!("{}\n{primary}", primary_hcl(MANAGEMENT)))?;
    federation.cluster_mut(1).await_ready()?;
    let join = format!("retry_join_wan = [\"{}\"]", federation.wan_address(1, 0));
    federation.launch(2, &format!("{join}\n{secondary}"))
}

/// Sends a request with a token. `line` has its method and target.
fn send(agent: &Server, secret: &str, line: &str, body: &Value) -> Result<Response> {
    let (method, target) = line.split_once(' ').context("the request has no target")?;
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    (agent.client()).request(method, target, &[("X-Consul-Token", secret)], body.as_bytes())
}

/// Sends a request that must succeed with the management token, and returns its JSON.
fn admin(agent: &Server, line: &str, body: &Value) -> Result<Value> {
    let response = send(agent, MANAGEMENT, line, body)?;
    expect(&response, 200, "").with_context(|| line.to_owned())?;
    response.json()
}

/// The IDs of a token.
#[derive(Debug, Clone)]
struct Token {
    accessor: String,
    secret: String,
}

impl Token {
    fn from_json(token: &Value) -> Result<Self> {
        let text = |field: &str| token[field].as_str().map(str::to_owned).context("not a token");
        Ok(Self {
            accessor: text("AccessorID")?,
            secret: text("SecretID")?,
        })
    }

    fn delete(&self, agent: &Server) -> Result<()> {
        admin(
            agent,
            &format!("DELETE /v1/acl/token/{}", self.accessor),
            &Value::Null,
        )
        .map(drop)
    }
}

/// Creates a policy that allows writing the key `name`, and returns its ID.
fn create_policy(agent: &Server, name: &str) -> Result<String> {
    let policy = json!({"Name": name, "Rules": format!("key \"{name}\" {{ policy = \"write\" }}")});
    let created = admin(agent, "PUT /v1/acl/policy", &policy)?;
    Ok(created["ID"].as_str().context("the policy has no ID")?.to_owned())
}

/// Creates a token with the policy `name`.
fn create_token(agent: &Server, name: &str, is_local: bool) -> Result<Token> {
    let token = json!({"Policies": [{"Name": name}], "Local": is_local});
    Token::from_json(&admin(agent, "PUT /v1/acl/token", &token)?)
}

/// Creates a policy, and a global token that may write the key `name`.
fn grant(agent: &Server, name: &str) -> Result<Token> {
    create_policy(agent, name)?;
    create_token(agent, name, false)
}

fn write_key(agent: &Server, secret: &str, key: &str) -> Result<Response> {
    send(agent, secret, &format!("PUT /v1/kv/{key}"), &json!(1))
}

/// Waits until a write of `key` has this status, and a body that contains `text`.
fn await_write(agent: &Server, secret: &str, key: &str, status: u16, text: &str) -> Result<()> {
    wait_until(
        &format!("a write of {key} to give {status} {text}"),
        TIMEOUT,
        || expect(&write_key(agent, secret, key)?, status, text).map(Some),
    )
}

/// Waits until the secondary has everything that the primary had at the time of the call.
fn await_replication(primary: &Server, secondary: &Server) -> Result<()> {
    let marker = Token::from_json(&admin(primary, "PUT /v1/acl/token", &json!({}))?)?;
    wait_until("the secondary to have a new token", TIMEOUT, || {
        expect(
            &send(secondary, &marker.secret, "GET /v1/acl/token/self", &Value::Null)?,
            200,
            "",
        )
        .map(Some)
    })
}

/// Waits until the replication status has this `ErrorCause`, which is empty for no error. Returns the status.
fn await_cause(agent: &Server, cause: &str, text: &str) -> Result<Value> {
    wait_until(
        &format!("replication to report {cause:?} {text:?}"),
        TIMEOUT,
        || {
            let status = agent.get("/v1/acl/replication?explain")?.json()?;
            let has_text =
                (status["LastErrorMessage"].as_str()).is_some_and(|message| message.contains(text));
            let is_decided = !cause.is_empty() || status["ReplicatedTokenIndex"] != 0;
            ensure!(
                status["ErrorCause"] == cause && has_text && is_decided,
                "{status}"
            );
            Ok(Some(status))
        },
    )
}

fn set_replication_token(agent: &Server, caller: &str, secret: &str) -> Result<Response> {
    send(
        agent,
        caller,
        "PUT /v1/agent/token/replication",
        &json!({"Token": secret}),
    )
}

/// Restarts a server with further configuration, without waiting for it.
fn restart(server: &mut Server, hcl: &str) -> Result<()> {
    server.kill()?;
    server.relaunch_with_hcl(hcl)
}

fn save(server: &Server) -> Result<Vec<u8>> {
    let response = send(server, MANAGEMENT, "GET /v1/snapshot", &Value::Null)?;
    ensure!(response.status == 200, "{}", response.text());
    Ok(response.body)
}

fn restore(server: &Server, snapshot: &[u8]) -> Result<()> {
    expect(
        &server.put(&format!("/v1/snapshot?token={MANAGEMENT}"), snapshot)?,
        200,
        "",
    )
}
