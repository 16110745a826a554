//! Lictor's extensions to Consul's API: edge cases that the examples in `docs/reference/extensions.md` do not cover.

use std::time::{Duration, Instant};

use anyhow::Result;
use lictor_tests::{Server, ServerOptions};
use serde_json::json;

#[test]
fn extension_headers_are_absent_unless_requested() -> Result<()> {
    let server = Server::start()?;
    let mut client = server.client();

    let responses = [
        client.put("/v1/kv/a", "1")?,
        client.put("/v1/kv/a?cas=0", "2")?,
        client.get("/v1/kv/a")?,
        client.get("/v1/kv/?recurse")?,
        client.get("/v1/kv/?keys")?,
        client.delete("/v1/kv/a")?,
    ];

    for response in responses {
        assert!(
            !response
                .headers
                .iter()
                .any(|(name, _)| name.to_lowercase().contains("lictor")),
            "{:?}",
            response.headers
        );
    }
    Ok(())
}

#[test]
fn limits_are_configurable_and_named_in_errors() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "limits {\n kv_max_value_size = 1000\n txn_max_req_len = 2000\n txn_max_ops = 3\n}\n".to_owned(),
        ..ServerOptions::default()
    })?;

    let value = server.put("/v1/kv/a", vec![b'x'; 1001])?;
    assert_eq!(value.status, 413);
    assert!(value.text().contains("kv_max_value_size"), "{}", value.text());
    let body = server.put("/v1/txn", vec![b' '; 2001])?;
    assert!(
        body.status == 413 && body.text().contains("txn_max_req_len"),
        "{}",
        body.text()
    );
    let op = json!({"KV": {"Verb": "set", "Key": "a", "Value": ""}});
    assert_eq!(
        server.put("/v1/txn", json!([op, op, op]).to_string())?.status,
        200
    );
    let ops = server.put("/v1/txn", json!([op, op, op, op]).to_string())?;
    assert!(
        ops.status == 413 && ops.text().contains("txn_max_ops"),
        "{}",
        ops.text()
    );
    Ok(())
}

#[test]
fn large_recursive_delete_uses_little_memory() -> Result<()> {
    const KEYS: usize = 50_000;
    let server = Server::start_with(ServerOptions {
        dev: true,
        ..ServerOptions::default()
    })?;
    server.put_all((0..KEYS).map(|key| (format!("many/{key:07}"), "v")))?;
    let before = server.resident_kib()?;

    assert!(server.delete("/v1/kv/many/?recurse")?.is_true());

    assert!(
        server.resident_kib()? < before + 32 * 1024,
        "a recursive delete must not allocate memory per key"
    );
    assert_eq!(server.get("/v1/kv/many/?recurse&count")?.json()?["Count"], 0);
    Ok(())
}

#[test]
fn key_with_ttl_expires_after_restart() -> Result<()> {
    let mut server = Server::start()?;
    assert!(server.put("/v1/kv/brief?ttl=10s", "1")?.is_true());
    assert!(server.put("/v1/kv/kept?ttl=1s", "1")?.is_true());
    assert!(server.put("/v1/kv/kept", "2")?.is_true());
    for bad in ["ttl=", "ttl=0s", "ttl=5", "ttl=60s&acquire=x"] {
        assert_eq!(
            server.put(&format!("/v1/kv/brief?{bad}"), "1")?.status,
            400,
            "{bad}"
        );
    }

    server.crash_and_restart()?;

    let found = server.get("/v1/kv/brief")?;
    assert_eq!(found.status, 200, "a restart should reset the key's TTL");
    let expired = server.get(&format!("/v1/kv/brief?index={}&wait=60s", found.index()?))?;
    assert_eq!(expired.status, 404);
    assert_eq!(
        server.get("/v1/kv/kept")?.value()?,
        b"2",
        "a later write without a TTL should clear the TTL"
    );
    Ok(())
}

#[test]
fn ttl_exact_session_expires_after_its_ttl() -> Result<()> {
    let server = Server::start_with(ServerOptions {
        hcl: "session_ttl_min = \"1s\"\n".to_owned(),
        ..ServerOptions::default()
    })?;
    let start = Instant::now();
    let id = server.create_session(r#"{"TTL":"1s","TTLExact":true}"#)?;
    let info = server.get(&format!("/v1/session/info/{id}"))?;
    assert_eq!(info.entry()?["TTLExact"], json!(true));

    let expired = server.get(&format!("/v1/session/info/{id}?index={}&wait=60s", info.index()?))?;

    assert_eq!(expired.text(), "[]");
    assert!(start.elapsed() >= Duration::from_secs(1));
    Ok(())
}
