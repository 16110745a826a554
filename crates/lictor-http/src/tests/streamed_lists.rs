//! Tests of list responses that are too large for one buffer and are streamed.

use std::io::Read as _;

use super::raw_http_client::{Connection, RawResponse};
use super::{TestServer, streaming_limits};

/// Starts a server with twelve 150 KiB values, which make 2.4 MB of JSON.
async fn populated_server() -> (TestServer, Connection) {
    let server = TestServer::with_limits(streaming_limits()).await;
    let mut client = server.connect().await;
    let value = "x".repeat(150 * 1024);
    for at in 0..12 {
        client.put(&format!("/v1/kv/l/{at:02}?flags={at}"), &value).await;
    }
    (server, client)
}

fn flags(list: &[u8]) -> Vec<u64> {
    let rows: serde_json::Value = serde_json::from_slice(list).unwrap();
    let rows = rows.as_array().unwrap().iter();
    rows.map(|row| row["Flags"].as_u64().unwrap()).collect()
}

async fn get_gzip(client: &mut Connection, target: &str) -> RawResponse {
    client
        .send(format!(
            "GET {target} HTTP/1.1\r\nHost: x\r\nAccept-Encoding: gzip\r\n\r\n"
        ))
        .await;
    client.read_response().await
}

#[tokio::test]
async fn large_list_is_chunked_and_complete() {
    let (_server, mut client) = populated_server().await;

    let plain = client.get("/v1/kv/l/?recurse").await;
    let pretty = client.get("/v1/kv/l/?recurse&pretty").await;
    let short = client.get("/v1/kv/l/0?recurse").await;

    assert_eq!(plain.header("Transfer-Encoding"), Some("chunked"));
    assert_eq!(plain.header("Content-Length"), None);
    assert_eq!(plain.header("Content-Type"), Some("application/json"));
    assert_eq!(plain.index(), short.index() + 2);
    assert_eq!(flags(&plain.body), (0..12).collect::<Vec<_>>());
    let mut expected = crate::wire::json::indented(&plain.body);
    expected.push(b'\n');
    assert!(pretty.body == expected);
    // The prefix `l/0` matches ten of the twelve keys, which is still enough to be streamed.
    assert_eq!(flags(&short.body), (0..10).collect::<Vec<_>>());
    assert_eq!(client.get("/v1/kv/m?recurse").await.status, 404);
    // The connection stays usable after the last chunk.
    assert_eq!(client.get("/v1/status/leader").await.status, 200);
}

#[tokio::test]
async fn large_list_is_compressed_chunk_by_chunk() {
    let (_server, mut client) = populated_server().await;

    let plain = client.get("/v1/kv/l/?recurse").await;
    let compressed = get_gzip(&mut client, "/v1/kv/l/?recurse").await;

    assert_eq!(compressed.header("Content-Encoding"), Some("gzip"));
    let mut decompressed = Vec::new();
    flate2::read::GzDecoder::new(&compressed.body[..])
        .read_to_end(&mut decompressed)
        .unwrap();
    assert!(decompressed == plain.body);
}

#[tokio::test]
async fn large_key_list_is_chunked() {
    let server = TestServer::with_limits(streaming_limits()).await;
    let mut client = server.connect().await;
    let long = "k".repeat(60_000);
    for at in 0..20 {
        client.put(&format!("/v1/kv/n/{at:02}{long}/x"), "").await;
    }

    let response = client.get("/v1/kv/n/?keys&separator=/").await;

    assert_eq!(response.header("Transfer-Encoding"), Some("chunked"));
    let names: Vec<String> = serde_json::from_slice(&response.body).unwrap();
    let expected: Vec<_> = (0..20).map(|at| format!("n/{at:02}{long}/")).collect();
    assert!(names == expected);
}

#[tokio::test]
async fn large_transaction_result_is_chunked() {
    let (_server, mut client) = populated_server().await;
    let trees = r#"[{"KV":{"Verb":"get-tree","Key":"l/"}},{"KV":{"Verb":"get","Key":"l/00"}}]"#;
    let writes = r#"[{"KV":{"Verb":"set","Key":"k","Value":"eA=="}},{"KV":{"Verb":"get-tree","Key":"l/"}}]"#;

    for (ops, count) in [(trees, 13), (writes, 13)] {
        let response = client.put("/v1/txn", ops).await;

        assert_eq!(response.header("Transfer-Encoding"), Some("chunked"));
        let parsed: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        assert_eq!(parsed["Results"].as_array().unwrap().len(), count);
        assert!(parsed["Errors"].is_null());
    }
}

#[tokio::test]
async fn large_session_and_catalog_lists_are_chunked() {
    let server = TestServer::with_limits(streaming_limits()).await;
    let mut client = server.connect().await;
    let long = "n".repeat(100_000);
    for at in 0..12 {
        let check = format!(r#"{{"CheckID":"c{at}","Name":"c","ServiceID":"s{at}","Notes":"{long}"}}"#);
        let service = format!(r#"{{"ID":"s{at}","Service":"web","Tags":["{long}"]}}"#);
        let body = format!(
            r#"{{"Node":"other","Address":"192.0.2.1","SkipNodeUpdate":true,"Service":{service},"Check":{check}}}"#
        );
        assert_eq!(client.put("/v1/catalog/register", &body).await.text(), "true");
        let node = format!(r#"{{"Node":"m{at}","Address":"192.0.2.1","NodeMeta":{{"m":"{long}"}}}}"#);
        assert_eq!(client.put("/v1/catalog/register", &node).await.text(), "true");
        let session = format!(r#"{{"Name":"{long}"}}"#);
        assert_eq!(client.put("/v1/session/create", &session).await.status, 200);
    }

    for (path, part, count) in [
        ("/v1/session/list", "", 12),
        ("/v1/session/node/n1", "", 12),
        ("/v1/catalog/nodes", "", 14),
        ("/v1/catalog/service/web", "", 12),
        ("/v1/catalog/node/other", "/Services", 12),
        ("/v1/catalog/node-services/other", "/Services", 12),
        ("/v1/health/service/web", "", 12),
        ("/v1/health/node/other", "", 12),
        ("/v1/health/checks/web", "", 12),
        ("/v1/health/state/critical", "", 12),
    ] {
        let response = client.get(path).await;

        assert_eq!(response.header("Transfer-Encoding"), Some("chunked"), "{path}");
        let parsed: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        let parsed = parsed.pointer(part).unwrap();
        let len = parsed
            .as_array()
            .map_or_else(|| parsed.as_object().unwrap().len(), Vec::len);
        assert_eq!(len, count, "{path}");
    }
}

#[tokio::test]
async fn blocking_query_receives_complete_large_list() {
    let (server, mut client) = populated_server().await;
    let mut writer = server.connect().await;
    let index = client.get("/v1/kv/l/?recurse").await.index();
    client
        .send_request("GET", &format!("/v1/kv/l/?recurse&index={index}"), "")
        .await;

    writer.put("/v1/kv/l/99?flags=99", "").await;

    let response = client.read_response().await;
    assert!(response.index() > index);
    assert_eq!(flags(&response.body), (0..12).chain([99]).collect::<Vec<_>>());
}

#[tokio::test]
async fn client_that_does_not_read_a_shared_list_delays_no_other() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    // The list is larger than the buffers of a socket, and just within the limit of the cache.
    for at in 0..12 {
        client
            .put(&format!("/v1/kv/l/{at:02}?flags={at}"), &"x".repeat(500_000))
            .await;
    }
    let mut stalled = server.connect().await;
    stalled.send_request("GET", "/v1/kv/l/?recurse", "").await;
    stalled.head().await;

    let list = client.get("/v1/kv/l/?recurse&stale").await;

    assert_eq!(flags(&list.body), (0..12).collect::<Vec<_>>());
    assert_eq!(
        server.handle.server().api.response_cache.memory.total(),
        list.body.len()
    );
}
