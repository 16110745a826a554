//! Revocation of ACL permissions, and side effects of denied requests.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};
use lictor_tests::{skip, wait_until};

#[test]
fn blocking_query_redacts_secrets_after_permission_is_revoked() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("operator", r#"acl = "write""#)?;
    acl_server.admin_request(
        "PUT",
        "/v1/acl/policy",
        &json!({"Name": "auditor", "Rules": "acl = \"read\""}),
    )?;
    let index = acl_server.request(&token, "GET", "/v1/acl/tokens", "")?.index()?;
    let query = acl_server
        .server
        .spawn_get(format!("/v1/acl/tokens?index={index}&wait=60s&token={token}"));
    acl_server.server.await_waiting_requests(1)?;

    let read_only = json!({"Policies": [{"Name": "auditor"}]});
    acl_server.admin_request("PUT", &format!("/v1/acl/token/{accessor}"), &read_only)?;

    let response = query
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    // The token lost `acl:write`. Listing needs only `acl:read`, so the query succeeds, but without secrets.
    ensure!(response.status == 200, "{}", response.text());
    ensure!(!response.text().contains(MANAGEMENT_TOKEN), "{}", response.text());
    Ok(())
}

#[test]
fn event_query_fails_after_its_token_is_deleted() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's agents cache tokens for a while");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("listener", r#"event_prefix "" { policy = "read" }"#)?;
    let query = acl_server
        .server
        .spawn_get(format!("/v1/event/list?index=1&wait=60s&token={token}"));
    acl_server.server.await_waiting_requests(1)?;

    acl_server.admin_request("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null)?;
    acl_server.request(MANAGEMENT_TOKEN, "PUT", "/v1/event/fire/deploy", "secret")?;

    let response = query
        .join()
        .map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
    ensure!(response.status == 403, "{} {}", response.status, response.text());
    Ok(())
}

#[test]
fn deleted_initial_management_token_is_not_recreated() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test covers Lictor's ACL initialization, not Consul's");
    }
    let mut acl_server = AclServer::start()?;
    let (admin, _) = acl_server.create_token("admin", r#"acl = "write""#)?;
    let first = acl_server.admin_request("GET", "/v1/acl/token/self", &Value::Null)?;
    let accessor = first["AccessorID"]
        .as_str()
        .context("the response has no AccessorID field")?;

    ensure!(
        acl_server
            .request(&admin, "DELETE", &format!("/v1/acl/token/{accessor}"), "")?
            .is_true()
    );
    // The leader's once-per-second ACL maintenance (initialization and token reaping) could recreate the
    // deleted token, so wait for several runs.
    let expires = json!({"ExpirationTTL": "1m", "Description": "passes by"}).to_string();
    let start = std::time::Instant::now();
    wait_until("the leader to run its periodic ACL maintenance", TIMEOUT, || {
        ensure!(
            acl_server
                .request(&admin, "PUT", "/v1/acl/token", &expires)?
                .status
                == 200
        );
        Ok((start.elapsed().as_secs() >= 3).then_some(()))
    })?;

    let response = acl_server.request(MANAGEMENT_TOKEN, "GET", "/v1/acl/tokens", "")?;
    ensure!(
        response.status == 403,
        "the deleted management token was recreated: {}",
        response.text()
    );
    Ok(())
}

#[test]
fn denied_requests_write_no_log_entries() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("the conformance tests cover Consul's behaviour");
    }
    let mut acl_server = AclServer::start()?;
    let (token, accessor) = acl_server.create_token("web", r#"service "web" { policy = "write" }"#)?;
    let node = json!({"Node": "n1", "Address": "127.0.0.1", "Service": {"Service": "db"}});
    acl_server.admin_request("PUT", "/v1/catalog/register", &node)?;
    let index = |acl_server: &mut AclServer| -> Result<String> {
        let info = acl_server.admin_request("GET", "/v1/agent/self", &Value::Null)?;
        Ok(info["Stats"]["raft"]["last_log_index"].to_string())
    };
    let before = index(&mut acl_server)?;

    for _ in 0..20 {
        let again = acl_server.request("", "PUT", "/v1/acl/bootstrap", "")?;
        ensure!(again.status == 403, "{}", again.text());
    }
    // Without a `ServiceID` this is a node check, even though it has a `ServiceName`.
    let check =
        json!({"Node": "n1", "CheckID": "x", "Name": "x", "Status": "critical", "ServiceName": "web"});
    let txn = json!([{"Check": {"Verb": "set", "Check": check}}]).to_string();
    let response = acl_server.request(&token, "PUT", "/v1/txn", &txn)?;
    ensure!(
        response.text().contains("Permission denied"),
        "{}",
        response.text()
    );
    ensure!(
        acl_server
            .request("unknown", "GET", "/v1/agent/services", "")?
            .status
            == 403
    );
    ensure!(
        index(&mut acl_server)? == before,
        "a denied request appended to the Raft log"
    );

    let extend_ttl = json!({"ExpirationTTL": "1h", "Policies": [{"Name": "web"}]}).to_string();
    let response = acl_server.request(
        MANAGEMENT_TOKEN,
        "PUT",
        &format!("/v1/acl/token/{accessor}"),
        &extend_ttl,
    )?;
    let text = format!("Cannot change expiration time of {accessor}");
    ensure!(response.text().contains(&text), "{}", response.text());
    Ok(())
}
