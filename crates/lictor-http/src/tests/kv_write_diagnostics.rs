//! Tests of the `?explain` parameter, which makes a KV write report its modify index, its lock index or the
//! reason for its refusal in response headers.

use super::TestServer;
use super::raw_http_client::Connection;

const INDEX: &str = "X-Lictor-Modify-Index";
const LOCK_INDEX: &str = "X-Lictor-Lock-Index";
const REFUSED: &str = "X-Lictor-Refused";

async fn session(client: &mut Connection, body: &str) -> String {
    let created = client.put("/v1/session/create", body).await;
    let created: serde_json::Value = serde_json::from_slice(&created.body).unwrap();
    created["ID"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn writes_are_explained_only_on_request() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    let plain = client.put("/v1/kv/k", "1").await;
    assert!(!plain.head.contains("Lictor"));
    let explained = client.put("/v1/kv/k?explain", "2").await;
    let index = client.get("/v1/kv/k").await.index();
    assert_eq!(
        (explained.text(), explained.header(INDEX)),
        ("true", Some(index.to_string().as_str()))
    );
    assert_eq!(
        explained.header(LOCK_INDEX),
        None,
        "a write without a lock must not report a lock index"
    );

    let refused = client.put("/v1/kv/k?cas=1&explain", "3").await;
    assert_eq!(
        (refused.text(), refused.header(REFUSED)),
        ("false", Some(format!("index; modify-index={index}").as_str()))
    );
    let deleted = client.request("DELETE", "/v1/kv/k?explain", "").await;
    let missing = client.get("/v1/kv/k").await.index();
    assert_eq!(deleted.header(INDEX), Some(missing.to_string().as_str()));
}

#[tokio::test]
async fn failed_acquire_reports_holder_or_remaining_lock_delay() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let one = session(&mut client, r#"{"LockDelay":"30s"}"#).await;
    let other = session(&mut client, "{}").await;

    let acquired = client.put(&format!("/v1/kv/l?acquire={one}&explain"), "").await;
    assert_eq!(
        (acquired.text(), acquired.header(LOCK_INDEX)),
        ("true", Some("1"))
    );
    let held = client.put(&format!("/v1/kv/l?acquire={other}&explain"), "").await;
    assert_eq!(
        (held.text(), held.header(REFUSED)),
        ("false", Some(format!("held; session={one}").as_str()))
    );
    client.put(&format!("/v1/session/destroy/{one}"), "").await;
    let delayed = client.put(&format!("/v1/kv/l?acquire={other}&explain"), "").await;

    let reason = delayed.header(REFUSED).unwrap_or_default();
    let left = reason
        .strip_prefix("lock-delay; remaining=")
        .and_then(|left| left.strip_suffix('s')?.parse::<f64>().ok());
    assert!(left.is_some_and(|left| left > 0.0 && left <= 30.0), "{reason}");
}
