//! Revocation of ACL permissions, and side effects of denied requests.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::access::{Guarded, LONG, MANAGEMENT};
use crate::skip;
use lictor_tests::until;

#[test]
fn a_query_that_waits_tells_no_secrets_when_that_right_is_gone() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("operator", r#"acl = "write""#)?;
    guarded.manage(
        "PUT",
        "/v1/acl/policy",
        &json!({"Name": "auditor", "Rules": "acl = \"read\""}),
    )?;
    let index = guarded.call(&token, "GET", "/v1/acl/tokens", "")?.index()?;
    let waits = guarded
        .server
        .watch(format!("/v1/acl/tokens?index={index}&wait=60s&token={token}"));
    guarded.server.await_waiting_queries(1)?;

    let lowered = json!({"Policies": [{"Name": "auditor"}]});
    guarded.manage("PUT", &format!("/v1/acl/token/{accessor}"), &lowered)?;

    let answer = waits
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    // The token lost `acl:write`. Listing needs only `acl:read`, so the query succeeds, but without secrets.
    ensure!(answer.status == 200, "{}", answer.text());
    ensure!(!answer.text().contains(MANAGEMENT), "{}", answer.text());
    Ok(())
}

#[test]
fn events_are_told_to_nobody_whose_token_was_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's agents cache tokens for a while");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("listener", r#"event_prefix "" { policy = "read" }"#)?;
    let waits = guarded
        .server
        .watch(format!("/v1/event/list?index=1&wait=60s&token={token}"));
    guarded.server.await_waiting_queries(1)?;

    guarded.manage("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;
    guarded.call(MANAGEMENT, "PUT", "/v1/event/fire/deploy", "secret")?;

    let answer = waits
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(answer.status == 403, "{} {}", answer.status, answer.text());
    Ok(())
}

#[test]
fn the_first_token_stays_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test covers Lictor's ACL initialization, not Consul's");
    }
    let mut guarded = Guarded::start()?;
    let (admin, _) = guarded.token("admin", r#"acl = "write""#)?;
    let first = guarded.manage("GET", "/v1/acl/token/self", &Value::Null)?;
    let accessor = first["AccessorID"]
        .as_str()
        .context("the response has no AccessorID field")?;

    ensure!(
        guarded
            .call(&admin, "DELETE", &format!("/v1/acl/token/{accessor}"), "")?
            .is_true()
    );
    // The leader runs ACL initialization and token reaping once per second, so wait for several runs.
    let expires = json!({"ExpirationTTL": "1m", "Description": "passes by"}).to_string();
    let begun = std::time::Instant::now();
    until("the leader to run its periodic ACL maintenance", LONG, || {
        ensure!(guarded.call(&admin, "PUT", "/v1/acl/token", &expires)?.status == 200);
        Ok((begun.elapsed().as_secs() >= 3).then_some(()))
    })?;

    let answer = guarded.call(MANAGEMENT, "GET", "/v1/acl/tokens", "")?;
    ensure!(
        answer.status == 403,
        "the deleted management token was recreated: {}",
        answer.text()
    );
    Ok(())
}

#[test]
fn what_is_refused_leaves_no_trace() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut guarded = Guarded::start()?;
    let (token, accessor) = guarded.token("web", r#"service "web" { policy = "write" }"#)?;
    let node = json!({"Node": "n1", "Address": "127.0.0.1", "Service": {"Service": "db"}});
    guarded.manage("PUT", "/v1/catalog/register", &node)?;
    let index = |guarded: &mut Guarded| -> Result<String> {
        let about = guarded.manage("GET", "/v1/agent/self", &Value::Null)?;
        Ok(about["Stats"]["raft"]["last_log_index"].to_string())
    };
    let before = index(&mut guarded)?;

    for _ in 0..20 {
        let again = guarded.call("", "PUT", "/v1/acl/bootstrap", "")?;
        ensure!(again.status == 403, "{}", again.text());
    }
    // Without a `ServiceID` this is a node check, even though it has a `ServiceName`.
    let check =
        json!({"Node": "n1", "CheckID": "x", "Name": "x", "Status": "critical", "ServiceName": "web"});
    let txn = json!([{"Check": {"Verb": "set", "Check": check}}]).to_string();
    let answer = guarded.call(&token, "PUT", "/v1/txn", &txn)?;
    ensure!(answer.text().contains("Permission denied"), "{}", answer.text());
    ensure!(guarded.call("unknown", "GET", "/v1/agent/services", "")?.status == 403);
    ensure!(
        index(&mut guarded)? == before,
        "a denied request appended to the Raft log"
    );

    let longer = json!({"ExpirationTTL": "1h", "Policies": [{"Name": "web"}]}).to_string();
    let answer = guarded.call(MANAGEMENT, "PUT", &format!("/v1/acl/token/{accessor}"), &longer)?;
    let text = format!("Cannot change expiration time of {accessor}");
    ensure!(answer.text().contains(&text), "{}", answer.text());
    Ok(())
}
