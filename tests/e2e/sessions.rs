//! Sessions: create, read, renew, destroy and expiry.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use lictor_tests::Server;
use serde_json::json;

#[test]
fn empty_body_creates_session_with_defaults() -> Result<()> {
    let server = Server::start()?;

    for body in ["", "{}", "null"] {
        let id = server.create_session(body)?;
        let session = server.get(&format!("/v1/session/info/{id}"))?.entry()?;
        assert_eq!(session["ID"], json!(id));
        assert_eq!(session["LockDelay"], json!(15_000_000_000_u64));
        assert_eq!(
            (&session["Behavior"], &session["TTL"]),
            (&json!("release"), &json!(""))
        );
        assert_eq!(
            (&session["NodeChecks"], &session["Node"]),
            (&json!(["serfHealth"]), &json!(server.node()))
        );
    }
    Ok(())
}

#[test]
fn chunked_body_is_read_only_with_content_type() -> Result<()> {
    let server = Server::start()?;
    let body = r#"{"Name":"mine","TTL":"20s","Behavior":"delete"}"#;

    for (content_type, name, ttl) in [
        ("Content-Type: application/json\r\n", "mine", "20s"),
        ("content-type: text/plain; charset=utf-8\r\n", "mine", "20s"),
        // Without a content type the body is ignored, as recorded from Consul.
        ("", "", ""),
    ] {
        let token = server.client().token_header();
        let request = format!(
            "PUT /v1/session/create HTTP/1.1\r\nHost: x\r\n{token}{content_type}Transfer-Encoding: chunked\r\n\r\n\
             {:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        );
        let created = server.client().send_raw(request.as_bytes())?.json()?;
        let id = created["ID"].as_str().ok_or_else(|| anyhow!("{created}"))?;
        let session = server.get(&format!("/v1/session/info/{id}"))?.entry()?;
        assert_eq!(
            (&session["Name"], &session["TTL"]),
            (&json!(name), &json!(ttl)),
            "{content_type}"
        );
    }
    Ok(())
}

#[test]
fn lock_delay_is_returned_as_given_even_above_one_minute() -> Result<()> {
    let server = Server::start()?;

    for (input, expected_nanos) in [
        (json!("100s"), 100_000_000_000_u64),
        (json!("1m40s"), 100_000_000_000),
        (json!(20), 20_000_000_000),
        (json!(1000), 1000),
        (json!("0s"), 0),
    ] {
        let id = server.create_session(&json!({"LockDelay": input}).to_string())?;
        assert_eq!(
            server.get(&format!("/v1/session/info/{id}"))?.entry()?["LockDelay"],
            json!(expected_nanos),
            "{input}"
        );
    }
    Ok(())
}

#[test]
fn invalid_session_returns_consul_error() -> Result<()> {
    let server = Server::start()?;

    for (body, status, text) in [
        (r#"{"Behavior":"x"}"#, 500, "Invalid Behavior setting 'x'"),
        (
            r#"{"TTL":"9s"}"#,
            500,
            "Invalid Session TTL '9000000000', must be between [10s=24h0m0s]",
        ),
        (r#"{"TTL":"25h"}"#, 500, "must be between [10s=24h0m0s]"),
        (r#"{"TTL":"x"}"#, 500, "Session TTL 'x' invalid"),
        (r#"{"Node":"nobody"}"#, 500, "Missing node registration"),
        (
            r#"{"NodeChecks":["nope"]}"#,
            500,
            "Missing check 'nope' registration",
        ),
        ("{", 400, "Request decode failed"),
        (r#"{"LockDelay":"x"}"#, 400, "Request decode failed"),
    ] {
        let response = server.put("/v1/session/create", body)?;
        assert_eq!(response.status, status, "{body}: {}", response.text());
        assert!(response.text().contains(text), "{body}: {}", response.text());
    }
    assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
    Ok(())
}

#[test]
fn sessions_are_listed_until_destroyed() -> Result<()> {
    let server = Server::start()?;
    let (a, b) = (server.create_session("")?, server.create_session("")?);
    let ids = |target: &str| -> Result<Vec<String>> {
        let list = server.get(target)?.json()?;
        let mut ids: Vec<String> = list
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|s| Some(s["ID"].as_str()?.to_owned()))
            .collect();
        ids.sort();
        Ok(ids)
    };
    let mut both = vec![a.clone(), b.clone()];
    both.sort();

    assert_eq!(ids("/v1/session/list")?, both);
    assert_eq!(ids(&format!("/v1/session/node/{}", server.node()))?, both);
    assert!(
        server
            .put(&format!("/v1/session/destroy/{}", a.to_uppercase()), "")?
            .is_true()
    );

    assert_eq!(ids("/v1/session/list")?, [b]);
    assert_eq!(server.get(&format!("/v1/session/info/{a}"))?.json()?, json!([]));
    assert!(server.put(&format!("/v1/session/destroy/{a}"), "")?.is_true());
    let renewed = server.put(&format!("/v1/session/renew/{a}"), "")?;
    assert_eq!(
        (renewed.status, renewed.text()),
        (404, format!("Session id '{a}' not found"))
    );
    Ok(())
}

#[test]
fn session_destroy_releases_or_deletes_keys_at_one_index() -> Result<()> {
    let server = Server::start()?;
    let release = server.create_session(r#"{"LockDelay":0}"#)?;
    let delete = server.create_session(r#"{"LockDelay":0,"Behavior":"delete"}"#)?;
    for key in ["r/1", "r/2", "r/3"] {
        server.put(&format!("/v1/kv/{key}?acquire={release}&flags=5"), "kept")?;
    }
    for key in ["d/1", "d/2"] {
        server.put(&format!("/v1/kv/{key}?acquire={delete}"), "gone")?;
    }

    server.put(&format!("/v1/session/destroy/{release}"), "")?;
    server.put(&format!("/v1/session/destroy/{delete}"), "")?;

    let rows = server.get("/v1/kv/r/?recurse")?.json()?;
    let rows = rows
        .as_array()
        .ok_or_else(|| anyhow!("the response is not a JSON array"))?;
    assert_eq!(rows.len(), 3);
    for row in rows {
        assert!(row.get("Session").is_none());
        assert_eq!(
            (&row["LockIndex"], &row["Flags"], &row["Value"]),
            (&json!(1), &json!(5), &json!("a2VwdA=="))
        );
        assert_eq!(row["ModifyIndex"], rows[0]["ModifyIndex"]);
    }
    assert_eq!(server.get("/v1/kv/d/?keys")?.status, 404);
    Ok(())
}

/// A session expires after twice its TTL, and never before its TTL. A renewal extends the deadline, and
/// expiry wakes blocking queries.
#[test]
fn unrenewed_session_expires_and_wakes_queries() -> Result<()> {
    let server = Server::start()?;
    let body = r#"{"TTL":"10s","LockDelay":"0s","Behavior":"delete"}"#;
    let (abandoned, renewed) = (server.create_session(body)?, server.create_session(body)?);
    let start = Instant::now();
    server.put(&format!("/v1/kv/left?acquire={abandoned}"), "x")?;
    server.put(&format!("/v1/kv/renewed?acquire={renewed}"), "x")?;
    let index = server.get("/v1/kv/left")?.index()?;
    let watch = server.spawn_get(format!("/v1/kv/left?index={index}&wait=60s"));

    let mut client = server.client();
    while !watch.is_finished() {
        let response = client.put(&format!("/v1/session/renew/{renewed}"), "")?;
        assert_eq!(response.status, 200);
        // Renew at an interval well within the session's 10 s TTL.
        std::thread::park_timeout(Duration::from_millis(200));
    }

    let took = start.elapsed();
    let query_response = watch.join().map_err(|_| anyhow!("a client thread panicked"))??;
    assert_eq!(query_response.status, 404);
    assert!(query_response.index()? > index);
    assert!(
        took >= Duration::from_secs(10) && took <= Duration::from_secs(30),
        "the session expired after {took:?}, expected 10 s to 30 s"
    );
    assert_eq!(
        server.get(&format!("/v1/session/info/{abandoned}"))?.json()?,
        json!([])
    );
    assert_eq!(server.get("/v1/kv/renewed")?.entry()?["Session"], json!(renewed));
    Ok(())
}
