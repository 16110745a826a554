//! Tests of `/v1/locks` and `/v1/locks/times`: holders, lock-delays, blocking queries and remaining times.

use serde_json::{Value, json};

use super::TestServer;
use super::raw_http_client::{Connection, RawResponse};

async fn session(client: &mut Connection, fields: &str) -> String {
    let created: Value = parsed(&client.put("/v1/session/create", fields).await);
    created["ID"].as_str().unwrap().to_owned()
}

fn parsed(response: &RawResponse) -> Value {
    serde_json::from_slice(&response.body).unwrap()
}

#[tokio::test]
async fn lock_delay_expiry_wakes_blocking_query() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let id = session(&mut client, r#"{"LockDelay": "50ms"}"#).await;
    client.put(&format!("/v1/kv/a?acquire={id}"), "1").await;
    client.put(&format!("/v1/session/destroy/{id}"), "").await;

    let mut list = client.get("/v1/locks").await;
    while parsed(&list) != json!([]) {
        list = client
            .get(&format!("/v1/locks?index={}&wait=60s", list.index()))
            .await;
        assert_eq!(list.status, 200);
    }
}

#[tokio::test]
async fn lock_is_listed_from_acquire_until_its_lock_delay_ends() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let id = session(&mut client, r#"{"LockDelay": "15s"}"#).await;
    let none = client.get("/v1/locks").await;
    assert_eq!(parsed(&none), json!([]));

    client.put("/v1/kv/free", "1").await;
    client.put(&format!("/v1/kv/a%22b?acquire={id}"), "1").await;
    let held = client.get(&format!("/v1/locks?index={}", none.index())).await;
    client.put(&format!("/v1/session/destroy/{id}"), "").await;
    let delayed = client.get(&format!("/v1/locks?index={}", held.index())).await;

    let at = held.index();
    assert_eq!(
        parsed(&held),
        json!([{"Key": "a\"b", "Session": id, "LockDelay": 0, "LockIndex": 1, "ModifyIndex": at,
            "FencingToken": at, "Waiting": []}])
    );
    let delay: u64 = 15_000_000_000;
    let at = delayed.index();
    assert_eq!(
        parsed(&delayed),
        json!([{"Key": "a\"b", "Session": "", "LockDelay": delay, "LockIndex": 1, "ModifyIndex": at, "Waiting": []}])
    );
}

/// Returns the remaining time in milliseconds that a `/v1/locks/times` response reports for `name` in the
/// section `kind`, such as `Sessions`.
fn ms(response: &Value, kind: &str, name: &str) -> u64 {
    response[kind][name]
        .as_u64()
        .unwrap_or_else(|| panic!("{kind} {name}: {response}"))
}

#[tokio::test]
async fn times_reports_requested_items_that_expire() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;
    let timed = session(&mut client, r#"{"TTL": "100s"}"#).await;
    let exact = session(&mut client, r#"{"TTL": "100s", "TTLExact": true}"#).await;
    let without_ttl = session(&mut client, "{}").await;
    let destroyed = session(&mut client, r#"{"LockDelay": "50s", "TTL": "100s"}"#).await;
    client.put("/v1/kv/held", "").await;
    client
        .put(&format!("/v1/kv/a%2Fb%22?acquire={destroyed}"), "")
        .await;
    client.put(&format!("/v1/session/destroy/{destroyed}"), "").await;
    client
        .request("POST", "/mod/v2/lock/deploys?ttl=70&value=v", "")
        .await;
    client
        .request("POST", "/mod/v2/lock/kept?ttl=0&value=v", "")
        .await;

    let target = format!(
        "/v1/locks/times?session={timed}&session={exact}&session={without_ttl}&session={destroyed}&session=junk\
         &key=a%2Fb%22&key=held&key=a/b%22&fair-lock=deploys&fair-lock=kept&fair-lock=none"
    );
    let times = client.get(&target).await;

    assert_eq!(times.status, 200);
    let times = parsed(&times);
    let names = |kind: &str| -> Vec<String> { times[kind].as_object().unwrap().keys().cloned().collect() };
    let mut expected = vec![timed.clone(), exact.clone()];
    expected.sort();
    assert_eq!(names("Sessions"), expected);
    assert_eq!(names("LockDelays"), ["a/b\""]);
    assert_eq!(names("FairLocks"), ["deploys"]);
    // As in Consul, a session expires two TTLs after its last renewal.
    assert!(
        (150_000..=200_000).contains(&ms(&times, "Sessions", &timed)),
        "{times}"
    );
    assert!(
        (50_000..=100_000).contains(&ms(&times, "Sessions", &exact)),
        "{times}"
    );
    assert!(
        (1..=50_000).contains(&ms(&times, "LockDelays", "a/b\"")),
        "{times}"
    );
    assert!(
        (20_000..=70_000).contains(&ms(&times, "FairLocks", "deploys")),
        "{times}"
    );
}

#[tokio::test]
async fn times_requires_between_1_and_256_names() {
    let server = TestServer::start().await;
    let mut client = server.connect().await;

    for bad in ["", "?stale", "?keys=a"] {
        let response = client.get(&format!("/v1/locks/times{bad}")).await;
        assert_eq!(response.status, 400, "{bad}");
    }
    let names: Vec<_> = (0..256).map(|at| format!("key=k{at}")).collect();
    let most = client.get(&format!("/v1/locks/times?{}", names.join("&"))).await;
    assert_eq!(
        parsed(&most),
        json!({"Sessions": {}, "LockDelays": {}, "FairLocks": {}})
    );
    let more = client
        .get(&format!("/v1/locks/times?session=s&{}", names.join("&")))
        .await;
    assert_eq!(more.status, 400);
    let elsewhere = client.get("/v1/locks/times?key=a&dc=elsewhere").await;
    assert_eq!(
        (elsewhere.status, &*elsewhere.body),
        (500, &b"No path to datacenter"[..])
    );
}
