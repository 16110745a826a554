//! The `ModifiedBy` and `ModifiedAt` fields, which record the last writer of a key.

use anyhow::{Result, ensure};
use lictor_tests::{Options, Server};
use serde_json::{Value, json};

use crate::access::{Guarded, MANAGEMENT};
use crate::skip;

const RULES: &str = r#"key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }"#;

/// Returns a key's `ModifiedBy` field, as seen by a token that cannot read other tokens.
fn author(guarded: &mut Guarded, reader: &str, key: &str) -> Result<Value> {
    let answer = guarded.call(reader, "GET", &format!("/v1/kv/{key}?explain"), "")?;
    let row = answer.entry()?;
    let is_told = row.get("ModifiedBy").is_some() == row.get("ModifiedAt").is_some();
    ensure!(is_told && row.get("ModifiedByDescription").is_none(), "{row}");
    Ok(row["ModifiedBy"].clone())
}

#[test]
fn a_key_tells_which_token_wrote_it_last() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let mut guarded = Guarded::with("audit { modified_by = true }")?;
    let (one, by_one) = guarded.token("one", RULES)?;
    let (two, by_two) = guarded.token("two", RULES)?;
    let session = guarded.call(&one, "PUT", "/v1/session/create", r#"{"LockDelay": "0s"}"#)?;
    let session = session.json()?["ID"].as_str().unwrap_or_default().to_owned();
    let txn = r#"[{"KV": {"Verb": "set", "Key": "b", "Value": ""}}, {"KV": {"Verb": "set", "Key": "a", "Value": "MQ=="}}]"#;
    let import = r#"[{"key": "a", "flags": 0, "value": "Mw=="}]"#;

    for (token, target, body, expected) in [
        (&one, "/v1/kv/a", "1", &by_one),
        // Writing the same value is a no-op, so the writer does not change.
        (&two, "/v1/kv/a", "1", &by_one),
        (&two, "/v1/kv/a", "2", &by_two),
        (&one, "/v1/txn", txn, &by_one),
        (&two, "/v1/kv/?import", import, &by_two),
        (&one, "/v1/kv/a?ttl=600s", "4", &by_one),
        (&two, &format!("/v1/kv/a?acquire={session}"), "5", &by_two),
        (&one, &format!("/v1/kv/a?release={session}"), "6", &by_one),
        (&two, &format!("/v1/kv/a?acquire={session}&queue"), "7", &by_two),
        (&one, &format!("/v1/session/destroy/{session}"), "", &by_one),
    ] {
        let answer = guarded.call(token, "PUT", target, body)?;
        ensure!(answer.status == 200, "{target}: {}", answer.text());
        let found = author(&mut guarded, &one, "a")?;
        ensure!(found == **expected, "{target}: {found}");
    }
    ensure!(author(&mut guarded, &one, "b")? == *by_one);

    let archive = guarded.call(MANAGEMENT, "GET", "/v1/snapshot", "")?;
    guarded.restart()?;
    ensure!(
        author(&mut guarded, &one, "a")? == *by_one,
        "ModifiedBy was lost in a crash"
    );
    guarded.call(&two, "PUT", "/v1/kv/a", "8")?;
    let restored = guarded.server.client().call(
        "PUT",
        "/v1/snapshot",
        &[("X-Consul-Token", MANAGEMENT)],
        &archive.body,
    )?;
    ensure!(restored.status == 200, "{}", restored.text());
    ensure!(
        author(&mut guarded, &one, "a")? == *by_one,
        "ModifiedBy was lost in a snapshot restore"
    );
    Ok(())
}

#[test]
fn whoever_may_read_tokens_is_told_what_the_writer_s_is_called() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    let mut guarded = Guarded::with("audit { modified_by = true }")?;
    let made = json!({"Description": "deploys", "ServiceIdentities": [{"ServiceName": "x"}]});
    let before = guarded.manage("PUT", "/v1/acl/token", &made)?;
    let accessor = before["AccessorID"].as_str().unwrap_or_default();
    let policy = json!({"Name": "all", "Rules": RULES});
    guarded.manage("PUT", "/v1/acl/policy", &policy)?;
    let update = json!({"Description": "deploys", "Policies": [{"Name": "all"}]});
    guarded.manage("PUT", &format!("/v1/acl/token/{accessor}"), &update)?;

    let secret = before["SecretID"].as_str().unwrap_or_default();
    ensure!(guarded.call(secret, "PUT", "/v1/kv/a/b", "1")?.is_true());

    let after = guarded.manage("PUT", "/v1/acl/token", &json!({}))?;
    let rows = guarded.manage("GET", "/v1/kv/a/?recurse&explain&novalue", &Value::Null)?;
    let row = &rows[0];
    ensure!(
        row["ModifiedBy"] == accessor && row["ModifiedByDescription"] == "deploys" && row["Value"].is_null(),
        "{row}"
    );
    let second = |time: &Value| time.as_str().and_then(|time| time.get(..19)).map(str::to_owned);
    let at = second(&row["ModifiedAt"]);
    ensure!(
        second(&before["CreateTime"]) <= at && at <= second(&after["CreateTime"]) && at.is_some(),
        "{row}"
    );
    Ok(())
}

#[test]
fn nothing_is_noted_unless_that_is_configured() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul has no ModifiedBy field");
    }
    for (hcl, has_time) in [("", false), ("audit { modified_by = true }", true)] {
        let server = Server::with(Options {
            hcl: hcl.to_owned(),
            ..Options::default()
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
