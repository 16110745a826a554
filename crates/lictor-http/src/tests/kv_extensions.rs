//! Tests of Lictor's KV extensions and event streams over real connections.

use lictor_proto::Command;
use lictor_proto::v1::ReapTombstones;

use super::raw_http_client::Connection;
use super::{TestServer, wait_until};

/// Waits until exactly `count` queries are blocking.
async fn wait_for_blocked(server: &TestServer, count: usize) {
    wait_until("the expected number of queries is blocking", || {
        // Add one for the watch that the agent always holds to detect snapshot restores.
        server.node.watches().waiters() == count + 1
    })
    .await;
}

/// Returns the next event of a stream, skipping heartbeats.
async fn event(stream: &mut Connection) -> String {
    let mut text = String::new();
    loop {
        text.push_str(std::str::from_utf8(&stream.chunk().await).unwrap());
        if let Some(event) = text.strip_suffix("\n\n") {
            if !event.starts_with(':') {
                return event.to_owned();
            }
            text.clear();
        }
    }
}

async fn stream(server: &TestServer, target: &str, headers: &str) -> Connection {
    let mut stream = server.connect().await;
    stream
        .send(format!(
            "GET {target} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n{headers}\r\n"
        ))
        .await;
    let head = stream.head().await;
    assert_eq!(
        (head.status, head.header("Content-Type")),
        (200, Some("text/event-stream"))
    );
    stream
}

/// A blocking query on a missing key is not woken by unrelated writes, provided that its `?index` is newer
/// than the last garbage-collected tombstone, so that it cannot have missed a delete. With `index=1`, it
/// returns immediately. See `docs/internals/invariants.md`.
#[tokio::test]
async fn query_on_missing_key_ignores_unrelated_writes() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    writer.put("/v1/kv/other", "1").await;
    for target in ["/v1/kv/a?", "/v1/kv/d/?recurse&", "/v1/kv/d/?keys&"] {
        let last_index = watcher.get(target).await.index();
        let immediate = watcher.get(&format!("{target}index=1")).await;
        assert_eq!(immediate.status, 404, "{target}");
        writer.put("/v1/kv/other", target).await;

        watcher
            .send_request("GET", &format!("{target}index={last_index}"), "")
            .await;
        wait_for_blocked(&server, 1).await;
        writer.put("/v1/kv/a", "here").await;
        writer.put("/v1/kv/d/x", "here").await;

        let response = watcher.read_response().await;
        assert!(
            response.status == 200 && response.index() > last_index,
            "{target}"
        );
        writer.request("DELETE", "/v1/kv/a", "").await;
        writer.request("DELETE", "/v1/kv/d/?recurse", "").await;
        let deleted = watcher.get(&format!("{target}index={}", response.index())).await;
        assert_eq!(
            deleted.status, 404,
            "a delete between two queries must be reported: {target}"
        );
    }
}

/// A blocking query on one session is not woken by changes to other sessions.
#[tokio::test]
async fn query_on_session_ignores_other_sessions() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let mut watcher = server.connect().await;
    let session = async |client: &mut Connection| {
        let response = client.put("/v1/session/create", "{}").await;
        let id: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        id["ID"].as_str().unwrap().to_owned()
    };
    let id = session(&mut client).await;
    let last_index = watcher.get(&format!("/v1/session/info/{id}")).await.index();
    session(&mut client).await;

    watcher
        .send_request("GET", &format!("/v1/session/info/{id}?index={last_index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;
    client.put(&format!("/v1/session/destroy/{id}"), "").await;

    assert_eq!(watcher.read_response().await.text(), "[]");
}

#[tokio::test]
async fn changed_lists_deletes_and_falls_back_to_full_list_for_old_index() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/p/a", "1").await;
    client.put("/v1/kv/p/b", "1").await;
    client.put("/v1/kv/p/d/x", "1").await;
    let last_index = client.get("/v1/kv/p/?recurse").await.index();
    client.put("/v1/kv/p/b", "2").await;
    client.request("DELETE", "/v1/kv/p/a", "").await;
    client.request("DELETE", "/v1/kv/p/d/?recurse", "").await;

    let changes = client
        .get(&format!("/v1/kv/p/?recurse&changed&novalue&index={last_index}"))
        .await;
    let all = client.get("/v1/kv/p/?recurse&changed").await;

    let parsed: serde_json::Value = serde_json::from_slice(&changes.body).unwrap();
    let index = |at: usize| parsed[at]["ModifyIndex"].as_u64().unwrap();
    assert_eq!(
        (parsed[0]["Key"].as_str(), &parsed[0]["Value"]),
        (Some("p/b"), &serde_json::Value::Null)
    );
    let deleted = |name: &str, key: &str, at| {
        let index = index(at);
        serde_json::json!({ name: key, "Deleted": true, "ModifyIndex": index })
    };
    assert_eq!(parsed[1], deleted("Key", "p/a", 1));
    assert_eq!(parsed[2], deleted("Prefix", "p/d/", 2));
    assert!(index(0) < index(1) && index(1) < index(2) && index(2) == changes.index());
    assert_eq!(changes.header("X-Lictor-Full"), None);
    assert_eq!(all.header("X-Lictor-Full"), Some("true"));
    assert!(all.text().contains("p/b") && !all.text().contains("Deleted"));
}

#[tokio::test]
async fn one_watch_covers_keys_and_prefixes() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    writer.put("/v1/kv/b/1", "1").await;
    let target = "/v1/kv-watch?key=a&prefix=b/";
    let first = watcher.get(target).await;
    assert!(first.text().contains("\"b/1\""), "{}", first.text());

    watcher
        .send_request("GET", &format!("{target}&index={}", first.index()), "")
        .await;
    wait_for_blocked(&server, 1).await;
    writer.put("/v1/kv/c", "no matter").await;
    writer.put("/v1/kv/a", "here").await;
    let second = watcher.read_response().await;
    writer.request("DELETE", "/v1/kv/b/1", "").await;
    let changes = watcher
        .get(&format!("{target}&changed&index={}", second.index()))
        .await;

    assert!(
        second.text().starts_with(r#"[{"LockIndex":0,"Key":"a""#),
        "{}",
        second.text()
    );
    assert!(
        changes.text().starts_with(r#"[{"Key":"b/1","Deleted":true"#),
        "{}",
        changes.text()
    );
    for bad in ["/v1/kv-watch", "/v1/kv-watch?key="] {
        assert_eq!(watcher.get(bad).await.status, 400, "{bad}");
    }
}

#[tokio::test]
async fn event_stream_sends_initial_state_and_changes_and_resumes() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut one = stream(&server, "/v1/kv/a?pretty", "").await;
    let missing = event(&mut one).await;
    assert!(missing.ends_with("\nevent: missing\ndata: null"), "{missing}");

    writer.put("/v1/kv/b", "no matter").await;
    writer.put("/v1/kv/a", "1").await;
    let first = event(&mut one).await;
    let row = writer.get("/v1/kv/a").await;
    let (id, data) = first
        .strip_prefix("id: ")
        .unwrap()
        .split_once("\ndata: ")
        .unwrap();
    assert_eq!(data, row.text());

    drop(one);
    let mut again = stream(&server, "/v1/kv/a", &format!("Last-Event-ID: {id}\r\n")).await;
    wait_for_blocked(&server, 1).await;
    writer.put("/v1/kv/a", "2").await;
    let second = event(&mut again).await;
    assert!(
        second.starts_with("id: ") && second.contains("\"Value\":\"Mg==\""),
        "{second}"
    );
    drop(again);
    wait_for_blocked(&server, 0).await;
}

#[tokio::test]
async fn change_stream_sends_only_changed_keys() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    writer.put("/v1/kv/p/a", "1").await;
    writer.put("/v1/kv/p/b", "1").await;
    let mut changes = stream(&server, "/v1/kv/p/?recurse&changed", "").await;
    let all = event(&mut changes).await;
    assert!(all.contains("p/a") && all.contains("p/b"));

    writer.request("DELETE", "/v1/kv/p/a", "").await;

    let change = event(&mut changes).await;
    assert!(
        change.contains(r#"data: [{"Key":"p/a","Deleted":true,"#),
        "{change}"
    );
    assert!(!change.contains("p/b"));
}

/// Waits for the stream's next heartbeat.
async fn heartbeat(stream: &mut Connection) {
    while &*stream.chunk().await != b":\n\n" {}
}

#[tokio::test]
async fn change_stream_needs_no_full_resync_after_unrelated_tombstone_gc() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    writer.put("/v1/kv/quiet/a", "1").await;
    writer.put("/v1/kv/loud", "1").await;
    let mut changes = stream(&server, "/v1/kv/quiet/?recurse&changed", "").await;
    assert!(event(&mut changes).await.contains("quiet/a"));
    writer.request("DELETE", "/v1/kv/loud", "").await;

    heartbeat(&mut changes).await;
    let index = server.node.view().newest_tombstone().unwrap().0;
    let reap = Command::ReapTombstones(ReapTombstones { index });
    let reaped = server.node.propose(reap).await;
    reaped.unwrap();
    assert_eq!(server.node.view().tombstone_horizon().0, index);
    heartbeat(&mut changes).await;
    writer.put("/v1/kv/quiet/b", "2").await;

    let change = event(&mut changes).await;
    assert!(
        change.contains("quiet/b") && !change.contains("quiet/a"),
        "{change}"
    );
    assert!(!change.contains("event: full"), "{change}");
}

#[tokio::test]
async fn catalog_supports_streams_and_non_blocking_endpoints_respond_normally() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let mut nodes = stream(&server, "/v1/catalog/nodes", "").await;
    assert!(event(&mut nodes).await.contains("\"Node\":\"n1\""));

    let stream_request = |target: &str, headers: &str| {
        format!("GET {target} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n{headers}\r\n")
    };
    client.send(stream_request("/v1/status/leader", "")).await;
    let plain = client.read_response().await;
    assert_eq!(plain.header("Content-Type"), Some("application/json"));
    client.put("/v1/kv/k", "v").await;
    client.send(stream_request("/v1/kv/k?raw", "")).await;
    assert_eq!(client.read_response().await.text(), "v");
    client
        .send(stream_request("/v1/kv/k", "Last-Event-ID: x\r\n"))
        .await;
    assert_eq!(client.read_response().await.status, 400);
    client
        .send("GET /v1/kv/k HTTP/1.1\r\nHost: x\r\nAccept: application/json, text/event-stream\r\n\r\n")
        .await;
    assert_eq!(
        client.read_response().await.header("Content-Type"),
        Some("application/json")
    );
}

#[tokio::test]
async fn shutdown_ends_event_streams() {
    let server = TestServer::start().await;
    let mut stream = stream(&server, "/v1/kv/a", "").await;
    event(&mut stream).await;
    wait_for_blocked(&server, 1).await;

    let ended = async { while !stream.chunk().await.is_empty() {} };
    let ((), ()) = tokio::join!(server.handle.shutdown(), ended);
}

#[tokio::test]
async fn removed_import_and_export_are_refused() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    let imported = client.put("/v1/kv/p/?import", r#"[{"key":"a"}]"#).await;
    let exported = client.get("/v1/kv/p/?export").await;

    for response in [imported, exported] {
        assert!(response.status == 400 && response.text().contains("has been removed"));
    }
    assert_eq!(client.get("/v1/kv/p/?recurse").await.status, 404);
}
