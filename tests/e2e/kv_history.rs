//! Retention rules and the history of keys: errors, permissions, purging, expiry and streams. The cluster test
//! `history` compares the contents with a model.

use std::io::{BufRead as _, BufReader, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lictor_tests::{Response, Server, skip, wait_until};
use serde_json::{Value, json};

use crate::acl::{AclServer, MANAGEMENT_TOKEN, TIMEOUT};

const HOUR: &str = r#"{"MaxAge": "1h"}"#;

/// Runs a test on a server that keeps the history of `app/`.
fn with_rule(limits: &str, test: impl FnOnce(&mut Server) -> Result<()>) -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul keeps no history");
    }
    let mut server = Server::start()?;
    ensure!(server.put("/v1/kv-retention/app/", limits)?.is_true());
    test(&mut server)
}

/// Writes a key and returns the index of the write.
fn put(server: &Server, key: &str, value: impl AsRef<[u8]>) -> Result<u64> {
    let response = server.put(&format!("/v1/kv/{key}?explain"), value)?;
    Ok(response
        .header("X-Lictor-Modify-Index")
        .context("the write failed")?
        .parse()?)
}

fn floor(server: &Server) -> Result<u64> {
    let rule = server.get("/v1/kv-retention/app/")?.entry()?;
    rule["Floor"].as_u64().context("the rule has no floor")
}

/// Returns one field of each entry.
fn column(response: &Response, field: &str) -> Result<Value> {
    let entries: Vec<Value> = serde_json::from_value(response.json()?)?;
    Ok(entries.iter().map(|entry| entry[field].clone()).collect())
}

#[test]
fn rules_are_listed_changed_and_deleted() -> Result<()> {
    with_rule(HOUR, |server| {
        let first = floor(server)?;
        put(server, "app/a", "1")?;
        ensure!(
            server
                .put("/v1/kv-retention/b", r#"{"MaxAge": "90s", "MaxBytes": 2000}"#)?
                .is_true()
        );

        let app =
            json!({"Prefix": "app/", "MaxAge": "1h0m0s", "MaxBytes": 64 << 20, "Floor": first, "Bytes": 165});
        for prefix in ["a", "app/", "app/x/y"] {
            assert_eq!(server.get(&format!("/v1/kv-retention/{prefix}"))?.entry()?, app);
        }
        assert_eq!(
            column(&server.get("/v1/kv-retention/")?, "MaxAge")?,
            json!(["1h0m0s", "1m30s"])
        );
        assert_eq!(server.get("/v1/kv-retention/c")?.json()?, json!([]));
        let metrics = server.get("/v1/agent/metrics?format=prometheus")?.text();
        ensure!(metrics.contains("\nlictor_kv_history_bytes 165\n"));

        ensure!(
            server
                .put("/v1/kv-retention/app/", r#"{"MaxAge": "2h"}"#)?
                .is_true()
        );
        assert_eq!(floor(server)?, first);
        ensure!(server.delete("/v1/kv-retention/app/")?.is_true());
        assert_eq!(server.get("/v1/kv/app/a?history")?.status, 400);
        Ok(())
    })
}

#[test]
fn rule_keeps_its_byte_limit_when_only_its_age_changes() -> Result<()> {
    with_rule(r#"{"MaxAge": "1h", "MaxBytes": 200000000}"#, |server| {
        ensure!(
            server
                .put("/v1/kv-retention/app/", r#"{"MaxAge": "2h"}"#)?
                .is_true()
        );

        let rule = server.get("/v1/kv-retention/app/")?.entry()?;
        assert_eq!(
            json!([rule["MaxAge"], rule["MaxBytes"]]),
            json!(["2h0m0s", 200_000_000])
        );
        Ok(())
    })
}

#[test]
fn ambiguous_writes_change_neither_keys_nor_history() -> Result<()> {
    with_rule(HOUR, |server| {
        let (index, before) = (put(server, "app/a", "1")?, floor(server)?);

        for target in [
            "app/?recurse&deleted",
            "app/a?history",
            &format!("app/a?at={index}"),
        ] {
            assert_eq!(
                server.delete(&format!("/v1/kv/{target}"))?.status,
                400,
                "{target}"
            );
            assert_eq!(
                server.put(&format!("/v1/kv/{target}"), "2")?.status,
                400,
                "{target}"
            );
        }
        assert_eq!(server.put("/v1/kv-retention/app/?purge=false", "")?.status, 400);

        assert_eq!(server.get("/v1/kv/app/a?raw")?.text(), "1");
        assert_eq!(floor(server)?, before);
        Ok(())
    })
}

#[test]
fn invalid_requests_are_rejected() -> Result<()> {
    with_rule(HOUR, |server| {
        let index = put(server, "app/a", "1")?;
        for (prefix, body) in [
            ("b", ""),
            ("b", "{}"),
            ("b", r#"{"MaxAge": "soon"}"#),
            ("b", r#"{"MaxAge": "-1h"}"#),
            ("b", r#"{"MaxAge": "1h", "MaxBytes": 0}"#),
            ("b", r#"{"MaxAge": "1h", "MaxBytes": -1}"#),
            ("", HOUR),
            ("app/x/", HOUR),
        ] {
            assert_eq!(
                server.put(&format!("/v1/kv-retention/{prefix}"), body)?.status,
                400,
                "{prefix} {body}"
            );
        }
        assert_eq!(server.put("/v1/kv-retention/app/x?purge", "")?.status, 404);
        for target in [
            "kv/other?at=N",
            "kv/ap?recurse&at=N",
            "kv/other?history&index=N",
            "kv/other?deleted",
            "kv/other?recurse&changed&each&index=N",
            "kv/app/a?at=x",
            "kv/app/a?at=99999999",
            "kv/app/a?at=N&index=N",
            "kv/app/a?at=N&history",
            "kv/app/?history&recurse",
            "kv/app/a?history&reverse",
            "kv/app/a?history&after=x",
            "kv/app/?recurse&each",
            "kv/app/?recurse&changed&each&after=a",
            "kv-watch?prefix=app/&changed&each",
        ] {
            let response = server.get(&format!("/v1/{}", target.replace('N', &index.to_string())))?;
            assert_eq!(response.status, 400, "{target}");
        }
        let floor = floor(server)?;
        let gone = server.get(&format!("/v1/kv/app/a?at={}", floor - 1))?;
        assert_eq!(
            (gone.status, gone.header("X-Lictor-Floor")),
            (410, Some(&*floor.to_string()))
        );
        assert_eq!(
            server.get(&format!("/v1/kv/app/?recurse&at={floor}"))?.status,
            404
        );
        Ok(())
    })
}

#[test]
fn recursive_delete_that_does_not_fit_needs_nohistory() -> Result<()> {
    with_rule(r#"{"MaxAge": "1h", "MaxBytes": 2000}"#, |server| {
        let txn = r#"[{"KV": {"Verb": "delete-tree", "Key": ""}}]"#;
        for (method, target, body) in [("DELETE", "/v1/kv/a?recurse", ""), ("PUT", "/v1/txn?dc=", txn)] {
            let index = put(server, "app/a", [0; 3000])?;
            let mut client = server.client();
            assert_eq!(client.request(method, target, &[], body.as_bytes())?.status, 413);
            assert_eq!(server.get("/v1/kv/app/a")?.status, 200);

            let forced = client.request(method, &format!("{target}&nohistory"), &[], body.as_bytes())?;

            assert_eq!((forced.status, server.get("/v1/kv/app/a")?.status), (200, 404));
            ensure!(floor(server)? > index);
        }
        Ok(())
    })
}

#[test]
fn purge_makes_old_versions_unreadable_at_once() -> Result<()> {
    with_rule(HOUR, |server| {
        let old = put(server, "app/a", "secret")?;
        put(server, "app/b", "secret")?;
        ensure!(server.delete("/v1/kv/app/b")?.is_true());
        let index = put(server, "app/a", "new")?;
        // A query that has waited shares its response with identical queries.
        let cached = format!("/v1/kv/app/a?history&index={index}&wait=10ms");
        assert_eq!(column(&server.get(&cached)?, "ModifyIndex")?, json!([index, old]));

        ensure!(server.put("/v1/kv-retention/app/?purge", "")?.is_true());

        assert_eq!(column(&server.get(&cached)?, "ModifyIndex")?, json!([index]));
        assert_eq!(server.get(&format!("/v1/kv/app/a?at={old}"))?.status, 410);
        assert_eq!(server.get("/v1/kv/app/b?history")?.status, 404);
        assert_eq!(server.get("/v1/kv/app/?deleted")?.json()?, json!([]));
        let each = server.get(&format!("/v1/kv/app/?recurse&changed&each&index={old}"))?;
        assert_eq!(
            (each.header("X-Lictor-Full"), column(&each, "Key")?),
            (Some("true"), json!(["app/a"]))
        );
        // The index of the full list is a valid cursor, although no key has changed since the purge.
        let next = put(server, "app/c", "1")?;
        let each = server.get(&format!(
            "/v1/kv/app/?recurse&changed&each&index={}",
            each.index()?
        ))?;
        assert_eq!(
            (each.header("X-Lictor-Full"), column(&each, "ModifyIndex")?),
            (None, json!([next]))
        );
        Ok(())
    })
}

#[test]
fn restore_keeps_the_rules_and_raises_the_floor() -> Result<()> {
    with_rule(HOUR, |server| {
        put(server, "app/a", "1")?;
        let saved = put(server, "app/a", "2")?;
        let snapshot = server.get("/v1/snapshot")?.body;
        let lost = put(server, "app/a", "3")?;

        assert_eq!(server.put("/v1/snapshot", snapshot)?.status, 200);
        let new = put(server, "app/a", "4")?;
        server.crash_and_restart()?;

        assert_eq!(server.get(&format!("/v1/kv/app/a?at={lost}"))?.status, 410);
        assert_eq!(
            column(&server.get("/v1/kv/app/a?history")?, "ModifyIndex")?,
            json!([new, saved])
        );
        Ok(())
    })
}

#[test]
fn version_expires_after_max_age_on_an_idle_server() -> Result<()> {
    with_rule(r#"{"MaxAge": "2s"}"#, |server| {
        let old = put(server, "app/a", "1")?;
        let started = Instant::now();
        let new = put(server, "app/a", "2")?;

        wait_until("the replaced version to expire", TIMEOUT, || {
            Ok((floor(server)? >= new).then_some(()))
        })?;

        ensure!(
            started.elapsed() >= Duration::from_secs(2),
            "{:?}",
            started.elapsed()
        );
        assert_eq!(server.get(&format!("/v1/kv/app/a?at={old}"))?.status, 410);
        assert_eq!(server.get(&format!("/v1/kv/app/a?at={new}&raw"))?.text(), "2");
        Ok(())
    })
}

#[test]
fn blocking_query_and_stream_deliver_every_version() -> Result<()> {
    with_rule(HOUR, |server| {
        let target = format!(
            "/v1/kv/app/?recurse&changed&each&limit=2&index={}",
            floor(server)?
        );
        let query = server.spawn_get(target.clone());
        server.await_waiting_requests(1)?;
        let mut written = vec![put(server, "app/a", "first")?];
        let woken = query
            .join()
            .map_err(|_| anyhow!("the client thread panicked"))??;
        assert_eq!(column(&woken, "ModifyIndex")?, json!(written));
        for n in 0..5 {
            written.push(put(server, "app/a", n.to_string())?);
        }

        // The body of an HTTP/1.0 response is not chunked.
        let mut stream = server.client().connect()?;
        let token = server.client().token_header();
        write!(
            stream,
            "GET {target} HTTP/1.0\r\nHost: localhost\r\n{token}Accept: text/event-stream\r\n\r\n"
        )?;
        for n in 0..20 {
            written.push(put(server, "app/b", n.to_string())?);
        }

        let (mut lines, mut received) = (BufReader::new(stream).lines(), Vec::new());
        while received.len() < written.len() {
            if let Some(data) = lines.next().context("the stream ended")??.strip_prefix("data: ") {
                let changes: Vec<Value> = serde_json::from_str(data)?;
                ensure!(changes.len() <= 2, "{data}");
                received.extend(changes.iter().filter_map(|change| change["ModifyIndex"].as_u64()));
            }
        }
        assert_eq!(received, written);
        Ok(())
    })
}

#[test]
fn old_versions_need_the_current_read_permission() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul keeps no history");
    }
    let mut server = AclServer::start_with("audit { modified_by = true }")?;
    let rules = r#"key_prefix "app/" { policy = "write" } key_prefix "app/sec" { policy = "deny" }"#;
    let (token, accessor) = server.create_token("app", rules)?;
    let (operator, _) = server.create_token("operator", r#"operator = "read""#)?;
    for prefix in ["app/", "other/"] {
        server.admin_request(
            "PUT",
            &format!("/v1/kv-retention/{prefix}"),
            &json!({"MaxAge": "1h"}),
        )?;
    }
    let floor = server.admin_request("GET", "/v1/kv-retention/app/", &Value::Null)?[0]["Floor"].clone();
    ensure!(server.request(&token, "PUT", "/v1/kv/app/a", "1")?.is_true());
    server.admin_request("PUT", "/v1/kv/app/sec", &json!(1))?;
    let index = server
        .request(MANAGEMENT_TOKEN, "GET", "/v1/kv/app/sec", "")?
        .index()?;
    server.admin_request("DELETE", "/v1/kv/app/?recurse", &Value::Null)?;
    let mut get = |token: &str, target: &str| server.request(token, "GET", &format!("/v1/{target}"), "");

    for target in [format!("kv/app/sec?at={index}"), "kv/app/sec?history".to_owned()] {
        assert_eq!(get(&token, &target)?.status, 403, "{target}");
    }
    assert_eq!(
        column(&get(&token, &format!("kv/app/?recurse&at={index}"))?, "Key")?,
        json!(["app/a"])
    );
    let deleted = get(&token, "kv/app/?deleted&limit=1")?;
    assert_eq!(
        (column(&deleted, "Key")?, deleted.header("X-Lictor-Next")),
        (json!(["app/a"]), None)
    );
    let each = get(&token, &format!("kv/app/?recurse&changed&each&index={floor}"))?;
    assert_eq!(column(&each, "Key")?, json!(["app/a", "app/a"]));
    // Only the history shows that the recursive delete removed a hidden key.
    for (query, is_filtered) in [
        (format!("recurse&at={index}"), true),
        (format!("recurse&at={floor}"), false),
        ("deleted".to_owned(), true),
        (format!("recurse&changed&each&index={index}"), true),
    ] {
        let response = get(&token, &format!("kv/app/?{query}"))?;
        let flag = response.header("X-Consul-Results-Filtered-By-Acls");
        assert_eq!(flag.is_some(), is_filtered, "{query}");
    }
    let history = get(&token, "kv/app/a?history")?;
    assert_eq!(column(&history, "ModifiedBy")?, json!([null, accessor]));
    ensure!(history.json()?[1]["ModifiedAt"].is_string());
    // The token learns neither the size of hidden values, nor that a rule exists for other keys.
    assert_eq!(column(&get(&token, "kv-retention/")?, "Bytes")?, json!([0]));
    assert_eq!(get(&token, "kv/other/?deleted")?.status, 400);
    assert_eq!(
        column(&get(&operator, "kv-retention/")?, "Prefix")?,
        json!(["app/", "other/"])
    );
    assert_eq!(get("", "kv-retention/")?.json()?, json!([]));
    Ok(())
}

#[test]
fn release_that_grants_the_lock_to_a_waiter_makes_one_version() -> Result<()> {
    with_rule(HOUR, |server| {
        let (holder, waiter) = (server.create_session("{}")?, server.create_session("{}")?);
        ensure!(
            server
                .put(&format!("/v1/kv/app/lock?acquire={holder}"), "held")?
                .is_true()
        );
        let (mut client, queue) = (server.client(), format!("/v1/kv/app/lock?acquire={waiter}&queue"));
        let waiting = std::thread::spawn(move || client.put(&queue, "granted"));
        server.await_waiting_requests(1)?;

        ensure!(
            server
                .put(&format!("/v1/kv/app/lock?release={holder}"), "released")?
                .is_true()
        );

        ensure!(
            waiting
                .join()
                .map_err(|_| anyhow!("the thread panicked"))??
                .is_true()
        );
        let history = server.get("/v1/kv/app/lock?history")?;
        assert_eq!(column(&history, "Session")?, json!([waiter, holder]));
        Ok(())
    })
}
