//! Tests of blocking queries over real connections.

use std::time::Duration;

use super::{TestServer, wait_until};

/// Waits until exactly `count` queries are blocking.
async fn wait_for_blocked(server: &TestServer, count: usize) {
    wait_until("the expected number of queries is blocking", || {
        // Add one for the watch that the agent always holds to detect snapshot restores.
        server.node.watches().waiters() == count + 1
    })
    .await;
}

#[tokio::test]
async fn query_blocks_until_its_key_changes() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    writer.put("/v1/kv/a", "1").await;
    let index = watcher.get("/v1/kv/a").await.index();

    watcher
        .send_request("GET", &format!("/v1/kv/a?raw&index={index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;
    writer.put("/v1/kv/b", "other").await;
    writer.put("/v1/kv/a", "2").await;

    let response = watcher.read_response().await;
    assert_eq!((response.status, response.text()), (200, "2"));
    assert!(response.index() > index);
}

#[tokio::test]
async fn query_returns_on_key_creation_and_deletion() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    let index = watcher.get("/v1/kv/a").await.index();

    watcher
        .send_request("GET", &format!("/v1/kv/a?index={index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;
    writer.put("/v1/kv/a", "1").await;
    let created = watcher.read_response().await;
    watcher
        .send_request("GET", &format!("/v1/kv/a?index={}", created.index()), "")
        .await;
    wait_for_blocked(&server, 1).await;
    writer.request("DELETE", "/v1/kv/a", "").await;
    let deleted = watcher.read_response().await;

    assert_eq!((created.status, deleted.status), (200, 404));
    assert!(deleted.index() > created.index());
}

#[tokio::test]
async fn query_on_missing_key_ignores_prefix_delete() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    writer.put("/v1/kv/d/other", "1").await;
    let index = watcher.get("/v1/kv/d/a").await.index();
    watcher
        .send_request("GET", &format!("/v1/kv/d/a?raw&index={index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;

    writer.request("DELETE", "/v1/kv/d/?recurse", "").await;
    wait_until("the delete has woken the query", || {
        server.node.watches().woken_total() > 0
    })
    .await;
    writer.get("/v1/kv/d/a").await;
    writer.put("/v1/kv/d/a", "here").await;

    assert_eq!(watcher.read_response().await.text(), "here");
}

#[tokio::test]
async fn future_index_blocks_until_timeout_and_returns_current_index() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a", "1").await;
    let index = client.get("/v1/kv/a").await.index();
    let started = std::time::Instant::now();

    let response = client.get("/v1/kv/a?index=999999&wait=50ms").await;

    assert!(started.elapsed() >= Duration::from_millis(50));
    assert_eq!((response.status, response.index()), (200, index));
}

#[tokio::test]
async fn query_is_cancelled_when_client_disconnects() {
    let server = TestServer::start().await;
    let mut watcher = server.connect().await;
    let index = watcher.get("/v1/kv/a").await.index();
    watcher
        .send_request("GET", &format!("/v1/kv/a?index={index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;

    drop(watcher);

    wait_for_blocked(&server, 0).await;
}

#[tokio::test]
async fn one_change_wakes_all_queries_with_correct_responses() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    writer.put("/v1/kv/herd/a", "1").await;
    let index = writer.get("/v1/kv/herd/?recurse").await.index();
    let mut watchers = Vec::new();
    for at in 0..100 {
        let mut watcher = server.connect().await;
        let form = ["recurse", "keys", "recurse&pretty"][at % 3];
        watcher
            .send_request("GET", &format!("/v1/kv/herd/?{form}&index={index}"), "")
            .await;
        watchers.push(watcher);
    }
    wait_for_blocked(&server, 100).await;

    writer.put("/v1/kv/herd/b", "2").await;

    for (at, watcher) in watchers.iter_mut().enumerate() {
        let form = ["recurse", "keys", "recurse&pretty"][at % 3];
        let expected = writer.get(&format!("/v1/kv/herd/?{form}")).await;
        let response = watcher.read_response().await;
        assert_eq!(
            (response.text(), response.index()),
            (expected.text(), expected.index()),
            "{form}"
        );
    }
}

#[tokio::test]
async fn session_query_wakes_only_for_its_own_id() {
    let server = TestServer::start().await;
    let mut writer = server.connect().await;
    let mut watcher = server.connect().await;
    let created = writer.put("/v1/session/create", "").await;
    let id = created.text()[7..43].to_owned();
    let index = watcher.get(&format!("/v1/session/info/{id}")).await.index();

    watcher
        .send_request("GET", &format!("/v1/session/info/{id}?index={index}"), "")
        .await;
    wait_for_blocked(&server, 1).await;
    writer.put("/v1/session/create", "").await;
    writer.put(&format!("/v1/session/destroy/{id}"), "").await;

    let response = watcher.read_response().await;
    assert_eq!((response.status, response.text()), (200, "[]"));
}

#[tokio::test]
async fn shutdown_makes_blocking_queries_return_current_state() {
    let server = TestServer::start().await;
    let mut watcher = server.connect().await;
    watcher.put("/v1/kv/a", "1").await;
    let index = watcher.get("/v1/kv/a").await.index();
    watcher
        .send_request("GET", &format!("/v1/kv/a?raw&index={index}"), "")
        .await;
    let mut idle = server.connect().await;
    idle.get("/v1/kv/a").await;
    wait_for_blocked(&server, 1).await;

    let started = std::time::Instant::now();
    server.handle.shutdown().await;

    let response = watcher.read_response().await;
    assert_eq!(
        (response.status, response.text(), response.index()),
        (200, "1", index)
    );
    watcher.closed().await;
    idle.closed().await;
    assert!(started.elapsed() < crate::Limits::default().drain_timeout);
    assert!(tokio::net::TcpStream::connect(server.address).await.is_err());
}
