//! Tests of saving and restoring snapshots through `/v1/snapshot`.

use super::TestServer;
use super::raw_http_client::{Connection, RawResponse};

async fn restore(client: &mut Connection, snapshot: &[u8]) -> RawResponse {
    let len = snapshot.len();
    client
        .send(format!(
            "PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: {len}\r\n\r\n"
        ))
        .await;
    client.send(snapshot).await;
    client.read_response().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_reverts_store_to_snapshot() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a?flags=3", "1").await;
    let before = client.get("/v1/kv/?recurse").await;

    let snapshot = client.get("/v1/snapshot").await;
    assert_eq!(snapshot.header("Content-Type"), Some("application/x-gzip"));
    assert_eq!(snapshot.header("X-Consul-Knownleader"), Some("true"));
    assert!(snapshot.index() >= before.index());
    client.put("/v1/kv/a", "2").await;
    client.put("/v1/kv/b", "new").await;
    let restored = restore(&mut client, &snapshot.body).await;

    assert_eq!((restored.status, restored.text()), (200, ""));
    assert_eq!(restored.header("Content-Type"), Some("application/octet-stream"));
    let after = client.get("/v1/kv/?recurse").await;
    assert_eq!((after.text(), after.index()), (before.text(), before.index()));
    assert_eq!(client.get("/v1/kv/b").await.status, 404);
    // The server's node is still in the catalog, as it was when the snapshot was taken.
    assert!(client.get("/v1/catalog/nodes").await.text().contains("n1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_wakes_blocking_query_although_index_decreases() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a", "1").await;
    let snapshot = client.get("/v1/snapshot").await;
    client.put("/v1/kv/a", "2").await;
    let index = client.get("/v1/kv/a").await.index();
    let mut waiting = server.connect().await;
    waiting
        .send_request("GET", &format!("/v1/kv/a?index={index}&wait=5m"), "")
        .await;
    super::wait_until("the query is blocking", || server.node.watches().waiters() >= 2).await;

    restore(&mut client, &snapshot.body).await;

    let response = waiting.read_response().await;
    assert!(response.text().contains("MQ=="), "{}", response.text());
    assert!(response.index() < index, "{} {index}", response.index());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_snapshots_get_consul_error_messages() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    client.put("/v1/kv/a", "1").await;
    let snapshot = client.get("/v1/snapshot").await.body;
    let mut corrupt = snapshot.clone();
    corrupt[snapshot.len() / 2] ^= 1;

    for (bad, expected) in [
        (&b""[..], "failed to decompress snapshot: EOF"),
        (b"junk", "failed to decompress snapshot: unexpected EOF"),
        (&snapshot[..snapshot.len() / 2], "failed to read snapshot file: "),
        (&corrupt, ""),
    ] {
        let refused = restore(&mut client, bad).await;
        assert_eq!(refused.status, 500);
        assert!(refused.text().starts_with(expected), "{}", refused.text());
    }
    let elsewhere = client.get("/v1/snapshot?dc=nowhere").await;
    assert_eq!(
        (elsewhere.status, elsewhere.text()),
        (500, "No path to datacenter")
    );
    assert_eq!(client.get("/v1/kv/a?raw").await.text(), "1");
}
