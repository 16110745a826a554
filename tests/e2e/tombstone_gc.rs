//! Watches while the server garbage-collects tombstones.

use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, is_consul, skip, wait_until};
use serde_json::json;

const WATCHES: [&str; 3] = [
    "/v1/kv/app/?recurse&changed",
    "/v1/kv-watch?key=app/x&changed",
    "/v1/kv-watch?prefix=app/&key=missing&prefix=none/&changed",
];

fn start() -> Result<Server> {
    let server = Server::start_with(ServerOptions {
        hcl: "tombstone_ttl = \"200ms\"\n".to_owned(),
        ..ServerOptions::default()
    })?;
    for key in ["app/x", "app/y", "apple", "other", "tree/a"] {
        server.put(&format!("/v1/kv/{key}"), "1")?;
    }
    Ok(server)
}

/// Deletes the targets and waits until the server has reaped their tombstones, which makes the changes to the
/// whole store unknown.
fn delete_and_await_gc(server: &Server, targets: &[&str]) -> Result<()> {
    let mut before_last = 0;
    for target in targets {
        before_last = server.get("/v1/kv/?keys")?.index()?;
        server.delete(&format!("/v1/kv/{target}"))?;
    }
    wait_until("tombstone garbage collection", Duration::from_secs(60), || {
        let changes = server.get(&format!("/v1/kv/?recurse&changed&index={before_last}&wait=1ms"))?;
        Ok(changes.header("X-Lictor-Full").map(drop))
    })
}

#[test]
fn gc_of_unrelated_keys_does_not_change_the_index_of_a_prefix() -> Result<()> {
    if is_consul()? {
        return skip("Consul's tombstone TTL is not configurable");
    }
    let mut server = start()?;
    let before = server.get("/v1/kv/app/?recurse")?.index()?;

    delete_and_await_gc(&server, &["other", "tree/?recurse", "apple"])?;
    assert_eq!(server.get("/v1/kv/app/?recurse")?.index()?, before);

    // The prefix's own deletion still counts after its tombstone is gone.
    delete_and_await_gc(&server, &["app/y"])?;
    let deleted_at = server.get("/v1/kv/?keys")?.index()?;
    server.put("/v1/kv/other", "2")?;
    delete_and_await_gc(&server, &["other"])?;
    assert_eq!(server.get("/v1/kv/app/?recurse")?.index()?, deleted_at);
    server.crash_and_restart()?;
    assert_eq!(server.get("/v1/kv/app/?recurse")?.index()?, deleted_at);
    Ok(())
}

#[test]
fn change_list_is_full_only_after_gc_of_a_watched_key() -> Result<()> {
    if is_consul()? {
        return skip("change lists are a Lictor extension");
    }
    let server = start()?;
    let mut polls = Vec::new();
    for watch in WATCHES {
        polls.push((watch, server.get(watch)?.index()?));
    }
    let poll = |(watch, index): (&str, u64)| server.get(&format!("{watch}&index={index}&wait=10ms"));

    delete_and_await_gc(&server, &["other", "tree/?recurse", "apple"])?;
    for &(watch, index) in &polls {
        let response = poll((watch, index))?;
        assert_eq!(
            (
                response.json()?,
                response.header("X-Lictor-Full"),
                response.index()?
            ),
            (json!([]), None, index),
            "{watch}"
        );
    }

    delete_and_await_gc(&server, &["app/x"])?;
    for &(watch, index) in &polls {
        let response = poll((watch, index))?;
        ensure!(response.header("X-Lictor-Full").is_some(), "{watch}");
        ensure!(!response.text().contains("app/x"), "{watch}");
        let next = poll((watch, response.index()?))?;
        assert_eq!(
            (next.json()?, next.header("X-Lictor-Full")),
            (json!([]), None),
            "{watch}"
        );
    }
    Ok(())
}
