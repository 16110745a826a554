//! The `ModifiedBy` and `ModifiedAt` fields, which record the last writer of a key.

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, skip};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN};

const RULES: &str = r#"key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }"#;

/// Returns a key's `ModifiedBy` field, as seen by a token that cannot read other tokens.
fn modified_by(acl_server: &mut AclServer, reader: &str, key: &str) -> Result<Value> {
    let response = acl_server.request(reader, "GET", &format!("/v1/kv/{key}?explain"), "")?;
    let row = response.entry()?;
    let fields_agree = row.get("ModifiedBy").is_some() == row.get("ModifiedAt").is_some();
    ensure!(
        fields_agree && row.get("ModifiedByDescription").is_none(),
        "{row}"
    );
    Ok(row["ModifiedBy"].clone())
}

#[test]
fn modified_by_names_the_last_writing_token() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let mut acl_server = AclServer::start_with("audit { modified_by = true }")?;
    let (one, accessor_one) = acl_server.create_token("one", RULES)?;
    let (two, accessor_two) = acl_server.create_token("two", RULES)?;
    let session = acl_server.request(&one, "PUT", "/v1/session/create", r#"{"LockDelay": "0s"}"#)?;
    let session = session.json()?["ID"].as_str().unwrap_or_default().to_owned();
    let txn = r#"[{"KV": {"Verb": "set", "Key": "b", "Value": ""}}, {"KV": {"Verb": "set", "Key": "a", "Value": "MQ=="}}]"#;

    for (token, target, body, expected) in [
        (&one, "/v1/kv/a", "1", &accessor_one),
        // Writing the same value is a no-op, so `ModifiedBy` keeps the previous writer.
        (&two, "/v1/kv/a", "1", &accessor_one),
        (&two, "/v1/kv/a", "2", &accessor_two),
        (&one, "/v1/txn", txn, &accessor_one),
        (&two, "/v1/kv/a", "3", &accessor_two),
        (&one, "/v1/kv/a?ttl=600s", "4", &accessor_one),
        (&two, &format!("/v1/kv/a?acquire={session}"), "5", &accessor_two),
        (&one, &format!("/v1/kv/a?release={session}"), "6", &accessor_one),
        (
            &two,
            &format!("/v1/kv/a?acquire={session}&queue"),
            "7",
            &accessor_two,
        ),
        (&one, &format!("/v1/session/destroy/{session}"), "", &accessor_one),
    ] {
        let response = acl_server.request(token, "PUT", target, body)?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        let found = modified_by(&mut acl_server, &one, "a")?;
        ensure!(found == **expected, "{target}: {found}");
    }
    ensure!(modified_by(&mut acl_server, &one, "b")? == *accessor_one);

    let snapshot = acl_server.request(MANAGEMENT_TOKEN, "GET", "/v1/snapshot", "")?;
    acl_server.restart()?;
    ensure!(
        modified_by(&mut acl_server, &one, "a")? == *accessor_one,
        "ModifiedBy was lost in a crash"
    );
    acl_server.request(&two, "PUT", "/v1/kv/a", "8")?;
    let restored = acl_server.server.client().request(
        "PUT",
        "/v1/snapshot",
        &[("X-Consul-Token", MANAGEMENT_TOKEN)],
        &snapshot.body,
    )?;
    ensure!(restored.status == 200, "{}", restored.text());
    ensure!(
        modified_by(&mut acl_server, &one, "a")? == *accessor_one,
        "ModifiedBy was lost in a snapshot restore"
    );
    Ok(())
}

#[test]
fn token_description_is_shown_with_acl_read() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let mut acl_server = AclServer::start_with("audit { modified_by = true }")?;
    let request = json!({"Description": "deploys", "ServiceIdentities": [{"ServiceName": "x"}]});
    let before = acl_server.admin_request("PUT", "/v1/acl/token", &request)?;
    let accessor = before["AccessorID"].as_str().unwrap_or_default();
    let policy = json!({"Name": "all", "Rules": RULES});
    acl_server.admin_request("PUT", "/v1/acl/policy", &policy)?;
    let update = json!({"Description": "deploys", "Policies": [{"Name": "all"}]});
    acl_server.admin_request("PUT", &format!("/v1/acl/token/{accessor}"), &update)?;

    let secret = before["SecretID"].as_str().unwrap_or_default();
    ensure!(acl_server.request(secret, "PUT", "/v1/kv/a/b", "1")?.is_true());

    let after = acl_server.admin_request("PUT", "/v1/acl/token", &json!({}))?;
    let rows = acl_server.admin_request("GET", "/v1/kv/a/?recurse&explain&novalue", &Value::Null)?;
    let row = &rows[0];
    ensure!(
        row["ModifiedBy"] == accessor && row["ModifiedByDescription"] == "deploys" && row["Value"].is_null(),
        "{row}"
    );
    let to_seconds = |time: &Value| time.as_str().and_then(|time| time.get(..19)).map(str::to_owned);
    let at = to_seconds(&row["ModifiedAt"]);
    ensure!(
        to_seconds(&before["CreateTime"]) <= at && at <= to_seconds(&after["CreateTime"]) && at.is_some(),
        "{row}"
    );
    Ok(())
}

#[test]
fn last_writer_is_recorded_only_when_enabled() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    for (hcl, has_time) in [("", false), ("audit { modified_by = true }", true)] {
        let server = Server::start_with(ServerOptions {
            hcl: hcl.to_owned(),
            ..ServerOptions::default()
        })?;
        server.put("/v1/kv/a", "1")?;

        let plain = server.get("/v1/kv/a")?.entry()?;
        let mut explained = server.get("/v1/kv/a?explain")?.entry()?;

        let time = explained.as_object_mut().and_then(|row| row.remove("ModifiedAt"));
        ensure!(
            time.is_some() == has_time && explained == plain,
            "{hcl}: {explained}"
        );
        ensure!(server.get("/v1/kv/a?raw&explain")?.text() == "1");
    }
    Ok(())
}
